"""Tests which headers are forwarded, removed or set by the gateway, including spoofing attempts."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.transport import headers
from smartgw.transport.client_address import ForwardedHeaders
from smartgw_hosts.http.heads import (
    CHUNKED,
    HeadLimits,
    RequestHead,
    parse_request,
    parse_response,
)

REMOVED = ("X-Real-IP", "CF-Connecting-IP", "X_Odd_Name")
NAMES = headers.request_names(REMOVED)
RESPONSE_NAMES = headers.response_names()
HOST = b"Host: shop.apps.test"
FORWARDING = ForwardedHeaders("eu-1", ())


def request(*lines: bytes, line: bytes = b"GET /p?q HTTP/1.1") -> RequestHead:
    """Parse a request using the gateway's header names."""
    return parse_request(b"\r\n".join([line, HOST, *lines]), NAMES, HeadLimits())


def spellings(name: str) -> list[bytes]:
    """Return spellings of a header name that might bypass filtering."""
    forms = (name, name.lower(), name.upper(), name.swapcase(), name.replace("-", "_"))
    mixed = name.replace("-", "_", 1).lower()
    return sorted({form.encode() for form in (*forms, mixed)})


# ---- request header filtering ----


@pytest.mark.parametrize(
    "name",
    [
        *("Keep-Alive", "Proxy-Connection", "Proxy-Authorization", "Proxy-Authenticate"),
        *("HTTP2-Settings", "Connection", "Upgrade", "TE", "Transfer-Encoding"),
        *("X-Smartgw-Forward", "X-Smartgw-", "X-Smartgw-Request-Sent", "X-Failover-Cluster"),
        *("X-Real-IP", "CF-Connecting-IP", "X-Odd-Name", "X-Forwarded-For", "X-Forwarded-Proto"),
        *("X-Forwarded-Host", "Forwarded", "X-Request-Id", "Expect"),
    ],
)
def test_filtered_request_headers(name: str) -> None:
    """Hop-by-hop, gateway, reserved and configured headers are removed; `_` equals `-`."""
    values = {"Transfer-Encoding": b"chunked", "Expect": b"100-continue"}
    for spelling in spellings(name):
        sent = request(b"X-A: 1", spelling + b": " + values.get(name, b"evil"), b"X-B: 2")
        assert sent.lines == [HOST, b"X-A: 1", b"X-B: 2"]


@pytest.mark.parametrize(
    "name",
    [
        *("Via", "Cookie", "Authorization", "User-Agent", "Accept", "Trailer", "X-Original-URL"),
        *("X-HTTP-Method-Override", "Sec-WebSocket-Key", "Max-Forwards", "X-Forwarded-Port"),
        *(
            "X-Smartgw",
            "X-Smartgateway",
            "X-Real",
            "X-Real-IP2",
            "XForwardedFor",
            "X-RateLimit-Limit",
        ),
        *("Access-Control-Request-Method", "Origin", "Set-Cookie", "X-Failover", "Keep-Alives"),
    ],
)
def test_forwarded_request_headers(name: str) -> None:
    """All other headers pass unchanged, in order and with duplicates."""
    lines = [name.encode() + b": 1", b"X-B: 2", name.lower().encode() + b":  3 "]
    assert request(*lines).lines == [HOST, *lines]


def test_framing_in_disguise() -> None:
    """`Content_Length` and `Transfer_Encoding` never reach an app that reads `_` as `-`."""
    sent = request(b"Content_Length: 5", b"transfer_encoding: chunked", b"X-A: 1")
    assert (sent.lines, sent.length) == ([HOST, b"X-A: 1"], 0)


@pytest.mark.parametrize(
    "name",
    [
        *("Keep-Alive", "Proxy-Authenticate", "Proxy-Connection", "TE", "Upgrade", "X-Request-Id"),
        *("X-RateLimit-Limit", "X-RateLimit-Reset", "RateLimit", "RateLimit-Policy", "RateLimit-X"),
        *("X-Failover-Cluster", "X-Smartgw-Request-Sent"),
    ],
)
def test_filtered_response_headers(name: str) -> None:
    """Reserved, rate limit and hop-by-hop headers from an app are removed."""
    for spelling in spellings(name):
        lines = [b"HTTP/1.1 200 OK", b"X-A: 1", spelling + b": 1", b"X-B: 2"]
        response = parse_response(b"\r\n".join(lines), RESPONSE_NAMES, HeadLimits(), b"GET")
        headers.remove_lines(response, headers.rate_limit_indexes(response))
        assert response.lines == [b"X-A: 1", b"X-B: 2"]


