"""Declares API operations, and authorizes and parses their requests.

A request is authenticated before it is parsed. A body is a single JSON object of at most 64 KiB.
Unknown parameters are rejected.
"""

import asyncio
import contextlib
import json
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import partial
from itertools import islice
from typing import Any, ClassVar, Final, TypeVar
from urllib.parse import quote, unquote_to_bytes

from aiohttp import web
from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from smartgw.base import slices
from smartgw.base.codec import error_text
from smartgw.base.documents import validation_memory
from smartgw.base.permissions import TENANT_HEADER, Permission, Permissions
from smartgw.client.operator_proof import NONCE_HEADER
from smartgw.control.api.anonymous import leave_anonymous_allowance, wait_outside_allowance
from smartgw.control.api.authentication import (
    API_TOKEN_ISSUER,
    READ_ONLY_ISSUER,
    Credentials,
    Operator,
)
from smartgw.control.api.conditions import Conditions
from smartgw.control.api.quotas import ServiceRates
from smartgw.control.api.responses import (
    RATE_LIMIT_HEADERS,
    REQUEST_ID,
    ApiError,
    BadBody,
    Handler,
    allow,
    bad_parameter,
    forbidden,
    parameter,
    require_app,
    require_permission,
    set_account,
    set_caller,
    unauthorized,
    unknown,
)
from smartgw.proxy.auth.jwt import Caller, Role
from smartgw_hosts.protocol.ids import check_app_id, check_id
from smartgw_hosts.protocol.strict_json import parse_object

MAX_BODY: Final = 64 << 10
BODY_SECONDS: Final = 30.0
"""The base timeout for reading a request body. Large bodies get additional time."""
_MIN_BYTES_PER_SECOND: Final = 256 << 10
"""The minimum upload rate for a large body."""
SIGN_OUT_PATH: Final = "/api/v3/sessions/current"
_REJECTION_DELAY_SECONDS: Final = 0.005
"""Minimum time before a 401 is sent. It exceeds the duration of any credential check, so timing
reveals nothing.
"""
_MAX_VALIDATION_BYTES: Final = 32 << 20
_SMALL_BODY_BYTES: Final = 1 << 10
"""The errors of such a body cannot reach `_MAX_VALIDATION_BYTES`, whatever its shape."""
_MAX_ERRORS: Final = 200
_ONLY_DOMAINS: Final = frozenset((Permission.DOMAINS,))
_ENCODED = re.compile("(?:[^%]|%[0-9A-Fa-f]{2})*")

T = TypeVar("T")
M = TypeVar("M", bound=BaseModel)
F = TypeVar("F", bound=Callable[..., Awaitable[object]])


class Access(StrEnum):
    """The callers that an operation allows."""

    OPEN = "open"
    SIGNED_IN = "signed_in"
    SERVICE = "service"
    GATEWAY = "gateway"
    """Only the remote gateway named in the path."""


class OperationScope(StrEnum):
    """The scope of the resources that an operation reads or changes."""

    PLATFORM = "platform"
    """Tenant-scoped tokens are rejected."""
    CONTROLLER = "controller"
    """Like `TENANTS` for a Kubernetes controller. Other tenant-scoped tokens are rejected."""
    APP = "app"
    """The tenant that owns the app in the path."""
    TENANTS = "tenants"
    """The handler determines the tenant, and must call `ApiRequest.allow`, or
    `ApiRequest.require_permission` and `ApiRequest.can_access`.
    """


@dataclass(frozen=True, slots=True)
class ResponseSpec:
    """A response that an operation may return, besides those implied by its properties.

    The `model` of an error status defaults to `Error`.
    """

    status: int
    text: str
    model: type[BaseModel] | None = None
    other_media_type: str | None = None
    """A text format that the caller can request instead of the model's JSON."""


