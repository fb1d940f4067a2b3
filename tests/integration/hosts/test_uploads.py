"""A sidecar collects uploads before they reach the app."""

import asyncio
import contextlib
import errno
import io
import queue
import random
import shutil
import socket
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from smartgw_hosts.http.chunked import chunk, last_chunk
from smartgw_hosts.http.early_responses import STALL_SECONDS
from smartgw_hosts.http.heads import RequestHead, parse_request
from smartgw_hosts.sidecar import spool, uploads
from smartgw_hosts.sidecar.app_connection import BOUNDS, SIDECAR_HEADERS
from smartgw_hosts.sidecar.options import read_app_address
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.upstream import AppPool
from tests.support.apps.upstreams import per_request
from tests.support.gateways.gateway import wait_until
from tests.support.hosts.sidecar_client import GET, app_with_sidecar
from tests.support.hosts.sidecars import sidecar
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

BODY = random.Random(1).randbytes(102_400)
CHUNKED_HEAD = b"PUT / HTTP/1.1\r\nHost: s\r\nTransfer-Encoding: chunked\r\n\r\n"


def head(length: int = len(BODY), *lines: str) -> bytes:
    fields = ("PUT /upload HTTP/1.1", "Host: s", f"Content-Length: {length}", *lines, "", "")
    return "\r\n".join(fields).encode()


def parsed(raw: bytes) -> RequestHead:
    return parse_request(raw.removesuffix(b"\r\n\r\n"), SIDECAR_HEADERS, BOUNDS)


def echo(connection, request) -> None:
    if request.header("expect"):
        connection.send(b"HTTP/1.1 100 Continue\r\n\r\n")
    connection.read_body(request)
    connection.reply(request.body)


@contextlib.contextmanager
def serving(behavior=echo) -> Iterator[tuple]:
    with app_with_sidecar(per_request(behavior)) as (app, running), running.connect() as client:
        budget = running.sidecar.uploads
        free = budget.free
        yield app, running, client, lambda: free - budget.free
        wait_until(lambda: (budget.free, budget.on_disk, budget.files) == (free, 0, 0))


@pytest.mark.parametrize("expects", [False, True])
def test_the_app_gets_an_upload_only_when_it_is_complete(expects: bool) -> None:
    with serving() as (app, _, client, used):
        for earlier in (0, 2):
            client.send(head(len(BODY), *["Expect: 100-continue"] * expects))
            if expects:
                assert client.head().status == 100
            client.send(BODY[:-1])
            wait_until(lambda: used() == len(BODY) - 1)
            assert len(app.requests) == earlier
            client.send(BODY[-1:] + GET)
            answer = client.read_response()
            assert (answer.body, answer.interim) == (BODY, [])
            assert client.read_response().status == 200


def test_a_small_body_that_stalls_is_collected_too() -> None:
    with serving() as (app, _, client, used):
        client.send(head(4) + b"ab")
        wait_until(lambda: used() == 2)
        assert app.requests == []
        client.send(b"cd")
        assert client.read_response().body == b"abcd"


def test_declared_sizes_cost_nothing() -> None:
    with serving() as (app, running, _, used), contextlib.ExitStack() as visitors:
        for _ in range(20):
            visitor = visitors.enter_context(running.connect())
            visitor.send(head(uploads.MAX_UPLOAD_BYTES) + b"x")
        wait_until(lambda: used() == 20)
        assert app.requests == []


@pytest.mark.parametrize("leave", ["close", "reset"])
def test_the_app_gets_the_start_of_an_abandoned_upload_and_then_an_error(leave: str) -> None:
    start = BODY * 80  # more than the sockets can buffer
    received = queue.SimpleQueue()

    def read(connection, request) -> None:
        try:
            connection.read_body(request)
        except ConnectionResetError:
            received.put(connection.buffer == start)
            raise

    with serving(read) as (_, _, client, used):
        client.send(head(len(start) + 1) + start)
        wait_until(lambda: used() == len(start))
        getattr(client, leave)()
        assert received.get(timeout=WAIT_TIMEOUT)


def test_a_streamed_body_that_breaks_off_ends_with_an_error() -> None:
    """After a clean end of file, a WSGI app would take the start for the whole body."""
    endings = queue.SimpleQueue()

    def read(connection, request) -> None:
        try:
            connection.read_body(request)
        except (ConnectionResetError, EOFError) as error:
            endings.put((type(error), connection.buffer))
            raise

    with serving(read) as (app, _, client, _):
        client.send(head(4, "Upload-Offset: 0") + b"ab")
        wait_until(lambda: app.requests)
        client.close()
        assert endings.get(timeout=WAIT_TIMEOUT) == (ConnectionResetError, b"ab")


