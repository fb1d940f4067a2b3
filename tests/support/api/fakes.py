"""A fake gateway for testing the API in isolation."""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

from smartgw.app import create_features
from smartgw.control.api.application import Api
from smartgw.control.api.audit import Audit
from smartgw.control.api.authentication import Credentials, Operator
from smartgw.control.context import Context
from smartgw.control.credential_use import CredentialUse
from smartgw.control.extensions import Extensions
from smartgw.control.health.changes import ChangeFeed
from smartgw.control.health.heartbeat import GatewayReport, ReportedProblem
from smartgw.control.health.history import TrackedProblem
from smartgw.control.health.outages import Outage
from smartgw.control.health.queries import GatewayQueries
from smartgw.control.health.report_table import Presence, ReportTable
from smartgw.control.health.shared_problems import SharedProblem
from smartgw.control.monitor import HealthMonitor
from smartgw.control.recovery import MemoryRecovery
from smartgw.control.settings import SettingsResolver
from smartgw.control.sync.acks import AckResults
from smartgw.control.visits import Visits
from smartgw.features.certificates.probes.feature import ProbesFeature
from smartgw.features.dns.feature import DnsFeature
from smartgw.features.dns.service import Nameserver
from smartgw.features.domains.feature import DomainsFeature
from smartgw.features.domains.service import DomainWatcher
from smartgw.features.gateways.feature import GatewaysFeature
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.registry.records import HostRecord, HostState
from smartgw.features.hosts.status import host_sections, hosts_by_state
from smartgw.proxy.explain import ExplainRequest
from smartgw.proxy.limits.meter import Meter
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import WindowTable
from smartgw.settings.gateway import Settings
from smartgw.settings.sections.auth import AuthConfig
from smartgw.settings.sections.rate_limits import RateLimitsConfig
from smartgw.state.config_state import ConfigState
from smartgw.state.interface import StateStore
from smartgw.telemetry.counters import Counters
from smartgw.telemetry.metrics import Family, counter
from smartgw.telemetry.readiness import Phase
from smartgw.telemetry.runtime import Runtime
from tests.support.gateways.features import find_feature


@dataclass(frozen=True, slots=True)
class FakeKey:
    text: str = "ed25519:" + "A" * 43


@dataclass(frozen=True, slots=True)
class FakeHost:
    host_id: str
    state: str = HostState.HEALTHY
    reason: str = "verified"
    since: float = 90.0
    verified_at: float | None = 95.0
    boot: int = 1
    address: str = "http://127.0.0.1:9000"
    pending_address: str | None = None
    pending_reason: str = ""
    release: str = ""
    python_changed: bool = False
    detail: str = ""
    key: FakeKey = field(default_factory=FakeKey)
    apps: tuple[str, ...] = ("shop",)
    refused_apps: tuple[tuple[str, str], ...] = ()
    weight: int = 100
    region: str = ""
    version: str = "1"
    deployment: str = ""
    http2: bool = False


@dataclass(frozen=True, slots=True)
class FakeReadiness:
    ready: bool = True
    missing: tuple[str, ...] = ()
    degraded: tuple[str, ...] = ()
    state: Mapping[str, Any] | None = None


@dataclass(slots=True)
class FakeDrain:
    phase: Phase = Phase.SERVING
    final: bool = False

    async def begin(self) -> None:
        self.phase = Phase.UNREADY

    async def undo(self) -> bool:
        if not self.final:
            self.phase = Phase.SERVING
        return not self.final


REJECTED_EXPLANATION: Mapping[str, Any] = {
    "outcome": "refused",
    "depends_on": [],
    "status": 503,
    "reason": "no_upstream",
    "detail": "No healthy host is available for this app.",
    "hostname": "shop.smart-app.test",
    "app_id": "shop",
    "policy": None,
    "route": None,
    "sticky": None,
    "plain_http": False,
    "limit": None,
    "cors": None,
    "attempts": [],
    "steps": [],
}


