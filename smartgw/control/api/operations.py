"""Declares API operations, and what their handlers receive and return."""

import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any, ClassVar, Final

from aiohttp import web
from pydantic import BaseModel

from smartgw.base.permissions import Permission
from smartgw.control.api.authentication import (
    API_TOKEN_ISSUER,
    Operator,
)
from smartgw.control.api.conditions import Conditions
from smartgw.control.api.responses import (
    REQUEST_ID,
    ApiError,
    allow,
    forbidden,
    require_permission,
)
from smartgw.proxy.auth.jwt import Caller
from smartgw.state.interface import BY_GATEWAY, Intent

MAX_BODY: Final = 64 << 10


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
        intent: What to pass to the store. It has an author if the operation `writes`.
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
    intent: Intent = BY_GATEWAY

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


type OperationHandler = Callable[[ApiRequest], Awaitable[Reply | web.StreamResponse]]
type BoundOperation = tuple[Operation, OperationHandler]


def _models(handler: Callable[..., object]) -> dict[str, Any]:
    """Return the models that annotate a handler's `query` and `body` parameters, if any."""
    annotations = handler.__annotations__
    return {name: annotations[name] for name in ("query", "body") if name in annotations}


def with_arguments[T](handler: Callable[..., Awaitable[T]]) -> Callable[[Any], Awaitable[T]]:
    """Wrap a handler so that it receives the call's `query` and `body` as arguments."""
    names = tuple(_models(handler))
    return lambda call: handler(call, **{name: getattr(call, name) for name in names})


def ok(model: type[BaseModel]) -> ResponseSpec:
    """Return the response with status 200 and this body."""
    return ResponseSpec(200, " ".join((model.__doc__ or "").partition("\n\n")[0].split()), model)


def endpoint[F: Callable[..., Awaitable[object]]](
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
