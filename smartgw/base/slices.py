"""Interrupts work that takes seconds, so that revocations and heartbeats do not wait for it.

Visitors are served by other processes, so work of up to about 100 ms needs none of this.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Final

from smartgw.base import startup

_SLICE_SECONDS: Final = 0.02
_PAUSE_SECONDS: Final = 0.001
"""Long enough for many iterations of the event loop, which a single change needs."""


async def sliced[T](items: Iterable[T], seconds: float = _SLICE_SECONDS) -> AsyncIterator[T]:
    """Iterate over items, and let other tasks run after every `seconds`."""
    until = time.monotonic() + seconds
    for item in items:
        yield item
        if time.monotonic() >= until:
            await asyncio.sleep(_PAUSE_SECONDS)
            until = time.monotonic() + seconds


async def run(work: Iterable[object]) -> None:
    """Exhaust an iterator that does a small part of some work in each step."""
    async for _ in sliced(work):
        pass


class Backlog:
    """A deduplicating work queue that runs in slices, once the gateway has started.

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
        is_held = startup.is_starting()
        end = time.monotonic() + _SLICE_SECONDS
        try:
            while self._due and not is_held and time.monotonic() < end:
                (handle, key), _ = self._due.popitem()
                handle(key)
        finally:
            pause = _SLICE_SECONDS if is_held else _PAUSE_SECONDS
            self._next = self._loop.call_later(pause, self._run_slice) if self._due else None
            if not self._due:
                self._on_done()
