"""Checks the writes that a host receives, because only the owner cluster may process them.

`Guard` decides without any I/O, and `WriteGuard` polls the cluster directory for it.
"""

import asyncio
import json
import logging
import random
import ssl
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from enum import Enum, auto
from typing import Final
from urllib.parse import quote_from_bytes, unquote_to_bytes

from smartgw_hosts.ownership.clusters import ClusterList
from smartgw_hosts.ownership.source import (
    ClusterListUnavailable,
    ClustersSource,
    FetchedList,
    NoListReason,
)
from smartgw_hosts.protocol.addresses import AddressRefused, parse_address, quote_url
from smartgw_hosts.protocol.headers import (
    APP_HEADER,
    DEPLOYMENT_HEADER,
    OWNER_HEADER,
)
from smartgw_hosts.protocol.ids import ANY_CLUSTER, check_app_id
from smartgw_hosts.protocol.placement import (
    PLACEMENT_HEADER,
    Notice,
    Placement,
    parse_notice,
    parse_placement,
)
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import Tasks, wait_at_most
from smartgw_hosts.verified_tls import verified_tls

POLL_INTERVAL: Final = 5.0
"""Maximum seconds between polls. Jitter shortens each interval by up to 10%."""
MIN_POLL_INTERVAL: Final = 1.0
"""Minimum seconds between polls. A rejected write triggers an early poll, because its sender may
have a newer list.
"""
LIST_GRACE_SECONDS: Final = 30.0
"""How long the last cluster list stays valid when no gateway responds."""
CONFIRMATION_MARGIN_SECONDS: Final = 5.0
"""Covers the time that a notice spends in transit, and the age of NATS's view of its quorum."""
SAFE_METHODS: Final = frozenset(("GET", "HEAD", "OPTIONS"))
"""Methods that count as reads. All others are writes."""

# Token characters (RFC 9110 5.6.2) to leave unencoded, in addition to the default safe set.
_SAFE_CHARACTERS: Final = "!#$&'*+^`|"

_log = logging.getLogger(__name__)


class NotOwner(Exception):
    """The write must not be processed by this cluster.

    Attributes:
        owner: The cluster that owns the app. It is this host's own cluster if the app is moving
            away, or if the write has an older ownership epoch.
        epoch: The app's ownership epoch, if the app is pinned or has moved. Otherwise None.
        directory_hash: The hash of the directory that names the owner, if `epoch` is None.
    """

    def __init__(
        self, owner: str, reason: str, *, epoch: int | None = None, directory_hash: str = ""
    ) -> None:
        super().__init__(reason)
        self.owner = owner
        self.epoch = epoch
        self.directory_hash = directory_hash

    @property
    def header(self) -> tuple[bytes, bytes]:
        """Return the response header by which gateways recognize this 421."""
        source = f"directory={self.directory_hash}" if self.epoch is None else f"epoch={self.epoch}"
        return OWNER_HEADER, f"{self.owner}; {source}".encode()

    @property
    def body(self) -> bytes:
        """Return the 421 response body in the gateway's error format."""
        error = {
            "status": 421,
            "reason": "not_owner",
            "message": "This app is owned by another cluster. The request was not processed.",
            "owner": self.owner,
            "epoch": self.epoch,
            "directory_hash": self.directory_hash or None,
        }
        return json.dumps({"error": error}).encode() + b"\n"


