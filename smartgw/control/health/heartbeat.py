"""The report of a gateway to all others, so that each can show the problems of all (17.5).

A gateway reports each new problem at once, and everything every five seconds.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Final

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from smartgw.base.telemetry.problem import (
    PartFault,
    Severity,
    Subject,
    SubjectKind,
    same_problems,
    urgency,
)
from smartgw.control.health.history import Course
from smartgw.control.health.problems import GATEWAY_NOT_REPORTING, GATEWAY_OUTDATED
from smartgw.state.disk.bundle import BundleScope
from smartgw_hosts.protocol.identity import SIGNATURE_BYTES, Identity, PublicKey
from smartgw_hosts.protocol.ids import check_id

REPORTS: Final = "smartgw.*.gateway.*.report"
"""The subjects of all reports on the bus."""
CONTEXT: Final = b"smartgw/report/v1"
REPORT_SECONDS: Final = 10.0
HEARTBEAT_SECONDS: Final = 5.0
"""Seconds between two reports over NATS. Remote gateways report every `REPORT_SECONDS`."""
MISSING: Final = 15.0
"""Seconds without a report after which a gateway on NATS is shown as silent."""
SILENT: Final = 60.0
"""Seconds without a report after which changes and rollouts no longer wait for a gateway."""
PLACES_SECONDS: Final = 25.0
"""Time for which hosts keep tunnels to a gateway after its last report (13.6)."""
OUTDATED: Final = 9.0
"""Seconds that a change may take to a gateway. Its next report shows whether it has arrived."""
FORGOTTEN: Final = 3600.0
"""A gateway that has been silent for so long was probably removed."""
MAX_BYTES: Final = 60_000
"""Below the `max_payload` of infra/nats/nats.conf, with the signature."""
MAX_GATEWAYS: Final = 1000
MAX_REMOTE_GATEWAYS: Final = 500
"""Tenants register remote gateways, which must not crowd out the platform's gateways."""
MAX_REFUSALS: Final = 32
MAX_IDLE: Final = 100
"""Hosts that a report names whose ephemeral enrollments may end."""

Line = Annotated[str, Field(max_length=1000)]
Name = Annotated[str, Field(max_length=256)]
Count = Annotated[int, Field(ge=0, lt=1 << 53)]
Moment = Annotated[float, Field(ge=0, lt=253_402_300_800)]
"""Unix seconds before the year 10000, which no calendar here knows."""


class Reported(BaseModel):
    """What gateways tell each other. Members that a later version adds are ignored."""

    model_config = ConfigDict(frozen=True, extra="ignore")


class ReportedProblem(Reported):
    """A problem as a gateway reports it. Times are Unix seconds.

    `id` and `kind` may be unknown here, because the gateway may have a later version.
    """

    id: Name
    kind: Name
    name: Name
    severity: Severity
    since: Moment
    times: int
    ended: Moment | None
    message: Line
    effect: Line
    next: Line
    requests: int

    @classmethod
    def of(cls, course: Course) -> "ReportedProblem":
        """Return the report of a problem. Long texts are cut."""
        problem = course.problem
        return cls(
            id=problem.id,
            kind=problem.subject.kind,
            name=problem.subject.name[:256],
            severity=problem.severity,
            since=course.since,
            times=course.times,
            ended=course.ended,
            message=problem.message[:1000],
            effect=problem.effect[:1000],
            next=problem.next[:1000],
            requests=problem.requests,
        )


class ReportedRefusal(Reported):
    """A NACK of one generation, or of all from `since` up to it. `detail` may name an app."""

    generation: Count
    reason: Name
    detail: Name
    since: Count | None = None


class StateReport(Reported):
    """What a gateway has made of the shared state (16.4).

    Attributes:
        generation: all changes up to this one are in force.
        version: that of the records in force.
        desired_generation, desired_version: those of the shared state.
        last_good_version: the last one of which it refused nothing.
        lift: see `Desired.generation`.
        counts: the numbers of records in force, by kind.
        refused: the newest first.
    """

    generation: Count
    version: Name
    desired_generation: Count
    desired_version: Name
    last_good_version: Name | None = None
    lift: Count = 0
    counts: Mapping[Name, Count] = {}
    refused: Annotated[tuple[ReportedRefusal, ...], Field(max_length=MAX_REFUSALS)] = ()

    @property
    def answered(self) -> int:
        """Each change up to this generation is refused, or on disk and in all processes."""
        return self.desired_generation

    def refusal(self, *generations: int) -> ReportedRefusal | None:
        """Return why one of some generations is not acknowledged, or None."""
        for one in self.refused:
            covered = range(one.since or one.generation, one.generation + 1)
            if any(generation in covered for generation in generations):
                return one
        return None


