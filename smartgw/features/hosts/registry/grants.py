"""Decides whether to accept a direct host's message, and which apps the host may serve.

A host's grant is its enrollment, or else the reason why it has no valid one. An announcement alone
never makes a host trusted. An unenrolled host is listed as provisional, but gets no requests.

`claims` is the content of a message whose signature may not be verified yet. Announcements and
heartbeats have a `description` of the host, and leave messages have none. A message's `boot`
identifies the sending process and increases with each start, and its `sequence` counts the messages
of that process. The holder is the process that currently has a host ID.

`host` is the stored state of the sender's host ID, or None if the ID is new. `now` is monotonic
time and `wall` is Unix time, both in seconds.
"""

from collections.abc import Iterable, Mapping

from smartgw.features.hosts.registry.clock import WallClock
from smartgw.features.hosts.registry.precedence import RESTART_SECONDS, is_elsewhere, outranked
from smartgw.features.hosts.registry.records import HostRecord, HostState
from smartgw.features.hosts.registry.timers import Timers
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.messages import (
    Description,
    HostMessageRefused,
    Message,
    MessageKind,
    RejectionReason,
    SignedMessage,
)


class Host:
    """A host's public record and internal state.

    Attributes:
        description, sequence, time_ms: the content, number and timestamp of the last message.
        last_seen: the monotonic time of that message.
        former: the last boot and sequence number of the process that this one has replaced.
        trusted: whether the host has an active enrollment.
        cost: bytes counted toward the limits for unenrolled hosts, or 0.
    """

    __slots__ = (
        "cost",
        "description",
        "former",
        "last_seen",
        "record",
        "sequence",
        "time_ms",
        "trusted",
    )

    def __init__(self, record: HostRecord, description: Description, sequence: int) -> None:
        self.record = record
        self.description = description
        self.sequence = sequence
        self.time_ms = 0
        self.former = (0, 0)
        self.last_seen = record.since
        self.trusted = False
        self.cost = 0


type Grant = Enrollment | RejectionReason
"""The enrollment of a host, or why it is not trusted."""


class Grants:
    """The grants by host id. `wall` is the estimated Unix time in seconds."""

    __slots__ = ("_cluster", "_enrollments", "_expiries")

    def __init__(self, cluster: str) -> None:
        self._cluster = cluster
        self._enrollments: dict[str, Enrollment] = {}
        self._expiries = Timers()

    def update(self, enrollments: Iterable[Enrollment], removed: Iterable[str]) -> list[str]:
        """Add, replace and remove entries. Return the hosts whose entry has changed."""
        changed = []
        for host_id in removed:
            if self._enrollments.pop(host_id, None) is not None:
                changed.append(host_id)
        for enrollment in enrollments:
            if self._enrollments.get(enrollment.host_id) != enrollment:
                self._enrollments[enrollment.host_id] = enrollment
                changed.append(enrollment.host_id)
        for host_id in changed:
            self.watch(host_id)
        return changed

    @property
    def entries(self) -> Mapping[str, Enrollment]:
        """The enrollments by host id, including expired entries and entries for other clusters."""
        return self._enrollments

    def watch(self, host_id: str) -> None:
        """Make `expired` return this host once its current enrollment expires, if it ever does."""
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
        """Return a host's enrollment if it is valid here and now, or else why it is not."""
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
    """Split a host's announced apps into allowed apps, and (app, reason) pairs for the rest."""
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
        key = host.record.key  # an unenrolled host must keep the key that it first announced
    elif host is None and description is not None:
        key = description.key  # a first message can only be checked against its own key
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
    """Return a message if it is recent and has the host's signature. Raises HostMessageRefused.

    `wall` is the raw system time. Messages of enrolled hosts also help `clock` to confirm a jump in
    that time.
    """
    key = signer(signed.claims, host, grant)
    message = signed.check(key)
    timestamp = message.time_ms / 1000
    if not clock.accepts(timestamp, now, wall, trusted=isinstance(grant, Enrollment)):
        raise HostMessageRefused(
            RejectionReason.STALE,
            f"the host's clock differs from the gateway's by {timestamp - wall:+.1f} s",
        )
    return message


def check_process(message: Message, host: Host, heartbeat: float, now: float) -> None:
    """Raise HostMessageRefused if a message is replayed, or if another process keeps the host ID.

    The message must have passed `authenticate`.

    Args:
        heartbeat: the heartbeat interval in seconds.
    """
    description = message.description
    if description is not None and description.key != host.record.key:
        return  # the host was enrolled with a new key, so the old key's messages are irrelevant
    if _is_replay(message, host):
        raise HostMessageRefused(RejectionReason.REPLAYED, f"sequence {message.sequence}")
    reason = outranked(message, host.record)
    if reason is None:
        return
    # The holder has precedence over the sender, but only for as long as it runs.
    takes_over = _may_succeed_holder(message, host) and _is_gone(host, message, heartbeat, now)
    if not takes_over:
        raise HostMessageRefused(reason, f"boot {message.boot}")


def _is_replay(message: Message, host: Host) -> bool:
    """Return whether this message, or a later one of the same process, was already accepted."""
    if is_elsewhere(message, host.record):
        # The sender is not the holder, but may be the previous holder, which `former` remembers.
        last_boot, last_sequence = host.former
    else:
        last_boot, last_sequence = host.record.boot, host.sequence
    return message.boot == last_boot and message.sequence <= last_sequence


def _may_succeed_holder(message: Message, host: Host) -> bool:
    """Return whether a sender that lacks precedence may get the host ID once the holder is gone."""
    if is_elsewhere(message, host.record):
        return True  # the clocks of two machines cannot be compared
    # On one machine, the timestamps show whether the sender has outlived the holder.
    has_timestamp = host.time_ms > 0  # 0 after a gateway restart, until the holder's next message
    sent_later = has_timestamp and message.time_ms > host.time_ms
    is_leaving = message.description is None
    return sent_later and not is_leaving


def _is_gone(host: Host, successor: Message, heartbeat: float, now: float) -> bool:
    """Return whether the holder has stopped, so that the sender of `successor` may replace it."""
    record = host.record
    silence = now - host.last_seen
    holder_has_left = record.reason == "left"
    if holder_has_left:
        # A process announces itself when it starts. One that sends heartbeats has been running
        # alongside the holder, and waits briefly in case the holder is only restarting.
        return successor.kind is MessageKind.ANNOUNCE or silence >= RESTART_SECONDS
    # NATS can lose heartbeats, so a holder that passes its health checks still counts as running.
    # The checks prove nothing if the successor has the same address, because it may answer them.
    description = successor.description
    shares_address = description is not None and description.address == record.address
    is_serving = record.state is HostState.HEALTHY and not shares_address
    missed_two_heartbeats = silence >= 2 * heartbeat
    return missed_two_heartbeats and not is_serving
