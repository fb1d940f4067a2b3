"""Keeps a forced rollback from reopening what a later change has closed."""

from collections.abc import Mapping
from dataclasses import replace

from smartgw.features.apps.facts import with_facts
from smartgw.features.apps.queries import get_rules
from smartgw.features.apps.records import App, Policy, app_of_rules_key
from smartgw.features.apps.rule_effects import returning_people
from smartgw.features.apps.rule_parts import rules_records
from smartgw.features.changes.history import Content
from smartgw.features.domains.records import DomainClaim
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.effects import Effect
from smartgw.state.going_back import go_back
from smartgw.state.interface import Intent
from smartgw.state.kinds import Record
from smartgw.state.settings import SharedSettings


def with_later_guards(
    desired: ConfigState, rollback: StateChange, undone: Mapping[str, Content], intent: Intent
) -> StateChange:
    """Return a rollback that reopens only records that no later change has restricted.

    Args:
        undone: The content that the change to roll back wrote, by key.
    """
    written = {key: content for key, content in undone.items() if key in rollback}
    _, since = go_back(desired, _as_written(desired, written))
    restricted = {item.key for item in since}
    has_domains = any(isinstance(record, DomainClaim) for record in rollback.values())
    change = dict(rollback)
    for item in go_back(desired, rollback)[1] if restricted or has_domains else ():
        if item.key in restricted:
            change.update(item.change)
            message = (
                f"{item.message}, because a later change restricted it; to reopen it, roll back "
                "that change first, or edit it"
            )
            intent.warn(desired, Effect(item.key, "ineffective", message))
        elif isinstance(claim := item.change.get(item.key), DomainClaim) and claim.paused:
            intent.warn(
                desired, Effect(item.key, "exposed", f"domain {claim.domain} is no longer paused")
            )
    guarded = [key for key in written if app_of_rules_key(key) or desired.get(key, Policy)]
    after = desired.with_change(change)[0] if guarded else desired
    for key in guarded:
        for effect in returning_people(desired, after, key):
            intent.warn(desired, effect)
    return change


def _as_written(desired: ConfigState, written: Mapping[str, Content]) -> StateChange:
    """Return the records with guards as a change left them."""
    records: dict[str, Record | None] = {}
    for key, content in written.items():
        current = desired.record(key)
        if (app_id := app_of_rules_key(key)) is not None:
            assert isinstance(content, bytes | None)
            if content != get_rules(desired, app_id):
                records |= rules_records(desired, app_id, content)
        elif isinstance(current, App):
            # A rollback already keeps later changes to an app's state and callers.
            app = content if isinstance(content, App) else App(current.app_id)
            records[key] = with_facts(replace(app, tenant=current.tenant), current)
        elif isinstance(current, DomainClaim):
            was_paused = isinstance(content, DomainClaim) and content.paused
            records[key] = replace(current, paused=was_paused)
        elif isinstance(current, Policy):
            records[key] = content or replace(current, content=b'{"plugins":[]}')
        elif isinstance(current, SharedSettings):
            records[key] = content
    return records
