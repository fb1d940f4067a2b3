"""What remains of a rollout that fails or is aborted. Does no I/O.

A staged change is not in force, so dropping it reopens nothing. The exceptions are a removed user
and a changed password, which may be the answer to a leak.
"""

import json
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from smartgw.base.wording import summarize_names
from smartgw.features.apps.combined_rules import Json, dump, is_guard
from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.queries import effective_rules, get_rules
from smartgw.features.apps.records import App, Policy, app_of_rules_key
from smartgw.features.apps.references import plugin_owners, policy_names
from smartgw.features.apps.rule_parts import rules_records
from smartgw.features.rollouts.records import GUARDS_DROPPED, REVOCATIONS
from smartgw.routing.rules.plugin_entry import POLICY
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.kinds import Record, path_of


class Remains(NamedTuple):
    """The change that keeps a rollout's revocations, and a clause each for them and its guards."""

    change: StateChange
    kept: str = ""
    dropped: str = ""


def remains_of(desired: ConfigState, staged: StateChange, since: int) -> Remains:
    """Return what stays of a staged change. Records written after revision `since` stay whole."""
    after, _ = desired.with_change(staged)
    change: dict[str, Record | None] = {}
    kept, dropped = [], []
    for key, record in staged.items():
        stored, app_id = desired.stored(key), app_of_rules_key(key)
        if stored is not None and stored.revision > since:
            continue
        current = desired.record(key)
        if isinstance(record, App) and isinstance(current, App):
            if record.policy not in (None, current.policy):
                dropped.append(f"policy {record.policy} in {path_of(key)}")
            continue
        if isinstance(record, Policy) and isinstance(current, Policy):
            old, new = current.content, record.content
            document = _with_revocations(old, old, new)
        elif app_id is not None:
            old, new = (get_rules(state, app_id) or b"{}" for state in (desired, after))
            expanded = (effective_rules(state, app_id) or b"{}" for state in (desired, after))
            document = _with_revocations(old, *expanded)
        else:
            continue
        if document != old:
            kept.append(path_of(key))
            if isinstance(current, Policy):
                change[key] = replace(current, content=document)
            elif app_id is not None:
                change |= rules_records(desired, app_id, document)
        names = {name for name, _, _ in _guards(new) - _guards(document)}
        dropped += (f"{name} in {path_of(key)}" for name in sorted(names))
    return Remains(
        change,
        f"{REVOCATIONS}were not restored: {summarize_names(kept)}" if kept else "",
        GUARDS_DROPPED + summarize_names(dropped) if dropped else "",
    )


def _guards(document: bytes) -> set[tuple[str, str, object]]:
    """Return the name, the settings and the route matches of each guard and policy."""
    rules = readable_rules(document)
    lists = [((), rules.plugins), *((route.matches, route.plugins) for route in rules.routes)]
    return {
        (plugin.name, plugin.text, matches)
        for matches, plugins in lists
        for plugin in plugins
        if plugin.name != POLICY and is_guard(plugin)
    } | {(f"policy {name}", "", ()) for name in policy_names(document)}


def _with_revocations(document: bytes, current: bytes, staged: bytes) -> bytes:
    """Return rules or a policy without the users and passwords that a staged version removes.

    Args:
        current, staged: Both versions with their policies expanded, as a guard may move into one.
    """
    rules = json.loads(document)
    before, after = [*_logins(json.loads(current))], [*_logins(json.loads(staged))]
    edited = [login for login in after if login not in before]
    for place, settings in _logins(rules):
        field = "users" if settings.get("users") else "emails"
        if not (listed := settings.get(field)) or (place, settings) in after:
            continue
        successors = [other for where, other in edited if where == place] or [
            # The guard may have moved, or its route may have another name.
            other
            for _, other in edited
            if not set(listed).isdisjoint(other.get(field) or ())
        ]
        if successors := [other for other in successors if _may_succeed(other, settings)]:
            remaining = (_users_in if field == "users" else _emails_in)(successors, listed)
            if not remaining and (settings.get("domains") or settings.get("groups")):
                del settings[field]
            else:  # if nobody is left, the staged users stand in, so that the app is not closed
                settings[field] = remaining or successors[0].get(field) or listed
    return document if rules == json.loads(document) else dump(rules)


def _may_succeed(staged: Json, settings: Json) -> bool:
    """Return False if the people that a staged guard does not list may get in another way."""
    is_same_method = bool(staged.get("users")) == bool(settings.get("users"))
    return is_same_method and {*staged.get("groups", ())} <= {*settings.get("groups", ())}


def _users_in(guards: Sequence[Json], users: dict[str, str]) -> dict[str, str]:
    """Return the users that any of the guards lists, with a new password if none has the old."""
    hashes = {
        name: [guard["users"][name] for guard in guards if name in guard["users"]] for name in users
    }
    return {
        name: users[name] if users[name] in staged else staged[0]
        for name, staged in hashes.items()
        if staged
    }


def _emails_in(guards: Sequence[Json], emails: list[str]) -> list[str]:
    """Return the addresses that any of the guards lists, by themselves or by their domain."""
    names = {
        name.lower()
        for guard in guards
        for name in (*guard.get("emails", ()), *guard.get("domains", ()))
    }
    return [each for each in emails if names & {each.lower(), each.lower().partition("@")[2]}]


def _logins(rules: Json) -> Iterator[tuple[tuple[str, str], Json]]:
    """Yield the route and plugin names of each guard that lists people, and its settings."""
    for owner in plugin_owners(rules):
        for entry in owner["plugins"]:
            for name in entry.keys() & {"basic_auth", "sign_in"}:
                yield (owner.get("name", ""), name), entry[name]
