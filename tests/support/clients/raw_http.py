"""A raw HTTP/1 client for black-box tests that sends and records exact bytes.

Parsing is strict (RFC 9112 framing, CRLF only), so that malformed gateway responses are detected.
`RawResponse` records what arrived and how it ended, and leaves assertions to the test. Sockets are
blocking, with one thread per connection.
"""

import contextlib
import re
import select
import socket
import struct
import time
from dataclasses import dataclass, field
from types import TracebackType
from typing import Literal, Self

from tests.support.processes.servers import WAIT_TIMEOUT

Framing = Literal["none", "length", "chunked", "close", "upgrade"]
HeaderList = list[tuple[bytes, bytes]]


class InvalidResponse(Exception):
    """The received data is not a valid HTTP/1 response."""


@dataclass(slots=True)
class RawResponse:
    """A final response, or an interim response with an empty body."""

    status: int
    reason: bytes
    headers: HeaderList
    head: bytes
    framing: Framing = "none"
    body: bytes = b""
    trailers: HeaderList = field(default_factory=list)
    interim: list[RawResponse] = field(default_factory=list)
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


def parse_head(head: bytes) -> RawResponse:
    """Parse a status line and headers. The terminating blank line is optional."""
    lines = head.removesuffix(b"\r\n\r\n").split(b"\r\n")
    match = re.fullmatch(rb"HTTP/1\.[01] (\d{3})(?: ([^\r\n]*))?", lines[0])
    if match is None:
        raise InvalidResponse(f"status line {lines[0][:80]!r}")
    headers: HeaderList = []
    for line in lines[1:]:
        name, colon, value = line.partition(b":")
        if not colon or not re.fullmatch(rb"[!#$%&'*+\-.^_`|~0-9A-Za-z]+", name):
            raise InvalidResponse(f"field line {line[:80]!r}")
        headers.append((name, value.strip(b" \t")))
    return RawResponse(int(match[1]), match[2] or b"", headers, head)


