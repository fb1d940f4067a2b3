"""The reports that gateways exchange, so that any gateway can show all problems.

A gateway reports a new problem immediately, and sends a full report every five seconds.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Final, NamedTuple

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError

from smartgw.control.health.history import TrackedProblem
from smartgw.control.health.problems import GATEWAY_NOT_REPORTING
from smartgw.routing.clusters.siblings import TunneledApps
from smartgw.state.disk.bundle import BundleScope
from smartgw.state.problems import CHANGE_NOT_APPLIED
from smartgw.telemetry.app_outcomes import Outcomes
from smartgw.telemetry.problem import (
    Finding,
    Severity,
    Subject,
    SubjectKind,
    urgency,
)
from smartgw_hosts.protocol.identity import SIGNATURE_BYTES, Identity, PublicKey
from smartgw_hosts.protocol.ids import check_id

REPORTS: Final = "smartgw.*.gateway.*.report"
"""The NATS subject pattern that matches all reports."""
CONTEXT: Final = b"smartgw/report/v1"
REPORT_SECONDS: Final = 10.0
HEARTBEAT_SECONDS: Final = 5.0
"""Seconds between two reports over NATS. Remote gateways report every `REPORT_SECONDS`."""
LATE_SECONDS: Final = HEARTBEAT_SECONDS + 1.0
"""Seconds without a report after which the checks that rest while all is well resume.

A forced move waits 3 s for a gateway, which must learn of the move within another 5 s.
"""
MISSING_SECONDS: Final = 15.0
"""Seconds without a report after which a gateway on NATS is shown as silent."""
SILENT_SECONDS: Final = 60.0
"""Seconds without a report after which changes and rollouts no longer wait for a gateway."""
REPLICA_TTL_SECONDS: Final = 25.0
"""How long hosts keep their tunnels to a gateway after its last report."""
OUTDATED_SECONDS: Final = 9.0
"""Seconds allowed for a change to reach a gateway before it is considered outdated."""
FORGET_SECONDS: Final = 3600.0
"""A gateway that has not reported for this many seconds is assumed to have been removed."""
_MAX_TENANT_APPS_BYTES: Final = 2_000
MAX_BYTES: Final = 60_000
"""Keeps a signed report below the `max_payload` in infra/nats/nats.conf."""
MAX_GATEWAYS: Final = 1000
MAX_REMOTE_GATEWAYS: Final = 500
"""A separate limit, so that tenants' remote gateways cannot crowd out the platform's gateways."""
MAX_REFUSALS: Final = 32
MAX_DRAINING: Final = 500
MAX_PUBLIC_ADDRESSES: Final = 8
MAX_REACHED: Final = 100
MAX_IDLE: Final = 100
"""The maximum number of idle hosts with ephemeral enrollments that a report lists."""
MAX_PROBED: Final = 40
MAX_FAILING_APPS: Final = 32
MAX_AVOIDED: Final = 32
MAX_UNUSED_HOSTNAMES: Final = 50
MAX_NAME_LENGTH: Final = 256

Line = Annotated[str, Field(max_length=1000)]
Name = Annotated[str, Field(max_length=MAX_NAME_LENGTH)]
Count = Annotated[int, Field(ge=0, lt=1 << 53)]
UnixTime = Annotated[float, Field(ge=0, lt=253_402_300_800)]
"""Unix seconds, limited to years that `datetime` can represent."""


def _with_valid_counts(outcomes: Outcomes) -> Outcomes:
    """Reject counts that would overflow a calculation. A tenant may run a remote gateway."""
    if all(0 <= item.count < 1 << 53 for item in (outcomes.served, *outcomes.failed.values())):
        return outcomes
    raise ValueError("a count is out of range")


_Outcomes = Annotated[Outcomes, AfterValidator(_with_valid_counts)]


class ReportModel(BaseModel):
    """Base model for messages between gateways. Fields added by newer versions are ignored."""

    model_config = ConfigDict(frozen=True, extra="ignore")


ReportedKey = tuple[Name, Name, Name]
"""A problem's identity in a report: its `id`, `kind` and `name`."""


