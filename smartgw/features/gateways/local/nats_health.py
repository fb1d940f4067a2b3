"""What a machine's supervisor knows about NATS, for the gateway and for commands.

It is kept in a local file because it matters most when the shared state cannot be written.
"""

import json
from collections.abc import Collection
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final

from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.nats_plan import Layout, Observation, peer_of, replica_count
from smartgw.features.gateways.records import Machine

MIN_FREE_BYTES: Final = 64 << 20
_GRACE_SECONDS: Final = 2.0
"""How long the cluster may have no leader before anything is reported, as during a restart."""
_ELECTION_SECONDS: Final = 15.0

ReplicaSets = tuple[tuple[str, ...], ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class NatsHealth:
    """The state of the installation's NATS servers, as seen from one machine.

    Attributes:
        servers: The number of servers that vote on changes.
        replicas: For the buckets that are not on every server, the IDs of the machines that hold
            them, with "" for a removed machine. Buckets on the same machines share an entry.
        down: The IDs of the machines whose servers do not respond.
        quorum: Whether enough servers are connected to accept changes.
        moving: Whether the gateway is locked out because the buckets are being moved.
        excluded: Whether the other machines have continued without this one.
    """

    servers: int = 1
    replicas: ReplicaSets = ()
    down: tuple[str, ...] = ()
    quorum: bool = True
    moving: bool = False
    excluded: bool = False

    @classmethod
    def observed(
        cls,
        membership: Membership,
        local: Machine,
        layout: Layout,
        seen: Observation,
        replicas: ReplicaSets = (),
        was_down: Collection[str] = (),
    ) -> NatsHealth:
        """Summarize an observation.

        Args:
            replicas: The last known replicas. NATS cannot list them while a bucket has no leader,
                which is when they matter most.
            was_down: The machines that were down before. An election says nothing about them.
        """
        others = [other for other in membership.trusted if other.id != local.id]
        if local.state != "joining" and (seen.refused_by or not layout.committed):
            return cls(excluded=local.state != "active" or len(seen.layouts) == 0)
        if not (layout.committed and layout.clustered):
            return cls()
        if seen.cluster is None:
            servers = seen.cluster_size or len(others) + 1
            down = tuple(other.id for other in others if other.id not in seen.layouts)
            if seen.leaderless_seconds < _GRACE_SECONDS:
                still_down = tuple(machine_id for machine_id in down if machine_id in was_down)
                return cls(servers=servers, replicas=replicas, down=still_down)
            electing = 2 * len(down) < servers and seen.leaderless_seconds < _ELECTION_SECONDS
            return cls(servers=servers, replicas=replicas, down=down, quorum=electing)
        offline = seen.cluster.members - seen.cluster.online
        down = tuple(other.id for other in others if peer_of(other) in offline)
        if seen.streams is not None:
            ids = {peer_of(machine): machine.id for machine in membership.trusted}
            groups = {stream.group.members for stream in seen.streams} - {seen.cluster.members}
            replicas = tuple(
                sorted(tuple(sorted(ids.get(peer, "") for peer in group)) for group in groups)
            )
        health = cls(servers=len(seen.cluster.members), replicas=replicas, down=down)
        return replace(health, quorum=seen.streams is not None or health.tolerance() >= 0)

    def tolerance(self, lost: Collection[str] = ()) -> int:
        """Return how many more machines can fail without blocking changes, whichever they are.

        Changes need a majority of all servers, and a majority of each bucket's replicas.

        Args:
            lost: The IDs of machines to count as down. If that blocks changes, the result is
                negative.
        """
        failed = {*self.down, *lost}
        voters = self.servers if self.replicas else replica_count(self.servers)
        margins = [(voters - 1) // 2 - len(failed)]
        for holders in self.replicas:
            running = sum(bool(holder) and holder not in failed for holder in holders)
            margins.append(running - (len(holders) // 2 + 1))
        return min(margins)

    @staticmethod
    def path(directory: MachineDirectory) -> Path:
        return directory.run / "nats.json"

    @classmethod
    def load(cls, directory: MachineDirectory) -> NatsHealth:
        """Return what the supervisor last saw, or the defaults if it has not looked yet."""
        try:
            document = json.loads(cls.path(directory).read_bytes())
            document["down"] = tuple(document["down"])
            document["replicas"] = tuple(map(tuple, document["replicas"]))
            return cls(**document)
        except OSError, ValueError, KeyError, TypeError:
            return cls()

    def to_json(self) -> str:
        return json.dumps(asdict(self))
