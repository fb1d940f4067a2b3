"""What tenants and secrets keep closed when they go back to an earlier version."""

from collections.abc import Iterator
from dataclasses import replace

from smartgw.base.secrets import Secret, find_secret_references
from smartgw.control.tenants.records import Tenant, tenant_in, tenant_key
from smartgw.features.apps.combined_rules import is_guard
from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.queries import apps_using, get_rules, policies_using
from smartgw.features.apps.records import App, Policy
from smartgw.state.config_state import ConfigState, GoingBack, Kept
from smartgw.state.kinds import describe_key
from smartgw.state.settings import stored_settings


def keep_suspension(back: GoingBack, key: str) -> Iterator[Kept]:
    """Keep a tenant suspended."""
    new = back.newest.get(key, Tenant)
    if new is not None and new.suspended:
        old = tenant_in(back.older, new.tenant)
        if not old.suspended:
            message = f"tenant {new.tenant} stays suspended"
            yield Kept(key, message, {key: replace(old, suspended=True)})


def keep_deletion(back: GoingBack, key: str) -> Iterator[Kept]:
    """Keep refusing the JWTs of a deleted tenant, unless the tenant itself comes back."""
    marker, name = back.newest.record(key), key.partition(".")[2]
    if marker is None or tenant_key(name) in back.older.records:
        return
    if all(app.effective_tenant != name for app in back.older.all_of(App)):
        yield Kept(key, f"tenant {name} stays deleted", {key: marker})


def keep_guard_secret(back: GoingBack, key: str) -> Iterator[Kept]:
    """Keep the current value of a secret that decides who gets in, such as a password hash."""
    secret = back.newest.get(key, Secret)
    if secret is None:
        return
    if key not in back.older.records:
        # Rules and policies bring along the secrets that they need, but settings do not.
        if key in stored_settings(back.newest).secret_keys:
            yield Kept(key, "", {key: secret})
    elif _guards_access(back.newest, secret) or _guards_access(back.older, secret):
        yield Kept(key, f"{describe_key(key)} keeps its current value", {key: secret})


def _guards_access(state: ConfigState, secret: Secret) -> bool:
    keys = {secret.key}
    policies = filter(None, (state.get(key, Policy) for key in policies_using(state, keys)))
    documents = [get_rules(state, app_id) for app_id in apps_using(state, keys)]
    documents += [policy.content for policy in policies]
    return secret.key in stored_settings(state).secret_keys or any(
        is_guard(plugin) and secret.name in find_secret_references(plugin.text.encode())
        for document in documents
        for plugin in readable_rules(document).all_plugins()
    )
