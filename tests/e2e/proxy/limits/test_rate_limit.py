"""Rate limiting over real sockets: admission, response headers and 429 errors."""

import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.support.api import issuer as issuing
from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    accept_websocket,
    per_request,
    respond_raw,
)
from tests.support.clients.raw_http import RawResponse
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, Host, wait_until
from tests.support.gateways.generations import metric
from tests.support.gateways.policy_gateway import PolicyGateway
from tests.support.limits.rate_limits import new_caller, rate_limit_values, send_gets, statuses

# These limits are exhausted quickly and stay exhausted for the rest of a test.
LOW_LIMITS: dict[str, Any] = {
    "requests": 20,
    "unknown_hostname_requests": 6,
    "api_requests": 8,
    "window": 60,
}
API_HOSTNAME = f"api.{BASE_DOMAIN}"
TRUSTED_PROXY_SETTINGS = {"proxy": {"trusted_proxies": ["127.0.0.1/32"]}}
SMALL_APP, LISTED_APPS = "limit-small", ("limit-listed-1", "limit-listed-2")


@pytest.fixture(scope="module")
def limits_cluster() -> Iterator[Cluster]:
    """A separate cluster, so that other tests' gateways do not see these hosts."""
    cluster = Cluster("limits")
    try:
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture(scope="module")
def default_gateway(limits_cluster: Cluster) -> Gateway:
    """A gateway with the default limits."""
    return limits_cluster.gateway(
        {
            "rate_limits": {"requests": 600, "unknown_hostname_requests": 100, "api_requests": 600},
            **TRUSTED_PROXY_SETTINGS,
        }
    )


@pytest.fixture(scope="module")
def low_limit_gateway(limits_cluster: Cluster) -> Iterator[Gateway]:
    """A gateway with low limits, a public API hostname, and one app with a custom limit."""
    issuer = {
        "issuer": issuing.NAME,
        "audience": issuing.AUDIENCE,
        "jwks": issuing.key_set("k1").decode(),
        "roles": ["service"],
    }
    changes = {
        "auth": {"issuer": [issuer]},
        "rate_limits": LOW_LIMITS,
        "hostnames": [API_HOSTNAME],
        "timeouts": {"response_headers": 2.0},
        **TRUSTED_PROXY_SETTINGS,
    }
    gateway = PolicyGateway(
        limits_cluster,
        {
            SMALL_APP: {"limit": 3},
            **{app: {"origins": ["https://b.example"]} for app in LISTED_APPS},
        },
        changes,
    )
    with gateway:
        limits_cluster.gateways.append(gateway)
        yield gateway


@pytest.fixture(scope="module")
def short_window_gateway(limits_cluster: Cluster) -> Gateway:
    """A gateway whose windows are short enough for a test to wait for."""
    return limits_cluster.gateway(
        {"rate_limits": {"requests": 5, "window": 2}, **TRUSTED_PROXY_SETTINGS}
    )


@pytest.mark.smoke
def test_request_over_limit_gets_429_with_retry_after(
    limits_cluster: Cluster, default_gateway: Gateway
) -> None:
    """R01, R02: 600 requests pass as Remaining counts down. The next gets a 429 and is not
    forwarded.
    """
    host = limits_cluster.host()
    caller = new_caller()
    answers = send_gets(default_gateway, host.hostname, caller, count=600)
    assert statuses(answers) == [200] * 600
    assert [rate_limit_values(answer)[:2] for answer in answers] == [
        (600, n) for n in range(599, -1, -1)
    ]
    (refused,) = send_gets(default_gateway, host.hostname, caller)
    assert refused.status == 429
    assert rate_limit_values(refused)[:2] == (600, 0)
    wait = int(refused.header("retry-after"))
    assert 1 <= wait <= 60
    assert rate_limit_values(refused)[2] == wait
    assert len(host.upstream.requests) == 600


def exhaust_limit(gateway: Gateway, host: Host, caller: str) -> int:
    """Send requests until one is rejected, and return its Retry-After in seconds."""
    for _ in range(1_000):
        (answer,) = send_gets(gateway, host.hostname, caller)
        if answer.status == 429:
            wait = int(answer.header("retry-after"))
            assert 1 <= wait <= 2
            return wait
    raise AssertionError("never refused")


