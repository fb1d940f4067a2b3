"""Tests for DNS queries through the API: answers, access and rate limits."""

import asyncio
import base64
from collections.abc import AsyncIterator, Iterator
from typing import Any
from unittest.mock import AsyncMock, Mock

import dns.flags
import dns.message
import dns.rcode
import pytest
from aiohttp import ClientSession

from smartgw.base.permissions import Permissions
from smartgw.control.api.authentication import Operator
from smartgw.control.api.quotas import ServiceRates
from smartgw.control.api.responses import RATE_LIMIT_HEADERS, rate_limit_lines
from smartgw.features.dns.service import Nameserver
from smartgw.features.dns.settings import DnsConfig
from smartgw.proxy.auth.jwt import Caller, Role
from smartgw.proxy.limits.meter import Meter
from smartgw.proxy.limits.window import CHECK_FAILED
from smartgw.settings.sections.rate_limits import RateLimitsConfig
from smartgw_dns.forwarder import Forwarder
from smartgw_dns.zones.catalog import ZoneCatalog
from tests.support.api import issuer as issuing
from tests.support.api.fakes import SETTINGS, FakeGateway, make_fake_api
from tests.support.api.server import serving
from tests.support.dns.resolvers import Resolver, respond_with_address, respond_with_local_alias
from tests.support.dns.zones import zone

RESOLVE, BATCH, WIRE = "/api/v3/dns/resolve", "/api/v3/dns/resolve/batch", "/dns-query"
ZONE = zone("www A 192.0.2.1\n*.apps 60 A 192.0.2.2\nout CNAME elsewhere.test.\n")
CLIENT = "203.0.113.9"


class Api:
    """A client that calls the API as the data plane does. Tests may modify `gateway`."""

    def __init__(self, gateway: FakeGateway, session: ClientSession, address: str) -> None:
        self.gateway = gateway
        self.address = address
        self._session = session

    async def call(
        self,
        path: str,
        *,
        role: str | None = "session",
        method: str = "GET",
        client: str = CLIENT,
        sid: str = "s1",
        **options: Any,
    ) -> tuple[int, Any, dict[str, str]]:
        """Return the status, the body (parsed if it is JSON) and the headers."""
        headers = {"X-Smartgw-Client": client, **options.pop("headers", {})}
        if role is not None:
            headers["Authorization"] = f"Bearer {issuing.token(role, sid=sid)}"
        url = f"http://{self.address}{path}"
        async with self._session.request(method, url, headers=headers, **options) as answer:
            is_json = answer.content_type == "application/json"
            body = await (answer.json() if is_json else answer.read())
            return answer.status, body, dict(answer.headers)

    async def resolve(self, name: str, rdtype: str = "A", **options: Any) -> dict[str, Any]:
        """Return the answer to a query that must succeed."""
        status, body, _ = await self.call(f"{RESOLVE}?name={name}&type={rdtype}", **options)
        assert status == 200, body
        result: dict[str, Any] = body
        return result

    async def batch(self, count: int, **options: Any) -> tuple[int, Any, dict[str, str]]:
        """Send a batch of `count` queries."""
        queries = [{"name": f"n{number}.apps.z"} for number in range(count)]
        return await self.call(BATCH, method="POST", json={"queries": queries}, **options)

    async def remaining(self, sid: str = "s1") -> tuple[int, int, int]:
        """Return the remainder of the three budgets, excluding the query that this call makes."""
        _, _, fields = await self.call(f"{RESOLVE}?name=www.z", sid=sid)
        names = ("", "-Identity", "-Identity-Quota")
        address_left, session_left, quota_left = (
            int(fields[f"X-RateLimit{name}-Remaining"]) + 1 for name in names
        )
        return address_left, session_left, quota_left


@pytest.fixture
def resolver(request: pytest.FixtureRequest) -> Iterator[Resolver]:
    """Yield a resolver that answers every query, using the test's parameter if there is one."""
    server = Resolver(getattr(request, "param", respond_with_address))
    yield server
    server.close()


