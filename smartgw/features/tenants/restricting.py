"""Recognizes the changes that only restrict access, which must work when memory has run out.

Each app has a fixed allowance for guards, so that this is no way around the limits.
"""

from dataclasses import replace
from typing import Final

from smartgw.base.secrets import Secret
from smartgw.control.tenants.records import Tenant
from smartgw.features.apps.queries import apps_of_keys, apps_with_policies, effective_rules
from smartgw.features.apps.records import App, Policy, RulesHead, RulesPart
from smartgw.features.apps.rules_memory import rules_memory, without_guards
from smartgw.features.dns.records import ZoneHead, zone_memory
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.kinds import Record, encode, kind_for

_GUARD_ALLOWANCE: Final = 32 << 10
"""The memory for an app's guards, which is enough for about 100 users or networks."""
_SMALL_RECORD_BYTES: Final = 2 << 10


def only_restricts(before: ConfigState, change: StateChange, *, by_platform: bool) -> bool:
    """Return whether all that a change adds are guards, within the allowance.

    The platform has that allowance for each change, and a tenant only once for each app.
    """
    if not all(_may_restrict(before.record(key), new) for key, new in change.items()):
        return False
    after, _ = before.with_change(change)
    apps = apps_of_keys(change) | apps_with_policies(before, change)
    apps.update(each.app_id for each in change.values() if isinstance(each, RulesHead))
    documents = {(effective_rules(before, app), effective_rules(after, app)) for app in apps}
    for old, new in documents:
        old_rest, old_guards = _memory_parts(old)
        new_rest, new_guards = _memory_parts(new)
        allowance = _GUARD_ALLOWANCE + (old_guards if by_platform else 0)
        has_grown = new_rest + new_guards > old_rest + old_guards
        if has_grown and (new_rest > old_rest or new_guards > allowance):
            return False
    return True


def _memory_parts(document: bytes | None) -> tuple[int, int]:
    """Return the memory that rules take without their guards, and what the guards add."""
    if not document:
        return 0, 0
    unguarded = without_guards(document)
    rest = 0 if unguarded is None else rules_memory(unguarded)
    return rest, rules_memory(document) - rest


def _may_restrict(old: Record | None, new: Record | None) -> bool:
    """Return whether one write can be part of a restriction. Rules are compared separately."""
    if new is None or isinstance(new, RulesHead | RulesPart):
        return True
    if isinstance(new, ZoneHead):
        return isinstance(old, ZoneHead) and zone_memory(new) <= zone_memory(old)
    if isinstance(new, Tenant):
        is_resumed = isinstance(old, Tenant) and old.suspended and not new.suspended
        return not is_resumed
    if kind_for(new).quota is None:
        return True
    is_small = len(encode(new)) <= _SMALL_RECORD_BYTES
    if isinstance(new, Policy):
        return old is not None or (is_small and without_guards(new.content) is None)
    if old is None:
        return is_small and isinstance(new, Secret)  # such as a password hash
    if isinstance(old, App) and isinstance(new, App):
        new = replace(new, policy=old.policy, state=old.state)
        # Closing an app turns `true` into `false`, or adds a few default values.
        if len(repr(new.access)) <= max(_SMALL_RECORD_BYTES, len(repr(old.access)) + 1):
            new = replace(new, access=old.access)
    return is_small or len(encode(new)) <= len(encode(old))
