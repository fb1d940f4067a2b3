"""Handles thousands of changes in slices, between which traffic goes on (contract 9.9)."""

import asyncio
import time
from collections.abc import Callable, Iterable
from typing import Final

_SLICE: Final = 0.004
_PAUSE: Final = 0.016
"""Seconds of work, and seconds for others."""


class Backlog:
    """Create it in its loop, and `stop` it.

    It begins after `delay` seconds. `on_done` is called when nothing is left.
    """

    def __init__(self, on_done: Callable[[], None], delay: float) -> None:
        self._on_done = on_done
        self._due: dict[tuple[Callable[[str], None], str], None] = {}
        self._loop = asyncio.get_running_loop()
        self._begin = self._loop.time() + delay
        self._next: asyncio.Handle | None = None

    def __bool__(self) -> bool:
        """Return whether something is left."""
        return bool(self._due)

    def add(self, handle: Callable[[str], None], keys: Iterable[str]) -> None:
        """Call `handle` soon for each of these. Until then, a repetition counts once."""
        self._due.update(dict.fromkeys((handle, key) for key in keys))
        if self._due and self._next is None:
            self._next = self._loop.call_at(self._begin, self._go_on)

    def stop(self) -> None:
        """Forget what is left."""
        self._due.clear()

    def _go_on(self) -> None:
        end = time.monotonic() + _SLICE
        try:
            while self._due and time.monotonic() < end:
                (handle, key), _ = self._due.popitem()
                handle(key)
        finally:
            self._next = self._loop.call_later(_PAUSE, self._go_on) if self._due else None
            if not self._due:
                self._on_done()
