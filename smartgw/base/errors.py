"""Gateway errors: a fixed set of reasons, each with an HTTP status and a source.

API clients receive JSON with the technical cause. Browsers receive a page written for visitors.
"""

import html
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum

from smartgw_hosts.http.syntax import split_header_list


def pluralize(number: int, noun: str) -> str:
    """Return a number with a noun, such as "1 request" or "6,000 requests"."""
    return f"{number:,} {noun}" if number == 1 else f"{number:,} {noun}s"


class ErrorSource(StrEnum):
    """The party that caused an error, used as a metric label."""

    DOWNSTREAM = "downstream"
    UPSTREAM = "upstream"
    PEER = "peer"
    INTERNAL = "internal"


class Reason(StrEnum):
    """Why the gateway responded with an error. Appears in responses, logs and metrics."""

    BAD_REQUEST = "bad_request"
    BAD_HOSTNAME = "bad_hostname"
    URI_TOO_LONG = "uri_too_long"
    HEADERS_TOO_LARGE = "headers_too_large"
    EXPECTATION_FAILED = "expectation_failed"
    VERSION_NOT_SUPPORTED = "version_not_supported"
    METHOD_NOT_ALLOWED = "method_not_allowed"
    REQUEST_TIMEOUT = "request_timeout"
    CLIENT_STALLED = "client_stalled"
    HTTPS_REQUIRED = "https_required"
    MISDIRECTED = "misdirected"
    UNKNOWN_HOST = "unknown_host"
    APP_NOT_SPECIFIED = "app_not_specified"
    RESERVED_PATH = "reserved_path"
    NO_ROUTE = "no_route"
    ROUTE_METHOD_NOT_ALLOWED = "route_method_not_allowed"
    AMBIGUOUS_PATH = "ambiguous_path"
    IP_DENIED = "ip_denied"
    PASSWORD_REQUIRED = "password_required"
    UNAUTHORIZED = "unauthorized"
    CREDENTIAL_EXPIRED = "credential_expired"
    CREDENTIAL_REVOKED = "credential_revoked"
    NOT_ALLOWED = "not_allowed"
    ISSUER_UNAVAILABLE = "issuer_unavailable"
    ACCESS_POLICY_STALE = "access_policy_stale"
    UNKNOWN_OPERATION = "unknown_operation"
    INVALID_REQUEST_BODY = "invalid_request_body"
    MODEL_NOT_FOUND = "model_not_found"
    RESPONSE_NOT_FOUND = "response_not_found"
    RESPONSE_UNAVAILABLE = "response_unavailable"
    UNSUPPORTED_ENCODING = "unsupported_encoding"
    OVER_BUDGET = "over_budget"
    REDIS_UNAVAILABLE = "redis_unavailable"
    BODY_TOO_LARGE = "body_too_large"
    AUTH_UNAVAILABLE = "auth_unavailable"
    PLUGIN_FAILED = "plugin_failed"
    PLUGIN_HEADERS_TOO_LARGE = "plugin_headers_too_large"
    RATE_LIMITED = "rate_limited"
    LOOP_DETECTED = "loop_detected"
    APP_SUSPENDED = "app_suspended"
    APP_RETIRED = "app_retired"
    APP_MOVING = "app_moving"
    NOT_READY = "not_ready"
    NO_UPSTREAM = "no_upstream"
    UNRESOLVED_UPSTREAM = "unresolved_upstream"
    OVERLOADED = "overloaded"
    SATURATED = "saturated"
    UPSTREAM_REFUSED = "upstream_refused"
    UPSTREAM_UNVERIFIED = "upstream_unverified"
    UPSTREAM_RESET = "upstream_reset"
    UPSTREAM_MALFORMED = "upstream_malformed"
    STREAM_ERROR = "stream_error"
    UPGRADE_FAILED = "upgrade_failed"
    CONNECT_TIMEOUT = "connect_timeout"
    UPSTREAM_TIMEOUT = "upstream_timeout"
    UPSTREAM_UNRESPONSIVE = "upstream_unresponsive"
    PEER_UNREACHABLE = "peer_unreachable"
    PEER_RESET = "peer_reset"
    PEER_MALFORMED = "peer_malformed"
    PEER_TIMEOUT = "peer_timeout"
    PEER_UNRESPONSIVE = "peer_unresponsive"
    OWNER_MISMATCH = "owner_mismatch"
    OWNER_UNLISTED = "owner_unlisted"
    FORWARD_REFUSED = "forward_refused"
    INTERNAL_ERROR = "internal_error"