def test_retry_after_is_accurate(limits_cluster: Cluster, short_window_gateway: Gateway) -> None:
    """R03: a rejected caller is admitted after waiting exactly the Retry-After time."""
    host = limits_cluster.host()
    caller = new_caller()
    time.sleep(exhaust_limit(short_window_gateway, host, caller))
    assert statuses(send_gets(short_window_gateway, host.hostname, caller)) == [200]


def test_refused_requests_are_not_counted(
    limits_cluster: Cluster, short_window_gateway: Gateway
) -> None:
    """A caller that keeps retrying is admitted as early as a caller that waits."""
    host = limits_cluster.host()
    caller = new_caller()
    retry_at = exhaust_limit(short_window_gateway, host, caller) + time.monotonic()
    while time.monotonic() < retry_at:
        if statuses(send_gets(short_window_gateway, host.hostname, caller)) == [200]:
            return
        time.sleep(0.02)
    assert statuses(send_gets(short_window_gateway, host.hostname, caller)) == [200]


def test_429_body_explains_the_limit(limits_cluster: Cluster, low_limit_gateway: Gateway) -> None:
    """The JSON or HTML body names the limit and says how long to wait."""
    host = limits_cluster.host()
    caller = new_caller()
    send_gets(low_limit_gateway, host.hostname, caller, count=20)
    (refused,) = send_gets(low_limit_gateway, host.hostname, caller)
    error = json.loads(refused.body)["error"]
    wait = int(refused.header("retry-after"))
    assert (error["status"], error["reason"], error["retry_after"]) == (429, "rate_limited", wait)
    assert error["detail"] == (
        f"the rate limit for this app is 20 requests in 60 s; retry in {wait} s"
    )
    assert error["request_id"] == refused.header("x-request-id")
    (page,) = send_gets(low_limit_gateway, host.hostname, caller, "Accept: text/html")
    assert page.header("content-type").startswith("text/html")
    assert b"Try again in" in page.body
    assert page.header("cache-control") == "no-store"


@pytest.mark.parametrize(
    ("first", "other", "shared"),
    [
        ("2001:db8:1::1", "2001:db8:1:ffff::2", True),  # R06
        ("2001:db8:a::1", "2001:db8:b::1", False),
        ("::ffff:198.51.100.1", "198.51.100.1", True),  # R07
        ("64:ff9b::c633:6402", "198.51.100.2", True),
        ("198.51.100.3", "198.51.100.4", False),
    ],
)
def test_addresses_are_grouped_into_callers(
    limits_cluster: Cluster, default_gateway: Gateway, first: str, other: str, shared: bool
) -> None:
    """IPv6 clients are grouped by /48. IPv4-mapped and NAT64 addresses count as IPv4."""
    host = limits_cluster.host()
    send_gets(default_gateway, host.hostname, f"X-Forwarded-For: {first}")
    (answer,) = send_gets(default_gateway, host.hostname, f"X-Forwarded-For: {other}")
    assert rate_limit_values(answer)[1] == (598 if shared else 599)


def test_client_cannot_spoof_its_address(limits_cluster: Cluster) -> None:
    """R09: X-Forwarded-For is ignored unless it comes from a trusted proxy."""
    gateway = limits_cluster.gateway({"rate_limits": LOW_LIMITS})
    try:
        host = limits_cluster.host()
        fields = [f"X-Forwarded-For: 203.0.113.{n}" for n in range(21)]
        status_codes = [send_gets(gateway, host.hostname, field)[0].status for field in fields]
        assert status_codes == [200] * 20 + [429]
    finally:
        gateway.stop()


def test_app_can_have_custom_limit(limits_cluster: Cluster, low_limit_gateway: Gateway) -> None:
    """An app's own limit overrides the default."""
    host = limits_cluster.host(app=SMALL_APP)
    caller = new_caller()
    answers = send_gets(low_limit_gateway, host.hostname, caller, count=4)
    assert statuses(answers) == [200, 200, 200, 429]
    assert rate_limit_values(answers[0])[:2] == (3, 2)


