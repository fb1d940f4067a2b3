"""An event loop whose clock stands still while anything runs, and passes over all waiting.

A day takes as long as what happens in it. Only for what waits by the loop: nothing may come from
another process, for which no time would pass.
"""

import asyncio
import selectors
from collections.abc import Mapping
from typing import Any


class FastClock(asyncio.SelectorEventLoop):
    """A loop that begins at 0 s."""

    def __init__(self) -> None:
        self.now = 0.0
        super().__init__(_Jump(self))

    def time(self) -> float:
        """See `asyncio.AbstractEventLoop`."""
        return self.now


class _Jump(selectors.BaseSelector):
    """A selector that moves the clock on in place of waiting."""

    def __init__(self, clock: FastClock) -> None:
        self._clock = clock
        self._real = selectors.DefaultSelector()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """See `selectors.BaseSelector`; without a timer a thread is awaited, as it is anywhere."""
        ready = self._real.select(None if timeout is None else 0)
        if not ready and timeout:
            self._clock.now += timeout
        return ready

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        """See `selectors.BaseSelector`."""
        return self._real.register(fileobj, events, data)

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        """See `selectors.BaseSelector`."""
        return self._real.unregister(fileobj)

    def get_map(self) -> Mapping[Any, selectors.SelectorKey]:
        """See `selectors.BaseSelector`."""
        return self._real.get_map()

    def close(self) -> None:
        """See `selectors.BaseSelector`."""
        self._real.close()
