"""Keeps the last minute's outcomes of the apps with failures, and shares them with all gateways.

A gateway that sees no failures of its own still reports its successes for the apps that fail
elsewhere, so that every gateway decides from the same sum. Times are monotonic.
"""

import heapq
import time
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Final

from smartgw.base.table_quota import TableQuota
from smartgw.control.context import Context
from smartgw.control.health.heartbeat import MAX_FAILING_APPS
from smartgw.features.apps.queries import get_app
from smartgw.features.status.apps.decide import (
    DEGRADED_RATE,
    MIN_FAILURES,
    SUSTAINED_SECONDS,
    WINDOW_SECONDS,
)
from smartgw.telemetry.app_outcomes import Outcomes, RequestGroup
from smartgw.telemetry.traffic_counts import MAX_KEYS, TrafficCounts

_STEP_SECONDS: Final = 5


@dataclass(slots=True)
class _Window:
    """An app's outcomes since it began to fail, by the end of their step."""

    tenant: str
    steps: defaultdict[float, Outcomes] = field(default_factory=lambda: defaultdict(Outcomes))


class RecentOutcomes:
    """Sums up the outcomes of all workers and gateways.

    Attributes:
        failing: The sum for each app that fails many requests at some gateway.
    """

    def __init__(self, context: Context) -> None:
        self.failing: dict[str, Outcomes] = {}
        self._context = context
        self._windows: dict[str, _Window] = {}
        self._quota = TableQuota(MAX_KEYS)
        self._last_served: dict[str, tuple[float, tuple[int, ...], float]] = {}
        """The time, the path digests and the duration of each app's latest successes."""
        self._reported: dict[str, Outcomes] = {}
        context.heartbeat.reporters.append(lambda: {"outcomes": self._reported})

    def record(self, counts: TrafficCounts) -> None:
        """Add this gateway's latest requests."""
        now = time.monotonic()
        step_end = now - now % _STEP_SECONDS + _STEP_SECONDS
        for app_id, outcomes in counts.outcomes.items():
            if (served := outcomes.served).count and get_app(self._context.state, app_id):
                self._last_served[app_id] = now, tuple(served.paths), served.seconds
            window = self._watch(app_id) if outcomes.failed else self._windows.get(app_id)
            if window is not None:
                window.steps[step_end].add(outcomes, step_end - now)

    def forget(self, app_id: str) -> None:
        """Forget an app that was deleted."""
        self._last_served.pop(app_id, None)
        self._unwatch(app_id)

    def refresh(self, now: float) -> None:
        """Update `failing`, and the outcomes in this gateway's report."""
        totals: defaultdict[str, Outcomes] = defaultdict(Outcomes)
        rates: defaultdict[str, float] = defaultdict(float)
        for gateway in self._context.heartbeat.presence():
            report = gateway.report
            for app_id, outcomes in () if gateway.silent else report.outcomes.items():
                if not report.leaving and report.receives_tenants([self._tenant_of(app_id)]):
                    totals[app_id].add(outcomes, gateway.seconds)
                    rates[app_id] = max(rates[app_id], outcomes.failure_rate)
        own: dict[str, Outcomes] = {}
        by_tenant: defaultdict[str, list[tuple[float, str]]] = defaultdict(list)
        for app_id in rates.keys() | self._windows.keys():
            outcomes = self._summarize(app_id, now)
            rates[app_id] = max(rates[app_id], outcomes.failure_rate)
            if rates[app_id] >= DEGRADED_RATE:
                own[app_id] = outcomes
                by_tenant[self._tenant_of(app_id)].append((rates[app_id], app_id))
                totals[app_id].add(outcomes)
                self._watch(app_id)
            elif not self._has_failures(app_id):
                self._unwatch(app_id)
        self.failing = {app_id: totals[app_id] for app_id in own}
        # For the apps that do not fit in the reports, each gateway decides from its own clients.
        # Tenants take turns, so that none can crowd out the others.
        ranked = (
            (turn, -rate, app_id)
            for apps in by_tenant.values()
            for turn, (rate, app_id) in enumerate(heapq.nlargest(MAX_FAILING_APPS, apps))
        )
        worst = heapq.nsmallest(MAX_FAILING_APPS, ranked)
        self._reported = {app_id: own[app_id] for _, _, app_id in worst}

    def _summarize(self, app_id: str, now: float) -> Outcomes:
        total = Outcomes()
        earlier = Outcomes()
        steps = self._windows[app_id].steps if app_id in self._windows else {}
        for step_end in list(steps):
            if (age := now - step_end) >= WINDOW_SECONDS:
                del steps[step_end]
                continue
            latest = min((item.newest for item in total.failed.values()), default=0.0)
            pause = latest - age - _STEP_SECONDS
            if total.served.newest < latest and pause >= SUSTAINED_SECONDS:
                earlier.add(total)
                total = Outcomes()
            total.add(steps[step_end], age)
        # A restart and a stray error after the recovery are no outage, but repeated crashes are.
        if sum(item.count for item in total.failed.values()) >= MIN_FAILURES:
            total.add(earlier)
        if not total.served.count and app_id in self._last_served:
            at, paths, seconds = self._last_served[app_id]
            total.served = RequestGroup(paths=set(paths), seconds=seconds, newest=now - at)
        return total

    def _has_failures(self, app_id: str) -> bool:
        window = self._windows.get(app_id)
        return window is not None and any(step.failed for step in window.steps.values())

    def _watch(self, app_id: str) -> _Window | None:
        """Return an app's window, or None if its tenant has too many failing apps."""
        if app_id not in self._windows and self._quota.available(tenant := self._tenant_of(app_id)):
            self._quota.add(tenant)
            self._windows[app_id] = _Window(tenant)
        return self._windows.get(app_id)

    def _unwatch(self, app_id: str) -> None:
        if (window := self._windows.pop(app_id, None)) is not None:
            self._quota.remove(window.tenant)

    def _tenant_of(self, app_id: str) -> str:
        app = get_app(self._context.state, app_id)
        return "" if app is None else app.effective_tenant