class DnsReport(Reported):
    """The secondaries that a gateway notifies, and the ids of the vault keys that it has."""

    notifies: Annotated[tuple[Name, ...], Field(max_length=1024)] = ()
    vault_keys: Annotated[tuple[Name, ...], Field(max_length=2)] = ()


class ReportedRollout(Reported):
    """The answer of a gateway to one step of a rollout (16.13).

    Attributes:
        refusal: why it keeps the old rules. Empty: the step is in force in all its processes.
        new, old: the requests of this step under either rules, and those that went wrong.
        before: the same for the ten minutes before the rollout.
    """

    id: Name
    step: Count
    refusal: Name = ""
    new: tuple[Count, Count] = (0, 0)
    old: tuple[Count, Count] = (0, 0)
    before: tuple[Count, Count] = (0, 0)


class GatewayReport(Reported):
    """The report of one gateway.

    Attributes:
        revision: that of the shared state in force; None without one.
        mode: `starting`, `live`, or `last_good` while the state is from the disk.
        leaving: the gateway is ending in order.
        forwards: requests of the last minute that other clusters answered for it, by cluster.
        places: the processes that need tunnels (13.6), each with its id and URL.
        tunneled: number of hosts that have tunnels to it.
        idle: hosts of ephemeral tokens that have had no tunnel to it for long (13.5).
        bucket, reads: the name of its shared state, and the highest form that it reads of each
            kind of record. None: its version does not tell.
        state: None until it has a state in force, and from such a version.
        awaits: the generation for whose answers it waits, or 0.
        leads: it has the lease of rollouts.
        drained: it takes no requests, so it counts in no rollout.
        nonce: that of its last probe (16.18).
        tenants: those of a gateway apart. Any other has none.
        answers_queries: other gateways can query it over NATS (17.37).
    """

    gateway: Name
    cluster: Name
    version: Name
    revision: Count | None
    mode: Name
    leaving: bool
    dns: DnsReport | None = None
    forwards: Mapping[Name, int] = {}
    problems: tuple[ReportedProblem, ...]
    places: Annotated[tuple[tuple[Name, Name], ...], Field(max_length=1000)] = ()
    tunneled: int = 0
    idle: Annotated[tuple[Name, ...], Field(max_length=MAX_IDLE)] = ()
    bucket: Name | None = None
    reads: Mapping[Name, Count] | None = None
    state: StateReport | None = None
    awaits: Count = 0
    rollouts: tuple[ReportedRollout, ...] = ()
    leads: bool = False
    drained: bool = False
    nonce: Name = ""
    tenants: tuple[Name, ...] = ()
    answers_queries: bool = False

    @property
    def name(self) -> str:
        """`cluster/gateway`."""
        return f"{self.cluster}/{self.gateway}"

    def gets(self, tenants: Collection[str | None]) -> bool:
        """Return whether it may get records of these tenants. None, or no tenant, concerns all."""
        return not (self.tenants and tenants) or not {None, *self.tenants}.isdisjoint(tenants)

    def answered(self, lift: int) -> int | None:
        """See `StateReport.answered`. Older versions tell a revision, to which `lift` is added."""
        if self.state is not None:
            return self.state.answered
        return self.revision + lift if self.reads is None and self.revision is not None else None

    def encode(self, identity: Identity | None) -> bytes:
        """Return the message: a signature by the cluster's key, or zeros without one, then JSON."""
        return signed(CONTEXT, self.as_json(), identity)

    def as_apart(self, scope: BundleScope, bucket: str) -> "GatewayReport":
        """Return what is believed of a gateway apart: only what it says of itself.

        A tenant may run it. So its problems, which advise operators, stay with it too.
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
            problems=(),
            reads=self.reads,
            state=self.state and self.state.model_copy(update={"lift": 0}),
            rollouts=self.rollouts,
        )

    def as_json(self) -> bytes:
        """Return the report. Problems are left out from the end until it fits."""
        report = self
        while len(data := report.model_dump_json().encode()) > MAX_BYTES and report.problems:
            fewer = report.problems[: len(report.problems) // 2]
            report = report.model_copy(update={"problems": fewer})
        return data


def signed(context: bytes, data: bytes, identity: Identity | None) -> bytes:
    """Return a message: the signature by the cluster's key, or zeros without one, then `data`."""
    return (bytes(SIGNATURE_BYTES) if identity is None else identity.sign(context, data)) + data


