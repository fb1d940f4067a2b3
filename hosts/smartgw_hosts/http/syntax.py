"""HTTP/1 syntax: tokens, limits, start lines and header repair (RFC 9110 5.5; RFC 9112 3-5).

Header repair runs only after the strict parser has rejected a response.
"""

import re
from typing import Final


def allowed_bytes_table(allowed: bytes) -> bytes:
    """Return a `translate` table that leaves input unchanged only if all its bytes are allowed.

    Checking this way is three times faster than deleting the allowed bytes.
    """
    return bytes(octet if octet in allowed else allowed[0] for octet in range(256))


# RFC 9110 5.5: a line may contain HTAB, SP, VCHAR and obs-text. CR and LF only separate lines.
LINE_BYTES: Final = bytes([9, *range(32, 127), *range(128, 256)])
_TOKEN: Final = allowed_bytes_table(
    b"!#$%&'*+-.^_`|~0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"
)

_LETTERS_AND_DIGITS = b"abcdefghijklmnopqrstuvwxyz0123456789"
_NORMALIZE_TABLE = bytes(
    byte if byte in _LETTERS_AND_DIGITS else 45 for byte in bytes(range(256)).lower()
)


def normalize_header_name(name: bytes) -> bytes:
    """Normalize a header name to lowercase, with every symbol replaced by `-`.

    Apps that receive headers as variables cannot distinguish such names: CGI and WSGI replace `-`
    with `_`, PHP also replaces `.`, and lighttpd replaces all symbols.
    """
    return name.translate(_NORMALIZE_TABLE)


class MessageRefused(Exception):
    """The message is malformed or too large.

    Attributes:
        status: the response status for a rejected request. An invalid response becomes a 502.
        reason: a human-readable error that includes no part of the message.
    """

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(reason)
        self.status = status
        self.reason = reason


class HeadLimits:
    """Limits on a message head: total size, header count, header line size and target size."""

    __slots__ = ("field_line", "fields", "head", "target")

    def __init__(
        self, head: int = 32_768, fields: int = 100, field_line: int = 16_384, target: int = 8_192
    ) -> None:
        self.head = head
        self.fields = fields
        self.field_line = min(field_line, head)
        self.target = target


def is_token(text: bytes) -> bool:
    """Return whether text is a token (RFC 9110 5.6.2)."""
    return bool(text) and text.translate(_TOKEN) == text


def split_header_list(value: bytes, limit: int, separator: bytes = b",") -> list[bytes]:
    """Return the first `limit` items of a list-valued header, stripped (RFC 9110 5.6.1).

    Longer lists are never legitimate, and parsing 16 KiB would take milliseconds.
    """
    return [member.strip(b" \t") for member in value.split(separator, limit)[:limit]]


_FRAMING: Final = (b"content-length", b"transfer-encoding", b"connection")
_MAX_DISPLAY_BYTES: Final = 40
_PLAIN: Final = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_. "


def repair_headers(head: bytes) -> bytes | None:
    """Unfold folded header lines and remove spaces before colons.

    Return None if there is nothing to repair, or if a malformed line affects message framing, which
    is never repaired.
    """
    status, *lines = head.split(b"\r\n")
    fields: list[bytes] = []
    repairs = 0
    for line in lines:
        if line[:1] in (b" ", b"\t") and fields and b":" in fields[-1]:
            fields[-1] += b" " + line.strip(b" \t")
            repairs += 1
        else:
            name, colon, value = line.partition(b":")
            plain = name.rstrip(b" \t")
            if colon and plain != name:
                line = plain + b":" + value
                repairs += 1
            fields.append(line)
        name = normalize_header_name(fields[-1].partition(b":")[0])
        if repairs and name in _FRAMING and fields[-1] not in lines:
            return None
    return b"\r\n".join([status, *fields]) if repairs else None


def describe_bad_header(head: bytes) -> str | None:
    """Describe the first malformed header line, or return None if all are valid."""
    for number, line in enumerate(head.split(b"\r\n")[1:], 1):
        name, colon, _ = line.partition(b":")
        if line.translate(None, LINE_BYTES):
            return f"header line {number} contains a control character"
        if not colon:
            return f"header line {number} has no colon"
        if not is_token(name):
            return f"the header name {_display_name(name)} is not a valid token"
    return None


