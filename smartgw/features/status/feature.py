"""Connects the status feature to the gateway."""

import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from smartgw.control.context import Context
from smartgw.control.extensions import Extensions
from smartgw.control.feature import Feature
from smartgw.control.health.summary import ImpairedApps
from smartgw.control.live_status import AvoidedHost, LostApps, Status, Statuses, Transition, Wake
from smartgw.features.apps.records import App
from smartgw.features.certificates.feature import CertificatesFeature
from smartgw.features.certificates.probes.feature import ProbesFeature
from smartgw.features.domains.feature import DomainsFeature
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.status.apps.findings import APP_DOWN, APP_FAILING
from smartgw.features.status.apps.tracker import AppStatuses
from smartgw.features.status.avoided_hosts import HOST_AVOIDED, AvoidedHosts
from smartgw.features.status.hostname_problems import HOSTNAME_MISCONFIGURED
from smartgw.features.status.hostnames import HostnameStatuses
from smartgw.routing.model_catalog import Deployment
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.lookups import BY_TENANT
from smartgw.telemetry.metrics import Family
from smartgw.telemetry.problem import Finding


class StatusFeature(Feature, Statuses):
    """The status of apps and hostnames."""

    problems = (APP_DOWN, APP_FAILING, HOST_AVOIDED, HOSTNAME_MISCONFIGURED)

    def __init__(
        self,
        context: Context,
        hosts: HostsFeature,
        domains: DomainsFeature,
        certificates: CertificatesFeature,
        probes: ProbesFeature,
    ) -> None:
        super().__init__(context)
        self._certificates = certificates
        self._listeners: list[Callable[[Transition], None]] = [self._count_paused]
        self._avoided = AvoidedHosts(context, hosts.known)
        self.apps = AppStatuses(
            context,
            hosts,
            self._publish,
            reachability=lambda app_id: self.hostnames.reachability(app_id),
            on_change=lambda app_id: self.hostnames.app_changed(app_id),
        )
        self.hostnames: HostnameStatuses = HostnameStatuses(
            context, domains, certificates, probes, self.apps.serving, self._publish
        )
        self.hostnames.on_change.append(self.apps.invalidate)
        context.monitor.app_checks.append(self._impaired)

    def extend(self, extensions: Extensions) -> None:
        extensions.statuses = self
        extensions.healthy_hosts = self.apps.healthy_hosts

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        self.apps.apply(state, changed)
        self.hostnames.apply(changed)

    async def load(self) -> None:
        self.hostnames.load()

    async def start(self) -> None:
        self.apps.start(self.tasks)
        self._avoided.start(self.tasks)

    async def stop(self) -> None:
        self.hostnames.stop()

    async def check(self, now: float) -> Sequence[Finding]:
        self.hostnames.tick(time.time())
        return [*self.apps.findings, *self._avoided.findings, *self.hostnames.problems.findings()]

    def metrics(self) -> Iterable[Family]:
        yield self.apps.metric()
        yield self._avoided.metric()
        yield from self.hostnames.metrics()

    def hostname(self, hostname: str, app_id: str | None) -> Status | None:
        return self.hostnames.status(hostname, app_id)

    def reachability(self, hostname: str, app_id: str) -> Status | None:
        return self.hostnames.reachability_of(hostname, app_id)

    def app(self, app_id: str) -> Status:
        return self.apps.status(app_id)

    def deployment(self, app_id: str, deployment: Deployment) -> Status:
        return self.apps.deployment(app_id, deployment)

    def has_standby(self, app_id: str, cluster: str) -> bool:
        return self.apps.has_standby(app_id, cluster)

    def healthy_clusters(self, app_id: str) -> set[str]:
        return self.apps.healthy_clusters(app_id)

    def watch_hosts(self, listener: Callable[[str], None]) -> None:
        self.apps.on_hosts.append(listener)

    def note_wake(self, app_id: str, wake: Wake | None) -> None:
        self.apps.note_wake(app_id, wake)

    def lost_apps(self, cluster: str) -> LostApps:
        return self.apps.lost.get(cluster) or LostApps()

    def avoided_by_app(self, app_id: str) -> Sequence[AvoidedHost]:
        return self._avoided.by_app.get(app_id, ())

    def avoided_at_host(self, cluster: str, host_id: str) -> Sequence[AvoidedHost]:
        return self._avoided.by_host.get((cluster, host_id), ())

    def resume_outages(
        self, starts: Mapping[str, float], have_run: Mapping[str, str], since: float
    ) -> None:
        self.apps.resume_outages(starts, have_run, since)

    def subscribe(self, listener: Callable[[Transition], None]) -> Callable[[], None]:
        self._listeners.append(listener)
        return lambda: self._listeners.remove(listener)

    async def recheck(self, hostname: str) -> None:
        if (orders := self._certificates.service) is not None:
            await orders.runner.recheck(hostname)
        await self.hostnames.recheck(hostname)

    def _impaired(self, tenants: Collection[str] | None) -> ImpairedApps:
        impaired = self.apps.impaired(tenants)
        state = self.context.state
        own = (app.app_id for name in tenants or () for app in state.find(App, BY_TENANT, name))
        turned_off = self.apps.chosen.describe(None if tenants is None else own)
        return replace(impaired, turned_off=turned_off)

    def _count_paused(self, change: Transition) -> None:
        if change.kind == "domain":
            self.apps.chosen.record(change.kind, change.app_id or "", change.before, change.after)

    def _publish(self, transition: Transition) -> None:
        for listener in tuple(self._listeners):
            listener(transition)
