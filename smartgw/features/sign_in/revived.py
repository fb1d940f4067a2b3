"""Finds the sessions that a password would revive when it is listed again."""

from collections.abc import Iterator

from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.queries import app_tenant, get_rules
from smartgw.features.apps.records import PLATFORM, Policy, app_of_rules_key
from smartgw.features.sign_in.data.sign_outs import ACCOUNT, SignOut, app_realm
from smartgw.proxy.plugins.sign_in import SignInPlugin, shared_realm
from smartgw.state.config_state import ConfigState, StateChange


def revived_sessions(before: ConfigState, change: StateChange, until: int) -> Iterator[SignOut]:
    """Yield a sign-out for each password that a change adds. `until` is in Unix milliseconds."""
    after, _ = before.with_change(change)
    for key in change:
        if (policy := after.get(key, Policy)) is not None:
            tenant, realm = policy.tenant, shared_realm(policy.name)
        elif (app_id := app_of_rules_key(key)) == PLATFORM:
            tenant = realm = ""
        elif app_id is not None and (owner := app_tenant(after, app_id)):
            tenant, realm = owner, app_realm(app_id)
        else:
            continue
        for account in _accounts(after, key) - _accounts(before, key):
            yield SignOut(tenant=tenant, realm=realm, user=ACCOUNT + account, until=until)


def sign_ins_at(state: ConfigState, key: str) -> list[SignInPlugin]:
    """Return the `sign_in` entries of the policy or the rules under a key."""
    content = None
    if (policy := state.get(key, Policy)) is not None:
        content = policy.content
    elif (app_id := app_of_rules_key(key)) is not None:
        content = get_rules(state, app_id)
    may_sign_in = content is not None and b'"sign_in"' in content  # saves parsing
    plugins = readable_rules(content).all_plugins() if may_sign_in else ()
    return [plugin for plugin in plugins if isinstance(plugin, SignInPlugin)]


def _accounts(state: ConfigState, key: str) -> set[str]:
    return {account for entry in sign_ins_at(state, key) for account in entry.accounts}