def opened(context: bytes, payload: bytes, keys: Sequence[PublicKey]) -> bytes | None:
    """Return the data of a message, or None if none of the keys has signed it.

    `keys` are those of its cluster. Without any, the permissions of the bus alone protect it.
    """
    signature, data = payload[:SIGNATURE_BYTES], payload[SIGNATURE_BYTES:]
    if len(data) > MAX_BYTES:
        return None
    if keys and not any(key.verify(context, data, signature) for key in keys):
        return None
    return data


def decode(payload: bytes, subject: str, keys: Sequence[PublicKey]) -> GatewayReport | None:
    """Return the report of a message, or None if it is invalid.

    Args:
        subject: the subject of the message, which names the cluster and the gateway.
        keys: see `opened`.
    """
    data = opened(CONTEXT, payload, keys)
    if data is None:
        return None
    try:
        report = GatewayReport.model_validate_json(data)
        check_id("cluster id", report.cluster)
        check_id("gateway id", report.gateway)
    except (ValidationError, ValueError):
        return None
    # Any gateway of its cluster speaks for one apart.
    sender = subject.split(".")[-2] if report.tenants else report.gateway
    return report if subject == subject_of(report.cluster, sender) else None


def subject_of(cluster: str, gateway: str) -> str:
    """Return the subject on the bus for the reports of a gateway."""
    return f"smartgw.{cluster}.gateway.{gateway}.report"


@dataclass(slots=True)
class _Heard:
    """The last report of a gateway.

    Attributes:
        wanted: the revision that was in force here at `wanted_at`.
        outdated: it still had an older one ten seconds later.
    """

    report: GatewayReport
    at: float
    wanted: int
    wanted_at: float
    outdated: bool = False


@dataclass(frozen=True, slots=True)
class Presence:
    """The last report of another gateway.

    Attributes:
        seconds: the age of the report.
        silent: further reports should have arrived since.
    """

    report: GatewayReport
    seconds: float
    silent: bool


