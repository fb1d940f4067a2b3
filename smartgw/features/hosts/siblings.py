"""Tells the gateways of a cluster which apps they can reach through each other's tunnels."""

import asyncio
import time
from collections.abc import Iterator, Mapping
from typing import Any
from urllib.parse import urlsplit

from smartgw.base.wording import summarize_names
from smartgw.control.context import Context
from smartgw.control.health.heartbeat import GatewayReport
from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.known_hosts import KnownHosts, with_drain_state
from smartgw.features.hosts.problems import TUNNELS_MISSING
from smartgw.features.hosts.registry.records import HostRecord, HostState
from smartgw.features.hosts.settings import TunnelsConfig
from smartgw.proxy.worker import topics
from smartgw.routing.clusters.siblings import (
    LabeledApps,
    SiblingTable,
    Summary,
    TunneledApps,
    summarize,
)
from smartgw.settings.gateway import Settings
from smartgw.settings.values import split_host_port
from smartgw.telemetry.problem import Finding, Severity
from smartgw_hosts.ownership.clusters import DirectoryCluster
from smartgw_hosts.tunnel.inventory import split_host_id


def own_url(settings: Settings, cluster: DirectoryCluster) -> str:
    """Return this gateway's URL in its cluster's directory entry, or "" if that is unclear."""
    listen, tunnels = settings.listen, settings.section(TunnelsConfig)
    bound = {split_host_port(address) for address in (listen.peers, *listen.http) if address}
    for names in ((), tunnels.server_names, (urlsplit(tunnels.url or "").hostname,)):
        own = bound | {(name, port) for name in names for _, port in bound}
        urls = [gateway.url for gateway in cluster.gateways if (gateway.host, gateway.port) in own]
        if len(urls) == 1:
            return urls[0]
    return ""


class SiblingRoutes:
    """Reports this gateway's tunneled apps, and publishes those of its siblings as `table`."""

    def __init__(self, context: Context, known: KnownHosts, tunneled: TunneledHosts) -> None:
        self.table = SiblingTable({})
        self._context = context
        self._known = known
        self._tunneled = tunneled
        self._changed = known.follow()
        self._connected: set[str] = set()
        self._served: dict[str, LabeledApps] = {}
        self._is_stale = False
        self._generation = 0
        self._peer_url = ""
        self._url = ""
        self._apps: tuple[TunneledApps, ...] = ()
        self._omitted: frozenset[str] = frozenset()
        context.heartbeat.reporters.append(self._report)
        context.heartbeat.on_report.append(self._on_report)

    async def tick(self) -> None:
        """Report any change to this gateway's tunneled apps, and forget silent siblings."""
        cluster = self._context.view.own_cluster
        url = ""
        if cluster is not None:
            access = self._context.extensions.host_access
            url = (access and access.peer_url()) or own_url(self._context.settings, cluster)
        # Name servers probe this URL, so a gateway without siblings reports it too.
        self._peer_url = url
        if cluster is not None and len(cluster.gateways) == 1:
            url = ""
        self._update_served()
        generation = self._context.state.generation
        # The tenants of apps decide only which ones are omitted.
        if self._is_stale or url != self._url or (self._omitted and generation != self._generation):
            self._is_stale = False
            self._generation = generation
            await self._summarize(url)
        self._publish()

    def findings(self) -> Iterator[Finding]:
        if self._omitted:
            why = (
                f"The list of apps that {self._context.settings.gateway} offers its siblings is "
                f"full, and omits {summarize_names(sorted(self._omitted))}."
            )
            yield Finding(TUNNELS_MISSING, {"why": why}, severity=Severity.INFO)

    def _update_served(self) -> None:
        """Update what each changed host serves, and note whether the summary is then stale."""
        # Opening or closing a host's last tunnel does not change its record at once.
        connected = self._tunneled.connected_ids()
        joined_or_left = connected ^ self._connected
        self._changed.update(self._tunneled.with_containers(joined_or_left))
        self._connected = connected
        for host_id, record in self._known.take_changed(self._changed):
            before = self._served.get(host_id)
            after = None if record is None else self._served_by(record)
            if after is None:
                self._served.pop(host_id, None)
            else:
                self._served[host_id] = after
            self._is_stale |= before != after

    def _served_by(self, record: HostRecord) -> LabeledApps | None:
        host = with_drain_state(self._known.with_served_apps(record), self._known.drained)
        is_connected = split_host_id(host.host_id)[0] in self._connected
        if host.state is HostState.HEALTHY and is_connected:
            return (host.version, host.region, host.deployment), host.apps
        return None

    async def _summarize(self, url: str) -> None:
        summary = Summary((), frozenset())
        if url and (hosts := list(self._served.values())):
            summary = await asyncio.to_thread(summarize, hosts, self._context.apps.tenant_of)
        self._omitted = summary.omitted
        if (url, summary.groups) != (self._url, self._apps):
            self._url = url
            self._apps = summary.groups
            self._context.heartbeat.report_soon()

    def _report(self) -> Mapping[str, Any]:
        return {"peer_url": self._peer_url, "tunneled_apps": self._apps}

    def _on_report(self, report: GatewayReport) -> None:
        if report.cluster == self._context.settings.cluster:
            self._publish()

    def _publish(self) -> None:
        context, cluster = self._context, self._context.view.own_cluster
        listed = set() if cluster is None else {gateway.url for gateway in cluster.gateways}
        listed.discard(self._url)
        # Without NATS, silence says nothing about a sibling, so its last report still applies.
        listening = context.heartbeat.listening(time.monotonic()) is not None
        live = listening and context.health.mode != "last_good"
        apps = {
            sibling.report.peer_url: sibling.report.tunneled_apps
            for sibling in context.heartbeat.presence()
            if sibling.report.cluster == context.settings.cluster
            and sibling.report.peer_url in listed
            and sibling.report.tunneled_apps
            and not (sibling.report.leaving or (live and sibling.silent))
        }
        if apps != self.table.apps:
            self.table = SiblingTable(apps)
            context.data_plane.publish(topics.SIBLINGS, SiblingTable(apps))
