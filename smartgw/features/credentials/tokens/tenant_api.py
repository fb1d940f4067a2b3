"""The API that shows a tenant, and whoever supports it, which API tokens act for it."""

import time
from functools import partial
from typing import Final

from pydantic import Field

from smartgw.base.permissions import DEFAULT_TENANT, Permission
from smartgw.control.api.models import DEFAULT_PAGE, Model, PageSize, Time, rfc3339
from smartgw.control.api.operations import ApiRequest, Endpoints, OperationScope, Reply, endpoint
from smartgw.control.api.resources import loaded_store
from smartgw.control.api.responses import parameter
from smartgw.control.context import Context
from smartgw.features.credentials.tokens.delegation import is_admin
from smartgw.features.credentials.tokens.records import ACTS_FOR, ApiToken, TokenRole
from smartgw_hosts.protocol.ids import check_id

_PLATFORM_PERMISSIONS: Final = frozenset((Permission.CONTROLLER, Permission.ADMIN))
"""A token with one of these is the platform's, even if it acts for a single tenant."""


class TenantTokensQuery(Model):
    """Limits the list."""

    limit: PageSize = DEFAULT_PAGE


class TenantToken(Model):
    """What an API token may do, and whether it still works."""

    name: str = Field(examples=["deploy"])
    permissions: list[str] = Field(examples=[["read", "write"]])
    apps: list[str] | None = Field(examples=[None], description="Null if not restricted.")
    expires: Time | None
    expired: bool
    last_used: Time | None = Field(description="To within a few minutes. Null if no use is known.")


class TenantTokens(Model):
    """A tenant's API tokens, newest first."""

    tokens: list[TenantToken]
    found: int = Field(examples=[1], description="Their number, whatever `limit` is.")


class TenantTokensApi(Endpoints, tag="tokens"):
    """Unlike the list of all tokens, this needs only `read`, so it names no other party."""

    def __init__(self, context: Context) -> None:
        self._context = context

    @endpoint("GET", "/api/v3/tenants/{tenant}/tokens", TenantTokens, scope=OperationScope.TENANTS)
    async def read_tenant_tokens(self, call: ApiRequest, query: TenantTokensQuery) -> Reply:
        """List a tenant's API tokens.

        Returns the tokens that act only for this tenant, without their secrets or creators. The
        tokens of controllers and of the tenant `default` are listed only with `admin`.
        """
        tenant = parameter(partial(check_id, "tenant"), call.path["tenant"], "tenant")
        call.allow(tenant)
        tokens = [
            token
            for token in loaded_store(self._context).state.find(ApiToken, ACTS_FOR, tenant)
            if token.role is TokenRole.SERVICE and token.tenants == (tenant,)
            if is_admin(call.service) or not _is_platforms(token)
        ]
        tokens.sort(key=lambda token: (-token.created, token.name))
        shown, use = tokens[: query.limit], self._context.credential_use
        await use.refresh(token.id for token in shown)
        rows = [
            {
                "name": token.name,
                "permissions": list(token.permissions),
                "apps": list(token.apps) or None,
                "expires": None if token.expires is None else rfc3339(token.expires),
                "expired": token.ends <= time.time(),
                "last_used": use.shown(token.id),
            }
            for token in shown
        ]
        return Reply({"tokens": rows, "found": len(tokens)})


def _is_platforms(token: ApiToken) -> bool:
    return DEFAULT_TENANT in token.tenants or not _PLATFORM_PERMISSIONS.isdisjoint(
        token.permissions
    )
