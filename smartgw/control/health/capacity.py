"""Tracks counter increases, and reports the capacity limits reached in the last minute."""

from collections import deque
from collections.abc import Iterator, Mapping
from typing import Final

from smartgw.base.capacity import CapacityLimit
from smartgw.control.health.problems import LIMIT_REACHED
from smartgw.telemetry.counters import Counters
from smartgw.telemetry.problem import Finding, Severity


class CapacityWatch:
    """Watches the counters of all processes. Call `findings` regularly, with monotonic times."""

    def __init__(self) -> None:
        self._delayed = {limit: CounterWindow() for limit in CapacityLimit}
        self._rejected = {limit: CounterWindow() for limit in CapacityLimit}

    def findings(
        self,
        delays: Mapping[CapacityLimit, int],
        rejections: Mapping[CapacityLimit, int],
        now: float,
    ) -> Iterator[Finding]:
        """Yield a single finding that lists all limits reached, given the cumulative totals."""
        reached: dict[CapacityLimit, str] = {}
        severity = Severity.INFO
        for limit in CapacityLimit:
            delayed = self._delayed[limit].increase(delays[limit], now)
            rejected = self._rejected[limit].increase(rejections[limit], now)
            if delayed > 0 or rejected > 0:
                reached[limit] = f"{limit} ({delayed:,} delayed, {rejected:,} rejected)"
            # Any client can hit its own per-address limit, which must not page anyone.
            if rejected > 0 and limit is not CapacityLimit.CONNECTIONS_PER_ADDRESS:
                severity = Severity.WARNING
        if reached:
            facts = {
                "limits": ", ".join(reached.values()) + " in the last minute",
                "next": " ".join(limit.fix for limit in reached),
            }
            yield Finding(LIMIT_REACHED, facts, severity=severity)


def exhaustion_findings(counters: Counters) -> Iterator[Finding]:
    """Yield a finding if a process recently ran out of ports or file descriptors."""
    if counters.sockets_exhausted:
        facts = {
            "limits": "it has no free local port or file descriptor for new connections",
            "next": CapacityLimit.LOCAL_SOCKETS.fix,
        }
        yield Finding(LIMIT_REACHED, facts, severity=Severity.CRITICAL)


MINUTE: Final = 60.0


class CounterWindow:
    """Measures a counter's increase over the last minute. Times are monotonic."""

    __slots__ = ("_samples",)

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque()

    def increase(self, total: int, now: float) -> int:
        """Record the current total, and return the increase over the last minute."""
        samples = self._samples
        if not samples or samples[-1][1] != total:
            samples.append((now, total))
        # Keep the last sample from before the window as the baseline.
        while len(samples) > 1 and samples[1][0] <= now - MINUTE:
            samples.popleft()
        return total - samples[0][1]
