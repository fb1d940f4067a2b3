"""Decides which headers pass through the gateway, and adds the gateway's own.

Each header name has a kind: pass, drop, read or mark. `request_names` and the functions below it
assign the kinds, and `smartgw_hosts.http.heads` applies them while parsing.
"""

import base64
import hashlib
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from smartgw.base.header_names import (
    HOP_BY_HOP,
    RATE_LIMIT_PREFIXES,
    RESERVED_HEADER_PREFIXES,
)
from smartgw.routing.credentials import CREDENTIAL_HEADERS, SUBPROTOCOLS
from smartgw_hosts.http.heads import (
    ANY_SPELLING,
    CAPTURED,
    CAPTURED_AND_FORWARDED,
    CHUNKED,
    DROP,
    MARK,
    PASS,
    HeaderClassifier,
    HeadLimits,
    RequestHead,
    ResponseHead,
    parse_request_lines,
)
from smartgw_hosts.http.syntax import allowed_bytes_table, normalize_header_name, split_header_list

# Request headers that the gateway reads and replaces.
REQUEST_ID: Final = CAPTURED
FORWARDED_FOR: Final = CAPTURED + 1
FORWARDED_PROTO: Final = CAPTURED + 2
FORWARDED_HOST: Final = CAPTURED + 3
FORWARDED: Final = CAPTURED + 4
TE: Final = CAPTURED + 5
FORWARD: Final = CAPTURED + 6
PEER_HELLO: Final = CAPTURED + 7
DEPLOYMENT: Final = CAPTURED + 8
CHARGE: Final = CAPTURED + 9
PROXY_CREDENTIAL: Final = CAPTURED + 10
"""Proxy-Authorization, which is sent only to a forward auth service."""
WAIT: Final = CAPTURED + 11
"""A peer has nowhere else to send the request, which may therefore wait for a restarting host."""
ONE_SPELLING: Final = CAPTURED + 12
"""A peer has not applied the guards of the request's path with `/v1` added or removed."""
# Request headers that the gateway reads and passes on. REAL_IP is accepted only from trusted
# proxies, and TRACEPARENT is read only when tracing is enabled.
ORIGIN: Final = CAPTURED_AND_FORWARDED
PREFLIGHT_METHOD: Final = CAPTURED_AND_FORWARDED + 1
PREFLIGHT_HEADERS: Final = CAPTURED_AND_FORWARDED + 2
VIA: Final = CAPTURED_AND_FORWARDED + 3
REAL_IP: Final = CAPTURED_AND_FORWARDED + 4
TRACEPARENT: Final = CAPTURED_AND_FORWARDED + 5
CREDENTIAL: Final = ANY_SPELLING
"""All headers that can carry a credential."""
# Response headers that the gateway reads and removes: the owner from a host's write guard, the
# failure from a peer or sidecar, and the caller or an `AppRefusal` from the gateway's API.
GUARD: Final = CAPTURED
ANSWER: Final = CAPTURED + 1
CALLER: Final = CAPTURED + 2
ACCOUNT: Final = CAPTURED + 3
REFUSAL: Final = CAPTURED + 4

_READ = {
    b"x-request-id": REQUEST_ID,
    b"x-forwarded-for": FORWARDED_FOR,
    b"x-forwarded-proto": FORWARDED_PROTO,
    b"x-forwarded-host": FORWARDED_HOST,
    b"forwarded": FORWARDED,
    b"te": TE,
    b"x-smartgw-forward": FORWARD,
    b"x-smartgw-peer-hello": PEER_HELLO,
    b"x-smartgw-deployment": DEPLOYMENT,
    b"x-smartgw-charge": CHARGE,
    b"x-smartgw-wait": WAIT,
    b"x-smartgw-one-spelling": ONE_SPELLING,
    b"proxy-authorization": PROXY_CREDENTIAL,
    b"origin": ORIGIN,
    b"access-control-request-method": PREFLIGHT_METHOD,
    b"access-control-request-headers": PREFLIGHT_HEADERS,
    b"via": VIA,
    **dict.fromkeys((*CREDENTIAL_HEADERS, SUBPROTOCOLS), CREDENTIAL),
}
_MARKED = (b"set-cookie", b"vary")
# Headers whose values differ between users or messages. See `HeaderClassifier`.
_VOLATILE_IN_REQUESTS = (
    b"Authorization",
    b"Cookie",
    b"If-Modified-Since",
    b"If-None-Match",
    b"Referer",
    b"Traceparent",
    b"X-Forwarded-For",
    b"X-Real-IP",
    b"X-Request-Id",
)
_VOLATILE_IN_RESPONSES = (b"ETag", b"Set-Cookie", b"X-Request-Id")
_VOLATILE_FROM_PEERS = (*_VOLATILE_IN_RESPONSES, b"RateLimit", b"X-RateLimit-Remaining")

