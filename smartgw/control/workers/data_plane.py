"""The control plane's interface to the processes that serve traffic."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, cast

from smartgw.base.os import memory
from smartgw.control.health.problems import JOB_FAILING, PROCESS_FAILING
from smartgw.control.workers.launcher import Launcher
from smartgw.control.workers.query_meter import WorkerMeter
from smartgw.control.workers.slot import Feed, LazyTable, PoolState, Retained, WorkerSlot
from smartgw.proxy.explain import ExplainRequest
from smartgw.proxy.limits.meter import Meter
from smartgw.proxy.worker.change_queue import Update
from smartgw.proxy.worker.data_plane import LocalDataPlane, ProcessConfig
from smartgw.proxy.worker.drain import DrainStep
from smartgw.proxy.worker.topics import (
    APPLIED_BARRIER,
    APPS,
    CHARGE_BUDGETS,
    COMPLETE,
    EXPLAIN,
    HOST_RESULT,
    HOSTS,
    IS_ALONE,
    MEMORY_ADJUSTMENT,
    ChannelEvent,
    Handlers,
    KeyedTopic,
    Rpc,
    Stage,
    Topic,
    merge_into,
)
from smartgw.routing.table import HostUpdate
from smartgw.settings.gateway import Settings
from smartgw.telemetry.counters import Counters, add, export_counters
from smartgw.telemetry.problem import Finding, Severity
from smartgw.telemetry.traffic_counts import TrafficCounts
from smartgw.transport.downstream.fullness import Fullness
from smartgw.transport.listeners import ListeningSocket
from smartgw.transport.upstream.dialer import ChallengeFields
from smartgw_hosts.tasks import Tasks

START_SECONDS = 60.0
SCRAPE_SECONDS = 0.5
CALL_SECONDS = 1.0
CATCH_UP_SECONDS = 0.5
"""A frozen worker or very large rules must not hold up those who only read."""
STOP_SECONDS = 5.0


class DataPlane:
    """Retains the value of each topic, and keeps every worker up to date with it.

    Attributes:
        local: This process's own proxy, which the owner starts and stops. It has no listeners and
            no routes. The control plane uses its pools, peer links, certificates and limits.
        handlers: Where the control plane subscribes to the workers' events and calls.
        slots: The workers.
        lag: How late the workers' event loops have run.
    """

    def __init__(
        self,
        settings: Settings,
        listeners: Sequence[ListeningSocket],
        process: ProcessConfig,
        launcher: Launcher,
        api: str | None = None,
        *,
        challenge: ChallengeFields | None = None,
    ) -> None:
        self.handlers = Handlers()
        self.local = LocalDataPlane(
            settings, (), process, control=self.handlers, api=api, challenge=challenge
        )
        self._state = PoolState(settings, api, process, listeners, launcher, self.handlers)
        self.slots = [WorkerSlot(n + 1, self._state) for n in range(settings.processes.workers)]
        self.lag = self._state.lag
        self._tasks = Tasks()
        self._is_completion_applied: Callable[[], bool] = lambda: True
        self._is_barrier_last = True
        self._catch_up_by = 0.0
        self._worker_meter = WorkerMeter(partial(self._call, self.slots[0], CHARGE_BUDGETS))
        self.handlers.subscribe(HOST_RESULT, partial(self.broadcast, HOST_RESULT))

    async def start(self) -> None:
        """Start the workers, and wait until they are running."""
        for slot in self.slots:
            slot.start()
        self._tasks.supervise(self._tick, name="worker watchdog")
        await self.wait_started()

    async def wait_started(self) -> None:
        """Wait until all workers have started. Raises OSError after a timeout."""
        try:
            async with asyncio.timeout(START_SECONDS):
                while not all(slot.serving.is_set() for slot in self.slots):
                    await asyncio.gather(*(slot.serving.wait() for slot in self.slots))
        except TimeoutError:
            raise OSError(0, f"the workers did not start within {START_SECONDS:g} s") from None

    async def stop(self) -> None:
        """Stop the workers. Their requests are aborted."""
        await self._tasks.stop()
        await asyncio.gather(*(slot.stop(STOP_SECONDS) for slot in self.slots))

    def reload(self, settings: Settings, api: str | None) -> None:
        """Apply settings to new requests in every process."""
        self.local.reload(settings, api)
        self._state.settings = settings
        self._state.api = api
        for slot in self.slots:
            slot.send(self._state.configuration(slot.replica_id))

    async def run_drain_step(self, step: DrainStep) -> None:
        """Run a drain step. It also applies to workers that start later."""
        self._state.run_drain_step(step)
        for slot in self.slots:
            if step is DrainStep.RESUME:
                slot.start()
            if slot.feed is not None:
                slot.feed.run_drain_step(step)

    # ---- publishing ----

    def publish[T](self, topic: Topic[T], value: T) -> None:
        """Publish a topic's new value, or the changes of a keyed topic."""
        if topic.in_control_process:
            self.local.handlers.notify(topic, value)
        before = self._state.retained.get(topic)
        if isinstance(topic, KeyedTopic):
            changes = cast("Mapping[str, object]", value)
            table = {} if before is None else before.value
            merge_into(table, changes)
            self._retain(topic, table, changes)
        elif topic.stage is not Stage.IMMEDIATE or before is None or before.value != value:
            self._retain(topic, value)

    def broadcast[T](self, event: ChannelEvent[T], value: T) -> None:
        """Send an event to the workers, ahead of any pending topics."""
        for feed in self._feeds():
            feed.channel.notify(event, value)

    def apply(self, updates: Sequence[HostUpdate], removed: Sequence[str]) -> None:
        """Publish changed and removed hosts."""
        changed = {host.host_id: host for host in updates}
        self.publish(HOSTS, changed | dict.fromkeys(removed))

    def set_alone(self, is_alone: bool) -> None:
        """Count rate limits in memory while no other gateway shares them."""
        self.local.proxy.limits.selector.set_alone(is_alone)
        self.publish(IS_ALONE, is_alone)

    def divide_memory(self, config_bytes: int) -> None:
        """Fit the workers' memory limit to a configuration of this size, and to this process."""
        overload = self.local.listeners.server.overload
        workers, control = len(self.slots), memory.resident()
        adjustment = overload.limit.adjustment(workers, config=config_bytes, control=control)
        if adjustment != overload.adjustment:
            self.publish(MEMORY_ADJUSTMENT, adjustment)

    def set_complete(self, complete: bool) -> None:
        """Publish whether all hosts and apps are known."""
        self.publish(COMPLETE, complete)
        # A worker answers `not_ready` until it has applied this value and the apps before it.
        self.publish(APPLIED_BARRIER, None)
        self._is_completion_applied = self.delivered(APPLIED_BARRIER)

    def register(
        self,
        lookup: Callable[[str], Update | None],
        all_ids: Callable[[], Iterable[str]],
        changed: Collection[str],
        linked: Sequence[Collection[str]] = (),
    ) -> None:
        """Publish changed and removed registered apps and domains.

        With a shared state, no app is served before the first call, even if nothing is registered.

        Args:
            lookup: Returns the update for an id in this version of the shared state.
            all_ids: Returns all ids in this version, for a worker that starts later.
            changed: The ids that differ from the previous version.
            linked: Groups of ids that take effect together, as the apps of one tenant always do.
        """
        self._retain(APPS, LazyTable(get=lookup, keys=all_ids), changed, linked)

    def delivered(self, topic: Topic[Any]) -> Callable[[], bool]:
        """Return a predicate for whether all serving workers have the current value."""
        version = self._version(topic)
        return lambda: all(feed.acknowledged[topic.name] >= version for feed in self._serving())

    async def wait_applied(self) -> None:
        """Wait until everything published so far applies to new requests."""
        self.publish(APPLIED_BARRIER, None)
        await self._wait_for_barrier()

    async def catch_up(self) -> None:
        """Like `wait_applied`, but wait only briefly, and not at all if nothing is new."""
        if not self._is_barrier_last:
            self.publish(APPLIED_BARRIER, None)
        if (seconds := self._catch_up_by - time.monotonic()) > 0:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._wait_for_barrier()

    async def wait_for_hosts(self, replica_id: str) -> None:
        """Wait until one worker knows the hosts as they are now."""
        for slot in self.slots:
            if slot.replica_id == replica_id and slot.feed is not None:
                await slot.feed.wait_acknowledged(HOSTS, self._version(HOSTS))

    async def _wait_for_barrier(self) -> None:
        version = self._version(APPLIED_BARRIER)
        for slot in [slot for slot in self.slots if slot.feed is not None]:
            if slot.feed is not None:
                await slot.feed.wait_acknowledged(APPLIED_BARRIER, version)

    def _retain(
        self,
        topic: Topic[Any],
        value: object,
        keys: Collection[str] = (),
        linked: Sequence[Collection[str]] = (),
    ) -> None:
        self._state.retained[topic] = Retained(value, self._version(topic) + 1)
        self._is_barrier_last = topic is APPLIED_BARRIER
        if self._is_barrier_last:
            self._catch_up_by = time.monotonic() + CATCH_UP_SECONDS
        for feed in self._feeds():
            feed.changed(topic, keys, linked)

    def _version(self, topic: Topic[Any]) -> int:
        retained = self._state.retained.get(topic)
        return 0 if retained is None else retained.version

    def _feeds(self) -> list[Feed]:
        return [slot.feed for slot in self.slots if slot.feed is not None]

    def _serving(self) -> list[Feed]:
        return [slot.feed for slot in self.slots if slot.feed and slot.serving.is_set()]

    # ---- status ----

    @property
    def loaded(self) -> bool:
        """Whether every worker has been sent a complete state at least once."""
        return self._version(APPS) > 0 and all(feed.sent[APPS.name] for feed in self._serving())

    @property
    def settled(self) -> bool:
        """Whether every worker has been sent all registered apps and all published hosts."""
        return self.loaded and all(
            feed.sent[topic.name] == self._version(topic)
            for feed in self._serving()
            for topic in (APPS, HOSTS)
        )

    @property
    def filling(self) -> bool:
        """Whether a routing table has yet to catch up with the hosts or with `set_complete`."""
        # A worker reports that its table is filling before it acknowledges the hosts.
        if not self.delivered(HOSTS)() or not self._is_completion_applied():
            return True
        return any(slot.report.filling for slot in self.slots if slot.serving.is_set())

    @property
    def replica_ids(self) -> list[str]:
        """The replica id of each serving worker."""
        return [slot.replica_id for slot in self.slots if slot.serving.is_set()]

    @property
    def connections(self) -> int:
        """The number of accepted connections that are open, as of the last `refresh`."""
        return sum(slot.report.connections for slot in self.slots)

    async def refresh(self) -> None:
        """Update the workers' statistics. A worker that does not respond keeps its last report."""
        waiting = [slot.refresh() for slot in self.slots if slot.serving.is_set()]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SCRAPE_SECONDS):
                await asyncio.gather(*waiting)

    def counters(self) -> Counters:
        """Return the sum of the counters of all processes, including workers that have exited."""
        total = Counters()
        add(total, export_counters(self.local.counters))
        for slot in self.slots:
            add(total, slot.exited.counters, ended=True)
            add(total, slot.report.counters)
        return total

    def log_lines(self) -> tuple[int, int]:
        """Return the numbers of access log lines written and dropped."""
        reports = [report for slot in self.slots for report in (slot.report, slot.exited)]
        return sum(item.log_written for item in reports), sum(item.log_dropped for item in reports)

    def take_traffic(self) -> TrafficCounts:
        """Return the counts by app and host since the last call."""
        traffic, self._state.traffic = self._state.traffic, TrafficCounts()
        return traffic

    def findings(self) -> Iterator[Finding]:
        """Yield the findings of the extensions and the workers."""
        yield from self.local.faults()
        serving = sum(slot.serving.is_set() for slot in self.slots)
        if serving < len(self.slots):
            verb = "is" if serving == 1 else "are"
            facts = {
                "why": f"only {serving} of {len(self.slots)} workers {verb} running.",
                "effect": "The other workers are being restarted, and their connections were lost.",
            }
            if not serving:
                facts = {
                    "why": "no worker is running.",
                    "effect": "Open connections were lost, and new ones wait for a new worker.",
                }
            severity = None if serving else Severity.CRITICAL
            yield Finding(PROCESS_FAILING, facts, severity=severity)
        for slot in self.slots:
            for errors in slot.report.failing_jobs:
                yield Finding(JOB_FAILING, {"job": errors.job, "kind": errors.kind})

    def full_processes(self) -> dict[int, Fullness]:
        """Return the workers that refuse all new connections, by number."""
        return {slot.number: slot.report.fullness for slot in self.slots if slot.report.fullness}

    def replace_worker(self, number: int) -> None:
        """Kill a worker, so that a new one is started."""
        self.slots[number - 1].kill()

    # ---- calls ----

    @property
    def meter(self) -> Meter | WorkerMeter:
        """Charges budgets where the workers count: in Redis, or in the only worker's memory."""
        meter = self.local.proxy.limits.meter
        return self._worker_meter if meter.store is None else meter

    async def explain(self, query: ExplainRequest) -> dict[str, Any] | None:
        """Explain how a request would be routed, or return None if no worker responds."""
        for slot in self.slots:
            if slot.serving.is_set() and (explanation := await self._call(slot, EXPLAIN, query)):
                return explanation
        return None

    async def call_all[T, R](self, call: Rpc[T, R], argument: T) -> list[R | None]:
        """Return each worker's response to a call, or None if it did not respond."""
        running = [slot for slot in self.slots if slot.feed is not None]
        return await asyncio.gather(*(self._call(slot, call, argument) for slot in running))

    async def _call[T, R](self, slot: WorkerSlot, call: Rpc[T, R], argument: T) -> R | None:
        if slot.feed is not None:
            with contextlib.suppress(TimeoutError, ConnectionError):
                async with asyncio.timeout(CALL_SECONDS):
                    return await slot.feed.channel.call(call, argument)
        return None

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(1.0)
            for slot in self.slots:
                slot.tick()
