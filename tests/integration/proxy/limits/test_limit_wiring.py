"""Tests rate limits and DNS metering through a whole gateway: filters, counters and the API."""

import base64
import itertools
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Any
from unittest.mock import Mock

import dns.message
import pytest
import pytest_asyncio

from smartgw.control.health.heartbeat import GatewayReport
from smartgw.features.gateways.feature import GatewaysFeature
from smartgw.features.gateways.records import Installation, Machine, MachineKeys, Ports
from smartgw.proxy.limits.deferred import MAX_EXACT_LIMIT
from smartgw.state.config_state import StateDiff
from tests.support.api import issuer as issuing
from tests.support.api.stores import MemoryStore
from tests.support.gateways.features import find_feature
from tests.support.in_process.gateway import (
    BASE_DOMAIN,
    InProcessGateway,
    Response,
    in_process_gateway,
)
from tests.support.in_process.local_plane import static_response_rules
from tests.support.processes.servers import Valkey

pytestmark = pytest.mark.asyncio(loop_scope="module")

# No two limits are equal, so that a mix-up shows.
LIMITS = {
    "rate_limits.unknown_hostname_requests": 2,
    "rate_limits.requests": 3,
    "rate_limits.api_requests": 4,
    "rate_limits.service_requests": 5,
    "rate_limits.dns_queries": 6,
    "rate_limits.dns_queries_per_day": 7,
    "rate_limits.window": 1_000,
}
PAGE = {"Origin": "https://page.example"}
PREFLIGHT = PAGE | {"Access-Control-Request-Method": "GET"}
NEW_CONNECTION = {"Connection": "close"}
RESOLVE, WHOAMI = "/api/v3/dns/resolve?name=z", "GET /api/v3/whoami"
QUERY = dns.message.make_query("z.", "A").to_wire()
SHOP, BLOG = (f"{app}.{BASE_DOMAIN}" for app in ("shop", "blog"))

REQUESTS: dict[str, dict[str, Any]] = {
    "shop": {"line": "GET /", "host": SHOP},
    "blog": {"line": "GET /", "host": BLOG},
    "shop's alias": {"line": "GET /", "host": "shop.example.com"},
    "shop's preflight": {"line": "OPTIONS /", "host": SHOP, "headers": PREFLIGHT},
    "shop's OPTIONS": {"line": "OPTIONS /", "host": SHOP},
    "shop's /dns-query": {"line": "GET /dns-query", "host": SHOP},
    "shop's reserved path": {"line": "GET /.well-known/smartgw/x", "host": SHOP},
    "unknown": {"line": "GET /", "host": "a.example"},
    "other unknown": {"line": "GET /", "host": "b.example"},
    "health": {"line": "GET /healthz"},
    "health from a page": {"line": "GET /healthz", "headers": PAGE},
    "write from a page": {"line": "POST /api/v3/join", "headers": PAGE},
    "whoami": {"line": WHOAMI},
    "whoami's preflight": {"line": "OPTIONS /api/v3/whoami", "headers": PREFLIGHT},
    "query": {"line": f"GET {RESOLVE}"},
    "query from a page": {"line": f"GET {RESOLVE}", "headers": PAGE},
    "query with a forged address": {
        "line": f"GET {RESOLVE}",
        "headers": {"X-Smartgw-Client": "203.0.113.1"},
    },
    "query's preflight": {"line": f"OPTIONS {RESOLVE}", "headers": PREFLIGHT},
    "bad query": {"line": "GET /api/v3/dns/resolve"},
    "batch of 2": {
        "line": "POST /api/v3/dns/resolve/batch",
        "body": {"queries": [{"name": "z"}] * 2},
    },
    "GET message": {
        "line": f"GET /dns-query?dns={base64.urlsafe_b64encode(QUERY).decode().rstrip('=')}"
    },
    "POST message": {
        "line": "POST /dns-query",
        "body": QUERY,
        "headers": {"Content-Type": "application/dns-message"},
    },
}

Step = tuple[str, str]
"""A key of `REQUESTS`, optionally after `ROLE: `, and the `summary` of its response."""

