"""API endpoints for budget groups."""

from functools import partial
from typing import Final

from pydantic import Field

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.control.api.models import Id, Model, Page, StoredObject, page_of
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import DELETED, Records
from smartgw.control.api.responses import BadBody, parameter, unknown
from smartgw.control.context import Context
from smartgw.features.apps.access_config import PeriodUnits
from smartgw.features.credentials.keys.budget_groups import GROUPS, group_key
from smartgw.routing.access_config import BudgetGroup
from smartgw_hosts.protocol.ids import check_id

_NOUN: Final = "budget_group"
_PATH: Final = "/api/v3/budget-groups"
_ITEM_PATH: Final = f"{_PATH}/{{budget_group}}"


class BudgetGroupQuery(Model):
    """Selects the owner of a budget group."""

    tenant: Id | None = Field(
        default=None,
        examples=["acme"],
        description="The group's tenant. Defaults to the token's only tenant, or else `default`.",
    )


class BudgetGroupWrite(Model):
    """The budgets that a group's API keys share across all apps. At least one is required."""

    day: PeriodUnits | None = Field(default=None, description="Units allowed per day (UTC).")
    month: PeriodUnits | None = Field(
        default=None, examples=[5_000_000], description="Units allowed per calendar month (UTC)."
    )


class BudgetGroupResource(StoredObject, BudgetGroupWrite):
    """A budget group."""

    name: str = Field(examples=["research"])
    tenant: str = Field(examples=["acme"])


_item_endpoint: Final = partial(
    endpoint, query=BudgetGroupQuery, versioned=True, scope=OperationScope.TENANTS
)


class BudgetGroupsApi(Endpoints, tag="keys"):
    """Endpoints for the budgets that several API keys share."""

    def __init__(self, context: Context) -> None:
        self._records = Records(context, GROUPS.prefix, _NOUN, lambda _, group: GROUPS.write(group))

    @endpoint(
        "GET",
        _PATH,
        page_of(BudgetGroupResource, "budget_groups"),
        query=Page,
        scope=OperationScope.TENANTS,
    )
    async def list_budget_groups(self, call: ApiRequest) -> Reply:
        """List budget groups.

        Groups are sorted by tenant and name.
        """
        return self._records.page(call, "budget_groups")

    @_item_endpoint("GET", _ITEM_PATH, BudgetGroupResource)
    async def read_budget_group(self, call: ApiRequest) -> Reply:
        """Get a budget group.

        For what is left of its budgets, use `GET /api/v3/budgets`.
        """
        tenant, name = _tenant_and_name(call)
        return self._records.read(call, group_key(tenant, name), name)

    @_item_endpoint(
        "PUT",
        _ITEM_PATH,
        ResponseSpec(200, "Replaced or unchanged.", BudgetGroupResource),
        ResponseSpec(201, "Created.", BudgetGroupResource),
    )
    async def put_budget_group(self, call: ApiRequest, body: BudgetGroupWrite) -> Reply:
        """Create or replace a budget group.

        What the group has already spent counts against the new budgets.
        """
        tenant, name = _tenant_and_name(call)
        if body.day is None and body.month is None:
            raise BadBody(("", "must set `day`, `month` or both"))
        group = BudgetGroup(tenant=tenant, name=name, day=body.day, month=body.month)
        return await self._records.put(call, group, {_NOUN: name})

    @_item_endpoint("DELETE", _ITEM_PATH, DELETED)
    async def delete_budget_group(self, call: ApiRequest) -> Reply:
        """Delete a budget group.

        Fails with 409 `in_use` while the group has API keys that are not revoked.
        """
        tenant, name = _tenant_and_name(call)
        return await self._records.delete(call, group_key(tenant, name), {_NOUN: name})


def _tenant_and_name(call: ApiRequest) -> tuple[str, str]:
    name = parameter(partial(check_id, _NOUN), call.path[_NOUN], _NOUN)
    tenant = call.query.tenant or call.service.permissions.only_tenant or DEFAULT_TENANT
    call.allow(tenant, unknown(_NOUN, name))
    return tenant, name
