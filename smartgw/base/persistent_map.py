"""A large immutable map whose versions share their unchanged shards.

The map has about 4,000 shards, and a change copies only the affected shards, so a new version of a
map with a million names takes microseconds to create.
"""

from collections.abc import Iterable, Iterator
from itertools import compress
from operator import is_not
from typing import Any, Final

_SHARDS: Final = 4093
"""With a million names, each shard holds 250 and takes 2 microseconds to copy. The count is prime
so that the hashes within a shard still differ in their low bits.
"""
_EMPTY_SHARD: Final[dict[Any, Any]] = {}
"""Shared by all mappings. A dict that has been emptied keeps its table."""


class PersistentMap[K, V]:
    """An immutable mapping. Use `edit` to create a modified copy."""

    __slots__ = ("_count", "_parts")

    def __init__(self, parts: list[dict[K, V]] | None = None, count: int = 0) -> None:
        """Create an empty mapping. Only `MapBuilder.done` passes `parts`."""
        if parts is None:
            parts = [_EMPTY_SHARD] * _SHARDS
        self._parts = parts
        self._count = count

    def get(self, key: K) -> V | None:
        """Return the value of a key, or None; O(1)."""
        return self._parts[hash(key) % _SHARDS].get(key)

    def __contains__(self, key: K) -> bool:
        return key in self._parts[hash(key) % _SHARDS]

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[K]:
        if self._count:  # even an empty mapping has thousands of shards
            for shard in filter(None, self._parts):
                yield from shard

    def items(self) -> Iterator[tuple[K, V]]:
        """Yield all keys and values in arbitrary order."""
        for shard in filter(None, self._parts):
            yield from shard.items()

    def values(self) -> Iterator[V]:
        """Yield all values in arbitrary order."""
        for shard in filter(None, self._parts):
            yield from shard.values()

    def changed_keys(self, other: PersistentMap[K, V]) -> Iterator[K]:
        """Yield the keys whose values are not the same object in both mappings.

        Shared shards are skipped, so comparing closely related versions is cheap.
        """
        for number in compress(range(_SHARDS), map(is_not, self._parts, other._parts, strict=True)):
            ours, theirs = self._parts[number], other._parts[number]
            for key in ours | theirs:
                if ours.get(key) is not theirs.get(key):
                    yield key

    def edit(self) -> MapBuilder[K, V]:
        """Return a builder for a modified copy of this mapping."""
        return MapBuilder(self)


class MapBuilder[K, V]:
    """Collects changes for a new version of a mapping, leaving the original unchanged.

    `replaced` holds the old shards that the new version does not share. Freeing thousands at once
    would block the event loop, so the owner of a large map frees them incrementally.
    """

    __slots__ = ("_base", "_copied", "_count", "_parts", "replaced")

    def __init__(self, base: PersistentMap[K, V]) -> None:
        self._base = base
        self._parts = base._parts
        self._count = base._count
        self._copied: set[int] = set()
        self.replaced: list[object] = []

    def get(self, key: K) -> V | None:
        """Return the current value of a key, or None."""
        return self._parts[hash(key) % _SHARDS].get(key)

    def put(self, key: K, value: V) -> None:
        """Set the value of a key."""
        shard = self._writable_shard(key)
        before = len(shard)
        shard[key] = value
        self._count += len(shard) - before

    def put_new(self, keys: Iterable[K], value: V) -> list[K]:
        """Add the keys that are absent, and return the keys that already existed."""
        existing: list[K] = []
        for key in keys:
            if self.get(key) is None:
                self.put(key, value)
            else:
                existing.append(key)
        return existing

    def drop(self, key: K) -> None:
        """Remove a key. Unknown keys are ignored."""
        if key in self._parts[hash(key) % _SHARDS]:
            del self._writable_shard(key)[key]
            self._count -= 1

    def done(self) -> PersistentMap[K, V]:
        """Return the new mapping. Do not use the builder afterward."""
        if not self._copied:
            return self._base
        for number in self._copied:
            if not self._parts[number]:
                self._parts[number] = _EMPTY_SHARD
        self._copied = set()  # a later write must not reach a shared shard
        self._base = PersistentMap(self._parts, self._count)
        return self._base

    def _writable_shard(self, key: K) -> dict[K, V]:
        number = hash(key) % _SHARDS
        if number not in self._copied:
            if not self._copied:
                self._parts = list(self._parts)
            self._copied.add(number)
            shard = self._parts[number]
            if shard:
                self.replaced.append(shard)
            self._parts[number] = shard.copy()
        return self._parts[number]
