"""Gateway errors: a fixed set of reasons, each with an HTTP status and a source.

`proxy/error_format.py` turns a reason into a response.
"""

from dataclasses import dataclass
from enum import StrEnum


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
    DOMAIN_REDIRECT = "domain_redirect"
    MISDIRECTED = "misdirected"
    UNKNOWN_HOST = "unknown_host"
    APP_NOT_SPECIFIED = "app_not_specified"
    RESERVED_PATH = "reserved_path"
    NO_ROUTE = "no_route"
    ROUTE_METHOD_NOT_ALLOWED = "route_method_not_allowed"
    AMBIGUOUS_PATH = "ambiguous_path"
    IP_DENIED = "ip_denied"
    PASSWORD_REQUIRED = "password_required"
    TOO_MANY_GUESSES = "too_many_guesses"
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
    DOMAIN_PAUSED = "domain_paused"
    APP_MOVING = "app_moving"
    APP_SLEEPING = "app_sleeping"
    APP_STARTING = "app_starting"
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
    Reason.DOMAIN_REDIRECT: ErrorSpec(
        status=308,
        phrase="Permanent Redirect",
        source=_DOWNSTREAM,
        error=None,
        text="This site is served under another domain.",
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
    Reason.TOO_MANY_GUESSES: ErrorSpec(
        status=429,
        phrase="Too Many Requests",
        source=_DOWNSTREAM,
        error="http_request_denied",
        text="Too many wrong passwords have come from your IP address; try again later.",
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
        text="The caller does not have permission for this request.",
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
        text="The gateway cannot determine this app's access settings right now.",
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
    Reason.DOMAIN_PAUSED: ErrorSpec(
        status=503,
        phrase="Service Unavailable",
        source=_INTERNAL,
        error="http_request_denied",
        text="This domain is paused.",
    ),
    Reason.APP_MOVING: ErrorSpec(
        status=503,
        phrase="Service Unavailable",
        source=_INTERNAL,
        error="destination_unavailable",
        text="Writes are paused while this app moves to another cluster.",
    ),
    Reason.APP_SLEEPING: ErrorSpec(
        status=503,
        phrase="Service Unavailable",
        source=_INTERNAL,
        error="destination_unavailable",
        text="This app is sleeping, and health checks do not wake it.",
    ),
    Reason.APP_STARTING: ErrorSpec(
        status=503,
        phrase="Service Unavailable",
        source=_INTERNAL,
        error="destination_unavailable",
        text="This app was sleeping and is starting; try again in a moment.",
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
        text="The upstream app for this route no longer exists, or requires another policy.",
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
