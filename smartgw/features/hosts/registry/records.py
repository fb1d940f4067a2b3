"""The inputs and outputs of the pool of hosts: settings, records and actions."""

from dataclasses import dataclass
from enum import StrEnum

from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.messages import Description, RejectionReason


@dataclass(frozen=True, slots=True)
class PoolSettings:
    """Host pool settings. Durations are in seconds.

    A lease lasts `missed` heartbeat intervals.
    """

    heartbeat: float = 5.0
    missed: int = 3
    provisional_ttl: float = 30.0
    unhealthy_ttl: float = 300.0
    reverify: float = 60.0
    skew: float = 30.0
    max_provisional: int = 1000
    max_provisional_bytes: int = 4 << 20
    max_hosts: int = 50_000


class HostState(StrEnum):
    """The state of a host. Only `healthy` hosts get requests.

    The status shows a healthy host as `drained` if an operator drained it.
    """

    PROVISIONAL = "provisional"
    HEALTHY = "healthy"
    UNHEALTHY = "unhealthy"
    DRAINED = "drained"


@dataclass(frozen=True, slots=True)
class HostRecord:
    """The public state of a host. Times are monotonic seconds.

    Attributes:
        apps: the apps that it serves.
        refused_apps: the other apps that it announces, each with the reason.
        reason: why the host is in its state, from a fixed set.
        detail: details for people, or empty.
        since: start of the state.
        verified_at: time of the last successful verification.
        pending_address: a new address that is not verified yet; `address` stays in use.
        pending_reason: why it is not verified.
        granted: the apps that its enrollment allows, possibly as patterns.
        http2: its app speaks HTTP/2.
        agent: it serves no app itself, but has containers that are hosts of their own.
        deployment: the only model deployment whose calls it gets, or empty.
        release: the version of Smart Gateway that it claims to run, or empty.
        python_changed: it reports that its interpreter was removed or replaced.
        policy: the named policy that its join token or its label requires, or empty.
        machine, machine_since, one_spelling: see `Description`.
    """

    host_id: str
    boot: int
    address: str
    key: PublicKey
    apps: tuple[str, ...]
    refused_apps: tuple[tuple[str, str], ...]
    weight: int
    region: str
    version: str
    state: HostState
    reason: str
    since: float
    verified_at: float | None = None
    pending_address: str | None = None
    pending_reason: str = ""
    detail: str = ""
    granted: tuple[str, ...] = ()
    http2: bool = False
    agent: bool = False
    deployment: str = ""
    release: str = ""
    python_changed: bool = False
    policy: str = ""
    machine: str = ""
    machine_since: int = 0
    one_spelling: bool = False


@dataclass(frozen=True, slots=True)
class KnownHost:
    """A host known before a restart, as of its last message.

    `resolved` holds the IP addresses to which the host's hostname resolved.
    """

    host_id: str
    boot: int
    description: Description
    resolved: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Verify:
    """Verify the host with `key` at `address`. Report the verdict with `ticket` exactly once."""

    ticket: int
    host_id: str
    address: str
    key: PublicKey


@dataclass(frozen=True, slots=True)
class Update:
    """A host is new, or its record has changed in more than `verified_at`."""

    record: HostRecord


@dataclass(frozen=True, slots=True)
class Remove:
    """A host was removed."""

    host_id: str


@dataclass(frozen=True, slots=True)
class PingNats:
    """Send a PING to NATS, and report the reply along with the time the PING was sent."""


@dataclass(frozen=True, slots=True)
class Ignored:
    """A message was refused and counted. `detail` is one printable line for the log."""

    host_id: str
    reason: RejectionReason
    detail: str


Action = Verify | Update | Remove | PingNats | Ignored


class HostEvent(StrEnum):
    """An event that can change the state of a known host."""

    VERIFIED = "verified"
    DISPROVED = "disproved"
    LEFT = "left"
    UNREADY = "unready"
    LEASE_OVER = "lease_over"
    UNTRUSTED = "untrusted"
    FORGOTTEN = "forgotten"


_PROVISIONAL, _HEALTHY, _UNHEALTHY = HostState.PROVISIONAL, HostState.HEALTHY, HostState.UNHEALTHY

TRANSITIONS: dict[tuple[HostState, HostEvent], HostState | None] = {
    # The only way to become healthy. The verification is always fresh: a verdict needs a valid
    # ticket, and every transition to unhealthy either consumes the ticket (DISPROVED) or
    # invalidates all of them. After DISPROVED at an old address, the new address's ticket stays
    # valid.
    (_PROVISIONAL, HostEvent.VERIFIED): _HEALTHY,
    (_HEALTHY, HostEvent.VERIFIED): _HEALTHY,
    (_UNHEALTHY, HostEvent.VERIFIED): _HEALTHY,
    # Retried with backoff for as long as the host keeps sending messages.
    (_PROVISIONAL, HostEvent.DISPROVED): _UNHEALTHY,
    (_HEALTHY, HostEvent.DISPROVED): _UNHEALTHY,
    (_UNHEALTHY, HostEvent.DISPROVED): _UNHEALTHY,
    # The record is kept to detect replays of earlier messages, and to show the reason in the
    # status.
    (_PROVISIONAL, HostEvent.LEFT): _UNHEALTHY,
    (_HEALTHY, HostEvent.LEFT): _UNHEALTHY,
    (_UNHEALTHY, HostEvent.LEFT): _UNHEALTHY,
    # The app is not accepting connections. The host is verified again once it recovers.
    (_PROVISIONAL, HostEvent.UNREADY): _UNHEALTHY,
    (_HEALTHY, HostEvent.UNREADY): _UNHEALTHY,
    (_UNHEALTHY, HostEvent.UNREADY): _UNHEALTHY,
    # Only a healthy host has a lease.
    (_HEALTHY, HostEvent.LEASE_OVER): _UNHEALTHY,
    # The enrollment was removed, expired or changed key. Routing stops immediately.
    (_PROVISIONAL, HostEvent.UNTRUSTED): _UNHEALTHY,
    (_HEALTHY, HostEvent.UNTRUSTED): _UNHEALTHY,
    (_UNHEALTHY, HostEvent.UNTRUSTED): _UNHEALTHY,
    # The host has been silent too long, or is unenrolled and either left or lost its id to an
    # enrolled key.
    (_PROVISIONAL, HostEvent.FORGOTTEN): None,
    (_UNHEALTHY, HostEvent.FORGOTTEN): None,
}
