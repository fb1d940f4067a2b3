"""Bounds the time for requests that take thousands of comparisons to route (contract 15.15).

Each of them is bounded, but a stream of them could still take all the time of a process.
"""

from typing import Final

_SHARE: Final = 0.1
"""The part of its time that a process spends on them at most."""
_AHEAD: Final = 0.5
"""Seconds whose share may be spent in advance."""


class CostlyRoutes:
    """The time that a process has spent on them. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._paid_at = 0.0

    def has_time(self, now: float) -> bool:
        """Return whether another one may be routed now."""
        return self._paid_at < now + _AHEAD

    def spend(self, now: float, seconds: float) -> None:
        """Count the time of one. More than a second means that the process stood still."""
        self._paid_at = max(self._paid_at, now) + min(seconds, 1.0) / _SHARE
