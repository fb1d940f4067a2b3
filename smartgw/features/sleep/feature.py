"""Connects the sleep feature to the gateway."""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Sequence, Set
from typing import Final

from smartgw.control.context import Context
from smartgw.control.event_source import EventSource, Observation
from smartgw.control.feature import Feature
from smartgw.control.health.heartbeat import GatewayReport, first_ages
from smartgw.control.live_status import Wake
from smartgw.features.apps.queries import REASSIGNED, changed_apps, get_app
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.tunnels.feature import TunnelsFeature
from smartgw.features.sleep.data.extension import APP_WANTED, FAILED_WAKES
from smartgw.features.sleep.tracker import QUIET_SECONDS, Sleeper, SleepTracker
from smartgw.routing.clusters.placement import ANYWHERE, place
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.telemetry.problem import Finding, ProblemType, Severity
from smartgw.telemetry.traffic_counts import TrafficCounts

VISITS_UNKNOWN: Final = ProblemType(
    id="visits_unknown",
    severity=Severity.INFO,
    message="Idle apps do not sleep or expire, because nothing is heard from {silent}.",
    effect="Apps that it may be serving keep running. Sleeping apps still wake.",
    next="Start it, or remove it if it is gone for good. See: smartgw gateways",
)

_TICK_SECONDS: Final = 1.0
_SIGNAL_PAUSE_SECONDS: Final = 0.1
"""The shortest time between two reports, or two polls of an agent, that wakes cause."""
_MAX_UNOBSERVED: Final = 1_000


