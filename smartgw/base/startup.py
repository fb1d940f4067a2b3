"""Postpones whatever requests do not need until a gateway with a large state serves again."""

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Final
from weakref import WeakKeyDictionary

_starting: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, asyncio.Event]()


@contextlib.contextmanager
def starting() -> Iterator[None]:
    """Hold back the background work of this event loop for the duration of a block."""
    loop = asyncio.get_running_loop()
    started = _starting[loop] = asyncio.Event()
    try:
        yield
    finally:
        started.set()
        if _starting.get(loop) is started:
            del _starting[loop]


def is_starting() -> bool:
    """Return whether background work is being held back."""
    return asyncio.get_running_loop() in _starting


async def after_start() -> None:
    """Wait while background work is being held back."""
    if (started := _starting.get(asyncio.get_running_loop())) is not None:
        await started.wait()
