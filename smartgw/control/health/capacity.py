"""Tracks how counters rise, and reports the capacity limits reached in the last minute."""

from collections import deque
from collections.abc import Iterator, Mapping
from typing import Final

from smartgw.base.capacity import CapacityLimit
from smartgw.base.telemetry.counters import Counters
from smartgw.base.telemetry.problem import PartFault, Severity
from smartgw.control.health.problems import LIMIT_REACHED, PORTS_EXHAUSTED


class CapacityWatch:
    """Follows the counters of all processes. Call `faults` regularly, with monotonic times."""

    def __init__(self) -> None:
        self._delayed = {limit: Rising() for limit in CapacityLimit}
        self._rejected = {limit: Rising() for limit in CapacityLimit}

    def faults(
        self,
        delays: Mapping[CapacityLimit, int],
        rejections: Mapping[CapacityLimit, int],
        now: float,
    ) -> Iterator[PartFault]:
        """Yield one fault that names all limits that were reached, given the totals so far."""
        reached: dict[CapacityLimit, str] = {}
        severity = Severity.INFO
        for limit in CapacityLimit:
            delayed = self._delayed[limit].rise(delays[limit], now)
            rejected = self._rejected[limit].rise(rejections[limit], now)
            if delayed > 0 or rejected > 0:
                reached[limit] = f"{limit} ({delayed:,} delayed, {rejected:,} rejected)"
            # Any client can reach the limit of its own address, which must not page anybody.
            if rejected > 0 and limit is not CapacityLimit.CONNECTIONS_PER_ADDRESS:
                severity = Severity.WARNING
        if reached:
            facts = {
                "limits": ", ".join(reached.values()),
                "next": " ".join(limit.fix for limit in reached),
            }
            yield PartFault(LIMIT_REACHED, facts, severity=severity)


def exhaustion_faults(counters: Counters) -> Iterator[PartFault]:
    """Yield a fault if a process recently had no free port or file descriptor."""
    if counters.sockets_exhausted:
        yield PartFault(PORTS_EXHAUSTED)


MINUTE: Final = 60.0


class Rising:
    """Measures how much a counter has risen in the last minute. Times are monotonic."""

    __slots__ = ("_seen",)

    def __init__(self) -> None:
        self._seen: deque[tuple[float, int]] = deque()

    def rise(self, total: int, now: float) -> int:
        """Return by how much the counter has risen in the last minute."""
        seen = self._seen
        if not seen or seen[-1][1] != total:
            seen.append((now, total))
        # What was last counted before the minute is what it began with.
        while len(seen) > 1 and seen[1][0] <= now - MINUTE:
            seen.popleft()
        return total - seen[0][1]
