"""A budget that refills evenly (contract 14.11). `window.lua` does the same in the store."""

from typing import Final

from smartgw.proxy.limits.window import NEVER

REFILL_MS: Final = 60_000
"""The time in which a whole bucket refills. Fixed."""
MOST_OWED: Final = 11
"""Capacities that may be used: ten of them are debt."""


class UnitBucket:
    """The used units of one key.

    They are counted in parts of 1/60,000 unit. So many as the capacity has units come back in each
    millisecond, and no fraction is lost. Times are whole microseconds, of which whole milliseconds
    count.
    """

    __slots__ = ("_at", "_capacity", "_limit", "_most", "_parts")

    def __init__(self) -> None:
        self._parts = 0
        self._at = 0
        self._limit = 0
        self._capacity = 0
        self._most = 0

    def settle(self, now: int, limit: int) -> None:
        """Refill up to now, by the present capacity. A clock that was set back refills nothing."""
        if limit != self._limit:
            # Compiled code takes 800 instructions to multiply large numbers.
            self._limit = limit
            self._capacity = limit * REFILL_MS
            self._most = MOST_OWED * self._capacity
        at = now // 1_000
        parts = min(self._parts, self._most)
        if at > self._at:
            parts = max(0, parts - (at - self._at) * limit)
        self._parts = parts
        self._at = at

    def add(self, units: int) -> None:
        """Take units, or give some back. The bucket must be settled."""
        self._parts = min(max(0, self._parts + units * REFILL_MS), self._most)

    @property
    def used(self) -> int:
        """The used units, rounded up."""
        return -(-self._parts // REFILL_MS)

    def wait(self, units: int) -> int:
        """Return the time until these units fit, 0 if they fit now, or NEVER."""
        over = self._parts + units * REFILL_MS - self._capacity
        if over <= 0 or units <= 0:
            return 0
        return NEVER if units > self._limit else -(-over // self._limit) * 1_000

    def reset(self) -> int:
        """Return the time until the remaining units increase, or 0 if none are used."""
        if not self._parts:
            return 0
        left = max(0, self._limit - self.used)
        over = self._parts - (self._limit - left - 1) * REFILL_MS
        return -(-over // self._limit) * 1_000

    def is_full(self, now: int) -> bool:
        """Return whether nothing of it is used any more."""
        return self._parts <= max(0, now // 1_000 - self._at) * self._limit
