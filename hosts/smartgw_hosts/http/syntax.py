"""Tokens, limits and errors that all parsers of HTTP/1 heads share (RFC 9110 5.5, 5.6.2)."""

from typing import Final


def only(allowed: bytes) -> bytes:
    """Return a table for `translate` that changes a text unless it has these bytes only.

    That test takes a third of the time of removing them.
    """
    return bytes(octet if octet in allowed else allowed[0] for octet in range(256))


# RFC 9110 5.5: HTAB, SP, VCHAR and obs-text may stand in a line; CR and LF only between lines.
LINE_BYTES: Final = bytes([9, *range(32, 127), *range(128, 256)])
_TOKEN: Final = only(
    b"!#$%&'*+-.^_`|~0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"
)

_LETTERS_AND_DIGITS = b"abcdefghijklmnopqrstuvwxyz0123456789"
_AS_READ = bytes(byte if byte in _LETTERS_AND_DIGITS else 45 for byte in bytes(range(256)).lower())


def name_as_read(name: bytes) -> bytes:
    """Return a field name in lower case, with `-` for each symbol.

    Apps that get fields as variables cannot distinguish these names. CGI and WSGI write `_` for
    `-`, PHP for `.`, lighttpd for all symbols.
    """
    return name.translate(_AS_READ)


class MessageRefused(Exception):
    """A malformed or too large message.

    Attributes:
        status: status of the response to a request. An invalid response becomes a 502.
        reason: the error for people, without any part of the message.
    """

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(reason)
        self.status = status
        self.reason = reason


class Bounds:
    """The size limits of a head: total bytes, number of fields, bytes of a field line and of the
    target.
    """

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


def members(value: bytes, most: int, between: bytes = b",") -> list[bytes]:
    """Return the first `most` members of a list in a field value (RFC 9110 5.6.1), without white
    space.

    Longer lists are never legitimate, and parsing 16 KiB would take milliseconds.
    """
    return [member.strip(b" \t") for member in value.split(between, most)[:most]]
