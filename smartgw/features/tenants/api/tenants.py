"""The API's operations on the records of tenants (contract 16.16)."""

from collections.abc import Callable
from dataclasses import asdict, replace
from functools import partial
from typing import Any, Final

from pydantic import Field

from smartgw.base.rights import DEFAULT_TENANT
from smartgw.control.api.audit import Audit
from smartgw.control.api.models import Model, Page, StoredObject, StoredPage, request_model
from smartgw.control.api.operations import (
    About,
    Call,
    Endpoints,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import (
    AWAY,
    DELETED,
    REFUSED,
    DurableSource,
    Records,
    no_state,
    unavailable,
)
from smartgw.control.api.responses import BadBody, parameter
from smartgw.features.tenants.admission import TenantAdmission
from smartgw.features.tenants.entitlements import PendingChanges, tenant_in
from smartgw.features.tenants.quotas import QUOTAS, Quota
from smartgw.features.tenants.records import TENANT_CODEC, TENANTS, Tenant, tenant_key
from smartgw.features.tenants.usage import Ledger
from smartgw.state.desired import Desired
from smartgw.state.kinds import Record
from smartgw_hosts.protocol.ids import check_id

_PATH: Final = "/api/v3/tenants/{tenant}"


class TenantWrite(request_model(Tenant)):  # type: ignore[misc]
    """What a tenant may have."""


class QuotaUsage(Model):
    """A quota of a tenant, and how much of it is used."""

    name: str = Field(examples=["checked_urls"])
    counts: str = Field(examples=["upstream URLs with a health check"])
    limit: int = Field(examples=[100])
    usage: int = Field(examples=[4])
    is_default: bool = Field(examples=[True], description="The operator has not set this limit.")


class TenantQuotas(Model):
    """All quotas of a tenant."""

    tenant: str = Field(examples=["acme"])
    quotas: list[QuotaUsage]


class TenantResource(TenantWrite, StoredObject):
    """The record of a tenant."""

    tenant: str = Field(examples=["acme"])


class TenantList(StoredPage):
    """A page of tenants."""

    tenants: list[TenantResource]


class TenantsApi(Endpoints, tag="tenants"):
    """Tenants and their quotas. `durable` returns the store, or None without one."""

    def __init__(
        self,
        durable: DurableSource,
        audit: Audit,
        admission: TenantAdmission,
        pending_changes: PendingChanges,
        count_rollouts: Callable[[Desired, str], int],
    ) -> None:
        self._pending_changes = pending_changes
        self._count_rollouts = count_rollouts
        self._durable = durable
        self._admission = admission
        self._ledger = Ledger()
        self._records = Records(durable, audit, kind=TENANTS, name="tenant", shown=_json)

    @endpoint(
        "GET",
        "/api/v3/tenants",
        ResponseSpec(200, "A page of tenants.", TenantList),
        AWAY,
        query=Page,
        about=About.TENANTS,
    )
    async def list_tenants(self, call: Call) -> Reply:
        """Tenants that have a record.

        Any other tenant has the default quotas.
        """
        return await self._records.page(call, "tenants")

    @endpoint(
        "GET",
        _PATH,
        ResponseSpec(200, "The tenant.", TenantResource),
        AWAY,
        versioned=True,
        about=About.TENANTS,
    )
    async def read_tenant(self, call: Call) -> Reply:
        """What a tenant may have.

        As it is in force at this gateway.
        """
        name = _name(call)
        return self._records.read(call, tenant_key(name), name)

    @endpoint(
        "GET",
        f"{_PATH}/quotas",
        ResponseSpec(200, "The quotas.", TenantQuotas),
        AWAY,
        about=About.TENANTS,
    )
    async def read_quotas(self, call: Call) -> Reply:
        """The quotas of a tenant and their usage.

        Also for a tenant without a record. The usage of API request quotas is this gateway's.
        """
        name = _name(call)
        call.allow(name)
        if (durable := self._durable()) is None:
            raise no_state()
        if durable.age is None:
            raise unavailable("The shared state has not been loaded yet. Retry later.")
        desired = durable.desired
        tenant = tenant_in(desired, name)
        usage = self._ledger.usage(desired, name, self._pending_changes(desired, name))
        usage.update(self._admission.usage(name))
        usage[Quota.ROLLOUTS] = self._count_rollouts(desired, name)
        quotas = [
            QuotaUsage(
                name=quota,
                counts=spec.counts,
                limit=tenant.limit(quota),
                usage=usage[quota],
                is_default=tenant.override(quota) is None,
            )
            for quota, spec in QUOTAS.items()
        ]
        return Reply(TenantQuotas(tenant=name, quotas=quotas))

    @endpoint(
        "PUT",
        _PATH,
        ResponseSpec(200, "Replaced, or the same as before.", TenantResource),
        ResponseSpec(201, "Created.", TenantResource),
        REFUSED,
        AWAY,
        versioned=True,
    )
    async def put_tenant(self, call: Call, body: TenantWrite) -> Reply:
        """Set the quotas and entitlements of a tenant.

        A write beyond these bounds is 403 `not_entitled`. What the tenant has already stays.
        """
        tenant = tenant_of(_name(call), body)

        def make(current: Record | None) -> Tenant:
            suspended = body.suspended
            if suspended is None:
                suspended = isinstance(current, Tenant) and current.suspended
            return replace(tenant, suspended=suspended)

        return await self._records.change(call, tenant.key, make, {"tenant": tenant.tenant})

    @endpoint("DELETE", _PATH, DELETED, REFUSED, AWAY, versioned=True)
    async def delete_tenant(self, call: Call) -> Reply:
        """Delete the record of a tenant.

        409 `in_use` while it has apps.
        """
        name = _name(call)
        return await self._records.delete(call, tenant_key(name), {"tenant": name})


def tenant_of(name: str, wanted: TenantWrite) -> Tenant:
    """Return the record for a request body. Raises BadBody."""
    if wanted.suspended and name == DEFAULT_TENANT:
        fix = "suspend its apps one by one"
        raise BadBody(("/suspended", f"the tenant default belongs to the platform; {fix}"))
    plugins = wanted.plugins and sorted({*wanted.plugins})
    normalized = {"tenant": name, "plugins": plugins, "suspended": bool(wanted.suspended)}
    return TENANT_CODEC.load(wanted.model_dump() | normalized)


def _name(call: Call) -> str:
    return parameter(partial(check_id, "tenant"), call.path["tenant"], "tenant")


def _json(_: Desired, tenant: Tenant) -> dict[str, Any]:
    return {
        **asdict(tenant),
        "quotas": dict(tenant.quotas),
    }
