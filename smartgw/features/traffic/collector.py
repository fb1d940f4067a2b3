"""Gathers what all gateways know, only while somebody asks for it."""

import asyncio
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from operator import attrgetter, itemgetter
from typing import Any, Final, NamedTuple

from smartgw.control.context import Context
from smartgw.features.apps.records import APPS, App, app_of_key
from smartgw.features.hosts.api.hosts import HostRow
from smartgw.features.traffic import messages
from smartgw.features.traffic.inventory import AppEntry, HostIndex
from smartgw.features.traffic.lost_hosts import LostHosts
from smartgw.features.traffic.peers import Peers, SharedResults
from smartgw.state.config_state import ConfigState
from smartgw.state.kinds import kind_of
from smartgw.state.lookups import BY_TENANT

_HOSTS_PER_PAGE: Final = 100
_VERSION: Final = messages.HostsQuery(offset=0, limit=0)
_HOST_LIST_ATTEMPTS: Final = 3
_RECONNECT_SECONDS: Final = 30.0
_IDLE_SECONDS: Final = 120.0
"""The indexes are freed when nobody has asked for this long."""


@dataclass(frozen=True, slots=True)
class TrafficCatalog:
    """The registered apps and those that only hosts announce, as of `state` and `hosts`."""

    state: ConfigState
    hosts: HostIndex
    ordered: Sequence[AppEntry]


class _HostList(NamedTuple):
    version: str
    hosts: Sequence[HostRow]


class Collector:
    """Builds the indexes of hosts and apps, and reuses the parts that have not changed."""

    def __init__(self, context: Context, peers: Peers, results: SharedResults) -> None:
        self._context = context
        self._peers = peers
        self._results = results
        self._host_lists: dict[str, _HostList] = {}
        self._indexed: list[Sequence[HostRow]] = []
        self._hosts = HostIndex()
        self._catalog: TrafficCatalog | None = None
        self._lost_hosts = LostHosts()
        self._index_lock = asyncio.Lock()
        self._idle_timer: asyncio.TimerHandle | None = None

    async def responding(self) -> Mapping[str, messages.HostPage]:
        """Return the gateways that respond, each with the version of its hosts.

        Other queries go only to these, so that an unresponsive gateway delays a call only once.
        """
        return await self._results.get(
            "responding", lambda: self._peers.query_all(messages.HOSTS, _VERSION), always=True
        )

    async def hosts(self, gateway: str = "") -> tuple[HostIndex, Collection[str]]:
        """Return the hosts of one gateway or of all, and the gateways that listed them."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._idle_timer = asyncio.get_running_loop().call_later(_IDLE_SECONDS, self._forget)
        if gateway:
            page = await self._peers.query_one(gateway, messages.HOSTS, _VERSION)
            if page is None or not (found := await self._host_list(gateway, page.hosts_version)):
                return HostIndex(), ()
            self._host_lists[gateway] = found
            return _build_host_index([found.hosts]), (gateway,)
        lists = await self._results.get("hosts", self._all_host_lists, always=True)
        async with self._index_lock:
            # Read a short local list again, so that callers see the effect of their own writes.
            name = self._context.heartbeat.name
            if (own := lists.get(name)) and len(own.hosts) <= _HOSTS_PER_PAGE:
                lists = {**lists, name: await self._host_list(name, own.version) or own}
            listed = {name: item.hosts for name, item in lists.items()}
            lost = self._lost_hosts.update(listed, self._clusters(), self._context.state)
            rows = [*listed.values(), *lost]
            if rows != self._indexed:
                self._hosts = _build_host_index(rows)
            self._indexed = rows
            return self._hosts, lists.keys()

    def catalog(self, hosts: HostIndex, tenants: Collection[str] | None) -> TrafficCatalog:
        """Return the apps of some tenants, or all apps for None.

        The catalog is for the current shared state, so that callers see their own writes.
        """
        if tenants is not None:
            state = self._context.state
            apps = (app for tenant in tenants for app in state.find(App, BY_TENANT, tenant))
            ordered = sorted(map(_entry_of, apps), key=attrgetter("app_id"))
            return TrafficCatalog(state, hosts, ordered)
        state, catalog = self._context.state, self._catalog
        if catalog is None or catalog.state is not state or catalog.hosts is not hosts:
            catalog = self._catalog = _build_catalog(state, hosts, catalog)
        return catalog

    def coverage(
        self, answered: Collection[str], tenants: Collection[str] | None, *, past: bool = False
    ) -> dict[str, Any]:
        """Return which gateways a response lacks. Tenants learn only whether it lacks any.

        Args:
            past: The response is about the past, so gateways that were stopped are missing too.
        """
        context = self._context
        reports = [item.report for item in context.heartbeat.presence()]
        missing = [
            report.name
            for report in reports
            if report.name not in answered
            and (past or not report.leaving)
            and report.receives_tenants(tenants or ())
        ]
        known_clusters = {context.settings.cluster, *(report.cluster for report in reports)}
        listed = () if context.view.clusters is None else context.view.clusters.clusters
        missing += [f"{cluster.id}/*" for cluster in listed if cluster.id not in known_clusters]
        return {"complete": not missing, "missing": sorted(missing) if tenants is None else []}

    def has_just_started(self) -> bool:
        """Return whether hosts may still be reconnecting to a gateway."""
        reports = (item.report for item in self._context.heartbeat.presence() if not item.silent)
        is_new = time.time() - self._context.started_at < _RECONNECT_SECONDS
        return is_new or any(report.mode == "starting" for report in reports)

    def _clusters(self) -> set[str]:
        """Return the clusters that should respond. Remote gateways answer no queries."""
        reports = [item.report for item in self._context.heartbeat.presence()]
        directory = self._context.view.clusters
        listed = {cluster.id for cluster in (() if directory is None else directory.clusters)}
        remote = {report.cluster for report in reports if report.tenants}
        running = {report.cluster for report in reports if not (report.tenants or report.leaving)}
        return (listed - remote) | running

    def _forget(self) -> None:
        self._lost_hosts = LostHosts()
        self._host_lists = {}
        self._indexed = []
        self._hosts = HostIndex()
        self._catalog = None

    async def _all_host_lists(self) -> Mapping[str, _HostList]:
        pages = await self.responding()
        # Among gateways that report the same state, the first one describes the host.
        names = sorted(pages, key=lambda name: (name != self._context.heartbeat.name, name))
        fetched = await asyncio.gather(
            *(self._host_list(name, pages[name].hosts_version) for name in names)
        )
        self._host_lists = {name: item for name, item in zip(names, fetched, strict=True) if item}
        return dict(self._host_lists)

    async def _host_list(self, name: str, version: str) -> _HostList | None:
        """Return a gateway's hosts. A long list is fetched only if it has changed."""
        known = self._host_lists.get(name)
        if known is not None and known.version == version and len(known.hosts) > _HOSTS_PER_PAGE:
            return known
        hosts: list[HostRow] = []
        restarts = 0
        while restarts < _HOST_LIST_ATTEMPTS:
            query = messages.HostsQuery(offset=len(hosts), limit=_HOSTS_PER_PAGE)
            page = await self._peers.query_one(name, messages.HOSTS, query)
            if page is None:
                return None
            if hosts and page.hosts_version != version:
                # Another reader has made the gateway list its hosts again.
                hosts = []
                restarts += 1
                continue
            version = page.hosts_version
            hosts += page.hosts
            if len(hosts) >= page.total or not page.hosts:
                return _HostList(version, hosts)
        return known