# RFC 9110 6.5.1: headers that control routing, caching, decoding or authentication must come before
# the body, because intermediaries do not inspect trailers.
_NEVER_TRAILERS = frozenset(
    (
        b"via",
        b"trailer",
        b"content-type",
        b"content-encoding",
        b"content-range",
        b"authorization",
        b"www-authenticate",
        b"cookie",
        b"range",
        b"max-forwards",
        b"if-match",
        b"if-none-match",
        b"if-modified-since",
        b"if-unmodified-since",
        b"if-range",
        b"cache-control",
        b"pragma",
        b"age",
        b"date",
        b"expires",
        b"vary",
        b"warning",
        b"location",
        b"retry-after",
        b"strict-transport-security",
        b"content-security-policy",
    )
)

METHOD_OVERRIDES: Final = frozenset(
    (b"x-http-method-override", b"x-http-method", b"x-method-override")
)

_COLON: Final = 0x3A
_HSTS: Final = b"strict-transport-security"
_WEBSOCKET_GUID = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
_REQUEST_ID: Final = allowed_bytes_table(
    b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789._:-"
)
_COOKIE_DOMAIN = re.compile(rb"[0-9a-z_.-]+\Z")
_DOMAIN_ATTRIBUTE = re.compile(rb"[ \t]*domain[ \t]*(?:=|\Z)", re.IGNORECASE)
# These limits bound parsing time, and legitimate messages never reach them: proxies in Via, codings
# in TE, attributes of a cookie, and Domain attributes of a cookie.
_MAX_HOPS, _MAX_CODINGS = 32, 16
_MAX_ATTRIBUTES, _MAX_DOMAINS = 32, 2


def request_names(removed: Iterable[str], *, traced: bool = False) -> HeaderClassifier:
    """Return the classifier for request headers from clients.

    `removed` lists more headers to drop. A trailing `*` matches any suffix.
    """
    read = _READ | {b"traceparent": TRACEPARENT} if traced else _READ
    named = {normalize_header_name(name.encode()) for name in removed if name[-1:] != "*"}
    dropped = HOP_BY_HOP.difference(read) | named
    families = (normalize_header_name(name[:-1].encode()) for name in removed if name[-1:] == "*")
    prefixes = (*RESERVED_HEADER_PREFIXES, *families)

    def classify(name: bytes) -> int:
        if name in dropped:
            return DROP
        if name == b"user-agent":
            return MARK
        return read.get(name, DROP if name.startswith(prefixes) else PASS)

    return HeaderClassifier(classify, volatile=_VOLATILE_IN_REQUESTS)


def trusted_request_names(
    reserved: Iterable[str] = (), *, traced: bool = False
) -> HeaderClassifier:
    """Return the classifier for request headers from trusted proxies and peer gateways.

    The headers in `proxy.removed_headers` pass, because the sender has already filtered them.
    `reserved` lists more headers that only the gateway may set.
    """

    client_names = request_names(reserved, traced=traced)

    def classify(name: bytes) -> int:
        return REAL_IP if name == b"x-real-ip" else client_names[name]

    return HeaderClassifier(classify, volatile=_VOLATILE_IN_REQUESTS)


def response_names() -> HeaderClassifier:
    """Return the classifier for response headers from hosts.

    Set-Cookie is marked for `without_wide_domain`, and Vary and Access-Control-* for
    `routing/cors.py`. Rate limit headers are marked for `rate_limit_indexes`.
    """
    read = {b"x-smartgw-owner": GUARD, b"x-smartgw-answer": ANSWER}
    return _response_names(read, marked=RATE_LIMIT_PREFIXES)


def peer_response_names() -> HeaderClassifier:
    """Return the classifier for peer response headers. Rate limit headers pass through."""
    # The client needs to know the output cap that the serving cluster applied.
    read = {b"x-smartgw-answer": ANSWER, b"x-smartgw-output-cap": PASS}
    return _response_names(read, volatile=_VOLATILE_FROM_PEERS)


