"""No connection can monopolize the event loop: its input is processed in slices, interleaved with
other connections.
"""

from __future__ import annotations

import json
import signal
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.settings.core import TimeoutsConfig
from smartgw.transport import scheduling
from smartgw.transport.downstream.http2_server import Http2Connection
from smartgw_hosts.http.chunked import ChunkedBody
from smartgw_hosts.http.heads import HeadLimits
from tests.e2e.drills.http2 import PREFACE, SETTINGS, frame
from tests.support.gateway import Gateway, MakeHost, wait_until
from tests.support.servers import PATIENCE
from tests.support.upstreams import Connection, Request, each

TINY = b"1\r\nx\r\n"
# A read returns up to 256 KiB. One loop iteration decodes at most this many of its chunks.
MANY = 6_000


def paths(log: Path) -> list[str]:
    """Return the request targets in the access log, in response order."""
    return [json.loads(line)["uri"] for line in log.read_text().splitlines()]


def test_pipelined_requests_take_turns_with_others(cramped: Gateway, access_log: Path) -> None:
    """3.11: a single request from another client is answered long before the last of 1,500
    pipelined requests that arrived earlier.
    """
    many, one = cramped.downstream(), cramped.downstream()
    request = "GET /{} HTTP/1.1\r\nHost: q\r\n\r\n"
    for client in (many, one):
        client.send(request.format("known").encode())
        assert client.read_response().status == 404
    # Both clients' data is in the socket buffers before the gateway reads either.
    cramped.signal(signal.SIGSTOP)
    try:
        many.send(request.format("many").encode() * 1_500)
        one.send(request.format("one").encode())
    finally:
        cramped.signal(signal.SIGCONT)
    assert one.read_response().status == 404
    for _ in range(1_500):
        assert many.read_response().status == 404
    wait_until(lambda: paths(access_log).count("/many") == 1_500)
    assert paths(access_log).index("/one") - paths(access_log).index("/many") < 100
    many.close()
    one.close()


@pytest.mark.parametrize("before", [b"", b"4000\r\n" + bytes(0x4000) + b"\r\n"])
def test_tiny_chunks_take_turns(before: bytes) -> None:
    """3.11: one loop iteration decodes only part of a read full of tiny chunks, wherever they
    start.
    """
    body = ChunkedBody(HeadLimits())
    late = (before + TINY * 40_000)[: 256 * 1024]
    calls = 0
    while late:
        known = body.chunks
        _, _, late = scheduling.feed_chunks(body, late, 0)
        assert body.chunks - known < MANY
        calls += 1
    assert calls > 5


def test_large_chunks_need_no_turns() -> None:
    """3.6: slicing does not slow down an ordinary upload."""
    body = ChunkedBody(HeadLimits())
    data = (b"10000\r\n" + bytes(0x10000) + b"\r\n") * 4
    payload, end, late = scheduling.feed_chunks(body, data, 0)
    assert (len(payload), end, late) == (4 * 0x10000, len(data), b"")


def test_a_turn_resumes_no_upload_that_its_host_holds_back(
    gateway: Gateway, make_host: MakeHost
) -> None:
    """3.6: otherwise an upload with tiny chunks in every read would pile up in the gateway."""
    over = threading.Event()
    host = make_host(each(lambda *_: over.wait(PATIENCE)), small_buffers=True)
    part = TINY * 3_000 + b"8000\r\n" + bytes(0x8000) + b"\r\n"
    with gateway.downstream() as client:
        head = f"POST / HTTP/1.1\r\nHost: {host.hostname}\r\nTransfer-Encoding: chunked\r\n\r\n"
        client.send(head.encode())
        wait_until(lambda: host.upstream.requests)
        client.socket.settimeout(1.0)
        with pytest.raises(TimeoutError):
            list(map(client.send, [part] * 600))
        client.reset()
    over.set()


def test_costly_work_takes_turns_by_address() -> None:
    """3.11, 9.4: each loop iteration resumes one connection, rotating through client addresses."""
    soon: list[Callable[[], None]] = []
    seen: list[str] = []
    loop: Any = SimpleNamespace(call_soon=soon.append)
    queue = scheduling.FairScheduler(loop, lambda: 0.0)

    class Work:
        def __init__(self, name: str) -> None:
            self.name = name

        def run_step(self) -> None:
            seen.append(self.name)

    gone = Work("gone")
    for holder, work in (("a", gone), ("a", Work("a1")), ("a", Work("a2")), ("b", Work("b1"))):
        queue.add(holder, work)
    queue.discard("a", gone)
    queue.discard("c", gone)
    while soon:
        assert len(soon) == 1
        before = len(seen)
        soon.pop()()
        assert len(seen) == before + 1
    assert seen == ["a1", "b1", "a2"]


