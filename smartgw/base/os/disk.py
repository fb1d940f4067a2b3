"""Keeps disk writes off the event loop, because a stalled disk blocks them indefinitely."""

import asyncio
import queue
import threading
import weakref
from collections.abc import Callable
from concurrent import futures
from functools import partial
from typing import Final

STALL_SECONDS: Final = 0.5
"""An unsynced write normally takes microseconds, so the disk has stalled if it takes this long."""

# Stalled writes would fill the default executor, which host and cluster updates need.
_executor: Final = futures.ThreadPoolExecutor(16, "disk")

_Jobs = queue.SimpleQueue[tuple[Callable[[], object], futures.Future[None]] | None]


async def run[**P, T](work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Like `asyncio.to_thread`, for work that writes to the disk."""
    return await start(work, *args, **kwargs)


def start[**P, T](work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> asyncio.Future[T]:
    """Like `run`, without waiting for the result."""
    return asyncio.get_running_loop().run_in_executor(_executor, partial(work, *args, **kwargs))


class WriterThread:
    """Runs writes in order, for code that cannot await them. Callers must bound the queue."""

    def __init__(self, name: str) -> None:
        self._jobs: _Jobs = queue.SimpleQueue()
        self._last: futures.Future[None] | None = None
        self._overdue = False
        # A daemon thread does not keep the process from exiting.
        threading.Thread(target=_run_jobs, args=(self._jobs,), name=name, daemon=True).start()
        weakref.finalize(self, self._jobs.put, None)

    @property
    def queued(self) -> int:
        """The number of writes that have not started."""
        return self._jobs.qsize()

    @property
    def is_busy(self) -> bool:
        """Whether any write is unfinished."""
        return self._last is not None and not self._last.done()

    def submit(self, write: Callable[[], object]) -> futures.Future[None]:
        """Queue a write. The returned future receives its exception, if any."""
        if not self.is_busy:
            self._overdue = False
        self._last = futures.Future()
        self._jobs.put((write, self._last))
        return self._last

    def wait(self, seconds: float = STALL_SECONDS) -> bool:
        """Block until all writes have finished, and return whether they have.

        After one timeout, this returns at once until the thread has caught up.
        """
        if self._last is not None and not self._overdue:
            self._overdue = bool(futures.wait([self._last], seconds).not_done)
        return not self.is_busy


def _run_jobs(jobs: _Jobs) -> None:
    while (job := jobs.get()) is not None:
        write, result = job
        if result.set_running_or_notify_cancel():
            try:
                write()
            except Exception as error:
                result.set_exception(error)
            else:
                result.set_result(None)
        del job, write, result  # these may refer to the owner, whose removal ends the thread