@dataclass(frozen=True, slots=True)
class ErrorSpec:
    """Describes the error response for a `Reason`.

    Attributes:
        status: The HTTP status code.
        phrase: The HTTP reason phrase.
        source: The party that caused the error.
        error: The error type for Proxy-Status (RFC 9209 2.3), or None.
        text: The message for API clients and operators.
        close: Whether the connection must be closed.
    """

    status: int
    phrase: str
    source: ErrorSource
    error: str | None
    text: str
    close: bool = False


_DOWNSTREAM, _UPSTREAM, _PEER, _INTERNAL = (
    ErrorSource.DOWNSTREAM,
    ErrorSource.UPSTREAM,
    ErrorSource.PEER,
    ErrorSource.INTERNAL,
)

# After a rejected message, the start of the next message is unknown, so the connection is closed
# (RFC 9112 9.6).
ROUTING_ERRORS = frozenset(
    (Reason.NO_ROUTE, Reason.ROUTE_METHOD_NOT_ALLOWED, Reason.AMBIGUOUS_PATH)
)
"""Errors with a status below 500 that bad rules can cause."""

ERROR_SPECS: dict[Reason, ErrorSpec] = {
    Reason.BAD_REQUEST: ErrorSpec(
        status=400,
        phrase="Bad Request",
        source=_DOWNSTREAM,
        error="http_request_error",
        text="The request is malformed.",
        close=True,
    ),
    Reason.BAD_HOSTNAME: ErrorSpec(
        status=400,
        phrase="Bad Request",
        source=_DOWNSTREAM,
        error="http_request_error",
        text="The Host header is missing or invalid.",
        close=True,
    ),
    Reason.URI_TOO_LONG: ErrorSpec(
        status=414,
        phrase="URI Too Long",
        source=_DOWNSTREAM,
        error="http_request_error",
        text="The request URL is too long.",
        close=True,
    ),
    Reason.HEADERS_TOO_LARGE: ErrorSpec(
        status=431,
        phrase="Request Header Fields Too Large",
        source=_DOWNSTREAM,
        error="http_request_error",
        text="The request headers are too large.",
        close=True,
    ),
    Reason.EXPECTATION_FAILED: ErrorSpec(
        status=417,
        phrase="Expectation Failed",
        source=_DOWNSTREAM,
        error="http_request_error",
        text="The Expect header is not supported with any value other than 100-continue.",
        close=True,
    ),
    Reason.VERSION_NOT_SUPPORTED: ErrorSpec(
        status=505,
        phrase="HTTP Version Not Supported",
        source=_DOWNSTREAM,
        error="http_request_error",
        text="The HTTP version is not supported; use HTTP/1.1 or HTTP/1.0.",
        close=True,
    ),
    # A CONNECT body or tunnel could follow, so close the connection after rejecting the request.
    Reason.METHOD_NOT_ALLOWED: ErrorSpec(
        status=405,
        phrase="Method Not Allowed",
        source=_DOWNSTREAM,
        error="http_request_denied",
        text="The CONNECT and TRACE methods are not allowed.",
        close=True,
    ),
    Reason.REQUEST_TIMEOUT: ErrorSpec(
        status=408,
        phrase="Request Timeout",
        source=_DOWNSTREAM,
        error="http_request_error",
        text="The gateway timed out waiting for the request.",
        close=True,
    ),
    # Only appears in logs, because a client that has stopped reading cannot receive an error.
    Reason.CLIENT_STALLED: ErrorSpec(
        status=408,
        phrase="Request Timeout",
        source=_DOWNSTREAM,
        error="http_request_error",
        text="The client did not read the response in time.",
        close=True,
    ),
    Reason.HTTPS_REQUIRED: ErrorSpec(
        status=308,
        phrase="Permanent Redirect",
        source=_DOWNSTREAM,
        error=None,
        text="This site is served over HTTPS.",
    ),
    Reason.MISDIRECTED: ErrorSpec(
        status=421,
        phrase="Misdirected Request",
        source=_DOWNSTREAM,
        error="http_request_denied",
        text=(
            "This connection's certificate or server name does not cover the requested hostname; "
            "open a new HTTPS connection."
        ),
    ),
    Reason.UNKNOWN_HOST: ErrorSpec(
        status=404,
        phrase="Not Found",
        source=_DOWNSTREAM,
        error="destination_not_found",
        text="No app is configured for this hostname, or its domain is not verified yet.",
    ),
    Reason.APP_NOT_SPECIFIED: ErrorSpec(
        status=400,
        phrase="Bad Request",
        source=_DOWNSTREAM,
        error="http_request_error",
        text="The request does not specify a tenant and an app.",
    ),
    Reason.RESERVED_PATH: ErrorSpec(
        status=404,
        phrase="Not Found",
        source=_DOWNSTREAM,
        error="http_request_denied",
        text="This path is reserved by the gateway.",
    ),
    Reason.NO_ROUTE: ErrorSpec(
        status=404,
        phrase="Not Found",
        source=_DOWNSTREAM,
        error="destination_not_found",
        text="No route matches this request.",
    ),
    Reason.ROUTE_METHOD_NOT_ALLOWED: ErrorSpec(
        status=405,
        phrase="Method Not Allowed",
        source=_DOWNSTREAM,
        error="http_request_denied",
        text="This method is not allowed for the requested path.",
    ),
    Reason.AMBIGUOUS_PATH: ErrorSpec(
        status=400,
        phrase="Bad Request",
        source=_DOWNSTREAM,
        error="http_request_error",
        text="The request path is ambiguous; send a normalized path.",
    ),
    Reason.IP_DENIED: ErrorSpec(
        status=403,
        phrase="Forbidden",
        source=_DOWNSTREAM,
        error="http_request_denied",
        text="Access from your IP address is not allowed.",
    ),
    Reason.PASSWORD_REQUIRED: ErrorSpec(
        status=401,
        phrase="Unauthorized",
        source=_DOWNSTREAM,
        error="http_request_denied",
        text="A username and password are required.",
    ),
    Reason.UNAUTHORIZED: ErrorSpec(
        status=401,
        phrase="Unauthorized",
        source=_DOWNSTREAM,
        error="http_request_denied",
        text="This app requires a valid API key or token.",
    ),
    Reason.CREDENTIAL_EXPIRED: ErrorSpec(
        status=401,
        phrase="Unauthorized",
        source=_DOWNSTREAM,
        error="http_request_denied",
        text="The key or token has expired.",
    ),
    Reason.CREDENTIAL_REVOKED: ErrorSpec(
        status=401,
        phrase="Unauthorized",
        source=_DOWNSTREAM,
        error="http_request_denied",
        text="The key has been revoked.",
    ),
    Reason.NOT_ALLOWED: ErrorSpec(
        status=403,
        phrase="Forbidden",
        source=_DOWNSTREAM,
        error="http_request_denied",
        text="The key or token does not have permission for this request.",
    ),
    Reason.ISSUER_UNAVAILABLE: ErrorSpec(
        status=503,
        phrase="Service Unavailable",
        source=_INTERNAL,
        error="proxy_internal_error",
        text="The token cannot be verified because the issuer's signing keys are unavailable.",
    ),
    Reason.ACCESS_POLICY_STALE: ErrorSpec(
        status=503,
        phrase="Service Unavailable",
        source=_INTERNAL,
        error="proxy_internal_error",
        text="The gateway cannot determine this app's access policy right now.",
    ),
    Reason.UNKNOWN_OPERATION: ErrorSpec(
        status=404,
        phrase="Not Found",
        source=_DOWNSTREAM,
        error="destination_not_found",
        text="This app does not support the requested operation.",
    ),
    Reason.INVALID_REQUEST_BODY: ErrorSpec(
        status=400,
        phrase="Bad Request",
        source=_DOWNSTREAM,
        error="http_request_error",
        text="The request is invalid.",
    ),
    Reason.MODEL_NOT_FOUND: ErrorSpec(
        status=404,
        phrase="Not Found",
        source=_DOWNSTREAM,
        error="destination_not_found",
        text="The requested model does not exist.",
    ),
    Reason.RESPONSE_NOT_FOUND: ErrorSpec(
        status=404,
        phrase="Not Found",
        source=_DOWNSTREAM,
        error="destination_not_found",
        text="No response with this id exists for this caller.",
    ),
    Reason.RESPONSE_UNAVAILABLE: ErrorSpec(
        status=503,
        phrase="Service Unavailable",
        source=_UPSTREAM,
        error="destination_unavailable",
        text="The host that stores this response is unavailable. Try again later, or send the "
        "whole conversation as input without previous_response_id.",
    ),
    Reason.UNSUPPORTED_ENCODING: ErrorSpec(
        status=415,
        phrase="Unsupported Media Type",
        source=_DOWNSTREAM,
        error="http_request_error",
        text="The request body's Content-Encoding is not supported.",
    ),
    Reason.OVER_BUDGET: ErrorSpec(
        status=400,
        phrase="Bad Request",
        source=_DOWNSTREAM,
        error="http_request_denied",
        text="The request exceeds the entire budget; shorten the prompt or lower the output limit.",
    ),
    Reason.REDIS_UNAVAILABLE: ErrorSpec(
        status=503,
        phrase="Service Unavailable",
        source=_INTERNAL,
        error="proxy_internal_error",
        text="Budget usage cannot be checked right now; try again shortly.",
    ),
    Reason.BODY_TOO_LARGE: ErrorSpec(
        status=413,
        phrase="Content Too Large",
        source=_DOWNSTREAM,
        error="http_request_denied",
        text="The request body is too large.",
    ),
    Reason.AUTH_UNAVAILABLE: ErrorSpec(
        status=503,
        phrase="Service Unavailable",
        source=_UPSTREAM,
        error="destination_unavailable",
        text="The authentication service is unavailable.",
    ),
    Reason.PLUGIN_FAILED: ErrorSpec(
        status=503,
        phrase="Service Unavailable",
        source=_INTERNAL,
        error="proxy_internal_error",
        text="A plugin failed while processing this request.",
    ),
    Reason.PLUGIN_HEADERS_TOO_LARGE: ErrorSpec(
        status=503,
        phrase="Service Unavailable",
        source=_INTERNAL,
        error="proxy_configuration_error",
        text="A plugin made the headers exceed the size limit.",
    ),
    Reason.RATE_LIMITED: ErrorSpec(
        status=429,
        phrase="Too Many Requests",
        source=_DOWNSTREAM,
        error="http_request_denied",
        text="Rate limit exceeded; wait a moment and try again.",
    ),
    Reason.LOOP_DETECTED: ErrorSpec(
        status=508,
        phrase="Loop Detected",
        source=_UPSTREAM,
        error="proxy_loop_detected",
        text="A proxy loop was detected: an upstream sent the request back to this gateway.",
    ),
    Reason.APP_SUSPENDED: ErrorSpec(
        status=503,
        phrase="Service Unavailable",
        source=_INTERNAL,
        error="http_request_denied",
        text="This app is suspended.",
    ),
    Reason.APP_MOVING: ErrorSpec(
        status=503,
        phrase="Service Unavailable",
        source=_INTERNAL,
        error="destination_unavailable",
        text="Writes are paused while this app moves to another cluster; try again in a moment.",
    ),
    Reason.APP_RETIRED: ErrorSpec(
        status=503,
        phrase="Service Unavailable",
        source=_INTERNAL,
        error="http_request_denied",
        text="This app has been retired.",
    ),
    Reason.NOT_READY: ErrorSpec(
        status=503,
        phrase="Service Unavailable",
        source=_INTERNAL,
        error="proxy_internal_response",
        text="The gateway is still starting; try again in a moment.",
    ),
    Reason.NO_UPSTREAM: ErrorSpec(
        status=503,
        phrase="Service Unavailable",
        source=_UPSTREAM,
        error="destination_unavailable",
        text="No healthy host is available for this app.",
    ),
    Reason.UNRESOLVED_UPSTREAM: ErrorSpec(
        status=502,
        phrase="Bad Gateway",
        source=_UPSTREAM,
        error="destination_not_found",
        text="The upstream app for this route no longer exists.",
    ),
    Reason.OVERLOADED: ErrorSpec(
        status=503,
        phrase="Service Unavailable",
        source=_INTERNAL,
        error="connection_limit_reached",
        text="The gateway is overloaded; try again in a moment.",
    ),
    Reason.SATURATED: ErrorSpec(
        status=503,
        phrase="Service Unavailable",
        source=_UPSTREAM,
        error="connection_limit_reached",
        text="All hosts of this app are busy; try again in a moment.",
    ),
    Reason.UPSTREAM_REFUSED: ErrorSpec(
        status=502,
        phrase="Bad Gateway",
        source=_UPSTREAM,
        error="connection_refused",
        text="The app's host cannot be reached.",
    ),
    Reason.UPSTREAM_UNVERIFIED: ErrorSpec(
        status=502,
        phrase="Bad Gateway",
        source=_UPSTREAM,
        error="destination_ip_prohibited",
        text="The app's upstream failed verification, or its address is not allowed.",
    ),
    Reason.UPSTREAM_RESET: ErrorSpec(
        status=502,
        phrase="Bad Gateway",
        source=_UPSTREAM,
        error="connection_terminated",
        text="The app's host closed the connection without sending a response.",
    ),
    Reason.UPSTREAM_MALFORMED: ErrorSpec(
        status=502,
        phrase="Bad Gateway",
        source=_UPSTREAM,
        error="http_protocol_error",
        text="The app's response is invalid, or its headers are too large.",
    ),
    Reason.STREAM_ERROR: ErrorSpec(
        status=502,
        phrase="Bad Gateway",
        source=_UPSTREAM,
        error="http_response_incomplete",
        text="The model server sent an error event in a stream that had started with status 200.",
    ),
    Reason.UPGRADE_FAILED: ErrorSpec(
        status=502,
        phrase="Bad Gateway",
        source=_UPSTREAM,
        error="http_upgrade_failed",
        text="The app sent an invalid response to the protocol upgrade request.",
    ),
    Reason.CONNECT_TIMEOUT: ErrorSpec(
        status=504,
        phrase="Gateway Timeout",
        source=_UPSTREAM,
        error="connection_timeout",
        text="The connection to the app's host timed out.",
    ),
    Reason.UPSTREAM_TIMEOUT: ErrorSpec(
        status=504,
        phrase="Gateway Timeout",
        source=_UPSTREAM,
        error="http_response_timeout",
        text="The app did not respond in time.",
    ),
    Reason.UPSTREAM_UNRESPONSIVE: ErrorSpec(
        status=504,
        phrase="Gateway Timeout",
        source=_UPSTREAM,
        error="connection_timeout",
        text="The app's host stopped responding.",
    ),
    Reason.PEER_UNREACHABLE: ErrorSpec(
        status=502,
        phrase="Bad Gateway",
        source=_PEER,
        error="connection_refused",
        text="The app's owner cluster cannot be reached.",
    ),
    Reason.PEER_RESET: ErrorSpec(
        status=502,
        phrase="Bad Gateway",
        source=_PEER,
        error="connection_terminated",
        text="The app's owner cluster closed the connection without sending a response.",
    ),
    Reason.PEER_MALFORMED: ErrorSpec(
        status=502,
        phrase="Bad Gateway",
        source=_PEER,
        error="http_protocol_error",
        text="The app's owner cluster sent a malformed response.",
    ),
    Reason.PEER_TIMEOUT: ErrorSpec(
        status=504,
        phrase="Gateway Timeout",
        source=_PEER,
        error="http_response_timeout",
        text="The app's owner cluster did not respond in time.",
    ),
    Reason.PEER_UNRESPONSIVE: ErrorSpec(
        status=504,
        phrase="Gateway Timeout",
        source=_PEER,
        error="connection_timeout",
        text="The app's owner cluster stopped responding.",
    ),
    Reason.OWNER_UNLISTED: ErrorSpec(
        status=503,
        phrase="Service Unavailable",
        source=_PEER,
        error="destination_unavailable",
        text="The cluster that owns this app is not in the cluster directory, so writes fail.",
    ),
    # The host that rejected the request did not process it.
    Reason.OWNER_MISMATCH: ErrorSpec(
        status=503,
        phrase="Service Unavailable",
        source=_PEER,
        error="destination_unavailable",
        text="The app is moving to another cluster; try again in a moment.",
    ),
    Reason.FORWARD_REFUSED: ErrorSpec(
        status=502,
        phrase="Bad Gateway",
        source=_PEER,
        error="http_request_denied",
        text="The app's owner cluster rejected the request forwarded by this gateway.",
    ),
    Reason.INTERNAL_ERROR: ErrorSpec(
        status=502,
        phrase="Bad Gateway",
        source=_INTERNAL,
        error="proxy_internal_error",
        text="The gateway encountered an internal error while processing this request.",
        close=True,
    ),
}

