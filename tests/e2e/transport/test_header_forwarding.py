"""Which headers the gateway removes, replaces, appends to or preserves."""

import json

import pytest

from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    accept_websocket,
    per_request,
    respond_raw,
)
from tests.support.clients.raw_http import RawResponse
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, wait_until
from tests.support.hosts.tunnel_hosts import MakeAnyHost, TunneledHost

pytestmark = pytest.mark.smoke

REMOVED_HEADERS = (
    "X-Real-IP",
    "True-Client-IP",
    "CF-Connecting-IP",
    "X-Host",
    "X-Original-Host",
    "X-HTTP-Host-Override",
    "X-Smartgw-Forward",
    "X-Smartgw-Anything",
    "X-Failover-Cluster",
    "Keep-Alive",
    "Proxy-Connection",
)


def forwarded_request(gateway: Gateway, make_any_host: MakeAnyHost, *fields: str) -> Request:
    """Send a GET with the given headers and return the request that the host received."""
    host = make_any_host()
    assert gateway.request(host.hostname, "/", "GET", *fields).status == 200
    (request,) = host.upstream.requests
    return request


def relayed_response(gateway: Gateway, make_any_host: MakeAnyHost, *lines: str) -> RawResponse:
    """Have a host respond with the given headers and return the response that the
    client received.
    """
    raw = "\r\n".join(["HTTP/1.1 200 OK", *lines, "Content-Length: 2", "", "ok"]).encode("latin1")
    return gateway.request(make_any_host(respond_raw(raw)).hostname)


def test_reserved_request_headers_are_removed(gateway: Gateway, make_any_host: MakeAnyHost) -> None:
    """Spoofable and gateway-reserved headers are removed, even if spelled with `_` for `-`."""
    names = [name.replace("-", symbol) for symbol in "-_.!" for name in REMOVED_HEADERS]
    names.append("X_smartgw-Mixed")
    request = forwarded_request(
        gateway, make_any_host, *(f"{name}: secret" for name in names), "X-Own: kept"
    )
    assert b"secret" not in request.head
    assert request.header("x-own") == "kept"


def test_forwarding_headers_are_replaced(gateway: Gateway, make_any_host: MakeAnyHost) -> None:
    """A client's X-Forwarded-* and Forwarded headers are replaced, however they
    are spelled.
    """
    forged = [
        *("X-Forwarded-For: 6.6.6.6", "x_forwarded_for: 6.6.6.6", "X-Forwarded_Proto: 6.6.6.6"),
        *("X-Forwarded-Host: 6.6.6.6", "Forwarded: for=6.6.6.6", "X-Forwarded-Proto: 6.6.6.6"),
        # PHP and lighttpd map these spellings to the same variable.
        *("X.Forwarded.For: 6.6.6.6", "X-Forwarded.Port: 6.6.6.6", "X~Forwarded!Ssl: 6.6.6.6"),
    ]
    request = forwarded_request(gateway, make_any_host, *forged)
    assert b"6.6.6.6" not in request.head
    assert request.header("x-forwarded-for") == "127.0.0.1"
    assert request.header("x-forwarded-proto") == "http"
    assert request.header("x-forwarded-host") == request.header("host")
    assert "for=127.0.0.1" in request.header("forwarded")


def test_via_is_appended(gateway: Gateway, make_any_host: MakeAnyHost) -> None:
    """Via is appended to, never replaced."""
    request = forwarded_request(gateway, make_any_host, "Via: 1.0 fred", "Via: 1.1 p.example")
    values = [part.strip() for value in request.header_values("via") for part in value.split(b",")]
    assert values[:2] == [b"1.0 fred", b"1.1 p.example"]
    assert len(values) == 3


@pytest.mark.parametrize(
    ("client_id", "preserved"),
    [("abc.DEF_1:2-3", True), ("x" * 64, True), ("x" * 65, False), ("a b", False), ("", False)],
)
def test_request_id(
    gateway: Gateway, make_any_host: MakeAnyHost, client_id: str, preserved: bool
) -> None:
    """A valid X-Request-Id is preserved, otherwise one is generated. Both host and client see
    it.
    """
    host = make_any_host(
        respond_raw(b"HTTP/1.1 200 OK\r\nX-Request-Id: app\r\nContent-Length: 0\r\n\r\n")
    )
    answer = gateway.request(host.hostname, "/", "GET", f"X-Request-Id: {client_id}")
    (request,) = host.upstream.requests
    assert request.header("x-request-id") == answer.header("x-request-id")
    assert (request.header("x-request-id") == client_id) == preserved


