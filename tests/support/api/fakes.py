"""A gateway that is a plain object, for tests of its API alone."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, cast

from smartgw.app import PROBLEM_TYPES
from smartgw.base.readiness import Phase
from smartgw.base.reserved_names import Reserved
from smartgw.base.settings.core import AuthConfig, Settings
from smartgw.base.settings.limits import RatesConfig
from smartgw.base.telemetry.counters import Counters
from smartgw.base.telemetry.failed_requests import RequestBook
from smartgw.base.telemetry.metrics import Family, counter
from smartgw.control.api.application import Api
from smartgw.control.api.audit import Audit
from smartgw.control.api.authentication import Credentials
from smartgw.control.api.operator import Operator
from smartgw.control.gateway_view import GatewayView
from smartgw.control.health.app_counts import AppCounts
from smartgw.control.health.changes import ChangeLog
from smartgw.control.health.events import EventLog
from smartgw.control.health.heartbeat import GatewayReport, Presence, ReportedProblem, SharedProblem
from smartgw.control.health.history import Course, ProblemHistory
from smartgw.control.health.queries import GatewayQueries
from smartgw.control.health.traffic import TrafficWatch
from smartgw.control.sync.acks import GatewayAnswers
from smartgw.features.certificates.wiring import OrderedCertificates
from smartgw.features.dns.service import Nameserver
from smartgw.features.domains.service import DomainWatcher
from smartgw.features.hosts.monitor import HostWatch
from smartgw.features.metering.ledger import UsageLedger
from smartgw.features.tunnels.dialled import TunnelledHosts
from smartgw.proxy.explain import Question
from smartgw.proxy.limits.meter import Meter
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import Table
from smartgw.state.interface import DurableState
from smartgw_hosts.registry.records import HostState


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
    detail: str = ""
    key: FakeKey = field(default_factory=FakeKey)
    apps: tuple[str, ...] = ("shop",)
    refused_apps: tuple[tuple[str, str], ...] = ()
    weight: int = 100
    region: str = ""
    version: str = "1"
    http2: bool = False


@dataclass(frozen=True, slots=True)
class FakeReadiness:
    ready: bool = True
    missing: tuple[str, ...] = ()
    degraded: tuple[str, ...] = ()
    state: Mapping[str, Any] | None = None


@dataclass(slots=True)
class FakeLeaving:
    phase: Phase = Phase.SERVING
    final: bool = False

    async def begin(self) -> None:
        self.phase = Phase.UNREADY

    async def undo(self) -> bool:
        if not self.final:
            self.phase = Phase.SERVING
        return not self.final


REFUSED: Mapping[str, Any] = {
    "outcome": "refused",
    "status": 503,
    "reason": "no_upstream",
    "detail": "No healthy host serves this app now.",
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
    "bus": {"connected": True},
}


SETTINGS = Settings.model_validate(
    {
        "cluster": "east",
        "base_domains": ["smart-app.test"],
        "host_networks": ["127.0.0.0/8"],
        "state": {"bucket": "smartgw"},
        "page": {"origins": ["https://ops.example"]},
    }
)


def memory_meter() -> Meter:
    """A meter of one process."""
    return Meter(Table(Span.of(60), 1_000), Counters())


@dataclass(slots=True)
class FakeTunnels:
    """Where hosts dial a gateway, which none has done."""

    hosts: TunnelledHosts = field(default_factory=lambda: TunnelledHosts(2.0, 300.0))
    own_key: None = None
    listed_keys: tuple[()] = ()

    def host_pins(self) -> list[object]:
        return []

    def open_tokens(self) -> list[str]:
        return []


@dataclass(slots=True)
class FakeWatch:
    """What is wrong at a gateway, and what has changed."""

    history: ProblemHistory = field(default_factory=ProblemHistory)
    changes: ChangeLog = field(default_factory=ChangeLog)
    requests: RequestBook = field(default_factory=RequestBook)
    traffic: TrafficWatch = field(default_factory=lambda: TrafficWatch(0.0))
    apps: AppCounts = field(default_factory=AppCounts)
    hosts: HostWatch = field(default_factory=lambda: HostWatch("east", EventLog()))
    connected: bool = True
    others: list[Presence] = field(default_factory=list)
    queries: GatewayQueries | None = None
    unreachable: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    usage: UsageLedger = field(default_factory=lambda: UsageLedger(SETTINGS, None))

    @property
    def events(self) -> EventLog:
        return self.changes.events

    @property
    def courses(self) -> Sequence[Course]:
        return self.history.courses

    def problems(self) -> list[SharedProblem]:
        return [SharedProblem(ReportedProblem.of(one), ("east/g1",)) for one in self.courses]

    def presence(self) -> list[Presence]:
        return self.others

    def sharing(self) -> list[tuple[GatewayReport, bool]]:
        return self.gateways()

    def is_outdated(self, report: GatewayReport) -> bool:
        return False

    async def answers(self, *_: object) -> GatewayAnswers:
        return GatewayAnswers(["east/g1"])

    def gateways(self) -> list[tuple[GatewayReport, bool]]:
        facts = {"gateway": "g1", "cluster": "east", "version": "1", "revision": None}
        report = {**facts, "mode": "live", "leaving": False, "problems": ()}
        return [(GatewayReport.model_validate(report), True)]


@dataclass(slots=True)
class FakeGateway:
    problem_types = PROBLEM_TYPES
    watch: FakeWatch = field(default_factory=FakeWatch)
    leaving: FakeLeaving = field(default_factory=FakeLeaving)
    tunnels: FakeTunnels = field(default_factory=FakeTunnels)
    refreshed: int = 0
    all_hosts: list[FakeHost] = field(default_factory=list)
    now_ready: FakeReadiness = field(default_factory=FakeReadiness)
    broken: bool = False
    durable: DurableState | None = None
    rollouts: None = None
    probes: None = None
    domains: DomainWatcher | None = None
    certificates: OrderedCertificates | None = None
    reserved: Reserved = field(default_factory=lambda: Reserved.of(["smart-app.test"], []))
    settings: Settings = SETTINGS
    rates: RatesConfig = field(default_factory=RatesConfig)
    directory: Any = None
    explained: Mapping[str, Any] = field(default_factory=lambda: REFUSED)
    meter: Meter = field(default_factory=lambda: memory_meter())
    dns: Nameserver = field(default_factory=lambda: Nameserver(SETTINGS, (), None, None))
    shown: Mapping[str, Any] = field(default_factory=lambda: SHOWN)

    def status(self) -> Mapping[str, Any]:
        if self.broken:
            raise RuntimeError("secret detail")
        return self.shown

    async def refresh(self) -> None:
        self.refreshed += 1

    async def drain_host(self, host_id: str, *, undo: bool) -> bool:
        return any(host.host_id == host_id for host in self.all_hosts)

    def readiness(self) -> FakeReadiness:
        return self.now_ready

    def hosts(self) -> Sequence[FakeHost]:
        return self.all_hosts

    def host(self, host_id: str) -> FakeHost | None:
        return next((host for host in self.all_hosts if host.host_id == host_id), None)

    async def routing_updated(self) -> None:
        pass

    async def explain(self, question: Question) -> dict[str, Any] | None:
        return None if self.broken else dict(self.explained)

    def metrics(self) -> Iterable[Family]:
        return [counter("smartgw_requests_total", "Requests.", 3)]


def api_of(
    gateway: FakeGateway, auth: AuthConfig | None = None, *, sessions_claim: bool = False
) -> tuple[Api, Credentials]:
    """The API of a gateway, which knows its changes."""
    credentials = Credentials(auth or AuthConfig(), Operator())
    audit = Audit("off", "g1", "east", on_change=gateway.watch.changes.note)
    api = Api(cast(GatewayView, gateway), credentials, audit, sessions_claim=sessions_claim)
    return api, credentials
