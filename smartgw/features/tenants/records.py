"""Tenant and secret records."""

from collections.abc import Iterator, Set
from contextlib import suppress
from dataclasses import dataclass, replace
from ipaddress import ip_network
from operator import attrgetter
from typing import Annotated, Final

from pydantic import AfterValidator, Field

from smartgw.base.codec import OPTIONAL, Codec, sorted_pairs, stored_as
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.base.secrets import SECRETS, Secret, check_secret_name
from smartgw.control.api.models import Id, Writable, checked_by
from smartgw.features.apps.queries import ROUTING, TENANT_POLICIES, TenantPolicy, apps_using
from smartgw.features.apps.records import App
from smartgw.features.hosts.former_hosts import revoke_wildcards
from smartgw.features.tenants.quotas import MAX_QUOTA, QUOTAS, Quota
from smartgw.proxy.plugins.registry import PLUGINS
from smartgw.state.config_state import ConfigState, Draft, Entry, LinkedKind, StateChange, record_of
from smartgw.state.effects import Effect, name_some

TENANTS: Final = "tenants"
DELETED_TENANTS: Final = "deleted_tenants"
MAX_NETWORKS: Final = 64
_MAX_PLUGINS: Final = 100


def _canonical_network(text: str) -> str:
    """Return a network in canonical CIDR notation. Raises ValueError."""
    if "%" not in text:
        with suppress(ValueError):
            return str(ip_network(text))
    raise ValueError("must be a network without host bits, such as 10.20.0.0/16")


def _quota(name: str) -> Quota:
    """Parse a quota name in `quotas`. The app quota is excluded because it has its own field."""
    names = [quota for quota in Quota if quota is not Quota.APPS]
    if name not in names:
        raise ValueError(f"a quota must be one of {', '.join(names)}")
    return Quota(name)


def _check_plugin(name: str) -> None:
    if name not in PLUGINS:
        raise ValueError(f"must be one of {', '.join(PLUGINS)}")


_Limit = Annotated[int, Field(ge=0, le=1_000_000)]
_Networks = Annotated[
    list[Annotated[str, AfterValidator(_canonical_network)]], Field(max_length=MAX_NETWORKS)
]
_Quotas = dict[Annotated[str, AfterValidator(_quota)], Annotated[int, Field(ge=0, le=MAX_QUOTA)]]


@dataclass(frozen=True, slots=True)
class Tenant:
    """A tenant's limits. Tenants without a record get the defaults. Tuples are sorted."""

    tenant: Id
    apps: Annotated[
        _Limit | None,
        Writable(
            examples=[10],
            description="The maximum number of apps. If null, the default quota applies.",
        ),
    ] = None
    routes: Annotated[
        _Limit | None, Writable(examples=[50], description="The maximum number of routes per app.")
    ] = None
    plugins: Annotated[
        # Stored names are not checked, because a newer gateway may have plugins that this version
        # lacks.
        Annotated[tuple[Id, ...], Field(max_length=_MAX_PLUGINS)] | None,
        Writable(
            list[Annotated[str, checked_by(_check_plugin)]] | None,
            examples=[["headers", "rate_limit"]],
            description=(
                "The plugins that the tenant's rules may use. If null, all are allowed, but only "
                "the platform can add `python`."
            ),
        ),
    ] = None
    hostnames: Annotated[
        _Limit | None,
        Writable(
            examples=[0],
            description=(
                "The maximum number of hostnames per app, not counting verified domains. If "
                "null, only the platform can add hostnames."
            ),
        ),
    ] = None
    networks: Annotated[
        tuple[str, ...],
        stored_as(_Networks, load=lambda networks: tuple(sorted({*networks})), dump=list),
        OPTIONAL,
        Writable(
            _Networks,
            default=[],
            examples=[["10.20.0.0/16"]],
            description="Non-public networks that URLs in the tenant's rules may reach.",
        ),
    ] = ()
    quotas: Annotated[
        tuple[tuple[Quota, int], ...],
        sorted_pairs(_Quotas),
        OPTIONAL,
        Writable(
            _Quotas,
            default={},
            examples=[{"checked_urls": 500}],
            description="Overrides for the default quotas, by quota name.",
        ),
    ] = ()
    suspended: Annotated[
        bool,
        OPTIONAL,
        Writable(
            bool | None,
            default=None,
            examples=[False],
            description=(
                "A suspended tenant's apps return 503 `app_suspended`, and its tokens cannot "
                "make changes. If omitted or null, the current value is kept."
            ),
        ),
    ] = False

    @property
    def key(self) -> str:
        return tenant_key(self.tenant)

    def override(self, quota: Quota) -> int | None:
        """Return the limit that the operator has set for a quota, or None."""
        return self.apps if quota is Quota.APPS else dict(self.quotas).get(quota)

    def limit(self, quota: Quota) -> int:
        """Return the limit of a quota."""
        override = self.override(quota)
        return QUOTAS[quota].default if override is None else override


