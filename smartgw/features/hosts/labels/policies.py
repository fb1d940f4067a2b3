"""Decides when a changed `smartgw.policy` label replaces the policy of an app or a path.

A label can replace only a policy that a label attached, and can never remove it. Each container
gets requests only under the policy of its own label, so a switch moves all requests from the old
replicas to the new ones in one step.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import cache
from typing import NamedTuple

from smartgw.features.apps.labeled_paths import read_paths
from smartgw.features.apps.queries import get_app, get_rules, is_tenant_suspended
from smartgw.features.apps.records import App
from smartgw.features.hosts.labels.plan import Agent, Request
from smartgw.features.hosts.policies import RequiredPolicy
from smartgw.routing.grants import host_grant
from smartgw.state.config_state import ConfigState

Scope = tuple[str, str]
"""An app's ID, and a path that is empty for the whole app."""


class Choice(NamedTuple):
    """The label of one container. The greatest choice wins.

    Attributes:
        is_viable: whether the container is ready, or its policy is already attached. A failed
            health check therefore causes no switch.
    """

    is_viable: bool
    created: int
    is_attached: bool
    policy: str
    request: Request


@dataclass(slots=True)
class PolicyChooser:
    """Follows the label of the newest container.

    A choice is applied only once, because gateways or clusters that see different containers would
    otherwise undo each other's writes forever.
    """

    _applied: dict[Scope, tuple[str, int]] = field(default_factory=dict)

    def switches(self, agents: Iterable[Agent], state: ConfigState) -> dict[Scope, Choice]:
        """Return the choices that should replace a policy."""
        before, self._applied = self._applied, {}
        switches = {}
        for scope, choices in _choices(agents, state).items():
            winner = max(choices)
            if winner.is_attached or before.get(scope) == (winner.policy, winner.created):
                self._applied[scope] = winner.policy, winner.created
            else:
                switches[scope] = winner
        return switches


def _choices(agents: Iterable[Agent], state: ConfigState) -> dict[Scope, list[Choice]]:
    paths = cache(lambda app_id: read_paths(get_rules(state, app_id)) or ())
    choices = defaultdict[Scope, list[Choice]](list)
    for agent in agents:
        for entry in agent.containers:
            app = get_app(state, entry.app) if entry.policy else None
            if app is None or not _may_choose(agent, app, state):
                continue
            by_path = {route.path: route.policy for route in paths(entry.app)}
            attached = by_path.get(entry.path) if entry.path else app.labeled_policy
            is_attached = entry.policy == attached
            required = RequiredPolicy(entry.policy, by_label=True)
            if is_attached or (attached and not required.error(state, replace(app, policy=None))):
                is_viable = is_attached or not entry.unready_reason
                request = Request(agent.agent_id, agent.grantor, entry.source)
                choice = Choice(is_viable, entry.created, is_attached, entry.policy, request)
                choices[entry.app, entry.path].append(choice)
    return choices


def _may_choose(agent: Agent, app: App, state: ConfigState) -> bool:
    """Return whether an agent may serve an app, and its token leaves the policy to labels."""
    return (
        not (agent.token and agent.token.policy)
        and host_grant(agent.granted).covers(app.app_id, app.effective_tenant)
        and not is_tenant_suspended(state, app.effective_tenant)
    )
