"""A large mutable map that grows without long pauses."""

from collections.abc import Iterator
from itertools import chain
from typing import Final

_SHARDS: Final = 1021
"""A prime number, so that the hashes within a shard still differ in their low bits."""


class ShardedDict[V]:
    """A map split across many dicts, because resizing a single dict of 175,000 names takes
    20 ms.
    """

    __slots__ = ("_shards",)

    def __init__(self) -> None:
        self._shards: list[dict[str, V]] = [{} for _ in range(_SHARDS)]

    def shard(self, name: str) -> dict[str, V]:
        """Return the shard that holds this name."""
        return self._shards[hash(name) % _SHARDS]

    def __contains__(self, name: str) -> bool:
        return name in self._shards[hash(name) % _SHARDS]

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(self._shards)