@dataclass(frozen=True, slots=True)
class Operation:
    """The definition of an API operation.

    Attributes:
        path: The URL path. A segment in braces, such as `{name}`, is a parameter.
        query, body: The models of the query string and of the JSON body.
        outcomes: The possible responses, success first.
        versioned: Responses have an ETag, and the handler honors `ApiRequest.conditions`, as
            `Records` does. Any other write rejects If-Match and If-None-Match.
        media_type: The media type of a successful response.
        takes: The accepted media types of a raw request body, limited to `most` bytes.
        takes_model: Describes the JSON form of a raw body, which the handler validates.
        metered: The handler charges the caller's rate limit itself.
        permission, scope: Override `required_permission` and `effective_scope`.
        dry_runs: A body with `dry_run` only needs `read`. The handler must call
            `ApiRequest.require_permission`.
        previews: The operation accepts the parameters `dry_run` and `force`. A dry run ends the
            handler at its first write, so it must have no side effects before that.
        for_apps: Tokens that are limited to apps may call the operation, although its scope is not
            `APP`. Unless the path names the app, the handler must check `covers_app`.
        for_domains: The `domains` permission is enough. Implies `for_apps`.
        for_backends: An API token with `write` may use a part of this `admin` operation, and the
            handler must refuse the rest. A session or a JWT may not, because it ends too soon.
        read_only: The fields to ignore in a body that came from a GET. See `with_patches`.
        stateless: The operation does not write the shared state, although it is not a GET.
        internal: Only the internal listener serves the operation.
        relayed: The operation accepts the `gateway` parameter. Its handler takes a `ReadCall`.
        documented: False for calls between our own programs, which the OpenAPI document omits.
        allows_sessions: Returns whether the settings open this service operation to sessions.
    """

    name: str
    method: str
    path: str
    summary: str
    text: str
    tag: str
    access: Access
    outcomes: tuple[ResponseSpec, ...]
    query: type[BaseModel] | None = None
    body: type[BaseModel] | None = None
    versioned: bool = False
    media_type: str = "application/json"
    takes: tuple[str, ...] = ()
    takes_model: type[BaseModel] | None = None
    most: int = MAX_BODY
    metered: bool = False
    permission: Permission | None = None
    scope: OperationScope | None = None
    dry_runs: bool = False
    previews: bool = False
    for_apps: bool = False
    for_domains: bool = False
    for_backends: bool = False
    read_only: frozenset[str] = frozenset()
    stateless: bool = False
    internal: bool = False
    relayed: bool = False
    documented: bool = True
    allows_sessions: Callable[[], bool] = lambda: False

    @property
    def current_access(self) -> Access:
        """Who may call the operation under the current settings."""
        return Access.SIGNED_IN if self.allows_sessions() else self.access

    @property
    def required_permission(self) -> Permission:
        """The required permission: by default `read` for GET, and otherwise `write`."""
        return self.permission or (Permission.READ if self.method == "GET" else Permission.WRITE)

    def permission_for(self, caller: Caller | None) -> Permission:
        """Return the permission that a caller needs."""
        granted = frozenset() if caller is None else caller.permissions.granted
        if self.for_domains and Permission.DOMAINS in granted:
            return Permission.DOMAINS
        has_api_token = caller is not None and caller.issuer == API_TOKEN_ISSUER
        if self.for_backends and has_api_token and Permission.WRITE in granted:
            return Permission.WRITE
        return self.required_permission

    @property
    def effective_scope(self) -> OperationScope | None:
        """The operation's scope, or None if it is public and needs no permission."""
        if self.scope is not None or self.access is Access.OPEN:
            return self.scope
        if "{app_id}" in self.path:
            return OperationScope.APP
        return OperationScope.PLATFORM if self.access is Access.SERVICE else None

    @property
    def parameters(self) -> tuple[str, ...]:
        """The names of the path's parameters."""
        return tuple(re.findall(r"{(\w+)}", self.path))

    @property
    def writes(self) -> bool:
        """Whether the operation may write the shared state, and therefore accepts `wait`."""
        return self.method != "GET" and self.access is not Access.OPEN and not self.stateless

    @property
    def pattern(self) -> re.Pattern[str]:
        """A regular expression that matches the operation's raw request paths."""
        return re.compile(re.sub(r"{\w+}", "[^/]+", self.path))