@pytest.fixture(params=[False], ids=["no recursion"])
async def api(request: pytest.FixtureRequest, resolver: Resolver) -> AsyncIterator[Api]:
    """Yield the API on the gateway's hostnames. The parameter True enables recursion."""
    settings = SETTINGS
    if request.param:
        host, port = resolver.address
        settings = settings.model_copy(update={"dns": DnsConfig(resolvers=(f"{host}:{port}",))})
    gateway = FakeGateway(dns=Nameserver(settings, (), None, None))
    gateway.dns.zones.catalog = gateway.dns.responder.catalog = ZoneCatalog.of([ZONE])
    control_api, credentials = make_fake_api(gateway, issuing.auth())
    credentials.start()
    async with serving(control_api.public(control=True)) as api_address, ClientSession() as session:
        yield Api(gateway, session, api_address)
    await credentials.stop()


# ---- calls from a page ----

PAGE = {"Origin": "https://shop.example"}


async def preflight(api: Api, method: str, path: str) -> tuple[int, dict[str, str]]:
    """Return the status and headers of the response to a browser's preflight."""
    asked = {**PAGE, "Access-Control-Request-Method": method}
    status, _, fields = await api.call(path, role=None, method="OPTIONS", headers=asked)
    return status, fields


async def test_any_page_may_call_public_and_session_operations(api: Api) -> None:
    for method, path in (("GET", RESOLVE), ("POST", BATCH), ("GET", "/api/v3/openapi.json")):
        status, fields = await preflight(api, method, path)
        assert (status, fields["Access-Control-Allow-Origin"]) == (204, "*")
        assert fields["Access-Control-Allow-Methods"] == method
        assert fields["Access-Control-Allow-Headers"] == "Authorization, *"
    for role, expected in (("session", 200), (None, 401)):
        status, _, fields = await api.batch(2, role=role, headers=PAGE)
        assert (status, fields["Access-Control-Allow-Origin"]) == (expected, "*")
        assert fields["Access-Control-Expose-Headers"] == "*"
        assert "Access-Control-Allow-Credentials" not in fields


async def test_no_page_may_call_other_operations(api: Api) -> None:
    for method, path, expected in (
        ("GET", "/api/v3/apps", 401),
        ("DELETE", RESOLVE, 401),
        ("POST", "/api/v3/join", 405),
    ):
        status, fields = await preflight(api, method, path)
        assert (status, fields.get("Access-Control-Allow-Origin")) == (expected, None), path
    _, _, fields = await api.call("/api/v3/apps", role="service", headers=PAGE)
    assert "Access-Control-Allow-Origin" not in fields


# ---- answers ----


async def test_a_session_is_answered_from_our_zones(api: Api) -> None:
    """Sessions and services get the JSON format that Google and Cloudflare use."""
    for role in ("session", "service"):
        assert await api.resolve("Shop.apps.z", role=role) == {
            **{"Status": 0, "AA": True, "TC": False, "RD": True, "RA": False},
            **{"AD": False, "CD": False},
            "Question": [{"name": "Shop.apps.z.", "type": 1}],
            "Answer": [{"name": "Shop.apps.z.", "type": 1, "TTL": 60, "data": "192.0.2.2"}],
            "Authority": [{"name": "z.", "type": 2, "TTL": 600, "data": "ns.elsewhere."}],
        }
    assert (await api.resolve("www.z.", "28"))["Authority"][0]["type"] == 6
    assert (await api.resolve("no.z", "TYPE65280"))["Status"] == 3
    assert (await api.resolve("www.z", "any"))["Answer"][0]["data"] == "192.0.2.1"
    assert (await api.resolve("z", "AXFR"))["Status"] == 5
    assert api.gateway.dns.resolved == {"session": 5, "service": 1}


