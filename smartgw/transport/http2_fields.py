"""Converts between HTTP/2 header blocks and version-independent heads (RFC 9113 8).

Requests go through the strict HTTP/1 parser, so both versions follow the same rules.
"""

import base64
import os
from http import HTTPStatus
from typing import Any, Final, cast

from smartgw.transport.headers import add_framing, websocket_accept
from smartgw_hosts.http.heads import (
    HTTP_2,
    HeaderClassifier,
    HeadLimits,
    MessageRefused,
    RequestHead,
    ResponseHead,
    parse_request_lines,
    parse_response,
    parse_response_lines,
)
from smartgw_hosts.http.http2_library import NeverIndexedHeader
from smartgw_hosts.tunnel.headers import METHOD_HEADER, SWITCHED_HEADER

type Fields = tuple[tuple[bytes, bytes], ...]

_NeverIndexed: Final[type[bytes]] = type("_NeverIndexed", (bytes,), {})
"""A header line that must not be indexed or compressed (RFC 7541 7.1.3). It is created dynamically
because mypyc cannot compile a subclass of bytes.
"""
type OutgoingFields = list[Any]
"""Header names and values. The type is `Any` because the library marks never-indexed headers with a
tuple subclass, which mypyc would convert to a plain tuple.
"""
type _Received = tuple[tuple[bytes, ...], ...]
"""`Fields`, typed so that mypyc preserves the tuple subclass of never-indexed headers."""

# Hosts repeat most header lines, so converted lines are cached, up to half a megabyte.
_MAX_LINE: Final = 256
_MAX_LINES: Final = 1_024
_pairs: Final[dict[bytes, Any]] = {}
_NEVER_INDEXED_NAMES: Final = (
    b"X-RateLimit-Identity-Quota-Remaining",
    b"X-RateLimit-Identity-Remaining",
    b"X-Request-Id",
    b"X-RateLimit-Remaining",
    b"RateLimit",
)
"""Gateway headers that differ in nearly every message. If indexed, they would evict other entries
from the HPACK table and slow down lookups.
"""
_VOLATILE_NAMES: Final = (b"ETag", b"Set-Cookie", b"Cookie", b"Traceparent", b"If-None-Match")
"""Other headers whose values rarely repeat, and which would only evict entries from `_pairs`."""
_new_tuple: Final = tuple.__new__
"""Creates a NamedTuple in half the time of its constructor."""

_CONNECTION_HEADERS: Final = frozenset(
    (b"connection", b"upgrade", b"keep-alive", b"proxy-connection", b"transfer-encoding")
)
"""Headers that HTTP/2 messages must not have (RFC 9113 8.2.2)."""
_SPACE: Final = 0x20
_COLON: Final = 0x3A
_BODYLESS_STATUSES: Final = frozenset((b"204", b"304"))
_STATUS: Final[dict[int, Any]] = {code: (b":status", b"%d" % code) for code in range(100, 600)}
_STATUS_LINES: Final[dict[bytes, bytes]] = {
    b"%d" % known.value: b"HTTP/1.1 %d %b" % (known.value, known.phrase.encode())
    for known in HTTPStatus
}
"""HTTP/2 has no reason phrases, but some HTTP/1.1 clients reject a response without one."""


class _UncachedHeader:
    """A spelling of a header that bypasses `_pairs`, in a chain of those with one first byte."""

    __slots__ = ("name", "never_indexed", "next", "prefix")

    def __init__(
        self, spelling: bytes, never_indexed: bool, following: _UncachedHeader | None
    ) -> None:
        self.prefix = spelling + b": "
        self.name = spelling.lower()
        self.never_indexed = never_indexed
        self.next = following


def _uncached_by_first_byte() -> list[_UncachedHeader | None]:
    table: list[_UncachedHeader | None] = [None] * 256
    for name in [*_VOLATILE_NAMES, *map(bytes.lower, _VOLATILE_NAMES), *_NEVER_INDEXED_NAMES]:
        table[name[0]] = _UncachedHeader(name, name in _NEVER_INDEXED_NAMES, table[name[0]])
    return table


_UNCACHED: Final = _uncached_by_first_byte()


