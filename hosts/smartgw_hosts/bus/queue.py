"""Queues NATS messages until discovery handles them.

Messages are handled in small batches so that they do not delay requests (contract 1.8). Slow work,
such as verifying signatures, runs in a thread.
"""

import asyncio
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from queue import SimpleQueue
from typing import ParamSpec, Protocol, TypeVar

from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

P = ParamSpec("P")
T = TypeVar("T")

QUEUED_BYTES = 32 << 20
"""Maximum size of unhandled messages across all subscriptions."""
TURN_SECONDS, BATCH_SECONDS = 0.000_04, 0.000_1
"""Time budgets for handlers: per event loop iteration, and across consecutive iterations before a
pause.
"""
PRESSING_TURN_SECONDS, PRESSING_BATCH_SECONDS = 0.000_1, 0.001
"""The budgets that apply when a queue is more than half full or a message has waited too long."""
LONG_SECONDS = 5.0
"""Queueing delay that counts as a backlog: a third of the default host lease (contract 1.5)."""
HURRIED_TURN_SECONDS = 0.001
"""The budget per iteration while no requests are being served. There are no pauses in that mode."""
PAUSE_SECONDS = 0.001
"""Pause between batches. A request needs several loop iterations, so yielding once is
not enough.
"""
JOBS = 64
"""Maximum number of jobs in progress."""
STACK_BYTES = 512 << 10
"""Stack size of the worker thread. The default of 8 MiB matters when address space is limited."""
PATIENCE_SECONDS = 0.005
"""If the worker thread has not completed a job within this time, the event loop runs it."""


@dataclass(frozen=True, slots=True)
class Delivery:
    """A message with its subject, reply subject and raw `headers`."""

    subject: str
    payload: bytes
    reply: str
    headers: bytes

    @property
    def size(self) -> int:
        """The approximate memory in bytes."""
        return 2 * (len(self.subject) + len(self.reply)) + len(self.payload) + len(self.headers)


class Job(Protocol):
    """The slow part of handling a message."""

    def work(self) -> None:
        """Do the slow work, usually in a thread.

        This method may modify only the job itself. It may run twice, even concurrently, and should
        release the GIL quickly.
        """

    def finish(self) -> None:
        """Process the result on the event loop."""


Handler = Callable[[Delivery], Job | None]
"""Handles a message and returns any remaining work as a job. Jobs finish in message order."""


@dataclass(slots=True)
class Feed:
    """A subscription's handler and queue limit."""

    handler: Handler
    limit: int
    queued: int = 0


