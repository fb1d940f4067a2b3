"""Tests for the connections, limits and logging of requests to a login service."""

import asyncio
import json
import logging
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, nullcontext, suppress
from ipaddress import ip_network
from pathlib import Path
from typing import Any, cast

import pytest

from smartgw.proxy.plugins import login_services
from smartgw.routing.rules.document import UpstreamUrl
from smartgw.transport.exchange import Exchange
from smartgw.transport.upstream.dialer import Dialer
from smartgw_hosts.protocol.addresses import AddressRefused
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from tests.support.clients.tls import write_certificate
from tests.support.in_process.proxy import ADMITTED, InProcessProxy
from tests.support.state.state_stores import until

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
CLOSED = "closed the connection before its response was complete"
CLOSE = b"<close>"


class Site:
    """The app `shop`, and its login service, which sends `responses` and then stays silent."""

    def __init__(self, responses: tuple[bytes, ...]) -> None:
        self.gateway = InProcessProxy(host_networks=["127.0.0.0/8"])
        self.responses = list(responses)
        self.requests: list[bytes] = []
        self.accepted = self.closed = self.port = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted += 1
        with closing(writer), suppress(OSError):
            while request := await reader.read(65_536):
                self.requests.append(request)
                response = self.responses.pop(0) if self.responses else b""
                writer.write(response.removesuffix(CLOSE))
                if response.endswith(CLOSE):
                    break
        self.closed += 1

    def start(self) -> Exchange:
        exchange = self.gateway.exchange("shop")
        self.gateway.proxy.accept(exchange)
        return exchange

    async def visit(self) -> str:
        """Return `ADMITTED`, or what the visitor is told about the login service."""
        exchange = self.start()
        await until(lambda: exchange.ended or exchange in self.gateway.host.received)
        if not exchange.ended:
            return ADMITTED
        error = json.loads(cast("Any", exchange.downstream).body)["error"]
        assert error["reason"] == "auth_unavailable"
        return str(error["detail"]).removeprefix("the login service ")


@asynccontextmanager
async def running(
    *responses: bytes, scheme: str = "http", tls: ssl.SSLContext | None = None, method: str = "GET"
) -> AsyncIterator[Site]:
    site = Site(responses)
    checker = site.gateway.proxy.targets.pools.checker
    async with await asyncio.start_server(site.serve, "127.0.0.1", 0, ssl=tls) as server:
        site.port = server.sockets[0].getsockname()[1]
        settings = {"url": f"{scheme}://127.0.0.1:{site.port}/?key=secret", "method": method}
        site.gateway.put_app("shop", rules={"plugins": [{"forward_auth": settings}]})
        checker.configure(0.05)
        checker.start()
        try:
            yield site
        finally:
            checker.stop()
            await site.gateway.proxy.filters.plugins.stop()
            await until(lambda: site.closed == site.accepted)


async def test_connecting_may_take_longer_than_to_a_host(monkeypatch: pytest.MonkeyPatch) -> None:
    connect = Dialer._open

    async def connect_after_a_lost_packet(dialer: Dialer, **options: Any) -> asyncio.Transport:
        await asyncio.sleep(2 * dialer._connect_timeout)
        return await connect(dialer, **options)

    monkeypatch.setattr(Dialer, "_open", connect_after_a_lost_packet)
    async with running(OK) as site:
        site.gateway.proxy.targets.pools.dialer._connect_timeout = 0.02
        assert await site.visit() == ADMITTED


async def test_requests_share_a_connection_whatever_the_framing() -> None:
    early_hints = b"HTTP/1.1 103 Early Hints\r\n\r\n"
    responses = (
        OK,
        early_hints + OK,
        CHUNKED + b"1\r\na\r\n0\r\n\r\n",
        b"HTTP/1.0 200 OK\r\n\r\na" + CLOSE,
    )
    async with running(*responses) as site:
        assert [await site.visit() for _ in responses] == [ADMITTED] * 4
        assert site.accepted == 1
        assert site.requests[0].startswith(b"GET /?key=secret HTTP/1.1\r\nHost: 127.0.0.1:")


@pytest.mark.parametrize(("method", "outcome"), [("GET", ADMITTED), ("POST", CLOSED)])
async def test_only_a_read_is_repeated_when_its_connection_closes(
    method: str, outcome: str
) -> None:
    async with running(OK, CLOSE, OK, method=method) as site:
        assert [await site.visit(), await site.visit()] == [ADMITTED, outcome]
        assert (b"Content-Length: 0" in site.requests[0]) == (method == "POST")


async def test_a_client_that_leaves_cancels_its_auth_request() -> None:
    async with running() as site:
        exchange = site.start()
        await until(lambda: bool(site.requests))
        site.gateway.proxy.downstream_lost(exchange)
        services: Any = site.gateway.proxy.filters.plugins._logins
        await until(lambda: site.closed == 1 and not services._by_service)
        assert (services._in_flight.total, services._requests) == (0, set())
        assert not site.gateway.host.received


