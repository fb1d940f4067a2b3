"""Merges the facts of one version of an app into another.

"Facts" are settings that take effect immediately, such as an app's state, owner and callers.
Neither a rejected earlier change nor a rollout delays them.
"""

from dataclasses import replace
from typing import Final

from smartgw.features.apps.records import App
from smartgw.routing.access_config import CALLER_KINDS, OPEN_ACCESS, AppAccessConfig
from smartgw.routing.app_config import AppState
from smartgw.state.config_state import links_at
from smartgw.state.kinds import Record

_CALLER_FIELDS: Final = (*CALLER_KINDS, "issuers")


def is_fact(key: str) -> bool:
    """Return whether the whole record takes effect immediately.

    This is false for app records, where only some fields take effect immediately.
    """
    return links_at(key).staging is None


def with_facts(old: Record | None, new: Record | None) -> Record | None:
    """Return `old` with the immediate settings of `new`: state, placement, callers, exposure."""
    if not isinstance(old, App) or not isinstance(new, App):
        return old
    new_access = new.access or OPEN_ACCESS
    copied = {name: getattr(new_access, name) for name in (*_CALLER_FIELDS, "internal", "public")}
    access = replace(old.access or OPEN_ACCESS, **copied)
    after = replace(old, state=new.state, access=None if access == OPEN_ACCESS else access)
    after = after.with_placement_of(new)
    return old if after == old else after


def with_narrower_facts(old: App, new: App) -> App:
    """Return `old` with those immediate settings of `new` that restrict access."""
    old_access, new_access = old.access or OPEN_ACCESS, new.access or OPEN_ACCESS
    common = AppAccessConfig(
        anyone=old_access.anyone and new_access.anyone,
        keys=old_access.keys and new_access.keys,
        sessions=old_access.sessions and new_access.sessions,
        issuers=tuple(rule for rule in old_access.issuers if rule in new_access.issuers),
    )
    if new_access.anyone and not old_access.anyone:
        common = old_access
    elif not new_access.anyone and (old_access.anyone or not common.checks_credentials):
        common = new_access  # an app must accept some kind of caller
    access = replace(
        common,
        internal=old_access.internal or new_access.internal,
        public=old_access.public and not new_access.internal,
    )
    state = old.state if new.state is AppState.ACTIVE else new.state
    merged = with_facts(old, App(new.app_id, state=state, access=access).with_placement_of(old))
    assert isinstance(merged, App)
    return merged


def opens_access(old: App, new: App) -> bool:
    """Return whether the immediate settings of `new` admit a caller whom `old` refuses."""
    before, after = old.access or OPEN_ACCESS, new.access or OPEN_ACCESS
    adds_callers = (
        after.anyone
        or after.keys > before.keys
        or after.sessions > before.sessions
        or not {*after.issuers} <= {*before.issuers}
    )
    return (
        (new.state is AppState.ACTIVE and old.state is not AppState.ACTIVE)
        or (adds_callers and not before.anyone)
        or after.internal < before.internal
        or after.public > before.public
    )


def with_later_facts(old: App, before: App, after: App) -> Record | None:
    """Return `old` with the immediate settings that changed between `before` and `after`."""
    state = old.state if after.state is before.state else after.state
    old_access, new_access, current_access = (
        before.access or OPEN_ACCESS,
        after.access or OPEN_ACCESS,
        old.access or OPEN_ACCESS,
    )
    same_callers = all(
        getattr(old_access, name) == getattr(new_access, name) for name in _CALLER_FIELDS
    )
    exposure = (
        current_access
        if (old_access.internal, old_access.public) == (new_access.internal, new_access.public)
        else new_access
    )
    callers = current_access if same_callers else new_access
    access = replace(callers, internal=exposure.internal, public=exposure.public)
    facts = App(old.app_id, state=state, access=access)
    moved = before.with_placement_of(after) != before
    return with_facts(old, facts.with_placement_of(after if moved else old))
