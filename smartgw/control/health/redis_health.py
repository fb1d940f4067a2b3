"""Reports on the Redis server that holds the counters."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from smartgw.base.wording import pluralize
from smartgw.control.health.capacity import CounterWindow
from smartgw.control.health.problems import REDIS_DOWN
from smartgw.proxy.limits.budget_counters import RECONNECT_SECONDS
from smartgw.settings.gateway import Settings
from smartgw.telemetry.counters import Counters
from smartgw.telemetry.problem import Finding, Severity, Subject, SubjectKind

_RECOVERY_RATE: Final = 0.5
"""Seconds of downtime that each connected second cancels."""
_MAX_DOWNTIME: Final = 2 * RECONNECT_SECONDS


@dataclass(slots=True)
class _Downtime:
    """A leaky bucket of the seconds without a connection, so that flapping counts too."""

    seconds: float = 0.0
    at: float = 0.0
    was_down: bool = False

    def update(self, now: float, *, is_down: bool) -> float:
        """Record the state at a monotonic time, and return the recent downtime."""
        change = (now - self.at) * (1 if self.was_down else -_RECOVERY_RATE)
        self.seconds = min(max(self.seconds + change, 0.0), _MAX_DOWNTIME)
        self.at = now
        self.was_down = is_down
        return self.seconds


class RedisHealth:
    """The findings and the status of the gateway's connections to Redis."""

    def __init__(self, settings: Settings) -> None:
        self._workers = settings.processes.workers
        self._kind: str = settings.redis.mode if settings.redis.servers else "memory"
        self._rejected = CounterWindow()
        self._downtime = _Downtime()
        # Server URLs contain no secrets, because the password is in a separate file.
        servers = (server.partition("://")[2] for server in settings.redis.servers)
        self._servers = ", ".join(servers)

    def findings(self, counters: Counters, now: float) -> Iterator[Finding]:
        """Yield a finding if Redis is unavailable. `counters` are summed over all processes.

        Every start and upgrade leaves short gaps, through which calls with a budget wait. They are
        a problem only if they add up to that wait, or have made such a call fail.
        """
        # The control process counts too, because it rate limits API requests.
        total = self._workers + 1
        disconnected = counters.redis_disconnected
        rejected = self._rejected.increase(counters.budget_check_failures, now)
        downtime = self._downtime.update(now, is_down=bool(disconnected))
        if disconnected and (rejected or downtime >= RECONNECT_SECONDS):
            effect = "Requests that have a budget, such as session DNS queries, would get 503."
            if rejected:
                calls = pluralize(rejected, "request")
                effect = f"{calls} with a budget got 503 in the last minute."
            affected = f"{disconnected} of {total} processes"
            facts = {
                "effect": effect,
                "why": f"{self._servers} is not responding",
                "processes": affected,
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
