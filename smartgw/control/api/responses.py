"""The API's JSON responses and errors, including permission errors.

All authentication failures get the same response, so that it does not reveal the cause.
"""

import json
import logging
import secrets
from collections.abc import Awaitable, Callable, Mapping, MutableMapping
from hashlib import sha256
from typing import Any, Final, NamedTuple

from aiohttp import web

from smartgw.base.allowance import PLATFORM_ACCOUNT
from smartgw.base.permissions import DEFAULT_TENANT, Permission, Permissions
from smartgw.control.api.models import MAX_BODY_ERRORS
from smartgw.proxy.auth.jwt import Caller, Role
from smartgw.state.interface import ChangeRefused, NewerRecord, StateUnavailable
from smartgw.telemetry.app_refusal import AppRefusal, encode_refusal
from smartgw.transport.headers import is_request_id
from smartgw.transport.limit_headers import LimitHeaders

_log = logging.getLogger(__name__)


Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
REQUEST_ID = web.RequestKey("request_id", str)
"""The request id, for logs."""
IS_INTERNAL = web.AppKey("is_internal", bool)
"""Whether an application serves the internal listener instead of the gateway's own hostnames."""


class ApiRateLimitHeaders(NamedTuple):
    """The rate limit headers for a request that the API charged itself.

    `caller` is the kind of caller. The data path refunds the unit that it charged to a `service`.
    """

    caller: str
    headers: LimitHeaders


CALLER = web.RequestKey("caller", Caller)
"""The authenticated caller."""
RATE_LIMIT_HEADERS = web.RequestKey("left", ApiRateLimitHeaders)
"""The rate limit headers, if the API has charged the request itself."""
APP_REFUSAL = web.RequestKey("app_refusal", AppRefusal)
"""Set to have the data path list the request under an app, instead of as an API call."""
_ACCOUNT = web.RequestKey("account", str)
_STATIC_CHUNK_BYTES: Final = 64 << 10


def set_caller(request: web.Request, caller: Caller) -> None:
    """Note the authenticated caller. The response to a session counts as anonymous."""
    request[CALLER] = caller
    if caller.role is not Role.SESSION:
        set_account(request, caller.permissions.tenants)


def set_account(request: web.Request, tenants: frozenset[str] | None) -> None:
    """Have the data path count the response toward these tenants (None: the platform).

    Without this call, it counts as anonymous. See `smartgw.proxy.api_responses`.
    """
    if tenants is None:
        request[_ACCOUNT] = PLATFORM_ACCOUNT
    else:
        request[_ACCOUNT] = sha256(" ".join(sorted(tenants)).encode()).hexdigest()


class ApiError(Exception):
    """An API error with an HTTP status, a reason and a message.

    Attributes:
        pointer: A JSON pointer (RFC 6901) to the invalid field in the body.
        parameter: The name of the invalid path parameter, query parameter or header.
        extra_fields: Additional fields for the error body.
        headers: Additional response headers.
    """

    def __init__(
        self,
        status: int,
        reason: str,
        message: str,
        *,
        pointer: str | None = None,
        parameter: str | None = None,
        extra_fields: Mapping[str, object] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(message)
        self.status = status
        self.reason = reason
        self.message = message
        self.headers = dict(headers or {})
        self.body_fields: dict[str, object] = {
            "status": status,
            "reason": reason,
            "message": message,
        }
        if pointer is not None:
            self.body_fields["pointer"] = pointer
        if parameter is not None:
            self.body_fields["parameter"] = parameter
        self.body_fields.update(extra_fields or {})

    def with_message(self, message: str) -> ApiError:
        """Replace the message, and return this error."""
        self.message = self.body_fields["message"] = message
        return self

    def response(self, request_id: str) -> web.Response:
        """Build the HTTP response.

        The body includes the request id, except for a 401, which is always identical.
        """
        id_field = {} if self.status == 401 else {"request_id": request_id}
        response = json_response({"error": {**self.body_fields, **id_field}}, status=self.status)
        response.headers.update(self.headers)
        return response


def bad_parameter(name: str, message: str) -> ApiError:
    """Return the error for an invalid parameter or header."""
    return ApiError(400, "bad_parameter", message, parameter=name)


def parameter[T](read: Callable[[str], T], text: str, name: str) -> T:
    """Parse a parameter with `read`, converting ValueError to an ApiError that names it."""
    try:
        return read(text)
    except ValueError as error:
        raise bad_parameter(name, str(error)) from None


BodyError = tuple[str, str]
"""A validation error: the field's JSON pointer (RFC 6901), or "" for the whole body, and
a message.
"""


class BadBody(ApiError):
    """A request body with one or more validation errors, of which the first `limit`
    are reported.
    """

    def __init__(self, *faults: BodyError, limit: int = MAX_BODY_ERRORS) -> None:
        pointer, message = faults[0]
        details = [
            {"pointer": location, "message": reason_text}
            for location, reason_text in faults[:limit]
        ]
        super().__init__(
            400,
            "bad_body",
            f"{pointer or 'the body'}: {message}",
            pointer=pointer,
            extra_fields={"errors": details} if len(details) > 1 else None,
        )
        self.faults = faults


def newer_version(subject: str) -> ApiError:
    """Return the error for a record that a newer version of the gateway wrote."""
    message = f"{subject} was written by a newer gateway version; upgrade this gateway"
    return ApiError(409, "newer_version", message)


def refusal(error: ChangeRefused) -> ApiError:
    """Return the error for a change that the store refused."""
    return ApiError(error.status, error.reason, str(error), extra_fields=error.extra_fields)


class BodyErrors:
    """Collects a body's validation errors, so that the client gets all of them at once.

    Parse each part inside a `with` block on this object, then call `raise_if_any`.
    """

    def __init__(self) -> None:
        self._errors: list[BodyError] = []

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: object, trace: object) -> bool:
        if isinstance(error, BadBody):
            self._errors += error.faults
        return isinstance(error, BadBody)

    def raise_if_any(self) -> None:
        """Raise BadBody if any errors were collected."""
        if self._errors:
            raise BadBody(*self._errors)


