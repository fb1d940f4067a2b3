"""Reports on the Redis server that holds the counters."""

import math
from collections.abc import Iterator
from typing import Any

from smartgw.control.health.capacity import CounterWindow
from smartgw.control.health.problems import REDIS_DOWN
from smartgw.proxy.limits.budget_counters import RECONNECT_SECONDS
from smartgw.settings.gateway import Settings
from smartgw.telemetry.counters import Counters
from smartgw.telemetry.problem import Finding, Severity, Subject, SubjectKind


class RedisHealth:
    """The findings and the status of the gateway's connections to Redis."""

    def __init__(self, settings: Settings) -> None:
        self._workers = settings.processes.workers
        self._kind: str = settings.redis.mode if settings.redis.servers else "memory"
        self._rejected = CounterWindow()
        self._outage_began = math.inf
        self._last_down = -math.inf
        # Server URLs contain no secrets, because the password is in a separate file.
        servers = (server.partition("://")[2] for server in settings.redis.servers)
        self._servers = ", ".join(servers)

    def findings(self, counters: Counters, now: float) -> Iterator[Finding]:
        """Yield a finding if Redis is unavailable. `counters` are summed over all processes.

        Every start and upgrade leaves a short gap, through which calls with a budget wait. It is
        a problem only if it outlasts that wait, recurs at once, or has made a call fail.
        """
        # The control process counts too, because it rate limits API requests.
        processes = 1 if self._workers == 1 else self._workers + 1
        disconnected = counters.redis_disconnected
        rejected = self._rejected.increase(counters.budget_check_failures, now)
        if not disconnected:
            if now - self._last_down >= RECONNECT_SECONDS:
                self._outage_began = math.inf
            return
        self._outage_began = min(self._outage_began, now)
        self._last_down = now
        if rejected or now - self._outage_began >= RECONNECT_SECONDS:
            effect = "Requests that have a budget, such as session DNS queries, would get 503."
            if rejected:
                effect = f"{rejected:,} requests with a budget got 503 in the last minute."
            facts = {
                "effect": effect,
                "why": f"{self._servers} is not responding",
                "processes": f"{disconnected} of {processes} processes",
                "next": f"Check that Redis is running and reachable at {self._servers}.",
            }
            subject = Subject(SubjectKind.REDIS, self._servers)
            severity = Severity.CRITICAL if rejected else Severity.WARNING
            yield Finding(
                type=REDIS_DOWN,
                facts=facts,
                subject=subject,
                severity=severity,
                requests=rejected,
            )

    def status(self, counters: Counters) -> dict[str, Any]:
        """Return the Redis section of the status."""
        return {
            "kind": self._kind,
            "servers": self._servers,
            "disconnected_processes": counters.redis_disconnected,
            "checks": counters.redis_checks,
            "round_trips": counters.redis_round_trips,
            "errors": {
                error_reason.value: n for error_reason, n in counters.redis_errors.items() if n
            },
        }
