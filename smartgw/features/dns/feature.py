"""Connects the DNS feature to the gateway."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.feature import Feature, PathParameter, Tag
from smartgw.features.dns.api.resolve import Resolve
from smartgw.features.dns.api.zones import ZonesApi
from smartgw.features.dns.failover import DnsFailover
from smartgw.features.dns.problems import HOSTNAME_SHADOWED
from smartgw.features.dns.records import changed_zones
from smartgw.features.dns.service import Nameserver
from smartgw.features.dns.settings import DnsConfig
from smartgw.features.dns.shadows import ShadowMonitor
from smartgw.settings.gateway import Settings
from smartgw.settings.keys import load_cluster_identity
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.telemetry.metrics import Family
from smartgw.telemetry.problem import Finding


class DnsFeature(Feature):
    """Authoritative DNS: zones, failover and DNS over HTTPS."""

    api_tags = (
        Tag("dns", "DNS queries over HTTP."),
        Tag("zones", "Hosted DNS zones and their records."),
    )
    path_parameters = (
        PathParameter(
            "zone",
            "The zone name. The trailing dot is optional.",
            example="example.com",
            max_length=1100,
        ),
        PathParameter(
            "name",
            "The fully qualified record name. The trailing dot is optional.",
            example="www.example.com",
            max_length=1100,
        ),
        PathParameter(
            "type",
            "The record type, such as `A`, `TXT` or `TYPE65280`.",
            example="A",
            max_length=20,
        ),
    )

    problems = (HOSTNAME_SHADOWED,)

    def __init__(self, context: Context, free_memory: Callable[[], int]) -> None:
        """`free_memory` returns the bytes by which the configuration can still grow."""
        super().__init__(context)
        self.nameserver = Nameserver(
            context.settings,
            context.listeners.dns,
            context.store,
            load_cluster_identity(context.settings),
        )
        self._failover = DnsFailover(context, self.nameserver)
        self.zones_api = ZonesApi(
            lambda: self.nameserver,
            context.audit,
            lambda: context.settings.base_domains,
            self._failover,
            free_memory,
        )
        self._shadows = ShadowMonitor()
        context.heartbeat.reporters.append(self._report)

    def must_keep_accepting(self) -> bool:
        """Return whether resolvers may still send new clients to this draining gateway."""
        return self._failover.may_be_cached()

    def _report(self) -> Mapping[str, Any]:
        return {"dns": self._failover.report()}

    @classmethod
    def addresses(cls, settings: Settings) -> Sequence[str]:
        return settings.section(DnsConfig).listen

    def routes(self) -> Iterable[BoundOperation]:
        resolve = Resolve(lambda: self.nameserver, self.context.api.metering)
        return (*resolve.routes(), *self.zones_api.routes())

    async def load(self) -> None:
        self.nameserver.zones.start()
        self._failover.start()

    def configure(self) -> None:
        self.nameserver.configure(self.context.settings)

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        self.nameserver.zones.apply(state, changed_zones(changed))

    async def wait_applied(self) -> None:
        await self.nameserver.zones.wait_applied()

    def is_ready_for_handover(self) -> bool:
        return self.nameserver.answering

    async def release_sockets(self) -> None:
        await self._failover.stop()
        await self.nameserver.release()

    async def stop(self) -> None:
        await self._failover.stop()
        await self.nameserver.stop()

    def findings(self) -> Iterable[Finding]:
        return self.nameserver.errors()

    async def check(self, now: float) -> Sequence[Finding]:
        context = self.context
        self._failover.check(now)
        await self._shadows.scan(self.nameserver.zones.catalog, context.settings.base_domains)
        return list(self._shadows.faults(context.apps.holder))

    async def status(self) -> Mapping[str, Any]:
        return {"dns": self.nameserver.status()}

    def metrics(self) -> Iterable[Family]:
        return self.nameserver.families()
