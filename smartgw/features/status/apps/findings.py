"""Reports the apps whose requests fail as problems, each of which lasts until its app recovers."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

from smartgw.base.wording import summarize_names
from smartgw.control.context import Context
from smartgw.control.health.problems import outage_key
from smartgw.control.live_status import HOST_FAULTS, LiveState, Status
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.registry.records import HostState
from smartgw.features.status.apps.decide import REQUESTS_FAILING, SUSTAINED_SECONDS, URL_FAILING
from smartgw.state.quorum import LostQuorum
from smartgw.telemetry.problem import (
    Finding,
    ProblemKey,
    ProblemType,
    Severity,
    Subject,
    SubjectKind,
    TenantText,
)
from smartgw_hosts.shell import shell
from smartgw_hosts.tunnel.inventory import split_host_id

_SOME_REQUESTS_FAIL: Final = "Those clients get an error or no response."
APP_DOWN: Final = ProblemType(
    id="app_down",
    severity=Severity.CRITICAL,
    message="{why}",
    effect="{effect}",
    next="{next}",
    tenant_text=TenantText(
        message="{app} is down or read-only.",
        effect="Its writes fail, and so do its reads unless another cluster serves them.",
        next="For the cause and the fix: smartgw apps show {quoted}",
    ),
)
APP_FAILING: Final = ProblemType(
    id="app_failing",
    severity=Severity.CRITICAL,
    message="{why}",
    effect="{effect}",
    next="{next}",
    tenant_text=TenantText(
        message="Some requests to {app} fail.",
        effect=_SOME_REQUESTS_FAIL,
        next="For the cause and the fix: smartgw apps show {quoted}",
    ),
)
RESTART_SECONDS: Final = 10.0
"""How long an app may be down before it is reported, so that a restart pages nobody."""
_FIRST_REPORT_SECONDS: Final = 30.0
"""How long a cluster that is reachable again may take to report its hosts."""
_THRESHOLDS: Final = sorted((RESTART_SECONDS, SUSTAINED_SECONDS, _FIRST_REPORT_SECONDS))
MAX_SEPARATE: Final = 40
"""Further apps share a problem for each owner, or they would crowd out all other problems."""
_NOT_REPORTED: Final = ("tenant_suspended", "app_suspended", "app_retired", "fixed_error")
"""The reasons that are intentional."""
_HOST_GONE: Final = ("no_hosts", "no_hosts_in_owner", "hosts_unreachable")

type _Entry = tuple[ProblemType, str]
"""A type of problem, and the ID of an app that has it."""


class AppProblems:
    """Remembers which problem covers each app, because that must not change while it lasts."""

    def __init__(self, context: Context, hosts: HostsFeature) -> None:
        self._context = context
        self._hosts = hosts
        self._subjects: dict[_Entry, Subject] = {}
        """The subject of the problem that covers each entry, in the order in which they began."""
        self._separate: list[tuple[ProblemType, Subject, Status, str]] = []
        """The apps with a problem of their own, each with its `Finding.overflow`."""
        self._shared: list[Finding] = []
        self._valid = (0.0, 0.0)
        """The Unix times between which only a change of an app can alter the two lists."""

    def covers(self, app_id: str) -> bool:
        """Return whether the last findings included an app."""
        return (APP_DOWN, app_id) in self._subjects or (APP_FAILING, app_id) in self._subjects

    def is_reported_down(self, app_id: str, status: Status, now: float) -> bool:
        """Return whether the next findings will report an app as down."""
        return APP_DOWN in self._problems_of(app_id, status, now, is_failing=False)

    def findings(
        self,
        down: Mapping[str, Status],
        failing: Mapping[str, Status],
        routable: Mapping[str, Status],
        now: float,
        lost_quorum: LostQuorum | None = None,
        *,
        is_unchanged: bool = False,
    ) -> list[Finding]:
        """Return the findings about apps. `now` is in Unix seconds.

        Args:
            down: The apps to which the router cannot send all requests.
            failing: The apps whose requests have been failing for a while. `since` is when their
                state last changed.
            routable: The status of every app, regardless of the outcomes of its requests.
            lost_quorum: The operator's choices, which a status omits because tenants read it.
            is_unchanged: Whether the apps in `down` and `failing` are as in the previous call. In
                a large outage, visiting them every second would take a fifth of a core.
        """
        if not is_unchanged or not self._valid[0] <= now < self._valid[1]:
            self._classify(down, failing, routable, now)
        first_with_advice: dict[tuple[str, str], ProblemKey] = {}
        own = [
            self._own_finding(kind, subject, status, lost_quorum, overflow, first_with_advice)
            for kind, subject, status, overflow in self._separate
        ]
        return [*own, *self._shared]

    def _classify(
        self,
        down: Mapping[str, Status],
        failing: Mapping[str, Status],
        routable: Mapping[str, Status],
        now: float,
    ) -> None:
        """Decide which apps have a problem, and which problem covers each."""
        valid_until = math.inf
        statuses = {**down, **failing}
        for _, app_id in self._subjects:
            if (status := routable.get(app_id)) and _awaits_report(status, now):
                statuses.setdefault(app_id, status)
        entries: set[_Entry] = set()
        for app_id, status in statuses.items():
            kinds = self._problems_of(app_id, status, now, is_failing=app_id in failing)
            entries.update((kind, app_id) for kind in kinds)
            valid_until = min(valid_until, _next_threshold(status, now))
        if entries != self._subjects.keys():
            valid_until = now  # an app's problems also depend on those that it had before
        self._assign_subjects(entries)
        covered: dict[tuple[ProblemType, Subject], list[str]] = {}
        for (kind, app_id), subject in self._subjects.items():
            covered.setdefault((kind, subject), []).append(app_id)
        self._separate = []
        self._shared = []
        for (kind, subject), apps in covered.items():
            if subject.kind == SubjectKind.APP:
                app_id = subject.name
                self._separate.append((kind, subject, statuses[app_id], self._overflow(app_id)))
            else:
                self._shared.append(_shared_finding(kind, subject, apps, statuses.__getitem__))
        self._valid = now, valid_until

    def _problems_of(
        self, app_id: str, status: Status, now: float, *, is_failing: bool
    ) -> Iterator[ProblemType]:
        apps = self._context.apps
        was_down = (APP_DOWN, app_id) in self._subjects
        was_failing = (APP_FAILING, app_id) in self._subjects
        has_share_ended = status.reason in _HOST_GONE and apps.is_temporary(app_id)
        if status.reason in _NOT_REPORTED or has_share_ended:
            return
        if status.reason not in (REQUESTS_FAILING, URL_FAILING):
            has_left = status.reason == "no_hosts" and not apps.expects_hosts(app_id)
            if has_left and not is_failing:
                return
            # The owner's gateways report the app, because they know more about its hosts.
            is_ours = apps.owner(app_id) not in self._context.view.peers
            is_outage = is_failing or now - status.since >= RESTART_SECONDS
            may_report = is_ours or status.reason == "owner_unreachable"
            if was_down or (is_outage and may_report and status.reason != "app_moving"):
                yield APP_DOWN
        elif not status.live:
            yield APP_DOWN
        elif now - status.since >= SUSTAINED_SECONDS:
            # An app is degraded while it recovers from being down, which must not page again.
            yield APP_FAILING
        if was_failing:
            yield APP_FAILING  # an app that has gone on to be down has not recovered

    def _assign_subjects(self, entries: set[_Entry]) -> None:
        subjects = {entry: known for entry, known in self._subjects.items() if entry in entries}
        separate = sum(subject.kind == SubjectKind.APP for subject in subjects.values())
        new = sorted(entries - subjects.keys(), key=lambda entry: entry[1])
        for kind, app_id in new:
            if separate < MAX_SEPARATE:
                separate += 1
                subjects[kind, app_id] = Subject(SubjectKind.APP, app_id)
            else:
                subjects[kind, app_id] = Subject(SubjectKind.APPS, self._overflow(app_id))
        self._subjects = subjects

    def _overflow(self, app_id: str) -> str:
        return self._context.apps.owner(app_id) or self._context.settings.cluster

    def _own_finding(
        self,
        kind: ProblemType,
        subject: Subject,
        status: Status,
        lost_quorum: LostQuorum | None,
        overflow: str,
        first_with_advice: dict[tuple[str, str], ProblemKey],
    ) -> Finding:
        """Describe one app. Apps that have lost the same host are shown under the first of them."""
        app_id = subject.name
        facts = {"why": status.message, "next": status.next_step, "effect": _SOME_REQUESTS_FAIL}
        if kind is APP_FAILING:
            cause = None if status.live else (APP_DOWN.id, subject)
            return Finding(kind, facts, subject, _severity(status), cause=cause, overflow=overflow)
        facts["effect"] = self._effect(app_id, status)
        cause = None
        if status.lost_cluster:
            cause = outage_key(status.lost_cluster)
            facts["next"] = lost_quorum.next if lost_quorum else status.next_step
        elif advice := _host_advice(self._hosts, app_id, status):
            facts |= {"why": f"{status.message} {advice[0]}", "next": advice[1]}
            cause = first_with_advice.get(advice)
            first_with_advice.setdefault(advice, (kind.id, subject))
        if not (status.lost_cluster or lost_quorum or status.reason == REQUESTS_FAILING):
            retire = shell(t"If that is intended: smartgw apps retire {app_id}")
            facts["effect"] = f"{facts['effect']} {retire}"
        return Finding(kind, facts, subject, cause=cause, overflow=overflow)

    def _effect(self, app_id: str, status: Status) -> str:
        context = self._context
        if status.reason == REQUESTS_FAILING:
            return "The app is down."
        if context.apps.is_catalog_only(app_id):
            return f"Model calls for {app_id} need another deployment."
        requests = "Writes" if status.state is LiveState.READ_ONLY else "Requests"
        outage = context.heartbeat.outages.get(status.lost_cluster)
        where = f" through {context.settings.gateway}" if outage and outage.is_running else ""
        return f"{requests} to {app_id}{where} fail."


def problem_of(status: Status) -> ProblemType | None:
    """Return the problem that a lasting status amounts to, whichever gateway reports it."""
    if status.reason in (*_NOT_REPORTED, "app_moving"):
        return None
    if status.is_outage:
        return APP_DOWN
    return APP_FAILING if status.reason in (REQUESTS_FAILING, URL_FAILING) else None


def _next_threshold(status: Status, now: float) -> float:
    """Return when a status will have lasted long enough to be reported differently."""
    for seconds in _THRESHOLDS:
        if now < status.since + seconds:
            return status.since + seconds
    return math.inf


def _awaits_report(status: Status, now: float) -> bool:
    return status.reason == "hosts_unknown" and now - status.since < _FIRST_REPORT_SECONDS


def _severity(status: Status) -> Severity:
    # Anyone can request a broken URL over and over, which must not page the operator.
    return Severity.WARNING if status.reason == URL_FAILING else Severity.CRITICAL


def _shared_finding(
    kind: ProblemType, subject: Subject, apps: Sequence[str], status_of: Callable[[str], Status]
) -> Finding:
    statuses = list(map(status_of, apps))
    facts = {
        "why": f"Requests to more apps are failing: {summarize_names(apps)}.",
        "effect": "Their clients get errors.",
        "next": "To list them: smartgw apps",
    }
    severity = min(map(_severity, statuses), key=lambda each: each.rank)
    is_owner_lost = all(status.lost_cluster == subject.name for status in statuses)
    cause = outage_key(subject.name) if is_owner_lost else None
    return Finding(
        kind,
        facts,
        subject,
        severity,
        tenant_apps=apps,
        cause=cause,
        count=len(apps),
        overflow=subject.name,
    )


def _host_advice(hosts: HostsFeature, app_id: str, status: Status) -> tuple[str, str] | None:
    """Return why an app has no hosts, and the next step. Starting a refused host would not help."""
    if status.reason == "hosts_drained":
        return _drain_advice(hosts, app_id)
    if status.reason not in ("no_hosts", "no_hosts_in_owner", *HOST_FAULTS):
        return None
    for host_id, refusals in hosts.registrar.all_refusals().items():
        if app_id in refusals:
            why = f"Host {host_id} is refused: {refusals[app_id].message(app_id)}"
            return why, shell(
                t"Remove the cause, and then check the host: smartgw hosts show {host_id}"
            )
    return hosts.monitor.restart_advice([app_id])


def _drain_advice(hosts: HostsFeature, app_id: str) -> tuple[str, str] | None:
    for host in hosts.known.of_apps((app_id,)):
        if host.state is HostState.DRAINED and app_id in host.apps:
            # A container may be drained along with its agent.
            is_own_drain = host.host_id in hosts.known.drained
            name = host.host_id if is_own_drain else split_host_id(host.host_id)[0]
            command = shell(
                t"smartgw hosts undrain {name} --cluster {hosts.context.settings.cluster}"
            )
            return f"An operator has drained {name}.", f"Run: {command}"
    return None