@pytest.mark.parametrize(
    ("query", "parameter"),
    [
        ("", "name"),
        ("?name=", "name"),
        ("?name=a..z", "name"),
        ("?name=%C3%BC.z", "name"),
        (f"?name={'a' * 64}.z", "name"),
        (f"?name={'a.' * 130}z", "name"),
        ("?name=www.z&type=NOPE", "type"),
        ("?name=www.z&type=0", "type"),
        ("?name=www.z&type=65536", "type"),
        ("?name=www.z&type=-1", "type"),
        ("?name=www.z&name=www.z", "name"),
        ("?name=www.z&random=1", "random"),
        ("?name=www.z&do=yes", "do"),
    ],
)
async def test_an_invalid_query_is_rejected(api: Api, query: str, parameter: str) -> None:
    """The 400 names the invalid parameter and counts as one request."""
    before = await api.remaining()
    status, body, fields = await api.call(RESOLVE + query)
    assert (status, body["error"]["parameter"]) == (400, parameter)
    assert int(fields["X-RateLimit-Remaining"]) == before[0] - 2
    assert await api.remaining() == (before[0] - 2, before[1] - 1, before[2] - 1)


async def test_the_parameters_of_other_resolvers_are_ignored(api: Api) -> None:
    extra = "&do=1&cd=1&ct=application/x-javascript&edns_client_subnet=0.0.0.0/0&random_padding=Xm"
    status, body, _ = await api.call(f"{RESOLVE}?name=www.z{extra}")
    assert (status, body) == (200, (await api.call(f"{RESOLVE}?name=www.z"))[1])


async def test_a_batch_is_answered_in_its_order(api: Api) -> None:
    """A batch has 1 to 10 queries. Other sizes get 400 and count as one request."""
    queries = [{"name": "www.z", "type": "A"}, {"name": "b.apps.z"}, {"name": "off.test"}]
    status, body, _ = await api.call(BATCH, method="POST", json={"queries": queries})
    assert status == 200
    assert [address_left["Question"][0]["name"] for address_left in body["results"]] == [
        *("www.z.", "b.apps.z.", "off.test."),
    ]
    assert [address_left["Status"] for address_left in body["results"]] == [0, 0, 5]
    for count in (0, 11):
        before = await api.remaining()
        status, body, _ = await api.batch(count)
        assert (status, body["error"]["pointer"]) == (400, "/queries")
        assert await api.remaining() == (before[0] - 2, before[1] - 1, before[2] - 1)
    queries[2]["name"] = "a..test"
    status, body, _ = await api.call(BATCH, method="POST", json={"queries": queries})
    assert (status, body["error"]["pointer"]) == (400, "/queries/2/name")
    queries[0]["type"] = "NONE"
    status, body, _ = await api.call(BATCH, method="POST", json={"queries": queries})
    pointers = [error["pointer"] for error in body["error"]["errors"]]
    assert (status, pointers) == (400, ["/queries/0/type", "/queries/2/name"])


async def test_wire_format_messages_are_answered(api: Api) -> None:
    """RFC 8484 wire format at `/dns-query`, GET and POST."""
    query = dns.message.make_query("WWW.z.", "A", id=0, use_edns=True)
    packet = query.to_wire()
    text = base64.urlsafe_b64encode(packet).decode().rstrip("=")
    headers = {"Content-Type": "application/dns-message"}
    for options in (
        {"path": f"{WIRE}?dns={text}"},
        {"path": WIRE, "method": "POST", "data": packet, "headers": headers},
    ):
        status, body, fields = await api.call(**options)
        assert (status, fields["Content-Type"]) == (200, "application/dns-message")
        assert fields["Cache-Control"] == "private, max-age=300"
        answer = dns.message.from_wire(body)
        assert query.is_response(answer)
        assert answer.flags & dns.flags.AA
        assert answer.answer[0].to_text() == "WWW.z. 300 IN A 192.0.2.1"
    external_query = dns.message.make_query("off.test.", "A").to_wire()
    _, body, fields = await api.call(WIRE, method="POST", data=external_query, headers=headers)
    answer = dns.message.from_wire(body)
    assert answer.rcode() == dns.rcode.REFUSED
    assert not answer.flags & dns.flags.RA
    assert fields["Cache-Control"] == "no-store"


