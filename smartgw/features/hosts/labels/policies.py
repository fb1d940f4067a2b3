"""Decides when a changed `smartgw.policy` label replaces the policy of an app or a path.

A label can replace only a policy that a label attached, and can never remove it. Each container
gets requests only under the policy of its own label, so a switch moves all requests from the old
replicas to the new ones in one step. An older container never switches it back.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from typing import NamedTuple

from smartgw.features.apps.labeled_paths import read_paths
from smartgw.features.apps.policy_history import AppliedLabel, PolicyHistory, get_history
from smartgw.features.apps.queries import get_app, get_rules, is_tenant_suspended
from smartgw.features.apps.records import App
from smartgw.features.hosts.labels.plan import Agent, ContainerWrite
from smartgw.features.hosts.policies import RequiredPolicy
from smartgw.routing.grants import host_grant
from smartgw.state.config_state import ConfigState
from smartgw_hosts.tunnel.inventory import ContainerEntry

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
    request: ContainerWrite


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


def labeled_containers(
    agents: Iterable[Agent], state: ConfigState
) -> Iterator[tuple[App, ContainerEntry, ContainerWrite]]:
    """Yield the containers whose labels may choose a policy."""
    for agent in agents:
        for entry in agent.containers:
            app = get_app(state, entry.app) if entry.policy else None
            if app is not None and _may_choose(agent, app, state):
                yield app, entry, ContainerWrite(agent.agent_id, agent.grantor, entry.source)


def remember_labels(
    history: PolicyHistory, policies: Mapping[str, str | None], entries: Iterable[ContainerEntry]
) -> PolicyHistory:
    """Add the newest labels that are in effect to a history. `policies` is keyed by path."""
    applied = {path: label for path, label in history.applied.items() if policies.get(path)}
    for entry in entries:
        label, earlier = AppliedLabel(entry.policy, entry.created), applied.get(entry.path)
        is_later = not earlier or earlier.policy != label.policy or earlier.created < label.created
        if is_later and policies.get(entry.path) == entry.policy:
            applied[entry.path] = label
    labels = tuple((path, *label) for path, label in sorted(applied.items()))
    return replace(history, labels=labels)


def _choices(agents: Iterable[Agent], state: ConfigState) -> dict[Scope, list[Choice]]:
    paths = cache(lambda app_id: read_paths(get_rules(state, app_id)) or ())
    choices = defaultdict[Scope, list[Choice]](list)
    for app, entry, request in labeled_containers(agents, state):
        by_path = {route.path: route.policy for route in paths(entry.app)}
        attached = by_path.get(entry.path) if entry.path else app.labeled_policy
        is_attached = entry.policy == attached
        if is_attached or (attached and _may_replace(entry, app, state)):
            is_viable = is_attached or not entry.unready_reason
            choice = Choice(is_viable, entry.created, is_attached, entry.policy, request)
            choices[entry.app, entry.path].append(choice)
    return choices


def _may_replace(entry: ContainerEntry, app: App, state: ConfigState) -> bool:
    """Return whether a container's label can replace the one that is attached."""
    history = get_history(state, app.app_id)
    applied = history.applied.get(entry.path)
    is_older = applied is not None and entry.created < applied.created
    if is_older or (not entry.path and history.overrides_hosts(app)):
        return False
    return not RequiredPolicy(entry.policy, by_label=True).error(state, replace(app, policy=None))


def _may_choose(agent: Agent, app: App, state: ConfigState) -> bool:
    """Return whether an agent may serve an app, and its token leaves the policy to labels."""
    return (
        not (agent.token and agent.token.policy)
        and host_grant(agent.granted).covers(app.app_id, app.effective_tenant)
        and not is_tenant_suspended(state, app.effective_tenant)
    )
