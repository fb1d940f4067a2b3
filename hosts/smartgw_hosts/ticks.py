"""Timer coalescing: the periodic work of a process shares its wakeups.

Waking an idle process costs more than most periodic checks do, so their timers expire at multiples
of their intervals, like those of GLib's `g_timeout_add_seconds`.
"""

import asyncio
import errno
import logging
import random
import time
from collections.abc import Awaitable, Callable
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


async def repeat(
    work: Callable[[], Awaitable[None]], interval: float, log: logging.Logger, failure: str
) -> None:
    """Run `work` now and at every tick. An error is logged as `failure`, and ends only one run."""
    was_exhausted = False
    while True:
        is_exhausted = False
        try:
            await work()
        except Exception as error:
            # Having no free descriptors is not a bug, and lasts for many ticks.
            is_exhausted = isinstance(error, OSError) and error.errno in (
                errno.EMFILE,
                errno.ENFILE,
            )
            if not is_exhausted:
                log.exception(failure)
            elif not was_exhausted:
                log.error("%s: %s", failure, error)
        was_exhausted = is_exhausted
        await next_tick(interval)
