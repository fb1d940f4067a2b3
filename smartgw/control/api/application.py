"""Assigns API operations to the two API listeners.

The internal listener serves all operations. The gateway's own hostnames serve the public
operations, and also the control operations unless the settings disable them there.
"""

import asyncio
import hashlib
import json
import re
from collections.abc import Callable, Collection, Sequence
from functools import cache
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Middleware

from smartgw.base.client_ip import parse_client_ip
from smartgw.base.hostnames import is_localhost
from smartgw.base.os.executor import BackgroundExecutor
from smartgw.control.api.access import AccessGuard, Admission, Authenticator
from smartgw.control.api.anonymous import anonymous_allowance
from smartgw.control.api.cross_origin import CrossOrigin
from smartgw.control.api.dispatch import mount, refuse_methods
from smartgw.control.api.filters import with_tenant_filter
from smartgw.control.api.health import HealthApi, ProblemsApi
from smartgw.control.api.masking import hide_hashes_from_readers
from smartgw.control.api.openapi import document
from smartgw.control.api.operations import (
    MAX_BODY,
    Access,
    ApiRequest,
    BoundOperation,
    Endpoints,
    Operation,
    ResponseSpec,
)
from smartgw.control.api.patch import with_patches
from smartgw.control.api.quorum import quorum_advice
from smartgw.control.api.quotas import CLIENT, DnsQuota, ServiceRates
from smartgw.control.api.relay import Relay
from smartgw.control.api.responses import (
    IS_INTERNAL,
    ApiError,
    Handler,
    StaticResponse,
    handle_errors,
)
from smartgw.control.api.services import ApiHooks, ApiServices
from smartgw.control.api.wait import ResponseWaiter
from smartgw.proxy.limits.budgets import METERED_PATHS
from smartgw_hosts.resolver import is_address

_METERED_PATHS: Final = frozenset(path.decode() for path in METERED_PATHS)
_CLIENT_HEADER: Final = "X-Smartgw-Client"

OPENAPI_OPERATION = Operation(
    "openapi",
    "GET",
    "/api/v3/openapi.json",
    "Get the OpenAPI document",
    "Returns the OpenAPI 3.1 document for the operations served on this listener.",
    "gateway",
    Access.OPEN,
    (ResponseSpec(200, "The OpenAPI document."),),
)


class Api:
    """Builds the aiohttp applications for both listeners from the core and feature routes.

    Args:
        admission, authenticate_gateway: See `AccessGuard`.
        is_served: Returns whether a listener serves an operation. Its second argument is True for
            the internal listener. With None, the API is not restricted.

    Attributes:
        routes: The operations of the core and of all features.
    """

    def __init__(
        self,
        context: ApiServices,
        *,
        admission: Admission,
        authenticate_gateway: Authenticator,
        is_served: Callable[[Operation, bool], bool] | None = None,
    ) -> None:
        self._context = context
        self._rates = ServiceRates(lambda: context.settings.rate_limits)
        self.admission = admission
        self._authenticate_gateway = authenticate_gateway
        self.metering = DnsQuota(
            lambda: context.data_plane.meter,
            lambda: context.settings.rate_limits,
            self._rates,
        )
        self.relay = Relay(context)
        self._is_served = is_served or (lambda operation, internal: True)
        self._waits = ResponseWaiter(context, context.audit)
        self.routes: tuple[BoundOperation, ...] = ()

    def collect_routes(self) -> None:
        """Populate `routes`. Call this once `context.api` is set, because features use it."""
        context = self._context
        groups: Sequence[Endpoints | ApiHooks] = (
            HealthApi(context),
            ProblemsApi(context),
            *context.features,
        )
        routes = [
            self.relay.bind(operation, handler) if operation.relayed else (operation, handler)
            for group in groups
            for operation, handler in group.routes()
        ]
        self.routes = tuple(map(with_tenant_filter, with_patches(routes, lambda: context.store)))

    @property
    def installation_id(self) -> str:
        """A digest that is equal for gateways with the same NATS servers and shared state."""
        settings = self._context.settings
        bucket = [sorted(settings.nats.servers), settings.state.bucket]
        shared = settings.listen.internal if settings.state.sources else bucket
        return hashlib.sha256(json.dumps(shared).encode()).hexdigest()[:16]

    def operations(self, *, internal: bool, control: bool = True) -> tuple[BoundOperation, ...]:
        """Return the operations of the internal listener, or of the gateway's own hostnames.

        Args:
            control: include the operations that only services may call.
        """
        served = [
            self._waits.wrap((operation, handler))
            for operation, handler in self.routes
            if (
                internal
                if operation.internal
                else control or operation.current_access is not Access.SERVICE
            )
            and self._is_served(operation, internal)
        ]
        return _with_openapi(served, self._context.features, internal=internal)

    def internal(self, host: str) -> web.Application:
        """Return the application of the internal listener. `host` is its address."""
        guard = self.guard(internal=True)
        origin_check = _origin_check(host, lambda: self._context.settings.dashboard.origins)
        app = application(
            self.operations(internal=True),
            guard,
            self.metering,
            origin_check,
            quorum_advice(self._context.lost_quorum),
        )
        for feature in self._context.features:
            feature.mount(app, guard)
        return app

    def public(self, *, control: bool) -> web.Application:
        """Return the application of the gateway's own hostnames. See `operations`."""
        guard = self.guard(internal=False)
        routes = self.operations(internal=False, control=control)
        cross_origin = CrossOrigin(operation for operation, _ in routes)
        app = application(
            routes,
            guard,
            self.metering,
            _https_check(lambda: bool(self._context.settings.listen.https)),
            anonymous_allowance(),
            cross_origin.preflights(),
            quorum_advice(self._context.lost_quorum),
        )
        app.middlewares.insert(0, cross_origin.response_headers())
        for feature in self._context.features:
            feature.mount(app, guard)
        return app

    def guard(self, *, internal: bool) -> AccessGuard:
        """Return the guard of the internal listener, or of the gateway's own hostnames."""
        return AccessGuard(
            self._context.credentials,
            self._rates,
            internal=internal,
            admission=self.admission,
            authenticate_gateway=self._authenticate_gateway,
        )


