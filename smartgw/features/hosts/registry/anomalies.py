"""Tracks duplicate host processes and hosts with clock skew, for `smartgw status`.

`claims` is the content of a host's message. A challenge is the signed health check that a gateway
sends to a host. The pool is the gateway's table of direct hosts.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Final

from smartgw.features.hosts.registry.records import HostRecord, HostState
from smartgw_hosts.protocol.messages import Message, RejectionReason

MAX_DUPLICATES: Final = 1000
MIN_OVERLAP_SECONDS: Final = 9.0
"""How long two processes must overlap before it no longer counts as a restart."""
DUPLICATE_TTL: Final = 12.0
"""Seconds without a message after which the waiting process is assumed to have exited."""


@dataclass(frozen=True, slots=True)
class Duplicate:
    """Two processes of one host. `serving` and `waiting` are their addresses."""

    host_id: str
    serving: str
    waiting: str
    since: float
    last_seen: float


class Duplicates:
    """Tracks host IDs that are in use by two processes. Times are monotonic seconds.

    One process serves the requests. The other is refused, and keeps trying while it waits.
    """

    __slots__ = ("_hosts",)

    def __init__(self) -> None:
        self._hosts: dict[str, Duplicate] = {}

    def record(self, host_id: str, now: float, *, serving: str, waiting: str) -> None:
        """Record that the process at `waiting` was rejected in favor of the one at `serving`."""
        # Reinserting the entry keeps the table ordered by `last_seen`.
        entry = self._hosts.pop(host_id, None)
        since = now
        if entry is not None and now <= entry.last_seen + DUPLICATE_TTL:
            since = entry.since  # the same overlap continues
        if len(self._hosts) >= MAX_DUPLICATES:
            least_recent = next(iter(self._hosts))
            del self._hosts[least_recent]
        self._hosts[host_id] = Duplicate(host_id, serving, waiting, since, now)

    def confirmed(self, now: float) -> Iterator[Duplicate]:
        """Yield the hosts whose processes have overlapped for too long to be a restart."""
        for entry in self._hosts.values():
            is_still_waiting = now < entry.last_seen + DUPLICATE_TTL
            outlasts_restart = entry.last_seen >= entry.since + MIN_OVERLAP_SECONDS
            if is_still_waiting and outlasts_restart:
                yield entry


MAX_SKEWED_HOSTS = 1000
SKEW_TTL = 30.0
"""How long the status reports a host's clock skew after its last message."""
SKEW_REMINDER_INTERVAL = 60.0
"""Interval between the challenges that notify a host of its clock skew."""
SKEW_CONFIRM_SECONDS = 2.0
"""How long messages must arrive with a constant delay before clock skew is reported."""


@dataclass(slots=True)
class _SkewedHost:
    """A host whose timestamps are too far from the gateway's time.

    Attributes:
        claims, detail: its last message, and the text that explains why that was refused.
        since, last_seen: when its first and its last skewed message arrived.
        reminded_at: when it was last due a challenge, which makes it log the error.
        age: how old its first skewed message was, in seconds. A wrong clock keeps this constant.
        confirmed: whether a wrong clock is established as the cause, rather than a delay.
    """

    claims: Message
    detail: str
    since: float
    last_seen: float
    reminded_at: float
    age: float
    confirmed: bool = False

    def is_continued_by(self, age: float, now: float) -> bool:
        """Return whether a message of this age is further evidence of the same skew."""
        is_expired = self.last_seen + SKEW_TTL < now
        has_same_age = abs(age - self.age) <= SKEW_CONFIRM_SECONDS / 2
        return not is_expired and (self.confirmed or has_same_age)


class ClockSkewTracker:
    """Tracks hosts whose messages have skewed timestamps. Times are monotonic seconds.

    An entry is confirmed once a delay in delivery is ruled out as the cause. Only confirmed entries
    are reported.
    """

    __slots__ = ("_hosts",)

    def __init__(self) -> None:
        self._hosts: dict[str, _SkewedHost] = {}

    def record(self, claims: Message, detail: str, now: float, *, age: float = 0.0) -> bool:
        """Record a message with a skewed timestamp from an enrolled host.

        Return whether to challenge the host, so that the error also appears in the host's log.

        `age` is the message's age in seconds according to its timestamp. An old message may simply
        have been queued while the gateway or NATS was frozen. Queued messages arrive in a burst
        with decreasing ages, whereas messages from a host with a slow clock all have the same age.
        """
        # Reinserting the entry keeps the table ordered by `last_seen`.
        entry = self._hosts.pop(claims.host_id, None)
        if entry is None or not entry.is_continued_by(age, now):
            entry = _SkewedHost(
                claims,
                detail,
                since=now,
                last_seen=now,
                reminded_at=now - SKEW_REMINDER_INTERVAL,  # the first reminder is due at once
                age=age,
            )
        is_from_future = age <= 0  # which no queue can explain
        has_persisted = now >= entry.since + SKEW_CONFIRM_SECONDS
        if is_from_future or has_persisted:
            entry.confirmed = True
        if len(self._hosts) >= MAX_SKEWED_HOSTS:
            least_recent = next(iter(self._hosts))
            del self._hosts[least_recent]
        self._hosts[claims.host_id] = entry
        entry.claims = claims
        entry.detail = detail
        entry.last_seen = now
        recently_reminded = now < entry.reminded_at + SKEW_REMINDER_INTERVAL
        if not entry.confirmed or recently_reminded:
            return False
        entry.reminded_at = now
        return True

    def forget(self, host_id: str) -> None:
        """Clear a host's entry after a message with a valid timestamp."""
        self._hosts.pop(host_id, None)

    def status_records(self, records: Iterable[HostRecord], now: float) -> list[HostRecord]:
        """Return the pool's `records` with clock skew as the reason, where it applies.

        Healthy hosts are left unchanged. Skewed hosts that the pool does not know are added.
        """
        skewed = {
            host_id: entry
            for host_id, entry in self._hosts.items()
            if entry.confirmed and now < entry.last_seen + SKEW_TTL
        }
        if not skewed:
            return list(records)
        result = []
        for record in records:
            entry = skewed.pop(record.host_id, None)
            if entry is not None and record.state is not HostState.HEALTHY:
                record = replace(record, reason=str(RejectionReason.STALE), detail=entry.detail)
            result.append(record)
        # The pool has refused every message of the remaining hosts, so it has no record of them.
        return result + [_placeholder_record(entry) for entry in skewed.values()]


def _placeholder_record(skewed: _SkewedHost) -> HostRecord:
    """Return a record that shows a skewed host in the status, although the pool has refused it."""
    description = skewed.claims.description
    assert description is not None, "only messages with a description are recorded"
    return HostRecord(
        host_id=skewed.claims.host_id,
        boot=skewed.claims.boot,
        address=description.address,
        key=description.key,
        apps=(),
        refused_apps=(),
        weight=description.weight,
        region=description.region,
        version=description.version,
        state=HostState.PROVISIONAL,
        reason=str(RejectionReason.STALE),
        since=skewed.since,
        detail=skewed.detail,
        http2=description.http2,
    )
