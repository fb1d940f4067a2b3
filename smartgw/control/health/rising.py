"""Counts how much a counter has risen in the last minute."""

from collections import deque
from typing import Final

MINUTE: Final = 60.0


class Rising:
    """Pass the counter regularly. Times are monotonic."""

    __slots__ = ("_seen",)

    def __init__(self) -> None:
        self._seen: deque[tuple[float, int]] = deque()

    def rise(self, total: int, now: float) -> int:
        """Return by how much the counter has risen in the last minute."""
        seen = self._seen
        if not seen or seen[-1][1] != total:
            seen.append((now, total))
        # What was last counted before the minute is what it began with.
        while len(seen) > 1 and seen[1][0] <= now - MINUTE:
            seen.popleft()
        return total - seen[0][1]
