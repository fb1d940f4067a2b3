"""The owner of background work, helpers for waiting, and the graceful shutdown timeouts."""

import asyncio
import contextlib
import errno
import logging
import time
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from dataclasses import dataclass
from typing import Final, Self

from smartgw_hosts.backoff import backoff_delay
from smartgw_hosts.ticks import until_tick

type Work = Callable[[], Awaitable[object] | None]

_FIRST_RESTART_SECONDS: Final = 0.5
_MAX_RESTART_SECONDS: Final = 30.0
_REPEATED: Final = 3
"""The number of errors at which a job counts as failing."""
_FORGET_SECONDS: Final = 120.0
"""A job's errors are forgotten after this long without another."""
_LOG_SECONDS: Final = 60.0
"""The time between the log entries of a failing job."""

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class JobErrors:
    """The recent errors of a job. The times are monotonic."""

    job: str
    count: int = 0
    kind: str = ""
    """The class of the last error. Its text could contain secrets, so only the log has that."""
    last_at: float = 0.0
    logged_at: float = 0.0
    is_exhausted: bool = False
    """Whether the process had no free descriptors, which is not a bug in the job."""


_with_errors: Final[weakref.WeakKeyDictionary[Tasks, asyncio.AbstractEventLoop]] = (
    weakref.WeakKeyDictionary()
)


def failing_jobs() -> list[JobErrors]:
    """Return the jobs of this process that keep raising errors."""
    now = time.monotonic()
    return [
        errors
        for tasks, loop in list(_with_errors.items())  # some belong to the loops of other threads
        for errors in list(tasks.errors.values())
        if errors.count >= _REPEATED
        and now - errors.last_at < _FORGET_SECONDS
        and not errors.is_exhausted
        and loop.is_running()
    ]


