"""Tells facts from the rest of the state (contract 16.3).

Facts are in force at once: no earlier refusal and no rollout holds them back.
"""

from dataclasses import replace
from typing import Final

from smartgw.features.apps.records import App
from smartgw.routing.access_policy import OPEN, AppTerms
from smartgw.routing.policy import AppState
from smartgw.state.kinds import Record, kind_at

_CALLERS: Final = ("anyone", "keys", "sessions", "issuers")


def is_fact(key: str) -> bool:
    """Return whether all of a record is a fact. Of an app, only a part is."""
    return kind_at(key).staging is None


def with_facts(old: Record | None, new: Record | None) -> Record | None:
    """Return the record `old` with the facts of `new`: an app's state, and who may call it.

    An app without a record is active and open. It gets one only if the facts say otherwise.
    """
    if not isinstance(new, App):
        return old
    before = old if isinstance(old, App) else App(new.app_id, tenant=new.tenant)
    wanted = new.terms or OPEN
    terms = replace(
        before.terms or OPEN,
        anyone=wanted.anyone,
        keys=wanted.keys,
        sessions=wanted.sessions,
        issuers=wanted.issuers,
        internal=wanted.internal,
        public=wanted.public,
    )
    after = replace(before, state=new.state, terms=None if terms == OPEN else terms)
    return old if after == before else after


def with_narrower_facts(old: Record | None, new: Record | None) -> Record | None:
    """Return the record `old` with only those facts of `new` that let fewer requests in.

    This is for a change that is held back. It may open an app only because it also adds a guard.
    """
    if not isinstance(old, App) or not isinstance(new, App):
        return with_facts(old, new)
    had, has = old.terms or OPEN, new.terms or OPEN
    common = AppTerms(
        anyone=False,
        keys=had.keys and has.keys,
        sessions=had.sessions and has.sessions,
        issuers=tuple(rule for rule in had.issuers if rule in has.issuers),
    )
    if had.anyone:
        common = has
    elif has.anyone or not common.asks:
        common = had
    terms = replace(common, internal=had.internal or has.internal, public=had.public and has.public)
    state = old.state if new.state is AppState.ACTIVE else new.state
    return with_facts(old, App(new.app_id, state=state, terms=terms))


def with_later_facts(old: App, before: App, after: App) -> Record | None:
    """Return the app `old` with those facts of `after` that were otherwise `before`."""
    state = old.state if after.state is before.state else after.state
    had, has, kept = before.terms or OPEN, after.terms or OPEN, old.terms or OPEN
    same_callers = all(getattr(had, name) == getattr(has, name) for name in _CALLERS)
    exposure = kept if (had.internal, had.public) == (has.internal, has.public) else has
    callers = kept if same_callers else has
    terms = replace(callers, internal=exposure.internal, public=exposure.public)
    return with_facts(old, App(old.app_id, state=state, terms=terms))
