"""The reports that gateways exchange, so that any gateway can show all problems.

A gateway reports a new problem immediately, and sends a full report every five seconds.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Annotated, Final, NamedTuple

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError

from smartgw.control.health.history import TrackedProblem
from smartgw.routing.clusters.siblings import TunneledApps
from smartgw.state.disk.bundle import BundleScope
from smartgw.telemetry.app_outcomes import Outcomes
from smartgw.telemetry.problem import (
    Severity,
    Subject,
    SubjectKind,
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
_MAX_AGES_BYTES: Final = 6_000

Line = Annotated[str, Field(max_length=1000)]
Name = Annotated[str, Field(max_length=MAX_NAME_LENGTH)]
Count = Annotated[int, Field(ge=0, lt=1 << 53)]
UnixTime = Annotated[float, Field(ge=0, lt=253_402_300_800)]
"""Unix seconds, limited to years that `datetime` can represent."""
Age = Annotated[float, Field(ge=0, lt=1e10)]
"""Seconds before a message was sent, which do not depend on the sender's clock."""
Ages = Annotated[dict[Name, Age], Field(max_length=1000)]


def first_ages(ages: Iterable[tuple[str, float]]) -> dict[str, float]:
    """Return as many apps and ages as fit in their share of a report."""
    kept: dict[str, float] = {}
    size = 0
    for app_id, age in ages:
        kept[app_id] = round(age, 1)
        size += len(app_id.encode()) + len(f'"":{kept[app_id]},')
        if size > _MAX_AGES_BYTES:
            break
    return kept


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


class ReportedVisits(ReportModel):
    """The last visits of apps, of which none is missing from the last `complete_seconds`."""

    ages: Ages = {}
    complete_seconds: Age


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
        wanted: When its requests last waited for each sleeping app, if that was just now.
        visits: Set by a remote gateway, which cannot be asked for them.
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
    wanted: Ages = {}
    visits: ReportedVisits | None = None

    @property
    def name(self) -> str:
        """The gateway's name, as `cluster/gateway`."""
        return f"{self.cluster}/{self.gateway}"

    @property
    def is_remote(self) -> bool:
        """Whether this is a remote gateway, whose reports another gateway relays."""
        return bool(self.tenants)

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
            wanted=self.wanted,
            visits=self.visits,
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
    sender = subject.split(".")[-2] if report.is_remote else report.gateway
    return report if subject == subject_of(report.cluster, sender) else None


def subject_of(cluster: str, gateway: str) -> str:
    """Return the NATS subject for a gateway's reports."""
    return f"smartgw.{cluster}.gateway.{gateway}.report"


def gateway_subject(cluster: str, gateway: str) -> Subject:
    """Return the problem subject for a gateway, whose id is only unique within its cluster."""
    return Subject(SubjectKind.GATEWAY, f"{cluster}/{gateway}")
