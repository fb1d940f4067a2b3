"""Splits paths into segments and enumerates lenient interpretations."""

import re
from dataclasses import dataclass
from string import hexdigits
from typing import Final

from smartgw.routing.rules.regex import Regex

Segments = tuple[bytes, ...]
"""The decoded segments of a path. The path `/` has one empty segment."""

VARIABLE: Final = b"\0"
"""The placeholder for a variable in a pattern segment."""
MAX_WORK: Final = 15_000
"""Work units (see index.py) for all interpretations of a path. A few hundred is typical."""
# Integers, because `bytes in bytes` is slow: Python first raises and catches an error.
_PERCENT: Final = 37
_DOT: Final = 46
_SLASH: Final = 47
_SEMICOLON: Final = 59
_BACKSLASH: Final = 92
_AMBIGUOUS_BYTES: Final = bytes(
    [byte in b"%\\;" or bytes([byte]).isupper() or byte > 127 for byte in range(256)]
)
_ESCAPES: Final = {(a + b).encode(): bytes.fromhex(a + b) for a in hexdigits for b in hexdigits}
_END: Final = re.compile(rb"[\0-\x1f\x7f?#]")
"""Characters that end a decoded path on some hosts and never occur in legitimate paths."""
_SPACES: Final = b"\x85\xa0"
"""Bytes that count as whitespace on hosts that decode the request line as Latin-1."""
_PARAMETERS: Final = re.compile(rb";[^/]*")


@dataclass(frozen=True)
class PathPattern:
    """A path pattern.

    Patterns with the same segments match the same paths, regardless of variable names.

    Attributes:
        segments: decoded, with at most one `VARIABLE` in each.
        names: the variable names in order.
        exact: whether the pattern matches the entire path instead of a prefix.
        regex: an expression for the `regex_input` of a path, instead of `segments`.
    """

    segments: Segments = ()
    names: tuple[str, ...] = ()
    exact: bool = False
    regex: Regex | None = None


def decoded(text: bytes) -> bytes:
    """Decode percent escapes once, like urllib but several times faster."""
    if _PERCENT not in text:
        return text
    parts = text.split(b"%")
    for number in range(1, len(parts)):
        part = parts[number]
        byte = _ESCAPES.get(part[:2])
        parts[number] = b"%" + part if byte is None else byte + part[2:]
    return b"".join(parts)


def is_plain(path: bytes) -> bool:
    """Return whether a raw path is unambiguous, lowercase and free of dot segments."""
    before = 0
    for index in range(len(path)):
        byte = path[index]
        if _AMBIGUOUS_BYTES[byte] or (before == _SLASH and byte in (_SLASH, _DOT)):
            return False
        before = byte
    return before != _SLASH or len(path) == 1


def parsing_cost(path: bytes) -> int:
    """Return the work units needed to split and decode a raw path."""
    return 2 * path.count(_SLASH) + 4 * path.count(_PERCENT)


def segments_of(path: bytes) -> Segments:
    """Split a path and decode each segment once. `*` counts as `/`."""
    parts = path[1:].split(b"/")
    if _PERCENT in path:
        return tuple([decoded(part) for part in parts])
    return tuple(parts)


def regex_input(path: Segments) -> bytes:
    """Join decoded segments. `%2F` and `%25` stay encoded, so that only separators are slashes."""
    return b"/" + b"/".join([part.replace(b"%", b"%25").replace(b"/", b"%2F") for part in path])


def path_after(path: bytes, count: int) -> bytes:
    """Return the raw path after `count` segments. The result is empty or starts with a slash."""
    index = 0
    for _ in range(count):
        index = path.find(b"/", index + 1)
        if index < 0:
            return b""
    return path[index:]


def has_dots(segments: Segments) -> bool:
    """Return whether a path has a dot segment."""
    return b"." in segments or b".." in segments


def folded(segments: Segments) -> Segments:
    """Case-fold segments the way that case-insensitive hosts do."""
    return tuple([_fold(segment) for segment in segments])


def _fold(segment: bytes) -> bytes:
    if segment.isascii():
        return segment.lower()
    # Some hosts compare in uppercase, where the Turkish dotless i becomes a plain I.
    text = segment.decode(errors="surrogateescape").upper().casefold()
    return text.encode(errors="surrogateescape")


def may_have_dots(path: bytes) -> bool:
    """Return whether a lenient host could find a dot segment in a raw path."""
    if b"/." not in path and _PERCENT not in path and _BACKSLASH not in path:
        return False
    variants, _ = interpretations(path, slashed=False)
    return variants is None or any([has_dots(variant) for variant in variants])


def interpretations(raw: bytes, *, slashed: bool) -> tuple[list[Segments] | None, int]:
    """Return all interpretations of a raw path and the work units spent.

    The exact interpretation comes first, and case folding is not included. A host may apply the
    normalization steps repeatedly and in any order. The list is None if there are too many
    interpretations, which indicates an attack.

    Args:
        slashed: also try adding a trailing slash, because some pattern ends with one.
    """
    spellings = _before_decoding(raw)
    work = len(spellings) * parsing_cost(raw)
    if work > MAX_WORK:
        return None, 0
    found = {segments_of(spelling): None for spelling in spellings}
    pending = list(found)
    while pending:
        path = pending.pop()
        joined = b" ".join(path)
        work += (
            50
            + 10 * len(path)
            + len(joined) // 4
            + parsing_cost(joined)
            + 2 * joined.count(_BACKSLASH)
        )
        if work > MAX_WORK:
            return None, work
        for following in _next_variants(path, joined, slashed):
            if following not in found:
                found[following] = None
                pending.append(following)
    return list(found), work


def _before_decoding(raw: bytes) -> list[bytes]:
    """Return a path and the variants that hosts derive before decoding `%5C` and `%3B`."""
    found = [raw]
    if raw[-1:] in _SPACES:
        found.append(raw.rstrip(_SPACES))
    if _BACKSLASH in raw and _PERCENT in raw:
        found += [path.replace(b"\\", b"/") for path in found]
    if _SEMICOLON in raw and _PERCENT in raw:
        found += [_PARAMETERS.sub(b"", path) for path in found]
    return found


def _next_variants(path: Segments, joined: bytes, slashed: bool) -> list[Segments]:
    """Return the result of each normalization step that a lenient host could apply next."""
    found: list[Segments] = []
    if _PERCENT in joined:
        found.append(tuple([decoded(segment) for segment in path]))
    for slash in (b"/", b"\\"):
        if slash[0] in joined:
            found.append(tuple([part for segment in path for part in segment.split(slash)]))
    if _SEMICOLON in joined:
        found.append(tuple([segment.partition(b";")[0] for segment in path]))
    if _END.search(joined):
        found.append(_truncated(path))
    if len(path) > 1 and not path[0]:
        # As a URL, `//x/a` is the path `/a` at the host x (RFC 3986 4.2).
        found.append(path[2:] or (b"",) if path[1] else path[1:])
    if b"" in path[:-1]:
        found.append((*[segment for segment in path[:-1] if segment], path[-1]))
    if slashed and path[-1]:
        found.append((*path, b""))
    if len(path) > 1 and not path[-1]:
        found.append(path[:-1])
    return found


def _truncated(path: Segments) -> Segments:
    """Truncate a path at the first character that some hosts treat as a terminator."""
    ends = [_END.search(segment) for segment in path]
    index = next(index for index, end in enumerate(ends) if end is not None)
    return (*path[:index], _END.split(path[index], maxsplit=1)[0])
