"""Names the hosts and upstream URLs that any worker of any gateway avoids, and warns about them."""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from smartgw.base.wording import summarize_names
from smartgw.control.context import Context
from smartgw.control.health.heartbeat import MAX_AVOIDED, MAX_NAME_LENGTH, ReportedAvoidance
from smartgw.control.live_status import AvoidedHost
from smartgw.features.hosts.known_hosts import KnownHosts
from smartgw.features.hosts.registry.records import HostState
from smartgw.proxy.worker import topics
from smartgw.proxy.worker.avoided_hosts import Avoidance
from smartgw.routing.host_score import HostFault
from smartgw.telemetry.metrics import Family, by_label
from smartgw.telemetry.problem import (
    Finding,
    ProblemType,
    Severity,
    Subject,
    SubjectKind,
    TenantText,
)
from smartgw_hosts.tasks import Tasks

HOST_AVOIDED: Final = ProblemType(
    id="host_avoided",
    severity=Severity.WARNING,
    message="Requests to {apps} avoid {hosts}.",
    effect=(
        "Other hosts take the load, but sticky sessions may stay on this one. This warning ends "
        "30 s after trial requests succeed again."
    ),
    next="Check the app's log on that host. For the failed requests: smartgw apps show {quoted}",
    tenant_text=TenantText(
        message="Requests to {app} avoid a host that keeps failing or is slow.",
        next="For the host and the cause: smartgw apps show {quoted}",
    ),
)
LASTING_SECONDS: Final = 30.0
"""How long an avoided host must keep failing before it is a problem."""
HOLD_SECONDS: Final = 30.0
"""A shorter pause does not end an avoidance, because a host may fail only some requests."""
_REFRESH_SECONDS: Final = 2.0
_MAX_SEPARATE: Final = 10
"""Further hosts share one problem, or they would crowd out all other problems."""
_MESSAGES: Final[dict[str, str]] = {
    HostFault.ERRORS: "5xx errors or no response",
    HostFault.TRUNCATED: "truncated responses",
    HostFault.TIMEOUTS: "timeouts",
    HostFault.REJECTIONS: "far more 4xx responses than the other hosts",
    HostFault.ABANDONED: "clients give up waiting",
    HostFault.SLOW: "slow responses",
}


class _Episode(NamedTuple):
    """A host's latest avoidance, its first bad result, and when a worker last reported it."""

    latest: Avoidance
    since: float
    seen_at: float


class AvoidanceHistory:
    """Merges the answers of a gateway's workers, and bridges the pauses in them."""

    def __init__(self) -> None:
        self._episodes: dict[tuple[str, str], _Episode] = {}

    def add(self, item: Avoidance, now: float) -> None:
        """Record that a worker avoids a host at the monotonic time `now`."""
        key = item.app_id, item.host
        before = self._episodes.get(key) or _Episode(item, item.failed_at, now)
        latest = item if item.failed_at >= before.latest.failed_at else before.latest
        self._episodes[key] = _Episode(latest, before.since, now)

    def report(
        self, is_in_use: Callable[[Avoidance], bool], now: float
    ) -> Iterator[ReportedAvoidance]:
        """Yield what was added at `now` or is lasting, and forget what has ended."""
        for key, (item, since, seen_at) in list(self._episodes.items()):
            lasting = item.failed_at - since >= LASTING_SECONDS
            if now - seen_at >= HOLD_SECONDS or not is_in_use(item):
                del self._episodes[key]
            elif lasting or seen_at == now:
                yield ReportedAvoidance(
                    app_id=item.app_id,
                    host=item.host[:MAX_NAME_LENGTH],
                    reason=item.fault.value,
                    lasting=lasting,
                )


