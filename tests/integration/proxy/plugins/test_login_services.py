"""Tests for memory retention and logging of requests to a login service."""

import asyncio
import gc
import weakref
from types import SimpleNamespace
from typing import Any

import pytest

from smartgw.proxy.plugins.forward_auth import AuthRequest, ServiceFailure
from smartgw.proxy.plugins.login_services import LoginServices
from smartgw.routing.rules.document import UpstreamUrl
from tests.support.servers import free_port


class FakeExchange:
    """The parts of an exchange that `LoginServices` uses."""

    tenant = ""
    vhost = SimpleNamespace(app_id="shop")


async def test_a_service_that_is_down_retains_no_request() -> None:
    """A login service that is down retains no request, which would pin its connection."""
    dialer: Any = SimpleNamespace(
        allowed=lambda _, addresses, __: addresses,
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
        allowed=lambda _, addresses, __: addresses,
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
