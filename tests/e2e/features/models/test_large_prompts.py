"""Concurrent large prompts stay within the memory limit for buffered bodies."""

import re
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from smartgw.settings.sections.limits import LimitsConfig
from tests.support.api.services import reason
from tests.support.apps.upstreams import Connection, Request, per_request
from tests.support.apps.upstreams import serve as serve_echo
from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.gateways.budget_gateway import CHAT, BudgetGateway
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway

MIB = 1 << 20
_LINE = b'She said \\"hello\\", and went on with what she had to say about the weather.\\n'


@pytest.mark.slow
def test_large_prompts_are_forwarded_intact_or_rejected(tmp_path: Path) -> None:
    """Send 200 prompts of 20 MiB at once to a catalog, from 20 addresses, with `model` last."""
    body, same = _prompt(20 * MIB), []

    def serve(connection: Connection, request: Request) -> None:
        received = connection.read_exactly(int(request.header("content-length")))
        salt = request.header("x-smartgw-cache-salt").encode()
        same.append(received == b'{"cache_salt": "%b", %b' % (salt, body[1:]))
        connection.reply()

    with BudgetGateway(tmp_path) as metered, ThreadPoolExecutor(200) as pool:
        host, hostname = metered.cluster.host(per_request(serve)), f"acme.{BASE_DOMAIN}"
        models = {"models": {"m": [{"id": "one", "app": host.app}]}}
        metered.put("acme", catalog=models)
        port, growth = metered.gateway.port, _growth(metered.gateway)
        duplicate_model_response = _post(port, hostname, b'{"model": "other", ' + body[1:])
        assert reason(duplicate_model_response) == "invalid_request_body"
        assert not host.upstream.requests
        sources = [f"127.0.0.{1 + number % 20}" for number in range(200)]
        answers = pool.map(lambda source: _post(port, hostname, body, source=source), sources)
        outcomes = Counter(
            reason(response) if response.status != 200 else "served" for response in answers
        )
        growth_mib, bound = growth(), LimitsConfig().buffered_body_bytes // MIB
    assert outcomes.keys() == {"served", "overloaded"}
    assert same == [True] * outcomes["served"]
    assert growth_mib <= 1.1 * bound


def test_new_prompts_do_not_displace_those_that_have_begun(tmp_path: Path) -> None:
    body = _prompt(300_000)
    settings = {"limits": {"buffered_body_bytes": 2 * MIB}}
    with BudgetGateway(tmp_path, settings) as metered, ExitStack() as stack:
        host = metered.app(serve_echo)
        head = f"POST {CHAT} HTTP/1.1\r\nHost: {host.hostname}\r\nContent-Length: {len(body)}\r\n"

        for _ in range(2):  # the second round shows that the first has released its share
            clients = [stack.enter_context(metered.gateway.downstream()) for _ in range(8)]
            statuses = []
            for client in clients:
                client.send(f"{head}Expect: 100-continue\r\n\r\n".encode())
                statuses.append(client.head().status)
            assert statuses == [100] * 3 + [503] * 5
            for client in clients[:3]:
                client.send(body[:-1])
            for client in clients[:3]:
                client.send(body[-1:])
                assert client.read_response("POST").status == 200


def _prompt(size: int) -> bytes:
    text = _LINE * (size // len(_LINE))
    return b'{"max_tokens": 5, "messages": [{"content": "%b"}], "model": "m"}' % text


def _post(port: int, hostname: str, body: bytes, source: str = "") -> RawResponse:
    """Send a call without copying its body. It may be rejected before it is fully sent."""
    lines = [f"POST {CHAT} HTTP/1.1", f"Host: {hostname}", f"Content-Length: {len(body)}"]
    with Downstream(("127.0.0.1", port), timeout=120, source=source) as client:
        client.send("\r\n".join(lines).encode(), b"\r\n\r\n")
        with suppress(ConnectionError):
            client.socket.sendall(body)
        return client.read_response("POST")


def _growth(gateway: Gateway) -> Callable[[], float]:
    """Return a function that reports the gateway's peak memory growth since now, in MiB."""
    process = Path(f"/proc/{gateway.worker_pid}")

    def peak() -> float:
        return int(re.findall(r"VmHWM:\s+(\d+)", (process / "status").read_text())[0]) / 1_024

    (process / "clear_refs").write_text("5")  # see proc(5)
    before = peak()
    return lambda: peak() - before
