"""Decides whether all is well, for `smartgw status` and the dashboard alike.

An empty list of problems does not say that: an app can be down before it is reported, and a gateway
that has just started has not looked yet.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True, kw_only=True)
class ImpairedApps:
    """The apps that are not live, although nobody has turned them off.

    Attributes:
        worst: The IDs and JSON statuses of the first few, those that are down first.
        is_complete: Whether every app has been checked.
    """

    worst: Sequence[tuple[str, Mapping[str, Any]]] = ()
    has_more: bool = False
    is_complete: bool = False


def summarize(
    *, has_problems: bool, apps: ImpairedApps, silent: Collection[str], restarted_at: str | None
) -> dict[str, Any]:
    """Return the JSON values of a `HealthSummary`.

    Args:
        has_problems: Whether an unresolved problem is a warning or critical.
        silent: The gateways and clusters without a recent report, as the caller may name them.
    """
    if has_problems:
        state, message = "problems", "Some problems need attention."
    elif apps.worst:
        state, message = "impaired", "These apps are not fully served."
    elif silent:
        names = ", ".join(sorted(silent))
        state, message = "unknown", f"The status is unknown, because {names} did not report."
    elif not apps.is_complete:
        state, message = "unknown", "The status is unknown until the gateway has checked all apps."
    else:
        state, message = "ok", "Nothing is wrong."
    return {
        "state": state,
        "message": message,
        "apps": [{"app_id": app_id, "status": status} for app_id, status in apps.worst],
        "more_apps": apps.has_more,
        "restarted_at": restarted_at,
    }
