"""Clients that hold as much of a gateway as they can and finish nothing, and an app for them."""

import contextlib
import select
import socket
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Literal, Self

from tests.support.apps.upstreams import HANDSHAKE, Connection, accept_websocket
from tests.support.clients.http2 import Http2Client
from tests.support.clients.http2_frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    PING,
    PREFACE,
    SETTINGS,
    WINDOW,
    frame,
    literal,
)
from tests.support.clients.raw_http import Downstream, InvalidResponse
from tests.support.gateways.gateway import Gateway

_DRIP_SECONDS = 0.2
_ANNOUNCED_LENGTH = "100000000"
_STREAM_WINDOW = 262_144
_PING_PAYLOAD = b"all read"
_SETTINGS_ACK = frame(SETTINGS, 1, 0)
_RECORD_BYTES = 16_384
_FLOOD_STREAMS = (3, 5, 7, 9)
_CONNECT_SECONDS = 30.0
_PUSH_SECONDS = 10.0
_STALL_MILLISECONDS = 1_000
_DISCARD_SECONDS = 300.0
CLIENT_TIMEOUT = 20.0
"""Shorter than the gateway's timeouts, so that these cannot be what lets a visitor in."""


def answer(connection: Connection) -> None:
    """Serve the paths that greedy clients request, or else the length of the request's body."""
    connection.socket.settimeout(None)
    while True:
        request = connection.head()
        if request.raw_target == b"/endless":
            connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 100000000000\r\n\r\n")
            while True:
                connection.send(bytes(65_536))
        elif request.raw_target == b"/events":
            connection.send(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n:\n\n")
        elif request.raw_target == b"/discard":
            connection.wait_closed(_DISCARD_SECONDS)
            return
        elif request.raw_target == b"/ws":
            accept_websocket(connection, request)
            while True:
                connection.send(_websocket_frame(_read_message(connection), masked=False))
        else:
            connection.reply(b"%d" % len(connection.read_body(request).body))


def begin_upload(client: Downstream, hostname: str, path: str) -> Downstream:
    """Send the head and the first byte of a chunked upload, and return `client`."""
    head = f"POST {path} HTTP/1.1\r\nHost: {hostname}\r\nTransfer-Encoding: chunked\r\n\r\n"
    client.send(head.encode(), b"1\r\na\r\n")
    return client


def finish_upload(client: Downstream, rest: bytes = b"a") -> tuple[int, bytes]:
    """Send the last chunks of an upload, and return the status and body of the response."""
    client.send(b"%x\r\n" % len(rest), rest, b"\r\n0\r\n\r\n")
    response = client.read_response()
    return response.status, response.body


def request_page(client: Downstream, hostname: str) -> int:
    """Request `/` over HTTP/1.1, and return the status."""
    client.send(_http1_head(hostname, "GET", "/"))
    return client.read_response().status


def open_websocket(client: Downstream, hostname: str) -> int:
    """Request an upgrade to a WebSocket, and return the status."""
    client.send(HANDSHAKE.format(hostname=hostname).encode())
    return client.final_head().status


def echoes(client: Downstream) -> bool:
    """Return whether a message on a WebSocket comes back."""
    expected = _websocket_frame(b"hello", masked=False)
    with contextlib.suppress(OSError):
        client.send(_websocket_frame(b"hello", masked=True))
        return client.read_exactly(len(expected)) == expected
    return False


def _websocket_frame(message: bytes, *, masked: bool) -> bytes:
    """Encode a binary message below 64 KiB (RFC 6455 5.2). A mask of zero has no effect."""
    mask_bit, mask = (0x80, bytes(4)) if masked else (0, b"")
    if len(message) < 126:
        return bytes([0x82, mask_bit | len(message)]) + mask + message
    return bytes([0x82, mask_bit | 126]) + len(message).to_bytes(2) + mask + message


def _read_message(connection: Connection) -> bytes:
    """Read a masked frame of `_websocket_frame`."""
    length = connection.read_exactly(2)[1] & 0x7F
    if length == 126:
        length = int.from_bytes(connection.read_exactly(2))
    return connection.read_exactly(4 + length)[4:]


def _http1_head(hostname: str, method: str, path: str) -> bytes:
    length = f"Content-Length: {_ANNOUNCED_LENGTH}\r\n" if method == "POST" else ""
    return f"{method} {path} HTTP/1.1\r\nHost: {hostname}\r\n{length}\r\n".encode()


def _http2_head(hostname: str, method: str, path: str, stream: int) -> bytes:
    fields = {":method": method, ":scheme": "https", ":authority": hostname, ":path": path}
    flags = END_HEADERS
    if method == "POST":
        fields["content-length"] = _ANNOUNCED_LENGTH
    else:
        flags |= END_STREAM
    return frame(HEADERS, flags, stream, _header_block(fields))


def _header_block(fields: dict[str, str]) -> bytes:
    return b"".join(literal(name.encode(), value.encode()) for name, value in fields.items())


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
            timeout=CLIENT_TIMEOUT,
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
        block = _header_block(fields)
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
            with contextlib.suppress(ConnectionError):  # The gateway may cut a greedy client off.
                client = self._open_http2()
                for _ in range(min(per_connection, count - first)):
                    stream = client.request(
                        path, method, *headers, body=body or None, end=not headers
                    )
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


@dataclass(frozen=True)
class Payload:
    """What a `Flood` sends on each connection.

    Attributes:
        path: The path of the requests that hold the gateway's memory.
        data: The bytes that follow the opening exchange.
    """

    protocol: Literal["http1", "http2", "websocket"]
    hostname: str
    path: str
    data: bytes

    @classmethod
    def http1_upload(cls, hostname: str) -> Self:
        """The first megabyte of an upload."""
        data = _http1_head(hostname, "POST", "/discard") + bytes(1_000_000)
        return cls("http1", hostname, "/discard", data)

    @classmethod
    def http2_uploads(cls, hostname: str) -> Self:
        """The start of four uploads, which nearly fills the initial flow control windows."""
        parts = []
        for stream in _FLOOD_STREAMS:
            parts.append(_http2_head(hostname, "POST", "/discard", stream))
            parts.append(frame(DATA, 0, stream, bytes(15_625)) * 16)
        return cls("http2", hostname, "/discard", b"".join(parts))

    @classmethod
    def http1_download(cls, hostname: str) -> Self:
        """A request for an endless response."""
        return cls("http1", hostname, "/endless", _http1_head(hostname, "GET", "/endless"))

    @classmethod
    def http2_downloads(cls, hostname: str) -> Self:
        """Four requests for endless responses."""
        heads = (_http2_head(hostname, "GET", "/endless", stream) for stream in _FLOOD_STREAMS)
        return cls("http2", hostname, "/endless", b"".join(heads))

    @classmethod
    def websocket_messages(cls, hostname: str) -> Self:
        """Two megabytes of messages, which the app echoes."""
        return cls("websocket", hostname, "/ws", _websocket_frame(bytes(16_376), masked=True) * 128)

    @classmethod
    def pipelined_requests(cls, hostname: str) -> Self:
        """Half a megabyte of small requests."""
        data = _http1_head(hostname, "GET", "/pipelined") * 11_000
        return cls("http1", hostname, "/pipelined", data)


class Flood:
    """Sends a payload on many TLS connections and reads nothing, until the block ends.

    Unlike `GreedyClient`, it fills every buffer on the way, and so tests the gateway's memory.

    Args:
        connect: Opens a connection from the given address, with the payload's protocol.

    Attributes:
        admitted: The connections on which the gateway completed the opening exchange.
        sent: The bytes of payload that the sockets have accepted.
    """

    def __init__(self, connect: Callable[[str], Downstream], payload: Payload) -> None:
        self.admitted: list[Downstream] = []
        self.sent = 0
        self._connect = connect
        self._payload = payload
        self._connections: list[Downstream] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        for connection in self._connections:
            connection.reset()

    def open(self, addresses: Sequence[str], count: int) -> None:
        """Try to open `count` connections, from each of the addresses in turn."""
        deadline = time.monotonic() + _CONNECT_SECONDS

        def open_one(number: int) -> None:
            if time.monotonic() > deadline:
                return  # The gateway is slowing this client down.
            with contextlib.suppress(OSError, InvalidResponse):
                connection = self._connect(addresses[number % len(addresses)])
                self._connections.append(connection)
                if self._is_admitted(connection):
                    self.admitted.append(connection)

        with ThreadPoolExecutor(8) as pool:
            list(pool.map(open_one, range(count)))

    def push(self) -> None:
        """Send the payload until no socket accepts more, or the time is up."""
        # Python leaves a failed write in OpenSSL's error queue, which belongs to the thread. That
        # thread's next read on any other TLS connection would then report a reset too.
        with ThreadPoolExecutor(1) as pool:
            pool.submit(self._push).result()

    def _push(self) -> None:
        sockets = {connection.socket.fileno(): connection.socket for connection in self.admitted}
        unsent = dict.fromkeys(sockets, memoryview(self._payload.data))
        poll = select.poll()
        for descriptor, sock in sockets.items():
            # With a fixed buffer, the client's own kernel cannot absorb the whole payload.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65_536)
            sock.setblocking(False)
            poll.register(descriptor, select.POLLOUT)
        deadline = time.monotonic() + _PUSH_SECONDS
        while unsent and time.monotonic() < deadline:
            writable = poll.poll(_STALL_MILLISECONDS)
            if not writable:
                return
            for descriptor, _ in writable:
                unsent[descriptor] = self._send(sockets[descriptor], unsent[descriptor])
                if not unsent[descriptor]:
                    del unsent[descriptor]
                    poll.unregister(descriptor)

    def _is_admitted(self, connection: Downstream) -> bool:
        """Complete one exchange, as an honest client would."""
        hostname = self._payload.hostname
        if self._payload.protocol == "websocket":
            return open_websocket(connection, hostname) == 101
        if self._payload.protocol == "http1":
            return request_page(connection, hostname) in (200, 401)
        request = _http2_head(hostname, "GET", "/", 1)
        connection.send(PREFACE, frame(SETTINGS, 0, 0), request, frame(PING, 0, 0, _PING_PAYLOAD))
        if connection.read_until(_PING_PAYLOAD) is None:
            return False
        connection.send(_SETTINGS_ACK)
        return True

    def _send(self, sock: socket.socket, data: memoryview) -> memoryview:
        """Send what the socket accepts. Return the rest, or nothing if the connection is closed."""
        try:
            while data:
                count = sock.send(data[:_RECORD_BYTES])
                self.sent += count
                data = data[count:]
        except ssl.SSLWantWriteError:
            pass
        except OSError:
            return data[:0]
        return data