@dataclass(frozen=True, slots=True)
class ApiRequest:
    """An authorized request for an operation.

    Attributes:
        caller: The authenticated caller, or None for a public operation.
        path: The decoded path parameters. Only `app_id` has been validated.
        query, body: The parsed models. `body` is bytes if the operation does not accept JSON.
        permission: The permission that the operation requires.
        conditions: If-Match and If-None-Match. Empty unless the operation is `versioned`.
        patched: The fields that a PATCH names, or None for other methods. A patch's `body` also
            has the stored values of the other fields.
        echoed: The read-only fields of a body that came from a GET. `body` omits them.
    """

    request: web.Request
    caller: Caller | None
    path: Mapping[str, str]
    query: Any
    body: Any
    permission: Permission = Permission.READ
    conditions: Conditions = field(default_factory=Conditions)
    patched: frozenset[str] | None = None
    echoed: Mapping[str, object] = field(default_factory=dict)

    @property
    def tenants(self) -> frozenset[str] | None:
        """The tenants that the caller's token is scoped to, or None for a platform token."""
        return self.service.permissions.tenants

    def can_access(self, tenant: str | None) -> bool:
        """Return whether the caller can access a tenant's resources (None: the platform's)."""
        return self.service.permissions.can_access(tenant)

    def require_permission(self) -> None:
        """Raise ApiError unless the caller has the permission that the operation requires."""
        require_permission(self.service.permissions, self.permission)

    def require_operator(self) -> None:
        """Raise ApiError unless the caller has this machine's operator token."""
        if self.caller is not Operator.caller:
            raise forbidden("only the machine's own supervisor may call this")

    def allow(self, tenant: str | None, missing: ApiError | None = None) -> None:
        """Raise ApiError unless the caller may perform this operation on a tenant's resource."""
        allow(self.service.permissions, self.permission, tenant, missing)

    @property
    def request_id(self) -> str:
        return self.request[REQUEST_ID]

    @property
    def service(self) -> Caller:
        """The caller of an operation that only services may use."""
        assert self.caller is not None
        return self.caller


@dataclass(frozen=True, slots=True)
class Reply:
    """A handler's result.

    `body` is a model, a JSON value, the bytes of encoded JSON or None. `etag` is unquoted.
    """

    body: Any = None
    status: int = 200
    etag: str | None = None
    headers: Mapping[str, str] = field(default_factory=dict)


OperationHandler = Callable[[ApiRequest], Awaitable[Reply | web.StreamResponse]]
BoundOperation = tuple[Operation, OperationHandler]
OnBytes = Callable[[int, int], None]
"""Called with the size of each request body chunk and the running total. May raise ApiError."""


def _models(handler: Callable[..., object]) -> dict[str, Any]:
    """Return the models that annotate a handler's `query` and `body` parameters, if any."""
    annotations = handler.__annotations__
    return {name: annotations[name] for name in ("query", "body") if name in annotations}


def with_arguments(handler: Callable[..., Awaitable[T]]) -> Callable[[Any], Awaitable[T]]:
    """Wrap a handler so that it receives the call's `query` and `body` as arguments."""
    names = tuple(_models(handler))
    return lambda call: handler(call, **{name: getattr(call, name) for name in names})


def ok(model: type[BaseModel]) -> ResponseSpec:
    """Return the response with status 200 and this body."""
    return ResponseSpec(200, " ".join((model.__doc__ or "").partition("\n\n")[0].split()), model)


def endpoint(
    method: str,
    path: str,
    *responses: ResponseSpec | type[BaseModel],
    name: str = "",
    description: str = "",
    tag: str = "",
    access: Access = Access.SERVICE,
    **properties: Any,
) -> Callable[[F], F]:
    """Declare a method of an `Endpoints` class as the handler of an API operation.

    The method's docstring is public: its first line is the OpenAPI summary, and the rest is the
    description. After `call`, the method may have the parameters `query` and `body`, whose
    annotations are the models that validate them.

    Args:
        method: The HTTP method.
        path: The path, with parameters in braces.
        *responses: The responses that do not follow from the properties, success first. A model
            stands for status 200, which its docstring describes.
        name: The operation id. By default the name of the method.
        description: Replaces the description from the docstring, for texts with computed values.
        tag: Replaces the tag of the class.
        access: Who may call the operation.
        **properties: Other attributes of `Operation`, such as `versioned` and `scope`.
    """

    def declare(handler: F) -> F:
        summary, _, rest = (handler.__doc__ or "").partition("\n")
        vars(handler)["operation"] = Operation(
            name=name or handler.__name__,
            method=method,
            path=path,
            summary=summary.removesuffix("."),
            text=description or " ".join(rest.split()),
            tag=tag,
            access=access,
            outcomes=tuple(
                item if isinstance(item, ResponseSpec) else ok(item) for item in responses
            ),
            **properties,
            **_models(handler),
        )
        return handler

    return declare


