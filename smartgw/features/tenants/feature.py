"""Connects the tenants feature to the gateway."""

import time
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Final

from smartgw.base import slices, startup
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.feature import Feature, PathParameter, Tag
from smartgw.control.tenants.quotas import Quota
from smartgw.control.tenants.records import is_tenant_deleted, tenant_in
from smartgw.features.apps.labeled_paths import read_paths
from smartgw.features.apps.preparation import needs_preparation
from smartgw.features.apps.queries import app_tenant, apps_of_keys, get_rules
from smartgw.features.hosts.container_table import Tenancy
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.records import token_tenant, tokens_of_tenant
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.features.tenants.admission import TenantAdmission
from smartgw.features.tenants.api import SecretsApi, TenantsApi
from smartgw.features.tenants.ledger import Ledger, PendingChanges
from smartgw.features.tenants.memory import Capacity, MemoryBudget, size_finding
from smartgw.features.tenants.names_api import NamesApi
from smartgw.features.tenants.overview_api import TenantOverviewApi
from smartgw.features.tenants.problems import CONFIG_LARGE
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.routing.grants import host_grant
from smartgw.state.config_state import ConfigState, StateChange, StateDiff
from smartgw.state.interface import Intent, PreparationStep
from smartgw.state.kinds import Record, kind_at
from smartgw.telemetry.problem import Finding
from smartgw.transport.memory_limit import memory_limit

_STEPS_AT_ONCE: Final = 64
"""The ledger takes in up to this many changed records without a background task."""


class StoredTenancy(Tenancy):
    """Applies the `hosts` quota to containers, in one version of the shared state."""

    def __init__(self, state: ConfigState) -> None:
        self._state = state
        self._limits: dict[str, int | None] = {}

    def tenant_of(self, app_id: str, granted: tuple[str, ...]) -> str:
        owner, grant = app_tenant(self._state, app_id), host_grant(granted)
        if owner is not None and grant.covers(app_id, owner):
            return owner
        # An agent that merely names another tenant's app must not use up that tenant's quota.
        return grant.tenant_of_new_app(app_id) or DEFAULT_TENANT

    def max_containers(self, tenant: str) -> int | None:
        if tenant not in self._limits:
            record = tenant_in(self._state, tenant)
            if tenant == DEFAULT_TENANT and record.override(Quota.HOSTS) is None:
                self._limits[tenant] = None
            else:
                joined = sum(len(token.hosts) for token in tokens_of_tenant(self._state, tenant))
                self._limits[tenant] = max(0, record.limit(Quota.HOSTS) - joined)
        return self._limits[tenant]

    def labeled_paths(self, app_id: str) -> set[str] | None:
        stored = read_paths(get_rules(self._state, app_id))
        return None if stored is None else {route.path for route in stored}


