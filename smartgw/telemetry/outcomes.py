"""Classifies each request into one of a fixed set of outcomes."""

from enum import StrEnum
from typing import Final

from smartgw.base.errors import Reason
lazy from smartgw.telemetry.counters import Counters


class RequestOutcome(StrEnum):
    """The outcome of a request."""

    SERVED = "served"
    APP_ERROR = "app_error"
    """The app responded with a 5xx status."""
    CLIENT_ERROR = "client_error"
    UNAUTHORIZED = "unauthorized"
    NOT_FOUND = "not_found"
    """The hostname or the model is unknown."""
    RATE_LIMITED = "rate_limited"
    """The caller exceeded its rate limit or budget."""
    SHED = "shed"
    """The gateway or the hosts are overloaded."""
    NO_CAPACITY = "no_capacity"
    FAILED = "failed"
    TIMED_OUT = "timed_out"
    CANCELLED = "cancelled"
    """The client disconnected or stopped reading the response."""
    DISABLED = "disabled"
    NOT_READY = "not_ready"
    """The gateway lacks the data that it needs to handle the request."""


_REASONS: Final = {
    RequestOutcome.CLIENT_ERROR: (
        Reason.BAD_REQUEST,
        Reason.BAD_HOSTNAME,
        Reason.URI_TOO_LONG,
        Reason.HEADERS_TOO_LARGE,
        Reason.EXPECTATION_FAILED,
        Reason.VERSION_NOT_SUPPORTED,
        Reason.METHOD_NOT_ALLOWED,
        Reason.REQUEST_TIMEOUT,
        Reason.MISDIRECTED,
        Reason.APP_NOT_SPECIFIED,
        Reason.RESERVED_PATH,
        Reason.NO_ROUTE,
        Reason.ROUTE_METHOD_NOT_ALLOWED,
        Reason.AMBIGUOUS_PATH,
        Reason.BODY_TOO_LARGE,
        Reason.INVALID_REQUEST_BODY,
        Reason.OVER_BUDGET,
        Reason.UNKNOWN_OPERATION,
        Reason.UNSUPPORTED_ENCODING,
    ),
    RequestOutcome.UNAUTHORIZED: (
        Reason.UNAUTHORIZED,
        Reason.CREDENTIAL_EXPIRED,
        Reason.CREDENTIAL_REVOKED,
        Reason.NOT_ALLOWED,
        Reason.IP_DENIED,
        Reason.PASSWORD_REQUIRED,
        Reason.TOO_MANY_GUESSES,
    ),
    RequestOutcome.NOT_FOUND: (
        Reason.UNKNOWN_HOST,
        Reason.MODEL_NOT_FOUND,
        Reason.RESPONSE_NOT_FOUND,
    ),
    RequestOutcome.RATE_LIMITED: (Reason.RATE_LIMITED,),
    RequestOutcome.SHED: (Reason.OVERLOADED, Reason.SATURATED),
    RequestOutcome.NO_CAPACITY: (Reason.NO_UPSTREAM, Reason.RESPONSE_UNAVAILABLE),
    RequestOutcome.FAILED: (
        Reason.UPSTREAM_REFUSED,
        Reason.UPSTREAM_UNVERIFIED,
        Reason.UPSTREAM_RESET,
        Reason.UPSTREAM_MALFORMED,
        Reason.STREAM_ERROR,
        Reason.UPGRADE_FAILED,
        Reason.UNRESOLVED_UPSTREAM,
        Reason.PEER_UNREACHABLE,
        Reason.PEER_RESET,
        Reason.PEER_MALFORMED,
        Reason.OWNER_MISMATCH,
        Reason.OWNER_UNLISTED,
        Reason.FORWARD_REFUSED,
        Reason.LOOP_DETECTED,
        Reason.AUTH_UNAVAILABLE,
        Reason.PLUGIN_FAILED,
        Reason.INTERNAL_ERROR,
        Reason.PLUGIN_HEADERS_TOO_LARGE,
    ),
    RequestOutcome.TIMED_OUT: (
        Reason.CONNECT_TIMEOUT,
        Reason.UPSTREAM_TIMEOUT,
        Reason.UPSTREAM_UNRESPONSIVE,
        Reason.PEER_TIMEOUT,
        Reason.PEER_UNRESPONSIVE,
    ),
    RequestOutcome.CANCELLED: (Reason.CLIENT_STALLED,),
    RequestOutcome.DISABLED: (
        Reason.APP_SUSPENDED,
        Reason.APP_RETIRED,
        Reason.APP_MOVING,
        Reason.APP_SLEEPING,
        Reason.APP_STARTING,
        Reason.DOMAIN_PAUSED,
    ),
    RequestOutcome.NOT_READY: (
        Reason.NOT_READY,
        Reason.REDIS_UNAVAILABLE,
        Reason.ISSUER_UNAVAILABLE,
        Reason.ACCESS_POLICY_STALE,
    ),
    RequestOutcome.SERVED: (Reason.HTTPS_REQUIRED, Reason.DOMAIN_REDIRECT),
}
OUTCOME_BY_REASON: Final = {
    reason: outcome for outcome, reasons in _REASONS.items() for reason in reasons
}
"""Maps the reason of a gateway error to the request's outcome."""
FAILURE_REASONS: Final = frozenset(
    reason.value
    for outcome in (
        RequestOutcome.SHED,
        RequestOutcome.NO_CAPACITY,
        RequestOutcome.FAILED,
        RequestOutcome.TIMED_OUT,
        RequestOutcome.NOT_READY,
    )
    for reason in _REASONS[outcome]
)
"""The gateway errors that neither the client nor an operator intended."""


def outcome_of(status: int, reason: str | None) -> RequestOutcome:
    """Return the outcome of a request.

    `status` is the response status, or 0 if none was sent. `reason` is set for gateway errors.
    """
    if reason is not None:
        return OUTCOME_BY_REASON[Reason(reason)]
    if not status:
        return RequestOutcome.CANCELLED
    return RequestOutcome.APP_ERROR if status >= 500 else RequestOutcome.SERVED


def totals(counters: Counters) -> dict[str, int]:
    """Return the number of finished requests by outcome."""
    counts = dict.fromkeys(map(str, RequestOutcome), 0)
    for reason, count in counters.gateway_errors.items():
        counts[OUTCOME_BY_REASON[reason]] += count
    for digit, (count, refused) in enumerate(zip(counters.requests, counters.refused, strict=True)):
        counts[outcome_of(100 * digit, None)] += count - refused
    return counts
