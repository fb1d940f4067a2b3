"""The dashboard's usage report and quotas, as the operator and as a tenant."""

import calendar
import csv
import json
import shlex
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.support.api.issuer import token
from tests.support.apps.upstreams import per_request
from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import PHONE_WIDTH, THEMES, Dashboard, open_dashboard
from tests.support.gateways.budget_gateway import CHAT, model
from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.gateways.tenant_gateways import Platform, run_platform
from tests.support.processes.programs import run

pytestmark = pytest.mark.slow

ACME = token(tenants=["acme"], exp=1 << 34)
TABLE_ROWS = """
[...document.querySelectorAll("main tbody tr")]
  .map((row) => [...row.cells].map((cell) => cell.innerText.trim()))
"""


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    """Two tenants with model calls. Each call has 2 input and 3 output tokens."""
    with run_platform() as instance:
        apps = {
            "chat": {"tenant": "acme", "protocol": "llm"},
            "idle": {"tenant": "acme"},
            "rival-app": {"tenant": "rival", "protocol": "llm"},
        }
        instance.call_ok("POST", "changes?wait=30", {"apps": apps})
        instance.cluster.host(per_request(model), ["chat", "rival-app"])
        calls = [("chat", "large")] * 3 + [("chat", "small"), ("rival-app", "rival-model")]
        for app_id, name in calls:
            body = json.dumps({"model": name, "messages": [{"role": "user", "content": "hi"}]})
            hostname = f"{app_id}.{BASE_DOMAIN}"
            response = instance.gateway.request(hostname, CHAT, "POST", body=body.encode())
            assert response.status == 200
        wait_until(lambda: instance.call_ok("GET", "usage")["total"]["calls"] == len(calls))
        yield instance


async def run_shown_command(platform: Platform, dashboard: Dashboard, within: str) -> str:
    """Run the command that the page shows, and return its output."""
    _, *arguments = shlex.split(await dashboard.text(f"{within} .cli code"))
    result = run(*arguments, "--endpoint", f"127.0.0.1:{platform.gateway.internal_port}")
    assert result[0] == 0, result
    return result[1]


async def assert_accessible_everywhere(dashboard: Dashboard) -> None:
    for theme in THEMES:
        await dashboard.emulate(theme=theme)
        await dashboard.assert_accessible()
    await dashboard.emulate(PHONE_WIDTH)
    await dashboard.assert_accessible()
    await dashboard.emulate()


async def test_the_operator_groups_usage(platform: Platform, chromium: Chromium) -> None:
    async with open_dashboard(chromium, platform.gateway, route="usage") as dashboard:
        await dashboard.wait_text("rival-model")
        busiest, *_ = await dashboard.page.evaluate(TABLE_ROWS)
        name, calls, rejected, sent, received, *tokens = busiest
        assert [name, calls, rejected, *tokens] == ["large", "3", "0", "6", "9"]
        assert (sent[-1], received) == ("B", "201 B")
        await assert_accessible_everywhere(dashboard)
        await dashboard.click("Tokens")
        await dashboard.wait_text("Tokens per day")
        await dashboard.click("30 days")
        await dashboard.page.wait_for("document.querySelectorAll('.daily-bars li').length === 30")
        await dashboard.click("By hostname")
        await dashboard.wait_text(f"chat.{BASE_DOMAIN}", "main table")
        await dashboard.click("By tenant")
        await dashboard.wait_text("acme", "main table")
        assert [row[:2] for row in await dashboard.page.evaluate(TABLE_ROWS)] == [
            ["acme", "4"],
            ["rival", "1"],
        ]
        assert "rival" in await run_shown_command(platform, dashboard, "main")


async def test_an_export_holds_what_the_page_shows(
    platform: Platform, chromium: Chromium, tmp_path: Path
) -> None:
    today = datetime.now(UTC).date()
    first = today.replace(day=1)
    last = today.replace(day=calendar.monthrange(today.year, today.month)[1])
    last_month = first - timedelta(1)

    async def export(name: str) -> list[list[str]]:
        file = tmp_path / f"usage-{name}-{first}-{last}.csv"
        await dashboard.click("Export CSV")
        wait_until(file.exists)
        return [row[:2] for row in csv.reader(file.read_text().splitlines())]

    async with open_dashboard(chromium, platform.gateway, route="usage?by=tenant") as dashboard:
        await dashboard.page.command(
            "Page.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path)
        )
        await dashboard.fill("Month", f"{last_month:%B %Y}")
        await dashboard.wait_text(f"No usage from {last_month.replace(day=1)} to {last_month}")
        await dashboard.fill("Month", f"{today:%B %Y}")
        await dashboard.wait_text("rival", "main table")
        await dashboard.fill("Search tenants", "ACM")
        await dashboard.wait_no_text("rival", "main table")
        assert await export("by-tenant-matching-ACM") == [["tenant", "calls"], ["acme", "4"]]
        await dashboard.click("acme")
        await dashboard.wait_text("small", "main table")
        assert await dashboard.value("Tenant") == "acme"
        assert await export("acme-by-model") == [["model", "calls"], ["large", "3"], ["small", "1"]]
        assert "rival" not in await run_shown_command(platform, dashboard, "main")
        await dashboard.fill("Tenant", "rival")
        await dashboard.wait_text("rival-model", "main table")
        await dashboard.click("30 days")
        await dashboard.page.wait_for("document.querySelectorAll('.daily-bars li').length === 30")
        assert await dashboard.value("Month") == ""


