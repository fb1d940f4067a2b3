"""Knows the hosts that have dialed this gateway, and decides their state (contract 13.7).

Enrollments apply to them as to other hosts. Times are monotonic seconds.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.messages import UNREADY_REASONS, Message, MessageFault, MessageKind
from smartgw_hosts.registry.grants import Grant, divide
from smartgw_hosts.registry.records import HostRecord, HostState, KnownHost
from smartgw_hosts.tunnel.opening import TunnelOpening

TunnelId = tuple[str, int]
"""The id of a place, and a number there."""
GrantOf = Callable[[str, PublicKey], Grant]

_READY: Final = "verified"


@dataclass(slots=True)
class Tunnel:
    """A tunnel. `round_trip`: seconds between the last PING and its answer, 0 if unknown."""

    host_id: str
    since: float
    round_trip: float = 0.0


@dataclass(slots=True)
class _Host:
    opening: TunnelOpening
    record: HostRecord
    tunnels: dict[TunnelId, Tunnel] = field(default_factory=dict)
    lost_at: float = 0.0
    expected_until: float = 0.0
    last_end: str = ""
    grant: Grant | None = None


class TunneledHosts:
    """The hosts by id, with their tunnels.

    Args:
        patience: seconds without a tunnel after which a host is unhealthy.
        kept: seconds for which an unhealthy host is shown.
    """

    def __init__(self, patience: float, kept: float) -> None:
        self._patience = patience
        self._kept = kept
        self._hosts: dict[str, _Host] = {}
        self._tunnels: dict[TunnelId, str] = {}
        self._changed: dict[str, None] = {}
        self.boots: dict[str, int] = {}
        """The newest boot of each host that has tunnels."""

    def __len__(self) -> int:
        return len(self._hosts)

    def __contains__(self, host_id: str) -> bool:
        return host_id in self._hosts

    @property
    def served(self) -> int:
        """The number of hosts that have a tunnel."""
        return len(self.boots)

    def records(self) -> list[HostRecord]:
        """Return all hosts."""
        return [host.record for host in self._hosts.values()]

    def record(self, host_id: str) -> HostRecord | None:
        """Return a host, or None if it has not dialed."""
        host = self._hosts.get(host_id)
        return None if host is None else host.record

    def tunnels(self, host_id: str) -> Mapping[TunnelId, Tunnel]:
        """Return the tunnels of a host."""
        host = self._hosts.get(host_id)
        return {} if host is None else host.tunnels

    def pins(self, host_id: str) -> tuple[PublicKey, ...] | None:
        """Return the cluster keys that a known host reported in its newest handshake."""
        return self._hosts[host_id].opening.pins

    def last_end(self, host_id: str) -> str:
        """Return why the last tunnel of a host ended, or empty."""
        host = self._hosts.get(host_id)
        return "" if host is None else host.last_end

    def known(self) -> list[KnownHost]:
        """Return the hosts that have tunnels or are expected, for the next generation."""
        hosts = self._hosts.values()
        openings = (host.opening for host in hosts if host.tunnels or host.expected_until)
        return [KnownHost(one.claims.host_id, one.claims.boot, one.description) for one in openings]

    def expect(self, known: KnownHost, grant: Grant, now: float, timeout: float) -> None:
        """Add a host that had tunnels to the previous generation.

        It counts as healthy for `timeout` seconds, within which it should dial this one.
        """
        host_id, boot, said = known.host_id, known.boot, known.description
        claims = Message(
            kind=MessageKind.ANNOUNCE,
            host_id=host_id,
            boot=boot,
            sequence=0,
            time_ms=0,
            description=said,
        )
        opening = TunnelOpening(
            claims,
            description=said,
            cluster="",
            nonce="",
            token=None,
            resets=None,
            signed=b"",
            signature=b"",
        )
        host = self._host(opening, now)
        host.lost_at = now
        host.expected_until = now + timeout
        self._judge(host, grant, now)

    def is_expected(self, host_id: str) -> bool:
        """Return whether a host of the previous generation still has time for its first tunnel."""
        host = self._hosts.get(host_id)
        return host is not None and host.expected_until > 0

    def _host(self, opening: TunnelOpening, now: float) -> _Host:
        """Return the host of an opening. It is new at the first one."""
        claims, said = opening.claims, opening.description
        host = self._hosts.get(claims.host_id)
        if host is None:
            record = HostRecord(
                claims.host_id,
                claims.boot,
                said.address,
                said.key,
                apps=(),
                refused_apps=(),
                weight=said.weight,
                region=said.region,
                version=said.version,
                state=HostState.PROVISIONAL,
                reason="unverified",
                since=now,
            )
            host = self._hosts[claims.host_id] = _Host(opening, record)
        return host

    def opened(self, tunnel: TunnelId, opening: TunnelOpening, grant: Grant, now: float) -> None:
        """Add a tunnel. What a host says with the newest boot and sequence applies."""
        claims, host = opening.claims, self._host(opening, now)
        before = host.opening.claims
        # A process without tunnels has ended, and the next one may have a lower number.
        other = not host.tunnels and claims.boot != before.boot
        if other or (claims.boot, claims.sequence) >= (before.boot, before.sequence):
            host.opening = opening
        host.expected_until = 0.0
        host.tunnels[tunnel] = Tunnel(claims.host_id, now)
        self._tunnels[tunnel] = claims.host_id
        self.boots[claims.host_id] = host.opening.claims.boot
        self._judge(host, grant, now)

    def ended(self, tunnel: TunnelId, why: str, now: float) -> Tunnel | None:
        """Remove a tunnel, and return it. Unknown ones are ignored."""
        host_id = self._tunnels.pop(tunnel, None)
        if host_id is None:
            return None
        host = self._hosts[host_id]
        removed = host.tunnels.pop(tunnel)
        host.last_end = why
        if not host.tunnels:
            host.lost_at = now
            del self.boots[host_id]
        elif host.record.state is HostState.HEALTHY:
            self._change(host, detail=_count(host))
        return removed

    def yields(self, announced: HostRecord) -> bool:
        """Return whether a host that the bus knows by the same id replaces this one (13.1).

        Then this one is forgotten. The newest process counts, once it is verified.
        """
        host = self._hosts.get(announced.host_id)
        if host is None:
            return True
        newer = announced.boot > host.record.boot or not host.tunnels
        if announced.state is not HostState.HEALTHY or not newer:
            return False
        for tunnel in host.tunnels:
            del self._tunnels[tunnel]
        self.boots.pop(announced.host_id, None)
        del self._hosts[announced.host_id]
        return True

    def measured(self, place: str, round_trips: Mapping[int, float]) -> None:
        """Record the round trips of tunnels, by their number at a place."""
        for number, seconds in round_trips.items():
            host_id = self._tunnels.get((place, number))
            if host_id is not None:
                self._hosts[host_id].tunnels[place, number].round_trip = seconds

    def by_place(self, places: Iterable[str]) -> dict[str, int]:
        """Return how many hosts have tunnels to each of these places."""
        counts = {place: 0 for place in places}
        for place, _ in {(place, host_id) for (place, _), host_id in self._tunnels.items()}:
            if place in counts:
                counts[place] += 1
        return counts

    def left(self, place: str, now: float) -> None:
        """Remove all tunnels of a process that has ended."""
        for tunnel in [tunnel for tunnel in self._tunnels if tunnel[0] == place]:
            self.ended(tunnel, "lost", now)

    def look(self, grant_of: GrantOf, now: float) -> None:
        """Apply changed enrollments and the time that has passed. Call it every half second."""
        for host_id, host in list(self._hosts.items()):
            if now >= host.expected_until:
                host.expected_until = 0.0
            grant = grant_of(host_id, host.record.key)
            if not host.tunnels or grant is not host.grant:
                # Time alone changes no host with tunnels, and there may be thousands.
                self._judge(host, grant, now)
            if not (host.tunnels or host.expected_until) and now >= host.lost_at + self._kept:
                del self._hosts[host_id]
                self._changed[host_id] = None

    def changes(self) -> tuple[list[HostRecord], list[str]]:
        """Return the changed records since the last call, and the ids of removed hosts."""
        changed, self._changed = self._changed, {}
        hosts = [self._hosts[host_id].record for host_id in changed if host_id in self._hosts]
        return hosts, [host_id for host_id in changed if host_id not in self._hosts]

    def _judge(self, host: _Host, grant: Grant, now: float) -> None:
        """Set the state of a host."""
        host.grant = grant
        claims, said = host.opening.claims, host.opening.description
        if isinstance(grant, Enrollment) and grant.key != said.key:
            grant = MessageFault.KEY_CHANGED
        state, detail = HostState.UNHEALTHY, ""
        apps, refused = divide(said.apps, grant)
        if isinstance(grant, MessageFault):
            reason = str(grant)
        elif not (host.tunnels or host.expected_until) and now >= host.lost_at + self._patience:
            in_order = host.last_end == "drained"
            reason = "left" if in_order else "tunnels_lost"
            detail = "" if in_order else "the host's log says why it does not come back"
        elif not said.ready:
            reason = said.unready_reason
            detail = UNREADY_REASONS[reason]
        else:
            state, reason, detail = HostState.HEALTHY, _READY, _count(host)
        verified = host.record.verified_at
        if host.tunnels and said.ready:
            verified = max(tunnel.since for tunnel in host.tunnels.values())
        self._change(
            host,
            boot=claims.boot,
            address=said.address,
            key=said.key,
            weight=said.weight,
            region=said.region,
            version=said.version,
            http2=said.http2,
            apps=apps,
            refused_apps=refused,
            granted=grant.apps if isinstance(grant, Enrollment) else (),
            state=state,
            reason=reason,
            detail=detail,
            since=host.record.since if state is host.record.state else now,
            verified_at=verified,
        )

    def _change(self, host: _Host, **changes: object) -> None:
        after = replace(host.record, **changes)  # type: ignore[arg-type]  # by name, as replace does
        if after != host.record:
            host.record = after
            self._changed[after.host_id] = None


def _count(host: _Host) -> str:
    count = len(host.tunnels)
    return "1 tunnel" if count == 1 else f"{count} tunnels"
