"""Supervises one worker process, and sends it the published topics.

A worker that dies or hangs is replaced, and its totals are preserved. Messages are not queued for a
lagging worker: the feed only records which topics and keys have changed, and looks up their values
when the channel has room.
"""

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

from smartgw.control.workers.launcher import Launcher, WorkerProcess
from smartgw.control.workers.loop_lag import Lag
from smartgw.proxy.worker.channel import (
    LIMIT_TABLE,
    Ack,
    CallRequest,
    CallResponse,
    Channel,
    Configure,
    Message,
    Publication,
    Signal,
    WorkerReport,
)
from smartgw.proxy.worker.data_plane import ProcessConfig, new_replica_id
from smartgw.proxy.worker.drain import DrainStep
from smartgw.proxy.worker.topics import (
    APPS,
    APPS_COMMITTED,
    WORKER_EXITED,
    DeferredTopic,
    Handlers,
    KeyedTopic,
    Stage,
    Topic,
)
from smartgw.settings.gateway import Settings
from smartgw.telemetry.counters import Counters, add, export_counters
from smartgw.telemetry.traffic_counts import TrafficCounts
from smartgw.transport.listeners import ListeningSocket
from smartgw_hosts.tasks import Tasks, first_of


class Retained(NamedTuple):
    """The current value of a topic, and the number of times it has been published.

    The value of a keyed topic is a dict or a `LazyTable`.
    """

    value: Any
    version: int


class LazyTable(NamedTuple):
    """The table of a keyed topic whose values are computed only when they are sent."""

    get: Callable[[str], object]
    keys: Callable[[], Iterable[str]]


class Feed:
    """Delivers topic updates to one worker process, for the lifetime of that process.

    Attributes:
        sent: The last version of each topic that was sent completely, by name.
        acknowledged: The last version of each topic that the worker has acknowledged, by name.
    """

    def __init__(self, channel: Channel, retained: Mapping[Topic[Any], Retained]) -> None:
        self.channel = channel
        self.sent = Counter[str]()
        self.acknowledged = Counter[str]()
        self._retained = retained
        self._due: dict[Topic[Any], dict[str, None]] = {}
        self._linked: list[Collection[str]] = []
        self._wake = asyncio.Event()
        self._progress = asyncio.Event()
        self._is_closed = False
        self._replayed = False
        self._resume_due = False
        for topic, (value, _) in retained.items():
            self.changed(topic, value.keys() if isinstance(topic, KeyedTopic) else ())

    def changed(
        self, topic: Topic[Any], keys: Iterable[str] = (), linked: Sequence[Collection[str]] = ()
    ) -> None:
        """Mark a topic, or some of its keys, as due. Repeated changes are sent once."""
        if topic.stage is Stage.IMMEDIATE:
            self.channel.notify(topic, self._retained[topic].value)
            return
        self._due.setdefault(topic, {}).update(dict.fromkeys(keys))
        self._linked += linked
        self._wake.set()

    def acknowledge(self, topic_name: str, version: int) -> None:
        """Record that the worker has applied a version of a topic."""
        self.acknowledged[topic_name] = version
        self._progress.set()

    async def wait_acknowledged(self, topic: Topic[Any], version: int) -> None:
        """Wait until the worker has applied a version of a topic, or has exited."""
        while self.acknowledged[topic.name] < version and not self._is_closed:
            self._progress.clear()
            await self._progress.wait()

    def close(self) -> None:
        """End all calls and waits, because the worker has exited."""
        self.channel.fail_calls()
        self._is_closed = True
        self._progress.set()

    def run_drain_step(self, step: DrainStep) -> None:
        """Send a drain step. A worker resumes only after it has received the full state."""
        self._resume_due = step is DrainStep.RESUME and not self._replayed
        if not self._resume_due:
            self.channel.send(step)

    async def run(self, accepting: Callable[[], bool]) -> None:
        """Send the full state, signal whether to accept clients, and then stream changes."""
        await self._send_due()
        self.channel.send(Signal.ACCEPT if accepting() else Signal.STAND_BY)
        self._replayed = True
        if self._resume_due:
            self.run_drain_step(DrainStep.RESUME)
        while True:
            await self._wake.wait()
            self._wake.clear()
            await self._send_due()

    async def _send_due(self) -> None:
        while self._due:
            due, self._due = self._due, {}
            linked, self._linked = self._linked, []
            # Snapshot the values, because a later state could include only part of a newer change.
            current = {topic: self._retained[topic] for topic in due}
            for topic in sorted(due, key=lambda item: item.stage):
                value, version = current[topic]
                if isinstance(topic, KeyedTopic):
                    for part in topic.split(due[topic], value.get):
                        await self._send(Publication(topic.name, part))
                else:
                    deferred = isinstance(topic, DeferredTopic)
                    await self._send(Publication(topic.name, value, deferred))
                if topic is APPS:
                    await self._send(Publication(APPS_COMMITTED.name, linked))
                if topic.acknowledged:
                    self.channel.send(Ack(topic.name, version))
                self.sent[topic.name] = version

    async def _send(self, message: Message) -> None:
        self.channel.send(message)
        # Let other tasks run even if the worker keeps up.
        await asyncio.sleep(0)
        await self.channel.wait_writable()


