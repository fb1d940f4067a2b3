"""Works through many changes without delaying traffic."""

import asyncio
import time
from collections.abc import Callable, Iterable
from typing import Final

from smartgw.base import pacing

_SLICE_SECONDS: Final = 0.004
_SLICE_PAUSE: Final = 0.016
"""Seconds to yield to other tasks between two slices of work."""
_IDLE_PAUSE: Final = 0.001
"""The same while nothing else runs. A request that arrives meanwhile restores the longer pause."""
_IDLE_SHARE: Final = 0.15
"""An event loop that is busy for less than this share of a pause is only running its timers."""


def next_pause(planned: float, actual: float, cpu: float) -> float:
    """Return the seconds until the next slice, given the last pause and the CPU time used in it.

    A pause also ends late while the process has used up its share of a core.
    """
    is_idle = cpu < _IDLE_SHARE * actual and actual < planned + _SLICE_SECONDS
    return _IDLE_PAUSE if is_idle else _SLICE_PAUSE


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
        self._pause = _SLICE_PAUSE
        self._paused_at = self._cpu_at_pause = 0.0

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
        end = time.monotonic()
        if not pacing.is_starting():
            cpu = time.thread_time() - self._cpu_at_pause
            self._pause = next_pause(self._pause, end - self._paused_at, cpu)
            end += _SLICE_SECONDS
        try:
            while self._due and time.monotonic() < end:
                (handle, key), _ = self._due.popitem()
                handle(key)
        finally:
            self._paused_at = time.monotonic()
            self._cpu_at_pause = time.thread_time()
            self._next = self._loop.call_later(self._pause, self._run_slice) if self._due else None
            if not self._due:
                self._on_done()