def test_work_that_leads_to_nothing_rests_between_its_turns() -> None:
    """9.4: other addresses are not delayed by the backoff, and a result earns back a few
    iterations.
    """
    soon: list[Callable[[], None]] = []
    later: list[Callable[[], None]] = []
    seen: list[str] = []
    loop: Any = SimpleNamespace(call_soon=soon.append, call_later=lambda _, do: later.append(do))
    queue = scheduling.FairScheduler(loop, lambda: len(seen))

    class Work(str):
        __slots__ = ()

        def run_step(self) -> None:
            seen.append(self[0])
            if self[0] == "g":
                queue.credit("g")

    def run(holders: str = "") -> str:
        before = len(seen)
        for number, holder in enumerate(holders):
            queue.add(holder, Work(f"{holder}{number}"))
        while soon:
            soon.pop()()
        return "".join(seen[before:])

    assert run("b" * 9) == "bbb"
    assert run("gggg") == "gggg"
    later.pop()()
    assert run() == "b"
    queue.credit("b")
    assert run() == "b"


def test_the_slow_lane_never_goes_first_twice() -> None:
    """9.4: its work can be too short to trigger a backoff, yet each item takes a loop iteration."""
    soon: list[Callable[[], None]] = []
    seen: list[str] = []
    loop: Any = SimpleNamespace(call_soon=soon.append)
    queue = scheduling.FairScheduler(loop, lambda: 0.0)
    for holder in "b" * 9:
        queue.add(holder, Mock(go_on=partial(seen.append, holder)))
    for _ in range(3):
        soon.pop()()
    for holder in "xyz":
        queue.add(holder, Mock(go_on=partial(seen.append, holder)))
    while soon:
        soon.pop()()
    assert "".join(seen) == "bbbxbybzbbbb"


def test_a_connection_that_has_ended_waits_for_no_turn() -> None:
    """3.12: while queued, it would hold on to its frames without counting toward any connection
    limit.
    """
    listening = Mock(bounds=HeadLimits(), deadlines=TimeoutsConfig(), loop=Mock(time=lambda: 0.0))
    listening.turns = scheduling.FairScheduler(listening.loop)
    connection = Http2Connection(listening, Mock(peer="192.0.2.1"))
    connection.take_over(Mock(), PREFACE + frame(SETTINGS, 0, 0) * 100)
    connection.connection_lost(None)
    assert not listening.scheduling._fast


CHUNKS = st.lists(
    st.sampled_from(
        [TINY * 300, TINY * 3_000, b"5000\r\n" + b"y" * 0x5000 + b"\r\n", b"2\r\nzz\r\n"]
    ),
    max_size=6,
)


@given(CHUNKS, st.integers(0, 5), st.sampled_from([999, 16_384, 70_000]))
def test_turns_change_nothing(chunks: list[bytes], start: int, size: int) -> None:
    """3.5: the decoded body and its end are the same, however reads and iterations split
    the input.
    """
    stream = b"".join(chunks) + b"0\r\n\r\n"
    whole = ChunkedBody(HeadLimits())
    expected, _ = whole.feed(stream, 0)
    body, found, rest = ChunkedBody(HeadLimits()), b"", b""
    stream = bytes(start) + stream + b"GET /next"
    for place in range(start, len(stream), size):
        data = stream[place : place + size]
        if body.done:
            rest += data
            continue
        payload, end, late = scheduling.feed_chunks(body, data, 0)
        found += payload
        while late:
            assert end == len(data)
            data = late
            payload, end, late = scheduling.feed_chunks(body, data, 0)
            found += payload
        rest += data[end:]
    assert (found, body.done, rest) == (expected, True, b"GET /next")


def test_floods_of_interim_answers_end(gateway: Gateway, make_host: MakeHost) -> None:
    """3.11: a host that sends endless 1xx responses has only that exchange aborted."""

    def script(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        if request.raw_target == b"/flood":
            connection.send(b"HTTP/1.1 102 Processing\r\n\r\n" * 50_000)
        connection.reply()

    host = make_host(each(script))
    with gateway.downstream() as client:
        client.send(f"GET /flood HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        answer = client.read_response()
    assert answer.status == 502
    assert len(answer.interim) <= 64
    assert gateway.request(host.hostname).status == 200
