"""Decides how a machine's NATS server follows the membership. This module does no I/O.

A JetStream store cannot change between standalone and clustered: NATS deletes the streams that it
finds in it. Going from one machine to two and back therefore moves the buckets to a new store,
which starts a new generation. Every other change adds or removes a server in place.
"""

import hashlib
import string
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Machine

STEP_NAME: Final = "nats"
ABANDON_SECONDS: Final = 15.0
"""How long the only active machine waits for a machine that failed while joining or leaving."""
_STALLED_JOIN_SECONDS: Final = 60.0
_PEER_ID_DIGITS: Final = string.digits + string.ascii_uppercase + string.ascii_lowercase


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """The store that a server runs on. Servers advertise it, so it is known without a quorum.

    Attributes:
        generation: Increases with every attempt to move the buckets. 0 means no store.
        partner: The server that formed the cluster with the machine that moved the buckets, or
            None for a standalone server.
        committed: Whether the store is complete. Gateways are locked out until it is.
    """

    generation: int
    partner: str | None = None
    committed: bool = False

    @property
    def clustered(self) -> bool:
        return self.partner is not None


IDLE: Final = Layout(generation=0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Group:
    """A Raft group: either the servers of the cluster or the replicas of one stream.

    All members are given as peer IDs.

    Attributes:
        current: The members that have every write.
        online: The members that the leader is in contact with.
    """

    leader: str | None
    members: frozenset[str]
    current: frozenset[str]
    online: frozenset[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class Stream:
    """A bucket's stream.

    Attributes:
        replicas: The configured number, which `group` converges on.
        changing: Whether NATS has accepted a change of `group` that it has not finished.
    """

    name: str
    replicas: int
    group: Group
    changing: bool = False

    def is_replicated(self, replicas: int) -> bool:
        """Return whether it has this many replicas, and all that are online are up to date."""
        group = self.group
        complete = self.replicas == len(group.members) == replicas
        return complete and group.leader is not None and group.online <= group.current


@dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    """What a supervisor has seen of NATS.

    Attributes:
        cluster: The servers of the cluster, or None if it has no leader.
        streams: None if they could not be listed.
        cluster_size: The number of servers that the local server counts, even without a leader.
        leaderless_seconds: How long the cluster has had no leader.
        stalled_seconds: How long the cluster or any bucket has had no leader.
        layouts: The layouts of the other machines that responded, by ID. They are only requested
            while `cluster` is None.
        refused_by: The IDs of the machines that reject this machine's credentials.
    """

    cluster: Group | None = None
    streams: tuple[Stream, ...] | None = None
    cluster_size: int | None = None
    leaderless_seconds: float = 0.0
    stalled_seconds: float = 0.0
    layouts: Mapping[str, Layout] = field(default_factory=dict)
    refused_by: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class Adopt:
    """Run on this layout, which another machine has chosen."""

    layout: Layout


@dataclass(frozen=True, slots=True)
class Grow:
    """Move the buckets from the standalone server to a cluster with this machine."""

    partner: Machine


@dataclass(frozen=True, slots=True)
class Shrink:
    """Move the buckets from the cluster to a standalone server, without the other machines."""


@dataclass(frozen=True, slots=True)
class StepDown:
    """Let another server lead the cluster."""


@dataclass(frozen=True, slots=True)
class Evict:
    """Remove a server from the cluster. NATS replaces its replicas if it has a spare server."""

    peer: str


@dataclass(frozen=True, slots=True)
class Scale:
    """Change the number of replicas of these streams."""

    streams: tuple[str, ...]
    replicas: int


@dataclass(frozen=True, slots=True)
class Relocate:
    """Move one replica between the servers with these names. NATS adds the new replica first."""

    stream: str
    source: str
    target: str


Action = Adopt | Grow | Shrink | StepDown | Evict | Scale | Relocate


def server_name(machine: Machine) -> str:
    """Return a name that differs each time the machine joins, because NATS bans a removed name."""
    return f"{machine.id}-{int(machine.joined_at)}"


def peer_id(name: str) -> str:
    """Return the ID that NATS derives from a server's name."""
    digest = hashlib.sha256(name.encode()).digest()
    return "".join(_PEER_ID_DIGITS[byte % len(_PEER_ID_DIGITS)] for byte in digest[:8])


def peer_of(machine: Machine) -> str:
    return peer_id(server_name(machine))


def replica_count(servers: int) -> int:
    """Return how many replicas each bucket has. Four would survive no more failures than three."""
    return 5 if servers >= 5 else min(servers, 3)


def decide(
    membership: Membership, local: Machine, layout: Layout, seen: Observation
) -> Action | None:
    """Return what the machine `local`, which runs on `layout`, must do next."""
    if local.state == "removed":
        return None if layout == IDLE else Adopt(IDLE)
    if (newer := _layout_to_adopt(membership, local, layout, seen)) != layout:
        return Adopt(newer)
    if not layout.committed:
        return None
    if not layout.clustered:
        waiting = (other for other in membership.staying if seen.layouts.get(other.id) == IDLE)
        return next(map(Grow, waiting), None)
    if _must_shrink(membership, local, seen):
        return Shrink()
    if seen.cluster is None or seen.streams is None or seen.cluster.leader != peer_of(local):
        return None
    return _lead(membership, seen.cluster, seen.streams)


def _layout_to_adopt(
    membership: Membership, local: Machine, layout: Layout, seen: Observation
) -> Layout:
    offers = [
        offer
        for other in membership.machines
        # Whatever a joining machine has stored, it is not the installation's state.
        if other.state != "joining" and (offer := seen.layouts.get(other.id)) is not None
        if offer.committed or (offer.partner == server_name(local) and not layout.committed)
    ]
    newest = max(offers, key=lambda offer: (offer.generation, offer.committed), default=None)
    if newest is None or (layout.committed and newest.generation <= layout.generation):
        return layout
    return newest if newest.clustered and local.state != "leaving" else IDLE


def _must_shrink(membership: Membership, local: Machine, seen: Observation) -> bool:
    """Return whether to continue alone, which must never happen on two machines at once."""
    others = [other for other in membership.trusted if other.id != local.id]
    if local.state != "active" or any(other.state == "active" for other in others):
        return False
    if not others:
        return True
    # With two servers, the other cannot accept a write alone, and this one has every write.
    if seen.cluster is None:
        abandoned = seen.leaderless_seconds >= ABANDON_SECONDS and not seen.refused_by
        return abandoned and seen.cluster_size is not None and seen.cluster_size <= 2
    if all(other.state == "joining" for other in others):
        return len(seen.cluster.members) == 2 and seen.stalled_seconds >= _STALLED_JOIN_SECONDS
    return (
        all(other.state == "leaving" for other in others)
        and len(seen.cluster.members) == 2
        and seen.streams is not None
        and all(stream.is_replicated(2) for stream in seen.streams)
    )


def _lead(membership: Membership, cluster: Group, streams: tuple[Stream, ...]) -> Action | None:
    """Return the next change to the cluster. Only the leader's machine makes changes."""
    staying = set(map(peer_of, membership.staying))
    trusted = set(map(peer_of, membership.trusted))
    replicas = replica_count(len(cluster.members))
    removable = len(cluster.members) > 2  # the last two servers are separated by `Shrink`
    if removable and (dead := cluster.members - trusted):
        return Evict(min(dead))
    if unscaled := tuple(stream.name for stream in streams if stream.replicas != replicas):
        return Scale(unscaled, replicas)
    if not removable or any(each.changing or not each.is_replicated(replicas) for each in streams):
        return None
    if not (leaving := cluster.members - staying):
        return _spread(membership, cluster, streams)
    peer = min(leaving)
    if 2 * len(cluster.online - {peer}) <= len(cluster.members) - 1:
        return None  # the remaining servers would have no quorum
    return StepDown() if peer == cluster.leader else Evict(peer)


def _spread(membership: Membership, servers: Group, streams: tuple[Stream, ...]) -> Relocate | None:
    """Return the next move that spreads a bucket's replicas more evenly over the clusters.

    Larger clusters get the replicas that are left over. A bucket then survives the loss of any
    cluster that has fewer than half of the machines, as the group of all servers does. NATS's own
    `unique_tag` cannot do this: it allows one replica per tag, and never moves existing ones.
    """
    machines = membership.active
    healthy = servers.current & servers.online & set(map(peer_of, machines))
    if machines != membership.machines or any(
        not stream.group.members <= stream.group.current & healthy for stream in streams
    ):
        return None
    sizes = Counter(machine.cluster for machine in machines)
    for stream in streams:
        holders = [each for each in machines if peer_of(each) in stream.group.members]
        spares = [each for each in machines if peer_of(each) in healthy - stream.group.members]
        held = Counter(machine.cluster for machine in holders)
        load = {cluster: (held[cluster], -size) for cluster, size in sizes.items()}
        # Ties favor the machines that joined first, so that buckets tend to share their machines.
        source = max(reversed(holders), key=lambda machine: load[machine.cluster])
        for target in sorted(spares, key=lambda machine: load[machine.cluster]):
            if (held[target.cluster] + 1, -sizes[target.cluster]) < load[source.cluster]:
                return Relocate(stream.name, server_name(source), server_name(target))
    return None


def is_settled(membership: Membership, layout: Layout, seen: Observation) -> bool:
    """Return whether NATS runs on exactly the staying machines, with every bucket replicated."""
    staying = set(map(peer_of, membership.staying))
    if not layout.clustered:
        return layout.committed and len(staying) == 1
    if not layout.committed or seen.cluster is None or seen.streams is None:
        return False
    replicas = replica_count(len(staying))
    running = seen.cluster.online
    joining = {peer_of(machine) for machine in membership.staying if machine.state == "joining"}

    def is_complete(stream: Stream) -> bool:
        group = stream.group
        is_placed = stream.is_replicated(replicas) and group.members <= staying
        # A new replica looks offline to its stream until it has a vote. So does a broken replica on
        # any other machine, which must not block the change.
        has_caught_up = group.members & joining <= group.current
        # A change may never finish while one of the servers is down.
        is_finishing = stream.changing and group.members <= running
        return is_placed and has_caught_up and not is_finishing

    return seen.cluster.members == staying and all(map(is_complete, seen.streams))


def settled_progress(membership: Membership) -> str:
    """Return the progress that a machine reports once NATS has settled on this membership.

    It also names the departing machines, so that a report from before they joined does not match.
    """
    staying = membership.staying
    names = (
        machine.id if machine in staying else f"-{machine.id}" for machine in membership.machines
    )
    return " ".join(sorted(names))


def given_up_progress(partner: Machine) -> str:
    """Return the progress of a machine that has stopped trying to form a cluster with `partner`."""
    return f"given up: {server_name(partner)}"


def has_join_failed(membership: Membership, machine: Machine) -> bool:
    """Return whether an active machine has given up on a machine that is joining."""
    if machine.state != "joining":
        return False
    report = (STEP_NAME, given_up_progress(machine))
    return any(report in other.progress for other in membership.active)


def membership_settled(membership: Membership) -> bool:
    """Return whether NATS has taken in the joining machines and let go of the departing ones."""
    report = (STEP_NAME, settled_progress(membership))
    reporters = [machine for machine in membership.staying if report in machine.progress]
    joining = (machine for machine in membership.staying if machine.state == "joining")
    return bool(reporters) and all(machine in reporters for machine in joining)
