"""Schedules each direct host's next health check.

A check is a challenge: a request to the host's address, which the host must answer with its
signature. Its result is the verdict. Checks are rate-limited, back off after failures, and are
spread out with jitter. Each check is identified by a number, its ticket. Invalidating the ticket
makes the gateway ignore the verdict when it arrives. Times are monotonic seconds.
"""

from smartgw.features.hosts.registry.timers import Timers, spread
from smartgw_hosts.backoff import backoff_delay

MIN_CHECK_INTERVAL = 1.0
"""Minimum time between two challenges to an address."""

MAX_ADDRESSES_PER_INTERVAL = 4
"""Maximum number of addresses per host that are challenged within the minimum interval."""

MAX_BACKOFF_SECONDS = 10.0
"""Short enough that a host is verified within the guaranteed recovery time."""

JITTER_FRACTION = 0.25
"""Re-verification runs early by up to this fraction of the interval, so that hosts that started
together do not stay in sync.
"""


class CheckIds:
    """Creates unique numbers for tickets."""

    __slots__ = ("last",)

    def __init__(self) -> None:
        self.last = 0

    def take(self) -> int:
        """Return the next number."""
        self.last += 1
        return self.last


class _HealthCheck:
    """The checks of one host.

    Attributes:
        ticket: identifies the check in progress, or is None.
        started: when each address was last challenged, within the minimum interval.
        failures: consecutive failures, which determine the backoff.
        passes: all successes so far, which vary the jitter from one check to the next.
    """

    __slots__ = ("failures", "passes", "started", "ticket")

    def __init__(self) -> None:
        self.ticket: int | None = None
        self.started: dict[str, float] = {}
        self.failures = 0
        self.passes = 0


class HealthCheckSchedule:
    """The checks of each host: at most one in progress and one planned.

    There is one schedule for the hosts' current addresses, and one for the new addresses that they
    have announced. They share `tickets`, so that ticket numbers stay unique.

    Attributes:
        _schedule: when each host's planned check is due.
        _by_host: each host's ticket in progress, recently challenged addresses and result counts.
        _by_ticket: the host ID of each valid ticket.
    """

    __slots__ = ("_by_host", "_by_ticket", "_schedule", "_tickets")

    def __init__(self, tickets: CheckIds) -> None:
        self._tickets = tickets
        self._schedule = Timers()
        self._by_host: dict[str, _HealthCheck] = {}
        self._by_ticket: dict[int, str] = {}

    def begin(self, host_id: str, address: str, now: float) -> int | None:
        """Start a check of the host at `address` and return its ticket.

        Return None if a check is already in progress, or if the previous check was too recent, in
        which case a later check is scheduled.
        """
        check = self._by_host.setdefault(host_id, _HealthCheck())
        if check.ticket is not None:
            return None
        check.started = {
            recent_address: started_at
            for recent_address, started_at in check.started.items()
            if now < started_at + MIN_CHECK_INTERVAL
        }
        if address in check.started:
            self._schedule.set(host_id, check.started[address] + MIN_CHECK_INTERVAL)
            return None
        # A host must not be able to flood other machines by announcing one address after another.
        if len(check.started) >= MAX_ADDRESSES_PER_INTERVAL:
            self._schedule.set(host_id, min(check.started.values()) + MIN_CHECK_INTERVAL)
            return None
        self._schedule.cancel(host_id)
        check.started[address] = now
        check.ticket = self._tickets.take()
        self._by_ticket[check.ticket] = host_id
        return check.ticket

    def is_pending(self, host_id: str) -> bool:
        """Return whether a check is in progress or planned."""
        check = self._by_host.get(host_id)
        in_progress = check is not None and check.ticket is not None
        return in_progress or host_id in self._schedule

    def is_valid(self, ticket: int) -> bool:
        """Return whether a verdict with this ticket would count."""
        return ticket in self._by_ticket

    def end(self, ticket: int) -> str | None:
        """Invalidate a ticket. Return its host, or None if the ticket was already invalid."""
        host_id = self._by_ticket.pop(ticket, None)
        if host_id is not None:
            self._by_host[host_id].ticket = None
        return host_id

    def record_success(self, host_id: str, interval: float, now: float) -> None:
        """Schedule the next check after a success: after `interval`, less some jitter."""
        check = self._by_host.setdefault(host_id, _HealthCheck())
        check.failures = 0
        check.passes += 1
        jitter = JITTER_FRACTION * spread(host_id, check.passes)
        self._schedule.set(host_id, now + interval * (1 - jitter))

    def record_failure(self, host_id: str, now: float) -> None:
        """Schedule the next check after a failure, with exponential backoff."""
        check = self._by_host[host_id]
        check.failures += 1
        self._schedule.set(host_id, now + backoff(check.failures))

    def cancel(self, host_id: str) -> None:
        """Cancel a host's checks and reset its backoff. The rate limit still applies."""
        self._schedule.cancel(host_id)
        check = self._by_host.get(host_id)
        if check is not None:
            self._invalidate_ticket(check)
            check.failures = 0

    def hold(self, host_id: str, now: float) -> None:
        """Invalidate the check in progress, and wait at least the minimum interval for the next."""
        check = self._by_host.setdefault(host_id, _HealthCheck())
        self._invalidate_ticket(check)
        planned_at = self._schedule.when(host_id, default=now)
        self._schedule.set(host_id, max(planned_at, now + MIN_CHECK_INTERVAL))

    def _invalidate_ticket(self, check: _HealthCheck) -> None:
        if check.ticket is not None:
            self._by_ticket.pop(check.ticket, None)
            check.ticket = None

    def take_over(self, host_id: str, other: HealthCheckSchedule) -> None:
        """Cancel a host's checks, and continue those that `other` has started or planned.

        Call this when a host's new address becomes its current one. `other` is the schedule for new
        addresses, and must have an entry for the host.
        """
        self.cancel(host_id)
        # Swap the entries instead of dropping the canceled one. Its start times still limit the
        # rate of challenges if the host moves back to its old address.
        canceled = self._by_host.pop(host_id, _HealthCheck())
        adopted = other._by_host.pop(host_id)
        self._by_host[host_id] = adopted
        other._by_host[host_id] = canceled
        if adopted.ticket is not None:
            self._by_ticket[adopted.ticket] = other._by_ticket.pop(adopted.ticket)
        if host_id in other._schedule:
            self._schedule.set(host_id, other._schedule.when(host_id, default=0.0))
            other._schedule.cancel(host_id)

    def forget(self, host_id: str) -> None:
        """Remove a host."""
        self.cancel(host_id)
        self._by_host.pop(host_id, None)

    def due(self, now: float) -> str | None:
        """Return the next host whose check is due, or None. Each is returned once."""
        return self._schedule.pop(now)

    def any_due(self, now: float) -> bool:
        """Return whether a check is due."""
        return self._schedule.first(now) is not None

    def postpone(self, host_id: str, interval: float, now: float) -> None:
        """Reschedule an overdue check to a pseudorandom time within `interval` seconds."""
        passes = self._by_host[host_id].passes
        self._schedule.set(host_id, now + interval * spread(host_id, passes))


def backoff(failures: int) -> float:
    """Return the delay in seconds after this number of consecutive failures."""
    return backoff_delay(failures - 1, 1.0, MAX_BACKOFF_SECONDS)
