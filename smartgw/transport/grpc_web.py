"""Translates between gRPC-Web, which browsers speak, and gRPC (PROTOCOL-WEB.md of gRPC).

A browser cannot read trailers, so they become the last frame of the response body. Some browsers
need the body in base64.
"""

import base64
import re
from collections.abc import Iterable
from typing import Final, Self

_GRPC: Final = b"application/grpc"
_WEB, _TEXT = _GRPC + b"-web", _GRPC + b"-web-text"
_TRAILERS: Final = b"\x80"
_PADDED: Final = re.compile(rb"[^=]+=*")
"""Matches one base64 segment. A sender may add padding each time it flushes."""


class GrpcWebCall:
    """A gRPC-Web call. `text` means that its bodies are base64-encoded."""

    __slots__ = ("_remainder", "_text")

    def __init__(self, *, text: bool) -> None:
        self._text = text
        self._remainder = b""

    @classmethod
    def from_headers(cls, headers: list[tuple[bytes, bytes]]) -> Self | None:
        """Convert gRPC-Web request headers to gRPC in place. Return None for other requests."""
        for index, (name, value) in enumerate(headers):
            if name == b"content-type":
                if not value.startswith(_WEB):
                    return None
                text = value.startswith(_TEXT)
                kind = value.removeprefix(_TEXT if text else _WEB)
                headers[index] = (name, _GRPC + kind)
                headers[:] = [
                    header for header in headers if header[0] not in (b"te", b"content-length")
                ]
                headers.append((b"te", b"trailers"))
                return cls(text=text)
        return None

    def request_body(self, payload: bytes) -> bytes:
        """Decode a part of the request body. Raises ValueError for invalid base64."""
        if not self._text:
            return payload
        data = self._remainder + payload
        end = len(data) & ~3
        self._remainder = data[end:]
        return b"".join(base64.b64decode(part) for part in _PADDED.findall(data[:end]))

    def response_lines(self, lines: list[bytes]) -> list[bytes]:
        """Return the response headers for the browser."""
        kind = b"content-type: " + _GRPC
        web = b"content-type: " + (_TEXT if self._text else _WEB)
        return [web + line[len(kind) :] if line.startswith(kind) else line for line in lines]

    def response_body(self, payload: bytes) -> bytes:
        """Encode a part of the response body for the browser."""
        return base64.b64encode(payload) if self._text else payload

    def trailers(self, lines: Iterable[bytes]) -> bytes:
        """Return the trailers as the last frame of the response body."""
        block = b"".join(b"%b\r\n" % line for line in lines)
        return self.response_body(_TRAILERS + len(block).to_bytes(4) + block)
