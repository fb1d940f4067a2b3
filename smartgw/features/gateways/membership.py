"""A consistent view of an installation's records."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from smartgw.features.gateways.records import (
    CLUSTER_CODEC,
    INSTALLATION_CODEC,
    MACHINE_CODEC,
    ROTATION_CODEC,
    Cluster,
    Installation,
    Machine,
    Rotation,
)

MEMBERSHIP_PATH: Final = "/api/v3/membership"
PROGRESS_PATH: Final = f"{MEMBERSHIP_PATH}/progress"


@dataclass(frozen=True, slots=True, kw_only=True)
class Membership:
    """An installation with its clusters and machines, as of one revision of the shared state.

    Attributes:
        machines: The machines in the order in which they joined.
        has_direct_hosts: Whether any host has credentials to announce itself on NATS.
        revision: The highest revision among the records, or 0 before they are first stored.
    """

    installation: Installation
    clusters: tuple[Cluster, ...]
    machines: tuple[Machine, ...]
    rotations: tuple[Rotation, ...] = ()
    has_direct_hosts: bool = False
    revision: int = 0

    @property
    def shares_nats(self) -> bool:
        """Whether any other machine has a reason to connect to a machine's NATS server."""
        return len(self.machines) > 1 or self.has_direct_hosts

    @property
    def active(self) -> tuple[Machine, ...]:
        """The machines that serve traffic."""
        return tuple(machine for machine in self.machines if machine.state == "active")

    @property
    def staying(self) -> tuple[Machine, ...]:
        """The machines that make up the installation once the current change is complete."""
        return tuple(machine for machine in self.machines if machine.state in ("joining", "active"))

    @property
    def trusted(self) -> tuple[Machine, ...]:
        """The machines whose keys are accepted."""
        return tuple(machine for machine in self.machines if machine.state != "removed")

    @property
    def rotating(self) -> tuple[Rotation, ...]:
        """The key rotations that have not finished."""
        return tuple(rotation for rotation in self.rotations if rotation.phase != "done")

    def machine(self, machine_id: str) -> Machine | None:
        return next((machine for machine in self.machines if machine.id == machine_id), None)

    def cluster(self, cluster_id: str) -> Cluster | None:
        return next((cluster for cluster in self.clusters if cluster.id == cluster_id), None)

    def machines_in(self, cluster_id: str) -> tuple[Machine, ...]:
        return tuple(machine for machine in self.machines if machine.cluster == cluster_id)

    @property
    def tls_roots(self) -> str:
        """The CA certificates of the trusted machines in PEM format."""
        return "".join(keys.ca for machine in self.trusted for keys in machine.trusted_keys)

    def to_json(self) -> dict[str, Any]:
        return {
            "installation": INSTALLATION_CODEC.dump(self.installation),
            "clusters": [CLUSTER_CODEC.dump(cluster) for cluster in self.clusters],
            "machines": [MACHINE_CODEC.dump(machine) for machine in self.machines],
            "rotations": [ROTATION_CODEC.dump(rotation) for rotation in self.rotations],
            "has_direct_hosts": self.has_direct_hosts,
            "revision": self.revision,
        }

    @classmethod
    def from_json(cls, document: Mapping[str, Any]) -> Membership:
        """The inverse of `to_json`. Raises ValueError, LookupError or TypeError."""
        return cls(
            installation=INSTALLATION_CODEC.load(document["installation"]),
            clusters=tuple(map(CLUSTER_CODEC.load, document["clusters"])),
            machines=tuple(map(MACHINE_CODEC.load, document["machines"])),
            rotations=tuple(map(ROTATION_CODEC.load, document["rotations"])),
            has_direct_hosts=bool(document.get("has_direct_hosts")),
            revision=int(document["revision"]),
        )