def api_response_names() -> HeaderClassifier:
    """Return the classifier for responses from the gateway's API, which sets its own limits."""
    read = {
        b"x-smartgw-caller": CALLER,
        b"x-smartgw-account": ACCOUNT,
        b"x-smartgw-refusal": REFUSAL,
    }
    return _response_names(read)


def _response_names(
    read: dict[bytes, int],
    marked: tuple[bytes, ...] = (),
    volatile: tuple[bytes, ...] = _VOLATILE_IN_RESPONSES,
) -> HeaderClassifier:
    def classify(name: bytes) -> int:
        if name in read:
            return read[name]
        if (
            name in HOP_BY_HOP
            or name in (b"te", b"x-request-id")
            or name.startswith(RESERVED_HEADER_PREFIXES)
        ):
            return DROP
        if name in _MARKED or name.startswith((b"access-control-", *marked)):
            return MARK
        return PASS

    return HeaderClassifier(classify, volatile=volatile)


def rate_limit_indexes(head: ResponseHead) -> list[int]:
    """Return the indexes of the rate limit headers that a host has set."""
    # No other marked header starts with one of these letters.
    return [index for index in head.marked if head.lines[index][0] in b"XxRr"]


def remove_lines(head: ResponseHead, indexes: list[int]) -> None:
    """Remove the lines with these ascending indexes, and keep `head.marked` valid."""
    for removed in reversed(indexes):
        del head.lines[removed]
        head.marked = [
            index - 1 if index > removed else index for index in head.marked if index != removed
        ]


def make_chunked(head: ResponseHead) -> None:
    """Remove the length of a response whose body changes while it is streamed."""
    head.length = CHUNKED
    lines = enumerate(head.lines)
    remove_lines(head, [index for index, line in lines if line[:15].lower() == b"content-length:"])


def passing_trailers(
    trailers: Sequence[bytes], names: HeaderClassifier, nominated: frozenset[bytes] = frozenset()
) -> list[bytes]:
    """Return the trailer lines that may pass.

    Trailers for framing, routing or the gateway are removed, as are those listed in `nominated`.
    """
    blocked = _NEVER_TRAILERS | nominated if nominated else _NEVER_TRAILERS
    passing = []
    for line in trailers:
        name = line[: line.index(b":")]
        if names[name] == PASS and normalize_header_name(name) not in blocked:
            passing.append(line)
    return passing


def via_includes(via: bytes, cluster: bytes) -> bool:
    """Return whether a Via header (RFC 9110 7.6.3) names this cluster, which indicates a loop.

    Only the last elements count, because the client may have sent the earlier ones.
    """
    if via.find(cluster) < 0:  # three times as fast as `in`
        return False
    for element in via.rsplit(b",", _MAX_HOPS)[-_MAX_HOPS:]:
        parts = element.split(None, 2)
        if len(parts) > 1 and parts[1] == cluster:
            return True
    return False


def is_request_id(value: bytes) -> bool:
    """Return whether a client's request id is valid and can be kept."""
    return 0 < len(value) <= 64 and value.translate(_REQUEST_ID) == value


def is_event_stream(head: ResponseHead) -> bool:
    """Return whether a response is a stream of server-sent events."""
    media_type = first_value(head.lines, b"content-type")
    return media_type is not None and media_type.lower().startswith(b"text/event-stream")


def first_value(lines: Iterable[bytes], name: bytes) -> bytes | None:
    """Return the value of the first header with this lower-case name."""
    size = len(name)
    for line in lines:
        if len(line) > size and line[size] == _COLON and line[:size].lower() == name:
            return line[size + 1 :].strip(b" \t")
    return None


def with_lines(request: RequestHead, lines: list[bytes]) -> RequestHead:
    """Return a copy of the head with a subset or a modified list of its header lines."""
    head = request.copy(request.method, request.target, request.authority, lines)
    head.marked = []
    for index in request.marked:
        line = request.lines[index]
        if index < len(lines) and lines[index] == line:
            head.marked.append(index)
        elif line in lines:
            head.marked.append(lines.index(line))
    return head


def without_method_overrides(request: RequestHead) -> RequestHead:
    """Remove the headers that make many frameworks treat a request as one with another method."""
    lines = [
        line
        for line in request.lines
        if line[0] not in b"Xx"
        or normalize_header_name(line[: line.index(b":")]) not in METHOD_OVERRIDES
    ]
    return request if len(lines) == len(request.lines) else with_lines(request, lines)