async def test_an_invalid_message_is_rejected(api: Api) -> None:
    """RFC 8484 4.1, 4.2.1."""
    response = dns.message.make_response(dns.message.make_query("www.z.", "A")).to_wire()
    headers = {"Content-Type": "application/dns-message"}
    for data in (b"", b"garbage", response, bytes(65_536)):
        status, _, _ = await api.call(WIRE, method="POST", data=data, headers=headers)
        assert status == (413 if len(data) > 65_535 else 400)
    status, _, _ = await api.call(WIRE, method="POST", data=b"{}")
    assert status == 415
    for text in ("", "?dns=", "?dns=%3D", "?dns=A", "?dns=AAAA", "?other=AAAA"):
        assert (await api.call(WIRE + text))[0] == 400
    assert (await api.call(WIRE, method="PUT"))[0] == 405
    truncated = dns.message.make_query("www.z.", "A").to_wire()[:-3]
    status, body, _ = await api.call(WIRE, method="POST", data=truncated, headers=headers)
    assert (status, dns.message.from_wire(body).rcode()) == (200, dns.rcode.FORMERR)


async def test_an_answer_is_cacheable_for_its_ttl(api: Api) -> None:
    """Cache-Control is derived from the TTLs (RFC 8484 5.1)."""
    for query, expected in (
        ("www.z", "private, max-age=300"),
        ("x.apps.z", "private, max-age=60"),
        ("no.z", "private, max-age=60"),
        ("off.test", "no-store"),
    ):
        _, _, fields = await api.call(f"{RESOLVE}?name={query}")
        assert fields["Cache-Control"] == expected
    _, _, fields = await api.batch(3)
    assert fields["Cache-Control"] == "private, max-age=60"


# ---- access ----


async def test_other_callers_are_rejected(api: Api) -> None:
    """Other callers get 401, which counts against their address's rate limit."""
    for kind, fields in issuing.forged_credentials().items():
        if kind in ("session", "twice"):
            continue
        headers = {} if not fields else {"Authorization": fields[0]}
        status, body, response_headers = await api.call(
            f"{RESOLVE}?name=www.z", role=None, headers=headers
        )
        assert (status, set(body["error"])) == (401, {"status", "reason", "message"}), kind
        assert "X-RateLimit-Identity-Limit" not in response_headers
    left = (await api.remaining())[0]
    assert (await api.call(WIRE, role=None))[0] == 401
    assert (await api.call(RESOLVE, role=None, method="DELETE"))[0] == 401
    assert (await api.remaining())[0] == left - 3


async def test_only_the_data_plane_can_set_the_client_address(api: Api) -> None:
    """A caller on the internal listener cannot charge another address."""
    control_api, credentials = make_fake_api(api.gateway, issuing.auth())
    credentials.start()
    async with (
        serving(control_api.internal("localhost")) as api_address,
        ClientSession() as session,
    ):
        internal_api = Api(api.gateway, session, api_address)
        for _ in range(5):
            await internal_api.resolve("www.z")
    await credentials.stop()
    assert (await api.remaining())[0] == 600


@pytest.mark.parametrize("api", [False, True], ids=["off", "on"], indirect=True)
async def test_external_names_are_not_resolved_for_sessions(api: Api, resolver: Resolver) -> None:
    """The response is HTTP 200 with REFUSED and RA off, and no query leaves the machine."""
    for name in ("off.test", "example.com", "."):
        answer = await api.resolve(name)
        assert (answer["Status"], answer["RA"]) == (5, False)
    await api.batch(3)
    packet = dns.message.make_query("off.test.", "A").to_wire()
    headers = {"Content-Type": "application/dns-message"}
    await api.call(WIRE, method="POST", data=packet, headers=headers)
    assert resolver.queries == []


