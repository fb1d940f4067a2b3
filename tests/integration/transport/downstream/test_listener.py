"""New connections that exceed a limit wait for their turn before they are refused."""

import asyncio
from collections.abc import Callable
from contextlib import ExitStack, closing
from socket import socket, socketpair
from unittest.mock import Mock

import pytest

from smartgw.transport.downstream.http1_server import Http1Downstream
from smartgw.transport.downstream.http2_server import Http2Connection
from smartgw.transport.downstream.listener import Listener
from smartgw.transport.scheduling import FairScheduler
from smartgw_hosts.http.heads import HeadLimits
from tests.support.clients.http2_frames import WINDOW, literal
from tests.support.hosts.raw_tunnel_host import END_HEADERS, END_STREAM, HEADERS, SETTINGS, frame
from tests.support.in_process.local_plane import until
from tests.support.in_process.proxy import InProcessProxy

_FIELDS = {
    b":method": b"GET",
    b":scheme": b"http",
    b":path": b"/",
    b":authority": b"a.apps.example",
}
HTTP1 = b"GET / HTTP/1.1\r\nHost: a.apps.example\r\n\r\n"
HTTP2 = (
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
    + frame(SETTINGS, 0, 0)
    + frame(
        HEADERS,
        END_STREAM | END_HEADERS,
        1,
        b"".join(map(literal, _FIELDS, _FIELDS.values(), strict=True)),
    )
)


def http1(listener: Listener) -> asyncio.Protocol:
    return Http1Downstream(listener, b"http", "192.0.2.1")


def http2(listener: Listener) -> asyncio.Protocol:
    return Http2Connection(listener, listener.address(b"http", "192.0.2.1", untrusted=False))


@pytest.mark.parametrize(("protocol", "data"), [(http1, HTTP1), (http2, HTTP2)], ids=["h1", "h2"])
async def test_a_waiting_connection_takes_the_place_of_one_that_closes(
    monkeypatch: pytest.MonkeyPatch, protocol: Callable[[Listener], asyncio.Protocol], data: bytes
) -> None:
    monkeypatch.setattr("smartgw.base.os.descriptors.auxiliary_file_limit", lambda: 2)
    loop = asyncio.get_running_loop()
    gateway = InProcessProxy(limits={"connections_per_address": 1})
    gateway.put_app("a")
    counters = gateway.proxy.counters
    listener = Listener(gateway.settings, gateway.proxy, loop, Mock(), HeadLimits())
    turns: list[Callable[[], None]] = []
    listener.throttled = FairScheduler(Mock(call_soon=turns.append), clock=lambda: 0.0)

    async def connect(data: bytes) -> socket:
        client, server = socketpair()
        stack.enter_context(client).sendall(data)
        await loop.connect_accepted_socket(lambda: protocol(listener), server)
        return client

    with ExitStack() as stack:
        stack.callback(listener.close)
        first = await connect(b"")
        for _ in range(3):
            await connect(data)
        assert counters.connections_rejected == 1  # only two connections may wait
        first.close()
        await until(lambda: counters.connections == 0)
        assert not gateway.host.received
        while turns:
            turns.pop()()
        await until(lambda: gateway.host.received)
        assert (counters.connections, counters.connections_rejected) == (1, 2)
        assert not listener.postponed


async def test_a_protocol_error_in_a_turn_only_closes_the_connection() -> None:
    loop = asyncio.get_running_loop()
    gateway = InProcessProxy()
    gateway.put_app("a")
    listener = Listener(gateway.settings, gateway.proxy, loop, Mock(), HeadLimits())
    connection = Http2Connection(listener, listener.address(b"http", "192.0.2.1", untrusted=False))
    client, server = socketpair()
    with client, closing(listener):
        transport, _ = await loop.connect_accepted_socket(lambda: connection, server)
        client.sendall(HTTP2 + frame(WINDOW, 0, 0, bytes(4)))
        await until(transport.is_closing)
        connection.run_step()