def continue_response() -> ResponseHead:
    """Build a 100 Continue response."""
    head = ResponseHead()
    head.status = 100
    head.phrase = b" Continue"
    head.lines = []
    return head


def upstream_head(
    request: RequestHead, forwarding: list[bytes], request_id: bytes, upgrade: bytes | None
) -> bytes:
    """Serialize the request head for a host, including the final empty line."""
    lines = [b"%b %b HTTP/1.1" % (request.method, request.target)]
    lines += request.lines
    lines += forwarding
    add_framing(lines, request, upgrade)
    lines.append(b"X-Request-Id: %b\r\n\r\n" % request_id)
    return b"\r\n".join(lines)


# Upper bounds on what a gateway adds to a forwarded request (forward token, ids, Host, Via) or to
# its response (limits, CORS, ids), and on how much a route can lengthen a path.
_MAX_ADDED_BYTES, _MAX_ADDED_HEADERS, _MAX_ADDED_PATH_BYTES = 8_192, 16, 2_048
_HOST_LINE: Final = b"X-Forwarded-Host: "
_HOST_LINE_INDEX: Final = 2
"""Index of the line in `ForwardedHeaders.lines` with the host that the client requested."""
_TOKEN_PREFIX: Final = b"x-smartgw-forward: "
_REQUEST_ID_PREFIX: Final = b"X-Request-Id: "


def forward_head(
    request: RequestHead,
    token: bytes,
    forwarding: list[bytes],
    request_id: bytes,
    upgrade: bytes | None,
) -> bytes:
    """Serialize the request head for a peer gateway, including the final empty line.

    The forward token and the request ID come first, where `parse_forward` expects them. The
    receiver restores most other headers from the forward token.
    """
    lines = [
        b"%b %b HTTP/1.1\r\n%b%b\r\n%b%b"
        % (request.method, request.target, _TOKEN_PREFIX, token, _REQUEST_ID_PREFIX, request_id)
    ]
    lines += request.lines
    host_line = forwarding[_HOST_LINE_INDEX]
    if host_line != _HOST_LINE + request.authority:
        lines.append(host_line)
    lines.append(forwarding[-1])
    add_framing(lines, request, upgrade)
    lines.append(b"\r\n")
    return b"\r\n".join(lines)


def bounds_for_peers(bounds: HeadLimits) -> HeadLimits:
    """Return the size limits for heads between gateways.

    They are larger than for clients and hosts, because a gateway adds headers and a route may
    lengthen the path.
    """
    return HeadLimits(
        bounds.head + _MAX_ADDED_BYTES,
        bounds.fields + _MAX_ADDED_HEADERS,
        bounds.field_line,
        bounds.target + _MAX_ADDED_PATH_BYTES,
    )


def parse_forward(head: bytes, names: HeaderClassifier, bounds: HeadLimits) -> RequestHead:
    """Parse a request head from a peer gateway, like `parse_request`.

    The headers that `forward_head` put first are extracted separately. The result always has a
    forward token, which may be empty.
    """
    lines = head.split(b"\r\n")
    first = lines.pop(0)
    size = len(head)
    token = request_id = None
    if lines and lines[0].startswith(_TOKEN_PREFIX):
        token = lines.pop(0)
        size -= len(token) + 2
        if lines and lines[0].startswith(_REQUEST_ID_PREFIX):
            request_id = lines.pop(0)
            size -= len(request_id) + 2
    request = parse_request_lines(first, lines, size, names, bounds)
    noted = request.captured = request.captured.copy()
    if token is None:
        noted.setdefault(FORWARD, b"")
        return request
    # A second token is joined to the first, which makes verification reject the request.
    token, other = token[len(_TOKEN_PREFIX) :], noted.get(FORWARD)
    noted[FORWARD] = token if other is None else b"%b, %b" % (token, other)
    if request_id is not None:
        noted[REQUEST_ID] = request_id[len(_REQUEST_ID_PREFIX) :]
    return request