class Tasks:
    """Owns background jobs that stop together. Call `stop` or `close`, or use `async with`.

    An error never ends a job or its neighbors: it is logged, and the job runs again after a delay.
    `failing_jobs` lists those for which that keeps happening. Operators see a job's `name`, so it
    is a short noun phrase such as "usage writer", without the names of customers.
    """

    def __init__(self) -> None:
        self.errors: dict[str, JobErrors] = {}
        self._running: dict[str, set[asyncio.Task[None]]] = {}
        self._group: asyncio.TaskGroup | None = None
        self._keeper: asyncio.Task[None] | None = None
        self._is_closed = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    def supervise(self, work: Work, *, name: str) -> asyncio.Task[None]:
        """Run `work` until it returns, starting it again after each error."""

        async def job() -> None:
            while True:
                if (delay := await self._attempt(work, name)) is None:
                    return
                await asyncio.sleep(delay)

        return self._start(job(), name)

    def every(self, interval: float, work: Work, *, name: str) -> asyncio.Task[None]:
        """Run `work` now and at every tick. A failed run is repeated by the next tick at latest."""

        async def job() -> None:
            while True:
                delay = await self._attempt(work, name)
                await asyncio.sleep(
                    min(delay or interval * 2, until_tick(interval, time.monotonic()))
                )

        return self._start(job(), name)

    def when(self, event: asyncio.Event, work: Work, *, name: str) -> asyncio.Task[None]:
        """Clear the event and run `work` whenever it is set. A failed run is repeated."""

        async def job() -> None:
            while await event.wait():
                event.clear()
                if (delay := await self._attempt(work, name)) is not None:
                    event.set()
                    await asyncio.sleep(delay)

        return self._start(job(), name)

    def once(self, work: Coroutine[object, None, object], *, name: str) -> asyncio.Task[None]:
        """Run work that must not be repeated, or that its caller repeats when it is due."""

        unstarted = [work]

        async def job() -> None:
            with self.guard(name):
                await unstarted.pop()

        def close_if_unstarted(_: object) -> None:
            if unstarted:  # canceled before it began, which Python would warn about
                work.close()

        task = self._start(job(), name)
        task.add_done_callback(close_if_unstarted)
        return task

    @contextlib.contextmanager
    def guard(self, name: str) -> Iterator[None]:
        """Log and count an error in one step of a job, whose other steps must still run."""
        try:
            yield
        except Exception as error:
            self._record(name, error)

    def running(self, name: str) -> int:
        """Return the number of unfinished jobs with a name."""
        return sum(not task.done() for task in self._running.get(name, ()))

    async def stop(self) -> None:
        """Cancel all jobs and wait for them to end. New ones can be started afterward."""
        if self._group is not None and self._keeper is not None and not self._keeper.done():
            self._group.cancel()
            await asyncio.wait([self._keeper])
        self.errors.clear()

    async def close(self) -> None:
        """Stop for good: a job that is started later is canceled before it begins."""
        self._is_closed = True
        await self.stop()

    async def _attempt(self, work: Work, name: str) -> float | None:
        """Run `work`. Return the seconds until it should run again if it failed, or else None."""
        delay = None
        try:
            if (result := work()) is not None:
                await result
        except asyncio.CancelledError as error:
            if _is_canceled():
                raise
            delay = self._record(name, error)  # it waited for something that another task canceled
        except Exception as error:
            delay = self._record(name, error)
        if _is_canceled():  # the work swallowed the cancellation, or failed while cleaning up
            raise asyncio.CancelledError
        return delay

    def _record(self, name: str, error: BaseException) -> float:
        """Log and count an error, and return the seconds until the next attempt."""
        now = time.monotonic()
        self.errors = {
            job: each for job, each in self.errors.items() if now - each.last_at < _FORGET_SECONDS
        }
        errors = self.errors.setdefault(name, JobErrors(name))
        _with_errors[self] = asyncio.get_running_loop()
        errors.count += 1
        errors.kind = type(error).__name__
        errors.last_at = now
        errors.is_exhausted = getattr(error, "errno", None) in (errno.EMFILE, errno.ENFILE)
        is_new = errors.count <= (1 if errors.is_exhausted else _REPEATED)
        if is_new or now - errors.logged_at >= _LOG_SECONDS:
            errors.logged_at = now
            traceback = None if errors.is_exhausted else error
            _log.error("background job %r failed: %r", name, error, exc_info=traceback)
        return backoff_delay(errors.count - 1, _FIRST_RESTART_SECONDS, _MAX_RESTART_SECONDS)

    def _start(self, job: Coroutine[object, None, None], name: str) -> asyncio.Task[None]:
        if self._is_closed or (self._running and self._keeper and self._keeper.cancelling()):
            task = asyncio.create_task(job, name=name)
            task.cancel()
            return task
        if self._group is None or not self._running:
            # A group needs a task to wait in. That ends with the last job, so idle owners are free.
            group = self._group = asyncio.TaskGroup()
            first: list[asyncio.Task[None]] = []

            async def keep() -> None:
                async with group:
                    first.append(group.create_task(job, name=name))

            loop = asyncio.get_running_loop()
            self._keeper = asyncio.Task(keep(), loop=loop, name="tasks", eager_start=True)
            task = first.pop()
        else:
            task = self._group.create_task(job, name=name)
        namesakes = self._running.setdefault(name, set())
        namesakes.add(task)

        def forget(task: asyncio.Task[None]) -> None:
            namesakes.remove(task)
            if not namesakes:
                del self._running[name]

        task.add_done_callback(forget)
        return task


def _is_canceled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


async def first_of[T](*works: Coroutine[object, None, T]) -> T:
    """Return or raise what the first of `works` to finish does, and cancel the others."""
    tasks = [asyncio.create_task(work) for work in works]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(task for task in tasks if task.done()).result()
    finally:
        await cancel_and_wait(*tasks)


async def cancel_and_wait(*tasks: asyncio.Task[object] | None) -> None:
    """Cancel the tasks and wait for them to finish, ignoring their errors and any None values."""
    running = [task for task in tasks if task is not None]
    for task in running:
        task.cancel()
    await asyncio.gather(*running, return_exceptions=True)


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
