"""Decides which directory of clusters is in force, and its mode (contract 4.3, 4.4).

If no source can be read, the last good list stays in force for a grace period. An unreachable
cluster stays on the list: only a new list removes it.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from smartgw_hosts.ownership.clusters import Cluster, ClusterList, ClusterListFault
from smartgw_hosts.protocol.identity import PublicKey

Keys = Mapping[str, tuple[PublicKey, ...]]


class Mode(StrEnum):
    """How current the list of clusters is."""

    NONE = "none"
    """No directory is configured: there are no other clusters."""
    FRESH = "fresh"
    GRACE = "grace"
    """The directory cannot be read, and its last valid list applies."""
    UNKNOWN = "unknown"
    """There is no list in force, or it is empty. Each cluster serves all requests itself."""


class SourceFault(StrEnum):
    """Why a source gave no list. `ClusterListFault` has the faults of the list itself."""

    UNREACHABLE = "unreachable"
    TIMED_OUT = "timed_out"
    STATUS = "status"
    STALE = "stale"


FAULTS: Final = (*SourceFault, *ClusterListFault)
"""All reasons for which a source is refused."""


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The clusters as one request sees them, from its start to its end (4.6).

    Attributes:
        clusters: the list in force, or None.
        keys: the peers' public keys by id. They stay known when the list expires.
        peers: the other clusters on the list that are not gone.
        epoch: the epoch of the list in force, or None.
    """

    mode: Mode
    own_id: str
    clusters: ClusterList | None = None
    keys: Keys = field(default_factory=dict)
    peers: Mapping[str, Cluster] = field(init=False, compare=False, repr=False)
    epoch: str | None = field(init=False, compare=False, repr=False)

    def __post_init__(self) -> None:
        listed = () if self.clusters is None else self.clusters.clusters
        peers = {c.id: c for c in listed if c.counts and c.id != self.own_id}
        object.__setattr__(self, "peers", peers)
        object.__setattr__(self, "epoch", None if self.clusters is None else self.clusters.epoch)

    def owner(self, app_id: str) -> str | None:
        """Return the id of the app's owner, or None if it is unknown.

        Then this cluster serves the app (4.4).
        """
        return None if self.clusters is None else self.clusters.owner(app_id)

    @property
    def affinity(self) -> bool:
        """Whether requests go to the owner (4.2)."""
        return self.clusters is not None and self.clusters.affinity

    @property
    def failover(self) -> bool:
        """Whether requests go to other clusters when no host is left here (4.2)."""
        return self.clusters is not None and self.clusters.failover

    @property
    def endpoints(self) -> frozenset[tuple[str, int]]:
        """IP address and port of each gateway on the list. No host may be dialed there (2.5)."""
        listed = () if self.clusters is None else self.clusters.clusters
        return frozenset(
            (gateway.host, gateway.port)
            for cluster in listed
            for gateway in cluster.gateways
            if gateway.by_address
        )

    @property
    def own_keys(self) -> tuple[PublicKey, ...]:
        """The keys that the list has for this cluster: two during a key rotation."""
        own = None if self.clusters is None else self.clusters.get(self.own_id)
        return () if own is None else own.keys

    @property
    def gateway_names(self) -> frozenset[str]:
        """The names or addresses that the list has for the gateways of this cluster."""
        listed = () if self.clusters is None else self.clusters.clusters
        own = (cluster.gateways for cluster in listed if cluster.id == self.own_id)
        return frozenset(gateway.host for gateways in own for gateway in gateways)


class Directory:
    """Keeps the list of clusters. `view` is for new requests.

    Times are monotonic seconds. `grace` is how long a list stays in force after its source last
    confirmed it, once the source cannot be read. `counters` counts refused lists by reason.
    """

    def __init__(self, own_id: str, grace: float) -> None:
        self.counters: dict[StrEnum, int] = dict.fromkeys(FAULTS, 0)
        self.changes = 0
        self.confirmed: float | None = None
        self._own_id = own_id
        self._grace = grace
        self._failing = False
        self._clusters: ClusterList | None = None
        self.view = ClusterView(Mode.UNKNOWN, own_id)

    @property
    def due(self) -> float | None:
        """The time of the next call of `tick`, or None."""
        if self.confirmed is None or self._clusters is None or not self._failing:
            return None
        return self.confirmed + self._grace

    def configure(self, grace: float) -> None:
        """Change the grace period."""
        self._grace = grace

    def too_old(self, age: float) -> bool:
        """Return whether a list is older than the grace period. `age` is in seconds."""
        return age >= self._grace

    def take(self, clusters: ClusterList, now: float, age: float = 0.0) -> None:
        """Put a valid list in force.

        `age` is the time in seconds since its source confirmed it. It prevents that gateways that
        read each other's list keep it in force for ever.
        """
        self.confirmed = now - age
        self._failing = False
        if clusters != self._clusters:
            self._clusters = clusters
            self.changes += 1
        self._look()

    def refused(self, reason: SourceFault | ClusterListFault) -> None:
        """Count an invalid list."""
        self.counters[reason] += 1

    def failed(self, now: float) -> None:
        """Start the grace period, because no source gave a list."""
        self._failing = True
        self.tick(now)

    def tick(self, now: float) -> None:
        """End the grace period when its time is over."""
        due = self.due
        if due is not None and now >= due:
            self._clusters = None
        self._look()

    def _look(self) -> None:
        clusters = self._clusters
        if clusters is None or not clusters.voters:
            mode = Mode.UNKNOWN
        else:
            mode = Mode.GRACE if self._failing else Mode.FRESH
        before = self.view
        if mode is before.mode and clusters is before.clusters:
            return
        if clusters is None:
            keys = before.keys
        else:
            keys = {c.id: c.keys for c in clusters.clusters if c.counts and c.id != self._own_id}
        self.view = ClusterView(mode, self._own_id, clusters, keys)
