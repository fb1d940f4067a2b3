"""Rate limiting over real sockets: admission, response headers and 429 errors (contract 6)."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.support.api import issuer as issuing
from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, Host, wait_until
from tests.support.generations import metric
from tests.support.policy_gateway import PolicyGateway
from tests.support.rate_limits import new_caller, rate_limit_values, send_gets, statuses
from tests.support.raw_http import RawResponse
from tests.support.upstreams import HANDSHAKE, Connection, Request, accept, answering, each

# These limits are exhausted quickly and stay exhausted for the rest of a test.
SHORT: dict[str, Any] = {
    "requests": 20,
    "unknown_hostname_requests": 6,
    "api_requests": 8,
    "window": 60,
}
OWN = f"api.{BASE_DOMAIN}"
BEHIND = {"proxy": {"trusted_proxies": ["127.0.0.1/32"]}}
SMALL_APP, LISTED_APPS = "limit-small", ("limit-listed-1", "limit-listed-2")


@pytest.fixture(scope="module")
def place() -> Iterator[Cluster]:
    """A separate cluster, so that other tests' gateways do not see these hosts."""
    cluster = Cluster("limits", enrolled=40)
    try:
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture(scope="module")
def usual(place: Cluster) -> Gateway:
    """A gateway with the default limits."""
    return place.gateway(
        {
            "rate_limits": {"requests": 600, "unknown_hostname_requests": 100, "api_requests": 600},
            **BEHIND,
        }
    )


@pytest.fixture(scope="module")
def short(place: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Gateway]:
    """A gateway with low limits, a public API hostname, and one app with a custom limit."""
    keys = tmp_path_factory.mktemp("limits") / "keys.json"
    keys.write_bytes(issuing.key_set("k1"))
    changes = {
        "rate_limits": SHORT,
        "hostnames": [OWN],
        "timeouts": {"response_headers": 2.0},
        **BEHIND,
    }
    gateway = PolicyGateway(
        place,
        {
            SMALL_APP: {"limit": 3},
            **{app: {"origins": ["https://b.example"]} for app in LISTED_APPS},
        },
        changes,
    )
    text = gateway.config.read_text()
    gateway.config.write_text(
        f'{text}\n[[auth.issuer]]\nissuer = "{issuing.NAME}"\naudience = "{issuing.AUDIENCE}"\n'
        f'jwks_file = "{keys}"\nroles = ["service"]\n'
    )
    with gateway:
        place.gateways.append(gateway)
        yield gateway


@pytest.fixture(scope="module")
def brief(place: Cluster) -> Gateway:
    """A gateway whose windows are short enough for a test to wait for."""
    return place.gateway({"rate_limits": {"requests": 5, "window": 2}, **BEHIND})


def test_600_pass_and_the_next_is_told_how_long(place: Cluster, usual: Gateway) -> None:
    """R01, R02: 600 requests pass as Remaining counts down. The next gets a 429 and is not
    forwarded.
    """
    host = place.host()
    caller = new_caller()
    answers = send_gets(usual, host.hostname, caller, count=600)
    assert statuses(answers) == [200] * 600
    assert [rate_limit_values(answer)[:2] for answer in answers] == [
        (600, n) for n in range(599, -1, -1)
    ]
    (refused,) = send_gets(usual, host.hostname, caller)
    assert refused.status == 429
    assert rate_limit_values(refused)[:2] == (600, 0)
    wait = int(refused.header("retry-after"))
    assert 1 <= wait <= 60
    assert rate_limit_values(refused)[2] == wait
    assert len(host.upstream.requests) == 600


def used_up(gateway: Gateway, host: Host, caller: str) -> int:
    """Send requests until one is rejected, and return its Retry-After in seconds."""
    for _ in range(1_000):
        (answer,) = send_gets(gateway, host.hostname, caller)
        if answer.status == 429:
            wait = int(answer.header("retry-after"))
            assert 1 <= wait <= 2
            return wait
    raise AssertionError("never refused")


def test_the_promise_is_true(place: Cluster, brief: Gateway) -> None:
    """R03: a rejected caller is admitted after waiting exactly the Retry-After time."""
    host = place.host()
    caller = new_caller()
    time.sleep(used_up(brief, host, caller))
    assert statuses(send_gets(brief, host.hostname, caller)) == [200]