def test_duplicate_request_ids_are_ignored(gateway: Gateway, make_any_host: MakeAnyHost) -> None:
    """If there are two request ids, neither is used."""
    request = forwarded_request(gateway, make_any_host, "X-Request-Id: one", "X-Request-Id: two")
    assert request.header("x-request-id") not in ("one", "two", "")


def test_reserved_response_headers_are_removed(
    gateway: Gateway, make_any_host: MakeAnyHost
) -> None:
    """Gateway-reserved headers set by the app are removed, even if spelled with `_` for `-`.
    Other headers are preserved.
    """
    names = (
        *("X-Smartgw-Request-Sent", "x_smartgw_any", "X-Failover-Cluster", "X_Failover_Cluster"),
        *("X-RateLimit-Limit", "X-RateLimit-Anything", "RateLimit", "RateLimit-Policy"),
        *("Keep-Alive", "Proxy-Authenticate", "Proxy-Connection", "Upgrade"),
    )
    answer = relayed_response(
        gateway, make_any_host, *(f"{n}: secret" for n in names), "X-Own: kept"
    )
    assert b"secret" not in answer.head
    assert answer.header("x-own") == "kept"


@pytest.mark.parametrize("domain", [BASE_DOMAIN, f".{BASE_DOMAIN}", BASE_DOMAIN.upper(), "test"])
def test_base_domain_is_removed_from_cookies(
    gateway: Gateway, make_any_host: MakeAnyHost, domain: str
) -> None:
    """A Set-Cookie Domain attribute is removed if it is a base domain or a parent of one."""
    answer = relayed_response(
        gateway, make_any_host, f"Set-Cookie: a=1; Domain={domain}; Path=/; HttpOnly",
        f"set-cookie: b=2;domain = {domain}", f"Set-Cookie: c=3; Path=/; Domain=x.{BASE_DOMAIN}",
    )  # fmt: skip
    cookies = [value.decode() for value in answer.header_values("set-cookie")]
    assert len(cookies) == 3
    for cookie in cookies[:2]:
        assert "domain" not in cookie.lower()
    assert cookies[0].startswith("a=1;")
    assert "HttpOnly" in cookies[0]
    wait_until(lambda: "removed the Domain of a cookie" in gateway.log())
    assert cookies[2] == f"c=3; Path=/; Domain=x.{BASE_DOMAIN}"


def test_header_values_are_forwarded_unchanged(
    gateway: Gateway, make_any_host: MakeAnyHost
) -> None:
    """Non-ASCII header values and unusual reason phrases are forwarded unchanged."""
    raw = b"HTTP/1.1 299 Sonder \xe4\r\nX-A: \xe4\xff\r\nContent-Length: 0\r\n\r\n"
    host = make_any_host(respond_raw(raw))
    answer = gateway.request(host.hostname, "/", "GET", "X-B: \xe4\xff")
    # Tunnels use HTTP/2, which has no reason phrases.
    reason = b"Unknown" if isinstance(host, TunneledHost) else b"Sonder \xe4"
    assert (answer.status, answer.reason) == (299, reason)
    assert answer.header_values("x-a") == [b"\xe4\xff"]
    assert host.upstream.requests[0].header_values("x-b") == [b"\xe4\xff"]


@pytest.mark.parametrize(
    ("accept", "kind"),
    [
        ("text/html,application/xhtml+xml,*/*;q=0.8", "text/html"),
        ("application/json", "application/json"),
        ("*/*", "application/json"),
        ("", "application/json"),
    ],
)
def test_gateway_error_format(gateway: Gateway, accept: str, kind: str) -> None:
    """API clients get JSON and browsers get HTML, both with the reason, request id,
    Proxy-Status and no-store.
    """
    answer = gateway.request(f"nobody.{BASE_DOMAIN}", "/<x>", "GET", f"Accept: {accept}")
    assert answer.status == 404
    assert answer.header("content-type").startswith(kind)
    assert answer.header("cache-control") == "no-store"
    assert answer.header("proxy-status").startswith("smartgw")
    request_id = answer.header("x-request-id")
    assert request_id.encode() in answer.body
    assert b"unknown_host" in answer.body
    assert b"<x>" not in answer.body
    if kind == "application/json":
        assert json.loads(answer.body)["error"]["request_id"] == request_id


