"""DNS queries over HTTP through real gateways, with counters in Redis."""

import json
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from smartgw.features.dns.records import ZoneHead
from smartgw_dns.zones.zone_storage import pack
from tests.support.api import issuer as issuing
from tests.support.clients.raw_http import RawResponse
from tests.support.dns.zones import zone
from tests.support.gateways.gateway import Cluster, Gateway, wait_until
from tests.support.gateways.generations import metric
from tests.support.processes.servers import Nats, Valkey
from tests.support.state.state_stores import put

RESOLVE = "/api/v3/dns/resolve?name=www.z"
LIMITS = {
    "requests": 600,
    "unknown_hostname_requests": 100,
    "api_requests": 600,
    "service_requests": 6_000,
}


@pytest.fixture(scope="module")
def valkey() -> Iterator[Valkey]:
    """The Redis server that holds the counters."""
    with Valkey() as server:
        yield server


@pytest.fixture(scope="module")
def gateways(valkey: Valkey, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Gateway]]:
    """Two gateways that share counters, the second of which runs with workers."""
    nats = Nats(jetstream=True).start()
    cluster = Cluster(nats=nats)
    settings: dict[str, Any] = {
        **issuing.settings(tmp_path_factory.mktemp("issuer")),
        "rate_limits": LIMITS,
        "redis": {"servers": [valkey.url]},
        "proxy": {"trusted_proxies": ["127.0.0.1/32"]},
    }
    try:
        instances = cluster.start(
            Gateway(cluster, settings),
            Gateway(cluster, {**settings, "processes": {"workers": 2}}),
        )
        test_zone = zone("www A 192.0.2.1\n*.apps A 192.0.2.2\n")
        packed_zone = pack(test_zone)
        put(
            cluster,
            ZoneHead(
                test_zone.origin,
                test_zone.serial,
                test_zone.records,
                packed_zone.size,
                packed_zone.lead,
            ),
        )
        for gateway in instances:
            wait_until(lambda gateway=gateway: has_zone(gateway))  # type: ignore[misc]
        yield instances
    finally:
        cluster.stop()
        nats.stop()


def has_zone(gateway: Gateway) -> bool:
    """Return whether the gateway has loaded the zone."""
    return bool(json.loads(gateway.internal("/api/v3/status")[1])["dns"]["zones"])


def test_a_preflight_passes_through_the_data_path(gateways: list[Gateway]) -> None:
    headers = ("Origin: https://shop.example", "Access-Control-Request-Method: GET")
    for gateway in gateways:
        answer = gateway.request(issuing.API, RESOLVE, "OPTIONS", *headers)
        assert answer.status == 204
        assert answer.header_values("Access-Control-Allow-Origin") == [b"*"]


class Session:
    """A session with its own client address, both derived from `number`."""

    def __init__(self, gateways: list[Gateway], number: int, address: str = "") -> None:
        self.gateways = gateways
        self.client = address or f"203.0.113.{number}"
        self.token = issuing.token("session", sid=f"session-{number}")

    def query(
        self, gateway_index: int = 0, path: str = RESOLVE, body: object = None
    ) -> RawResponse:
        """Send a query to one of the gateways, chosen round-robin by index."""
        headers = [f"X-Forwarded-For: {self.client}", "X-Forwarded-Proto: https"]
        if self.token:
            headers.append(f"Authorization: Bearer {self.token}")
        data = b"" if body is None else json.dumps(body).encode()
        if body is not None:
            headers.append("Content-Type: application/json")
        method = "GET" if body is None else "POST"
        gateway = self.gateways[gateway_index % len(self.gateways)]
        return gateway.request(issuing.API, path, method, *headers, body=data)

    def batch(self, gateway_index: int = 0, count: int = 10) -> RawResponse:
        """Send several queries in one request."""
        queries = [{"name": f"n{number}.apps.z"} for number in range(count)]
        return self.query(gateway_index, "/api/v3/dns/resolve/batch", {"queries": queries})

    def remaining(self) -> tuple[int, int, int]:
        """Return the remaining address, session and daily quotas, ignoring this query's cost."""
        answer = self.query()
        names = ("", "-Identity", "-Identity-Quota")
        address_quota, session_quota, daily_quota = (
            int(answer.header(f"X-RateLimit{n}-Remaining")) + 1 for n in names
        )
        return address_quota, session_quota, daily_quota


def statuses(answers: Iterable[RawResponse]) -> Counter[int]:
    """Count the responses by status code."""
    return Counter(answer.status for answer in answers)


