"""The levels of memory usage, and what a process does at each. `OverloadManager` acts on them."""

from typing import Final, NamedTuple


class Level(NamedTuple):
    """A level begins above `start`, and lasts until usage is back at `end`, so it does not flap.

    Both are fractions of the process's memory limit.
    """

    start: float
    end: float

    def is_reached(self, used: int, limit: int, *, is_active: bool = False) -> bool:
        """Return whether `used` bytes start the level, or keep it if it `is_active`."""
        return used > limit * (self.end if is_active else self.start)


ECONOMIZE: Final = Level(start=0.50, end=0.50)
"""Measure more often, accept connections one at a time, and use small TLS buffers."""
CLOSE_LARGEST: Final = Level(start=0.80, end=0.75)
"""Close connections of whoever holds the most memory. See `LastResort`."""
REFUSE_CONNECTIONS: Final = Level(start=0.90, end=0.80)
"""Refuse everybody's new connections, unless closing the largest holder's may still be enough.

A process that stays at this level is replaced. See `smartgw.control.recovery`.
"""
REFUSE_REQUESTS: Final = Level(start=0.95, end=0.90)
"""Refuse new requests on open connections too."""


class MemoryPressure:
    """Tracks which levels are active.

    Attributes:
        limit: The process's memory limit in bytes.
        near_limit: `ECONOMIZE` is active.
        high: `REFUSE_CONNECTIONS` is active.
        critical: `REFUSE_REQUESTS` is active.
    """

    __slots__ = ("critical", "high", "limit", "near_limit")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.high = self.critical = self.near_limit = False

    def update(self, used: int, *, is_freeing: bool = False, has_had_room: bool = True) -> bool:
        """Update the levels from the bytes in use, and return `high`.

        `is_freeing` means that connections are being closed, which comes before any refusal.
        A process that has never had room cannot wait for usage to fall to the end of a level.
        """
        self.near_limit = ECONOMIZE.is_reached(used, self.limit)
        stays_high = self.high and has_had_room
        is_high = REFUSE_CONNECTIONS.is_reached(used, self.limit, is_active=stays_high)
        is_critical = REFUSE_REQUESTS.is_reached(used, self.limit, is_active=self.critical)
        self.high = is_high and not is_freeing
        self.critical = is_critical and not is_freeing
        return self.high
