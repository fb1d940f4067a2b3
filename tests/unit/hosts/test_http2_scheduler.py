"""Both ends of a tunnel share the link and their memory fairly among streams."""

import os
import socket
from collections import Counter
from typing import Any
from unittest.mock import Mock

import ngh2
import pytest
from ngh2.events import DataReceived, StreamReset, TrailersReceived

from smartgw.transport.upstream.http2_client import Http2Client
from smartgw_hosts.http.buffer_budget import BufferBudget
from smartgw_hosts.http.heads import HeadLimits
from smartgw_hosts.http.http2_scheduler import (
    INITIAL_SEND_BYTES,
    MAX_SEND_BYTES,
    MIN_SEND_BYTES,
    SendLimit,
)
from smartgw_hosts.http.writer import UNBUFFERED, FlushQueue
from smartgw_hosts.system import limit_unsent
from smartgw_hosts.tunnel.connection import TunnelConnection
from smartgw_hosts.tunnel.windows import WindowBudget

POST: Any = [(b":method", b"POST"), (b":scheme", b"http"), (b":authority", b"a"), (b":path", b"/")]
BULK = os.urandom(200_000)
_INVALID_DESCRIPTOR = 1 << 30
"""A poll returns at once for it, so the session never waits for the mock socket."""


@pytest.fixture(autouse=True)
def cpu_clock(monkeypatch: pytest.MonkeyPatch) -> Mock:
    clock = Mock(return_value=0.0)
    monkeypatch.setattr("smartgw_hosts.http.http2_scheduler.time", Mock(process_time=clock))
    return clock


class Link:
    """One end of a tunnel, on a socket that is full for 100 ms after every write."""

    def __init__(self, end: str) -> None:
        self.now = 0.0
        self.events: list[Any] = []
        self.windows = WindowBudget()
        self.socket = Mock(fileno=lambda: _INVALID_DESCRIPTOR)
        self.socket.getsockopt.side_effect = OSError
        self.transport = Mock(write=self._write, is_closing=lambda: False)
        self.transport.get_extra_info.return_value = self.socket
        self.peer = ngh2.Connection(ngh2.Role.CLIENT if end == "host" else ngh2.Role.SERVER)
        self.peer.initiate_connection({ngh2.Setting.INITIAL_WINDOW_SIZE: 1 << 20})
        self.peer.set_local_window_size(1 << 30)
        loop = Mock(time=lambda: self.now)
        self.session: Any
        if end == "host":
            owner = Mock(windows=self.windows, containers=None, guard=None)
            self.session = TunnelConnection(owner, "gw", 1, FlushQueue(loop), loop)
            self.session.begin(self.transport, b"")
        else:
            opened = Mock(loop=loop, bounds=HeadLimits(), idle_timeout=5.0)
            opened.checker.probe_after = 2.0
            opened.handler.flush_queue = FlushQueue(loop)
            opened.hand_over.return_value = self.transport
            self.session = Http2Client(opened, Mock(), self.windows, b"http", 1.0)
        self.run(2)

    def _write(self, data: bytes) -> None:
        self.peer.receive_data(data)
        self.events += self.peer.events()
        self.session.pause_writing()

    def run(self, writes: int) -> None:
        for _ in range(writes):
            self.now += 0.1
            self.session.data_received(self.peer.data_to_send())
            self.session.resume_writing()
            self.session.flush_queue.flush_all()

    def send(self, body: bytes) -> Any:
        """Start a message on a new stream, and return the stream."""
        if isinstance(self.session, Http2Client):
            request = self.session.new_stream()
            request.send_head(POST, False)
            request.send_body(body)
            return request
        number = self.peer.send_request(POST)
        self.session.data_received(self.peer.data_to_send())
        response = self.session._streams[number]
        response.on_headers(((b":status", b"200"),), False)
        response.on_body(body)
        return response

    def set_window(self, size: int) -> None:
        self.peer.update_settings({ngh2.Setting.INITIAL_WINDOW_SIZE: size})
        self.run(1)

    def received(self, stream: Any) -> bytes:
        parts = [event for event in self.events if type(event) is DataReceived]
        return b"".join(part.data for part in parts if part.stream_id == stream.number)


@pytest.fixture(params=["host", "gateway"])
def link(request: pytest.FixtureRequest) -> Link:
    return Link(request.param)


def test_a_small_message_overtakes_any_number_of_transfers(link: Link) -> None:
    transfers = [link.send(BULK) for _ in range(30)]
    link.run(62)
    assert all(0 < len(link.received(stream)) < len(BULK) for stream in transfers)
    page = link.send(b"page")
    link.run(2)
    assert link.received(page) == b"page"


def test_new_streams_do_not_starve_a_transfer(link: Link) -> None:
    transfer = link.send(BULK)
    for _ in range(120):
        link.send(bytes(MIN_SEND_BYTES))
        link.run(1)
    assert link.received(transfer) == BULK


