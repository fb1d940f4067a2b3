"""Keeps the status of every app up to date, by reevaluating only the apps that a change affects."""

import asyncio
import contextlib
import shlex
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import chain, islice
from typing import Final

from smartgw.base import slices, startup
from smartgw.control.context import Context
from smartgw.control.health.summary import ImpairedApps
from smartgw.control.live_status import LiveState, LostApps, Reader, Status, Transition, Wake
from smartgw.features.apps.going_back import CLOSED_RECORDS
from smartgw.features.apps.queries import (
    REASSIGNED,
    changed_apps,
    effective_rules,
    get_app,
)
from smartgw.features.apps.records import POLICIES, App, rules_key
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.status.apps import decide
from smartgw.features.status.apps.enrolled import EnrolledApps
from smartgw.features.status.apps.findings import AppProblems, problem_of
from smartgw.features.status.apps.outcomes import RecentOutcomes
from smartgw.features.status.apps.routes import (
    Hosts,
    RouteOrModel,
    Url,
    deployment_target,
    destinations,
)
from smartgw.features.status.apps.upstreams import Upstreams
from smartgw.features.status.chosen import ChosenStates
from smartgw.routing.app_config import AppState
from smartgw.routing.model_catalog import Deployment
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.lookups import BY_TENANT
from smartgw.telemetry.metrics import Family, by_label
from smartgw.telemetry.problem import Finding
from smartgw_hosts.tasks import Tasks

_REFRESH_SECONDS: Final = 1.0
_MAX_INLINE_RULES_BYTES: Final = 8_192
"""Larger rules are parsed in a thread, and the app keeps its status until then."""
_MAX_IMPAIRED: Final = 10
_MAX_INLINE_UPDATES: Final = 20
_RESUME_SECONDS: Final = 90.0
"""How long after a restart an outage may be found to have continued."""
_WORST_FIRST: Final = (LiveState.DOWN, LiveState.READ_ONLY, LiveState.DEGRADED, LiveState.PENDING)


@dataclass(frozen=True, slots=True)
class _Routing:
    """The destinations of an app that has rules or models, and the records that they come from."""

    app: App
    rules: object
    destinations: tuple[RouteOrModel, ...] | None

    def dependencies(self) -> Iterator[str]:
        for destination in self.destinations or ():
            for target in destination.targets:
                if isinstance(target, Hosts):
                    yield target.app_id
                elif isinstance(target, Url):
                    yield target.key