FILL_SHOP = [("shop", f"200 app={left}") for left in (2, 1, 0)]
FILL_API = [("health", f"200 gateway={left}") for left in (3, 2, 1, 0)]
FULL = "429 gateway=0"

SCRIPTS: dict[str, Sequence[Step]] = {
    "each app has one window": [
        *FILL_SHOP,
        ("shop", "429 app=0"),
        ("shop's alias", "429 app=0"),
        ("blog", "200 app=2"),  # R05
        ("unknown", "404 unknown=1"),
        ("health", "200 gateway=3"),
    ],
    "unknown hostnames share a window": [
        ("unknown", "404 unknown=1"),
        ("other unknown", "404 unknown=0"),
        ("unknown", "429 unknown=0"),
        ("shop", "200 app=2"),
    ],
    "only a preflight is free": [
        ("shop's preflight", "204 app=3"),
        ("shop's OPTIONS", "200 app=2"),
        ("shop's /dns-query", "200 app=1"),
        ("shop's reserved path", "404 app=0"),
        ("shop's reserved path", "429 app=0"),
        ("shop's preflight", "204 app=0"),
    ],
    "a service pays from its own window": [
        ("service: whoami", "200 service=4"),
        ("service: query", "200 service=3"),
        ("service: batch of 2", "200 service=1"),
        ("service: bad query", "400 service=0"),
        ("service: whoami", "429 service=0"),
        ("service: query", "429 service=0"),
        ("health", "200 gateway=3"),
    ],
    "only a service passes a full address": [
        ("session: whoami", "200 gateway=3"),
        *FILL_API[1:],
        ("health", FULL),
        ("session: whoami", FULL),
        ("forger: whoami", FULL),
        ("service: whoami", "200 service=4"),
        ("service: query", "200 service=3"),
        ("health", FULL),
    ],
    "credential checks are limited, except for known services": [
        ("known service: whoami", "200 service=4"),
        *FILL_API,
        # Repeating a credential does not earn it a window of its own.
        *[("session: whoami", FULL)] * 3,
        *[("forger: whoami", FULL)] * 2,
        ("service: whoami", FULL),
        ("known service: whoami", "200 service=3"),
        ("API token: whoami", "200 service=4"),
    ],
    "a page can read a rejection, and does not use up credential checks": [
        *FILL_API,
        ("whoami's preflight", "204 gateway=0 readable"),
        ("write from a page", FULL),
        ("query from a page", f"{FULL} readable"),
        *[("health from a page", f"{FULL} readable")] * 6,
        ("health from a page", FULL),
        ("service: whoami", "200 service=4"),
    ],
    "each form of a query is charged once": [
        ("session: query", "200 gateway=3 session=5 session-day=6"),
        ("session: GET message", "200 gateway=2 session=4 session-day=5"),
        ("session: POST message", "200 gateway=1 session=3 session-day=4"),
        ("session: batch of 2", "429 gateway=1 session=3 session-day=4"),
        ("health", "200 gateway=0"),
        ("session: query", "429 gateway=0 session=3 session-day=4"),
    ],
    "failed queries are charged to the real address": [
        ("session: batch of 2", "200 gateway=2 session=4 session-day=5"),
        ("session: bad query", "400 gateway=1"),
        ("query with a forged address", "401 gateway=0"),
        ("query", FULL),
    ],
    "preflights of queries are free up to twice the limit": [
        *[("query's preflight", "204 gateway=4 readable")] * 8,
        ("query's preflight", "204 gateway=3 readable"),
    ],
}
_numbers = itertools.count(1)


@pytest.fixture(scope="module")
def valkey() -> Iterator[Valkey]:
    with Valkey() as server:
        yield server