def application(
    routes: Sequence[BoundOperation],
    guard: AccessGuard,
    metering: DnsQuota,
    *checks: Middleware,
) -> web.Application:
    """Build the aiohttp application for these operations.

    `checks` are the listener's own middlewares, which run before authentication.
    """
    app = web.Application(
        middlewares=[
            hide_hashes_from_readers,
            handle_errors,
            _charge_failures(metering, internal=guard.internal),
            *checks,
            refuse_methods(routes, guard),
        ],
        client_max_size=MAX_BODY,
    )
    app[IS_INTERNAL] = guard.internal
    mount(app, routes, guard)
    return app


def _charge_failures(metering: DnsQuota, *, internal: bool) -> Middleware:
    """Return middleware that notes the client, and charges failed requests to the metered paths.

    On the `internal` listener, the client address is taken from the connection.
    """

    @web.middleware
    async def charge_failure(request: web.Request, handler: Handler) -> web.StreamResponse:
        forwarded_client = None if internal else request.headers.get(_CLIENT_HEADER)
        request[CLIENT] = forwarded_client or request.remote or "unix"
        if request.rel_url.raw_path not in _METERED_PATHS:
            # The data path has already charged one unit for any other spelling of a metered path.
            return await handler(request)
        try:
            return await handler(request)
        except Exception:
            await metering.charge_failure(request)
            raise

    return charge_failure


def _https_check(offers_https: Callable[[], bool]) -> Middleware:
    """Return middleware that rejects credentials that arrive over plain HTTP.

    A redirect would hide the mistake, and the client would keep leaking its token. A gateway
    without an HTTPS listener makes an exception for clients on its own machine.
    """

    @web.middleware
    async def check_https(request: web.Request, handler: Handler) -> web.StreamResponse:
        # The data path sets this header, and believes only trusted proxies.
        is_plain = request.headers.get("X-Forwarded-Proto") == "http"
        # A browser that is asked for an app's password on localhost sends it to its own machine.
        is_local_form = (
            is_plain
            and "Origin" in request.headers
            and request.content_type == "application/x-www-form-urlencoded"
            and is_localhost(request.host.partition(":")[0])
        )
        # The operations that join a machine or sign in have their credential in the body.
        has_body = request.body_exists and not is_local_form
        if is_plain and ("Authorization" in request.headers or has_body):
            client = parse_client_ip(request[CLIENT])
            if offers_https() or client is None or not client.is_loopback:
                raise ApiError(
                    403,
                    "https_required",
                    "the API accepts credentials only over HTTPS; use an https:// URL, and replace "
                    "the token if it crossed an untrusted network. A proxy that terminates TLS "
                    "must be in proxy.trusted_proxies and send X-Forwarded-Proto",
                )
        return await handler(request)

    return check_https


def _origin_check(host: str, origins: Callable[[], Collection[str]]) -> Middleware:
    """Return middleware that rejects cross-origin requests (CSRF, DNS rebinding).

    Only browsers send `Origin`. In a DNS rebinding attack, `Host` contains the attacker's domain,
    never an IP address or localhost. `origins` returns the origins of proxies in front of the
    dashboard.
    """
    names = {"localhost", host.lower()}

    @web.middleware
    async def check_origin(request: web.Request, handler: Handler) -> web.StreamResponse:
        hosts = request.headers.getall("Host", ())
        allowed_names = names | {_hostname(origin.partition("://")[2]) for origin in origins()}
        for value in hosts:
            name = _hostname(value)
            if name not in allowed_names and not is_address(name):
                raise ApiError(
                    403,
                    "host_not_allowed",
                    "use an IP address or localhost to reach the internal listener",
                )
        same_origins = {f"http://{value.lower()}" for value in hosts}
        if {*request.headers.getall("Origin", ())} - same_origins - {*origins()}:
            message = "the internal listener does not accept cross-origin requests"
            raise ApiError(403, "origin_not_allowed", message)
        return await handler(request)

    return check_origin


def _hostname(host: str) -> str:
    bracketed = re.fullmatch(r"\[([^\]]*)\](?::[0-9]*)?", host)
    return bracketed[1] if bracketed else host.partition(":")[0].lower()


def _with_openapi(
    routes: Sequence[BoundOperation], features: Sequence[ApiHooks], *, internal: bool
) -> tuple[BoundOperation, ...]:
    """Add the operation that serves the OpenAPI document, which is generated on first use."""
    operations = [
        *(operation for operation, _ in routes if operation.documented),
        OPENAPI_OPERATION,
    ]

    def generate() -> bytes:
        return json.dumps(document(operations, features, internal=internal)).encode() + b"\n"

    @cache
    def generation() -> asyncio.Future[bytes]:
        # Generating all schemas takes long enough to stall traffic, so use a thread.
        return asyncio.ensure_future(BackgroundExecutor().run(generate))  # noqa: TID251 - requests await it

    async def describe(call: ApiRequest) -> web.StreamResponse:
        headers = {"Content-Type": "application/json", "Cache-Control": "max-age=60"}
        return StaticResponse(call.request, await asyncio.shield(generation()), headers)

    return (*routes, (OPENAPI_OPERATION, describe))
