"""Chooses the format of an error, and builds its response.

API clients receive JSON with the technical cause. Browsers receive the page in `error_page.py`.
"""

import json
import re
from collections.abc import Mapping

from smartgw.base.errors import ERROR_SPECS, ErrorSpec, Reason
from smartgw.proxy.error_page import visitor_page, wants_html
from smartgw.transport import headers
from smartgw.transport.exchange import Exchange, PricedCall

_UNPRINTABLE = re.compile("[^ -~]")


def prefers_html(exchange: Exchange) -> bool:
    """Return whether the client asked for HTML, even if a plugin has changed its Accept header."""
    received = None if exchange.routed is None else exchange.routed.received
    return wants_html(headers.first_value((received or exchange.request).lines, b"accept"))


def is_model_api(exchange: Exchange) -> bool:
    """Return whether the client expects errors in the format of the OpenAI API."""
    access = None if exchange.vhost is None else exchange.vhost.config.access
    return access is not None and access.llm is not None


def openai_error_fields(
    reason: Reason, answer: ErrorSpec, call: PricedCall | None, detail: str
) -> dict[str, object]:
    """Return the error fields that OpenAI API clients expect.

    `answer` describes the response, whose status may differ from the default for the reason.
    `detail` is repeated in `message`, because these clients may show nothing else in their
    exceptions.
    """
    status = answer.status
    kind = (
        "server_error"
        if status >= 500
        else _OPENAI_ERROR_TYPES.get(status, "invalid_request_error")
    )
    code = "no_capacity" if reason is Reason.NO_UPSTREAM else reason.value
    if reason is Reason.OVER_BUDGET and call is not None and call.format_name:
        code = "context_length_exceeded"  # makes agents compact their conversation
    pointer = "" if call is None else call.pointer
    fields: dict[str, object] = {
        "status": status,
        "type": kind,
        "param": pointer[1:] or None,
        "code": code,
    }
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


def error_body(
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
        return "text/html; charset=utf-8", visitor_page(reason, request_id, retry_after).encode()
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
        text = _UNPRINTABLE.sub("?", detail)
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
