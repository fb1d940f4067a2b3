"""What tenants and secrets keep closed when they go back to an earlier version."""

from collections.abc import Iterator
from dataclasses import replace

from smartgw.base.secrets import Secret, find_secret_references, secret_key
from smartgw.control.tenants.records import Tenant, tenant_in, tenant_key
from smartgw.features.apps.combined_rules import is_guard
from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.queries import app_tenant, get_rules
from smartgw.features.apps.records import PLATFORM, App, Policy, RulesHead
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
    if name not in back.once(_tenants_with_apps):
        yield Kept(key, f"tenant {name} stays deleted", {key: marker})


def _tenants_with_apps(back: GoingBack) -> set[str]:
    return {app.effective_tenant for app in back.older.all_of(App)}


def keep_guard_secret(back: GoingBack, key: str) -> Iterator[Kept]:
    """Keep the current value of a secret that decides who gets in, such as a password hash."""
    secret = back.newest.get(key, Secret)
    if secret is None:
        return
    if key not in back.older.records:
        # Rules and policies bring along the secrets that they need, but settings do not.
        if key in stored_settings(back.newest).secret_keys:
            yield Kept(key, "", {key: secret})
    elif key in back.once(_guard_secrets):
        yield Kept(key, f"{describe_key(key)} keeps its current value", {key: secret})


def _guard_secrets(back: GoingBack) -> set[str]:
    """Return the keys of the secrets that a setting or a guard uses in either state."""
    keys: set[str] = set()
    for state in (back.older, back.newest):
        keys.update(stored_settings(state).secret_keys)
        for tenant, document in _documents(state):
            if find_secret_references(document):
                guards = filter(is_guard, readable_rules(document).all_plugins())
                for guard in guards:
                    names = find_secret_references(guard.text.encode())
                    keys.update(secret_key(tenant, name) for name in names)
    return keys


def _documents(state: ConfigState) -> Iterator[tuple[str | None, bytes | None]]:
    """Yield all policies and rules with their tenant, which is None for the platform."""
    for policy in state.all_of(Policy):
        yield policy.tenant, policy.content
    for app_id in (head.app_id for head in state.all_of(RulesHead)):
        yield None if app_id == PLATFORM else app_tenant(state, app_id), get_rules(state, app_id)