class Endpoints:
    """A group of API operations. Subclass it with `tag=`, and mark handlers with `endpoint`.

    Attributes:
        operations: The declared operations, by the name of their method.
    """

    operations: ClassVar[Mapping[str, Operation]] = {}

    def __init_subclass__(cls, *, tag: str) -> None:
        cls.operations = {
            name: replace(member.operation, tag=member.operation.tag or tag)
            for name, member in vars(cls).items()
            if hasattr(member, "operation")
        }

    def routes(self) -> tuple[BoundOperation, ...]:
        """Return each operation with its handler."""
        return tuple(
            (item, with_arguments(getattr(self, name))) for name, item in self.operations.items()
        )


def unmetered(chunk: int, total: int) -> None:
    """Do nothing. This is the body chunk callback for requests that have no quota."""


class Admission:
    """Applies tenant limits to API requests. This base class enforces none."""

    def refuse_if_suspended(self, tenants: frozenset[str]) -> None:
        """Raise ApiError if a token for these tenants cannot write because of a suspension."""

    async def can_access_app(self, permissions: Permissions, app_id: str) -> bool:
        """Return whether an app belongs to one of a token's tenants."""
        return False

    def within_quotas(
        self, request: web.Request, operation: Operation, caller: Caller | None, *, internal: bool
    ) -> contextlib.AbstractAsyncContextManager[OnBytes]:
        """Count a request toward its tenant's quotas while it is in progress. Raises ApiError.

        The context manager yields the function to call for each chunk of the request body.
        """
        return contextlib.nullcontext(unmetered)

    def count_read(self, caller: Caller) -> contextlib.AbstractContextManager[None]:
        """Like `within_quotas`, for a read by an `AccessGuard.ordinary_caller`."""
        return contextlib.nullcontext()


Authenticator = Callable[[web.Request], Caller | None]


