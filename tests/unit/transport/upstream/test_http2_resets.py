"""Tests that client cancellations never close a shared connection (contract 3.13, 13.10).

The server side is the library that Node.js and the host SDK use, with its real limits. The
clock is frozen.
"""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import ngh2
from ngh2.events import StreamClosed

from smartgw.transport.upstream.tunnel_pool import TunnelClient
from smartgw_hosts.http.heads import HeadLimits
from smartgw_hosts.http.http2_session import StreamTransport
from smartgw_hosts.http.writer import FlushQueue
from smartgw_hosts.tunnel.http2_app import AppSession, AppStream
from smartgw_hosts.tunnel.windows import WindowBudget

POST = ((b":method", b"POST"), (b":scheme", b"http"), (b":authority", b"a"), (b":path", b"/"))


class Wire:
    """A fake event loop and a connection to `server`. `ended` holds the streams closed there."""

    client: TunnelClient | AppSession

    def __init__(self, resets: int = 1_000) -> None:
        self.now = 0.0
        self.later: list[Callable[[], None]] = []
        loop: Any = SimpleNamespace(
            time=lambda: self.now,
            call_soon=lambda _: None,
            call_later=lambda _, do: self.later.append(do),
            create_future=Mock,
        )
        self.loop = loop
        self.flushes = FlushQueue(loop)
        limits = ngh2.Configuration(stream_reset_rate_limit=(resets, 0))
        self.server = ngh2.Connection(ngh2.Role.SERVER, limits)
        self.server.initiate_connection()
        self.ended: set[int] = set()
        self.transport = Mock(write=self.server.receive_data, is_closing=lambda: False)
        self.transport.get_extra_info.return_value.fileno.return_value = 0

    def tunnel(self, resets: int | None) -> TunnelClient:
        """Set up the connection as a tunnel to a host with the given reset limit."""
        opened = Mock(loop=self.loop, bounds=HeadLimits(), keep=5.0, deadlines=Mock(answer=2.0))
        opened.handler.flush_queue = self.flushes
        opened.hand_over.return_value = self.transport
        self.client = TunnelClient(opened, Mock(), Mock(resets=resets), WindowBudget(), b"{}", 100)
        self.pass_on()
        return self.client

    def pass_on(self) -> None:
        """Deliver pending data once in each direction."""
        self.flushes.flush_all()
        self.ended |= {one.stream_id for one in self.server.events() if type(one) is StreamClosed}
        self.client.data_received(self.server.data_to_send())


def ask(tunnel: TunnelClient, *, done: bool = True) -> Any:
    stream = tunnel.new_stream()
    stream.number = tunnel.begin(stream, list(POST), done)
    return stream


def test_heads_that_cross_a_reset_are_no_flood() -> None:
    """13.10: the library closes a connection after 10,000 heads for closed streams."""
    wire = Wire(resets=1 << 30)
    tunnel = wire.tunnel(0)
    for _ in range(220):
        streams = [ask(tunnel) for _ in range(50)]
        wire.flushes.flush_all()
        for stream in streams:
            wire.server.send_response(stream.number, [(b":status", b"200")])
            stream.reset()
        heads = wire.server.data_to_send()
        wire.flushes.flush_all()
        tunnel.data_received(heads)
    assert not wire.transport.close.called


def test_websockets_that_end_count_as_resets() -> None:
    """13.10: the gateway resets their streams, and hosts treat too many resets as an attack."""
    wire = Wire()
    tunnel = wire.tunnel(None)
    wire.pass_on()
    for _ in range(1_050):
        stream = ask(tunnel, done=False)
        wire.pass_on()
        StreamTransport(tunnel, tunnel._h2, stream).close()
        wire.pass_on()
        wire.pass_on()
    assert tunnel._h2.can_send_request
    assert len(wire.ended) >= 900


def test_a_reset_waits_for_no_stream_that_has_ended() -> None:
    """13.10: otherwise attackers could delay resets indefinitely and keep all streams busy."""
    wire = Wire()
    tunnel = wire.tunnel(None)
    for _ in range(1_000):
        stream = ask(tunnel)
        wire.pass_on()
        stream.reset()
        wire.flushes.flush_all()
        if tunnel.is_stream_open(stream):
            wire.server.send_response(stream.number, [(b":status", b"200")], end_stream=True)
        wire.pass_on()
    hanging = ask(tunnel)
    wire.pass_on()
    hanging.reset()
    wire.now += 0.1
    wire.later.pop()()
    wire.pass_on()
    assert hanging.number in wire.ended


def test_a_sidecar_spares_its_app() -> None:
    """13.10: later requests use a new connection to the app."""
    wire = Wire()
    wire.client = session = AppSession(Mock(), wire.flushes, wire.loop)
    session.connection_made(wire.transport)
    wire.pass_on()
    while session.has_room:
        stream = AppStream(session)
        stream.send_request(Mock(), Mock(), POST)
        wire.pass_on()
        stream.reset()
        wire.pass_on()
    assert 100 < len(wire.ended) <= 1_000
