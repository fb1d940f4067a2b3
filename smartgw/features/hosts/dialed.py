"""Tracks the hosts connected to this gateway by tunnels, and their state.

Enrollments apply to tunneled hosts as they do to any other host. The containers of an agent are
listed as tunneled hosts too. Times are monotonic seconds.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Final

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.features.hosts.container_table import ContainerTable, Tenancy
from smartgw.features.hosts.containers import AgentContainers
from smartgw.features.hosts.registry.anomalies import Duplicates
from smartgw.features.hosts.registry.grants import Grant, partition_apps
from smartgw.features.hosts.registry.precedence import RESTART_SECONDS, outranked
from smartgw.features.hosts.registry.records import HostRecord, HostState, KnownHost, PoolSettings
from smartgw.features.hosts.registry.timers import Timers
from smartgw.routing.tunnels import HANDOVER_SECONDS, TunnelLink
from smartgw_hosts.protocol.enrollment import Enrollment, split_pattern
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.messages import UNREADY_REASONS, Message, MessageKind, RejectionReason
from smartgw_hosts.tunnel.handshake import HandshakeReason, HandshakeRefused, TunnelHandshake
from smartgw_hosts.tunnel.inventory import ContainerEntry, ContainerProblem, split_host_id

TunnelId = tuple[str, int]
"""A replica ID and the tunnel's number within that replica."""
GrantOf = Callable[[str], Grant]

_READY: Final = "verified"


@dataclass(slots=True)
class Tunnel:
    """An open tunnel. `round_trip` is the RTT of the last PING in seconds, or 0 if unknown."""

    host_id: str
    since: float
    round_trip: float = 0.0
    boot: int = 0
    draining: bool = False
    link: TunnelLink = field(default_factory=TunnelLink)


@dataclass(slots=True)
class _Host:
    handshake: TunnelHandshake
    record: HostRecord
    tunnels: dict[TunnelId, Tunnel] = field(default_factory=dict)
    lost_at: float = 0.0
    expected_until: float = 0.0
    last_end: str = ""
    client: str = "an unknown address"
    takeover: int = 0

    def is_connected_to(self, replica: str) -> bool:
        return any(other == replica for other, _ in self.tunnels)


