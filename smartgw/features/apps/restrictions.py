"""Finds the changes that take access to an app away, which no gateway may miss unnoticed."""

from typing import Final

from smartgw.base.secrets import Secret
from smartgw.control.tenants.records import Tenant
from smartgw.features.apps.guards import plugin_guards
from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.queries import (
    changed_apps,
    effective_rules,
    get_app,
    get_rules,
    is_internal_app,
    is_tenant_suspended,
)
from smartgw.features.apps.records import PLATFORM, App, Policy, RulesHead
from smartgw.proxy.plugins.registry import PLUGINS
from smartgw.routing.access_config import OPEN_ACCESS
from smartgw.routing.app_config import AppState
from smartgw.state.config_state import ConfigState, StateChange, StateDiff
from smartgw.state.interface import Intent
from smartgw.state.kinds import Record

_MAX_COMPARED_APPS: Final = 2_000
"""Comparing more would hold up the event loop."""
_LIMITS: Final = ("body_limit", "rate_limit")
_GUARD_NAMES: Final = (
    b'"status"',  # an upstream that refuses requests
    *(f'"{name}"'.encode() for name, each in PLUGINS.items() if each.guard and name not in _LIMITS),
)


def restricted_apps(before: ConfigState, after: ConfigState, diff: StateDiff) -> list[str] | None:
    """Return the apps that may now refuse a request that they admitted before, or None for any."""
    changed = changed_apps(diff)
    if len(changed) > _MAX_COMPARED_APPS:
        return None
    platform_rules = get_rules(after, PLATFORM) if PLATFORM in changed else None
    if _may_guard(platform_rules) and platform_rules != get_rules(before, PLATFORM):
        return None
    if len(diff.written) == 1 and 0 not in diff.written:
        # No other gateway can know an earlier version of an app that this one change has created.
        changed = frozenset(app_id for app_id in changed if get_app(before, app_id) is not None)
    return [app_id for app_id in changed if _is_restricted(before, after, app_id)]


def _is_restricted(before: ConfigState, after: ConfigState, app_id: str) -> bool:
    old, new = get_app(before, app_id), get_app(after, app_id)
    if new is None:
        return old is not None
    if old is None:
        return any(_access_terms(after, new))
    terms = zip(_access_terms(before, old), _access_terms(after, new), strict=True)
    return any(new_term and new_term != old_term for old_term, new_term in terms)


def _access_terms(state: ConfigState, app: App) -> tuple[object, ...]:
    """Return everything that can keep a caller out of an app. For a public app, all are false."""
    rules = effective_rules(state, app.app_id)
    return (
        app.state is not AppState.ACTIVE,
        is_tenant_suspended(state, app.effective_tenant),
        is_internal_app(state, app.app_id),
        not (app.access or OPEN_ACCESS).anyone,
        app.listener,
        _may_guard(rules) and [rules],
    )


def _may_guard(rules: bytes | None) -> bool:
    """Return False if rules certainly keep nobody out. Parsing them would be too slow."""
    is_unreadable = rules == b""
    return is_unreadable or (rules is not None and any(name in rules for name in _GUARD_NAMES))


def note_revocation(state: ConfigState, change: StateChange, intent: Intent) -> None:
    """Tell the author if a change suspends or closes an app, or may remove a user."""
    call = intent.author
    if call is not None and not call.review.revokes:
        call.review.revokes = any(_revokes(state, key, new) for key, new in change.items())


def _revokes(state: ConfigState, key: str, new: Record | None) -> bool:
    old = state.record(key)
    if isinstance(new, Tenant):
        return new.suspended and not is_tenant_suspended(state, new.tenant)
    if isinstance(old, App) and isinstance(new, App):
        access = new.access or OPEN_ACCESS
        return (
            new.state not in (old.state, AppState.ACTIVE)
            or new.policy not in (old.policy, None)
            or (access.closed and not (old.access or OPEN_ACCESS).closed)
        )
    if isinstance(old, RulesHead) and new is not None:
        return bool(plugin_guards(readable_rules(get_rules(state, old.app_id)).all_plugins()))
    # A secret can be a user's password hash.
    return isinstance(old, Policy | Secret) and new is not None
