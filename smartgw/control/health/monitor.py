"""Checks the gateway for problems once a second (contract 17).

The monitor collects findings from the core and all features. `history.root_causes` selects which to
report as problems, and the heartbeat shares those with the other gateways.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, Final

from smartgw.base.telemetry.failed_requests import RequestBook
from smartgw.base.telemetry.problem import PartFault, Severity
from smartgw.base.telemetry.traffic_counts import TrafficCounts
from smartgw.control.context import Context
from smartgw.control.health.capacity import CapacityWatch, Rising
from smartgw.control.health.events import EventKind
from smartgw.control.health.heartbeat import ReportedProblem, gateway_subject
from smartgw.control.health.history import ProblemHistory, judge
from smartgw.control.health.problems import LOGS_DROPPED
from smartgw.control.health.traffic import TrafficWatch
from smartgw_hosts.tasks import end

CHECK_SECONDS: Final = 1.0
_LOGGED_ELSEWHERE: Final = (EventKind.PROBLEM, EventKind.CHANGE, EventKind.REPLICATED_CHANGE)
"""Event kinds that are already written to the log or the audit log."""

_log = logging.getLogger(__name__)


class HealthMonitor:
    """Tracks this gateway's problems and recent traffic.

    Attributes:
        history: The active and recently resolved problems.
        requests: The most recent failed requests.
        on_traffic: Callbacks that get each second's traffic counts, before `Feature.check`.
    """

    def __init__(self, context: Context) -> None:
        self.history = ProblemHistory()
        self.requests = RequestBook()
        self.traffic = TrafficWatch(time.monotonic())
        self.on_traffic: list[Callable[[TrafficCounts], None]] = []
        self._context = context
        self._events = context.changes.events
        self._subject = gateway_subject(context.settings.cluster, context.settings.gateway)
        self._capacity = CapacityWatch()
        self._dropped = Rising()
        self._task: asyncio.Task[None] | None = None
        context.heartbeat.reporters.append(self._report)

    def start(self) -> None:
        """Start checking in the background."""
        started = f"started, version {self._context.heartbeat.version}"
        self._events.note(EventKind.GATEWAY, self._context.settings.gateway, started)
        self._task = asyncio.create_task(self._run(), name="problems")

    async def stop(self) -> None:
        """Stop checking."""
        await end(self._task)

    async def flush(self) -> None:
        """Fetch the latest requests from the workers, and pass them to `on_traffic` now."""
        if self._task is not None:
            await self._context.data_plane.refresh()
            self._collect_traffic()

    def _report(self) -> dict[str, Any]:
        return {
            "mode": self._context.health.mode,
            "forwards": self.traffic.forwards(),
            "problems": tuple(map(ReportedProblem.of, self.history.courses)),
        }

    async def _run(self) -> None:
        while True:
            try:
                await self._check()
            except Exception:  # a bug must not hide the next problem
                _log.exception("the periodic health check failed")
            await asyncio.sleep(CHECK_SECONDS)

    async def _check(self) -> None:
        context = self._context
        now = time.monotonic()
        wall = time.time()
        context.acceptance.look(sum(slot.restarts.count for slot in context.data_plane.slots))
        self._collect_traffic()
        # Concurrently, so that a slow or failing check does not hold up the other features.
        found = await asyncio.gather(*(feature.check(now) for feature in context.features))
        faults = [*context.health.faults(), *chain.from_iterable(found), *self._faults(now)]
        for _ in self.traffic.remember():
            await asyncio.sleep(0)
        self._record(faults, wall)
        for event in self._events.flush(wall):
            if event.kind not in _LOGGED_ELSEWHERE:
                _log.info("%s", event.text)
        context.heartbeat.tick(now)

    def _collect_traffic(self) -> None:
        plane = self._context.data_plane
        traffic = plane.take_traffic()
        classes = plane.counters().requests
        self.requests.add(traffic.wrong)
        self.traffic.add(traffic, time.monotonic(), (sum(classes), classes[5]))
        for listener in self.on_traffic:
            listener(traffic)

    def _faults(self, now: float) -> Iterator[PartFault]:
        plane = self._context.data_plane
        counters = plane.counters()
        yield from self._capacity.faults(counters.capacity_delayed, counters.capacity_rejected, now)
        if dropped := self._dropped.rise(plane.log_lines()[1], now):
            yield PartFault(LOGS_DROPPED, {"count": dropped})
        yield from self._context.heartbeat.faults(now)

    def _record(self, faults: list[PartFault], wall: float) -> None:
        """Update the history, and log and report the problems that began or ended."""
        begun, ended = self.history.follow(judge(faults, self._subject), wall)
        for course in begun:
            problem = course.problem
            self._events.note(EventKind.PROBLEM, problem.id, problem.message)
            level = logging.INFO if problem.severity is Severity.INFO else logging.WARNING
            text = "%s: %s %s Next: %s"
            _log.log(level, text, problem.id, problem.message, problem.effect, problem.next)
        for course in ended:
            self._events.note(EventKind.PROBLEM, course.problem.id, "resolved")
            _log.info("%s: resolved after %.0f s", course.problem.id, wall - course.since)
        if begun or ended:
            self._context.heartbeat.report_soon()
