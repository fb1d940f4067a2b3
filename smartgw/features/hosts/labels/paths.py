"""Decides how `smartgw.path` and `smartgw.policy` labels change the rules and policies of apps.

A route outlives its containers, so that its requests never go to the containers of another path.
Safety does not depend on when a route is stored, because a container with a path gets requests only
from an upstream that names both its path and its policy.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass, field, replace

from smartgw.features.apps.deleted import CONTROLLER_PREFIXES
from smartgw.features.apps.domain_keys import DOMAINS
from smartgw.features.apps.labeled_hostnames import LabeledHostname
from smartgw.features.apps.labeled_paths import MAX_PATHS, LabeledPath, read_paths, write_paths
from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.policy_history import PolicyHistory, get_history
from smartgw.features.apps.queries import create_policy_command, get_app, get_rules
from smartgw.features.apps.records import (
    App,
    Policy,
    RulesHead,
    app_key,
    injects_secrets,
    policy_key,
    rules_key,
)
from smartgw.features.hosts.labels.plan import Agent, ContainerWrite, LabelPlan
from smartgw.features.hosts.labels.policies import (
    Choice,
    PolicyChooser,
    Scope,
    labeled_containers,
    remember_labels,
)
from smartgw.features.hosts.labels.times import changed_times
from smartgw.features.hosts.policies import RequiredPolicy
from smartgw.routing.grants import host_grant
from smartgw.routing.rules.document import HostSubset, path_group
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.kinds import claims_of
from smartgw.state.lookups import BY_APP
from smartgw_hosts.shell import shell
from smartgw_hosts.tunnel.inventory import ContainerEntry, ContainerProblem

_Wanted = Mapping[LabeledPath, Set[ContainerWrite]]
"""The containers of an app by their path, which is empty for those without the label."""


@dataclass(frozen=True, slots=True)
class LabelUpdate:
    """A change to an app or its rules. A failure is reported for `label` and `request`."""

    app: App
    old_rules: bytes | None
    old_history: PolicyHistory
    records: StateChange
    label: str
    request: ContainerWrite

    def change(self, state: ConfigState) -> StateChange:
        """Return the change, which is empty if the app or its rules have changed meanwhile."""
        app_id = self.app.app_id
        current = get_app(state, app_id), get_rules(state, app_id), get_history(state, app_id)
        is_current = current == (self.app, self.old_rules, self.old_history)
        return self.records if is_current else {}


def _update(
    state: ConfigState, app: App, records: StateChange, label: str, request: ContainerWrite
) -> LabelUpdate:
    rules, history = get_rules(state, app.app_id), get_history(state, app.app_id)
    return LabelUpdate(app, rules, history, records, label, request)


def _with_history(update: LabelUpdate, entries: Iterable[ContainerEntry]) -> LabelUpdate:
    """Store the labels in the same change as their policies."""
    app_id, history = update.app.app_id, update.old_history
    app, head = update.records.get(app_key(app_id)), update.records.get(rules_key(app_id))
    rules = head.content if isinstance(head, RulesHead) else update.old_rules
    policies = {route.path: route.policy or None for route in read_paths(rules) or ()}
    if isinstance(app, App):
        # Labels are in charge again, so nothing that an operator has undone may linger.
        history = replace(history, overridden=())
    policies[""] = (app if isinstance(app, App) else update.app).labeled_policy
    history = remember_labels(history, policies, entries)
    if history == update.old_history:
        return update
    return replace(update, records={**update.records, history.key: history})


@dataclass(slots=True)
class PathPlanner:
    """Remembers who last requested each route, to tell a removed label from a stopped container."""

    _requesters: dict[str, _Wanted] = field(default_factory=dict)
    _policies: PolicyChooser = field(default_factory=PolicyChooser)

    def plan(
        self, agents: Iterable[Agent], state: ConfigState, plan: LabelPlan
    ) -> dict[str, LabelUpdate]:
        """Return the changes by app ID, and add the rejected labels to `plan.problems`."""
        by_id = {agent.agent_id: agent for agent in agents}
        updates = self._updates(by_id, state, plan)
        unchanged: dict[str, LabelUpdate] = {}
        entries = defaultdict[str, list[ContainerEntry]](list)
        for app, entry, request in labeled_containers(by_id.values(), state):
            entries[app.app_id].append(entry)
            if app.app_id not in unchanged:
                unchanged[app.app_id] = _update(state, app, {}, "policy", request)
        for app_id, labeled in entries.items():
            update = _with_history(updates.get(app_id, unchanged[app_id]), labeled)
            if update.records:
                updates[app_id] = update
        for app, changed, request in changed_times(by_id.values(), state, plan):
            if app.app_id not in updates:  # otherwise it follows that write
                records = {app_key(app.app_id): changed}
                updates[app.app_id] = _update(state, app, records, "sleep-after", request)
        return updates

    def _updates(
        self, by_id: Mapping[str, Agent], state: ConfigState, plan: LabelPlan
    ) -> dict[str, LabelUpdate]:
        switches = self._policies.switches(by_id.values(), state)
        updates = {}
        for (app_id, path), choice in switches.items():
            if not path and (app := get_app(state, app_id)) is not None:
                switched = RequiredPolicy(choice.policy, by_label=True).attach(app)
                switch = {app_key(app_id): switched}
                updates[app_id] = _update(state, app, switch, "policy", choice.request)
        apps = {entry.app for agent in by_id.values() for entry in agent.containers if entry.path}
        apps.update(self._requesters)
        if not apps:
            return updates
        wanted = _wanted_paths(by_id.values(), apps, state)
        planned = defaultdict[str, set[str]](set)
        for hostname, app_id in plan.hostnames:
            planned[app_id].add(hostname)
        for app_id in apps:
            app = get_app(state, app_id)
            old = get_rules(state, app_id)
            stored = read_paths(old)
            dropped = self._find_dropped(app_id, stored or (), wanted[app_id])
            if app is None:
                continue
            if stored is None:
                errors = _unrouted(old, wanted[app_id])
            else:
                paths = {route.path: route for route in stored}
                names = planned[app_id] | _served_hostnames(state, app)
                routes = _Routes(state, app, names, paths, dropped, switches)
                errors = routes.update(wanted[app_id], by_id)
                if (new := write_paths(paths.values())) != old:
                    request = min(wanted[app_id][max(wanted[app_id])])
                    records = {rules_key(app_id): None if new is None else RulesHead(app_id, new)}
                    updates.setdefault(app_id, _update(state, app, records, "path", request))
            for request, error in errors:
                problem = ContainerProblem(request.source, f"smartgw.path: {error}")
                plan.problems.setdefault(request.agent_id, []).append(problem)
        return updates

    def _find_dropped(self, app_id: str, stored: Iterable[LabeledPath], wanted: _Wanted) -> _Wanted:
        """Return the containers that now run with other labels, by the route they left unused."""
        running = set[ContainerWrite]().union(*wanted.values())
        before = self._requesters.pop(app_id, {})
        requesters = {route: wanted.get(route) or before.get(route, set()) for route in stored}
        if requesters:
            self._requesters[app_id] = requesters
        return {
            route: relabeled
            for route in requesters.keys() - wanted
            if (relabeled := requesters[route] & running)
        }


@dataclass(slots=True)
class _Routes:
    """The next routes of an app. A label never removes the policy of a path."""

    state: ConfigState
    app: App
    hostnames: Set[str]
    paths: dict[str, LabeledPath]
    dropped: _Wanted
    switches: Mapping[Scope, Choice]

    def update(
        self, wanted: _Wanted, agents: Mapping[str, Agent]
    ) -> list[tuple[ContainerWrite, str]]:
        """Apply the labels, and return the containers that get no requests, with the reasons."""
        wanted_paths = {route.path for route in wanted}
        for route, requests in self.dropped.items():
            if route.policy or route.path in wanted_paths:
                continue
            if not all(self._permission_error(agents[each.agent_id]) for each in requests):
                del self.paths[route.path]
        # Longer paths go first, because containers without a path depend on the outcome for /.
        return [
            (request, error)
            for route in sorted(wanted, reverse=True)
            for request in sorted(wanted[route])
            if (error := self._add(route, agents[request.agent_id]))
        ]

    def _add(self, route: LabeledPath, agent: Agent) -> str:
        """Add a route, or return why that is not possible."""
        reset = shell(t"or rebuild the routes with: smartgw apps rules delete {self.app.app_id}")
        if not route.path:
            return f"/ has its own containers; add the label, {reset}" if "/" in self.paths else ""
        held = self.paths.get(route.path)
        if held == route:
            return ""
        if error := self._permission_error(agent):
            return error
        if held is None:
            if len(self.paths) >= MAX_PATHS:
                return f"an app has at most {MAX_PATHS} labeled paths; use another app, {reset}"
        elif held.policy not in ("", route.policy):
            choice = self.switches.get((self.app.app_id, route.path))
            if choice is None or choice.policy != route.policy:
                return self._policy_error(route.policy) or (
                    f"{route.path} has policy {held.policy}; set smartgw.policy to that, {reset}"
                )
        elif held.policy == route.policy and held not in self.dropped:
            return f"{route.path} keeps its earlier smartgw.strip-path; change the label, {reset}"
        error = self._policy_error(route.policy)
        # Without the policy, the route reserves the path but does not select the container.
        self.paths[route.path] = (held or LabeledPath(route.path)) if error else route
        return error

    def _permission_error(self, agent: Agent) -> str:
        app = self.app
        if app.app_id.startswith(CONTROLLER_PREFIXES) or (app.access and app.access.catalog):
            return f"{app.app_id} is a model catalog or belongs to an Ingress; use another app"
        for hostname in sorted(self.hostnames):
            if agent.token is None or not agent.token.allows_hostname(hostname):
                return (
                    f"the app is also served at {hostname}, which the agent's join token does not "
                    f"allow; invite the agent again with --hostname {hostname}"
                )
        return ""

    def _policy_error(self, name: str) -> str:
        if name in ("", self.app.policy):
            return ""
        tenant = self.app.effective_tenant
        policy = self.state.get(policy_key(tenant, name), Policy)
        if policy is None:
            return f"policy {name} does not exist; run: {create_policy_command(tenant, name)}"
        if injects_secrets(policy.plugins):
            return f"policy {name} passes secrets to its apps; choose another policy"
        return ""


def _wanted_paths(
    agents: Iterable[Agent], apps: Set[str], state: ConfigState
) -> Mapping[str, _Wanted]:
    wanted: dict[str, dict[LabeledPath, set[ContainerWrite]]] = {app_id: {} for app_id in apps}
    for agent in agents:
        grant = host_grant(agent.granted)
        for entry in agent.containers:
            app = get_app(state, entry.app) if entry.app in apps else None
            if app is not None and grant.covers(app.app_id, app.effective_tenant):
                route = LabeledPath(entry.path, entry.policy, entry.strip_path)
                request = ContainerWrite(agent.agent_id, agent.grantor, entry.source)
                wanted[entry.app].setdefault(route, set()).add(request)
    return wanted


def _served_hostnames(state: ConfigState, app: App) -> set[str]:
    """Return an app's own and labeled hostnames, and its custom domains that are being served."""
    labeled = (held.hostname for held in state.find(LabeledHostname, BY_APP, app.app_id))
    claims = map(state.record, state.find_keys(DOMAINS, BY_APP, app.app_id))
    return {*app.hostnames, *labeled, *(name for claim in claims for name in claims_of(claim))}


def _unrouted(document: bytes | None, wanted: _Wanted) -> list[tuple[ContainerWrite, str]]:
    """Return the containers with a path that the operator's own rules do not select."""
    upstreams = readable_rules(document).upstreams
    selected = {upstream.group for _, upstream in upstreams if isinstance(upstream, HostSubset)}
    errors = []
    for route, requests in wanted.items():
        if route.path and path_group(route.path, route.policy) not in selected:
            policy = route.policy and f', policy = "{route.policy}"'
            error = (
                "the app has its own rules, which labels never change; add a route to an upstream "
                f'with hosts = {{ path = "{route.path}"{policy} }}'
            )
            errors += [(request, error) for request in sorted(requests)]
    return errors
