"""The API that registers remote gateways, serves bundles and receives reports (16.5, 16.9).

A gateway's token appears only in the response that creates it.
"""

import asyncio
import secrets
import time
from collections import Counter
from dataclasses import replace
from functools import partial
from typing import Any, Final

from aiohttp import web
from pydantic import Field, ValidationError

from smartgw.base.identity import own_identity
from smartgw.base.os.executor import BackgroundExecutor
from smartgw.base.readiness import Phase
from smartgw.base.rights import Right
from smartgw.control.api.audit import Audit
from smartgw.control.api.models import (
    Id,
    Model,
    Page,
    StoredObject,
    StoredPage,
    Time,
    request_model,
)
from smartgw.control.api.operations import (
    About,
    Access,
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
    no_state,
    sees,
    unavailable,
)
from smartgw.control.api.responses import (
    ApiError,
    BadBody,
    parameter,
    rfc3339,
    unauthorized,
    unknown,
)
from smartgw.control.context import Context
from smartgw.control.health.heartbeat import MAX_BYTES, GatewayReport
from smartgw.features.remote.authentication import calling_gateway, end_rotation
from smartgw.features.remote.records import GATEWAYS, GatewayApart, gateway_key, token_digest
from smartgw.features.remote.source import BundleSource
from smartgw.state.desired import Desired
from smartgw.state.disk.bundle import (
    ALL_TENANTS,
    GENERATION_FIELD,
    MEDIA_TYPE,
    POLL_SECONDS,
    BundleScope,
)
from smartgw.state.disk.cache import bundle_of
from smartgw.state.interface import DurableState
from smartgw.state.kinds import Record
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.protocol.ids import check_id

PATH: Final = "/api/v3/remote-gateways/{gateway}"
_SYNC_PATH: Final = "/api/v3/gateways/{gateway}"
"""The prefix of the endpoints that a remote gateway itself calls."""


class GatewayWrite(request_model(GatewayApart)):  # type: ignore[misc]
    """A remote gateway's tenants and optional client certificate."""


class GatewayResource(GatewayWrite, StoredObject):
    """The registration of a remote gateway."""

    gateway: str = Field(examples=["edge-1"])
    rotating_until: Time | None = Field(
        description="When the previous token expires, if a rotation is in progress."
    )


class GatewayMade(GatewayResource):
    """A remote gateway with its new token and the other values needed to configure it."""

    token: str = Field(
        examples=["sgwa_0123"],
        description="The gateway's token. Save it now, because it cannot be retrieved later.",
    )
    cluster: str = Field(examples=["eu-1"])
    key: str = Field(description="The public key that signs the bundles of this cluster.")


