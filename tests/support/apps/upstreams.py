"""Scripted raw-byte upstreams that answer host challenges with the real responder.

A script is a plain function that runs in its own thread for each accepted connection.
`Connection.head()` and `Connection.request()` answer challenges transparently, and record and
return only real requests.
"""

import base64
import contextlib
import hashlib
import json
import re
import socket
import struct
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from smartgw_hosts.protocol import challenge
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

HeaderList = list[tuple[bytes, bytes]]
Script = Callable[["Connection"], object]

HANDSHAKE = (
    "GET /ws HTTP/1.1\r\nHost: {hostname}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
    "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)
GUID = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"


class BadRequest(Exception):
    """The gateway sent a request that violates RFC 9112."""


@dataclass(slots=True)
class Request:
    """A request as received. `body` and `trailers` are set once they have been read."""

    method: str
    raw_target: bytes
    headers: HeaderList
    head: bytes
    connection: int
    body: bytes = b""
    trailers: HeaderList = field(default_factory=list)
    complete: bool = False

    def header_values(self, name: str) -> list[bytes]:
        """Return all values of a header in order. The name is case-insensitive."""
        lowercase_name = name.lower().encode()
        return [value for key, value in self.headers if key.lower() == lowercase_name]

    def header(self, name: str) -> str:
        """Return the value of a header that appears at most once, or "" if it is absent."""
        values = self.header_values(name)
        assert len(values) < 2, f"{name} appears {len(values)} times"
        return values[0].decode("latin1") if values else ""


class Connection:
    """An accepted connection, controlled by a script."""

    def __init__(self, upstream: Upstream, sock: socket.socket, number: int) -> None:
        self.upstream = upstream
        self.socket = sock
        self.number = number
        self.buffer = bytearray()

    def receive(self) -> None:
        """Wait for more bytes. Raises EOFError on close and OSError on reset."""
        data = self.socket.recv(1 << 18)
        if not data:
            raise EOFError
        self.buffer += data

    def line(self) -> bytes:
        """Read a line without its CRLF. Raises BadRequest for a bare CR or LF."""
        while (end := self.buffer.find(b"\n")) < 0:
            self.receive()
        line = bytes(self.buffer[: end + 1])
        del self.buffer[: end + 1]
        if not line.endswith(b"\r\n") or b"\r" in line[:-2]:
            raise BadRequest(f"line end {line[:60]!r}")
        return line[:-2]

    def read_exactly(self, count: int) -> bytes:
        """Read exactly `count` bytes."""
        while len(self.buffer) < count:
            self.receive()
        data = bytes(self.buffer[:count])
        del self.buffer[:count]
        return data

    def head(self) -> Request:
        """Read the next request head, answering any challenges that come first."""
        while True:
            request = self._head()
            if request.raw_target != challenge.PATH or self.upstream.responder is None:
                self.upstream.record(request)
                return request
            self._answer_challenge(request)

    def answer_challenge(self) -> None:
        """Answer exactly one challenge."""
        self._answer_challenge(self._head())

    def read_body(self, request: Request) -> Request:
        """Read the body of a request whose head has been read."""
        if request.header_values("transfer-encoding"):
            parts = []
            while data := self.chunk():
                parts.append(data)
            request.body = b"".join(parts)
            while line := self.line():
                name, _, value = line.partition(b":")
                request.trailers.append((name, value.strip(b" \t")))
        else:
            request.body = self.read_exactly(int(request.header("content-length") or 0))
        request.complete = True
        return request

    def chunk(self) -> bytes:
        """Read a chunk. Return b"" for the last chunk, leaving the trailers unread."""
        size = self.line().split(b";")[0]
        if not re.fullmatch(rb"[0-9A-Fa-f]{1,16}", size):
            raise BadRequest(f"chunk size {size[:40]!r}")
        data = self.read_exactly(int(size, 16))
        if data and self.read_exactly(2) != b"\r\n":
            raise BadRequest("chunk end")
        return data

    def request(self) -> Request:
        """Read the next complete request, answering any challenges that come first."""
        return self.read_body(self.head())

    def send(self, *parts: bytes) -> None:
        """Send all parts as one write."""
        self.socket.sendall(b"".join(parts))

    def reply(self, body: bytes = b"ok", status: str = "200 OK", *headers: str) -> None:
        """Send a simple response with a Content-Length."""
        lines = [f"HTTP/1.1 {status}", f"Content-Length: {len(body)}", *headers]
        self.send("\r\n".join(lines).encode("latin1"), b"\r\n\r\n", body)

    def reset(self) -> None:
        """Close with RST."""
        with contextlib.suppress(OSError):
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.socket.close()

    def close(self) -> None:
        """Close with FIN."""
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)
        self.socket.close()

    def wait_closed(self, timeout: float = WAIT_TIMEOUT) -> bool:
        """Return whether the gateway closes the connection within the timeout, discarding data."""
        deadline = time.monotonic() + timeout
        try:
            while (remaining := deadline - time.monotonic()) > 0:
                self.socket.settimeout(remaining)
                if not self.socket.recv(1 << 18):
                    return True
        except TimeoutError:
            return False
        except OSError:
            return True
        return False

    def _head(self) -> Request:
        first = self.line()
        match = re.fullmatch(rb"([!#$%&'*+\-.^_`|~0-9A-Za-z]+) ([^ ]+) HTTP/1\.([01])", first)
        if match is None:
            raise BadRequest(f"request line {first[:80]!r}")
        lines = [first]
        headers: HeaderList = []
        while line := self.line():
            name, colon, value = line.partition(b":")
            if not colon or not re.fullmatch(rb"[!#$%&'*+\-.^_`|~0-9A-Za-z]+", name):
                raise BadRequest(f"field line {line[:60]!r}")
            if re.search(rb"[\x00-\x08\x0a-\x1f\x7f]", value):
                raise BadRequest(f"control character in {value[:60]!r}")
            lines.append(line)
            headers.append((name, value.strip(b" \t")))
        request = Request(match[1].decode(), match[2], headers, b"\r\n".join(lines), self.number)
        self._check_framing(request)
        return request

    @staticmethod
    def _check_framing(request: Request) -> None:
        length, coding = (
            request.header_values("content-length"),
            request.header_values("transfer-encoding"),
        )
        if len(request.header_values("host")) != 1:
            raise BadRequest(f"{len(request.header_values('host'))} Host fields")
        if length and coding:
            raise BadRequest("Content-Length and Transfer-Encoding")
        if coding and [value.lower() for value in coding] != [b"chunked"]:
            raise BadRequest(f"Transfer-Encoding {coding!r}")
        if len(length) > 1 or (length and not re.fullmatch(rb"[0-9]+", length[0])):
            raise BadRequest(f"Content-Length {length!r}")

    def _answer_challenge(self, request: Request) -> None:
        body = self.read_exactly(int(request.header("content-length") or 0))
        with self.upstream.lock:
            self.upstream.challenges.append((request, body))
            responder = self.upstream.responder
            if responder is None:
                raise EOFError
            status, response_body, _ = responder.answer(
                request.method.encode(),
                request.raw_target,
                request.headers,
                body,
                time.monotonic(),
                int(time.time() * 1000),
            )
        headers = ("Content-Type: application/json",)
        self.reply(response_body, f"{status} {'OK' if status == 200 else 'Refused'}", *headers)


