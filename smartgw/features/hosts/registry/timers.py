"""A timer queue that finds the next due key.

Each key has one due time, and postponing it on a heartbeat costs a single dictionary write. Jitter
comes from a hash instead of a random number, so that decisions are deterministic.
"""

from heapq import heapify, heappop, heappush
from zlib import crc32

_SLACK = 64


class Timers:
    """Holds at most one due time per key. Times may come from any clock."""

    __slots__ = ("_due", "_heap", "_queued")

    def __init__(self) -> None:
        self._due: dict[str, float] = {}
        # A postponed key keeps its old heap position and is requeued when it reaches the top.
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
        queued = self._queued.get(key)
        if queued is None or when < queued:
            self._queued[key] = when
            heappush(self._heap, (when, key))
            if len(self._heap) > 2 * len(self._queued) + _SLACK:
                self._heap = [(at, name) for name, at in self._queued.items()]
                heapify(self._heap)

    def cancel(self, key: str) -> None:
        """Remove the time of `key`."""
        self._due.pop(key, None)

    def first(self, until: float) -> str | None:
        """Return the earliest key that is due by `until`, or None. Ties are broken by key."""
        while self._heap and self._heap[0][0] <= until:
            at, key = self._heap[0]
            if self._queued.get(key) != at:
                heappop(self._heap)
                continue
            due = self._due.get(key)
            if due == at:
                return key
            heappop(self._heap)
            if due is None:
                del self._queued[key]
            else:
                self._queued[key] = due
                heappush(self._heap, (due, key))
        return None

    def pop(self, until: float) -> str | None:
        """Like `first`, but also remove the key."""
        key = self.first(until)
        if key is not None:
            heappop(self._heap)
            del self._due[key], self._queued[key]
        return key


def spread(key: str, count: int) -> float:
    """Return a number in [0, 1) that depends on `key` and `count`."""
    return crc32(f"{key}:{count}".encode()) / 2**32