# ---- unknown hostnames ----


def test_unknown_hostnames_share_one_window(low_limit_gateway: Gateway) -> None:
    """R10: after too many requests for unknown hostnames, every unknown hostname gets a 429."""
    caller = new_caller()
    answers = [send_gets(low_limit_gateway, f"no-{n}.{BASE_DOMAIN}", caller)[0] for n in range(8)]
    assert statuses(answers) == [404] * 6 + [429] * 2
    assert [rate_limit_values(answer)[:2] for answer in answers[:6]] == [
        (6, n) for n in range(5, -1, -1)
    ]
    assert "unknown hostnames" in json.loads(answers[6].body)["error"]["detail"]
    assert answers[6].header("retry-after")


def test_malformed_requests_keep_their_400(low_limit_gateway: Gateway) -> None:
    """Malformed requests are counted, but still get a 400 when the limit is exhausted."""
    caller = new_caller()
    request = f"GET / HTTP/1.1\r\nHost: a b\r\n{caller}\r\n\r\n".encode()
    for remaining in (5, 4, 3, 2, 1, 0, 0, 0):
        with low_limit_gateway.downstream() as client:
            client.send(request)
            answer = client.read_response()
        assert answer.status == 400
        # An unparsable request does not identify its client, so it counts against the proxy's
        # address.
        assert rate_limit_values(answer)[0] == 6
        assert rate_limit_values(answer)[1] <= remaining or remaining == 0


def test_unknown_hostnames_use_no_extra_memory(
    limits_cluster: Cluster, low_limit_gateway: Gateway
) -> None:
    """R11: unknown hostnames are neither stored nor used as metric labels."""
    caller = new_caller()
    send_gets(low_limit_gateway, "first.example", caller)
    time.sleep(1.1)  # the metric is updated once per second
    callers = metric(low_limit_gateway, "smartgw_rate_limit_callers")
    with ThreadPoolExecutor(4) as pool:
        names = (f"n{number}.unknown.example" for number in range(400))
        list(pool.map(lambda name: send_gets(low_limit_gateway, name, caller), names))
    time.sleep(1.1)
    assert metric(low_limit_gateway, "smartgw_rate_limit_callers") <= callers + 1
    assert b"unknown.example" not in low_limit_gateway.internal("/metrics")[1]
    assert metric(low_limit_gateway, 'smartgw_rate_limited_requests_total{window="unknown"}') > 0


# ---- rate limit headers ----


def stream_slowly(connection: Connection, request: Request) -> None:
    connection.send(
        b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n"
    )
    for _ in range(3):
        connection.send(b"8\r\ndata: 1\n\r\n")
        time.sleep(0.01)
    connection.send(b"0\r\n\r\n")