def test_refused_requests_are_not_counted(place: Cluster, brief: Gateway) -> None:
    """6.1: a caller that keeps retrying is admitted as early as a caller that waits."""
    host = place.host()
    caller = new_caller()
    until = used_up(brief, host, caller) + time.monotonic()
    while time.monotonic() < until:
        if statuses(send_gets(brief, host.hostname, caller)) == [200]:
            return
        time.sleep(0.02)
    assert statuses(send_gets(brief, host.hostname, caller)) == [200]


def test_a_429_tells_a_program_and_a_person_what_to_do(place: Cluster, short: Gateway) -> None:
    """6.3: the JSON or HTML body names the limit and says how long to wait."""
    host = place.host()
    caller = new_caller()
    send_gets(short, host.hostname, caller, count=20)
    (refused,) = send_gets(short, host.hostname, caller)
    error = json.loads(refused.body)["error"]
    wait = int(refused.header("retry-after"))
    assert (error["status"], error["reason"], error["retry_after"]) == (429, "rate_limited", wait)
    assert error["detail"] == (
        f"the rate limit for this app is 20 requests in 60 s; retry in {wait} s"
    )
    assert error["request_id"] == refused.header("x-request-id")
    (page,) = send_gets(short, host.hostname, caller, "Accept: text/html")
    assert page.header("content-type").startswith("text/html")
    assert b"retry in" in page.body
    assert page.header("cache-control") == "no-store"


def test_each_app_has_a_window(place: Cluster, short: Gateway) -> None:
    """R05: exhausting the limit for one app does not affect the limit for another."""
    one, other = place.host(), place.host()
    caller = new_caller()
    assert statuses(send_gets(short, one.hostname, caller, count=21)) == [200] * 20 + [429]
    assert rate_limit_values(send_gets(short, other.hostname, caller)[0])[:2] == (20, 19)


@pytest.mark.parametrize(
    ("one", "other", "shared"),
    [
        ("2001:db8:1::1", "2001:db8:1:ffff::2", True),  # R06
        ("2001:db8:a::1", "2001:db8:b::1", False),
        ("::ffff:198.51.100.1", "198.51.100.1", True),  # R07
        ("64:ff9b::c633:6402", "198.51.100.2", True),
        ("198.51.100.3", "198.51.100.4", False),
    ],
)
def test_who_is_one_caller(
    place: Cluster, usual: Gateway, one: str, other: str, shared: bool
) -> None:
    """6.1: IPv6 clients are grouped by /48. IPv4-mapped and NAT64 addresses count as IPv4."""
    host = place.host()
    send_gets(usual, host.hostname, f"X-Forwarded-For: {one}")
    (answer,) = send_gets(usual, host.hostname, f"X-Forwarded-For: {other}")
    assert rate_limit_values(answer)[1] == (598 if shared else 599)


def test_a_client_cannot_say_that_it_is_another(place: Cluster) -> None:
    """R09: X-Forwarded-For is ignored unless it comes from a trusted proxy."""
    gateway = place.gateway({"rate_limits": SHORT})
    try:
        host = place.host()
        fields = [f"X-Forwarded-For: 203.0.113.{n}" for n in range(21)]
        found = [send_gets(gateway, host.hostname, field)[0].status for field in fields]
        assert found == [200] * 20 + [429]
    finally:
        gateway.stop()


def test_an_app_has_a_limit_of_its_own(place: Cluster, short: Gateway) -> None:
    """6.1: an app's own limit overrides the default."""
    host = place.host(app=SMALL_APP)
    caller = new_caller()
    answers = send_gets(short, host.hostname, caller, count=4)
    assert statuses(answers) == [200, 200, 200, 429]
    assert rate_limit_values(answers[0])[:2] == (3, 2)


# ---- unknown hostnames ----


def test_unknown_hostnames_share_one_window(short: Gateway) -> None:
    """R10: after too many requests for unknown hostnames, every unknown hostname gets a 429."""
    caller = new_caller()
    answers = [send_gets(short, f"no-{n}.{BASE_DOMAIN}", caller)[0] for n in range(8)]
    assert statuses(answers) == [404] * 6 + [429] * 2
    assert [rate_limit_values(answer)[:2] for answer in answers[:6]] == [
        (6, n) for n in range(5, -1, -1)
    ]
    assert "unknown hostnames" in json.loads(answers[6].body)["error"]["detail"]
    assert answers[6].header("retry-after")