class BusQueue:
    """The message queue shared by all `subscriptions`, which are keyed by subject.

    `before_batch` is called before each batch. `counters` must contain `drops` and
    `handler_errors`. Set `hurry` while no requests are being served to handle messages without
    pauses.
    """

    def __init__(
        self, counters: dict[str, int], say: RateLimitedLogger, before: Callable[[], None] | None
    ) -> None:
        self._before = before
        self.feeds: dict[str, Feed] = {}
        self._counters = counters
        self._log = say
        self._waiting: deque[tuple[Feed, Delivery, float] | asyncio.Future[None]] = deque()
        self._bytes = 0
        self._jobs: deque[_Begun] = deque()
        self._begun_now: list[_Begun] = []  # not yet submitted to the worker thread
        self._scheduled = False
        self._spent = 0.0
        self._helper: _Thread | None = None
        self.hurry = False

    def add(self, name: str, delivery: Delivery) -> None:
        """Queue a message for a subscription, or drop it if the queue is full."""
        feed, size = self.feeds[name], delivery.size
        if feed.queued >= feed.limit or self._bytes + size > QUEUED_BYTES:
            self._counters["drops"] += 1
            self._log(
                logging.WARNING,
                f"drop {name}",
                f"nats: queue is full, dropped a message for {name}",
            )
            return
        feed.queued += 1
        self._bytes += size
        self._waiting.append((feed, delivery, time.monotonic()))
        self._schedule()

    async def handled(self) -> None:
        """Wait until all currently queued messages have been handled."""
        if self._waiting or self._jobs:
            done = asyncio.get_running_loop().create_future()
            self._waiting.append(done)
            self._schedule()
            await done

    def close(self) -> None:
        """Drop all messages and stop the worker thread."""
        for waiting in self._waiting:
            if isinstance(waiting, asyncio.Future) and not waiting.done():
                waiting.set_result(None)
        for parts in (self._waiting, self._jobs, self._begun_now):
            parts.clear()
        if self._helper is not None:
            self._helper.end()
            self._helper = None

    def pressing(self, now: float) -> bool:
        """Return whether the backlog is large enough to give the next batch more time."""
        if 2 * self._bytes > QUEUED_BYTES:
            return True
        first = self._waiting[0] if self._waiting else None
        if isinstance(first, tuple) and now - first[2] > LONG_SECONDS:
            return True
        return any(2 * feed.queued > feed.limit for feed in self.feeds.values())

    # --- batch processing

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._turn)

    def _turn(self) -> None:
        """Handle one batch, and schedule the next."""
        if self._before is not None:
            self._run(self._before)
        begun = now = time.monotonic()
        turn, batch, pause, patience = TURN_SECONDS, BATCH_SECONDS, PAUSE_SECONDS, PATIENCE_SECONDS
        if self.hurry:
            turn, batch, pause, patience = HURRIED_TURN_SECONDS, float("inf"), 0.0, 0.0
        elif self.pressing(now):
            turn, batch = PRESSING_TURN_SECONDS, PRESSING_BATCH_SECONDS
        while now < begun + turn and (self._finish_one(now - patience) or self._begin_one(now)):
            now = time.monotonic()
        self._spent += now - begun
        loop = asyncio.get_running_loop()
        if self._spent < batch and (self._may_finish(now - patience) or self._may_begin()):
            loop.call_soon(self._turn)
            return
        self._spent = 0.0
        if self._begun_now:
            self._have_help(tuple(self._begun_now))
            self._begun_now.clear()
        self._scheduled = bool(self._jobs or self._waiting)
        if self._scheduled:
            loop.call_later(pause, self._turn)

    def _have_help(self, jobs: Sequence["_Begun"]) -> None:
        try:
            if self._helper is None:
                self._helper = _Thread()
            self._helper.help_with(jobs)
        except RuntimeError as error:  # cannot start a thread, so the event loop runs the jobs
            self._log(
                logging.WARNING,
                "thread",
                f"nats: cannot start the signature verification thread: {error}",
            )

    def _may_begin(self) -> bool:
        """Return whether another message may start before the current jobs have finished."""
        if not self._waiting or len(self._jobs) >= JOBS:
            return False
        return not (self._jobs and isinstance(self._waiting[0], asyncio.Future))

    def _begin_one(self, now: float) -> bool:
        if not self._may_begin():
            return False
        entry = self._waiting.popleft()
        if isinstance(entry, asyncio.Future):
            if not entry.done():
                entry.set_result(None)
            return True
        feed, delivery, _ = entry
        job = self._run(feed.handler, delivery)
        if job is None:
            self._took(feed, delivery.size)
        else:
            begun = _Begun(feed, delivery.size, job, now)
            self._jobs.append(begun)
            if not self.hurry:  # in hurry mode the event loop does not wait for the thread
                self._begun_now.append(begun)
        return True

    def _may_finish(self, long_ago: float) -> bool:
        """Return whether the worker thread has completed the first job or has run out of time."""
        return bool(self._jobs) and (self._jobs[0].worked or self._jobs[0].at <= long_ago)

    def _finish_one(self, long_ago: float) -> bool:
        if not self._may_finish(long_ago):
            return False
        begun = self._jobs.popleft()
        self._run(begun.finish)
        self._took(begun.feed, begun.size)
        return True

    def _took(self, feed: Feed, size: int) -> None:
        feed.queued -= 1
        self._bytes -= size

    def _run(self, part: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T | None:
        try:
            return part(*args, **kwargs)
        # A handler can also raise CancelledError by reading a canceled future. Neither may stop the
        # queue.
        except (Exception, asyncio.CancelledError) as error:
            self._counters["handler_errors"] += 1
            self._log(logging.ERROR, "handler", "nats: a message handler failed", error=error)
            return None


@dataclass(slots=True)
class _Begun:
    feed: Feed
    size: int
    job: Job
    at: float
    worked: bool = False
    error: BaseException | None = None

    def work(self) -> None:
        if not self.worked:
            try:
                self.job.work()
            except (Exception, asyncio.CancelledError) as error:
                self.error = error
            self.worked = True

    def finish(self) -> None:
        self.work()
        if self.error is not None:
            raise self.error
        self.job.finish()


class _Thread:
    """A worker thread that runs jobs.

    A busy event loop rarely releases the GIL, so the loop runs a job itself after a timeout. Both
    may end up running the same job.
    """

    def __init__(self) -> None:
        self._batches: SimpleQueue[Sequence[_Begun]] = SimpleQueue()
        self._runner = threading.Thread(target=self._run, name="bus jobs", daemon=True)
        before = threading.stack_size(STACK_BYTES)
        try:
            self._runner.start()
        finally:
            threading.stack_size(before)

    def help_with(self, jobs: Sequence[_Begun]) -> None:
        if self._batches.qsize() < JOBS:  # otherwise the thread is too far behind
            self._batches.put(jobs)

    def end(self) -> None:
        """Stop the thread and wait up to one second for it to exit."""
        self._batches.put(())
        self._runner.join(1.0)

    def _run(self) -> None:
        while jobs := self._batches.get():
            for job in jobs:
                job.work()
