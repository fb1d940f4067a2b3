"""The list of tenants with the number of their apps."""

import pytest
import pytest_asyncio

from tests.support.in_process.gateway import in_process_gateway

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway():
    async with in_process_gateway({}) as running:
        apps = {"a": {"tenant": "globex"}, "b": {"tenant": "globex"}, "c": {"tenant": "acme"}}
        await running.ok("POST changes", {"apps": apps | {"wiki": {}}})
        await running.ok("PUT tenants/acme", {"apps": 5})
        await running.ok("PUT tenants/initech", {})
        yield running


async def counts(gateway, query="", token=""):
    page = (await gateway.call(f"GET tenant-overview?{query}", token=token)).body
    rows = [(row["tenant"], row["app_count"]) for row in page["tenants"]]
    return rows, page["found"], page["next_cursor"]


async def test_tenants_are_listed_with_or_without_a_record(gateway):
    assert await counts(gateway) == ([("acme", 1), ("globex", 2), ("initech", 0)], 3, None)
    acme, globex, _ = (await gateway.ok("GET tenant-overview"))["tenants"]
    assert acme["record"] == await gateway.ok("GET tenants/acme")
    assert globex["record"] is None


async def test_all_tenants_are_searched_and_sorted_before_paging(gateway):
    assert await counts(gateway, "sort=-app_count&limit=1") == ([("globex", 2)], 3, "1")
    assert await counts(gateway, "sort=app_count&limit=1&cursor=1") == ([("acme", 1)], 3, "2")
    assert await counts(gateway, "sort=-tenant&cursor=2") == ([("acme", 1)], 3, None)
    assert await counts(gateway, "match=INI") == ([("initech", 0)], 1, None)


async def test_a_tenant_sees_only_itself(gateway):
    token = (await gateway.ok("POST tokens", {"name": "own", "tenant": "globex"}))["token"]
    assert await counts(gateway, token=token) == ([("globex", 2)], 1, None)
    assert await counts(gateway, "match=acme", token) == ([], 0, None)


async def test_api_tokens_are_found_by_name_or_tenant(gateway):
    await gateway.ok("POST tokens", {"name": "deploy", "tenant": "acme"})
    await gateway.ok("POST tokens", {"name": "other"})
    for text in ("ACME", "depl"):
        page = await gateway.ok(f"GET tokens?match={text}&count=true")
        assert ([token["name"] for token in page["tokens"]], page["found"]) == (["deploy"], 1)
