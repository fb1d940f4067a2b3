"""The interface of the gateway for the API.

`smartgw.app.Gateway` implements it.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from smartgw.base.readiness import Readiness
from smartgw.base.reserved_names import Reserved
from smartgw.base.settings.limits import RatesConfig
from smartgw.base.settings.load import Settings
from smartgw.base.telemetry.metrics import Family
from smartgw.base.telemetry.problem import ProblemType
from smartgw.features.clusters.directory import DirectoryFollower
from smartgw.features.dns.service import Nameserver
from smartgw.features.probes.service import Probes
from smartgw.features.rollouts.service import Rollouts
from smartgw.proxy.explain import Question
from smartgw.proxy.limits.meter import Meter
from smartgw.proxy.worker.drain import DrainController
from smartgw.state.interface import DurableState
from smartgw_hosts.registry.records import HostRecord

if TYPE_CHECKING:
    from smartgw.control.health.monitor import ProblemWatch
    from smartgw.features.certificates.wiring import OrderedCertificates
    from smartgw.features.domains.service import DomainWatcher
    from smartgw.features.tunnels.service import HostTunnels


class GatewayView(Protocol):
    """The parts of the gateway that the API uses."""

    def status(self) -> Mapping[str, Any]:
        """Return the status as JSON values, by section.

        `gateway`: id, cluster, version, pid, started_at (Unix seconds), compiled,
        base_domains, http (addresses), internal; `bus`: connected, servers
        (number), reconnects, drops; `traffic`: requests, in_flight, connections,
        upstream_connections, by_status {"2xx": n}, own_errors {reason: n}; `discovery`: messages,
        refused {reason: n}; `access_log`: written, dropped; `peers`: mode, epoch, affinity,
        failover, source, age_seconds, clusters, refused {reason: n}, faults {source: text};
        `nats`: degraded, servers [name, address, state, detail], buckets [name, configured, error,
        replicas [server, state, lag]].
        """

    @property
    def problem_types(self) -> Sequence[ProblemType]: ...

    async def refresh(self) -> None:
        """Update the figures of all processes for `status` and `metrics`."""

    def readiness(self) -> Readiness: ...

    @property
    def rollouts(self) -> Rollouts | None:
        """None without a shared state."""

    @property
    def probes(self) -> Probes | None:
        """None before the start."""

    @property
    def watch(self) -> "ProblemWatch":
        """Knows the problems and the last events."""

    def hosts(self) -> Sequence[HostRecord]: ...

    @property
    def tunnels(self) -> "HostTunnels":
        """The hosts that have dialled this gateway."""

    def host(self, host_id: str) -> HostRecord | None:
        """Return a host, or None if it is unknown."""

    @property
    def leaving(self) -> DrainController: ...

    @property
    def durable(self) -> DurableState | None:
        """The shared state, None without a store."""

    @property
    def settings(self) -> Settings:
        """The settings in force."""

    @property
    def domains(self) -> "DomainWatcher | None":
        """Checks the proofs of custom domains; None without a store."""

    @property
    def certificates(self) -> "OrderedCertificates | None":
        """Orders certificates; None without a certificate authority."""

    @property
    def reserved(self) -> Reserved:
        """The names that no app can have."""

    @property
    def rates(self) -> RatesConfig:
        """The settings of the rate limits."""

    @property
    def meter(self) -> Meter:
        """Charges budgets together with the data path."""

    @property
    def dns(self) -> Nameserver:
        """The DNS server and its zones. Available after the gateway has started."""

    @property
    def directory(self) -> DirectoryFollower | None:
        """The directory of clusters, None before the gateway has started."""

    async def drain_host(self, host_id: str, *, undo: bool) -> bool:
        """Drain a host on this gateway only, or undo that. Return False if it is unknown."""

    async def routing_updated(self) -> None:
        """Wait until every process of this gateway routes by the changes it has received so far."""

    async def explain(self, question: Question) -> dict[str, Any] | None:
        """Explain how a request would be routed.

        Return None if no process that carries traffic responds.
        """

    def metrics(self) -> Iterable[Family]:
        """Return the metrics of the gateway. The API adds those of readiness and hosts."""
