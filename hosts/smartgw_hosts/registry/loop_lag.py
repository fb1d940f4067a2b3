"""Records how late the event loop runs (contract 1.7)."""

from collections import deque
from typing import Final

RECENT: Final = 10.0
"""Seconds for which a delay counts as recent, so that one or two scrapes see it."""


class Lag:
    """Tracks the all-time and recent maximum event loop lag. `now` is monotonic."""

    __slots__ = ("_falling", "most")

    def __init__(self) -> None:
        self.most = 0.0
        # A monotonic queue: times increase and lags decrease, so the first entry is the maximum.
        self._falling: deque[tuple[float, float]] = deque()

    def note(self, seconds: float, now: float) -> None:
        """Record a delay."""
        self.most = max(self.most, seconds)
        while self._falling and self._falling[-1][1] <= seconds:
            self._falling.pop()
        self._falling.append((now, seconds))
        self._drop_old(now)

    def recent(self, now: float) -> float:
        """Return the largest lag in the last `RECENT_SECONDS`, or 0."""
        self._drop_old(now)
        return self._falling[0][1] if self._falling else 0.0

    def _drop_old(self, now: float) -> None:
        while self._falling and self._falling[0][0] < now - RECENT:
            self._falling.popleft()
