"""Tracks the hosts connected to this gateway by tunnels, and their state.

- A replica is a gateway worker that accepts tunnels. A host opens tunnels to each replica.
- A handshake is the signed message that opens a tunnel. Its `description` lists the host's key and
  apps. In its `claims`, `boot` identifies the host's process and increases with each start, and
  `sequence` counts that process's messages.
- The holder is the process that gets a host ID's requests, if several use that ID.
- A grant is a host's enrollment, or the reason why it has no valid one.
- In a handover, a new gateway process replaces a running one, its predecessor. The predecessor's
  hosts are then expected: they need no tunnel to be healthy until their time to reconnect ends.
- An agent's inventory is its list of containers. Each container is listed as a host too, whose ID
  contains that of the agent, and uses the agent's tunnels.

Times are monotonic seconds.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Final

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.base.wording import pluralize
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
type GrantOf = Callable[[str], Grant]

_VERIFIED: Final = "verified"
_DRAINED: Final = "drained"
"""The reason with which a tunnel ends when it is shut down gracefully."""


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
    """A tunneled host.

    Attributes:
        handshake: the newest handshake of the process that gets the host's requests.
        lost_at: when the host lost its last tunnel.
        expected_until: after a handover, the time by which the host should reconnect, or None.
        last_end: why a tunnel of the host last closed.
        client: the IP address that the newest tunnel came from.
        process_number: increases with each new holder, and is None before the first tunnel.
    """

    handshake: TunnelHandshake
    record: HostRecord
    tunnels: dict[TunnelId, Tunnel] = field(default_factory=dict)
    lost_at: float = 0.0
    expected_until: float | None = None
    last_end: str = ""
    client: str = "an unknown address"
    process_number: int | None = None

    @property
    def is_expected(self) -> bool:
        """Whether the host had tunnels before a handover, and still has time to reconnect."""
        return self.expected_until is not None

    @property
    def is_connected_or_expected(self) -> bool:
        return bool(self.tunnels) or self.is_expected

    @property
    def ended_gracefully(self) -> bool:
        return self.last_end == _DRAINED

    @property
    def takes_requests(self) -> bool:
        """Whether the host has a tunnel that is not draining."""
        return any(not tunnel.draining for tunnel in self.tunnels.values())

    @property
    def is_leaving(self) -> bool:
        """Whether the host is shutting down, or was doing so at the handover.

        A host that shuts down drains all its tunnels.
        """
        if self.tunnels:
            return not self.takes_requests
        return self.is_expected and self.ended_gracefully

    def is_connected_to(self, replica: str) -> bool:
        return any(other == replica for other, _ in self.tunnels)

    def may_return_soon(self, now: float) -> bool:
        """Return whether the holder may only be restarting, or reconnecting after a handover."""
        may_be_restarting = now < self.lost_at + RESTART_SECONDS
        may_be_reconnecting = self.expected_until is not None and now < self.expected_until
        return may_be_restarting or may_be_reconnecting


class TunneledHosts:
    """Tunneled hosts and their tunnels, indexed by host ID.

    To evaluate a host is to recompute its public record from its handshake, tunnels and grant.

    Args:
        reconnect_timeout: seconds without a tunnel after which a host becomes unhealthy.
        retention: seconds after the loss of its last tunnel for which a host remains listed.
        max_containers: the limit on the containers of all agents.

    Attributes:
        table: enforces the limits and tenant quotas on the containers of all agents.
        agents: the containers of each agent. Call `update_containers` after changing an inventory.
        boots: the holder's `boot`, for exactly those hosts that have a tunnel.
        _hosts: the hosts and agents, without containers.
        _tunnels: the host ID of each open tunnel.
        _next_evaluation: when `tick` evaluates each host next. A host with tunnels has no timeout,
            and waits for `invalidate`.
        _changed: an ordered set of the host IDs that `changes` reports next.
    """

    def __init__(
        self,
        reconnect_timeout: float,
        retention: float,
        max_containers: int = PoolSettings().max_hosts,
    ) -> None:
        self.table = ContainerTable(max_containers)
        self.agents: dict[str, AgentContainers] = {}
        self._reconnect_timeout = reconnect_timeout
        self._retention = retention
        self._hosts: dict[str, _Host] = {}
        self._tunnels: dict[TunnelId, str] = {}
        self._hosts_per_replica = Counter[str]()
        self._next_evaluation = Timers()
        self._changed: dict[str, None] = {}
        self.boots: dict[str, int] = {}
        self.duplicates = Duplicates()
        self._process_numbers = count(1)

    def set_tenancy(self, tenancy: Tenancy) -> None:
        """Apply the tenants and quotas of a new shared state."""
        self.table.tenancy = tenancy

    def configure(self, retention: float, max_containers: int) -> None:
        """Change the limits that the constructor set."""
        if retention != self._retention:
            # Only the hosts without tunnels have a removal time, which depends on the retention.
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
        agent_id, _ = split_host_id(host_id)
        agent = self.agents.get(agent_id)
        return None if agent is None else agent.records.get(host_id)

    def tunnels(self, host_id: str) -> Mapping[TunnelId, Tunnel]:
        """Return the tunnels of a host, or those of a container's agent."""
        host = self._tunnel_owner(host_id)
        return {} if host is None else host.tunnels

    def _tunnel_owner(self, host_id: str) -> _Host | None:
        """Return the host itself or, for a container, its agent."""
        owner_id, _ = split_host_id(host_id)
        return self._hosts.get(owner_id)

    def disconnected(self, lost: Mapping[str, set[str]], before: set[str], now: float) -> set[str]:
        """Return the hosts that are reported as lost, and have no working tunnel to any replica.

        A replica has lost a host if the host's tunnels are silent, or it has not reconnected in
        time. A tunnel works if its replica has responded, and has not lost the host.

        An expected host counts as lost once half of its time to reconnect has passed, although its
        requests still wait. The handover itself may need the first half.

        Args:
            lost: the IDs of the lost hosts, for each replica that has responded.
            before: the previous result. These hosts are examined again, because the replica that
                reported one may since have exited or forgotten it.
        """
        overdue = (
            host_id
            for host_id, seconds in self.waiting_times(now).items()
            if seconds > HANDOVER_SECONDS / 2
        )
        candidates = before.union(overdue, *lost.values())
        disconnected = set()
        for host_id in candidates:
            host = self._hosts.get(host_id)
            if host is None:
                continue
            responding = (replica for replica, _ in host.tunnels if replica in lost)
            has_working_tunnel = any(host_id not in lost[replica] for replica in responding)
            if not has_working_tunnel:
                disconnected.add(host_id)
        return disconnected

    def waiting_times(self, now: float) -> dict[str, float]:
        """Return for how many seconds each expected host has been without a tunnel."""
        return {
            host_id: now - host.lost_at for host_id, host in self._hosts.items() if host.is_expected
        }

    def leaving(self) -> list[str]:
        """Return the hosts that are shutting down, whose absence after a handover is no fault."""
        return [host_id for host_id, host in self._hosts.items() if host.is_leaving]

    def pins(self, host_id: str) -> tuple[PublicKey, ...] | None:
        """Return the cluster public keys that a host has pinned, or None if it does not say.

        The host must be in this table, and not be a container.
        """
        return self._hosts[host_id].handshake.pins

    def last_end(self, host_id: str) -> str:
        """Return the reason why a host's last tunnel closed, or an empty string."""
        host = self._tunnel_owner(host_id)
        return "" if host is None else host.last_end

    def known(self) -> list[KnownHost]:
        """Return the hosts that the next gateway process should expect after a handover.

        They include those that this process still expects after its own handover.
        """
        return [
            KnownHost(host_id, host.handshake.claims.boot, host.handshake.description)
            for host_id, host in self._hosts.items()
            if host.is_connected_or_expected
        ]

    def expect(self, known: KnownHost, grant: Grant, now: float, *, leaving: bool) -> None:
        """Add a host of the predecessor, and give it `HANDOVER_SECONDS` to reconnect.

        Args:
            leaving: the host was shutting down, so it is no fault if it does not reconnect.
        """
        host = self._get_or_create_host(_stand_in_handshake(known), now)
        host.lost_at = now
        host.expected_until = now + HANDOVER_SECONDS
        host.last_end = _DRAINED if leaving else ""
        if known.description.ready:
            # Only the loss of a verified host is reported, and this one may never reconnect.
            self._change(host, verified_at=now)
        self.invalidate(known.host_id)  # so that the next tick schedules its timeouts
        self._evaluate(host, grant, now)

    def is_expected(self, host_id: str) -> bool:
        """Return whether a host of the predecessor still has time to reconnect."""
        host = self._hosts.get(host_id)
        return host is not None and host.is_expected

    def _get_or_create_host(self, handshake: TunnelHandshake, now: float) -> _Host:
        """Return the host for a handshake, creating it if necessary."""
        claims = handshake.claims
        description = handshake.description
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
            host = _Host(handshake, record)
            self._hosts[claims.host_id] = host
        return host

    def connected_ids(self) -> set[str]:
        """Return the IDs of the hosts that have a tunnel to this gateway."""
        return set(self.boots)

    def refuse_if_id_is_held(self, handshake: TunnelHandshake, client: str, now: float) -> None:
        """Raise HandshakeRefused if the sender must leave the host ID to its holder.

        The handshake's signature must already be verified. A copy is a process on another machine.
        A standby is a process that was refused earlier, and is asking whether it may connect now.

        Args:
            client: the IP address that the handshake came from.
        """
        host = self._hosts.get(handshake.claims.host_id)
        if host is None or host.record.key != handshake.description.key:
            return  # a new host, or a newly enrolled key, has no process to compete with
        reason = outranked(handshake.claims, host.record, standby=handshake.standby)
        if reason is None:
            return  # the sender is the holder, or has precedence over it
        is_copy = reason is RejectionReason.DUPLICATE_HOST
        # The holder has precedence, but keeps the ID only while it serves or may soon return. A
        # standby always waits for that return. A copy waits unless the holder shut down gracefully.
        must_wait = handshake.standby or (is_copy and not host.ended_gracefully)
        is_reserved = must_wait and host.may_return_soon(now)
        if host.takes_requests or is_reserved:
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
        claims = handshake.claims
        host = self._get_or_create_host(handshake, now)
        previous = host.handshake.claims
        is_other_process = claims.boot != previous.boot
        if is_other_process or host.process_number is None:  # None until the host's first tunnel
            host.process_number = next(self._process_numbers)
        # The handshakes of one process can arrive out of order, so keep the newest.
        if is_other_process or claims.sequence >= previous.sequence:
            host.handshake = handshake
        host.client = client
        host.expected_until = None
        replica, _ = tunnel
        if not host.is_connected_to(replica):
            self._hosts_per_replica[replica] += 1
        host.tunnels[tunnel] = Tunnel(claims.host_id, now, boot=claims.boot)
        self._tunnels[tunnel] = claims.host_id
        self.boots[claims.host_id] = claims.boot
        self._evaluate(host, grant, now)
        return host.process_number

    def takes_requests(self, host_id: str) -> bool:
        """Return False for a host or container whose tunnels are all closed or draining."""
        host = self._hosts.get(split_host_id(host_id)[0])
        return host is None or host.takes_requests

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
        replica, _ = tunnel
        if not host.is_connected_to(replica):
            self._hosts_per_replica -= Counter([replica])  # also drops a count that reaches 0
        host.last_end = reason
        if not host.tunnels:
            host.lost_at = now
            del self.boots[host_id]
            # Evaluate the host in the next tick, without delaying an earlier `invalidate`.
            already_due_at = self._next_evaluation.when(host_id, default=now)
            self._next_evaluation.set(host_id, min(now, already_due_at))
        elif host.record.state is HostState.HEALTHY:
            self._change(host, detail=self._describe(host))
        return removed

    def yield_to(self, announced: HostRecord) -> bool:
        """Return whether a direct host gets its ID. If so, remove the tunneled host with that ID.

        An ID is either direct or tunneled. A direct host takes it over once it is healthy, if its
        process is newer or the tunneled host has no tunnels left.

        Args:
            announced: the record of the direct host.
        """
        host = self._hosts.get(announced.host_id)
        if host is None:
            return True
        is_verified = announced.state is HostState.HEALTHY
        is_newer = announced.boot > host.record.boot
        replaces_host = is_verified and (is_newer or not host.tunnels)
        if not replaces_host:
            return False
        for tunnel in host.tunnels:
            del self._tunnels[tunnel]
        self._hosts_per_replica -= Counter({replica for replica, _ in host.tunnels})
        self._next_evaluation.cancel(announced.host_id)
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
        """Record how both ends of a replica's tunnels send data, keyed by tunnel number."""
        for number, link in links.items():
            host_id = self._tunnels.get((replica, number))
            if host_id is not None:
                self._hosts[host_id].tunnels[replica, number].link = link

    def count_by_replica(self, replicas: Iterable[str]) -> dict[str, int]:
        """Return the number of hosts that have tunnels to each of the given replicas."""
        return {replica: self._hosts_per_replica[replica] for replica in replicas}

    def remove_replica(self, replica: str, now: float) -> None:
        """Remove all tunnels of a replica that has exited."""
        tunnels = [(owner, number) for owner, number in self._tunnels if owner == replica]
        for tunnel in tunnels:
            self.remove_tunnel(tunnel, "lost", now)

    def invalidate(self, host_id: str) -> None:
        """Have the next `tick` evaluate a host first, because its grant may have changed."""
        if host_id in self._hosts:
            self._next_evaluation.set(host_id, -math.inf)

    def tick(self, grant_of: GrantOf, now: float, limit: float = math.inf) -> bool:
        """Evaluate up to `limit` hosts that were invalidated or have reached a timeout.

        Return whether more are due. `grant_of` returns the current grant for a host ID.
        """
        while (host_id := self._next_evaluation.first(now)) is not None and limit > 0:
            limit -= 1
            host = self._hosts[host_id]
            if host.expected_until is not None and now >= host.expected_until:
                host.expected_until = None
            self._evaluate(host, grant_of(host_id), now)
            # Cancel only now, so that an exception above cannot make a revocation get lost.
            self._next_evaluation.cancel(host_id)
            if not host.tunnels:
                self._schedule_or_remove(host, now)
        return host_id is not None

    def _schedule_or_remove(self, host: _Host, now: float) -> None:
        """Schedule the next timeout of a host without tunnels, or remove it after the retention."""
        host_id = host.record.host_id
        remove_at = host.lost_at + self._retention
        if now >= remove_at and not host.is_expected:
            del self._hosts[host_id]
            self._changed[host_id] = None
            self._remove_containers(host_id)
            return
        unhealthy_at = host.lost_at + self._reconnect_timeout
        timeouts = [unhealthy_at, remove_at]
        if host.expected_until is not None:
            timeouts.append(host.expected_until)
        self._next_evaluation.set(host_id, min(at for at in timeouts if at > now))

    def changes(self) -> tuple[list[HostRecord], list[str]]:
        """Return the changed records since the last call, and the ids of removed hosts."""
        found = {host_id: self.record(host_id) for host_id in self._changed}
        self._changed = {}
        records = [record for record in found.values() if record is not None]
        removed = [host_id for host_id, record in found.items() if record is None]
        return records, removed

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
        """Return the one tenant that owns all apps in an agent's enrollment.

        If they belong to several tenants, or there are none, return the default tenant.
        """
        granted = self._hosts[agent_id].record.granted
        tenants = set()
        for pattern in granted:
            app_pattern, _ = split_pattern(pattern)  # a pattern may end in `@tenant`
            tenants.add(self.table.tenancy.tenant_of(app_pattern, granted))
        return tenants.pop() if len(tenants) == 1 else DEFAULT_TENANT

    def problems(self) -> Iterator[tuple[str, ContainerProblem]]:
        """Yield each wrong label or rejected container of a connected agent, with the agent ID."""
        for agent_id, agent in self.agents.items():
            is_connected = agent_id in self.boots
            if is_connected:
                yield from ((agent_id, problem) for problem in agent.problems)

    def reject(self, agent_id: str, problems: Iterable[ContainerProblem]) -> None:
        """Store the problems that other features have found in an inventory, to tell its agent."""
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
        """Recompute a host's record, and those of its containers if it is an agent."""
        claims = host.handshake.claims
        description = host.handshake.description
        if isinstance(grant, Enrollment) and grant.key != description.key:
            grant = RejectionReason.KEY_CHANGED  # the ID is now enrolled with another key
        apps, refused = partition_apps(description.apps, grant)
        state, reason, detail = self._health(host, grant, now)
        verified_at = host.record.verified_at
        if host.tunnels and description.ready:
            # Each handshake proves the host's key, so the newest tunnel is its last verification.
            verified_at = max(tunnel.since for tunnel in host.tunnels.values())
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
            one_spelling=description.one_spelling,
            agent=description.agent,
            apps=apps,
            refused_apps=refused,
            granted=grant.apps if isinstance(grant, Enrollment) else (),
            policy=grant.policy if isinstance(grant, Enrollment) else "",
            state=state,
            reason=reason,
            detail=detail,
            since=host.record.since if state is host.record.state else now,
            verified_at=verified_at,
        )
        if description.agent:
            if claims.host_id not in self.agents:
                self.agents[claims.host_id] = AgentContainers(self._retention, self.table)
            self.update_containers(claims.host_id, now)
        else:
            self._remove_containers(claims.host_id)  # an earlier process may have been an agent

    def _health(self, host: _Host, grant: Grant, now: float) -> tuple[HostState, str, str]:
        """Return the `state`, `reason` and `detail` of a host's record.

        A host without tunnels stays healthy until the reconnect timeout, or while it is expected.
        """
        if isinstance(grant, RejectionReason):
            return HostState.UNHEALTHY, str(grant), ""
        reconnect_is_overdue = now >= host.lost_at + self._reconnect_timeout
        if not host.is_connected_or_expected and reconnect_is_overdue:
            if host.ended_gracefully:
                return HostState.UNHEALTHY, "left", ""
            advice = "check the host's log to see why it has not reconnected"
            return HostState.UNHEALTHY, "tunnels_lost", advice
        description = host.handshake.description
        if not description.ready:
            reason = description.unready_reason
            return HostState.UNHEALTHY, reason, UNREADY_REASONS[reason]
        return HostState.HEALTHY, _VERIFIED, self._describe(host)

    def _change(self, host: _Host, **changes: object) -> None:
        """Set fields of a host's record, and note the host as changed if any value differs."""
        after = replace(host.record, **changes)  # type: ignore[arg-type]  # by name, as replace does
        if after != host.record:
            host.record = after
            self._changed[after.host_id] = None

    def _describe(self, host: _Host) -> str:
        """Return the `detail` of a healthy host."""
        tunnels = pluralize(len(host.tunnels), "tunnel")
        if not host.handshake.description.agent:
            return tunnels
        containers = pluralize(len(self.containers(host.record.host_id)), "container")
        return f"agent with {containers}, {tunnels}"


def _stand_in_handshake(known: KnownHost) -> TunnelHandshake:
    """Return a handshake that describes an expected host until its real one arrives.

    It needs no signature, because the predecessor has verified the host.
    """
    claims = Message(
        kind=MessageKind.ANNOUNCE,
        host_id=known.host_id,
        boot=known.boot,
        sequence=0,  # lower than in any real handshake
        time_ms=0,
        description=known.description,
    )
    return TunnelHandshake(
        claims,
        description=known.description,
        cluster="",
        nonce="",
        token=None,
        resets=None,
        signed=b"",
        signature=b"",
    )