class TenantsFeature(Feature):
    """Tenants: ownership, quotas, secrets and suspension."""

    api_tags = (Tag("tenants", "Tenant quotas and secrets."),)
    path_parameters = (
        PathParameter("tenant", "The tenant ID.", example="acme"),
        PathParameter(
            "secret",
            "The name of a secret.",
            example="stripe",
            pattern="^[A-Za-z0-9][A-Za-z0-9_-]{0,62}$",
        ),
    )
    problems = (CONFIG_LARGE,)

    def __init__(
        self,
        context: Context,
        hosts: HostsFeature,
        pending_changes: PendingChanges,
        count_rollouts: Callable[[ConfigState, str], int],
    ) -> None:
        super().__init__(context)
        self._hosts = hosts
        self._pending_changes = pending_changes
        self._count_rollouts = count_rollouts
        self.ledger = Ledger()
        self.memory = MemoryBudget(self.ledger, pending_changes, self._smallest_capacity)
        settings = context.settings
        self._capacity = memory_limit(settings).config_bytes(settings.processes.workers)
        self._size_finding: tuple[int, Finding | None] = 0, None
        context.heartbeat.reporters.append(lambda: {"config_capacity": self._capacity})
        self.admission = TenantAdmission(
            lambda: context.store,
            gateway_tenants=lambda caller: context.extensions.remote_gateways.tenants_of(caller),
        )

    def is_deleted(self, tenant: str) -> bool:
        """Return whether a tenant has been deleted, so that no credential may act for it."""
        return is_tenant_deleted(self.context.state, tenant)

    def routes(self) -> Iterable[BoundOperation]:
        tenants = TenantsApi(
            self.context,
            self.admission,
            self.ledger,
            self._hosts.dialed.table.active,
            self._pending_changes,
            self._count_rollouts,
        )
        secrets, names = SecretsApi(self.context), NamesApi(self.context)
        overview = TenantOverviewApi(self.context)
        return (*tenants.routes(), *overview.routes(), *secrets.routes(), *names.routes())

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        if (store := self.context.store) is None or self._is_counting:
            return
        if len([*islice(self.ledger.catch_up(store.state), _STEPS_AT_ONCE)]) == _STEPS_AT_ONCE:
            self.tasks.supervise(self._count, name="quota ledger")
            self._divide_memory()

    async def check(self, now: float) -> Sequence[Finding]:
        self._divide_memory()
        return ()

    def _divide_memory(self) -> None:
        # Until it is counted, the configuration may have any size that was allowed.
        uncounted = self._capacity if self._is_counting else 0
        self.context.data_plane.divide_memory(max(self.ledger.total_memory, uncounted))

    def findings(self) -> Iterable[Finding]:
        used = self.ledger.total_memory
        if self._size_finding[0] != used:
            self._size_finding = used, size_finding(used, self._capacity, self.ledger.memory)
        return filter(None, self._size_finding[1:])

    def _smallest_capacity(self) -> Capacity:
        """Leave out remote gateways, which load only their tenants' records."""
        heartbeat = self.context.heartbeat
        others = (
            Capacity(report.config_capacity, report.name)
            for report, _ in heartbeat.reports.last(time.monotonic())
            if report.config_capacity and not report.tenants and heartbeat.shares_state(report)
        )
        return min((Capacity(self._capacity, heartbeat.name), *others))

    @property
    def _is_counting(self) -> bool:
        return self.tasks.running("quota ledger") > 0

    async def _count(self) -> None:
        """Bring the ledger up to date in slices, including the changes that arrive meanwhile."""
        await startup.after_start()
        counted = None
        while (store := self.context.store) is not None and store.state is not counted:
            counted = store.state
            await slices.run(self.ledger.catch_up(counted))

    def ledger_preparation(self, state: ConfigState, *_: object) -> PreparationStep | None:
        """Make a write wait for the ledger, which its check would otherwise finish in one step."""
        return (lambda: slices.run(self.ledger.catch_up(state))) if self._is_counting else None

    def memory_preparation(
        self, state: ConfigState, change: StateChange, intent: Intent
    ) -> PreparationStep | None:
        """Refuse rules that are too large before the next step loads them to check them."""
        if not needs_preparation(state, change):
            return None
        return lambda: self.memory.check_in_slices(state, change, intent)


def record_affected_tenants(desired: ConfigState, change: StateChange, intent: Intent) -> None:
    """Record the tenants and apps that a write affects.

    The API waits only for these tenants' gateways, and shows the change only to these tenants.
    """
    if (author := intent.author) is None:
        return
    for key, record in change.items():
        kind = kind_at(key)
        if kind.is_part:
            continue
        # A new app's rules and domains belong to the app's tenant.
        new_app = change.get(kind.parent(key) or "")
        for version in (desired.record(key), new_app or record):
            if version is None:
                continue
            tenants = _owners(desired, version)
            author.tenants.update(tenants)
            if kind.versioned:
                author.owners.tenants.update(tenants)
                author.owners.apps.update(_apps(key, version))


def _owners(desired: ConfigState, record: Record) -> Sequence[str | None]:
    if isinstance(record, EnrollmentToken):
        return (token_tenant(desired, record),)
    return desired.tenants_of(record) or (None,)


def _apps(key: str, record: Record) -> Iterable[str]:
    return record.apps if isinstance(record, ApiKey | EnrollmentToken) else apps_of_keys((key,))