class GatewayList(StoredPage):
    """A page of remote gateways."""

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
        "/api/v3/remote-gateways",
        ResponseSpec(200, "A page of registrations.", GatewayList),
        AWAY,
        query=Page,
        about=About.TENANTS,
    )
    async def list_remote_gateways(self, call: Call) -> Reply:
        """List remote gateways.

        Includes all registered gateways, whether or not they are running.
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
    async def read_remote_gateway(self, call: Call) -> Reply:
        """Get a remote gateway.

        The response does not include the token.
        """
        name = _name(call)
        return self._records.read(call, gateway_key(name), name)

    @endpoint(
        "PUT",
        PATH,
        ResponseSpec(200, "Replaced or unchanged.", GatewayResource),
        ResponseSpec(201, "Registered.", GatewayMade),
        REFUSED,
        AWAY,
        body=GatewayWrite,
        versioned=True,
        right=Right.GATEWAYS,
        about=About.TENANTS,
    )
    async def put_remote_gateway(self, call: Call) -> Reply:
        """Register or update a remote gateway.

        The token is returned only when the gateway is first registered. Updates do not change it.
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
    async def rotate_remote_gateway(self, call: Call) -> Reply:
        """Rotate a remote gateway's token.

        The previous token remains valid until the new one is used, for at most 24 hours.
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
        ResponseSpec(204, "The gateway was removed."),
        REFUSED,
        AWAY,
        versioned=True,
        right=Right.GATEWAYS,
        about=About.TENANTS,
    )
    async def delete_remote_gateway(self, call: Call) -> Reply:
        """Remove a remote gateway.

        The gateway receives no more bundles, and changes no longer wait for it. It keeps serving
        its last bundle until it is stopped.
        """
        name = _name(call)
        return await self._records.delete(call, gateway_key(name), {"apart": name})

    def _access(self) -> dict[str, str]:
        """Generate a token, and return the extra fields of `GatewayCredentials`."""
        return {
            "token": f"sgwa_{secrets.token_hex(32)}",
            "cluster": self._gateway.settings.cluster,
            "key": signer(self._gateway).public_key.text,
        }


def signer(gateway: Context) -> Identity:
    """Return the key that signs bundles. Raises ApiError if none is configured."""
    if (identity := own_identity(gateway.settings)) is None:
        message = (
            "this gateway has no key to sign bundles; run `smartgw keypairs create "
            "cluster.seed`, and set identity.seed_file to that file on all gateways in the cluster"
        )
        raise ApiError(409, "no_key", message)
    return identity


def check_free(gateway: Context, name: str) -> None:
    """Raise ApiError if a regular gateway has this ID, which prevents impersonation."""
    if any(one.gateway == name and not one.tenants for one, _ in gateway.heartbeat.sharing()):
        message = f"{name} is already the ID of a regular gateway; choose a different ID"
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


_MAX_POLLS: Final = 4
"""Maximum concurrent polls per gateway. A gateway has two during a handover."""
_LOOK_SECONDS: Final = 1.0
"""How often a long poll checks whether its client disconnected or this gateway is stopping."""


class BundleHad(Model):
    """Query parameters that describe the caller's current bundle."""

    have: str = Field(
        default="",
        pattern="^([0-9a-f]{24})?$",
        description="The version that the caller has applied.",
    )
    generation: int | None = Field(
        default=None,
        ge=0,
        description=(
            "The generation that the caller has applied. If set, any newer generation also ends "
            "the wait, so that the caller can acknowledge other tenants' changes."
        ),
    )


class WhoseBundle(Model):
    """Query parameters that select a bundle."""

    gateway: Id | None = Field(
        default=None,
        examples=["edge-1"],
        description=(
            "The remote gateway to build the bundle for. If omitted, the bundle contains all "
            "records."
        ),
    )


