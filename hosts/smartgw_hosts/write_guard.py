"""Polls the cluster directory and checks the writes that a host receives (contract 4.8)."""

import asyncio
import logging
import random
import ssl
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from smartgw_hosts.guard import (
    DEPLOYMENT_HEADER,
    LIST_GRACE_SECONDS,
    Accept,
    Guard,
    NotOwner,
    app_for_request,
    is_write,
)
from smartgw_hosts.ownership.source import (
    ClusterListUnavailable,
    ClustersSource,
    FetchedList,
    NoListReason,
)
from smartgw_hosts.protocol.addresses import AddressRefused, parse_address
from smartgw_hosts.protocol.placement import (
    PLACEMENT_HEADER,
    Placement,
    parse_notice,
    parse_placement,
)
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import cancel_and_wait, wait_at_most

POLL_INTERVAL: Final = 5.0
"""Maximum seconds between polls. Jitter shortens each interval by up to 10%."""
MIN_POLL_INTERVAL: Final = 1.0
"""Minimum seconds between polls. A rejected write triggers an early poll, because its sender may
have a newer list.
"""

_log = logging.getLogger(__name__)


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
        self._flag_unknown = flag_unknown
        self._apps = apps
        self._sources = _sources(gateways, tls)
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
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
        """Apply a gateway's notice of pinned and moved apps (contract 4.9)."""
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
            self._task = asyncio.create_task(self._poll_forever(), name="smartgw-host-clusters")
        else:
            _log.info(
                "no gateway is configured for ownership checks, so this host accepts all writes "
                "except those for apps that are pinned to another cluster"
            )

    async def stop(self) -> None:
        """Stop polling. The current list stays active."""
        task, self._task = self._task, None
        await cancel_and_wait(task)

    async def _poll_forever(self) -> None:
        while True:
            try:
                await self._poll()
            except Exception as error:
                # Retry on the next poll. The grace period keeps running.
                self._guard.start_grace_period()
                text = "failed to update the cluster list; retrying"
                self._log(logging.ERROR, "fault", text, error=error)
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
                self._log_change(clusters.epoch, f"from {source}")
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
            raise ValueError(f"gateway {text[:80]!a} {refused}") from None
    if tls is None and any(address.scheme == "https" for address in addresses):
        tls = ssl.create_default_context()
    return tuple(ClustersSource(address, tls) for address in addresses)
