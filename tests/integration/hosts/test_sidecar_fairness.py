"""Tests that a flood from one client of a sidecar never delays the others.

Work is measured in steps per event loop iteration, never in seconds.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from smartgw_hosts.http import heads
from smartgw_hosts.http.chunked import ChunkedBody, chunk, last_chunk
from smartgw_hosts.http.heads import HeadLimits
from smartgw_hosts.protocol import challenge
from smartgw_hosts.sidecar import app_connection, http, replies
from tests.support.apps.upstreams import Connection, Upstream, per_request, serve
from tests.support.hosts.challenges import is_valid_proof, new_challenge
from tests.support.hosts.sidecars import RunningSidecar, sidecar

GET = b"GET / HTTP/1.1\r\nHost: shop\r\n\r\n"
TINY_CHUNK = b"1\r\nx\r\n"


class IterationCounter:
    """Counts the work done in each event loop iteration."""

    def __init__(self, running: RunningSidecar) -> None:
        self._loop = running.loop
        self._number = 0
        self._stopped = False
        self.work = Counter[int]()
        running.call(self._next_iteration)

    def _next_iteration(self) -> None:
        self._number += 1
        if not self._stopped:
            self._loop.call_soon(self._next_iteration)

    def counting(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a function so that its calls are counted."""

        def counted(*args: Any, **kwargs: Any) -> Any:
            self.work[self._number] += 1
            return function(*args, **kwargs)

        return counted

    def end(self) -> None:
        self._stopped = True


@contextmanager
def instrumented_sidecar(app: Upstream) -> Iterator[tuple[RunningSidecar, IterationCounter]]:
    """Yield a sidecar in front of the app, and the iteration counter of its event loop."""
    try:
        with sidecar(app.port) as running:
            iterations = IterationCounter(running)
            yield running, iterations
            iterations.end()
    finally:
        app.close()


def test_empty_lines() -> None:
    """One empty line before a request is tolerated (RFC 9112 2.2), but a flood is not."""
    app = Upstream(serve)
    with instrumented_sidecar(app) as (running, _):
        with running.connect() as client:
            for before in (b"", b"\r\n", b""):
                client.send(before)
                client.send(GET)
                assert client.read_response().status == 200
        for parts in ((b"\r\n" * 100_000,), (b"\r\n", b"\r\n")):
            with running.connect() as client:
                for part in parts:
                    client.send(part)
                assert client.read_response().status == 400
                assert client.closed()


def test_pipelined_challenges(monkeypatch: pytest.MonkeyPatch) -> None:
    """One pipelined request is handled per loop iteration, and all are answered in order."""
    with instrumented_sidecar(Upstream(serve)) as (running, iterations):
        counted = iterations.counting(replies.answer_challenge)
        monkeypatch.setattr(http, "answer_challenge", counted)
        challenges = [new_challenge() for _ in range(200)]
        with running.connect() as client:
            client.send(b"".join(map(challenge.request, challenges)))
            for host_challenge in challenges:
                answer = client.read_response("POST")
                assert is_valid_proof(host_challenge, answer.status, answer.body)
    assert iterations.work.total() == 200
    assert max(iterations.work.values()) == 1


@pytest.mark.parametrize("side", ["request", "answer"])
def test_tiny_chunks(monkeypatch: pytest.MonkeyPatch, side: str) -> None:
    """A body of many tiny chunks is read across loop iterations and relayed unchanged."""
    count = 100_000

    def flood(connection: Connection) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
        connection.send(TINY_CHUNK * count, last_chunk([]))

    app = Upstream(
        per_request(lambda connection, _: flood(connection)) if side == "answer" else serve
    )
    with instrumented_sidecar(app) as (running, iterations):
        counted = iterations.counting(ChunkedBody.feed_batch)
        monkeypatch.setattr(ChunkedBody, "feed_batch", lambda *args: counted(*args))
        with running.connect() as client:
            if side == "answer":
                client.send(GET)
                assert client.read_response().body == b"x" * count
            else:
                client.send(b"POST / HTTP/1.1\r\nHost: shop\r\nTransfer-Encoding: chunked\r\n\r\n")
                client.send(TINY_CHUNK * count, last_chunk([]))
                assert client.read_response("POST").status == 200
                assert app.requests[0].body == b"x" * count
    # One more is possible if new bytes arrive in the iteration that reads the last old ones.
    assert max(iterations.work.values()) <= 2
    assert iterations.work.total() > 20


def test_many_interim_responses(monkeypatch: pytest.MonkeyPatch) -> None:
    """A few interim responses are read per loop iteration, and all are relayed."""
    count = 5_000

    def script(connection: Connection) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 103 Early\r\n\r\n" * count)
        connection.reply(b"ok")

    with instrumented_sidecar(Upstream(script)) as (running, iterations):
        counted = iterations.counting(heads.parse_response)
        monkeypatch.setattr("smartgw_hosts.sidecar.app_connection.parse_response", counted)
        with running.connect() as client:
            client.send(GET)
            answer = client.read_response()
            assert (answer.status, answer.body) == (200, b"ok")
            assert len(answer.interim) == count
    assert iterations.work.total() == count + 1
    assert max(iterations.work.values()) <= app_connection.MAX_HEADS_PER_ITERATION


def test_a_flood_before_close_is_fully_relayed() -> None:
    """Everything that the app sent before closing is relayed, however much it is."""

    def script(connection: Connection) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 103 Early\r\n\r\n" * 400)
        connection.send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
        connection.send(TINY_CHUNK * 20_000, last_chunk([]))

    with instrumented_sidecar(Upstream(script)) as (running, _), running.connect() as client:
        client.send(GET)
        answer = client.read_response()
        assert (answer.status, answer.body) == (200, b"x" * 20_000)


@pytest.mark.parametrize("size", [1, 255, 256, 8_192, 100_000])
def test_feed_some(size: int) -> None:
    """Each call parses a limited number of chunks until the body is complete."""
    times = max(300_000 // size, 1)
    data = b"HEAD" + chunk(b"x" * size) * times + last_chunk([b"a: b"]) + b"NEXT"
    body = ChunkedBody(HeadLimits())
    payload, offset, steps = b"", 4, 0
    while not body.done:
        before = body.chunks
        part, offset = body.feed_batch(data, offset)
        assert body.chunks - before < 2_500
        payload += part
        steps += 1
    assert payload == b"x" * (size * times)
    assert (data[offset:], body.trailers) == (b"NEXT", [b"a: b"])
    assert (steps > 10) == (size == 1)
