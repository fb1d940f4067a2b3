"""Tests what the lists of hosts and failed requests reveal to a tenant."""

import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
from aiohttp import ClientSession

from smartgw.features.traffic.feature import TrafficFeature
from smartgw.telemetry.recent_requests import FinishedRequest
from smartgw.telemetry.traffic_counts import TrafficCounts
from tests.support.api import issuer
from tests.support.api.fakes import FakeGateway, FakeHost, make_fake_api
from tests.support.api.server import serving
from tests.support.api.stores import MemoryStore

Get = Callable[[str], Awaitable[Any]]
SHARED_HOST = FakeHost(
    "shared",
    apps=("shop", "secret-app"),
    address="http://secret:1",
    detail="secret",
    pending_address="http://secret:2",
    pending_reason="secret",
    refused_apps=(("secret-bank", "app_not_enrolled"),),
)


@pytest.fixture
async def get() -> AsyncIterator[Get]:
    """Read the API as the tenant of the app "shop"."""
    hosts = [SHARED_HOST, FakeHost("secret-host", apps=("secret-app",))]
    gateway = FakeGateway(store=MemoryStore(), all_hosts=hosts)
    request = ("app_error", "id", 1.0, 0.1, "client", "GET", "shop.test", "/", 500, "shop")
    gateway.monitor.requests.add(
        FinishedRequest(*request, host.host_id, "east", "", 1, tenant="acme", route="api")
        for host in hosts
    )
    api, credentials = make_fake_api(gateway, issuer.auth())
    credentials.start()
    counts = TrafficCounts()
    counts.tenants.update({"shop": "acme", "secret-app": "rival"})
    for app_id, host_id in (("shop", "shared"), ("shop", "other"), ("secret-app", "shared")):
        counts.count(app_id, host_id, 200, 0.01)
    counts.errors.update({("shop", "no_upstream"): 2, ("secret-app", "no_upstream"): 1})
    recorder = gateway.feature(TrafficFeature).recorder
    recorder.add(counts, time.time() - 100)
    recorder.add(TrafficCounts(), time.time())
    headers = {"Authorization": f"Bearer {issuer.token(tenants=['acme'])}"}
    async with (
        serving(api.internal("localhost")) as address,
        ClientSession(f"http://{address}", headers=headers) as session,
    ):

        async def read(path: str) -> Any:
            async with session.get(f"/api/v3/{path}") as response:
                return await response.json()

        operator = {"Authorization": f"Bearer {issuer.token()}"}
        await session.put(
            "/api/v3/apps/shop", json={"tenant": "acme"}, headers=operator, raise_for_status=True
        )
        yield read


async def test_a_tenant_sees_only_its_part_of_a_shared_host(get: Get) -> None:
    (host,) = (await get("hosts"))["hosts"]
    assert (host["apps"], host["gateway"], host["tunnel"]) == (["shop"], None, False)
    assert "secret" not in json.dumps(host)
    assert (await get("hosts?match=secret"))["found"] == 0


async def test_a_request_is_listed_with_its_route(get: Get) -> None:
    listed = (await get("requests?id=id"))["requests"]
    assert {(row["route"], row["upstream"]) for row in listed} == {("api", None)}


async def test_filters_do_not_reveal_hidden_hosts_or_gateways(get: Get) -> None:
    assert {row["host_id"] for row in (await get("requests"))["requests"]} == {"shared", None}
    assert len((await get("requests?host=shared"))["requests"]) == 1
    assert (await get("requests?host=secret-host"))["requests"] == []
    for path in ("hosts", "requests", "traffic/history"):
        assert (await get(f"{path}?gateway=east/g1"))["error"]["reason"] == "not_allowed"


async def test_the_history_of_a_host_or_reason_counts_only_the_tenants_apps(get: Get) -> None:
    for query, count in (
        ("app=shop&host=shared", 1),
        ("app=shop&reason=no_upstream", 2),
        ("reason=no_upstream", 2),
        ("reason=rate_limited", 0),
    ):
        rates = (await get(f"traffic/history?{query}"))["rate"]
        assert round(10 * sum(filter(None, rates))) == count
    for query in ("host=shared", "app=shop&host=shared&reason=x", "reason=x&range=6h"):
        assert (await get(f"traffic/history?{query}"))["error"]["reason"] == "bad_parameter"
