"""Decides whether a host may process a write: only the owner cluster may (contract 4.8)."""

import json
from collections.abc import Collection, Iterable
from enum import Enum, auto
from typing import Final
from urllib.parse import quote_from_bytes, unquote_to_bytes

from smartgw_hosts.ownership.clusters import ClusterList
from smartgw_hosts.protocol.ids import check_app_id

APP_FIELD: Final = b"x-smartgw-app"
"""Field with the app of a request whose hostname does not show it. Only gateways set it (contract
3.5)."""
DEPLOYMENT_FIELD: Final = b"x-smartgw-deployment"
"""Field with the deployment that a call of a model is for (contract 13.18). No owner counts."""
SALT_LENGTH_HEADER: Final = b"x-smartgw-salt-length"
"""Header with the length of the `cache_salt` field that starts a call's body (contract 13.19)."""
OWNER_FIELD: Final = b"x-smartgw-owner"
"""Field that marks a 421 of the guard."""
FLAG: Final = (b"x-smartgw-owner-unknown", b"yes")
"""Response field that marks a write with an unknown owner."""
GRACE: Final = 30.0
"""Seconds for which the last list applies if no gateway responds (contract 4.4)."""
SAFE_METHODS: Final = frozenset(("GET", "HEAD", "OPTIONS"))
"""Methods of reads. All others are writes."""

# Of the token characters of RFC 9110 5.6.2 those that are not written out already.
_PLAIN: Final = "!#$&'*+^`|"


class NotOwner(Exception):
    """The write must not be processed here.

    `owner` is the cluster that may, according to list `epoch`.
    """

    def __init__(self, owner: str, epoch: str) -> None:
        super().__init__(f"cluster {owner} owns the app, by the list of clusters {epoch}")
        self.owner = owner
        self.epoch = epoch

    @property
    def field(self) -> tuple[bytes, bytes]:
        """Return the response field by which gateways recognize this 421."""
        return OWNER_FIELD, f"{self.owner}; epoch={self.epoch}".encode()

    @property
    def body(self) -> bytes:
        """Return the body of the 421 in the gateway's form (contract 3.10)."""
        error = {
            "status": 421,
            "reason": "not_owner",
            "message": "The app is another cluster's; nothing was done.",
            "owner": self.owner,
            "epoch": self.epoch,
        }
        return json.dumps({"error": error}).encode() + b"\n"


class Accept(Enum):
    """The write may be processed."""

    SURE = auto()
    """This cluster owns the app, or the directory has no affinity."""
    UNSURE = auto()
    """The owner is unknown. The write is allowed and flagged, so that a directory outage stops no
    app (4.4)."""


class Guard:
    """Judges writes for a host of `cluster`. Times are monotonic seconds.

    `counters` counts refused writes, and writes with an unknown owner.
    """

    def __init__(self, cluster: str) -> None:
        self.counters = {"refused": 0, "unsure": 0}
        self._cluster = cluster
        self._clusters: ClusterList | None = None
        self._alone = False
        self._deadline = float("inf")
        self._confirmed = 0.0

    # ---- the list ----

    def take(self, clusters: ClusterList, now: float, age: float = 0.0) -> None:
        """Put a list of clusters in force. Its origin confirmed it `age` seconds ago."""
        self._clusters = clusters
        self._alone = False
        self._confirmed = now - age
        self._deadline = float("inf")

    def failed(self) -> None:
        """Start the grace period of the present list, because no gateway responded."""
        self._deadline = self._confirmed + GRACE

    def forget(self) -> None:
        """Forget the list, because the cluster's gateways have none in force."""
        self._clusters = None
        self._alone = False

    def alone(self) -> None:
        """Allow all writes, because the gateways have no directory, so there are no other
        clusters.
        """
        self._clusters = None
        self._alone = True

    def clusters(self, now: float) -> ClusterList | None:
        """Return the list in force, or None if there is none or it is empty."""
        clusters = self._clusters
        return (
            clusters if clusters is not None and now < self._deadline and clusters.voters else None
        )

    # ---- questions ----

    def owner_of(self, app_id: str, now: float) -> str | None:
        """Return the cluster that owns an app, or None if it is unknown.

        Raises ValueError for an invalid app id.
        """
        check_app_id(app_id)
        if self._alone:
            return self._cluster
        clusters = self.clusters(now)
        return None if clusters is None else clusters.owner(app_id)

    def judge(self, app_id: str | None, now: float) -> Accept | NotOwner:
        """Judge a write for an app, and count the result. `app_id` None: the app is unknown."""
        if self._alone:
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


def is_write(method: str) -> bool:
    """Return whether a request is a write: any method except GET, HEAD and OPTIONS."""
    return method not in SAFE_METHODS


def app_of(fields: Iterable[tuple[bytes, bytes]], apps: Collection[str]) -> str | None:
    """Return the app of a gateway's request, or None if it is unknown.

    Args:
        fields: name and value of each header field.
        apps: the apps that this host serves.
    """
    named: list[bytes] = []
    host = b""
    for name, value in fields:
        lower = name.lower()
        if lower == APP_FIELD:
            named.append(value)
        elif lower == b"host":
            host = value
    if named:
        return _decoded(named[0]) if len(named) == 1 else None
    if len(apps) == 1:
        return next(iter(apps))
    label = host.partition(b".")[0].lower().decode("latin-1")
    return label if label in apps else None


def app_line(app_id: str) -> bytes:
    """Return the field line that names an app.

    The id is percent-encoded, because it may have any character.
    """
    return b"X-Smartgw-App: " + quote_from_bytes(app_id.encode(), safe=_PLAIN).encode()


def _decoded(value: bytes) -> str | None:
    try:
        return check_app_id(unquote_to_bytes(value).decode())
    except ValueError:
        return None