def tenant_key(tenant: str) -> str:
    """Return the key of a tenant's record."""
    return f"{TENANTS}.{tenant}"


@dataclass(frozen=True, slots=True)
class DeletedTenant:
    """Keeps JWTs and sign-in grants from acting for a tenant until it is created or resumed.

    A missing record cannot say this, because tenants do not need one.
    """

    tenant: Id

    @property
    def key(self) -> str:
        return f"{DELETED_TENANTS}.{self.tenant}"


def is_tenant_deleted(state: ConfigState, tenant: str) -> bool:
    """Return whether a tenant has a deletion marker, even an unreadable one."""
    return DeletedTenant(tenant).key in state.records


TENANT_CODEC: Final = Codec(Tenant)
_SECRET: Final = Codec(
    Secret,
    types={
        "tenant": Id | None,
        "name": Annotated[str, checked_by(check_secret_name)],
        "sealed": Annotated[str, Field(pattern="^[A-Za-z0-9_-]+$")],
    },
)


def _index_tenant(draft: Draft, key: str, _old: Entry | None, new: Entry | None) -> None:
    name, tenant = key.partition(".")[2], record_of(new)
    policy = None
    if isinstance(tenant, Tenant) and (tenant.suspended or tenant.networks):
        policy = TenantPolicy(tenant.suspended, tenant.networks)
    policies = draft.index(TENANT_POLICIES)
    if policy != policies.get(name):
        draft.mark_later(ROUTING, _apps_of, name)
        if policy is None:
            policies.drop(name)
        else:
            policies.put(name, policy)


def _apps_of(desired: ConfigState, tenants: Set[str]) -> Iterator[str]:
    # O(n), but only the operator can suspend a tenant or change its networks.
    return (app.app_id for app in desired.all_of(App) if app.effective_tenant in tenants)


def _implied_by_tenants(state: ConfigState, change: StateChange) -> StateChange:
    deleted: set[str] = set()
    markers: dict[str, DeletedTenant | None] = {}
    for key, record in change.items():
        if isinstance(record, DeletedTenant):
            deleted.add(record.tenant)
        elif isinstance(record, Tenant) and not record.suspended:
            markers[DeletedTenant(record.tenant).key] = None
        elif record is None and (old := state.get(key, Tenant)) and old.tenant != DEFAULT_TENANT:
            deleted.add(old.tenant)
            marker = DeletedTenant(old.tenant)
            markers[marker.key] = marker
    return {**state.effective_change(markers), **revoke_wildcards(state, change, deleted)}


def _tenant_effects(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    old, new = before.get(key, Tenant), after.get(key, Tenant)
    if old is None or new is None:
        return
    subject = f"tenant {new.tenant}"
    if networks := {*old.networks} - {*new.networks}:
        yield Effect(key, "removed", f"{subject} can no longer reach {name_some(networks)}")
    limits = [*dict(old.quotas).keys() - dict(new.quotas).keys()]
    fields = [
        name
        for name in ("apps", "routes", "plugins", "hostnames")
        if getattr(old, name) is not None and getattr(new, name) is None
    ]
    if names := name_some((*limits, *fields)):
        yield Effect(key, "removed", f"{subject} returns to the default limits for {names}")


def _marker_effects(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    if (marker := before.get(key, DeletedTenant)) is not None and key not in after.records:
        message = (
            f"tenant {marker.tenant} inherits the usage, JWTs and sign-in grants of the deleted "
            "tenant with that name; give a new customer a new name"
        )
        yield Effect(tenant_key(marker.tenant), "exposed", message, needs_force=True)


KINDS: Final = (
    LinkedKind(
        prefix=TENANTS,
        model=Tenant,
        implied=_implied_by_tenants,
        key=attrgetter("key"),
        describe="tenant {}".format,
        tenants=lambda tenant: (tenant.tenant,),
        index=_index_tenant,
        effects=_tenant_effects,
    ),
    LinkedKind(
        prefix=DELETED_TENANTS,
        model=DeletedTenant,
        key=attrgetter("key"),
        describe="deleted tenant {}".format,
        effects=_marker_effects,
        is_part=True,
    ),
    LinkedKind(
        prefix=SECRETS,
        model=Secret,
        key=attrgetter("key"),
        read=_SECRET.load,
        write=_SECRET.dump,
        describe="secret {}".format,
        tenants=lambda secret: () if secret.tenant is None else (secret.tenant,),
        listed=lambda _: True,
        index=lambda draft, key, _old, _new: draft.mark_later(ROUTING, apps_using, key),
        history="none",
        quota="secrets",
        ends_with_tenant=True,
        map_secrets=lambda record, mapper: replace(
            record, sealed=mapper(record.key, record.sealed)
        ),
    ),
)
