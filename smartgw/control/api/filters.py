"""Gives every list of tenants' resources the same `tenant` filter.

Each of these lists can already limit itself to the tenants of a token, so the filter narrows the
caller to one tenant. A list that defines `tenant` itself keeps its own.
"""

import functools
from dataclasses import replace

from aiohttp import web
from pydantic import BaseModel, Field, create_model

from smartgw.control.api.models import Id
from smartgw.control.api.operations import (
    ApiRequest,
    BoundOperation,
    Operation,
    OperationScope,
    Reply,
)


def with_tenant_filter(route: BoundOperation) -> BoundOperation:
    """Return a list with the parameter `tenant`, and any other operation as it is."""
    operation, handler = route
    model = operation.query
    if model is None or not _needs_filter(operation, model):
        return route

    async def filtered(call: ApiRequest) -> Reply | web.StreamResponse:
        fields = dict(call.query)
        tenant = fields.pop("tenant")
        query = model.model_construct(call.query.model_fields_set - {"tenant"}, **fields)
        caller = call.service
        if tenant is not None:
            # Another token's tenant looks like one that has nothing.
            tenants = frozenset([tenant] if call.can_access(tenant) else [])
            permissions = replace(caller.permissions, tenants=tenants)
            caller = replace(caller, permissions=permissions)
        return await handler(replace(call, caller=caller, query=query))

    return replace(operation, query=_with_tenant_field(model)), filtered


def _needs_filter(operation: Operation, query: type[BaseModel]) -> bool:
    return (
        operation.method == "GET"
        and operation.effective_scope is OperationScope.TENANTS
        and not operation.parameters
        and "limit" in query.model_fields
        and "tenant" not in query.model_fields
    )


@functools.cache
def _with_tenant_field(query: type[BaseModel]) -> type[BaseModel]:
    tenant = Field(default=None, description="Return only what this tenant can see.")
    return create_model(query.__name__, __base__=query, tenant=(Id | None, tenant))
