"""An event loop with a virtual clock that skips all waiting.

The clock stands still while code runs, so a simulated day takes only as long as the work in it. Do
not use it with other processes, because they get no real time to respond.
"""

import asyncio
import selectors
from collections.abc import Mapping
from typing import Any


class FastClock(asyncio.SelectorEventLoop):
    """An event loop whose clock starts at zero."""

    def __init__(self) -> None:
        self.now = 0.0
        super().__init__(_TimeSkippingSelector(self))

    def time(self) -> float:
        """See `asyncio.AbstractEventLoop`."""
        return self.now


class _TimeSkippingSelector(selectors.BaseSelector):
    """A selector that advances the clock instead of waiting."""

    def __init__(self, clock: FastClock) -> None:
        self._clock = clock
        self._real = selectors.DefaultSelector()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Advance the clock by `timeout`. Without a timeout, block until a thread wakes
        the loop.
        """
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
