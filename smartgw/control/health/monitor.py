"""Watches the gateway for problems, and shares them with all other gateways (contract 17).

Once a second it collects the faults of all parts. `root_cause.py` decides what they mean.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from importlib.metadata import version
from typing import Any, Final, Protocol

from smartgw.base.settings.load import Settings
from smartgw.base.telemetry.failed_requests import RequestBook
from smartgw.base.telemetry.problem import PartFault, Severity, Subject, SubjectKind
from smartgw.base.telemetry.traffic_counts import TrafficCounts
from smartgw.control.health import changes as changed
from smartgw.control.health.app_counts import AppCounts
from smartgw.control.health.capacity import CapacityWatch
from smartgw.control.health.changes import ChangeLog
from smartgw.control.health.effects import app_change
from smartgw.control.health.events import EventKind, EventLog, named
from smartgw.control.health.heartbeat import (
    HEARTBEAT_SECONDS,
    REPORT_SECONDS,
    REPORTS,
    GatewayReport,
    Presence,
    ReportBook,
    ReportedProblem,
    SharedProblem,
    decode,
    gateway_subject,
    merged,
    signed,
    subject_of,
)
from smartgw.control.health.history import Course, ProblemHistory
from smartgw.control.health.problems import LOGS_DROPPED, REPORTS_REFUSED
from smartgw.control.health.queries import GatewayQueries
from smartgw.control.health.regressions import WATCH_SECONDS, RegressionWatch
from smartgw.control.health.rising import Rising
from smartgw.control.health.root_cause import judge
from smartgw.control.health.status import Facts
from smartgw.control.health.traffic import TrafficWatch
from smartgw.control.sync.acks import GatewayAnswers, answers_to, check_not_lost, check_readable
from smartgw.control.sync.applier import Acceptance
from smartgw.features.apps.catalog_bypass import find_bypasses
from smartgw.features.apps.queries import (
    DEPLOYED,
    app_tenant,
    get_app,
    get_rules,
    is_catalog_only,
    name_holder,
)
from smartgw.features.apps.records import App
from smartgw.features.clusters.problems import CLUSTER_UNREACHABLE
from smartgw.features.dns.problems import HOSTNAME_SHADOWED
from smartgw.features.dns.service import Nameserver
from smartgw.features.hosts.monitor import HostWatch
from smartgw.features.hosts.problems import FORGED_MESSAGES
from smartgw.features.metering.ledger import UsageLedger
from smartgw.features.remote.records import gateway_key
from smartgw.features.tunnels.service import HostTunnels
from smartgw.routing.clusters.view import ClusterView
from smartgw.routing.policy import AppState
from smartgw.routing.tunnels import TunnelPlace
from smartgw.state.desired import Desired, StateChange, StateDifference
from smartgw.state.interface import DurableState
from smartgw.state.kinds import readable_forms
from smartgw.transport.upstream.peer_reach import PeerReach
from smartgw_dns.zones.shadows import Shadow, shadows
from smartgw_dns.zones.zone import Zone
from smartgw_hosts.bus.client import Bus
from smartgw_hosts.protocol.identity import Identity, PublicKey
from smartgw_hosts.protocol.messages import MessageFault
from smartgw_hosts.registry.records import HostRecord
from smartgw_hosts.tasks import end

LOOK_SECONDS: Final = 1.0
NAMES_AT_ONCE: Final = 1000
"""Names of a zone that are looked at before requests have their turn."""
SLICE_SECONDS: Final = 0.002
"""For so long faults are searched before requests have their turn."""
MAX_SHADOWS: Final = 100
MAX_COUNTED: Final = 10_000
"""Apps whose owner is computed, to say how many an unreachable cluster has."""
_TOLD_ELSEWHERE: Final = (EventKind.PROBLEM, EventKind.CHANGE, EventKind.ELSEWHERE)
"""Events that have a line of their own in the log, or in the audit log."""
_FORGED: Final = (str(MessageFault.BAD_SIGNATURE), str(MessageFault.UNKNOWN_KEY))

_log = logging.getLogger(__name__)


class Watched(Protocol):
    """What the watch reads of the gateway."""

    @property
    def settings(self) -> Settings: ...

    @property
    def acceptance(self) -> Acceptance: ...

    def faults(self) -> Iterator[PartFault]:
        """Yield the faults of the gateway's own parts."""

    def skewed(self) -> Sequence[HostRecord]:
        """Return the hosts whose messages are ignored because of their clock."""

    def duplicates(self) -> Iterable[tuple[str, str]]:
        """Return the hosts with two processes, and the address of the older one."""

    def doubt_access(self) -> None:
        """Close the apps that are not for everybody if the shared state is too old (14.21)."""

    def figures(self) -> Facts:
        """Return the counters of all processes."""

    def take_traffic(self) -> TrafficCounts:
        """Return the requests by app and host since the last call."""

    @property
    def desired(self) -> Desired | None:
        """The shared state, None without one."""

    @property
    def durable(self) -> DurableState | None: ...

    @property
    def view(self) -> ClusterView: ...

    @property
    def dns(self) -> Nameserver: ...

    @property
    def own_places(self) -> Sequence[TunnelPlace]:
        """The processes of this gateway that need tunnels."""

    @property
    def tunnels(self) -> HostTunnels:
        """The hosts that dial this gateway."""

    @property
    def mode(self) -> str:
        """See `GatewayReport`."""


