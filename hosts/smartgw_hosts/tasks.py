"""Helpers for running and canceling background tasks, and the graceful shutdown timeouts."""

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import Final


async def cancel_and_wait(*tasks: asyncio.Task[object] | None) -> None:
    """Cancel the tasks and wait for them to finish, ignoring their errors and any None values."""
    running = [task for task in tasks if task is not None]
    for task in running:
        task.cancel()
    await asyncio.gather(*running, return_exceptions=True)


class BackgroundService:
    """A base class for services that keep at most one background task, in `_task`."""

    _task: asyncio.Task[None] | None = None

    async def stop(self) -> None:
        """Cancel the background task, if there is one, and wait for it to finish."""
        await cancel_and_wait(self._task)


def spawn(
    tasks: set[asyncio.Task[None]], work: Coroutine[object, None, None], name: str | None = None
) -> None:
    """Start a task and keep it in `tasks` until it ends, because the event loop does not."""
    task = asyncio.create_task(work, name=name)
    tasks.add(task)
    task.add_done_callback(tasks.discard)


async def wait_at_most(event: asyncio.Event, seconds: float | None) -> None:
    """Wait until the event is set or the timeout expires. None means no timeout."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()


SHUTDOWN_TIMEOUT: Final = 5.0
"""Default time, in seconds, for requests and streams to finish. It is short, because a host cannot
restart until it has exited, and gateways hold new requests for only 10 seconds.
"""
_MAX_TIMEOUT: Final = 86_400


def check_shutdown_timeout(seconds: float) -> float:
    """Return a valid shutdown timeout. Raises ValueError."""
    if not 0 <= seconds <= _MAX_TIMEOUT:
        raise ValueError(f"the shutdown timeout must be between 0 and {_MAX_TIMEOUT} seconds")
    return seconds
