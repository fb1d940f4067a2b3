"""Decides when the policy of a join token or a container label is attached to an app.

A host adds its policy to an app that has none, and `labels.policies` handles changed labels. Safety
does not depend on when that is stored, because the routing table keeps the host out of any app that
lacks the policy. Both end once an operator has removed or replaced that policy.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.features.apps.deleted import CONTROLLER_PREFIXES
from smartgw.features.apps.holders import LABELED_POLICY
from smartgw.features.apps.policy_history import get_history
from smartgw.features.apps.queries import app_tenant, create_policy_command
from smartgw.features.apps.records import (
    MAX_LABELS,
    App,
    Policy,
    injects_secrets,
    policy_key,
)
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.state.config_state import ConfigState
from smartgw_hosts.protocol.enrollment import split_pattern


class RequiredPolicy(NamedTuple):
    """The policy that must guard a host. With `by_label`, the host has chosen it itself."""

    name: str
    by_label: bool = False

    def is_overridden(self, state: ConfigState, app: App) -> bool:
        """Return whether an operator has taken this policy from the app, which hosts accept."""
        return self.name in get_history(state, app.app_id).overridden

    def host_error(self, state: ConfigState, app: App) -> str:
        """Like `error`, for a host, which never undoes an operator's change."""
        if app.policy != self.name and get_history(state, app.app_id).overrides_hosts(app):
            return (
                f"an operator has changed the policy of {{app}}, and it is not {self.name}; "
                f"run: smartgw apps set {{app}} --policy {self.name}"
            )
        return self.error(state, app)

    def error(self, state: ConfigState, app: App) -> str:
        """Return why the policy cannot guard an app, or "". `{app}` stands for the app's ID."""
        name, tenant = self.name, app.effective_tenant
        policy = state.get(policy_key(tenant, name), Policy)
        attach = f"smartgw apps set {{app}} --policy {name}"
        if policy is None:
            return f"policy {name} does not exist; run: {create_policy_command(tenant, name)}"
        if app.policy == name:
            return ""
        if app.policy is not None and not (self.by_label and app.labeled_policy):
            fix = "change the label" if self.by_label else "invite the host with that policy"
            return f"{{app}} has policy {app.policy} instead of {name}; {fix}, or run: {attach}"
        if app.app_id.startswith(CONTROLLER_PREFIXES):
            return f"{{app}} belongs to the Kubernetes controller, and lacks policy {name}"
        if self.by_label and injects_secrets(policy.plugins):
            return f"policy {name} passes secrets to its apps; to allow that, run: {attach}"
        if self.by_label and len(app.labels) >= MAX_LABELS:
            return f"{{app}} has no room for the label {LABELED_POLICY}; run: {attach}"
        if app.policy is not None:
            return (
                f"{{app}} has policy {app.policy} instead of {name}, and follows the label of its "
                "newest container; remove or recreate this one"
            )
        return ""

    def attach(self, app: App) -> App:
        """Return the app with this policy."""
        labels = dict(app.labels)
        labels.pop(LABELED_POLICY, None)
        if self.by_label:
            labels[LABELED_POLICY] = self.name
        return replace(app, policy=self.name, labels=tuple(sorted(labels.items())))


def token_policy_keys(state: ConfigState, token: EnrollmentToken) -> Iterator[str]:
    """Yield the keys of the policies that a token uses."""
    if token.policy:
        yield from (policy_key(tenant, token.policy) for tenant in token_tenants(state, token))


def token_tenants(state: ConfigState, token: EnrollmentToken) -> list[str]:
    """Return the tenants of a token's apps. New apps under `*@*` go to the default tenant."""
    named = (split_pattern(app)[1].strip("*") or app_tenant(state, app) for app in token.apps)
    return sorted({tenant or DEFAULT_TENANT for tenant in named})