def add_framing(lines: list[bytes], request: RequestHead, upgrade: bytes | None) -> None:
    """Add the headers for body framing and connection management."""
    if request.length == CHUNKED:
        lines.append(b"Transfer-Encoding: chunked")
    if request.expect:
        lines.append(b"Expect: 100-continue")
    if upgrade is not None:
        lines += [b"Connection: Upgrade", b"Upgrade: " + upgrade]
    elif request.captured and wants_trailers(request):
        lines += [b"TE: trailers", b"Connection: TE"]


def switch_head(head: ResponseHead, upgrade: bytes) -> bytes:
    """Serialize the head of a 101 response, including the final empty line."""
    lines = [b"HTTP/1.1 101" + head.phrase, *head.lines]
    lines += [b"Connection: Upgrade", b"Upgrade: " + upgrade, b"\r\n"]
    return b"\r\n".join(lines)


def wants_trailers(request: RequestHead) -> bool:
    """Return whether the client accepts trailers (RFC 9110 6.5.1)."""
    te = request.captured.get(TE)
    return te is not None and b"trailers" in split_header_list(te.lower(), _MAX_CODINGS)


def upgrade_to_try(request: RequestHead, allowed: frozenset[bytes]) -> bytes | None:
    """Return the protocol to request from the host, or None for an ordinary request.

    Only a request without a body can be upgraded. A WebSocket also needs GET and a valid key, or
    its response could not be checked (RFC 6455 4.1).
    """
    if not request.upgrade or request.length:
        return None
    for protocol in request.upgrade:
        if protocol in allowed:
            if protocol == b"websocket" and (
                request.method != b"GET" or websocket_accept(request) is None
            ):
                return None
            return protocol
    return None


def websocket_accept(request: RequestHead) -> bytes | None:
    """Return the expected Sec-WebSocket-Accept, or None without a valid key (RFC 6455 4.2.2)."""
    keys = [
        line.partition(b":")[2].strip(b" \t")
        for line in request.lines
        if line[:18].lower() == b"sec-websocket-key:"
    ]
    if len(keys) != 1:
        return None
    try:
        if len(base64.b64decode(keys[0], validate=True)) != 16:
            return None
    except ValueError:
        return None
    return base64.b64encode(hashlib.sha1(keys[0] + _WEBSOCKET_GUID, usedforsecurity=False).digest())


def add_hsts(lines: list[bytes], seconds: int) -> None:
    """Add Strict-Transport-Security (RFC 6797), unless the app has set it."""
    for line in lines:
        # The position of the colon rules out nearly every line without copying it.
        if len(line) > 25 and line[25] == _COLON and line[:25].lower() == _HSTS:
            return
    lines.append(b"Strict-Transport-Security: max-age=%d" % seconds)


def without_wide_domain(
    line: bytes, base_domains: Sequence[bytes], is_shared: Callable[[bytes], bool] | None = None
) -> bytes:
    """Strip a cookie's Domain attribute if it is a base domain or a parent of one.

    Browsers would send such a cookie to the apps of all tenants. Without Domain, they send it only
    to the app's own hostname (RFC 6265 4.1.2.3). `is_shared` returns whether a domain covers
    another tenant's hostname, in which case that domain is also stripped.
    """
    if line.lower().find(b"domain") < 0:
        return line
    cookie, *attributes = line.split(b";", _MAX_ATTRIBUTES + 1)
    wide = [part for part in attributes if _DOMAIN_ATTRIBUTE.match(part)]
    if len(wide) <= _MAX_DOMAINS:
        wide = [part for part in wide if _is_wide_domain(part, base_domains, is_shared)]
    if not wide and len(attributes) <= _MAX_ATTRIBUTES:
        return line
    remaining = [part for part in attributes[:_MAX_ATTRIBUTES] if part not in wide]
    # Preserve the line's type, which may mark it as never indexed (see http2_fields.py).
    return type(line)(b";".join([cookie, *remaining]))


def _is_wide_domain(
    attribute: bytes, base_domains: Sequence[bytes], is_shared: Callable[[bytes], bool] | None
) -> bool:
    domain = attribute.partition(b"=")[2].strip(b' \t"').lower()
    # Browsers decode `%2d`, full-width letters and IDNs here, so allow only plain ASCII domains.
    if not _COOKIE_DOMAIN.match(domain):
        return True
    end = b"." + domain.strip(b".")
    if end == b".":
        return True
    for base in base_domains:  # runs for many lines, and `any` takes three times as long
        if (b"." + base).endswith(end):
            return True
    return is_shared is not None and is_shared(end[1:])