class AccessGuard:
    """Authenticates and authorizes the requests on one listener.

    Args:
        internal: Also accept operator and dashboard tokens.
        admission: The tenant limits, shared by all listeners.
        authenticate_gateway: Identifies the callers of operations with `Access.GATEWAY`.
    """

    def __init__(
        self,
        credentials: Credentials,
        rates: ServiceRates,
        *,
        internal: bool,
        admission: Admission | None = None,
        authenticate_gateway: Authenticator = lambda request: None,
    ) -> None:
        self.admission = admission or Admission()
        self._authenticate_gateway = authenticate_gateway
        self._credentials = credentials
        self._rates = rates
        self.internal = internal

    async def admit(
        self, request: web.Request, access: Access, *, metered: bool = False
    ) -> Caller | None:
        """Authenticate a request and return the caller.

        Args:
            metered: Skip the rate limit, because the handler charges the caller later.

        Raises:
            ApiError: The caller is rejected. All authentication failures get the same response.
        """
        if access is Access.OPEN:
            self.charge_public_request(request)
            return None
        loop = asyncio.get_running_loop()
        started = loop.time()
        auth_headers = request.headers.getall("Authorization", ())
        caller = self._credentials.dashboard_caller(auth_headers) if self.internal else None
        before_reload = partial(wait_outside_allowance, request, "issuer keys")
        if access is Access.GATEWAY:
            caller = self._authenticate_gateway(request)
        elif caller is not None:
            is_write = request.method not in ("GET", "HEAD") and request.path != SIGN_OUT_PATH
            if caller.issuer == READ_ONLY_ISSUER and is_write:
                message = "this dashboard session is read-only; run: smartgw dashboard --write"
                raise ApiError(403, "read_only", message)
        elif self.internal and not auth_headers and NONCE_HEADER in request.headers:
            pass  # A local command is locating the operator token; this is not a failed login.
        elif access is Access.SERVICE:
            caller = await self._credentials.service(
                auth_headers, internal=self.internal, before_reload=before_reload
            )
        elif self.internal and self._credentials.operator.matches(auth_headers):
            caller = self._credentials.operator.caller
        else:
            caller = await self._credentials.caller(auth_headers, before_reload=before_reload)
        leave_anonymous_allowance(request)
        if caller is None:
            # Delay every rejection equally, so that timing does not reveal which check failed.
            await asyncio.sleep(started + _REJECTION_DELAY_SECONDS - loop.time())
            raise unauthorized(self._challenge(request), sessions=access is Access.SIGNED_IN)
        if caller.role is Role.SERVICE:
            caller = _as_controller(caller, request.headers.get(TENANT_HEADER))
        set_caller(request, caller)
        if caller.role is Role.SERVICE and not metered:
            request[RATE_LIMIT_HEADERS], rejection = self._rates.charge(caller)
            if rejection is not None:
                raise rejection
        return caller

    def ordinary_caller(self, authorization: str) -> Caller | None:
        """Return a caller who may call any `SIGNED_IN` read without a scope, or else None.

        None is no verdict, and is not counted. `admit` and `authorize` decide on such a request.
        """
        caller = self._credentials.identify((authorization,))
        if caller is None or self._credentials.is_stale or _is_narrow(caller.permissions):
            return None
        return _as_controller(caller, None) if caller.role is Role.SERVICE else caller

    async def authorize(self, request: web.Request, operation: Operation, caller: Caller) -> None:
        """Raise ApiError if the caller's permissions do not cover an operation."""
        permissions, scope = caller.permissions, operation.effective_scope
        permission = operation.permission_for(caller)
        _check_narrow_token(request, operation, permissions)
        if operation.writes and permissions.tenants:
            self.admission.refuse_if_suspended(permissions.tenants)
        if scope is None or (operation.dry_runs and Permission.READ in permissions.granted):
            return
        if permissions.tenants is None or scope is OperationScope.PLATFORM:
            allow(permissions, permission, tenant=None)
        elif scope is OperationScope.CONTROLLER:
            if not permissions.is_controller:
                allow(permissions, permission, tenant=None)
            require_permission(permissions, permission)
        elif scope is OperationScope.APP:
            app_id = app_in_path(request, operation)
            if not await self.admission.can_access_app(permissions, app_id):
                raise unknown("app", app_id)
            require_permission(permissions, permission)

    def charge_public_request(self, request: web.Request) -> None:
        """Charge a public operation to the calling service's own rate limit.

        Otherwise other clients at the same address could use up the service's limit. A service that
        is over its limit counts as an anonymous caller. The internal listener does not limit by
        address.
        """
        auth_headers = request.headers.getall("Authorization", ())
        if self.internal or not auth_headers:
            return
        caller = self._credentials.identify(auth_headers)
        if caller is not None and caller.role is Role.SERVICE:
            limit_headers, rejection = self._rates.charge(caller)
            if rejection is None:
                request[RATE_LIMIT_HEADERS] = limit_headers
                set_account(request, caller.permissions.tenants)

    def _challenge(self, request: web.Request) -> str:
        operator = self._credentials.operator
        if not self.internal or operator.path is None:
            return 'Bearer realm="smartgw"'
        # Point local commands to the token file, and prove that it is safe to send the token here.
        challenge = f'Bearer realm="smartgw", operator="{quote(str(operator.path))}"'
        nonce, transport = request.headers.get(NONCE_HEADER), request.transport
        if nonce is not None and transport is not None:
            proof = operator.proof(nonce, *transport.get_extra_info("sockname")[:2])
            challenge += f', proof="{proof}"' if proof else ""
        return challenge


def _is_narrow(permissions: Permissions) -> bool:
    """Return whether a token is for given apps, or for domains alone."""
    return permissions.apps is not None or permissions.granted == _ONLY_DOMAINS


