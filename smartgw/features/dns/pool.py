"""Decides which gateways' public addresses belong in DNS.

Times are monotonic seconds.
"""

import contextlib
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from enum import StrEnum
from ipaddress import ip_address
from typing import Final

from smartgw.control.health.heartbeat import (
    FORGET_SECONDS,
    HEARTBEAT_SECONDS,
    MAX_GATEWAYS,
    MISSING_SECONDS,
    DnsReport,
)
from smartgw.control.health.report_table import Listening
from smartgw_dns.zones.catalog import AAAA, A
from smartgw_dns.zones.declarations import ADDRESS_TYPES, Addresses

UNREADY_SECONDS: Final = 3.0
"""How long a gateway may report that it is not ready, for example while a worker restarts."""
PROBE_AFTER_SECONDS: Final = HEARTBEAT_SECONDS + 2.0
"""How long a gateway may be silent before it is probed."""
UNREACHABLE_SECONDS: Final = 12.0
"""How long a gateway may be silent if it also fails its probes."""
MIN_FAILED_PROBES: Final = 2
HOLD_SECONDS: Final = 10.0
"""How long a gateway must be ready before it is added. This doubles with each repeated failure."""
MAX_HOLD_SECONDS: Final = 300.0
FAILURE_MEMORY_SECONDS: Final = 900.0
"""A failure counts as repeated if the previous failure was at most this long ago."""
MAX_ADDRESSES: Final = 64
"""The maximum number of addresses in a record set."""
STOPPED: Final = "stopped"
"""The status to record for the last report of a gateway that shuts down."""
_TYPE_BY_VERSION: Final = {4: A, 6: AAAA}


class MemberState(StrEnum):
    """The state of a gateway, from best to worst. Answers have the gateways in the best state."""

    STABLE = "stable"
    RECOVERING = "recovering"  # ready, but not yet for long enough
    UNREADY = "unready"
    DRAINING = "draining"  # better than a dead site, for as long as it accepts connections
    DOWN = "down"  # silent or stopped

    @property
    def ready(self) -> bool:
        return self in (MemberState.STABLE, MemberState.RECOVERING)


@dataclass(frozen=True, slots=True)
class Member:
    """A gateway with public addresses.

    Attributes:
        name: The gateway's name, as `cluster/gateway`.
        peer_url: The gateway's URL in the cluster directory, or empty.
        hold: Seconds for which the gateway must be ready before it is stable.
    """

    name: str
    addresses: tuple[str, ...]
    state: MemberState
    peer_url: str = ""
    hold: float = HOLD_SECONDS

    @property
    def cluster(self) -> str:
        return _cluster_of(self.name)


def select(pool: Collection[Member], cluster: str | None) -> Addresses:
    """Return the addresses for a declared name, preferring the stable gateways of `cluster`.

    Each address family falls back separately, because resolvers would cache an empty answer for
    much longer than the record's TTL.
    """
    by_state = [[member for member in pool if member.state is state] for state in MemberState]
    preferred = [member for member in by_state[0] if member.cluster == cluster]
    choices = [addresses_of(members) for members in (preferred, *by_state)]
    return {
        rdtype: next((choice[rdtype][:MAX_ADDRESSES] for choice in choices if choice[rdtype]), ())
        for rdtype in ADDRESS_TYPES
    }


def addresses_of(members: Iterable[Member]) -> Addresses:
    """Return the addresses of these gateways, sorted and without duplicates."""
    ips = {ip_address(address) for member in members for address in member.addresses}
    return {
        rdtype: tuple(sorted(ip.packed for ip in ips if ip.version == version))
        for version, rdtype in _TYPE_BY_VERSION.items()
    }


def drain_withdraws_address(pool: Collection[Member], name: str) -> bool:
    """Return whether draining this gateway would take an address out of DNS.

    An address stays if another gateway shares it, or if nothing can replace it.
    """
    own = addresses_of(member for member in pool if member.state.ready and member.name == name)
    others = addresses_of(member for member in pool if member.state.ready and member.name != name)
    return any(
        others[rdtype] and set(own[rdtype]).difference(others[rdtype]) for rdtype in ADDRESS_TYPES
    )


@dataclass(slots=True)
class _History:
    """What is known about one gateway. `seen_at` is its last report or successful probe."""

    state: MemberState
    addresses: tuple[str, ...] = ()
    peer_url: str = ""
    seen_at: float = 0.0
    failed_probes: int = 0
    ready_since: float = 0.0
    unready_since: float | None = None
    hold: float = HOLD_SECONDS
    failed_at: float = float("-inf")

    def mark_seen(self, now: float) -> None:
        self.seen_at = now
        self.failed_probes = 0

    def is_missing(self, since: float, until: float) -> bool:
        return until - max(self.seen_at, since) >= MISSING_SECONDS

    def advance(self, now: float, listening: Listening | None, *, cluster_is_down: bool) -> None:
        if self.state is MemberState.DOWN:
            return
        unreachable = cluster_is_down or self.failed_probes >= MIN_FAILED_PROBES
        if (unreachable and now - self.seen_at >= UNREACHABLE_SECONDS) or (
            listening is not None and self.is_missing(listening.since, listening.until)
        ):
            self._fail(MemberState.DOWN, now)
        elif self.unready_since is not None:
            if now - self.unready_since >= UNREADY_SECONDS:
                self._fail(MemberState.UNREADY, now)
        elif self.state is MemberState.RECOVERING and self.seen_at - self.ready_since >= self.hold:
            self.state = MemberState.STABLE
        elif self.state is MemberState.STABLE and now - self.failed_at > FAILURE_MEMORY_SECONDS:
            self.hold = HOLD_SECONDS

    def _fail(self, state: MemberState, now: float) -> None:
        if self.state.ready:
            repeated = now - self.failed_at <= FAILURE_MEMORY_SECONDS
            self.hold = min(2 * self.hold, MAX_HOLD_SECONDS) if repeated else HOLD_SECONDS
            self.failed_at = now
        self.state = state


