"""Carries the traffic in worker processes, and adds up their statistics (contract 11.1)."""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, cast

from smartgw.base.os.listeners import ListeningSocket
from smartgw.base.settings.core import Settings
from smartgw.base.telemetry.counters import Counters, add, exported
from smartgw.base.telemetry.problem import PartFault, Severity
from smartgw.base.telemetry.traffic_counts import TrafficCounts
from smartgw.control.health.problems import WORKER_CRASHING
from smartgw.control.workers.data_plane import DataPlane
from smartgw.control.workers.feed import Feed, LazyTable, Retained
from smartgw.control.workers.slot import PoolState, WorkerSlot
from smartgw.proxy.explain import Question
from smartgw.proxy.worker.data_plane import ProcessConfig
from smartgw.proxy.worker.drain import DrainStep
from smartgw.proxy.worker.table_updater import POLL_SECONDS, AppLookup
from smartgw.proxy.worker.topics import (
    APPS,
    EXPLAIN,
    IN_FORCE,
    DeferredTopic,
    Event,
    KeyedTopic,
    Stage,
    T,
    Topic,
)

START_SECONDS = 60.0
SCRAPE_SECONDS = 0.5
EXPLAIN_SECONDS = 1.0
STOP_SECONDS = 5.0


def create_data_plane(
    settings: Settings,
    listeners: Sequence[ListeningSocket],
    process: ProcessConfig,
    api: str | None,
    *,
    as_json: bool,
) -> DataPlane:
    """Return the data plane for `processes.workers`. With `as_json`, workers log in JSON."""
    if settings.processes.workers > 1:
        return WorkerPool(settings, listeners, process, api, as_json=as_json)
    return DataPlane(settings, listeners, process, api)


class WorkerPool(DataPlane):
    """Retains the value of each topic, and keeps every worker up to date with it."""

    def __init__(
        self,
        settings: Settings,
        listeners: Sequence[ListeningSocket],
        process: ProcessConfig,
        api: str | None = None,
        *,
        as_json: bool = False,
    ) -> None:
        super().__init__(settings, listeners=(), process=process, api=api)
        self._state = PoolState(settings, api, process, listeners, as_json, self.handlers)
        self.slots = [WorkerSlot(n + 1, self._state) for n in range(settings.processes.workers)]
        self._ticks: asyncio.Task[None] | None = None

    async def start(self) -> None:
        for slot in self.slots:
            slot.start()
        self._ticks = asyncio.create_task(self._tick(), name="workers")
        await self.there()

    async def there(self) -> None:
        try:
            async with asyncio.timeout(START_SECONDS):
                while not all(slot.serving.is_set() for slot in self.slots):
                    await asyncio.gather(*(slot.serving.wait() for slot in self.slots))
        except TimeoutError:
            raise OSError(0, f"the workers did not start within {START_SECONDS:g} s") from None

    async def stop(self) -> None:
        if self._ticks is not None:
            self._ticks.cancel()
        await asyncio.gather(*(slot.stop(STOP_SECONDS) for slot in self.slots))

    def reload(self, settings: Settings, api: str | None) -> None:
        super().reload(settings, api)
        self._state.settings = settings
        self._state.api = api
        for slot in self.slots:
            slot.send(self._state.configuration(slot.place_id))

    async def order(self, step: DrainStep) -> None:
        self._state.order(step)
        for slot in self.slots:
            if step is DrainStep.RESUME:
                slot.start()
            if slot.feed is not None:
                slot.feed.order(step)

    # ---- publishing ----

    def publish(self, topic: Topic[T], value: T) -> None:
        if topic.in_control_process:
            super().publish(topic, value)
        before = self._state.retained.get(topic)
        if isinstance(topic, KeyedTopic):
            changes = cast("Mapping[str, object]", value)
            table = {} if before is None else before.value
            for key, changed in changes.items():
                if changed is None:
                    table.pop(key, None)
                else:
                    table[key] = changed
            self._retain(topic, table, changes)
        elif topic.stage is not Stage.IMMEDIATE or before is None or before.value != value:
            self._retain(topic, value)

    async def publish_deferred(self, topic: DeferredTopic[T], value: T) -> None:
        self.publish(topic, value)

    def broadcast(self, event: Event[T], value: T) -> None:
        for feed in self._feeds():
            feed.channel.notify(event, value)

    def register(
        self,
        lookup: AppLookup,
        all_ids: Callable[[], Iterable[str]],
        changed: Collection[str],
        linked: Sequence[Collection[str]] = (),
    ) -> None:
        self._retain(APPS, LazyTable(get=lookup, keys=all_ids), changed, linked)

    def delivered(self, topic: Topic[Any]) -> Callable[[], bool]:
        version = self._version(topic)
        return lambda: all(feed.acknowledged[topic.name] >= version for feed in self._serving())

    async def in_force(self) -> None:
        self.publish(IN_FORCE, None)
        version = self._version(IN_FORCE)
        for slot in [slot for slot in self.slots if slot.feed is not None]:
            while slot.feed and slot.feed.acknowledged[IN_FORCE.name] < version:  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)

    def _retain(
        self,
        topic: Topic[Any],
        value: object,
        keys: Collection[str] = (),
        linked: Sequence[Collection[str]] = (),
    ) -> None:
        self._state.retained[topic] = Retained(value, self._version(topic) + 1)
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
        if not self._state.settings.state.bucket:
            return True
        return self._version(APPS) > 0 and all(feed.sent[APPS.name] for feed in self._serving())

    @property
    def settled(self) -> bool:
        version = self._version(APPS)
        return self.loaded and all(feed.sent[APPS.name] == version for feed in self._serving())

    @property
    def filling(self) -> bool:
        return any(slot.report.filling for slot in self.slots if slot.serving.is_set())

    @property
    def places(self) -> list[str]:
        return [slot.place_id for slot in self.slots if slot.serving.is_set()]

    @property
    def connections(self) -> int:
        return sum(slot.connections for slot in self.slots)

    async def refresh(self) -> None:
        waiting = [slot.refresh() for slot in self.slots if slot.serving.is_set()]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SCRAPE_SECONDS):
                await asyncio.gather(*waiting)

    def counters(self) -> Counters:
        total = Counters()
        add(total, exported(self.local.counters))
        for slot in self.slots:
            add(total, slot.exited.counters, ended=True)
            add(total, slot.report.counters)
        return total

    def log_lines(self) -> tuple[int, int]:
        reports = [report for slot in self.slots for report in (slot.report, slot.exited)]
        return sum(one.log_written for one in reports), sum(one.log_dropped for one in reports)

    def take_traffic(self) -> TrafficCounts:
        traffic, self._state.traffic = self._state.traffic, TrafficCounts()
        return traffic

    def faults(self) -> Iterator[PartFault]:
        yield from super().faults()
        serving = sum(slot.serving.is_set() for slot in self.slots)
        if serving < len(self.slots):
            facts = {"serving": serving, "all": len(self.slots)}
            severity = None if serving else Severity.CRITICAL
            yield PartFault(WORKER_CRASHING, facts, severity=severity)

    async def explain(self, question: Question) -> dict[str, Any] | None:
        for slot in self.slots:
            if slot.feed is not None and slot.serving.is_set():
                with contextlib.suppress(TimeoutError, ConnectionError):
                    async with asyncio.timeout(EXPLAIN_SECONDS):
                        answer = await slot.feed.channel.call(EXPLAIN, question)
                    if answer is not None:
                        return answer
        return None

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(1.0)
            for slot in self.slots:
                slot.tick()
