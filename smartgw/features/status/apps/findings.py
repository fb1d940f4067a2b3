"""Reports the apps whose requests fail as problems. Apps that share a known cause are grouped."""

import shlex
from collections.abc import Mapping
from typing import Final

from smartgw.base import slices
from smartgw.control.context import Context
from smartgw.control.health.events import summarize_names
from smartgw.control.live_status import HOST_FAULTS, Status
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.status.apps.decide import REQUESTS_FAILING, SUSTAINED_SECONDS, URL_FAILING
from smartgw.state.quorum import LostQuorum
from smartgw.telemetry.problem import (
    Finding,
    ProblemType,
    Severity,
    Subject,
    SubjectKind,
    TenantText,
)

_SOME_REQUESTS_FAIL: Final = "Those clients get an error or no response."
APP_DOWN: Final = ProblemType(
    id="app_down",
    severity=Severity.CRITICAL,
    message="{why}",
    effect="{effect}",
    next="{next}",
    tenant_text=TenantText(
        message="{app} is down.",
        effect="Its requests fail.",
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
_MAX_SEPARATE: Final = 20
"""More unexplained failures are grouped too, or they would crowd out all other problems."""
_NOT_REPORTED: Final = (
    "tenant_suspended",
    "app_suspended",
    "app_retired",
    "app_moving",
    "fixed_error",
)
"""The reasons that are intentional."""
_HOST_GONE: Final = ("no_hosts", "no_hosts_in_owner", "hosts_unreachable")


async def app_findings(
    context: Context,
    hosts: HostsFeature,
    down: Mapping[str, Status],
    failing: Mapping[str, Status],
    now: float,
    lost_quorum: LostQuorum | None = None,
) -> list[Finding]:
    """Return the findings about apps. `now` is in Unix seconds.

    Args:
        down: The apps to which the router cannot send requests.
        failing: The apps whose requests have been failing for a while. `since` is when `live`
            last changed.
        lost_quorum: The operator's choices, which a status omits because tenants read it.
    """
    statuses = {**down, **failing}
    findings = []
    by_reason: dict[str, list[str]] = {}
    unexplained: dict[tuple[ProblemType, str], list[str]] = {}
    async for app_id, status in slices.sliced(statuses.items()):
        if status.reason in _HOST_GONE and context.apps.is_temporary(app_id):
            continue  # the share has ended, even if visitors still come
        if status.reason in (REQUESTS_FAILING, URL_FAILING):
            # An app is degraded while it recovers from being down, which must not page again.
            if not status.live or now - status.since >= SUSTAINED_SECONDS:
                kind = APP_FAILING if status.live else APP_DOWN
                unexplained.setdefault((kind, status.reason), []).append(app_id)
        elif status.reason not in _NOT_REPORTED and (
            app_id in failing or _is_outage(context, app_id, status, now)
        ):
            # The owner's gateways report the app, because they know more about its hosts.
            owner = context.apps.owner(app_id)
            if owner not in context.view.peers or status.reason == "owner_unreachable":
                by_reason.setdefault(str(status.reason), []).append(app_id)
    for (kind, reason), unsorted in unexplained.items():
        # Anyone can request a broken URL over and over, which must not page the operator.
        severity = Severity.WARNING if reason == URL_FAILING else None
        effect = "The app is down." if kind is APP_DOWN else _SOME_REQUESTS_FAIL
        apps = await slices.sort(unsorted, key=str)
        for app_id in apps[:_MAX_SEPARATE]:
            status = statuses[app_id]
            facts = {"why": status.message, "effect": effect, "next": status.next_step}
            findings.append(Finding(kind, facts, Subject(SubjectKind.APP, app_id), severity))
        if rest := apps[_MAX_SEPARATE:]:
            facts = {
                "why": f"Requests to more apps are failing: {summarize_names(rest)}.",
                "effect": "Their clients get errors.",
                "next": "To list them: smartgw apps",
            }
            subject = Subject("cause", reason)
            findings.append(Finding(kind, facts, subject, severity, tenant_apps=rest))

    def serves_reads(app_id: str) -> bool:
        return statuses[app_id].reads_fail_over

    for reason, unsorted in by_reason.items():
        apps = await slices.sort(unsorted, key=str)
        read_only = await slices.select(apps, serves_reads)
        unserved = await slices.select(apps, lambda app_id: not serves_reads(app_id))
        # One app's message stands for all, so it must not promise a failover that others lack.
        first = (unserved or read_only)[0]
        facts = {"why": statuses[first].message, "next": statuses[first].next_step}
        if reason.startswith(("no_hosts", *HOST_FAULTS)) and (advice := _host_advice(hosts, apps)):
            facts = {"why": f"{facts['why']} {advice[0]}", "next": advice[1]}
        is_owner_lost = reason == "owner_unreachable"
        if is_owner_lost:
            # An app that has a standby can be restored at once.
            movable = statuses[(read_only or unserved)[0]]
            facts["next"] = lost_quorum.next if lost_quorum else movable.next_step
        effect = " ".join(
            f"{requests} to {summarize_names(names)} fail."
            for requests, names in (("Requests", unserved), ("Writes", read_only))
            if names
        )
        if all(map(context.apps.is_catalog_only, apps)):
            effect = f"Model calls for {summarize_names(apps)} need another deployment."
        if apps[1:]:
            facts["why"] = f"{len(apps):,} apps are down for the same reason. {facts['why']}"
            subject = Subject("cause", f"{reason} in {context.settings.cluster}")
        else:
            if not (is_owner_lost or lost_quorum):
                effect += f" If that is intended: smartgw apps retire {shlex.quote(first)}"
            subject = Subject(SubjectKind.APP, first)
        findings.append(Finding(APP_DOWN, facts | {"effect": effect}, subject, tenant_apps=apps))
    return findings


def _host_advice(hosts: HostsFeature, apps: list[str]) -> tuple[str, str] | None:
    """Return why apps have no hosts, and the next step. Starting a refused host would not help."""
    affected = set(apps)
    for host_id, refusals in hosts.registrar.all_refusals().items():
        if (app_id := min(affected.intersection(refusals), default=None)) is not None:
            why = f"Host {host_id} is refused: {refusals[app_id].message(app_id)}"
            return why, f"Remove the cause, and then check the host: smartgw hosts show {host_id}"
    return hosts.monitor.restart_advice(apps)


def _is_outage(context: Context, app_id: str, status: Status, now: float) -> bool:
    """Return whether an app that is down needs attention even though nobody requests it."""
    has_left = status.reason == "no_hosts" and not context.apps.expects_hosts(app_id)
    return now - status.since >= RESTART_SECONDS and not has_left
