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
        "/api/v3/remote-gateways",
        ResponseSpec(200, "A page of registrations.", GatewayList),
        AWAY,
        query=Page,
        about=About.TENANTS,
    )
    async def list_remote_gateways(self, call: Call) -> Reply:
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
    async def read_remote_gateway(self, call: Call) -> Reply:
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
    async def put_remote_gateway(self, call: Call) -> Reply:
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
    async def rotate_remote_gateway(self, call: Call) -> Reply:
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
    async def delete_remote_gateway(self, call: Call) -> Reply:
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
            "this gateway has no key to sign bundles; run `smartgw keypairs create "
            "cluster.seed`, and name "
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


_MAX_POLLS: Final = 4
"""Of one gateway at one time. It has two during a handover."""
_LOOK_SECONDS: Final = 1.0
"""A poll notices so soon that its caller has gone, or that this gateway ends."""


class BundleHad(Model):
    """What the caller has in force."""

    have: str = Field(default="", pattern="^([0-9a-f]{24})?$", description="Its version.")
    generation: int | None = Field(
        default=None,
        ge=0,
        description="Its generation. A later one then ends the wait too, so that the caller can "
        "acknowledge changes of other tenants.",
    )


class WhoseBundle(Model):
    """Which bundle to make."""

    gateway: Id | None = Field(
        default=None, examples=["edge-1"], description="A gateway apart. Without it, all records."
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
        """The state in one signed file.

        It has the digests of keys and tokens, and the secrets as the vault has sealed them.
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
        ResponseSpec(200, "The bundle, or a difference."),
        ResponseSpec(304, "The version is still the same."),
        REFUSED,
        AWAY,
        description=f"Waits up to {POLL_SECONDS} s for another version than `have`. If that "
        "version is known here, the answer has only the head and the records that "
        "differ.",
        access=Access.GATEWAY,
        query=BundleHad,
        media_type=MEDIA_TYPE,
    )
    async def poll_bundle(self, call: Call) -> web.Response:
        """The next bundle of a gateway apart."""
        caller = self._caller(call)
        if self._polls[caller.gateway] >= _MAX_POLLS:
            message = f"{_MAX_POLLS} requests of this gateway wait already; register each gateway"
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
            # Anew each time, for its token or its tenants may have changed.
            desired, caller = durable.desired, self._caller(call)
            if had.have and (durable.age or self._gateway.leaving.phase is not Phase.SERVING):
                raise unavailable("this gateway does not follow the state now; ask another one")
            last = loop.time() >= end or call.request.transport is None
            # The caller may come from a gateway that is a moment ahead of this one.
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
        ResponseSpec(204, "It is passed on."),
        REFUSED,
        AWAY,
        tag="gateway",
        access=Access.GATEWAY,
        takes=("application/json",),
        most=MAX_BYTES,
        stateless=True,
    )
    async def report_gateway(self, call: Call) -> Reply:
        """The report of a gateway apart.

        This gateway passes it on to all others.
        """
        caller, settings = self._caller(call), self._gateway.settings
        check_free(self._gateway, caller.gateway)
        try:
            report = GatewayReport.model_validate_json(call.body)
        except ValidationError:
            raise BadBody(("", "is no report of a gateway")) from None
        scope = BundleScope(settings.cluster, caller.gateway, caller.tenants)
        believed = report.as_apart(scope, settings.state.bucket)
        # Defaults and tenants make it longer, and NATS disconnects a sender above max_payload.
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
            raise unavailable("the state is not known yet; ask again")
        return durable
