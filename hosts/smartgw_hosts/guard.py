"""Decides whether a host may process a write, which only the owner cluster may do
(contract 4.8, 4.9).
"""

import json
from collections.abc import Collection, Iterable
from enum import Enum, auto
from typing import Final
from urllib.parse import quote_from_bytes, unquote_to_bytes

from smartgw_hosts.ownership.clusters import ClusterList
from smartgw_hosts.protocol.ids import ANY_CLUSTER, check_app_id
from smartgw_hosts.protocol.placement import Notice, Placement

APP_HEADER: Final = b"x-smartgw-app"
"""Header that names the app when the hostname does not. Only gateways set it (contract 3.5)."""
DEPLOYMENT_HEADER: Final = b"x-smartgw-deployment"
"""Header that names the deployment for a model call (contract 13.18). Ownership does not apply."""
SALT_LENGTH_HEADER: Final = b"x-smartgw-salt-length"
"""Header with the length of the `cache_salt` field that starts a call's body (contract 13.19)."""
OWNER_HEADER: Final = b"x-smartgw-owner"
"""Header that identifies a 421 response from the write guard."""
OWNER_UNKNOWN_HEADER: Final = (b"x-smartgw-owner-unknown", b"yes")
"""Response header for a write that was accepted while the owner was unknown."""
LIST_GRACE_SECONDS: Final = 30.0
"""How long the last cluster list stays valid when no gateway responds (contract 4.4)."""
CONFIRMATION_MARGIN_SECONDS: Final = 5.0
"""Covers the time that a notice spends in transit, and the age of NATS's view of its quorum."""
SAFE_METHODS: Final = frozenset(("GET", "HEAD", "OPTIONS"))
"""Methods that count as reads. All others are writes."""

# Token characters (RFC 9110 5.6.2) to leave unencoded, in addition to the default safe set.
_SAFE_CHARACTERS: Final = "!#$&'*+^`|"


class NotOwner(Exception):
    """The write must not be processed by this cluster.

    `owner` is the cluster that owns the app, according to the cluster list with the given `epoch`.
    For a pinned or moved app, `epoch` is the app's ownership epoch, and `owner` is this host's own
    cluster if the app is moving away or the write has an older epoch.
    """

    def __init__(self, owner: str, epoch: str, reason: str = "") -> None:
        super().__init__(
            reason or f"cluster {owner} owns the app according to cluster list epoch {epoch}"
        )
        self.owner = owner
        self.epoch = epoch

    @property
    def header(self) -> tuple[bytes, bytes]:
        """Return the response header by which gateways recognize this 421."""
        return OWNER_HEADER, f"{self.owner}; epoch={self.epoch}".encode()

    @property
    def body(self) -> bytes:
        """Return the 421 response body in the gateway's error format (contract 3.10)."""
        error = {
            "status": 421,
            "reason": "not_owner",
            "message": "This app is owned by another cluster. The request was not processed.",
            "owner": self.owner,
            "epoch": self.epoch,
        }
        return json.dumps({"error": error}).encode() + b"\n"


class Accept(Enum):
    """The write may be processed."""

    SURE = auto()
    """This cluster owns the app, or the directory has no affinity."""
    UNSURE = auto()
    """The owner is unknown. The write is allowed and flagged, so that a directory outage does not
    take apps down (4.4).
    """


