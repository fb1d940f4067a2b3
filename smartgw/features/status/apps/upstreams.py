"""Shares the condition of each gateway's hosts and upstream URLs with all other gateways.

A report carries the whole list if it is short, as in most installations. A longer one is fetched in
pages when its digest changes, unless this gateway's own list has the same digest.
"""

import asyncio
import contextlib
import json
import time
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from pydantic import Field, ValidationError

from smartgw.control.api.models import Model
from smartgw.control.api.operations import Reply
from smartgw.control.api.relay import ReadCall, gateway_query
from smartgw.control.api.responses import ApiError
from smartgw.control.context import Context
from smartgw.control.health.heartbeat import GatewayReport, UpstreamGroup, UpstreamsPage
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.registry.records import HostRecord, HostState
from smartgw.features.status.apps.decide import HEALTHY
from smartgw.features.status.apps.groups import GroupList
from smartgw.features.status.apps.routes import url_key
from smartgw.proxy.worker import topics
from smartgw_hosts.protocol.messages import APP_UNHEALTHY, APP_UNREACHABLE, APP_UNRESPONSIVE
from smartgw_hosts.tunnel.inventory import split_host_id

_URLS: Final = ""
"""The source of the failing URLs in a `GroupList`, whose other sources are host IDs."""
_REPORTED_BYTES: Final = 8_000
_PAGE_BYTES: Final = 50_000
_FETCH_SECONDS: Final = 5.0
_CONDITIONS: Final = {
    APP_UNREACHABLE: "app_unreachable",
    APP_UNHEALTHY: "app_unhealthy",
    APP_UNRESPONSIVE: "app_unhealthy",
    "left": "no_hosts",
}


class _PageQuery(Model):
    offset: int = Field(ge=0)


_READ_PAGE: Final = gateway_query("upstreams_page", query=_PageQuery)


class _Source(NamedTuple):
    """A cluster. A remote gateway is believed only about the apps of its `tenants`."""

    cluster: str
    tenants: tuple[str, ...] = ()


