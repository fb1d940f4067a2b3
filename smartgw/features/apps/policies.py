"""Keeps policies consistent with the records that name them.

A record may name a policy that does not exist. Rejecting it would leave an app public when a label
or annotation has a typing mistake, so the app is closed instead.
"""

from collections.abc import Iterator

from smartgw.features.apps.expansion import LeakingPolicy, MissingPolicy
from smartgw.features.apps.queries import (
    apps_to_validate,
    apps_with_policies,
    create_policy_command,
    policy_problem,
)
from smartgw.features.apps.records import POLICIES, Policy, policy_key
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.credentials import credentials_in
from smartgw.state.effects import name_some
from smartgw.state.interface import ChangeRefused
from smartgw.state.kinds import describe_key, kind_of


def require_policy(state: ConfigState, tenant: str, name: str) -> None:
    """Raise ChangeRefused unless a tenant has a policy."""
    if state.get(policy_key(tenant, name), Policy) is None:
        message = f"policy {name} does not exist; run: {create_policy_command(tenant, name)}"
        raise ChangeRefused("unknown_policy", message)


def policy_users(state: ConfigState, key: str, now: float) -> Iterator[str]:
    """Describe the apps that use a policy, and the valid credentials that reference it."""
    yield from (f"app {app_id}" for app_id in apps_with_policies(state, {key}))
    for other, credential in credentials_in(state).items():
        is_valid = credential.expires is None or credential.expires > now
        if is_valid and key in state.references(other):
            yield str(credential)


def check_policies(state: ConfigState, change: StateChange, now: float) -> None:
    """Raise ChangeRefused if a change deletes a policy in use, or makes rules too large."""
    policies = [key for key in change if kind_of(key) == POLICIES]
    if not policies and not state.listed(POLICIES):
        return
    after, _ = state.with_change(change)
    for key in policies:
        if change[key] is None and (users := name_some(policy_users(after, key, now))):
            raise ChangeRefused("in_use", f"{describe_key(key)} is needed by {users}")
    for app_id in sorted(apps_to_validate(state, change)):
        problem = policy_problem(after, app_id)
        if isinstance(problem, LeakingPolicy):
            raise ChangeRefused("unusable_policy", f"app {app_id}: {problem}")
        if problem is not None and not isinstance(problem, MissingPolicy):
            message = f"app {app_id}: {problem}; shorten the rules or the policy"
            raise ChangeRefused("unusable_policy", message)