_log = logging.getLogger(__name__)

MIN_RESTART_SECONDS = 0.25
MAX_RESTART_SECONDS = 10.0
STABLE_UPTIME_SECONDS = 10.0
"""A worker that ran at least this long is not considered to be in a crash loop."""
SILENT_TICKS = 10
STARTING_TICKS = 30
"""A new worker sends nothing until the interpreter has started, which is slow on a busy machine."""


class RestartBackoff:
    """Applies exponential backoff to the restarts of a crashing worker.

    Attributes:
        count: The number of crashes in this slot.
    """

    def __init__(self) -> None:
        self.count = 0
        self._delay = 0.0

    def record_crash(self, uptime: float) -> float:
        """Record a crash, and return the restart delay in seconds, which is 0 after a
        long uptime.
        """
        self.count += 1
        if uptime >= STABLE_UPTIME_SECONDS:
            self._delay = 0.0
        delay = self._delay
        self._delay = min(MAX_RESTART_SECONDS, max(MIN_RESTART_SECONDS, delay * 2))
        return delay


class Watchdog:
    """Detects a hung worker by counting supervisor ticks since its last message.

    Ticks are used instead of time, because this process cannot receive messages while it is
    suspended.
    """

    def __init__(self) -> None:
        self._ticks_left = STARTING_TICKS

    def reset(self) -> None:
        """Restart the count after a message."""
        self._ticks_left = SILENT_TICKS

    def tick(self) -> bool:
        """Count a tick. Return whether the worker counts as stuck."""
        self._ticks_left -= 1
        return self._ticks_left < 0


def _kernel_state(pid: int | None) -> str:
    """Describe a process's kernel state and wait channel, for logs."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
        return f", state {state} in {Path(f'/proc/{pid}/wchan').read_text()}"
    except OSError, IndexError:
        return ""


@dataclass
class PoolState:
    """State shared by a pool's slots, including everything that is sent to a new worker.

    Attributes:
        handlers: The control plane's handlers for the workers' events and calls.
        traffic: The workers' counts by app and host since they were last collected.
    """

    settings: Settings
    api: str | None
    process: ProcessConfig
    listeners: Sequence[ListeningSocket]
    launcher: Launcher
    handlers: Handlers
    retained: dict[Topic[Any], Retained] = field(default_factory=dict)
    traffic: TrafficCounts = field(default_factory=TrafficCounts)
    lag: Lag = field(default_factory=Lag)
    retiring: bool = False
    accepting: bool = False
    stopped: bool = False

    def configuration(self, replica_id: str) -> Configure:
        """Return a worker's settings."""
        values = self.settings.model_dump(mode="json")
        return Configure(values, self.api, replace(self.process, replica_id=replica_id))

    def run_drain_step(self, step: DrainStep) -> None:
        """Record a drain step, so that it applies to workers that start later."""
        if step is DrainStep.RETIRE:
            self.retiring = True
        elif step is DrainStep.STOP:
            self.accepting = False
            self.stopped = True
        elif step is DrainStep.RESUME:
            self.retiring = False
            self.accepting = True
            self.stopped = False


