"""A strict parser for HTTP/1 message heads, shared by the gateway and the sidecar (RFC 9112).

A message with ambiguous framing is rejected, never repaired. The caller's `HeaderClassifier`
decides which headers are forwarded.
"""

import re
from collections.abc import Callable
from typing import Final

from smartgw_hosts.http.syntax import LINE_BYTES as LINE_BYTES
from smartgw_hosts.http.syntax import (
    MAX_METHOD,
    METHODS,
    allowed_bytes_table,
    describe_bad_header,
    normalize_header_name,
    repair_headers,
    request_line,
    split_header_list,
    split_target,
    status_line,
)
from smartgw_hosts.http.syntax import HeadLimits as HeadLimits
from smartgw_hosts.http.syntax import MessageRefused as MessageRefused
from smartgw_hosts.http.syntax import is_token as is_token

# Header kinds. Kinds from CAPTURED up are captured for the caller. Kinds from
# CAPTURED_AND_FORWARDED up are also forwarded. Kinds from ANY_SPELLING up also match unusual
# spellings that apps could treat as the same name.
PASS: Final = 0
DROP: Final = 1
MARK: Final = 2
HOST: Final = 3
LENGTH: Final = 4
CODING: Final = 5
CONNECTION: Final = 6
UPGRADE: Final = 7
EXPECT: Final = 8
CAPTURED: Final = 16
CAPTURED_AND_FORWARDED: Final = 32
ANY_SPELLING: Final = 48

CHUNKED: Final = -1
"""Sentinel body length for a chunked message."""
UNTIL_CLOSE: Final = -2
"""Sentinel body length for a response that ends when the connection closes."""

# HTTP versions, numbered as in `http.client`.
HTTP_10: Final = 10
HTTP_11: Final = 11
HTTP_2: Final = 20

_LINE: Final = allowed_bytes_table(LINE_BYTES)
_PLAIN_TARGET: Final = allowed_bytes_table(LINE_BYTES.translate(None, b"\t #"))
_PLAIN_HOST: Final = allowed_bytes_table(
    b"0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-_:[]"
)
_OWS: Final = b" \t"
# Search by integer, because `bytes in bytes` makes CPython raise and discard an exception.
_TAB: Final = 0x09
_SPACE: Final = 0x20
_COMMA: Final = 0x2C
_P: Final = 0x50
"""The first byte of POST, PUT and PATCH."""
_HEAD_OVERHEAD_BYTES: Final = len(b"  HTTP/1.1\r\nHost: \r\n")
"""Size of a head excluding its method, target, host and other header lines."""
_FRAMING = {b"host": HOST, b"content-length": LENGTH, b"transfer-encoding": CODING}
_CONTROL = {b"connection": CONNECTION, b"upgrade": UPGRADE, b"expect": EXPECT}
# Headers that Connection cannot remove, because they control framing, routing or loop detection.
_NEVER_NOMINATED = frozenset(
    (b"host", b"content-length", b"transfer-encoding", b"connection", b"via")
)
_HOST_AND_PORT = re.compile(rb"(?:\[[0-9A-Fa-f:.]+\]|[0-9A-Za-z_.-]+)(?::[0-9]*)?\Z")
# Limits on the number of Connection options and Upgrade protocols.
_MAX_OPTIONS, _MAX_PROTOCOLS = 128, 16
_MAX_CACHED_NAME_BYTES = 64
_MAX_CACHED_LINE_BYTES: Final = 160
# Limits for the cache of header sections, which add up to a few megabytes.
_MAX_SECTION_BYTES: Final = 1_024
_MAX_SECTIONS: Final = 512


