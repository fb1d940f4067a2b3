"""Builds gateway-generated responses and headers."""

import json
from dataclasses import replace
from email.utils import formatdate
from functools import lru_cache
from typing import Final

from smartgw.base.errors import ERROR_SPECS, ErrorSpec, Reason
from smartgw.proxy import grpc_errors
from smartgw.proxy.error_format import (
    error_body,
    is_model_api,
    openai_error_fields,
    prefers_html,
    proxy_status,
)
from smartgw.proxy.sleep import is_navigation
from smartgw.routing import cors
from smartgw.routing.app_config import DEFAULT_CONFIG
from smartgw.routing.clusters import forward_status
from smartgw.routing.clusters.forward_tokens import ForwardToken
from smartgw.routing.clusters.view import ClusterView
from smartgw.transport import headers
from smartgw.transport.exchange import PENDING_LIMIT, SAFE_METHODS, Exchange, ResponseState, Sent
from smartgw_hosts.http.heads import HTTP_2, ResponseHead

_BEARER: Final = frozenset(
    (Reason.UNAUTHORIZED, Reason.CREDENTIAL_EXPIRED, Reason.CREDENTIAL_REVOKED)
)
_CATALOG_SATURATED: Final = replace(
    ERROR_SPECS[Reason.SATURATED], status=429, phrase="Too Many Requests"
)
_SENT_WORDS = {Sent.NONE: b"none", Sent.PARTIAL: b"partial", Sent.FULL: b"full"}
"""The values of `x-smartgw-request-sent`."""
_REASONS_WITH_DETAIL = frozenset(
    (
        Reason.NO_UPSTREAM,
        Reason.HTTPS_REQUIRED,
        Reason.DOMAIN_REDIRECT,
        Reason.BODY_TOO_LARGE,
        Reason.UNKNOWN_OPERATION,
        Reason.INVALID_REQUEST_BODY,
        Reason.UNSUPPORTED_ENCODING,
        Reason.AUTH_UNAVAILABLE,
        Reason.PLUGIN_FAILED,
        Reason.NOT_READY,
        Reason.NOT_ALLOWED,
        Reason.PLUGIN_HEADERS_TOO_LARGE,
        Reason.RESPONSE_NOT_FOUND,
        Reason.MODEL_NOT_FOUND,
    )
)
"""Reasons for which a filter or the router sets `exchange.detail`."""
_GRPC_REJECTION_STATUSES: Final = frozenset((400, 404, 405, 415, 426, 501, 505))
"""Statuses with which an HTTP/1 server rejects a gRPC call."""
_NO_RESPONSE: Final = (Reason.UPSTREAM_MALFORMED, Reason.UPSTREAM_RESET)
_ENDED_BY_MOVE: Final = "the move ended this request, but the app may still have processed it"
_API_TIMEOUT: Final = (
    "The gateway's API did not respond in time, and may still complete the call. See "
    "`smartgw status` for whether the gateway is overloaded."
)
_MAX_SDK_WAIT: Final = 60
"""The most seconds that a model SDK should wait. Anthropic's would sleep until the next month."""

ALL_METHODS = b"GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS"


def error_response_for(exchange: Exchange, reason: Reason) -> ErrorSpec:
    """Return the error response for a reason. Saturated catalogs return 429."""
    access = None if exchange.vhost is None else exchange.vhost.config.access
    if reason is Reason.SATURATED and access is not None and access.catalog is not None:
        return _CATALOG_SATURATED
    return ERROR_SPECS[reason]


def local_reply(exchange: Exchange, reason: Reason, detail: str) -> tuple[list[bytes], bytes]:
    """Return the header lines and body of an error response. `detail` describes the cause."""
    answer = error_response_for(exchange, reason)
    request = exchange.request
    as_html = prefers_html(exchange)
    is_sent_write = exchange.sent is not Sent.NONE and request.method not in SAFE_METHODS
    is_ended_by_move = reason is Reason.APP_MOVING and is_sent_write
    wait = 0
    if reason is Reason.RATE_LIMITED or reason is Reason.TOO_MANY_GUESSES:
        wait, detail = exchange.retry_after, exchange.detail
    elif reason in _REASONS_WITH_DETAIL:
        detail = detail or exchange.detail
    elif reason in _NO_RESPONSE and _is_grpc_over_http1(exchange):
        detail = "; ".join(filter(None, (detail, grpc_errors.HTTP2_ADVICE)))
    elif is_ended_by_move:
        detail = _ENDED_BY_MOVE
    vhost = exchange.vhost
    extra_fields: dict[str, object] | None = None
    if is_model_api(exchange):
        as_html = False
        extra_fields = openai_error_fields(reason, answer, exchange.call, detail)
    elif reason is Reason.UPSTREAM_TIMEOUT and vhost is not None and not vhost.app_id:
        extra_fields = {"message": _API_TIMEOUT}  # only the gateway's own API has no app ID
    request_id = exchange.request_id.decode()
    media_type, body = error_body(reason, request_id, detail, as_html, wait, extra_fields)
    if extra_fields is not None and is_model_api(exchange) and request.target.startswith(b"/api/"):
        # Ollama's clients require `error` to be a string.
        error = {"error": extra_fields["message"], "reason": reason.value, "request_id": request_id}
        body = json.dumps(error).encode() + b"\n"
    lines = [
        b"Content-Type: " + media_type.encode(),
        b"Content-Length: %d" % len(body),
        b"Cache-Control: no-store",
        b"Proxy-Status: " + proxy_status(reason, detail),
    ]
    if answer.status == 308:
        lines.append(b"Location: " + detail.encode("latin-1"))
    elif is_ended_by_move:
        pass  # Retry-After would invite the client to repeat a write that may have run
    elif answer.status == 503 or reason is Reason.SATURATED:
        lines.append(b"Retry-After: 1")
        if reason is Reason.APP_STARTING and is_navigation(exchange):
            lines.append(b"Refresh: 1")  # unlike a meta tag, this also reloads a custom error page
    elif wait:
        lines.append(b"Retry-After: %d" % wait)
        if wait > _MAX_SDK_WAIT and is_model_api(exchange):
            lines.append(b"X-Should-Retry: false")
    elif reason in _BEARER:
        lines.append(b"WWW-Authenticate: Bearer")
    elif answer.status == 405:
        routed = exchange.routed
        allow = ALL_METHODS if routed is None else b", ".join(routed.allow)
        lines.append(b"Allow: " + allow)
    if answer.status in (502, 503, 504) and request.method not in SAFE_METHODS:
        lines.append(b"X-Smartgw-Request-Sent: " + _SENT_WORDS[exchange.sent])
    if reason is Reason.FORWARD_REFUSED and exchange.plan is None:
        # Report the rejection to the forwarding gateway, even though its token is invalid.
        lines += filter(
            None, [forward_status.line(reason, answer.status, b"none", other_directory=None)]
        )
    if grpc_errors.media_type(request) is not None:
        lines += grpc_errors.status_lines(reason, answer, detail)
    config = DEFAULT_CONFIG if vhost is None else vhost.config
    lines += cors.gateway_error_headers(config, request.captured.get(headers.ORIGIN))
    return lines, body