PARSE_ERROR_REASONS: dict[int, Reason] = {
    400: Reason.BAD_REQUEST,
    414: Reason.URI_TOO_LONG,
    417: Reason.EXPECTATION_FAILED,
    431: Reason.HEADERS_TOO_LARGE,
    505: Reason.VERSION_NOT_SUPPORTED,
}
"""Maps the status of a message that the HTTP parser rejected to the error reason."""

# Limits on media types and parameters in an Accept header, well above what real clients send.
_MAX_MEDIA_TYPES, _MAX_PARAMETERS = 32, 8
_QUALITY = re.compile(rb"(?:0(?:\.[0-9]{0,3})?|1(?:\.0{0,3})?)\Z")
_HTML_TEMPLATE = """<!doctype html>
<html lang="en"><head><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<title>{status} {phrase}</title><style>
body{{font:16px/1.5 system-ui,sans-serif;max-width:36rem;margin:15vh auto;padding:0 1.5rem;\
color:#1c1e21;background:#fff}}
h1{{font-size:1.4rem}}code,small{{color:#5a6068}}
@media(prefers-color-scheme:dark){{body{{color:#e6e8eb;background:#16181c}}\
code,small{{color:#9aa1aa}}}}
</style></head><body><h1>{summary}</h1><p>{advice}</p>
<p><small>Error: <code>{status} {reason}</code><br>
Request ID: <code>{request_id}</code></small></p></body></html>
"""
_CONTACT_OWNER = "If you think this is a mistake, contact the site's owner."
_RETRY_CAREFULLY = (
    "Try again in a few minutes. If you just submitted a form, first check whether it was received."
)
_PAGES_BY_STATUS = {
    308: ("This page needs a secure connection.", "Open the same address with https://."),
    400: ("This site could not handle your request.", "Check the address and try again."),
    401: ("You need to sign in to see this page.", "Sign in, or ask the site's owner for access."),
    403: ("You do not have access to this page.", _CONTACT_OWNER),
    404: ("This page was not found.", "Check the address, or go to the site's home page."),
    408: ("Your request took too long to arrive.", "Check your connection and try again."),
    413: ("What you sent is too large.", "Go back and try again with a smaller file."),
    421: ("This page could not be loaded.", "Reload the page, or restart your browser."),
    429: ("You have made too many requests.", "Wait a moment and try again."),
    431: ("Your browser sent too much data.", "Clear your cookies for this site and try again."),
    500: ("This site is not working right now.", _RETRY_CAREFULLY),
    503: ("This site is temporarily unavailable.", "Try again in a few minutes."),
    504: ("This site took too long to respond.", _RETRY_CAREFULLY),
}
"""What happened and what a visitor can do. Other statuses use the page for 400 or 500."""
_PAGES_BY_REASON = {
    # A pending domain gets this page too, so that visitors cannot tell which names are claimed.
    Reason.UNKNOWN_HOST: (
        "There is no site at this address yet.",
        "If the site is new, try again later. If this is your domain, finish setting it up with "
        "your provider.",
    ),
    Reason.APP_SUSPENDED: ("This site is currently unavailable.", _CONTACT_OWNER),
    Reason.APP_RETIRED: ("This site is no longer available.", _CONTACT_OWNER),
}