def test_error_to_head_has_no_body(gateway: Gateway) -> None:
    """RFC 9110 9.3.2: a gateway error for HEAD has no body and leaves the connection usable."""
    with gateway.downstream() as client:
        for _ in range(2):
            client.send(f"HEAD / HTTP/1.1\r\nHost: nobody.{BASE_DOMAIN}\r\n\r\n".encode())
            assert client.read_response("HEAD").status == 404
            assert not client.buffer


@pytest.mark.parametrize(
    ("method", "head"),
    [
        ("HEAD", b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n"),
        ("GET", b"HTTP/1.1 304 Not Modified\r\nContent-Length: 5\r\nETag: x\r\n\r\n"),
        ("GET", b"HTTP/1.1 204 No Content\r\n\r\n"),
        ("HEAD", b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"),
    ],
)
def test_responses_without_a_body(
    gateway: Gateway, make_any_host: MakeAnyHost, method: str, head: bytes
) -> None:
    """RFC 9112 6.3: the response ends after its headers, and both connections stay open."""
    host = make_any_host(respond_raw(head))
    with gateway.downstream() as client:
        for _ in range(3):
            client.send(f"{method} / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
            answer = client.read_response(method)
            assert answer.status == int(head.split()[1])
            if b"Content-Length" in head:
                assert answer.header("content-length") == "5"
    assert {r.connection for r in host.upstream.requests} != set()
    assert len({r.connection for r in host.upstream.requests}) == 1


@pytest.mark.parametrize("keep_alive", [True, False])
def test_http_1_0_client(gateway: Gateway, make_any_host: MakeAnyHost, keep_alive: bool) -> None:
    """RFC 9112 9.3: an HTTP/1.0 client gets no chunked encoding, and keep-alive only on request."""
    raw = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n"
    host = make_any_host(respond_raw(raw))
    header = "Connection: keep-alive\r\n" if keep_alive else ""
    with gateway.downstream() as client:
        client.send(f"GET / HTTP/1.0\r\nHost: {host.hostname}\r\n{header}\r\n".encode())
        answer = client.read_response()
        assert answer.header_values("transfer-encoding") == []
        assert (answer.body, answer.complete) == (b"ok", True)
        assert client.closed()
    (request,) = host.upstream.requests
    assert request.head.startswith(b"GET / HTTP/1.1")


def test_http_1_0_host(gateway: Gateway, make_any_host: MakeAnyHost) -> None:
    """RFC 9112 9.3: a response from an HTTP/1.0 host is reframed so that the HTTP/1.1 client's
    connection stays open.
    """

    def script(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.0 200 OK\r\n\r\nok")
        raise EOFError

    host = make_any_host(per_request(script))
    with gateway.downstream() as client:
        for _ in range(2):
            client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
            answer = client.read_response()
            assert (answer.status, answer.body, answer.framing) == (200, b"ok", "chunked")


@pytest.mark.parametrize("te", ["trailers", "trailers, deflate;q=0.5", "gzip"])
def test_te_header_is_not_forwarded(gateway: Gateway, make_any_host: MakeAnyHost, te: str) -> None:
    """RFC 9110 10.1.4: TE is hop-by-hop, so the gateway sends at most `TE: trailers`."""
    request = forwarded_request(gateway, make_any_host, f"TE: {te}", "Connection: TE")
    assert request.header("te") in ("", "trailers")


def test_base_domain_is_removed_from_interim_and_upgrade_cookies(
    gateway: Gateway, make_any_host: MakeAnyHost
) -> None:
    """A base-domain Domain attribute is also removed from Set-Cookie on a 102 and a 101."""

    def script(connection: Connection, request: Request) -> None:
        cookie = f"Set-Cookie: a=b; Domain=.{BASE_DOMAIN}; Path=/\r\n".encode()
        connection.send(b"HTTP/1.1 102 Processing\r\n", cookie, b"\r\n")
        accept_websocket(connection, request, headers=cookie)
        connection.wait_closed()
        raise EOFError

    host = make_any_host(per_request(script))
    with gateway.downstream() as client:
        client.send(HANDSHAKE.format(hostname=host.hostname).encode())
        answer = client.final_head()
    assert (answer.status, [interim.status for interim in answer.interim]) == (101, [102])
    assert [response.header("set-cookie") for response in (*answer.interim, answer)] == [
        "a=b; Path=/"
    ] * 2