def test_parallel_queries_never_exceed_session_quota(gateways: list[Gateway]) -> None:
    """With 50 units left, exactly 50 of 200 parallel queries at two gateways succeed."""
    session = Session(gateways, 1)
    for gateway_index in range(7):
        assert session.batch(gateway_index).status == 200
    with ThreadPoolExecutor(32) as pool:
        assert statuses(pool.map(session.query, range(200))) == {200: 50, 429: 150}
    answer = session.query()
    assert answer.header("X-RateLimit-Identity-Remaining") == "0"
    # Rejected queries are not charged.
    assert answer.header("X-RateLimit-Remaining") == "480"
    assert answer.header("X-RateLimit-Identity-Quota-Remaining") == "9880"
    assert 0 < int(answer.header("Retry-After")) <= 60


def test_parallel_queries_never_exceed_address_quota(gateways: list[Gateway]) -> None:
    """All calls from an address share one window, and each query costs one unit."""
    sessions = [Session(gateways, number, "198.51.100.7") for number in range(10, 16)]
    anonymous = Session(gateways, 0, "198.51.100.7")
    anonymous.token = ""
    for gateway_index in range(20):
        assert anonymous.query(gateway_index, "/healthz").status == 200
        assert anonymous.query(gateway_index).status == 401
        assert anonymous.query(gateway_index, "/api/v3/dns/nothing").status == 404
    for session in sessions[:5]:
        for gateway_index in range(10):
            assert session.batch(gateway_index).status == 200
    with ThreadPoolExecutor(32) as pool:
        assert statuses(pool.map(sessions[5].query, range(80))) == {200: 40, 429: 40}
    assert anonymous.query().status == 429
    assert anonymous.query(0, "/healthz").status == 429
    assert sessions[5].query().header("X-RateLimit-Identity-Remaining") == "80"


def test_unauthenticated_flood_is_stopped_in_the_data_path(
    gateways: list[Gateway],
) -> None:
    """An address over its limit is rejected before credentials are checked."""
    anonymous = Session(gateways, 0, "198.51.100.9")
    anonymous.token = ""
    with ThreadPoolExecutor(16) as pool:
        assert statuses(pool.map(anonymous.query, range(600))) == {401: 600}
        before = [refused_credentials(gateway) for gateway in gateways]
        assert statuses(pool.map(anonymous.query, range(100))) == {429: 100}
    assert [refused_credentials(gateway) for gateway in gateways] == before
    anonymous.token = "x.y.z"
    answer = anonymous.query()
    assert (answer.status, json.loads(answer.body)["error"]["reason"]) == (429, "rate_limited")
    assert len(answer.header_values("X-RateLimit-Limit")) == 1


@pytest.mark.parametrize("gateway_index", [0, 1], ids=["one worker", "two workers"])
def test_a_page_can_read_the_429_of_public_and_session_operations(
    gateways: list[Gateway], gateway_index: int
) -> None:
    gateway = gateways[gateway_index]
    client = (f"X-Forwarded-For: 198.51.100.{20 + gateway_index}", "X-Forwarded-Proto: https")
    page = "Origin: https://shop.example"
    signed_in = f"Authorization: Bearer {issuing.token('session', sid='page')}"
    preflight = "Access-Control-Request-Method: GET"

    def call(method: str, path: str, *headers: str) -> tuple[int, list[bytes]]:
        answer = gateway.request(issuing.API, path, method, *client, *headers)
        return answer.status, answer.header_values("Access-Control-Allow-Origin")

    for _ in range(LIMITS["api_requests"]):
        assert call("GET", "/healthz") == (200, [b"*"])
    for path in (RESOLVE, "/api/v3/whoami", "/api/v3/discovery/clusters"):
        assert call("OPTIONS", path, page, preflight) == (204, [b"*"]), path
        assert call("GET", path, page) == (429, [b"*"]), path
        assert call("GET", path, page, signed_in) == (429, [b"*"]), path
    assert call("POST", "/api/v3/dns/resolve/batch", page) == (429, [b"*"])
    answer = gateway.request(issuing.API, "/healthz", "GET", *client, page)
    assert answer.header("Access-Control-Expose-Headers") == "*"
    assert int(answer.header("Retry-After")) > 0

    assert call("OPTIONS", "/api/v3/apps", page, preflight) == (429, [])
    assert call("GET", "/api/v3/apps", page, signed_in) == (429, [])
    assert call("POST", "/api/v3/join", page) == (429, [])


def refused_credentials(gateway: Gateway) -> float:
    """Return how many calls the API has rejected for missing or invalid credentials."""
    return metric(gateway, 'smartgw_api_auth_failures_total{reason="missing"}') + metric(
        gateway, 'smartgw_api_auth_failures_total{reason="malformed"}'
    )


