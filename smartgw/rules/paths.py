"""Splits paths into segments, and lists how lax hosts may read a path (contract 15.4, 15.7)."""

import re
from dataclasses import dataclass
from typing import Final
from urllib.parse import unquote_to_bytes

Segments = tuple[bytes, ...]
"""The decoded segments of a path. Those of `/` are one empty segment."""

VARIABLE: Final = b"\0"
"""Stands in a segment of a pattern for its variable."""
MAX_WORK: Final = 65_536
"""Of all readings of a path, the bytes, and 32 for each segment. Usual are some hundred."""
_END: Final = re.compile(rb"[\0-\x1f\x7f?#]")
"""What ends a decoded path for some hosts, and no name of a page has."""
_SPACES: Final = b"\x85\xa0"
"""White space for hosts that read the request line as Latin-1."""
_PARAMETERS: Final = re.compile(rb";[^/]*")


@dataclass(frozen=True)
class PathPattern:
    """The pattern of a path.

    Patterns with the same segments fit the same paths, whatever the names of their variables.

    Attributes:
        segments: decoded, with at most one `VARIABLE` in each.
        names: the names of the variables in order.
        whole: the pattern is a whole path, not the start of one.
    """

    segments: Segments = ()
    names: tuple[str, ...] = ()
    whole: bool = False


def segments_of(path: bytes) -> Segments:
    """Split a path and decode each segment once. `*` counts as `/`."""
    parts = path[1:].split(b"/")
    if b"%" in path:
        return tuple([unquote_to_bytes(part) for part in parts])
    return tuple(parts)


def behind(path: bytes, count: int) -> bytes:
    """Return the raw rest of a path after `count` segments: empty, or from the next slash on."""
    place = 0
    for _ in range(count):
        place = path.find(b"/", place + 1)
        if place < 0:
            return b""
    return path[place:]


def has_dots(segments: Segments) -> bool:
    """Return whether a path has a dot segment."""
    return b"." in segments or b".." in segments


def folded(segments: Segments) -> Segments:
    """Return the segments as hosts compare them that ignore case."""
    return tuple([_fold(segment) for segment in segments])


def _fold(segment: bytes) -> bytes:
    if segment.isascii():
        return segment.lower()
    # Some hosts compare capitals, where the Turkish i without a dot is a plain I.
    text = segment.decode(errors="surrogateescape").upper().casefold()
    return text.encode(errors="surrogateescape")


def may_have_dots(path: bytes) -> bool:
    """Return whether a lax host could read a dot segment in a raw path."""
    if b"/." not in path and b"%" not in path and b"\\" not in path:
        return False
    ways = readings(path, slashed=False)
    return ways is None or any([has_dots(way) for way in ways])


def readings(raw: bytes, *, slashed: bool) -> list[Segments] | None:
    """Return all ways to read a raw path, the exact one first, except for those that ignore case.

    A host may take any of the steps in any order and several times. None: there are too many, as
    only an attack has.

    Args:
        slashed: a slash at the end may be added too, because some pattern has one.
    """
    found = {segments_of(spelling): None for spelling in _before_decoding(raw)}
    left = list(found)
    work = 0
    while left:
        path = left.pop()
        work += 32 * len(path) + sum(map(len, path))
        if work > MAX_WORK:
            return None
        for following in _read_on(path, slashed):
            if following not in found:
                found[following] = None
                left.append(following)
    return list(found)


def _before_decoding(raw: bytes) -> list[bytes]:
    """Return a path, and what hosts make of it while `%5C` and `%3B` are still plain text."""
    found = [raw]
    if raw[-1:] in _SPACES:
        found.append(raw.rstrip(_SPACES))
    if b"\\" in raw and b"%" in raw:
        found += [path.replace(b"\\", b"/") for path in found]
    if b";" in raw and b"%" in raw:
        found += [_PARAMETERS.sub(b"", path) for path in found]
    return found


def _read_on(path: Segments, slashed: bool) -> list[Segments]:
    """Return the path after each step that a lax host may take next."""
    whole = b" ".join(path)
    found: list[Segments] = []
    if b"%" in whole:
        found.append(tuple([unquote_to_bytes(segment) for segment in path]))
    for slash in (b"/", b"\\"):
        if slash in whole:
            found.append(tuple([part for segment in path for part in segment.split(slash)]))
    if b";" in whole:
        found.append(tuple([segment.partition(b";")[0] for segment in path]))
    if _END.search(whole):
        found.append(_ended(path))
    if len(path) > 1 and not path[0]:
        # As a URL, `//x/a` is the path `/a` at the host x (RFC 3986 4.2).
        found.append(path[2:] or (b"",) if path[1] else path[1:])
    if b"" in path[:-1]:
        found.append((*[segment for segment in path[:-1] if segment], path[-1]))
    if path[-1] or len(path) == 1:
        if slashed and path[-1]:
            found.append((*path, b""))
    else:
        found.append(path[:-1])
    return found


def _ended(path: Segments) -> Segments:
    """Return a path up to the first character that ends it for some hosts."""
    ends = [_END.search(segment) for segment in path]
    place = next(place for place, end in enumerate(ends) if end is not None)
    return (*path[:place], _END.split(path[place], maxsplit=1)[0])
