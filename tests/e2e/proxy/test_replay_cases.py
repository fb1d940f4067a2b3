"""Bugs reported against other proxies, replayed against a real gateway and a verified host."""

import contextlib
import json
import threading
import time
from typing import Any

import pytest

from tests.support.apps.upstreams import Connection, Request, blackhole, per_request, respond_raw
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, Host, MakeHost, wait_until
from tests.support.hosts.tunnel_hosts import MakeAnyHost
from tests.support.processes.servers import WAIT_TIMEOUT

pytestmark = pytest.mark.smoke


@pytest.fixture(scope="module")
def echo(cluster: Cluster, gateway: Gateway) -> Any:
    """A host that echoes every request as JSON."""
    host = cluster.host()
    yield host
    host.stop()


def raw_exchange(gateway: Gateway, raw: bytes) -> tuple[int, bool]:
    """Send raw bytes. Return the first response's status and whether the connection was closed."""
    with gateway.downstream() as client:
        client.send(raw)
        answer = client.read_response()
        return answer.status, client.closed()


def matching_requests(host: Host, marker: str) -> list[Request]:
    """Return the host's requests whose raw target contains `marker`."""
    return [r for r in host.upstream.requests if marker.encode() in r.raw_target]


# --- hostname


def test_r01_trailing_dot(gateway: Gateway, echo: Host) -> None:
    """R01, 3.2: one trailing dot is dropped for routing and forwarded unchanged."""
    answer = gateway.request(f"{echo.hostname}.", "/r01")
    assert answer.status == 200
    assert matching_requests(echo, "/r01")[0].header("host") == f"{echo.hostname}."


def test_r02_upper_case_hostname(gateway: Gateway, echo: Host) -> None:
    """R02, 3.2: hostnames are compared in lower case."""
    assert gateway.request(echo.hostname.upper(), "/r02").status == 200
    assert len(matching_requests(echo, "/r02")) == 1


@pytest.mark.parametrize(
    ("hostname", "status"),
    [("", 400), ("127.0.0.1", 404), ("[::1]", 404), ("{app}:8443", 200), ("{app}:", 200)],
)
def test_r03_empty_address_and_port(
    gateway: Gateway, echo: Host, hostname: str, status: int
) -> None:
    """R03, 3.2, 3.4: an empty Host gets an uncacheable 400, an IP address is an unknown hostname,
    and a port is ignored.
    """
    answer = gateway.request(hostname.format(app=echo.hostname), "/r03")
    assert answer.status == status
    if status != 200:
        assert answer.header("cache-control") == "no-store"
    if status == 404:
        assert b"unknown_host" in answer.body


def test_r04_raw_utf8_hostname(gateway: Gateway, echo: Host) -> None:
    """R04, 3.2: raw UTF-8 in the hostname gets a 400 and closes the connection."""
    raw = f"GET / HTTP/1.1\r\nHost: münchen.{BASE_DOMAIN}\r\n\r\n".encode()
    assert raw_exchange(gateway, raw) == (400, True)


@pytest.mark.parametrize(
    "line",
    [
        "Host: {app}\r\nHost: {app}",
        "Host: {app}\r\nHost: other",
        "Host: a b",
        "Host: {app},{app}",
        "Host: x@{app}",
        "Host: [::1",
        "Host: {app}:80:80",
        "Host: {app}:x",
        "Host: {app}/x",
        "Host: {app}?x",
        "Host: {app}%20",
        "X-Nothing: 1",
    ],
)
def test_r06_invalid_hosts(gateway: Gateway, echo: Host, line: str) -> None:
    """R06, 3.2: a missing, duplicate or invalid Host gets a 400 and closes the connection."""
    raw = f"GET /r06bad HTTP/1.1\r\n{line.format(app=echo.hostname)}\r\n\r\n".encode()
    assert raw_exchange(gateway, raw) == (400, True)
    assert matching_requests(echo, "/r06bad") == []


def test_r06_absolute_form_wins(gateway: Gateway, echo: Host) -> None:
    """R06, 3.2: an absolute-form target overrides the Host header, also in the
    forwarded request.
    """
    raw = (
        f"GET http://{echo.hostname}/r06abs HTTP/1.1\r\nHost: other.{BASE_DOMAIN}\r\n"
        "Connection: close\r\n\r\n"
    )
    assert raw_exchange(gateway, raw.encode()) == (200, True)
    request = matching_requests(echo, "/r06abs")[0]
    assert request.header("host") == echo.hostname
    assert request.raw_target == b"/r06abs"


