"""Converts tunneled requests to HTTP/1.1, and responses back to HTTP/2 (RFC 9113 8)."""

import base64
import hashlib
from collections.abc import Iterable
from typing import Final

from smartgw_hosts.http.heads import (
    DROP,
    EXPECT,
    HOST,
    LENGTH,
    PASS,
    HeaderClassifier,
    HeadLimits,
    MessageRefused,
    RequestHead,
    ResponseHead,
    check_lines,
    parse_request_lines,
)

type HeaderPairs = Iterable[tuple[bytes, bytes]]

METHOD_HEADER: Final = b"x-smartgw-method"
"""Carries the client's method in a CONNECT request for a non-WebSocket upgrade."""
SWITCHED_HEADER: Final = b"x-smartgw-switched"
"""Set on the response to a non-WebSocket upgrade if the app replied with 101."""

# RFC 6455 1.3.
_WEBSOCKET_GUID: Final = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"

_CONTROL_DATA: Final = frozenset(
    (b":method", b":scheme", b":authority", b":path", b":protocol", METHOD_HEADER)
)
_MAX_CACHED_NAMES: Final = 1_024
_MAX_CACHED_NAME_BYTES: Final = 64
_join_pair: Final = b": ".join


class RequestConverter:
    """Converts HTTP/2 request headers that the library has validated to HTTP/1.1.

    The request line and the headers that affect framing go through the strict HTTP/1 parser. The
    other headers are already split and mean nothing to a host, so they are only checked for
    invalid bytes.
    """

    __slots__ = ("_bounds", "_names", "_opaque_names")

    def __init__(self, names: HeaderClassifier, bounds: HeadLimits) -> None:
        self._names = names
        self._bounds = bounds
        self._opaque_names: set[bytes] = set()  # a cache of valid names of kind PASS

    def convert(self, headers: HeaderPairs, done: bool, key: bytes) -> tuple[RequestHead, bytes]:
        """Return the request, and its head for the app including the empty line.

        Args:
            done: whether the request has no body.
            key: 16 random bytes for the handshake, if the request opens a WebSocket (RFC 8441).

        Raises:
            MessageRefused: as `parse_request` does.
        """
        control: dict[bytes, bytes] = {}
        lines: list[bytes] = []
        parsed_lines: list[bytes] = []
        cookies: list[bytes] = []
        has_length = done
        opaque_names = self._opaque_names
        for pair in headers:
            name = pair[0]
            if name in opaque_names:
                lines.append(_join_pair(pair))
            elif name in _CONTROL_DATA:
                control[name] = pair[1]
            elif name == b"cookie":
                cookies.append(pair[1])
            elif (kind := self._names[name]) == PASS:
                self._remember(name)
                lines.append(_join_pair(pair))
            elif kind in (LENGTH, EXPECT):
                has_length = has_length or kind == LENGTH
                lines.append(_join_pair(pair))
                parsed_lines.append(lines[-1])
            elif kind not in (DROP, HOST):
                raise MessageRefused(400, "an HTTP/2 request has a connection-specific header")
        if cookies:
            lines.append(b"cookie: " + b"; ".join(cookies))

        method = control[b":method"]
        framing: list[bytes] = []
        if b":protocol" in control:
            method = control.get(METHOD_HEADER, b"GET")
            framing = _upgrade_lines(method, control[b":protocol"], key)
        elif not has_length:
            framing = [b"Transfer-Encoding: chunked"]
        first = b"%b %b HTTP/1.1" % (method, control.get(b":path", b"*"))
        authority = control.get(b":authority", b"")
        host = b"Host: " + authority
        lines = [host, *lines, *framing]
        head = b"\r\n".join([first, *lines])
        size = len(head)
        request = parse_request_lines(
            first, [host, *parsed_lines, *framing], size, self._names, self._bounds
        )
        if request.authority != authority:
            raise MessageRefused(400, "the target names a different host than :authority")
        check_lines(size, lines, self._bounds)
        request.lines = lines
        return request, head + b"\r\n\r\n"

    def _remember(self, name: bytes) -> None:
        if len(name) <= _MAX_CACHED_NAME_BYTES:
            if len(self._opaque_names) >= _MAX_CACHED_NAMES:
                self._opaque_names.clear()
            self._opaque_names.add(name)


def _upgrade_lines(method: bytes, protocol: bytes, key: bytes) -> list[bytes]:
    lines = [b"Connection: Upgrade", b"Upgrade: " + protocol]
    if protocol == b"websocket":
        lines.append(b"Sec-WebSocket-Key: " + base64.b64encode(key))
    elif method != b"GET":
        lines.append(b"Content-Length: 0")
    return lines


def is_valid_upgrade(response: ResponseHead, requested: tuple[bytes, ...], key: bytes) -> bool:
    """Return whether a 101 response matches the upgrade and a WebSocket's key (RFC 6455 4.2.2)."""
    if requested != (b"websocket",):
        return response.upgrade == requested
    digest = hashlib.sha1(base64.b64encode(key) + _WEBSOCKET_GUID, usedforsecurity=False).digest()
    return (b"sec-websocket-accept", base64.b64encode(digest)) in header_pairs(response.lines)


def header_pairs(lines: Iterable[bytes]) -> list[tuple[bytes, bytes]]:
    """Split header lines into name-value pairs."""
    pairs = []
    for line in lines:
        name, _, value = line.partition(b":")
        pairs.append((name.lower(), value.strip(b" \t")))
    return pairs