class Upstreams:
    """The hosts and failing URLs of all clusters. `on_change` gets each changed app or URL key.

    Attributes:
        reported: The clusters whose hosts are known.
    """

    def __init__(
        self, context: Context, hosts: HostsFeature, on_change: Callable[[str], None]
    ) -> None:
        self.reported = {context.settings.cluster}
        self._context = context
        self._on_change = on_change
        self._hosts = hosts
        self._changed = hosts.known.follow()
        self._disconnected: set[str] = set()
        self._list = GroupList()
        self._own: tuple[UpstreamGroup, ...] = ()
        self._first_page = UpstreamsPage()
        self._complete: dict[str, UpstreamsPage] = {}
        self._indexed_digests: set[tuple[_Source, str]] = set()
        self._indexed: set[tuple[_Source, UpstreamGroup]] = set()
        self._by_name: dict[str, tuple[tuple[_Source, UpstreamGroup], ...]] = {}
        context.heartbeat.reporters.append(lambda: {"upstreams": self._first_page})

    def serve(self) -> None:
        """Answer the other gateways' queries."""

        async def read(call: ReadCall) -> Reply:
            page = _page(self._own, self._first_page.digest, call.query.offset, _PAGE_BYTES)
            return Reply(page.model_dump())

        self._context.api.relay.register(_READ_PAGE, read)

    def groups(self, name: str, tenant: str) -> Iterator[tuple[str, UpstreamGroup]]:
        """Yield the clusters and groups that list a tenant's app ID or URL key."""
        for source, group in self._by_name.get(name, ()):
            if not source.tenants or tenant in source.tenants:
                yield source.cluster, group

    async def refresh(self, *, has_urls: bool) -> None:
        """Catch up with this gateway's upstreams and with the other gateways' reports."""
        await self._read_own(has_urls=has_urls)
        own_cluster = self._context.settings.cluster
        running = [item for item in self._context.heartbeat.presence() if not item.report.leaving]
        heard = {own_cluster, *(item.report.cluster for item in running if not item.silent)}
        # A peer cluster keeps serving without NATS, so its last reports still apply.
        cut_off = self._context.view.peers.keys() - heard
        reports = [
            item.report for item in running if not item.silent or item.report.cluster in cut_off
        ]
        fetched = await asyncio.gather(*map(self._fetch, reports))
        self._complete = {}
        reported = {own_cluster}
        lists = {(_Source(own_cluster), self._first_page.digest): self._own}
        for report, complete in zip(reports, fetched, strict=True):
            if complete is not None:
                self._complete[report.name] = complete
                reported.add(report.cluster)
            page = complete or report.upstreams
            digest = page.digest if complete else f"part of {page.digest}"
            lists[_Source(report.cluster, report.tenants), digest] = page.groups
        if lists.keys() != self._indexed_digests:
            entries = ((source, group) for (source, _), groups in lists.items() for group in groups)
            self._index(set(entries))
            self._indexed_digests = set(lists)
        self.reported = reported

    async def _read_own(self, *, has_urls: bool) -> None:
        context = self._context
        answers = await context.data_plane.call_all(topics.FAILING_URLS, None) if has_urls else ()
        urls = {url_key(tenant, url) for answer in answers for tenant, url in answer or ()}
        disconnected = await self._disconnected_hosts()
        self._changed.update(self._hosts.dialed.with_containers(disconnected ^ self._disconnected))
        self._disconnected = disconnected
        known = self._hosts.known
        for host_id, host in known.take_changed(self._changed):
            group = None if host is None else _group(known.as_served(host), disconnected)
            self._list.replace(host_id, group)
        failing = UpstreamGroup("upstream_unreachable", names=tuple(sorted(urls)))
        self._list.replace(_URLS, failing)
        if self._list.digest != self._first_page.digest:
            self._own = tuple(self._list.groups)
            can_be_fetched = context.heartbeat.nats is not None
            self._first_page = reported_page(
                self._own, self._list.digest, can_be_fetched=can_be_fetched
            )
            context.heartbeat.report_soon()

    async def _disconnected_hosts(self) -> set[str]:
        """Return the hosts to which no worker can send a request, whatever their state."""
        if not self._hosts.dialed:
            return set()
        answers = await self._context.data_plane.call_all(topics.LOST_HOSTS, None)
        lost = {replica: set(host_ids) for replica, host_ids in filter(None, answers)}
        return self._hosts.dialed.disconnected(lost, self._disconnected, time.monotonic())

    async def _fetch(self, report: GatewayReport) -> UpstreamsPage | None:
        """Return a gateway's latest complete list as one page, or None if there is none."""
        first = report.upstreams
        if len(first.groups) >= first.total:
            return first
        if not report.answers_queries:
            return None
        previous = self._complete.get(report.name)
        if previous is not None and previous.digest == first.digest:
            return previous
        if first.digest == self._first_page.digest:
            return first.model_copy(update={"groups": self._own})
        groups = list(first.groups)
        relay = self._context.api.relay
        with contextlib.suppress(ApiError, TimeoutError, ValidationError):
            async with asyncio.timeout(_FETCH_SECONDS):
                while len(groups) < first.total:
                    query = {"offset": len(groups)}
                    reply = await relay.forward(report.name, _READ_PAGE, {}, query)
                    page = UpstreamsPage.model_validate(reply.body)
                    if page.digest == first.digest:
                        groups += page.groups
                    else:
                        first = page
                        groups = []
            return first.model_copy(update={"groups": tuple(groups)})
        return previous

    def _index(self, entries: set[tuple[_Source, UpstreamGroup]]) -> None:
        for entry in entries ^ self._indexed:
            added = (entry,) if entry in entries else ()
            for name in entry[1].names:
                others = tuple(item for item in self._by_name.pop(name, ()) if item != entry)
                if others or added:
                    self._by_name[name] = others + added
                self._on_change(name)
        self._indexed = entries


def _condition(host: HostRecord, disconnected: set[str]) -> str | None:
    """Return a host's condition, or None if it has not proved that it belongs to its apps."""
    if host.state is HostState.HEALTHY:
        return "no_hosts" if split_host_id(host.host_id)[0] in disconnected else HEALTHY
    if host.state is HostState.DRAINED:
        return "hosts_drained"
    return _CONDITIONS.get(host.reason, None if host.verified_at is None else "hosts_unreachable")


def _group(host: HostRecord, disconnected: set[str]) -> UpstreamGroup | None:
    if (condition := _condition(host, disconnected)) is None:
        return None
    return UpstreamGroup(condition, host.version, host.region, host.deployment, host.apps)


def reported_page(
    groups: tuple[UpstreamGroup, ...], digest: str, *, can_be_fetched: bool
) -> UpstreamsPage:
    """Return what each report carries. Repeating a part of a list that peers fetch is a waste."""
    page = _page(groups, digest, 0, _REPORTED_BYTES)
    if can_be_fetched and len(page.groups) < page.total:
        return UpstreamsPage(digest=digest, total=page.total)
    return page


def _page(
    groups: tuple[UpstreamGroup, ...], digest: str, offset: int, max_bytes: int
) -> UpstreamsPage:
    end = offset
    size = 0
    while end < len(groups) and (size := size + len(json.dumps(groups[end]))) <= max_bytes:
        end += 1
    return UpstreamsPage(digest=digest, total=len(groups), groups=groups[offset:end])
