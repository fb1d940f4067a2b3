"""Decides when an app expires, and what is deleted with it. Times are Unix seconds."""

import math
from dataclasses import replace
from typing import Final, Literal, NamedTuple

from smartgw.control.tenants.records import tenant_key
from smartgw.features.apps.deleted import AppDeletions
from smartgw.features.apps.domain_keys import domains_of
from smartgw.features.apps.queries import is_tenant_suspended
from smartgw.features.apps.records import App, app_key
from smartgw.features.expiry.uptime import Uptime
from smartgw.features.hosts.former_hosts import without_grants
from smartgw.features.sign_in.links.records import Link
from smartgw.routing.app_config import AppState
from smartgw.state.config_state import ConfigState, StateChange, Stored
from smartgw.state.effects import Effect, name_some
from smartgw.state.interface import ChangeRefused, Intent

RETRY_SECONDS: Final = 30.0
_SUSPENSION_CHECK_SECONDS: Final = 3_600.0

type Cause = Literal["expires_at", "expire_after"]


class Verdict(NamedTuple):
    """The field that makes an app expire now, or else when to decide again.

    Attributes:
        is_outdated: The app's `expires_at` had passed before its record was written or restored.
    """

    cause: Cause | None = None
    next_check: float = math.inf
    is_outdated: bool = False


class _PastExpiry(ChangeRefused):
    status = 400


def first_check(stored: Stored | None) -> float:
    """Return the earliest time at which a record can expire, which is infinite for most."""
    if stored is None:
        return math.inf
    if isinstance(record := stored.record, Link):
        return record.expires
    assert isinstance(record, App)
    by_time = math.inf if record.expires_at is None else record.expires_at
    return min(by_time, stored.time + (record.expire_after or math.inf))


def judge(
    state: ConfigState, stored: Stored, uptime: Uptime, quiet: float | None, now: float
) -> Verdict:
    """Decide about an app. `quiet` is the seconds since its last request, or None if unknown."""
    app = stored.record
    assert isinstance(app, App)
    if now < (settled := uptime.settles_at(stored.time)):
        return Verdict(next_check=settled)
    if is_tenant_suspended(state, app.effective_tenant):
        return Verdict(next_check=now + _SUSPENSION_CHECK_SECONDS)
    since = max(stored.time, state.restored_at)
    # Somebody has brought such an app back, or has lost the change that gave it more time.
    is_outdated = app.expires_at is not None and app.expires_at <= since
    next_check = math.inf if app.expires_at is None or is_outdated else app.expires_at
    if next_check <= now:
        return Verdict("expires_at")
    if app.expire_after is not None and app.state is AppState.ACTIVE:
        if quiet is None:
            return Verdict(None, min(next_check, now + RETRY_SECONDS), is_outdated)
        # The tenant's last change may have ended a suspension, during which nobody could visit.
        tenant = state.stored(tenant_key(app.effective_tenant))
        since = max(since, now - quiet, tenant.time if tenant else 0.0)
        if (remaining := app.expire_after - uptime.seconds_between(since, now)) <= 0:
            return Verdict("expire_after")
        next_check = min(next_check, now + remaining)
    return Verdict(None, next_check, is_outdated)


def plan_expiry(deletions: AppDeletions, judged: Stored, state: ConfigState) -> StateChange:
    """Return the deletion of an app, unless it has changed since it was judged. Raises ApiError."""
    app = judged.record
    assert isinstance(app, App)
    key = app_key(app.app_id)
    if state.stored(key) != judged or is_tenant_suspended(state, app.effective_tenant):
        return {}
    return {**without_grants(state, app), **deletions.cascade(app.app_id, state), key: None}


def check_expiry(state: ConfigState, change: StateChange, intent: Intent, now: float) -> None:
    """Refuse a new `expires_at` in the past, so that a stale file does not revive its app."""
    if intent.undone_at or intent.rollout:
        return
    for key, app in change.items():
        if not isinstance(app, App):
            continue
        old = state.get(key, App) or replace(app, expires_at=None, expire_after=None)
        if app.expires_at not in (None, old.expires_at) and (app.expires_at or 0) <= now:
            raise _PastExpiry(
                "invalid_expiry",
                f"app {app.app_id}: expires_at has passed; set a later time, or remove the app",
            )
        if _expires(app) and not _expires(old) and (names := {*domains_of(state, app.app_id)}):
            message = f"when app {app.app_id} expires, it loses its domains {name_some(names)}"
            intent.warn(state, Effect(key, "notice", message))


def _expires(app: App) -> bool:
    return app.expires_at is not None or app.expire_after is not None