def _visitor_page(reason: Reason, request_id: str, retry_after: int) -> str:
    spec = ERROR_SPECS[reason]
    summary, advice = (
        _PAGES_BY_REASON.get(reason)
        or _PAGES_BY_STATUS.get(spec.status)
        or _PAGES_BY_STATUS[500 if spec.status >= 500 else 400]
    )
    return _HTML_TEMPLATE.format(
        status=spec.status,
        phrase=spec.phrase,
        reason=reason.value,
        summary=summary,
        advice=f"Try again in {pluralize(retry_after, 'second')}." if retry_after else advice,
        request_id=html.escape(request_id),
    )


def wants_html(accept: bytes | None) -> bool:
    """Return whether a client with this Accept header prefers HTML to JSON.

    Browsers list text/html, while API clients send */*, JSON or no header.
    """
    best_weight, prefers_html = 0.0, False
    for choice in split_header_list((accept or b"").lower(), _MAX_MEDIA_TYPES):
        media_type, *parameters = split_header_list(choice, _MAX_PARAMETERS, b";")
        is_html = media_type in (b"text/html", b"application/xhtml+xml")
        weight = _weight(parameters)
        if (is_html or media_type.endswith(b"json")) and weight > best_weight:
            best_weight, prefers_html = weight, is_html
    return prefers_html


