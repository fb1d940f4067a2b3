"""Makes the writes that container labels require, and reports the labels that cannot be applied.

Every gateway does this for the agents that are connected to it. The writes are idempotent, and a
hostname is released only when all gateways of the cluster report it as unused.
"""

import logging
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Final

from smartgw.base.reserved_names import Reserved
from smartgw.control.context import Context
from smartgw.control.feature import Feature
from smartgw.control.health.heartbeat import MAX_UNUSED_HOSTNAMES
from smartgw.features.apps.labeled_hostnames import LabeledHostname
from smartgw.features.apps.queries import get_app
from smartgw.features.apps.records import LABELED_HOSTNAMES, app_key
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.labels.paths import LabelUpdate, PathPlanner
from smartgw.features.hosts.labels.plan import (
    Agent,
    ContainerWrite,
    LabelPlan,
    LabelSettings,
    UnusedHostnames,
    Write,
    claim,
    fair_order,
    plan_labels,
    release,
)
from smartgw.features.hosts.registration import POLICY_REFUSED
from smartgw.features.hosts.tunnels.feature import TunnelsFeature
from smartgw.state.config_state import ConfigState
from smartgw.state.interface import (
    BY_GATEWAY,
    ChangeRefused,
    Conflict,
    NameTaken,
    StateStore,
    StateUnavailable,
)
from smartgw.telemetry.problem import Finding, ProblemType, Severity, Subject
from smartgw_hosts.tunnel.inventory import NO_RESPONSE, ContainerProblem

WORKLOAD_REJECTED: Final = ProblemType(
    id="workload_rejected",
    severity=Severity.WARNING,
    message="{source}: {message}",
    effect="Some or all of its requests are not served, or not as its labels ask.",
    next="To list all problems that its agent reports: smartgw hosts show {agent}",
)
_MAX_REPORTED_SOURCES: Final = 30
"""Keeps the mistakes of a large cluster from crowding out other problems."""
_MAX_MESSAGES: Final = 3
_RETRY_SECONDS: Final = 15.0
_WRITES_PER_ROUND: Final = 50
"""Limits claims per second, so that agents cannot crowd out other writers."""

_NO_STATE: Final = ConfigState()

_log = logging.getLogger(__name__)


