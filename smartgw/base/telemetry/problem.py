"""The values of this package: a fault that a part reports, and the problem that operators read."""

from collections.abc import Callable, Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, TypeVar

T = TypeVar("T")

MAX_PROBLEMS: Final = 200
"""Problems that a gateway follows at once."""


class ProblemId(StrEnum):
    """All kinds of problems. docs/runbooks.md has a section for each."""

    APP_DOWN = "app_down"
    APP_FAILING = "app_failing"
    APP_SLOW = "app_slow"
    APP_SUSPENDED = "app_suspended"
    BUCKET_LOST = "bucket_lost"
    BUS_DOWN = "bus_down"
    CATALOG_BYPASSED = "catalog_bypassed"
    CERTIFICATE_EXPIRING = "certificate_expiring"
    CERTIFICATE_MISSING = "certificate_missing"
    CLIENTS_LIMITED = "clients_limited"
    CLOCK_SKEW = "clock_skew"
    CHANGE_FAILING = "change_failing"
    CHANGE_REFUSED = "change_refused"
    CLUSTER_UNREACHABLE = "cluster_unreachable"
    CLUSTER_KEY_PENDING = "cluster_key_pending"
    CONFIG_REJECTED = "config_rejected"
    DIRECTORY_DOWN = "directory_down"
    DIRECTORY_MISMATCH = "directory_mismatch"
    DISK_FULL = "disk_full"
    DOMAIN_UNPROVEN = "domain_unproven"
    DS_MISMATCH = "ds_mismatch"
    ENROLMENT_REJECTED = "enrolment_rejected"
    FIRST_USE = "first_use"
    FORGED_MESSAGES = "forged_messages"
    GATEWAY_CLOCK = "gateway_clock"
    GATEWAY_OUTDATED = "gateway_outdated"
    GATEWAY_OVERLOADED = "gateway_overloaded"
    GATEWAY_SILENT = "gateway_silent"
    HOST_DUPLICATE = "host_duplicate"
    HOST_FAILING = "host_failing"
    HOST_NOT_ENROLLED = "host_not_enrolled"
    HOST_UNPROVEN = "host_unproven"
    HOSTNAME_SHADOWED = "hostname_shadowed"
    HOSTS_LOST = "hosts_lost"
    HOSTS_RESTORED = "hosts_restored"
    HOSTS_UNHEARD = "hosts_unheard"
    ISSUER_DOWN = "issuer_down"
    LIMIT_REACHED = "limit_reached"
    LIMITER_DOWN = "limiter_down"
    LOGS_DROPPED = "logs_dropped"
    NAMES_CONTESTED = "names_contested"
    NATS_DEGRADED = "nats_degraded"
    PLUGIN_FAILING = "plugin_failing"
    PORTS_EXHAUSTED = "ports_exhausted"
    REPORTS_REFUSED = "reports_refused"
    ROLLOUT_STUCK = "rollout_stuck"
    RESTART_NEEDED = "restart_needed"
    SECONDARY_LAGGING = "secondary_lagging"
    SIGNATURES_EXPIRING = "signatures_expiring"
    STATE_DOWN = "state_down"
    STATE_UNREADABLE = "state_unreadable"
    STATE_UNREPLICATED = "state_unreplicated"
    TUNNELS_MISSING = "tunnels_missing"
    WORKER_CRASHING = "worker_crashing"
    ZONE_REJECTED = "zone_rejected"
    ZONES_LOADING = "zones_loading"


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
    """What a problem can be about."""

    APP = "app"
    BUS = "bus"
    CERTIFICATE = "certificate"
    CLUSTER = "cluster"
    DOMAIN = "domain"
    GATEWAY = "gateway"
    HOST = "host"
    ROLLOUT = "rollout"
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

    kind: SubjectKind
    name: str

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"


@dataclass(frozen=True, slots=True)
class PartFault:
    """A fault as its part knows it: values, from which `catalogue.py` makes the text.

    Attributes:
        facts: the values in the text.
        subject: None for the gateway itself.
        severity: None for that of the catalogue.
        requests: how many requests it has affected, to sort by.
        affects: other subjects whose problems this one explains.
        apps: like `affects`, but the ids of apps, which may be very many.
        alone: it cannot follow from a problem of the whole gateway.
    """

    id: ProblemId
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

    id: ProblemId
    subject: Subject
    severity: Severity
    message: str
    effect: str
    next: str
    requests: int = 0

    @property
    def key(self) -> tuple[ProblemId, Subject]:
        """What makes it the same problem, however its numbers change."""
        return self.id, self.subject