def _weight(parameters: Iterable[bytes]) -> float:
    """Return the quality value of a media type (RFC 9110 12.4.2), or 0 if it is invalid."""
    for parameter in parameters:
        if parameter.startswith(b"q="):
            return float(parameter[2:]) if _QUALITY.match(parameter[2:]) else 0.0
    return 1.0


def openai_error_fields(
    reason: Reason, answer: ErrorSpec, pointer: str, detail: str
) -> dict[str, object]:
    """Return the error fields that OpenAI API clients expect.

    `answer` describes the response, whose status may differ from the default for the reason.
    `pointer` is the JSON pointer of the invalid field, or empty. `detail` is repeated in `message`,
    because these clients may show nothing else in their exceptions.
    """
    status = answer.status
    kind = (
        "server_error"
        if status >= 500
        else _OPENAI_ERROR_TYPES.get(status, "invalid_request_error")
    )
    code = "no_capacity" if reason is Reason.NO_UPSTREAM else reason.value
    fields: dict[str, object] = {"status": status, "type": kind}
    fields |= {"param": pointer[1:] or None, "code": code}
    text = _LLM_TEXTS.get(reason, answer.text)
    fields["message"] = f"{text.removesuffix('.')}: {detail}." if detail else text
    return {"pointer": pointer, **fields} if pointer else fields