@pytest.mark.parametrize("response", [b"", CHUNKED], ids=["head", "body"])
async def test_the_timeout_covers_the_queue_and_the_whole_response(
    response: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(login_services, "_TIMEOUT_SECONDS", 0.2)
    monkeypatch.setattr(login_services, "_MAX_CONNECTIONS", 1)
    async with running(response) as site:
        outcomes = await asyncio.gather(site.visit(), site.visit())
        assert set(outcomes) == {"did not respond within 0.2 s"}


async def test_an_untrusted_certificate_is_refused(tmp_path: Path) -> None:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    files = write_certificate(tmp_path)
    tls.load_cert_chain(files["certificate"], files["key"])
    async with running(OK, scheme="https", tls=tls) as site:
        assert await site.visit() == "has a certificate that is not trusted"
        assert not site.requests


@pytest.mark.parametrize(
    ("response", "scheme", "cause"),
    [
        (CLOSE, "http", CLOSED),
        (CHUNKED + b"1\r\na" + CLOSE, "http", CLOSED),
        (b"secret\r\n\r\n", "http", "sent an invalid HTTP response"),
        (b"HTTP/1.1 400 Bad\r\n\r\n", "https", "failed the TLS handshake"),
        (
            b"HTTP/1.1 200 OK\r\n" + b"A: secret\r\n" * 200 + b"\r\n",
            "http",
            "sent more than 100 headers (limits.headers)",
        ),
        (
            CHUNKED + b"200000\r\n" + bytes(2 << 20),
            "http",
            "sent a body of more than 1048576 bytes",
        ),
    ],
    ids=["closed", "truncated", "garbage", "no-tls", "many-headers", "large-body"],
)
async def test_the_log_names_the_service_and_the_cause(
    response: bytes,
    scheme: str,
    cause: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Neither the URL's query nor the service's response is logged."""
    monkeypatch.setattr(login_services, "_log", RateLimitedLogger(0, logging.getLogger()))
    async with running(response, response, scheme=scheme) as site:
        assert await site.visit() == cause
    assert f"127.0.0.1:{site.port} {cause}" in caplog.text
    assert "secret" not in caplog.text


@pytest.mark.parametrize(
    ("host", "ip", "granted", "is_allowed"),
    [
        ("login.shop.svc", "34.118.224.7", None, True),
        ("login.shop.svc", "100.64.0.7", None, True),
        ("login.shop.svc", "34.118.224.7", ["34.118.224.0/20"], True),
        ("login.shop.svc", "34.118.224.7", [], False),
        ("login.example", "34.118.224.7", None, False),
        ("login.shop.svc", "127.0.0.1", None, False),
        ("login.shop.svc", "169.254.169.254", None, False),
        ("login.shop.svc", "::ffff:169.254.169.254", None, False),
        ("login.shop.svc", "100.100.100.200", None, False),
    ],
)
async def test_a_service_can_have_any_cluster_ip(
    host: str, ip: str, granted: list[str] | None, is_allowed: bool
) -> None:
    dialer = Dialer.__new__(Dialer)
    dialer._networks = (ip_network("10.0.0.0/8"),)
    dialer._external_networks = ()
    dialer.set_gateway_addresses(frozenset(), frozenset())
    networks = None if granted is None else tuple(map(ip_network, granted))
    url = UpstreamUrl(False, host, 4180)
    refusal = pytest.raises(AddressRefused, match=r"host_networks|plain HTTP")
    with nullcontext() if is_allowed else refusal:
        assert dialer.allowed(url, [ip], networks, allow_cluster_ips=True) == [ip]


@pytest.mark.parametrize(
    ("request_line", "headers", "status"),
    [
        ("GET /", {}, 302),
        ("GET /", {"Sec-Fetch-Mode": "navigate"}, 302),
        ("POST /", {"Sec-Fetch-Mode": "navigate"}, 302),
        ("GET /", {"Sec-Fetch-Mode": "same-origin", "Accept": "text/html"}, 302),
        ("GET /", {"Sec-Fetch-Mode": "same-origin", "Accept": "*/*"}, 401),
        ("GET /", {"Sec-Fetch-Mode": "cors", "Accept": "text/html"}, 401),
        ("POST /", {"Sec-Fetch-Mode": "cors"}, 401),
        ("GET /logo.png", {"Sec-Fetch-Mode": "no-cors"}, 401),
    ],
)
async def test_only_a_page_is_sent_to_sign_in(
    request_line: str, headers: dict[str, str], status: int
) -> None:
    async with running(b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n") as site:
        settings = {"url": f"http://127.0.0.1:{site.port}/", "sign_in": "/oauth2/start"}
        site.gateway.put_app("shop", rules={"plugins": [{"forward_auth": settings}]})
        exchange = site.gateway.exchange("shop", headers, request=request_line)
        site.gateway.proxy.accept(exchange)
        await until(lambda: exchange.ended)
        assert exchange.status == status
