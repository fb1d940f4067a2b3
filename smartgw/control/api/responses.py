"""The API's JSON responses and errors, including permission errors (contract 10.3, 16.16).

All authentication failures get the same response, so that it does not reveal the cause (10.1).
"""

import json
import logging
import re
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final, TypeVar

from aiohttp import web

from smartgw.base.rights import DEFAULT_TENANT, Right, ServiceRights
from smartgw.control.api.models import MAX_FAULTS
from smartgw.proxy.auth.jwt import Caller
from smartgw.state.interface import ChangeRefused
from smartgw.transport.headers import is_request_id

_log = logging.getLogger(__name__)


T = TypeVar("T")
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
REQUEST_ID = web.RequestKey("request_id", str)
"""The request id, for logs."""


@dataclass(frozen=True, slots=True)
class RateLimitFields:
    """The rate limit headers for a request that the API charged itself (contract 6.2, 8.5).

    `caller` is the kind of caller. The data path refunds the unit that it charged to a `service`.
    """

    caller: str
    fields: Mapping[str, str]


CALLER = web.RequestKey("caller", Caller)
"""The authenticated caller."""
LEFT = web.RequestKey("left", RateLimitFields)
"""The rate limit headers, if the API has charged the request itself."""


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
        more: Mapping[str, object] | None = None,
        fields: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(message)
        self.status = status
        self.reason = reason
        self.message = message
        self.fields = dict(fields or {})
        self.members: dict[str, object] = {"status": status, "reason": reason, "message": message}
        if pointer is not None:
            self.members["pointer"] = pointer
        if parameter is not None:
            self.members["parameter"] = parameter
        self.members.update(more or {})

    def saying(self, message: str) -> "ApiError":
        """Replace the message, and return this error."""
        self.message = self.members["message"] = message
        return self

    def response(self, request_id: str) -> web.Response:
        """Build the HTTP response.

        The body includes the request id, except for a 401, which is always identical.
        """
        named = {} if self.status == 401 else {"request_id": request_id}
        answer = json_response({"error": {**self.members, **named}}, status=self.status)
        answer.headers.update(self.fields)
        return answer


def parameter(read: Callable[[str], T], text: str, name: str) -> T:
    """Parse a parameter with `read`, converting ValueError to an ApiError that names it."""
    try:
        return read(text)
    except ValueError as error:
        raise ApiError(400, "bad_parameter", str(error), parameter=name) from None


Fault = tuple[str, str]
"""A validation error: the field's JSON pointer (RFC 6901), or "" for the whole body, and
a message.
"""


class BadBody(ApiError):
    """A request body with one or more validation errors, of which the first `limit`
    are reported.
    """

    def __init__(self, *faults: Fault, most: int = MAX_FAULTS) -> None:
        pointer, sentence = faults[0]
        told = [{"pointer": where, "message": why} for where, why in faults[:most]]
        super().__init__(
            400,
            "bad_body",
            f"{pointer or 'the body'}: {sentence}",
            pointer=pointer,
            more={"errors": told} if len(told) > 1 else None,
        )
        self.faults = faults


class Faults:
    """Collects a body's validation errors, so that the client gets all of them at once.

    Parse each part inside a `with` block on this object, then call `raise_if_any`.
    """

    def __init__(self) -> None:
        self._found: list[Fault] = []

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: object, trace: object) -> bool:
        if isinstance(error, BadBody):
            self._found += error.faults
        return isinstance(error, BadBody)

    def tell(self) -> None:
        """Raise BadBody if any errors were collected."""
        if self._found:
            raise BadBody(*self._found)


def unauthorized(challenge: str, *, sessions: bool = False) -> ApiError:
    """Return the 401 response for missing, invalid or insufficient credentials (RFC 6750 3).

    `sessions`: the operation also accepts the sessions of users.
    """
    message = f"this operation requires a valid {'session or ' if sessions else ''}service token"
    return ApiError(401, "unauthorized", message, fields={"WWW-Authenticate": challenge})


@web.middleware
async def answer_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    given = request.headers.get("X-Request-Id", "")
    request_id = (
        given if is_request_id(given.encode(errors="surrogateescape")) else secrets.token_hex(16)
    )
    request[REQUEST_ID] = request_id
    response = await or_error(handler(request), request, request.path)
    add_fields(response, request)
    return response


async def or_error(
    answering: Awaitable[web.StreamResponse], request: web.Request, path: str
) -> web.StreamResponse:
    """Await a response, converting exceptions to error responses. `path` is used in messages."""
    request_id = request[REQUEST_ID]
    try:
        return await answering
    except ApiError as error:
        return error.response(request_id)
    except ChangeRefused as refused:
        refusal = ApiError(refused.status, refused.reason, str(refused), more=refused.more)
        return refusal.response(request_id)
    except web.HTTPMethodNotAllowed as error:
        allowed = error.headers["Allow"]
        message = f"method not allowed; {path} supports {allowed}"
        refusal = ApiError(405, "method_not_allowed", message, fields={"Allow": allowed})
        return refusal.response(request_id)
    except web.HTTPException as error:
        reason = "not_found" if error.status == 404 else "bad_request"
        return ApiError(error.status, reason, f"no API endpoint at {path}").response(request_id)
    except Exception:
        _log.exception("API: %s %s failed", request.method, path)
        message = "internal error; see the gateway's log for details"
        return ApiError(500, "internal_error", message).response(request_id)


