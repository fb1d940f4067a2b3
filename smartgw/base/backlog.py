"""Works through many changes without delaying traffic."""

import asyncio
import time
from collections.abc import Callable, Iterable
from typing import Final

from smartgw.base import pacing

_SLICE_SECONDS: Final = 0.004
_SLICE_PAUSE: Final = 0.016
"""Seconds to yield to other tasks between two slices of work."""


class Backlog:
    """A deduplicating work queue that runs in short time slices on the event loop.

    Processing begins after `delay` seconds, and `on_done` is called whenever the queue empties.
    Create it on its event loop and call `stop` when done.
    """

    def __init__(self, on_done: Callable[[], None], delay: float) -> None:
        self._on_done = on_done
        self._due: dict[tuple[Callable[[str], None], str], None] = {}
        self._loop = asyncio.get_running_loop()
        self._begin = self._loop.time() + delay
        self._next: asyncio.Handle | None = None

    def __bool__(self) -> bool:
        """Return whether any work is pending."""
        return bool(self._due)

    def add(self, handle: Callable[[str], None], keys: Iterable[str]) -> None:
        """Queue a call to `handle` for each key, unless that call is already queued."""
        self._due.update(dict.fromkeys((handle, key) for key in keys))
        if self._due and self._next is None:
            self._next = self._loop.call_at(self._begin, self._run_slice)

    def run_now(self, handle: Callable[[str], None], key: str) -> None:
        """Make a call ahead of its turn, if it is queued."""
        if (handle, key) in self._due:
            del self._due[handle, key]
            handle(key)

    def stop(self) -> None:
        """Discard the pending work."""
        self._due.clear()

    def _run_slice(self) -> None:
        end = time.monotonic() + (0.0 if pacing.is_starting() else _SLICE_SECONDS)
        try:
            while self._due and time.monotonic() < end:
                (handle, key), _ = self._due.popitem()
                handle(key)
        finally:
            self._next = self._loop.call_later(_SLICE_PAUSE, self._run_slice) if self._due else None
            if not self._due:
                self._on_done()