def test_forwarded_response_headers() -> None:
    """Set-Cookie lines stay separate and in order, and the rest is unchanged."""
    lines = [b"Set-Cookie: a=1", b"X-A: 1", b"set-cookie: b=2", b"X-A: 2", b"SET-COOKIE: c=3"]
    lines += [b"Server: x", b"Via: 1.1 app", b"Retry-After: 1", b"X-Rate: 1", b"Trailer: X-T"]
    head = b"\r\n".join([b"HTTP/1.1 200 OK", *lines, b"Set_Cookie: d=4"])
    response = parse_response(head, RESPONSE_NAMES, HeadLimits(), b"GET")
    assert response.lines == lines
    assert response.marked == [0, 2, 4]


# ---- the upstream request ----


def upstream_lines(sent: RequestHead, upgrade: bytes | None = None) -> list[bytes]:
    """Return the lines that a host receives for a request from 203.0.113.9."""
    lines = FORWARDING.lines("203.0.113.9", b"http", sent.authority)
    head = headers.upstream_head(sent, lines, b"id-1", upgrade)
    assert head.endswith(b"\r\n\r\n")
    return head[:-4].split(b"\r\n")


GATEWAY_HEADERS = [
    b"X-Forwarded-For: 203.0.113.9",
    b"X-Forwarded-Proto: http",
    b"X-Forwarded-Host: shop.apps.test",
    b"Forwarded: for=203.0.113.9;host=shop.apps.test;proto=http",
    b"Via: 1.1 eu-1",
]


def test_head() -> None:
    """The client's forwarding headers are replaced, and Via is appended to."""
    sent = request(b"X-Forwarded-For: 6.6.6.6", b"Via: 1.1 c", b"Forwarded: for=x", b"X-A: 1")
    assert upstream_lines(sent) == [
        *(b"GET /p?q HTTP/1.1", HOST, b"Via: 1.1 c", b"X-A: 1"),
        *(*GATEWAY_HEADERS, b"X-Request-Id: id-1"),
    ]


@pytest.mark.parametrize(
    ("line", "lines", "added"),
    [
        (b"GET / HTTP/1.1", [], []),
        (b"GET / HTTP/1.0", [b"Connection: keep-alive"], []),
        (b"POST / HTTP/1.1", [b"Transfer-Encoding: chunked"], [b"Transfer-Encoding: chunked"]),
        (b"POST / HTTP/1.1", [b"Expect: 100-continue"], [b"Expect: 100-continue"]),
        (b"POST / HTTP/1.0", [b"Expect: 100-continue"], []),
        (b"GET / HTTP/1.1", [b"TE: trailers"], [b"TE: trailers", b"Connection: TE"]),
        (b"GET / HTTP/1.1", [b"te: gzip,\tTrailers "], [b"TE: trailers", b"Connection: TE"]),
        (b"GET / HTTP/1.1", [b"TE: gzip", b"TE: trailers"], [b"TE: trailers", b"Connection: TE"]),
        (b"GET / HTTP/1.1", [b"TE: trailers;q=0"], []),
        (b"GET / HTTP/1.1", [b"TE: gzip, xtrailers"], []),
        (b"GET / HTTP/1.1", [b"TE:"], []),
    ],
)
def test_hop_by_hop_headers_are_regenerated(
    line: bytes, lines: list[bytes], added: list[bytes]
) -> None:
    """Framing, TE and Expect are set again for the upstream connection."""
    sent = upstream_lines(request(*lines, line=line))
    assert sent == [line[:-1] + b"1", HOST, *GATEWAY_HEADERS, *added, b"X-Request-Id: id-1"]


FIELDS = st.sampled_from(
    [
        *(b"X-A: 1", b"X-a:2", b"Cookie: a=b", b"Via: 1.0 v", b"User-Agent: u", b"Accept: */*"),
        *(b"X-Forwarded-For: 6.6.6.6", b"x_forwarded_for: 6.6.6.6", b"Forwarded: for=6.6.6.6"),
        *(
            b"X-Real-IP: 6.6.6.6",
            b"X-Request-Id: evil",
            b"X-Smartgw-Forward: evil",
            b"TE: trailers",
        ),
        *(b"Connection: X-A, X-Forwarded-For, Host, Via", b"Connection: close", b"Upgrade: h2c"),
        *(b"Connection: content-length, transfer-encoding", b"Content_Length: 9"),
        *(b"Connection: upgrade", b"X-Forwarded-Host: evil", b"X-Forwarded-Proto: gopher"),
    ]
)
FRAMING = st.sampled_from([b"X-N: 1", b"Content-Length: 3", b"Transfer-Encoding: chunked"])


