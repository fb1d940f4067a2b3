"""Delays charges until the recorded spending is known."""

import asyncio
from collections.abc import Callable
from typing import Final

LOAD_TIMEOUT: Final = 5.0
"""Seconds that calls wait for the first totals, after which a gateway counts as cut off."""
_MAX_WAITING: Final = 10_000


class SpendingGate:
    """Holds calls until a new process has the totals, because its counters may be empty."""

    def __init__(self) -> None:
        self.is_open = False
        self._waiting: list[Callable[[], None]] = []

    def wait(self, resume: Callable[[], None]) -> bool:
        """Call `resume` once the gate opens. Return False if too many calls are waiting."""
        if len(self._waiting) >= _MAX_WAITING:
            return False
        if not self._waiting:
            asyncio.get_running_loop().call_later(LOAD_TIMEOUT, self.open)
        self._waiting.append(resume)
        return True

    def open(self) -> None:
        """Resume the waiting calls."""
        self.is_open = True
        for resume in self._waiting:
            asyncio.get_running_loop().call_soon(resume)
        self._waiting.clear()
