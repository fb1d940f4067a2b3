"""Creates the record of an app when it is invited or first announced.

Only apps with a record are served. Every gateway registers the apps of the hosts that it knows. A
record is stored only if the state is unchanged since it was planned, so a gateway that has not yet
seen a deletion cannot undo it.
"""

import asyncio
import logging
import shlex
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain, islice, zip_longest
from operator import attrgetter
from typing import Final, NamedTuple

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.base.reserved_names import Reserved, default_label
from smartgw.control.api.wait import ROUTING_TIMEOUT
from smartgw.control.context import Context
from smartgw.control.health.events import summarize_names
from smartgw.features.apps.deleted import (
    CONTROLLER_PREFIXES,
    DELETED_APPS,
    MAX_DELETED_APPS,
    evict_markers,
    get_marker,
    was_deleted,
)
from smartgw.features.apps.labeled_paths import MAX_PATHS, LabeledPath, write_paths
from smartgw.features.apps.orphaned import ORPHANED_HOSTNAMES
from smartgw.features.apps.policies import require_policy
from smartgw.features.apps.problems import APP_NOT_SERVED
from smartgw.features.apps.queries import (
    DEPLOYED,
    REGISTRATIONS,
    app_tenant,
    get_app,
    is_tenant_suspended,
    name_holder,
)
from smartgw.features.apps.records import REGISTERED_BY, App, RulesHead, app_key, rules_key
from smartgw.features.hosts.api.pin import PinApi
from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.notices import hosts_of
from smartgw.features.hosts.policies import RequiredPolicy, token_tenants
from smartgw.features.hosts.records import TOKENS
from smartgw.features.hosts.registry.records import HostRecord, HostState
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.features.hosts.trust import EnrollmentRegistry
from smartgw.routing.grants import HostGrant, host_grant
from smartgw.settings.gateway import Settings
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.effects import Effect
from smartgw.state.interface import (
    ChangeRefused,
    Conflict,
    NameTaken,
    StateStore,
    StateUnavailable,
    warn,
    without_authorship,
)
from smartgw.state.service import reserved_names
from smartgw.telemetry.problem import Finding, Subject, SubjectKind
from smartgw_hosts.tasks import BackgroundService
from smartgw_hosts.tunnel.inventory import BACKEND_PREFIX, split_host_id

MAX_APPS_PER_GRANTOR: Final = 10_000
"""The number of apps that the hosts of one join token, or one other host, can register."""
MAX_APPS_PER_TENANT: Final = 200_000
"""The number of apps that all hosts together can register for a tenant without a lower quota."""
MAX_APPS_PER_NAMESPACE: Final = 1_000
"""The part of a grantor's apps that one Kubernetes namespace can register."""
_BATCH_SIZE: Final = 200
_PAUSE_PER_APP: Final = 0.0005
"""Seconds to wait after each registration, so that hosts cannot crowd out other writers."""
_ROUND_SECONDS: Final = 2.0
"""How long to write before the waiting apps are examined and ordered again, which is O(n)."""
_RETRY_SECONDS: Final = 5.0
POLICY_REFUSED: Final = "policy_not_attached"
_WRITE_ERRORS: Final = (ChangeRefused, Conflict, NameTaken, StateUnavailable)

_log = logging.getLogger(__name__)


class AppRefusal(NamedTuple):
    """Why a host does not serve an app. `{app}` in `text` stands for the app's ID."""

    reason: str
    text: str

    def message(self, app_id: str) -> str:
        """Return the explanation for the host's operator."""
        return self.text.replace("{app}", shlex.quote(app_id))


_DELETED: Final = AppRefusal(
    "app_deleted",
    "{app} was deleted and is not served; undo that with `smartgw rollback`, or create it again "
    "with default settings: smartgw apps create {app} (add --policy NAME to keep it private)",
)
_OTHER_TENANT: Final = AppRefusal(
    "other_tenant",
    "{app} belongs to a tenant that this host's wildcard does not cover; use another app ID, or "
    "invite the host with --app {app} or --app '*@TENANT'",
)
_NOT_REGISTERED: Final = AppRefusal(
    "not_registered", "{app} must be registered first; run: smartgw apps create {app}"
)
_NAME_TAKEN: Final = AppRefusal(
    "name_taken",
    "{app} has no URL, because its subdomain belongs to the gateway or to another app; use another "
    "app ID, or run: smartgw apps set {app} --label NAME",
)
_STATE_UNAVAILABLE: Final = AppRefusal(
    "state_unavailable", "{app} will be registered once the shared state is available"
)