SHOWN: Mapping[str, Any] = {
    "gateway": {"id": "g1", "cluster": "east"},
    "nats_client": {"connected": True},
}


SETTINGS = Settings.model_validate(
    {
        "cluster": "east",
        "gateway": "g1",
        "base_domains": ["smart-app.test"],
        "host_networks": ["127.0.0.0/8"],
        "state": {"bucket": "smartgw"},
        "dashboard": {"origins": ["https://ops.example"]},
    }
)


def memory_meter() -> Meter:
    """Return a meter for a single process."""
    return Meter(WindowTable(Span.of(60), 1_000), Counters())


@dataclass(slots=True)
class FakeHeartbeat:
    """Heartbeat reports of a single gateway, unless a test adds `others`."""

    problems_of: Callable[[], Sequence[TrackedProblem]]
    connected: bool = True
    others: list[Presence] = field(default_factory=list)
    queries: GatewayQueries | None = None
    unreachable: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    outages: Mapping[str, Outage] = field(default_factory=dict)
    reporters: list[object] = field(default_factory=list)
    on_report: list[object] = field(default_factory=list)
    reports: ReportTable = field(default_factory=ReportTable)
    nats: None = None
    name: str = "east/g1"
    version: str = "1"

    def problems(self) -> list[SharedProblem]:
        return [
            SharedProblem(ReportedProblem.of(problem), ("east/g1",))
            for problem in self.problems_of()
        ]

    def presence(self) -> list[Presence]:
        return self.others

    def state_peers(self) -> list[tuple[GatewayReport, bool]]:
        return self.gateways()

    def gateways(self) -> list[tuple[GatewayReport, bool]]:
        identity = {"gateway": "g1", "cluster": "east", "version": "1", "revision": None}
        report = {**identity, "mode": "live", "leaving": False, "problems": ()}
        return [(GatewayReport.model_validate(report), True)]