class Guard:
    """Checks writes for a host in `cluster`. Times are monotonic seconds.

    `counters` counts rejected writes and writes with an unknown owner.
    """

    def __init__(self, cluster: str) -> None:
        self.counters = {"refused": 0, "unsure": 0}
        self._cluster = cluster
        self._clusters: ClusterList | None = None
        self._standalone = False
        self._deadline = float("inf")
        self._confirmed_at = 0.0
        self._notice = Notice(generation=0, placements={})
        self._notice_at = 0.0

    # ---- placements ----

    def learn(self, notice: Notice, now: float) -> None:
        """Replace the placements, unless a gateway with a newer state has sent a notice.

        Challenges are not authenticated, so the current notice may have a forged generation. A
        gateway that confirmed its state after that notice arrived has every real generation up to
        then, so its notice applies regardless. A gateway that is cut off cannot confirm its state.
        """
        age = notice.confirmed_age
        confirmed_later = (
            age is not None and now - age > self._notice_at + CONFIRMATION_MARGIN_SECONDS
        )
        if confirmed_later or notice.generation >= self._notice.generation:
            self._notice = notice
            self._notice_at = now

    @property
    def has_placements(self) -> bool:
        """Whether any app of this host is known to be pinned or moved."""
        return bool(self._notice.placements)

    # ---- cluster list ----

    def update(self, clusters: ClusterList, now: float, age: float = 0.0) -> None:
        """Apply a cluster list that its origin confirmed `age` seconds ago."""
        self._clusters = clusters
        self._standalone = False
        self._confirmed_at = now - age
        self._deadline = float("inf")

    def start_grace_period(self) -> None:
        """Start the grace period for the current list, because no gateway responded."""
        self._deadline = self._confirmed_at + LIST_GRACE_SECONDS

    def clear(self) -> None:
        """Discard the list, because the cluster's gateways have no active list."""
        self._clusters = None
        self._standalone = False

    def set_standalone(self) -> None:
        """Allow all writes, because the gateways have no directory and thus no other clusters."""
        self._clusters = None
        self._standalone = True

    def clusters(self, now: float) -> ClusterList | None:
        """Return the active cluster list, or None if it is missing, expired or empty."""
        clusters = self._clusters
        return (
            clusters if clusters is not None and now < self._deadline and clusters.voters else None
        )

    # ---- queries ----

    def owner_of(self, app_id: str, now: float) -> str | None:
        """Return the cluster that owns an app, "any", or None if it is unknown.

        Raises ValueError for an invalid app id.
        """
        placement = self._notice.placements.get(check_app_id(app_id))
        if placement is not None and placement.owner is not None:
            return placement.owner
        if self._standalone:
            return self._cluster
        clusters = self.clusters(now)
        return None if clusters is None else clusters.owner(app_id)

    def check(
        self, app_id: str | None, now: float, routed_by: Placement | None = None
    ) -> Accept | NotOwner:
        """Check a write and count the result.

        Args:
            app_id: None if the app is unknown.
            routed_by: the placement that came with the write. Unless it is older than the last
                notice, it applies, so that a new owner accepts writes before the next notice.
        """
        placement = None if app_id is None else self._notice.placements.get(app_id)
        if routed_by is not None and (placement is None or routed_by.epoch >= placement.epoch):
            placement = routed_by
        if placement is not None:
            if reason := self._refusal(placement, routed_by):
                self.counters["refused"] += 1
                return NotOwner(placement.owner or self._cluster, str(placement.epoch), reason)
            if placement.owner is not None:
                return Accept.SURE
        if self._standalone:
            return Accept.SURE
        clusters = self.clusters(now)
        if clusters is not None and not clusters.affinity:
            return Accept.SURE
        owner = None if clusters is None or app_id is None else clusters.owner(app_id)
        if clusters is None or owner is None:
            self.counters["unsure"] += 1
            return Accept.UNSURE
        if owner == self._cluster:
            return Accept.SURE
        self.counters["refused"] += 1
        return NotOwner(owner, clusters.epoch)

    def _refusal(self, placement: Placement, routed_by: Placement | None) -> str:
        if placement.moving:
            return "the app is moving to another cluster"
        if placement.owner not in (None, ANY_CLUSTER, self._cluster):
            return f"the app is pinned to cluster {placement.owner}"
        if routed_by is not None and routed_by.epoch < placement.epoch:
            return f"its ownership epoch {routed_by.epoch} is older than {placement.epoch}"
        return ""


def is_write(method: str) -> bool:
    """Return whether a request is a write: any method except GET, HEAD and OPTIONS."""
    return method not in SAFE_METHODS


def app_for_request(headers: Iterable[tuple[bytes, bytes]], apps: Collection[str]) -> str | None:
    """Return the app that a gateway's request is for, or None if it is unknown.

    Args:
        headers: the request headers as name-value pairs.
        apps: the apps that this host serves.
    """
    app_headers: list[bytes] = []
    host = b""
    for name, value in headers:
        lower = name.lower()
        if lower == APP_HEADER:
            app_headers.append(value)
        elif lower == b"host":
            host = value
    if app_headers:
        return _decode_app_id(app_headers[0]) if len(app_headers) == 1 else None
    if len(apps) == 1:
        return next(iter(apps))
    label = host.partition(b".")[0].lower().decode("latin-1")
    return label if label in apps else None


def app_line(app_id: str) -> bytes:
    """Return the header line that names an app.

    The id is percent-encoded because it may contain any character.
    """
    return b"X-Smartgw-App: " + quote_from_bytes(app_id.encode(), safe=_SAFE_CHARACTERS).encode()


def _decode_app_id(value: bytes) -> str | None:
    try:
        return check_app_id(unquote_to_bytes(value).decode())
    except ValueError:
        return None