def read_request(
    fields: Fields, done: bool, names: HeaderClassifier, bounds: HeadLimits
) -> RequestHead:
    """Return the head of a request. A WebSocket request (RFC 8441) becomes an HTTP/1.1 upgrade.

    Args:
        done: there is no body.

    Raises:
        MessageRefused: as `parse_request` does. It affects this stream only.
    """
    method = target = b""
    authority = protocol = host = None
    index = 0
    for name, value in fields:
        if name == b":method":
            method = value
        elif name == b":path":
            target = value
        elif name == b":authority":
            authority = value
        elif name == b":protocol":
            protocol = value
        elif name != b":scheme":
            break
        index += 1
    rest = fields[index:]
    lines = [b""]  # reserved for Host
    cookies: list[bytes] = []
    has_length = sensitive = sensitive_cookie = False
    for field in cast("_Received", rest):
        name = field[0]
        value = field[1]
        if name == b"cookie":
            cookies.append(value)
            sensitive_cookie = sensitive_cookie or type(field) is not tuple
            continue
        sensitive = sensitive or type(field) is not tuple
        if name == b"host":
            host = value
        else:
            has_length = has_length or (not done and name == b"content-length")
            lines.append(b"%b: %b" % (name, value))
    authority = authority or host
    if authority is None or (host is not None and host.lower() != authority.lower()):
        raise MessageRefused(400, "Host differs from :authority, or both are missing")
    if method != b"GET" and method != method.upper():
        raise MessageRefused(400, "the method must be in upper case")
    lines[0] = b"Host: " + authority
    if cookies:
        # Browsers send each cookie separately, but HTTP/1 allows only one header (RFC 9113 8.2.3).
        cookie = b"cookie: " + b"; ".join(cookies)
        # Some clients never index short cookies, so this case avoids the slower `_mark_sensitive`.
        lines.append(_NeverIndexed(cookie) if sensitive_cookie else cookie)
    if protocol is not None:
        method = b"GET"
        lines.append(b"Connection: Upgrade")
        lines.append(b"Upgrade: " + protocol)
        lines.append(b"Sec-WebSocket-Key: " + base64.b64encode(os.urandom(16)))
    elif not (done or has_length):
        lines.append(b"Transfer-Encoding: chunked")
    # CONNECT has no path.
    first = b"%b %b HTTP/1.1" % (method, target or authority)
    size = _head_size(first, lines)
    if size > bounds.head:
        raise MessageRefused(431, f"the head is longer than {bounds.head} bytes")
    try:
        request = parse_request_lines(first, lines, size, names, bounds)
    except MessageRefused:
        _reject_line_breaks(first, lines, status=400)
        raise
    request.version = HTTP_2
    if sensitive:
        request.lines = _mark_sensitive(request.lines, rest)
    return request


def _head_size(first: bytes, lines: list[bytes]) -> int:
    """Return the size of the equivalent HTTP/1 head, to which the limits apply."""
    size = len(first)
    for line in lines:
        size += len(line) + 2
    return size


def _reject_line_breaks(first: bytes, lines: list[bytes], status: int) -> None:
    if any(b"\r\n" in line for line in [first, *lines]):
        raise MessageRefused(status, "a header contains a line break")


def request_fields(
    request: RequestHead, forwarding: list[bytes], request_id: bytes, scheme: bytes
) -> OutgoingFields:
    """Return the HTTP/2 headers of a request to a host."""
    lines = [line for line in request.lines if not _is_host(line)] + forwarding
    add_framing(lines, request, upgrade=None)
    return [
        (b":method", request.method),
        (b":scheme", scheme),
        (b":authority", request.authority),
        (b":path", request.target),
        *plain_fields(lines),
        _new_tuple(NeverIndexedHeader, (b"x-request-id", request_id)),
    ]


def _is_host(line: bytes) -> bool:
    return len(line) > 4 and line[4] == _COLON and line[:4].lower() == b"host"


def connect_fields(fields: OutgoingFields, protocol: bytes) -> OutgoingFields:
    """Return the HTTP/2 headers of an upgrade request, as an extended CONNECT (RFC 8441)."""
    if protocol == b"websocket":
        rest = [field for field in fields[1:] if field[0] != b"sec-websocket-key"]
    else:
        rest = [field for field in fields[1:] if field[0] != b"content-length"]
        rest.append((METHOD_HEADER, fields[0][1]))
    return [(b":method", b"CONNECT"), (b":protocol", protocol), *rest]