def unauthorized(challenge: str, *, sessions: bool = False) -> ApiError:
    """Return the 401 response for missing, invalid or insufficient credentials (RFC 6750 3).

    `sessions`: the operation also accepts the sessions of users.
    """
    message = f"this operation requires a valid {'session or ' if sessions else ''}service token"
    return ApiError(401, "unauthorized", message, headers={"WWW-Authenticate": challenge})


def require_https(request: web.Request) -> None:
    """Raise ApiError unless the client reached one of the gateway's own hostnames over HTTPS."""
    # The data path sets this header, and believes only trusted proxies.
    if request.headers.getall("X-Forwarded-Proto", []) != ["https"]:
        raise ApiError(
            403,
            "https_required",
            "the dashboard is available only over HTTPS; if this hostname has no certificate yet, "
            "see: smartgw certs",
        )


@web.middleware
async def handle_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    client_id = request.headers.get("X-Request-Id", "")
    request_id = (
        client_id
        if is_request_id(client_id.encode(errors="surrogateescape"))
        else secrets.token_hex(16)
    )
    request[REQUEST_ID] = request_id
    response = await catch_errors(
        _for_caller(request, handler), request_id, request.method, request.path
    )
    add_standard_headers(response.headers, request, internal=request.app.get(IS_INTERNAL, False))
    for line in rate_limit_lines(request):
        name, _, value = line.decode().partition(": ")
        response.headers[name] = value
    return response


