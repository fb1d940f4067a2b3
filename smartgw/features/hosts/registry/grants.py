"""Per-host state, and the apps that each host is enrolled for at a given time.

`Grants` applies the enrollment list and its expiry dates. An announcement alone never makes a
host trusted.
"""

from collections.abc import Iterable, Mapping

from smartgw.features.hosts.registry.clock import WallClock
from smartgw.features.hosts.registry.records import HostRecord, HostState
from smartgw.features.hosts.registry.timers import Timers
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.messages import (
    Description,
    HostMessageRefused,
    Message,
    RejectionReason,
    SignedMessage,
)


class Host:
    """A host's public record and internal state.

    Attributes:
        description, sequence: the content and number of the last message.
        last_seen: the monotonic time of that message.
        cost: bytes counted toward the limits for unenrolled hosts, or 0.
    """

    __slots__ = ("cost", "description", "last_seen", "record", "sequence", "trusted")

    def __init__(self, record: HostRecord, description: Description, sequence: int) -> None:
        self.record = record
        self.description = description
        self.sequence = sequence
        self.last_seen = record.since
        self.trusted = False
        self.cost = 0


Grant = Enrollment | RejectionReason
"""The enrollment of a host, or why it is not trusted."""


class Grants:
    """The grants by host id. `wall` is the estimated Unix time in seconds."""

    __slots__ = ("_cluster", "_enrollments", "_expiries")

    def __init__(self, cluster: str) -> None:
        self._cluster = cluster
        self._enrollments: dict[str, Enrollment] = {}
        self._expiries = Timers()

    def replace(self, enrollments: Iterable[Enrollment]) -> list[str]:
        """Replace the list. Return the hosts whose entry has changed."""
        before, self._enrollments = self._enrollments, {}
        for enrollment in enrollments:
            # A host may be listed for several clusters; prefer the entry for this cluster.
            if enrollment.cluster == self._cluster or enrollment.host_id not in self._enrollments:
                self._enrollments[enrollment.host_id] = enrollment
        changed: list[str] = []
        for host_id in dict.fromkeys((*before, *self._enrollments)):
            if before.get(host_id) != self._enrollments.get(host_id):
                changed.append(host_id)
                self.watch(host_id)
        return changed

    @property
    def entries(self) -> Mapping[str, Enrollment]:
        """The enrollments by host id, including expired entries and entries for other clusters."""
        return self._enrollments

    def watch(self, host_id: str) -> None:
        """Schedule this host to be returned by `expired` when its enrollment expires."""
        enrollment = self._enrollments.get(host_id)
        if enrollment is None or enrollment.expires is None:
            self._expiries.cancel(host_id)
        else:
            self._expiries.set(host_id, enrollment.expires)

    def expired(self, wall: float) -> str | None:
        """Return the next host whose enrollment has expired, or None. Each is returned once."""
        return self._expiries.pop(wall)

    def next_expiry(self, wall: float) -> str | None:
        """Return the next result of `expired` without removing it."""
        return self._expiries.first(wall)

    def enrolled(self, host_id: str, wall: float) -> Grant:
        """Return the grant of a host according to the list."""
        enrollment = self._enrollments.get(host_id)
        if enrollment is None:
            return RejectionReason.NOT_ENROLLED
        if enrollment.cluster != self._cluster:
            return RejectionReason.WRONG_CLUSTER
        if enrollment.expires is not None and enrollment.expires <= wall:
            return RejectionReason.EXPIRED_ENROLLMENT
        return enrollment


def partition_apps(
    claimed: tuple[str, ...], grant: Grant
) -> tuple[tuple[str, ...], tuple[tuple[str, str], ...]]:
    """Split a host's announced apps into allowed apps and rejected apps with their reasons."""
    if isinstance(grant, RejectionReason):
        return (), tuple((app, str(grant)) for app in claimed)
    apps = grant.allowed(claimed)
    if len(apps) == len(claimed):
        return claimed, ()
    allowed = frozenset(apps)
    reason = str(RejectionReason.APP_REFUSED)
    return apps, tuple((app, reason) for app in claimed if app not in allowed)


def signer(claims: Message, host: Host | None, grant: Grant) -> PublicKey:
    """Return the key that must have signed a message.

    Raises HostMessageRefused if no signature would be valid.
    """
    description = claims.description
    if isinstance(grant, Enrollment):
        key = grant.key
    elif host is not None and host.record.state is HostState.PROVISIONAL:
        key = host.record.key
    elif host is None and description is not None:
        key = description.key
    else:
        raise HostMessageRefused(grant, "the host has no active enrollment")
    if description is not None and description.key != key:
        reason = RejectionReason.UNKNOWN_KEY if host is None else RejectionReason.KEY_CHANGED
        raise HostMessageRefused(reason, f"key {description.key.key_id} instead of {key.key_id}")
    return key


def authenticate(
    signed: SignedMessage,
    host: Host | None,
    grant: Grant,
    clock: WallClock,
    now: float,
    wall: float,
) -> Message:
    """Return a message if it is new and signed with the host's key. Raises HostMessageRefused."""
    key = signer(signed.claims, host, grant)
    message = signed.check(key)
    timestamp = message.time_ms / 1000
    if not clock.accepts(timestamp, now, wall, trusted=isinstance(grant, Enrollment)):
        raise HostMessageRefused(
            RejectionReason.STALE,
            f"the host's clock differs from the gateway's by {timestamp - wall:+.1f} s",
        )
    # Boot and sequence numbers are tracked per key, so a newly enrolled key starts over.
    if host is not None and host.record.key == key:
        if message.boot < host.record.boot:
            raise HostMessageRefused(RejectionReason.SUPERSEDED_BOOT, f"boot {message.boot}")
        if message.boot == host.record.boot and message.sequence <= host.sequence:
            raise HostMessageRefused(RejectionReason.REPLAYED, f"sequence {message.sequence}")
    return message
