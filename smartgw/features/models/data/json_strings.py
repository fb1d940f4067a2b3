"""Validates and measures JSON strings, which are nearly all of a long model call.

The gateway needs only the size of most strings. Compiled, a loop over their bytes finds it in less
time than any decoder, because it builds nothing.
"""

import re
from json.decoder import scanstring  # type: ignore[attr-defined]
from types import BuiltinFunctionType
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from mypy_extensions import i64  # a machine integer in compiled code

LONGEST_ESCAPE: Final = 12
"""The bytes of an escaped UTF-16 surrogate pair."""

_SPACE: Final = 0x20
_QUOTE: Final = 0x22
_BACKSLASH: Final = 0x5C
_LETTER_U: Final = 0x75
_NOT_HEX: Final = 0x10
_INVALID: Final = -1
_HIGH_SURROGATES: Final = 0xD800
_LOW_SURROGATES: Final = 0xDC00
_AFTER_SURROGATES: Final = 0xE000

# Tables indexed by a byte's value.
_IS_SHORT_ESCAPE: Final = bytes([octet in b'"\\/bfnrt' for octet in range(256)])
_HEX_VALUE: Final = bytes(
    [
        int(chr(octet), 16) if octet in b"0123456789abcdefABCDEF" else _NOT_HEX
        for octet in range(256)
    ]
)

_LITERALS: Final = rb"[ !#-\[\]-\xff]*+"
_ESCAPE: Final = (
    rb'\\(?:["\\/bfnrt]|u(?i:(?:[0-9a-ce-f][0-9a-f]|d[0-7])[0-9a-f]{2})'
    rb"|u(?i:d[89ab][0-9a-f]{2})\\u(?i:d[c-f][0-9a-f]{2}))"
)
_CONTENT: Final = re.compile(rb"%b(?>%b%b)*+" % (_LITERALS, _ESCAPE, _LITERALS))


def measure(data: bytes, start: int) -> tuple[int, int]:
    """Skip the valid content of a string (RFC 8259 7), in data that is valid UTF-8.

    Returns:
        Where the content ends, and its size in bytes once unescaped. It ends at the closing quote,
        at the end of the data, at a control character, or at an escape that is incomplete or
        invalid. An unpaired surrogate is invalid.
    """
    # Interpreted, the loop would take ten times as long as decoding the string.
    return measure_by_loop(data, start) if _IS_COMPILED else measure_by_decoding(data, start)


def unescape(content: bytes) -> bytes:
    """Return the text of content that `measure` has accepted."""
    if _BACKSLASH not in content:
        return content
    text: str = scanstring(content.decode() + '"', 0)[0]
    return text.encode()


def measure_by_decoding(data: bytes, start: int) -> tuple[int, int]:
    content = _CONTENT.match(data, start)
    assert content is not None
    return content.end(), len(unescape(content[0]))


def measure_by_loop(data: bytes, start: int) -> tuple[int, int]:
    offset: i64 = start
    end: i64 = len(data)
    saved: i64 = 0  # by how much the escapes are longer than their characters
    while True:
        while offset < end:
            octet: i64 = data[offset]
            # Flipping this bit moves the quote next to the control characters, which saves a test.
            if octet == _BACKSLASH or octet ^ (_QUOTE ^ _SPACE) <= _SPACE:
                break
            offset += 1
        if offset + 1 >= end or data[offset] != _BACKSLASH:
            break
        if _IS_SHORT_ESCAPE[data[offset + 1]]:
            offset += 2
            saved += 1
            continue
        unit = _code_unit(data, offset)
        if unit == _INVALID:
            break
        if unit < _HIGH_SURROGATES or unit >= _AFTER_SURROGATES:
            offset += 6
            saved += 6 - (1 if unit < 0x80 else 2 if unit < 0x800 else 3)
        elif unit < _LOW_SURROGATES <= _code_unit(data, offset + 6) < _AFTER_SURROGATES:
            offset += LONGEST_ESCAPE
            saved += LONGEST_ESCAPE - 4
        else:
            break
    return offset, offset - start - saved


def _code_unit(data: bytes, offset: i64) -> i64:
    """Return the UTF-16 code unit of the escape at `offset`, or _INVALID."""
    if offset + 6 > len(data) or data[offset] != _BACKSLASH or data[offset + 1] != _LETTER_U:
        return _INVALID
    unit: i64 = 0
    for position in range(offset + 2, offset + 6):
        digit: i64 = _HEX_VALUE[data[position]]
        if digit == _NOT_HEX:
            return _INVALID
        unit = unit << 4 | digit
    return unit


_IS_COMPILED: Final = isinstance(measure_by_loop, BuiltinFunctionType)