class Accept(Enum):
    """The write may be processed."""

    SURE = auto()
    """This cluster owns the app, or the directory has no affinity."""
    UNSURE = auto()
    """The owner is unknown. The write is allowed and flagged, so that a directory outage does not
    take apps down.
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

        A gateway that has since been removed may have sent a generation that does not exist. A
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
                return NotOwner(placement.owner or self._cluster, reason, epoch=placement.epoch)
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
        reason = f"cluster {owner} owns the app according to directory {clusters.directory_hash}"
        return NotOwner(owner, reason, directory_hash=clusters.directory_hash)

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


class WriteGuard:
    """Checks writes for a host in `cluster`. `apps()` returns the apps that the host serves.

    Args:
        gateways: URLs of this cluster's gateways, such as `http://10.0.0.2:9080` (internal
            listener) or `https://gateway.example` (own hostname). The first one that returns a
            cluster list is used. Without any, every write is processed and flagged, except for
            pinned and moved apps, whose owners the gateways send to the host.
        tls: the TLS context for `https` URLs. The default uses the system's CAs.
        flag_unknown: whether to flag the writes of apps whose owner is unknown.

    Raises:
        ValueError: if a URL is invalid.
    """

    def __init__(
        self,
        cluster: str,
        apps: Callable[[], Collection[str]],
        gateways: Sequence[str] = (),
        tls: ssl.SSLContext | None = None,
        *,
        flag_unknown: bool = True,
    ) -> None:
        self._guard = Guard(cluster)
        self._tasks = Tasks()
        self._flag_unknown = flag_unknown
        self._apps = apps
        self._sources = _sources(gateways, tls)
        self._wake = asyncio.Event()
        self._logged_state: object = None
        self._log = RateLimitedLogger(60.0, _log)

    # ---- queries ----

    @property
    def counters(self) -> dict[str, int]:
        """Counts of `refused` writes and of `unsure` writes, whose owner was unknown."""
        return dict(self._guard.counters)

    def owner_of(self, app_id: str) -> str | None:
        """Return the cluster that owns an app, "any", or None if it is unknown.

        Raises ValueError for an invalid app id.
        """
        return self._guard.owner_of(app_id, time.monotonic())

    def check(self, app_id: str) -> bool:
        """Check a write that did not arrive over HTTP, such as a function call.

        Return True if this cluster is the owner, or False if the owner is unknown. The write is
        allowed in both cases. Raises NotOwner if another cluster owns the app, or it is moving.
        """
        verdict = self._check_app(app_id)
        if isinstance(verdict, NotOwner):
            raise verdict
        return verdict is Accept.SURE

    def check_request(
        self, method: str, headers: Iterable[tuple[bytes, bytes]], app_id: str | None = None
    ) -> Accept | NotOwner:
        """Check an HTTP request based on its method and headers.

        Reads are always allowed, and so are model calls, whose apps have no owner. Without
        `app_id`, the app is determined from the headers.
        """
        if not is_write(method):
            return Accept.SURE
        headers = [*headers]
        routed_by = None
        for name, value in headers:
            lower = name.lower()
            if lower == DEPLOYMENT_HEADER:
                return Accept.SURE
            if lower == PLACEMENT_HEADER:
                routed_by = parse_placement(value.decode("latin-1").strip())
        verdict = self._check_app(app_id or app_for_request(headers, self._apps()), routed_by)
        return Accept.SURE if verdict is Accept.UNSURE and not self._flag_unknown else verdict

    def _check_app(
        self, app_id: str | None, routed_by: Placement | None = None
    ) -> Accept | NotOwner:
        verdict = self._guard.check(app_id, time.monotonic(), routed_by)
        if isinstance(verdict, NotOwner):
            self._log(logging.WARNING, "refused", f"a write for {app_id!a} was refused: {verdict}")
            self.poll_soon()
        elif verdict is Accept.UNSURE and self._sources:
            text = (
                f"a write for {app_id!a} was processed without knowing which cluster owns the app"
            )
            self._log(logging.WARNING, "unsure", text)
        return verdict

    # ---- placements ----

    def learn(self, notice: str) -> None:
        """Apply a gateway's notice of pinned and moved apps."""
        parsed = parse_notice(notice)
        if parsed is None:
            self._log(logging.WARNING, "notice", "ignoring a malformed notice of app placements")
        else:
            self._guard.learn(parsed, time.monotonic())

    @property
    def has_placements(self) -> bool:
        """Whether any app of this host is known to be pinned or moved."""
        return self._guard.has_placements

    # ---- cluster list ----

    def start(self) -> None:
        """Start polling the cluster list in the background."""
        if self._sources:
            self._tasks.supervise(self._poll_forever, name="cluster list")
        else:
            _log.info(
                "no gateway is configured for ownership checks, so this host accepts all writes "
                "except those for apps that are pinned to another cluster"
            )

    async def stop(self) -> None:
        """Stop polling."""
        await self._tasks.stop()

    async def _poll_forever(self) -> None:
        while True:
            try:
                await self._poll()
            except Exception:
                self._guard.start_grace_period()
                raise
            await self.wait_for_next_poll()

    async def wait_for_next_poll(self) -> None:
        """Wait until the cluster list should be fetched again."""
        await asyncio.sleep(MIN_POLL_INTERVAL)
        interval = POLL_INTERVAL * random.uniform(0.9, 1.0)
        await wait_at_most(self._wake, interval - MIN_POLL_INTERVAL)
        self._wake.clear()

    def poll_soon(self) -> None:
        """End `wait_for_next_poll` as early as the minimum interval allows."""
        self._wake.set()

    async def _poll(self) -> None:
        no_list_reason: NoListReason | None = None
        for source in self._sources:
            try:
                answer = await source.fetch()
                if isinstance(answer, FetchedList):
                    if answer.age >= LIST_GRACE_SECONDS:
                        raise ClusterListUnavailable(
                            f"its list was last confirmed {answer.age:g} s ago"
                        )
                    self.update(answer, source.name)
                    return
            except ClusterListUnavailable as error:
                text = f"no list of clusters from {source.name}: {error}"
                self._log(logging.WARNING, source.name, text)
            else:
                no_list_reason = no_list_reason or answer
        self.update(no_list_reason)

    def update(self, answer: FetchedList | NoListReason | None, source: str = "") -> None:
        """Apply the result of a poll. None means that no gateway responded."""
        match answer:
            case FetchedList(clusters, age) if age < LIST_GRACE_SECONDS:
                self._guard.update(clusters, time.monotonic(), age)
                self._log_change(clusters.directory_hash, f"from {source}")
            case NoListReason.ALONE:
                self._guard.set_standalone()
                self._log_change(answer, "there is none, this cluster is the only one")
            case NoListReason.UNKNOWN:
                self._guard.clear()
                self._log_change(answer, "the gateways have none, so no write is refused")
            case _:
                self._guard.start_grace_period()
                self._logged_state = None

    def _log_change(self, state: object, text: str) -> None:
        if state != self._logged_state:
            self._logged_state = state
            suffix = f" {state}" if isinstance(state, str) else ""
            _log.info("list of clusters%s: %s", suffix, text)


def _sources(gateways: Sequence[str], tls: ssl.SSLContext | None) -> tuple[ClustersSource, ...]:
    addresses = []
    for text in gateways:
        try:
            addresses.append(parse_address(text))
        except AddressRefused as refused:
            raise ValueError(f"gateway {quote_url(text)} {refused}") from None
    if tls is None and any(address.scheme == "https" for address in addresses):
        tls = verified_tls()
    return tuple(ClustersSource(address, tls) for address in addresses)
