"""A platform's operator finds and removes a customer, on a phone."""

from collections.abc import Iterator

import pytest

from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import PHONE_WIDTH, open_dashboard
from tests.support.gateways.tenant_gateways import Platform, run_platform

pytestmark = pytest.mark.slow

OVERFLOWING_CHOICES = """[...document.querySelectorAll("main .segmented button")]
  .filter((button) => button.getBoundingClientRect().right
    > button.closest(".table-frame").getBoundingClientRect().right).length"""
DOUBLE_CLICK_NEXT = """(async () => {
  const next = () => document.querySelector(".table-footer button:last-of-type");
  next().click();
  await Promise.resolve();
  next().click();
})()"""
BROKEN_OPTIONS = """[...document.querySelectorAll("main .cli span")]
  .map((option) => option.getClientRects().length > 1)"""


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with run_platform() as instance:
        apps = {
            "bakery": {"tenant": "c1", "labels": {"customer": "Corner Bakery"}},
            "florist": {"tenant": "c10"},
        }
        instance.call_ok("POST", "changes?wait=30", {"apps": apps})
        yield instance


async def test_a_tenant_and_its_apps_lead_to_each_other(
    platform: Platform, chromium: Chromium
) -> None:
    async with open_dashboard(chromium, platform.gateway, route="search?q=c1") as dashboard:
        await dashboard.emulate(PHONE_WIDTH)
        await dashboard.click("c1")
        await dashboard.wait_text("Each tenant manages")
        await dashboard.click("1 app")
        await dashboard.wait_text("Tenant: c1")
        assert "florist" not in await dashboard.text("main")
        await dashboard.assert_accessible()
        await dashboard.click("bakery")
        await dashboard.wait_text("customer=Corner Bakery")
        await dashboard.click("c1")
        await dashboard.wait_text("Each tenant manages")


async def test_filters_and_commands_fit_a_phone(platform: Platform, chromium: Chromium) -> None:
    platform.call_ok("PUT", "apps/bakery/domains/bakery.example.org?wait=30", {})
    async with open_dashboard(chromium, platform.gateway, route="domains") as dashboard:
        await dashboard.emulate(PHONE_WIDTH)
        await dashboard.wait_text("Read only")
        assert await dashboard.page.evaluate(OVERFLOWING_CHOICES) == 0
        await dashboard.go("apps/bakery/connect")
        assert await dashboard.page.evaluate(BROKEN_OPTIONS) == [False]


async def test_an_invitation_is_listed_and_says_that_it_created_its_app(
    platform: Platform, chromium: Chromium
) -> None:
    alone = platform.call_ok("POST", "join-tokens?wait=30", {"apps": ["new"]})
    shared = platform.call_ok("POST", "join-tokens?wait=30", {"apps": ["new", "florist"]})
    async with open_dashboard(chromium, platform.gateway, route="apps/new/connect") as dashboard:
        await dashboard.wait_text(alone["token_id"])
        assert shared["token_id"] not in await dashboard.text()
        await dashboard.go("apps/new/changes")
        await dashboard.wait_text(f"Created app new; created join token {alone['token_id']}")


async def test_a_removed_customers_app_names_its_own_deletion(
    platform: Platform, chromium: Chromium
) -> None:
    platform.call_ok("PUT", "tenants/c2", {"apps": 5})
    platform.call_ok("PUT", "apps/gone", {"tenant": "c2"})
    platform.call_ok("POST", "keys", {"apps": ["gone"], "tenant": "c2"})
    platform.call_ok("PATCH", "tenants/c2?wait=30", {"suspended": True})
    async with open_dashboard(chromium, platform.gateway, route="apps/gone") as dashboard:
        await dashboard.wait_text("smartgw tenants resume c2")
        await dashboard.go("apps/gone/connect")
        await dashboard.wait_text('Tenant "c2" is suspended.')
        platform.call_ok("DELETE", "apps/gone?force=true")
        platform.call_ok("DELETE", "tenants/c2?wait=30")
        await dashboard.go("changes")
        await dashboard.wait_text("Deleted tenant c2")
        await dashboard.go("apps/gone")
        await dashboard.wait_text("Deleted app gone")


async def test_every_token_is_on_a_page(platform: Platform, chromium: Chromium) -> None:
    operator = platform.gateway.operator_token()
    body = {"name": "admin", "permissions": ["read", "write", "rollout", "admin"]}
    admin = platform.call_ok("POST", "tokens?wait=30", body, operator)["token"]
    for number in range(1_000):
        platform.call_ok("POST", "tokens", {"name": f"t{number:03}", "tenant": f"t{number}"}, admin)
    async with open_dashboard(chromium, platform.gateway, admin, route="tokens") as dashboard:
        await dashboard.page.evaluate(DOUBLE_CLICK_NEXT)
        for first in range(51, 1_000, 50):
            await dashboard.wait_text(f"t{first:03}")
            await dashboard.wait_text(f"{first + 49:,} of 1,001")
            await dashboard.click("Next")
        await dashboard.wait_text("t999")
        await dashboard.fill("Search tokens", "t1")
        await dashboard.click("Expires")
        await dashboard.go("tokens?match=t1&offset=900")
        await dashboard.click("Go to the first page")
        await dashboard.wait_text("t100")