def _build_host_index(lists: Iterable[Sequence[HostRow]]) -> HostIndex:
    index = HostIndex()
    index.fill(chain.from_iterable(lists))
    index.order = sorted(index.hosts, key=itemgetter(1, 0))
    return index


def _build_catalog(
    state: ConfigState, hosts: HostIndex, previous: TrafficCatalog | None
) -> TrafficCatalog:
    """Return the catalog, and read only the apps that have changed since the `previous` one."""
    before = ConfigState() if previous is None else previous.state
    keys = state.records.changed_keys(before.records)
    changed = [key for key in keys if kind_of(key) == APPS]
    if previous is not None and previous.hosts is hosts and not changed:
        return TrafficCatalog(state=state, hosts=hosts, ordered=previous.ordered)
    entries = () if previous is None else previous.ordered
    by_id = {entry.app_id: entry for entry in entries if entry.tenant is not None}
    for key in changed:
        if (app := state.get(key, App)) is not None:
            by_id[app.app_id] = _entry_of(app)
        else:
            by_id.pop(app_of_key(key) or "", None)
    for app_id in hosts.by_app:
        if app_id not in by_id:
            by_id[app_id] = AppEntry(app_id, tenant=None, text=app_id)
    ordered = sorted(by_id.values(), key=attrgetter("app_id"))
    return TrafficCatalog(state=state, hosts=hosts, ordered=ordered)


def _entry_of(app: App) -> AppEntry:
    names = (app.app_id, app.tenant or "", *app.claims, *map("=".join, app.labels))
    return AppEntry(app.app_id, app.effective_tenant, "\n".join(names))