class LabelsFeature(Feature):
    """Applies the container labels of the connected agents."""

    problems = (WORKLOAD_REJECTED,)

    def __init__(self, context: Context, hosts: HostsFeature, tunnels: TunnelsFeature) -> None:
        super().__init__(context)
        self.unused: Sequence[LabeledHostname] = ()
        """The hostnames that this gateway is ready to release."""
        self._hosts = hosts.dialed
        self._tunnels = tunnels.service
        self._registrar = hosts.registrar
        self._inputs: tuple[Sequence[Agent], LabelSettings] | None = None
        self._state: ConfigState | None = None
        self._plan = LabelPlan()
        self._paths = PathPlanner()
        self._updates: Mapping[str, LabelUpdate] = {}
        self._timers = UnusedHostnames()
        self._failures: dict[Write, tuple[str, float]] = {}
        context.heartbeat.reporters.append(
            lambda: {"unused_hostnames": tuple(held.hostname for held in self.unused)}
        )

    async def check(self, now: float) -> Sequence[Finding]:
        self._update(now)
        return label_findings(self._problems())

    def _problems(self) -> Iterator[tuple[str, ContainerProblem]]:
        """Omit that a sleeping app is down. Its agent may not know that it sleeps."""
        stopped: dict[str, set[str]] = {}
        for agent_id, problem in self._hosts.problems():
            is_down = problem.message.startswith(NO_RESPONSE)
            if is_down and agent_id not in stopped:
                stopped[agent_id] = self._stopped_sources(agent_id)
            if not (is_down and problem.source in stopped[agent_id]):
                yield agent_id, problem

    def _stopped_sources(self, agent_id: str) -> set[str]:
        state = self.context.state or _NO_STATE
        return {
            entry.source
            for entry in self._hosts.containers(agent_id).values()
            if entry.unready_reason and not (entry.asleep or entry.times.sleep_after)
            if (app := get_app(state, entry.app)) and app.sleep_after
        }

    def _update(self, now: float) -> None:
        """Compare the labels with the shared state, and start the writes that are needed."""
        state = self.context.state or _NO_STATE
        agents = self._agents()
        if not (agents or self._plan.apps or self.unused or state.listed(LABELED_HOSTNAMES)):
            return
        policy = self._policy()
        if state is not self._state or (agents, policy) != self._inputs:
            self._state = state
            self._inputs = agents, policy
            self._plan = plan_labels(agents, state, policy)
            self._updates = self._paths.plan(agents, state, self._plan)
        due = self._timers.due(self._plan, state, policy, now)
        self.unused = sorted(due, key=lambda held: held.hostname)[:MAX_UNUSED_HOSTNAMES]
        writes = {("", app_id): update.request for app_id, update in self._updates.items()}
        writes |= self._plan.to_claim
        store = self.context.store
        if store is None:
            message = "cannot be registered through a remote gateway"
            self._failures = dict.fromkeys(writes, (message, now))
        self._failures = {
            write: entry for write, entry in self._failures.items() if write in writes
        }
        self._report(agents, writes)
        is_idle = not self.tasks.running("container labels")
        if store is not None and is_idle and (writes or self.unused):
            self.tasks.once(self._write(store, writes, policy), name="container labels")

    def _agents(self) -> list[Agent]:
        return [
            Agent(
                agent_id=agent_id,
                token=self._tunnels.tokens.token_of(agent_id),
                containers=tuple(self._hosts.containers(agent_id).values()),
                granted=self._hosts.agents[agent_id].granted,
                refused={
                    app_id: refusal.message(app_id)
                    for host_id in self._hosts.containers(agent_id)
                    for app_id, refusal in self._registrar.refusals(host_id).items()
                    if refusal.reason != POLICY_REFUSED
                },
            )
            for agent_id in sorted(self._hosts.agents)
            if agent_id in self._hosts.boots
        ]

    def _policy(self) -> LabelSettings:
        settings = self.context.settings
        view = self.context.view
        return LabelSettings(
            cluster=settings.cluster,
            reserved=Reserved.of(settings.base_domains, settings.hostnames),
            peers=None if view.clusters is None else frozenset(view.peers),
        )

    def _report(self, agents: Sequence[Agent], writes: Mapping[Write, ContainerWrite]) -> None:
        """Tell each agent which of its labels are not applied."""
        problems = {
            agent.agent_id: [*self._plan.problems.get(agent.agent_id, ())] for agent in agents
        }
        for (hostname, app_id), (message, _) in self._failures.items():
            request = writes[hostname, app_id]
            text = f"smartgw.{'hostnames' if hostname else self._updates[app_id].label}: {message}"
            problems[request.agent_id].append(ContainerProblem(request.source, text))
        for agent_id, rejected in problems.items():
            self._hosts.reject(agent_id, [*self._policy_problems(agent_id), *rejected])

    def _policy_problems(self, agent_id: str) -> Iterable[ContainerProblem]:
        """Report each source once. Replicas of one app can differ in their policy."""
        return dict.fromkeys(
            ContainerProblem(entry.source, f"smartgw.policy: {refusal.message(app_id)}")
            for host_id, entry in self._hosts.containers(agent_id).items()
            for app_id, refusal in self._registrar.refusals(host_id).items()
            if refusal.reason == POLICY_REFUSED and app_id not in self._updates
        )

    async def _write(
        self, store: StateStore, writes: Mapping[Write, ContainerWrite], policy: LabelSettings
    ) -> None:
        await self._release(store, policy)
        retry_at = {write: due for write, (_, due) in self._failures.items()}
        ready = (
            (hostname, app_id)
            for hostname, app_id in fair_order(writes, retry_at, time.monotonic())
            if app_key(app_id) in store.state.records
        )
        for hostname, app_id in islice(ready, _WRITES_PER_ROUND):
            request = writes[hostname, app_id]
            with self._recording_failure((hostname, app_id)):
                if hostname:
                    await self._claim(store, hostname, app_id, request)
                else:
                    await self._write_update(store, app_id)

    @contextmanager
    def _recording_failure(self, write: Write) -> Iterator[None]:
        try:
            yield
        except (ChangeRefused, NameTaken, Conflict) as error:
            self._failures[write] = str(error), time.monotonic() + _RETRY_SECONDS
        except StateUnavailable as error:
            message = f"{write[0] or 'the label'} cannot be registered yet: {error}"
            self._failures[write] = message, time.monotonic() + _RETRY_SECONDS
        else:
            self._failures.pop(write, None)

    async def _claim(
        self, store: StateStore, hostname: str, app_id: str, request: ContainerWrite
    ) -> None:
        plan = partial(
            claim,
            hostname=hostname,
            app_id=app_id,
            token_id=request.grantor,
            cluster=self.context.settings.cluster,
        )
        if (await store.commit(plan, BY_GATEWAY)).change:
            _log.info("agent %s added %s to app %a", request.agent_id, hostname, app_id)

    async def _write_update(self, store: StateStore, app_id: str) -> None:
        update = self._updates.get(app_id)
        if update is not None and (await store.commit(update.change, BY_GATEWAY)).change:
            _log.info("the label smartgw.%s changed app %a", update.label, app_id)

    async def _release(self, store: StateStore, policy: LabelSettings) -> None:
        siblings = self._tunnels.siblings
        if not siblings.all_reporting:
            return  # the agent may be connected to a gateway that is not reporting
        for held in self.unused:
            if all(held.hostname in report.unused_hostnames for report in siblings.reports()):
                try:
                    released = await store.commit(
                        partial(release, key=held.key, policy=policy), BY_GATEWAY
                    )
                except ChangeRefused, Conflict, NameTaken, StateUnavailable:
                    return  # retried in the next round
                if released.change:
                    _log.info("no label of app %a requests %s now", held.app_id, held.hostname)


def label_findings(problems: Iterable[tuple[str, ContainerProblem]]) -> list[Finding]:
    """Return one finding per container or Kubernetes object, however many agents report it."""
    by_source = defaultdict[str, dict[str, str]](dict)
    for agent_id, problem in sorted(problems, key=lambda item: item[0]):
        by_source[problem.source].setdefault(problem.message, agent_id)
    findings: list[Finding] = []
    for source in sorted(by_source)[:_MAX_REPORTED_SOURCES]:
        agents = by_source[source]
        message = "; ".join(islice(agents, _MAX_MESSAGES))
        if len(agents) > _MAX_MESSAGES:
            message += "; ..."
        if len(findings) + 1 == _MAX_REPORTED_SOURCES < len(by_source):
            message += f" ({len(by_source) - _MAX_REPORTED_SOURCES:,} more workloads are rejected)"
        facts = {"source": source, "message": message, "agent": next(iter(agents.values()))}
        findings.append(Finding(WORKLOAD_REJECTED, facts, Subject("workload", source)))
    return findings
