"""Sends requests as distinct clients and reads the rate limit headers."""

from __future__ import annotations

import re

from tests.support.gateway import Gateway
from tests.support.raw_http import Answer

_callers = iter(range(1, 250))


def new_caller() -> str:
    """Return a forwarding header that identifies a new, previously unseen client."""
    return f"X-Forwarded-For: 192.0.2.{next(_callers)}"


def numbers(answer: Answer) -> tuple[int, int, int]:
    """Return the limit, remaining and reset values, checking that all headers of 6.2 agree."""
    limit, left, reset = (
        int(answer.one(f"x-ratelimit-{name}")) for name in ("limit", "remaining", "reset")
    )
    policy = re.fullmatch(r'"([a-z]+)";q=(\d+);w=(\d+)', answer.one("ratelimit-policy"))
    state = re.fullmatch(r'"([a-z]+)";r=(\d+);t=(\d+)', answer.one("ratelimit"))
    assert policy is not None
    assert state is not None
    assert policy[1] == state[1]
    assert int(policy[2]) == limit
    assert (int(state[2]), int(state[3])) == (left, reset)
    assert 0 <= reset <= int(policy[3])
    return limit, left, reset


def ask(gateway: Gateway, hostname: str, *fields: str, count: int = 1) -> list[Answer]:
    """Send `count` GET requests on one connection."""
    lines = "".join(f"{field}\r\n" for field in fields)
    request = f"GET / HTTP/1.1\r\nHost: {hostname}\r\n{lines}\r\n".encode()
    answers = []
    with gateway.downstream() as client:
        for _ in range(count):
            client.send(request)
            answers.append(client.answer())
    return answers


def statuses(answers: list[Answer]) -> list[int]:
    return [answer.status for answer in answers]
