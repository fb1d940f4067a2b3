"""The API's operations that register gateways apart (contract 16.9).

A token stands in the response that makes it, and nowhere else.
"""

import secrets
import time
from dataclasses import replace
from functools import partial
from typing import Any, Final

from pydantic import Field

from smartgw.base.identity import own_identity
from smartgw.base.rights import Right
from smartgw.control.api.audit import Audit
from smartgw.control.api.models import Page, StoredObject, StoredPage, Time, request_model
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
    REFUSED,
    Records,
)
from smartgw.control.api.responses import ApiError, parameter, rfc3339
from smartgw.control.api.rights import unknown
from smartgw.control.context import Context
from smartgw.features.remote.records import GATEWAYS, GatewayApart, gateway_key, token_digest
from smartgw.state.desired import Desired
from smartgw.state.kinds import Record
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.protocol.ids import check_id

PATH: Final = "/api/v3/gateways/{gateway}"
"""Each costs its source a look at the whole state, and all gateways a report."""


class GatewayWrite(request_model(GatewayApart)):  # type: ignore[misc]
    """What a gateway apart gets, and what it must show beside its token."""


class GatewayResource(GatewayWrite, StoredObject):
    """The registration of a gateway apart."""

    gateway: str = Field(examples=["edge-1"])
    rotating_until: Time | None = Field(description="The token before counts until then at most.")


class GatewayMade(GatewayResource):
    """A gateway apart with its token, and what else its settings need."""

    token: str = Field(examples=["sgwa_0123"], description="Keep it: nobody can read it again.")
    cluster: str = Field(examples=["eu-1"])
    key: str = Field(description="The public key that signs the bundles of this cluster.")


class GatewayList(StoredPage):
    """A page of gateways apart."""

    gateways: list[GatewayResource]


class RegistrationsApi(Endpoints, tag="bundles"):
    """Registrations of remote gateways."""

    def __init__(self, gateway: Context, audit: Audit) -> None:
        self._gateway = gateway
        self._records = Records(
            durable=lambda: gateway.durable,
            audit=audit,
            kind=GATEWAYS,
            name="gateway",
            shown=_json,
        )

    @endpoint(
        "GET",
        "/api/v3/gateways-apart",
        ResponseSpec(200, "A page of registrations.", GatewayList),
        AWAY,
        query=Page,
        about=About.TENANTS,
    )
    async def list_gateways_apart(self, call: Call) -> Reply:
        """Registered gateways apart.

        Whether they run or not.
        """
        return await self._records.page(call, "gateways")

    @endpoint(
        "GET",
        PATH,
        ResponseSpec(200, "The registration.", GatewayResource),
        AWAY,
        versioned=True,
        about=About.TENANTS,
    )
    async def read_gateway(self, call: Call) -> Reply:
        """The registration of a gateway apart.

        Without its token.
        """
        name = _name(call)
        return self._records.read(call, gateway_key(name), name)

    @endpoint(
        "PUT",
        PATH,
        ResponseSpec(200, "Replaced, or the same as before.", GatewayResource),
        ResponseSpec(201, "Registered.", GatewayMade),
        REFUSED,
        AWAY,
        body=GatewayWrite,
        versioned=True,
        right=Right.GATEWAYS,
        about=About.TENANTS,
    )
    async def put_gateway(self, call: Call) -> Reply:
        """Register a gateway apart, or change its tenants.

        The token is in the first answer and never again. Later changes keep it.
        """
        name, tenants = _name(call), tuple(sorted({*call.body.tenants}))
        for tenant in sorted(tenants, key=call.sees):
            call.allow(tenant)
        access = self._access()
        check_free(self._gateway, name)

        def registered(before: Record | None) -> Record:
            if not isinstance(before, GatewayApart):
                before = GatewayApart(name, (), token_digest(access["token"]))
            return replace(before, tenants=tenants, cert_sha256=call.body.cert_sha256)

        reply = await self._records.change(call, gateway_key(name), registered, {"apart": name})
        return replace(reply, body=reply.body | access) if reply.status == 201 else reply

    @endpoint(
        "POST",
        f"{PATH}/rotate",
        ResponseSpec(200, "The new token.", GatewayMade),
        REFUSED,
        AWAY,
        versioned=True,
        right=Right.GATEWAYS,
        about=About.TENANTS,
    )
    async def rotate_gateway(self, call: Call) -> Reply:
        """Give a gateway apart another token.

        The token before counts until the new one is used, for 24 hours at most.
        """
        name, access = _name(call), self._access()

        def rotated(before: Record | None) -> Record:
            if not isinstance(before, GatewayApart):
                raise unknown("gateway", name)
            return before.rotated(token_digest(access["token"]), time.time())

        key = gateway_key(name)
        reply = await self._records.change(call, key, rotated, {"apart": name}, "rotate")
        return replace(reply, body=reply.body | access)

    @endpoint(
        "DELETE",
        PATH,
        ResponseSpec(204, "It is removed."),
        REFUSED,
        AWAY,
        versioned=True,
        right=Right.GATEWAYS,
        about=About.TENANTS,
    )
    async def delete_gateway(self, call: Call) -> Reply:
        """Remove a gateway apart.

        It gets no more bundles, and nobody waits for it. It serves its last bundle until it ends.
        """
        name = _name(call)
        return await self._records.delete(call, gateway_key(name), {"apart": name})

    def _access(self) -> dict[str, str]:
        """Return the members of `GatewayMade` for a new token."""
        return {
            "token": f"sgwa_{secrets.token_hex(32)}",
            "cluster": self._gateway.settings.cluster,
            "key": signer(self._gateway).public_key.text,
        }


def signer(gateway: Context) -> Identity:
    """Return the key that signs bundles. Raises ApiError without one."""
    if (identity := own_identity(gateway.settings)) is None:
        message = (
            "this gateway has no key to sign bundles; run `smartgw keygen cluster.seed`, and name "
            "the file as identity.seed_file at all gateways of the cluster"
        )
        raise ApiError(409, "no_key", message)
    return identity


def check_free(gateway: Context, name: str) -> None:
    """Raise ApiError if a gateway with the bucket has this id. Nobody may report in its name."""
    if any(one.gateway == name and not one.tenants for one, _ in gateway.heartbeat.sharing()):
        message = f"{name} is the id of a gateway that does not stand apart; choose another one"
        raise ApiError(409, "name_taken", message)


def _name(call: Call) -> str:
    return parameter(partial(check_id, "gateway id"), call.path["gateway"], "gateway")


def _json(_: Desired, record: GatewayApart) -> dict[str, Any]:
    return {
        "gateway": record.gateway,
        "tenants": list(record.tenants),
        "cert_sha256": record.cert_sha256,
        "rotating_until": rfc3339(record.until) if time.time() < record.until else None,
    }
