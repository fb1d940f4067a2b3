"""Backpressure: buffering stays bounded when hosts or clients read slowly or not at all, and slow
transfers do not time out.
"""

import contextlib
import threading
import time
from collections.abc import Callable

import pytest

from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    Script,
    accept_websocket,
    per_request,
)
from tests.support.clients.raw_http import Downstream
from tests.support.gateways.gateway import Gateway, MakeHost
from tests.support.processes.servers import WAIT_TIMEOUT

MIB = 1 << 20
# Well above the kernel's socket buffers on both sides, and well below the amount we try to send.
MAX_BUFFERED_BYTES = 24 * MIB
UPLOAD_BYTES = 96 * MIB


def send_until_blocked(client: Downstream) -> int:
    """Send until the socket stays blocked, and return the number of bytes sent."""
    chunk, sent = bytes(1 << 16), 0
    with contextlib.suppress(TimeoutError, OSError):
        client.socket.settimeout(0.5)
        while sent < UPLOAD_BYTES:
            sent += client.socket.send(chunk)
    return sent


def upload_head(hostname: str, length: int) -> bytes:
    """Build the request head for an upload."""
    return f"POST / HTTP/1.1\r\nHost: {hostname}\r\nContent-Length: {length}\r\n\r\n".encode()


def never_reads(done: threading.Event) -> Script:
    """A host that reads the request head and then stops reading until `done` is set."""

    def script(connection: Connection, request: Request) -> None:
        done.wait(WAIT_TIMEOUT)
        raise EOFError

    return per_request(script)


def answers_early(done: threading.Event) -> Script:
    """A host that answers its first request without reading the body, then stops reading."""

    def script(connection: Connection) -> None:
        connection.head()
        if len(connection.upstream.requests) == 1:
            time.sleep(0.2)
            connection.reply(b"early")
        done.wait(WAIT_TIMEOUT)

    return script


def upgrades_after_delay(done: threading.Event) -> Script:
    """A host that accepts an upgrade after a delay and then never reads."""

    def script(connection: Connection, request: Request) -> None:
        time.sleep(0.3)
        accept_websocket(connection, request)
        done.wait(WAIT_TIMEOUT)
        raise EOFError

    return per_request(script)


def upload(client: Downstream, hostname: str) -> None:
    """Send the head and 300 KB of body in a single write."""
    client.send(upload_head(hostname, UPLOAD_BYTES), bytes(300_000))


def upload_after_early_response(client: Downstream, hostname: str) -> None:
    """Start an upload after an early response has left unread data on a host connection."""
    client.send(upload_head(hostname, 150_000), bytes(150_000))
    answer = client.read_response("POST")
    assert answer.body == b"early"
    client.send(upload_head(hostname, UPLOAD_BYTES))


def upgrade(client: Downstream, hostname: str) -> None:
    """Send 400 KB before the host has accepted the upgrade."""
    client.send(HANDSHAKE.format(hostname=hostname).encode())
    client.send(bytes(400_000))
    assert client.final_head().status == 101


StartRequest = Callable[[Downstream, str], None]


@pytest.mark.parametrize(
    ("make_script", "begin"),
    [
        (never_reads, upload),
        (answers_early, upload_after_early_response),
        (upgrades_after_delay, upgrade),
    ],
)
def test_backpressure_reaches_client_when_host_does_not_read(
    gateway: Gateway,
    make_host: MakeHost,
    make_script: Callable[[threading.Event], Script],
    begin: StartRequest,
) -> None:
    """Backpressure reaches the client whenever the host stops reading: after the first write,
    on a reused connection, and when the client sends data before an upgrade completes.
    """
    done = threading.Event()
    host = make_host(make_script(done), small_buffers=True)
    before = gateway.rss()
    try:
        with gateway.downstream() as client:
            begin(client, host.hostname)
            assert send_until_blocked(client) < MAX_BUFFERED_BYTES
            assert gateway.rss() - before < 8 * MIB
    finally:
        done.set()


def test_connection_with_unread_request_is_not_reused(
    gateway: Gateway, make_host: MakeHost
) -> None:
    """After a host responds without reading the request, the next request uses a new
    connection.
    """
    ended = threading.Event()

    def script(connection: Connection) -> None:
        request = connection.head()
        if request.raw_target == b"/early":
            connection.reply(b"early")
            if connection.wait_closed():
                ended.set()
        else:
            connection.reply(b"next")

    host = make_host(script, small_buffers=True)
    with gateway.downstream() as client:
        size = 4_000_000
        client.send(upload_head(host.hostname, size).replace(b"/", b"/early", 1))
        assert client.read_response("POST").body == b"early"
    assert gateway.request(host.hostname, "/next").body == b"next"
    assert ended.wait(WAIT_TIMEOUT)


def test_slow_but_steady_reader_gets_full_response(
    constrained_gateway: Gateway, make_host: MakeHost
) -> None:
    """Timeouts measure progress, so a client that keeps reading gets the full response even
    if the download takes longer than every timeout.
    """
    size = 3_200_000

    def script(connection: Connection, request: Request) -> None:
        connection.reply(bytes(size))

    host = make_host(per_request(script))
    with constrained_gateway.downstream(receive_buffer=4096) as client:
        client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        started = time.monotonic()
        bytes_read = 0
        while data := client.socket.recv(20_000):
            bytes_read += len(data)
            if time.monotonic() - started > 2.5:
                break
            time.sleep(0.05)
        # More than twice the idle timeout has passed, so read the rest at full speed.
        while bytes_read <= size and (data := client.socket.recv(1 << 16)):
            bytes_read += len(data)
    assert bytes_read > size
