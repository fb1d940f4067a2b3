"""Registers apps: creates an app's record when it is invited or first announced.

Only apps with a record in the shared state are served. An invitation creates a join token, which
names apps or wildcards. A host announces the apps that it runs, and every gateway registers the
apps of the hosts that it knows.

- A host's grant (`granted`) is the set of app patterns in its enrollment. It covers an app if it
  also allows the app's tenant.
- A host's required policy comes from its join token or its container's label. The host serves only
  apps that have this policy, unless an operator has overridden it by removing or replacing it.
- A grantor is the join token that enrolled a host, or else the host itself. Each may register only
  so many apps.
- A marker is a record that a deleted app leaves behind, so that a host that still runs the app
  cannot register it again. Its hostnames leave markers too. Markers beyond a limit are evicted.
- To pin an app is to make a cluster its owner.
- A plan is a function that computes a change from the current state. `store.commit` calls it again
  after a concurrent write, so a gateway that has not yet seen a deletion cannot undo it.

In the text of a refusal, `{app}` is a placeholder for the app's ID.
"""

import asyncio
import logging
import shlex
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from itertools import chain, islice, zip_longest
from operator import attrgetter
from typing import Final, NamedTuple

from smartgw.base import slices
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.base.reserved_names import Reserved, default_label
from smartgw.base.wording import summarize_names
from smartgw.control.api.wait import ROUTING_TIMEOUT
from smartgw.control.context import Context
from smartgw.features.apps.deleted import (
    CONTROLLER_PREFIXES,
    DELETED_APPS,
    MAX_DELETED_APPS,
    evict_markers,
    get_marker,
    was_deleted,
)
from smartgw.features.apps.labeled_paths import MAX_PATHS, LabeledPath, write_paths
from smartgw.features.apps.labeled_times import with_times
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
from smartgw.features.hosts.known_hosts import KnownHosts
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
    BY_GATEWAY,
    ChangeRefused,
    Conflict,
    Intent,
    NameTaken,
    StateStore,
    StateUnavailable,
)
from smartgw.state.service import reserved_names
from smartgw.telemetry.problem import Finding, Subject, SubjectKind
from smartgw_hosts.tasks import Tasks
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


class _Pending(Enum):
    """Nothing prevents a host from serving the app, but its record or policy is not stored yet."""

    WRITE = auto()


class _FailedWrite(NamedTuple):
    """Why an app's record was not stored, and the monotonic time of the next attempt."""

    refusal: AppRefusal
    retry_at: float