class ReportedProblem(ReportModel):
    """A problem in a gateway's report. Times are Unix seconds.

    `id` and `kind` may be unknown to this gateway if the sender runs a newer version.
    """

    id: Name
    kind: Name
    name: Name
    severity: Severity
    since: UnixTime
    times: int
    ended: UnixTime | None
    message: Line
    effect: Line
    next: Line
    requests: int
    tenant_apps: tuple[str, ...] = ()
    cause: ReportedKey | None = None
    count: Count = 1
    overflow: Name = ""

    @property
    def key(self) -> ReportedKey:
        return self.id, self.kind, self.name

    @classmethod
    def of(cls, tracked: TrackedProblem) -> ReportedProblem:
        """Convert a tracked problem for a report, truncating long texts."""
        problem = tracked.problem
        cause = None
        if problem.cause is not None:
            cause_id, subject = problem.cause
            cause = cause_id, subject.kind, subject.name[:MAX_NAME_LENGTH]
        return cls(
            id=problem.id,
            kind=problem.subject.kind,
            name=problem.subject.name[:MAX_NAME_LENGTH],
            severity=problem.severity,
            since=tracked.since,
            times=tracked.times,
            ended=tracked.ended,
            message=problem.message[:1000],
            effect=problem.effect[:1000],
            next=problem.next[:1000],
            requests=problem.requests,
            tenant_apps=_first_names(problem.tenant_apps),
            cause=cause,
            count=problem.count,
            overflow=problem.overflow,
        )


def _first_names(names: Iterable[str]) -> tuple[str, ...]:
    """Return as many names as fit in a problem's share of a report."""
    kept: list[str] = []
    size = 0
    for name in names:
        size += len(name.encode()) + len('"",')
        if size > _MAX_TENANT_APPS_BYTES:
            break
        kept.append(name)
    return tuple(kept)


class ReportedRefusal(ReportModel):
    """A NACK of one generation, or of the range starting at `since`. `detail` may name an app."""

    generation: Count
    reason: Name
    detail: Name
    since: Count | None = None


class StateReport(ReportModel):
    """A gateway's progress in applying the shared state.

    Attributes:
        generation: All changes up to this generation are applied.
        version: The version of the applied records.
        desired_generation, desired_version: The generation and version of the shared state.
        last_good_version: The last version that was applied without any rejection.
        generation_offset: See `ConfigState.generation`.
        counts: The number of applied records, by kind.
        refused: The rejected changes, newest first.
    """

    generation: Count
    version: Name
    desired_generation: Count
    desired_version: Name
    last_good_version: Name | None = None
    generation_offset: Count = 0
    counts: Mapping[Name, Count] = {}
    refused: Annotated[tuple[ReportedRefusal, ...], Field(max_length=MAX_REFUSALS)] = ()

    @property
    def answered(self) -> int:
        """The generation up to which every change is either rejected, or applied and persisted."""
        return self.desired_generation

    def refusal(self, *generations: int) -> ReportedRefusal | None:
        """Return the rejection that covers any of these generations, or None."""
        for entry in self.refused:
            covered = range(entry.since or entry.generation, entry.generation + 1)
            if any(generation in covered for generation in generations):
                return entry
        return None


class DnsReport(ReportModel):
    """The DNS section of a gateway's report.

    Attributes:
        addresses: Its public IP addresses.
        status: `ready`, `draining` or `unready`. Empty without public addresses.
    """

    addresses: Annotated[tuple[Name, ...], Field(max_length=MAX_PUBLIC_ADDRESSES)] = ()
    status: Name = ""


class ReportedRollout(ReportModel):
    """A gateway's status for one step of a rollout.

    Attributes:
        refusal: Why the gateway keeps the old rules. Empty if all its processes applied the step.
        new, old: Total and failed requests during this step, under the new and the old rules.
        before: Total and failed requests in the ten minutes before the rollout.
    """

    id: Name
    step: Count
    refusal: Name = ""
    new: tuple[Count, Count] = (0, 0)
    old: tuple[Count, Count] = (0, 0)
    before: tuple[Count, Count] = (0, 0)


class UpstreamGroup(NamedTuple):
    """The apps that have a host with these attributes, or the keys of failing upstream URLs.

    `condition` is `healthy`, or the reason that an app's status has without a better host.
    """

    condition: str
    version: str = ""
    region: str = ""
    deployment: str = ""
    names: tuple[str, ...] = ()


class UpstreamsPage(ReportModel):
    """Some of a gateway's `total` upstream groups. `digest` identifies the complete list."""

    digest: Name = ""
    total: Count = 0
    groups: tuple[UpstreamGroup, ...] = ()