class AvoidedHosts:
    """The avoided hosts of all gateways.

    Attributes:
        by_host: The entries for each cluster and host ID.
    """

    def __init__(self, context: Context, known: KnownHosts) -> None:
        self.by_app: dict[str, list[AvoidedHost]] = {}
        self.by_host: dict[tuple[str, str], list[AvoidedHost]] = {}
        self.findings: list[Finding] = []
        self._context = context
        self._known = known
        self._history = AvoidanceHistory()
        self._own: list[ReportedAvoidance] = []
        self._reported: tuple[ReportedAvoidance, ...] = ()
        context.heartbeat.reporters.append(lambda: {"avoided": self._reported})

    def start(self, tasks: Tasks) -> None:
        """Start following the workers and the other gateways."""
        tasks.every(_REFRESH_SECONDS, self._refresh, name="avoided hosts")

    def metric(self) -> Family:
        """Return the metric that counts this gateway's avoided hosts."""
        counts = dict.fromkeys(map(str, HostFault), 0)
        for reason in {item.host: item.reason for item in self._own}.values():
            counts[reason] += 1
        description = "Hosts and upstream URLs that this gateway avoids, by reason."
        return by_label("smartgw_hosts_avoided", description, "reason", counts, kind="gauge")

    async def _refresh(self) -> None:
        await self._read_own()
        merged: dict[tuple[str, str, str], AvoidedHost] = {}
        confirmed: set[AvoidedHost] = set()
        for cluster, item, is_remote in self._reports():
            key = cluster, item.host, item.app_id
            if key not in merged or (item.lasting and not merged[key].lasting):
                merged[key] = AvoidedHost(
                    app_id=item.app_id,
                    cluster=cluster,
                    host=item.host,
                    reason=HostFault(item.reason),
                    message=_MESSAGES[item.reason],
                    lasting=item.lasting,
                )
            if item.lasting and not is_remote:
                confirmed.add(merged[key])
        entries = [merged[key] for key in sorted(merged)]
        self.by_app = {}
        self.by_host = {}
        for entry in entries:
            self.by_app.setdefault(entry.app_id, []).append(entry)
            self.by_host.setdefault((entry.cluster, entry.host), []).append(entry)
        self.findings = avoided_findings(entries, confirmed)

    async def _read_own(self) -> None:
        context = self._context
        answers = await context.data_plane.call_all(topics.AVOIDED_HOSTS, None)
        now = time.monotonic()
        for answer in answers:
            for item in answer or ():
                self._history.add(item, now)
        current = self._history.report(self._is_in_use, now)
        self._own = list(current)
        reported = fit_in_report(self._own, context.apps.tenant_of)
        if reported != self._reported:
            self._reported = reported
            context.heartbeat.report_soon()

    def _is_in_use(self, item: Avoidance) -> bool:
        apps = self._context.apps
        if not (apps.is_active(item.app_id) and apps.avoids_bad_hosts(item.app_id)):
            return False
        host = self._known.find(item.host)
        return _is_url(item.host) if host is None else host.state is HostState.HEALTHY

    def _reports(self) -> Iterator[tuple[str, ReportedAvoidance, bool]]:
        """Yield each running gateway's entries, with its cluster and whether it is remote."""
        context = self._context
        yield from ((context.settings.cluster, item, False) for item in self._own)
        for gateway in context.heartbeat.presence():
            report = gateway.report
            for item in () if gateway.silent or report.leaving else report.avoided:
                # A tenant may run a remote gateway, which must not put advice into a problem.
                is_name = item.host.isprintable() and " " not in item.host
                is_its_app = report.receives_tenants([context.apps.tenant_of(item.app_id)])
                if is_name and is_its_app and item.reason in _MESSAGES:
                    yield report.cluster, item, bool(report.tenants)


def fit_in_report(
    items: Iterable[ReportedAvoidance], tenant_of: Callable[[str], str]
) -> tuple[ReportedAvoidance, ...]:
    """Choose the entries for a report. Tenants take turns, so that none crowds out the others."""
    turns = Counter[str]()
    ranked = []
    for item in sorted(items, key=lambda item: not item.lasting):
        tenant = tenant_of(item.app_id)
        turns[tenant] += 1
        ranked.append((turns[tenant], item))
    ranked.sort(key=lambda pair: pair[0])
    return tuple(item for _, item in ranked[:MAX_AVOIDED])


def avoided_findings(entries: Iterable[AvoidedHost], confirmed: set[AvoidedHost]) -> list[Finding]:
    """Return a finding for each host whose avoidance lasts, and for each app with such URLs.

    Args:
        confirmed: The entries from the platform's own gateways. The others come last and count
            only against their app, because a tenant's remote gateway could name any host.
    """
    groups: dict[Subject, list[AvoidedHost]] = {}
    for entry in sorted(entries, key=lambda entry: entry not in confirmed):
        if not entry.lasting:
            continue
        if _is_url(entry.host) or entry not in confirmed:
            subject = Subject(SubjectKind.APP, entry.app_id)
        else:
            subject = Subject(SubjectKind.HOST, entry.host)
        if subject not in groups and len(groups) >= _MAX_SEPARATE:
            subject = Subject("cause", HOST_AVOIDED.id)
        groups.setdefault(subject, []).append(entry)
    return [_finding(subject, group) for subject, group in groups.items()]


def _finding(subject: Subject, entries: Sequence[AvoidedHost]) -> Finding:
    apps = sorted({entry.app_id for entry in entries})
    hosts = {f"{entry.host} in {entry.cluster}": entry.message for entry in entries}
    facts = {
        "app": apps[0],
        "apps": summarize_names(apps),
        "hosts": summarize_names(f"{host} ({why})" for host, why in hosts.items()),
    }
    return Finding(HOST_AVOIDED, facts, subject, tenant_apps=apps)


def _is_url(host: str) -> bool:
    return "://" in host