def may_register_apps(settings: Settings) -> bool:
    """Return whether hosts and invitations may register apps, which the operator can restrict."""
    # The setting is read by name, because the rollouts feature imports this one.
    needs_rollout = "apps" in attrgetter("rollouts.require_rollout")(settings)
    return settings.apps == "announced" and not needs_rollout


def registration_refusal(
    state: ConfigState, app_id: str, reserved: Reserved, *, enabled: bool
) -> AppRefusal | None:
    """Return why an app without a record cannot be registered automatically, or None."""
    if was_deleted(state, app_id):
        return _DELETED
    if not enabled or "*" in app_id or app_id.startswith(CONTROLLER_PREFIXES):
        return _NOT_REGISTERED
    label = default_label(app_id)
    if label is not None and (reserved.has_label(label) or name_holder(state, label)):
        return _NAME_TAKEN
    return None


def guard_invited(
    state: ConfigState, token: EnrollmentToken, policy: str, settings: Settings
) -> StateChange:
    """Return the apps that a new token names, with the invitation's policy.

    Raises:
        ChangeRefused: An app cannot get the policy now. The token could not supply it later.
    """
    for tenant in token_tenants(state, token):
        require_policy(state, tenant, policy)
    required = RequiredPolicy(policy)
    reserved, enabled = reserved_names(settings), may_register_apps(settings)
    change = {}
    for app_id in (app_id for app_id in token.apps if "*" not in app_id):
        app = get_app(state, app_id)
        if app is not None:
            error = required.error(state, app)
        elif app_key(app_id) in state.records or registration_refusal(
            state, app_id, reserved, enabled=enabled
        ):
            error = (
                "an invitation cannot create {app}, so it cannot set its policy; first run: "
                f"smartgw apps create {{app}} --policy {policy}"
            )
        else:
            app, error = App(app_id), ""
        if app is None or error:
            raise ChangeRefused("conflict", error.replace("{app}", shlex.quote(app_id)))
        change[app_key(app_id)] = required.attach(app)
    return change


def _evict_markers(state: ConfigState) -> StateChange:
    tokens = state.listed_records(TOKENS, EnrollmentToken)
    invited = {app_id for token in tokens for app_id in token.apps}
    return evict_markers(state, count=_BATCH_SIZE, invited=invited)


def check_limits(state: ConfigState, apps: Sequence[App]) -> None:
    """Raise ChangeRefused if hosts would have registered too many apps with these new ones."""
    added = Counter[str]()
    for app in apps:
        limits = (MAX_APPS_PER_GRANTOR, MAX_APPS_PER_TENANT, MAX_APPS_PER_NAMESPACE)
        for account, limit in zip(app.registration_accounts, limits, strict=False):
            added[account] += 1
            if (state.index(REGISTRATIONS).get(account) or 0) + added[account] > limit:
                raise ChangeRefused(
                    "too_many_apps",
                    f"the hosts of {account} have already registered {limit:,} apps; delete "
                    f"unused apps with the label {REGISTERED_BY}",
                )


def _claims(host: HostRecord) -> tuple[object, ...]:
    return host.apps, host.granted, host.policy