@pytest.mark.parametrize("api", [True], ids=["on"], indirect=True)
async def test_services_get_recursion_when_it_is_enabled(api: Api, resolver: Resolver) -> None:
    """Recursion is only for services and is never used for local zones."""
    answer = await api.resolve("off.test", role="service")
    assert (answer["Status"], answer["RA"], answer["AA"]) == (0, True, False)
    assert answer["Answer"][0]["data"] == "198.51.100.7"
    packet = dns.message.make_query("wire.test.", "A").to_wire()
    headers = {"Content-Type": "application/dns-message"}
    options: dict[str, Any] = {"method": "POST", "headers": headers, "role": "service"}
    _, body, _ = await api.call(WIRE, data=packet, **options)
    parsed = dns.message.from_wire(body)
    assert str(parsed.answer[0][0]) == "198.51.100.7"
    assert parsed.flags & dns.flags.RA
    assert resolver.queries == ["off.test. IN A", "wire.test. IN A"]
    for name, rdtype in (
        ("www.z", "A"),
        ("no.z", "A"),
        ("out.z", "A"),
        ("WWW.Z", "A"),
        ("z", "AXFR"),
    ):
        assert (await api.resolve(name, rdtype, role="service"))["RA"]
    local_query = dns.message.make_query("www.z.", "A").to_wire()
    _, body, _ = await api.call(WIRE, data=local_query, **options)
    assert dns.message.from_wire(body).flags & dns.flags.RA
    assert (await api.resolve("off.test", "AXFR", role="service"))["Status"] == 5
    assert len(resolver.queries) == 2


@pytest.mark.parametrize("api", [True], ids=["on"], indirect=True)
@pytest.mark.parametrize("resolver", [respond_with_local_alias], indirect=True)
async def test_a_resolver_is_not_trusted_for_local_zones(api: Api) -> None:
    """Records in local zones always come from those zones, in both JSON and wire format."""
    packet = dns.message.make_query("off.test.", "A").to_wire()
    headers = {"Content-Type": "application/dns-message"}
    _, body, _ = await api.call(WIRE, method="POST", data=packet, headers=headers, role="service")
    in_message = [str(rdata) for rrset in dns.message.from_wire(body).answer for rdata in rrset]
    in_json = [
        record["data"] for record in (await api.resolve("off.test", role="service"))["Answer"]
    ]
    assert in_message == in_json == ["www.z.", "192.0.2.1"]


async def test_queries_fail_until_the_zones_are_loaded(api: Api) -> None:
    """The API returns 503 instead of claiming that a name is not local."""
    store: Any = object()
    api.gateway.dns = Nameserver(SETTINGS, (), store, None)
    status, body, fields = await api.call(f"{RESOLVE}?name=www.z")
    assert (status, body["error"]["reason"]) == (503, "zones_unavailable")
    assert fields["Retry-After"] == "1"


# ---- rate limits ----


async def test_a_query_costs_a_unit_of_each_budget(api: Api) -> None:
    """A query counts against the address, the session and the session's daily quota."""
    _, _, fields = await api.call(f"{RESOLVE}?name=www.z")
    limit_headers = {name: value for name, value in fields.items() if "RateLimit" in name}
    assert {name: limit_headers[name] for name in limit_headers if not name.endswith("Reset")} == {
        "X-RateLimit-Limit": "600",
        "X-RateLimit-Remaining": "599",
        "X-RateLimit-Identity-Limit": "120",
        "X-RateLimit-Identity-Remaining": "119",
        "X-RateLimit-Identity-Quota-Limit": "10000",
        "X-RateLimit-Identity-Quota-Remaining": "9999",
        "RateLimit-Policy": (
            '"gateway";q=600;w=60, "session";q=120;w=60, "session-day";q=10000;w=86400'
        ),
        "RateLimit": limit_headers["RateLimit"],
    }
    assert limit_headers["X-RateLimit-Reset"] == limit_headers["X-RateLimit-Identity-Reset"] == "60"
    assert 0 < int(limit_headers["X-RateLimit-Identity-Quota-Reset"]) <= 86_400
    assert limit_headers["RateLimit"].startswith('"gateway";r=599;t=60, "session";r=119;t=60, ')
    await api.batch(10)
    assert await api.remaining() == (589, 109, 9_989)