def _check_narrow_token(
    request: web.Request, operation: Operation, permissions: Permissions
) -> None:
    """Deny a narrow token whatever is not declared open to it."""
    if not _is_narrow(permissions):
        return
    if operation.for_apps and operation.effective_scope is None:
        return  # it needs no permission and concerns no app
    if permissions.granted == _ONLY_DOMAINS and not operation.for_domains:
        require_permission(permissions, operation.required_permission)
    if permissions.apps is None:
        return
    if not (
        operation.for_apps
        or operation.for_domains
        or operation.effective_scope is OperationScope.APP
    ):
        require_app(permissions, None)
    if "app_id" in operation.parameters:
        require_app(permissions, app_in_path(request, operation))


def _as_controller(caller: Caller, tenant: str | None) -> Caller:
    """Mark a controller's request, and limit it to the tenant that it names. Raises ApiError."""
    permissions = caller.permissions
    if tenant is None:
        if permissions.tenants is None or Permission.CONTROLLER not in permissions.granted:
            return caller
        return replace(caller, permissions=replace(permissions, is_controller=True))
    parameter(partial(check_id, "tenant id"), tenant, TENANT_HEADER)
    # A platform token can already do all that a controller can.
    if permissions.tenants is not None:
        require_permission(permissions, Permission.CONTROLLER)
    if not permissions.can_access(tenant):
        raise forbidden(
            f"the token cannot act for tenant {tenant}; create one with --tenant {tenant}"
        )
    return replace(
        caller, permissions=replace(permissions, tenants=frozenset((tenant,)), is_controller=True)
    )


def mount(
    application: web.Application, routes: Sequence[BoundOperation], guard: AccessGuard
) -> None:
    """Add operations to an application, which must use the `refuse_methods` middleware."""
    for operation, operation_handler in routes:
        handler = _handler(operation, operation_handler, guard)
        for method in (
            (operation.method, "HEAD") if operation.method == "GET" else (operation.method,)
        ):
            application.router.add_route(method, operation.path, handler)


