"""The composition root: builds a gateway, and starts and stops its parts in order.

With one worker, this process carries the traffic itself. With several, it controls them (contract
11.1).
"""

import asyncio
import contextlib
import errno
import logging
import os
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING, Any

from smartgw.base.build import native
from smartgw.base.identity import identity_of, own_identity
from smartgw.base.os.listeners import Listeners, acquire, refuse_clients
from smartgw.base.os.listeners import ListeningSocket as Bound
from smartgw.base.readiness import FILL_SECONDS, FirstFill, Phase, Readiness, judge
from smartgw.base.reserved_names import Reserved
from smartgw.base.settings.limits import RatesConfig
from smartgw.base.settings.load import Settings, split_host_port
from smartgw.base.telemetry.metrics import Family
from smartgw.base.telemetry.problem import OF_THE_GATEWAY, PartFault
from smartgw.base.telemetry.traffic_counts import TrafficCounts
from smartgw.base.vault import make_vault
from smartgw.control.api.application import Api
from smartgw.control.api.audit import Audit
from smartgw.control.api.authentication import Credentials
from smartgw.control.api.operator import Operator
from smartgw.control.api.server import ApiListeners
from smartgw.control.feature import Feature
from smartgw.control.health.capacity import exhaustion_faults
from smartgw.control.health.changes import ChangeLog
from smartgw.control.health.heartbeat import GatewayReport, gateway_subject
from smartgw.control.health.monitor import ProblemWatch
from smartgw.control.health.nats_monitor import NatsMonitor
from smartgw.control.health.problems import CORE_PROBLEMS
from smartgw.control.health.root_cause import judge as judge_problems
from smartgw.control.health.status import Facts, families, sections
from smartgw.control.sync.applier import Acceptance
from smartgw.control.workers import handover
from smartgw.control.workers.data_plane import DataPlane
from smartgw.control.workers.embedded_valkey import CounterStore
from smartgw.control.workers.pool import create_data_plane
from smartgw.control.workers.reload import Reloads, merge
from smartgw.features.apps.feature import AppsFeature
from smartgw.features.certificates.data.extension import ORDERS, RECORDS_FILE
from smartgw.features.certificates.feature import CertificatesFeature
from smartgw.features.certificates.settings import CertsConfig
from smartgw.features.changes.feature import ChangesFeature
from smartgw.features.clusters.directory import DirectoryFollower
from smartgw.features.clusters.feature import ClustersFeature
from smartgw.features.dashboard.feature import DashboardFeature
from smartgw.features.dns.feature import DnsFeature
from smartgw.features.dns.service import Nameserver
from smartgw.features.dns.settings import DnsConfig
from smartgw.features.domains.feature import DomainsFeature
from smartgw.features.domains.settings import DomainsConfig
from smartgw.features.hosts.cache import DiscoveryState, lag_families, lagging
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.known_hosts import KnownHosts, host_update, pool_settings
from smartgw.features.hosts.problems import FIRST_USE
from smartgw.features.hosts.trust import Trust
from smartgw.features.keys.feature import KeysFeature
from smartgw.features.metering.feature import MeteringFeature
from smartgw.features.probes.feature import ProbesFeature
from smartgw.features.probes.service import Probes
from smartgw.features.remote.feature import RemoteFeature
from smartgw.features.rollouts.feature import RolloutsFeature
from smartgw.features.rollouts.service import Rollouts
from smartgw.features.tenants.checks import tenant_checks
from smartgw.features.tenants.feature import TenantsFeature
from smartgw.features.tunnels.data.topics import HANDOVER_BEGAN, PLACES
from smartgw.features.tunnels.feature import TunnelsFeature
from smartgw.features.tunnels.service import HostTunnels
from smartgw.features.tunnels.settings import TunnelsConfig
from smartgw.proxy.explain import Question
from smartgw.proxy.limits.meter import Meter
from smartgw.proxy.worker import topics
from smartgw.proxy.worker.data_plane import LocalDataPlane, ProcessConfig, own_endpoints
from smartgw.proxy.worker.drain import DrainController, DrainStep
from smartgw.routing.clusters.view import ClusterView
from smartgw.routing.table import HostUpdate
from smartgw.routing.tunnels import HANDOVER_SECONDS, TunnelPlace
from smartgw.state import predecessor
from smartgw.state.bus import outage
from smartgw.state.desired import Desired, StateDifference
from smartgw.state.kinds import register_kinds
from smartgw.state.problems import BUCKET_LOST
from smartgw.state.service import FollowedState, SharedState, reserved
from smartgw.state.store import Store
from smartgw.transport.upstream.peer_reach import PeerReach
from smartgw_hosts.bus.client import Bus
from smartgw_hosts.registry.discovery import Discovery
from smartgw_hosts.registry.records import HostRecord

