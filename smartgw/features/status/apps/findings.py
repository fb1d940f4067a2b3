"""Reports the apps whose status is not live, with one problem for each cause."""

import shlex
from collections.abc import Mapping
from typing import Final

from smartgw.base import slices
from smartgw.control.context import Context
from smartgw.control.health.events import summarize_names
from smartgw.control.live_status import HOST_REASONS, Status
from smartgw.features.hosts.monitor import HostMonitor
from smartgw.features.hosts.problems import APP_DOWN
from smartgw.telemetry.problem import Finding, Subject, SubjectKind

RESTART_SECONDS: Final = 10.0
"""How long an app may be down before it is reported, so that a restart pages nobody."""
_REPORTED: Final = (
    *HOST_REASONS,
    "upstream_missing",
    "upstream_unreachable",
    "policy_missing",
    "policy_unusable",
    "policy_bypassed",
)
"""The other reasons are intentional, or have their own problem."""


async def down_findings(
    context: Context,
    monitor: HostMonitor,
    down: Mapping[str, Status],
    serving: Mapping[str, Status],
    now: float,
) -> list[Finding]:
    """Return the findings for the apps that no other cluster owns. `now` is in Unix seconds.

    An app that is still being set up is reported only while its requests fail.
    """
    requested = {app: serving[app] for app in context.apps_without_hosts() if app in serving}
    statuses = {**down, **requested}
    by_reason: dict[str, list[str]] = {}
    async for app_id, status in slices.sliced(statuses.items()):
        if (
            status.reason in _REPORTED
            and now - status.since >= RESTART_SECONDS
            and app_id not in monitor.explained
            and context.apps.expects_hosts(app_id)
            and context.apps.owner(app_id) not in context.view.peers
        ):
            by_reason.setdefault(str(status.reason), []).append(app_id)
    findings = []
    for reason, unsorted in by_reason.items():
        apps = await slices.sort(unsorted, key=str)
        first = apps[0]
        facts = {"why": statuses[first].message, "next": statuses[first].next_step}
        if reason.startswith("no_hosts") and (advice := monitor.restart_advice(first)):
            facts = {"why": f"{facts['why']} {advice[0]}", "next": advice[1]}
        effect = f"Requests to {summarize_names(apps)} fail."
        if all(map(context.apps.is_catalog_only, apps)):
            effect = f"Model calls for {summarize_names(apps)} need another deployment."
        if apps[1:]:
            facts["why"] = f"{len(apps):,} apps are down for the same reason. {facts['why']}"
            subject = Subject("cause", f"{reason} in {context.settings.cluster}")
        else:
            effect += f" If that is intended: smartgw apps retire {shlex.quote(first)}"
            subject = Subject(SubjectKind.APP, first)
        findings.append(Finding(APP_DOWN, facts | {"effect": effect}, subject, tenant_apps=apps))
    return findings
