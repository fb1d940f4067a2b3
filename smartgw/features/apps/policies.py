"""Keeps policies consistent with the records that name them."""

from collections.abc import Iterator

from smartgw.features.apps.expansion import LeakingPolicy, MissingPolicy
from smartgw.features.apps.holders import SERVED_LABEL, SITE_PREFIX, is_controller_app
from smartgw.features.apps.queries import (
    BY_POLICY,
    apps_to_validate,
    apps_with_policies,
    create_policy_command,
    get_app,
    get_rules,
    policy_keys_of,
    policy_problem,
)
from smartgw.features.apps.records import (
    POLICIES,
    App,
    Policy,
    app_key,
    app_of_key,
    app_of_rules_key,
    policy_key,
    rules_key,
)
from smartgw.features.apps.references import policy_names
from smartgw.routing.access_config import OPEN_ACCESS
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.credentials import find_credentials
from smartgw.state.effects import name_some
from smartgw.state.interface import ChangeRefused, Intent
from smartgw.state.kinds import describe_key, kind_of
from smartgw_hosts.containers.labels import POLICY_LABEL


def require_policy(
    state: ConfigState, tenant: str, name: str, *, prefix: str = "", for_one_app: bool = False
) -> None:
    """Raise ChangeRefused unless a tenant has a policy.

    Args:
        prefix: The start of the message.
        for_one_app: Whether the name is the policy of a single app, so that it may be a username
            that lacks its `user:`.
    """
    if state.get(policy_key(tenant, name), Policy) is not None:
        return
    fix = f"correct the name, or run: {create_policy_command(tenant, name)}"
    if for_one_app:
        fix = f"if {name} is a person, pass --policy user:{name}; otherwise, {fix}"
    raise ChangeRefused("unknown_policy", f"{prefix}policy {name} does not exist; {fix}")


def policy_users(state: ConfigState, key: str, now: float) -> Iterator[str]:
    """Describe the apps that use a policy, and the valid credentials that reference it."""
    yield from (f"app {app_id}" for app_id in apps_with_policies(state, {key}))
    for other, credential in find_credentials(state, BY_POLICY, key.rpartition(".")[2]).items():
        is_valid = credential.expires is None or credential.expires > now
        if is_valid and key in state.references(other):
            yield str(credential)


def check_policies(state: ConfigState, change: StateChange, now: float) -> None:
    """Raise ChangeRefused if a change deletes a policy in use, or attaches an unusable one."""
    policies = [key for key in change if kind_of(key) == POLICIES]
    apps = apps_to_validate(state, change)
    if not policies and not apps:
        return
    after, _ = state.with_change(change)
    for key in policies:
        if change[key] is None and (users := name_some(policy_users(after, key, now))):
            raise ChangeRefused("in_use", f"{describe_key(key)} is needed by {users}")
    for app_id in sorted(apps):
        problem = policy_problem(after, app_id)
        if isinstance(problem, LeakingPolicy):
            raise ChangeRefused("unusable_policy", f"app {app_id}: {problem}")
        if isinstance(problem, MissingPolicy):
            _require_added_policies(state, after, app_id)
        elif problem is not None:
            raise ChangeRefused(
                "unusable_policy", f"app {app_id}: {problem}; shorten the rules or the policy"
            )


def check_controller_apps(state: ConfigState, change: StateChange, intent: Intent) -> None:
    """Raise ChangeRefused if a caller sets the rules or the protection of a controller's app.

    The controller may create the app again at any time, with only what its objects say.
    """
    if intent.author is None or intent.permissions.is_controller:
        return
    for key in change:
        app_id = app_of_key(key) or app_of_rules_key(key) or ""
        old = get_app(state, app_id)
        new = change.get(app_key(app_id), old)
        if not (isinstance(new, App) and is_controller_app(app_id)):
            continue
        if old is None or SERVED_LABEL not in dict(old.labels).keys() & dict(new.labels).keys():
            continue
        before, after = old.access or OPEN_ACCESS, new.access or OPEN_ACCESS
        closes = (before.anyone and not after.anyone) or (after.internal and not before.internal)
        if key == rules_key(app_id) or closes or new.policy not in (None, old.policy):
            raise ChangeRefused(
                "conflict",
                f"app {app_id} takes its rules and protection from Kubernetes; to guard it, set "
                f"the annotation {POLICY_LABEL}: {new.policy or 'POLICY'} on its Ingress or route",
            )


def _require_added_policies(before: ConfigState, after: ConfigState, app_id: str) -> None:
    """Raise ChangeRefused if an app names a missing policy that it did not name before."""
    app = get_app(after, app_id)
    assert app is not None
    names = {app.policy} if app.policy else set()
    # The Kubernetes controller may not yet know that a policy was deleted. Rejecting its rules
    # would keep the old, unguarded ones in service, so the site is closed instead.
    if not app_id.startswith(SITE_PREFIX):
        names |= policy_names(get_rules(after, app_id))
    known = policy_keys_of(before, app_id)
    for name in sorted(names):
        if policy_key(app.effective_tenant, name) not in known:
            require_policy(
                after,
                app.effective_tenant,
                name,
                prefix=f"app {app_id}: ",
                for_one_app=name == app.policy,
            )