def as_upgrade_response(fields: Fields, request: RequestHead, protocol: bytes) -> Fields:
    """Convert the response to `connect_fields` to HTTP/1.1, where 101 replaces the 2xx status."""
    if fields[0][1][:1] != b"2":
        return fields
    if protocol != b"websocket":
        if (SWITCHED_HEADER, b"1") not in fields:
            return fields
        return (
            (b":status", b"101"),
            *fields[1:],
            (b"connection", b"Upgrade"),
            (b"upgrade", protocol),
        )
    accept = websocket_accept(request) or b""
    return (
        (b":status", b"101"),
        *fields[1:],
        (b"connection", b"Upgrade"),
        (b"upgrade", b"websocket"),
        (b"sec-websocket-accept", accept),
    )


def read_response(
    fields: Fields, done: bool, names: HeaderClassifier, bounds: HeadLimits, request_method: bytes
) -> ResponseHead:
    """Parse the head of a host's response. `done` means that there is no body.

    Raises MessageRefused, as `parse_response` does.
    """
    status = b""
    has_length = sensitive = False
    lines: list[bytes] = []
    for field in cast("_Received", fields):
        name = field[0]
        value = field[1]
        sensitive = sensitive or type(field) is not tuple
        if name == b":status":
            status = value
        else:
            has_length = has_length or name == b"content-length"
            lines.append(b"%b: %b" % (name, value))
    if not has_length and status[:1] > b"1":
        if not done:
            lines.append(b"Transfer-Encoding: chunked")
        elif request_method != b"HEAD" and status not in _BODYLESS_STATUSES:
            lines.append(b"Content-Length: 0")
    first = _STATUS_LINES.get(status) or b"HTTP/1.1 %b Unknown" % status
    size = _head_size(first, lines)
    try:
        response = parse_response_lines(first, lines, size, names, bounds, request_method)
    except MessageRefused:
        # `parse_response` repairs or describes the error, but would split a line at a line break.
        _reject_line_breaks(first, lines, status=502)
        response = parse_response(b"\r\n".join([first, *lines]), names, bounds, request_method)
    if sensitive:
        response.lines = _mark_sensitive(response.lines, fields)
    return response


def _mark_sensitive(lines: list[bytes], fields: Fields) -> list[bytes]:
    """Return the lines, marking those that arrived as never-indexed headers."""
    secret = [field[0] for field in cast("_Received", fields) if type(field) is not tuple]
    return [
        _NeverIndexed(line) if line.partition(b":")[0].lower() in secret else line for line in lines
    ]


def response_fields(status: int, lines: list[bytes]) -> OutgoingFields:
    """Return the HTTP/2 headers of a response."""
    return _append_fields([_STATUS[status]], lines)


def plain_fields(lines: list[bytes]) -> OutgoingFields:
    """Convert header lines to name-value pairs, omitting headers that exist only in HTTP/1."""
    return _append_fields([], lines)


def _append_fields(fields: OutgoingFields, lines: list[bytes]) -> OutgoingFields:
    for line in lines:
        pair = _pair(line)
        if pair is not None:
            fields.append(pair)
    return fields


def _pair(line: bytes) -> Any:
    """Split a header line into name and value. Return None for a header specific to HTTP/1."""
    sensitive = type(line) is _NeverIndexed
    header = _UNCACHED[line[0]] if line else None
    while header is not None:
        if line.startswith(header.prefix):
            value = line[len(header.prefix) :]
            # mypyc inlines indexing, but not `strip`.
            if value and (value[0] <= _SPACE or value[-1] <= _SPACE):
                value = value.strip(b" \t")
            # For other headers, a marked tuple would cost more than skipping compression saves.
            if sensitive or header.never_indexed:
                return _new_tuple(NeverIndexedHeader, (header.name, value))
            return header.name, value
        header = header.next
    cacheable = not sensitive and len(line) <= _MAX_LINE
    pair: Any = _pairs.get(line) if cacheable else None
    if pair is not None:
        return pair
    name, _, value = line.partition(b":")
    name = name.lower()
    if name in _CONNECTION_HEADERS:
        return None
    pair = cast("Any", (name, value.strip(b" \t")))
    if sensitive:
        return _new_tuple(NeverIndexedHeader, pair)
    if cacheable:
        if len(_pairs) >= _MAX_LINES:
            _pairs.clear()
        _pairs[line] = pair
    return pair