RESPONSE_CASES = {
    "200": (respond_raw(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"), 200),
    "204": (respond_raw(b"HTTP/1.1 204 No Content\r\n\r\n"), 204),
    "304": (respond_raw(b'HTTP/1.1 304 Not Modified\r\nETag: "a"\r\n\r\n'), 304),
    "404": (respond_raw(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n"), 404),
    "500": (respond_raw(b"HTTP/1.1 500 Oops\r\nContent-Length: 0\r\n\r\n"), 500),
    "stream": (per_request(stream_slowly), 200),
    "malformed": (respond_raw(b"HTTP/1.1 2x0 OK\r\nContent-Length: 0\r\n\r\n"), 502),
    "late": (per_request(lambda connection, request: connection.wait_closed()), 504),
    "its own": (
        respond_raw(
            b"HTTP/1.1 200 OK\r\nX-RateLimit-Limit: 7\r\nx_ratelimit_remaining: 7\r\n"
            b'RateLimit: "a";r=1;t=1\r\nRateLimit-Policy: "a";q=1;w=1\r\nRatelimit-Reset: 5\r\n'
            b"Content-Length: 0\r\n\r\n"
        ),
        200,
    ),
}


@pytest.mark.parametrize("name", RESPONSE_CASES)
def test_app_responses_have_rate_limit_headers(
    limits_cluster: Cluster, low_limit_gateway: Gateway, name: str
) -> None:
    """Every response, including streams and failures, has only the gateway's rate limit
    headers.
    """
    script, status = RESPONSE_CASES[name]
    host = limits_cluster.host(script)
    (answer,) = send_gets(low_limit_gateway, host.hostname, new_caller())
    assert answer.status == status
    assert rate_limit_values(answer)[:2] == (20, 19)
    assert not answer.header_values("ratelimit-reset")


def test_upgrade_has_rate_limit_headers(
    limits_cluster: Cluster, low_limit_gateway: Gateway
) -> None:
    """A 101 has rate limit headers."""

    def upgrade(connection: Connection, request: Request) -> None:
        accept_websocket(connection, request)
        connection.receive()

    host = limits_cluster.host(per_request(upgrade))
    with low_limit_gateway.downstream() as client:
        client.send(HANDSHAKE.format(hostname=host.hostname).encode())
        answer = client.read_response()
    assert answer.status == 101
    assert rate_limit_values(answer)[0] == 20


@pytest.mark.parametrize(
    ("request_line", "fields", "status"),
    [
        ("GET /.well-known/smartgw/challenge HTTP/1.1", "", 404),
        ("TRACE / HTTP/1.1", "", 405),
        ("GET / HTTP/3.0", "", 505),
        ("GET / HTTP/1.1", "Expect: nothing\r\n", 417),
        (f"GET /{'a' * 9000} HTTP/1.1", "", 414),
        ("GET / HTTP/1.1", f"X: {'a' * 17000}\r\n", 431),
        ("POST / HTTP/1.1", "Transfer-Encoding: gzip\r\n", 400),
        ("HEAD / HTTP/1.1", "", 503),
    ],
)
def test_gateway_errors_have_rate_limit_headers(
    limits_cluster: Cluster, low_limit_gateway: Gateway, request_line: str, fields: str, status: int
) -> None:
    """Gateway errors have rate limit headers, whether or not the app has been identified."""
    host = limits_cluster.host()
    host.stop()
    wait_until(lambda: low_limit_gateway.state(host.host_id) != "healthy")
    low_limit_gateway.wait_for_routing_table()
    with low_limit_gateway.downstream() as client:
        client.send(f"{request_line}\r\nHost: {host.hostname}\r\n{fields}\r\n".encode())
        answer = client.read_response(request_line.partition(" ")[0])
    assert answer.status == status
    assert rate_limit_values(answer)[0] in (6, 20)


def test_connection_errors_have_rate_limit_headers(limits_cluster: Cluster) -> None:
    """A 408 has rate limit headers, as does the response to a connection over the limit."""
    gateway = limits_cluster.gateway(
        {
            "rate_limits": LOW_LIMITS,
            "timeouts": {"request_headers": 0.2},
            "limits": {"connections_per_address": 2},
        }
    )
    try:
        with gateway.downstream() as slow:
            slow.send(b"GET / HT")
            assert rate_limit_values(slow.read_response())[:2] == (6, 5)
        with gateway.downstream(), gateway.downstream(), gateway.downstream() as shed:
            answer = shed.read_response()
            assert answer.status == 503
            assert rate_limit_values(answer)[:2] == (6, 5)
    finally:
        gateway.stop()


def test_reset_is_0_when_nothing_is_counted(
    limits_cluster: Cluster, low_limit_gateway: Gateway
) -> None:
    """Reset is 0 when nothing is counted."""
    host = limits_cluster.host(app=LISTED_APPS[1])
    fields = (new_caller(), "Origin: https://a.example", "Access-Control-Request-Method: PUT")
    assert rate_limit_values(low_limit_gateway.request(host.hostname, "/", "OPTIONS", *fields)) == (
        20,
        20,
        0,
    )


def test_concurrent_requests_do_not_exceed_limit(
    limits_cluster: Cluster, default_gateway: Gateway
) -> None:
    """R13: of 200 concurrent requests with 100 remaining, exactly 100 pass."""
    host = limits_cluster.host()
    caller = new_caller()
    send_gets(default_gateway, host.hostname, caller, count=500)
    clients = [default_gateway.downstream() for _ in range(200)]
    request = f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n{caller}\r\n\r\n".encode()
    for client in clients:
        client.send(request)
    status_codes = [client.read_response().status for client in clients]
    for client in clients:
        client.close()
    assert status_codes.count(200) == 100
    assert status_codes.count(429) == 100


# ---- the gateway's own hostnames ----


def request_gateway_api(gateway: Gateway, target: str, *fields: str) -> RawResponse:
    return gateway.request(API_HOSTNAME, target, "GET", "X-Forwarded-Proto: https", *fields)


def test_services_have_a_separate_window(low_limit_gateway: Gateway) -> None:
    """A service is not affected by its address's limit and does not count toward it."""
    caller = new_caller()
    service = f"Authorization: Bearer {issuing.token()}"
    status_codes = [
        request_gateway_api(low_limit_gateway, "/api/v3/hosts", caller, service) for _ in range(10)
    ]
    assert statuses(status_codes) == [200] * 10
    remaining = [rate_limit_values(answer)[1] for answer in status_codes]
    assert remaining == list(range(remaining[0], remaining[0] - 10, -1))
    assert status_codes[0].header("ratelimit-policy").startswith('"service";')
    assert rate_limit_values(request_gateway_api(low_limit_gateway, "/healthz", caller))[:2] == (
        8,
        7,
    )
    for _ in range(8):
        request_gateway_api(low_limit_gateway, "/healthz", caller)
    assert request_gateway_api(low_limit_gateway, "/healthz", caller).status == 429
    assert request_gateway_api(low_limit_gateway, "/api/v3/hosts", caller, service).status == 200
    for path, status in (("/healthz", 200), ("/nowhere", 404)):
        assert request_gateway_api(low_limit_gateway, path, caller, service).status == status
        assert (
            request_gateway_api(
                low_limit_gateway, path, caller, "Authorization: Bearer none"
            ).status
            == 429
        )


def test_credential_checks_are_rate_limited(limits_cluster: Cluster) -> None:
    """Once an address has exhausted its limit, only a few more of its credentials are
    verified.
    """
    rates = {**LOW_LIMITS, "window": 60, "service_requests": 12}
    gateway = limits_cluster.gateway({"rate_limits": rates, "hostnames": [API_HOSTNAME]})
    try:
        wrong = "Authorization: Bearer none"
        status_codes = [request_gateway_api(gateway, "/api/v3/hosts", wrong) for _ in range(40)]
        assert statuses(status_codes) == [401] * 8 + [429] * 32
        assert metric(gateway, 'smartgw_rate_limited_requests_total{window="gateway"}') == 32
        # The last 20 never reached the API, where each would have cost a signature verification.
        assert metric(gateway, "smartgw_upstream_connections_total") < 40
    finally:
        gateway.stop()


def test_invalid_credentials_do_not_lock_out_a_known_jwt(limits_cluster: Cluster) -> None:
    """Any web page can make a browser at the service's address send such credentials."""
    issuer = {
        "issuer": issuing.NAME,
        "audience": issuing.AUDIENCE,
        "jwks": issuing.key_set("k1").decode(),
        "roles": ["service"],
    }
    changes = {
        "auth": {"issuer": [issuer]},
        "rate_limits": {**LOW_LIMITS, "service_requests": 12},
        "hostnames": [API_HOSTNAME],
        **TRUSTED_PROXY_SETTINGS,
    }
    gateway = limits_cluster.gateway(changes)
    try:
        caller = new_caller()

        def status_with(token: str) -> int:
            authorization = f"Authorization: Bearer {token}"
            return request_gateway_api(gateway, "/api/v3/whoami", caller, authorization).status

        known = issuing.token()
        assert status_with(known) == 200
        # Repeating a rejected credential must not earn it a window of its own.
        assert [status_with("none") for _ in range(24)] == [401] * 8 + [429] * 16
        assert status_with(issuing.token(sub="new")) == 429
        assert status_with(known) == 200
    finally:
        gateway.stop()
