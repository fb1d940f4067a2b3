"""Tests that client cancellations never close a shared connection.

The server side is the library that Node.js and the host SDK use, with its real limits. The
clock is frozen.
"""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import ngh2
from ngh2.events import StreamClosed

from smartgw.transport.scheduling import FairScheduler
from smartgw.transport.upstream.tunnel_client import TunnelHttp2Client
from smartgw_hosts.http.heads import HeadLimits
from smartgw_hosts.http.http2_session import StreamTransport
from smartgw_hosts.http.writer import FlushQueue
from smartgw_hosts.tunnel.http2_app import AppSession, AppStream
from smartgw_hosts.tunnel.windows import WindowBudget
from tests.support.clients.http2_frames import SETTINGS, frame

POST = ((b":method", b"POST"), (b":scheme", b"http"), (b":authority", b"a"), (b":path", b"/"))


class Wire:
    """A fake event loop and a connection to `server`. `ended` holds the streams closed there."""

    client: TunnelHttp2Client | AppSession

    def __init__(self, resets: int = 1_000) -> None:
        self.now = 0.0
        self.delayed: list[Callable[[], None]] = []
        loop: Any = SimpleNamespace(
            time=lambda: self.now,
            call_soon=lambda _: None,
            call_later=lambda _, callback: self.delayed.append(callback),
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
        self.transport.get_extra_info.return_value.getsockopt.return_value = bytes(56)

    def tunnel(self, resets: int | None) -> TunnelHttp2Client:
        """Set up the connection as a tunnel to a host with the given reset limit."""
        listener = Mock(
            loop=self.loop, bounds=HeadLimits(), idle_timeout=5.0, checker=Mock(probe_after=2.0)
        )
        listener.handler.flush_queue = self.flushes
        listener.handler.counters.http2_floods = 0
        listener.hand_over.return_value = self.transport
        admitted = Mock(resets=resets, process_number=1, holder="", host_id="host")
        self.client = TunnelHttp2Client(
            listener, Mock(), admitted, WindowBudget(), b"{}", 100, FairScheduler(self.loop)
        )
        self.exchange_data()
        return self.client

    def exchange_data(self) -> None:
        """Deliver pending data once in each direction."""
        self.flushes.flush_all()
        self.ended |= {
            event.stream_id for event in self.server.events() if type(event) is StreamClosed
        }
        self.client.data_received(self.server.data_to_send())


def start_request(tunnel: TunnelHttp2Client, *, done: bool = True) -> Any:
    stream = tunnel.new_stream()
    stream.number = tunnel.begin(stream, list(POST), done)
    return stream


def test_heads_that_cross_a_reset_are_no_flood() -> None:
    """The library closes a connection after 10,000 heads for closed streams."""
    wire = Wire(resets=1 << 30)
    tunnel = wire.tunnel(0)
    for _ in range(220):
        streams = [start_request(tunnel) for _ in range(50)]
        wire.flushes.flush_all()
        for stream in streams:
            wire.server.send_response(stream.number, [(b":status", b"200")])
            stream.reset()
        heads = wire.server.data_to_send()
        wire.flushes.flush_all()
        tunnel.data_received(heads)
    assert not wire.transport.close.called


def test_a_flood_of_settings_only_closes_the_connection() -> None:
    wire = Wire()
    tunnel = wire.tunnel(None)
    wire.transport.write = Mock()  # A real server would reject the acknowledgments.
    for _ in range(5_000):
        tunnel.data_received(frame(SETTINGS, 0, 0))
        wire.flushes.flush_all()
    assert wire.transport.close.called


def test_websockets_that_end_count_as_resets() -> None:
    """Ended WebSockets count as stream resets, which hosts treat as an attack in bulk."""
    wire = Wire()
    tunnel = wire.tunnel(None)
    wire.exchange_data()
    for _ in range(1_050):
        stream = start_request(tunnel, done=False)
        wire.exchange_data()
        StreamTransport(tunnel, stream).close()
        wire.exchange_data()
        wire.exchange_data()
    assert tunnel._h2.can_send_request
    assert len(wire.ended) >= 900


def test_a_reset_waits_for_no_stream_that_has_ended() -> None:
    """A reset does not wait for ended streams, so attackers cannot delay it forever."""
    wire = Wire()
    tunnel = wire.tunnel(None)
    for _ in range(1_000):
        stream = start_request(tunnel)
        wire.exchange_data()
        stream.reset()
        wire.flushes.flush_all()
        if tunnel.is_stream_open(stream):
            wire.server.send_response(stream.number, [(b":status", b"200")], end_stream=True)
        wire.exchange_data()
    hanging = start_request(tunnel)
    wire.exchange_data()
    hanging.reset()
    wire.now += 0.1
    wire.delayed.pop()()
    wire.exchange_data()
    assert hanging.number in wire.ended


def test_sidecar_switches_connections_after_many_resets() -> None:
    """Later requests use a new connection to the app."""
    wire = Wire()
    wire.client = session = AppSession(Mock(pseudo_headers={}), wire.flushes, wire.loop)
    session.connection_made(wire.transport)
    wire.exchange_data()
    while session.has_room:
        stream = AppStream(session, Mock())
        stream.send_request(Mock(), Mock(), POST)
        wire.exchange_data()
        stream.reset()
        wire.exchange_data()
    assert 100 < len(wire.ended) <= 1_000
