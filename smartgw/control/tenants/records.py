"""The record of a tenant, and the marker of a deleted one."""

from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_network
from typing import Annotated, Final

from pydantic import AfterValidator, Field

from smartgw.base.codec import OPTIONAL, NewerVersion, sorted_pairs, stored_as
from smartgw.control.api.models import Id, Writable, checked_by
from smartgw.control.tenants.quotas import MAX_QUOTA, QUOTAS, Quota
from smartgw.proxy.plugins.registry import PLUGINS
from smartgw.state.config_state import ConfigState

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
        raise NewerVersion(f"a quota must be one of {', '.join(names)}")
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


def tenant_in(desired: ConfigState, name: str) -> Tenant:
    """Return the record of a tenant, or the defaults if it has none."""
    return desired.get(tenant_key(name), Tenant) or Tenant(name)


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
