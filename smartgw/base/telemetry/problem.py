"""Problem types, the faults that components report, and the problems that operators read."""

from collections.abc import Callable, Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, TypeVar

T = TypeVar("T")

MAX_PROBLEMS: Final = 200
"""Problems that a gateway follows at once."""


class Severity(StrEnum):
    """How urgent a problem is (17.2).

    `critical`: clients get errors or wrong answers now. `warning`: one more fault, or time alone,
    leads there. `info`: nobody needs to wake up.
    """

    CRITICAL = "critical"
    WARNING = "warning"
    INFO = "info"

    @property
    def rank(self) -> int:
        """0 for the most urgent."""
        return _SEVERITIES.index(self)


_SEVERITIES: Final = tuple(Severity)


class SubjectKind(StrEnum):
    """Common kinds of subjects. A feature may use any other string."""

    APP = "app"
    BUS = "bus"
    CLUSTER = "cluster"
    DOMAIN = "domain"
    GATEWAY = "gateway"
    HOST = "host"
    STORE = "store"


OF_THE_GATEWAY: Final = frozenset({SubjectKind.GATEWAY, SubjectKind.BUS, SubjectKind.STORE})
"""What anyone who reaches `/readyz` may read about: never apps, domains or clients (17.1)."""
_OF_ALL_APPS: Final = OF_THE_GATEWAY | {SubjectKind.CLUSTER}


def urgency(severity: Severity, requests: int, kind: str) -> tuple[int, int, bool]:
    """Return the key that sorts problems: by severity, then by requests affected (17.2).

    Of equal ones, what concerns all apps comes first. It may be the cause of the others (17.3).
    """
    return severity.rank, -requests, kind not in _OF_ALL_APPS


def same_problems(
    reports: Iterable[T], identify: Callable[[T], tuple[str, str, str, str]]
) -> list[list[T]]:
    """Group the reports of several gateways by the problem that they describe.

    Reports with the same id and subject are one problem, even if the numbers in their messages
    differ. So are the same messages about different gateways, which have one cause, such as a file
    that all of them read.

    Args:
        identify: returns a report's id, the kind and name of its subject, and its message.
    """
    by_subject: dict[tuple[str, str, str], list[T]] = {}
    for report in reports:
        by_subject.setdefault(identify(report)[:3], []).append(report)
    groups: dict[tuple[str, str, str], list[T]] = {}
    for same in by_subject.values():
        problem_id, kind, name, message = identify(same[0])
        key = problem_id, kind, message if kind == SubjectKind.GATEWAY else name
        groups.setdefault(key, []).extend(same)
    return list(groups.values())


@dataclass(frozen=True, slots=True, order=True)
class Subject:
    """What a problem is about."""

    kind: str
    name: str

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"


@dataclass(frozen=True, slots=True, eq=False)
class ProblemType:
    """A kind of problem. List it in `Feature.problems`, and add a section to docs/runbooks.md.

    The three texts are format strings. Their fields are the facts of a fault, and `gateway`.

    Attributes:
        id: the stable name in the API, metrics and logs, and the anchor of the runbook section.
        severity: applies unless a fault has its own.
        message: what is wrong.
        effect: what clients notice.
        next: what the operator should do.
        caused_by: the problem is hidden while one of these is present, whatever its subject.
        symptom: the problem is hidden while another fault `affects` its subject.
    """

    id: str
    severity: Severity
    message: str
    effect: str
    next: str
    caused_by: tuple["ProblemType", ...] = ()
    symptom: bool = False


@dataclass(frozen=True, slots=True)
class PartFault:
    """One occurrence of a problem type, as a component reports it.

    Attributes:
        facts: the values in the text.
        subject: None for the gateway itself.
        severity: None for that of the type.
        requests: how many requests it has affected, to sort by.
        affects: other subjects whose problems this one explains.
        apps: like `affects`, but the ids of apps, which may be very many.
        alone: it cannot follow from a problem of the whole gateway.
    """

    type: ProblemType
    facts: Mapping[str, object] = field(default_factory=dict)
    subject: Subject | None = None
    severity: Severity | None = None
    requests: int = 0
    affects: frozenset[Subject] = frozenset()
    apps: AbstractSet[str] = frozenset()
    alone: bool = False


@dataclass(frozen=True, slots=True)
class Problem:
    """A problem for operators. `effect` is what clients notice, `next` what to do now."""

    id: str
    subject: Subject
    severity: Severity
    message: str
    effect: str
    next: str
    requests: int = 0

    @property
    def key(self) -> tuple[str, Subject]:
        """What makes it the same problem, however its numbers change."""
        return self.id, self.subject


def described(fault: PartFault, own: Subject) -> Problem:
    """Fill in the texts of a fault. `own` is the gateway itself."""
    facts = {"gateway": own.name.rpartition("/")[2], **fault.facts}
    return Problem(
        fault.type.id,
        subject=own if fault.subject is None else fault.subject,
        severity=fault.severity or fault.type.severity,
        message=_filled(fault.type.message, facts),
        effect=_filled(fault.type.effect, facts),
        next=_filled(fault.type.next, facts),
        requests=fault.requests,
    )


def _filled(text: str, facts: Mapping[str, object]) -> str:
    """Format a text and escape control characters, because facts may quote untrusted input."""
    filled = text.format_map(facts)
    return filled if filled.isprintable() else filled.encode("unicode_escape").decode("ascii")
