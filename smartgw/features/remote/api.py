"""The API that registers remote gateways, serves bundles and receives reports.

A gateway's token appears only in the response that creates it.
"""

import asyncio
import time
from collections import Counter
from dataclasses import replace
from functools import partial
from typing import Final

from aiohttp import web
from pydantic import Field, ValidationError

from smartgw.base.permissions import Permission
from smartgw.control.api.models import (
    Id,
    Model,
    StoredObject,
    Time,
)
from smartgw.control.api.operations import (
    Access,
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import loaded_store
from smartgw.control.api.responses import (
    ApiError,
    BadBody,
    parameter,
    unavailable,
    unknown,
)
from smartgw.control.context import Context
from smartgw.control.health.heartbeat import MAX_BYTES, GatewayReport
from smartgw.features.credentials.remote.api import (
    GATEWAY_PATH,
    check_poll_count,
    pin_key,
    registrations,
    remote_caller,
    signer,
)
from smartgw.features.credentials.tokens.records import (
    MAX_TENANTS,
    ApiToken,
    TokenRole,
    digest_of,
    gateway_key,
    generate_id,
    generate_token,
)
from smartgw.features.remote.source import BundleSource
from smartgw.settings.keys import load_encryptor
from smartgw.state.config_state import ConfigState
from smartgw.state.credentials import Digest
from smartgw.state.disk.bundle import (
    GENERATION_HEADER,
    MEDIA_TYPE,
    POLL_SECONDS,
    BundleScope,
)
from smartgw.state.kinds import Record
from smartgw.telemetry.readiness import Phase
from smartgw_hosts.protocol.ids import check_id


class GatewayWrite(Model):
    """A remote gateway's tenants and optional client certificate."""

    tenants: list[Id] = Field(min_length=1, max_length=MAX_TENANTS, examples=[["acme"]])
    cert_sha256: Digest | None = Field(
        default=None,
        description="The hex SHA-256 hash of the gateway's DER-encoded client certificate.",
    )


class GatewayResource(GatewayWrite, StoredObject):
    """The registration of a remote gateway."""

    gateway: str = Field(examples=["edge-1"])
    public_key: str | None = Field(
        description="The gateway's own key, which was pinned when its token was first used."
    )
    rotating_until: Time | None = Field(
        description="When the previous token expires, if a rotation is in progress."
    )


class GatewayCredentials(GatewayResource):
    """A remote gateway with its new token and the other values needed to configure it."""

    token: str = Field(
        examples=["sgw_servicetoken_..._gateway.edge-1"],
        description="The gateway's token. Save it now, because it cannot be retrieved later.",
    )
    cluster: str = Field(examples=["eu-1"])
    key: str = Field(description="The public key that signs the bundles of this cluster.")


class RegistrationsApi(Endpoints, tag="gateways"):
    """Registrations of remote gateways."""

    def __init__(self, gateway: Context) -> None:
        self._gateway = gateway
        self._records = registrations(gateway)

    @endpoint(
        "PUT",
        GATEWAY_PATH,
        ResponseSpec(200, "Replaced or unchanged.", GatewayResource),
        ResponseSpec(201, "Registered.", GatewayCredentials),
        versioned=True,
        permission=Permission.GATEWAYS,
        scope=OperationScope.TENANTS,
    )
    async def put_remote_gateway(self, call: ApiRequest, body: GatewayWrite) -> Reply:
        """Register or update a remote gateway.

        The token is returned only when the gateway is first registered. Updates do not change it.
        """
        name, tenants = _gateway_id(call), tuple(sorted({*body.tenants}))
        for tenant in sorted(tenants, key=call.can_access):
            call.allow(tenant)
        credentials = self._new_credentials(name)
        check_gateway_id_free(self._gateway, name)

        def registered(before: Record | None) -> Record:
            if not isinstance(before, ApiToken):
                before = ApiToken(
                    id=generate_id(),
                    name=name,
                    role=TokenRole.GATEWAY,
                    digest=digest_of(credentials["token"]),
                    creator=call.service.creator,
                )
            return replace(before, tenants=tenants, cert_sha256=body.cert_sha256)

        reply = await self._records.change(
            call, gateway_key(name), registered, {"remote_gateway": name}
        )
        return replace(reply, body=reply.body | credentials) if reply.status == 201 else reply

    @endpoint(
        "POST",
        f"{GATEWAY_PATH}/rotate",
        GatewayCredentials,
        versioned=True,
        permission=Permission.GATEWAYS,
        scope=OperationScope.TENANTS,
    )
    async def rotate_remote_gateway(self, call: ApiRequest) -> Reply:
        """Rotate a remote gateway's token.

        The previous token remains valid until the new one is used, for at most 24 hours.
        """
        name = _gateway_id(call)
        credentials = self._new_credentials(name)

        def rotated(before: Record | None) -> Record:
            if not isinstance(before, ApiToken):
                raise unknown("gateway", name)
            after = before.rotated(digest_of(credentials["token"]), time.time())
            return replace(after, creator=call.service.creator.after(before.creator))

        key = gateway_key(name)
        reply = await self._records.change(call, key, rotated, {"remote_gateway": name}, "rotate")
        return replace(reply, body=reply.body | credentials)

    @endpoint(
        "DELETE",
        GATEWAY_PATH,
        ResponseSpec(204, "The gateway was removed."),
        versioned=True,
        permission=Permission.GATEWAYS,
        scope=OperationScope.TENANTS,
    )
    async def delete_remote_gateway(self, call: ApiRequest) -> Reply:
        """Remove a remote gateway.

        The gateway receives no more bundles, and changes no longer wait for it. It stops serving
        within a minute of its next contact with a source.
        """
        name = _gateway_id(call)
        return await self._records.delete(call, gateway_key(name), {"remote_gateway": name})

    def _new_credentials(self, name: str) -> dict[str, str]:
        """Generate a token, and return the extra fields of `GatewayCredentials`."""
        return {
            "token": generate_token(TokenRole.GATEWAY.full_name(name)),
            "cluster": self._gateway.settings.cluster,
            "key": signer(self._gateway).public_key.text,
        }


def check_gateway_id_free(gateway: Context, name: str) -> None:
    """Raise ApiError if a regular gateway has this ID, so that it cannot be impersonated."""
    reports = (report for report, _ in gateway.heartbeat.state_peers())
    stopped = (entry.report for entry in gateway.heartbeat.presence())
    has_reported = any(
        report.gateway == name and not report.tenants for report in (*reports, *stopped)
    )
    if has_reported or name in gateway.machines().values():
        message = f"{name} is already the ID of a regular gateway; choose a different ID"
        raise ApiError(409, "name_taken", message)


def _gateway_id(call: ApiRequest) -> str:
    return parameter(partial(check_id, "gateway id"), call.path["gateway"], "gateway")


NOT_FOLLOWING: Final = (
    "this gateway is not currently following the shared state; try another gateway"
)
_NO_KEY: Final = ResponseSpec(409, "This gateway has no key to sign bundles.")
_DISCONNECT_CHECK_SECONDS: Final = 1.0
"""How often a long poll checks whether its client disconnected or this gateway is stopping."""


class BundlePollQuery(Model):
    """Query parameters that describe the caller's current bundle."""

    have: str = Field(
        default="",
        pattern="^([0-9a-f]{24})?$",
        description="The version that the caller has applied.",
    )
    public_key: str = Field(
        default="",
        max_length=64,
        description="The caller's own key. Secrets are encrypted for the first one that it sends.",
    )
    generation: int | None = Field(
        default=None,
        ge=0,
        description=(
            "The generation that the caller has applied. If set, any newer generation also ends "
            "the wait, so that the caller can acknowledge other tenants' changes."
        ),
    )


class BundlesApi(Endpoints, tag="gateways"):
    """The operations that remote gateways call."""

    def __init__(self, gateway: Context) -> None:
        self._gateway = gateway
        self._source = BundleSource(load_encryptor(gateway.settings))
        self._polls: Counter[str] = Counter()

    @endpoint(
        "GET",
        f"{GATEWAY_PATH}/bundle",
        ResponseSpec(200, "A full bundle or a delta."),
        _NO_KEY,
        ResponseSpec(304, "The version has not changed."),
        description=(
            f"Waits up to {POLL_SECONDS} seconds for a version other than `have`. If this gateway "
            "knows that version, the response contains only the head and the changed records."
        ),
        access=Access.GATEWAY,
        documented=False,
        query=BundlePollQuery,
        media_type=MEDIA_TYPE,
    )
    async def poll_bundle(self, call: ApiRequest) -> web.Response:
        """Poll for a remote gateway's next bundle."""
        caller = remote_caller(self._gateway, call)
        check_poll_count(self._polls[caller.name])
        self._polls[caller.name] += 1
        try:
            await pin_key(self._gateway, call, call.query.public_key)
            return await self._wait(call)
        finally:
            self._polls -= Counter((caller.name,))

    async def _wait(self, call: ApiRequest) -> web.Response:
        query: BundlePollQuery = call.query
        durable, loop = loaded_store(self._gateway), asyncio.get_running_loop()
        end, checked_state = loop.time() + POLL_SECONDS, None
        while True:
            # Authenticate on every iteration, because the token or tenants may have changed.
            desired, caller = durable.state, remote_caller(self._gateway, call)
            if query.have and (durable.age or self._gateway.drain.phase is not Phase.SERVING):
                raise unavailable(NOT_FOLLOWING)
            is_final = loop.time() >= end or call.request.transport is None
            # The caller may have polled a gateway that is slightly ahead of this one.
            if is_final or (
                desired is not checked_state and desired.generation >= (query.generation or 0)
            ):
                checked_state, response = desired, await self._next_bundle(desired, caller, query)
                if is_final or response.status == 200:
                    return response
            if durable.state is desired:
                await durable.wait_for_change(min(_DISCONNECT_CHECK_SECONDS, end - loop.time()))

    async def _next_bundle(
        self, desired: ConfigState, gateway: ApiToken, query: BundlePollQuery
    ) -> web.Response:
        scope = BundleScope(self._gateway.settings.cluster, gateway.name, gateway.tenants)
        force = query.generation is not None and query.generation < desired.generation
        data = await self._source.build_update(
            query.have, desired, scope, signer(self._gateway), force, gateway.public_key
        )
        age = int(loaded_store(self._gateway).age or 0)
        headers = {GENERATION_HEADER: str(desired.generation), "Age": str(age)}
        if data is None:
            return web.Response(status=304, headers=headers)
        return web.Response(body=data, content_type=MEDIA_TYPE, headers=headers)

    @endpoint(
        "POST",
        f"{GATEWAY_PATH}/report",
        ResponseSpec(204, "The report was forwarded."),
        access=Access.GATEWAY,
        documented=False,
        takes=("application/json",),
        most=MAX_BYTES,
        stateless=True,
    )
    async def report_gateway(self, call: ApiRequest) -> Reply:
        """Submit a remote gateway's report.

        This gateway forwards the report to all other gateways.
        """
        caller, settings = remote_caller(self._gateway, call), self._gateway.settings
        check_gateway_id_free(self._gateway, caller.name)
        try:
            report = GatewayReport.model_validate_json(call.body)
        except ValidationError:
            raise BadBody(("", "is not a valid gateway report")) from None
        scope = BundleScope(settings.cluster, caller.name, caller.tenants)
        sanitized = report.as_remote(scope, settings.state.bucket)
        # Adding defaults and tenants makes the report larger, so check its size again. NATS
        # disconnects clients that exceed max_payload.
        if len(sanitized.as_json()) > MAX_BYTES:
            raise BadBody(("", f"must be at most {MAX_BYTES} bytes with all default values"))
        self._gateway.heartbeat.relay(sanitized)
        return Reply(None, 204)