def grpc_media_type(exchange: Exchange, status: int) -> bytes | None:
    """Return the gRPC media type for an error response, or None to send a plain HTTP error."""
    media = grpc_errors.media_type(exchange.request)
    if media is None:
        return None
    if status >= 500 and exchange.downstream.client_address.cluster:
        # The gateway that forwarded the call needs the status to fail over.
        return None
    if status == 308 and media != grpc_errors.GRPC:
        return None  # browsers follow the redirect
    return media


def lacks_http2(exchange: Exchange, head: ResponseHead) -> bool:
    """Return whether an app rejected a gRPC call that reached it over HTTP/1.1."""
    if head.status not in _GRPC_REJECTION_STATUSES or not _is_grpc_over_http1(exchange):
        return False
    return headers.first_value(head.lines, b"grpc-status") is None


def _is_grpc_over_http1(exchange: Exchange) -> bool:
    target = exchange.target
    if target is None or target.external or exchange.to_peer is not None:
        return False
    if grpc_errors.media_type(exchange.request) != grpc_errors.GRPC:
        return False
    # The app's hosts may use different HTTP versions, which is acceptable because the result is
    # only used for a hint.
    return bool(target.hosts) and not target.hosts[0].http2 and not target.hosts[-1].http2


def only_client_can_retry(exchange: Exchange, reason: Reason) -> bool:
    """Return whether a request is unprocessed but too large for the gateway to replay."""
    if reason is not Reason.UPSTREAM_RESET and reason is not Reason.UPSTREAM_REFUSED:
        return False
    unprocessed = exchange.sent is Sent.NONE and exchange.response_state is ResponseState.WAITING
    return unprocessed and not exchange.replayable and exchange.received > PENDING_LIMIT


def is_grpc_stream(exchange: Exchange) -> bool:
    """Return whether a response in progress can be ended with a gRPC status trailer."""
    request = exchange.request
    if exchange.status != 200 or request.version != HTTP_2:
        return False
    return grpc_errors.media_type(request) == grpc_errors.GRPC


def add_forward_status(
    exchange: Exchange, forward_token: ForwardToken, view: ClusterView, lines: list[bytes]
) -> None:
    """Add the status header for the gateway that forwarded the request.

    `view` is this gateway's cluster view.
    """
    directory_hash = view.directory_hash
    other_directory = (
        None if directory_hash == forward_token.directory_hash else directory_hash or "none"
    )
    declined = exchange.call is not None and exchange.call.declined
    if other_directory is None and exchange.reason is None and not declined:
        return
    sent = _SENT_WORDS[exchange.sent]
    restarting = exchange.attempts is not None and exchange.attempts.restarting is not None
    line = forward_status.line(
        exchange.reason,
        exchange.status,
        sent,
        other_directory,
        declined=declined,
        restarting=restarting,
    )
    if line is not None:
        lines.append(line)


def confirms_upgrade(exchange: Exchange, head: ResponseHead) -> bool:
    """Return whether a 101 response matches the requested upgrade (RFC 9110 7.8, RFC 6455 4.1)."""
    if head.upgrade != (exchange.upgrade,):
        return False
    if exchange.upgrade != b"websocket":
        return True
    accept = headers.first_value(head.lines, b"sec-websocket-accept")
    return accept is not None and accept == headers.websocket_accept(exchange.request)


@lru_cache(maxsize=1)
def date_line(second: int) -> bytes:
    """Return the Date header line for a Unix time (RFC 9110 6.6.1)."""
    return b"Date: " + formatdate(second, usegmt=True).encode()