@pytest_asyncio.fixture(
    scope="module", loop_scope="module", params=[1, 2], ids=["in_memory", "workers_and_redis"]
)
async def gateway(
    request: pytest.FixtureRequest, valkey: Valkey
) -> AsyncIterator[InProcessGateway]:
    sections: dict[str, Any] = {"processes": {"workers": request.param}}
    if request.param > 1:
        # With the default timeout, a busy machine would fall back to local counts.
        sections["redis"] = {"servers": [valkey.url], "timeout": 1}
    async with in_process_gateway(LIMITS, **sections) as gateway:
        for app, hostnames in (("shop", ["shop.example.com"]), ("blog", [])):
            fields = {"hostnames": hostnames, "origins": [PAGE["Origin"]]}
            await gateway.ok(f"PUT apps/{app}", fields)
            await gateway.ok(f"PUT apps/{app}/rules", static_response_rules(app))
        yield gateway


def new_client() -> str:
    return f"198.51.100.{next(_numbers)}"


def summary(response: Response) -> str:
    """Return the status, and what remains of each window that the response reports."""
    (header,) = response.headers.getall("RateLimit")
    windows = (item.replace('"', "").split(";") for item in header.split(", "))
    assert ("Retry-After" in response.headers) is (response.status == 429)
    return " ".join([str(response.status), *(name + left[1:] for name, left, _ in windows)])


@pytest.mark.parametrize("script", SCRIPTS)
async def test_requests_are_charged_to_their_windows(
    gateway: InProcessGateway, script: str
) -> None:
    client = new_client()
    tokens = {
        "": "",
        "forger": "a.b.c",
        "session": issuing.token("session", sid=client),
        "service": issuing.token(sub=client),
        "known service": issuing.token(sub=f"known {client}"),
    }
    if any(name.startswith("API token") for name, _ in SCRIPTS[script]):
        tokens["API token"] = (await gateway.ok("POST tokens", {"name": "deploy"}))["token"]
    results = []
    for name, _ in SCRIPTS[script]:
        role, _, key = name.rpartition(": ")
        response = await gateway.request(**REQUESTS[key], client=client, token=tokens[role])
        is_from_page = "Origin" in REQUESTS[key].get("headers", ()) and "host" not in REQUESTS[key]
        is_readable = is_from_page and "Access-Control-Allow-Origin" in response.headers
        results.append((name, summary(response) + " readable" * is_readable))
    assert results == SCRIPTS[script]


@pytest.mark.parametrize("name", ["shop", "unknown", "health", "query"])
async def test_a_caller_is_an_ipv6_network(gateway: InProcessGateway, name: str) -> None:
    first, second = (f"2001:db8:{next(_numbers)}" for _ in range(2))
    responses = [
        await gateway.request(**REQUESTS[name], client=client)
        for client in (f"{first}:1::1", f"{first}:2::2", f"{second}:1::1")
    ]
    limit = int(responses[0].headers["X-RateLimit-Limit"])
    used = [limit - int(response.headers["X-RateLimit-Remaining"]) for response in responses]
    assert used == [1, 2, 1]


async def test_a_flood_of_queries_does_not_reach_the_api(gateway: InProcessGateway) -> None:
    client = new_client()
    for _ in FILL_API:
        await gateway.request("GET /healthz", client=client)
    await gateway.core.data_plane.refresh()
    before = dict(gateway.core.data_plane.counters().rate_limited_requests)
    assert (await gateway.request(**REQUESTS["query"], client=client)).status == 429
    await gateway.core.data_plane.refresh()
    after = gateway.core.data_plane.counters().rate_limited_requests
    assert after == before | {"gateway": before.get("gateway", 0) + 1}


async def test_changed_limits_apply_and_keep_the_counts(gateway: InProcessGateway) -> None:
    client = new_client()

    async def visit(host: str) -> str:
        return summary(await gateway.request("GET /", host=host, client=client))

    assert await visit(SHOP) == "200 app=2"
    async with gateway.changed({"rate_limits.requests": 9}):
        assert await visit(SHOP) == "200 app=7"
        await gateway.ok("PUT apps/small", {"limit": 1})
        await gateway.ok("PUT apps/small/rules", static_response_rules("small"))
        assert [await visit(f"small.{BASE_DOMAIN}") for _ in range(2)] == ["200 app=0", "429 app=0"]
    async with gateway.changed({"rate_limits.window": 2_000}):
        *_, response = [await gateway.request(**REQUESTS["blog"], client=client) for _ in range(4)]
    assert response.headers["RateLimit-Policy"] == '"app";q=3;w=2000'
    assert 1_000 < int(response.headers["Retry-After"]) <= 2_010