@pytest.mark.parametrize("size", [4, 15 << 20], ids=["sent", "more than the sockets can buffer"])
async def test_a_canceled_request_ends_with_an_error_if_the_app_lacks_a_part(size: int) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        connection = await AppPool(*listener.getsockname()).connect()
        connection.send_request(None, parsed(head(size)), head(size))
        connection.send_body(bytes(size))
        connection.send_end([])
        await asyncio.sleep(0)  # uvloop writes at the end of an iteration
        connection.release(clean=False)
        with listener.accept()[0] as app, app.makefile("rb") as received:
            app.settimeout(WAIT_TIMEOUT)
            if size == 4:
                assert await asyncio.to_thread(received.read) == head(size) + bytes(size)
            else:
                with pytest.raises(ConnectionResetError):
                    await asyncio.to_thread(received.read)


def test_an_abandoned_upload_does_not_go_to_a_unix_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such a socket has no reset."""
    monkeypatch.chdir(tmp_path)  # The absolute path may be too long for a socket.
    provider = Provider(read_app_address("unix:app.sock"))
    with socket.socket(socket.AF_UNIX) as listener, sidecar(1, provider=provider) as running:
        listener.bind("app.sock")
        listener.listen()
        wait_until(lambda: running.sidecar.pool.up)
        with running.connect() as client:
            client.send(head(4) + b"ab")
            wait_until(lambda: running.sidecar.uploads.free == uploads.BUDGET_BYTES - 2)
        wait_until(lambda: running.sidecar.uploads.free == uploads.BUDGET_BYTES)
        assert running.sidecar.pool.last_sent == 0


async def test_an_abandoned_upload_with_all_of_its_bytes_is_canceled() -> None:
    """In a tunnel, the end of the stream can follow the last byte."""
    budget, pool = uploads.UploadBudget(), AppPool("127.0.0.1", free_port())
    upload = budget.begin(pool, parsed(head(4)), head(4), Mock())
    upload.add(b"abcd")
    upload.abandon()
    assert (budget.deliveries, budget.free) == (set(), uploads.BUDGET_BYTES)


def test_an_upload_that_went_silent_does_not_overwrite_its_repetition(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with serving() as (app, running, client, used):
        monkeypatch.setattr(uploads, "time", running.clock)
        client.send(head() + BODY[:-1])
        wait_until(lambda: used() == len(BODY) - 1)
        running.advance_clock(uploads.STALE_SECONDS)
        with running.connect() as again:
            again.send(head() + BODY)
            assert again.read_response().body == BODY
        client.close()
        wait_until(lambda: used() == 0)
        assert [request.complete for request in app.requests] == [True]


@pytest.fixture
def little_memory(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(uploads, "BUDGET_BYTES", 10_000)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


@pytest.mark.usefixtures("little_memory")
def test_uploads_beyond_the_memory_wait_in_files(tmp_path: Path) -> None:
    body = BODY * 80
    with serving() as (app, running, _, used), contextlib.ExitStack() as stack:
        visitors = [stack.enter_context(running.connect()) for _ in range(3)]
        for visitor in visitors:
            visitor.send(head(len(body)) + body[:-1])
        wait_until(lambda: running.sidecar.uploads.on_disk == 3 * (len(body) - 1))
        assert (app.requests, used(), list(tmp_path.iterdir())) == ([], 0, [])
        for visitor in visitors:
            visitor.send(body[-1:])
            is_intact = visitor.read_response().body == body
            assert is_intact


@pytest.mark.usefixtures("little_memory")
def test_growing_files_leave_room_on_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    space, capacity = spool.SpoolSpace(0, 1 << 30), 40 << 20
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=capacity - space.on_disk))
    with contextlib.closing(spool.Spool(space)) as upload:
        while upload.size < uploads.MAX_UPLOAD_BYTES and upload.make_room():
            upload.append(bytes(1 << 20))
        assert 0 < space.on_disk <= 8 << 20


class SmallFile(io.BytesIO):
    """A file on a disk that fills up in the middle of a write."""

    def write(self, data) -> int:
        if (room := 30_000 - self.tell()) == 0:
            raise OSError(errno.ENOSPC, "No space left on device")
        return super().write(data[:room])


@pytest.mark.usefixtures("little_memory")
@pytest.mark.parametrize(
    ("module", "name", "value"),
    [
        (uploads, "DISK_BUDGET_BYTES", 60_000),
        (spool, "MAX_FILES", 0),
        (tempfile, "tempdir", "/nonexistent"),
        (tempfile, "TemporaryFile", Mock(side_effect=OSError(errno.EROFS, "Read-only"))),
        (tempfile, "TemporaryFile", lambda **_: SmallFile()),
        (shutil, "disk_usage", lambda _: Mock(free=1 << 20)),
    ],
    ids=["too many bytes", "too many files", "no directory", "read-only", "full", "nearly full"],
)
@pytest.mark.parametrize("is_chunked", [False, True])
def test_an_upload_without_room_on_disk_is_streamed(
    monkeypatch: pytest.MonkeyPatch, module, name: str, value, is_chunked: bool
) -> None:
    monkeypatch.setattr(uploads, "CHUNKED_SECONDS", WAIT_TIMEOUT)
    monkeypatch.setattr(module, name, value)
    frame = chunk if is_chunked else bytes
    with serving() as (app, running, client, _):
        client.send(CHUNKED_HEAD if is_chunked else head(), frame(BODY[:20_000]))
        wait_until(lambda: app.requests or running.sidecar.uploads.on_disk == 20_000)
        client.send(frame(BODY[20_000:40_000]))
        wait_until(lambda: app.requests)
        client.send(frame(BODY[40_000:]), last_chunk([]) if is_chunked else b"")
        assert client.read_response().body == BODY


@pytest.mark.parametrize("body", [b"", b"my text", BODY], ids=len)
def test_a_chunked_body_that_ends_at_once_gets_a_length(
    monkeypatch: pytest.MonkeyPatch, body: bytes
) -> None:
    monkeypatch.setattr(uploads, "CHUNKED_SECONDS", WAIT_TIMEOUT)
    chunks = [chunk(body[start : start + 5]) for start in range(0, len(body), 5)]
    with serving() as (app, _, client, _):
        client.send(CHUNKED_HEAD, *chunks, last_chunk([]), GET)
        assert client.read_response().body == body
        assert client.read_response().status == 200
        assert app.requests[0].headers == [(b"Host", b"s"), (b"Content-Length", b"%d" % len(body))]


def test_a_chunked_body_beyond_the_limit_is_streamed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uploads, "CHUNKED_SECONDS", 2 * WAIT_TIMEOUT)
    monkeypatch.setattr(uploads, "MAX_UPLOAD_BYTES", len(BODY) - 1)
    with serving() as (app, _, client, _):
        client.send(CHUNKED_HEAD, chunk(BODY))
        wait_until(lambda: app.requests)
        client.send(chunk(b"more"), last_chunk([]))
        assert client.read_response().body == BODY + b"more"


@pytest.mark.parametrize(
    "start",
    [
        head(uploads.MAX_UPLOAD_BYTES + 1),
        head(5_000, "Content-Type: application/grpc-web"),
        head(5_000, "Tus-Resumable: 1.0.0"),
        head(5_000, "upload-offset: 0"),
        head(5_000, "Upload-Complete: ?1"),
        head(5_000, "X-Goog-Upload-Command: upload, finalize"),
        head(5_000, "Content-Range: bytes 0-4999/9000"),
        CHUNKED_HEAD,
    ],
    ids=["large", "grpc", "tus", "offset", "ietf", "google", "range", "open"],
)
def test_other_bodies_are_streamed(start: bytes) -> None:
    with serving() as (app, _, client, _):
        client.send(start)
        wait_until(lambda: app.requests)


@pytest.mark.parametrize("answer", [b"", b"queued"])
@pytest.mark.parametrize("half_closes", [False, True])
def test_a_streamed_body_follows_an_early_acceptance(answer: bytes, half_closes: bool) -> None:
    def accept(connection, request) -> None:
        connection.reply(answer, "202 Accepted")
        if half_closes:
            connection.socket.shutdown(socket.SHUT_WR)
        connection.read_body(request)

    with serving(accept) as (app, _, client, _):
        client.send(head(len(BODY), "Upload-Offset: 0"))
        assert client.read_response().body == answer
        client.send(BODY)
        wait_until(lambda: app.requests[0].complete)
        assert app.requests[0].body == BODY


def test_an_app_that_answers_and_never_reads_does_not_keep_the_memory() -> None:
    size = 15 << 20  # more than the sockets can buffer
    is_over = threading.Event()

    def ignore(connection, _) -> None:
        connection.reply(b"", "202 Accepted")
        is_over.wait(WAIT_TIMEOUT)

    with serving(ignore) as (_, running, client, used):
        client.send(head(size), bytes(size))
        assert client.read_response().status == 202
        assert used() > 0
        wait_until(lambda: running.advance_clock(STALL_SECONDS) or used() == 0)
        is_over.set()


@pytest.mark.parametrize("expects", [False, True])
def test_an_upload_for_a_stopped_app_is_refused_while_it_can_go_elsewhere(expects: bool) -> None:
    with serving() as (app, running, client, _):
        app.refuse()
        assert running.sidecar.pool.up
        client.send(head(len(BODY), *["Expect: 100-continue"] * expects))
        answer = client.read_response()
        assert (answer.status, answer.interim) == (502, [])


def test_an_invited_upload_waits_for_a_restarting_app() -> None:
    with serving() as (app, running, client, _):
        client.send(head(len(BODY), "Expect: 100-continue"))
        assert client.head().status == 100
        app.refuse()
        client.send(BODY)
        wait_until(lambda: not running.sidecar.pool.up)
        app.listen()
        assert client.read_response().body == BODY
