"""No connection can monopolize the event loop: its input is processed in slices, interleaved with
other connections.
"""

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

from smartgw.settings.sections.timeouts import TimeoutsConfig
from smartgw.transport import scheduling
from smartgw.transport.downstream.http2_server import Http2Connection
from smartgw.transport.timeouts import Timeouts
from smartgw_hosts.http.chunked import ChunkedBody
from smartgw_hosts.http.heads import HeadLimits
from tests.support.apps.upstreams import Connection, Request, per_request
from tests.support.clients.http2_frames import PREFACE, SETTINGS, frame
from tests.support.gateways.gateway import Gateway, MakeHost, wait_until
from tests.support.processes.process_logs import read_json_log
from tests.support.processes.servers import WAIT_TIMEOUT

TINY_CHUNK = b"1\r\nx\r\n"
# A read returns up to 256 KiB. One loop iteration decodes at most this many of its chunks.
MAX_CHUNKS_PER_ITERATION = 6_000


def paths(log: Path) -> list[str]:
    """Return the request targets in the access log, in response order."""
    return [entry["uri"] for entry in read_json_log(log)]


def test_pipelined_requests_do_not_starve_other_clients(
    constrained_gateway: Gateway, access_log: Path
) -> None:
    """A single request from another client is answered long before the last of 1,500
    pipelined requests that arrived earlier.
    """
    pipelining_client, single_client = (
        constrained_gateway.downstream(),
        constrained_gateway.downstream(),
    )
    request = "GET /{} HTTP/1.1\r\nHost: q\r\n\r\n"
    for client in (pipelining_client, single_client):
        client.send(request.format("known").encode())
        assert client.read_response().status == 404
    # Both clients' data is in the socket buffers before the gateway reads either.
    constrained_gateway.signal(signal.SIGSTOP)
    try:
        pipelining_client.send(request.format("many").encode() * 1_500)
        single_client.send(request.format("one").encode())
    finally:
        constrained_gateway.signal(signal.SIGCONT)
    assert single_client.read_response().status == 404
    for _ in range(1_500):
        assert pipelining_client.read_response().status == 404
    wait_until(lambda: paths(access_log).count("/many") == 1_500)
    assert paths(access_log).index("/one") - paths(access_log).index("/many") < 100
    pipelining_client.close()
    single_client.close()


@pytest.mark.parametrize("before", [b"", b"4000\r\n" + bytes(0x4000) + b"\r\n"])
def test_tiny_chunks_are_decoded_across_iterations(before: bytes) -> None:
    """One loop iteration decodes only part of a read full of tiny chunks, wherever they
    start.
    """
    body = ChunkedBody(HeadLimits())
    deferred = (before + TINY_CHUNK * 40_000)[: 256 * 1024]
    calls = 0
    while deferred:
        chunks_before = body.chunks
        _, _, deferred = scheduling.feed_chunks(body, deferred, 0)
        assert body.chunks - chunks_before < MAX_CHUNKS_PER_ITERATION
        calls += 1
    assert calls > 5


def test_large_chunks_are_decoded_in_one_iteration() -> None:
    """Slicing does not slow down an ordinary upload."""
    body = ChunkedBody(HeadLimits())
    data = (b"10000\r\n" + bytes(0x10000) + b"\r\n") * 4
    payload, end, deferred = scheduling.feed_chunks(body, data, 0)
    assert (len(payload), end, deferred) == (4 * 0x10000, len(data), b"")


def test_deferred_decoding_respects_host_backpressure(
    gateway: Gateway, make_host: MakeHost
) -> None:
    """Deferred decoding obeys backpressure, so tiny chunks cannot pile up in memory."""
    done = threading.Event()
    host = make_host(per_request(lambda *_: done.wait(WAIT_TIMEOUT)), small_buffers=True)
    part = TINY_CHUNK * 3_000 + b"8000\r\n" + bytes(0x8000) + b"\r\n"
    with gateway.downstream() as client:
        head = f"POST / HTTP/1.1\r\nHost: {host.hostname}\r\nTransfer-Encoding: chunked\r\n\r\n"
        client.send(head.encode())
        wait_until(lambda: host.upstream.requests)
        client.socket.settimeout(1.0)
        with pytest.raises(TimeoutError):
            list(map(client.send, [part] * 600))
        client.reset()
    done.set()


def test_expensive_work_is_scheduled_round_robin_by_address() -> None:
    """Each loop iteration resumes one connection, rotating through client addresses."""
    soon: list[Callable[[], None]] = []
    executed: list[str] = []
    loop: Any = SimpleNamespace(call_soon=soon.append)
    queue = scheduling.FairScheduler(loop, lambda: 0.0)

    class Work:
        def __init__(self, name: str) -> None:
            self.name = name

        def run_step(self) -> None:
            executed.append(self.name)

    canceled = Work("gone")
    for holder, work in (("a", canceled), ("a", Work("a1")), ("a", Work("a2")), ("b", Work("b1"))):
        queue.add(holder, work)
    queue.discard("a", canceled)
    queue.discard("c", canceled)
    while soon:
        assert len(soon) == 1
        before = len(executed)
        soon.pop()()
        assert len(executed) == before + 1
    assert executed == ["a1", "b1", "a2"]


