"""Records how late the workers' event loops run."""

from collections import deque
from typing import Final, NamedTuple

RECENT_SECONDS: Final = 10.0
"""Seconds for which a delay counts as recent, so that one or two scrapes see it."""


class _Peak(NamedTuple):
    recorded_at: float
    seconds: float


class Lag:
    """Tracks the all-time and recent maximum event loop lag. `now` is monotonic.

    `_peaks` holds the recent delays that no later one has matched. Their times increase and their
    sizes decrease, so the first is the recent maximum.
    """

    __slots__ = ("_peaks", "maximum")

    def __init__(self) -> None:
        self.maximum = 0.0
        self._peaks: deque[_Peak] = deque()

    def record(self, seconds: float, now: float) -> None:
        """Record a delay."""
        self.maximum = max(self.maximum, seconds)
        # An older delay that is no larger than this one can never be the recent maximum again.
        while self._peaks and self._peaks[-1].seconds <= seconds:
            self._peaks.pop()
        self._peaks.append(_Peak(now, seconds))
        self._drop_old(now)

    def recent(self, now: float) -> float:
        """Return the largest lag in the last `RECENT_SECONDS`, or 0."""
        self._drop_old(now)
        return self._peaks[0].seconds if self._peaks else 0.0

    def clear_recent(self) -> None:
        """Forget the recent delays, but keep the all-time maximum."""
        self._peaks.clear()

    def _drop_old(self, now: float) -> None:
        while self._peaks and self._peaks[0].recorded_at < now - RECENT_SECONDS:
            self._peaks.popleft()
