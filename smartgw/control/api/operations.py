"""One operation of the API: its description, its callers and the checks before it (10.1, 10.3).

A request is authenticated first, then parsed. A body is one JSON object of at most 64 KiB. Unknown
parameters are refused.
"""

import asyncio
import contextlib
import json
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cached_property
from typing import Any, ClassVar, Final, TypeVar
from urllib.parse import quote, unquote_to_bytes

from aiohttp import web
from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from smartgw.base.rights import Right, ServiceRights
from smartgw.cli.operator_proof import NONCE_FIELD
from smartgw.control.api.authentication import READER, Credentials
from smartgw.control.api.quotas import ServiceRates
from smartgw.control.api.responses import (
    CALLER,
    LEFT,
    REQUEST_ID,
    ApiError,
    BadBody,
    Handler,
    allow,
    need,
    unauthorized,
    unknown,
)
from smartgw.proxy.auth.jwt import Caller, Role
from smartgw_hosts.protocol.strict_json import parse_object

MAX_BODY: Final = 64 << 10
BODY_SECONDS: Final = 30.0
"""Timeout of a body. Large bodies have more time."""
_SLOWEST: Final = 256 << 10
"""Minimum speed of a large body in bytes a second."""
_REFUSED_AFTER: Final = 0.005
"""Seconds from the request head to its 401, longer than any check of a credential."""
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
    """The gateway apart that the path names."""


class About(StrEnum):
    """Whose things an operation reads or changes (contract 16.16)."""

    PLATFORM = "platform"
    """Tokens of tenants are refused."""
    APP = "app"
    """Those of the tenant of the app in its path."""
    TENANTS = "tenants"
    """The operation finds out, and must use `Call.allow`, or `Call.need` and `Call.sees`."""


@dataclass(frozen=True, slots=True)
class ResponseSpec:
    """A status that an operation may return, besides those that follow from its properties."""

    status: int
    text: str
    model: type[BaseModel] | None = None


@dataclass(frozen=True, slots=True)
class Operation:
    """The properties of an operation.

    Attributes:
        path: a segment in braces, `{name}`, is a parameter.
        query, body: the models of the query and of the JSON body.
        outcomes: the possible responses, success first.
        versioned: responses have an ETag, and requests may have If-Match or If-None-Match.
        media_type: media type of a successful response that is not JSON.
        takes: media types of a request body without a model, which has at most `most` bytes.
        metered: the operation charges its callers itself (contract 8.5).
        right, about: see `needs` and `concerns`.
        dry_runs: a body with `dry_run` needs `read` instead. The operation must use `Call.need`.
        stateless: it does not count as a write of the shared state, although it is not a GET.
        internal: only the internal listener serves it.
        relayed: it takes the parameter `gateway`. See `Relay.extend`.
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
    most: int = MAX_BODY
    metered: bool = False
    right: Right | None = None
    about: About | None = None
    dry_runs: bool = False
    stateless: bool = False
    internal: bool = False
    relayed: bool = False

    @property
    def needs(self) -> Right:
        """The right that a service needs: by default `read` for GET, otherwise `write`."""
        return self.right or (Right.READ if self.method == "GET" else Right.WRITE)

    @property
    def concerns(self) -> About | None:
        """Whose things it is about. None: it is public, and needs no right."""
        if self.about is not None or self.access is Access.OPEN:
            return self.about
        if "{app_id}" in self.path:
            return About.APP
        return About.PLATFORM if self.access is Access.SERVICE else None

    @property
    def parameters(self) -> tuple[str, ...]:
        """The names of the path's parameters."""
        return tuple(re.findall(r"{(\w+)}", self.path))

    @property
    def writes(self) -> bool:
        """Whether it may write the shared state, and so takes the parameter `wait`."""
        return self.method != "GET" and self.access is not Access.OPEN and not self.stateless

    @property
    def pattern(self) -> re.Pattern[str]:
        """Matches the raw paths of its requests."""
        return re.compile(re.sub(r"{\w+}", "[^/]+", self.path))


@dataclass(frozen=True, slots=True)
class Call:
    """An authorized request for an operation.

    Attributes:
        caller: None if the operation is open to all.
        path: the path's parameters, decoded.
        query, body: the parsed models. `body` is bytes if the operation does not take JSON.
        right: the right that its operation needs.
    """

    request: web.Request
    caller: Caller | None
    path: Mapping[str, str]
    query: Any
    body: Any
    right: Right = Right.READ

    @property
    def tenants(self) -> frozenset[str] | None:
        """The tenants of the caller's token, or None if it is the platform's."""
        return self.service.rights.tenants

    def sees(self, tenant: str | None) -> bool:
        """Return whether the caller sees the things of a tenant, or with None the platform's."""
        return self.service.rights.sees(tenant)

    def need(self) -> None:
        """Raise ApiError unless the caller has the right of the operation."""
        need(self.service.rights, self.right)

    def allow(self, tenant: str | None, missing: ApiError | None = None) -> None:
        """Raise ApiError unless the caller may do this to a thing. See `rights.allow`."""
        allow(self.service.rights, self.right, tenant, missing)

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
    """A response: a model or a JSON value, None without a body. `etag` has no quotes."""

    body: Any = None
    status: int = 200
    etag: str | None = None
    fields: Mapping[str, str] = field(default_factory=dict)


