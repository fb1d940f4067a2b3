"""The API interprets what people paste, and says what it does not know."""

import asyncio
from urllib.parse import quote

import pytest
import pytest_asyncio

from tests.support.in_process.gateway import BASE_DOMAIN, in_process_gateway
from tests.support.processes.servers import WAIT_TIMEOUT

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway():
    async with in_process_gateway({}) as running:
        rules = {"routes": [{"name": "all", "to": "api"}], "upstreams": {"api": {"app": "api"}}}
        apps = {"api": {"callers": ["keys"]}, "front": {}, "a-front": {}}
        await running.ok("POST changes", {"apps": apps, "rules": {"front": rules}})
        await running.core.settle()
        yield running


async def test_explain_names_the_app_that_requires_a_key(gateway):
    behind = (await gateway.ok("GET explain?url=front"))["verdict"]
    assert behind["status"] == (await gateway.request("GET /", host=f"front.{BASE_DOMAIN}")).status
    assert "the route leads to app api, which requires a valid API key" in behind["message"]
    assert "This app requires" in (await gateway.ok("GET explain?url=api"))["verdict"]["message"]


@pytest.mark.parametrize("query", ["", "url=a&host=a", "url=ftp://a.example", "url=a%00b"])
async def test_explain_rejects_what_is_no_request(gateway, query):
    assert (await gateway.call(f"GET explain?{query}")).status == 400


async def test_a_tenant_cannot_resolve_another_tenants_app(gateway):
    token = (await gateway.ok("POST tokens", {"name": "acme", "tenant": "acme"}))["token"]
    known, unknown = [
        (await gateway.call(f"GET explain?url={name}", token=token)).body | {"hostname": None}
        for name in ("front", "nothing")
    ]
    assert known == unknown
    assert known["verdict"]["message"] == "None of your apps has this hostname."


@pytest.mark.parametrize("text", ["front", f"https://Front.{BASE_DOMAIN}/cart"])
async def test_the_named_app_comes_first(gateway, text):
    apps = (await gateway.ok(f"GET traffic/apps?match={quote(text)}"))["apps"]
    assert apps[0]["app_id"] == "front"


async def test_the_request_with_the_id_comes_first(gateway):
    for request_id in ("Order-1", "Order-12"):
        headers = {"X-Request-Id": request_id}
        await gateway.request("GET /", host=f"api.{BASE_DOMAIN}", headers=headers)
    async with asyncio.timeout(WAIT_TIMEOUT):
        # Finished requests are reported in batches.
        found = {"requests": []}
        while len(found["requests"]) < 2:
            await asyncio.sleep(0.1)
            found = await gateway.ok("GET requests?match=order-1")
    assert [row["request_id"] for row in found["requests"]] == ["Order-1", "Order-12"]
    assert "access log" in (await gateway.ok("GET requests?id=order-3"))["note"]


async def test_an_app_that_is_not_live_is_in_the_summary(gateway):
    summary = (await gateway.ok("GET problems"))["summary"]
    assert summary["state"] != "ok"
    assert "a-front" in [app["app_id"] for app in summary["apps"]]