@given(st.lists(FIELDS, max_size=8), FRAMING)
def test_upstream_head_parses_the_same_way(lines: list[bytes], framing: bytes) -> None:
    """The head is well formed, keeps its framing and has no spoofed headers."""
    sent = request(*lines, framing, line=b"POST /p HTTP/1.1")
    head = b"\r\n".join(upstream_lines(sent))
    reparsed = parse_request(head, NAMES, HeadLimits())
    assert (reparsed.method, reparsed.target, reparsed.authority) == (
        b"POST",
        b"/p",
        sent.authority,
    )
    assert reparsed.length == sent.length
    assert b"evil" not in head
    assert b"6.6.6.6" not in head
    assert b"gopher" not in head
    assert b"h2c" not in head
    names = [line.partition(b":")[0].lower() for line in head.split(b"\r\n")]
    for name in (b"host", b"x-forwarded-for", b"x-forwarded-host", b"forwarded", b"x-request-id"):
        assert names.count(name) == 1
    assert names.count(b"transfer-encoding") == (sent.length == CHUNKED)
    assert (
        head.endswith(b"Via: 1.1 eu-1\r\nX-Request-Id: id-1")
        or b"TE: trailers" in head
        or (sent.length == CHUNKED)
    )
    via = [line for line in head.split(b"\r\n") if line.startswith(b"Via")]
    assert len(via) == 1 + lines.count(b"Via: 1.0 v")


@pytest.mark.parametrize(
    ("text", "preserved"),
    [
        *((b"a", True), (b"A-z.0:9_-", True), (b"x" * 64, True)),
        *((b"", False), (b"x" * 65, False), (b"a b", False), (b"a,b", False), (b"a/b", False)),
        *((b"a\n", False), (b"\xe9", False), (b'"', False), (b"a\x00", False), (b"<", False)),
    ],
)
def test_request_id(text: bytes, preserved: bool) -> None:
    """`X-Request-Id` is kept if it matches `[A-Za-z0-9._:-]{1,64}`, or else generated."""
    assert headers.is_request_id(text) is preserved


def test_first_value() -> None:
    """Header lookup is case-insensitive and trims whitespace."""
    lines = [b"X-Accept: no", b"ACCEPT:\t text/html ", b"Accept: x"]
    assert headers.first_value(lines, b"accept") == b"text/html"
    assert headers.first_value(lines, b"origin") is None


# ---- trailers ----


def test_trailers() -> None:
    """Trailers are filtered like headers and never carry framing or routing headers."""
    passing = [b"X-T: 1", b"x-t:", b"Server-Timing: a", b"Digest: x", b"ETag: y", b"grpc-status: 0"]
    stopped = [
        *(b"Content-Length: 3", b"Transfer-Encoding: chunked", b"Host: evil", b"TE: trailers"),
        *(b"Connection: close", b"Upgrade: h2c", b"Expect: 100-continue", b"Trailer: X-T"),
        *(b"Via: 1.1 x", b"Content-Type: a/b", b"Content-Encoding: gzip", b"Content-Range: x"),
        *(b"Authorization: x", b"Cookie: a=b", b"If-None-Match: x", b"Range: bytes=0-1"),
        *(b"Cache-Control: no-store", b"Max-Forwards: 0", b"Location: /", b"Keep-Alive: x"),
        *(b"X-Smartgw-Forward: x", b"x_smartgw_forward: x", b"Content_Type: a/b"),
        *(b"Proxy-Connection: x", b"CACHE-control: x", b"content_length: 1"),
    ]
    request_only = [
        b"X-Forwarded-For: 6.6.6.6",
        b"x_forwarded_for: 6",
        b"X-Real-IP: 6",
        b"Forwarded: x",
    ]
    request_only += [b"X-Request-Id: 1", b"X-Forwarded-Host: evil", b"CF_Connecting-IP: 6"]
    mixed = [*stopped[:9], *passing[:3], *request_only, *stopped[9:], *passing[3:]]
    assert headers.passing_trailers(mixed, NAMES) == passing
    response_only = [
        b"Set-Cookie: a=b",
        b"X-RateLimit-Limit: 1",
        b"RateLimit: x",
        b"X-Failover-Cluster: x",
    ]
    response_only += [b"Access-Control-Allow-Origin: *", b"set_cookie: a", b"X-Request-Id: 1"]
    assert headers.passing_trailers([*stopped, *response_only, *passing], RESPONSE_NAMES) == passing


# ---- upgrades ----

KEY = b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ=="
ALLOWED = frozenset((b"websocket", b"custom/1"))


