"""Tells facts from the rest of the state (contract 16.3).

Facts are in force at once: no refusal and no rollout holds them back.
"""

from dataclasses import replace
from typing import Final

from smartgw.callers.terms import OPEN
from smartgw.state.records import App, Record, RecordKind, kind_of

_MAY_WAIT: Final = frozenset((RecordKind.APPS, RecordKind.RULES, RecordKind.RULE_PARTS))


def is_fact(key: str) -> bool:
    """Return whether all of a record is a fact. Of an app, only a part is."""
    return kind_of(key) not in _MAY_WAIT


def with_facts(old: Record | None, new: Record | None) -> Record | None:
    """Return the record `old` with the facts of `new`: an app's state, and who may call it.

    An app without a record is active and open. It gets one only if the facts say otherwise.
    """
    if not isinstance(new, App):
        return old
    before = old if isinstance(old, App) else App(new.app_id)
    wanted = new.terms or OPEN
    terms = replace(
        before.terms or OPEN,
        anyone=wanted.anyone,
        keys=wanted.keys,
        sessions=wanted.sessions,
        issuers=wanted.issuers,
        internal=wanted.internal,
    )
    after = replace(before, state=new.state, terms=None if terms == OPEN else terms)
    return old if after == before else after