class TunneledHosts:
    """Tunneled hosts and their tunnels, indexed by host ID.

    Args:
        reconnect_timeout: seconds without a tunnel after which a host becomes unhealthy.
        retention: seconds for which an unhealthy host remains listed.
        max_containers: the limit on the containers of all agents.
    """

    def __init__(
        self,
        reconnect_timeout: float,
        retention: float,
        max_containers: int = PoolSettings().max_hosts,
    ) -> None:
        self.table = ContainerTable(max_containers)
        self.agents: dict[str, AgentContainers] = {}
        """The containers of each agent. Call `update_containers` after changing an inventory."""
        self._reconnect_timeout = reconnect_timeout
        self._retention = retention
        self._hosts: dict[str, _Host] = {}
        self._tunnels: dict[TunnelId, str] = {}
        self._hosts_per_replica = Counter[str]()
        self._due = Timers()
        """When each host is evaluated next. A host with tunnels waits for `invalidate`."""
        self._changed: dict[str, None] = {}
        self.boots: dict[str, int] = {}
        """For each host that has tunnels, the boot number of the process that gets its requests."""
        self.duplicates = Duplicates()
        self._takeovers = count(1)

    def set_tenancy(self, tenancy: Tenancy) -> None:
        """Apply the tenants and quotas of a new shared state."""
        self.table.tenancy = tenancy

    def configure(self, retention: float, max_containers: int) -> None:
        """Change the limits that the constructor set."""
        if retention != self._retention:
            for host_id in self._hosts.keys() - self.boots.keys():
                self.invalidate(host_id)
        self._retention = retention
        self.table.capacity = max_containers
        for agent in self.agents.values():
            agent.retention = retention

    def __len__(self) -> int:
        return len(self._hosts)

    def __contains__(self, host_id: str) -> bool:
        return host_id in self._hosts

    @property
    def connected_count(self) -> int:
        """The number of hosts that have a tunnel."""
        return len(self.boots)

    def records(self) -> list[HostRecord]:
        """Return all hosts."""
        records = [host.record for host in self._hosts.values()]
        for agent in self.agents.values():
            records += agent.records.values()
        return records

    def record(self, host_id: str) -> HostRecord | None:
        """Return a host's record, or None if the host is not tunneled."""
        host = self._hosts.get(host_id)
        if host is not None:
            return host.record
        agent = self.agents.get(split_host_id(host_id)[0])
        return None if agent is None else agent.records.get(host_id)

    def tunnels(self, host_id: str) -> Mapping[TunnelId, Tunnel]:
        """Return the tunnels of a host, or those of a container's agent."""
        host = self._hosts.get(split_host_id(host_id)[0])
        return {} if host is None else host.tunnels

    def disconnected(self, lost: Mapping[str, set[str]], before: set[str], now: float) -> set[str]:
        """Return the hosts that a replica has lost, and to which no other has a working tunnel.

        A frozen worker is ignored, and so is its replacement until the host has connected to it.
        An expected host is lost after half of its time to reconnect, although its requests wait.
        The takeover itself may need the first half.

        Args:
            lost: the hosts that each responding replica has lost.
            before: the previous result, because a replica may exit or forget a host.
        """
        overdue = (
            host_id
            for host_id, seconds in self.waiting_times(now).items()
            if seconds > HANDOVER_SECONDS / 2
        )
        return {
            host_id
            for host_id in before.union(overdue, *lost.values())
            if (host := self._hosts.get(host_id)) is not None
            and all(host_id in lost[replica] for replica, _ in host.tunnels if replica in lost)
        }

    def waiting_times(self, now: float) -> dict[str, float]:
        """Return for how many seconds each expected host has been without a tunnel."""
        return {key: now - host.lost_at for key, host in self._hosts.items() if host.expected_until}

    def leaving(self) -> list[str]:
        """Return the hosts that are shutting down, whose absence after a handover is no fault."""
        return [
            host_id
            for host_id, host in self._hosts.items()
            if all(tunnel.draining for tunnel in host.tunnels.values())
            and (host.tunnels or (host.expected_until and host.last_end == "drained"))
        ]

    def pins(self, host_id: str) -> tuple[PublicKey, ...] | None:
        """Return the cluster keys that a known host reported in its newest handshake."""
        return self._hosts[host_id].handshake.pins

    def last_end(self, host_id: str) -> str:
        """Return the reason why a host's last tunnel closed, or an empty string."""
        host = self._hosts.get(split_host_id(host_id)[0])
        return "" if host is None else host.last_end

    def known(self) -> list[KnownHost]:
        """Return the connected and expected hosts, to hand over to the next generation."""
        handshakes = (
            host.handshake for host in self._hosts.values() if host.tunnels or host.expected_until
        )
        return [
            KnownHost(entry.claims.host_id, entry.claims.boot, entry.description)
            for entry in handshakes
        ]

    def expect(self, known: KnownHost, grant: Grant, now: float, *, leaving: bool) -> None:
        """Add a host that had tunnels to the previous generation.

        The host counts as healthy for `HANDOVER_SECONDS`, which gives it time to reconnect.
        """
        host_id, boot, description = known.host_id, known.boot, known.description
        claims = Message(
            kind=MessageKind.ANNOUNCE,
            host_id=host_id,
            boot=boot,
            sequence=0,
            time_ms=0,
            description=description,
        )
        handshake = TunnelHandshake(
            claims,
            description=description,
            cluster="",
            nonce="",
            token=None,
            resets=None,
            signed=b"",
            signature=b"",
        )
        host = self._get_or_create_host(handshake, now)
        host.lost_at = now
        host.expected_until = now + HANDOVER_SECONDS
        host.last_end = "drained" if leaving else ""
        if description.ready:  # only the loss of a verified host is reported
            self._change(host, verified_at=now)
        self.invalidate(host_id)
        self._evaluate(host, grant, now)

    def is_expected(self, host_id: str) -> bool:
        """Return whether a host from the previous generation is still expected to reconnect."""
        host = self._hosts.get(host_id)
        return host is not None and host.expected_until > 0

    def _get_or_create_host(self, handshake: TunnelHandshake, now: float) -> _Host:
        """Return the host for a handshake, creating it if necessary."""
        claims, description = handshake.claims, handshake.description
        host = self._hosts.get(claims.host_id)
        if host is None:
            record = HostRecord(
                claims.host_id,
                claims.boot,
                description.address,
                description.key,
                apps=(),
                refused_apps=(),
                weight=description.weight,
                region=description.region,
                version=description.version,
                release=description.release,
                python_changed=description.python_changed,
                state=HostState.PROVISIONAL,
                reason="unverified",
                since=now,
            )
            host = self._hosts[claims.host_id] = _Host(handshake, record)
        return host

    def check_process(self, handshake: TunnelHandshake, client: str, now: float) -> None:
        """Raise HandshakeRefused if another process keeps the host. The handshake must be verified.

        Args:
            client: the IP address that the handshake came from.
        """
        host = self._hosts.get(handshake.claims.host_id)
        if host is None or host.record.key != handshake.description.key:
            return
        reason = outranked(handshake.claims, host.record, standby=handshake.standby)
        if reason is None:
            return
        is_copy = reason is RejectionReason.DUPLICATE_HOST
        reserved_until = 0.0
        if handshake.standby or (is_copy and host.last_end != "drained"):
            reserved_until = max(host.expected_until, host.lost_at + RESTART_SECONDS)
        if now < reserved_until or any(not tunnel.draining for tunnel in host.tunnels.values()):
            self.duplicates.record(host.record.host_id, now, serving=host.client, waiting=client)
            other = "another machine" if is_copy else "a newer process"
            raise HandshakeRefused(
                HandshakeReason(reason), f"{other} is connected as this host, from {host.client}"
            )

    def add_tunnel(
        self,
        tunnel: TunnelId,
        handshake: TunnelHandshake,
        grant: Grant,
        now: float,
        client: str = "",
    ) -> int:
        """Add a tunnel that has passed `check_process`. Its process gets the host's requests.

        Returns:
            A number that increases whenever another process takes over the host.
        """
        claims, host = handshake.claims, self._get_or_create_host(handshake, now)
        before = host.handshake.claims
        if claims.boot != before.boot or not host.takeover:
            host.takeover = next(self._takeovers)
        if claims.boot != before.boot or claims.sequence >= before.sequence:
            host.handshake = handshake
        host.client = client
        host.expected_until = 0.0
        if not host.is_connected_to(tunnel[0]):
            self._hosts_per_replica[tunnel[0]] += 1
        host.tunnels[tunnel] = Tunnel(claims.host_id, now, boot=claims.boot)
        self._tunnels[tunnel] = claims.host_id
        self.boots[claims.host_id] = claims.boot
        self._evaluate(host, grant, now)
        return host.takeover

    def mark_draining(self, tunnel: TunnelId) -> None:
        """Record that a tunnel takes no new requests."""
        if (host_id := self._tunnels.get(tunnel)) is not None:
            self._hosts[host_id].tunnels[tunnel].draining = True

    def remove_tunnel(self, tunnel: TunnelId, reason: str, now: float) -> Tunnel | None:
        """Remove and return a tunnel, or return None if it is unknown."""
        host_id = self._tunnels.pop(tunnel, None)
        if host_id is None:
            return None
        host = self._hosts[host_id]
        removed = host.tunnels.pop(tunnel)
        if not host.is_connected_to(tunnel[0]):
            self._hosts_per_replica -= Counter([tunnel[0]])
        host.last_end = reason
        if not host.tunnels:
            host.lost_at = now
            del self.boots[host_id]
            self._due.set(host_id, min(now, self._due.when(host_id, now)))
        elif host.record.state is HostState.HEALTHY:
            self._change(host, detail=self._describe(host))
        return removed

    def yield_to(self, announced: HostRecord) -> bool:
        """Return whether a host announced on NATS replaces the tunneled host with its ID.

        If so, the tunneled host is removed. The newest process wins once it has been verified.
        """
        host = self._hosts.get(announced.host_id)
        if host is None:
            return True
        newer = announced.boot > host.record.boot or not host.tunnels
        if announced.state is not HostState.HEALTHY or not newer:
            return False
        for tunnel in host.tunnels:
            del self._tunnels[tunnel]
        self._hosts_per_replica -= Counter({replica for replica, _ in host.tunnels})
        self._due.cancel(announced.host_id)
        self.boots.pop(announced.host_id, None)
        del self._hosts[announced.host_id]
        self._remove_containers(announced.host_id)
        return True

    def record_round_trips(self, replica: str, round_trips: Mapping[int, float]) -> None:
        """Record the round-trip times of a replica's tunnels, keyed by tunnel number."""
        for number, seconds in round_trips.items():
            host_id = self._tunnels.get((replica, number))
            if host_id is not None:
                self._hosts[host_id].tunnels[replica, number].round_trip = seconds

    def record_links(self, replica: str, links: Mapping[int, TunnelLink]) -> None:
        """Record the links of a replica's tunnels, keyed by tunnel number."""
        for number, link in links.items():
            host_id = self._tunnels.get((replica, number))
            if host_id is not None:
                self._hosts[host_id].tunnels[replica, number].link = link

    def count_by_replica(self, replicas: Iterable[str]) -> dict[str, int]:
        """Return the number of hosts that have tunnels to each of the given replicas."""
        return {replica: self._hosts_per_replica[replica] for replica in replicas}

    def remove_replica(self, replica: str, now: float) -> None:
        """Remove all tunnels of a replica that has exited."""
        for tunnel in [tunnel for tunnel in self._tunnels if tunnel[0] == replica]:
            self.remove_tunnel(tunnel, "lost", now)

    def invalidate(self, host_id: str) -> None:
        """Have the next `tick` evaluate a host first, because its grant may have changed."""
        if host_id in self._hosts:
            self._due.set(host_id, -math.inf)

    def tick(self, grant_of: GrantOf, now: float, limit: float = math.inf) -> bool:
        """Apply changed grants and timeouts to `limit` hosts. Return whether more are due."""
        while (host_id := self._due.first(now)) is not None and limit > 0:
            limit -= 1
            host = self._hosts[host_id]
            if now >= host.expected_until:
                host.expected_until = 0.0
            self._evaluate(host, grant_of(host_id), now)
            self._due.cancel(host_id)  # not earlier, so that a revocation is retried after an error
            if host.tunnels:
                continue
            removed_at = host.lost_at + self._retention
            if host.expected_until or now < removed_at:
                times = host.expected_until, host.lost_at + self._reconnect_timeout, removed_at
                self._due.set(host_id, min(at for at in times if at > now))
            else:
                del self._hosts[host_id]
                self._changed[host_id] = None
                self._remove_containers(host_id)
        return host_id is not None

    def changes(self) -> tuple[list[HostRecord], list[str]]:
        """Return the changed records since the last call, and the ids of removed hosts."""
        changed, self._changed = self._changed, {}
        found = {host_id: self.record(host_id) for host_id in changed}
        records = [record for record in found.values() if record is not None]
        return records, [host_id for host_id, record in found.items() if record is None]

    # ---- containers ----

    def containers(self, agent_id: str) -> Mapping[str, ContainerEntry]:
        """Return the containers that an agent lists and may serve, by host ID."""
        agent = self.agents.get(agent_id)
        return {} if agent is None else agent.entries

    def with_containers(self, host_ids: Iterable[str]) -> Iterator[str]:
        """Yield these IDs, and the IDs of the containers of those that are agents."""
        for host_id in host_ids:
            yield host_id
            if (agent := self.agents.get(host_id)) is not None:
                yield from agent.records

    def tenant_of(self, agent_id: str) -> str:
        """Return the tenant of all apps that an agent may serve, or else the default tenant."""
        granted = self._hosts[agent_id].record.granted
        tenancy = self.table.tenancy
        tenants = {tenancy.tenant_of(split_pattern(pattern)[0], granted) for pattern in granted}
        return tenants.pop() if len(tenants) == 1 else DEFAULT_TENANT

    def problems(self) -> Iterator[tuple[str, ContainerProblem]]:
        """Yield the wrong labels and rejected containers of connected agents, with the agent ID."""
        for agent_id, agent in self.agents.items():
            if agent_id in self.boots:
                yield from ((agent_id, problem) for problem in agent.problems)

    def reject(self, agent_id: str, problems: Iterable[ContainerProblem]) -> None:
        """Set what other features have rejected in an agent's inventory, to report it back."""
        if (agent := self.agents.get(agent_id)) is not None:
            agent.rejected_elsewhere = tuple(problems)

    def update_containers(self, agent_id: str, now: float) -> None:
        """Bring the records of an agent's containers up to date. This is cheap without changes."""
        agent = self.agents[agent_id]
        host = self._hosts[agent_id]
        changed = agent.update(host.record, now)
        self._changed |= dict.fromkeys(changed)
        if changed and host.record.state is HostState.HEALTHY:
            self._change(host, detail=self._describe(host))

    def _remove_containers(self, agent_id: str) -> None:
        if (agent := self.agents.pop(agent_id, None)) is not None:
            self._changed |= dict.fromkeys(agent.records)
            agent.release()

    # ---- the state of a host ----

    def _evaluate(self, host: _Host, grant: Grant, now: float) -> None:
        """Recompute the state of a host."""
        claims, description = host.handshake.claims, host.handshake.description
        if isinstance(grant, Enrollment) and grant.key != description.key:
            grant = RejectionReason.KEY_CHANGED
        state, detail = HostState.UNHEALTHY, ""
        apps, refused = partition_apps(description.apps, grant)
        if isinstance(grant, RejectionReason):
            reason = str(grant)
        elif (
            not (host.tunnels or host.expected_until)
            and now >= host.lost_at + self._reconnect_timeout
        ):
            graceful = host.last_end == "drained"
            reason = "left" if graceful else "tunnels_lost"
            detail = "" if graceful else "check the host's log to see why it has not reconnected"
        elif not description.ready:
            reason = description.unready_reason
            detail = UNREADY_REASONS[reason]
        else:
            state, reason, detail = HostState.HEALTHY, _READY, self._describe(host)
        verified = host.record.verified_at
        if host.tunnels and description.ready:
            verified = max(tunnel.since for tunnel in host.tunnels.values())
        self._change(
            host,
            boot=claims.boot,
            address=description.address,
            key=description.key,
            weight=description.weight,
            region=description.region,
            version=description.version,
            release=description.release,
            python_changed=description.python_changed,
            machine=description.machine,
            machine_since=description.machine_since,
            http2=description.http2,
            agent=description.agent,
            apps=apps,
            refused_apps=refused,
            granted=grant.apps if isinstance(grant, Enrollment) else (),
            policy=grant.policy if isinstance(grant, Enrollment) else "",
            state=state,
            reason=reason,
            detail=detail,
            since=host.record.since if state is host.record.state else now,
            verified_at=verified,
        )
        if description.agent:
            if claims.host_id not in self.agents:
                self.agents[claims.host_id] = AgentContainers(self._retention, self.table)
            self.update_containers(claims.host_id, now)
        else:
            self._remove_containers(claims.host_id)

    def _change(self, host: _Host, **changes: object) -> None:
        after = replace(host.record, **changes)  # type: ignore[arg-type]  # by name, as replace does
        if after != host.record:
            host.record = after
            self._changed[after.host_id] = None

    def _describe(self, host: _Host) -> str:
        """Return the `detail` of a healthy host."""
        tunnels = _count(len(host.tunnels), "tunnel")
        if not host.handshake.description.agent:
            return tunnels
        containers = _count(len(self.containers(host.record.host_id)), "container")
        return f"agent with {containers}, {tunnels}"


def _count(number: int, noun: str) -> str:
    return f"1 {noun}" if number == 1 else f"{number} {noun}s"
