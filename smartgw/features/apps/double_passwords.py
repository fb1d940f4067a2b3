"""Warns when a request must pass both `basic_auth` and the password of a `sign_in`.

Both read the Authorization header of a program, and `sign_in` removes it. A browser gets in with
its session, so the operator would not notice that programs are locked out.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.queries import apps_with_policies, effective_rules, get_rules
from smartgw.features.apps.records import PLATFORM, POLICIES, Policy
from smartgw.routing.rules.plugin_entry import PluginEntry
from smartgw.state.config_state import ConfigState
from smartgw.state.effects import Effect
from smartgw.state.kinds import describe_key

_BOTH: Final = frozenset(("basic_auth", "sign_in"))


def double_password_effects(
    before: ConfigState, after: ConfigState, key: str, app_id: str
) -> Iterator[Effect]:
    """Yield a warning if a change to an app, its rules or the global plugins combines the two."""
    if _app_has_both(after, app_id) and not _app_has_both(before, app_id):
        yield _effect(key, "every app" if app_id == PLATFORM else f"app {app_id}")
    elif app_id == PLATFORM and _global_checks(after) - _global_checks(before):
        # The rules of all apps would take too long to read.
        for policy in after.listed_records(POLICIES, Policy):
            if _policy_has_both(after, policy):
                yield _effect(key, describe_key(policy.key))
                return


def policy_password_effects(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    """Yield a warning if a change to a policy combines the two, in it or in one of its apps."""
    old, new = before.get(key, Policy), after.get(key, Policy)
    if new is None or not _policy_checks(new) - _policy_checks(old):
        return
    if _policy_has_both(after, new):
        yield _effect(key, describe_key(key))
        return
    for app_id in apps_with_policies(after, {key}):
        if get_rules(after, app_id) is not None:
            yield from double_password_effects(before, after, key, app_id)


def _effect(key: str, subject: str) -> Effect:
    message = (
        f"{subject} requires both basic_auth and a sign_in password, which can lock out programs "
        "because they send only one password; remove one of the two"
    )
    return Effect(key, "ineffective", message)


def _app_has_both(state: ConfigState, app_id: str) -> bool:
    document = effective_rules(state, app_id) or b"{}"
    shared = _global_checks(state)
    if not all(name in shared or name.encode() in document for name in _BOTH):
        return False  # so that most changes need not parse the rules
    rules = readable_rules(document)
    shared |= _checks(rules.plugins)
    return shared == _BOTH or any(shared | _checks(each.plugins) == _BOTH for each in rules.routes)


def _policy_has_both(state: ConfigState, policy: Policy) -> bool:
    return _global_checks(state) | _policy_checks(policy) == _BOTH


def _global_checks(state: ConfigState) -> set[str]:
    return _checks(readable_rules(get_rules(state, PLATFORM)).plugins)


def _policy_checks(policy: Policy | None) -> set[str]:
    return set() if policy is None else _checks(readable_rules(policy.content).plugins)


def _checks(plugins: Iterable[PluginEntry]) -> set[str]:
    """Return the names of the plugins that check a password."""
    return {plugin.name for plugin in plugins if plugin.name in _BOTH and plugin.prompts}
