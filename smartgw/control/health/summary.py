"""Decides whether all is well, for `smartgw status` and the dashboard alike.

An empty list of problems does not say that: an app can be down before it is reported, and a gateway
that has just started has not looked yet.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from smartgw.control.health.shared_problems import SharedProblem
from smartgw.telemetry.problem import Severity


@dataclass(frozen=True, slots=True, kw_only=True)
class ImpairedApps:
    """The apps that are not live, although nobody has turned them off.

    Attributes:
        worst: The IDs and JSON statuses of the first few, those that are down first.
        total: The number of such apps.
        is_complete: Whether every app has been checked.
        by_problem: For some tenants, the IDs of all their apps that fail, by problem ID.
        has_resumed_outage: Whether a critical outage has outlasted this gateway's restart. Its
            problem takes a few seconds to be listed again.
        turned_off: Sentences that count what is suspended, paused or sleeping.
    """

    worst: Sequence[tuple[str, Mapping[str, Any]]] = ()
    total: int = 0
    is_complete: bool = False
    by_problem: Mapping[str, Sequence[str]] = field(default_factory=dict)
    has_resumed_outage: bool = False
    turned_off: str = ""


def is_healthy(problems: Sequence[SharedProblem], apps: ImpairedApps) -> bool:
    """Return whether no unresolved problem is critical, whether or not it is listed again yet."""
    return not apps.has_resumed_outage and not any(
        item.problem.ended is None and item.problem.severity is Severity.CRITICAL
        for item in problems
    )


def summarize(
    problems: Sequence[SharedProblem],
    *,
    apps: ImpairedApps,
    silent: Collection[str],
    restarted_at: str | None,
) -> dict[str, Any]:
    """Return the JSON values of a `HealthSummary`.

    Args:
        silent: The gateways and clusters without a recent report, as the caller may name them.
    """
    active = [item for item in problems if item.problem.ended is None]
    listed = {item.problem.key for item in active}
    if any(item.problem.severity is not Severity.INFO for item in active):
        state, message = "problems", "Some problems need attention."
    elif apps.worst:
        state, message = "impaired", "These apps are not fully served."
    elif silent:
        names = ", ".join(sorted(silent))
        state, message = "unknown", f"The status is unknown, because {names} did not report."
    elif not apps.is_complete:
        state, message = "unknown", "The status is unknown until the gateway has checked all apps."
    elif apps.turned_off:
        state, message = "ok", f"{apps.turned_off} Nothing has failed."
    else:
        state, message = "ok", "Nothing is wrong."
    return {
        "state": state,
        "message": message,
        "turned_off": apps.turned_off,
        "healthy": is_healthy(problems, apps),
        "problem_count": sum(
            item.problem.count for item in active if item.shown_under not in listed
        ),
        "app_count": apps.total,
        "apps": [{"app_id": app_id, "status": status} for app_id, status in apps.worst],
        "more_apps": apps.total > len(apps.worst),
        "restarted_at": restarted_at,
    }