async def test_all_connections_share_the_limit_of_a_plugin(gateway: InProcessGateway) -> None:
    plugins = [{"rate_limit": {"requests": 2, "window": 60}}, {"respond": {"status": 200}}]
    for app in ("one", "two"):
        await gateway.ok(f"PUT apps/{app}", {"limit": 50})
        await gateway.ok(f"PUT apps/{app}/rules", {"plugins": plugins})
    first, second = new_client(), new_client()
    statuses = [
        (
            await gateway.request(
                "GET /", host=f"{app}.{BASE_DOMAIN}", client=client, headers=NEW_CONNECTION
            )
        ).status
        for app, client in [*[("one", first)] * 8, ("one", second), ("two", first)]
    ]
    assert statuses == [200] * 2 + [429] * 6 + [200] * 2


# ---- the choice of counters ----


def machine(name: str, cluster: str) -> Machine:
    return Machine(
        id=name,
        cluster=cluster,
        address="10.0.0.1",
        public_address="10.0.0.1",
        ports=Ports(),
        keys=MachineKeys(**dict.fromkeys(MachineKeys.__slots__, name)),
        state="active",
        joined_at=0,
        version="1",
    )


@pytest.mark.parametrize(
    ("clusters", "has_own_valkey", "is_alone"),
    [(["east", "west"], True, True), (["east", "east"], True, False), (["east"], False, False)],
)
async def test_only_the_sole_user_of_a_valkey_counts_by_itself(
    gateway: InProcessGateway,
    monkeypatch: pytest.MonkeyPatch,
    clusters: list[str],
    *,
    has_own_valkey: bool,
    is_alone: bool,
) -> None:
    store = MemoryStore()
    await store.write(Installation(id="i", domain="test", nats_account="", nats_system_account=""))
    for number, cluster in enumerate(clusters, 1):
        await store.write(machine(f"g{number}", cluster))
    feature, plane = find_feature(gateway.core.features, GatewaysFeature), Mock()
    context = Mock(settings=Mock(cluster="east", redis=Mock(servers=("redis://own",))))
    context.data_plane = plane
    monkeypatch.setattr(feature, "context", context)
    directory = Mock(redis_url="redis://own" if has_own_valkey else "redis://other")
    monkeypatch.setattr(feature, "_directory", directory)
    feature.apply(store.state, StateDiff({}))
    monkeypatch.undo()
    plane.set_alone.assert_called_once_with(is_alone)


async def test_only_several_workers_get_a_shared_table(gateway: InProcessGateway) -> None:
    plane = gateway.core.data_plane
    assert (plane.local.process.limit_table is not None) is (len(plane.slots) > 1)


async def test_high_limits_are_counted_in_batches_only_with_siblings(
    gateway: InProcessGateway,
) -> None:
    core, client = gateway.core, new_client()
    await gateway.ok("PUT apps/busy", {"limit": 100 * MAX_EXACT_LIMIT})
    await gateway.ok("PUT apps/busy/rules", static_response_rules("busy"))

    async def is_batched(requests: int) -> bool:
        await find_feature(core.features, GatewaysFeature).check(0.0)
        for _ in range(requests):
            await gateway.request("GET /", host=f"busy.{BASE_DOMAIN}", client=client)
        await core.data_plane.refresh()
        return core.data_plane.counters().rate_limit_deferred_requests > 0

    for cluster in ("west", "east"):
        assert not await is_batched(8)
        fields = {"version": "1", "revision": None, "mode": "live", "leaving": False}
        report = {"gateway": "g2", "cluster": cluster, "problems": (), **fields}
        core.heartbeat.reports.record(GatewayReport.model_validate(report), time.monotonic())
    assert await is_batched(30) is bool(core.settings.redis.servers)