Do = Callable[[Call], Awaitable[Reply | web.StreamResponse]]
Bound = tuple[Operation, Do]
OnBytes = Callable[[int, int], None]
"""Gets the size of a chunk of a request body and the total so far. May raise ApiError."""


def _models(handler: Callable[..., object]) -> dict[str, Any]:
    """Return the models of the parameters `query` and `body`, as far as a handler has them."""
    annotations = handler.__annotations__
    return {name: annotations[name] for name in ("query", "body") if name in annotations}


def with_arguments(handler: Callable[..., Awaitable[T]]) -> Callable[[Any], Awaitable[T]]:
    """Return a function that takes a call, and passes its `query` and `body` on to a handler."""
    names = tuple(_models(handler))
    return lambda call: handler(call, **{name: getattr(call, name) for name in names})


def endpoint(
    method: str,
    path: str,
    *responses: ResponseSpec,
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
        *responses: The responses that do not follow from the properties, success first.
        name: The operation id. By default the name of the method.
        description: Replaces the description from the docstring, for texts with computed values.
        tag: Replaces the tag of the class.
        access: Who may call the operation.
        **properties: Other attributes of `Operation`, such as `versioned` and `about`.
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
            outcomes=responses,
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

    @cached_property
    def bounds(self) -> tuple[Bound, ...]:
        """Each operation with its handler."""
        return tuple(
            (one, with_arguments(getattr(self, name))) for name, one in self.operations.items()
        )


def unmetered(chunk: int, total: int) -> None:
    """Accept a chunk that counts toward no quota."""


class Admission:
    """Applies the limits of tenants to API requests. This base class knows no tenant."""

    def refuse_if_suspended(self, tenants: frozenset[str]) -> None:
        """Raise ApiError if a token with these tenants must not write."""

    async def sees_app(self, rights: ServiceRights, app_id: str) -> bool:
        """Return whether an app belongs to a tenant of a token."""
        return False

    def within_quotas(
        self, request: web.Request, operation: Operation, caller: Caller | None, *, internal: bool
    ) -> contextlib.AbstractAsyncContextManager[OnBytes]:
        """Count a request toward its tenant's quotas while it is in progress. Raises ApiError.

        The context manager yields the function to call for each chunk of the request body.
        """
        return contextlib.nullcontext(unmetered)


Authenticator = Callable[[web.Request], Caller | None]


class AccessGuard:
    """Authorizes the requests of one listener.

    Args:
        internal: the tokens of the operator and of the dashboard are valid too.
        admission: shared by the listeners.
        authenticate_gateway: identifies the callers of operations with `Access.GATEWAY`.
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
        """Return the caller. Raises ApiError, which is identical for all refused callers.

        `metered`: the operation charges the caller later.
        """
        if access is Access.OPEN:
            self.notice(request)
            return None
        loop = asyncio.get_running_loop()
        begun = loop.time()
        fields = request.headers.getall("Authorization", ())
        caller = self._credentials.page_caller(fields) if self.internal else None
        if access is Access.GATEWAY:
            caller = self._authenticate_gateway(request)
        elif caller is not None:
            if caller.issuer == READER and request.method not in ("GET", "HEAD"):
                message = "this page may only read; run: smartgw dashboard --write"
                raise ApiError(403, "read_only", message)
        elif self.internal and not fields and NONCE_FIELD in request.headers:
            pass  # a local command is looking for the operator's token, which is not a refusal
        elif access is Access.SERVICE:
            caller = await self._credentials.service(fields, internal=self.internal)
        elif self.internal and self._credentials.operator.holds(fields):
            caller = self._credentials.operator.caller
        else:
            caller = await self._credentials.caller(fields)
        if caller is None:
            # What was wrong is looked for in different places; all are told at the same time.
            await asyncio.sleep(begun + _REFUSED_AFTER - loop.time())
            raise unauthorized(self._challenge(request), sessions=access is Access.SIGNED_IN)
        request[CALLER] = caller
        if caller.role is Role.SERVICE and not metered:
            request[LEFT], refused = self._rates.charge(caller)
            if refused is not None:
                raise refused
        return caller

    async def authorize(self, request: web.Request, operation: Operation, caller: Caller) -> None:
        """Raise ApiError if the rights of a caller do not cover an operation."""
        rights, about = caller.rights, operation.concerns
        if operation.writes and rights.tenants:
            self.admission.refuse_if_suspended(rights.tenants)
        if about is None or (operation.dry_runs and Right.READ in rights.may):
            return
        if rights.tenants is None or about is About.PLATFORM:
            allow(rights, operation.needs, tenant=None)
        elif about is About.APP:
            app_id = app_in_path(request, operation)
            if not await self.admission.sees_app(rights, app_id):
                raise unknown("app", app_id)
            need(rights, operation.needs)

    def notice(self, request: web.Request) -> None:
        """Charge a service to its own window at an operation that is open to all.

        Otherwise requests of others from its address could use up its limit (6.2). If the service
        is over its limit, it counts as an anonymous caller. The internal listener does not limit
        addresses.
        """
        fields = request.headers.getall("Authorization", ())
        if self.internal or not fields:
            return
        caller = self._credentials.known(fields)
        if caller is not None and caller.role is Role.SERVICE:
            left, refused = self._rates.charge(caller)
            if refused is None:
                request[LEFT] = left

    def _challenge(self, request: web.Request) -> str:
        operator = self._credentials.operator
        if not self.internal or operator.path is None:
            return 'Bearer realm="smartgw"'
        # Where a command of this machine finds its token, and why it may show it to us.
        found = f'Bearer realm="smartgw", operator="{quote(str(operator.path))}"'
        nonce, transport = request.headers.get(NONCE_FIELD), request.transport
        if nonce is not None and transport is not None:
            proof = operator.proof(nonce, *transport.get_extra_info("sockname")[:2])
            found += f', proof="{proof}"' if proof else ""
        return found


def mount(application: web.Application, bounds: Sequence[Bound], guard: AccessGuard) -> None:
    """Add operations to an application. It needs the middleware `refuse_methods`."""
    for operation, do in bounds:
        handler = _handler(operation, do, guard)
        for method in (
            (operation.method, "HEAD") if operation.method == "GET" else (operation.method,)
        ):
            application.router.add_route(method, operation.path, handler)


def refuse_methods(bounds: Sequence[Bound], guard: AccessGuard) -> Any:
    """Return a middleware for unknown paths and methods.

    A caller without access to a path gets 401, and does not learn its methods. Unknown paths are
    404 for all, but services are charged for them.
    """
    paths = [(operation.pattern, operation) for operation, _ in bounds]

    @web.middleware
    async def known_methods(request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            return await handler(request)
        except web.HTTPNotFound:
            guard.notice(request)
            raise
        except web.HTTPMethodNotAllowed:
            for path, operation in paths:
                if path.fullmatch(request.rel_url.raw_path):
                    await guard.admit(request, operation.access, metered=operation.metered)
                    break
            raise

    return known_methods


def _handler(operation: Operation, do: Do, guard: AccessGuard) -> Handler:
    async def handle(request: web.Request) -> web.StreamResponse:
        caller = await guard.admit(request, operation.access, metered=operation.metered)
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
        body: object = None
        if operation.takes:
            body = await _bytes(operation.takes, operation.most, request, on_bytes)
        elif operation.body is not None:
            body = await _body(operation.body, request, on_bytes)
        return response_of(await do(Call(request, caller, path, query, body, operation.needs)))

    return handle


def arguments(
    operation: Operation, path: str, query: str
) -> tuple[Mapping[str, str], BaseModel | None]:
    """Return the parameters in a raw path and its raw query. Raises ApiError."""
    asked = None
    if operation.writes:
        query = "&".join(part for part in query.split("&") if not part.startswith("wait="))
    if operation.query is not None:
        asked = _query(operation.query, query)
    else:
        for name, _ in _parameters(query):
            raise _no_parameter(name)
    return _path(operation, path), asked


def response_of(reply: Reply | web.StreamResponse) -> web.StreamResponse:
    """Return the response for what an operation has returned."""
    if isinstance(reply, web.StreamResponse):
        return reply
    body = reply.body
    if body is None:
        response = web.Response(status=reply.status)
    else:
        text = (
            body.model_dump_json()
            if isinstance(body, BaseModel)
            else json.dumps(body, separators=(",", ":"), ensure_ascii=False)
        )
        response = web.Response(
            status=reply.status, body=text.encode() + b"\n", content_type="application/json"
        )
    response.headers.update(reply.fields)
    if reply.etag is not None:
        response.headers["ETag"] = f'"{reply.etag}"'
    return response


def app_in_path(request: web.Request, operation: Operation) -> str:
    """Return the decoded path parameter `app_id`. Raises ApiError."""
    return _path(operation, request.rel_url.raw_path)["app_id"]


def _path(operation: Operation, path: str) -> dict[str, str]:
    """Return the path's parameters, decoded exactly once."""
    found: dict[str, str] = {}
    for pattern, segment in zip(operation.path.split("/"), path.split("/"), strict=True):
        if pattern.startswith("{"):
            found[pattern[1:-1]] = _decoded(segment, pattern[1:-1])
    return found


def _decoded(text: str, name: str) -> str:
    """Decode percent-encoded text (RFC 3986 2.1). Raises ApiError, which names the parameter.

    Only one spelling of each value is accepted, except for needlessly encoded characters.
    """
    try:
        if not _ENCODED.fullmatch(text):
            raise ValueError("a % that begins nothing")
        return unquote_to_bytes(text).decode("utf-8")
    except ValueError:
        message = f"{name} is not UTF-8, percent-encoded; %25 is a %"
        raise ApiError(400, "bad_parameter", message, parameter=name) from None


def _parameters(query: str) -> Iterator[tuple[str, str]]:
    """Yield name and value of each query parameter (application/x-www-form-urlencoded)."""
    for part in query.split("&"):
        if part:
            name, _, value = part.replace("+", " ").partition("=")
            shown = ascii(name[:60])[1:-1]
            yield _decoded(name, shown), _decoded(value, shown)


def _query(model: type[BaseModel], query: str) -> BaseModel:
    values: dict[str, str] = {}
    for name, value in _parameters(query):
        if name not in model.model_fields:
            raise _no_parameter(name)
        if name in values:
            message = f"{name} stands there twice; write it once"
            raise ApiError(400, "bad_parameter", message, parameter=name)
        values[name] = value
    try:
        return model.model_validate(values)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        name = str(first["loc"][0]) if first["loc"] else ""
        message = f"{name}: {_sentence(first)}"
        raise ApiError(400, "bad_parameter", message, parameter=name) from None


def _no_parameter(name: str) -> ApiError:
    shown = ascii(name if len(name) <= 60 else f"{name[:56]}...")
    return ApiError(400, "bad_parameter", f"{shown} is no parameter here", parameter=name[:60])


async def _body(model: type[BaseModel], request: web.Request, on_bytes: OnBytes) -> BaseModel:
    if request.content_type != "application/json" or request.charset not in (None, "utf-8"):
        # A form of any web page can send all that a browser does not ask us about first.
        raise ApiError(415, "bad_content_type", "send Content-Type: application/json")
    if "Content-Encoding" in request.headers:
        raise ApiError(415, "bad_content_type", "send the body without Content-Encoding")
    data = await _read(request, MAX_BODY, on_bytes)
    try:
        parse_object(data)
        return validated(model, data)
    except ValueError as error:
        raise ApiError(
            400, "bad_body", f"the body is no JSON object: {error}", pointer=""
        ) from None


def validated(model: type[M], data: bytes) -> M:
    """Return the model in some JSON. Raises BadBody with all faults."""
    try:
        return model.model_validate_json(data, strict=True)
    except ValidationError as error:
        found = error.errors(include_url=False)
        raise BadBody(*((json_pointer(one["loc"]), _sentence(one)) for one in found)) from None


async def _bytes(
    media_types: Sequence[str], most: int, request: web.Request, on_bytes: OnBytes
) -> bytes:
    if request.content_type not in media_types:
        raise ApiError(415, "bad_content_type", f"send Content-Type: {' or '.join(media_types)}")
    if "Content-Encoding" in request.headers:
        raise ApiError(415, "bad_content_type", "send the body without Content-Encoding")
    return await _read(request, most, on_bytes)


async def _read(request: web.Request, most: int, on_bytes: OnBytes) -> bytes:
    """Return the whole body. Raises ApiError if it is too large or incomplete."""
    data = bytearray()
    seconds = BODY_SECONDS + most // _SLOWEST
    try:
        async with asyncio.timeout(seconds):
            async for some in request.content.iter_any():
                data += some
                if len(data) > most:
                    raise ApiError(413, "body_too_large", f"send at most {most} bytes")
                on_bytes(len(some), len(data))
    except (ConnectionError, TimeoutError, web.RequestPayloadError):
        message = f"the body did not come whole within {seconds:g} s"
        raise ApiError(400, "bad_body", message, pointer="") from None
    return bytes(data)


def json_pointer(location: Sequence[int | str]) -> str:
    """Return a JSON pointer (RFC 6901)."""
    if len(location) > 2 and location[-1] == "[key]":
        # The name of a member is wrong, and that is where it stands.
        location = location[:-1]
    parts = (str(part).replace("~", "~0").replace("/", "~1") for part in location)
    return "".join(f"/{part[:80]}" for part in parts)


def _sentence(fault: ErrorDetails) -> str:
    text = fault["msg"].removeprefix("Value error, ")
    return f"{text[:1].lower()}{text[1:]}"
