"""Tests for the addresses, memory retention and logging of requests to a login service."""

import asyncio
import gc
import weakref
from contextlib import nullcontext
from ipaddress import ip_network
from types import SimpleNamespace
from typing import Any

import pytest

from smartgw.proxy.plugins.forward_auth import AuthRequest, ServiceFailure
from smartgw.proxy.plugins.login_services import LoginServices
from smartgw.routing.rules.document import UpstreamUrl
from smartgw.transport.upstream.dialer import Dialer
from tests.support.servers import free_port


class FakeExchange:
    """The parts of an exchange that `LoginServices` uses."""

    tenant = ""
    vhost = SimpleNamespace(app_id="shop")


async def test_a_service_that_is_down_retains_no_request() -> None:
    """A login service that is down retains no request, which would pin its connection."""
    dialer: Any = SimpleNamespace(
        allowed=lambda _, addresses, __, **___: addresses,
        is_own_listener=lambda *_: False,
        tls_for_urls=lambda _: True,
    )
    exchange: Any = FakeExchange()
    services, exchange_ref = LoginServices(dialer), weakref.ref(exchange)
    outcome: asyncio.Future[object] = asyncio.get_running_loop().create_future()
    service_request = AuthRequest(UpstreamUrl(False, "127.0.0.1", free_port()), ())
    gc.disable()
    try:
        services.submit(exchange, service_request, lambda _, result: outcome.set_result(result))
        del exchange
        assert await outcome == ServiceFailure("refused the connection")
        assert exchange_ref() is None
    finally:
        gc.enable()
        await services.stop()


@pytest.mark.parametrize(
    ("response", "https", "cause"),
    [
        (b"", False, "closed the connection before its response was complete"),
        (b"secret\r\n\r\n", False, "sent an invalid HTTP response"),
        (b"HTTP/1.1 400 Bad\r\n\r\n", True, "failed the TLS handshake"),
        (
            b"HTTP/1.1 200 OK\r\n" + b"A: secret\r\n" * 200 + b"\r\n",
            False,
            "sent more than 100 headers (limits.headers)",
        ),
    ],
    ids=["closed", "garbage", "no-tls", "many-headers"],
)
async def test_the_log_names_the_service_and_the_cause(
    response: bytes, https: bool, cause: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Neither the URL's query nor the service's response is logged."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(65_536)
        writer.write(response)
        writer.close()

    dialer: Any = SimpleNamespace(
        allowed=lambda _, addresses, __, **___: addresses,
        is_own_listener=lambda *_: False,
        tls_for_urls=lambda _: True,
    )
    exchange: Any = FakeExchange()
    services = LoginServices(dialer)
    outcome: asyncio.Future[object] = asyncio.get_running_loop().create_future()
    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        service_request = AuthRequest(UpstreamUrl(https, "127.0.0.1", port, "/?key=secret"), ())
        services.submit(exchange, service_request, lambda _, result: outcome.set_result(result))
        result = await outcome
        await services.stop()
    assert result == ServiceFailure(cause)
    assert f"127.0.0.1:{port} {cause}" in caplog.text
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
    request = AuthRequest(UpstreamUrl(False, host, 4180), (), networks)
    with nullcontext() if is_allowed else pytest.raises(OSError, match=r"host_networks|plain HTTP"):
        assert LoginServices(dialer)._allowed(request, [ip]) == [ip]
