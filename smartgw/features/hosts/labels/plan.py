"""Decides what container labels require of the shared state.

Containers are not part of the shared state, so a write is needed only when labels change.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from functools import cache, partial
from itertools import count
from typing import Final, NamedTuple

from smartgw.base.hostnames import canonical_hostname, wildcard_of
from smartgw.base.reserved_names import Reserved, default_label
from smartgw.features.apps.labeled_hostnames import BY_TOKEN, LabeledHostname, hostname_key
from smartgw.features.apps.queries import (
    app_names,
    app_tenant,
    get_app,
    name_holder,
    wildcard_holder,
)
from smartgw.features.apps.records import APPS, LABELED_HOSTNAMES, App, app_key
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangeRefused
from smartgw_hosts.cache import MIB, Memo
from smartgw_hosts.protocol.ids import namespace_of
from smartgw_hosts.shell import shell
from smartgw_hosts.tunnel.inventory import BACKEND_PREFIX, ContainerEntry, ContainerProblem

MAX_HOSTNAMES_PER_TOKEN: Final = 1_000
MAX_HOSTNAMES_PER_NAMESPACE: Final = 200
LABEL_REMOVED_SECONDS: Final = 10.0
"""How long a hostname is kept when the app's containers no longer request it."""
APP_STOPPED_SECONDS: Final = 300.0
"""How long a hostname is kept when its app has no containers, as during a restart."""

type Write = tuple[str, str]
"""A hostname and its app. An empty hostname stands for the app's paths and policy."""


@dataclass(frozen=True, slots=True)
class Agent:
    """An agent and its allowed containers. `token` is None if it was enrolled by its key."""

    agent_id: str
    token: EnrollmentToken | None
    containers: Sequence[ContainerEntry]
    refused: Mapping[str, str] = field(default_factory=dict)
    """Why the agent does not serve an app, by app ID."""
    granted: tuple[str, ...] = ()
    """The app patterns of the agent's enrollment."""

    @property
    def grantor(self) -> str:
        """The ID of the agent's token, or else of the agent."""
        return self.agent_id if self.token is None else self.token.token_id


@dataclass(frozen=True, slots=True, kw_only=True)
class LabelSettings:
    """The gateway's settings that affect labels.

    Attributes:
        peers: The other clusters, or None if there is no cluster directory.
    """

    cluster: str
    reserved: Reserved
    peers: Set[str] | None = None


class ContainerWrite(NamedTuple):
    """A container that needs a write."""

    agent_id: str
    grantor: str
    source: str


@dataclass(slots=True)
class LabelPlan:
    """What the current labels require.

    Attributes:
        apps: The apps that have containers.
        hostnames: The (hostname, app ID) pairs that containers request and may have.
        to_claim: The members of `hostnames` that this cluster does not hold yet.
        problems: The labels that cannot be applied, by agent ID.
    """

    apps: set[str] = field(default_factory=set)
    hostnames: set[tuple[str, str]] = field(default_factory=set)
    to_claim: dict[tuple[str, str], ContainerWrite] = field(default_factory=dict)
    problems: dict[str, list[ContainerProblem]] = field(default_factory=dict)


def plan_labels(agents: Iterable[Agent], state: ConfigState, policy: LabelSettings) -> LabelPlan:
    """Compare the labels of all agents with the shared state."""
    plan = LabelPlan()
    deployments = cache(partial(_deployments, state))  # needed only if a container has the label
    for agent in agents:
        problems = _plan_agent(plan, agent, state, policy)
        problems += _unused_deployments(agent, deployments)
        if problems:
            plan.problems[agent.agent_id] = problems
    return plan


def _deployments(state: ConfigState) -> set[tuple[str, str]]:
    """Return the ID and the app of every deployment in any catalog."""
    return {
        (deployment.deployment_id, deployment.app_id)
        for app in state.listed_records(APPS, App)
        for _, deployment in app.deployments
    }


def _unused_deployments(
    agent: Agent, deployments: Callable[[], Set[tuple[str, str]]]
) -> list[ContainerProblem]:
    """Report the containers that get no calls because no model has their deployment."""
    unused = {
        f"{container.deployment}={container.app}": container.source
        for container in agent.containers
        if container.deployment and (container.deployment, container.app) not in deployments()
    }
    return [
        ContainerProblem(
            source,
            f"smartgw.deployment: no model has the deployment {deployment}, so the container gets "
            f"no calls; change the label, or add {deployment} with `smartgw models set`",
        )
        for deployment, source in unused.items()
    ]