async def _for_caller(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Run a handler, and give the operator the fix for a refusal that a tenant has to ask for."""
    try:
        return await handler(request)
    except ChangeRefused as error:
        caller = request.get(CALLER)
        if not (error.operator_message and caller and caller.permissions.can_access(None)):
            raise
        raise ApiError(
            error.status, error.reason, error.operator_message, extra_fields=error.extra_fields
        ) from None


async def catch_errors[T](
    pending: Awaitable[T], request_id: str, method: str, path: str
) -> T | web.Response:
    """Await a response, converting exceptions to error responses. `path` is used in messages."""
    try:
        return await pending
    except ApiError as error:
        return error.response(request_id)
    except StateUnavailable as error:
        return not_stored(error).response(request_id)
    except ChangeRefused as refused:
        return refusal(refused).response(request_id)
    except NewerRecord:
        return newer_version("a record of the change").response(request_id)
    except web.HTTPMethodNotAllowed as error:
        allowed = error.headers["Allow"]
        message = f"method not allowed; {path} supports {allowed}"
        rejection = ApiError(405, "method_not_allowed", message, headers={"Allow": allowed})
        return rejection.response(request_id)
    except web.HTTPException as error:
        reason = "not_found" if error.status == 404 else "bad_request"
        advice = "/api/v3/openapi.json lists the endpoints"
        if path == "/":
            advice = "to open the dashboard, run: smartgw dashboard"
        message = f"no API endpoint at {path}; {advice}"
        return ApiError(error.status, reason, message).response(request_id)
    except Exception:
        _log.exception("API: %s %s failed", method, path)
        message = "internal error; see the gateway's log for details"
        return ApiError(500, "internal_error", message).response(request_id)


def add_standard_headers(
    headers: MutableMapping[str, str], request: web.Request, *, internal: bool
) -> None:
    """Add the standard response headers. `internal`: the request came to the internal listener."""
    headers["X-Request-Id"] = request[REQUEST_ID]
    if RATE_LIMIT_HEADERS in request:
        # The data path uses this header to rate limit callers on the gateway's hostnames, and then
        # removes it.
        headers["X-Smartgw-Caller"] = request[RATE_LIMIT_HEADERS].caller
    if _ACCOUNT in request and not internal:
        headers["X-Smartgw-Account"] = request[_ACCOUNT]
    if APP_REFUSAL in request:
        headers["X-Smartgw-Refusal"] = encode_refusal(request[APP_REFUSAL])
    headers.setdefault("Cache-Control", "no-store")
    headers["X-Content-Type-Options"] = "nosniff"
    headers["Server"] = "smartgw"


def rate_limit_lines(request: web.Request) -> list[bytes]:
    """Return the rate limit header lines, if the API has charged the request itself."""
    lines: list[bytes] = []
    if RATE_LIMIT_HEADERS in request:
        request[RATE_LIMIT_HEADERS].headers.add_to(lines)
    return lines


def json_response(value: Any, *, status: int = 200) -> web.Response:
    text = json.dumps(value, separators=(",", ":")) + "\n"
    return web.Response(status=status, body=text.encode("ascii"), content_type="application/json")


class StaticResponse(web.StreamResponse):
    """A body that requests share. It is sent in slices, because `web.Response` would copy it."""

    def __init__(self, request: web.Request, body: bytes, headers: Mapping[str, str]) -> None:
        super().__init__(headers=headers)
        self.content_length = len(body)
        self._unsent = memoryview(b"" if request.method == "HEAD" else body)
        # As in `web.Response`: a small response then reaches the data path in one piece.
        self._send_headers_immediately = False

    async def write_eof(self, data: bytes = b"") -> None:
        unsent, self._unsent = self._unsent, memoryview(b"")
        for start in range(0, len(unsent), _STATIC_CHUNK_BYTES):
            await self.write(unsent[start : start + _STATIC_CHUNK_BYTES])
        await super().write_eof(data)


def allow(
    permissions: Permissions,
    permission: Permission,
    tenant: str | None,
    missing: ApiError | None = None,
) -> None:
    """Raise ApiError unless a service may act on a tenant's resource (None: the platform's).

    For another tenant's resource, raise `missing`, as if the resource did not exist.
    """
    if not permissions.can_access(tenant):
        if tenant is None:
            raise forbidden(
                "this operation requires a platform token, but your token is tenant-scoped"
            )
        raise missing or unknown("tenant", tenant)
    require_permission(permissions, permission)


def require_permission(permissions: Permissions, permission: Permission) -> None:
    """Raise ApiError unless a service has a permission."""
    if permission not in permissions.granted:
        granted = ", ".join(sorted(permissions.granted)) or "none"
        raise forbidden(
            f"this operation requires the {permission} permission; your token has {granted}"
        )


def require_app(permissions: Permissions, app_id: str | None) -> None:
    """Raise ApiError if a service is limited to other apps. None stands for anything but an app."""
    if not permissions.covers_app(app_id):
        apps = ", ".join(sorted(permissions.apps or ()))
        raise forbidden(
            f"this operation requires a wider token; yours is limited to these apps: {apps}"
        )


def resolve_tenant(permissions: Permissions, requested: str | None) -> str | None:
    """Return the tenant for a write: the requested tenant, or else the service's only tenant.

    None stands for `default`. Raises ApiError if the service cannot access the tenant.
    """
    if requested is None and not permissions.can_access(DEFAULT_TENANT):
        requested = permissions.only_tenant
        if requested is None and permissions.tenants:
            raise BadBody(
                ("/tenant", f"is required; use one of {', '.join(sorted(permissions.tenants))}")
            )
    if not permissions.can_access(requested or DEFAULT_TENANT):
        raise unknown("tenant", requested or DEFAULT_TENANT)
    return requested


def forbidden(message: str) -> ApiError:
    """Return the 403 error for something that the caller is not allowed to do."""
    return ApiError(403, "not_allowed", message)


def state_conflict(message: str) -> ApiError:
    """Return the 409 error for a request that the current state does not permit."""
    return ApiError(409, "conflict", message)


def rate_limited(message: str, retry_seconds: int) -> ApiError:
    """Return the 429 error for a request that may be repeated after `retry_seconds`."""
    return ApiError(429, "rate_limited", message, headers={"Retry-After": str(retry_seconds)})


def unknown(kind: str, name: str) -> ApiError:
    """Return the 404 error for a resource that is missing or belongs to another tenant."""
    return ApiError(404, f"unknown_{kind}", f"{kind} {name} not found")


class Unavailable(ApiError):
    """The 503 error for an unavailable store.

    Attributes:
        cause: The original message, to which callers may add context with `with_message`.
        sent: As in `StateUnavailable`, or None if the error is not about a particular write.
    """

    def __init__(self, message: str, *, sent: bool | None = None) -> None:
        super().__init__(503, "state_unavailable", message, headers={"Retry-After": "1"})
        self.cause = message
        self.sent = sent


def not_stored(error: StateUnavailable) -> Unavailable:
    """Return the error for a failed write, stating whether it may have been stored anyway."""
    if error.sent:
        outcome = "the change may have been stored anyway: check, or send it again"
    else:
        outcome = "the change was not stored: try again"
    return Unavailable(f"{error.reason}; {outcome}", sent=error.sent)


def unavailable(message: str) -> ApiError:
    """Return the 503 error for an unavailable store. `message` should end with the fix."""
    return Unavailable(message)
