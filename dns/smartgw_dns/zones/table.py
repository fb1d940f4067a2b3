"""An immutable map from bytes to values that shares its parts with its successor.

It consists of many small dictionaries, and a change copies only the affected ones. So a change of a
map with 100,000 entries takes microseconds.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import compress
from operator import is_not
from typing import Generic, TypeVar

V = TypeVar("V")

# A part holds up to this many entries on average before there are four times as many parts.
_FULL = 64
_GROWTH = 4
# Within a dict the low bits of the hash choose the place, so parts are chosen by high ones.
_HIGH = 32


@dataclass(frozen=True, slots=True, eq=False)
class BytesMap(Generic[V]):
    """An immutable map from bytes to values other than None. Each one is equal only to itself.

    Attributes:
        size: number of entries.
    """

    _parts: tuple[dict[bytes, V], ...] = ({},)
    size: int = 0

    def get(self, key: bytes) -> V | None:
        """Return the value of a key, or None."""
        parts = self._parts
        return parts[(hash(key) >> _HIGH) & (len(parts) - 1)].get(key)

    def items(self) -> Iterator[tuple[bytes, V]]:
        """Yield all entries in arbitrary order."""
        for part in self._parts:
            yield from part.items()

    def differing(self, other: "BytesMap[V]") -> Iterator[bytes]:
        """Yield the keys for which two maps do not have the same object. It skips shared parts."""
        mine, theirs = self._parts, other._parts
        if len(mine) == len(theirs):
            unshared = [*compress(range(len(mine)), map(is_not, mine, theirs))]
            mine, theirs = (tuple(parts[at] for at in unshared) for parts in (mine, theirs))
        for part in mine:
            yield from (key for key, value in part.items() if other.get(key) is not value)
        for part in theirs:
            yield from (key for key in part if self.get(key) is None)

    def changed(self, changes: Mapping[bytes, V | None]) -> "BytesMap[V]":
        """Return the map with these values. None removes a key."""
        parts = list(self._parts)
        if self.size + len(changes) > _FULL * len(parts):
            parts = _spread(self.items(), self.size + len(changes))
            fresh = set(range(len(parts)))
        else:
            fresh = set()
        size, mask = self.size, len(parts) - 1
        for key, value in changes.items():
            at = (hash(key) >> _HIGH) & mask
            if at not in fresh:
                parts[at] = parts[at].copy()
                fresh.add(at)
            size -= key in parts[at]
            if value is None:
                parts[at].pop(key, None)
            else:
                parts[at][key] = value
                size += 1
        return BytesMap(tuple(parts), size)


def _spread(items: Iterator[tuple[bytes, V]], size: int) -> list[dict[bytes, V]]:
    count = 1
    while count * _FULL < size:
        count *= _GROWTH
    parts: list[dict[bytes, V]] = [{} for _ in range(count)]
    for key, value in items:
        parts[(hash(key) >> _HIGH) & (count - 1)][key] = value
    return parts