async def test_with_fifty_left_exactly_fifty_are_answered(api: Api) -> None:
    """Of 200 parallel queries, exactly the remaining 50 succeed."""
    for _ in range(7):
        assert (await api.batch(10))[0] == 200
    answers = await asyncio.gather(*(api.call(f"{RESOLVE}?name=www.z") for _ in range(200)))
    statuses = [status for status, _, _ in answers]
    assert (statuses.count(200), statuses.count(429)) == (50, 150)
    rejected = next(answer for answer in answers if answer[0] == 429)
    assert 0 < int(rejected[2]["Retry-After"]) <= 60
    assert rejected[2]["X-RateLimit-Identity-Remaining"] == "0"
    assert rejected[2]["X-RateLimit-Remaining"] == "480"


async def test_a_rejected_batch_consumes_no_budget(api: Api) -> None:
    """A batch of 10 takes 10 of each budget or none."""
    api.gateway.rate_limits = RateLimitsConfig(dns_queries=25)
    answers = await asyncio.gather(*(api.batch(10) for _ in range(10)))
    assert sorted(status for status, _, _ in answers) == [200, 200] + [429] * 8
    assert await api.remaining() == (580, 5, 9_980)
    # Use another session from the same address.
    api.gateway.rate_limits = RateLimitsConfig(api_requests=595, dns_queries=25)
    assert await api.remaining(sid="s2") == (574, 25, 10_000)


async def test_the_daily_limit_is_configurable(api: Api) -> None:
    api.gateway.rate_limits = RateLimitsConfig(dns_queries_per_day=15)
    assert [(await api.batch(size))[0] for size in (10, 6, 5, 1)] == [200, 429, 200, 429]
    assert (await api.remaining(sid="s2"))[2] == 15


async def test_a_batch_larger_than_the_limit_is_a_bad_request(api: Api) -> None:
    """A batch that can never fit in the window gets 400 and counts as one request."""
    api.gateway.rate_limits = RateLimitsConfig(dns_queries=9)
    status, body, fields = await api.batch(10)
    assert (status, body["error"]["reason"]) == (400, "too_many_queries")
    assert fields["X-RateLimit-Remaining"] == "599"
    assert (await api.remaining())[1] == 9


async def test_a_session_is_identified_independently_of_its_token(api: Api) -> None:
    """The key is (issuer, sid or sub), never the token ID, and it is not revealed."""
    await api.resolve("www.z", sid="one")
    await api.resolve("www.z", sid="one")
    await api.resolve("www.z", sid="two")
    assert (await api.remaining("one"))[1] == 118
    assert (await api.remaining("two"))[1] == 119
    _, _, fields = await api.call(f"{RESOLVE}?name=www.z", sid="secretsid")
    assert "secretsid" not in str(fields)


async def test_addresses_and_sessions_are_counted_separately(api: Api) -> None:
    """Each address has its own window, while the session's window is shared."""
    await api.resolve("www.z", client="198.51.100.1")
    _, _, fields = await api.call(f"{RESOLVE}?name=www.z", client="198.51.100.2")
    assert fields["X-RateLimit-Remaining"] == "599"
    assert fields["X-RateLimit-Identity-Remaining"] == "118"


async def test_the_addresses_of_an_ipv6_network_share_a_window(api: Api) -> None:
    await api.resolve("www.z", client="2001:db8:1:1::1")
    _, _, fields = await api.call(f"{RESOLVE}?name=www.z", client="2001:db8:1:2::2")
    assert fields["X-RateLimit-Remaining"] == "598"