@pytest.fixture
def gateway_without_redis(gateways: list[Gateway]) -> Iterator[Gateway]:
    """A third gateway that counts by itself. The limits are low while it runs."""
    limits = {"api_requests": 12, "dns_queries": 11, "service_requests": 200}
    with (
        gateways[0].changed_settings({"rate_limits": limits}),
        Gateway(gateways[0].cluster, {"proxy": {"trusted_proxies": ["127.0.0.1/32"]}}) as gateway,
    ):
        yield gateway


def test_single_process_counts_in_memory(gateway_without_redis: Gateway) -> None:
    """Without Redis, the data path and the API still share one window."""
    gateway = gateway_without_redis
    wait_until(lambda: has_zone(gateway))
    session, anonymous = Session([gateway], 1), Session([gateway], 1)
    anonymous.token = ""
    assert session.batch().status == 200
    assert session.query().header("X-RateLimit-Remaining") == "1"
    assert anonymous.query(0, "/healthz").header("X-RateLimit-Remaining") == "0"
    before = refused_credentials(gateway)
    assert anonymous.query().status == 429
    assert refused_credentials(gateway) == before
    answer = session.query()
    assert answer.status == 429
    assert answer.header("X-RateLimit-Identity-Remaining") == "0"
    assert (
        b"requests from your address in 60 s (12), queries in your session in 60 s (11)"
        in answer.body
    )


def test_batches_are_charged_atomically_across_gateways(gateways: list[Gateway]) -> None:
    """A batch of 10 takes either 10 units from every budget or none, even in parallel."""
    session = Session(gateways, 2)
    for gateway_index in range(5):
        assert session.query(gateway_index).status == 200
    with ThreadPoolExecutor(32) as pool:
        assert statuses(pool.map(session.batch, range(40))) == {200: 11, 429: 29}
    assert session.remaining() == (485, 5, 9_885)
    for count in (0, 11):
        assert session.batch(count=count).status == 400
    assert session.remaining() == (482, 4, 9_884)


@pytest.mark.parametrize("gateway_index", [0, 1], ids=["one worker", "two workers"])
def test_each_query_costs_its_address_one_unit(gateways: list[Gateway], gateway_index: int) -> None:
    """The data path and the API charge a query once and send one set of limit headers."""
    session = Session([gateways[gateway_index]], 20 + gateway_index)
    for number in range(3):
        answer = session.query()
        for name in ("X-RateLimit-Limit", "X-RateLimit-Remaining", "RateLimit", "RateLimit-Policy"):
            assert len(answer.header_values(name)) == 1
        assert answer.header("X-RateLimit-Remaining") == str(599 - number)
        assert not answer.header_values("X-Smartgw-Caller")
    answer = session.query(path="/healthz")
    assert answer.header("X-RateLimit-Remaining") == "596"


def test_alternative_path_spellings_are_charged(gateways: list[Gateway]) -> None:
    """A request is charged no matter how the client spells the path."""
    session = Session(gateways, 3)
    for path in (
        "/api/v3/dns/%72esolve?name=www.z",
        "/api/v3/dns/resolve/?name=www.z",
        "//dns-query?dns=AA",
        "/x/../dns-query?dns=AA",
        "/dns-query/?dns=AA",
        "/dns-query;x?dns=AA",
        "/dns-query",
        "/dns-query?dns=%00",
    ):
        before = session.remaining()[0]
        assert session.query(path=path).status in (400, 404, 200)
        assert session.remaining()[0] <= before - 2


def test_metered_calls_fail_closed_while_redis_is_down(
    gateways: list[Gateway], valkey: Valkey
) -> None:
    """Metered budgets fail closed with 503, while other calls still succeed."""
    session = Session(gateways, 4)
    anonymous = Session(gateways, 5)
    anonymous.token = ""
    assert session.query().status == 200
    valkey.kill()
    try:
        wait_until(lambda: session.query().status == 503)
        for gateway_index in range(2):
            answer = session.query(gateway_index)
            assert answer.status == 503
            assert json.loads(answer.body)["error"]["reason"] == "redis_unavailable"
            assert b"192.0.2.1" not in answer.body
            assert anonymous.query(gateway_index).status == 401
            assert anonymous.query(gateway_index, "/healthz").status == 200
            assert session.batch(gateway_index).status == 503
        assert session.query(path="/api/v3/dns/resolve").status == 400
    finally:
        valkey.start()
    wait_until(lambda: {session.query(gateway_index).status for gateway_index in range(2)} == {200})
