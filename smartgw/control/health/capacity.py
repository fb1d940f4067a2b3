"""Tracks counter increases, and reports the capacity limits reached in the last minute."""

from collections import deque
from collections.abc import Iterator, Mapping
from typing import Final

from smartgw.base.capacity import CapacityLimit
from smartgw.base.telemetry.counters import Counters
from smartgw.base.telemetry.problem import PartFault, Severity
from smartgw.control.health.problems import LIMIT_REACHED, PORTS_EXHAUSTED


class CapacityWatch:
    """Watches the counters of all processes. Call `findings` regularly, with monotonic times."""

    def __init__(self) -> None:
        self._delayed = {limit: Rising() for limit in CapacityLimit}
        self._rejected = {limit: Rising() for limit in CapacityLimit}

    def faults(
        self,
        delays: Mapping[CapacityLimit, int],
        rejections: Mapping[CapacityLimit, int],
        now: float,
    ) -> Iterator[PartFault]:
        """Yield a single finding that lists all limits reached, given the cumulative totals."""
        reached: dict[CapacityLimit, str] = {}
        severity = Severity.INFO
        for limit in CapacityLimit:
            delayed = self._delayed[limit].rise(delays[limit], now)
            rejected = self._rejected[limit].rise(rejections[limit], now)
            if delayed > 0 or rejected > 0:
                reached[limit] = f"{limit} ({delayed:,} delayed, {rejected:,} rejected)"
            # Any client can hit its own per-address limit, which must not page anyone.
            if rejected > 0 and limit is not CapacityLimit.CONNECTIONS_PER_ADDRESS:
                severity = Severity.WARNING
        if reached:
            facts = {
                "limits": ", ".join(reached.values()),
                "next": " ".join(limit.fix for limit in reached),
            }
            yield PartFault(LIMIT_REACHED, facts, severity=severity)


def exhaustion_faults(counters: Counters) -> Iterator[PartFault]:
    """Yield a finding if a process recently ran out of ports or file descriptors."""
    if counters.sockets_exhausted:
        yield PartFault(PORTS_EXHAUSTED)


MINUTE: Final = 60.0


class Rising:
    """Measures a counter's increase over the last minute. Times are monotonic."""

    __slots__ = ("_seen",)

    def __init__(self) -> None:
        self._seen: deque[tuple[float, int]] = deque()

    def rise(self, total: int, now: float) -> int:
        """Record the current total, and return the increase over the last minute."""
        seen = self._seen
        if not seen or seen[-1][1] != total:
            seen.append((now, total))
        # Keep the last sample from before the window as the baseline.
        while len(seen) > 1 and seen[1][0] <= now - MINUTE:
            seen.popleft()
        return total - seen[0][1]
