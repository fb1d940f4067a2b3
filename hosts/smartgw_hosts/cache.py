"""Caches with a bound in bytes, for results that depend on the input of clients, tenants or hosts.

Each cache has its own limit, and all caches of a process share `MAX_TOTAL_BYTES`. A hit is a plain
dictionary lookup. A full cache is emptied, because tracking recent use would slow down every hit.
"""

from collections.abc import Callable
from threading import Lock
from typing import Any, Final
from weakref import WeakValueDictionary

KIB: Final = 1 << 10
MIB: Final = 1 << 20
MAX_TOTAL_BYTES: Final = 10 * MIB
"""The limit for all caches of a process. Above it, the largest ones are emptied."""
ENTRY_BYTES: Final = 160
"""What a dictionary slot and the object headers of a key and a value take."""


class Cache[K, V]:
    """Keeps a dictionary within `max_bytes`.

    Any entry can disappear whenever another is added, even to another cache.

    Attributes:
        entries: The dictionary, for reading only. It is never replaced, so hot paths may keep it.
        size: The estimated bytes of all entries.
    """

    __slots__ = ("__weakref__", "entries", "max_bytes", "size")

    def __init__(self, max_bytes: int, entries: dict[K, V] | None = None) -> None:
        self.entries: dict[K, V] = {} if entries is None else entries
        self.max_bytes = max_bytes
        self.size = 0
        _BUDGET.register(self)

    def __reduce__(self) -> tuple[Any, ...]:
        """Make a copy start empty, and count toward the budget of its own process."""
        return Cache, (self.max_bytes,)

    def put(self, key: K, value: V, size: int) -> None:
        """Add an entry, unless it is larger than the whole cache.

        Args:
            size: The bytes that the key and the value keep alive, apart from `ENTRY_BYTES`.
        """
        size += ENTRY_BYTES
        if size > self.max_bytes:
            return
        if self.size + size > self.max_bytes:
            self.clear()
        _BUDGET.used += size
        if _BUDGET.used > MAX_TOTAL_BYTES:
            _BUDGET.make_room(size)
        self.size += size
        self.entries[key] = value

    def clear(self) -> None:
        """Remove all entries."""
        _BUDGET.used -= self.size
        self.size = 0
        self.entries.clear()


class Memo[K, V](dict[K, V]):
    """Caches a function: `memo[key]` returns `compute(key)`. Exceptions leave nothing behind.

    `size_of` takes a key, and returns the size of its entry, as `Cache.put` defines it.
    """

    __slots__ = ("_cache", "_compute", "_size_of")

    def __init__(
        self, compute: Callable[[K], V], max_bytes: int, size_of: Callable[[K], int]
    ) -> None:
        super().__init__()
        self._cache = Cache(max_bytes, self)
        self._compute = compute
        self._size_of = size_of

    def __missing__(self, key: K) -> V:
        value = self._compute(key)
        self._cache.put(key, value, self._size_of(key))
        return value


class _Budget:
    """The bytes in all caches. `used` includes discarded caches until `make_room` counts again."""

    def __init__(self) -> None:
        self.used = 0
        self._caches: WeakValueDictionary[int, Cache[Any, Any]] = WeakValueDictionary()
        self._lock = Lock()

    def register(self, cache: Cache[Any, Any]) -> None:
        with self._lock:
            self._caches[id(cache)] = cache

    def make_room(self, size: int) -> None:
        """Empty the largest caches until `size` more bytes fit, so that a flood evicts itself."""
        with self._lock:
            caches = sorted(self._caches.values(), key=lambda cache: cache.size)
            self.used = size + sum(cache.size for cache in caches)
            while caches and self.used > MAX_TOTAL_BYTES:
                caches.pop().clear()


_BUDGET: Final = _Budget()
