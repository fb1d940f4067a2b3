"""Problem types, the findings that components report, and the problems shown to operators."""

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from smartgw.telemetry.runtime import Runtime

MAX_PROBLEMS: Final = 200
"""The maximum number of problems that a gateway tracks at once."""


class Severity(StrEnum):
    """How urgent a problem is.

    `critical`: clients are getting errors or incorrect responses. `warning`: another failure, or
    just the passage of time, would make it critical. `info`: nobody needs to be paged.
    """

    CRITICAL = "critical"
    WARNING = "warning"
    INFO = "info"

    @property
    def rank(self) -> int:
        """The sort order, with 0 as the most urgent."""
        return _SEVERITIES.index(self)


_SEVERITIES: Final = tuple(Severity)


class SubjectKind(StrEnum):
    """Common kinds of subjects. A feature may use any other string."""

    APP = "app"
    APPS = "apps"
    """The apps of an owner that are too many to have a problem each."""
    NATS = "nats"
    CLUSTER = "cluster"
    DOMAIN = "domain"
    GATEWAY = "gateway"
    HOST = "host"
    REDIS = "redis"


GATEWAY_SUBJECTS: Final = frozenset({SubjectKind.GATEWAY, SubjectKind.NATS, SubjectKind.REDIS})
"""Subjects that the unauthenticated `/readyz` may reveal: never apps, domains or clients."""
_GLOBAL_SUBJECTS: Final = GATEWAY_SUBJECTS | {SubjectKind.CLUSTER}


def urgency(severity: Severity, requests: int, kind: str) -> tuple[int, int, bool]:
    """Return the sort key for problems: by severity, then by affected requests.

    On a tie, problems that affect all apps come first, because they may be the root cause.
    """
    return severity.rank, -requests, kind not in _GLOBAL_SUBJECTS


@dataclass(frozen=True, slots=True, order=True)
class Subject:
    """The resource that a problem is about."""

    kind: str
    name: str

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"


ProblemKey = tuple[str, Subject]
"""A problem's identity: the ID of its type, and its subject."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TenantText:
    """How a problem is shown to the tenant of an affected app.

    The texts are format strings that can use `app` and its shell-quoted form `quoted`. None keeps
    the operator's text, which must then reveal nothing about other tenants or the platform.
    """

    message: str | None = None
    effect: str | None = None
    next: str | None = None


@dataclass(frozen=True, slots=True, eq=False)
class ProblemType:
    """A kind of problem. List it in `Feature.problems` and in docs/reference/problems.md.

    The texts are format strings that can use a finding's `facts` and `gateway`. In a command,
    use `quoted`, the shell-quoted form of the fact `app`, because tenants choose app IDs.
    Commands that manage the gateway's process come from `Runtime.facts`.

    Attributes:
        id: The stable name in the API, metrics and logs, and the anchor of the runbook section.
        severity: The default severity, which a finding can override.
        message: Describes what is wrong.
        effect: Describes the impact on clients.
        next: The suggested action for the operator.
        next_supervised: Replaces `next` on a machine that `smartgw init` or `smartgw join` has set
            up, where a supervisor runs the gateway, NATS and Valkey.
        caused_by: The problem does not begin while any of these is present, whatever its subject.
            If it has already begun, it is shown under that cause.
        symptom: The same applies while another finding `affects` its subject.
        needs_quorum: `next` changes the shared state, so it is withheld while there is no quorum.
        tenant_text: What tenants see of the problem. By default, they do not see it.
    """

    id: str
    severity: Severity
    message: str
    effect: str
    next: str
    next_supervised: str = ""
    caused_by: tuple[ProblemType, ...] = ()
    symptom: bool = False
    needs_quorum: bool = False
    tenant_text: TenantText | None = None


@dataclass(frozen=True, slots=True)
class Finding:
    """One occurrence of a problem type, as reported by a component.

    Attributes:
        facts: The values for the placeholders in the problem's texts.
        subject: The affected resource, or None for the gateway itself.
        severity: Overrides the severity of the problem type.
        requests: The number of affected requests, used for sorting.
        affects: Other subjects whose problems this finding explains.
        independent: The finding cannot be caused by a gateway-wide problem.
        tenant_apps: The apps whose tenants see the problem, unless the subject is itself an app.
        cause: The problem under which this one is shown, if both are active.
        repeats_cause: The problem adds nothing to its `cause`, and so does not begin.
        effect_note: A sentence that follows the effect of the problem type.
        count: The number of problems that the finding stands for.
        overflow: The name of the `apps` subject that takes this kind of problem when there are too
            many to list. Gateways may differ in which apps they list separately.
    """

    type: ProblemType
    facts: Mapping[str, object] = field(default_factory=dict)
    subject: Subject | None = None
    severity: Severity | None = None
    requests: int = 0
    affects: frozenset[Subject] = frozenset()
    independent: bool = False
    tenant_apps: Sequence[str] = ()
    cause: ProblemKey | None = None
    repeats_cause: bool = False
    effect_note: str = ""
    count: int = 1
    overflow: str = ""


@dataclass(frozen=True, slots=True)
class Problem:
    """A problem as shown to operators. `effect` is the client impact, and `next` the
    suggested fix.
    """

    id: str
    subject: Subject
    severity: Severity
    message: str
    effect: str
    next: str
    requests: int = 0
    tenant_apps: Sequence[str] = ()
    cause: ProblemKey | None = None
    count: int = 1
    overflow: str = ""

    @property
    def key(self) -> ProblemKey:
        """The problem's identity, which stays the same when the numbers in its message change."""
        return self.id, self.subject


def render_finding(finding: Finding, gateway: Subject, runtime: Runtime | None = None) -> Problem:
    """Render a finding as a problem.

    Args:
        gateway: The default subject.
        runtime: Decides which commands are suggested. The default is a foreground process.
    """
    runtime = runtime or Runtime()
    advice = (runtime.directory and finding.type.next_supervised) or finding.type.next
    facts = {
        "gateway": gateway.name.rpartition("/")[2],
        "quoted": shlex.quote(str(finding.facts.get("app", ""))),
        **runtime.facts(),
        **finding.facts,
    }
    return Problem(
        finding.type.id,
        subject=gateway if finding.subject is None else finding.subject,
        severity=finding.severity or finding.type.severity,
        message=_format_text(finding.type.message, facts),
        effect=f"{_format_text(finding.type.effect, facts)} {finding.effect_note}".rstrip(),
        next=_format_text(advice, facts),
        requests=finding.requests,
        tenant_apps=finding.tenant_apps,
        cause=finding.cause,
        count=finding.count,
        overflow=finding.overflow,
    )


def _format_text(text: str, facts: Mapping[str, object]) -> str:
    """Format a text and escape control characters, because facts may quote untrusted input."""
    formatted = text.format_map(facts)
    return (
        formatted if formatted.isprintable() else formatted.encode("unicode_escape").decode("ascii")
    )
