"""Records outages as they happen, and keeps the evidence for them across restarts."""

import asyncio
import contextlib
import logging
import sqlite3
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import chain, islice
from typing import Final

from smartgw.base import slices
from smartgw.control.context import Context
from smartgw.control.live_status import Status, Transition
from smartgw.features.apps.queries import REASSIGNED, get_app
from smartgw.features.apps.records import App, app_key
from smartgw.features.status.outages import evidence
from smartgw.features.status.outages.downtime import (
    Downtimes,
    Ending,
    downtime,
    downtime_before_start,
)
from smartgw.features.status.outages.intervals import IntervalCounter
from smartgw.features.status.outages.periods import (
    STARTUP_SECONDS,
    StatusPeriods,
    Subject,
    has_worked,
    is_chosen,
)
from smartgw.features.status.outages.records import (
    SUSPENSIONS,
    GatewayHistory,
    Lifetime,
    Outage,
    Selection,
)
from smartgw.features.status.outages.store import (
    FILE_NAME,
    Batch,
    OutageStore,
    Previous,
    is_temporary,
)
from smartgw.features.tenants.former import Deletions
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.lookups import BY_TENANT
from smartgw.telemetry.app_outcomes import Outcomes
from smartgw.telemetry.readiness import ACCEPTING
from smartgw.telemetry.traffic_counts import TrafficCounts
from smartgw_hosts.tasks import Tasks

_TICK_SECONDS: Final = 1.0
_ALIVE_SECONDS: Final = 5.0
"""The start of a crash's downtime is early by at most this much."""
_STALL_SECONDS: Final = 10.0
_FULL_SECONDS: Final = 2.0
"""A shorter refusal of connections is an ordinary response to a burst."""
_PRUNE_SECONDS: Final = 3_600.0
_PRUNE_WRITES: Final = 20_000
_MAX_UNWRITTEN: Final = 50_000
"""Further outages and intervals are lost while the disk is full or stalled."""
_COUNTS_SECONDS: Final = 10.0
"""How often the growing counts of requests are stored, unless somebody asks for them."""
_MAX_UNCOUNTED: Final = 30
_REOPEN_SECONDS: Final = 5.0
_READ_SECONDS: Final = 1.2
_MAX_EVALUATED: Final = 20
"""How many statuses a query evaluates ahead of their turn."""
_UNDECIDED_REASONS: Final = frozenset(("rules_loading", "hosts_unknown"))
"""These statuses do not say whether an outage has ended."""
_CLOSE_SECONDS: Final = 2.0
_STORE_ERRORS: Final = (sqlite3.Error, OSError, ValueError, TypeError, LookupError)

_log = logging.getLogger(__name__)