def _plan_agent(
    plan: LabelPlan, agent: Agent, state: ConfigState, policy: LabelSettings
) -> list[ContainerProblem]:
    """Add an agent's needs to the plan. Replicas are checked, and reported, only once."""
    apps: dict[str, str] = {}
    hostnames: dict[tuple[str, str], str] = {}
    for container in agent.containers:
        if container.app.startswith(BACKEND_PREFIX):
            continue  # the controller decides how a backend is reached
        apps.setdefault(container.app, container.source)
        for name in container.hostnames:
            hostnames.setdefault((name, container.app), container.source)
    problems = [
        ContainerProblem(source, f"smartgw.app: {agent.refused[app_id]}")
        for app_id, source in apps.items()
        if app_id in agent.refused
    ]
    plan.apps.update(apps)
    # Held hostnames come first, so that another app's labels cannot push them past the limit.
    held_first = sorted(hostnames, key=lambda pair: hostname_key(*pair) not in state.records)
    requested = Counter[str]()
    total = 0
    for name, app_id in held_first:
        source = hostnames[name, app_id]
        namespace = namespace_of(app_id)
        requested[namespace] += 1
        if namespace and requested[namespace] > MAX_HOSTNAMES_PER_NAMESPACE:
            if requested[namespace] == MAX_HOSTNAMES_PER_NAMESPACE + 1:
                problems.append(ContainerProblem(source, f"smartgw.hostnames: {_NAMESPACE_FULL}"))
            continue
        total += 1
        if total > MAX_HOSTNAMES_PER_TOKEN:
            problems.append(ContainerProblem(source, f"smartgw.hostnames: {_TOO_MANY_HOSTNAMES}"))
            break
        hostname, error = _parse_hostname(name)
        if not error and _has_by_other_means(app_id, hostname, state, policy):
            continue
        if error := error or _hostname_error(hostname, app_id, agent.token, state, policy):
            problems.append(ContainerProblem(source, f"smartgw.hostnames: {error}"))
        elif app_id not in agent.refused:
            request = ContainerWrite(agent.agent_id, agent.grantor, source)
            plan.hostnames.add((hostname, app_id))
            held = state.get(hostname_key(hostname, app_id), LabeledHostname)
            if held is None or policy.cluster not in held.clusters:
                plan.to_claim.setdefault((hostname, app_id), request)
    return problems


_NAMESPACE_FULL: Final = (
    f"a namespace can label at most {MAX_HOSTNAMES_PER_NAMESPACE} hostnames; use an Ingress"
)
_TOO_MANY_HOSTNAMES: Final = (
    f"a join token allows at most {MAX_HOSTNAMES_PER_TOKEN:,} hostnames; remove some, or add them "
    "with: smartgw apps set APP --hostnames NAME"
)


# IDNA is slow.
_CANONICAL_HOSTNAMES: Memo[str, str] = Memo(canonical_hostname, 4 * MIB, lambda name: 5 * len(name))


def _parse_hostname(name: str) -> tuple[str, str]:
    """Return a canonical hostname and "", or "" and an error."""
    try:
        return _CANONICAL_HOSTNAMES[name], ""
    except ValueError as error:
        return "", str(error)


def _has_by_other_means(
    app_id: str, hostname: str, state: ConfigState, policy: LabelSettings
) -> bool:
    """Return whether a hostname is the app's subdomain, or registered for it by an operator."""
    label, dot, parent = hostname.partition(".")
    if dot + parent in policy.reserved.zones:
        app = get_app(state, app_id)
        return label == (default_label(app_id) if app is None else app_names(state, app)[0])
    is_labeled = hostname_key(hostname, app_id) in state.records
    return not is_labeled and name_holder(state, hostname) == app_id


def _hostname_error(
    hostname: str,
    app_id: str,
    token: EnrollmentToken | None,
    state: ConfigState,
    policy: LabelSettings,
) -> str:
    """Return why an agent's container cannot have a hostname, or ""."""
    if policy.reserved.has_hostname(hostname):
        if policy.reserved.is_apex(hostname):
            return shell(
                t"a label cannot claim a base domain; run: smartgw apps set {app_id} "
                t"--hostnames {hostname}"
            )
        return (
            f"{hostname} is a name of the gateway or below a base domain; to choose the app's "
            "subdomain, change smartgw.app"
        )
    # Checked first, so that an agent learns nothing about the names outside its token.
    if token is None or not token.allows_hostname(hostname):
        return (
            f"the agent's join token does not allow {hostname}; invite the agent again with "
            f"--hostname {hostname}, or add the name to agent.hostnames (Helm) or to "
            "--agent-hostname (Compose)"
        )
    return _holder_error(hostname, app_id, state)