def add_fields(response: web.StreamResponse, request: web.Request) -> None:
    """Add the standard response headers. For a stream, call this before it starts."""
    response.headers["X-Request-Id"] = request[REQUEST_ID]
    if LEFT in request:
        left = request[LEFT]
        # The data path uses this header to rate limit callers on the gateway's hostnames, and then
        # removes it.
        response.headers["X-Smartgw-Caller"] = left.caller
        response.headers.update(left.fields)
    response.headers.setdefault("Cache-Control", "no-store")
    response.headers["X-Content-Type-Options"] = "nosniff"
    response.headers["Server"] = "smartgw"


def json_response(value: Any, *, status: int = 200) -> web.Response:
    return json_body(json.dumps(value, separators=(",", ":")) + "\n", status=status)


def json_body(text: str, *, status: int = 200) -> web.Response:
    """Return a response with this JSON text, which is ASCII."""
    return web.Response(status=status, body=text.encode("ascii"), content_type="application/json")


_END_OF_YEAR_9999: Final = 253_402_300_799.0


def rfc3339(unix: float) -> str:
    """Return Unix seconds in the API's format: UTC with milliseconds."""
    # A record may hold a time that RFC 3339 cannot express.
    unix = min(max(unix, 0.0), _END_OF_YEAR_9999)
    text = datetime.fromtimestamp(unix, UTC).isoformat(timespec="milliseconds")
    return text.removesuffix("+00:00") + "Z"


_TAG = re.compile(r'[ \t]*(?:(W/)?("[!\x23-\x7e]*"))[ \t]*(?:,|\Z)')


@dataclass(frozen=True, slots=True)
class Tags:
    """The entity tags in a conditional header.

    `wildcard` is true for `*`. The tags keep their quotes.
    """

    every: bool
    strong: frozenset[str]
    weak: frozenset[str]


def tags(fields: Sequence[str]) -> Tags | None:
    """Parse If-Match or If-None-Match. Return None if it is missing. Raises ValueError."""
    if not fields:
        return None
    text = ", ".join(fields).strip(" \t")
    if text == "*":
        return Tags(every=True, strong=frozenset(), weak=frozenset())
    strong: set[str] = set()
    weak: set[str] = set()
    place = 0
    while place < len(text):
        found = _TAG.match(text, place)
        if found is None:
            raise ValueError('must be * or quoted entity tags, such as "5-18f"')
        (weak if found[1] else strong).add(found[2])
        place = found.end()
    return Tags(every=False, strong=frozenset(strong), weak=frozenset(weak))


def holds(if_match: Tags | None, if_none_match: Tags | None, current: str | None) -> bool:
    """Return whether the preconditions allow a change.

    `current` is the current entity tag, without quotes. If-Match uses strong comparison (RFC 9110
    8.8.3.2), so a weak tag never matches.
    """
    tag = None if current is None else f'"{current}"'
    if if_match is not None and (tag is None or not (if_match.every or tag in if_match.strong)):
        return False
    return if_none_match is None or not _named(if_none_match, tag)


def unchanged(if_none_match: Tags | None, current: str) -> bool:
    """Return whether the response is 304, because the client has the current version.

    This uses the weak comparison.
    """
    return if_none_match is not None and _named(if_none_match, f'"{current}"')


def _named(some: Tags, tag: str | None) -> bool:
    return tag is not None and (some.every or tag in some.strong or tag in some.weak)


def allow(
    rights: ServiceRights, right: Right, tenant: str | None, missing: ApiError | None = None
) -> None:
    """Raise ApiError unless a service may act on a tenant's resource (None: the platform's).

    For another tenant's resource, raise `missing`, as if the resource did not exist.
    """
    if not rights.sees(tenant):
        if tenant is None:
            message = "this operation requires a platform token, but your token is tenant-scoped"
            raise ApiError(403, "not_allowed", message)
        raise missing or unknown("tenant", tenant)
    need(rights, right)


def need(rights: ServiceRights, right: Right) -> None:
    """Raise ApiError unless a service has a permission."""
    if right not in rights.may:
        has = ", ".join(sorted(rights.may)) or "none"
        raise ApiError(
            403,
            "not_allowed",
            f"this operation requires the {right} permission; your token has {has}",
        )


def tenant_named(rights: ServiceRights, named: str | None) -> str | None:
    """Return the tenant for a write: the requested tenant, or else the service's only tenant.

    None stands for `default`. Raises ApiError if the service cannot access the tenant.
    """
    if named is None and not rights.sees(DEFAULT_TENANT):
        named = rights.only_tenant
        if named is None and rights.tenants:
            raise BadBody(
                ("/tenant", f"is required; use one of {', '.join(sorted(rights.tenants))}")
            )
    if not rights.sees(named or DEFAULT_TENANT):
        raise unknown("tenant", named or DEFAULT_TENANT)
    return named


def unknown(kind: str, name: str) -> ApiError:
    """Return the 404 error for a resource that is missing or belongs to another tenant."""
    return ApiError(404, f"unknown_{kind}", f"{kind} {name} not found")