class OutageRecording:
    """Feeds the history in `state.dir`, which needs neither NATS nor another gateway.

    Only the serving process uses the file. In an upgrade, the old process closes it while it hands
    over, and the new one then continues the outages that were left open.

    Attributes:
        is_successor: This process takes over from another one, without any downtime.
    """

    def __init__(self, context: Context) -> None:
        self.is_successor = False
        self._context = context
        self._name = context.heartbeat.name
        folder = context.settings.state.dir
        self._path = None if folder is None else folder / FILE_NAME
        self._store = OutageStore(self._path)
        self._thread = ThreadPoolExecutor(1, "outages")
        self._tasks = Tasks()
        self._is_started = False
        self._periods: StatusPeriods | None = None
        """None unless the file is open."""
        self._counter = IntervalCounter()
        self._downtimes = Downtimes()
        self._startup: Outage | None = None
        self._deferred: dict[Subject, Status | None] = {}
        """The latest statuses from while the gateway could not tell its own faults from others'."""
        self._has_run: dict[str, tuple[str, float]] = {}
        """The tenant of each app that is past its setup, and since when."""
        self._chosen: set[str] = set()
        """The apps whose state is intended, so that their failed requests are no outage."""
        self._uncounted: deque[tuple[Mapping[str, Outcomes], float]] = deque(maxlen=_MAX_UNCOUNTED)
        self._batch = Batch()
        self._writing = asyncio.Lock()
        self._deletions = Deletions(context)
        self._last_alive = 0.0
        """When the previous process was last running."""
        self._resumed_at = 0.0
        self._recorded_since = 0.0
        self._problems_version = -1
        self._last_event = 0
        self._has_served = False
        self._write_failed = False
        self._unpruned = 0
        self._checked_at = self._alive_at = self._prune_at = self._counts_at = 0.0

    def start(self) -> None:
        """Start recording in the background."""
        self._is_started = True
        self._tasks.supervise(self._begin, name="outage history")

    async def stop(self) -> None:
        """Store everything, and leave the file to the next process."""
        if not self._is_started:
            return
        self._is_started = False
        await self._tasks.stop()
        try:
            async with asyncio.timeout(_CLOSE_SECONDS):
                if self._periods is not None:
                    await self._write_last()
                await self._in_thread(self._store.close)
        except TimeoutError:
            _log.warning("cannot save the history of outages: the disk has stalled")
        self._periods = None
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def find(self, selection: Selection) -> GatewayHistory | None:
        """Return this gateway's records, or None if it cannot read them now."""
        if self._periods is None:
            return None
        if self._context.shared.loaded:
            self._end_removed(self._periods)
        # With the saved state, or before the hosts are back, an outage would seem to continue.
        if self._context.readiness.complete:
            self._evaluate(self._periods, selection)
        self._add(*self._periods.changes(time.time(), self._counter.failed_at))
        try:
            async with asyncio.timeout(_READ_SECONDS):
                await self._store_latest()
                history = await self._in_thread(lambda: self._store.find(selection, time.time()))
        except _STORE_ERRORS as error:
            _log.warning("cannot read the history of outages: %s", str(error) or "timed out")
            return None
        outages = list(map(self._latest_downtime, history.outages))
        return history.model_copy(update={"outages": outages})

    def _end_removed(self, periods: StatusPeriods) -> None:
        for subject, outage in list(periods.undecided.items()):
            if self._context.apps.tenant(outage.app_id) != outage.tenant:
                periods.end_undecided(subject)

    def _evaluate(self, periods: StatusPeriods, selection: Selection) -> None:
        """Bring a selection's periods up to date, which the first pass over all apps may delay."""
        context = self._context
        statuses = context.extensions.statuses
        undecided = (key for key, item in periods.undecided.items() if _concerns(selection, item))
        apps = ((app_id, "") for app_id in _named_apps(selection, context.state))
        for subject in list(islice(chain(undecided, apps), _MAX_EVALUATED)):
            # A status that has changed arrives in `on_transition`.
            app_id, hostname = subject
            if not hostname:
                statuses.app(app_id)
            elif statuses.hostname(hostname, app_id) is None:
                periods.end_undecided(subject)
            if subject in periods.undecided:  # so that the next query gets to the others
                periods.undecided[subject] = periods.undecided.pop(subject)

    async def _store_latest(self) -> None:
        """Store the counts, and the end of the downtime before a start, ahead of their time."""
        if self._startup is not None:
            self._update_downtimes(time.time())
        self._add_intervals()
        if self._batch.intervals or self._batch.outages:
            await self._write()

    def _latest_downtime(self, stored: Outage) -> Outage:
        """A gateway that answers is back, even if its downtime grows until it has its hosts."""
        now = time.time()
        is_startup = self._startup is not None and self._startup.key == stored.key
        if is_startup and self._is_watching and now < self._resumed_at + STARTUP_SECONDS:
            return stored._replace(end=max(stored.start, now))
        return stored

    # ---- inputs ----

    def on_transition(self, transition: Transition) -> None:
        if transition.app_id is None:
            return
        subject = transition.app_id, "" if transition.kind == "app" else transition.name
        after = transition.after
        if self._periods is None or not (self._is_watching or after is None or after.live):
            self._deferred[subject] = after
        else:
            self._deferred.pop(subject, None)
            self._observe(self._periods, subject, transition.before, after)

    def on_traffic(self, counts: TrafficCounts) -> None:
        if counts.outcomes:
            self._uncounted.append((counts.outcomes, time.time()))

    def _count(
        self, periods: StatusPeriods, by_app: Mapping[str, Outcomes], now: float
    ) -> Iterator[None]:
        # An app is not down if this gateway serves the requests that fail at another one.
        failing_elsewhere = {
            app_id
            for gateway in self._context.heartbeat.presence()
            for app_id, outcomes in gateway.report.outcomes.items()
            if outcomes.failed and not gateway.silent
        }
        for app_id, outcomes in by_app.items():
            yield
            self._has_served |= outcomes.served.count > 0
            is_down = periods.is_down(app_id)
            tenant = self._context.apps.tenant(app_id) if is_down else self._ran_for(app_id)
            if tenant is not None and app_id not in self._chosen:
                is_failing = is_down or app_id in failing_elsewhere
                self._counter.add(app_id, tenant, outcomes, now, is_failing=is_failing)

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        """End the outages of the apps that were deleted, or that have moved to another tenant."""
        self._deletions.apply(state, changed)
        if self._periods is not None:
            for app_id in changed.of(REASSIGNED):
                self._forget(self._periods, app_id)
                if self._context.apps.tenant(app_id) is not None:
                    self._deferred[app_id, ""] = None

    @property
    def _is_watching(self) -> bool:
        """Whether an app's faults are its own. Hosts leave a gateway that stops or is drained."""
        drain = self._context.drain
        return not drain.final and drain.phase in ACCEPTING

    def _observe(
        self, periods: StatusPeriods, subject: Subject, before: Status | None, after: Status | None
    ) -> None:
        app_id, hostname = subject
        apps = self._context.apps
        now = time.time()
        if (tenant := apps.tenant(app_id)) is None:
            self._forget(periods, app_id)
            periods.end_undecided(subject)
            return
        if subject in periods.undecided and after and after.reason in _UNDECIDED_REASONS:
            return
        if after is not None and not hostname:
            if self._ran_for(app_id) != tenant and self._is_past_setup(app_id, after):
                self._end_lifetime(app_id, now)
                self._has_run[app_id] = self._batch.apps[app_id] = tenant, now
            self._chosen.discard(app_id)
            if is_chosen(after, is_temporary=apps.is_temporary(app_id)):
                self._chosen.add(app_id)
            is_in_setup = self._ran_for(app_id) != tenant and after.reason not in SUSPENSIONS
            if is_in_setup or app_id in self._chosen:
                after = None
        periods.observe(subject, tenant, before, after, now)

    def _is_past_setup(self, app_id: str, status: Status) -> bool:
        """An app that is down and older than this history may have worked before it began."""
        if has_worked(status):
            return True
        stored = self._context.state.stored(app_key(app_id))
        is_older = stored is not None and stored.time < self._recorded_since
        return is_older and status.is_outage and status.reason not in SUSPENSIONS

    def _forget(self, periods: StatusPeriods, app_id: str) -> None:
        periods.forget(app_id, time.time())
        self._counter.forget(app_id)
        self._chosen.discard(app_id)
        self._end_lifetime(app_id, time.time())

    def _ran_for(self, app_id: str) -> str | None:
        """Return the tenant for which an app is past its setup."""
        return known[0] if (known := self._has_run.get(app_id)) else None

    def _end_lifetime(self, app_id: str, end: float) -> None:
        if (known := self._has_run.pop(app_id, None)) is not None:
            tenant, start = known
            self._batch.apps[app_id] = None
            self._batch.past_apps.append(Lifetime(app_id, tenant, start, max(start, end)))

    # ---- once a second ----

    async def _begin(self) -> None:
        while not self._context.heartbeat.reporting:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        self._resume(await self._open())
        self._checked_at = time.monotonic()
        # Two jobs, so that a stalled disk does not look like a stalled gateway.
        self._tasks.every(_TICK_SECONDS, self._check, name="outage recorder")
        self._tasks.every(_TICK_SECONDS, self._write_and_prune, name="outage writer")

    async def _open(self) -> Previous:
        """Open the file. Replace it if it is damaged, and wait while the disk is full."""
        last_error = ""
        while True:
            try:
                return await self._in_thread(lambda: self._store.open(self._name, time.time()))
            except _STORE_ERRORS as error:
                is_repeated = str(error) == last_error
                last_error = str(error)
                if not is_repeated:
                    _log.warning("cannot read the history of outages in %s: %s", self._path, error)
                if is_repeated or is_temporary(error):
                    await asyncio.sleep(_REOPEN_SECONDS)
                if not is_temporary(error):
                    with contextlib.suppress(OSError):
                        await self._in_thread(self._store.discard)

    def _resume(self, previous: Previous) -> None:
        of_apps = (outage for outage in previous.interrupted if outage.app_id)
        self._periods = StatusPeriods(time.time(), of_apps)
        self._recorded_since = previous.recorded_since
        self._has_run = previous.apps
        down = {item.name: item for item in previous.interrupted if not item.app_id}
        ending = Ending.REPLACED if self.is_successor else previous.ending
        own = down.pop(self._name, None)
        self._startup = downtime_before_start(self._name, ending, previous.last_alive, own)
        down = {name: item._replace(end=None) for name, item in down.items()}
        if self._startup is not None:
            down[self._name] = self._startup
        self._add(*self._downtimes.update(down, time.time()))
        self._add_events()
        events = evidence.decode_events(previous.events)
        self._last_event = max([self._last_event, *(event.number for event in events)])
        self._context.changes.events.restore(events)
        self._context.monitor.requests.restore(evidence.decode_requests(previous.requests))
        self._last_alive = previous.last_alive
        self._resumed_at = time.time()
        if (problems := evidence.decode_problems(previous.problems)) is not None:
            self._context.monitor.history.restore(problems, self._resumed_at)
        whole = (item for item in previous.interrupted if item.app_id and not item.name)
        self._context.extensions.statuses.resume_outages(
            {item.app_id: item.start for item in whole},
            {app_id: tenant for app_id, (tenant, _) in previous.apps.items()},
            previous.recorded_since,
        )

    async def _forget_deleted(self) -> None:
        """Also cover what was deleted and created again while the gateway was not running."""
        monitor = self._context.monitor
        deleted = await self._deletions.take(since=self._last_alive)
        if deleted.apps or deleted.tenants:
            monitor.requests.disown(deleted.apps, deleted.tenants)
            # Otherwise, the requests of the previous process would return after a crash.
            self._batch.requests = evidence.encode_requests(())
            monitor.history.forget_apps(deleted.apps)

    def _add_problems(self, *, is_last: bool) -> None:
        history = self._context.monitor.history
        if is_last or history.version != self._problems_version:
            self._problems_version = history.version
            self._batch.problems = evidence.encode_problems(history.dump())

    async def _check(self, *, is_last: bool = False) -> None:
        periods = self._periods
        assert periods is not None
        now = time.time()
        paused = time.monotonic() - self._checked_at
        self._checked_at += paused
        if paused >= _STALL_SECONDS:
            self._add(downtime(self._name, "gateway_stalled", now - paused + _TICK_SECONDS, now))
        await slices.run(self._catch_up(periods))
        self._update_downtimes(now)
        self._add(*periods.changes(now, self._counter.failed_at))
        if is_last or self._checked_at >= self._counts_at:
            self._counts_at = self._checked_at + _COUNTS_SECONDS
            self._add_intervals()
            self._counter.expire(now)
        self._add_events()
        await self._forget_deleted()
        self._add_problems(is_last=is_last)

    def _update_downtimes(self, now: float) -> None:
        down = {outage.name: outage for outage in self._gateways_down(now)}
        self._add(*self._downtimes.update(down, now))

    def _add_events(self) -> None:
        for event in self._context.changes.events.after(self._last_event):
            self._batch.events[event.number] = evidence.encode_event(event)
            self._last_event = event.number

    def _catch_up(self, periods: StatusPeriods) -> Iterator[None]:
        statuses = self._context.extensions.statuses
        while self._deferred and self._is_watching:
            (app_id, hostname), status = self._deferred.popitem()
            self._observe(
                periods, (app_id, hostname), None, status if hostname else statuses.app(app_id)
            )
            yield
        while self._uncounted:
            yield from self._count(periods, *self._uncounted.popleft())

    def _gateways_down(self, now: float) -> Iterator[Outage]:
        context = self._context
        if own := self._own_downtime(now):
            yield own
        others = {item.report.name: item for item in context.heartbeat.presence()}
        # Without NATS, it is this gateway that hears nothing.
        is_listening = context.heartbeat.listening(time.monotonic()) is not None
        for name, other in others.items():
            report = other.report
            is_lost = other.silent and not report.tenants and not report.stopping
            if is_listening and is_lost and context.is_member(report.cluster, report.gateway):
                yield downtime(name, "gateway_unreachable", now - other.seconds)
        for name, outage in self._downtimes.ongoing.items():
            is_forgotten = name not in others and name in context.machines()
            if name != self._name and (is_forgotten or (name in others and not is_listening)):
                yield outage

    def _own_downtime(self, now: float) -> Outage | None:
        context = self._context
        if context.is_replaced:
            return None
        if self._startup is not None and not (self._has_served or context.readiness.ready):
            return self._startup
        self._startup = None
        if context.drain.phase not in ACCEPTING:
            return downtime(self._name, "gateway_stopped", now)
        workers = context.data_plane.slots
        full = [item.seconds for item in context.data_plane.full_processes().values()]
        if len(full) >= len(workers) and min(full) >= _FULL_SECONDS:
            return downtime(self._name, "gateway_memory_full", now - min(full))
        has_lost_workers = any(worker.restarts.count for worker in workers)
        if has_lost_workers and not any(worker.serving.is_set() for worker in workers):
            return downtime(self._name, "gateway_crashed", now)
        return None

    def _add(self, *outages: Outage) -> None:
        unwritten = self._batch.outages
        for outage in outages:
            # The end of an outage must not be lost, or it would seem to last.
            if len(unwritten) < _MAX_UNWRITTEN * (1 if outage.end is None else 2):
                unwritten[outage.key] = outage

    def _add_intervals(self) -> None:
        changed = self._counter.take()
        if len(self._batch.intervals) < _MAX_UNWRITTEN:
            self._batch.intervals |= changed

    # ---- the file ----

    async def _write(self) -> None:
        # Reads also write, and an older batch must not overwrite a newer one.
        async with self._writing:
            await self._write_batch()

    async def _write_batch(self) -> None:
        batch = self._batch
        self._batch = Batch()
        now = time.monotonic()
        try:
            if now >= self._alive_at + _ALIVE_SECONDS or batch.ending is not None:
                self._alive_at = now
                await self._in_thread(self._store.mark_alive)
            if batch != Batch():
                await self._in_thread(lambda: self._store.write(batch))
                self._write_failed = False
        except (*_STORE_ERRORS, asyncio.CancelledError) as error:
            self._batch = batch.followed_by(self._batch)
            if isinstance(error, asyncio.CancelledError):
                raise
            if not self._write_failed:
                _log.warning("cannot save the history of outages in %s: %s", self._path, error)
            self._write_failed = True
            return
        self._unpruned += len(batch.outages) + len(batch.intervals)

    async def _write_and_prune(self) -> None:
        await self._write()
        now = time.monotonic()
        if not self._write_failed and (now >= self._prune_at or self._unpruned >= _PRUNE_WRITES):
            self._prune_at = now + _PRUNE_SECONDS
            self._unpruned = 0
            await self._in_thread(lambda: self._store.prune(time.time()))
            self._forget_deleted_apps()

    def _forget_deleted_apps(self) -> None:
        """Forget the apps that were deleted while the gateway was not running."""
        context = self._context
        for app_id in list(self._has_run) if context.shared.loaded else ():
            if self._periods is not None and context.apps.tenant(app_id) is None:
                self._end_lifetime(app_id, self._last_alive)
                self._forget(self._periods, app_id)

    async def _write_last(self) -> None:
        context = self._context
        await context.monitor.flush()
        context.monitor.flush_events(time.time())
        assert self._periods is not None
        self._periods.stop(time.time())
        await self._check(is_last=True)
        failures = context.monitor.requests.newest_failures(evidence.MAX_REQUESTS)
        self._batch = replace(
            self._batch,
            requests=await self._in_thread(lambda: evidence.encode_requests(failures)),
            ending=Ending.REPLACED if context.is_replaced else Ending.STOPPED,
        )
        await self._write()

    async def _in_thread[T](self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)


def _concerns(selection: Selection, outage: Outage) -> bool:
    if selection.tenants is not None and outage.tenant not in selection.tenants:
        return False
    if selection.apps is not None and outage.app_id not in selection.apps:
        return False
    if selection.hostnames and outage.name:
        return outage.name in selection.hostnames
    return selection.app_id == outage.app_id or not (selection.app_id or selection.hostnames)


def _named_apps(selection: Selection, state: ConfigState) -> Iterator[str]:
    """Yield the selected apps that exist, unless all tenants are selected."""
    names = (selection.app_id,) if selection.app_id else selection.apps
    if names is not None:
        yield from (name for name in names if get_app(state, name) is not None)
        return
    for tenant in selection.tenants or ():
        yield from (app.app_id for app in state.find(App, BY_TENANT, tenant))
