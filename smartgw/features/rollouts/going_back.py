"""What remains of a rollout that fails or is aborted. Does no I/O.

A staged change is not in force, so dropping it reopens nothing. The exceptions are a removed user
and a changed password, which may be the answer to a leak, and cannot harm anyone else.
"""

import json
from collections.abc import Iterator
from dataclasses import replace
from typing import Final, NamedTuple

from smartgw.base.wording import summarize_names
from smartgw.features.apps.combined_rules import Json, dump, is_guard
from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.queries import get_rules
from smartgw.features.apps.records import App, Policy, app_of_rules_key
from smartgw.features.apps.references import plugin_owners, policy_names
from smartgw.features.apps.rule_parts import rules_records
from smartgw.features.rollouts.records import GUARDS_DROPPED, REVOCATIONS
from smartgw.proxy.plugins.scrypt import NO_PASSWORD
from smartgw.routing.rules.plugin_entry import POLICY
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.kinds import Record, path_of

_PLUGINS_WITH_USERS: Final = ("basic_auth", "sign_in")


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
        elif app_id is not None:
            old, new = get_rules(desired, app_id) or b"{}", get_rules(after, app_id) or b"{}"
        else:
            continue
        if (document := _with_revocations(old, new)) != old:
            kept.append(path_of(key))
            if isinstance(current, Policy):
                change[key] = replace(current, content=document)
            elif app_id is not None:
                change |= rules_records(desired, app_id, document)
        names = {name for name, _, _ in _guards(new) - _guards(document)}
        dropped += (f"{name} in {path_of(key)}" for name in sorted(names))
    return Remains(
        change,
        f"{REVOCATIONS}kept: {summarize_names(kept)}" if kept else "",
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


def _with_revocations(old: bytes, staged: bytes) -> bytes:
    """Return rules or a policy without the users and passwords that a staged version removes."""
    if not all(b'"users"' in document for document in (old, staged)):
        return old
    rules = json.loads(old)
    before, after = [*_user_lists(rules)], [*_user_lists(json.loads(staged))]
    places = {place for place, _ in before}
    for place, settings in before:
        users = settings["users"]
        successors = [other["users"] for where, other in after if where == place] or [
            # The guard may have moved, or its route may have another name.
            other["users"]
            for where, other in after
            if where not in places and not users.keys().isdisjoint(other["users"])
        ]
        if successors and users not in successors:
            hashes = {name: hashed for each in successors for name, hashed in each.items()}
            remaining = {name: hashes[name] for name in users if name in hashes}
            # A guard needs a user, and those that the rollout adds are not in force.
            settings["users"] = remaining or dict.fromkeys(users, NO_PASSWORD)
    return old if rules == json.loads(old) else dump(rules)


def _user_lists(rules: Json) -> Iterator[tuple[tuple[str, str], Json]]:
    """Yield the route and plugin names of each guard that has users, and its settings."""
    for owner in plugin_owners(rules):
        for entry in owner["plugins"]:
            for name in _PLUGINS_WITH_USERS:
                if entry.get(name, {}).get("users"):
                    yield (owner.get("name", ""), name), entry[name]