class Upstream:
    """A loopback server that runs `script` for each connection. The script can be replaced."""

    def __init__(
        self,
        script: Script,
        *,
        responder: challenge.ChallengeResponder | None = None,
        port: int = 0,
        small_buffers: bool = False,
    ) -> None:
        """With `small_buffers`, the kernel buffers only a few KiB of unread data."""
        self.small_buffers = small_buffers
        self.script = script
        self.responder = responder
        self.lock = threading.Lock()
        self.requests: list[Request] = []
        self.challenges: list[tuple[Request, bytes]] = []
        self.errors: list[str] = []
        self.accepted = 0
        self._open: set[socket.socket] = set()
        self._threads: list[threading.Thread] = []
        self._socket: socket.socket | None = None
        self.port = port or free_port()
        self.listen()

    @property
    def address(self) -> str:
        """The address that a host announces."""
        return f"http://127.0.0.1:{self.port}"

    def listen(self) -> None:
        """Open the listening socket, reusing the previous port after a restart."""
        listener = socket.socket()
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if self.small_buffers:
            # Accepted sockets inherit these options. The segment size is reduced because a
            # full-size loopback segment would not fit in the buffer.
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 536)
        listener.bind(("127.0.0.1", self.port))
        listener.listen(1024)
        self._socket = listener
        thread = threading.Thread(target=self._accept, args=(listener,), daemon=True)
        self._threads.append(thread)
        thread.start()

    def refuse(self) -> None:
        """Stop listening. New connections are refused, and open connections are unaffected."""
        listener, self._socket = self._socket, None
        if listener is not None:
            with contextlib.suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)
            listener.close()

    def kill(self) -> None:
        """Simulate a SIGKILL of the host by closing the listener and resetting all connections."""
        self.refuse()
        with self.lock:
            connections = list(self._open)
        for sock in connections:
            with contextlib.suppress(OSError):
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close all sockets and stop all threads."""
        self.kill()
        for thread in self._threads:
            thread.join(timeout=5)

    def record(self, request: Request) -> None:
        """Record a request that is not a challenge."""
        with self.lock:
            self.requests.append(request)

    def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                sock, _ = listener.accept()
            except OSError:
                return
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with self.lock:
                self.accepted += 1
                self._open.add(sock)
                connection = Connection(self, sock, self.accepted)
            thread = threading.Thread(target=self._run, args=(connection,), daemon=True)
            self._threads.append(thread)
            thread.start()

    def _run(self, connection: Connection) -> None:
        connection.socket.settimeout(WAIT_TIMEOUT)
        try:
            self.script(connection)
        except EOFError, OSError:
            pass
        except BadRequest as error:
            with self.lock:
                self.errors.append(str(error))
            with contextlib.suppress(OSError):
                connection.send(
                    b"HTTP/1.1 400 Bad\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
                )
        finally:
            with self.lock:
                self._open.discard(connection.socket)
            connection.socket.close()


def serve(connection: Connection) -> None:
    """Respond to every request with a JSON description of it, like the demo app's `/echo`."""
    while True:
        request = connection.request()
        body = json.dumps(
            {
                "method": request.method,
                "raw_target": request.raw_target.decode("latin1"),
                "headers": [[k.decode("latin1"), v.decode("latin1")] for k, v in request.headers],
                "body": len(request.body),
            }
        ).encode()
        headers = ("Content-Type: application/json",)
        connection.reply(body if request.method != "HEAD" else b"", "200 OK", *headers)


