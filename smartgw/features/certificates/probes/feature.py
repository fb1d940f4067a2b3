"""Connects the probes feature to the gateway."""

from collections.abc import Iterable

from smartgw.control.api.operations import BoundOperation
from smartgw.control.extensions import Extensions
from smartgw.control.feature import Feature
from smartgw.features.certificates.probes.api import ProbesApi
from smartgw.features.certificates.probes.monitor import ProbeMonitor
from smartgw.features.certificates.probes.service import Probes


class ProbesFeature(Feature):
    """Reachability probes for the hostnames of apps."""

    data = "smartgw.features.certificates.data.probes"

    stops_first = True
    service: Probes | None = None
    monitor: ProbeMonitor | None = None
    """Both are None before `load`."""

    def extend(self, extensions: Extensions) -> None:
        extensions.reaches_gateways = self._reaches_gateways

    def routes(self) -> Iterable[BoundOperation]:
        return ProbesApi(lambda: self.service, lambda: self.monitor).routes()

    async def load(self) -> None:
        self.service = Probes(self.context, self.context.data_plane)
        self.monitor = ProbeMonitor(self.context, self.service)

    async def start(self) -> None:
        # Probes can arrive as soon as the gateway listens, which is before its first heartbeat.
        if self.service is not None:
            self.service.publish()

    async def stop(self) -> None:
        if self.monitor is not None:
            await self.monitor.stop()

    async def _reaches_gateways(self, domain: str) -> bool:
        return self.service is not None and await self.service.reaches_gateways(domain)