class ReportedAvoidance(ReportModel):
    """A host or an upstream URL that a gateway avoids. See `AvoidedHost` for the fields."""

    app_id: Name
    host: Name
    reason: Name
    lasting: bool


class GatewayReport(ReportModel):
    """A gateway's periodic report.

    Attributes:
        revision: The applied revision of the shared state, or None without shared state.
        mode: `starting`, `live`, or `last_good` while using the state cached on disk.
        leaving: The gateway is shutting down gracefully.
        replicas: The id and URL of each replica that needs tunnels.
        tunneled: The number of hosts with tunnels to the gateway.
        peer_url: The gateway's URL in the cluster directory, or empty.
        reaches: The other clusters that answered the gateway's last probe.
        tunneled_apps: The apps whose requests its siblings can forward to `peer_url`.
        upstreams: The first page of the condition of its hosts and upstream URLs.
        outcomes: What its clients got from the apps that fail at any gateway.
        avoided: The hosts and upstream URLs that its workers avoid.
        idle: Hosts with ephemeral tokens that have had no tunnel for a long time.
        unused_hostnames: Labeled hostnames that no container requests any more.
        bucket, reads: The name of the shared state, and the highest schema version that the
            gateway can read for each record kind.
        state: None until a state is applied.
        awaits: The generation whose acknowledgments the gateway is waiting for, or 0.
        leads: The gateway holds the rollout lease.
        drained: The gateway accepts no requests, so rollouts exclude it.
        stopping: The gateway has begun to shut down, and is finishing its requests.
        draining: Digests of the moving apps whose writes have not stopped yet.
        ended_writes: How many writes the drain of each moving app has ended, by the app's digest.
        nonce: The nonce of the gateway's last probe.
        probed: The outcome for each hostname whose probe result has just changed.
        tenants: The tenants of a remote gateway. Empty for other gateways.
        encryption_keys: The ids of the gateway's encryption keys, primary key first.
        answers_queries: Other gateways can query the gateway over NATS.
        certificates: The revision up to which it has the certificate bucket, if it uses that.
        config_capacity: The bytes of memory that it has for the configuration, or 0 if unknown.
    """

    gateway: Name
    cluster: Name
    version: Name
    revision: Count | None
    mode: Name
    leaving: bool
    dns: DnsReport | None = None
    problems: tuple[ReportedProblem, ...]
    replicas: Annotated[tuple[tuple[Name, Name], ...], Field(max_length=1000)] = ()
    tunneled: int = 0
    peer_url: Line = ""
    reaches: Annotated[tuple[Name, ...], Field(max_length=MAX_REACHED)] = ()
    tunneled_apps: tuple[TunneledApps, ...] = ()
    upstreams: UpstreamsPage = UpstreamsPage()
    outcomes: Annotated[dict[Name, _Outcomes], Field(max_length=MAX_FAILING_APPS)] = {}
    avoided: Annotated[tuple[ReportedAvoidance, ...], Field(max_length=MAX_AVOIDED)] = ()
    idle: Annotated[tuple[Name, ...], Field(max_length=MAX_IDLE)] = ()
    unused_hostnames: Annotated[tuple[Name, ...], Field(max_length=MAX_UNUSED_HOSTNAMES)] = ()
    bucket: Name | None = None
    reads: Mapping[Name, Count] = {}
    state: StateReport | None = None
    awaits: Count = 0
    rollouts: tuple[ReportedRollout, ...] = ()
    leads: bool = False
    drained: bool = False
    stopping: bool = False
    draining: Annotated[tuple[Name, ...], Field(max_length=MAX_DRAINING)] = ()
    ended_writes: Annotated[dict[Name, Count], Field(max_length=MAX_DRAINING)] = {}
    nonce: Name = ""
    probed: Annotated[dict[Name, Name], Field(max_length=MAX_PROBED)] = {}
    tenants: tuple[Name, ...] = ()
    encryption_keys: Annotated[tuple[Name, ...], Field(max_length=2)] = ()
    answers_queries: bool = False
    certificates: Count | None = None
    config_capacity: Count = 0

    @property
    def name(self) -> str:
        """The gateway's name, as `cluster/gateway`."""
        return f"{self.cluster}/{self.gateway}"

    @property
    def is_ready(self) -> bool:
        """Whether the gateway takes new clients. One that is starting is about to."""
        return not (self.stopping or self.drained or self.leaving)

    def receives_tenants(self, tenants: Collection[str | None]) -> bool:
        """Return whether the gateway receives these tenants' records. None or empty means all."""
        return not (self.tenants and tenants) or not {None, *self.tenants}.isdisjoint(tenants)

    def encode(self, identity: Identity | None) -> bytes:
        """Encode the report as a signed message, with a zero signature if there is no key."""
        return sign_message(CONTEXT, self.as_json(), identity)

    def as_remote(self, scope: BundleScope, bucket: str) -> GatewayReport:
        """Return a remote gateway's report, reduced to the fields that can be trusted.

        The report's problems are dropped too, because they contain advice for operators and the
        gateway may be run by a tenant.
        """
        return GatewayReport(
            gateway=scope.gateway,
            cluster=scope.cluster,
            tenants=scope.tenants,
            bucket=bucket,
            version=self.version,
            revision=self.revision,
            mode=self.mode,
            leaving=self.leaving,
            drained=self.drained,
            draining=self.draining,
            ended_writes=self.ended_writes,
            problems=(),
            upstreams=self.upstreams,
            outcomes=self.outcomes,
            avoided=self.avoided,
            reads=self.reads,
            certificates=self.certificates,
            state=self.state and self.state.model_copy(update={"generation_offset": 0}),
            rollouts=self.rollouts,
        )

    def as_json(self) -> bytes:
        """Serialize the report, dropping the least urgent problems until it fits in a message."""
        report = self
        while len(data := report.model_dump_json().encode()) > MAX_BYTES and report.problems:
            remaining = report.problems[: len(report.problems) // 2]
            report = report.model_copy(update={"problems": remaining})
        if len(data) > MAX_BYTES:
            # The other gateways can fetch this page like any other.
            upstreams = report.upstreams.model_copy(update={"groups": ()})
            report = report.model_copy(
                update={"upstreams": upstreams, "outcomes": {}, "avoided": ()}
            )
            data = report.model_dump_json().encode()
        return data


def sign_message(context: bytes, data: bytes, identity: Identity | None) -> bytes:
    """Prefix `data` with its signature, or with zeros if there is no cluster key."""
    return (bytes(SIGNATURE_BYTES) if identity is None else identity.sign(context, data)) + data


def verify_message(context: bytes, payload: bytes, keys: Sequence[PublicKey]) -> bytes | None:
    """Verify a signed message and return its data, or None if no key matches.

    `keys` are the sending cluster's keys. If there are none, only NATS permissions protect the
    message.
    """
    signature, data = payload[:SIGNATURE_BYTES], payload[SIGNATURE_BYTES:]
    if len(data) > MAX_BYTES:
        return None
    if keys and not any(key.verify(context, data, signature) for key in keys):
        return None
    return data


def decode(payload: bytes, subject: str, keys: Sequence[PublicKey]) -> GatewayReport | None:
    """Verify and decode a report, or return None if it is invalid.

    Args:
        subject: The NATS subject, which identifies the cluster and the gateway.
        keys: The sending cluster's keys. See `verify_message`.
    """
    data = verify_message(CONTEXT, payload, keys)
    if data is None:
        return None
    try:
        report = GatewayReport.model_validate_json(data)
        check_id("cluster id", report.cluster)
        check_id("gateway id", report.gateway)
    except ValidationError, ValueError:
        return None
    # Any gateway in the cluster may relay a remote gateway's report.
    sender = subject.split(".")[-2] if report.tenants else report.gateway
    return report if subject == subject_of(report.cluster, sender) else None


def subject_of(cluster: str, gateway: str) -> str:
    """Return the NATS subject for a gateway's reports."""
    return f"smartgw.{cluster}.gateway.{gateway}.report"


@dataclass(slots=True)
class _ReceivedReport:
    """The last report received from a gateway.

    Attributes:
        expected: The revision that this gateway had applied at `expected_at`.
        outdated: The other gateway still had an older revision ten seconds later.
        is_overdue: It has been reported as silent, which only its next report can end.
    """

    report: GatewayReport
    at: float
    expected: int
    expected_at: float
    outdated: bool = False
    is_overdue: bool = False


@dataclass(frozen=True, slots=True)
class Presence:
    """The last report of another gateway.

    Attributes:
        seconds: The age of the report.
        silent: Newer reports are overdue.
    """

    report: GatewayReport
    seconds: float
    silent: bool


class Listening(NamedTuple):
    """A period, in monotonic seconds, during which NATS is known to have delivered reports."""

    since: float
    until: float


class ReportTable:
    """The last report of each other gateway. Times are monotonic."""

    def __init__(self) -> None:
        self._reports: dict[tuple[str, str], _ReceivedReport] = {}
        self._stopped: dict[tuple[str, str], tuple[GatewayReport, float]] = {}

    def record(self, report: GatewayReport, now: float, revision: int | None = None) -> bool:
        """Store a gateway's latest report, or remove the gateway if it is shutting down.

        `revision` is the revision that this gateway has applied. Return whether the reporting
        gateway is new or its replicas have changed.
        """
        key = report.cluster, report.gateway
        before = self._reports.get(key)
        is_new = before is None or before.report.replicas != report.replicas
        self._stopped.pop(key, None)
        if report.leaving:
            self._reports.pop(key, None)
            if not report.tenants:
                self._stopped[key] = report.model_copy(update={"problems": ()}), now
            if len(self._stopped) > MAX_GATEWAYS:
                del self._stopped[next(iter(self._stopped))]
        elif before is None:
            if self._has_room(report):
                self._reports[key] = _ReceivedReport(report, now, revision or 0, now)
        else:
            before.report = report
            before.at = now
            before.is_overdue = False
            # Revisions restart at 0 when the bucket is recreated.
            before.expected = min(before.expected, revision or 0)
            behind = report.revision is not None and report.revision < before.expected
            overdue = now - before.expected_at >= OUTDATED_SECONDS
            # A gateway running on its last good state already reports that as a problem.
            before.outdated = behind and report.mode == "live" and (overdue or before.outdated)
            if overdue and not behind:
                before.expected = revision or 0
                before.expected_at = now
        return is_new and not report.leaving

    def forget(self, report: GatewayReport) -> None:
        """Remove every trace of a gateway, whether it is running, silent or stopped."""
        self._reports.pop((report.cluster, report.gateway), None)
        self._stopped.pop((report.cluster, report.gateway), None)

    def _has_room(self, report: GatewayReport) -> bool:
        remote = sum(bool(entry.report.tenants) for entry in self._reports.values())
        if report.tenants:
            return remote < MAX_REMOTE_GATEWAYS
        return len(self._reports) - remote < MAX_GATEWAYS

    def last(self, now: float) -> Iterator[tuple[GatewayReport, bool]]:
        """Yield the last report of each gateway, and whether it is up to date."""
        return ((entry.report, now - entry.at < SILENT_SECONDS) for entry in self._reports.values())

    def has_late(self, now: float) -> bool:
        """Return whether a gateway on NATS has missed a report or stopped in the last minute.

        This is the first sign that a machine or its NATS server has been lost.
        """
        is_late = (
            LATE_SECONDS <= now - entry.at < SILENT_SECONDS and not entry.report.tenants
            for entry in self._reports.values()
        )
        has_stopped = (now - at < SILENT_SECONDS for _, at in self._stopped.values())
        return any(is_late) or any(has_stopped)

    def timely(self, now: float) -> Iterator[GatewayReport]:
        """Yield the reports that are not late, excluding those of remote gateways."""
        for entry in self._reports.values():
            if now - entry.at < LATE_SECONDS and not entry.report.tenants:
                yield entry.report

    def recent(self, now: float) -> Iterator[GatewayReport]:
        """Like `timely`, but tolerate a lost report."""
        for entry in self._reports.values():
            if now - entry.at < MISSING_SECONDS and not entry.report.tenants:
                yield entry.report

    def is_reporting(self, cluster: str, now: float) -> bool:
        """Return whether a serving gateway of a cluster has reported on time."""
        return now - self.serving_at(cluster) < LATE_SECONDS

    def serving_at(self, cluster: str) -> float:
        """Return when a serving gateway of a cluster last reported, or minus infinity."""
        times = (
            entry.at
            for entry in self._reports.values()
            if entry.report.cluster == cluster
            and not (entry.report.tenants or entry.report.drained)
            and entry.report.mode != "starting"
        )
        return max(times, default=-math.inf)

    def reached_at(self, cluster: str) -> float:
        """Return the time of the latest report whose gateway reaches a cluster, as `serving_at`."""
        times = (
            entry.at
            for entry in self._reports.values()
            if cluster in entry.report.reaches and not entry.report.tenants
        )
        return max(times, default=-math.inf)

    def presence(self, now: float, listening: float) -> Iterator[Presence]:
        """Yield all other gateways, including any that shut down within the last hour.

        `listening` is when NATS connected, because no report could arrive before then.
        """
        for entry in self._reports.values():
            limit = SILENT_SECONDS if entry.report.tenants else MISSING_SECONDS
            yield Presence(entry.report, now - entry.at, now - max(entry.at, listening) >= limit)
        for report, at in self._stopped.values():
            if now - at < FORGET_SECONDS:
                yield Presence(report, now - at, silent=False)

    def tunnel_targets(self, cluster: str, now: float) -> Iterator[GatewayReport]:
        """Yield the reports of a cluster's gateways that need tunnels."""
        for entry in self._reports.values():
            if (
                entry.report.cluster == cluster
                and not entry.report.tenants
                and now - entry.at < REPLICA_TTL_SECONDS
            ):
                yield entry.report

    def gateways(self, cluster: str) -> Iterator[Subject]:
        """Yield the known gateways of a cluster, excluding remote gateways."""
        reports = (entry.report for entry in self._reports.values() if not entry.report.tenants)
        return (
            gateway_subject(cluster, entry.gateway) for entry in reports if entry.cluster == cluster
        )

    def is_outdated(self, report: GatewayReport) -> bool:
        """Return whether a gateway lags behind the shared state, as reported or as observed."""
        received = self._reports.get((report.cluster, report.gateway))
        own_problems = (
            entry for entry in report.problems if entry.name == report.name and entry.ended is None
        )
        self_reported = any(entry.id == CHANGE_NOT_APPLIED.id for entry in own_problems)
        return self_reported or (received is not None and received.outdated)

    def outdated(self, now: float) -> Iterator[Finding]:
        """Yield a finding for each gateway that lags behind the shared state."""
        for key, entry in self._reports.items():
            if entry.outdated and now - entry.at < SILENT_SECONDS:
                yield outdated_finding(*key, entry.report.revision, entry.expected)

    def silent(self, now: float, listening: float, own_cluster: str = "") -> Iterator[Finding]:
        """Yield a finding for each gateway that has stopped reporting.

        Args:
            listening: When NATS connected. No report could arrive before then.
            own_cluster: This gateway's cluster, because this gateway is not in the table.
        """
        for key, entry in list(self._reports.items()):
            if now - entry.at >= FORGET_SECONDS:
                del self._reports[key]
        running = [entry for entry in self.presence(now, listening) if not entry.report.leaving]
        serving = Counter(
            entry.report.cluster
            for entry in running
            if not (entry.silent or entry.report.drained or entry.report.tenants)
        )
        serving[own_cluster] += 1
        for missing in running:
            report = missing.report
            received = self._reports[report.cluster, report.gateway]
            received.is_overdue |= missing.silent
            if not received.is_overdue:
                continue
            facts = {
                "gateway": report.gateway,
                "cluster": report.cluster,
                "seconds": round(missing.seconds),
                "left": ""
                if report.tenants
                else _redundancy_note(report.cluster, serving[report.cluster]),
            }
            subject = gateway_subject(report.cluster, report.gateway)
            yield Finding(GATEWAY_NOT_REPORTING, facts, subject)


def outdated_finding(cluster: str, gateway: str, revision: int | None, wanted: int) -> Finding:
    """Return the finding for a gateway that lags behind the shared state, whatever the cause."""
    facts = {
        "why": f"{gateway} in cluster {cluster} is out of date: it has revision {revision} "
        f"instead of {wanted}.",
        "effect": "The gateway is missing recent changes to apps, limits and zones.",
        "next": f"Check the log of {gateway}. If it shows no cause, restart that gateway.",
    }
    return Finding(CHANGE_NOT_APPLIED, facts, gateway_subject(cluster, gateway))


def _redundancy_note(cluster: str, gateways: int) -> str:
    """Describe the remaining redundancy of a cluster with this many working gateways."""
    if gateways == 1:
        return f" Cluster {cluster} has one gateway left, and no redundancy."
    return f" Cluster {cluster} has {gateways or 'no'} gateways left."


def gateway_subject(cluster: str, gateway: str) -> Subject:
    """Return the problem subject for a gateway, whose id is only unique within its cluster."""
    return Subject(SubjectKind.GATEWAY, f"{cluster}/{gateway}")


@dataclass(frozen=True, slots=True)
class SharedProblem:
    """A problem, together with the gateways that report it.

    Attributes:
        shown_under: The root cause, if that is listed too.
    """

    problem: ReportedProblem
    gateways: tuple[str, ...]
    shown_under: ReportedKey | None = None


def merge_problems(reports: Iterable[GatewayReport]) -> list[SharedProblem]:
    """Merge the problems of all gateways, most urgent first.

    Resolved problems come last. Reports with the same id and subject are one problem, even if the
    numbers in their messages differ. The most urgent report of each problem is used, because an app
    may be down in only one cluster.
    """
    groups: dict[ReportedKey, list[SharedProblem]] = {}
    totals = Counter[tuple[str, str]]()
    for report in reports:
        totals |= _overflow_totals(report.problems)
        for problem in report.problems:
            groups.setdefault(problem.key, []).append(SharedProblem(problem, (report.name,)))
    merged = _counting_apps_once(list(map(_combine, groups.values())), totals)
    active = {each.problem.key: each.problem for each in merged if each.problem.ended is None}
    linked = (replace(each, shown_under=_root_cause(each.problem, active)) for each in merged)
    return sorted(linked, key=_order)


def _overflow_totals(problems: Iterable[ReportedProblem]) -> Counter[tuple[str, str]]:
    """Count the apps with active problems, by problem ID and `overflow`."""
    totals = Counter[tuple[str, str]]()
    for problem in problems:
        if problem.overflow and problem.ended is None:
            totals[problem.id, problem.overflow] += problem.count
    return totals


def _counting_apps_once(
    merged: Sequence[SharedProblem], totals: Counter[tuple[str, str]]
) -> list[SharedProblem]:
    """Let each problem of many apps count only those that no gateway lists separately."""
    separate = (each.problem for each in merged if each.problem.kind != SubjectKind.APPS)
    unlisted = totals - _overflow_totals(separate)

    def recounted(shared: SharedProblem) -> SharedProblem:
        problem = shared.problem
        if problem.kind != SubjectKind.APPS or not problem.overflow or problem.ended is not None:
            return shared
        count = unlisted[problem.id, problem.overflow]
        return replace(shared, problem=problem.model_copy(update={"count": count}))

    return list(map(recounted, merged))


def merge_duplicates(problems: Iterable[SharedProblem]) -> list[SharedProblem]:
    """Show identical messages about different gateways once, because they share a cause.

    The result is only for display, because its subjects change as the gateways recover.
    """
    groups: dict[tuple[str, str, str], list[SharedProblem]] = {}
    for shared in problems:
        problem = shared.problem
        label = problem.message if problem.kind == SubjectKind.GATEWAY else problem.name
        groups.setdefault((problem.id, problem.kind, label), []).append(shared)
    return list(map(_combine, groups.values()))


def _combine(group: Sequence[SharedProblem]) -> SharedProblem:
    active = [each for each in group if each.problem.ended is None] or group
    first = min(active, key=lambda each: (each.problem.severity.rank, each.problem.since))
    gateways = sorted(gateway for each in active for gateway in each.gateways)
    return replace(first, gateways=tuple(gateways))


def _root_cause(
    problem: ReportedProblem, active: Mapping[ReportedKey, ReportedProblem]
) -> ReportedKey | None:
    """Follow a problem's causes, but never to a less urgent problem, which would hide it."""
    chain = [problem.key]
    while problem.ended is None and problem.cause is not None and problem.cause in active:
        cause = active[problem.cause]
        if cause.key in chain:
            return None  # gateways disagree about which is the cause
        if cause.severity.rank > problem.severity.rank:
            break
        chain.append(cause.key)
        problem = cause
    return chain[-1] if chain[1:] else None


def _order(shared: SharedProblem) -> tuple[bool, tuple[int, int, bool], float]:
    problem = shared.problem
    priority = urgency(problem.severity, problem.requests, problem.kind)
    return problem.ended is not None, priority, problem.since
