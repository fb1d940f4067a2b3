"""Decides when each hostname is probed. Times are monotonic seconds."""

import heapq
import random
from dataclasses import dataclass
from typing import Final

from smartgw.features.domains.scheduler import FairSlots
from smartgw_hosts.backoff import backoff_delay

MIN_INTERVAL_SECONDS: Final = 300.0
ROUTINE_PROBES_PER_SECOND: Final = 0.1
"""With many hostnames, the interval grows so that this rate is not exceeded on average. A probe
costs two TLS handshakes, and an idle gateway should stay idle however many names it serves.
"""
RETRIES_PER_SECOND: Final = 2.0
"""The same for failing hostnames, whose owners may be waiting for the result."""
RETRY_SECONDS: Final = 5.0
"""The delay after a first failure. It doubles with each failure."""
URGENT_RETRIES: Final = 6
"""How many retries skip the queue. They span a few minutes, which outlasts a brief outage."""
MAX_CONCURRENT: Final = 16
_MAX_STALE: Final = 1_000


@dataclass(slots=True)
class _Plan:
    tenant: str
    due: float
    is_own: bool
    failures: int = 0


class ProbeSchedule:
    """The next probe of each hostname. Tenants take turns when several probes are due."""

    def __init__(self) -> None:
        self._plans: dict[str, _Plan] = {}
        self._queue: list[tuple[float, str]] = []
        self._slots = FairSlots(MAX_CONCURRENT)

    def __contains__(self, hostname: str) -> bool:
        return hostname in self._plans

    @property
    def next_due(self) -> float | None:
        """When the next probe becomes due, or None if none is planned."""
        return self._queue[0][0] if self._queue else None

    def add(self, hostname: str, tenant: str, now: float, *, is_own: bool = False) -> None:
        """Plan routine probes of a hostname, or update its tenant.

        The interval of the gateways' own hostnames does not grow with the number of hostnames.
        """
        if hostname in self._plans:
            self._plans[hostname].tenant = tenant
        else:
            self._plans[hostname] = plan = _Plan(tenant, now, is_own)
            self._plan(hostname, now + self._interval(plan, ROUTINE_PROBES_PER_SECOND))

    def remove(self, hostname: str) -> None:
        self._plans.pop(hostname, None)

    def expedite(self, hostname: str) -> None:
        """Probe a hostname ahead of its tenant's other hostnames."""
        if (plan := self._plans.get(hostname)) is not None:
            self._slots.enqueue(plan.tenant, hostname, first=True)

    def acquire(self, now: float) -> tuple[str, str] | None:
        """Return the tenant and hostname of a probe to start, or None. Call `release` after it."""
        while self._queue and self._queue[0][0] <= now:
            due, hostname = heapq.heappop(self._queue)
            if (plan := self._plans.get(hostname)) is not None and plan.due == due:
                # A failure or a recovery must not wait for thousands of first probes.
                is_urgent = 0 < plan.failures <= URGENT_RETRIES
                self._slots.enqueue(plan.tenant, hostname, first=is_urgent)
        while (job := self._slots.acquire_next()) is not None and job[1] not in self._plans:
            self._slots.release(job[0])
        return job

    def release(self, tenant: str) -> None:
        self._slots.release(tenant)

    def record(self, hostname: str, now: float, *, failed: bool) -> int:
        """Plan the probe after this one, and return the number of consecutive failures."""
        if (plan := self._plans.get(hostname)) is None:
            return 0
        if failed:
            longest = self._interval(plan, RETRIES_PER_SECOND)
            delay = backoff_delay(plan.failures, RETRY_SECONDS, longest)
        else:
            delay = self._interval(plan, ROUTINE_PROBES_PER_SECOND)
        plan.failures = plan.failures + 1 if failed else 0
        self._plan(hostname, now + delay)
        return plan.failures

    def _interval(self, plan: _Plan, rate: float) -> float:
        interval = max(MIN_INTERVAL_SECONDS, 0 if plan.is_own else len(self._plans) / rate)
        # Jitter spreads out the hostnames that were added together.
        return interval * random.uniform(0.8, 1.2)

    def _plan(self, hostname: str, due: float) -> None:
        self._plans[hostname].due = due
        heapq.heappush(self._queue, (due, hostname))
        if len(self._queue) > 2 * len(self._plans) + _MAX_STALE:
            self._queue = [(plan.due, name) for name, plan in self._plans.items()]
            heapq.heapify(self._queue)