def refuse_methods(routes: Sequence[BoundOperation], guard: AccessGuard) -> Any:
    """Return middleware that handles unknown paths and methods.

    A caller without access to a path gets 401 and does not learn which methods it supports. Unknown
    paths return 404 to everyone, but count toward a service's rate limit.
    """
    paths = [(operation.pattern, operation) for operation, _ in routes]

    @web.middleware
    async def known_methods(request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            return await handler(request)
        except web.HTTPNotFound:
            guard.charge_public_request(request)
            raise
        except web.HTTPMethodNotAllowed:
            for path, operation in paths:
                if path.fullmatch(request.rel_url.raw_path):
                    await guard.admit(request, operation.current_access, metered=operation.metered)
                    break
            raise

    return known_methods


def _handler(
    operation: Operation, operation_handler: OperationHandler, guard: AccessGuard
) -> Handler:
    async def handle(request: web.Request) -> web.StreamResponse:
        caller = await guard.admit(request, operation.current_access, metered=operation.metered)
        quotas = guard.admission.within_quotas(request, operation, caller, internal=guard.internal)
        async with quotas as on_bytes:
            return await serve(request, caller, on_bytes)

    async def serve(
        request: web.Request, caller: Caller | None, on_bytes: OnBytes
    ) -> web.StreamResponse:
        if caller is not None:
            await guard.authorize(request, operation, caller)
        url = request.rel_url
        path, query = arguments(operation, url.raw_path, url.raw_query_string)
        conditions = Conditions.of(request, supported=operation.versioned)
        body: object = None
        echoed: Mapping[str, object] = {}
        if operation.takes:
            body = await _read_raw_body(operation.takes, operation.most, request, on_bytes)
        elif operation.body is not None:
            body, echoed = await _read_json_body(
                operation.body, operation.read_only, request, on_bytes
            )
        elif operation.method != "GET" and operation.documented:
            await _refuse_body(request, on_bytes)
        permission = operation.permission_for(caller)
        call = ApiRequest(request, caller, path, query, body, permission, conditions, echoed=echoed)
        return await to_response(await operation_handler(call))

    return handle


def arguments(
    operation: Operation, path: str, query: str
) -> tuple[Mapping[str, str], BaseModel | None]:
    """Parse the path and query parameters of a request. Raises ApiError."""
    parsed_query = parse_query(operation, query)
    values = _path(operation, path)
    if "app_id" in values:
        parameter(check_app_id, values["app_id"], "app_id")
    return values, parsed_query


def parse_query(operation: Operation, query: str) -> BaseModel | None:
    """Parse the query parameters of a request. Raises ApiError."""
    if operation.writes:
        common = ("wait=", "dry_run=", "force=") if operation.previews else ("wait=",)
        query = "&".join(part for part in query.split("&") if not part.startswith(common))
    if operation.query is not None:
        return _query(operation.query, query)
    for name, _ in _parameters(query):
        raise _unknown_parameter(name)
    return None


async def encode_body(body: object) -> bytes:
    """Return the JSON of a `Reply.body`."""
    if isinstance(body, bytes):
        return body + b"\n"
    text = body.model_dump_json() if isinstance(body, BaseModel) else await slices.to_json(body)
    return text.encode() + b"\n"


async def to_response(reply: Reply | web.StreamResponse) -> web.StreamResponse:
    """Convert a handler's result to an HTTP response."""
    if isinstance(reply, web.StreamResponse):
        return reply
    if reply.body is None:
        response = web.Response(status=reply.status)
    else:
        body = await encode_body(reply.body)
        response = web.Response(status=reply.status, body=body, content_type="application/json")
    response.headers.update(reply.headers)
    if reply.etag is not None:
        response.headers["ETag"] = f'"{reply.etag}"'
    return response


def app_in_path(request: web.Request, operation: Operation) -> str:
    """Return the decoded path parameter `app_id`. Raises ApiError."""
    return _path(operation, request.rel_url.raw_path)["app_id"]


def _path(operation: Operation, path: str) -> dict[str, str]:
    """Return the path's parameters, decoded exactly once."""
    values: dict[str, str] = {}
    for pattern, segment in zip(operation.path.split("/"), path.split("/"), strict=True):
        if pattern.startswith("{"):
            values[pattern[1:-1]] = _percent_decode(segment, pattern[1:-1])
    return values


def _percent_decode(text: str, name: str) -> str:
    """Decode percent-encoded text (RFC 3986 2.1). Raises ApiError naming the parameter.

    Malformed encodings are rejected, but unnecessarily encoded characters are accepted.
    """
    if "%" not in text and text.isascii():
        return text
    try:
        if not _ENCODED.fullmatch(text):
            raise ValueError("invalid percent-encoding")
        return unquote_to_bytes(text).decode("utf-8")
    except ValueError:
        raise bad_parameter(
            name, f"{name} is not valid percent-encoded UTF-8; encode a literal % as %25"
        ) from None


def _parameters(query: str) -> Iterator[tuple[str, str]]:
    """Yield name and value of each query parameter (application/x-www-form-urlencoded)."""
    for part in query.split("&"):
        if part:
            name, _, value = part.replace("+", " ").partition("=")
            safe_name = ascii(name[:60])[1:-1]
            yield _percent_decode(name, safe_name), _percent_decode(value, safe_name)


def _query(model: type[BaseModel], query: str) -> BaseModel:
    values: dict[str, str] = {}
    fields = model.model_fields
    for name, value in _parameters(query):
        if name not in fields:
            raise _unknown_parameter(name)
        if name in values:
            raise bad_parameter(name, f"parameter {name} is given more than once")
        values[name] = value
    try:
        return model.model_validate(values)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        name = str(first["loc"][0]) if first["loc"] else ""
        raise bad_parameter(name, f"{name}: {_error_message(first)}") from None


def _unknown_parameter(name: str) -> ApiError:
    safe_name = ascii(name if len(name) <= 60 else f"{name[:56]}...")
    return bad_parameter(name[:60], f"unknown parameter {safe_name}")


async def _read_json_body(
    model: type[BaseModel], read_only: frozenset[str], request: web.Request, on_bytes: OnBytes
) -> tuple[BaseModel, dict[str, object]]:
    """Return the body, and the read-only fields that it repeats from a GET."""
    if request.content_type != "application/json" or request.charset not in (None, "utf-8"):
        # Prevents CSRF: any web page can send other content types without a CORS preflight.
        raise ApiError(415, "bad_content_type", "send Content-Type: application/json")
    if "Content-Encoding" in request.headers:
        raise ApiError(415, "bad_content_type", "send the body without Content-Encoding")
    data = await read_limited(request, MAX_BODY, on_bytes)
    fields = json_object(data)
    # In a handwritten body, a read-only field such as `internal` is a mistake that must not pass.
    if not fields.keys() & read_only & {"etag", "updated_at"}:
        return validated(model, data), {}
    data = json.dumps({name: fields[name] for name in fields if name not in read_only}).encode()
    return validated(model, data), {name: fields[name] for name in fields.keys() & read_only}


async def _refuse_body(request: web.Request, on_bytes: OnBytes) -> None:
    """Raise ApiError if a request has fields, such as `dry_run`, that would be ignored."""
    data = await read_limited(request, MAX_BODY, on_bytes)
    if b"".join(data.split()) not in (b"", b"{}", b"null"):
        raise BadBody(("", "this operation takes no body; send its options in the query string"))


def json_object(data: bytes) -> Mapping[str, Any]:
    """Parse a request body. Raises ApiError unless it is a JSON object."""
    try:
        return parse_object(data)
    except ValueError as error:
        raise ApiError(
            400, "bad_body", f"the body is not a valid JSON object: {error}", pointer=""
        ) from None


def validated(model: type[M], data: bytes) -> M:
    """Parse JSON into a model. Raises BadBody with the first validation errors."""
    is_small = len(data) <= _SMALL_BODY_BYTES
    if not is_small and validation_memory(json.loads(data)) > _MAX_VALIDATION_BYTES:
        raise BadBody(("", "has too many values; use shorter lists and names"))
    try:
        return model.model_validate_json(data, strict=True)
    except ValidationError as error:
        errors = islice(_each_error(error), _MAX_ERRORS)
        raise BadBody(
            *((json_pointer(item["loc"]), _error_message(item)) for item in errors)
        ) from None


def _each_error(error: ValidationError) -> Iterator[ErrorDetails]:
    """Yield the errors one at a time. `errors()` would build a kilobyte of objects for each."""
    text = error.json(include_url=False, include_context=False, include_input=False)
    decoder, position = json.JSONDecoder(), 0
    while text[position] != "]":
        details, position = decoder.raw_decode(text, position + 1)
        yield details


async def _read_raw_body(
    media_types: Sequence[str], max_bytes: int, request: web.Request, on_bytes: OnBytes
) -> bytes:
    if request.content_type not in media_types:
        raise ApiError(415, "bad_content_type", f"send Content-Type: {' or '.join(media_types)}")
    if "Content-Encoding" in request.headers:
        raise ApiError(415, "bad_content_type", "send the body without Content-Encoding")
    return await read_limited(request, max_bytes, on_bytes)


async def read_limited(request: web.Request, max_bytes: int, on_bytes: OnBytes) -> bytes:
    """Return the whole body. Raises ApiError if it is too large or incomplete."""
    data = bytearray()
    seconds = BODY_SECONDS + max_bytes // _MIN_BYTES_PER_SECOND
    try:
        async with asyncio.timeout(seconds):
            async for chunk in request.content.iter_any():
                data += chunk
                if len(data) > max_bytes:
                    raise ApiError(
                        413,
                        "body_too_large",
                        f"the request body exceeds the limit of {max_bytes} bytes",
                    )
                on_bytes(len(chunk), len(data))
    except (ConnectionError, TimeoutError, web.RequestPayloadError):
        message = f"the request body was not fully received within {seconds:g} s"
        raise ApiError(400, "bad_body", message, pointer="") from None
    return bytes(data)


def json_pointer(location: Sequence[int | str]) -> str:
    """Return a JSON pointer (RFC 6901)."""
    if len(location) > 2 and location[-1] == "[key]":
        # The key itself is invalid, so point to its field.
        location = location[:-1]
    parts = (str(part).replace("~", "~0").replace("/", "~1") for part in location)
    return "".join(f"/{part[:80]}" for part in parts)


def _error_message(error: ErrorDetails) -> str:
    text = error_text(error)
    return f"{text[:1].lower()}{text[1:]}"