def _holder_error(hostname: str, app_id: str, state: ConfigState) -> str:
    for name in (hostname, wildcard_of(hostname)):
        if name_holder(state, name) not in (None, app_id):
            return f"{name} belongs to another app; remove it there, or choose another hostname"
    holder = wildcard_holder(state, hostname, listener=None)
    if holder is not None and holder.effective_tenant != app_tenant(state, app_id):
        return f"{hostname} is below another tenant's wildcard; choose another hostname"
    return ""


def fair_order(
    writes: Mapping[Write, ContainerWrite], retry_at: Mapping[Write, float], now: float
) -> list[Write]:
    """Return the writes that are due, in an order in which failing writes cannot starve others.

    Grantors take turns. Each one's new writes come first, followed by its longest-waiting retries.
    """
    due = [write for write in writes if retry_at.get(write, 0.0) <= now]
    due.sort(key=lambda write: retry_at.get(write, 0.0))
    turns = defaultdict[str, Iterator[int]](count)
    return sorted(due, key=lambda write: next(turns[writes[write].grantor]))


def claim(
    state: ConfigState, *, hostname: str, app_id: str, token_id: str, cluster: str
) -> StateChange:
    """Return the change with which a cluster holds a hostname. Raises ChangeRefused."""
    if error := _holder_error(hostname, app_id, state):
        raise ChangeRefused("name_taken", error)
    if get_app(state, app_id) is None:
        return {}
    held = state.get(hostname_key(hostname, app_id), LabeledHostname)
    if held is None:
        records = state.find(LabeledHostname, BY_TOKEN, token_id)
        counts = Counter(namespace_of(each.app_id) for each in records)
        namespace = namespace_of(app_id)
        if namespace and counts[namespace] >= MAX_HOSTNAMES_PER_NAMESPACE:
            raise ChangeRefused("too_many_hostnames", _NAMESPACE_FULL)
        if counts.total() >= MAX_HOSTNAMES_PER_TOKEN:
            raise ChangeRefused("too_many_hostnames", _TOO_MANY_HOSTNAMES)
        held = LabeledHostname(hostname, app_id, token_id, clusters=())
    return {held.key: replace(held, clusters=tuple(sorted({*held.clusters, cluster})))}


def release(state: ConfigState, *, key: str, policy: LabelSettings) -> StateChange:
    """Return the change with which this cluster gives up a hostname."""
    held = state.get(key, LabeledHostname)
    if held is None:
        return {}
    others = _other_clusters(held, policy)
    return {key: replace(held, clusters=others) if others else None}


def _other_clusters(held: LabeledHostname, policy: LabelSettings) -> tuple[str, ...]:
    """Return the other clusters that hold a hostname, omitting those that have been removed."""
    peers = policy.peers
    return tuple(
        cluster
        for cluster in held.clusters
        if cluster != policy.cluster and (peers is None or cluster in peers)
    )


class UnusedHostnames:
    """Tracks for how long this cluster's hostnames have not been requested by any container."""

    def __init__(self) -> None:
        self._since: dict[str, tuple[float, float]] = {}

    def due(
        self, plan: LabelPlan, state: ConfigState, policy: LabelSettings, now: float
    ) -> Collection[LabeledHostname]:
        """Return the hostnames to release. Call this regularly, with monotonic seconds."""
        previous = self._since
        self._since = {}
        due = []
        for held in state.listed_records(LABELED_HOSTNAMES, LabeledHostname):
            if (held.hostname, held.app_id) in plan.hostnames:
                continue
            if policy.cluster not in held.clusters and _other_clusters(held, policy):
                continue
            unused_at, running_at = previous.get(held.key, (now, now))
            if held.app_id not in plan.apps:
                running_at = now
            self._since[held.key] = unused_at, running_at
            if (
                now >= min(unused_at + APP_STOPPED_SECONDS, running_at + LABEL_REMOVED_SECONDS)
                or app_key(held.app_id) not in state.records
            ):
                due.append(held)
        return due