if TYPE_CHECKING:
    from smartgw.features.certificates.wiring import OrderedCertificates
    from smartgw.features.domains.service import DomainWatcher
    from smartgw_certs.pending import PendingOrder

FEATURES: tuple[type[Feature], ...] = (
    ClustersFeature,
    HostsFeature,
    DnsFeature,
    AppsFeature,
    KeysFeature,
    DomainsFeature,
    TenantsFeature,
    TunnelsFeature,
    RolloutsFeature,
    RemoteFeature,
    ChangesFeature,
    ProbesFeature,
    CertificatesFeature,
    MeteringFeature,
    DashboardFeature,
)
PROBLEM_TYPES = sorted(
    (*CORE_PROBLEMS, *(one for feature in FEATURES for one in feature.problems)),
    key=lambda one: one.id,
)
DATA_MODULES = tuple(feature.data for feature in FEATURES if feature.data)

_SETTLE_MARGIN = 1.0
_BIND_SECONDS = 5.0
"""Time for the workers of a generation that was just killed to exit and free its addresses."""
_REFUSE_AFTER = 0.5
_RETURN_SECONDS = 15.0
_log = logging.getLogger(__name__)


def load_kinds() -> None:
    """Register the record kinds of all features. Call it before reading or writing any record."""
    register_kinds(kind for feature in FEATURES for kind in feature.kinds)