async def test_a_tenant_sees_only_its_own_usage_and_quotas(
    platform: Platform, chromium: Chromium
) -> None:
    async with open_dashboard(chromium, platform.gateway, ACME, route="usage") as dashboard:
        await dashboard.wait_text("small")
        assert not await dashboard.can_click("By tenant")
        await dashboard.click("By app")
        await dashboard.click("chat")
        await dashboard.wait_text("chat", "h1")
        await dashboard.wait_text("large", "main table")
        await dashboard.go("apps/idle/usage")
        await dashboard.wait_text("No usage in the last 7 days")
        await dashboard.assert_accessible()
        await dashboard.click("Your tenant")
        await dashboard.wait_text("2 of 1,000")
        page = await dashboard.text("main")
        assert page.index("2 of 1,000") < page.index("All other quotas have room.")
        assert not await dashboard.can_click("Edit Apps")
        await dashboard.assert_never_received("rival")


async def test_a_key_is_shown_with_its_name_and_remaining_budget(
    platform: Platform, chromium: Chromium
) -> None:
    platform.call_ok("PUT", "apps/site", {})
    fields = {"apps": ["site"], "budget": {"day": 2}, "labels": {"name": "alice"}}
    header = f"X-Api-Key: {platform.call_ok('POST', 'keys?wait=30', fields)['key']}"
    platform.cluster.host(app="site")
    responses = [platform.gateway.request(f"site.{BASE_DOMAIN}", "/", "GET", header) for _ in "123"]
    assert [response.status for response in responses] == [200, 200, 429]
    wait_until(lambda: platform.call_ok("GET", "budgets?app=site")["budgets"])
    route = "apps/site/usage?by=caller&match=alice"
    async with open_dashboard(chromium, platform.gateway, route=route) as dashboard:
        await dashboard.wait_text("alice", "main table")
        (row,) = await dashboard.page.evaluate(TABLE_ROWS)
        assert [*row[1:3], row[-1]] == ["2", "1", "0"]
        await dashboard.go("keys")
        await dashboard.wait_text("Budget exhausted")
        await dashboard.wait_text("0 left today")


async def test_the_operator_changes_a_quota(platform: Platform, chromium: Chromium) -> None:
    async with open_dashboard(chromium, platform.gateway, route="tenants/rival") as dashboard:
        await dashboard.click("Edit Apps")
        await dashboard.fill("Apps", "1")
        await dashboard.click("Save")
        await dashboard.wait_text("At the limit")
        await assert_accessible_everywhere(dashboard)

        await dashboard.click("Edit API keys")
        await dashboard.fill("API keys", "7")
        platform.call_ok("PUT", "tenants/rival", {"apps": 1, "routes": 5})
        await dashboard.click("Save")
        await dashboard.wait_text("Someone else changed this")
        await dashboard.click("Reload")
        await dashboard.settle()
        await dashboard.click("Edit API keys")
        await dashboard.fill("API keys", "7")
        await dashboard.click("Save")
        await dashboard.wait_text("0 of 7")
        record = platform.call_ok("GET", "tenants/rival")
        assert (record["apps"], record["routes"], record["quotas"]) == (1, 5, {"api_keys": 7})

        await dashboard.click("Edit Apps")
        await dashboard.fill("Apps", "")
        await dashboard.wait_text("apps=default")
        await run_shown_command(platform, dashboard, "dialog")
        assert platform.call_ok("GET", "tenants/rival")["apps"] is None
    async with open_dashboard(
        chromium, platform.gateway, route="tenants/rival", write=False
    ) as dashboard:
        await dashboard.click("Show all quotas")
        await dashboard.wait_text("Stored bytes")
        assert not await dashboard.can_click("Edit Apps")
