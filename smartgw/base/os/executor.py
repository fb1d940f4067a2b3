"""Runs CPU-heavy work, such as parsing a large zone or rules document, off the event loop.

A garbage collection would hold the GIL for hundreds of milliseconds, so the collector is disabled
while the work runs.
"""

import asyncio
import gc
from collections.abc import Callable
from typing import Final

from smartgw.base.os import memory

_FREEZE_THRESHOLD: Final = 100_000
"""If a job allocates more objects than this, they are excluded from garbage collection."""


class BackgroundExecutor:
    """Runs jobs in a thread, one at a time."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    async def run[**P, T](self, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `work` in a thread once earlier jobs have finished, and return its result."""
        async with self._lock:
            gc.disable()
            try:
                return await asyncio.to_thread(work, *args, **kwargs)
            finally:
                if gc.get_count()[0] > _FREEZE_THRESHOLD:
                    # Otherwise the next collection would traverse all the new objects.
                    memory.freeze_heap()
                gc.enable()