class SleepFeature(Feature):
    """Tells webhooks and container agents when to stop an app, and when to start it.

    Attributes:
        events: The source of `app.idle` and `app.wanted`.
    """

    data = "smartgw.features.sleep.data.extension"
    problems = (VISITS_UNKNOWN,)
    stops_first = True

    def __init__(self, context: Context, hosts: HostsFeature, tunnels: TunnelsFeature) -> None:
        super().__init__(context)
        self._agents = tunnels.service.inventories
        self._tracker = SleepTracker(self._sleeper, self._changed)
        self._applied: ConfigState | None = None
        self._last_wakes: set[str] = set()
        """The apps that are being woken because they no longer have an idle time."""
        self._wanted_here: dict[str, float] = {}
        """When this gateway's own requests last waited for each app, in that order."""
        self._has_new_want = asyncio.Event()
        self._has_changed = asyncio.Event()
        self._failed: set[str] = set()
        """The failed wakes that the workers have been told of."""
        self._changes = 0
        self._unobserved: set[str] | None = None
        """The apps that have changed since webhooks last asked, or None if there are too many."""
        self.events = EventSource(
            name="app",
            states=("idle", "wanted"),
            final_state="",
            observe=self._observe,
            version=lambda: self._changes,
            changes=self._take_changes,
            is_urgent=True,
        )
        hosts.known.on_served.append(self._note_host)
        context.heartbeat.reporters.append(lambda: {"wanted": self._reported_wants()})

    async def load(self) -> None:
        context = self.context
        context.data_plane.handlers.subscribe(APP_WANTED, self._want_here)
        context.extensions.statuses.watch_hosts(self._update)
        context.heartbeat.on_report.append(self._record_report)
        context.monitor.on_traffic.append(self._record_traffic)

    async def start(self) -> None:
        self.tasks.when(self._has_new_want, self._report_wants, name="wake reports")
        self.tasks.when(self._has_changed, self._signal_agents, name="sleep signals")
        self.tasks.every(_TICK_SECONDS, self._end_wakes, name="wakes")
        if self.context.store is not None:  # a remote gateway cannot ask the others
            self.tasks.every(_TICK_SECONDS, self._find_idle_apps, name="idle apps")

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        before, self._applied = self._applied, state
        reassigned = set(changed.of(REASSIGNED))
        for app_id in reassigned:
            self._tracker.forget(app_id)
        for app_id in changed_apps(changed):
            if _sleeps(before, app_id) and not _sleeps(state, app_id) and app_id not in reassigned:
                self._wake_for_good(app_id)
            self._update(app_id)

    async def check(self, now: float) -> Sequence[Finding]:
        silent = self.context.visits.awaited(now)
        more = f" (and {len(silent) - 1:,} more)" if len(silent) > 1 else ""
        return [Finding(VISITS_UNKNOWN, {"silent": name + more}) for name in silent[:1]]

    def _update(self, app_id: str) -> None:
        self._tracker.update(app_id, time.monotonic())

    def _sleeper(self, app_id: str) -> Sleeper | None:
        context = self.context
        app = get_app(context.state, app_id)
        if app is None or (app.sleep_after is None and app_id not in self._last_wakes):
            return None
        clusters = context.extensions.statuses.healthy_clusters(app_id)
        owner = self._owner(app_id) if clusters else None
        timeout = app.routing_config.response_timeout or context.settings.timeouts.response_headers
        return Sleeper(
            sleep_after=app.sleep_after or math.inf,
            timeout=timeout,
            has_host=bool(clusters),
            is_served=bool(clusters) if owner is None else owner in clusters,
        )

    def _owner(self, app_id: str) -> str | None:
        """Return the cluster in which an app has to start, or None if any will do."""
        context = self.context
        if (app := get_app(context.state, app_id)) is None:
            return None
        where = place(context.view, app_id, app.routing_config, is_write=False)
        if where is ANYWHERE or where.peer in context.heartbeat.outages:
            return None
        return where.peer or context.settings.cluster

    # ---- wakes ----

    def _want_here(self, app_id: str) -> None:
        now = time.monotonic()
        self._wanted_here.pop(app_id, None)
        self._wanted_here[app_id] = now
        self._tracker.want(app_id, now)
        self._has_new_want.set()

    def _note_host(self, app_id: str) -> None:
        is_wanted = app_id in self._tracker.wanted
        if is_wanted and self._owner(app_id) in (None, self.context.settings.cluster):
            self._tracker.note_host(app_id, time.monotonic())

    def _wake_for_good(self, app_id: str) -> None:
        """Start an app that has lost its idle time, because no request will do so any longer."""
        self._last_wakes.add(app_id)
        app = self._sleeper(app_id)
        if app is not None and (not app.is_served or app_id in self._tracker.idle):
            self._tracker.want(app_id, time.monotonic())

    def _reported_wants(self) -> dict[str, float]:
        now = time.monotonic()
        return first_ages((app_id, now - at) for app_id, at in reversed(self._wanted_here.items()))

    async def _report_wants(self) -> None:
        self.context.heartbeat.report_now()
        await asyncio.sleep(_SIGNAL_PAUSE_SECONDS)

    def _record_report(self, report: GatewayReport) -> None:
        context = self.context
        if not report.wanted or report.name == context.heartbeat.name:
            return
        if context.heartbeat.shares_state(report):
            now = time.monotonic()
            for app_id, age in report.wanted.items():
                is_own = report.receives_tenants([context.apps.tenant_of(app_id)])
                if is_own and age < QUIET_SECONDS:
                    self._tracker.want(app_id, now - age)

    async def _end_wakes(self) -> None:
        now = time.monotonic()
        self._tracker.end_wakes(now)
        for app_id in self._last_wakes.difference(self._tracker.wanted):
            self._last_wakes.remove(app_id)
            self._update(app_id)
        recent = self._wanted_here.items()
        self._wanted_here = {app_id: at for app_id, at in recent if now - at < QUIET_SECONDS}

    # ---- idleness ----

    def _record_traffic(self, traffic: TrafficCounts) -> None:
        for app_id in self._tracker.idle & traffic.visited:
            self._tracker.visit(app_id)

    async def _find_idle_apps(self) -> None:
        visits = self.context.visits
        due = self._tracker.take_due(time.monotonic())
        quiet = await visits.quiet_seconds(due)
        for app_id in due:
            # A request may have come while the other gateways were being asked.
            seconds = min(quiet[app_id], visits.seconds_since(app_id)) if app_id in quiet else None
            self._tracker.note_quiet(app_id, seconds, time.monotonic())

    # ---- telling the others ----

    def _changed(self, app_id: str) -> None:
        tracker = self._tracker
        has_failed = app_id in tracker.failed
        wake = Wake.FAILED if has_failed else Wake.STARTING if app_id in tracker.wanted else None
        self.context.extensions.statuses.note_wake(app_id, wake)
        if has_failed != (app_id in self._failed):
            self._failed ^= {app_id}
            self.context.data_plane.publish(FAILED_WAKES, {app_id: has_failed or None})
        self._changes += 1
        if self._unobserved is not None:
            self._unobserved.add(app_id)
            if len(self._unobserved) > _MAX_UNOBSERVED:
                self._unobserved = None
        self._has_changed.set()
        for listener in self.events.on_change:
            listener()

    async def _signal_agents(self) -> None:
        own_cluster = self.context.settings.cluster
        wanted = {app for app in self._tracker.wanted if self._owner(app) in (None, own_cluster)}
        self._agents.signal(idle=self._tracker.idle, wanted=wanted)
        await asyncio.sleep(_SIGNAL_PAUSE_SECONDS)

    def _take_changes(self) -> dict[str, Observation | None] | None:
        changed, self._unobserved = self._unobserved, set()
        return None if changed is None else {name: self._observation(name) for name in changed}

    async def _observe(self, _audiences: Set[str | None]) -> AsyncIterator[Observation]:
        for app_id in (*self._tracker.wanted, *self._tracker.idle):
            if (observation := self._observation(app_id)) is not None:
                yield observation

    def _observation(self, app_id: str) -> Observation | None:
        app, wake = get_app(self.context.state, app_id), self._tracker.wanted.get(app_id)
        if app is None or (wake is None and app_id not in self._tracker.idle):
            return None
        return Observation(
            subject=app_id,
            state="idle" if wake is None else "wanted",
            reason="" if wake is None else str(wake.began),  # each wake is an event
            audience=(None, app.effective_tenant),
            identity={"app_id": app_id, "tenant": app.effective_tenant},
            details=lambda: {"labels": dict(app.labels), "owner": self._owner(app_id)},
        )


def _sleeps(state: ConfigState | None, app_id: str) -> bool:
    app = None if state is None else get_app(state, app_id)
    return app is not None and app.sleep_after is not None
