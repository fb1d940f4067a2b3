"""Tests that buffered and direct writes are sent in order."""

import asyncio
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_hosts.http.writer import JOIN_LIMIT, BufferedWriter, FlushQueue


class FakeTransport:
    """Records the calls that it receives."""

    def __init__(self) -> None:
        self.events: list[str] = []
        self.writes = 0
        self.closing = False

    def write(self, data: bytes) -> None:
        assert not self.closing
        self.writes += 1
        self.events += data.decode()

    def writelines(self, data: tuple[bytes, ...]) -> None:
        self.write(b"".join(data))

    def write_eof(self) -> None:
        self.events.append("eof")

    def close(self) -> None:
        self.events.append("close")
        self.closing = True

    def abort(self) -> None:
        self.events.append("abort")
        self.closing = True

    def set_protocol(self, protocol: object) -> None:
        self.events.append("released")

    def is_closing(self) -> bool:
        return self.closing

    def get_write_buffer_size(self) -> int:
        return 0


class FakeLoop:
    """Runs scheduled callbacks when the test ends a loop iteration."""

    def __init__(self) -> None:
        self.callbacks: list[Any] = []

    def call_soon(self, call: Any) -> None:
        self.callbacks.append(call)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        self.last_error = str(context["exception"])

    def run_iteration(self) -> None:
        callbacks, self.callbacks = self.callbacks, []
        for call in callbacks:
            call()


def make_writers(count: int) -> tuple[Any, list[Any], list[Any]]:
    loop: Any = FakeLoop()
    flush_queue = FlushQueue(loop)
    transports: list[Any] = [FakeTransport() for _ in range(count)]
    return loop, transports, [BufferedWriter(transport, flush_queue) for transport in transports]


def test_posts_are_flushed_at_the_end_of_the_iteration() -> None:
    """One flush per loop iteration covers all connections."""
    loop, transports, (first, second) = make_writers(2)
    first.post(b"a")
    second.post(b"b")
    first.post(b"c")
    assert [transport.events for transport in transports] == [[], []]
    assert first.get_write_buffer_size() == 2
    assert len(loop.callbacks) == 1
    loop.run_iteration()
    assert [transport.events for transport in transports] == [["a", "c"], ["b"]]
    assert first.get_write_buffer_size() == 0
    first.post(b"d")
    loop.run_iteration()
    assert transports[0].events == ["a", "c", "d"]


@pytest.mark.parametrize(("size", "writes"), [(JOIN_LIMIT, 1), (JOIN_LIMIT + 1, 2)])
def test_small_write_includes_posted_data(size: int, writes: int) -> None:
    """A head and a small body share a packet; large parts are not copied."""
    transport: Any = FakeTransport()
    loop: Any = FakeLoop()
    writer = BufferedWriter(transport, FlushQueue(loop))
    writer.post(b"h")
    writer.write(b"b" * size)
    assert (transport.writes, "".join(transport.events)) == (writes, "h" + "b" * size)
    assert not writer.has_posted


def test_a_closed_connection_is_not_half_closed() -> None:
    """uvloop raises an error if `write_eof` follows a write that failed."""
    _, (transport,), (writer,) = make_writers(1)
    transport.closing = True
    writer.write_eof()
    assert transport.events == []


def test_flush_can_run_before_other_callbacks() -> None:
    """Flush can run before other callbacks."""
    loop, transports, (first, second) = make_writers(2)
    first.post(b"a")
    second.post(b"b")
    first._flush_queue.flush_all()
    assert [transport.events for transport in transports] == [["a"], ["b"]]
    first.post(b"c")
    first._flush_queue.flush_all()
    loop.run_iteration()
    assert [transport.events for transport in transports] == [["a", "c"], ["b"]]


def test_deferred_frames_are_written_together() -> None:
    """Frames for all connections are built first, then written."""
    loop, transports, (first, second) = make_writers(2)
    snapshots: list[list[list[str]]] = []

    def make(buffered: Any, data: bytes) -> None:
        buffered.post(data)
        snapshots.append([list(transport.events) for transport in transports])

    first._flush_queue.call_before_flush(lambda: make(first, b"a"))
    first._flush_queue.call_before_flush(lambda: make(second, b"b"))
    loop.run_iteration()
    assert snapshots == [[[], []], [[], []]]
    assert [transport.events for transport in transports] == [["a"], ["b"]]
    assert not loop.callbacks


def test_write_error_affects_only_its_connection() -> None:
    """Write error affects only its connection."""
    loop, (bad, good), (first, second) = make_writers(2)

    def broken(_data: bytes) -> None:
        raise RuntimeError("this transport is broken")

    bad.write = broken
    first.post(b"a")
    second.post(b"b")
    loop.run_iteration()
    assert (bad.events, good.events) == (["abort"], ["b"])
    assert loop.last_error == "this transport is broken"


def test_posted_data_is_dropped_for_a_closed_connection() -> None:
    """A client that disconnects does not affect the others."""
    loop, (closed_transport, open_transport), (first, second) = make_writers(2)
    first.post(b"a")
    second.post(b"b")
    closed_transport.closing = True
    loop.run_iteration()
    assert (closed_transport.events, open_transport.events) == ([], ["b"])


CALLS = {
    "write": lambda buffered, data: buffered.write(data),
    "lines": lambda buffered, data: buffered.writelines((data, b"")),
    "post": lambda buffered, data: buffered.post(data),
}
ENDS = {
    "eof": lambda buffered: buffered.write_eof(),
    "close": lambda buffered: buffered.close(),
    "abort": lambda buffered: buffered.abort(),
    "released": lambda buffered: buffered.release(asyncio.Protocol()),
}


@given(
    st.lists(st.sampled_from([*CALLS, "turn"]), max_size=25),
    st.sampled_from([*ENDS, ""]),
)
def test_writes_keep_their_order(calls: list[str], end: str) -> None:
    """Posted data precedes every later operation, including close."""
    loop, (transport,), (buffered,) = make_writers(1)
    events = []
    for number, call in enumerate(calls):
        if call == "turn":
            loop.run_iteration()
            continue
        letter = chr(ord("a") + number)
        events.append(letter)
        CALLS[call](buffered, letter.encode())
    if end:
        events.append(end)
        ENDS[end](buffered)
    loop.run_iteration()
    assert transport.events == events