def test_r06_absolute_form_needs_one_host(gateway: Gateway, echo: Host) -> None:
    """R06, 3.2: HTTP/1.1 requires exactly one Host header, even with an absolute-form target."""
    raw = f"GET http://{echo.hostname}/r06none HTTP/1.1\r\n\r\n".encode()
    assert raw_exchange(gateway, raw) == (400, True)
    assert matching_requests(echo, "/r06none") == []


def test_r07_wildcard_covers_one_label(gateway: Gateway, make_host: MakeHost) -> None:
    """R07, 3.3: `a.b.<base>` and the bare base domain are unknown, even if an app is named `*`."""
    host = make_host(app="*")
    plain = make_host()
    assert gateway.request(f"a.{plain.hostname}").status == 404
    assert gateway.request(BASE_DOMAIN).status == 404
    assert gateway.request(f"anything.{BASE_DOMAIN}").status == 404
    assert host.upstream.requests == []


# --- discovery


@pytest.mark.extended
def test_r11_stale_hosts_without_a_leave(gateway: Gateway, make_host: MakeHost) -> None:
    """R11, 3.7: when three of six hosts die without a leave message, every request
    still succeeds.
    """
    first = make_host()
    hosts = [first, *(make_host(app=first.app) for _ in range(5))]
    for host in hosts[:3]:
        host.cluster.heartbeating.discard(host)
        host.upstream.kill()
    statuses = [gateway.request(first.hostname).status for _ in range(30)]
    assert statuses == [200] * 30
    # A host that refuses connections is challenged immediately and removed from rotation.
    wait_until(lambda: all(gateway.state(h.host_id) != "healthy" for h in hosts[:3]))


def test_r13_port_of_a_dead_host_is_reused(gateway: Gateway, make_host: MakeHost) -> None:
    """R13, 2.3: a program that takes over a dead host's port gets no request. The next host gets
    it.
    """
    dead = make_host()
    gateway.request(dead.hostname)
    dead.upstream.kill()
    dead.upstream.requests.clear()
    dead.upstream.responder = None
    dead.upstream.listen()
    assert gateway.request(dead.hostname, "/r13").status in (502, 503)
    alive = make_host(app=dead.app)
    assert [gateway.request(alive.hostname, "/r13").status for _ in range(10)] == [200] * 10
    leaked_targets = {r.raw_target for r in dead.upstream.requests}
    assert leaked_targets <= {b"/.well-known/smartgw/challenge"}


# --- retries and bodies


def test_r18_refused_connection_is_retried_on_next_host(
    gateway: Gateway, make_host: MakeHost
) -> None:
    """R18, 3.7: when the first host refuses the connection, the second gets the complete POST."""
    stopped_host = make_host()
    alive = make_host(app=stopped_host.app)
    stopped_host.upstream.refuse()
    body = bytes(range(256)) * 64
    for number in range(8):
        answer = gateway.request(stopped_host.hostname, f"/r18/{number}", "POST", body=body)
        assert answer.status == 200
        (request,) = matching_requests(alive, f"/r18/{number}")
        assert request.body == body


