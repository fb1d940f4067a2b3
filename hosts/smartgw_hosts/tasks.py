"""Ends background tasks, and lets them wait in a way that can be ended."""

import asyncio
import contextlib


async def end(*tasks: "asyncio.Task[object] | None") -> None:
    """Cancel these tasks, and wait until they have ended. Their errors are ignored, and so is None.

    `asyncio.gather` would raise the errors.
    """
    running = [task for task in tasks if task is not None]
    for task in running:
        task.cancel()
    await asyncio.gather(*running, return_exceptions=True)


async def wait_at_most(event: asyncio.Event, seconds: float | None) -> None:
    """Wait until the event is set or the time is over. None: no limit.

    Before Python 3.12, `asyncio.wait_for` loses a cancellation that comes together with the event.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
