"""Decides when a silent host's lease expires (contract 1.6, 1.7).

A lease is due after missed heartbeats, but it expires only after NATS has answered a later PING. A
NATS outage or a stall of this process renews every lease.
"""

from typing import Any

from smartgw_hosts.registry.serialize import finite, time_of
from smartgw_hosts.registry.timers import Timers

ASK_AGAIN = 2.0
"""Delay before another PING if there is no answer."""


class Leases:
    """The leases by host id. All times are monotonic seconds of this gateway (1.6)."""

    __slots__ = ("_asked_at", "_away_since", "_back_at", "_floor", "_term", "_timers")

    def __init__(self, term: float) -> None:
        self._term = term
        self._timers = Timers()
        # No lease is due before this time, which makes renewing all leases O(1).
        self._floor = float("-inf")
        self._away_since: float | None = None
        self._back_at = float("-inf")
        self._asked_at = float("-inf")

    def dump(self) -> tuple[object, ...]:
        """Return the state for `load`."""
        times = finite(self._floor), self._away_since, finite(self._back_at)
        return self._timers.dump(), *times, finite(self._asked_at)

    def load(self, data: Any) -> None:
        """Restore a state from `dump`."""
        due, floor, self._away_since, back_at, asked_at = data
        self._timers.load(due)
        self._floor = time_of(floor)
        self._back_at = time_of(back_at)
        self._asked_at = time_of(asked_at)

    def __contains__(self, host_id: str) -> bool:
        return host_id in self._timers

    @property
    def bus_away(self) -> bool:
        return self._away_since is not None

    def heard(self, host_id: str, now: float) -> None:
        """Renew the lease of a host after a message."""
        self._timers.set(host_id, now + self._term)

    def defer(self, host_id: str, until: float) -> None:
        """Make the lease of a silent host due again at `until`."""
        self._timers.set(host_id, until)

    def drop(self, host_id: str) -> None:
        """Remove the lease of a host."""
        self._timers.cancel(host_id)

    def fresh(self, heard: float, now: float) -> bool:
        """Return whether the lease of a host with this `last_seen` time is still valid."""
        return self.on_hold(now) or now < heard + self._term

    def on_hold(self, now: float) -> bool:
        """Return whether expiry is suspended because of a recent NATS outage or stall."""
        return self.bus_away or now < self._floor

    def back_within(self, seconds: float, now: float) -> bool:
        """Return whether NATS recovered less than `seconds` ago."""
        return now < self._back_at + seconds

    def wants_to_ask(self, now: float) -> bool:
        """Return whether a PING is needed because a lease is due or NATS is unavailable."""
        if now < self._asked_at + ASK_AGAIN:
            return False
        return self.bus_away or (not self.on_hold(now) and self._timers.first(now) is not None)

    def ask(self, now: float) -> bool:
        """Like `needs_ping`, but a True result also delays the next PING."""
        wanted = self.wants_to_ask(now)
        if wanted:
            self._asked_at = now
        return wanted

    def bus_lost(self, now: float) -> None:
        """Suspend lease expiry until NATS responds again."""
        self._away_since = now

    def bus_answered(self, asked_at: float, now: float) -> list[str]:
        """Handle the reply to a PING sent at `sent_at`, and return the expired hosts, oldest first.

        After a NATS outage the result is empty, because all leases are renewed.
        """
        self._asked_at = float("-inf")
        if self._away_since is not None:
            if asked_at >= self._away_since:
                self._away_since = None
                self._back_at = now
                self.extend(now)
            return []
        over: list[str] = []
        while asked_at >= self._floor and (host_id := self._timers.pop(asked_at)) is not None:
            over.append(host_id)
        return over

    def extend(self, now: float) -> None:
        """Renew all leases."""
        self._floor = now + self._term