def respond_raw(raw: bytes, *, then_close: bool = False) -> Script:
    """Return a script that responds to every request with exactly these bytes."""

    def script(connection: Connection) -> None:
        while True:
            connection.request()
            connection.send(raw)
            if then_close:
                return

    return script


def per_request(behavior: Callable[[Connection, Request], object]) -> Script:
    """Return a script that calls `behavior` for each request before its body is read."""

    def script(connection: Connection) -> None:
        while True:
            behavior(connection, connection.head())

    return script


def accept_websocket(
    connection: Connection, request: Request, extra: bytes = b"", headers: bytes = b""
) -> None:
    """Send a valid 101 response with additional headers, and `extra` in the same write."""
    key = request.header("sec-websocket-key").encode()
    proof = base64.b64encode(hashlib.sha1(key + GUID).digest())
    connection.send(
        b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        b"Sec-WebSocket-Accept: " + proof + b"\r\n" + headers + b"\r\n" + extra
    )


def blackhole(upstream: Upstream) -> list[socket.socket]:
    """Replace an upstream with a socket whose accept queue is full, so Linux drops SYNs."""
    upstream.kill()
    listener = socket.socket()
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    listener.bind(("127.0.0.1", upstream.port))
    listener.listen(0)
    sockets = [listener]
    for _ in range(4):
        filler = socket.socket()
        filler.setblocking(False)
        filler.connect_ex(("127.0.0.1", upstream.port))
        sockets.append(filler)
    time.sleep(0.05)
    return sockets