class HeaderClassifier:
    """Maps header names to their kind, and caches the heads parsed with that mapping.

    `classify` returns the kind of a name normalized by `normalize_header_name`. A header with an
    unusual spelling is dropped unless its kind is PASS or ANY_SPELLING, because it could confuse
    apps.

    Attributes:
        kinds: a bounded cache of the kind of each spelling.
        lines: a bounded cache of the kind of each complete header line.
    """

    __slots__ = (
        "_bounds",
        "_classify",
        "_max_entries",
        "_responses",
        "_sections",
        "kinds",
        "lines",
    )

    def __init__(self, classify: Callable[[bytes], int], max_entries: int = 4_096) -> None:
        self.kinds: dict[bytes, int] = {}
        self.lines: dict[bytes, int] = {}
        self._sections: dict[bytes, tuple[RequestHead, int]] = {}
        self._responses: dict[bytes, ResponseHead | None] = {}
        self._bounds: HeadLimits | None = None
        self._classify = classify
        self._max_entries = max_entries

    def __getitem__(self, name: bytes) -> int:
        kind = self.kinds.get(name)
        return self._find(name) if kind is None else kind

    def _find(self, name: bytes) -> int:
        """Classify and cache a spelling that has not been seen before."""
        if not is_token(name):
            raise MessageRefused(400, "a header name is not a valid token")
        lower = name.lower()
        kind = _FRAMING.get(lower) or _CONTROL.get(lower)
        if kind is None:
            plain = normalize_header_name(name)
            kind = DROP if plain in _FRAMING else self._classify(plain)
            if kind != PASS and kind < ANY_SPELLING and plain != lower:
                kind = DROP
        if len(name) <= _MAX_CACHED_NAME_BYTES:
            if len(self.kinds) >= self._max_entries:
                self.kinds.clear()
            self.kinds[name] = kind
        return kind

    def classify_line(self, line: bytes) -> int:
        """Return the kind of a header line. Raises MessageRefused if the line is malformed.

        Results are cached, because even a new head consists mostly of previously seen lines.
        """
        kind = self.lines.get(line)
        if kind is not None:
            return kind
        _check_line(line)
        name, colon, _ = line.partition(b":")
        kind = self[name]
        if not colon:
            raise MessageRefused(400, "a header line has no colon")
        if len(line) <= _MAX_CACHED_LINE_BYTES:
            if len(self.lines) >= self._max_entries:
                self.lines.clear()
            self.lines[line] = kind
        return kind

    def cached_request(self, fields: bytes, max_headers: int) -> "RequestHead | None":
        """Return the cached result for these header lines, or None.

        Clients repeat their headers in each request. If the lines do not include Host, the result
        has an empty `authority`. `max_headers` includes Host.
        """
        cached = self._sections.get(fields)
        return cached[0] if cached is not None and cached[1] < max_headers else None

    def cache_request(self, fields: bytes, head: "RequestHead", *, with_host: bool) -> None:
        """Cache the result for these header lines if they are likely to be repeated.

        `with_host` says whether the lines include Host. If not, Host is the first line of `head`.
        """
        if len(fields) <= _MAX_SECTION_BYTES and not head.length and not head.expect:
            if len(self._sections) >= _MAX_SECTIONS:
                self._sections.clear()
            authority = head.authority if with_host else b""
            lines = head.lines[0 if with_host else 1 :]
            other_count = fields.count(b"\r\n") + int(bool(fields)) - int(with_host)
            self._sections[fields] = head.copy(b"", b"", authority, lines), other_count

    def cached_response(self, head: bytes, bounds: HeadLimits) -> "ResponseHead | None":
        """Return the cached result for this response head, or None.

        Hosts often repeat entire heads, because usually only the Date header changes, once per
        second.
        """
        if bounds is not self._bounds:
            # A head accepted under other limits may be too large under these.
            self._bounds = bounds
            self._responses.clear()
        return self._responses.get(head)

    def cache_response(self, head: bytes, response: "ResponseHead") -> None:
        """Cache the result for a response head the second time it is seen."""
        if len(head) > _MAX_SECTION_BYTES or response.captured:
            return
        cached = head in self._responses
        if not cached and len(self._responses) >= _MAX_SECTIONS:
            self._responses.clear()
        self._responses[head] = response.copy() if cached else None


class RequestHead:
    """A valid request head.

    Attributes:
        method, target: as received. An absolute-form target becomes origin-form or `*`.
        authority: the requested host. An absolute-form target overrides Host (RFC 9112 3.2.2).
        lines: the header lines to forward, including Host and Content-Length, without CRLF.
            They are unchanged, except that an absolute-form target replaces the Host value.
        marked: indexes in `lines` of the headers of kind MARK.
        captured: values of the captured headers by kind, joined by `, `.
        nominated: the headers listed in Connection. They are also removed from the trailers.
        length: length of the body, or CHUNKED.
        version: HTTP_10, HTTP_11 or HTTP_2.
        keep_alive: whether the client accepts another response on this connection.
        upgrade: the requested protocols in lowercase, if Connection lists Upgrade.
        expect: whether the client is waiting for 100 (Continue).
    """

    __slots__ = (
        "authority",
        "captured",
        "expect",
        "keep_alive",
        "length",
        "lines",
        "marked",
        "method",
        "nominated",
        "target",
        "upgrade",
        "version",
    )

    method: bytes
    target: bytes
    authority: bytes
    lines: list[bytes]
    marked: list[int]
    captured: dict[int, bytes]
    nominated: frozenset[bytes]
    length: int
    version: int
    keep_alive: bool
    upgrade: tuple[bytes, ...]
    expect: bool

    def copy(
        self, method: bytes, target: bytes, authority: bytes, lines: list[bytes]
    ) -> "RequestHead":
        """Return a copy of this head with the given values replaced."""
        head = RequestHead()
        head.method = method
        head.target = target
        head.authority = authority
        head.lines = lines
        head.marked = self.marked
        head.captured = self.captured
        head.length = self.length
        head.version = self.version
        head.nominated = self.nominated
        head.keep_alive = self.keep_alive
        head.upgrade = self.upgrade
        head.expect = self.expect
        return head