class ReportBook:
    """The last report of each other gateway. Times are monotonic."""

    def __init__(self) -> None:
        self._heard: dict[tuple[str, str], _Heard] = {}
        self._stopped: dict[tuple[str, str], tuple[GatewayReport, float]] = {}

    def take(self, report: GatewayReport, now: float, revision: int | None = None) -> bool:
        """Keep a report in place of the last one. Forget a gateway that ends in order.

        Return whether the gateway has just started, or has other processes.

        `revision`: that of the shared state in force here.
        """
        key = report.cluster, report.gateway
        before = self._heard.get(key)
        fresh = before is None or before.report.places != report.places
        self._stopped.pop(key, None)
        if report.leaving:
            self._heard.pop(key, None)
            if not report.tenants:
                self._stopped[key] = report.model_copy(update={"problems": ()}), now
            if len(self._stopped) > MAX_GATEWAYS:
                del self._stopped[next(iter(self._stopped))]
        elif before is None:
            if self._has_room(report):
                self._heard[key] = _Heard(report, now, revision or 0, now)
        else:
            before.report = report
            before.at = now
            # A new bucket begins at 0.
            before.wanted = min(before.wanted, revision or 0)
            behind = report.revision is not None and report.revision < before.wanted
            late = now - before.wanted_at >= OUTDATED
            # One that works with the last good state says so itself.
            before.outdated = behind and report.mode == "live" and (late or before.outdated)
            if late and not behind:
                before.wanted = revision or 0
                before.wanted_at = now
        return fresh and not report.leaving

    def _has_room(self, report: GatewayReport) -> bool:
        remote = sum(bool(one.report.tenants) for one in self._heard.values())
        if report.tenants:
            return remote < MAX_REMOTE_GATEWAYS
        return len(self._heard) - remote < MAX_GATEWAYS

    def last(self, now: float) -> Iterator[tuple[GatewayReport, bool]]:
        """Yield the last report of each gateway, and whether it is up to date."""
        return ((one.report, now - one.at < SILENT) for one in self._heard.values())

    def presence(self, now: float, listening: float) -> Iterator[Presence]:
        """Yield all other gateways, including those that shut down within the last hour.

        `listening`: since when NATS is connected. No report could arrive before that.
        """
        for one in self._heard.values():
            limit = SILENT if one.report.tenants else MISSING
            yield Presence(one.report, now - one.at, now - max(one.at, listening) >= limit)
        for report, at in self._stopped.values():
            if now - at < FORGOTTEN:
                yield Presence(report, now - at, silent=False)

    def dialed(self, cluster: str, now: float) -> Iterator[GatewayReport]:
        """Yield the reports of a cluster's gateways that need tunnels."""
        for one in self._heard.values():
            if (
                one.report.cluster == cluster
                and not one.report.tenants
                and now - one.at < PLACES_SECONDS
            ):
                yield one.report

    def gateways(self, cluster: str) -> Iterator[Subject]:
        """Yield the known gateways of a cluster, but for those apart."""
        reports = (one.report for one in self._heard.values() if not one.report.tenants)
        return (gateway_subject(cluster, one.gateway) for one in reports if one.cluster == cluster)

    def is_outdated(self, report: GatewayReport) -> bool:
        """Return whether a gateway does not follow the shared state, as it or its reports tell."""
        heard = self._heard.get((report.cluster, report.gateway))
        own = (one for one in report.problems if one.name == report.name and one.ended is None)
        told = any(one.id == GATEWAY_OUTDATED.id for one in own)
        return told or (heard is not None and heard.outdated)

    def outdated(self, now: float) -> Iterator[PartFault]:
        """Yield a fault for each gateway that does not follow the shared state."""
        for key, one in self._heard.items():
            if one.outdated and now - one.at < SILENT:
                cluster, gateway = key
                facts = {
                    "gateway": gateway,
                    "cluster": cluster,
                    "revision": one.report.revision,
                    "wanted": one.wanted,
                }
                yield PartFault(GATEWAY_OUTDATED, facts, gateway_subject(*key))

    def silent(self, now: float, listening: float, own_cluster: str = "") -> Iterator[PartFault]:
        """Yield a fault for each gateway without a report.

        `listening`: since when the bus is connected. Before that, nothing could be heard.
        `own_cluster`: that of this gateway, which is not in the book.
        """
        for key, one in list(self._heard.items()):
            if now - one.at >= FORGOTTEN:
                del self._heard[key]
        running = [one for one in self.presence(now, listening) if not one.report.leaving]
        serving = Counter(
            one.report.cluster
            for one in running
            if not (one.silent or one.report.drained or one.report.tenants)
        )
        serving[own_cluster] += 1
        for missing in (one for one in running if one.silent):
            report = missing.report
            facts = {
                "gateway": report.gateway,
                "cluster": report.cluster,
                "seconds": round(missing.seconds),
                "left": "" if report.tenants else _left(report.cluster, serving[report.cluster]),
            }
            subject = gateway_subject(report.cluster, report.gateway)
            yield PartFault(GATEWAY_NOT_REPORTING, facts, subject)


def _left(cluster: str, gateways: int) -> str:
    """Return a sentence about the redundancy of a cluster with so many working gateways."""
    if gateways == 1:
        return f" Cluster {cluster} has one gateway left, and no redundancy."
    return f" Cluster {cluster} has {gateways or 'no'} gateways left."


def gateway_subject(cluster: str, gateway: str) -> Subject:
    """Return the subject for a gateway. Its id is unique in its cluster only."""
    return Subject(SubjectKind.GATEWAY, f"{cluster}/{gateway}")


@dataclass(frozen=True, slots=True)
class SharedProblem:
    """A problem with the gateways that report it."""

    problem: ReportedProblem
    gateways: tuple[str, ...]


def merged(reports: Iterable[GatewayReport]) -> list[SharedProblem]:
    """Return the problems of all gateways, each once, the most urgent first (17.2, 17.5).

    What has ended stands at the end. The most urgent report of a problem counts: an app may be down
    for the clients of one cluster only.
    """
    reported = ((report.name, problem) for report in reports for problem in report.problems)
    shared = []
    for told in same_problems(reported, lambda one: _identity(one[1])):
        present = [one for one in told if one[1].ended is None] or told
        first = min((one for _, one in present), key=lambda one: (one.severity.rank, one.since))
        shared.append(SharedProblem(first, tuple(sorted(gateway for gateway, _ in present))))
    return sorted(shared, key=_order)


def _identity(problem: ReportedProblem) -> tuple[str, str, str, str]:
    return problem.id, problem.kind, problem.name, problem.message


def _order(shared: SharedProblem) -> tuple[bool, tuple[int, int, bool], float]:
    problem = shared.problem
    first = urgency(problem.severity, problem.requests, problem.kind)
    return problem.ended is not None, first, problem.since
