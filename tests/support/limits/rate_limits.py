"""Sends requests as distinct clients and reads the rate limit headers."""

import re

from tests.support.clients.raw_http import RawResponse
from tests.support.gateways.gateway import Gateway

_callers = iter(range(1, 250))


def new_caller() -> str:
    """Return a forwarding header that identifies a new, previously unseen client."""
    return f"X-Forwarded-For: 192.0.2.{next(_callers)}"


def rate_limit_values(response: RawResponse) -> tuple[int, int, int]:
    """Return the limit, remaining and reset values, checking that all rate limit headers agree."""
    limit, remaining, reset = (
        int(response.header(f"x-ratelimit-{name}")) for name in ("limit", "remaining", "reset")
    )
    policy = re.fullmatch(r'"([a-z]+)";q=(\d+);w=(\d+)', response.header("ratelimit-policy"))
    state = re.fullmatch(r'"([a-z]+)";r=(\d+);t=(\d+)', response.header("ratelimit"))
    assert policy is not None
    assert state is not None
    assert policy[1] == state[1]
    assert int(policy[2]) == limit
    assert (int(state[2]), int(state[3])) == (remaining, reset)
    assert 0 <= reset <= int(policy[3])
    return limit, remaining, reset


def send_gets(gateway: Gateway, hostname: str, *headers: str, count: int = 1) -> list[RawResponse]:
    """Send `count` GET requests on one connection."""
    lines = "".join(f"{header}\r\n" for header in headers)
    request = f"GET / HTTP/1.1\r\nHost: {hostname}\r\n{lines}\r\n".encode()
    responses = []
    with gateway.downstream() as client:
        for _ in range(count):
            client.send(request)
            responses.append(client.read_response())
    return responses


def statuses(responses: list[RawResponse]) -> list[int]:
    return [response.status for response in responses]
