"""When to look at each record next. Asking for the first time costs the same for any number."""

import heapq
import math
from collections.abc import Iterator


class Schedule:
    """A time for each key."""

    def __init__(self) -> None:
        self.times: dict[str, float] = {}
        self._heap: list[tuple[float, str]] = []
        """Also has the times that were replaced, until they come up or outnumber the others."""

    def set(self, key: str, at: float) -> None:
        """Set a key's time, or remove the key if the time is infinite."""
        if at == math.inf:
            self.times.pop(key, None)
        elif self.times.get(key) != at:
            self.times[key] = at
            heapq.heappush(self._heap, (at, key))
        if len(self._heap) > 2 * len(self.times):
            self.times = dict(self.times)  # a dict never shrinks by itself
            self._heap = sorted((at, key) for key, at in self.times.items())

    def is_due(self, now: float) -> bool:
        """Return whether the time of any key may have come."""
        return bool(self._heap) and self._heap[0][0] <= now

    def postpone_due(self, now: float, until: float) -> Iterator[str]:
        """Yield the keys that are due, and give each a later time in case its work fails."""
        while self.is_due(now):
            at, key = heapq.heappop(self._heap)
            if self.times.get(key) == at:
                self.set(key, until)
                yield key
