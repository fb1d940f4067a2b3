"""Converts between HTTP/2 header blocks and version-independent heads (RFC 9113 8).

Requests go through the strict HTTP/1 parser, so both versions follow the same rules.
"""

import base64
import os
from typing import Any, Final, cast

from ngh2 import NeverIndexedHeader

from smartgw.transport.headers import add_framing, websocket_accept
from smartgw_hosts.http.heads import (
    HTTP_2,
    HeaderClassifier,
    HeadLimits,
    MessageRefused,
    RequestHead,
    ResponseHead,
    parse_request,
    parse_response,
)
from smartgw_hosts.tunnel.headers import METHOD_HEADER, SWITCHED_HEADER

Fields = tuple[tuple[bytes, bytes], ...]

_NeverIndexed: Final[type[bytes]] = type("_NeverIndexed", (bytes,), {})
"""A header line that must not be indexed or compressed (RFC 7541 7.1.3). It is created dynamically
because mypyc cannot compile a subclass of bytes.
"""
OutgoingFields = list[Any]
"""Header names and values. The type is `Any` because the library marks never-indexed headers with a
tuple subclass, which mypyc would convert to a plain tuple.
"""
Section = tuple[bytes | None, bytes, int, bool]

# Clients repeat the same headers, so parsed sections are cached, up to half a megabyte.
_MAX_SECTION: Final = 1_024
_MAX_SECTIONS: Final = 512
_sections: Final[dict[Fields, Section]] = {}
# Hosts repeat most header lines, so converted lines are cached, up to half a megabyte.
_MAX_LINE: Final = 256
_MAX_LINES: Final = 1_024
_pairs: Final[dict[bytes, Any]] = {}
_UNIQUE: Final[list[tuple[bytes, bytes]]] = [
    (b"X-Request-Id: ", b"x-request-id"),
    (b"X-RateLimit-Remaining: ", b"x-ratelimit-remaining"),
    (b"RateLimit: ", b"ratelimit"),
]
"""Gateway headers that differ in nearly every message. If indexed, they would evict other entries
from the HPACK table and slow down lookups.
"""
_new_tuple: Final = tuple.__new__
"""Creates a NamedTuple in half the time of its constructor."""

_CONNECTION_HEADERS: Final = frozenset(
    (b"connection", b"upgrade", b"keep-alive", b"proxy-connection", b"transfer-encoding")
)
"""Headers that HTTP/2 messages must not have (RFC 9113 8.2.2)."""
_COLON: Final = 0x3A
_BODYLESS_STATUSES: Final = frozenset((b"204", b"304"))
_STATUS: Final[dict[int, Any]] = {code: (b":status", b"%d" % code) for code in range(100, 600)}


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
    authority = protocol = None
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
    cached = _sections.get(rest)
    section = cached or _read_section(rest)
    host, text, lines, has_length = section
    authority = authority or host
    if authority is None or (host is not None and host.lower() != authority.lower()):
        raise MessageRefused(400, "Host differs from :authority, or both are missing")
    if method != method.upper():
        raise MessageRefused(400, "the method must be in upper case")
    if lines:
        text = b"\r\n" + text
    if protocol is not None:
        method = b"GET"
        key = base64.b64encode(os.urandom(16))
        text += b"\r\nConnection: Upgrade\r\nUpgrade: %b\r\nSec-WebSocket-Key: %b" % (
            protocol,
            key,
        )
        lines += 3
    elif not (done or has_length):
        text += b"\r\nTransfer-Encoding: chunked"
        lines += 1
    # CONNECT has no path.
    head = b"%b %b HTTP/1.1\r\nHost: %b%b" % (method, target or authority, authority, text)
    if len(head) > bounds.head:
        raise MessageRefused(431, f"the head is longer than {bounds.head} bytes")
    if head.count(b"\r\n") != lines + 1:
        raise MessageRefused(400, "a header contains a line break")
    request = parse_request(head, names, bounds)
    if cached is None and done and len(text) <= _MAX_SECTION:
        if len(_sections) >= _MAX_SECTIONS:
            _sections.clear()
        _sections[rest] = section
    request.version = HTTP_2
    request.lines = _mark_sensitive(request.lines, rest)
    return request


def _read_section(fields: Fields) -> Section:
    """Convert the headers that follow the pseudo-headers.

    Return Host, all other headers as CRLF-separated lines, the number of those lines, and whether
    Content-Length is among them.
    """
    lines: list[bytes] = []
    cookies: list[bytes] = []
    host = None
    has_length = False
    for name, value in fields:
        if name == b"cookie":
            cookies.append(value)
        elif name == b"host":
            host = value
        else:
            has_length = has_length or name == b"content-length"
            lines.append(b"%b: %b" % (name, value))
    if cookies:
        # Browsers send each cookie separately, but HTTP/1 allows only one header (RFC 9113 8.2.3).
        lines.append(b"cookie: " + b"; ".join(cookies))
    return host, b"\r\n".join(lines), len(lines), has_length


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
    status, has_length = b"", False
    lines = []
    for name, value in fields:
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
    head = b"\r\n".join([b"HTTP/1.1 " + status, *lines])
    if head.count(b"\r\n") != len(lines):
        raise MessageRefused(502, "a header contains a line break")
    response = parse_response(head, names, bounds, request_method)
    response.lines = _mark_sensitive(response.lines, fields)
    return response


def _mark_sensitive(lines: list[bytes], fields: Fields) -> list[bytes]:
    """Return the lines, marking those that arrived as never-indexed headers."""
    secret = [field[0] for field in cast("tuple[Any, ...]", fields) if type(field) is not tuple]
    if not secret:
        return lines
    return [
        _NeverIndexed(line) if line.partition(b":")[0].lower() in secret else line for line in lines
    ]


def response_fields(status: int, lines: list[bytes]) -> OutgoingFields:
    """Return the HTTP/2 headers of a response."""
    return [_STATUS[status], *plain_fields(lines)]


def plain_fields(lines: list[bytes]) -> OutgoingFields:
    """Convert header lines to name-value pairs, omitting headers that exist only in HTTP/1."""
    fields: OutgoingFields = []
    for line in lines:
        pair = _pairs.get(line) if type(line) is bytes else None
        if pair is None:
            pair = _pair(line)
        if pair is not None:
            fields.append(pair)
    return fields


def _pair(line: bytes) -> Any:
    """Split a header line into name and value. Return None for a header specific to HTTP/1."""
    for start, unique in _UNIQUE:
        if line.startswith(start):
            return _new_tuple(NeverIndexedHeader, (unique, line[len(start) :]))
    name, _, value = line.partition(b":")
    name, value = name.lower(), value.strip(b" \t")
    if name in _CONNECTION_HEADERS:
        return None
    # For other headers, a marked tuple would cost more than skipping compression saves.
    if type(line) is _NeverIndexed:
        return _new_tuple(NeverIndexedHeader, (name, value))
    pair: Any = (name, value)
    if len(line) <= _MAX_LINE:
        if len(_pairs) >= _MAX_LINES:
            _pairs.clear()
        _pairs[line] = pair
    return pair