class Downstream:
    """A client connection. `received` holds every byte read so far."""

    def __init__(
        self,
        address: tuple[str, int],
        *,
        timeout: float = WAIT_TIMEOUT,
        receive_buffer: int | None = None,
        source: str = "",
    ) -> None:
        self.socket = socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
        if source:
            self.socket.bind((source, 0))
        if receive_buffer is not None:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer)
        self.socket.settimeout(timeout)
        try:
            self.socket.connect(address)
        except OSError:
            self.socket.close()
            raise
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.buffer = bytearray()
        self.received = bytearray()
        self.ended: Literal["", "fin", "reset"] = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def send(self, *parts: bytes) -> None:
        """Send all parts as one write."""
        self.socket.sendall(b"".join(parts))

    def half_close(self) -> None:
        """Send FIN and keep reading."""
        self.socket.shutdown(socket.SHUT_WR)

    def reset(self) -> None:
        """Close with RST."""
        with contextlib.suppress(OSError):
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.socket.close()

    def close(self) -> None:
        """Close with FIN."""
        self.socket.close()

    def receive(self) -> bool:
        """Wait for more bytes. Return False if the peer has closed. Raises TimeoutError."""
        if self.ended:
            return False
        try:
            data = self.socket.recv(1 << 18)
        except ConnectionError:
            self.ended = "reset"
            return False
        if not data:
            self.ended = "fin"
            return False
        self.buffer += data
        self.received += data
        return True

    def readable(self, timeout: float) -> bool:
        """Return whether data or EOF is available within the timeout."""
        return bool(self.buffer) or bool(select.select([self.socket], [], [], timeout)[0])

    def closed(self, timeout: float = WAIT_TIMEOUT) -> bool:
        """Return whether the peer closes within the timeout, buffering any data it sends."""
        deadline = time.monotonic() + timeout
        previous_timeout = self.socket.gettimeout()
        try:
            while not self.ended:
                remaining = deadline - time.monotonic()
                if remaining <= 0:
                    return False
                self.socket.settimeout(remaining)
                try:
                    self.receive()
                except TimeoutError:
                    return False
        finally:
            self.socket.settimeout(previous_timeout)
        return True

    def read_to_end(self) -> bytes:
        """Read until the peer closes the connection."""
        while self.receive():
            pass
        data = bytes(self.buffer)
        self.buffer.clear()
        return data

    def read_exactly(self, count: int) -> bytes:
        """Read `count` bytes, or fewer if the peer closes first."""
        while len(self.buffer) < count and self.receive():
            pass
        data = bytes(self.buffer[:count])
        del self.buffer[:count]
        return data

    def read_until(self, delimiter: bytes) -> bytes | None:
        """Read up to and including `delimiter`. Return None if the peer closes first."""
        while (end := self.buffer.find(delimiter)) < 0:
            if not self.receive():
                return None
        data = bytes(self.buffer[: end + len(delimiter)])
        del self.buffer[: end + len(delimiter)]
        return data

    def head(self) -> RawResponse:
        """Read the next interim or final head. Raises InvalidResponse if none arrives."""
        head = self.read_until(b"\r\n\r\n")
        if head is None:
            raise InvalidResponse(f"ended ({self.ended}) in the head: {bytes(self.buffer[:200])!r}")
        return parse_head(head)

    def read_response(self, method: str = "GET") -> RawResponse:
        """Read the next final response and its body, collecting interim responses in `.interim`."""
        read_response = self.final_head(method)
        if read_response.framing == "length":
            length = int(read_response.header("content-length"))
            read_response.body = self.read_exactly(length)
            read_response.complete = len(read_response.body) == length
        elif read_response.framing == "chunked":
            read_response.complete = self._read_chunked_body(read_response)
        elif read_response.framing == "close":
            read_response.body = self.read_to_end()
            read_response.complete = self.ended == "fin"
        else:
            read_response.complete = True
        return read_response

    def final_head(self, method: str = "GET") -> RawResponse:
        """Read the next final head and determine the body framing (RFC 9112 6.3)."""
        interim: list[RawResponse] = []
        response = self.head()
        while response.status < 200 and response.status != 101:
            interim.append(response)
            response = self.head()
        response.interim = interim
        coding, length = (
            response.header_values("transfer-encoding"),
            response.header_values("content-length"),
        )
        if coding and length:
            raise InvalidResponse("both Content-Length and Transfer-Encoding")
        if response.status == 101:
            response.framing = "upgrade"
        elif method == "HEAD" or response.status in (204, 304):
            response.framing = "none"
        elif coding:
            if coding != [b"chunked"]:
                raise InvalidResponse(f"Transfer-Encoding {coding!r}")
            response.framing = "chunked"
        elif length:
            if len(length) > 1 or not length[0].isdigit():
                raise InvalidResponse(f"Content-Length {length!r}")
            response.framing = "length"
        else:
            response.framing = "close"
        return response

    def chunk(self) -> bytes | None:
        """Read a chunk. Return b"" for the last chunk (trailers unread), or None if truncated."""
        line = self.read_until(b"\r\n")
        if line is None:
            return None
        size = line[:-2].split(b";")[0]
        if not re.fullmatch(rb"[0-9A-Fa-f]{1,16}", size):
            raise InvalidResponse(f"chunk size {size[:40]!r}")
        count = int(size, 16)
        if count == 0:
            return b""
        data = self.read_exactly(count + 2)
        if len(data) < count + 2:
            return None
        if data[-2:] != b"\r\n":
            raise InvalidResponse("chunk end")
        return data[:-2]

    def trailers(self) -> HeaderList | None:
        """Read the trailer section after the last chunk. Return None if it is truncated."""
        headers: HeaderList = []
        while (line := self.read_until(b"\r\n")) is not None:
            if line == b"\r\n":
                return headers
            name, _, value = line[:-2].partition(b":")
            headers.append((name, value.strip(b" \t")))
        return None

    def _read_chunked_body(self, response: RawResponse) -> bool:
        parts: list[bytes] = []
        while data := self.chunk():
            parts.append(data)
        response.body = b"".join(parts)
        if data is None:
            return False
        trailers = self.trailers()
        response.trailers = trailers or []
        return trailers is not None
