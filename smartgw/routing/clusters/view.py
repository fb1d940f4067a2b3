"""Tracks the active cluster list and the directory mode.

If no source can be read, the last valid list stays active for a grace period. An unreachable
cluster stays listed until a new list removes it.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from smartgw_hosts.ownership.clusters import ClusterList, ClusterListReason, DirectoryCluster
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
    """There is no active list, or it is empty. No request is forwarded."""


class SourceFailureReason(StrEnum):
    """Why a source returned no list. Errors in the list itself have a separate enum."""

    UNREACHABLE = "unreachable"
    TIMED_OUT = "timed_out"
    STATUS = "status"
    STALE = "stale"


REJECTION_REASONS: Final = (*SourceFailureReason, *ClusterListReason)
"""All reasons for rejecting a source."""


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The view of the clusters that a request uses from start to finish.

    Attributes:
        clusters: the active list, or None.
        keys: the peers' public keys by id, which are retained when the list expires.
        has_expired: whether there was a list, which is no longer active.
        last_known: while owners are unknown, the last list that named any, or None.
        is_unknown: whether the mode is `UNKNOWN`, which each request tests.
        peers: the other listed clusters, excluding those marked as gone.
        directory_hash: the hash of the active list, or None.
    """

    mode: Mode
    own_id: str
    clusters: ClusterList | None = None
    keys: Keys = field(default_factory=dict)
    has_expired: bool = False
    last_known: ClusterList | None = None
    is_unknown: bool = field(init=False, compare=False, repr=False)
    peers: Mapping[str, DirectoryCluster] = field(init=False, compare=False, repr=False)
    directory_hash: str | None = field(init=False, compare=False, repr=False)

    def __post_init__(self) -> None:
        listed = () if self.clusters is None else self.clusters.clusters
        peers = {c.id: c for c in listed if c.can_own_apps and c.id != self.own_id}
        object.__setattr__(self, "peers", peers)
        object.__setattr__(self, "is_unknown", self.mode is Mode.UNKNOWN)
        object.__setattr__(
            self, "directory_hash", None if self.clusters is None else self.clusters.directory_hash
        )

    def owner(self, app_id: str, pinned: str | None = None) -> str | None:
        """Return an app's effective owner: a cluster id, "any", or None if it is unknown.

        Args:
            pinned: the `owner` field of the app's record, which overrides the formula even if the
                directory does not list that cluster.
        """
        if pinned is not None:
            return pinned
        return None if self.clusters is None else self.clusters.owner(app_id)

    def may_belong_elsewhere(self, app_id: str) -> bool:
        """Return whether owners are unknown, and another cluster may own this unpinned app."""
        if not self.is_unknown:
            return False
        last = self.last_known
        if last is None:
            # A directory that has only ever been empty names no other cluster.
            return self.clusters is None
        return last.affinity and last.owner(app_id) != self.own_id

    def lists(self, cluster_id: str) -> bool:
        """Return whether a cluster can own apps. Without an active list, only this one can."""
        if cluster_id != self.own_id:
            return cluster_id in self.peers
        if self.clusters is None or not self.clusters.voters:
            return True
        own = self.clusters.get(cluster_id)
        return own is not None and own.can_own_apps

    @property
    def affinity(self) -> bool:
        """Whether requests go to the owner."""
        return self.clusters is not None and self.clusters.affinity

    @property
    def failover(self) -> bool:
        """Whether requests fail over to other clusters when no local host is left."""
        return self.clusters is not None and self.clusters.failover

    @property
    def endpoints(self) -> frozenset[tuple[str, int]]:
        """The IP address and port of each listed gateway, which hosts must not use."""
        listed = () if self.clusters is None else self.clusters.clusters
        return frozenset(
            (gateway.host, gateway.port)
            for cluster in listed
            for gateway in cluster.gateways
            if gateway.is_ip_address
        )

    @property
    def own_cluster(self) -> DirectoryCluster | None:
        """This cluster's entry in the active list, or None."""
        return None if self.clusters is None else self.clusters.get(self.own_id)

    @property
    def own_keys(self) -> tuple[PublicKey, ...]:
        """The keys listed for this cluster; there are two during a key rotation."""
        local = self.own_cluster
        return () if local is None else local.keys

    @property
    def gateway_names(self) -> frozenset[str]:
        """The names or addresses listed for this cluster's gateways."""
        local = self.own_cluster
        return frozenset(() if local is None else (gateway.host for gateway in local.gateways))


class Directory:
    """Maintains the cluster list. New requests use `view`.

    Times are monotonic seconds. `grace` is how long a list stays active after it was last
    confirmed, when its source cannot be read. `counters` counts rejected lists by reason.
    `last_known` is the last list that had clusters, even if an earlier process has read it.
    """

    def __init__(self, own_id: str, grace: float, last_known: ClusterList | None = None) -> None:
        self.counters: dict[StrEnum, int] = dict.fromkeys(REJECTION_REASONS, 0)
        self.changes = 0
        self.confirmed: float | None = None
        self._own_id = own_id
        self._grace = grace
        self._failing = False
        self._clusters: ClusterList | None = None
        self.last_known = last_known
        self.view = ClusterView(Mode.UNKNOWN, own_id, last_known=last_known)

    @property
    def due(self) -> float | None:
        """When `tick` must next be called, or None."""
        if self.confirmed is None or self._clusters is None or not self._failing:
            return None
        return self.confirmed + self._grace

    def configure(self, grace: float) -> None:
        """Change the grace period."""
        self._grace = grace

    def too_old(self, age: float) -> bool:
        """Return whether a list is older than the grace period. `age` is in seconds."""
        return age >= self._grace

    def activate(self, clusters: ClusterList, now: float, age: float = 0.0) -> None:
        """Activate a valid list.

        `age` is the seconds since the source confirmed the list. It stops gateways that read each
        other's lists from keeping a stale list active forever.
        """
        self.confirmed = now - age
        self._failing = False
        if clusters != self._clusters:
            self._clusters = clusters
            self.changes += 1
            if clusters.voters:
                self.last_known = clusters
        self._update_view()

    def record_rejection(self, reason: SourceFailureReason | ClusterListReason) -> None:
        """Count an invalid list."""
        self.counters[reason] += 1

    def failed(self, now: float) -> None:
        """Start the grace period after every source has failed."""
        self._failing = True
        self.tick(now)

    def tick(self, now: float) -> None:
        """Drop the list if the grace period has expired."""
        due = self.due
        if due is not None and now >= due:
            self._clusters = None
        self._update_view()

    def _update_view(self) -> None:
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
            keys = {
                c.id: c.keys for c in clusters.clusters if c.can_own_apps and c.id != self._own_id
            }
        self.view = ClusterView(
            mode,
            self._own_id,
            clusters,
            keys,
            has_expired=clusters is None,
            last_known=self.last_known if mode is Mode.UNKNOWN else None,
        )