class ResponseHead:
    """A valid response head. See also `RequestHead`.

    Attributes:
        lines: as in a request head, with Content-Length, without Transfer-Encoding.
        status: 100 to 599.
        phrase: the reason phrase with a leading space.
        length: length of the body, CHUNKED or UNTIL_CLOSE.
        keep_alive: the connection can carry another request after the body.
    """

    __slots__ = (
        "captured",
        "keep_alive",
        "length",
        "lines",
        "marked",
        "nominated",
        "phrase",
        "status",
        "upgrade",
    )

    status: int
    phrase: bytes
    lines: list[bytes]
    marked: list[int]
    captured: dict[int, bytes]
    nominated: frozenset[bytes]
    length: int
    keep_alive: bool
    upgrade: tuple[bytes, ...]

    def copy(self) -> "ResponseHead":
        """Return a copy whose lines can be changed."""
        head = ResponseHead()
        head.status = self.status
        head.phrase = self.phrase
        head.length = self.length
        head.keep_alive = self.keep_alive
        head.nominated = self.nominated
        head.lines = self.lines[:]
        head.marked = self.marked
        head.captured = self.captured
        head.upgrade = self.upgrade
        return head


_NO_MARKS: Final[list[int]] = []
_NONE_CAPTURED: Final[dict[int, bytes]] = {}
_NONE_NOMINATED: Final[frozenset[bytes]] = frozenset()


def is_valid_prefix(data: bytes) -> bool:
    """Return whether `data` is a valid prefix of a sequence of CRLF-terminated lines."""
    if data[-1:] == b"\r":
        data = data[:-1]
    return data.translate(None, LINE_BYTES) == b"\r\n" * data.count(b"\r\n")


def only_extends_line(buffered: bytes, data: bytes) -> bool:
    """Return whether `data` only extends the last buffered line and needs no further check.

    This keeps the cost linear when a client sends one byte at a time.
    """
    return buffered[-1:] not in (b"", b"\r") and not data.translate(None, LINE_BYTES)


def check_partial(data: bytes, bounds: HeadLimits) -> None:
    """Reject an incomplete request head that can no longer become valid.

    A client that sends bare LFs or another protocol then gets an immediate response instead of a
    timeout.
    """
    if len(data) > bounds.head + 3:  # the terminator may be missing only its last byte
        first = data.find(b"\r\n")
        if first < 0 or first > bounds.target + MAX_METHOD + 16:
            raise MessageRefused(414, f"the target is longer than {bounds.target} bytes")
        raise MessageRefused(431, f"the head is longer than {bounds.head} bytes")
    if not is_valid_prefix(data):
        raise MessageRefused(400, "a line contains a control character or does not end with CRLF")
    if (
        data.count(b"\r\n") > bounds.fields + 2
    ):  # allow for a leading empty line and the request line
        raise MessageRefused(431, f"more than {bounds.fields} headers")
    line, end, _ = data.partition(b"\r\n")
    if end and line:
        method, target, _minor = request_line(line, bounds)
        split_target(method, target)


def parse_request(head: bytes, names: HeaderClassifier, bounds: HeadLimits) -> RequestHead:
    """Parse a request head.

    Args:
        head: the head without its empty line, at most `bounds.head` bytes.

    Raises:
        MessageRefused: 400, 414, 417, 431 or 505. The connection cannot be used any more.
    """
    first, _, fields = head.partition(b"\r\n")
    return parse_parts(first, fields, names, bounds)