def test_malformed_requests_keep_their_400(short: Gateway) -> None:
    """6.2: malformed requests are counted, but still get a 400 when the limit is exhausted."""
    caller = new_caller()
    request = f"GET / HTTP/1.1\r\nHost: a b\r\n{caller}\r\n\r\n".encode()
    for left in (5, 4, 3, 2, 1, 0, 0, 0):
        with short.downstream() as client:
            client.send(request)
            answer = client.read_response()
        assert answer.status == 400
        # An unparsable request does not identify its client, so it counts against the proxy's
        # address.
        assert rate_limit_values(answer)[0] == 6
        assert rate_limit_values(answer)[1] <= left or left == 0


def test_a_million_names_are_one_window(place: Cluster, short: Gateway) -> None:
    """R11: unknown hostnames are neither stored nor used as metric labels."""
    caller = new_caller()
    send_gets(short, "first.example", caller)
    time.sleep(1.1)  # the metric is updated once per second
    callers = metric(short, "smartgw_rate_limit_callers")
    with ThreadPoolExecutor(4) as pool:
        names = (f"n{number}.unknown.example" for number in range(400))
        list(pool.map(lambda name: send_gets(short, name, caller), names))
    time.sleep(1.1)
    assert metric(short, "smartgw_rate_limit_callers") <= callers + 1
    assert b"unknown.example" not in short.internal("/metrics")[1]
    assert metric(short, 'smartgw_rate_limited_requests_total{window="unknown"}') > 0


# ---- rate limit headers ----


def dripping(connection: Connection, request: Request) -> None:
    connection.send(
        b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n"
    )
    for _ in range(3):
        connection.send(b"8\r\ndata: 1\n\r\n")
        time.sleep(0.01)
    connection.send(b"0\r\n\r\n")


