"""Translates gateway errors to gRPC statuses, because gRPC clients ignore HTTP bodies."""

from typing import Final
from urllib.parse import quote

from smartgw.base.errors import ErrorSpec, Reason
from smartgw.transport.grpc_web import GrpcWebCall
from smartgw.transport.headers import first_value
from smartgw_hosts.http.heads import RequestHead

GRPC: Final = b"application/grpc"
HTTP2_ADVICE: Final = "if the app is a gRPC server, start its host with --http2"
_WEB_TEXT: Final = GRPC + b"-web-text"
_MEDIA_TYPES: Final = (GRPC, GRPC + b"-web", _WEB_TEXT)
_UNIMPLEMENTED: Final = 12
_INTERNAL: Final = 13
_DEADLINE_EXCEEDED: Final = 4
_CODES: Final = {
    308: 9,  # FAILED_PRECONDITION
    401: 16,  # UNAUTHENTICATED
    403: 7,  # PERMISSION_DENIED
    408: _DEADLINE_EXCEEDED,
    **dict.fromkeys((404, 405), _UNIMPLEMENTED),
    **dict.fromkeys((413, 414, 431), 8),  # RESOURCE_EXHAUSTED
    **dict.fromkeys((421, 429, 502, 503, 504), 14),  # UNAVAILABLE
}
"""The gRPC status code for each HTTP status."""
_UNESCAPED: Final = bytes(range(0x20, 0x7F)).replace(b"%", b"")
_MAX_MESSAGE_LENGTH: Final = 500
_BODY_HEADERS: Final = (b"content-type:", b"content-length:")


def media_type(request: RequestHead) -> bytes | None:
    """Return a gRPC or gRPC-Web call's media type without its suffix, or None for
    other requests.
    """
    if request.method != b"POST":
        return None
    content_type = first_value(request.lines, b"content-type") or b""
    base = content_type.partition(b";")[0].partition(b"+")[0].strip().lower()
    return base if base in _MEDIA_TYPES else None


def status_lines(reason: Reason, answer: ErrorSpec, detail: str) -> list[bytes]:
    """Return the `grpc-status` and `grpc-message` lines of an error."""
    timed_out = reason is Reason.UPSTREAM_TIMEOUT
    code = _DEADLINE_EXCEEDED if timed_out else _CODES.get(answer.status, _INTERNAL)
    message = f"{reason.value}: {answer.text}" + (f" ({detail})" if detail else "")
    escaped = quote(message[:_MAX_MESSAGE_LENGTH].rstrip(), safe=_UNESCAPED, errors="replace")
    return [b"grpc-status: %d" % code, b"grpc-message: " + escaped.encode()]


def rejected_over_http1(status: int) -> list[bytes]:
    """Return the gRPC status headers to send when an HTTP/1 app rejects a gRPC call."""
    return [
        b"grpc-status: %d" % _UNIMPLEMENTED,
        b"grpc-message: The app answered %d over HTTP/1.1; %b" % (status, HTTP2_ADVICE.encode()),
        b"Content-Length: 0",
    ]


def response(media: bytes, lines: list[bytes]) -> tuple[list[bytes], bytes]:
    """Return the headers and body of the 200 response that carries a gRPC error.

    `lines` must include the `status_lines`. gRPC responses have only headers. gRPC-Web responses
    repeat the status in the body, because cross-origin pages cannot read these headers.
    """
    body = b""
    if media != GRPC:
        trailers = [line for line in lines if line.startswith(b"grpc-")]
        body = GrpcWebCall(text=media == _WEB_TEXT).trailers(trailers)
    other_lines = [line for line in lines if not line.lower().startswith(_BODY_HEADERS)]
    return [*other_lines, b"Content-Type: " + media, b"Content-Length: %d" % len(body)], body
