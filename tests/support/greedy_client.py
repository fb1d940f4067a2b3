"""A client that holds as much of a gateway as it can from one address, and finishes nothing."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Self

from tests.support.gateway import Gateway
from tests.support.http2 import Http2Client
from tests.support.http2_frames import (
    DATA,
    END_HEADERS,
    HEADERS,
    PING,
    PREFACE,
    SETTINGS,
    WINDOW,
    frame,
    literal,
)
from tests.support.raw_http import Downstream

_DRIP_SECONDS = 0.2
_ANNOUNCED_LENGTH = "100000000"
_STREAM_WINDOW = 262_144
_PING_PAYLOAD = b"all read"
_TIMEOUT = 20.0
"""Shorter than the gateway's timeouts, so that these cannot be what lets a visitor in."""


@dataclass
class Source:
    """Connects to a gateway from one address."""

    gateway: Gateway
    address: str

    def downstream(self, receive_buffer: int | None = None) -> Downstream:
        """Open a plaintext connection."""
        return Downstream(
            self.gateway.public,
            source=self.address,
            timeout=_TIMEOUT,
            receive_buffer=receive_buffer,
        )


class GreedyClient:
    """Keeps its requests open, and the slow ones moving, until the block ends.

    It ignores what the gateway answers, and whether it closes a connection.
    """

    def __init__(self, source: Source, hostname: str, *, http2: bool) -> None:
        self._source = source
        self._hostname = hostname
        self._http2 = http2
        self._connections: list[Downstream] = []
        self._drips: list[Callable[[], object]] = []
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._drip)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._stopped.set()
        self._thread.join()
        for connection in self._connections:
            connection.reset()

    def send_headers_slowly(self, count: int) -> None:
        """Begin a head on each of `count` connections."""
        start = f"GET / HTTP/1.1\r\nHost: {self._hostname}\r\nX-Slow: ".encode()
        if self._http2:
            start = PREFACE + frame(SETTINGS, 0, 0) + frame(HEADERS, 0, 1, bytes(8_000))[:9]
        for _ in range(count):
            self._drips.append(partial(self._open(start).send, b"a"))

    def send_bodies_slowly(self, count: int) -> None:
        """Begin `count` uploads, and send them a byte at a time."""
        for sock, stream in self._begin(count, "POST", "/"):
            self._drips.append(partial(sock.send, frame(DATA, 0, stream, b"a") if stream else b"a"))

    def read_slowly(self, count: int) -> None:
        """Request `/endless` `count` times, and accept a byte of each response at a time."""
        one_byte = (1).to_bytes(4)
        for sock, stream in self._begin(count, "GET", "/endless"):
            update = frame(WINDOW, 0, 0, one_byte) + frame(WINDOW, 0, stream, one_byte)
            self._drips.append(partial(sock.send, update) if stream else partial(sock.recv, 1))

    def open_idle_uploads(self, count: int) -> None:
        """Begin `count` uploads, and send none of their bodies."""
        self._begin(count, "POST", "/")

    def open_event_streams(self, count: int) -> None:
        """Request `/events` `count` times."""
        self._begin(count, "GET", "/events")

    def send_large_bodies(self, count: int) -> None:
        """Begin `count` uploads, and send as much of each as a new HTTP/2 stream allows."""
        self._begin(count, "POST", "/", body=bytes(_STREAM_WINDOW), per_connection=3)

    def send_large_heads(self, count: int, length: int) -> None:
        """Begin `count` HTTP/2 uploads of `length` bytes, each with 16 KB of headers."""
        fields = {
            ":method": "POST",
            ":scheme": "http",
            ":authority": self._hostname,
            ":path": "/",
            "content-length": str(length),
            "cookie": "a" * 16_000,
        }
        block = b"".join(literal(name.encode(), value.encode()) for name, value in fields.items())
        heads = [frame(HEADERS, END_HEADERS, stream, block) for stream in range(1, 200, 2)]
        for _ in range(count // len(heads)):
            client = self._open_http2()
            with contextlib.suppress(OSError):
                client.connection.send(*heads, frame(PING, 0, 0, _PING_PAYLOAD))
                client.connection.read_until(_PING_PAYLOAD)

    def _begin(
        self, count: int, method: str, path: str, *, body: bytes = b"", per_connection: int = 32
    ) -> list[tuple[socket.socket, int]]:
        """Send requests, and return the socket and stream ID of each. HTTP/1.1 has the ID 0."""
        headers = [("content-length", _ANNOUNCED_LENGTH)] if method == "POST" else []
        if not self._http2:
            lines = [f"{method} {path} HTTP/1.1", f"Host: {self._hostname}"]
            head = "\r\n".join([*lines, *map(": ".join, headers), "", ""]).encode()
            return [(self._open(head + body), 0) for _ in range(count)]
        requests = []
        for first in range(0, count, per_connection):
            client = self._open_http2()
            for _ in range(min(per_connection, count - first)):
                stream = client.request(path, method, *headers, body=body or None, end=not headers)
                requests.append((client.connection.socket, stream))
            client.connection.socket.setblocking(False)
        return requests

    def _open(self, data: bytes) -> socket.socket:
        """Open a connection, and send as much of `data` as fits in its buffers."""
        connection = self._source.downstream(receive_buffer=4_096)
        self._connections.append(connection)
        connection.socket.setblocking(False)
        with contextlib.suppress(OSError):
            connection.socket.send(data)
        return connection.socket

    def _open_http2(self) -> Http2Client:
        client = Http2Client(self._source, self._hostname, reads=False)
        self._connections.append(client.connection)
        client.receive_until(lambda: client.h2.outbound_flow_control_window > _STREAM_WINDOW)
        return client

    def _drip(self) -> None:
        while not self._stopped.wait(_DRIP_SECONDS):
            for drip in list(self._drips):
                with contextlib.suppress(OSError):
                    drip()
