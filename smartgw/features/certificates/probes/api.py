"""API endpoints for external reachability probes."""

from collections.abc import Callable
from dataclasses import asdict

from pydantic import Field

from smartgw.base.hostnames import canonical_hostname
from smartgw.control.api.models import Model
from smartgw.control.api.operations import ApiRequest, Endpoints, Reply, endpoint
from smartgw.control.api.responses import parameter, unavailable
from smartgw.features.certificates.data.probe_nonce import PATH
from smartgw.features.certificates.probes.monitor import ProbeMonitor
from smartgw.features.certificates.probes.service import Probes


class ProbeTicketView(Model):
    """The nonce that a probe requests and the results that it should expect."""

    hostname: str = Field(examples=["shop.example.com"])
    nonce: str = Field(
        examples=["006b2d3f10c4"], description=f"The nonce to request at `{PATH}<nonce>`."
    )
    generation: int = Field(examples=[42])
    certificate: str | None = Field(
        examples=[None], description="The SHA-256 fingerprint of the expected certificate, in hex."
    )
    https: bool
    port: int = Field(examples=[443])


class ProbesApi(Endpoints, tag="changes"):
    """Endpoints for hostname probes."""

    def __init__(
        self, service: Callable[[], Probes | None], monitor: Callable[[], ProbeMonitor | None]
    ) -> None:
        self._monitor = monitor
        self._service = service

    @endpoint("GET", "/api/v3/probes/{hostname}/ticket", ProbeTicketView, documented=False)
    async def probe_ticket(self, call: ApiRequest) -> Reply:
        """Get a ticket for an external probe.

        For at least one minute, every gateway answers the ticket's nonce with its name and
        generation. The gateway also repeats its own probe, which updates the hostname's status.
        """
        hostname = parameter(canonical_hostname, call.path["hostname"], "hostname")
        if (monitor := self._monitor()) is not None:
            monitor.probe_soon(hostname)
        return Reply(asdict(await self._probes().ticket(hostname)))

    def _probes(self) -> Probes:
        if (probes := self._service()) is None:
            raise unavailable("the gateway is starting; try again")
        return probes
