"""Describes where a new or changed API key will not work as expected."""

from collections.abc import Iterator

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.features.apps.exposure import AccessLevel, direct_access
from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.queries import effective_rules, get_app
from smartgw.features.apps.records import App, Policy, policy_key
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.proxy.plugins.sign_in import SignInPlugin
from smartgw.routing.access_config import BUDGET_SCOPES, OPEN_ACCESS
from smartgw.state.config_state import ConfigState
from smartgw.state.effects import Effect, name_some
from smartgw_hosts.protocol.enrollment import allows
from smartgw_hosts.shell import shell


def key_effects(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    """Yield the effects of creating or changing an API key."""
    old, new = before.get(key, ApiKey), after.get(key, ApiKey)
    if new is None or new.revoked is not None:
        return
    known = old.apps if old is not None and old.tenant == new.tenant else ()
    for app_id in new.apps:
        if "*" not in app_id and app_id not in known and (text := _mismatch(after, new, app_id)):
            yield Effect(key, "ineffective", text)
    if old is None:
        return
    subject = f"key {new.key_id}"
    if lost := [app_id for app_id in old.apps if not allows(new.apps, app_id)]:
        yield Effect(key, "revoked", f"{subject} loses access to {name_some(lost)}")
    if old.expires is not None and new.expires is None:
        yield Effect(key, "exposed", f"{subject} no longer expires")
    for field, everything in (("apps", "*"), ("scopes", "* /*"), ("models", "*")):
        if everything in getattr(new, field) and everything not in getattr(old, field):
            yield Effect(key, "exposed", f"{subject} is no longer limited to certain {field}")
    for scope in BUDGET_SCOPES:
        units = getattr(old.budget, scope, None)
        if units is not None and getattr(new.budget, scope, None) is None:
            yield Effect(key, "removed", f"{subject} loses its budget {scope}={units}")
    if old.budget_group is not None and new.budget_group is None:
        yield Effect(key, "removed", f"{subject} leaves its budget group {old.budget_group}")


def _mismatch(state: ConfigState, key: ApiKey, app_id: str) -> str:
    """Return why a key does not control access to an app, or "" if it does."""
    app = get_app(state, app_id)
    # Another tenant's app must look like a missing one.
    if app is None or app.effective_tenant != key.tenant:
        return f"the key's tenant {key.tenant} has no app {app_id}; check the ID and the tenant"
    access = app.access or OPEN_ACCESS
    if (access.anyone or access.keys) and (advice := _sign_in_advice(state, key, app)):
        return advice
    if access.anyone:
        level = direct_access(state, app_id).level
        if level is AccessLevel.PRIVATE or (app.policy and level is AccessLevel.PARTLY_PUBLIC):
            return ""  # Requiring keys would lock out the people whom the app's guards admit.
        return (
            f"anyone can call app {app_id} without a key; to require one, set its callers to keys: "
            f"{shell(t'smartgw apps set {app_id} --callers keys')}"
        )
    return "" if access.keys else f"app {app_id} does not accept keys; add keys to its callers"


def _sign_in_advice(state: ConfigState, key: ApiKey, app: App) -> str:
    """Return how to get a key past a `sign_in` that guards a whole app, or "" if it passes."""
    for plugin in readable_rules(effective_rules(state, app.app_id)).plugins:
        if not isinstance(plugin, SignInPlugin) or not plugin.key_groups.isdisjoint(key.groups):
            continue
        group = min(plugin.key_groups or key.groups, default="scripts")
        steps = []
        if plugin.key_groups or not key.groups:
            steps.append(shell(t"run: smartgw api-keys set {key.key_id} --group {group}"))
        if not plugin.key_groups:
            steps.append(_allow_group_step(state, app, plugin, group))
        return (
            f"app {app.app_id} rejects this key, because sign_in admits only keys in its "
            f"key_groups; {' and then '.join(steps)}"
        )
    return ""


def _allow_group_step(state: ConfigState, app: App, plugin: SignInPlugin, group: str) -> str:
    tenant = app.effective_tenant
    policy = state.get(policy_key(tenant, app.policy), Policy) if app.policy else None
    entries = readable_rules(policy.content).plugins if policy else ()
    if all(entry.text != plugin.text for entry in entries):
        return f"add {group} to key_groups in the app's rules"
    tenant_option = t"" if tenant == DEFAULT_TENANT else t" --tenant {tenant}"
    return shell(t"run: smartgw policies set {app.policy}{tenant_option} --allow-key-group {group}")
