"""Collects the status, faults and metrics of the whole gateway."""

import asyncio
import os
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from importlib.metadata import version
from typing import Any

from smartgw.base.build import native
from smartgw.base.settings.load import Settings
from smartgw.base.telemetry.metrics import Family
from smartgw.base.telemetry.problem import PartFault
from smartgw.base.telemetry.traffic_counts import TrafficCounts
from smartgw.control.context import Context
from smartgw.control.health.capacity import exhaustion_faults
from smartgw.control.health.status import Facts, families, sections
from smartgw.control.sync.applier import Acceptance
from smartgw.control.workers.embedded_valkey import CounterStore
from smartgw.control.workers.reload import Reloads
from smartgw.features.certificates.feature import CertificatesFeature
from smartgw.features.changes.feature import ChangesFeature
from smartgw.features.clusters.feature import ClustersFeature
from smartgw.features.dns.feature import DnsFeature
from smartgw.features.dns.service import Nameserver
from smartgw.features.domains.feature import DomainsFeature
from smartgw.features.hosts.cache import lag_families, lagging
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.problems import FIRST_USE
from smartgw.features.rollouts.feature import RolloutsFeature
from smartgw.features.tunnels.feature import TunnelsFeature
from smartgw.features.tunnels.service import HostTunnels
from smartgw.proxy.worker import topics
from smartgw.routing.clusters.view import ClusterView
from smartgw.routing.tunnels import TunnelPlace
from smartgw.state.bus import outage
from smartgw.state.desired import Desired
from smartgw.state.problems import BUCKET_LOST
from smartgw.state.store import Store
from smartgw_hosts.registry.records import HostRecord

_RETURN_SECONDS = 15.0


