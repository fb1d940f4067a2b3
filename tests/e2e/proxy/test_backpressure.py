"""Backpressure: buffering stays bounded when hosts or clients read slowly or not at all, and slow
transfers do not time out.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable

import pytest

from tests.support.gateway import Gateway, MakeHost
from tests.support.raw_http import Downstream
from tests.support.servers import PATIENCE
from tests.support.upstreams import HANDSHAKE, Connection, Request, Script, accept, each

MIB = 1 << 20
# Well above the kernel's socket buffers on both sides, and well below the amount we try to send.
BOUND = 24 * MIB
OFFERED = 96 * MIB


def pour(client: Downstream) -> int:
    """Send until the socket stays blocked, and return the number of bytes sent."""
    piece, sent = bytes(1 << 16), 0
    with contextlib.suppress(TimeoutError, OSError):
        client.socket.settimeout(0.5)
        while sent < OFFERED:
            sent += client.socket.send(piece)
    return sent


def post(hostname: str, length: int) -> bytes:
    """Build the request head for an upload."""
    return f"POST / HTTP/1.1\r\nHost: {hostname}\r\nContent-Length: {length}\r\n\r\n".encode()


def never_reads(done: threading.Event) -> Script:
    """A host that reads the request head and then stops reading until `done` is set."""

    def script(connection: Connection, request: Request) -> None:
        done.wait(PATIENCE)
        raise EOFError

    return each(script)


def answers_early(done: threading.Event) -> Script:
    """A host that answers its first request without reading the body, then stops reading."""

    def script(connection: Connection) -> None:
        connection.head()
        if len(connection.upstream.requests) == 1:
            time.sleep(0.2)
            connection.reply(b"early")
        done.wait(PATIENCE)

    return script


def switches_late(done: threading.Event) -> Script:
    """A host that accepts an upgrade after a delay and then never reads."""

    def script(connection: Connection, request: Request) -> None:
        time.sleep(0.3)
        accept(connection, request)
        done.wait(PATIENCE)
        raise EOFError

    return each(script)


def upload(client: Downstream, hostname: str) -> None:
    """Send the head and 300 KB of body in a single write."""
    client.send(post(hostname, OFFERED), bytes(300_000))


def after_an_early_answer(client: Downstream, hostname: str) -> None:
    """Start an upload after an early response has left unread data on a host connection."""
    client.send(post(hostname, 150_000), bytes(150_000))
    answer = client.read_response("POST")
    assert answer.body == b"early"
    if answer.header_values("connection") == [b"close"]:
        # The response arrived before the upload finished, so the rest is read and discarded.
        client.close()
    else:
        client.send(post(hostname, OFFERED))


def upgrade(client: Downstream, hostname: str) -> None:
    """Send 400 KB before the host has accepted the upgrade."""
    client.send(HANDSHAKE.format(hostname=hostname).encode())
    client.send(bytes(400_000))
    assert client.final_head().status == 101


Begin = Callable[[Downstream, str], None]


@pytest.mark.parametrize(
    ("make_script", "begin"),
    [
        (never_reads, upload),
        (answers_early, after_an_early_answer),
        (switches_late, upgrade),
    ],
)
def test_a_host_that_does_not_read(
    gateway: Gateway,
    make_host: MakeHost,
    make_script: Callable[[threading.Event], Script],
    begin: Begin,
) -> None:
    """3.6: backpressure reaches the client whenever the host stops reading: after the first write,
    on a reused connection, and when the client sends data before an upgrade completes.
    """
    done = threading.Event()
    host = make_host(make_script(done), small_buffers=True)
    before = gateway.rss()
    try:
        with gateway.downstream() as client:
            begin(client, host.hostname)
            assert pour(client) < BOUND
            assert gateway.rss() - before < 8 * MIB
    finally:
        done.set()


def test_a_connection_full_of_an_unread_request_is_not_kept(
    gateway: Gateway, make_host: MakeHost
) -> None:
    """3.6: after a host responds without reading the request, the next request uses a new
    connection.
    """
    ended = threading.Event()

    def script(connection: Connection) -> None:
        request = connection.head()
        if request.raw_target == b"/early":
            connection.reply(b"early")
            if connection.ended():
                ended.set()
        else:
            connection.reply(b"next")

    host = make_host(script, small_buffers=True)
    with gateway.downstream() as client:
        size = 4_000_000
        client.send(post(host.hostname, size).replace(b"/", b"/early", 1))
        assert client.read_response("POST").body == b"early"
    assert gateway.request(host.hostname, "/next").body == b"next"
    assert ended.wait(PATIENCE)


def test_a_slow_but_steady_reader_gets_it_all(cramped: Gateway, make_host: MakeHost) -> None:
    """3.11: timeouts measure progress, so a client that keeps reading gets the full response even
    if the download takes longer than every timeout.
    """
    size = 3_200_000

    def script(connection: Connection, request: Request) -> None:
        connection.reply(bytes(size))

    host = make_host(each(script))
    with cramped.downstream(receive_buffer=4096) as client:
        client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        begun = time.monotonic()
        taken = 0
        while data := client.socket.recv(20_000):
            taken += len(data)
            if time.monotonic() - begun > 2.5:
                break
            time.sleep(0.05)
        # More than twice the idle timeout has passed, so read the rest at full speed.
        while taken <= size and (data := client.socket.recv(1 << 16)):
            taken += len(data)
    assert taken > size