def parse_parts(
    first: bytes, fields: bytes, names: HeaderClassifier, bounds: HeadLimits
) -> RequestHead:
    """Like `parse_request`, but with the request line and header lines passed separately."""
    header_section, host_line = None, None
    # Do not cache POST, PUT and PATCH headers, because Content-Length changes with each body.
    if first.endswith(b" HTTP/1.1") and first[0] != _P:
        header_section = fields
        if fields.startswith(b"Host: "):
            # Most clients send Host first. The remaining headers are then the same for every
            # hostname.
            host_line, _, header_section = fields.partition(b"\r\n")
            host_line = host_line[6:]
        method, _, target = first[: len(first) - 9].partition(b" ")
        repeated = parse_repeated(
            method, target, host=host_line, fields=header_section, names=names, bounds=bounds
        )
        if repeated is not None:
            return repeated
    _check_line(first)
    method, target, minor = request_line(first, bounds)
    lines = fields.split(b"\r\n") if fields else []
    _check_size(len(first) + 2 + len(fields), lines, bounds)
    request = RequestHead()
    request.method = method
    request.target, authority = (
        (target, None) if target[:1] == b"/" else split_target(method, target)
    )
    request.version = HTTP_10 + minor
    forwarded: list[bytes] = []
    marked = _NO_MARKS
    captured = _NONE_CAPTURED
    host = length = coding = connection = upgrade = expect = None
    host_index = 0
    for line in lines:
        kind = names.classify_line(line)
        if kind == PASS:
            forwarded.append(line)
            continue
        value = line.partition(b":")[2]
        if kind == HOST:
            if host is not None:
                raise MessageRefused(400, "more than one Host header")
            host = value.strip(_OWS)
            host_index = len(forwarded)
            forwarded.append(line)
        elif kind == CONNECTION:
            value = value.strip(_OWS).lower()
            connection = value if connection is None else connection + b"," + value
        elif kind >= CAPTURED:
            if captured is _NONE_CAPTURED:
                captured = {}
            value = value.strip(_OWS)
            captured[kind] = captured[kind] + b", " + value if kind in captured else value
            if kind >= CAPTURED_AND_FORWARDED:
                forwarded.append(line)
        elif kind == LENGTH:
            if length is not None:
                raise MessageRefused(400, "more than one Content-Length header")
            length = _content_length(value.strip(_OWS))
            forwarded.append(line)
        elif kind == CODING:
            if coding is not None:
                raise MessageRefused(400, "more than one Transfer-Encoding header")
            coding = _transfer_coding(value)
        elif kind == MARK:
            marked = [*marked, len(forwarded)]
            forwarded.append(line)
        elif kind == UPGRADE:
            value = value.strip(_OWS).lower()
            upgrade = value if upgrade is None else upgrade + b"," + value
        elif kind == EXPECT:
            value = value.strip(_OWS).lower()
            if expect is None or value != b"100-continue":
                expect = value
    if host is None:
        if minor or authority is None:
            raise MessageRefused(400, "missing Host header")
    elif _COMMA in host or _SPACE in host or _TAB in host or not host:
        raise MessageRefused(400, "the Host header must contain exactly one host")
    if authority is None:
        request.authority = host or b""
    else:
        # RFC 9112 3.2.2: the target's authority overrides the Host header, which must still be
        # valid.
        request.authority = authority
        if host is None:
            forwarded.insert(0, b"Host: " + authority)
            marked = [index + 1 for index in marked]
        elif _HOST_AND_PORT.match(host):
            forwarded[host_index] = b"Host: " + authority
        else:
            raise MessageRefused(400, "the Host header must contain exactly one host")
    if coding is not None:
        if length is not None:
            raise MessageRefused(400, "both Content-Length and Transfer-Encoding")
        if not minor:
            raise MessageRefused(400, "Transfer-Encoding in an HTTP/1.0 request")
        length = CHUNKED
    request.length = length or 0
    request.keep_alive = bool(minor)
    request.upgrade = ()
    nominated = _NONE_NOMINATED
    if connection is not None and connection != b"keep-alive":
        options, nominated, forwarded, marked = _connection_options(connection, forwarded, marked)
        if b"close" in options:
            request.keep_alive = False
        elif b"keep-alive" in options:
            request.keep_alive = True
        if upgrade is not None and minor and b"upgrade" in options:
            request.upgrade = tuple(split_header_list(upgrade, _MAX_PROTOCOLS))
    elif connection is not None:
        request.keep_alive = True
    # RFC 9110 10.1.1: Expect is ignored in HTTP/1.0 requests. An unknown expectation is checked
    # last, so that a malformed request gets a 400 instead.
    request.expect = bool(minor) and expect is not None
    if request.expect and expect != b"100-continue":
        raise MessageRefused(417, "the only supported Expect value is 100-continue")
    request.nominated = nominated
    request.lines = forwarded
    request.marked = marked
    request.captured = captured
    if header_section is not None and authority is None:
        names.cache_request(header_section, request, with_host=host_line is None)
    return request