class GatewayHealth:
    """Implements `monitor.Watched`, and provides the status and the metrics for the API."""

    def __init__(self, context: Context, counting: CounterStore, reloads: Reloads) -> None:
        self._context = context
        self._counting = counting
        self._reloads = reloads

    def status(self) -> Mapping[str, Any]:
        """Return the status as JSON values, by section."""
        context = self._context
        settings = context.settings
        hosts = context.feature(HostsFeature)
        domains = context.feature(DomainsFeature).running_watcher
        orders = context.feature(CertificatesFeature).service
        return {
            "gateway": {
                "id": settings.gateway,
                "cluster": settings.cluster,
                "version": version("smart-gateway"),
                "compiled": native.active(),
                "pid": os.getpid(),
                "started_at": context.started_at,
                "base_domains": list(settings.base_domains),
                "http": list(settings.listen.http),
                "https": list(settings.listen.https),
                "internal": settings.listen.internal,
                "phase": context.leaving.phase.value,
                "drained_hosts": sorted(hosts.known.drained),
            },
            "state": hosts.state.status(),
            "shared": None if context.shared is None else context.shared.status(),
            "peers": context.feature(ClustersFeature).directory.status(),
            "dns": self.dns.status(),
            "domains": None if domains is None else domains.status(),
            "certificates": None if orders is None else orders.status(),
            "nats": context.nats.status(),
            "store": self._counting.status(context.data_plane.counters()),
            **sections(self.figures()),
        }

    def faults(self) -> Iterator[PartFault]:
        """Yield the faults of the gateway's own parts."""
        now = time.monotonic()
        context = self._context
        bus = context.bus
        hosts = context.feature(HostsFeature)
        stored = (context.shared, context.feature(CertificatesFeature).service)
        yield from outage(bus, context.watch.hosts.healthy)
        yield from context.nats.faults(hosts.state.pool.unheard())
        # The state and the certificates are stored in NATS, and need a moment after an outage.
        away = not bus.connected or (
            bus.back_at is not None and now - bus.back_at < _RETURN_SECONDS
        )
        parts: tuple[Any, ...] = (
            hosts.trust,
            hosts.state,
            context.feature(ClustersFeature).directory,
            self.dns,
            context.credentials,
            context.data_plane,
            context.acceptance,
            context.feature(RolloutsFeature).service,
        )
        for part in parts if away else parts + stored:
            if part is not None:
                yield from part.faults()
        if away and bus.connected:
            # NATS itself has answered that the bucket is gone, so waiting would only hide the loss.
            for bucket in filter(None, stored):
                yield from (one for one in bucket.faults() if one.type is BUCKET_LOST)
        if not bus.connected:
            yield from hosts.state.outage_faults()
        yield from lagging(hosts.known.discovery, now)
        yield from self._counting.faults(context.data_plane.counters())
        yield from exhaustion_faults(context.data_plane.counters())
        yield from self.tunnels.faults()
        if (domains := context.feature(DomainsFeature).running_watcher) is not None:
            yield from domains.faults(self.settings.base_domains[0])
        if self.settings.trust.mode == "first-use":
            yield PartFault(FIRST_USE)
        yield from self._reloads.faults()

    def metrics(self) -> Iterable[Family]:
        """Return the metrics of the gateway (contract 11.3)."""
        context = self._context
        yield from families(self.figures())
        yield from lag_families(context.feature(HostsFeature).known.discovery, time.monotonic())
        for part in (
            context.feature(ClustersFeature).directory,
            context.shared,
            self.dns,
            context.feature(CertificatesFeature).service,
            context.feature(RolloutsFeature).service,
            context.feature(ChangesFeature).gateways,
        ):
            if part is not None:
                yield from part.families()

    def hosts(self) -> Sequence[HostRecord]:
        """Return all known hosts."""
        return self._context.feature(HostsFeature).known.all()

    def figures(self) -> Facts:
        """Return the counters of all processes."""
        context = self._context
        hosts = context.feature(HostsFeature)
        return Facts(
            counters=context.data_plane.counters(),
            connected=context.bus.connected,
            servers=len(self.settings.bus.servers),
            bus=context.bus.counters,
            discovery={} if hosts.known.discovery is None else hosts.known.discovery.counters,
            refused={str(reason): count for reason, count in hosts.state.pool.counters.items()},
            log=context.data_plane.log_lines(),
            workers=context.data_plane.slots,
            tasks=len(asyncio.all_tasks()),
        )

    # ---- the rest of `monitor.Watched` ----

    @property
    def settings(self) -> Settings:
        """The current settings."""
        return self._context.settings

    @property
    def acceptance(self) -> Acceptance:
        """See `Context`."""
        return self._context.acceptance

    @property
    def desired(self) -> Desired | None:
        """See `Context`."""
        return self._context.desired

    @property
    def durable(self) -> Store | None:
        """See `Context`."""
        return self._context.durable

    @property
    def view(self) -> ClusterView:
        """See `Context`."""
        return self._context.view

    @property
    def dns(self) -> Nameserver:
        """The DNS server and its zones."""
        return self._context.feature(DnsFeature).nameserver

    @property
    def tunnels(self) -> HostTunnels:
        """The hosts that dial this gateway."""
        return self._context.feature(TunnelsFeature).service

    @property
    def own_places(self) -> Sequence[TunnelPlace]:
        """The processes of this gateway that need tunnels."""
        return self.tunnels.own_places

    @property
    def mode(self) -> str:
        """See `GatewayReport`."""
        shared = self._context.shared
        if shared is not None and shared.known and not shared.source.live:
            return "last_good"
        return "live" if self._context.readiness.complete else "starting"

    def skewed(self) -> Sequence[HostRecord]:
        """Return the hosts whose messages are ignored because of their clock."""
        found = self._context.feature(HostsFeature).known.discovery
        return () if found is None else found.wrong_clocks.shown((), time.monotonic())

    def duplicates(self) -> Iterable[tuple[str, str]]:
        """Return the hosts with two processes, and the address of the older one."""
        found = self._context.feature(HostsFeature).known.discovery
        return () if found is None else found.duplicates.lasting(time.monotonic())

    def take_traffic(self) -> TrafficCounts:
        """Return the requests by app and host since the last call."""
        return self._context.data_plane.take_traffic()

    def doubt_access(self) -> None:
        """Close the apps that are not public if the shared state is too old (contract 14.21)."""
        shared = self._context.shared
        age = None if shared is None else shared.source.age
        self._context.data_plane.publish(
            topics.ACCESS_STALE, age is not None and age > self.settings.access.stale
        )
