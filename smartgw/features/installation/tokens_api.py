"""The API for the tokens that let a machine join as a gateway."""

import time
from functools import partial
from typing import Any

from pydantic import Field

from smartgw.base.rights import Right
from smartgw.control.api import models
from smartgw.control.api.operations import Call, Endpoints, Reply, ResponseSpec, endpoint
from smartgw.control.api.resources import CONFLICT, DELETED, UNAVAILABLE, Records
from smartgw.control.api.responses import ApiError, parameter, rfc3339
from smartgw.control.context import Context
from smartgw.features.hosts.records import Digest
from smartgw.features.installation.invitation import MAX_TTL_SECONDS, MAX_USES
from smartgw.features.installation.records import GATEWAY_TOKENS, GatewayToken, gateway_token_key
from smartgw.state.config_state import ConfigState
from smartgw.state.kinds import Record
from smartgw_hosts.protocol.ids import check_id

_PATH = "/api/v3/gateway-tokens/{token_id}"


class GatewayTokenWrite(models.Model):
    """A new gateway token."""

    digest: Digest = Field(examples=["0" * 64], description="SHA-256 of the secret, as hex digits.")
    uses: int = Field(default=1, ge=1, le=MAX_USES, description="How many machines can join.")
    ttl_seconds: int = Field(
        default=3600, ge=1, le=MAX_TTL_SECONDS, description="Seconds until the token expires."
    )


class GatewayTokenResource(models.StoredObject):
    """A stored gateway token."""

    token_id: models.Id = Field(examples=["gateway-4f1c9a0b2d3e"])
    uses: int = Field(examples=[1])
    expires: models.Time
    machines: list[str] = Field(examples=[["gw-2"]], description="The machines that have used it.")


class GatewayTokens(models.StoredPage):
    """A page of gateway tokens."""

    tokens: list[GatewayTokenResource]


class GatewayTokensApi(Endpoints, tag="installation"):
    """Creates, lists and revokes gateway tokens."""

    def __init__(self, context: Context) -> None:
        self._tokens = Records(
            lambda: context.store,
            context.audit,
            kind=GATEWAY_TOKENS.prefix,
            name="gateway_token",
            shown=_token_json,
        )

    @endpoint(
        "GET",
        "/api/v3/gateway-tokens",
        ResponseSpec(200, "A page of tokens.", GatewayTokens),
        UNAVAILABLE,
        query=models.Page,
    )
    async def list_gateway_tokens(self, call: Call) -> Reply:
        """List gateway tokens.

        A token is deleted automatically a day after it expires.
        """
        return await self._tokens.page(call, "tokens")

    @endpoint(
        "PUT",
        _PATH,
        ResponseSpec(200, "The token already exists.", GatewayTokenResource),
        ResponseSpec(201, "Created.", GatewayTokenResource),
        ResponseSpec(409, "A different token with this ID already exists.", models.Error),
        UNAVAILABLE,
        versioned=True,
        right=Right.ADMIN,
    )
    async def put_gateway_token(self, call: Call, body: GatewayTokenWrite) -> Reply:
        """Create a gateway token.

        Whoever has the token's secret can add a machine, and thereby control the whole
        installation. This operation is idempotent, and a token cannot be modified.
        """
        token_id = _token_id(call)

        def make(current: Record | None) -> GatewayToken:
            if not isinstance(current, GatewayToken):
                expires = time.time() + body.ttl_seconds
                return GatewayToken(
                    id=token_id, digest=body.digest, uses=body.uses, expires=expires
                )
            if (current.digest, current.uses) != (body.digest, body.uses):
                message = f"a different gateway token named {token_id} exists; choose another ID"
                raise ApiError(409, "conflict", message)
            return current

        key = gateway_token_key(token_id)
        return await self._tokens.change(call, key, make, {"token_id": token_id})

    @endpoint("DELETE", _PATH, DELETED, CONFLICT, UNAVAILABLE, versioned=True, right=Right.ADMIN)
    async def delete_gateway_token(self, call: Call) -> Reply:
        """Revoke a gateway token.

        The machines that have already joined with it stay in the installation.
        """
        token_id = _token_id(call)
        return await self._tokens.delete(call, gateway_token_key(token_id), {"token_id": token_id})


def _token_id(call: Call) -> str:
    return parameter(partial(check_id, "token id"), call.path["token_id"], "token_id")


def _token_json(_: ConfigState, token: GatewayToken) -> dict[str, Any]:
    return {
        "token_id": token.id,
        "uses": token.uses,
        "expires": rfc3339(token.expires),
        "machines": [machine_id for machine_id, _ in token.machines],
    }