class BundlesApi(Endpoints, tag="bundles"):
    """Bundles for operators and for remote gateways."""

    def __init__(self, gateway: Context) -> None:
        self._gateway = gateway
        self._source = BundleSource()
        self._aside = BackgroundExecutor()
        self._polls: Counter[str] = Counter()

    @endpoint(
        "GET",
        "/api/v3/bundle",
        ResponseSpec(200, "The bundle."),
        REFUSED,
        AWAY,
        query=WhoseBundle,
        media_type=MEDIA_TYPE,
        right=Right.GATEWAYS,
        about=About.TENANTS,
    )
    async def export_bundle(self, call: Call) -> web.Response:
        """Export the state as a signed bundle.

        The bundle contains only hashes of keys and tokens, and secrets remain encrypted.
        """
        name, settings = call.query.gateway, self._gateway.settings
        desired = self._durable().desired
        if name is None:
            call.allow(None)
            scope = BundleScope(settings.cluster, settings.gateway, ALL_TENANTS)
            identity = signer(self._gateway)
            data = await self._aside.run(bundle_of, desired, scope, time.time(), identity)
            return self._response(desired, data)
        found = desired.record(gateway_key(name))
        if not isinstance(found, GatewayApart) or not sees(call, desired, found):
            raise unknown("gateway", name)
        call.need()
        return await self._next(desired, found, BundleHad())

    @endpoint(
        "GET",
        f"{_SYNC_PATH}/bundle",
        ResponseSpec(200, "A full bundle or a delta."),
        ResponseSpec(304, "The version has not changed."),
        REFUSED,
        AWAY,
        description=(
            f"Waits up to {POLL_SECONDS} seconds for a version other than `have`. If this gateway "
            "knows that version, the response contains only the head and the changed records."
        ),
        access=Access.GATEWAY,
        query=BundleHad,
        media_type=MEDIA_TYPE,
    )
    async def poll_bundle(self, call: Call) -> web.Response:
        """Poll for a remote gateway's next bundle."""
        caller = self._caller(call)
        if self._polls[caller.gateway] >= _MAX_POLLS:
            message = (
                f"this gateway already has {_MAX_POLLS} polls waiting; register each gateway with "
                "its own ID"
            )
            raise ApiError(429, "rate_limited", message, fields={"Retry-After": "1"})
        self._polls[caller.gateway] += 1
        try:
            await end_rotation(call.request, self._durable(), caller)
            return await self._wait(call)
        finally:
            self._polls -= Counter((caller.gateway,))

    async def _wait(self, call: Call) -> web.Response:
        had: BundleHad = call.query
        durable, loop = self._durable(), asyncio.get_running_loop()
        end, seen = loop.time() + POLL_SECONDS, None
        while True:
            # Authenticate on every iteration, because the token or tenants may have changed.
            desired, caller = durable.desired, self._caller(call)
            if had.have and (durable.age or self._gateway.leaving.phase is not Phase.SERVING):
                raise unavailable(
                    "this gateway is not currently following the shared state; try another gateway"
                )
            last = loop.time() >= end or call.request.transport is None
            # The caller may have polled a gateway that is slightly ahead of this one.
            if last or (desired is not seen and desired.generation >= (had.generation or 0)):
                seen, response = desired, await self._next(desired, caller, had)
                if last or response.status == 200:
                    return response
            if durable.desired is desired:
                await durable.changed(min(_LOOK_SECONDS, end - loop.time()))

    async def _next(self, desired: Desired, gateway: GatewayApart, had: BundleHad) -> web.Response:
        scope = BundleScope(self._gateway.settings.cluster, gateway.gateway, gateway.tenants)
        anyway = had.generation is not None and had.generation < desired.generation
        data = await self._source.after(had.have, desired, scope, signer(self._gateway), anyway)
        return self._response(desired, data)

    def _response(self, desired: Desired, data: bytes | None) -> web.Response:
        age = int(self._durable().age or 0)
        fields = {GENERATION_FIELD: str(desired.generation), "Age": str(age)}
        if data is None:
            return web.Response(status=304, headers=fields)
        return web.Response(body=data, content_type=MEDIA_TYPE, headers=fields)

    @endpoint(
        "POST",
        f"{_SYNC_PATH}/report",
        ResponseSpec(204, "The report was forwarded."),
        REFUSED,
        AWAY,
        tag="gateway",
        access=Access.GATEWAY,
        takes=("application/json",),
        most=MAX_BYTES,
        stateless=True,
    )
    async def report_gateway(self, call: Call) -> Reply:
        """Submit a remote gateway's report.

        This gateway forwards the report to all other gateways.
        """
        caller, settings = self._caller(call), self._gateway.settings
        check_free(self._gateway, caller.gateway)
        try:
            report = GatewayReport.model_validate_json(call.body)
        except ValidationError:
            raise BadBody(("", "is not a valid gateway report")) from None
        scope = BundleScope(settings.cluster, caller.gateway, caller.tenants)
        believed = report.as_apart(scope, settings.state.bucket)
        # Defaults and tenants enlarge the report, and NATS disconnects clients that exceed
        # max_payload.
        if len(believed.as_json()) > MAX_BYTES:
            raise BadBody(("", f"must be at most {MAX_BYTES} bytes with all default values"))
        self._gateway.heartbeat.relay(believed)
        return Reply(None, 204)

    def _caller(self, call: Call) -> GatewayApart:
        terminators = self._gateway.settings.auth.trusted_terminators
        if (found := calling_gateway(call.request, self._durable().desired, terminators)) is None:
            raise unauthorized('Bearer realm="smartgw"')
        return found

    def _durable(self) -> DurableState:
        if (durable := self._gateway.durable) is None:
            raise no_state()
        if durable.age is None:
            raise unavailable("the shared state has not been loaded yet; try again")
        return durable