class SmartGateway:
    """One gateway. Create, `start` and `stop` it in the same event loop.

    `activated`: sockets from the service manager. `as_json`: workers log in JSON.
    """

    problem_types = PROBLEM_TYPES

    def __init__(
        self, settings: Settings, *, activated: Sequence[Bound] = (), as_json: bool = False
    ) -> None:
        load_kinds()
        self.settings = settings
        self.started_at = time.time()
        self.leaving = DrainController(settings.processes, self._order, self._connections)
        self._activated = activated
        self._as_json = as_json
        self._apps: Collection[str] = ()
        self._listened = False
        self._first_fill = FirstFill()
        self._settling: asyncio.TimerHandle | None = None
        self._state = DiscoveryState(settings, pool_settings(settings))
        self._pool = self._state.pool
        self.tunnels = HostTunnels(self, self._state)
        self._hosts = KnownHosts(self._state, self.tunnels.hosts, self._update, self._route)
        self._shared: FollowedState | None = None
        self._dns: Nameserver | None = None
        self._domains: DomainWatcher | None = None
        self._certificates: OrderedCertificates | None = None
        self._trust: Trust | None = None
        self.rollouts: Rollouts | None = None
        self.probes: Probes | None = None
        self.directory: DirectoryFollower | None = None
        self._nats = NatsMonitor(settings)
        self._bus: Bus | None = None
        self._discovery: Discovery | None = None
        self._listeners: Listeners | None = None
        self._counting = CounterStore(settings)
        self._plane: DataPlane | None = None
        self._offer: handover.Offer | None = None
        self._credentials = Credentials(settings.auth, Operator(), partial(own_identity, settings))
        self._changes = ChangeLog()
        self._watch: ProblemWatch | None = None
        self._reloads = Reloads(self.started_at)
        self._subject = gateway_subject(settings.cluster, settings.gateway)
        self._audit = Audit(
            settings.log.audit,
            settings.gateway,
            settings.cluster,
            on_change=self._changes.note,
        )
        self.acceptance = Acceptance(self, self._decided, self._audit.event)
        self._api = Api(
            self,
            self._credentials,
            self._audit,
            sessions_claim=settings.section(DomainsConfig).sessions,
        )
        self._api_listeners = ApiListeners(
            self._api,
            self._credentials.operator,
            host=split_host_port(settings.listen.internal)[0],
            state=settings.state.dir,
            waits=settings.deadlines,
        )
        self._refusing: asyncio.TimerHandle | None = None

    async def start(self) -> None:
        """Open the sockets and start to serve. The bus may connect later.

        A running gateway that hands over stops after this one knows its hosts.

        Raises:
            OSError: an address or the access log cannot be opened, or the running gateway does not
                hand over.
            EnrolmentError: the enrolment file is invalid.
        """
        settings = self.settings
        path = settings.processes.handover
        self._listeners, taking = await self._open_listeners()
        try:
            if taking is not None:
                with predecessor.running():
                    await self._take_over(taking, self._listeners)
            else:
                await self._start_parts(self._listeners, reporting=True)
                await self._api_listeners.open_internal(self._listeners.internal.socket)
                if self._activated:
                    # Clients wait in a queue that was there before us: better than a refusal.
                    await self._wait_for(())
                await self._data_plane.order(DrainStep.RESUME)
        finally:
            if taking is not None:
                taking.close()
        if path is not None:
            self._offer = handover.Offer(path, self._listeners, self)
            self._offer.open(needed=taking is None)
        if taking is not None:
            _log.info("took over from the generation before")

    async def _open_listeners(self) -> tuple[Listeners, handover.Taking | None]:
        """Get the listening sockets from the running gateway, or bind them. Raises OSError."""
        path = self.settings.processes.handover
        deadline = time.monotonic() + _BIND_SECONDS
        while True:
            taking = None if path is None else await handover.ask(path)
            try:
                handed = () if taking is None else taking.listeners
                dns = self.settings.section(DnsConfig).listen
                return acquire(self.settings, self._activated, handed, dns_addresses=dns), taking
            except OSError as error:
                if taking is not None:
                    taking.close()
                    raise
                may_retry = path is not None and not self._activated and time.monotonic() < deadline
                if error.errno != errno.EADDRINUSE or not may_retry:
                    raise
            await asyncio.sleep(0.1)

    async def _take_over(self, taking: handover.Taking, listeners: Listeners) -> None:
        """Start beside the running gateway, and replace it when this one can serve its hosts."""
        # Both generations have the same name, so only the one that serves reports.
        await self._start_parts(listeners, reporting=False)
        await self._wait_for(taking.hosts)
        if taking.has_directory:
            self._require_directory()
        # The previous generation must not stop while one of our workers is being replaced.
        await self._data_plane.there()
        await taking.sync(self.own_places)
        self.tunnels.expect(taking.dialled)
        if taking.dialled:
            await self._route_expected_hosts()
        await self._data_plane.order(DrainStep.RESUME)
        await self._api_listeners.open_internal(listeners.internal.socket)
        await taking.take()
        self.watch.reporting = True
        self.watch.report_now()

    def _require_directory(self) -> None:
        """Raise HandoverFailed if a directory is configured but has not been read.

        Without the directory, this generation would refuse the other clusters' connections, which
        the running generation still accepts with the last directory that it read.
        """
        assert self.directory is not None, "not started"
        if self.has_directory():
            return
        for fault in self.directory.faults():
            raise handover.HandoverFailed(
                0,
                f"the directory of clusters cannot be read ({fault.facts['why']}). The running "
                "gateway continues to serve; fix the directory and start again",
            )

    async def _route_expected_hosts(self) -> None:
        """Wait until every process holds requests for the tunnel hosts that are about to dial."""
        plane = self._data_plane
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(HANDOVER_SECONDS / 2):
                if plane.slots:
                    await plane.in_force()
                    await plane.refresh()
                while plane.filling:
                    await asyncio.sleep(0.05)
                    await self.refresh()
        plane.broadcast(HANDOVER_BEGAN, None)

    async def _start_parts(self, listeners: Listeners, *, reporting: bool) -> None:
        await self._counting.start()
        settings = self._counting.told(self.settings)
        own = own_endpoints(listener.socket for listener in listeners.all)
        self._credentials.start()
        api = await self._own_api()
        process = ProcessConfig(modules=DATA_MODULES, own=own)
        plane = create_data_plane(settings, listeners.public, process, api, as_json=self._as_json)
        self._plane = plane
        plane.handlers.subscribe(topics.HOST_UNREACHABLE, self._hosts.suspect)
        plane.handlers.subscribe(topics.CLUSTERS_STALE, lambda _: self._stale())
        plane.handlers.handle(topics.ISSUER_KEYS, lambda key: self._credentials.issuer_keys(*key))
        self.tunnels.subscribe(plane.handlers)
        plane.local.start()
        identity = identity_of(settings)
        key = None if identity is None else identity.public_key
        self.directory = DirectoryFollower(
            settings.cluster, key, settings.peers, self._clusters_changed
        )
        self._clusters_changed(self.directory.view)
        await self.directory.start()
        if settings.trust.mode == "enrolment":
            self._trust = Trust(settings.trust.file, settings.cluster, self._declare)
        if settings.state.sources:
            from smartgw.features.remote.state import (
                ApartState,  # late, for few gateways stand apart
            )

            self._shared = apart = ApartState(settings, self.acceptance, self._completed)
        elif settings.state.bucket:
            self._shared = SharedState(
                settings,
                partial(self._nats.connection, "state", plane.local.write_out),
                self.acceptance.follow,
                self._completed,
            )
        self._dns = Nameserver(settings, listeners.dns, self.durable, identity)
        self._dns.zones.start()
        if settings.listen.https and settings.section(CertsConfig).authorities:
            self._certificates = self._order_certificates(settings)
        report = partial(self._nats.connection, "reports", plane.local.write_out)
        self._watch = ProblemWatch(
            gateway=self,
            reach=PeerReach(plane.local.links, lambda: self.view),
            identity=identity,
            make_bus=None if self.durable is None else report,
            changes=self._changes,
        )
        self._watch.reporting = reporting
        self.probes = Probes(self, plane)
        self._bus = self._nats.connection("discovery", plane.local.write_out, self._bus_state)
        self._discovery = self._hosts.discovery = Discovery(
            self._bus,
            self._pool,
            self._trust,
            prober=plane.local.pools,
            on_update=self._hosts.announced,
            degraded=self._nats.degraded,
        )
        known = await self._state.load(plane.local.pools.dialler.hosts)
        if settings.state.sources:
            self._watch.on_report.append(apart.report)
        elif self.durable is not None:
            self.durable.checks += tenant_checks(self.hosts, self._trust, self.acceptance.has_file)
            self.durable.checks += (self._watch.check_readable, self._watch.check_not_lost)
        if self._shared is not None:
            self.rollouts = Rollouts(self, self._data_plane, self.durable, self._audit.event)
            # Before any host: of some it says who they are, of some apps that they are suspended.
            self.acceptance.start(await self._shared.load())
        await self._discovery.start(known)
        self._state.start(lambda: self._listened)
        await self._bus.start()
        self._nats.start(self._bus, self.durable)
        await self._watch.listen()
        if self._shared is not None:
            await self._shared.start()
        if self._certificates is not None:
            await self._certificates.start()
        await plane.start()
        self.tunnels.start()
        await self._watch.start()
        self._watch.queries.handler = self._api.relay.answer

    async def stop(self) -> None:
        """Close everything, even after a failed start. Drain first, or requests are lost."""
        await self.leaving.stop()
        await self._api_listeners.drained()
        for reporting in (self.tunnels, self.probes, self.rollouts, self.acceptance):
            if reporting is not None:
                await reporting.stop()
        for timer in (self._settling, self._refusing):
            if timer is not None:
                timer.cancel()
        if self._watch is not None:
            await self.refresh()
            await self._watch.stop()
        if self._offer is not None:
            await self._offer.close()
        # Who asks how the gateway is, gets an answer to the end.
        certificates, self._certificates = self._certificates, None
        for part in (
            self._plane,
            self._nats,
            self._discovery,
            self._state,
            certificates,
            self._domains,
            self._dns,
            self._shared,
            self.directory,
            self._bus,
            None if self._plane is None else self._plane.local,
            self._counting,
        ):
            if part is not None:
                await part.stop()
        await self._api_listeners.close()
        await self._credentials.stop()
        self._audit.close()
        if self._listeners is not None:
            self._listeners.close()

    # ---- drain, handover, reload ----

    async def drain_host(self, host_id: str, *, undo: bool) -> bool:
        """Drain a host on this gateway only, or undo that. Return False if it is unknown."""
        return self._hosts.drain(host_id, undo=undo)

    def reject(self, why: str) -> None:
        """Record that a changed configuration is invalid, until a valid one is loaded."""
        self._reloads.reject(why)

    async def reload(self, wanted: Settings) -> None:
        """Apply changed settings, and log the names of those that need a restart.

        Raises:
            EnrolmentError: the enrolment file is invalid, and nothing has changed.
        """
        settings, kept = merge(self.settings, wanted)
        if self._trust is not None:
            self._trust.follow(settings.trust.file)
        if isinstance(self._shared, SharedState):
            self._shared.reload(settings)
        self.settings = settings
        logging.getLogger().setLevel(settings.log.level.upper())
        self.leaving.configure(settings.processes)
        if self.directory is not None:
            self.directory.configure(settings.peers)
        await self._credentials.configure(settings.auth)
        self._api_listeners.configure(settings.deadlines)
        await self._follow_authorities(settings)
        api = await self._own_api()
        self._data_plane.reload(self._counting.told(settings), api)
        self.acceptance.retry()
        self._reloads.accept(kept, time.time())
        _log.info("the configuration was read again and is in force")
        if kept:
            _log.warning("in force only after the next start: %s", ", ".join(kept))

    async def _follow_authorities(self, settings: Settings) -> None:
        """Apply the settings for ordering certificates. Present certificates stay in use."""
        before, shared = self._certificates, self._shared
        named = settings.listen.https and settings.section(CertsConfig).authorities
        if before is not None and named:
            before.scheduler.configure()
        elif before is not None:
            self._certificates = None
            await before.stop()
        elif named and shared is not None:
            self._certificates = self._order_certificates(settings)
            self._certificates.follow(shared.source.desired, shared.source.desired.whole())
            await self._certificates.start()

    async def _order(self, step: DrainStep) -> None:
        assert self._listeners is not None
        if self._refusing is not None:
            self._refusing.cancel()
            self._refusing = None
        _log.info("%s", step.told)
        if self.leaving.final:
            self.acceptance.leave()
        await self._data_plane.order(step)
        if step is DrainStep.STOP and not self.leaving.final:
            # A little later, when no worker looks at the sockets any more. Closing them would
            # give the addresses away, and no undo could bring them back.
            loop = asyncio.get_running_loop()
            self._refusing = loop.call_later(_REFUSE_AFTER, refuse_clients, self._listeners.public)
        elif step is DrainStep.RELEASE:
            for sock in self._listeners.public:
                sock.close()

    async def _connections(self) -> int:
        await self.refresh()
        return self._data_plane.connections

    async def _wait_for(self, hosts: Collection[str]) -> None:
        """Wait until the routing table is complete and has these hosts of the previous generation.

        Wait at most for one lease, because hosts that are missing after that are gone. A table that
        fills has longer, since the previous generation serves meanwhile.
        """
        discovery = self.settings.discovery
        loop = asyncio.get_running_loop()
        deadline = loop.time() + discovery.heartbeat * discovery.missed + _SETTLE_MARGIN
        plane = self._data_plane
        while not (self._complete and plane.settled and self.dns.known) or (
            plane.filling or not set(hosts) <= set(self._hosts.routed())
        ):
            if not hosts and self._state.serves() and plane.settled and not plane.filling:
                return
            if loop.time() > deadline + (FILL_SECONDS if hosts and plane.filling else 0):
                _log.warning("accepting before every host of the generation before is here")
                return
            await asyncio.sleep(0.05)

    # ---- the old generation's side of a handover: see `handover.OldGeneration` ----

    def routed_hosts(self) -> Sequence[str]:
        """Return the ids of the announced hosts that are healthy."""
        return self._hosts.routed()

    def tunnel_hosts(self) -> Sequence[object]:
        """Return the hosts that have tunnels, as JSON."""
        return self.tunnels.known()

    def has_directory(self) -> bool:
        """Return whether a directory of clusters has been read."""
        return self.directory is not None and self.directory.view.clusters is not None

    def handover_aborted(self) -> None:
        """Restore the operator's token file, which the new generation may have replaced."""
        assert self._listeners is not None
        self._api_listeners.write_token(self._listeners.internal.socket)

    async def release_sockets(self, successors: Sequence[TunnelPlace]) -> None:
        """Stop accepting, because the next generation serves now."""
        assert self._listeners is not None
        self.watch.reporting = False
        await self.leaving.begin(wait=False, final=True)
        self.tunnels.hand_over(successors)
        await self._api_listeners.close_internal()
        await self.dns.release()
        # This process may drain for minutes. If the next generation dies meanwhile, a socket that
        # is still open here would keep every gateway from starting.
        self._listeners.close()
        await self.refresh()  # a worker answers after it has closed its copies

    async def release_files(self) -> None:
        """Leave the files that outlive a restart to the next generation."""
        await self._state.stop()
        if self._shared is not None:
            await self._shared.hand_over()
        if self._certificates is not None:
            await self._certificates.hand_over()

    # ---- what the APIs read ----

    async def refresh(self) -> None:
        """Update the counters of all processes."""
        if self._plane is not None:
            await self._plane.refresh()

    def status(self) -> Mapping[str, Any]:
        """See `smartgw.control.gateway_view.GatewayView`."""
        settings = self.settings
        return {
            "gateway": {
                "id": settings.gateway,
                "cluster": settings.cluster,
                "version": version("smart-gateway"),
                "compiled": native.active(),
                "pid": os.getpid(),
                "started_at": self.started_at,
                "base_domains": list(settings.base_domains),
                "http": list(settings.listen.http),
                "https": list(settings.listen.https),
                "internal": settings.listen.internal,
                "phase": self.leaving.phase.value,
                "drained_hosts": sorted(self._hosts.drained),
            },
            "state": self._state.status(),
            "shared": None if self._shared is None else self._shared.status(),
            "peers": None if self.directory is None else self.directory.status(),
            "dns": None if self._dns is None else self._dns.status(),
            "domains": None if self._domains is None else self._domains.status(),
            "certificates": None if self.certificates is None else self.certificates.status(),
            "nats": self._nats.status(),
            "store": self._counting.status(self._data_plane.counters()),
            **sections(self.figures()),
        }

    def readiness(self) -> Readiness:
        """Return what is missing for traffic, and the problems of this gateway (17.1)."""
        workers = self._data_plane.slots
        problems = judge_problems(self.faults(), self._subject)
        known, undecided = self._listened or self._state.serves(), self._undecided()
        if known and not undecided:
            undecided = self._first_fill.missing(self._data_plane.filling, time.monotonic())
        return judge(
            phase=self.leaving.phase,
            ending=self.leaving.final,
            known=known,
            connected=self._bus is not None and self._bus.connected,
            serving=not workers or any(worker.serving.is_set() for worker in workers),
            without_table=self._state.missing(),
            undecided=undecided,
            problems=[one for one in problems if one.subject.kind in OF_THE_GATEWAY],
            state=None if self._shared is None else self._shared.summary(),
        )

    def faults(self) -> Iterator[PartFault]:
        """See `smartgw.control.health.monitor.Watched`."""
        now = time.monotonic()
        bus, plane = self._bus, self._plane
        if bus is not None:
            healthy = 0 if self._watch is None else self._watch.hosts.healthy
            yield from outage(bus, healthy)
            yield from self._nats.faults(self._pool.unheard())
        # The state and the certificates lie on the bus, and need a moment after an outage.
        away = bus is not None and (
            not bus.connected or (bus.back_at is not None and now - bus.back_at < _RETURN_SECONDS)
        )
        parts = (
            self._trust,
            self._state,
            self.directory,
            self._dns,
            self._credentials,
            plane,
            self.acceptance,
            self.rollouts,
            *(() if away else (self._shared, self._certificates)),
        )
        for part in parts:
            if part is not None:
                yield from part.faults()
        if away and bus is not None and bus.connected:
            # NATS itself has answered that the bucket is gone, so waiting would only hide the loss.
            for stored in (self._shared, self._certificates):
                if stored is not None:
                    yield from (one for one in stored.faults() if one.type is BUCKET_LOST)
        if bus is not None and not bus.connected:
            yield from self._state.outage_faults()
        yield from lagging(self._discovery, now)
        if plane is not None:
            yield from self._counting.faults(self._data_plane.counters())
            yield from exhaustion_faults(self._data_plane.counters())
        yield from self.tunnels.faults()
        if self._domains is not None:
            yield from self._domains.faults(self.settings.base_domains[0])
        if self.settings.trust.mode == "first-use":
            yield PartFault(FIRST_USE)
        yield from self._reloads.faults()

    def _undecided(self) -> Sequence[str]:
        if self._shared is not None:
            if missing := self._shared.missing():
                return missing
            if not self._data_plane.loaded:
                return ("state: the apps that it names are taken in",)
        return self.tunnels.waits()

    @property
    def durable(self) -> Store | None:
        """The shared state, None without a store."""
        return self._shared.store if isinstance(self._shared, SharedState) else None

    @property
    def domains(self) -> "DomainWatcher | None":
        """Checks the proofs of custom domains. Created when the first domain is claimed."""
        durable, peers = self.durable, self.directory
        if self._domains is None and durable is not None and peers is not None:
            # Most gateways have no domain, and start sooner without.
            from smartgw.features.domains.wiring import make_watcher

            self._domains = make_watcher(
                lambda: self.settings,
                durable,
                lambda: self.dns.zones.catalog,
                lambda: peers.view,
            )
        return self._domains

    @property
    def certificates(self) -> "OrderedCertificates | None":
        """Orders certificates; None without a certificate authority."""
        return self._certificates

    @property
    def reserved(self) -> Reserved:
        """The names that no app can have."""
        return reserved(self.settings)

    @property
    def meter(self) -> Meter:
        """Charges budgets together with the data path."""
        return self._own.proxy.limits.meter

    @property
    def dns(self) -> Nameserver:
        """The DNS server and its zones."""
        assert self._dns is not None, "not started"
        return self._dns

    @property
    def rates(self) -> RatesConfig:
        """The settings of the rate limits."""
        return self.settings.rates

    @property
    def watch(self) -> ProblemWatch:
        """Knows the problems and the last events."""
        assert self._watch is not None, "not started"
        return self._watch

    @property
    def desired(self) -> Desired | None:
        """See `smartgw.control.health.monitor.Watched`."""
        return None if self._shared is None else self._shared.source.desired

    @property
    def view(self) -> ClusterView:
        """The clusters that are in force."""
        assert self.directory is not None, "not started"
        return self.directory.view

    @property
    def mode(self) -> str:
        """See `smartgw.control.health.heartbeat.GatewayReport`."""
        if self._shared is not None and self._shared.known and not self._shared.source.live:
            return "last_good"
        return "live" if self._complete else "starting"

    def skewed(self) -> Sequence[HostRecord]:
        """See `smartgw.control.health.monitor.Watched`."""
        found = self._discovery
        return () if found is None else found.wrong_clocks.shown((), time.monotonic())

    def duplicates(self) -> Iterable[tuple[str, str]]:
        """See `smartgw.control.health.monitor.Watched`."""
        found = self._discovery
        return () if found is None else found.duplicates.lasting(time.monotonic())

    def take_traffic(self) -> TrafficCounts:
        """See `smartgw.control.health.monitor.Watched`."""
        return self._data_plane.take_traffic()

    def doubt_access(self) -> None:
        """See `smartgw.control.health.monitor.Watched`."""
        age = None if self._shared is None else self._shared.source.age
        self._data_plane.publish(
            topics.ACCESS_STALE, age is not None and age > self.settings.access.stale
        )

    def hosts(self) -> Sequence[HostRecord]:
        """All known hosts with their states, including drained ones."""
        return self._hosts.all()

    def host(self, host_id: str) -> HostRecord | None:
        """Return a host, or None if it is unknown."""
        return self._hosts.find(host_id)

    async def routing_updated(self) -> None:
        """Wait until every process of this gateway routes by the changes it has received so far."""
        await self._data_plane.in_force()

    async def explain(self, question: Question) -> dict[str, Any] | None:
        """Explain how a request would be routed.

        Return None if no process that carries traffic responds.
        """
        return await self._data_plane.explain(question)

    def metrics(self) -> Iterable[Family]:
        """Return the metrics of the gateway (contract 11.3)."""
        yield from families(self.figures())
        yield from lag_families(self._discovery, time.monotonic())
        for part in (self.directory, self._shared, self._dns, self.certificates, self.rollouts):
            if part is not None:
                yield from part.families()

    def figures(self) -> Facts:
        """See `smartgw.control.health.monitor.Watched`."""
        bus = self._bus
        return Facts(
            counters=self._data_plane.counters(),
            connected=bus is not None and bus.connected,
            servers=len(self.settings.bus.servers),
            bus={} if bus is None else bus.counters,
            discovery={} if self._discovery is None else self._discovery.counters,
            refused={str(reason): count for reason, count in self._pool.counters.items()},
            log=self._data_plane.log_lines(),
            workers=self._data_plane.slots,
            tasks=len(asyncio.all_tasks()),
        )

    # ---- wiring ----

    @property
    def _own(self) -> LocalDataPlane:
        return self._data_plane.local

    @property
    def _data_plane(self) -> DataPlane:
        assert self._plane is not None, "not started"
        return self._plane

    def _declare(self, apps: Collection[str]) -> None:
        self._apps = apps
        self._data_plane.declare(apps, self._complete)

    async def settle(self) -> None:
        """See `smartgw.control.sync.applier.Accepting`."""
        await self._data_plane.in_force()
        await self.dns.zones.in_force()
        if self.rollouts is not None:
            await self.rollouts.in_force()
        if self._shared is not None:
            await self._shared.on_disk()

    def _decided(self, desired: Desired, difference: StateDifference) -> None:
        if difference.keys:
            # Before the apps that ask for them.
            keys = {key_id: desired.api_key(key_id) for key_id in difference.keys}
            self._data_plane.publish(topics.API_KEYS, keys)
        if difference.apps or not difference.zones:
            self._data_plane.register(
                desired.update,
                lambda: desired.whole().apps,
                difference.apps,
                difference.linked_apps,
            )
        if difference.enrolments and self._trust is not None:
            self._trust.enrol(self.tunnels.follow(desired))
        if difference.drains:
            cluster = self.settings.cluster
            self._hosts.follow_drains(
                {one.host_id for one in desired.drains() if one.cluster == cluster}
            )
        self.dns.follow(desired, difference.zones)
        uses_domains = difference.domains or difference.probers or self._domains is not None
        if uses_domains and self.domains is not None:
            self.domains.follow(desired, difference)
        for part in (self._certificates, self.rollouts, self.probes, self._watch):
            if part is not None:
                part.follow(desired, difference)

    def _update(self, host: HostRecord) -> HostUpdate:
        return host_update(host, self._hosts.drained, self._own.pools.dialler.hosts)

    def _route(
        self, records: Sequence[HostRecord], updates: Sequence[HostUpdate], removed: Sequence[str]
    ) -> None:
        self._data_plane.apply(updates, removed)
        if self._watch is not None:
            self._watch.hosts.follow(records, removed, time.monotonic())

    # ---- hosts that dial us: see `TunnelGateway` ----

    def dialled(self, updates: Sequence[HostRecord], removed: Sequence[str]) -> None:
        """Apply changed and removed hosts that have dialled this gateway."""
        self._hosts.dialled(updates, removed)

    @property
    def trusting(self) -> bool:
        """Whether the enrolments are known."""
        return self._shared is None or self._shared.known

    @property
    def own_places(self) -> list[TunnelPlace]:
        """The processes of this gateway that need tunnels: none once it drains."""
        if self.leaving.phase is not Phase.SERVING:
            return []
        ids = self._data_plane.places
        return [
            TunnelPlace(place_id, self.settings.section(TunnelsConfig).url or "")
            for place_id in ids
        ]

    @property
    def siblings(self) -> Sequence[GatewayReport]:
        """The last reports of the cluster's other gateways that need tunnels."""
        return () if self._watch is None else self._watch.siblings()

    @property
    def hears_all(self) -> bool:
        """Whether all known gateways of the cluster have reported lately."""
        return self._watch is not None and self._watch.hears_all

    @property
    def unknown_places(self) -> Sequence[TunnelPlace]:
        """Where hosts should search for gateways that this one cannot hear."""
        return () if self._watch is None else self._watch.unknown_places()

    def tell_places(self, places: Sequence[TunnelPlace]) -> None:
        """Pass the places on to the processes that have tunnels."""
        self._data_plane.publish(PLACES, places)

    def _clusters_changed(self, view: ClusterView) -> None:
        self._data_plane.publish(topics.CLUSTERS, view)

    def _stale(self) -> None:
        if self.directory is not None:
            self.directory.refresh()

    def _order_certificates(self, settings: Settings) -> "OrderedCertificates":
        # Late, for `acme` takes memory that others need not spend.
        from smartgw.features.certificates.wiring import OrderedCertificates

        vault, shared, local_plane = make_vault(settings), self._shared, self._own
        assert vault is not None, "the settings name a key"
        assert shared is not None, "the settings name a bucket"
        served = local_plane.listeners.certificates
        assert served is not None, "the settings name an HTTPS listener"
        return OrderedCertificates(
            lambda: self.settings,
            vault,
            partial(self._nats.connection, "certificates", local_plane.write_out),
            lambda: self.dns,
            lambda: shared.source.desired,
            lambda: served.from_files,
            self._certify,
            partial(self._data_plane.delivered, ORDERS),
        )

    def _certify(self, records: Path, changes: "Mapping[str, PendingOrder | None]") -> None:
        self._data_plane.publish(RECORDS_FILE, records)
        self._data_plane.publish(ORDERS, changes)
        if self.probes is not None:
            self.probes.ordered(changes)

    def _bus_state(self, connected: bool) -> None:
        if self._listened:
            return
        if self._settling is not None:
            # What was said while the bus was away, nobody has heard.
            self._settling.cancel()
            self._settling = None
        if connected:
            # After one whole interval every live host has been heard, by its heartbeat (1.3).
            delay = self.settings.discovery.heartbeat + _SETTLE_MARGIN
            self._settling = asyncio.get_running_loop().call_later(delay, self._heard_all)

    def _heard_all(self) -> None:
        self._listened = True
        self._completed()

    def _completed(self) -> None:
        """Update the routing table after the bus or the shared state was read."""
        if self._shared is not None and self._shared.known:
            # Also where nothing is registered: that is known now.
            self.acceptance.follow(self._shared.source.desired, StateDifference())
        self._data_plane.declare(self._apps, self._complete)

    @property
    def _complete(self) -> bool:
        return self._listened and (self._shared is None or self._shared.loaded)

    async def _own_api(self) -> str | None:
        if not self.settings.hostnames:
            return None
        return await self._api_listeners.open_public(
            control=self.settings.auth.control_on_hostnames
        )