_OPENAI_ERROR_TYPES = {
    401: "authentication_error",
    403: "permission_error",
    429: "rate_limit_error",
}
_LLM_TEXTS = {
    Reason.INVALID_REQUEST_BODY: "Invalid request.",
    Reason.BODY_TOO_LARGE: "The request body is too large.",
    Reason.REDIS_UNAVAILABLE: "Token budgets cannot be checked right now; retry shortly.",
    Reason.MODEL_NOT_FOUND: "The model does not exist, or you do not have access to it.",
    Reason.NO_UPSTREAM: "No server is available for this model.",
    Reason.NOT_ALLOWED: "Permission denied.",
    Reason.OVER_BUDGET: "Request too large for the token budget.",
    Reason.RATE_LIMITED: "Rate limit reached.",
    Reason.SATURATED: "All servers for this model are busy.",
    Reason.UNAUTHORIZED: "The API key or token is missing or invalid.",
    Reason.UNKNOWN_OPERATION: "Unknown endpoint.",
}
"""Error messages for `llm` apps, in the wording that users of model APIs are familiar with."""
MAX_LISTED_NAMES = 5
"""The maximum number of names listed in an error message."""


def quoted_names(names: Sequence[str]) -> str:
    """Return the first few names as a list for an error message."""
    listed = ", ".join(f"'{name}'" for name in names[:MAX_LISTED_NAMES])
    return f"{listed}, ..." if len(names) > MAX_LISTED_NAMES else listed