async def test_a_repeated_question_is_charged_each_time(api: Api) -> None:
    _, _, fields = await api.call(BATCH, method="POST", json={"queries": [{"name": "www.z"}] * 3})
    assert fields["X-RateLimit-Remaining"] == "597"


async def test_services_have_their_own_windows(api: Api) -> None:
    """A service is charged per query, regardless of its address."""
    api.gateway.rate_limits = RateLimitsConfig(service_requests=25)
    answers = [await api.batch(10, role="service") for _ in range(3)]
    assert [status for status, _, _ in answers] == [200, 200, 429]
    assert answers[1][2]["X-RateLimit-Remaining"] == "5"
    assert (await api.call(f"{RESOLVE}?name=a..z", role="service"))[0] == 400
    _, _, fields = await api.call(f"{RESOLVE}?name=www.z", role="service")
    assert fields["X-RateLimit-Remaining"] == "3"
    assert fields["X-Smartgw-Caller"] == "service"
    assert (await api.remaining())[0] == 600


async def test_an_address_over_its_limit_is_rejected_first(api: Api) -> None:
    """401s and malformed queries count against the address's window."""
    api.gateway.rate_limits = RateLimitsConfig(api_requests=3)
    for _ in range(3):
        assert (await api.call(RESOLVE, role=None))[0] == 401
    for options in ({"role": None}, {"role": "session"}):
        status, body, _ = await api.call(RESOLVE, **options)
        assert (status, body["error"]["reason"]) == (429, "rate_limited")
    status, body, fields = await api.call(f"{RESOLVE}?name=www.z")
    assert status == 429
    assert "nothing was charged" in body["error"]["message"]
    assert fields["X-RateLimit-Identity-Remaining"] == "120"


async def test_nothing_is_resolved_while_the_quota_cannot_be_checked(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Meter, "charge_raw", Mock(return_value=(CHECK_FAILED, ())))
    status, body, fields = await api.call(f"{RESOLVE}?name=www.z")
    assert (status, body["error"]["reason"]) == (503, "redis_unavailable")
    assert fields["Retry-After"] == "1"
    assert not any(api.gateway.dns.resolved.values())


async def test_an_error_names_the_limit_that_was_exceeded(api: Api) -> None:
    api.gateway.rate_limits = RateLimitsConfig(dns_queries=3, dns_queries_per_day=4)
    error = (await api.batch(5))[1]["error"]
    assert error["pointer"] == "/queries"
    assert error["message"].endswith("(5): the limit is 3")
    await api.batch(3)
    error = (await api.batch(2))[1]["error"]
    assert "queries in your session in 60 s (3), queries per day (4);" in error["message"]


async def test_a_rejected_batch_of_a_service_costs_a_unit_only_if_it_can_never_fit(
    api: Api,
) -> None:
    api.gateway.rate_limits = RateLimitsConfig(service_requests=9)
    answers = [await api.batch(size, role="service") for size in (10, 5, 5, 1)]
    assert [status for status, _, _ in answers] == [400, 200, 429, 200]
    assert [fields["X-RateLimit-Remaining"] for _, _, fields in answers] == ["8", "3", "3", "2"]
    assert answers[0][1]["error"]["reason"] == "too_many_queries"


async def test_a_message_costs_one_query_and_is_cached_for_its_caller_only(api: Api) -> None:
    packet = dns.message.make_query("www.z.", "A").to_wire()
    headers = {"Content-Type": "application/dns-message"}
    _, _, fields = await api.call(WIRE, method="POST", data=packet, headers=headers)
    assert fields["X-RateLimit-Identity-Remaining"] == "119"
    assert "Authorization" in fields["Vary"].split(", ")
    assert fields["X-Smartgw-Caller"] == "session"


