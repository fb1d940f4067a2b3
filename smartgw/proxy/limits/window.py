"""An exact sliding window for one key.

The window never admits a request early. `window.lua` is the Redis equivalent. Times are integer
microseconds.
"""

from datetime import date, timedelta
from functools import lru_cache
from struct import Struct
from typing import Final

from smartgw.base.clock import SECOND
from smartgw.proxy.limits.span import Span

DAY: Final = 86_400 * SECOND
EPOCH: Final = date(1970, 1, 1)
NEVER: Final = -1
"""The wait value for a charge that exceeds the limit itself."""
CHECK_FAILED: Final = -2
"""The wait value of a Redis check that failed, for example because its key holds foreign data or
its tenant has reached the key quota.
"""

MAX_QUOTA_UNITS: Final = 1 << 42
"""A quota's usage stops here, so that Lua's floating-point numbers represent it exactly."""

_MAX_PACKED_UNITS: Final = 255
_pack_entry: Final = Struct("BBB").pack


class Window:
    """A sliding window that tracks the units used by one key.

    `charge` performs a complete charge. The other methods expose its individual steps, for charging
    several windows atomically, and require a prior call to `settle`.

    The newest timestamp is exact. Older timestamps are packed into three bytes per cell: the
    distance from the previous cell, the position in the cell, and up to 255 units. A key with 600
    units in 60 s therefore takes at most 1.3 KiB, and a unit expires at most 250 ms late.

    Attributes:
        used: the units currently in the window.
        due: when the oldest timestamp leaves the window.
        newest: the newest timestamp, with `count` units. `end` is the end of its cell.
        gap: number of cells between the last packed timestamp and the newest.
    """

    __slots__ = ("count", "due", "end", "gap", "newest", "packed", "used")

    def __init__(self) -> None:
        self.used = 0
        self.due = 0
        self.newest = 0
        self.count = 0
        self.end = 0
        self.gap = 0
        self.packed = b""

    def charge(self, now: int, units: int, limit: int, span: Span) -> int:
        """Charge units if they fit. Return 0, the time until they fit, or NEVER."""
        timestamp = now if self.newest <= now < self.due else self.settle(now, span)
        if self.used + units > limit:
            return self.wait(now, units, limit, span)
        self.add(timestamp, units, span)
        return 0

    def settle(self, now: int, span: Span) -> int:
        """Remove expired units, and return the timestamp to use for a charge at `now`.

        If the clock has moved backward, the stored timestamps are shifted to match, so that units
        expire neither early nor late.
        """
        if now < self.newest:
            shift = (self.newest - now) // span.cell * span.cell
            self.newest -= shift
            self.due -= shift
            self.end -= shift
            now = self.newest
        if now < self.due:
            return now
        cutoff = now - span.length
        packed = self.packed
        if self.newest <= cutoff or not self.used:
            self.used = self.count = 0
            self.packed = b""
            return now
        # The newest timestamp has not expired, so only packed ones need removing.
        stamp = self.due - span.length
        cell = stamp - packed[1] * span.step
        start = 0
        while stamp <= cutoff:
            self.used -= packed[start + 2]
            start += 3
            if start == len(packed):
                stamp = self.newest
                break
            cell += packed[start] * span.cell
            stamp = cell + packed[start + 1] * span.step
        self.packed = packed[start:]
        self.due = stamp + span.length
        return now

    def add(self, now: int, units: int, span: Span) -> None:
        """Charge units. `now` is the result of `settle`."""
        self.used += units
        if now < self.end and self.count:
            self.count += units
            self.newest = now
            if not self.packed:
                self.due = now + span.length
            return
        if self.count:
            self._pack(span)
        if self.packed:
            self.gap += (now // span.cell + 1) - self.end // span.cell
        else:
            self.due = now + span.length
        self.newest = now
        self.count = units
        self.end = (now // span.cell + 1) * span.cell

    def _pack(self, span: Span) -> None:
        """Round the newest timestamp and append it to the packed timestamps."""
        start = self.end - span.cell
        step = -((start - self.newest) // span.step)
        if not self.packed:
            self.due = start + step * span.step + span.length
            self.gap = 0
        self.packed += _pack_entry(self.gap, step, min(self.count, _MAX_PACKED_UNITS))
        if self.count > _MAX_PACKED_UNITS:
            full_entries, rest = divmod(self.count - _MAX_PACKED_UNITS, _MAX_PACKED_UNITS)
            self.packed += _pack_entry(0, step, _MAX_PACKED_UNITS) * full_entries
            if rest:
                self.packed += _pack_entry(0, step, rest)
        self.gap = 0

    def wait(self, now: int, units: int, limit: int, span: Span) -> int:
        """Return the time until these units fit, 0 if they fit now, or NEVER.

        The actual wait may be longer if other charges arrive in the meantime.
        """
        excess = self.used + units - limit
        if excess <= 0 or not units:
            return 0
        if units > limit:
            return NEVER
        packed = self.packed
        stamp = self.due - span.length
        if packed:
            cell = stamp - packed[1] * span.step
            start = 0
            while True:
                excess -= packed[start + 2]
                if excess <= 0:
                    break
                start += 3
                if start == len(packed):
                    stamp = self.newest
                    break
                cell += packed[start] * span.cell
                stamp = cell + packed[start + 1] * span.step
        return stamp + span.length - now

    def reset(self, now: int, limit: int, span: Span) -> int:
        """Return the time until the remaining units increase, or 0 if none are used."""
        if not self.used:
            return 0
        if self.used > limit > 0:
            # The limit was lowered, so more than just the oldest entry must expire.
            return self.wait(now, 1, limit, span)
        return self.due - now

    def refund(self, timestamp: int, units: int, span: Span) -> None:
        """Refund the units of a charge made at `timestamp`. Call `settle` first.

        If the charge is no longer in the newest entry, the oldest units are removed instead. This
        can delay the expiry of the remaining units, but never advances it.
        """
        units = min(units, self.used)
        if self.end - span.cell <= timestamp < self.end and self.count >= units:
            self.count -= units
            self.used -= units
            return
        while units > 0 and self.packed:
            packed = self.packed
            refunded = min(units, packed[2])
            units -= refunded
            self.used -= refunded
            if refunded < packed[2]:
                self.packed = packed[:2] + bytes((packed[2] - refunded,)) + packed[3:]
            elif len(packed) == 3:
                self.packed = b""
                self.due = self.newest + span.length
            else:
                cell = self.due - span.length - packed[1] * span.step + packed[3] * span.cell
                self.packed = packed[3:]
                self.due = cell + packed[4] * span.step + span.length
        self.count -= units
        self.used -= units


@lru_cache(maxsize=64)
def last_day_of_month(day: int) -> int:
    """Return the last day of a day's month. Both are counted from the Unix epoch."""
    in_next_month = (EPOCH + timedelta(day)).replace(day=28) + timedelta(4)
    return (in_next_month - EPOCH).days - in_next_month.day


class QuotaPeriod:
    """The units that one key has used in a day or month (UTC). `now` is in Unix microseconds.

    Attributes:
        day: the last day of the period.
    """

    __slots__ = ("day", "monthly", "used")

    def __init__(self, monthly: bool = False) -> None:
        self.monthly = monthly
        self.day = 0
        self.used = 0

    def last_day(self, now: int) -> int:
        """Return the last day of the period that contains `now`."""
        return last_day_of_month(now // DAY) if self.monthly else now // DAY

    def settle(self, now: int) -> None:
        """Reset the usage in a new period. A clock that moves backward has no effect."""
        day = self.last_day(now)
        if day > self.day:
            self.day = day
            self.used = 0

    def wait(self, now: int, units: int, limit: int) -> int:
        """Return the time until these units fit, 0 if they fit now, or NEVER."""
        if self.used + units <= limit or not units:
            return 0
        return NEVER if units > limit else (self.day + 1) * DAY - now

    def reset(self, now: int) -> int:
        """Return the time until the period ends, or 0 if no units are used."""
        return (self.day + 1) * DAY - now if self.used else 0

    def is_expired(self, now: int) -> bool:
        """Return whether the period has ended."""
        return self.day < now // DAY
