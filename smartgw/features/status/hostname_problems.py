"""Reports the hostnames that need attention as one problem per cause."""

import heapq
from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

from smartgw.control.live_status import LiveState, Status
from smartgw.features.certificates.data.files import CERTIFICATE_EXPIRING
from smartgw.features.certificates.problems import CERTIFICATE_MISSING
from smartgw.features.status.hostname_verdict import ROUTING_REASONS
from smartgw.telemetry.problem import Finding, ProblemType, Severity, Subject

_MAX_EXAMPLES: Final = 3

DOMAIN_UNVERIFIED = ProblemType(
    id="domain_unverified",
    severity=Severity.INFO,
    message="A DNS or CDN correction is needed for {name}{why}.",
    effect="A name does not work reliably until its owner corrects it.",
    next="{next}",
)
DOMAIN_FAILING = ProblemType(
    id="domain_failing",
    severity=Severity.WARNING,
    message="Ownership can no longer be verified for {name}{why}.",
    effect="A domain stops being served 7 days after its proof disappears.",
    next="{next}",
)
HOSTNAME_UNREACHABLE = ProblemType(
    id="hostname_unreachable",
    severity=Severity.WARNING,
    message="Visitors cannot reach {name}{why}.",
    effect="Requests fail before they reach the app.",
    next="{next}",
)
HOSTNAME_PROBLEMS: Final = (DOMAIN_FAILING, DOMAIN_UNVERIFIED, HOSTNAME_UNREACHABLE)


class Name(NamedTuple):
    """A hostname and its app. `app_id` is "" for the gateways' own hostnames."""

    hostname: str
    app_id: str


class _Cause(NamedTuple):
    type: ProblemType
    reason: str


class _Affected(NamedTuple):
    status: Status
    is_critical: bool


def _cause_of(name: Name, status: Status) -> _Cause | None:
    """Return the group that a status belongs to, or None if it needs no attention."""
    match status.reason:
        case "ownership_incorrect" | "ownership_lost" | "stray_address":
            return _Cause(DOMAIN_UNVERIFIED, "setup")
        case "ownership_failing":
            return _Cause(DOMAIN_FAILING, status.reason)
        case reason if reason in ROUTING_REASONS and status.state is LiveState.PENDING:
            return _Cause(DOMAIN_UNVERIFIED, "setup")
        case str(reason) if reason in ROUTING_REASONS:
            return _Cause(HOSTNAME_UNREACHABLE, reason)
        # The certificates feature reports on the gateways' own certificates in more detail.
        case "certificate_missing" if name.app_id:
            return _Cause(CERTIFICATE_MISSING, status.reason)
        case "certificate_expiring" | "certificate_expired" if name.app_id:
            return _Cause(CERTIFICATE_EXPIRING, status.reason)
    return None


class HostnameProblems:
    """The hostnames that need attention, grouped by cause."""

    def __init__(self) -> None:
        self._causes: dict[Name, _Cause] = {}
        self._groups: dict[_Cause, dict[Name, _Affected]] = {}
        self._findings: list[Finding] | None = None

    def update(self, name: Name, status: Status | None, *, is_domain: bool = False) -> None:
        """Record whether a name reaches the gateways, or remove the name if `status` is None."""
        if (previous := self._causes.pop(name, None)) is not None:
            del self._groups[previous][name]
            self._findings = None
        if status is None or (cause := _cause_of(name, status)) is None:
            return
        # A customer who points a domain elsewhere must not page the operator.
        is_ours = not is_domain or cause.type is CERTIFICATE_EXPIRING
        affected = _Affected(status, is_critical=is_ours and status.state is LiveState.DOWN)
        self._causes[name] = cause
        self._groups.setdefault(cause, {})[name] = affected
        self._findings = None

    def findings(self) -> list[Finding]:
        """Return the operator's findings, which cover all hostnames."""
        if self._findings is None:
            groups = self._groups.items()
            self._findings = [_finding(cause, group) for cause, group in groups if group]
        return self._findings

    def findings_for(self, is_own_app: Callable[[str], bool]) -> Iterator[Finding]:
        """Yield the same findings, but count and name only the hostnames of some apps."""
        for cause, group in self._groups.items():
            own_apps = set(filter(is_own_app, {name.app_id for name in group} - {""}))
            if own_apps:
                own = {name: item for name, item in group.items() if name.app_id in own_apps}
                yield _finding(cause, own)


def _finding(cause: _Cause, group: Mapping[Name, _Affected]) -> Finding:
    """Describe a group, with the details of its most urgent or else its oldest member."""
    examples = heapq.nsmallest(
        _MAX_EXAMPLES,
        group,
        key=lambda name: (not group[name].is_critical, group[name].status.since, name),
    )
    status, is_critical = group[examples[0]]
    names = ", ".join(name.hostname for name in examples)
    prefix = ""
    if len(group) > 1:
        more = ", ..." if len(group) > len(examples) else ""
        names = f"{len(group):,} hostnames ({names}{more})"
        prefix = f"{examples[0].hostname}: "
    facts = {
        "name": names,
        "why": f". {prefix}{status.message.removesuffix('.')}",
        "next": f"{prefix}{status.next_step}",
    }
    if cause.type is CERTIFICATE_EXPIRING:
        facts["ends"] = "has expired" if cause.reason == "certificate_expired" else "expires soon"
        facts["effect"] = "No impact yet." if status.live else "Browsers refuse to connect."
    severity = Severity.CRITICAL if is_critical else None
    return Finding(cause.type, facts, Subject("hostnames", cause.reason), severity)