def service(subject: str, *tenants: str, is_controller: bool = False) -> Caller:
    permissions = Permissions(frozenset(tenants) or None, is_controller=is_controller)
    return Caller(Role.SERVICE, "issuer", subject, subject, permissions=permissions)


@pytest.mark.parametrize(
    ("first", "second", "is_shared"),
    [
        (service("a"), service("b"), False),
        (service("a", "acme"), service("b", "acme"), True),
        (service("a", "acme"), service("a", "other"), False),
        (service("a", "acme"), service("a", "acme", is_controller=True), False),
    ],
)
def test_the_tokens_of_a_tenant_share_a_window(
    first: Caller, second: Caller, is_shared: bool
) -> None:
    rates = ServiceRates(lambda: RateLimitsConfig(service_requests=1))
    assert rates.charge(first)[1] is None
    assert (rates.charge(second)[1] is not None) == is_shared


def test_a_service_learns_when_it_can_try_again(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Mock(return_value=10**12)
    monkeypatch.setattr("smartgw.control.api.quotas.time", Mock(monotonic_ns=clock))
    rates = ServiceRates(lambda: RateLimitsConfig(service_requests=2))
    rates.charge(service("a"), 2)
    clock.return_value += 45 * 10**9
    limits, error = rates.charge(service("a"))
    assert rate_limit_lines({RATE_LIMIT_HEADERS: limits}) == [
        b"X-RateLimit-Limit: 2",
        b"X-RateLimit-Remaining: 0",
        b"X-RateLimit-Reset: 15",
        b'RateLimit-Policy: "service";q=2;w=60',
        b'RateLimit: "service";r=0;t=15',
    ]
    assert error is not None
    assert (error.status, error.headers) == (429, {"Retry-After": "15"})
    assert "2 requests in 60 s" in error.message
    clock.return_value += 15 * 10**9
    assert rates.charge(service("a"))[1] is None


def test_the_operator_can_repair_a_limit_that_is_too_low() -> None:
    rates = ServiceRates(lambda: RateLimitsConfig(service_requests=1))
    assert rates.charge(Operator.caller)[0].headers.policy.limit == 6000


@pytest.mark.parametrize("api", [True], ids=["on"], indirect=True)
async def test_only_standard_queries_reach_the_resolvers(api: Api, resolver: Resolver) -> None:
    headers = {"Content-Type": "application/dns-message"}
    for query in (
        dns.message.make_query("off.test.", "TXT", "CH"),
        dns.message.make_query("off.test.", "A", use_edns=1),
        dns.message.make_query("off.test.", "AXFR"),
    ):
        _, body, _ = await api.call(
            WIRE, method="POST", data=query.to_wire(), headers=headers, role="service"
        )
        assert query.is_response(dns.message.from_wire(body))
    assert resolver.queries == []


@pytest.mark.parametrize("api", [True], ids=["on"], indirect=True)
async def test_a_forwarded_query_counts_against_the_tenants_of_its_caller(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    query = dns.message.make_query("off.test.", "AAAA")
    forward = AsyncMock(return_value=dns.message.make_response(query))
    monkeypatch.setattr(Forwarder, "query", forward)
    monkeypatch.setattr("smartgw.features.dns.api.resolve._tenants", lambda _: frozenset({"acme"}))
    answer = await api.resolve("off.test", "AAAA", role="service")
    assert answer["Question"] == [{"name": "off.test.", "type": 28}]
    headers = {"Content-Type": "application/dns-message"}
    await api.call(WIRE, method="POST", data=query.to_wire(), headers=headers, role="service")
    assert [call.args[2] for call in forward.call_args_list] == [{"acme"}, {"acme"}]


async def test_a_body_that_is_not_a_query_is_a_bad_query(api: Api) -> None:
    headers = {"Content-Type": "application/dns-message"}
    _, body, _ = await api.call(WIRE, method="POST", data=b"garbage", headers=headers)
    assert body["error"]["reason"] == "bad_query"
