"""Runs long CPU work, such as on a large zone or long rules, outside the event loop.

A computing thread would hold the GIL for 5 ms at a time, and a garbage collection for hundreds. So
both are adjusted while such work runs.
"""

import asyncio
import gc
import sys
from collections.abc import Callable
from typing import Final, ParamSpec, TypeVar

from smartgw.base.os import memory

P = ParamSpec("P")
T = TypeVar("T")

_SWITCH_SECONDS: Final = 0.0005
_USUAL_SECONDS: Final = sys.getswitchinterval()
_MANY: Final = 100_000
"""Objects that a piece of work has made, after which they are left alone."""


class BackgroundExecutor:
    """Runs work in a thread, one piece at a time."""

    def __init__(self) -> None:
        self._one = asyncio.Lock()

    async def run(self, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `work` in a thread, after earlier work, and return its result."""
        async with self._one:
            sys.setswitchinterval(_SWITCH_SECONDS)
            gc.disable()
            try:
                return await asyncio.to_thread(work, *args, **kwargs)
            finally:
                if gc.get_count()[0] > _MANY:
                    # It would walk all that was made at the next occasion.
                    memory.settle()
                gc.enable()
                sys.setswitchinterval(_USUAL_SECONDS)