@dataclass
class FakeGateway:
    """A context for the real features, with these fields in place of their services."""

    changes: ChangeFeed = field(default_factory=ChangeFeed)
    drain: FakeDrain = field(default_factory=FakeDrain)
    refreshed: int = 0
    all_hosts: list[FakeHost] = field(default_factory=list)
    current_readiness: FakeReadiness = field(default_factory=FakeReadiness)
    broken: bool = False
    store: StateStore | None = None
    domains: DomainWatcher | None = None
    settings: Settings = SETTINGS
    rate_limits: RateLimitsConfig = field(default_factory=RateLimitsConfig)
    explained: Mapping[str, Any] = field(default_factory=lambda: REJECTED_EXPLANATION)
    meter: Meter = field(default_factory=lambda: memory_meter())
    dns: Nameserver = field(default_factory=lambda: Nameserver(SETTINGS, (), None, None))
    shown: Mapping[str, Any] = field(default_factory=lambda: SHOWN)

    def __post_init__(self) -> None:
        self.recovery = MemoryRecovery(None, end_probation=lambda: None)
        self.heartbeat = FakeHeartbeat(lambda: self.monitor.history.tracked)
        self.monitor: HealthMonitor = HealthMonitor(cast(Context, self), cast(Any, self), Runtime)

    def __setattr__(self, name: str, value: Any) -> None:
        """Propagate the fields that tests change while the API is running."""
        super().__setattr__(name, value)
        if name == "rate_limits":
            self.settings = self.settings.model_copy(update={"rate_limits": value})
        elif name == "dns" and hasattr(self, "features"):
            self.feature(DnsFeature).nameserver = value

    @property
    def state(self) -> ConfigState:
        return ConfigState() if self.store is None else self.store.state

    is_member = Context.is_member
    machines = Context.machines

    def lost_quorum(self) -> None:
        return None

    def feature[F](self, cls: type[F]) -> F:
        return find_feature(self.features, cls)

    def make_api(self, credentials: Credentials, audit: Audit) -> Api:
        """Create the features, and return their API."""
        context = cast(Context, self)
        self.credentials = credentials
        self.audit = audit
        self.health = self.data_plane = self
        self.local = SimpleNamespace(
            proxy=SimpleNamespace(limits=self), listeners=SimpleNamespace(certificates=None)
        )
        self.readiness = SimpleNamespace(
            check=lambda: self.current_readiness, discovery_complete=True
        )
        self.shared = SimpleNamespace(wait_until_saved=AsyncMock())
        self.listeners = SimpleNamespace(dns=(), pool_ports=[])
        self.nats = SimpleNamespace(buckets=[])
        self.acks = SimpleNamespace(
            wait=AsyncMock(return_value=AckResults(["east/g1"])),
            lagging=lambda *_: {},
            check_change=None,
        )
        self.staleness = Mock()
        self.applier = SimpleNamespace(staged_states=(), active_state=ConfigState(), has_file=None)
        self.started_at = 0.0
        self.resolver = SettingsResolver(self.settings)
        self.resolver.resolve(self.state)
        self.reloaded = asyncio.Event()
        self.reloaded.set()
        features = create_features(context)
        self.features = features.in_order
        self.extensions = Extensions()
        for feature in self.features:
            feature.extend(self.extensions)
        self.apps = features.apps
        self.clusters = features.clusters
        self.view = features.clusters.view
        credentials.verify_api_token = features.verify_api_token
        credentials.is_tenant_deleted = features.is_tenant_deleted
        self.api = Api(
            context,
            admission=features.admission,
            authenticate_gateway=self.extensions.remote_gateways.authenticate,
        )
        self.feature(HostsFeature).known = cast(Any, FakeKnownHosts(self))
        self.feature(DnsFeature).nameserver = self.dns
        self.feature(DomainsFeature).running_watcher = self.domains
        self.feature(ProbesFeature).monitor = Mock(results={}, probe=AsyncMock())
        self.credential_use = CredentialUse(Mock(store=None))
        self.visits = Visits(Mock(store=None), Mock())
        self.api.collect_routes()
        return self.api

    async def status(self) -> Mapping[str, Any]:
        if self.broken:
            raise RuntimeError("secret detail")
        return {**self.shown, **host_sections(self._records)}

    @property
    def _records(self) -> Sequence[HostRecord]:
        return cast("Sequence[HostRecord]", self.all_hosts)

    async def refresh(self) -> None:
        self.refreshed += 1

    async def wait_applied(self) -> None:
        pass

    async def catch_up(self) -> None:
        pass

    async def call_all(self, call: object, argument: object) -> list[object]:
        return []

    async def explain(self, question: ExplainRequest) -> dict[str, Any] | None:
        return None if self.broken else dict(self.explained)

    def metrics(self) -> Iterable[Family]:
        yield counter("smartgw_requests_total", "Requests.", 3)
        yield hosts_by_state(self._records)
        yield from self.feature(GatewaysFeature).metrics()


@dataclass(slots=True)
class FakeKnownHosts:
    gateway: FakeGateway

    def all(self) -> Sequence[FakeHost]:
        return self.gateway.all_hosts

    announced = all

    def of_apps(self, app_ids: Sequence[str]) -> Sequence[FakeHost]:
        return [host for host in self.all() if {*app_ids} & {*host.apps, *dict(host.refused_apps)}]

    announcing = of_apps

    def find(self, host_id: str) -> FakeHost | None:
        return next((host for host in self.all() if host.host_id == host_id), None)

    def apps_only_at(self, host_id: str, limit: int) -> list[str]:
        return []

    def is_drained(self, host_id: str) -> bool:
        return False

    def drain(self, host_id: str, *, undo: bool) -> bool:
        return self.find(host_id) is not None


def make_fake_api(gateway: FakeGateway, auth: AuthConfig | None = None) -> tuple[Api, Credentials]:
    """Create the API for a fake gateway, with change auditing enabled."""
    credentials = Credentials(auth or AuthConfig(), Operator())
    audit = Audit("off", "g1", "east", on_change=gateway.changes.record)
    return gateway.make_api(credentials, audit), credentials