def parse_repeated(
    method: bytes,
    target: bytes,
    host: bytes | None,
    fields: bytes,
    names: HeaderClassifier,
    bounds: HeadLimits,
) -> RequestHead | None:
    """Return the head of an HTTP/1.1 request whose headers have been parsed before.

    Return None if the head needs `parse_request`, for example because it is malformed.

    Args:
        host: the value of Host if it precedes `fields`, or None if `fields` includes it.
        fields: the header lines, separated by CRLF.
    """
    cached = names.cached_request(fields, bounds.fields)
    if (
        cached is None
        or (method != b"GET" and method not in METHODS)
        or len(target) > bounds.target
        or len(method) + len(target) + len(host or b"") + len(fields) + _HEAD_OVERHEAD_BYTES
        > bounds.field_line
        or not target.startswith(b"/")
        or target.translate(_PLAIN_TARGET) != target
    ):
        return None
    if host is None:
        host = cached.authority
        return cached.copy(method, target, host, cached.lines[:]) if host else None
    if cached.authority or not host or host.translate(_PLAIN_HOST) != host:
        return None
    return cached.copy(method, target, host, [b"Host: " + host, *cached.lines])


def parse_response(
    head: bytes, names: HeaderClassifier, bounds: HeadLimits, request_method: bytes
) -> ResponseHead:
    """Parse a response head. The request's method decides whether there is a body (RFC 9112 6.3).

    Raises:
        MessageRefused: the response is invalid, so the client gets a 502.
    """
    # Responses to HEAD are framed differently.
    cacheable = request_method != b"HEAD"
    cached = names.cached_response(head, bounds) if cacheable else None
    if cached is not None:
        return cached.copy()
    try:
        response = _parse_response(head, names, bounds, request_method)
        if cacheable:
            names.cache_response(head, response)
        return response
    except MessageRefused as error:
        if len(head) > bounds.head or head.count(b"\r\n") > bounds.fields:
            raise  # too large to try to repair
        repaired = repair_headers(head)
        if repaired is not None:
            return _parse_response(repaired, names, bounds, request_method)
        detail = describe_bad_header(head)
        raise MessageRefused(error.status, detail or error.reason) from None


