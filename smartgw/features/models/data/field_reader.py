"""Extracts selected fields from a streamed JSON object in bounded memory."""

import json
import re
from typing import Final

MAX_FIELD_BYTES: Final = 16_384
"""Maximum size in bytes of a field name or a captured value."""
TOO_LONG: Final = b""
"""Placeholder for a value that is present but too large to capture."""

type Path = tuple[bytes, ...]
"""The field names that lead to a value, outermost first."""

WHITESPACE: Final = re.compile(rb"[ \t\n\r]++")
_STRING: Final = re.compile(rb'[^"\\]*+(?>\\.[^"\\]*+)*+', re.DOTALL)
_FLAT: Final = re.compile(rb'[^"\[\]{}]*+')
_SCALAR: Final = re.compile(rb"[^,\]} \t\n\r]*+")
QUOTE: Final = 0x22
COMMA: Final = 0x2C
COLON: Final = 0x3A
OPEN_LIST: Final = 0x5B
BACKSLASH: Final = 0x5C
CLOSE_LIST: Final = 0x5D
OPEN_OBJECT: Final = 0x7B
CLOSE_OBJECT: Final = 0x7D

# Parser states.
_START: Final = 0
_NAME: Final = 1
_AFTER_NAME: Final = 2
_VALUE: Final = 3
_AFTER_VALUE: Final = 4
_DONE: Final = 5
_INVALID: Final = 6


class JsonFieldReader:
    """Parses one JSON object. Fields that were not requested are skipped without validation.

    Attributes:
        found: the raw values by path, or TOO_LONG. If a field is repeated, the last value wins.
    """

    __slots__ = (
        "_captured",
        "_depth",
        "_escaped",
        "_expects",
        "_in_string",
        "_parent_paths",
        "_path",
        "_scalar",
        "_size",
        "_wanted",
        "found",
    )

    def __init__(self, wanted: frozenset[Path]) -> None:
        """`wanted` holds the paths of the fields to capture, which may be nested."""
        self.found: dict[Path, bytes] = {}
        self._wanted = wanted
        self._parent_paths = frozenset(
            [path[:size] for path in wanted for size in range(1, len(path))]
        )
        self._expects = _START
        self._path: list[bytes] = []
        # Nesting depth within the current name or value.
        self._depth = 0
        self._in_string = self._escaped = self._scalar = False
        self._captured: list[bytes] | None = None
        self._size = 0

    @property
    def is_complete(self) -> bool:
        """Whether the object is complete and has no trailing data."""
        return self._expects == _DONE

    def feed(self, data: bytes) -> None:
        """Parse the next chunk."""
        offset, size = 0, len(data)
        while offset < size and self._expects != _INVALID:
            if self._in_string or self._scalar or self._depth:
                end = self._skip(data, offset)
                self._capture(data[offset:end])
                offset = end
                if not (self._in_string or self._scalar or self._depth):
                    self._end_token()
                continue
            octet = data[offset]
            if octet <= 0x20:
                whitespace = WHITESPACE.match(data, offset)
                if whitespace is None:
                    self._expects = _INVALID
                else:
                    offset = whitespace.end()
            elif self._expects == _VALUE:
                offset += self._begin_value(octet)
            else:
                self._consume(octet)
                offset += 1

    def _consume(self, octet: int) -> None:
        """Consume a structural byte between names and values."""
        expects = self._expects
        if expects == _START and octet == OPEN_OBJECT:
            self._path.append(b"")
            self._expects = _NAME
        elif expects == _NAME and octet == QUOTE:
            self._in_string = True
            self._captured = []
            self._size = 0
        elif expects == _AFTER_NAME and octet == COLON:
            self._expects = _VALUE
        elif expects == _AFTER_VALUE and octet == COMMA:
            self._expects = _NAME
        elif (expects in (_NAME, _AFTER_VALUE)) and octet == CLOSE_OBJECT:
            self._path.pop()
            self._expects = _AFTER_VALUE if self._path else _DONE
        else:
            self._expects = _INVALID

    def _begin_value(self, octet: int) -> int:
        """Begin a value, and return the number of bytes consumed."""
        path = tuple(self._path)
        if octet == OPEN_OBJECT and path in self._parent_paths:
            self._path.append(b"")
            self._expects = _NAME
            return 1
        self._captured = [] if path in self._wanted else None
        self._size = 0
        self._in_string = octet == QUOTE
        if octet in (OPEN_OBJECT, OPEN_LIST):
            self._depth = 1
        elif not self._in_string:
            self._scalar = True
            return 0
        self._capture(bytes([octet]))
        return 1

    def _skip(self, data: bytes, offset: int) -> int:
        """Return the offset at which the current name or value ends, or the end of the data."""
        size = len(data)
        if self._scalar:
            scalar = _SCALAR.match(data, offset)
            assert scalar is not None
            self._scalar = scalar.end() == size
            return scalar.end()
        while offset < size:
            if self._escaped:
                self._escaped = False
                offset += 1
            elif self._in_string:
                string = _STRING.match(data, offset)
                assert string is not None
                offset = string.end()
                if offset < size:
                    # If this is a backslash, its escape sequence continues in the next chunk.
                    self._escaped = data[offset] == BACKSLASH
                    self._in_string = self._escaped
                    offset += 1
                    if not (self._in_string or self._depth):
                        break
            else:
                flat = _FLAT.match(data, offset)
                assert flat is not None
                offset = flat.end()
                if offset < size:
                    octet = data[offset]
                    offset += 1
                    if octet == QUOTE:
                        self._in_string = True
                    elif octet in (OPEN_OBJECT, OPEN_LIST):
                        self._depth += 1
                    else:
                        self._depth -= 1
                        if not self._depth:
                            break
        return offset

    def _capture(self, part: bytes) -> None:
        captured = self._captured
        if captured is not None:
            self._size += len(part)
            if self._size > MAX_FIELD_BYTES:
                captured.clear()  # the text becomes TOO_LONG
            else:
                captured.append(part)

    def _end_token(self) -> None:
        """Handle the end of a name or a value."""
        text = b"" if self._captured is None else b"".join(self._captured)
        if self._expects == _NAME:
            self._path[len(self._path) - 1] = _decode_name(text)
            self._expects = _AFTER_NAME
            return
        if self._captured is not None:
            self.found[tuple(self._path)] = text
        self._expects = _AFTER_VALUE


def _decode_name(text: bytes) -> bytes:
    """Decode a field name, removing its closing quote and any escapes."""
    if b"\\" not in text:
        return text.removesuffix(b'"')
    try:
        name: str = json.loads(b'"' + text)
        return name.encode()
    except ValueError:
        return text