def body(
    reason: Reason,
    request_id: str,
    detail: str,
    as_html: bool,
    retry_after: int = 0,
    extra_fields: Mapping[str, object] | None = None,
) -> tuple[str, bytes]:
    """Return the media type and the body of an error response.

    The JSON body is `{"error": {"status", "reason", "message", "detail"?, "retry_after"?,
    "request_id"}}`, plus any `extra_fields`. `detail` describes the specific error and may be
    empty. The HTML page omits it. `retry_after` is the number of seconds after which a retry may
    succeed.
    """
    if as_html:
        return "text/html; charset=utf-8", _visitor_page(reason, request_id, retry_after).encode()
    spec = ERROR_SPECS[reason]
    error: dict[str, object] = {
        "status": spec.status,
        "reason": reason.value,
        "message": spec.text,
    }
    if detail:
        error["detail"] = detail
    if retry_after:
        error["retry_after"] = retry_after
    error |= {**(extra_fields or {}), "request_id": request_id}
    return "application/json", json.dumps({"error": error}).encode() + b"\n"


def proxy_status(reason: Reason, detail: str) -> bytes:
    """Return the value of the Proxy-Status header (RFC 9209)."""
    error = ERROR_SPECS[reason].error
    value = b"smartgw" if error is None else b"smartgw; error=" + error.encode()
    if detail:
        # A structured string (RFC 9651 3.3.3): printable ASCII with backslashes and quotes escaped.
        text = "".join(c if " " <= c <= "~" else "?" for c in detail)
        value += b'; details="' + text.replace("\\", "\\\\").replace('"', '\\"').encode() + b'"'
    return value


_OVERLOAD_BODY = b'{"error": {"status": 503, "reason": "overloaded", "detail": "%b"}}\n'


def overload_response(limits: list[bytes], detail: str) -> tuple[int, list[bytes], bytes]:
    """Return the status, header lines and body for a connection over the limit.

    `limits` holds the rate limit headers. `detail` names the limit and must not require JSON
    escaping.
    """
    payload = _OVERLOAD_BODY % detail.encode()
    lines = [
        b"Content-Type: application/json",
        b"Cache-Control: no-store",
        b"Proxy-Status: " + proxy_status(Reason.OVERLOADED, detail),
        b"Retry-After: 1",
        *limits,
        b"Content-Length: %d" % len(payload),
    ]
    return 503, lines, payload
