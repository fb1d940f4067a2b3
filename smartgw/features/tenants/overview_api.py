"""The API that lists tenants for display, including those that only own apps."""

from collections.abc import Iterator
from typing import Literal

from pydantic import Field

from smartgw.base.pasted import Search
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.control.api.models import Model, NextCursor, TableQuery
from smartgw.control.api.operations import ApiRequest, Endpoints, OperationScope, Reply, endpoint
from smartgw.control.api.resources import Records, loaded_store
from smartgw.control.context import Context
from smartgw.control.tenants.records import TENANTS, tenant_key
from smartgw.features.apps.domain_keys import domains_of
from smartgw.features.apps.queries import app_at, app_tenant
from smartgw.features.apps.records import APPS, App
from smartgw.features.tenants.api import TenantResource, tenant_json
from smartgw.state.config_state import ConfigState
from smartgw.state.lookups import BY_TENANT


class TenantOverviewQuery(TableQuery):
    """Selects a page of tenants."""

    sort: Literal["tenant", "-tenant", "app_count", "-app_count"] = Field(
        default="tenant", description="The field to sort by. A leading `-` reverses the order."
    )


class TenantRow(Model):
    """A tenant and the number of its apps."""

    tenant: str = Field(examples=["acme"])
    app_count: int = Field(examples=[3])
    record: TenantResource | None = Field(description="Null if it has the default quotas.")


class TenantOverview(Model):
    """A page of tenants."""

    tenants: list[TenantRow]
    found: int = Field(examples=[1], description="The number of matches on all pages.")
    next_cursor: NextCursor


class TenantOverviewApi(Endpoints, tag="tenants"):
    """Answers from the state's lookups, without reading any app."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._records = Records(context, kind=TENANTS, name="tenant", shown=tenant_json)

    @endpoint("GET", "/api/v3/tenant-overview", TenantOverview, scope=OperationScope.TENANTS)
    async def list_tenant_overview(self, call: ApiRequest, query: TenantOverviewQuery) -> Reply:
        """List tenants with the number of their apps.

        Includes the tenants that own an app but have no record. A token that is limited to some
        tenants gets exactly those. `match` also finds a tenant by its apps, their labels, their
        hostnames and their domains.
        """
        call.require_permission()
        state = loaded_store(self._context).state

        def count_apps(tenant: str) -> int:
            return len(state.find_keys(APPS, BY_TENANT, tenant))

        names = _all_tenants(state) if call.tenants is None else [*call.tenants]
        if query.match:
            search = Search.of(query.match)
            served = app_at(state, search.name, self._context.settings.base_domains)
            owner = served and app_tenant(state, served)
            names = [n for n in names if n == owner or search.matches(*_searched(state, n))]
        names.sort(reverse=query.sort == "-tenant")
        if query.sort.endswith("app_count"):
            names.sort(key=count_apps, reverse=query.sort == "-app_count")
        if query.match in names:  # the tenant with exactly this ID comes first
            names.insert(0, names.pop(names.index(query.match)))
        end = query.offset + query.limit
        rows = []
        for name in names[query.offset : end]:
            stored = state.stored(tenant_key(name))
            record = None if stored is None else self._records.json(state, stored)
            rows.append({"tenant": name, "app_count": count_apps(name), "record": record})
        cursor = str(end) if end < len(names) else None
        return Reply({"tenants": rows, "found": len(names), "next_cursor": cursor})


def _searched(state: ConfigState, tenant: str) -> Iterator[str]:
    """Yield the names by which a support ticket may refer to a tenant."""
    yield tenant
    for app in state.find(App, BY_TENANT, tenant):
        yield from (app.app_id, *app.claims, *map("=".join, app.labels))
        yield from domains_of(state, app.app_id)


def _all_tenants(state: ConfigState) -> list[str]:
    """Return the tenants that have a record, and those but the platform's that own an app."""
    names = set(state.lookups.names(BY_TENANT, APPS)) - {DEFAULT_TENANT}
    names.update(filter(None, state.lookups.names(BY_TENANT, TENANTS)))
    return list(names)