def test_unproductive_work_backs_off() -> None:
    """Other addresses are not delayed by the backoff, and a result earns back a few
    iterations.
    """
    soon: list[Callable[[], None]] = []
    later: list[Callable[[], None]] = []
    executed: list[str] = []
    loop: Any = SimpleNamespace(
        call_soon=soon.append, call_later=lambda _, callback: later.append(callback)
    )
    queue = scheduling.FairScheduler(loop, lambda: len(executed))

    class Work(str):
        __slots__ = ()

        def run_step(self) -> None:
            executed.append(self[0])
            if self[0] == "g":
                queue.credit("g")

    def run(holders: str = "") -> str:
        before = len(executed)
        for number, holder in enumerate(holders):
            queue.add(holder, Work(f"{holder}{number}"))
        while soon:
            soon.pop()()
        return "".join(executed[before:])

    assert run("b" * 9) == "bbb"
    assert run("gggg") == "gggg"
    later.pop()()
    assert run() == "b"
    queue.credit("b")
    assert run() == "b"


def test_slow_lane_never_runs_twice_in_a_row() -> None:
    """The slow lane never runs twice in a row, even if its work is too short for backoff."""
    soon: list[Callable[[], None]] = []
    executed: list[str] = []
    loop: Any = SimpleNamespace(call_soon=soon.append)
    queue = scheduling.FairScheduler(loop, lambda: 0.0)
    for holder in "b" * 9:
        queue.add(holder, Mock(run_step=partial(executed.append, holder)))
    for _ in range(3):
        soon.pop()()
    for holder in "xyz":
        queue.add(holder, Mock(run_step=partial(executed.append, holder)))
    while soon:
        soon.pop()()
    assert "".join(executed) == "bbbxbybzbbbb"


def test_closed_connection_is_removed_from_the_queue() -> None:
    """A closed connection leaves the queue, where it would hold frames outside any limit."""
    listener = Mock(
        bounds=HeadLimits(), timeouts=Timeouts(TimeoutsConfig()), loop=Mock(time=lambda: 0.0)
    )
    listener.scheduler = scheduling.FairScheduler(listener.loop)
    connection = Http2Connection(listener, Mock(peer="192.0.2.1"))
    connection.take_over(Mock(), PREFACE + frame(SETTINGS, 0, 0) * 100)
    connection.connection_lost(None)
    assert not listener.scheduler._fast


CHUNKS = st.lists(
    st.sampled_from(
        [
            TINY_CHUNK * 300,
            TINY_CHUNK * 3_000,
            b"5000\r\n" + b"y" * 0x5000 + b"\r\n",
            b"2\r\nzz\r\n",
        ]
    ),
    max_size=6,
)


@given(CHUNKS, st.integers(0, 5), st.sampled_from([999, 16_384, 70_000]))
def test_deferred_decoding_yields_same_body(chunks: list[bytes], start: int, size: int) -> None:
    """The decoded body and its end are the same, however reads and iterations split
    the input.
    """
    stream = b"".join(chunks) + b"0\r\n\r\n"
    reference = ChunkedBody(HeadLimits())
    expected, _ = reference.feed(stream, 0)
    body, decoded, rest = ChunkedBody(HeadLimits()), b"", b""
    stream = bytes(start) + stream + b"GET /next"
    for offset in range(start, len(stream), size):
        data = stream[offset : offset + size]
        if body.done:
            rest += data
            continue
        payload, end, deferred = scheduling.feed_chunks(body, data, 0)
        decoded += payload
        while deferred:
            assert end == len(data)
            data = deferred
            payload, end, deferred = scheduling.feed_chunks(body, data, 0)
            decoded += payload
        rest += data[end:]
    assert (decoded, body.done, rest) == (expected, True, b"GET /next")


def test_interim_response_flood_is_aborted(gateway: Gateway, make_host: MakeHost) -> None:
    """A host that sends endless 1xx responses has only that exchange aborted."""

    def script(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        if request.raw_target == b"/flood":
            connection.send(b"HTTP/1.1 102 Processing\r\n\r\n" * 50_000)
        connection.reply()

    host = make_host(per_request(script))
    with gateway.downstream() as client:
        client.send(f"GET /flood HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        answer = client.read_response()
    assert answer.status == 502
    assert len(answer.interim) <= 64
    assert gateway.request(host.hostname).status == 200
