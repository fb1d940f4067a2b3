"""Timer coalescing: the periodic work of a process shares its wakeups.

Waking an idle process costs more than most periodic checks do, so their timers expire at multiples
of their intervals, like those of GLib's `g_timeout_add_seconds`.
"""

import asyncio
import random
import time
from typing import Final

_PHASE: Final = random.uniform(0, 60)
"""Keeps the processes of a machine from all doing their periodic work at the same moment."""
_EARLY_SECONDS: Final = max(0.005, 2 * time.get_clock_info("monotonic").resolution)
"""A timer can expire slightly early, and must not then be set for the same tick again."""


def until_tick(interval: float, now: float) -> float:
    """Return the seconds from monotonic `now` to the next tick: between 0 and about `interval`."""
    return interval + _EARLY_SECONDS - (now + _PHASE + _EARLY_SECONDS) % interval


async def next_tick(interval: float) -> None:
    """Sleep until the next of the ticks that are `interval` seconds apart."""
    await asyncio.sleep(until_tick(interval, time.monotonic()))
