"""Describes which requests lose a guard when rules change.

Losing a guard needs `force`. Admitting more callers, such as a new colleague, is only a warning.
"""

from collections.abc import Iterable, Iterator

from smartgw.base.secrets import Secret, split_secret_reference
from smartgw.features.apps.double_passwords import double_password_effects, policy_password_effects
from smartgw.features.apps.exposure import AccessLevel, apps_routing_to, direct_access
from smartgw.features.apps.guard_changes import AutomaticNames, GuardChange, guard_changes
from smartgw.features.apps.holders import SITE_PREFIX
from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.queries import (
    apps_using,
    apps_with_policies,
    bypasses_policy,
    effective_rules,
    get_app,
    get_rules,
    is_internal_app,
    keyed_providers,
    policies_using,
    policy_keys_of,
    policy_problem,
)
from smartgw.features.apps.records import (
    APPS,
    PLATFORM,
    App,
    Policy,
    app_key,
    app_of_rules_key,
    rules_key,
)
from smartgw.features.apps.references import upstream_apps
from smartgw.state.config_state import ConfigState
from smartgw.state.effects import Effect, name_some
from smartgw.state.kinds import describe_key
from smartgw_hosts.tunnel.inventory import BACKEND_PREFIX


def rule_effects(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    """Yield the effects of changing or deleting an app's rules, or the global plugins."""
    app_id = app_of_rules_key(key)
    if app_id is None or (app_id != PLATFORM and get_app(after, app_id) is None):
        return
    old, new = get_rules(before, app_id), get_rules(after, app_id)
    yield from guard_effects(before, after, key, app_id)
    yield from double_password_effects(before, after, key, app_id)
    listed = (app.app_id for app in after.listed_records(APPS, App))
    yield from spending_effects(before, after, listed if app_id == PLATFORM else [app_id])
    for target in sorted({*upstream_apps(new).values()} - {*upstream_apps(old).values()}):
        # A Kubernetes backend is internal only so that its site is the one way to reach it.
        if app_id.startswith(SITE_PREFIX) and target.startswith(BACKEND_PREFIX):
            continue
        if bypasses_policy(get_app(after, app_id), get_app(after, target)):
            yield bypass_effect(app_id, target)
        elif is_internal_app(after, target) and direct_access(after, app_id).is_open:
            message = f"the public app {app_id} sends requests to the protected app {target}"
            yield Effect(app_key(target), "exposed", message)


def cross_app_effects(before: ConfigState, after: ConfigState, app_id: str) -> Iterator[Effect]:
    """Yield a warning for each route to an app that the app's new policy refuses."""
    if (app := get_app(after, app_id)) is None:
        return
    old = get_app(before, app_id)
    for sender in apps_routing_to(after, app_id):
        source = get_app(after, sender)
        if source is None or source.effective_tenant != app.effective_tenant:
            continue  # a tenant must not learn the names of other tenants' apps
        if bypasses_policy(source, app) and not bypasses_policy(get_app(before, sender), old):
            yield bypass_effect(sender, app_id)


def spending_effects(
    before: ConfigState, after: ConfigState, app_ids: Iterable[str]
) -> Iterator[Effect]:
    """Require `force` if callers without a credential can newly spend a provider's key."""
    for app_id in app_ids:
        if not (providers := keyed_providers(get_app(after, app_id))):
            continue
        access = direct_access(after, app_id)
        if direct_access(before, app_id).level in (access.level, AccessLevel.PUBLIC):
            providers -= keyed_providers(get_app(before, app_id))
        if providers and access.is_open:
            message = (
                f"callers without a credential may spend a provider's key through app {app_id}; "
                "to prevent that, set its callers to keys"
            )
            yield Effect(app_key(app_id), "exposed", message, needs_force=True)


def bypass_effect(source: str, target: str) -> Effect:
    """Return the warning for two apps for which `bypasses_policy` is true."""
    message = f"app {source} cannot send requests to app {target} unless it has the same policy"
    return Effect(app_key(target), "ineffective", message)


def guard_effects(
    before: ConfigState, after: ConfigState, key: str, app_id: str
) -> Iterator[Effect]:
    """Yield the effects on the guards in an app's rules and policies, attributed to `key`."""
    subject = "every app" if app_id == PLATFORM else f"app {app_id}"
    if problem := policy_problem(after, app_id):
        yield Effect(key, "ineffective", f"{subject} is not served, because {problem}")
    elif problem := policy_problem(before, app_id):
        is_dropped = len(policy_keys_of(after, app_id)) < len(policy_keys_of(before, app_id))
        message = f"{subject} is served again; it was closed because {problem}"
        yield Effect(key, "exposed" if is_dropped else "notice", message, needs_force=is_dropped)
    else:
        old, new = effective_rules(before, app_id), effective_rules(after, app_id)
        names = AutomaticNames.of(after, get_app(after, app_id))
        yield from _exposures(key, guard_changes(subject, old, new, names))


def policy_effects(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    """Yield the effects of creating or changing a policy."""
    yield from policy_password_effects(before, after, key)
    old, new = before.get(key, Policy), after.get(key, Policy)
    if new is None or not (users := apps_with_policies(before, {key})):
        return
    yield from spending_effects(before, after, users)
    apps = name_some(users)
    if old is None:
        yield Effect(key, "notice", f"{describe_key(key)} now applies to {apps}")
    else:
        subject = f"{describe_key(key)} (used by {apps})"
        yield from _exposures(key, guard_changes(subject, old.content, new.content))


def _exposures(key: str, changes: Iterable[GuardChange]) -> Iterator[Effect]:
    for message, needs_force in changes:
        yield Effect(key, "exposed", message, needs_force=needs_force)


def restored_passwords(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    """Yield a warning if a restore gives users of a policy or of rules an earlier password.

    Any other write that changes a password has asked for the new one, so it needs no warning.
    """
    old, new = (_passwords(state, key) for state in (before, after))
    if users := {name for name, _ in new - old} & {name for name, _ in old}:
        message = f"the earlier password of {name_some(users)} works again in {describe_key(key)}"
        yield Effect(key, "exposed", message, needs_force=True)
    if before.get(key, Secret) is not None and (secret := after.get(key, Secret)) is not None:
        yield from _passwords_in_secret(after, secret)


def returning_people(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    """Yield a warning if a rollback brings back a password."""
    if restored := _passwords(after, key) - _passwords(before, key):
        users = name_some({name for name, _ in restored})
        message = f"the earlier password of {users} works again in {describe_key(key)}"
        # A rollback ends the sessions of a hash that it can see.
        if any(split_secret_reference(hashed)[1] for _, hashed in restored):
            message += ", and so does any session that began with a password from a secret"
        yield Effect(key, "exposed", message)


def _passwords_in_secret(state: ConfigState, secret: Secret) -> Iterator[Effect]:
    """Yield a warning for each policy or rules document that uses a secret as a password.

    A key rotation also changes the stored secret, so the password itself may be the same.
    """
    keys = {secret.key}
    for owner in sorted({*policies_using(state, keys), *map(rules_key, apps_using(state, keys))}):
        users = {
            name
            for name, hashed in _passwords(state, owner)
            if split_secret_reference(hashed)[1] == secret.name
        }
        if users:
            message = (
                f"an earlier password of {name_some(users)} may work again in "
                f"{describe_key(owner)}, because secret {secret.name} is restored"
            )
            yield Effect(secret.key, "exposed", message, needs_force=True)


def _passwords(state: ConfigState, key: str) -> set[tuple[str, str]]:
    """Return the users and password hashes in the policy or the rules under a key."""
    document = None
    if (policy := state.get(key, Policy)) is not None:
        document = policy.content
    elif (app_id := app_of_rules_key(key)) is not None:
        document = get_rules(state, app_id)
    guards = (plugin.admits() for plugin in readable_rules(document).all_plugins())
    return {password for guard in guards if guard is not None for password in guard.passwords}
