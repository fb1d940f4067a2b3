"""Rolls back a change of a policy's people without touching the others. Does no I/O."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from smartgw.features.apps.combined_rules import dump
from smartgw.features.apps.parsed import parse_rules
from smartgw.features.apps.records import Policy
from smartgw.features.changes.history import PastRecord
from smartgw.features.changes.summaries import without_people
from smartgw.state.config_state import ConfigState
from smartgw.state.parts import MAX_PART_BYTES


def rebased(state: ConfigState, item: PastRecord) -> PastRecord:
    """Return a change as if it had come last, if later changes concern only other people."""
    before, after, current = item.before, item.after, state.record(item.key)
    if not (isinstance(before, Policy) and isinstance(after, Policy)):
        return item
    if not isinstance(current, Policy) or current in (before, after):
        return item
    plugins = current.plugins
    if (
        not without_people(before.plugins)
        == without_people(after.plugins)
        == without_people(plugins)
    ):
        return item
    for old, new, users in zip(*map(_users, (before.plugins, after.plugins, plugins)), strict=True):
        for name in old | new:
            if old.get(name) in (new.get(name), users.get(name)):
                continue
            if users.get(name) != new.get(name):
                return item
            if name in old:
                users[name] = old[name]
            else:
                del users[name]
    content = dump({"plugins": plugins})
    if len(content) > MAX_PART_BYTES or parse_rules(content) is None:
        return item  # for example, nobody would be left
    return replace(item, before=replace(current, content=content), after=current)


def _users(plugins: list[dict[str, Any]]) -> Iterator[dict[str, str]]:
    """Yield the password hashes by name for each plugin, which are empty if it has none."""
    for entry in plugins:
        for settings in entry.values():
            users = settings.get("users") if isinstance(settings, dict) else None
            yield users if isinstance(users, dict) else {}
