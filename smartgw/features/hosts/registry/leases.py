"""Decides when a direct host has missed too many heartbeats.

Each healthy host has a lease, which every message renews for `duration` seconds. When that time has
passed, the lease is due. The fault may lie with NATS, so a due lease expires only after NATS has
answered a later PING. A NATS outage or a stall of this process renews every lease.
"""

from smartgw.features.hosts.registry.timers import Timers

PING_RETRY_SECONDS = 2.0
"""Delay before another PING if there is no answer."""


class Leases:
    """The leases by host ID. All times are monotonic seconds of this gateway.

    Attributes:
        _timers: when each lease is due.
        _held_until: no lease is due before this time, which makes renewing all leases O(1).
        _down_since: when NATS was last reported as unavailable, or None outside an outage.
        _recovered_at: when the last outage ended.
        _ping_sent_at: when the unanswered PING was sent, or -inf if there is none.
    """

    __slots__ = (
        "_down_since",
        "_held_until",
        "_ping_sent_at",
        "_recovered_at",
        "_timers",
        "duration",
    )

    def __init__(self, duration: float) -> None:
        self.duration = duration
        self._timers = Timers()
        self._held_until = float("-inf")
        self._down_since: float | None = None
        self._recovered_at = float("-inf")
        self._ping_sent_at = float("-inf")

    def __contains__(self, host_id: str) -> bool:
        return host_id in self._timers

    @property
    def nats_down(self) -> bool:
        return self._down_since is not None

    def renew(self, host_id: str, now: float) -> None:
        """Renew the lease of a host after a message."""
        self._timers.set(host_id, now + self.duration)

    def defer(self, host_id: str, until: float) -> None:
        """Keep a lease that would have expired, and make it due again at `until`."""
        self._timers.set(host_id, until)

    def drop(self, host_id: str) -> None:
        """Remove the lease of a host."""
        self._timers.cancel(host_id)

    def is_valid(self, last_seen: float, now: float) -> bool:
        """Return whether the lease of a host with this `last_seen` time is still valid."""
        return self.on_hold(now) or now < last_seen + self.duration

    def on_hold(self, now: float) -> bool:
        """Return whether expiry is suspended because of a recent NATS outage or stall."""
        return self.nats_down or now < self._held_until

    def recovered_within(self, seconds: float, now: float) -> bool:
        """Return whether NATS recovered less than `seconds` ago, given that a message arrived."""
        # Messages can overtake the reply to the PING that ends the outage.
        return self.nats_down or now < self._recovered_at + seconds

    def has_late(self, silence: float, now: float) -> bool:
        """Return whether any lease was last renewed at least `silence` seconds ago."""
        due_by = now - silence + self.duration
        return not self.on_hold(now) and self._timers.first(due_by) is not None

    def needs_ping(self, now: float) -> bool:
        """Return whether a PING is needed because a lease is due or NATS is unavailable."""
        awaits_reply = now < self._ping_sent_at + PING_RETRY_SECONDS
        if awaits_reply:
            return False
        if self.nats_down:
            return True  # only a reply ends the outage
        if self.on_hold(now):
            return False
        return self._timers.first(now) is not None

    def start_ping(self, now: float) -> bool:
        """Like `needs_ping`, but a True result also delays the next PING."""
        needed = self.needs_ping(now)
        if needed:
            self._ping_sent_at = now
        return needed

    def nats_lost(self, now: float) -> None:
        """Suspend lease expiry until NATS responds again."""
        self._down_since = now

    def nats_answered(self, sent_at: float, now: float) -> list[str]:
        """Handle the reply to a PING sent at `sent_at`, and return the expired hosts, oldest first.

        After a NATS outage the result is empty, because all leases are renewed.
        """
        self._ping_sent_at = float("-inf")
        if self._down_since is not None:
            # The reply to an earlier PING does not show that NATS has recovered.
            sent_during_outage = sent_at >= self._down_since
            if sent_during_outage:
                self._down_since = None
                self._recovered_at = now
                self.extend(now)
            return []
        if sent_at < self._held_until:
            return []  # all leases were renewed, so none was due when the PING was sent
        # Every heartbeat that NATS had before the PING has arrived by now. Later ones may still be
        # on their way, so only the leases that were due at `sent_at` expire.
        expired: list[str] = []
        while (host_id := self._timers.pop(sent_at)) is not None:
            expired.append(host_id)
        return expired

    def extend(self, now: float) -> None:
        """Renew all leases."""
        self._held_until = now + self.duration