def _empty_report() -> WorkerReport:
    return WorkerReport(export_counters(Counters()), TrafficCounts())


class WorkerSlot:
    """Keeps one worker process running.

    Attributes:
        replica_id: The current worker's `ProcessConfig.replica_id`, or "" between two workers.
        feed: The current worker's feed, or None between two workers.
        report: The current worker's last report.
        exited: The sum of the last reports of this slot's earlier workers.
    """

    def __init__(self, number: int, pool: PoolState) -> None:
        self.number = number
        self.replica_id = ""
        self.feed: Feed | None = None
        self.serving = asyncio.Event()
        self.restarts = RestartBackoff()
        self.report = self.exited = _empty_report()
        self._pool = pool
        self._process: WorkerProcess | None = None
        self._watchdog = Watchdog()
        self._is_closed = asyncio.Event()
        self._next_report: asyncio.Future[None] | None = None
        self._supervisor: asyncio.Task[None] | None = None
        self._tasks = Tasks()
        self._stopping = False

    @property
    def pid(self) -> int | None:
        """The worker's process id, or None while it is being replaced."""
        return None if self._process is None else self._process.pid

    @property
    def cpu(self) -> float:
        """CPU seconds of all workers of this slot."""
        return self.report.cpu + self.exited.cpu

    @property
    def memory(self) -> int:
        """The worker's resident memory in bytes, as last reported."""
        return self.report.memory

    def start(self) -> None:
        """Start supervising a worker. Does nothing if already started."""
        if self._supervisor is None or self._supervisor.done():
            self._supervisor = self._tasks.supervise(self._supervise, name="worker restarts")

    async def stop(self, timeout: float) -> None:
        """Stop the worker. Kill it after `timeout` seconds."""
        self._stopping = True
        self.send(Signal.STOP)
        if self._supervisor is None:
            return
        if self._process is None:
            self._supervisor.cancel()
        _, pending = await asyncio.wait([self._supervisor], timeout=timeout)
        if pending:
            self.kill()
            await asyncio.wait([self._supervisor])

    def send(self, message: Message) -> None:
        """Send a message to the worker, if there is one, ahead of any pending topics."""
        if self.feed is not None:
            self.feed.channel.send(message)

    def refresh(self) -> asyncio.Future[None]:
        """Request a report. The future completes with the next report or when the worker exits."""
        if self._next_report is None:
            self._next_report = asyncio.get_running_loop().create_future()
            self.send(Signal.REPORT)
        return asyncio.shield(self._next_report)

    def kill(self) -> None:
        """Kill the worker. It is replaced, unless the slot is stopping."""
        if self._process is not None:
            self._process.kill()

    def tick(self) -> None:
        """Kill the worker if it has been silent for too long. Called once a second."""
        if self.feed is not None and self._watchdog.tick():
            kernel_state = _kernel_state(self.pid)
            _log.error(
                "worker %d (pid %s%s) is not responding; killing it",
                self.number,
                self.pid,
                kernel_state,
            )
            self.kill()

    async def _supervise(self) -> None:
        loop = asyncio.get_running_loop()
        while not (self._stopping or self._pool.stopped):
            started_at = loop.time()
            failure: Exception | None = None
            try:
                outcome = await self._run_process()
            except OSError as error:
                outcome = f"could not be started: {error}"
            except Exception as error:  # an internal error must not leave the slot empty
                outcome, failure = (
                    f"was stopped after an internal error: {type(error).__name__}",
                    error,
                )
            self._clean_up()
            if self._stopping:
                return
            if self._pool.stopped:
                _log.info("worker %d %s; not restarting it during a drain", self.number, outcome)
                return
            delay = self.restarts.record_crash(loop.time() - started_at)
            _log.error(
                "worker %d %s; restarting it in %.2f s",
                self.number,
                outcome,
                delay,
                exc_info=failure,
            )
            await asyncio.sleep(delay)

    async def _run_process(self) -> str:
        pool = self._pool
        descriptors = [(listener.name, listener.socket.fileno()) for listener in pool.listeners]
        if pool.process.limit_table is not None:
            descriptors.append((LIMIT_TABLE, pool.process.limit_table))
        self._process = await pool.launcher.launch(descriptors)
        self._is_closed.clear()
        self._watchdog = Watchdog()
        try:
            channel = Channel(self._receive, self._closed)
            await channel.connect(self._process.channel)
            try:
                await self._feed_until_exit(channel)
            finally:
                channel.close()
        finally:
            self.kill()
            code = await self._process.wait()
        exit_text = f"was killed by signal {-code}" if code < 0 else f"exited with status {code}"
        return f"(pid {self.pid}) {exit_text}"

    async def _feed_until_exit(self, channel: Channel) -> None:
        """Run a feed until the worker exits, and propagate any error from the feed."""
        assert self._process is not None
        pool = self._pool
        self.replica_id = new_replica_id()
        channel.send(pool.configuration(self.replica_id))
        self.feed = Feed(channel, pool.retained)
        if pool.retiring:
            channel.send(DrainStep.RETIRE)
        if self._stopping or pool.stopped:  # changed while the process was spawning
            channel.send(Signal.STOP)
        # An OSError only means that the worker is exiting.
        with contextlib.suppress(OSError):
            await first_of(self.feed.run(lambda: pool.accepting), self._is_closed.wait())
        if self._is_closed.is_set():
            await self._process.wait()  # it still writes its logs

    def _receive(self, message: Message) -> None:
        self._watchdog.reset()
        match message:
            case Signal.STARTED:
                self.serving.set()
            case Ack(topic, version) if self.feed is not None:
                self.feed.acknowledge(topic, version)
            case Publication(name, value):
                self._pool.handlers.dispatch(name, value)
            case CallRequest():
                self._tasks.once(self._respond(message, self.replica_id), name="worker request")
            case WorkerReport(traffic=traffic):
                self._pool.traffic.add(traffic)
                self._pool.traffic.recent_requests.add(traffic.recent_requests)
                self._pool.lag.record(message.lag, time.monotonic())
                self._set_report(message)

    async def _respond(self, request: CallRequest, replica_id: str) -> None:
        response = await self._pool.handlers.dispatch_async(request.name, request.argument)
        if replica_id == self.replica_id:
            self.send(CallResponse(request.number, response))
        else:
            # The handler may have recorded state for this worker after the worker exited.
            self._pool.handlers.notify(WORKER_EXITED, replica_id)

    def _set_report(self, report: WorkerReport) -> None:
        self.report = report
        if self._next_report is not None:
            self._next_report.set_result(None)
        self._next_report = None

    def _closed(self) -> None:
        self._is_closed.set()
        # A worker without a channel can no longer be controlled.
        if not self._stopping:
            self.kill()

    def _clean_up(self) -> None:
        """Forget a worker that has exited, and add its last report to the totals."""
        self.serving.clear()
        if self.feed is not None:
            self.feed.close()
        self._process = self.feed = None
        self._pool.handlers.notify(WORKER_EXITED, self.replica_id)
        self.replica_id = ""
        counters = Counters()
        add(counters, self.exited.counters)
        add(counters, self.report.counters, ended=True)
        self.exited = self.exited._replace(
            counters=export_counters(counters),
            log_written=self.exited.log_written + self.report.log_written,
            log_dropped=self.exited.log_dropped + self.report.log_dropped,
            cpu=self.cpu,
        )
        self._set_report(_empty_report())
