"""Reports the hostnames that need attention as one problem per cause."""

import heapq
from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

from smartgw.control.live_status import LiveState, Status
from smartgw.features.certificates.data.validity import CERTIFICATE_NEEDED
from smartgw.features.status.hostname_verdict import ROUTING_REASONS
from smartgw.telemetry.problem import Finding, ProblemType, Severity, Subject

_MAX_EXAMPLES: Final = 3

HOSTNAME_MISCONFIGURED = ProblemType(
    id="hostname_misconfigured",
    severity=Severity.WARNING,
    message="A DNS or CDN correction is needed for {name}. {why}",
    effect="{effect}",
    next="{next}",
)
_SETUP: Final = "setup"
"""The cause of the names that have not worked yet, or whose owners have moved on."""
_UNCHECKED: Final = "unchecked"
"""The cause of the domains whose name servers the gateways cannot query."""


class Name(NamedTuple):
    """A hostname and its app. `app_id` is "" for the gateways' own hostnames."""

    hostname: str
    app_id: str


class _Cause(NamedTuple):
    type: ProblemType
    reason: str


class OrderFailure(NamedTuple):
    """A failed order's public code, and the certificate's status as the operator may read it."""

    code: str
    status: Status


class _Affected(NamedTuple):
    status: Status
    for_operator: Status
    is_critical: bool


def _cause_of(name: Name, status: Status) -> _Cause | None:
    """Return the group that a status belongs to, or None if it needs no attention."""
    match status.reason:
        case "ownership_incorrect" | "ownership_lost" | "stray_address":
            return _Cause(HOSTNAME_MISCONFIGURED, _SETUP)
        case reason if reason in ROUTING_REASONS and status.state is LiveState.PENDING:
            return _Cause(HOSTNAME_MISCONFIGURED, _SETUP)
        case str(reason) if reason in ROUTING_REASONS or reason == "ownership_failing":
            return _Cause(HOSTNAME_MISCONFIGURED, reason)
        case "certificate_untrusted":
            return _Cause(CERTIFICATE_NEEDED, "certificate_untrusted")
        # The certificates feature reports all other problems of the gateways' own names.
        case str(reason) if name.app_id and reason.startswith("certificate_"):
            return None if reason == "certificate_pending" else _Cause(CERTIFICATE_NEEDED, reason)
    return None


class HostnameProblems:
    """The hostnames that need attention, grouped by cause."""

    def __init__(self) -> None:
        self._causes: dict[Name, _Cause] = {}
        self._groups: dict[_Cause, dict[Name, _Affected]] = {}
        self._findings: list[Finding] | None = None

    def update(
        self,
        name: Name,
        status: Status | None,
        *,
        is_domain: bool = False,
        order: OrderFailure | None = None,
        for_operator: Status | None = None,
    ) -> None:
        """Record whether a name reaches the gateways, or remove the name if `status` is None.

        `for_operator` is a domain's ownership or routing status with the operator's next step.
        """
        if (previous := self._causes.pop(name, None)) is not None:
            del self._groups[previous][name]
            self._findings = None
        if status is None:
            return
        if for_operator is None or for_operator.reason != status.reason:
            for_operator = status
        cause = _cause_of(name, status)
        if for_operator is not status and str(status.reason).startswith("ownership_"):
            cause = _Cause(HOSTNAME_MISCONFIGURED, _UNCHECKED)
        if cause is None:
            return
        # A customer who points a domain elsewhere must not page the operator.
        is_ours = not is_domain or cause.type is CERTIFICATE_NEEDED
        if order is not None and cause.type is CERTIFICATE_NEEDED:
            for_operator = order.status
            cause = cause._replace(reason=f"{cause.reason} {order.code}".strip())
        is_critical = is_ours and status.state is LiveState.DOWN
        affected = _Affected(status, for_operator, is_critical=is_critical)
        self._causes[name] = cause
        self._groups.setdefault(cause, {})[name] = affected
        self._findings = None

    def findings(self) -> list[Finding]:
        """Return the operator's findings, which cover all hostnames."""
        if self._findings is None:
            groups = self._groups.items()
            self._findings = [
                _finding(cause, group, for_operator=True) for cause, group in groups if group
            ]
        return self._findings

    def findings_for(self, is_own_app: Callable[[str], bool]) -> Iterator[Finding]:
        """Yield the same findings, but count and name only the hostnames of some apps."""
        for cause, group in self._groups.items():
            own_apps = set(filter(is_own_app, {name.app_id for name in group} - {""}))
            if own_apps:
                own = {name: item for name, item in group.items() if name.app_id in own_apps}
                yield _finding(cause, own, for_operator=False)


def _finding(cause: _Cause, group: Mapping[Name, _Affected], *, for_operator: bool) -> Finding:
    """Describe a group, with the details of its most urgent or else its oldest member."""
    examples = heapq.nsmallest(
        _MAX_EXAMPLES,
        group,
        key=lambda name: (not group[name].is_critical, group[name].status.since, name),
    )
    first = group[examples[0]]
    status = first.for_operator if for_operator else first.status
    names = ", ".join(name.hostname for name in examples)
    prefix = ""
    if len(group) > 1:
        more = ", ..." if len(group) > len(examples) else ""
        names = f"{len(group):,} hostnames ({names}{more})"
        prefix = f"{examples[0].hostname}: "
    facts = {
        "name": names,
        "why": f"{prefix}{status.message}",
        "effect": "No impact yet." if status.live else "Requests fail before they reach the app.",
        "next": f"{prefix}{status.next_step}",
    }
    severity = Severity.CRITICAL if first.is_critical else None
    if cause.reason == _SETUP:
        severity = Severity.INFO
        facts["effect"] = "A name does not work reliably until its owner corrects it."
    return Finding(cause.type, facts, Subject("hostnames", cause.reason), severity)