def test_r19_write_is_not_retried(gateway: Gateway, make_any_host: MakeAnyHost) -> None:
    """R19, 5, 5.5: if the host dies after receiving a POST, the client gets a 502 that says so, and
    the other host gets nothing.
    """

    def die(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        connection.reset()

    first = make_any_host(per_request(die))
    second = make_any_host(per_request(die), app=first.app)
    answer = gateway.request(first.hostname, "/r19", "POST", body=b"once")
    assert answer.status == 502
    assert answer.header("x-smartgw-request-sent") == "full"
    assert len(first.upstream.requests) + len(second.upstream.requests) == 1


def test_r21_early_413(gateway: Gateway, make_host: MakeHost) -> None:
    """R21, 3.6: a 413 sent in the middle of a 28 MB upload reaches the client in full, without a
    RST.
    """

    def refuse(connection: Connection, request: Request) -> None:
        connection.read_exactly(1000)
        connection.reply(b"too large", "413 Content Too Large", "Connection: close")
        connection.close()

    host = make_host(per_request(refuse))
    size = 28 << 20
    with gateway.downstream() as client:
        client.send(
            f"POST /r21 HTTP/1.1\r\nHost: {host.hostname}\r\n".encode(),
            b"Content-Length: %d\r\n\r\n" % size,
        )

        def upload() -> None:
            with contextlib.suppress(OSError):
                for _ in range(size >> 16):
                    client.send(bytes(1 << 16))

        sender = threading.Thread(target=upload, daemon=True)
        sender.start()
        time.sleep(0.3)
        answer = client.read_response("POST")
        assert (answer.status, answer.body, answer.complete) == (413, b"too large", True)
        assert client.closed()
    sender.join(WAIT_TIMEOUT)


def hold(connection: Connection, request: Request) -> None:
    """Read everything and never respond."""
    connection.wait_closed()


@pytest.mark.extended
@pytest.mark.parametrize("drip", [False, True])
def test_r22_deadline_in_the_middle_of_a_body(
    short_timeout_gateway: Gateway, make_host: MakeHost, drip: bool
) -> None:
    """R22, 5.1: a timeout in the middle of a chunked GET body results in a 504, without a retry on
    the other host.
    """
    first = make_host(per_request(hold))
    second = make_host(per_request(hold), app=first.app)
    started = time.monotonic()
    with short_timeout_gateway.downstream() as client:
        client.send(
            f"GET /r22 HTTP/1.1\r\nHost: {first.hostname}\r\n"
            "Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n".encode()
        )
        while drip and not client.readable(0.1):
            client.send(b"1\r\nx\r\n")
        answer = client.read_response()
    assert answer.status == 504
    assert time.monotonic() - started > 1.5
    assert len(first.upstream.requests) + len(second.upstream.requests) == 1


@pytest.mark.extended
def test_r23_hosts_that_drop_syn_packets(
    short_timeout_gateway: Gateway, make_host: MakeHost
) -> None:
    """R23, 5.1: with three hosts that never accept, the 504 or 502 arrives within a single
    deadline.
    """
    hosts = [make_host()]
    hosts += [make_host(app=hosts[0].app) for _ in range(2)]
    assert short_timeout_gateway.request(hosts[0].hostname).status == 200
    blackholes = [blackhole(host.upstream) for host in hosts]
    try:
        answer = short_timeout_gateway.request(hosts[0].hostname, "/r23")
        assert answer.status in (502, 503, 504)
    finally:
        for sockets in blackholes:
            for sock in sockets:
                sock.close()


@pytest.fixture(scope="module")
def short_timeout_gateway(cluster: Cluster, gateway: Gateway) -> Any:
    """A gateway with a 2 s response header timeout and a 0.5 s connect timeout."""
    instance = cluster.gateway(
        {"timeouts": {"response_headers": 2.0}, "upstream": {"connect_timeout": 0.5}}
    )
    yield instance
    instance.stop()


# --- protocol


def test_r24_single_100_continue_only_when_expected(gateway: Gateway, make_host: MakeHost) -> None:
    """R24, 3.5: `Expect: 100-continue` produces exactly one 100, followed by the final response."""

    def script(connection: Connection) -> None:
        while True:
            request = connection.head()
            connection.send(b"HTTP/1.1 100 Continue\r\n\r\n")
            connection.read_body(request)
            connection.reply(request.body)

    host = make_host(script)
    with gateway.downstream() as client:
        client.send(
            f"POST /r24 HTTP/1.1\r\nHost: {host.hostname}\r\nContent-Length: 2\r\n"
            "Expect: 100-continue\r\n\r\n".encode()
        )
        assert client.head().status == 100
        client.send(b"hi")
        answer = client.read_response("POST")
        assert (answer.status, answer.body, answer.interim) == (200, b"hi", [])
    plain = gateway.request(host.hostname, "/r24", "POST", body=b"hi")
    assert (plain.status, plain.interim) == (200, [])


def test_r24_final_response_instead_of_100(gateway: Gateway, make_host: MakeHost) -> None:
    """R24: no 100 is sent after a final response, and the body is not parsed as another request."""
    refuse = per_request(lambda connection, request: connection.reply(b"no", "403 Forbidden"))
    host = make_host(refuse)
    with gateway.downstream() as client:
        client.send(
            f"POST /r24f HTTP/1.1\r\nHost: {host.hostname}\r\nContent-Length: 20\r\n"
            "Expect: 100-continue\r\n\r\n".encode()
        )
        answer = client.read_response("POST")
        assert (answer.status, answer.interim) == (403, [])
        client.closed(0.5)
        assert b"100 Continue" not in client.received


def test_r24_unknown_expectation(gateway: Gateway, echo: Host) -> None:
    """R24: an unknown expectation gets a 417 (RFC 9110 10.1.1) and is not forwarded."""
    assert (
        gateway.request(echo.hostname, "/r24u", "POST", "Expect: 200-ok", body=b"x").status == 417
    )
    assert matching_requests(echo, "/r24u") == []


@pytest.mark.parametrize("announced", [True, False])
def test_r26_trailers(gateway: Gateway, make_host: MakeHost, announced: bool) -> None:
    """R26, 3.5: trailers are forwarded whether or not they were declared or follow a body, except
    for framing and routing headers.
    """
    trailer = b"Trailer: X-Sum\r\n" if announced else b""
    raw = (
        b"HTTP/1.1 200 OK\r\n" + trailer + b"Transfer-Encoding: chunked\r\n\r\n"
        b"0\r\nX-Sum: 7\r\nContent-Length: 5\r\nX-Failover-Cluster: c9\r\n\r\n"
    )
    host = make_host(respond_raw(raw))
    answer = gateway.request(host.hostname, "/r26", "GET", "TE: trailers")
    assert answer.complete
    assert answer.trailers == [(b"X-Sum", b"7")]


def test_r26_request_trailers(gateway: Gateway, make_host: MakeHost) -> None:
    """R26, 3.5: request trailers are filtered by the same rules as headers."""
    host = make_host()
    with gateway.downstream() as client:
        client.send(
            f"POST /r26 HTTP/1.1\r\nHost: {host.hostname}\r\n".encode(),
            b"Transfer-Encoding: chunked\r\n\r\n"
            b"2\r\nhi\r\n0\r\nX-Sum: 7\r\nX_Forwarded-For: 1.2.3.4\r\nHost: other\r\n\r\n",
        )
        assert client.read_response("POST").status == 200
    (request,) = matching_requests(host, "/r26")
    assert (request.body, request.trailers) == (b"hi", [(b"X-Sum", b"7")])


@pytest.mark.parametrize(
    "fields",
    [
        ("Connection:", "Connection: X-Forwarded-For"),
        ("Connection: X-Forwarded-For, X-Forwarded-Host, Forwarded, Via",),
        ("Connection: host, content-length, x-forwarded-proto, x-request-id",),
    ],
)
def test_r27_connection_header_cannot_remove_gateway_headers(
    gateway: Gateway, echo: Host, fields: tuple[str, ...]
) -> None:
    """R27, 3.5: listing framing headers, Host or gateway headers in Connection does not remove
    them.
    """
    marker = f"/r27/{len(echo.upstream.requests)}"
    answer = gateway.request(echo.hostname, marker, "POST", *fields, body=b"body")
    assert answer.status == 200
    (request,) = matching_requests(echo, marker)
    assert request.header("host") == echo.hostname
    assert request.body == b"body"
    assert request.header("x-forwarded-for") == "127.0.0.1"
    for name in ("x-forwarded-proto", "x-forwarded-host", "forwarded", "via", "x-request-id"):
        assert request.header(name), name


def test_r34_conflicting_framing(gateway: Gateway, echo: Host) -> None:
    """R34: Content-Length that is duplicated or combined with Transfer-Encoding gets a 400 and
    closes the connection.
    """
    for lines in (
        "Content-Length: 5\r\nTransfer-Encoding: chunked",
        "Content-Length: 5\r\nContent-Length: 6",
        "Content-Length: 5\r\nContent-Length: 5",
    ):
        raw = f"POST /r34 HTTP/1.1\r\nHost: {echo.hostname}\r\n{lines}\r\n\r\nhello".encode()
        assert raw_exchange(gateway, raw) == (400, True), lines
    assert matching_requests(echo, "/r34") == []


@pytest.mark.parametrize("size", ["0x3", "1_0", "+3", "-3", "", "3;a\rb", " 3", "3\n", "g"])
def test_r35_chunk_sizes(gateway: Gateway, make_host: MakeHost, size: str) -> None:
    """R35: a non-hexadecimal chunk size gets a 400 and closes the connection. The host never
    receives a complete request.
    """
    host = make_host()
    raw = (
        f"POST /r35 HTTP/1.1\r\nHost: {host.hostname}\r\nTransfer-Encoding: chunked\r\n\r\n"
        f"{size}\r\nabc\r\n0\r\n\r\n"
    )
    assert raw_exchange(gateway, raw.encode()) == (400, True)
    assert [r for r in host.upstream.requests if r.complete] == []


@pytest.mark.parametrize(
    "length", ["+3", "1_0", "", "3 3", "3,3", "0x3", "-0", "99999999999999999999"]
)
def test_r35_content_lengths(gateway: Gateway, echo: Host, length: str) -> None:
    """R35: a non-numeric Content-Length gets a 400 and closes the connection."""
    raw = f"POST /r35l HTTP/1.1\r\nHost: {echo.hostname}\r\nContent-Length: {length}\r\n\r\nabc"
    assert raw_exchange(gateway, raw.encode()) == (400, True)
    assert matching_requests(echo, "/r35l") == []


@pytest.mark.parametrize(
    "line",
    [
        b"X: a\0b",
        b"X: a\rb",
        b"X: a\nY: b",
        b"X : a",
        b"X\xa0: a",
        b": a",
        b"X",
        b"X: a\r\n b",
        b" X: a",
        b"X(y): a",
    ],
)
def test_r36_malformed_header_lines(gateway: Gateway, echo: Host, line: bytes) -> None:
    """R36: control characters, invalid names, a missing colon, line folding and a bare LF get a 400
    and close the connection.
    """
    raw = b"GET /r36 HTTP/1.1\r\nHost: %s\r\n%s\r\n\r\n" % (echo.hostname.encode(), line)
    assert raw_exchange(gateway, raw) == (400, True)
    assert matching_requests(echo, "/r36") == []


@pytest.mark.parametrize(
    ("lines", "version"),
    [
        ("Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked", "1.1"),
        ("Transfer-Encoding: ,chunked", "1.1"),
        ("Transfer-Encoding: chunked, gzip", "1.1"),
        ("Transfer-Encoding: xchunked", "1.1"),
        ("Transfer-Encoding: identity", "1.1"),
        ("Transfer-Encoding: chunked", "1.0"),
    ],
)
def test_r37_transfer_codings(gateway: Gateway, echo: Host, lines: str, version: str) -> None:
    """R37: duplicate, empty or unknown transfer codings, and any coding in HTTP/1.0, get a 400 or
    501 and close the connection.
    """
    raw = f"POST /r37 HTTP/{version}\r\nHost: {echo.hostname}\r\n{lines}\r\n\r\n0\r\n\r\n"
    status, closed = raw_exchange(gateway, raw.encode())
    assert (status in (400, 501), closed) == (True, True)
    assert matching_requests(echo, "/r37") == []


@pytest.mark.parametrize("method", ["CONNECT", "TRACE"])
def test_r38_connect_and_trace(gateway: Gateway, echo: Host, method: str) -> None:
    """R38, 3.5: CONNECT and TRACE get a 405 and are not forwarded."""
    raw_target, hostname = "/r38", echo.hostname
    if method == "CONNECT":
        raw_target = hostname = f"{echo.hostname}:80"
    before = len(echo.upstream.requests)
    with gateway.downstream() as client:
        client.send(f"{method} {raw_target} HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
        assert client.read_response().status == 405
    assert len(echo.upstream.requests) == before


@pytest.mark.parametrize(
    "raw_target",
    [
        "/a%2Fb%27c%3Bd/%2520?x=%21&y=a+b",
        "//x//y",
        "/?",
        "/a/../b/./c",
        "/%7euser/;p=1?q",
        "/a%00b",
        "/q?a=b?c=/d",
    ],
)
def test_r39_raw_target(gateway: Gateway, echo: Host, raw_target: str) -> None:
    """R39, 3.5: the target arrives byte for byte."""
    answer = gateway.request(echo.hostname, raw_target)
    assert answer.status == 200
    assert json.loads(answer.body)["raw_target"] == raw_target


def test_r41_duplicates_keep_order(gateway: Gateway, make_host: MakeHost) -> None:
    """R41, 3.5: duplicate headers stay separate and in order, in both directions."""
    host = make_host(
        respond_raw(
            b"HTTP/1.1 200 OK\r\nSet-Cookie: a=1\r\nX-A: 1\r\nSet-Cookie: b=2; Path=/\r\n"
            b"X-A: 2\r\nSet-Cookie: c=3\r\nContent-Length: 0\r\n\r\n"
        )
    )
    answer = gateway.request(host.hostname, "/r41", "GET", "X-B: 1", "Cookie: x=1", "X-B: 2")
    assert answer.header_values("set-cookie") == [b"a=1", b"b=2; Path=/", b"c=3"]
    assert answer.header_values("x-a") == [b"1", b"2"]
    (request,) = matching_requests(host, "/r41")
    sent = [(k.lower(), v) for k, v in request.headers if k.lower() in (b"x-b", b"cookie")]
    assert sent == [(b"x-b", b"1"), (b"cookie", b"x=1"), (b"x-b", b"2")]


def test_r41_duplicate_transfer_encoding_of_the_app(gateway: Gateway, make_host: MakeHost) -> None:
    """R41: a duplicate Transfer-Encoding from the app is a 502 that names the error."""
    raw = (
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n"
        b"2\r\nok\r\n0\r\n\r\n"
    )
    answer = gateway.request(make_host(respond_raw(raw)).hostname, "/r41te")
    assert answer.status == 502
    assert "http_protocol_error" in answer.header("proxy-status")