def _parse_response(
    head: bytes, names: HeaderClassifier, bounds: HeadLimits, request_method: bytes
) -> ResponseHead:
    lines = head.split(b"\r\n")
    _check_line(lines[0])
    status, phrase, keep_alive = status_line(lines[0])
    del lines[0]
    _check_size(len(head), lines, bounds)
    response = ResponseHead()
    is_http_11 = keep_alive
    forwarded: list[bytes] = []
    marked = _NO_MARKS
    captured = _NONE_CAPTURED
    length = coding = connection = upgrade = None
    length_index = 0
    for line in lines:
        kind = names.classify_line(line)
        if kind == PASS:
            forwarded.append(line)
            continue
        value = line.partition(b":")[2]
        if kind == LENGTH:
            if length is not None:
                raise MessageRefused(502, "more than one Content-Length header")
            length = _content_length(value.strip(_OWS))
            length_index = len(forwarded)
            forwarded.append(line)
        elif kind == DROP:
            pass
        elif kind == MARK:
            marked = [*marked, len(forwarded)]
            forwarded.append(line)
        elif kind == CONNECTION:
            value = value.strip(_OWS).lower()
            connection = value if connection is None else connection + b"," + value
        elif kind >= CAPTURED:
            if captured is _NONE_CAPTURED:
                captured = {}
            value = value.strip(_OWS)
            captured[kind] = captured[kind] + b", " + value if kind in captured else value
        elif kind == CODING:
            if coding is not None:
                raise MessageRefused(502, "more than one Transfer-Encoding header")
            coding = _transfer_coding(value)
        elif kind == UPGRADE:
            value = value.strip(_OWS).lower()
            upgrade = value if upgrade is None else upgrade + b"," + value
        else:  # Host and Expect mean nothing in a response
            forwarded.append(line)
    if coding is not None:
        if length is not None:
            raise MessageRefused(502, "both Content-Length and Transfer-Encoding")
        if not is_http_11:
            raise MessageRefused(502, "Transfer-Encoding in an HTTP/1.0 response")
    if length is not None and (status < 200 or status == 204):
        # RFC 9110 8.6: these responses never have a Content-Length.
        del forwarded[length_index]
        marked = [index - (index > length_index) for index in marked]
    response.upgrade = ()
    nominated = _NONE_NOMINATED
    if connection == b"keep-alive":
        keep_alive = True
    elif connection is not None:
        options, nominated, forwarded, marked = _connection_options(connection, forwarded, marked)
        if b"close" in options:
            keep_alive = False
        elif b"keep-alive" in options:
            keep_alive = True
        if upgrade is not None and b"upgrade" in options and is_http_11:
            response.upgrade = tuple(split_header_list(upgrade, _MAX_PROTOCOLS))
    if status < 200 or status == 204:
        response.length = 0
        if length or coding is not None:
            # No body follows (RFC 9112 6.3), but the sender may think otherwise, and llhttp would
            # read a body after some 1xx responses.
            if status < 200:
                raise MessageRefused(502, "a 1xx response declares a body")
            keep_alive = False
    elif request_method == b"HEAD" or status == 304:
        # Content-Length describes the response to a GET (RFC 9110 8.6); no body follows.
        response.length = 0
    elif coding is not None:
        response.length = CHUNKED
    elif length is not None:
        response.length = length
    else:
        response.length = UNTIL_CLOSE
        keep_alive = False
    response.status = status
    response.phrase = phrase
    response.keep_alive = keep_alive
    response.nominated = nominated
    response.lines = forwarded
    response.marked = marked
    response.captured = captured
    return response


def is_valid_line(line: bytes) -> bool:
    """Return whether a line contains only bytes that are allowed in a message head."""
    return line.translate(_LINE) == line


def _check_line(line: bytes) -> None:
    if not is_valid_line(line):
        raise MessageRefused(400, "a line contains a control character or does not end with CRLF")


def _check_size(size: int, lines: list[bytes], bounds: HeadLimits) -> None:
    if len(lines) > bounds.fields:
        raise MessageRefused(431, f"more than {bounds.fields} headers")
    if size > bounds.field_line:
        if size > bounds.head:
            raise MessageRefused(431, f"the head is longer than {bounds.head} bytes")
        if max(map(len, lines), default=0) > bounds.field_line:
            raise MessageRefused(431, f"a header line is longer than {bounds.field_line} bytes")


def _content_length(value: bytes) -> int:
    # bytes.isdigit accepts only ASCII digits, and 18 digits always fit in a signed 64-bit integer.
    if not value.isdigit() or len(value) > 18:
        raise MessageRefused(400, "Content-Length is not a number of at most 18 digits")
    return int(value)


def _transfer_coding(value: bytes) -> bytes:
    # RFC 9112 5 also allows tabs here, but llhttp treats a tab as part of the coding name.
    value = value.strip(b" ")
    if value.lower() != b"chunked":
        raise MessageRefused(400, "the only supported Transfer-Encoding is chunked")
    return value


def _connection_options(
    value: bytes, lines: list[bytes], marked: list[int]
) -> tuple[frozenset[bytes], frozenset[bytes], list[bytes], list[int]]:
    """Process the Connection header (RFC 9110 7.6.1).

    Return its options, the headers it names, the remaining lines and their marked indexes. Too many
    options are rejected, because an ignored option could name a header.
    """
    if value.count(b",") >= _MAX_OPTIONS:
        raise MessageRefused(431, f"Connection has more than {_MAX_OPTIONS} options")
    options = frozenset(normalize_header_name(part.strip(_OWS)) for part in value.split(b","))
    nominated = options - _NEVER_NOMINATED - {b"close", b"keep-alive", b"upgrade", b"te", b""}
    if not nominated:
        return options, nominated, lines, marked
    forwarded: list[bytes] = []
    still_marked: list[int] = []
    marks = frozenset(marked)
    for index, line in enumerate(lines):
        if normalize_header_name(line[: line.index(b":")]) in nominated:
            continue
        if index in marks:
            still_marked.append(len(forwarded))
        forwarded.append(line)
    return options, nominated, forwarded, still_marked
