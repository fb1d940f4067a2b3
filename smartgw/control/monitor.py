"""Checks the gateway for problems once a second.

The monitor collects findings from the core and all features. `history.root_causes` selects which to
report as problems, and the heartbeat shares those with the other gateways.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any, Final

from smartgw.control.health.capacity import CapacityWatch, CounterWindow
from smartgw.control.health.events import EventKind
from smartgw.control.health.heartbeat import ReportedProblem, gateway_subject
from smartgw.control.health.history import ProblemHistory, root_causes
from smartgw.control.health.problems import LOGS_DROPPED
from smartgw.control.health.summary import ImpairedApps
from smartgw.control.services import HealthHooks, Services
from smartgw.control.status import GatewayHealth
from smartgw.proxy.worker.topics import BUSY_HOST_CAUSES, MEMORY_HOLDERS
from smartgw.telemetry.problem import Finding, Problem, Severity, SubjectKind
from smartgw.telemetry.recent_requests import FinishedRequest, RecentRequestLog
from smartgw.telemetry.runtime import Runtime
from smartgw.telemetry.traffic_counts import TrafficCounts

CHECK_SECONDS: Final = 1.0
_LOGGED_ELSEWHERE: Final = (EventKind.PROBLEM, EventKind.CHANGE, EventKind.REPLICATED_CHANGE)
"""Event kinds that are already written to the log or the audit log."""

_log = logging.getLogger(__name__)


class HealthMonitor:
    """Tracks this gateway's problems and recent requests.

    Args:
        runtime: Returns what runs the gateway, which decides the commands in advice.
        is_expected: Returns whether the problem with an ID is part of a planned operation.

    Attributes:
        history: The active and recently resolved problems.
        requests: The most recent requests.
        on_traffic: Callbacks that get each second's traffic counts, before `Feature.check`.
        tenant_findings: Callbacks that restate findings which span tenants for only some apps.
        app_checks: The status feature's callback for the impaired apps of some tenants, or of all.
    """

    def __init__(
        self,
        context: Services,
        health: GatewayHealth,
        runtime: Callable[[], Runtime],
        is_expected: Callable[[str], bool] = lambda problem_id: False,
    ) -> None:
        self.history = ProblemHistory()
        self.requests = RecentRequestLog()
        self.on_traffic: list[Callable[[TrafficCounts], None]] = []
        self.tenant_findings: list[Callable[[Callable[[str], bool]], Iterable[Finding]]] = []
        self.app_checks: list[Callable[[Collection[str] | None], ImpairedApps]] = []
        self._runtime = runtime
        self._is_expected = is_expected
        self._context = context
        self._health = health
        self._events = context.changes.events
        self._subject = gateway_subject(context.settings.cluster, context.settings.gateway)
        self._capacity = CapacityWatch()
        self._dropped = CounterWindow()
        self._is_started = False
        self._checked: dict[HealthHooks, Sequence[Finding]] = {}
        context.heartbeat.reporters.append(self._report)

    def start(self) -> None:
        """Start checking in the background."""
        started = f"started, version {self._context.heartbeat.version}"
        self._events.record(EventKind.GATEWAY, self._context.settings.gateway, started)
        self._is_started = True
        self._context.tasks.every(CHECK_SECONDS, self._check, name="health check")

    async def flush(self) -> None:
        """Fetch the latest requests from the workers, and pass them to `on_traffic` now."""
        if self._is_started:
            await self._context.data_plane.refresh()
            self._collect_traffic()

    def flush_events(self, wall_time: float) -> None:
        """Turn the latest occurrences into events, and log them."""
        for event in self._events.flush(wall_time):
            if event.kind not in _LOGGED_ELSEWHERE:
                _log.info("%s", event.text)

    def _report(self) -> dict[str, Any]:
        return {
            "mode": self._health.mode,
            "problems": tuple(map(ReportedProblem.of, self.history.tracked)),
        }

    def impaired_apps(self, tenants: Collection[str] | None) -> ImpairedApps:
        """Return the apps of some tenants, or of all, that are not live."""
        return next((check(tenants) for check in self.app_checks), ImpairedApps())

    async def _check(self) -> None:
        context = self._context
        now = time.monotonic()
        wall_time = time.time()
        # No step may keep the round from recording problems, which include that step's failure.
        with context.tasks.guard("process check"):
            if not context.drain.final:  # its processes are about to exit anyway
                await context.recovery.check(context.data_plane, wall_time)
            context.applier.tick(sum(slot.restarts.count for slot in context.data_plane.slots))
        with context.tasks.guard("traffic counts"):
            self._collect_traffic()
        context.heartbeat.update_outages(now)
        if context.heartbeat.reports.has_late(now):
            context.nats.check_soon()
        # Concurrently, so that a slow check does not hold up the other features.
        await asyncio.gather(*(self._check_feature(feature, now) for feature in context.features))
        causes = await self._busy_host_causes(now)
        holders = await self._memory_holders(now)
        # A replaced process may drain for minutes with keys that have since been rotated. Its
        # findings would be false alarms in the log that it shares with the serving process.
        if not context.is_replaced:
            own_findings = self._findings(now, causes, holders)
            findings = [*self._health.findings(), *chain(*self._checked.values()), *own_findings]
            self._record([*context.staleness.with_deadline(findings)], wall_time)
        self.flush_events(wall_time)
        context.heartbeat.tick(now)

    async def _check_feature(self, feature: HealthHooks, now: float) -> None:
        """Run a feature's check. If that fails, its last findings stay, instead of resolving."""
        self._checked.setdefault(feature, ())
        with self._context.tasks.guard(f"check of {type(feature).__name__}"):
            self._checked[feature] = await feature.check(now)

    def _collect_traffic(self) -> None:
        traffic = self._context.data_plane.take_traffic()
        self.requests.expire(time.monotonic())
        self.requests.add(map(self._with_tenant, traffic.recent_requests))
        for listener in self.on_traffic:
            listener(traffic)

    def _with_tenant(self, request: FinishedRequest) -> FinishedRequest:
        """Add the tenant, which workers report only when there are several tenants."""
        if request.tenant or not request.app_id:
            return request
        return request._replace(tenant=self._context.apps.tenant_of(request.app_id))

    async def _busy_host_causes(self, now: float) -> set[str]:
        """Ask the workers which client addresses have filled a host, if one was full."""
        plane = self._context.data_plane
        if not self._capacity.has_busy_host(plane.counters().capacity_delayed, now):
            return set()
        answers = await plane.call_all(BUSY_HOST_CAUSES, None)
        return {address for answer in answers for address in answer or ()}

    async def _memory_holders(self, now: float) -> set[str]:
        """Ask the workers who held the most memory, if it ran low."""
        plane = self._context.data_plane
        if not self._capacity.was_low_on_memory(plane.counters().capacity_rejected, now):
            return set()
        answers = await plane.call_all(MEMORY_HOLDERS, None)
        return {address for answer in answers for address in answer or ()}

    def _findings(self, now: float, causes: set[str], holders: set[str]) -> Iterator[Finding]:
        plane = self._context.data_plane
        counters = plane.counters()
        yield from self._capacity.findings(
            counters.capacity_delayed, counters.capacity_rejected, now, causes, holders
        )
        if dropped := self._dropped.increase(plane.log_lines()[1], now):
            yield Finding(LOGS_DROPPED, {"count": dropped})
        yield from self._context.heartbeat.findings(now)

    def _record(self, findings: list[Finding], wall_time: float) -> None:
        """Update the history, and log and report the problems that began or ended."""
        has_quorum = self._context.lost_quorum() is None
        causes = root_causes(
            findings,
            self._subject,
            self._runtime(),
            has_quorum=has_quorum,
            active=self.history.active,
        )
        # An expected problem is dropped only now, so that it still hides its symptoms.
        problems = tuple(problem for problem in causes if not self._is_expected(problem.id))
        started, ended = self.history.update(
            problems, wall_time, is_complete=self._health.mode == "live"
        )
        for tracked in started:
            problem = tracked.problem
            self._events.record(EventKind.PROBLEM, problem.id, problem.message, _apps_of(problem))
            level = logging.INFO if problem.severity is Severity.INFO else logging.WARNING
            text = "%s: %s %s Next: %s"
            message = problem.message + ("" if problem.message.endswith((".", "?")) else ".")
            _log.log(level, text, problem.id, message, problem.effect, problem.next)
        for tracked in ended:
            apps = _apps_of(tracked.problem)
            self._events.record(EventKind.PROBLEM, tracked.problem.id, "resolved", apps)
            _log.info("%s: resolved after %.0f s", tracked.problem.id, wall_time - tracked.since)
        if started or ended:
            self._context.heartbeat.report_soon()


def _apps_of(problem: Problem) -> tuple[str, ...]:
    return (problem.subject.name,) if problem.subject.kind == SubjectKind.APP else ()