@dataclass(slots=True)
class _Unreachable:
    """What was the case when a cluster became unreachable."""

    apps: str
    failed: int
    elsewhere: int


class ProblemWatch:
    """Create it in its loop, `listen`, `start` it after the gateway's parts, and `stop` it.

    `make_bus` returns a connection of its own for reports, which calls its argument with each
    change. It is None without shared state.

    Attributes:
        reporting: whether reports are sent. Both generations of a handover have the same name, so
            the one that does not serve stays silent, even when it ends.
        on_report: each is called with every report, also with those of this gateway.
        on_traffic: each is called with the requests of every second.
        reporters: each returns some more members of this gateway's report.
    """

    def __init__(
        self,
        gateway: Watched,
        reach: PeerReach,
        identity: Identity | None,
        make_bus: Callable[[Callable[[bool], None]], Bus] | None,
        changes: ChangeLog,
    ) -> None:
        settings = gateway.settings
        self._gateway = gateway
        self._reach = reach
        self._identity = identity
        self._cluster = settings.cluster
        self._id = settings.gateway
        self._own = gateway_subject(self._cluster, self._id)
        self.changes = changes
        self._events = changes.events
        changes.tell = self._tell_change
        self._version = version("smart-gateway")
        self.hosts = HostWatch(self._cluster, self._events)
        self.requests = RequestBook()
        self._history = ProblemHistory()
        self.traffic = TrafficWatch(time.monotonic())
        self._regressions = RegressionWatch(time.monotonic(), self.traffic.minute, self._tenant_of)
        self._applied = gateway.acceptance.desired
        self.apps = AppCounts(self._tenant_of)
        self._bus = None if make_bus is None else make_bus(self._on_bus)
        self.usage = UsageLedger(settings, self._bus)
        self.queries = GatewayQueries(
            cluster=self._cluster,
            gateway=self._id,
            bucket=settings.state.bucket,
            identity=identity,
            publish=self._publish_query,
            keys_of=self._query_keys_of,
        )
        self._capacity = CapacityWatch()
        self._bypasses: list[PartFault] = []
        self._bypasses_digest = ""
        self._forged = Rising()
        self._dropped = Rising()
        self._refused = Rising()
        self._figures = gateway.figures()
        self._book = ReportBook()
        self.on_report: list[Callable[[GatewayReport], None]] = []
        self.on_traffic: list[Callable[[TrafficCounts], None]] = []
        self.reporters: list[Callable[[], Mapping[str, Any]]] = []
        self._awaited: list[int] = []
        self._news = asyncio.Event()
        gateway.acceptance.on_report = self.report_now
        self._due = self._reported_at = 0.0
        self.reporting = True
        self._places: tuple[tuple[str, str], ...] = ()
        self._gone: dict[str, _Unreachable] = {}
        self._zones: dict[str, Zone | None] = {}
        self._shadows: dict[str, list[Shadow]] = {}
        self._tasks: list[asyncio.Task[None]] = []
        if self._bus is not None:
            self._bus.subscribe(REPORTS, self._heard, limit=1000)

    async def listen(self) -> None:
        """Connect to the other gateways. They answer at once how many hosts should dial this one,
        which is not ready before that (13.6).
        """
        if self._bus is not None:
            await self._bus.start()

    async def start(self) -> None:
        """Start to watch in the background."""
        self.usage.start()
        self._events.note(EventKind.GATEWAY, self._id, f"started, version {self._version}")
        self._tasks = [
            asyncio.create_task(self._run(), name="problems"),
            asyncio.create_task(self._reach.run(), name="reach of peers"),
        ]

    async def stop(self) -> None:
        """Tell the others that this gateway ends in order, and stop."""
        await end(*self._tasks)
        await self.queries.stop()
        traffic = self._gateway.take_traffic()
        self._record_usage(traffic)
        await self.usage.stop()
        if self._tasks:
            self.report_now(leaving=True)
        if self._bus is not None:
            await self._bus.stop()

    def follow(self, desired: Desired, difference: StateDifference) -> None:
        """Watch the apps of newly applied changes for errors."""
        before = self._applied
        self._applied = desired
        now = time.monotonic()
        oldest = time.time() - WATCH_SECONDS
        for revision, keys in sorted(difference.written.items()):
            # Without a revision, the change is unknown and cannot be rolled back.
            for key in keys if revision else ():
                stored = desired.stored(key)
                # A gateway that starts reads all records as if they had just been written.
                if stored is not None and stored.time < oldest:
                    continue
                change = app_change(key, before, desired, revision + desired.lift)
                if change is not None and not self._gateway.acceptance.holds_back(key):
                    self._regressions.changed(change, now)

    # ---- what operators read ----

    def problems(self) -> list[SharedProblem]:
        """Return the problems of all gateways, the most urgent first."""
        return merged(report for report, current in self.gateways() if current)

    def gateways(self) -> list[tuple[GatewayReport, bool]]:
        """Return the last report of each gateway, this one first, and whether it is up to date."""
        # Of a cluster that cannot be reached, it is not.
        others = (
            (report, current and report.cluster not in self._reach.unreachable)
            for report, current in self._book.last(time.monotonic())
        )
        return [(self._made(), True), *others]

    def sharing(self) -> Iterator[tuple[GatewayReport, bool]]:
        """Yield the last report of each gateway of this shared state, and whether it is recent."""
        for report, current in ((self._made(), True), *self._book.last(time.monotonic())):
            if self.shares_state(report):
                yield report, current

    def presence(self) -> list[Presence]:
        """Return the other gateways of this shared state, and when each last reported."""
        listening = 0.0 if self._bus is None else self._bus.back_at or 0.0
        found = self._book.presence(time.monotonic(), listening)
        return [one for one in found if self.shares_state(one.report)]

    def shares_state(self, report: GatewayReport) -> bool:
        """Return whether a gateway has the same shared state. One bus may have several."""
        bucket = self._gateway.settings.state.bucket
        return report.revision is not None and report.bucket in (None, bucket)

    def is_outdated(self, report: GatewayReport) -> bool:
        """See `ReportBook.is_outdated`."""
        return self._book.is_outdated(report)

    def check_readable(self, desired: Desired, change: StateChange) -> None:
        """Raise ChangeRefused if a gateway is too old for a change."""
        check_readable(desired, change, self.sharing())

    def check_not_lost(self, desired: Desired, change: StateChange) -> None:
        """Raise ChangeRefused if a change would replace the other gateways' copies of the state."""
        check_not_lost(desired, change, self.sharing(), self._gateway.settings.state.bucket)

    async def answers(
        self,
        generation: int,
        seconds: float,
        earlier: Collection[int] = (),
        tenants: Collection[str | None] = (),
    ) -> GatewayAnswers:
        """Wait until all gateways have answered a generation, at most `seconds` (16.4).

        See `answers_to` for `earlier`. If the change is known to be that of some `tenants`, the
        gateways apart of others do not count.
        """
        acceptance = self._gateway.acceptance

        def so_far() -> GatewayAnswers:
            concerned = (pair for pair in self.sharing() if pair[0].gets(tenants))
            return answers_to(generation, acceptance.desired.lift, concerned, earlier)

        asked = generation <= max(self._awaited, default=0)
        self._awaited.append(generation)
        try:
            if not asked:
                acceptance.hurry(generation)
                self.report_now()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    while not so_far().final:
                        await self._news.wait()
        finally:
            self._awaited.remove(generation)
        return so_far()

    @property
    def unreachable(self) -> Mapping[str, Mapping[str, str]]:
        """The clusters of which no gateway answers, and why, by gateway URL."""
        return self._reach.unreachable

    @property
    def connected(self) -> bool:
        """Whether reports can be heard."""
        return self._bus is not None and self._bus.connected

    def siblings(self) -> Sequence[GatewayReport]:
        """Return the last reports of the cluster's other gateways that need tunnels."""
        return list(self._book.dialled(self._cluster, time.monotonic()))

    def unknown_places(self) -> Sequence[TunnelPlace]:
        """Return where hosts should search for gateways that this one cannot hear (13.13).

        The result is empty if `siblings` is known to be complete.
        """
        if self._bus is None:
            return ()
        # A NATS server that is cut off from the others accepts connections, but has no live state.
        if self.connected and self._gateway.mode != "last_good" and self.hears_all:
            return ()
        reports = (report for report, _ in self._book.last(time.monotonic()))
        siblings = (one for one in reports if one.cluster == self._cluster and not one.tenants)
        urls = {url for report in siblings for _, url in report.places}
        return [TunnelPlace(place_id="", url=url) for url in sorted({"", *urls})]

    @property
    def hears_all(self) -> bool:
        """Whether all known gateways of the cluster have reported lately."""
        return len(self.siblings()) == len([*self._book.gateways(self._cluster)])

    @property
    def courses(self) -> Sequence[Course]:
        """The problems of this gateway."""
        return self._history.courses

    @property
    def events(self) -> EventLog:
        """The last events of this gateway."""
        return self._events

    # ---- looking ----

    async def _run(self) -> None:
        while True:
            try:
                await self._look()
            except Exception:  # an error of ours must not leave the next problem unseen
                _log.exception("the gateway could not be looked at for problems")
            await asyncio.sleep(LOOK_SECONDS)

    async def _look(self) -> None:
        await self._follow_zones()
        heard = self._book.last(time.monotonic())
        self._gateway.dns.hear(report for report, current in heard if current)
        self._gateway.doubt_access()
        self._figures = self._gateway.figures()
        self._gateway.acceptance.look(sum(one.restarts.count for one in self._figures.workers))
        now, wall = time.monotonic(), time.time()
        self._forget_removed(now)
        traffic = self._gateway.take_traffic()
        for listener in self.on_traffic:
            listener(traffic)
        self.requests.add(traffic.wrong)
        classes = self._figures.counters.requests
        self.traffic.add(traffic, now, (sum(classes), classes[5]))
        self._regressions.add(traffic, self._gateway.settings.base_domains, now)
        self.apps.add(traffic, self._is_registered)
        self._record_usage(traffic)
        await self._follow_clusters()
        faults = await self._search(now)
        for _ in self.traffic.remember():
            await asyncio.sleep(0)
        begun, ended = self._history.follow(judge(faults, self._own), wall)
        for course in begun:
            problem = course.problem
            self._events.note(EventKind.PROBLEM, problem.id, problem.message)
            level = logging.INFO if problem.severity is Severity.INFO else logging.WARNING
            text = "%s: %s %s Next: %s"
            _log.log(level, text, problem.id, problem.message, problem.effect, problem.next)
        for course in ended:
            self._events.note(EventKind.PROBLEM, course.problem.id, "resolved")
            _log.info("%s: resolved after %.0f s", course.problem.id, wall - course.since)
        for event in self._events.flush(wall):
            if event.kind not in _TOLD_ELSEWHERE:
                _log.info("%s", event.text)
        places = tuple((one.place_id, one.url) for one in self._gateway.own_places)
        if begun or ended or now >= self._due or places != self._places:
            self._places = places
            # One that nobody can hear yet is told again soon.
            interval = REPORT_SECONDS if self._bus is None else HEARTBEAT_SECONDS
            self._due = now + (interval if not self._bus or self._bus.connected else 0)
            self.report_now()

    def _record_usage(self, traffic: TrafficCounts) -> None:
        # Workers name the tenant only when there are several, but each row needs its owner.
        tenants = {
            app_id: traffic.tenants.get(app_id) or self._tenant_of(app_id)
            for app_id, *_ in traffic.calls
        }
        self.usage.add(traffic.calls, tenants)

    def _tenant_of(self, app_id: str) -> str:
        desired = self._gateway.desired
        return "" if desired is None else app_tenant(desired, app_id) or ""

    def _is_registered(self, app_id: str) -> bool:
        """Return whether an app is registered, or apps need not be."""
        desired = self._gateway.desired
        return desired is None or get_app(desired, app_id) is not None

    async def _search(self, now: float) -> list[PartFault]:
        """Return all faults. Requests go on while the apps of lost hosts are looked at."""
        bypasses = await self._search_bypasses()
        faults = [*self._gateway.faults(), *self.usage.faults(), *bypasses]
        since = time.monotonic()
        for fault in self._of_hosts(now):
            if fault is not None:
                faults.append(fault)
            if time.monotonic() - since >= SLICE_SECONDS:
                await asyncio.sleep(0)
                since = time.monotonic()
        return [*faults, *self._around(now)]

    async def _search_bypasses(self) -> list[PartFault]:
        """Return the ways around catalogs, which are searched again only after a change."""
        desired = self._gateway.desired
        if desired is None or not desired.index(DEPLOYED):
            return []
        if desired.digest != self._bypasses_digest:
            self._bypasses = await asyncio.to_thread(find_bypasses, desired)
            self._bypasses_digest = desired.digest
        return self._bypasses

    def _of_hosts(self, now: float) -> Iterator[PartFault | None]:
        """See `HostWatch.faults`."""
        gateway, view, desired = self._gateway, self._gateway.view, self._gateway.desired

        def owns(app_id: str) -> bool:
            return view.owner(app_id) in (None, self._cluster)

        def expected(app_id: str) -> bool:
            app = None if desired is None else get_app(desired, app_id)
            return app is not None and app.state is AppState.ACTIVE

        def needs_hosts(app_id: str) -> bool:
            # Rules may send all requests elsewhere, and a catalogue always does.
            if desired is None or (app := get_app(desired, app_id)) is None:
                return False
            return get_rules(desired, app_id) is None and not (app.terms and app.terms.catalogue)

        return self.hosts.faults(
            now,
            skewed=gateway.skewed(),
            owns=owns,
            expected=expected,
            peers=view.failover and bool(view.peers),
            duplicates=gateway.duplicates(),
            missed=filter(needs_hosts, self.traffic.missed()),
            catalog_only=lambda app_id: desired is not None and is_catalog_only(desired, app_id),
        )

    def _around(self, now: float) -> Iterator[PartFault]:
        """Yield the faults of traffic, domains and other gateways."""
        desired, window = self._gateway.desired, self._gateway.settings.rates.requests

        def suspended(app_id: str) -> bool:
            app = None if desired is None else get_app(desired, app_id)
            return app is not None and app.state is AppState.SUSPENDED

        def limit_of(app_id: str) -> int:
            app = None if desired is None else get_app(desired, app_id)
            return window if app is None or app.limit is None else app.limit

        yield from self.traffic.faults(now, limit_of, suspended, self.requests.last_cause)
        authors = cache(self.changes.authors)
        yield from self._regressions.faults(now, lambda generation: authors().get(generation, ""))
        yield from self._shadowed(desired)
        yield from self._unreachable()
        counters = self._figures.counters
        yield from self._capacity.faults(counters.capacity_delayed, counters.capacity_rejected, now)
        refused, lines = self._figures.refused, self._figures.log
        if forged := self._forged.rise(sum(refused.get(reason, 0) for reason in _FORGED), now):
            yield PartFault(FORGED_MESSAGES, {"count": forged})
        if dropped := self._dropped.rise(lines[1], now):
            yield PartFault(LOGS_DROPPED, {"count": dropped})
        if (bus := self._bus) is not None:
            # A connection keeps its last fault. Each report that is refused is another error.
            lasting = self._refused.rise(bus.counters["errors"], now) or not bus.connected
            if lasting and "permissions violation" in bus.fault:
                yield PartFault(REPORTS_REFUSED, {"why": bus.fault})
            if bus.connected:
                yield from self._book.silent(now, bus.back_at or 0.0, self._cluster)
                yield from self._book.outdated(now)

    # ---- other clusters ----

    async def _follow_clusters(self) -> None:
        """Remember how it was when a cluster stopped to answer."""
        unreachable = self._reach.unreachable
        for gone in self._gone.keys() - unreachable.keys():
            del self._gone[gone]
        for cluster in unreachable.keys() - self._gone.keys():
            apps = await asyncio.to_thread(self._apps_of, cluster)
            self._gone[cluster] = _Unreachable(apps, *self._failed())

    def _failed(self) -> tuple[int, int]:
        """Return how many requests failed because of peers, and how many others served."""
        counters = self._figures.counters
        own = counters.own_errors.items()
        errors = sum(count for reason, count in own if reason.startswith("peer_"))
        return errors, counters.failovers

    def _unreachable(self) -> Iterator[PartFault]:
        """Yield a fault for each cluster that does not answer."""
        for cluster, began in self._gone.items():
            failed = self._reach.unreachable.get(cluster, {})
            errors, elsewhere = self._failed()
            lost, moved = errors - began.failed, elsewhere - began.elsewhere
            facts = {
                "cluster": cluster,
                "gateways": f"{len(failed)} of {len(failed)} gateways fail",
                "why": ", ".join(sorted(set(failed.values()))),
                "addresses": named(url.partition("://")[2] for url in failed),
                "apps": began.apps,
                "counts": f" So far {lost:,} requests failed, and {moved:,} were served elsewhere."
                if lost or moved
                else "",
            }
            subject = Subject(SubjectKind.CLUSTER, cluster)
            affects = frozenset(self._book.gateways(cluster))
            yield PartFault(CLUSTER_UNREACHABLE, facts, subject, requests=lost, affects=affects)

    def _apps_of(self, cluster: str) -> str:
        """Return the active apps that a cluster owns, as text. Others get 503 anyway."""
        view, desired = self._gateway.view, self._gateway.desired
        found: list[str] = []
        for seen, app in enumerate(() if desired is None else desired.all_of(App), 1):
            if app.state is AppState.ACTIVE and view.owner(app.app_id) == cluster:
                found.append(app.app_id)
            if seen == MAX_COUNTED:
                return f"its apps, {100 * len(found) // seen} % of all,"
        return named(found, 3) if found else "its apps"

    # ---- hostnames ----

    async def _follow_zones(self) -> None:
        """Look for names that hide a wildcard, in the changed zones of the base domains."""
        catalog = self._gateway.dns.zones.catalog
        for base in self._gateway.settings.base_domains:
            key = b"".join(bytes((len(part),)) + part for part in base.encode().split(b".")) + b"\0"
            zone = catalog.find(key, 0)
            if zone is self._zones.get(base):
                continue
            found: list[Shadow] = []
            for number, shadow in enumerate(() if zone is None else shadows(zone, key)):
                if shadow is not None and len(found) < MAX_SHADOWS:
                    found.append(shadow)
                if number % NAMES_AT_ONCE == NAMES_AT_ONCE - 1:
                    await asyncio.sleep(0)
            self._zones[base], self._shadows[base] = zone, found

    def _shadowed(self, desired: Desired | None) -> Iterator[PartFault]:
        for base, found in self._shadows.items():
            for label, types in found:
                app_id = None if desired is None else name_holder(desired, label)
                if app_id is None:
                    continue
                hostname = f"{label}.{base}"
                facts = {
                    "hostname": hostname,
                    "record": f"its {', '.join(types)} record" if types else "a name below it",
                    "zone": base,
                    "app": app_id,
                    "next": f"smartgw zones delete {base} {label} {types[0]}"
                    if types
                    else f"smartgw zones show {base}",
                }
                subject = Subject(SubjectKind.DOMAIN, hostname)
                yield PartFault(HOSTNAME_SHADOWED, facts, subject)

    # ---- reports ----

    def _made(self, *, leaving: bool = False) -> GatewayReport:
        desired = self._gateway.desired
        return GatewayReport(
            gateway=self._id,
            cluster=self._cluster,
            version=self._version,
            revision=None if desired is None else desired.revision,
            mode=self._gateway.mode,
            leaving=leaving,
            dns=self._gateway.dns.report(),
            forwards=self.traffic.forwards(),
            problems=tuple(map(ReportedProblem.of, self._history.courses)),
            places=() if leaving else self._places,
            tunnelled=self._gateway.tunnels.hosts.served,
            idle=tuple(self._gateway.tunnels.idle()),
            bucket=self._gateway.settings.state.bucket,
            reads=readable_forms(),
            state=self._gateway.acceptance.report,
            awaits=max(self._awaited, default=0),
            answers_queries=self._bus is not None,
            **{name: value for more in self.reporters for name, value in more().items()},
        )

    def _on_bus(self, connected: bool) -> None:
        if connected:
            self.report_now()

    def report_now(self, *, leaving: bool = False) -> None:
        """Send this gateway's report to all others."""
        if self.reporting:
            self._reported_at = time.monotonic()
            self._send(self._made(leaving=leaving))

    def relay(self, report: GatewayReport) -> None:
        """Take the report of a gateway apart, and send it to all others."""
        desired = self._gateway.desired
        self._book.take(report, time.monotonic(), None if desired is None else desired.revision)
        self._send(report)

    def _forget_removed(self, now: float) -> None:
        """Treat gateways apart that are no longer registered as if they had ended in order."""
        desired = self._gateway.desired
        for report in [one for one, _ in self._book.last(now) if one.tenants]:
            if desired is not None and gateway_key(report.gateway) not in desired.records:
                last = report.model_copy(update={"leaving": True})
                self._book.take(last, now)
                self._spread(last)

    def _send(self, report: GatewayReport) -> None:
        if self._bus is not None:
            self._bus.publish(subject_of(self._cluster, self._id), report.encode(self._identity))
        self._spread(report)

    def _spread(self, report: GatewayReport) -> None:
        news, self._news = self._news, asyncio.Event()
        news.set()
        for listener in self.on_report:
            listener(report)

    def _tell_change(self, data: bytes) -> None:
        if self._bus is not None:
            payload = signed(changed.CONTEXT, data, self._identity)
            self._bus.publish(subject_of(self._cluster, self._id), payload)

    def _publish_query(self, subject: str, payload: bytes) -> bool:
        # During a handover, only one of the two processes speaks for this gateway.
        if self._bus is None or not self.reporting:
            return False
        return self._bus.publish(subject, payload)

    def _query_keys_of(self, cluster: str) -> Sequence[PublicKey] | None:
        """Return the keys of a cluster, or None if the directory does not trust the cluster."""
        keys = self._keys_of(cluster)
        trusted = keys or cluster == self._cluster or not self._gateway.view.keys
        return keys if trusted else None

    def _heard(self, subject: str, payload: bytes) -> None:
        if subject == subject_of(self._cluster, self._id) or self.queries.receive(subject, payload):
            return
        keys = self._keys_of(subject.split(".")[1])
        report = decode(payload, subject, keys)
        if report is None:
            if (change := changed.decode(payload, subject, keys)) is not None:
                self.changes.heard(change, len(payload))
        else:
            desired, now = self._gateway.desired, time.monotonic()
            wanted = None if desired is None else desired.revision
            if self._book.take(report, now, wanted):
                # It waits to hear which hosts should dial it. Many may start together.
                if now >= self._reported_at + LOOK_SECONDS:
                    self.report_now()
                else:
                    self._due = 0.0
            if self.shares_state(report):
                self._gateway.acceptance.hurry(report.awaits)
                if report.state is not None and (durable := self._gateway.durable) is not None:
                    durable.lift(report.state.lift)
            self._spread(report)

    def _keys_of(self, cluster: str) -> Sequence[PublicKey]:
        if cluster == self._cluster:
            if self._identity is None:
                return ()
            # During a key rotation, some gateways of this cluster sign with the other key.
            return (self._identity.public_key, *self._gateway.view.own_keys)
        keys: Mapping[str, Sequence[PublicKey]] = self._gateway.view.keys
        return keys.get(cluster, ())
