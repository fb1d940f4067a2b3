"""The periods in which no gateway watched the clock. Times are Unix seconds.

An installation that was off and a clock that has jumped look the same: time has passed that nobody
saw passing. Such a gap is no evidence that an app is unused, or that its time has come.
"""

from dataclasses import dataclass
from typing import Final

TICK_SECONDS: Final = 60.0
"""How often the gateways note the time while anything can expire."""
SETTLING_SECONDS: Final = 3_600.0
"""The longest time after a gap in which nothing expires, so that a clock can be corrected."""
_LONGEST_TICK: Final = 2.5 * TICK_SECONDS
_MAX_GAPS: Final = 100


@dataclass(frozen=True, slots=True)
class Uptime:
    """The last time that a gateway has noted, and the start and end of each gap before it."""

    noted: float = 0.0
    gaps: tuple[tuple[float, float], ...] = ()

    def at(self, now: float) -> Uptime:
        """Return the uptime after a gateway has noted the time."""
        if abs(now - self.noted) <= _LONGEST_TICK:
            return Uptime(max(now, self.noted), self.gaps)
        if now < self.noted:
            return Uptime(now, ((0.0, now),))  # one of the two clocks is wrong
        (_, first_end), *later = (*self.gaps, (self.noted, now))[-_MAX_GAPS:]
        return Uptime(now, ((0.0, first_end), *later))

    def seconds_between(self, start: float, end: float) -> float:
        """Return how much of a period lies outside the gaps."""
        missed = sum(max(0.0, min(end, stop) - max(start, begin)) for begin, stop in self.gaps)
        return end - start - missed

    def settles_at(self, written: float) -> float:
        """Return when the clock can be trusted about a record that was written at some time."""
        # The first record that can expire ends a gap, a moment after it was written.
        later = (gap for gap in self.gaps if gap[1] > written + TICK_SECONDS)
        return max((end + min(end - start, SETTLING_SECONDS) for start, end in later), default=0.0)
