"""Remembers in an app's labels which idle time and expiry a container's labels have given it."""

from dataclasses import replace
from typing import Any, Final

from smartgw.features.apps.records import App
from smartgw_hosts.tunnel.inventory import NO_TIMES, AppTimes

LABELED_TIMES: Final = "smartgw/labeled-times"


def labeled_times(app: App) -> tuple[AppTimes, int]:
    """Return the labels that were last applied, and when their container was created."""
    try:
        sleep_after, expire_after, expires_at, created = map(
            int, dict(app.labels).get(LABELED_TIMES, "").split("-")
        )
    except ValueError:
        return NO_TIMES, 0
    return AppTimes(sleep_after, expire_after, expires_at), created


def with_times(app: App, times: AppTimes, created: int) -> App:
    """Return the app with those of a container's labels that differ from the last ones."""
    applied, _ = labeled_times(app)
    fields: dict[str, Any] = {
        name: new or None
        for name, new, old in zip(AppTimes._fields, times, applied, strict=True)
        if new != old
    }
    if fields.get("expires_at"):
        fields["expires_at"] = float(times.expires_at)
    labels = dict(app.labels) | {LABELED_TIMES: "-".join(map(str, (*times, created)))}
    return replace(app, labels=tuple(sorted(labels.items())), **fields)
