"""Queues NATS messages until discovery handles them.

Messages are handled in batches that take turns with the event loop's other work. Slow work, such as
verifying signatures, runs in a thread.
"""

import asyncio
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Protocol

from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

MAX_QUEUED_BYTES = 32 << 20
"""Maximum size of unhandled messages across all subscriptions."""
ITERATION_SECONDS, BATCH_SECONDS = 0.005, 0.01
"""Time budgets for handlers: per event loop iteration, and across consecutive iterations before a
pause. A gateway's background jobs take turns of 20 ms, and would starve much shorter ones.
"""
BACKLOG_ITERATION_SECONDS, BACKLOG_BATCH_SECONDS = 0.02, 0.02
"""The budgets that apply when a queue is more than half full or a message has waited too long."""
BACKLOG_AGE_SECONDS = 5.0
"""Queueing delay that counts as a backlog: a third of the default host lease."""
HURRY_ITERATION_SECONDS = 0.02
"""The budget per iteration while no requests are being served. There are no pauses in that mode."""
PAUSE_SECONDS = 0.001
"""Pause between batches. A request needs several loop iterations, so yielding once is
not enough.
"""
MAX_JOBS = 64
"""Maximum number of jobs in progress."""
STACK_BYTES = 512 << 10
"""Stack size of the worker thread. The default of 8 MiB matters when address space is limited."""
JOB_WAIT_TIMEOUT = 0.005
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
class QueuedSubscription:
    """A subscription's handler and queue limit."""

    handler: Handler
    limit: int
    queued: int = 0


