"""A timer queue that finds the next due key.

Each key has one due time, and postponing it on a heartbeat costs a single dictionary write. Jitter
comes from a hash instead of a random number, so that decisions are deterministic.
"""

from heapq import heapify, heappop, heappush
from zlib import crc32

_MIN_STALE_ENTRIES = 64
"""Stale heap entries that are always tolerated, so that a small heap is not rebuilt constantly."""


class Timers:
    """Holds at most one due time per key. Times may come from any clock.

    The heap is updated lazily: a postponed or canceled key keeps its entry until that reaches the
    top.

    Attributes:
        _due: the time at which each key is really due.
        _heap: (time, key) entries. A key may have several.
        _queued: the time of the one heap entry that counts for each key. Its others are stale.
    """

    __slots__ = ("_due", "_heap", "_queued")

    def __init__(self) -> None:
        self._due: dict[str, float] = {}
        self._queued: dict[str, float] = {}
        self._heap: list[tuple[float, str]] = []

    def __len__(self) -> int:
        return len(self._due)

    def __contains__(self, key: str) -> bool:
        return key in self._due

    def when(self, key: str, default: float) -> float:
        """Return the time of `key`, or `default`."""
        return self._due.get(key, default)

    def set(self, key: str, when: float) -> None:
        """Set or replace the time of `key`."""
        self._due[key] = when
        queued_at = self._queued.get(key)
        if queued_at is not None and queued_at <= when:
            return  # `first` requeues the key when its earlier entry reaches the top
        self._queued[key] = when
        heappush(self._heap, (when, key))
        mostly_stale = len(self._heap) > 2 * len(self._queued) + _MIN_STALE_ENTRIES
        if mostly_stale:
            self._heap = [(at, name) for name, at in self._queued.items()]
            heapify(self._heap)

    def cancel(self, key: str) -> None:
        """Remove the time of `key`. Its heap entry stays until `first` reaches it."""
        self._due.pop(key, None)

    def first(self, until: float) -> str | None:
        """Return the earliest key that is due by `until`, or None. Ties are broken by key."""
        while self._heap:
            queued_at, key = self._heap[0]
            if queued_at > until:
                break
            is_stale = self._queued.get(key) != queued_at
            if is_stale:
                heappop(self._heap)
                continue
            due_at = self._due.get(key)
            if due_at == queued_at:
                return key
            heappop(self._heap)
            if due_at is None:  # canceled
                del self._queued[key]
            else:  # postponed
                self._queued[key] = due_at
                heappush(self._heap, (due_at, key))
        return None

    def pop(self, until: float) -> str | None:
        """Like `first`, but also remove the key."""
        key = self.first(until)
        if key is not None:
            heappop(self._heap)  # `first` has left the key's entry at the top
            del self._due[key]
            del self._queued[key]
        return key


def spread(key: str, count: int) -> float:
    """Return deterministic jitter: a number in [0, 1) that depends on `key` and `count`."""
    return crc32(f"{key}:{count}".encode()) / 2**32