ANSWERS = {
    "200": (answering(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"), 200),
    "204": (answering(b"HTTP/1.1 204 No Content\r\n\r\n"), 204),
    "304": (answering(b'HTTP/1.1 304 Not Modified\r\nETag: "a"\r\n\r\n'), 304),
    "404": (answering(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n"), 404),
    "500": (answering(b"HTTP/1.1 500 Oops\r\nContent-Length: 0\r\n\r\n"), 500),
    "stream": (each(dripping), 200),
    "malformed": (answering(b"HTTP/1.1 2x0 OK\r\nContent-Length: 0\r\n\r\n"), 502),
    "late": (each(lambda connection, request: connection.ended()), 504),
    "its own": (
        answering(
            b"HTTP/1.1 200 OK\r\nX-RateLimit-Limit: 7\r\nx_ratelimit_remaining: 7\r\n"
            b'RateLimit: "a";r=1;t=1\r\nRateLimit-Policy: "a";q=1;w=1\r\nRatelimit-Reset: 5\r\n'
            b"Content-Length: 0\r\n\r\n"
        ),
        200,
    ),
}


@pytest.mark.parametrize("name", ANSWERS)
def test_every_answer_of_an_app_says_what_is_left(
    place: Cluster, short: Gateway, name: str
) -> None:
    """6.2: every response, including streams and failures, has only the gateway's rate limit
    headers.
    """
    script, status = ANSWERS[name]
    host = place.host(script)
    (answer,) = send_gets(short, host.hostname, new_caller())
    assert answer.status == status
    assert rate_limit_values(answer)[:2] == (20, 19)
    assert not answer.header_values("ratelimit-reset")


def test_an_upgrade_says_what_is_left(place: Cluster, short: Gateway) -> None:
    """6.2: a 101 has rate limit headers."""

    def upgrade(connection: Connection, request: Request) -> None:
        accept(connection, request)
        connection.more()

    host = place.host(each(upgrade))
    with short.downstream() as client:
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
def test_every_answer_of_ours_says_what_is_left(
    place: Cluster, short: Gateway, request_line: str, fields: str, status: int
) -> None:
    """6.2: gateway errors have rate limit headers, whether or not the app has been identified."""
    host = place.host()
    host.stop()
    wait_until(lambda: short.state(host.host_id) != "healthy")
    short.wait_for_routing_table()
    with short.downstream() as client:
        client.send(f"{request_line}\r\nHost: {host.hostname}\r\n{fields}\r\n".encode())
        answer = client.read_response(request_line.partition(" ")[0])
    assert answer.status == status
    assert rate_limit_values(answer)[0] in (6, 20)


def test_who_sends_no_request_in_time_is_told_too(place: Cluster) -> None:
    """6.2: a 408 has rate limit headers, as does the response to a connection over the limit."""
    gateway = place.gateway(
        {
            "rate_limits": SHORT,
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


def test_a_preflight_is_free(place: Cluster, short: Gateway) -> None:
    """6.2: preflights answered by the gateway are not counted, but report the remaining quota."""
    host = place.host(app=LISTED_APPS[0])
    caller = new_caller()
    fields = (caller, "Origin: https://a.example", "Access-Control-Request-Method: PUT")
    send_gets(short, host.hostname, caller, count=18)
    for _ in range(5):
        answer = short.request(host.hostname, "/", "OPTIONS", *fields)
        assert answer.status == 204
        assert rate_limit_values(answer)[:2] == (20, 2)
    send_gets(short, host.hostname, caller, count=2)
    assert short.request(host.hostname, "/", "OPTIONS", *fields).status == 204


def test_reset_is_0_when_nothing_is_counted(place: Cluster, short: Gateway) -> None:
    """6.2: Reset is 0 when nothing is counted."""
    host = place.host(app=LISTED_APPS[1])
    fields = (new_caller(), "Origin: https://a.example", "Access-Control-Request-Method: PUT")
    assert rate_limit_values(short.request(host.hostname, "/", "OPTIONS", *fields)) == (20, 20, 0)


def test_many_connections_at_once_take_no_more(place: Cluster, usual: Gateway) -> None:
    """R13: of 200 concurrent requests with 100 remaining, exactly 100 pass."""
    host = place.host()
    caller = new_caller()
    send_gets(usual, host.hostname, caller, count=500)
    clients = [usual.downstream() for _ in range(200)]
    request = f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n{caller}\r\n\r\n".encode()
    for client in clients:
        client.send(request)
    found = [client.read_response().status for client in clients]
    for client in clients:
        client.close()
    assert found.count(200) == 100
    assert found.count(429) == 100


# ---- the gateway's own hostnames ----


def own(gateway: Gateway, target: str, *fields: str) -> RawResponse:
    return gateway.request(OWN, target, "GET", *fields)


def test_calls_to_our_own_hostnames_share_one_window(short: Gateway) -> None:
    """6.2: requests to the gateway's hostnames, including 401s, share one window per address."""
    caller = new_caller()
    wrong = "Authorization: Bearer none"
    found = [own(short, "/healthz", caller) for _ in range(4)]
    found += [own(short, "/api/v3/hosts", caller, wrong) for _ in range(4)]
    assert statuses(found) == [200] * 4 + [401] * 4
    assert [rate_limit_values(answer)[:2] for answer in found] == [(8, n) for n in range(7, -1, -1)]
    assert own(short, "/healthz", caller).status == 429
    assert own(short, "/api/v3/hosts", caller, wrong).status == 429


def test_services_have_a_window_of_their_own(short: Gateway) -> None:
    """6.2: a service is not affected by its address's limit and does not count toward it."""
    caller = new_caller()
    service = f"Authorization: Bearer {issuing.token()}"
    found = [own(short, "/api/v3/hosts", caller, service) for _ in range(10)]
    assert statuses(found) == [200] * 10
    left = [rate_limit_values(answer)[1] for answer in found]
    assert left == list(range(left[0], left[0] - 10, -1))
    assert found[0].header("ratelimit-policy").startswith('"service";')
    assert rate_limit_values(own(short, "/healthz", caller))[:2] == (8, 7)
    for _ in range(8):
        own(short, "/healthz", caller)
    assert own(short, "/healthz", caller).status == 429
    assert own(short, "/api/v3/hosts", caller, service).status == 200
    for path, status in (("/healthz", 200), ("/nowhere", 404)):
        assert own(short, path, caller, service).status == status
        assert own(short, path, caller, "Authorization: Bearer none").status == 429


def test_credentials_are_not_looked_at_without_end(place: Cluster) -> None:
    """6.2: once an address has exhausted its limit, only a few more of its credentials are
    verified.
    """
    rates = {**SHORT, "window": 60, "service_requests": 12}
    gateway = place.gateway({"rate_limits": rates, "hostnames": [OWN]})
    try:
        wrong = "Authorization: Bearer none"
        found = [own(gateway, "/api/v3/hosts", wrong) for _ in range(40)]
        assert statuses(found) == [401] * 8 + [429] * 32
        assert metric(gateway, 'smartgw_rate_limited_requests_total{window="gateway"}') == 32
        # The last 20 never reached the API, where each would have cost a signature verification.
        assert metric(gateway, "smartgw_upstream_connections_total") < 40
    finally:
        gateway.stop()