def _display_name(name: bytes) -> str:
    """Sanitize a header name for logs and error pages."""
    text = bytes(byte if byte in _PLAIN else 63 for byte in name[:_MAX_DISPLAY_BYTES]).decode()
    return f"'{text}'" if len(name) <= _MAX_DISPLAY_BYTES else f"'{text}...'"


_VERSION = re.compile(rb"HTTP/[0-9]\.[0-9]\Z")
METHODS: Final = frozenset((b"GET", b"HEAD", b"POST", b"PUT", b"PATCH", b"DELETE", b"OPTIONS"))
MAX_METHOD: Final = 64
_MAX_CACHED_LINE_BYTES = 64
# Search by integer, because `bytes in bytes` makes CPython raise and discard an exception.
_TAB: Final = 0x09
_HASH: Final = 0x23


def request_line(line: bytes, bounds: HeadLimits) -> tuple[bytes, bytes, int]:
    """Return the method, the target as sent, and the minor version."""
    try:
        method, target, version = line.split(b" ")
    except ValueError:
        method = target = version = b"\t"
    if _TAB in line or version == b"\t":
        raise MessageRefused(
            400,
            "the request line must be a method, a target and a version separated by single spaces",
        )
    if version == b"HTTP/1.1":
        minor = 1
    elif version == b"HTTP/1.0":
        minor = 0
    elif _VERSION.match(version):
        raise MessageRefused(505, "the version is neither HTTP/1.1 nor HTTP/1.0")
    else:
        raise MessageRefused(400, "the request line does not end with an HTTP version")
    if method not in METHODS and (not is_token(method) or len(method) > MAX_METHOD):
        raise MessageRefused(400, "the method is not a token")
    if len(target) > bounds.target:
        raise MessageRefused(414, f"the target is longer than {bounds.target} bytes")
    if _HASH in target:
        raise MessageRefused(400, "the target contains a fragment")
    return method, target, minor


def split_target(method: bytes, target: bytes) -> tuple[bytes, bytes | None]:
    """Return the target for the app, and the authority if the target has one (RFC 9112 3.2)."""
    if target[:1] == b"/":
        return target, None
    if target == b"*" and method == b"OPTIONS":
        return target, None
    if method == b"CONNECT":
        return target, target
    scheme, separator, rest = target.partition(b"://")
    if not separator or scheme.lower() not in (b"http", b"https"):
        raise MessageRefused(400, "the target is neither a path nor an http or https URL")
    end = min(i for i in (rest.find(b"/"), rest.find(b"?"), len(rest)) if i >= 0)
    authority, path = rest[:end], rest[end:]
    if not authority:
        raise MessageRefused(400, "the target has no host")
    if not path:
        return b"*" if method == b"OPTIONS" else b"/", authority
    return path if path[:1] == b"/" else b"/" + path, authority


_STATUS_LINES: Final[dict[bytes, tuple[int, bytes, bool]]] = {}
_MAX_STATUS_LINES = 256


def status_line(line: bytes) -> tuple[int, bytes, bool]:
    """Return the status, the reason phrase with its leading space, and an HTTP/1.1 flag."""
    parsed = _STATUS_LINES.get(line)
    if parsed is not None:
        return parsed
    version, code = line[:9], line[9:12]
    if version not in (b"HTTP/1.1 ", b"HTTP/1.0 "):
        raise MessageRefused(502, "the status line does not begin with an HTTP version")
    if (
        not code.isdigit()
        or len(code) != 3
        or line[12:13] not in (b" ", b"")
        or not b"100" <= code <= b"599"
    ):
        raise MessageRefused(502, "the status code is not a number from 100 to 599")
    # RFC 9112 4: the space is sent even when no phrase follows.
    parsed = int(code), line[12:] or b" ", version == b"HTTP/1.1 "
    if len(line) <= _MAX_CACHED_LINE_BYTES:
        if len(_STATUS_LINES) >= _MAX_STATUS_LINES:
            _STATUS_LINES.clear()
        _STATUS_LINES[line] = parsed
    return parsed
