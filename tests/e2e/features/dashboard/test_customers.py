"""A platform's operator finds, supports and removes a customer, also on a phone."""

from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest

from tests.support.api.issuer import token
from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import PHONE_WIDTH, open_dashboard
from tests.support.gateways.gateway import BASE_DOMAIN
from tests.support.gateways.tenant_gateways import Platform, run_platform

pytestmark = pytest.mark.slow

MISFIT_CONTROLS = """[...document.querySelectorAll("button, .btn, select, .form-control, .tabs a")]
  .filter((control) => {
    const { width, height, right } = control.getBoundingClientRect();
    return control.checkVisibility() && (Math.min(width, height) < 44 || right > innerWidth);
  }).map((control) => control.outerHTML)"""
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
        operator = instance.gateway.operator_token()
        for (app, fields), name in zip(apps.items(), ("xn--bcher-kva", "florist"), strict=True):
            tenant = fields["tenant"]
            instance.call_ok("PUT", f"apps/{app}", fields)
            instance.call_ok("PUT", f"apps/{app}/domains/{name}.example.org", {})
            instance.call_ok("POST", "keys", {"apps": [app], "tenant": tenant})
            body = {"name": f"{tenant}-deploy", "tenant": tenant}
            instance.call_ok("POST", "tokens", body, operator)
        body = {"name": "both-tenants", "tenant": ["c1", "c10"]}
        instance.call_ok("POST", "tokens?wait=30", body, operator)
        yield instance


async def test_a_ticket_leads_to_the_customers_page(
    platform: Platform, chromium: Chromium, tmp_path: Path
) -> None:
    """Support staff and the customer see the same page, and only the advice differs."""
    seen = ("bücher.example.org", "1 of 1,000", "c1-deploy", "Usage this month", "Created app")
    async with open_dashboard(chromium, platform.gateway) as dashboard:
        await dashboard.emulate(PHONE_WIDTH)
        for text in ("c1", "corner", "bücher", f"https://bakery.{BASE_DOMAIN}/cart"):
            await dashboard.go(f"tenants?match={quote(text)}")
            assert (await dashboard.text("tbody a")) == "c1"
            await dashboard.go(f"search?q={quote(text)}")
            await dashboard.click("c1")
            await dashboard.wait_text("Usage this month")
        await dashboard.wait_text("Connect a host", "main")
        page = await dashboard.text("main")
        assert [text for text in seen if text not in page] == []
        assert "florist" not in page
        await dashboard.assert_accessible()
        await dashboard.screenshot(tmp_path / "customer-phone.png", PHONE_WIDTH)
        await dashboard.screenshot(tmp_path / "customer.png")
        await dashboard.click("bakery")
        await dashboard.wait_text("customer=Corner Bakery")
        await dashboard.click("c1")
        await dashboard.wait_text("Usage this month")
    async with open_dashboard(chromium, platform.gateway, token(tenants=["c1"])) as dashboard:
        await dashboard.click("Your tenant")
        for text in seen:
            await dashboard.wait_text(text, "main")
        assert not await dashboard.can_click("Suspend")
        await dashboard.assert_never_received("florist", "c10", "both-tenants")
        await dashboard.go("tenants/c10")
        await dashboard.wait_text("There is no tenant")


async def test_every_list_finds_a_customer(
    platform: Platform, chromium: Chromium, tmp_path: Path
) -> None:
    for app in ("bakery", "florist"):
        platform.gateway.request(f"{app}.{BASE_DOMAIN}")
    lists = ("apps", "domains", "keys", "changes", "requests", "tokens")
    body = {"name": "support", "permissions": ["read", "admin"]}
    admin = platform.call_ok("POST", "tokens?wait=30", body, platform.gateway.operator_token())
    async with open_dashboard(chromium, platform.gateway, admin["token"]) as dashboard:
        for route in lists:
            own, other = ("c10-deploy", "c1-deploy") if route == "tokens" else ("florist", "bakery")
            await dashboard.go(route)
            await dashboard.wait_text(other, "tbody")
            await dashboard.fill("Tenant", "C10")
            await dashboard.wait_no_text(other, "tbody")
            await dashboard.wait_text(own, "tbody")
            if route != "requests":
                await dashboard.go(f"{route}?match=c10")
                await dashboard.wait_text(own, "tbody")
                assert other not in await dashboard.text("tbody")
        for route in ("hosts", "certificates", "rollouts"):
            await dashboard.go(route)
            await dashboard.fill("Tenant", "c10")
            await dashboard.wait_text("Nothing to show for tenant c10")
        await dashboard.fill("Tenant", "Corner Bakery")
        await dashboard.wait_text("There is no tenant “Corner Bakery”", "#toasts")
        await dashboard.click("Open tenant c10")
        await dashboard.wait_text("c10-deploy")
        await dashboard.go("domains")
        await dashboard.screenshot(tmp_path / "domains.png")
        await dashboard.screenshot(tmp_path / "domains-phone.png", PHONE_WIDTH)
    platform.call_ok("DELETE", "tokens/support", token=platform.gateway.operator_token())


async def test_labels_are_edited_and_found(platform: Platform, chromium: Chromium) -> None:
    domain = "apps/florist/domains/florist.example.org"
    async with open_dashboard(chromium, platform.gateway) as dashboard:
        for route, path in ((domain, domain), ("apps/florist/settings", "apps/florist")):
            await dashboard.go(route)
            for text, labels in (("a=1\nb=2", ["a", "b"]), ("owner = Rose Ltd", ["owner"])):
                await dashboard.click("Edit labels")
                await dashboard.fill("Labels", "rose")
                await dashboard.click("Save")
                await dashboard.wait_text("as KEY=VALUE")
                await dashboard.fill("Labels", text)
                await dashboard.click("Save")
                await dashboard.wait_dialog_closed()
                await dashboard.wait_text(f"{labels[0]}=", "main")
                assert [*platform.call_ok("GET", path)["labels"]] == labels
        await dashboard.go("search?q=rose ltd")
        await dashboard.wait_text("florist.example.org", "main")


async def test_a_suspended_customer_is_offered_no_changes(
    platform: Platform, chromium: Chromium
) -> None:
    platform.call_ok("PUT", "apps/unpaid", {"tenant": "c3"})
    platform.call_ok("PUT", "tenants/c3?wait=30", {"suspended": True})
    bearer = token(tenants=["c3"])
    async with open_dashboard(chromium, platform.gateway, bearer, route="domains") as dashboard:
        await dashboard.wait_text("Your tenant is suspended")
        assert not await dashboard.can_click("Add domain")
        platform.call_ok("PATCH", "tenants/c3?wait=30", {"suspended": False})
        await dashboard.page.evaluate("{ const now = Date.now; Date.now = () => now() + 60_000 }")
        await dashboard.go("keys")
        await dashboard.click("Create key")


async def test_controls_and_commands_fit_a_phone(platform: Platform, chromium: Chromium) -> None:
    async with open_dashboard(chromium, platform.gateway) as dashboard:
        await dashboard.emulate(PHONE_WIDTH)
        for route in ("apps", "domains", "requests", "tenants/c1", "apps/bakery/connect"):
            await dashboard.go(route)
            assert await dashboard.page.evaluate(MISFIT_CONTROLS) == [], route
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
    for name in ("c1-deploy", "c10-deploy", "both-tenants"):
        platform.call_ok("DELETE", f"tokens/{name}", token=operator)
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
