"""A strict parser for HTTP/1 message heads, shared by the gateway and the sidecar (RFC 9112).

A message with ambiguous framing is rejected, never repaired. The caller's `HeaderClassifier`
decides which headers are forwarded.
"""

import re
from collections.abc import Callable, Iterable
from typing import Final

from smartgw_hosts.cache import KIB, Cache
from smartgw_hosts.http.syntax import LINE_BYTES as LINE_BYTES
from smartgw_hosts.http.syntax import (
    MAX_METHOD,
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
_OWS: Final = b" \t"
# Search by integer, because `bytes in bytes` makes CPython raise and discard an exception.
_TAB: Final = 0x09
_SPACE: Final = 0x20
_COMMA: Final = 0x2C
_COLON: Final = 0x3A
# Where the value starts in the lines of frequent headers.
_HOST_VALUE: Final = 5
_LENGTH_VALUE: Final = 15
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
_MAX_CACHED_LINE_BYTES: Final = 256


def _allows_any_spelling(kind: int) -> bool:
    """Return False for the kinds of header that an unusual spelling could smuggle to an app."""
    return kind == PASS or kind >= ANY_SPELLING


class _VolatileHeader:
    """One spelling of a volatile header, in a chain of those with the same first byte."""

    __slots__ = ("kind", "next", "prefix")

    def __init__(self, prefix: bytes, kind: int, following: _VolatileHeader | None) -> None:
        self.prefix = prefix
        self.kind = kind
        self.next = following


class HeaderClassifier:
    """Maps header names and lines to their kind.

    `classify` returns the kind of a name normalized by `normalize_header_name`. A header with an
    unusual spelling is dropped unless its kind is PASS or ANY_SPELLING, because it could confuse
    apps.

    `volatile` names the headers whose values rarely repeat. In that spelling or in lowercase, they
    are recognized by prefix and bypass the line cache, where they would only evict useful entries.
    The list affects speed, never the result.

    Attributes:
        kinds: a bounded cache of the kind of each spelling.
        lines: a bounded cache of the kind of each complete header line.
    """

    __slots__ = ("_classify", "_kind_cache", "_line_cache", "_prefixes", "kinds", "lines")

    def __init__(
        self,
        classify: Callable[[bytes], int],
        max_bytes: int = 512 * KIB,
        *,
        volatile: Iterable[bytes] = (),
    ) -> None:
        self._kind_cache: Cache[bytes, int] = Cache(max_bytes)
        self._line_cache: Cache[bytes, int] = Cache(max_bytes)
        self.kinds = self._kind_cache.entries
        self.lines = self._line_cache.entries
        self._classify = classify
        self._prefixes: list[_VolatileHeader | None] = [None] * 256
        for name in volatile:
            for spelling in {name, name.lower()}:
                self._prefixes[spelling[0]] = _VolatileHeader(
                    spelling + b":", self._find(spelling), self._prefixes[spelling[0]]
                )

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
            is_unusual_spelling = plain != lower  # such as X_Forwarded_For
            if is_unusual_spelling and not _allows_any_spelling(kind):
                kind = DROP
        if len(name) <= _MAX_CACHED_NAME_BYTES:
            self._kind_cache.put(name, kind, len(name))
        return kind

    def classify_line(self, line: bytes) -> int:
        """Return the kind of a header line. Raises MessageRefused if the line is malformed.

        Results are cached, because even a new head consists mostly of previously seen lines.
        """
        volatile = self._prefixes[line[0]] if line else None
        while volatile is not None:
            if line.startswith(volatile.prefix):
                _check_line(line)
                return volatile.kind
            volatile = volatile.next
        cacheable = len(line) <= _MAX_CACHED_LINE_BYTES
        if cacheable:
            cached = self.lines.get(line)
            if cached is not None:
                return cached
        _check_line(line)
        name, colon, _ = line.partition(b":")
        kind = self[name]
        if not colon:
            raise MessageRefused(400, "a header line has no colon")
        if cacheable:
            self._line_cache.put(line, kind, len(line))
        return kind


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
    ) -> RequestHead:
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
        repaired: the head became valid only through `repair_headers`.
    """

    __slots__ = (
        "captured",
        "keep_alive",
        "length",
        "lines",
        "marked",
        "nominated",
        "phrase",
        "repaired",
        "status",
        "upgrade",
    )

    status: int
    phrase: bytes
    repaired: bool
    lines: list[bytes]
    marked: list[int]
    captured: dict[int, bytes]
    nominated: frozenset[bytes]
    length: int
    keep_alive: bool
    upgrade: tuple[bytes, ...]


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
    lines = head.split(b"\r\n")
    first = lines.pop(0)
    return parse_request_lines(first, lines, len(head), names, bounds)


def parse_request_lines(
    first: bytes, lines: list[bytes], size: int, names: HeaderClassifier, bounds: HeadLimits
) -> RequestHead:
    """Like `parse_request`, for a head that is already split into lines.

    Args:
        first: the request line.
        lines: the header lines. A line that contains CR or LF is rejected.
        size: the length of all lines, including `first`, when joined by CRLF.
    """
    request = RequestHead()
    authority: bytes | None = None
    target = _plain_get_target(first, bounds)
    if target:
        method = b"GET"
        minor = 1
    else:
        _check_line(first)
        method, target, minor = request_line(first, bounds)
    # The CRLF after the request line counts even if no header follows.
    _check_size(size if lines else size + 2, lines, bounds)
    if not target.startswith(b"/"):
        target, authority = split_target(method, target)
    request.method = method
    request.target = target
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
        elif kind == HOST:
            if host is not None:
                raise MessageRefused(400, "more than one Host header")
            host = _value_at(line, _HOST_VALUE)
            host_index = len(forwarded)
            forwarded.append(line)
        elif kind == CONNECTION:
            value = b"keep-alive" if line == b"Connection: keep-alive" else _value(line).lower()
            connection = value if connection is None else connection + b"," + value
        elif kind >= CAPTURED:
            if captured is _NONE_CAPTURED:
                captured = {}
            value = _value(line)
            captured[kind] = captured[kind] + b", " + value if kind in captured else value
            if kind >= CAPTURED_AND_FORWARDED:
                forwarded.append(line)
        elif kind == LENGTH:
            if length is not None:
                raise MessageRefused(400, "more than one Content-Length header")
            length = _content_length(_value_at(line, _LENGTH_VALUE))
            forwarded.append(line)
        elif kind == CODING:
            if coding is not None:
                raise MessageRefused(400, "more than one Transfer-Encoding header")
            coding = _transfer_coding(line.partition(b":")[2])
        elif kind == MARK:
            marked = [*marked, len(forwarded)]
            forwarded.append(line)
        elif kind == UPGRADE:
            value = _value(line).lower()
            upgrade = value if upgrade is None else upgrade + b"," + value
        elif kind == EXPECT:
            value = _value(line).lower()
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
    return request


def _plain_get_target(first: bytes, bounds: HeadLimits) -> bytes:
    """Return the target of a valid `GET /path HTTP/1.1`, or empty bytes for any other line."""
    if first.startswith(b"GET /") and first.endswith(b" HTTP/1.1"):
        target = first[4:-9]
        if len(target) <= bounds.target and target.translate(_PLAIN_TARGET) == target:
            return target
    return b""


def parse_response(
    head: bytes, names: HeaderClassifier, bounds: HeadLimits, request_method: bytes
) -> ResponseHead:
    """Parse a response head. The request's method decides whether there is a body (RFC 9112 6.3).

    Raises:
        MessageRefused: the response is invalid, so the client gets a 502.
    """
    try:
        return _parse_response(head, names, bounds, request_method)
    except MessageRefused as error:
        if len(head) > bounds.head or head.count(b"\r\n") > bounds.fields:
            raise  # too large to try to repair
        repaired = repair_headers(head)
        if repaired is not None:
            response = _parse_response(repaired, names, bounds, request_method)
            response.repaired = True
            return response
        detail = describe_bad_header(head)
        raise MessageRefused(error.status, detail or error.reason) from None


def _parse_response(
    head: bytes, names: HeaderClassifier, bounds: HeadLimits, request_method: bytes
) -> ResponseHead:
    lines = head.split(b"\r\n")
    first = lines.pop(0)
    return parse_response_lines(first, lines, len(head), names, bounds, request_method)


def parse_response_lines(
    first: bytes,
    lines: list[bytes],
    size: int,
    names: HeaderClassifier,
    bounds: HeadLimits,
    request_method: bytes,
) -> ResponseHead:
    """Like `parse_response`, but never repairs a header. See `parse_request_lines`."""
    if first == b"HTTP/1.1 200 OK":
        status = 200
        phrase = b" OK"
        keep_alive = True
    else:
        _check_line(first)
        status, phrase, keep_alive = status_line(first)
    _check_size(size, lines, bounds)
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
        elif kind == LENGTH:
            if length is not None:
                raise MessageRefused(502, "more than one Content-Length header")
            length = _content_length(_value_at(line, _LENGTH_VALUE))
            length_index = len(forwarded)
            forwarded.append(line)
        elif kind == DROP:
            pass
        elif kind == MARK:
            marked = [*marked, len(forwarded)]
            forwarded.append(line)
        elif kind == CONNECTION:
            value = b"keep-alive" if line == b"Connection: keep-alive" else _value(line).lower()
            connection = value if connection is None else connection + b"," + value
        elif kind >= CAPTURED:
            if captured is _NONE_CAPTURED:
                captured = {}
            value = _value(line)
            captured[kind] = captured[kind] + b", " + value if kind in captured else value
        elif kind == CODING:
            if coding is not None:
                raise MessageRefused(502, "more than one Transfer-Encoding header")
            coding = _transfer_coding(line.partition(b":")[2])
        elif kind == UPGRADE:
            value = _value(line).lower()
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
    response.repaired = False
    response.keep_alive = keep_alive
    response.nominated = nominated
    response.lines = forwarded
    response.marked = marked
    response.captured = captured
    return response


def _value(line: bytes) -> bytes:
    """Return the value of a valid header line, without surrounding whitespace."""
    return _value_at(line, line.index(_COLON) + 1)


def _value_at(line: bytes, start: int) -> bytes:
    """Like `_value`, where `start` is the index after the colon."""
    # mypyc inlines indexing and slicing, but not `strip`.
    if (
        len(line) > start + 1
        and line[start] == _SPACE
        and line[start + 1] > _SPACE
        and line[-1] > _SPACE
    ):
        return line[start + 1 :]
    return line[start:].strip(_OWS)


def check_lines(size: int, lines: list[bytes], bounds: HeadLimits) -> None:
    """Check the sizes and bytes of header lines, but not their names. Raises MessageRefused."""
    _check_size(size, lines, bounds)
    _check_line(b"".join(lines))


def _check_line(line: bytes) -> None:
    if line.translate(_LINE) != line:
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
    options = frozenset(part.strip(_OWS) for part in value.split(b","))
    # A header is removed in every spelling, but "keep_alive" is not the keep-alive option.
    names = frozenset(normalize_header_name(option) for option in options)
    nominated = names - _NEVER_NOMINATED - {b"close", b"keep-alive", b"upgrade", b"te", b""}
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