class NatsQueue:
    """The message queue shared by all `subscriptions`, which are keyed by subject.

    `counters` must contain `drops` and `handler_errors`. Set `hurry` while no requests are being
    served to handle messages without pauses.
    """

    def __init__(self, counters: dict[str, int], log: RateLimitedLogger) -> None:
        self.subscriptions: dict[str, QueuedSubscription] = {}
        self._counters = counters
        self._log = log
        self._waiting: deque[tuple[QueuedSubscription, Delivery, float] | asyncio.Future[None]] = (
            deque()
        )
        self._bytes = 0
        self._jobs: deque[_PendingJob] = deque()
        self._unsubmitted: list[_PendingJob] = []  # not yet submitted to the worker thread
        self._scheduled = False
        self._spent = 0.0
        self._worker: _WorkerThread | None = None
        self.hurry = False

    def add(self, name: str, delivery: Delivery) -> None:
        """Queue a message for a subscription, or drop it if the queue is full."""
        subscription, size = self.subscriptions[name], delivery.size
        if subscription.queued >= subscription.limit or self._bytes + size > MAX_QUEUED_BYTES:
            self._counters["drops"] += 1
            self._log(
                logging.WARNING,
                f"drop {name}",
                f"nats: queue is full, dropped a message for {name}",
            )
            return
        subscription.queued += 1
        self._bytes += size
        self._waiting.append((subscription, delivery, time.monotonic()))
        self._schedule()

    async def wait_handled(self) -> None:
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
        for parts in (self._waiting, self._jobs, self._unsubmitted):
            parts.clear()
        if self._worker is not None:
            self._worker.stop()
            self._worker = None

    def is_backlogged(self, now: float) -> bool:
        """Return whether the backlog is large enough to give the next batch more time."""
        if 2 * self._bytes > MAX_QUEUED_BYTES:
            return True
        first = self._waiting[0] if self._waiting else None
        if isinstance(first, tuple) and now - first[2] > BACKLOG_AGE_SECONDS:
            return True
        return any(
            2 * subscription.queued > subscription.limit
            for subscription in self.subscriptions.values()
        )

    # --- batch processing

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._run_batch)

    def _run_batch(self) -> None:
        """Handle one batch, and schedule the next."""
        started_at = now = time.monotonic()
        budget, batch, pause, job_timeout = (
            ITERATION_SECONDS,
            BATCH_SECONDS,
            PAUSE_SECONDS,
            JOB_WAIT_TIMEOUT,
        )
        if self.hurry:
            budget, batch, pause, job_timeout = HURRY_ITERATION_SECONDS, float("inf"), 0.0, 0.0
        elif self.is_backlogged(now):
            budget, batch = BACKLOG_ITERATION_SECONDS, BACKLOG_BATCH_SECONDS
        while now < started_at + budget and (
            self._finish_next(now - job_timeout) or self._start_next(now)
        ):
            now = time.monotonic()
        self._spent += now - started_at
        loop = asyncio.get_running_loop()
        if self._spent < batch and (self._can_finish(now - job_timeout) or self._can_start()):
            loop.call_soon(self._run_batch)
            return
        self._spent = 0.0
        if self._unsubmitted:
            self._submit(tuple(self._unsubmitted))
            self._unsubmitted.clear()
        self._scheduled = bool(self._jobs or self._waiting)
        if self._scheduled:
            loop.call_later(pause, self._run_batch)

    def _submit(self, jobs: Sequence[_PendingJob]) -> None:
        try:
            if self._worker is None:
                self._worker = _WorkerThread()
            self._worker.submit(jobs)
        except RuntimeError as error:  # cannot start a thread, so the event loop runs the jobs
            self._log(
                logging.WARNING,
                "thread",
                f"nats: cannot start the signature verification thread: {error}",
            )

    def _can_start(self) -> bool:
        """Return whether another message may start before the current jobs have finished."""
        if not self._waiting or len(self._jobs) >= MAX_JOBS:
            return False
        return not (self._jobs and isinstance(self._waiting[0], asyncio.Future))

    def _start_next(self, now: float) -> bool:
        if not self._can_start():
            return False
        entry = self._waiting.popleft()
        if isinstance(entry, asyncio.Future):
            if not entry.done():
                entry.set_result(None)
            return True
        subscription, delivery, _ = entry
        job = self._run(subscription.handler, delivery)
        if job is None:
            self._release(subscription, delivery.size)
        else:
            pending = _PendingJob(subscription, delivery.size, job, now)
            self._jobs.append(pending)
            if not self.hurry:  # in hurry mode the event loop does not wait for the thread
                self._unsubmitted.append(pending)
        return True

    def _can_finish(self, cutoff: float) -> bool:
        """Return whether the first job is complete or has timed out in the worker thread."""
        return bool(self._jobs) and (self._jobs[0].completed or self._jobs[0].started_at <= cutoff)

    def _finish_next(self, cutoff: float) -> bool:
        if not self._can_finish(cutoff):
            return False
        pending = self._jobs.popleft()
        self._run(pending.finish)
        self._release(pending.subscription, pending.size)
        return True

    def _release(self, subscription: QueuedSubscription, size: int) -> None:
        subscription.queued -= 1
        self._bytes -= size

    def _run[**P, T](self, callback: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T | None:
        try:
            return callback(*args, **kwargs)
        # A handler can also raise CancelledError by reading a canceled future. Neither may stop the
        # queue.
        except (Exception, asyncio.CancelledError) as error:
            self._counters["handler_errors"] += 1
            self._log(logging.ERROR, "handler", "nats: a message handler failed", error=error)
            return None


@dataclass(slots=True)
class _PendingJob:
    subscription: QueuedSubscription
    size: int
    job: Job
    started_at: float
    completed: bool = False
    error: BaseException | None = None

    def work(self) -> None:
        if not self.completed:
            try:
                self.job.work()
            except (Exception, asyncio.CancelledError) as error:
                self.error = error
            self.completed = True

    def finish(self) -> None:
        self.work()
        if self.error is not None:
            raise self.error
        self.job.finish()


class _WorkerThread:
    """A worker thread that runs jobs.

    A busy event loop rarely releases the GIL, so the loop runs a job itself after a timeout. Both
    may end up running the same job.
    """

    def __init__(self) -> None:
        self._batches: SimpleQueue[Sequence[_PendingJob]] = SimpleQueue()
        self._worker_thread = threading.Thread(target=self._run, name="bus jobs", daemon=True)
        previous_size = threading.stack_size(STACK_BYTES)
        try:
            self._worker_thread.start()
        finally:
            threading.stack_size(previous_size)

    def submit(self, jobs: Sequence[_PendingJob]) -> None:
        if self._batches.qsize() < MAX_JOBS:  # otherwise the thread is too far behind
            self._batches.put(jobs)

    def stop(self) -> None:
        """Stop the thread and wait up to one second for it to exit."""
        self._batches.put(())
        self._worker_thread.join(1.0)

    def _run(self) -> None:
        while jobs := self._batches.get():
            for job in jobs:
                job.work()
