"""The streams of an HTTP/2 connection share its buffers (smartgw_hosts/http/http2_session)."""

import asyncio
import os
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, call

import ngh2
import pytest

from smartgw_hosts.http.heads import HeadLimits
from smartgw_hosts.http.http2_session import (
    Http2ClientSession,
    Http2ServerSession,
    Http2Session,
    Pairs,
)
from smartgw_hosts.http.writer import FlushQueue

_PART = 100_000
_FRAME = 9 + 16_384
_FIELDS = [(b":method", b"GET"), (b":scheme", b"http"), (b":authority", b"a"), (b":path", b"/")]


class Host(Http2ServerSession[Any]):
    """Responds to each request with as many bytes as the test chooses."""

    def _begin(self, number: int, headers: Pairs, done: bool) -> None:
        self._streams[number] = SimpleStream(number)
        self._h2.send_response(number, [(b":status", b"200")])

    def count_flood(self) -> None:
        raise AssertionError

    def _end(self) -> None:
        raise AssertionError

    def send(self, number: int) -> bool:
        """Send a part of a body. Return whether its sender is paused now."""
        return _send(self, self._h2, self._streams[number])


class Requester(Http2ClientSession[Any]):
    """Sends requests with bodies."""

    def _apply_settings(self) -> None:
        """Keep the default settings."""

    def _on_streams_closed(self) -> None:
        raise AssertionError

    def count_flood(self) -> None:
        raise AssertionError

    def _end(self) -> None:
        raise AssertionError

    def send(self) -> bool:
        """Send a request with the first part of its body. Return whether its sender is paused."""
        number = self._h2.send_request(_FIELDS)
        stream = self.streams[number] = SimpleStream(number)
        return _send(self, self._h2, stream)


def _send(session: Http2Session, h2: ngh2.Connection, stream: Any) -> bool:
    h2.send_data(stream.number, bytes(_PART))
    session.flush_soon()
    session.apply_backpressure(stream)
    return bool(stream.blocked)


class SimpleStream:
    """A stream whose sender is the test."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.blocked = False

    def block(self, blocked: bool) -> None:
        self.blocked = blocked


async def test_active_stream_is_not_paused_by_stuck_streams() -> None:
    """A client that stops reading blocks only its own stream."""
    loop = asyncio.get_running_loop()
    session = Host(FlushQueue(loop), loop, HeadLimits(), 10, (65_536, 65_536))
    sent: list[bytes] = []
    transport: Any = SimpleNamespace(post=sent.append, write=sent.append)
    session.transport = transport
    client = ngh2.Connection(ngh2.Role.CLIENT)
    client.initiate_connection({ngh2.Setting.INITIAL_WINDOW_SIZE: 0})
    client.set_local_window_size(10_000_000)
    active, *stuck = [client.send_request(_FIELDS, end_stream=True) for _ in range(6)]
    session.data_received(client.data_to_send())
    client.set_local_window_size(10_000_000, stream_id=active)
    session.data_received(client.data_to_send())
    for number in stuck:
        while not session.send(number):
            pass
    for _ in range(5):
        assert not session.send(active)
        session.flush_queue.flush_all()
    assert sum(map(len, sent)) > 5 * _PART
    session.pause_writing()
    assert session.send(active)


async def test_a_new_upload_beside_many_stuck_ones() -> None:
    """A new upload waits for its turn even before its window is known."""
    loop = asyncio.get_running_loop()
    session = Requester(FlushQueue(loop), loop, HeadLimits(), 20, 65_536)
    assert [session.send() for _ in range(12)] == 10 * [False] + 2 * [True]


async def test_data_frames_of_one_read_are_joined_by_stream() -> None:
    """Interleaved bodies are forwarded in large parts, in order, before their trailers."""
    loop = asyncio.get_running_loop()
    session = Host(FlushQueue(loop), loop, HeadLimits(), 10, (1_000_000, 1_000_000))
    session.pause_writing()
    client = ngh2.Connection(ngh2.Role.CLIENT)
    client.initiate_connection()
    bodies = {client.send_request(_FIELDS): os.urandom(_PART) for _ in range(2)}
    session.data_received(client.data_to_send())
    client.receive_data(session._h2.data_to_send())
    session.data_received(client.data_to_send())
    data = b""
    for start in range(0, _PART, 10_000):
        for number, body in bodies.items():
            client.send_data(number, body[start : start + 10_000])
            data += client.data_to_send()
    for number in bodies:
        session._streams[number] = Mock()
        client.send_trailers(number, [(b"a", b"b")])
    session.data_received(data + client.data_to_send())
    for number, body in bodies.items():
        calls = session._streams[number].method_calls
        assert calls == [call.take_body(body, False), call.take_end([b"a: b"])]


def _upload(body: bytes) -> tuple[Any, bytes]:
    """Return a session that records its calls, and the frames of a body for its stream 1."""
    session: Any = Host(Mock(), Mock(time=lambda: 0.0), HeadLimits(), 10, (1_000_000, 1_000_000))
    client = ngh2.Connection(ngh2.Role.CLIENT)
    client.initiate_connection()
    client.send_request(_FIELDS)
    session.data_received(client.data_to_send())
    client.receive_data(session._h2.data_to_send())
    session.data_received(client.data_to_send())
    session._streams[1] = Mock()
    session._h2 = Mock(wraps=session._h2)
    client.send_data(1, body, end_stream=True)
    return session, client.data_to_send()


def _batch_sizes(session: Any) -> list[int]:
    return [len(batch.args[0]) for batch in session._h2.receive_data.call_args_list]


def test_a_frame_is_split_only_where_a_read_ends() -> None:
    body = os.urandom(4 * 16_384)
    session, data = _upload(body)
    session.data_received(data[: _FRAME + 100])
    session.data_received(data[_FRAME + 100 :])
    assert _batch_sizes(session) == [_FRAME, 100, _FRAME - 100, _FRAME, _FRAME]
    parts = session._streams[1].take_body.call_args_list
    assert parts == [call(body[:16_384], False), call(body[16_384:], True)]


@pytest.mark.parametrize("pattern", [b"\0\0\0", b"\0\x40\0", b"\0\x20\1", b"\xff\xff\xff"])
@pytest.mark.parametrize("first_read", [1, 9, _FRAME + 2])
def test_a_body_that_looks_like_frames_cannot_enlarge_a_batch(
    pattern: bytes, first_read: int
) -> None:
    body = pattern * _PART
    session, data = _upload(body)
    session.data_received(data[:first_read])
    for start in range(first_read, len(data), 50_000):
        session.data_received(data[start : start + 50_000])
    assert max(_batch_sizes(session)) <= _FRAME
    assert b"".join(part.args[0] for part in session._streams[1].take_body.call_args_list) == body