def test_little_waits_below_the_scheduler_until_the_link_proves_fast(link: Link) -> None:
    link.transport.set_write_buffer_limits.assert_called_once_with(UNBUFFERED)
    assert link.socket.setsockopt.call_args.args[2] == INITIAL_SEND_BYTES
    link.transport.write = link.peer.receive_data
    for _ in range(10):
        link.send(5 * BULK)
        link.run(1)
    assert link.socket.setsockopt.call_args.args[2] == MAX_SEND_BYTES


def test_a_link_that_was_fast_must_prove_it_again_after_a_break(link: Link) -> None:
    slow_write, link.transport.write = link.transport.write, link.peer.receive_data
    for _ in range(10):
        link.send(5 * BULK)
        link.run(1)
    link.transport.write = slow_write
    link.run(20)
    transfer = link.send(2 * BULK)
    link.run(1)
    page = link.send(b"page")
    link.run(2)
    assert link.received(page) == b"page"
    assert len(link.received(transfer)) <= 3 * INITIAL_SEND_BYTES


@pytest.mark.parametrize("reopened_by", ["SETTINGS", "WINDOW_UPDATE"])
def test_a_body_and_its_trailers_wait_for_the_window(link: Link, reopened_by: str) -> None:
    link.set_window(0)
    stream = link.send(BULK)
    link.session.send_body(stream, b"last")
    link.session.end_body(stream, [(b"checksum", b"1")])
    link.run(3)
    assert link.windows.unsent.used == len(BULK) + 4
    if reopened_by == "SETTINGS":
        link.set_window(1 << 20)
    else:
        link.peer.set_local_window_size(1 << 20, stream_id=stream.number)
    link.run(60)
    assert link.received(stream) == BULK + b"last"
    assert type(link.events[-1]) is TrailersReceived
    assert link.windows.unsent.used == 0


@pytest.mark.parametrize("budget", ["unread", "unsent"])
def test_the_oldest_stalled_streams_are_evicted(link: Link, budget: str) -> None:
    link.set_window(0)
    getattr(link.windows, budget).limit = 3 * len(BULK)
    link.send(b"")  # an idle stream is never evicted
    streams = []
    for _ in range(5):
        streams.append(link.send(BULK))
        link.run(2)
    for stream in streams:
        stream.pause_reading()
        link.session.consume(stream, len(BULK))
    link.run(2)
    resets = [event.stream_id for event in link.events if type(event) is StreamReset]
    assert resets == [stream.number for stream in streams[:2]]
    link.peer.reset_stream(streams[2].number)
    link.run(1)
    assert link.windows.unread.used == link.windows.unsent.used == 2 * len(BULK)
    link.session.connection_lost(None)
    assert link.windows.unread.used == link.windows.unsent.used == 0


def test_the_app_that_buffers_the_most_loses_its_streams() -> None:
    budget = BufferBudget(1_000)
    streams = [Mock(budget_holder=Mock(return_value=app)) for app in 4 * ["quiet"] + 20 * ["noisy"]]
    for stream in streams:
        budget.charge(stream, 100)
    budget.enforce()
    evicted = Counter(stream.budget_holder() for stream in streams if stream.evict.called)
    assert evicted == {"noisy": 14}


def test_the_send_limit_follows_the_speed_of_the_link() -> None:
    limit = SendLimit()
    for megabits, size in ((10_000, MAX_SEND_BYTES), (2, MIN_SEND_BYTES), (100, 65_536)):
        for _ in range(50):
            limit.pause(0.0)
            limit.resume(limit.size / (megabits * 125_000))
            limit.record_burst(limit.size, 0.0)
        assert limit.size == size


@pytest.mark.parametrize(("pause", "size"), [(0.05, MAX_SEND_BYTES), (1.0, MIN_SEND_BYTES)])
def test_a_busy_process_tells_a_slow_link_from_its_own_delay(
    cpu_clock: Mock, pause: float, size: int
) -> None:
    limit = SendLimit()
    for _ in range(50):
        limit.pause(0.0)
        cpu_clock.return_value += pause
        limit.resume(pause)
        limit.record_burst(limit.size, 0.0)
    assert limit.size == size


def test_a_socket_without_the_option_is_left_alone() -> None:
    with socket.socket(socket.AF_UNIX) as sock:
        limit_unsent(sock, INITIAL_SEND_BYTES)


@pytest.mark.parametrize("window", [INITIAL_SEND_BYTES, 1 << 20])
def test_the_reset_after_an_early_response_does_not_overtake_its_trailers(window: int) -> None:
    """A gRPC server ends calls whose clients are still sending, on a full socket or window."""
    link = Link("host")
    link.set_window(window)
    streams = [link.send(bytes(INITIAL_SEND_BYTES - missing)) for missing in range(20)]
    for stream in streams:
        stream.on_end([b"grpc-status: 0"])
    link.run(120)
    link.set_window(1 << 20)
    link.run(3)
    for kind in (TrailersReceived, StreamReset):
        assert sum(type(event) is kind for event in link.events) == len(streams)