class PoolTracker:
    """Tracks the health of the gateways that report public addresses."""

    def __init__(self) -> None:
        self._gateways: dict[str, _History] = {}

    def restore(self, pool: Iterable[Member], now: float) -> None:
        """Continue with the pool from before a restart. Its gateways are due for a probe."""
        for member in pool:
            self._gateways[member.name] = _History(
                state=member.state,
                addresses=_valid_addresses(member.addresses),
                peer_url=member.peer_url,
                seen_at=now - PROBE_AFTER_SECONDS,
                ready_since=now,
                hold=member.hold,
                failed_at=now if member.hold > HOLD_SECONDS else float("-inf"),
            )

    def record(self, name: str, report: DnsReport, now: float, peer_url: str = "") -> None:
        """Process a gateway's report. Without a `peer_url`, the previous URL still applies."""
        addresses = _valid_addresses(report.addresses)
        if not addresses:
            self._gateways.pop(name, None)
            return
        if name not in self._gateways and len(self._gateways) >= MAX_GATEWAYS:
            return
        # A starting gateway first reports that it is not ready. A gateway that is ready in its
        # first report was therefore serving before this name server started.
        initial = MemberState.STABLE if report.status == "ready" else MemberState.DOWN
        history = self._gateways.setdefault(name, _History(initial))
        history.addresses = addresses
        history.peer_url = peer_url or history.peer_url
        history.mark_seen(now)
        if report.status in ("draining", STOPPED):
            # A planned stop is not a failure, so it does not lengthen the hold.
            history.state = MemberState.DOWN if report.status == STOPPED else MemberState.DRAINING
            history.unready_since = None
        elif report.status == "ready":
            history.unready_since = None
            if not history.state.ready:
                history.state = MemberState.RECOVERING
                history.ready_since = now
        elif not history.state.ready:
            history.state = MemberState.UNREADY
        elif history.unready_since is None:
            history.unready_since = now

    def forget_removed(self, machines_of: Callable[[str], Collection[str]]) -> None:
        """Forget the gateways that their cluster no longer has, so that no fallback uses them."""
        for name in list(self._gateways):
            cluster, _, gateway = name.partition("/")
            if gateway not in machines_of(cluster):
                del self._gateways[name]

    def due_for_probe(self, now: float) -> list[Member]:
        """Return the gateways whose report is late, and that have a peer URL of their own.

        A URL that gateways share is a load balancer's, so it says nothing about any one gateway.
        """
        users = Counter(history.peer_url for history in self._gateways.values())
        return [
            member
            for member in self._members()
            if member.state is not MemberState.DOWN
            and member.peer_url
            and users[member.peer_url] == 1
            and now - self._gateways[member.name].seen_at >= PROBE_AFTER_SECONDS
        ]

    def record_probe(self, name: str, started: float, *, responded: bool) -> None:
        """Process a probe's result. It never adds a gateway, because it does not show readiness."""
        history = self._gateways.get(name)
        if history is None or started < history.seen_at:
            return
        if responded:
            history.mark_seen(started)
        else:
            history.failed_probes += 1

    def is_overdue(self, now: float, listening: Listening) -> bool:
        """Return whether a ready gateway will count as failed if reports are still arriving."""
        return any(
            history.state.ready and history.is_missing(listening.since, now)
            for history in self._gateways.values()
        )

    def update(
        self, now: float, listening: Listening | None, unreachable: Collection[str] = ()
    ) -> tuple[Member, ...]:
        """Detect failures and recoveries, and return the pool.

        Silence alone may be a NATS outage. It fails a gateway only within `listening`, or if the
        gateway fails its probes, or if its cluster is among the `unreachable` clusters.
        """
        for name, history in self._gateways.items():
            history.advance(now, listening, cluster_is_down=_cluster_of(name) in unreachable)
        has_stable = any(item.state is MemberState.STABLE for item in self._gateways.values())
        for name, history in list(self._gateways.items()):
            if not has_stable:
                # These gateways are in the answers now, and must not drop out when another
                # gateway's hold ends. No gateway is forgotten, so that answers are never empty.
                if history.state is MemberState.RECOVERING:
                    history.state = MemberState.STABLE
            elif not history.state.ready and now - history.seen_at >= FORGET_SECONDS:
                del self._gateways[name]
        return self._members()

    def _members(self) -> tuple[Member, ...]:
        return tuple(
            Member(
                name=name,
                addresses=history.addresses,
                state=history.state,
                peer_url=history.peer_url,
                hold=history.hold,
            )
            for name, history in self._gateways.items()
        )


def _cluster_of(name: str) -> str:
    return name.partition("/")[0]


def _valid_addresses(texts: Iterable[str]) -> tuple[str, ...]:
    addresses = []
    for text in texts:
        with contextlib.suppress(ValueError):
            addresses.append(str(ip_address(text)))
    return tuple(addresses)