@pytest.mark.parametrize(
    ("line", "lines", "protocol"),
    [
        (b"GET /ws HTTP/1.1", [b"Upgrade: websocket", KEY], b"websocket"),
        (
            b"GET /ws HTTP/1.1",
            [
                b"Upgrade: WebSocket",
                KEY.lower().replace(b"dghliihnhbxbszsbub25jzq", b"dGhlIHNhbXBsZSBub25jZQ"),
            ],
            b"websocket",
        ),
        (b"GET /ws HTTP/1.1", [b"Upgrade: h2c, websocket", KEY], b"websocket"),
        (b"GET /ws HTTP/1.1", [b"Upgrade: custom/1"], b"custom/1"),
        (b"GET /ws HTTP/1.1", [b"Upgrade: h2c"], None),
        (b"GET /ws HTTP/1.1", [b"Upgrade: TLS/1.0, HTTP/1.1"], None),
        (b"GET /ws HTTP/1.1", [b"Upgrade: foo"], None),
        (b"GET /ws HTTP/1.1", [b"Upgrade: custom/2"], None),
        (b"GET /ws HTTP/1.1", [b"Upgrade: websocket"], None),
        (b"GET /ws HTTP/1.1", [b"Upgrade: websocket", KEY, KEY], None),
        (b"GET /ws HTTP/1.1", [b"Upgrade: websocket", KEY[:-2]], None),
        (b"GET /ws HTTP/1.1", [b"Upgrade: websocket", b"Sec-WebSocket-Key: AAAA"], None),
        (b"GET /ws HTTP/1.1", [b"Upgrade: websocket", b"Sec-WebSocket-Key: \xff"], None),
        (b"GET /ws HTTP/1.1", [b"Upgrade: websocket", b"Sec_WebSocket_Key: AAAA"], None),
        (b"GET /ws HTTP/1.1", [b"Upgrade: websocket", KEY, b"Connection: sec-websocket-key"], None),
        (b"GET /ws HTTP/1.1", [b"Upgrade: websocket", KEY, b"Content-Length: 1"], None),
        (b"GET /ws HTTP/1.1", [b"Upgrade: websocket", KEY, b"Transfer-Encoding: chunked"], None),
        (b"POST /ws HTTP/1.1", [b"Upgrade: websocket", KEY], None),
        (b"GET /ws HTTP/1.0", [b"Upgrade: websocket", KEY], None),
        (b"GET /ws HTTP/1.1", [KEY], None),
    ],
)
def test_upgrade_to_try(line: bytes, lines: list[bytes], protocol: bytes | None) -> None:
    """Only `websocket` is upgraded by default, and never h2c or TLS (R30)."""
    sent = request(b"Connection: Upgrade", *lines, line=line)
    assert headers.upgrade_to_try(sent, ALLOWED) == protocol
    head = upstream_lines(sent, upgrade=protocol)
    assert (b"Connection: Upgrade" in head) is (protocol is not None)
    assert [item for item in head if item.lower().startswith(b"upgrade")] == (
        [b"Upgrade: " + protocol] if protocol is not None else []
    )


def test_websocket_accept() -> None:
    """A valid 101 has the accept value for the key (the example in RFC 6455 1.3)."""
    assert headers.websocket_accept(request(KEY)) == b"s3pPLMBiTxaQ9kYGzzhZRbK+xOo="


# ---- peer responses ----

LIMIT_LINES = (
    *(b"X-RateLimit-Remaining: 599", b"X-RateLimit-Reset: 60"),
    *(b'RateLimit-Policy: "app";q=600;w=60', b'RateLimit: "app";r=599;t=60'),
)


def test_peer_rate_limit_values_are_not_cached() -> None:
    """A peer's remaining requests are not cached, because they change every time."""
    names = headers.peer_response_names()
    head = b"\r\n".join((b"HTTP/1.1 200 OK", *LIMIT_LINES))
    assert parse_response(head, names, HeadLimits(), b"GET").lines == list(LIMIT_LINES)
    assert list(names.lines) == [b"X-RateLimit-Reset: 60", b'RateLimit-Policy: "app";q=600;w=60']


def test_marks_follow_their_lines_when_others_are_removed() -> None:
    raw = b"HTTP/1.1 200 OK\r\nRateLimit: a\r\nContent-Length: 5\r\nAge: 1\r\nSet-Cookie: a=b"
    head = parse_response(raw, RESPONSE_NAMES, HeadLimits(), b"GET")
    headers.remove_lines(head, headers.rate_limit_indexes(head))
    headers.make_chunked(head)
    assert (head.lines, head.marked) == ([b"Age: 1", b"Set-Cookie: a=b"], [1])