_DELETED: Final = AppRefusal(
    "app_deleted",
    "{app} was deleted and is not served; undo that with `smartgw rollback GENERATION` (see "
    "`smartgw history {app}`), or create it again with default settings: smartgw apps create {app} "
    "(add --policy NAME to keep it private); invitations that named the deleted app do not apply "
    "to a new one",
)
FORMER_HOST: Final = AppRefusal(
    "app_refused",
    "{app} was deleted, and this host is not enrolled for a new app with that ID; to serve it, "
    "start a separate host with the command from: smartgw invite host --app {app}",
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


def _is_wildcard(app_id: str) -> bool:
    return "*" in app_id


def _is_container(host_id: str) -> bool:
    _, container = split_host_id(host_id)
    return bool(container)


def _enrolled_id(host_id: str) -> str:
    """Return the ID under which a host is enrolled, which for a container is that of its agent."""
    enrolled_id, _ = split_host_id(host_id)
    return enrolled_id


def may_register_apps(settings: Settings) -> bool:
    """Return whether hosts and invitations may register apps.

    The operator can turn that off, or require a staged rollout for every change to an app.
    """
    # `settings.section` needs the rollouts feature's class, which this module cannot import because
    # it is in a higher layer. `Settings` does not declare the attribute either, so plain attribute
    # access would fail the type check.
    needs_rollout = "apps" in attrgetter("rollouts.require_rollout")(settings)
    return settings.apps == "announced" and not needs_rollout


def registration_refusal(
    state: ConfigState, app_id: str, reserved: Reserved, *, enabled: bool
) -> AppRefusal | None:
    """Return why an app without a record cannot be registered automatically, or None.

    Args:
        reserved: the names that the gateway itself uses.
        enabled: whether automatic registration is allowed at all.
    """
    if was_deleted(state, app_id):
        return _DELETED
    # Only the Kubernetes controller creates apps with these prefixes.
    belongs_to_controller = app_id.startswith(CONTROLLER_PREFIXES)
    if not enabled or _is_wildcard(app_id) or belongs_to_controller:
        return _NOT_REGISTERED
    subdomain = default_label(app_id)
    if subdomain is not None and (reserved.has_label(subdomain) or name_holder(state, subdomain)):
        return _NAME_TAKEN
    return None


def _can_register(state: ConfigState, app_id: str, reserved: Reserved, *, enabled: bool) -> bool:
    """Return whether an app has no record yet, and may get one automatically."""
    if app_key(app_id) in state.records:
        return False
    return registration_refusal(state, app_id, reserved, enabled=enabled) is None


def guard_invited(
    state: ConfigState, token: EnrollmentToken, policy: str, settings: Settings
) -> StateChange:
    """Return the change that attaches `policy` to each app that a new join token names exactly.

    Apps without a record are created. The apps of a wildcard get the policy when a host announces
    them.

    Raises:
        ChangeRefused: The policy does not exist, or an app cannot get it.
    """
    for_one_app = len(token.apps) == 1 and not _is_wildcard(token.apps[0])
    for tenant in token_tenants(state, token):
        require_policy(state, tenant, policy, for_one_app=for_one_app)
    required_policy = RequiredPolicy(policy)
    reserved = reserved_names(settings)
    enabled = may_register_apps(settings)
    change = {}
    for app_id in token.apps:
        if _is_wildcard(app_id):
            continue
        app = get_app(state, app_id)
        if app is not None:
            error = required_policy.error(state, app)  # "" if the app can have the policy
        elif _can_register(state, app_id, reserved, enabled=enabled):
            app = App(app_id)
            error = ""
        else:
            error = (
                "an invitation cannot create {app}, so it cannot set its policy; first run: "
                f"smartgw apps create {{app}} --policy {policy}"
            )
        if app is None or error:
            raise ChangeRefused("conflict", error.replace("{app}", shlex.quote(app_id)))
        change[app_key(app_id)] = required_policy.attach(app)
    return change


def _plan_marker_eviction(state: ConfigState) -> StateChange:
    """Return the change that evicts one batch of excess markers.

    An app that had a policy keeps its marker while a join token names it. Otherwise, the token's
    hosts could register it again without the policy.
    """
    tokens = state.listed_records(TOKENS, EnrollmentToken)
    invited = {app_id for token in tokens for app_id in token.apps}
    return evict_markers(state, count=_BATCH_SIZE, invited=invited)


def check_limits(state: ConfigState, apps: Sequence[App]) -> None:
    """Raise ChangeRefused if hosts would have registered too many apps with these new ones."""
    added = Counter[str]()
    for app in apps:
        limits = (MAX_APPS_PER_GRANTOR, MAX_APPS_PER_TENANT, MAX_APPS_PER_NAMESPACE)
        # An app counts toward its grantor, its tenant and, if it has one, its Kubernetes namespace.
        # `registration_accounts` names them in that order.
        for account, limit in zip(app.registration_accounts, limits, strict=False):
            added[account] += 1
            registered = state.index(REGISTRATIONS).get(account) or 0
            if registered + added[account] > limit:
                raise ChangeRefused(
                    "too_many_apps",
                    f"the hosts of {account} have already registered {limit:,} apps; delete "
                    f"unused apps with the label {REGISTERED_BY}",
                )


def _plan_policy(
    app_id: str, host: HostRecord, required_policy: RequiredPolicy, state: ConfigState
) -> StateChange:
    """Return the change that gives an existing app the policy that its host requires.

    The change is empty if the app no longer needs the policy, or the host may no longer attach it.
    That needs no error, because the registrar's next evaluation of the host finds the same cause.

    Raises:
        ChangeRefused: The app's tenant is suspended. Evaluating a host does not check this, so it
            must fail the write in order to be reported and retried.
    """
    app = get_app(state, app_id)
    if app is None or app.policy is not None or required_policy.host_error(state, app):
        return {}
    if is_tenant_suspended(state, app.effective_tenant):
        raise ChangeRefused("not_allowed", f"tenant {app.effective_tenant} is suspended")
    if not host_grant(host.granted).covers(app_id, app.effective_tenant):
        return {}
    return {app_key(app_id): required_policy.attach(app)}


def _in_fair_order(
    queues: Iterable[Sequence[tuple[str, HostRecord]]], failed: Set[str]
) -> dict[str, HostRecord]:
    """Merge the grantors' queues of (app ID, host) into the order in which to write the apps.

    Grantors take turns, and the apps that have `failed` before go last, so that neither a grantor
    with many apps nor apps that keep failing can delay the others.
    """
    first_attempts: dict[str, HostRecord] = {}
    retries: dict[str, HostRecord] = {}
    for one_per_grantor in zip_longest(*queues):
        for app_id, host in filter(None, one_per_grantor):  # None pads the shorter queues
            group = retries if app_id in failed else first_attempts
            group[app_id] = host
    return first_attempts | retries


def _serving_fields(host: HostRecord) -> tuple[object, ...]:
    """Return the fields of a host that decide which apps it serves."""
    return host.apps, host.granted, host.policy


class Registrar:
    """Registers the apps that hosts announce, and knows why the others are not served.

    To evaluate a host is to find the apps that it announces but does not serve. Each of those is
    either refused, or pending until its record or policy is written. A background task works in
    rounds, each of which evaluates hosts again and then writes pending apps. `context.store` is
    None on a remote gateway, which cannot write to the shared state.

    Attributes:
        _hosts: the hosts that have not left, by ID.
        _unserved: the refused and pending apps, by host ID and app ID. Other hosts have no entry.
        _failures: the last error and the retry time of each pending app whose write has failed.
        _reassigned: the apps that were deleted, or changed tenant or policy, since the last round.
        _needs_round: whether the background task has to run another round.
        _reserved: the names that the gateway itself uses, which no app may take.
        _may_register: whether the settings allow automatic registration.
    """

    def __init__(
        self,
        context: Context,
        pins: PinApi,
        known: KnownHosts,
        dialed: TunneledHosts,
        trust: EnrollmentRegistry,
        tasks: Tasks,
    ) -> None:
        self._context = context
        self._pins = pins
        self._known = known
        self._tunneled = dialed
        self._trust = trust
        self._hosts: dict[str, HostRecord] = {}
        self._unserved: dict[str, dict[str, AppRefusal | _Pending]] = {}
        self._failures: dict[str, _FailedWrite] = {}
        self._reassigned: set[str] = set()
        self._needs_round = False
        self._tasks = tasks
        self._reserved = Reserved()
        self._may_register = False

    def configure(self) -> None:
        """Apply the current settings."""
        self._reserved = reserved_names(self._context.settings)
        self._may_register = may_register_apps(self._context.settings)
        self.on_apps(reassigned=frozenset())  # the new settings may allow refused apps

    def invited_apps(self, state: ConfigState, change: StateChange, intent: Intent) -> StateChange:
        """Return the app records to store along with a change that creates join tokens.

        The store calls this for a change before writing it. An app that cannot be registered causes
        only a warning.
        """
        invited = {}
        for key, token in change.items():
            is_new = key not in state.records
            if not (is_new and isinstance(token, EnrollmentToken)):
                continue
            for app_id in token.apps:
                if _is_wildcard(app_id) or app_key(app_id) in state.records:
                    continue
                refusal = registration_refusal(
                    state, app_id, self._reserved, enabled=self._may_register
                )
                if refusal is None:
                    invited[app_key(app_id)] = App(app_id)
                else:
                    intent.warn(
                        state, Effect(app_key(app_id), "ineffective", refusal.message(app_id))
                    )
        return invited

    # ---- what hosts announce ----

    def on_hosts(self, records: Sequence[HostRecord], removed: Sequence[str]) -> None:
        """Handle changed and removed hosts."""
        # A host that has left stays listed for a while, but no longer asks for its apps.
        left = [host.host_id for host in records if host.reason == "left"]
        for host_id in (*removed, *left):
            self._hosts.pop(host_id, None)
            self._unserved.pop(host_id, None)
        for host in records:
            if host.reason == "left":
                continue
            before = self._hosts.get(host.host_id)
            self._hosts[host.host_id] = host
            if before is None or _serving_fields(before) != _serving_fields(host):
                self._evaluate(host, host.apps)
                if host.host_id in self._unserved:
                    self._wake()

    def on_apps(self, reassigned: Set[str]) -> None:
        """Handle changed apps. The `reassigned` ones were deleted, or changed tenant or policy."""
        self._reassigned |= reassigned
        if self._reassigned or self._unserved:
            self._wake()

    def tick(self, now: float) -> None:
        """Start a round if a retry or an eviction is due. Call regularly, with monotonic time."""
        retry_is_due = any(failure.retry_at <= now for failure in self._failures.values())
        if retry_is_due or self._has_excess_markers():
            self._wake()

    def refusal(self, grant: HostGrant, app_id: str, required: RequiredPolicy) -> AppRefusal | None:
        """Return why a host cannot serve an app that its enrollment matches, or None."""
        return self._app_refusal(grant, app_id) or self._policy_refusal(grant, app_id, required)

    def _app_refusal(self, grant: HostGrant, app_id: str) -> AppRefusal | None:
        """Return why `grant` does not cover an app or it cannot be registered, or else None."""
        state = self._context.state
        if app_key(app_id) in state.records:
            tenant = app_tenant(state, app_id)
            is_other_tenant = tenant is not None and not grant.covers(app_id, tenant)
            return _OTHER_TENANT if is_other_tenant else None
        enabled = self._may_register and self._context.store is not None
        return registration_refusal(state, app_id, self._reserved, enabled=enabled)

    def _policy_refusal(
        self, grant: HostGrant, app_id: str, required: RequiredPolicy
    ) -> AppRefusal | None:
        """Return why an app cannot have the policy that a host requires, or None."""
        if not required.name:
            return None
        state = self._context.state
        # An app without a record is judged as it would be registered.
        app = get_app(state, app_id) or App(app_id, tenant=grant.tenant_of_new_app(app_id))
        if required.is_overridden(state, app):
            return None
        error = required.host_error(state, app)  # "" if the app has the policy or may get it
        can_attach = self._may_register and self._context.store is not None
        if not error and app.policy is None and not can_attach:
            error = f"{{app}} has no policy; run: smartgw apps set {{app}} --policy {required.name}"
        return AppRefusal(POLICY_REFUSED, f"not served, because {error}") if error else None

    def refusals(self, host_id: str) -> Mapping[str, AppRefusal]:
        """Return the apps that a host announces but does not serve, with the reasons."""
        refusals = {}
        for app_id, cause in self._unserved.get(host_id, {}).items():
            if isinstance(cause, AppRefusal):
                refusals[app_id] = cause
            elif app_id in self._failures:  # a pending write is reported only once it has failed
                refusals[app_id] = self._failures[app_id].refusal
        return refusals

    def all_refusals(self) -> Mapping[str, Mapping[str, AppRefusal]]:
        """Return the `refusals` of the hosts that may have any, by host ID."""
        return {host_id: self.refusals(host_id) for host_id in self._unserved}

    @property
    def unsettled(self) -> Set[str]:
        """A live view of the IDs of the hosts that have refused or pending apps."""
        return self._unserved.keys()

    def for_display(self, host: HostRecord) -> HostRecord:
        """Return a host's record as the status shows it, with its refused apps marked as such.

        A healthy host appears as provisional while any of its apps waits for its first write.
        """
        unserved = self._unserved.get(host.host_id)
        if unserved is None:
            return host
        refusals = self.refusals(host.host_id)
        is_registering = len(refusals) < len(unserved)
        if is_registering and host.state is HostState.HEALTHY:
            host = replace(host, state=HostState.PROVISIONAL, detail="registering its apps")
        refused = ((app_id, refusal.reason) for app_id, refusal in refusals.items())
        apps = tuple(app_id for app_id in host.apps if app_id not in refusals)
        return replace(host, apps=apps, refused_apps=(*host.refused_apps, *refused))

    def findings(self) -> Iterator[Finding]:
        """Yield one problem for `smartgw status` that covers all hosts with refused apps.

        Containers are left out, because a separate problem reports them.
        """
        hosts = sorted(
            host_id
            for host_id in self._unserved
            if not _is_container(host_id) and self._has_refusals(host_id)
        )
        if hosts:
            # The first app of the first host serves as the example.
            app_id, refusal = min(self.refusals(hosts[0]).items())
            facts = {
                "hosts": summarize_names(hosts),
                "host": hosts[0],
                "why": refusal.message(app_id),
            }
            subject = Subject(SubjectKind.CLUSTER, self._context.settings.cluster)
            yield Finding(APP_NOT_SERVED, facts, subject)

    def _has_refusals(self, host_id: str) -> bool:
        """Return whether `refusals` has any entry for a host, without building them all."""
        return any(
            isinstance(cause, AppRefusal) or app_id in self._failures
            for app_id, cause in self._unserved[host_id].items()
        )

    def _evaluate(self, host: HostRecord, apps: Sequence[str]) -> None:
        """Replace a host's entry in `_unserved` with those of `apps` that it does not serve.

        `apps` must include every app of the host that may be unserved.
        """
        grant = host_grant(host.granted)
        required = self._required_policy(host)
        unserved: dict[str, AppRefusal | _Pending] = {}
        for app_id in apps:
            if app_id.startswith(BACKEND_PREFIX):
                # This stands for a Kubernetes Service. Only the controller creates such an app, and
                # agents may list it before then, which is no fault.
                continue
            refusal = self.refusal(grant, app_id, required)
            if refusal is not None:
                unserved[app_id] = refusal
            elif self._needs_write(host, app_id):
                unserved[app_id] = _Pending.WRITE
        if unserved:
            self._unserved[host.host_id] = unserved
        else:
            self._unserved.pop(host.host_id, None)

    def _needs_write(self, host: HostRecord, app_id: str) -> bool:
        """Return whether an app still lacks its record, or the policy that the host requires."""
        state = self._context.state
        if host.policy and (app := get_app(state, app_id)) is not None:
            return app.policy is None and not RequiredPolicy(host.policy).is_overridden(state, app)
        return app_key(app_id) not in state.records

    def _required_policy(self, host: HostRecord) -> RequiredPolicy:
        """Return the policy that a host requires. Its name is empty if there is none.

        `by_label` marks a policy that a container has chosen with a label, which is trusted less
        than one from a join token. An agent's own policy takes precedence over its containers'
        labels.
        """
        agent = self._tunneled.record(_enrolled_id(host.host_id))
        agent_has_policy = agent is not None and bool(agent.policy)
        by_label = _is_container(host.host_id) and not agent_has_policy
        return RequiredPolicy(host.policy, by_label=by_label)

    async def _reevaluate(self) -> None:
        """Check the unserved apps again, and all apps of the hosts that have a reassigned app."""
        reassigned = self._reassigned
        self._reassigned = set()
        affected = {
            host.host_id for host in hosts_of(reassigned, self._known.announcing(reassigned))
        }
        async for host_id in slices.sliced(affected.union(self._unserved)):
            host = self._hosts.get(host_id)
            if host is None:  # removed while this loop was suspended
                continue
            if host_id in affected:
                self._evaluate(host, host.apps)
            else:
                self._evaluate(host, list(self._unserved.get(host_id, ())))

    # ---- writing ----

    def _wake(self) -> None:
        """Request another round of `_run`, and start its task if necessary."""
        self._needs_round = True
        if not self._tasks.running("app registration"):
            self._tasks.supervise(self._run, name="app registration")

    async def _run(self) -> None:
        """Run rounds until none is requested."""
        self._needs_round = True  # also after an error
        while self._needs_round:
            self._needs_round = False
            if self._unserved:
                # Reevaluating makes a host appear healthy once its apps are stored, so first let
                # every worker load the apps that the last round wrote.
                with suppress(TimeoutError):
                    async with asyncio.timeout(ROUTING_TIMEOUT):
                        await self._context.data_plane.wait_applied()
            await self._reevaluate()
            await self._write()

    async def _write(self) -> None:
        """Make one round's changes to the shared state: pending apps first, then markers."""
        store = self._context.store
        if store is None:
            return
        apps = self._apps_to_write(time.monotonic())
        if not store.live:
            # The shared state is unreachable. Report that, and have every tick try again.
            retry_at_once = _FailedWrite(_STATE_UNAVAILABLE, retry_at=0.0)
            self._failures |= dict.fromkeys(apps, retry_at_once)
            return
        await self._write_in_batches(store, apps)
        await self._maintain_markers(store)

    async def _write_in_batches(self, store: StateStore, apps: Mapping[str, HostRecord]) -> None:
        """Write pending apps for up to `_ROUND_SECONDS`, and leave the rest to the next round.

        `apps` maps each app ID to a host that announces it.
        """
        queue = iter(apps.items())
        round_ends = time.monotonic() + _ROUND_SECONDS
        while time.monotonic() < round_ends:
            batch = dict(islice(queue, _BATCH_SIZE))
            if not batch:
                break
            await self._write_batch(store, batch)
            await asyncio.sleep(len(batch) * _PAUSE_PER_APP)  # leave room for other writers
            self._needs_round = True  # to remove the written apps from `_unserved`

    async def _write_batch(self, store: StateStore, batch: Mapping[str, HostRecord]) -> None:
        """Register the new apps of a batch, and attach the hosts' policies to the others.

        `batch` maps each app ID to a host that announces it.
        """
        new = {}
        for app_id, host in batch.items():
            if app_key(app_id) not in store.state.records:
                new[app_id] = host
            elif host.policy:
                await self._attach_policy(store, app_id, host)
        apps = await self._new_app_records(new)
        await self._store_new_apps(store, apps, self._first_rules(new))

    async def _maintain_markers(self, store: StateStore) -> None:
        """Evict excess markers of deleted apps, but first protect those that hosts announce."""
        with suppress(*_WRITE_ERRORS):  # retried with the next change
            if self._plan_marker_protection(store.state):
                await store.commit(self._plan_marker_protection, BY_GATEWAY)
                self._needs_round = True  # to protect the next batch, or else to evict
            elif self._has_excess_markers():
                await store.commit(_plan_marker_eviction, BY_GATEWAY)

    async def _attach_policy(self, store: StateStore, app_id: str, host: HostRecord) -> None:
        """Give an existing app without a policy the one that its host requires."""
        plan = partial(_plan_policy, app_id, host, self._required_policy(host))
        try:
            committed = await store.commit(plan, BY_GATEWAY)
            if committed.change:
                _log.info("host %s attached policy %s to app %a", host.host_id, host.policy, app_id)
        except _WRITE_ERRORS as error:
            refusal = AppRefusal(POLICY_REFUSED, f"{{app}} cannot get its policy yet: {error}")
            self._failures[app_id] = _FailedWrite(refusal, time.monotonic() + _RETRY_SECONDS)

    def _apps_to_write(self, now: float) -> dict[str, HostRecord]:
        """Return the pending apps, each with one of its hosts, except those that await a retry.

        This also forgets the failures of apps that are no longer pending.
        """
        failures = self._failures
        self._failures = {}
        by_grantor = defaultdict[str, list[tuple[str, HostRecord]]](list)
        for host_id, apps in self._unserved.items():
            queue = by_grantor[self._grantor(host_id)]
            for app_id, cause in apps.items():
                if cause is not _Pending.WRITE:
                    continue
                failure = failures.get(app_id)
                if failure is not None:
                    self._failures[app_id] = failure
                if failure is None or failure.retry_at <= now:
                    queue.append((app_id, self._hosts[host_id]))
        return _in_fair_order(by_grantor.values(), failed=failures.keys())

    def _grantor(self, host_id: str) -> str:
        """Return whose limit a host's apps count toward: its join token's, or else its own."""
        enrolled_id = _enrolled_id(host_id)
        token = self._trust.token_of(enrolled_id)
        return enrolled_id if token is None else token.token_id

    async def _new_app_records(self, batch: Mapping[str, HostRecord]) -> list[App]:
        """Return the records of new apps, pinned to this cluster where that is safe.

        `batch` maps each app ID to a host that announces it. Pinning is safe only if the app has
        no other hosts, which takes an answer from every cluster. Without one, a container's app is
        left for a retry, and any other app is registered without a pin.
        """
        apps = []
        outage: StateUnavailable | None = None
        for app_id, host in batch.items():
            introducers = self._introducers(host)
            may_pin = bool(introducers)
            owner = None
            if may_pin and outage is None:
                try:
                    cluster = self._context.settings.cluster
                    owner = await self._pins.owner_for_joined_host(app_id, cluster, introducers)
                except StateUnavailable as error:
                    outage = error  # don't wait again for each app
            if outage is not None and _is_container(host.host_id):
                self._record_failure(app_id, outage)
                continue
            if outage is not None and may_pin:
                _log.warning("app %a was not pinned to this cluster: %s", app_id, outage)
            apps.append(self._new_app_record(app_id, host, owner))
        return apps

    def _introducers(self, host: HostRecord) -> Collection[str]:
        """Return the IDs of the hosts that introduce a new app together with `host`.

        They do not count as earlier hosts of the app, which would prevent pinning it. The result is
        empty for a host that was enrolled without a join token, which never pins its apps.
        """
        if _is_container(host.host_id):
            return self._tunneled.agents.keys()
        token = self._trust.token_of(host.host_id)
        return () if token is None else dict(token.hosts).keys()

    def _new_app_record(self, app_id: str, host: HostRecord, owner: str | None) -> App:
        """Return the record of an app that `host` registers, with `owner` as its pinned cluster."""
        tenant = host_grant(host.granted).tenant_of_new_app(app_id)
        labels = ((REGISTERED_BY, self._grantor(host.host_id)),)
        app = App(app_id, tenant=tenant, owner=owner, labels=labels)
        entry = self._tunneled.containers(_enrolled_id(host.host_id)).get(host.host_id)
        if entry is not None and any(entry.times):
            app = with_times(app, entry.times, entry.created)
        return self._required_policy(host).attach(app) if host.policy else app

    def _first_rules(self, batch: Mapping[str, HostRecord]) -> dict[str, RulesHead]:
        """Return the rules to store with new apps whose containers serve a path, by app ID.

        A label can assign a path such as `/api` to a container. If the app were stored without a
        rule for it, the app's other containers would get those requests at first. A path with a
        policy is unavailable until the labels feature has checked and added that policy.

        `batch` maps each new app's ID to a host that announces it.
        """
        agent_of_app = {app_id: _enrolled_id(host.host_id) for app_id, host in batch.items()}
        paths_by_app = defaultdict[str, dict[str, LabeledPath]](dict)
        for agent_id in self._tunneled.agents.keys() & agent_of_app.values():
            for container in self._tunneled.containers(agent_id).values():
                agent_registers_app = agent_of_app.get(container.app) == agent_id
                if container.path and agent_registers_app:
                    route = LabeledPath(container.path, strip_path=container.strip_path)
                    paths_by_app[container.app][container.path] = route
        rules = {}
        for app_id, paths in paths_by_app.items():
            document = write_paths(islice(paths.values(), MAX_PATHS))
            if document:
                rules[app_id] = RulesHead(app_id, document)
        return rules

    async def _store_new_apps(
        self, store: StateStore, apps: Sequence[App], rules: Mapping[str, RulesHead]
    ) -> None:
        """Store apps in one change, or else one by one, so that a refusal affects only its app."""
        try:
            # Try the plan locally first, which raises most refusals without a round trip.
            self._plan_new_apps(apps, rules, store.state)
            committed = await store.commit(partial(self._plan_new_apps, apps, rules), BY_GATEWAY)
        except _WRITE_ERRORS as error:
            affects_every_app = len(apps) == 1 or isinstance(error, StateUnavailable)
            for app in apps:
                if affects_every_app:
                    self._record_failure(app.app_id, error)
                else:
                    await self._store_new_apps(store, [app], rules)
            return
        for app in apps:
            if app_key(app.app_id) in committed.change:
                pin = "" if app.owner is None else f" and pinned to {app.owner}"
                _log.info("app %a was registered by %s%s", app.app_id, app.registered_by, pin)

    def _plan_new_apps(
        self, apps: Sequence[App], rules: Mapping[str, RulesHead], state: ConfigState
    ) -> StateChange:
        """Return the records of those apps that can still be registered, and their first rules.

        Raises:
            ChangeRefused: A limit is reached, or a tenant is suspended.
            NameTaken: A tenant's app would take an ID that an enrollment or a catalog refers to.
        """
        new = [
            app
            for app in apps
            if _can_register(state, app.app_id, self._reserved, enabled=self._may_register)
        ]
        check_limits(state, new)
        for_tenants = [app for app in new if app.effective_tenant != DEFAULT_TENANT]
        enrolled_apps = self._trust.enrolled_apps()
        for app in for_tenants:
            if is_tenant_suspended(state, app.effective_tenant):
                raise ChangeRefused("not_allowed", f"tenant {app.effective_tenant} is suspended")
            # A tenant must not capture the hosts or the model requests that are meant for this ID.
            is_in_catalog = app.app_id in state.index(DEPLOYED)
            if app.app_id in enrolled_apps or is_in_catalog:
                raise NameTaken(app.app_id, app.app_id)
        app_records = {app_key(app.app_id): app for app in new}
        rule_records = {
            rules_key(app.app_id): rules[app.app_id] for app in new if app.app_id in rules
        }
        return {**app_records, **rule_records}

    def _record_failure(self, app_id: str, error: Exception) -> None:
        """Report why an app could not be registered, and schedule a retry."""
        refusal = AppRefusal(_NOT_REGISTERED.reason, f"{{app}} cannot be registered yet: {error}")
        self._failures[app_id] = _FailedWrite(refusal, time.monotonic() + _RETRY_SECONDS)

    def _plan_marker_protection(self, state: ConfigState) -> StateChange:
        """Return the change that flags one batch of markers as `announced`, to evict them last.

        These are the markers of deleted apps that hosts still announce, and would register again.
        """
        eviction_is_far_off = len(state.listed(DELETED_APPS)) < MAX_DELETED_APPS // 2
        if eviction_is_far_off:
            return {}
        markers = (
            replace(marker, announced=True)
            for app_id in chain.from_iterable(self._unserved.values())
            if (marker := get_marker(state, app_id)) and not marker.announced
        )
        return {marker.key: marker for marker in islice(markers, _BATCH_SIZE)}

    def _has_excess_markers(self) -> bool:
        """Return whether deleted apps, or their hostnames, have more markers than the limit."""
        state = self._context.state
        return any(
            len(state.listed(kind)) > MAX_DELETED_APPS
            for kind in (DELETED_APPS, ORPHANED_HOSTNAMES)
        )
