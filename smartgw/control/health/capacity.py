"""Reports the capacity limits that have delayed or rejected requests in the last minute."""

from collections.abc import Iterator, Mapping

from smartgw.base.capacity import CapacityLimit
from smartgw.base.telemetry.counters import Counters
from smartgw.base.telemetry.problem import PartFault, Severity
from smartgw.control.health.problems import LIMIT_REACHED, PORTS_EXHAUSTED
from smartgw.control.health.rising import Rising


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
