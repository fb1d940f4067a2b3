"""Converts tunneled requests to HTTP/1.1, and responses back to HTTP/2 (RFC 9113 8)."""

import base64
import hashlib
from collections.abc import Iterable

from smartgw_hosts.http.heads import ResponseHead

HeaderPairs = Iterable[tuple[bytes, bytes]]

METHOD_HEADER = b"x-smartgw-method"
"""Carries the client's method in a CONNECT request for a non-WebSocket upgrade."""
SWITCHED_HEADER = b"x-smartgw-switched"
"""Set on the response to a non-WebSocket upgrade if the app replied with 101."""

# RFC 6455 1.3.
_WEBSOCKET_GUID = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"


def request_head(headers: HeaderPairs, done: bool, key: bytes) -> bytes:
    """Build an HTTP/1.1 request head from HTTP/2 headers that the library has validated.

    Args:
        done: whether the request has no body.
        key: 16 random bytes for the handshake, if the request opens a WebSocket (RFC 8441).
    """
    pseudo: dict[bytes, bytes] = {}
    lines: list[bytes] = []
    cookies: list[bytes] = []
    has_length = done
    for name, value in headers:
        if name[:1] == b":" or name == METHOD_HEADER:
            pseudo[name] = value
        elif name == b"cookie":
            cookies.append(value)
        elif name != b"host":
            has_length = has_length or name == b"content-length"
            lines.append(b"%b: %b" % (name, value))
    if cookies:
        lines.append(b"cookie: " + b"; ".join(cookies))
    method, protocol = pseudo[b":method"], pseudo.get(b":protocol")
    if protocol is not None:
        method = pseudo.get(METHOD_HEADER, b"GET")
        lines += (b"Connection: Upgrade", b"Upgrade: " + protocol)
        if protocol == b"websocket":
            lines.append(b"Sec-WebSocket-Key: " + base64.b64encode(key))
        elif method != b"GET":
            lines.append(b"Content-Length: 0")
    elif not has_length:
        lines.append(b"Transfer-Encoding: chunked")
    first = b"%b %b HTTP/1.1" % (method, pseudo.get(b":path", b"*"))
    return b"\r\n".join((first, b"Host: " + pseudo.get(b":authority", b""), *lines))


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
