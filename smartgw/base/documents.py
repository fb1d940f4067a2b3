"""Bounds the memory that decoding and validating an untrusted document can take.

Decoded values can be hundreds of times as large as their text, so the size of a document is no
bound. Each estimate takes linear time, and comes before the work that it limits.
"""

import re
import tomllib
from collections.abc import Iterator
from typing import Any, Final

MAX_KEY_PARTS: Final = 32

# Every alternative also matches if it is not terminated, so that no text is scanned twice.
_STRING_OR_COMMENT: Final = re.compile(
    rb"""
      \#[^\n]*+
    | "{3}(?>[^"\\]++|\\.|"(?!""))*+"{0,5}
    | '{3}(?>[^']++|'(?!''))*+'{0,5}
    | "(?>[^"\\\n]++|\\.)*+"?
    | '[^'\n]*+'?
    """,
    re.VERBOSE | re.DOTALL,
)
_LONG_KEY: Final = re.compile(rb"\.(?:[^.=,\n]*+\.){%d}" % (MAX_KEY_PARTS - 1))

_TEXT_COPIES: Final = 4
_VALUE_BYTES: Final = {b"{": 160, b"[": 100, b",": 60, b":": 60, b"=": 120}
"""The memory for the value that each character starts."""
_TOML_TABLE_BYTES: Final = 1_200
"""`tomllib` keeps a tree of flags, with a node for each table and for each key with a list."""
_ERROR_BYTES: Final = 600
_LOCATION_PART_BYTES: Final = 50


def decoding_memory(data: bytes, *, is_toml: bool) -> int:
    """Return an upper estimate of the bytes that decoding a JSON or TOML document takes."""
    syntax = _syntax(data)
    size = _TEXT_COPIES * len(data)
    size += sum(syntax.count(character) * cost for character, cost in _VALUE_BYTES.items())
    if is_toml:
        size += _TOML_TABLE_BYTES * sum(map(syntax.count, (b".", b"[", b"{")))
    return size


def load_toml(text: str) -> dict[str, Any]:
    """Parse TOML in time and memory that are proportional to its size. Raises ValueError."""
    # The cost of a key grows with the square of its parts.
    if _LONG_KEY.search(_syntax(text.encode(errors="replace"))):
        raise ValueError(f"a key has more than {MAX_KEY_PARTS} parts")
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise ValueError("the document is nested too deeply") from None


def validation_memory(value: object) -> int:
    """Return the bytes that the errors would take if every part of a JSON value were invalid.

    Each error has its own copy of the names on its path.
    """
    total = 0
    pending: list[Iterator[tuple[object, object]]] = [iter([("", value)])]
    path_sizes = [_ERROR_BYTES]
    while pending:
        for name, child in pending[-1]:
            size = path_sizes[-1] + _LOCATION_PART_BYTES + len(str(name).encode())
            total += size
            if isinstance(child, dict | list):
                pending.append(iter(child.items()) if isinstance(child, dict) else enumerate(child))
                path_sizes.append(size)
                break
        else:
            pending.pop()
            path_sizes.pop()
    return total


def _syntax(data: bytes) -> bytearray:
    """Return a document with a single quote character for each string and comment."""
    # `re.sub` would collect the pieces in a list, at 50 bytes or more each.
    syntax, position = bytearray(), 0
    for match in _STRING_OR_COMMENT.finditer(data):
        syntax += data[position : match.start()] + b'"'
        position = match.end()
    syntax += data[position:]
    return syntax