class Registrar(BackgroundService):
    """Registers the apps that hosts announce, and knows why the others are not served."""

    def __init__(
        self, context: Context, pins: PinApi, dialed: TunneledHosts, trust: EnrollmentRegistry
    ) -> None:
        self._context = context
        self._pins = pins
        self._dialed = dialed
        self._trust = trust
        self._announcing: dict[str, HostRecord] = {}
        self._unserved: dict[str, dict[str, AppRefusal | None]] = {}
        """By host ID, the apps that it does not serve. None means about to be written."""
        self._failures: dict[str, tuple[AppRefusal, float]] = {}
        """By app ID, why its record was not stored, and the monotonic time of the next attempt."""
        self._reassigned: set[str] = set()
        self._is_due = False
        self._is_stopped = False
        self._reserved = Reserved()
        self._enabled = False

    def configure(self) -> None:
        """Apply the current settings."""
        self._reserved = reserved_names(self._context.settings)
        self._enabled = may_register_apps(self._context.settings)
        self.on_apps(frozenset())

    async def stop(self) -> None:
        """Cancel the writes in progress."""
        self._is_stopped = True
        await super().stop()

    def invited_apps(self, state: ConfigState, change: StateChange) -> StateChange:
        """Return the records of the new apps that the new join tokens in a change name."""
        invited = {}
        for key, token in change.items():
            if not isinstance(token, EnrollmentToken) or key in state.records:
                continue
            for app_id in token.apps:
                if "*" in app_id or app_key(app_id) in state.records:
                    continue
                refusal = registration_refusal(state, app_id, self._reserved, enabled=self._enabled)
                if refusal is None:
                    invited[app_key(app_id)] = App(app_id)
                else:
                    warn(state, Effect(app_key(app_id), "ineffective", refusal.message(app_id)))
        return invited

    # ---- what hosts announce ----

    def on_hosts(self, records: Sequence[HostRecord], removed: Sequence[str]) -> None:
        """Handle changed and removed hosts."""
        for host_id in (*removed, *(host.host_id for host in records if host.reason == "left")):
            self._announcing.pop(host_id, None)
            self._unserved.pop(host_id, None)
        for host in records:
            if host.reason == "left":
                continue
            before = self._announcing.get(host.host_id)
            self._announcing[host.host_id] = host
            if before is None or _claims(before) != _claims(host):
                self._evaluate(host, host.apps)
                if host.host_id in self._unserved:
                    self._wake()

    def on_apps(self, reassigned: Set[str]) -> None:
        """Handle changed apps. The `reassigned` ones were deleted, or changed tenant or policy."""
        self._reassigned |= reassigned
        if self._reassigned or self._unserved:
            self._wake()

    def tick(self, now: float) -> None:
        """Retry failed writes. Call this regularly, with monotonic seconds."""
        if self._has_excess_markers() or any(due <= now for _, due in self._failures.values()):
            self._wake()

    def refusal(self, grant: HostGrant, app_id: str, required: RequiredPolicy) -> AppRefusal | None:
        """Return why a host cannot serve an app that its enrollment matches, or None."""
        return self._app_refusal(grant, app_id) or self._policy_refusal(grant, app_id, required)

    def _app_refusal(self, grant: HostGrant, app_id: str) -> AppRefusal | None:
        state = self._context.state
        if app_key(app_id) in state.records:
            tenant = app_tenant(state, app_id)
            return None if tenant is None or grant.covers(app_id, tenant) else _OTHER_TENANT
        enabled = self._enabled and self._context.store is not None
        return registration_refusal(state, app_id, self._reserved, enabled=enabled)

    def _policy_refusal(
        self, grant: HostGrant, app_id: str, required: RequiredPolicy
    ) -> AppRefusal | None:
        """Return why an app cannot have the policy that a host requires, or None."""
        if not required.name:
            return None
        state = self._context.state
        app = get_app(state, app_id) or App(app_id, tenant=grant.tenant_of_new_app(app_id))
        if required.is_overridden(state, app):
            return None
        error = required.host_error(state, app)
        if not error and app.policy is None and not (self._enabled and self._context.store):
            error = f"{{app}} has no policy; run: smartgw apps set {{app}} --policy {required.name}"
        return AppRefusal(POLICY_REFUSED, f"not served, because {error}") if error else None

    def refusals(self, host_id: str) -> Mapping[str, AppRefusal]:
        """Return the apps that a host announces but does not serve, with the reasons."""
        return {
            app_id: refusal or self._failures[app_id][0]
            for app_id, refusal in self._unserved.get(host_id, {}).items()
            if refusal or app_id in self._failures
        }

    def all_refusals(self) -> Mapping[str, Mapping[str, AppRefusal]]:
        """Return the `refusals` of the hosts that may have any, by host ID."""
        return {host_id: self.refusals(host_id) for host_id in self._unserved}

    @property
    def unsettled(self) -> Set[str]:
        """A live view of the IDs of the hosts that `for_display` may change."""
        return self._unserved.keys()

    def for_display(self, host: HostRecord) -> HostRecord:
        """Return a host's record with only the apps that it really serves."""
        unserved = self._unserved.get(host.host_id)
        if unserved is None:
            return host
        refusals = self.refusals(host.host_id)
        if len(refusals) < len(unserved) and host.state is HostState.HEALTHY:
            host = replace(host, state=HostState.PROVISIONAL, detail="registering its apps")
        refused = ((app_id, refusal.reason) for app_id, refusal in refusals.items())
        apps = tuple(app_id for app_id in host.apps if app_id not in refusals)
        return replace(host, apps=apps, refused_apps=(*host.refused_apps, *refused))

    def findings(self) -> Iterator[Finding]:
        """Yield one finding for all hosts with refused apps. Containers have their own problem."""
        hosts = sorted(
            host_id
            for host_id, apps in self._unserved.items()
            if not split_host_id(host_id)[1]
            and (any(apps.values()) or not self._failures.keys().isdisjoint(apps))
        )
        if hosts:
            app_id, refusal = min(self.refusals(hosts[0]).items())
            facts = {
                "hosts": summarize_names(hosts),
                "host": hosts[0],
                "why": refusal.message(app_id),
            }
            subject = Subject(SubjectKind.CLUSTER, self._context.settings.cluster)
            yield Finding(APP_NOT_SERVED, facts, subject)

    def _evaluate(self, host: HostRecord, apps: Sequence[str]) -> None:
        """Record which of these apps a host does not serve. It must serve all of its others."""
        grant = host_grant(host.granted)
        required = self._required_policy(host)
        unserved = {
            app_id: refusal
            for app_id in apps
            # Agents list backends before the controller has created them.
            if not app_id.startswith(BACKEND_PREFIX)
            if (refusal := self.refusal(grant, app_id, required)) or self._needs_write(host, app_id)
        }
        if unserved:
            self._unserved[host.host_id] = unserved
        else:
            self._unserved.pop(host.host_id, None)

    def _needs_write(self, host: HostRecord, app_id: str) -> bool:
        state = self._context.state
        if host.policy and (app := get_app(state, app_id)) is not None:
            return app.policy is None and not RequiredPolicy(host.policy).is_overridden(state, app)
        return app_key(app_id) not in state.records

    def _required_policy(self, host: HostRecord) -> RequiredPolicy:
        agent_id, container = split_host_id(host.host_id)
        agent = self._dialed.record(agent_id)
        return RequiredPolicy(
            host.policy, by_label=bool(container) and not (agent and agent.policy)
        )

    async def _reevaluate(self) -> None:
        reassigned, self._reassigned = self._reassigned, set()
        hosts = hosts_of(reassigned, self._announcing.values()) if reassigned else ()
        affected = {host.host_id for host in hosts}
        for host_id in affected.union(self._unserved):
            if (host := self._announcing.get(host_id)) is not None:
                unserved = [*self._unserved.get(host_id, ())]
                self._evaluate(host, host.apps if host_id in affected else unserved)
                await asyncio.sleep(0)

    # ---- writing ----

    def _wake(self) -> None:
        self._is_due = True
        if not self._is_stopped and (self._task is None or self._task.done()):
            with without_authorship():
                self._task = asyncio.create_task(self._run(), name="register apps")

    async def _run(self) -> None:
        while self._is_due:
            self._is_due = False
            try:
                if self._unserved:
                    # A host is not reported as healthy until every worker routes its new apps.
                    with suppress(TimeoutError):
                        async with asyncio.timeout(ROUTING_TIMEOUT):
                            await self._context.data_plane.wait_applied()
                await self._reevaluate()
                await self._write()
            except Exception:  # an internal error must not leave apps unregistered for good
                _log.exception("failed to register apps; retrying shortly")
                self._is_due = True
                await asyncio.sleep(_RETRY_SECONDS)

    async def _write(self) -> None:
        store = self._context.store
        if store is None:
            return
        due = self._due_apps(time.monotonic())
        if not store.live:
            self._failures |= dict.fromkeys(due, (_STATE_UNAVAILABLE, 0.0))
            return
        queue, round_ends = iter(due.items()), time.monotonic() + _ROUND_SECONDS
        while time.monotonic() < round_ends and (batch := dict(islice(queue, _BATCH_SIZE))):
            new = {}
            for app_id, host in batch.items():
                if app_key(app_id) not in store.state.records:
                    new[app_id] = host
                elif host.policy:
                    await self._attach_policy(store, app_id, host)
            await self._store(store, await self._records(new), self._first_rules(new))
            await asyncio.sleep(len(batch) * _PAUSE_PER_APP)
            self._is_due = True
        with suppress(*_WRITE_ERRORS):  # retried with the next change
            if self._announced_markers(store.state):
                await store.commit(self._announced_markers)
                self._is_due = True
            elif self._has_excess_markers():
                await store.commit(_evict_markers)

    async def _attach_policy(self, store: StateStore, app_id: str, host: HostRecord) -> None:
        required = self._required_policy(host)

        def plan(state: ConfigState) -> StateChange:
            app = get_app(state, app_id)
            if app is None or app.policy is not None or required.host_error(state, app):
                return {}
            if is_tenant_suspended(state, app.effective_tenant):
                raise ChangeRefused("not_allowed", f"tenant {app.tenant} is suspended")
            is_covered = host_grant(host.granted).covers(app_id, app.effective_tenant)
            return {app_key(app_id): required.attach(app)} if is_covered else {}

        try:
            if (await store.commit(plan)).change:
                _log.info("host %s attached policy %s to app %a", host.host_id, host.policy, app_id)
        except _WRITE_ERRORS as error:
            refusal = AppRefusal(POLICY_REFUSED, f"{{app}} cannot get its policy yet: {error}")
            self._failures[app_id] = refusal, time.monotonic() + _RETRY_SECONDS

    def _due_apps(self, now: float) -> dict[str, HostRecord]:
        """Return the apps to register, each with a host. Grantors take turns. Retries go last."""
        failures, self._failures = self._failures, {}
        by_grantor = defaultdict[str, list[tuple[str, HostRecord]]](list)
        for host_id, apps in self._unserved.items():
            queue = by_grantor[self._grantor(host_id)]
            for app_id in (app_id for app_id, refusal in apps.items() if refusal is None):
                if (failure := failures.get(app_id)) is not None:
                    self._failures[app_id] = failure
                if failure is None or failure[1] <= now:
                    queue.append((app_id, self._announcing[host_id]))
        turns = filter(None, chain.from_iterable(zip_longest(*by_grantor.values())))
        return dict(sorted(turns, key=lambda turn: turn[0] in failures))

    def _grantor(self, host_id: str) -> str:
        enrolled_id = split_host_id(host_id)[0]
        token = self._trust.token_of(enrolled_id)
        return enrolled_id if token is None else token.token_id

    async def _records(self, batch: Mapping[str, HostRecord]) -> list[App]:
        """Return the records of new apps, pinned to this cluster where that is safe."""
        apps = []
        outage: StateUnavailable | None = None
        for app_id, host in batch.items():
            is_container = bool(split_host_id(host.host_id)[1])
            token = self._trust.token_of(host.host_id)
            joined = self._dialed.agents if is_container else token and dict(token.hosts)
            owner = None
            if joined and outage is None:
                try:
                    cluster = self._context.settings.cluster
                    owner = await self._pins.owner_for_joined_host(app_id, cluster, joined)
                except StateUnavailable as error:
                    outage = error  # don't wait again for each app
            if outage is not None and is_container:
                self._fail(app_id, outage)
                continue
            if outage is not None and joined:
                _log.warning("app %a was not pinned to this cluster: %s", app_id, outage)
            tenant = host_grant(host.granted).tenant_of_new_app(app_id)
            labels = ((REGISTERED_BY, self._grantor(host.host_id)),)
            app = App(app_id, tenant=tenant, owner=owner, labels=labels)
            apps.append(self._required_policy(host).attach(app) if host.policy else app)
        return apps

    def _first_rules(self, batch: Mapping[str, HostRecord]) -> dict[str, RulesHead]:
        """Reserve the labeled paths of new apps, so that a frontend never gets their requests.

        A path with a policy is unavailable until the labels feature has checked and added it.
        """
        agents = {app_id: split_host_id(host.host_id)[0] for app_id, host in batch.items()}
        paths = defaultdict[str, dict[str, LabeledPath]](dict)
        for agent_id in self._dialed.agents.keys() & agents.values():
            for entry in self._dialed.containers(agent_id).values():
                if entry.path and agents.get(entry.app) == agent_id:
                    route = LabeledPath(entry.path, strip_path=entry.strip_path)
                    paths[entry.app][entry.path] = route
        return {
            app_id: RulesHead(app_id, document)
            for app_id, routes in paths.items()
            if (document := write_paths(islice(routes.values(), MAX_PATHS)))
        }

    async def _store(
        self, store: StateStore, apps: Sequence[App], rules: Mapping[str, RulesHead]
    ) -> None:
        """Store apps in one change, or else one by one, so that a refusal affects only its app."""
        try:
            self._plan(apps, rules, store.state)  # most refusals need no round trip
            committed = await store.commit(partial(self._plan, apps, rules))
        except _WRITE_ERRORS as error:
            for app in apps:
                if len(apps) == 1 or isinstance(error, StateUnavailable):
                    self._fail(app.app_id, error)
                else:
                    await self._store(store, [app], rules)
            return
        for app in apps:
            if app_key(app.app_id) in committed.change:
                pin = "" if app.owner is None else f" and pinned to {app.owner}"
                _log.info("app %a was registered by %s%s", app.app_id, app.registered_by, pin)

    def _plan(
        self, apps: Sequence[App], rules: Mapping[str, RulesHead], state: ConfigState
    ) -> StateChange:
        new = [app for app in apps if self._is_new(state, app.app_id)]
        check_limits(state, new)
        for_tenants = [app for app in new if app.effective_tenant != DEFAULT_TENANT]
        enrolled = self._trust.enrolled_apps()
        for app in for_tenants:
            if is_tenant_suspended(state, app.effective_tenant):
                raise ChangeRefused("not_allowed", f"tenant {app.tenant} is suspended")
            if app.app_id in enrolled or app.app_id in state.index(DEPLOYED):
                raise NameTaken(app.app_id, app.app_id)
        return {
            **{app_key(app.app_id): app for app in new},
            **{rules_key(app.app_id): rules[app.app_id] for app in new if app.app_id in rules},
        }

    def _is_new(self, state: ConfigState, app_id: str) -> bool:
        return app_key(app_id) not in state.records and not registration_refusal(
            state, app_id, self._reserved, enabled=self._enabled
        )

    def _fail(self, app_id: str, error: Exception) -> None:
        refusal = AppRefusal(_NOT_REGISTERED.reason, f"{{app}} cannot be registered yet: {error}")
        self._failures[app_id] = refusal, time.monotonic() + _RETRY_SECONDS

    def _announced_markers(self, state: ConfigState) -> StateChange:
        """Return the updates that protect the markers of announced apps from eviction."""
        if len(state.listed(DELETED_APPS)) < MAX_DELETED_APPS // 2:
            return {}
        markers = (
            replace(marker, announced=True)
            for app_id in chain.from_iterable(self._unserved.values())
            if (marker := get_marker(state, app_id)) and not marker.announced
        )
        return {marker.key: marker for marker in islice(markers, _BATCH_SIZE)}

    def _has_excess_markers(self) -> bool:
        kinds = map(self._context.state.listed, (DELETED_APPS, ORPHANED_HOSTNAMES))
        return max(map(len, kinds)) > MAX_DELETED_APPS