class AppStatuses:
    """The status of each app.

    Attributes:
        reachability: Returns the status of an app's own hostnames, which exclude custom domains.
        on_change: Gets an app's ID when the result of `serving` has changed.
        on_hosts: Callbacks that get an app's ID when the condition of its hosts has changed.
        findings: The problems of the apps that cannot serve requests.
        lost: The apps that each unreachable cluster has taken down.
    """

    def __init__(
        self,
        context: Context,
        hosts: HostsFeature,
        publish: Callable[[Transition], None],
        *,
        reachability: Callable[[str], Mapping[str, Status]],
        on_change: Callable[[str], None],
    ) -> None:
        self.reachability = reachability
        self.on_change = on_change
        self.on_hosts: list[Callable[[str], None]] = []
        self.findings: list[Finding] = []
        self.lost: dict[str, LostApps] = {}
        self._problems = AppProblems(context, hosts)
        self._running: set[str] = set()
        self._targets: dict[str, str | None] = {}
        self._down: dict[str, Status] = {}
        self._context = context
        self._publish = publish
        self._upstreams = Upstreams(context, hosts, self._hosts_changed)
        self._wakes: dict[str, Wake] = {}
        self._upstreams_due = 0.0
        self._enrolled = EnrolledApps(self.invalidate)
        self._outcomes = RecentOutcomes(context)
        self._routable: dict[str, Status] = {}
        """Like `_serving`, but regardless of the outcomes of requests."""
        self._serving: dict[str, Status] = {}
        self._statuses: dict[str, Status] = {}
        self._routing: dict[str, _Routing] = {}
        self._dependents: dict[str, set[str]] = {}
        self._stale: set[str] = set()
        self._urgent: set[str] = set()
        """The stale apps that have changed since the start. Outages are dated by their evaluation,
        so they do not wait for the first pass over all apps."""
        self._failing: dict[str, Status] = {}
        self._clusters: object = None
        self._has_quorum = True
        self._have_problems_changed = True
        self._counts: Counter[LiveState] = Counter()
        self._impaired: dict[LiveState, dict[str, Status]] = {state: {} for state in _WORST_FIRST}
        """The apps that are not live, except those that were turned off."""
        self._has_checked_all = False
        self._down_since: dict[str, float] = {}
        """When the outages began that the previous process left."""
        self._still_down: dict[str, float] = {}
        """Like `_down_since`, until the router can serve the app."""
        self._resume_until = 0.0
        self.chosen = ChosenStates()

    def start(self, tasks: Tasks) -> None:
        """Start following hosts and clusters."""
        self._upstreams.serve()
        self._context.monitor.on_traffic.append(self._outcomes.record)
        tasks.every(_REFRESH_SECONDS, self._refresh, name="app statuses")

    def apply(self, state: ConfigState, diff: StateDiff) -> None:
        """Apply a change of the shared state."""
        self._enrolled.apply(state, diff)
        self._stale |= changed_apps(diff)
        if not self._has_checked_all and len(changed_apps(diff)) <= _MAX_INLINE_UPDATES:
            self._urgent |= changed_apps(diff)
        if former := diff.of(REASSIGNED):
            self._context.monitor.history.forget_apps(former)
        for app_id in former:
            self._outcomes.forget(app_id)
            self._down_since.pop(app_id, None)
            self._still_down.pop(app_id, None)
            self._enrolled.forget(app_id)
        for app_id in changed_apps(diff) if diff.of(POLICIES) else ():
            self._set_routing(app_id, None)
        for app_id in self._dependents.keys() & changed_apps(diff):
            self.invalidate(app_id)

    def resume_outages(
        self, starts: Mapping[str, float], have_run: Mapping[str, str], since: float
    ) -> None:
        """See `Statuses.resume_outages`."""
        self._down_since = dict(starts)
        self._still_down = dict(starts)
        self._resume_until = time.time() + _RESUME_SECONDS
        self._stale.update(starts)
        self._enrolled.resume(have_run)
        self._enrolled.watching_since = min(since, self._enrolled.watching_since)

    def invalidate(self, name: str) -> None:
        """Schedule the evaluation of an app, and of the apps that route to this app or URL key."""
        self._stale.add(name)
        self._stale.update(self._dependents.get(name, ()))

    def _hosts_changed(self, name: str) -> None:
        self.invalidate(name)
        if not self._has_checked_all and name in self._statuses:
            self._urgent.add(name)
        for listener in self.on_hosts:
            listener(name)

    def note_wake(self, app_id: str, wake: Wake | None) -> None:
        """See `Statuses.note_wake`."""
        if self._wakes.pop(app_id, None) is not wake:
            self.invalidate(app_id)
        if wake is not None:
            self._wakes[app_id] = wake

    def healthy_clusters(self, app_id: str) -> set[str]:
        """See `Statuses.healthy_clusters`."""
        groups = self._upstreams.groups(app_id, self._context.apps.tenant_of(app_id))
        return {cluster for cluster, group in groups if group.condition == decide.HEALTHY}

    def serving(self, app_id: str) -> Status | None:
        """Return whether an app serves the requests that reach a gateway, or None if unknown."""
        if app_id in self._serving and app_id not in self._stale:
            return self._serving[app_id]
        if (app := get_app(self._context.state, app_id)) is None:
            return None
        status = self._evaluate(app)
        status = self._with_outcomes(app, status) or status
        return _dated(_for_hostnames(app_id, status), self._serving.get(app_id))

    def status(self, app_id: str) -> Status:
        """Return the status of an app that is registered or that hosts announce."""
        if app_id in self._stale or app_id not in self._statuses:
            self._update(app_id)  # so that callers see the effect of their own writes
        if app_id in self._statuses:
            return self._statuses[app_id]
        status = decide.fault("not_registered", app_id, LiveState.PENDING)
        return replace(status, since=self._context.started_at)

    def impaired(self, tenants: Collection[str] | None) -> ImpairedApps:
        """Return the apps that are not live. Only its own tenant sees a suspended tenant's apps."""
        # Callers see the effect of their own writes, but a larger backlog is left to `_refresh`.
        is_current = len(self._stale) <= _MAX_INLINE_UPDATES
        for app_id in list(self._stale) if is_current else ():
            self._update(app_id)
        by_problem = defaultdict[str, list[str]](list)
        # After a start, an app may be pending only because its host has not been noticed yet.
        is_settled = is_current or self._has_checked_all
        listed = [state for state in _WORST_FIRST if is_settled or state is not LiveState.PENDING]
        if tenants is None:
            total = sum(len(self._impaired[state]) for state in listed)
            by_state = (self._impaired[state].items() for state in listed)
            found = list(islice(chain.from_iterable(by_state), _MAX_IMPAIRED))
        else:
            state = self._context.state
            found = [
                (app.app_id, status)
                for tenant in tenants
                for app in state.find(App, BY_TENANT, tenant)
                if (status := self._statuses.get(app.app_id)) and _is_impaired(app, status)
                if status.state in listed
            ]
            total = len(found)
            for app_id, status in found:
                if kind := problem_of(status):
                    by_problem[kind.id].append(app_id)
        found.sort(key=lambda item: (_WORST_FIRST.index(item[1].state), item[0]))
        reader = Reader.OPERATOR if tenants is None else Reader.TENANT
        return ImpairedApps(
            worst=[(app_id, status.view(reader)) for app_id, status in found[:_MAX_IMPAIRED]],
            total=total,
            by_problem=by_problem,
            is_complete=self._has_checked_all,
            has_resumed_outage=self._has_resumed_outage(
                self._still_down if tenants is None else (app_id for app_id, _ in found)
            ),
        )

    def _has_resumed_outage(self, app_ids: Iterable[str]) -> bool:
        now = time.time()
        return any(
            self._problems.is_reported_down(app_id, self._down[app_id], now)
            for app_id in app_ids
            if app_id in self._still_down and app_id in self._down
        )

    def has_standby(self, app_id: str, cluster: str) -> bool:
        """Return whether a cluster has a healthy host for an app, or the app needs no hosts."""
        if (app := get_app(self._context.state, app_id)) is None:
            return False
        routing = self._routing.get(app_id)
        found = (routing.destinations if routing else None) or destinations(app, None) or ()
        targets = (target for destination in found for target in destination.targets)
        hosted = {target.app_id for target in targets if isinstance(target, Hosts)}
        return not hosted or any(
            where == cluster and group.condition == decide.HEALTHY
            for name in ({app_id} & hosted or hosted)
            for where, group in self._upstreams.groups(name, app.effective_tenant)
        )

    def healthy_hosts(self, app_id: str) -> set[tuple[str, str]] | None:
        """See `Extensions.healthy_hosts`. The hosts of unreachable clusters do not count."""
        app, facts = get_app(self._context.state, app_id), self._facts()
        if app is None or (app.access is not None and app.access.catalog is not None):
            return None
        unreported = {*facts.view.peers}.difference(facts.unreachable, facts.reported)
        if unreported or not self._context.readiness.discovery_complete:
            return None
        healthy = [
            group
            for cluster, group in facts.groups(app_id, app.effective_tenant)
            if group.condition == decide.HEALTHY and cluster not in facts.unreachable
        ]
        # The hosts of a deployment or of a path are not chosen by the routes alone.
        if any(group.deployment for group in healthy):
            return None
        return {(group.version, group.region) for group in healthy}

    def deployment(self, app_id: str, deployment: Deployment) -> Status:
        """Return the status that a catalog would have with only this deployment."""
        if (app := get_app(self._context.state, app_id)) is None:
            return self.status(app_id)
        destination = RouteOrModel("", (deployment_target(app, deployment),))
        return decide.serving_status(app, [destination], self._facts())

    def metric(self) -> Family:
        """Return the metric that counts apps by state."""
        counts = {state.value: self._counts[state] for state in LiveState}
        return by_label("smartgw_apps", "Apps by status.", "state", counts, kind="gauge")

    async def _refresh(self) -> None:
        context = self._context
        # Callers evaluate the apps that they ask about, so the hosts must be current even while
        # the other apps wait for the start to end, or for their turn.
        while startup.is_starting():
            await self._update_urgent()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_REFRESH_SECONDS):
                    await startup.after_start()
        if time.time() > self._resume_until:
            self._down_since.clear()
            self._still_down.clear()
        await self._read_upstreams()
        # A gateway that starts without a quorum serves its saved state for as long as that lasts.
        has_started = context.readiness.discovery_complete and context.shared.known
        if has_started:
            self._enrolled.refresh(time.monotonic())
            self._enrolled.find_lost_hosts(time.monotonic(), self._waiting_tenant)
        lost_quorum = context.lost_quorum()
        self._has_quorum = lost_quorum is None
        outages = context.heartbeat.outages
        self._running = {name for name, outage in outages.items() if outage.is_running}
        reported = self._upstreams.reported
        clusters = context.view, set(outages), self._running, reported, self._has_quorum
        if clusters != self._clusters:
            self._clusters = clusters
            self._stale.update(self._statuses)
        self._outcomes.refresh(time.monotonic())
        self._stale.update(self._failing, self._outcomes.failing)
        async for app_id in slices.sliced(list(self._stale)):
            if time.monotonic() >= self._upstreams_due:
                await self._update_urgent()
            state = context.state
            if (app := get_app(state, app_id)) is not None and not self._load_routing(app):
                document = effective_rules(state, app_id)
                found = await asyncio.to_thread(destinations, app, document)
                if document != effective_rules(context.state, app_id):
                    continue  # the rules or a policy have changed again
                rules = state.records.get(rules_key(app_id))
                self._set_routing(app_id, _Routing(app, rules, found))
                if context.state is not state and not self._load_routing(app):
                    continue  # the app has changed again
            self._stale.discard(app_id)
            self._update(app_id)
        self._find_lost_apps()
        if has_started:
            # Hosts that have connected in the meantime may have outdated many results.
            self._has_checked_all |= len(self._stale) <= _MAX_INLINE_UPDATES
            is_unchanged = not self._have_problems_changed
            self._have_problems_changed = False
            self.findings = self._problems.findings(
                self._down,
                self._failing,
                self._routable,
                time.time(),
                lost_quorum,
                is_unchanged=is_unchanged,
            )

    def _waiting_tenant(self, app_id: str) -> str | None:
        """Return an app's tenant, unless the app is known not to be waiting for a host."""
        status = self._routable.get(app_id)
        is_waiting = status is None or status.state is LiveState.PENDING
        return self._context.apps.tenant(app_id) if is_waiting else None

    async def _read_upstreams(self) -> None:
        await self._upstreams.refresh(has_urls=bool(self._dependents))
        self._upstreams_due = time.monotonic() + _REFRESH_SECONDS

    async def _update_urgent(self) -> None:
        await self._read_upstreams()
        self._outcomes.refresh(time.monotonic())
        async for app_id in slices.sliced({*self._urgent, *self._failing, *self._outcomes.failing}):
            self._update(app_id)
        # However long that took, the other apps get their turn next.
        self._upstreams_due = time.monotonic() + _REFRESH_SECONDS

    def _find_lost_apps(self) -> None:
        """Update `lost`, and then the advice for those apps if their target has changed."""
        read_only = defaultdict[str, dict[str, tuple[str, ...]]](dict)
        down = defaultdict[str, list[str]](list)
        apps = sorted(self._down) if self._context.heartbeat.outages else []
        for app_id in apps:
            if not (status := self._down[app_id]).lost_cluster:
                continue
            if status.standbys:
                read_only[status.lost_cluster][app_id] = status.standbys
            else:
                down[status.lost_cluster].append(app_id)
        self.lost = {
            cluster: LostApps(read_only=read_only[cluster], down=down[cluster])
            for cluster in {*read_only, *down}
        }
        targets = {cluster: lost.target for cluster, lost in self.lost.items()}
        if targets != self._targets:
            self._targets = targets
            for app_id in apps:
                self._update(app_id)

    def _update(self, app_id: str) -> None:
        self._urgent.discard(app_id)
        served_before = self._serving.get(app_id)
        before = self._statuses.get(app_id)
        after = None
        if before is not None and before.state in self._impaired:
            self._impaired[before.state].pop(app_id, None)
        had_problem = (
            app_id in self._down or app_id in self._failing or self._problems.covers(app_id)
        )
        self._down.pop(app_id, None)
        self._failing.pop(app_id, None)
        if (app := get_app(self._context.state, app_id)) is None:
            self._set_routing(app_id, None)
            self._outcomes.forget(app_id)
            self._routable.pop(app_id, None)
            self._serving.pop(app_id, None)
            self._statuses.pop(app_id, None)
        else:
            status = self._evaluate(app)
            routable = _dated(_for_hostnames(app_id, status), self._routable.get(app_id))
            if routable.reason is None:
                self._still_down.pop(app_id, None)
            elif status.is_outage and app_id in self._still_down:
                routable = replace(routable, since=self._still_down[app_id])
            self._routable[app_id] = routable
            if status.is_outage:
                self._down[app_id] = routable
            failing = self._with_outcomes(app, status)
            status = failing or status
            after = _dated(decide.with_hostnames(status, self.reachability(app_id)), before)
            if after.is_outage and app_id in self._down_since:
                after = replace(after, since=min(after.since, self._down_since.pop(app_id)))
            self._statuses[app_id] = after
            self._serving[app_id] = _dated(_for_hostnames(app_id, status), served_before)
            if failing is not None:
                self._failing[app_id] = replace(failing, since=self._serving[app_id].since)
            self._counts[after.state] += 1
            if _is_impaired(app, after) and after.reason != "tenant_suspended":
                self._impaired[after.state][app_id] = after
        self._have_problems_changed |= (
            had_problem or app_id in self._down or app_id in self._failing
        )
        if before is not None:
            self._counts[before.state] -= 1
        if self._serving.get(app_id) != served_before:
            self.on_change(app_id)
        # Whether a state is chosen can change without a transition.
        self.chosen.record("app", app_id, before, after)
        if _summary(before) != _summary(after):
            self._publish(
                Transition(kind="app", name=app_id, app_id=app_id, before=before, after=after)
            )

    def _evaluate(self, app: App) -> Status:
        context = self._context
        if not self._load_routing(app):
            loading = decide.fault("rules_loading", app.app_id, LiveState.PENDING)
            return self._routable.get(app.app_id, loading)
        key = app.policy_key
        if (
            key
            and context.applier.holds_back(key)
            and not _is_usable(context.applier.active_state, key)
        ):
            return decide.fault("policy_rejected", app.app_id, policy=app.policy)
        routing = self._routing.get(app.app_id)
        found = destinations(app, None) if routing is None else routing.destinations
        status = decide.serving_status(app, found, self._facts())
        before, was_down = self._routable.get(app.app_id), app.app_id in self._still_down
        return self._enrolled.with_lost_hosts(app.app_id, status, before, was_down=was_down)

    def _facts(self) -> decide.Facts:
        return decide.Facts(
            state=self._context.state,
            view=self._context.view,
            unreachable=self._context.heartbeat.outages,
            reported=self._upstreams.reported,
            groups=self._upstreams.groups,
            enrolled=self._enrolled.expected,
            has_quorum=self._has_quorum,
            running=self._running,
            targets=self._targets,
            wakes=self._wakes,
        )

    def _with_outcomes(self, app: App, serving: Status) -> Status | None:
        app_id = app.app_id
        if (outcomes := self._outcomes.failing.get(app_id)) is None:
            return None
        routable = self._routable.get(app_id)
        seconds = time.time() - routable.since if routable and routable.live else 0.0
        standbys = decide.standbys(app, self._facts())
        return decide.with_outcomes(app_id, serving, outcomes, seconds, standbys)

    def _load_routing(self, app: App) -> bool:
        """Bring an app's destinations up to date. Return False if that needs a thread."""
        state = self._context.state
        rules = state.records.get(rules_key(app.app_id))
        known = self._routing.get(app.app_id)
        if rules is None and app.policy is None and not (app.access and app.access.catalog):
            self._set_routing(app.app_id, None)
        elif known is None or known.app is not app or known.rules is not rules:
            document = effective_rules(state, app.app_id)
            if len(document or b"") > _MAX_INLINE_RULES_BYTES:
                return False
            self._set_routing(app.app_id, _Routing(app, rules, destinations(app, document)))
        return True

    def _set_routing(self, app_id: str, routing: _Routing | None) -> None:
        if (before := self._routing.pop(app_id, None)) is not None:
            for name in set(before.dependencies()):
                self._dependents[name].remove(app_id)
                if not self._dependents[name]:
                    del self._dependents[name]
        if routing is not None:
            self._routing[app_id] = routing
            for name in routing.dependencies():
                self._dependents.setdefault(name, set()).add(app_id)


def _for_hostnames(app_id: str, status: Status) -> Status:
    """Hide partial failures and counts, which would change each of thousands of custom domains."""
    if status.live and status.reason != "hosts_unknown":
        return decide.SERVED
    if status.reason == decide.REQUESTS_FAILING:
        return decide.fault(status.reason, app_id, detail="", example=shlex.quote(app_id))
    return status


def _is_impaired(app: App, status: Status) -> bool:
    is_meant_to_serve = app.state is AppState.ACTIVE and not status.is_maintenance
    return is_meant_to_serve and status.state in _WORST_FIRST


def _summary(status: Status | None) -> tuple[object, ...]:
    """Return the fields whose change is a transition."""
    return () if status is None else (status.state, status.reason, status.is_maintenance)


def _dated(status: Status, before: Status | None) -> Status:
    is_same = before is not None and before.state is status.state
    return replace(status, since=before.since if before and is_same else time.time())


def _is_usable(state: ConfigState, policy_key: str) -> bool:
    return policy_key in state.records and policy_key not in state.index(CLOSED_RECORDS)
