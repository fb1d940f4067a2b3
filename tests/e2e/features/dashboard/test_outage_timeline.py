"""The outages on an app's page."""

from pathlib import Path

import pytest

from tests.support.api.issuer import token
from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import PHONE_WIDTH, THEMES, open_dashboard
from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.gateways.tenant_gateways import run_platform

pytestmark = pytest.mark.slow

FAILURES = 30
APP_BAR_WIDTH = "parseFloat(document.querySelector('.lane-app .outage')?.getAttribute('width'))"
CHOSEN_RANGE = "[aria-label='Period of outages'] [aria-pressed=true]"
REQUESTS = "table[aria-label='Requests of this outage']"
VISIBLE_BARS = """
["app", "hostname", "gateway"].map((scope) =>
  [...document.querySelectorAll(`.lane-${scope} .outage`)]
    .filter((bar) => bar.getBoundingClientRect().width >= 2).length)
"""


async def test_a_tenant_sees_its_outages_on_a_timeline(chromium: Chromium, tmp_path: Path) -> None:
    with run_platform() as platform:
        gateway = platform.gateway

        def ends() -> list[bool]:
            listed = platform.call_ok("GET", "outages?app=shop")["outages"]
            return [outage["end"] is not None for outage in listed]

        platform.call_ok("PUT", "apps/shop?wait=30", {"tenant": "acme"})
        platform.cluster.host(app="shop")
        wait_until(lambda: platform.call_ok("GET", "apps/shop")["status"]["live"])
        platform.call_ok("PATCH", "apps/shop?wait=30", {"state": "suspended"})
        wait_until(lambda: ends() == [False])
        for _ in range(FAILURES):
            assert gateway.request(f"shop.{BASE_DOMAIN}", "/checkout").status == 503
        wait_until(
            lambda: platform.call_ok("GET", "outages")["outages"][0]["failed_requests"] == FAILURES
        )
        gateway.terminate()
        gateway.start()
        wait_until(lambda: ends() == [True, False])

        bearer = token(tenants=["acme"], exp=1 << 34)
        async with open_dashboard(chromium, gateway, bearer, route="apps/shop") as dashboard:
            await dashboard.wait_text("The gateway was stopped or drained.")
            await dashboard.wait_text(", ongoing")
            await dashboard.wait_text("Unavailable for")
            await dashboard.wait_text("Suspended", "table[aria-label=Outages] .tone-neutral")
            assert await dashboard.page.evaluate(VISIBLE_BARS) == [1, 0, 1]
            await dashboard.page.wait_for(f"{APP_BAR_WIDTH} > 5")  # zoomed to the fresh outage
            assert await dashboard.text(CHOSEN_RANGE) == ""
            await dashboard.wait_text("The figures and the table cover the last 7d.")
            await dashboard.click("Zoom out")
            await dashboard.wait_text("7d", CHOSEN_RANGE)
            await dashboard.page.wait_for(f"{APP_BAR_WIDTH} < 1")
            await dashboard.page.evaluate(
                "document.querySelector('.lane-app .outage').dispatchEvent(new Event('click'))"
            )
            await dashboard.wait_text("GET /checkout", REQUESTS)
            await dashboard.page.wait_for(f"{APP_BAR_WIDTH} > 5")
            await dashboard.screenshot(tmp_path / "outages.png")
            for theme in THEMES:
                await dashboard.emulate(PHONE_WIDTH, theme)
                await dashboard.assert_accessible()
            await dashboard.fill("Day", "2020-01-01")
            await dashboard.wait_text("No outages in this period. The history begins at")
            await dashboard.click("90d")
            await dashboard.wait_text(", ongoing")

            start = platform.call_ok("GET", "outages")["outages"][-1]["start"]
            await dashboard.go("tenants/acme?outages=7d")
            await dashboard.click(f"{start[:10]} {start[11:19]} UTC", within="shop")
            await dashboard.wait_text("GET /checkout", REQUESTS)
            await dashboard.screenshot(tmp_path / "tenant.png")
            await dashboard.screenshot(tmp_path / "tenant-phone.png", PHONE_WIDTH)
            await dashboard.click("View all requests of this outage")
            await dashboard.wait_text("From: ")
            await dashboard.wait_text("GET /checkout", "tbody")

            platform.call_ok("PUT", "apps/shop/rules?wait=30", {"plugins": [{"respond": {}}]})
            platform.call_ok("PATCH", "apps/shop?wait=30", {"state": "active"})
            wait_until(lambda: gateway.request(f"shop.{BASE_DOMAIN}").status == 503)
            wait_until(lambda: "In maintenance" in str(platform.call_ok("GET", "outages")))
            await dashboard.go("apps/shop?outages=1h")
            await dashboard.wait_text("In maintenance", "table[aria-label=Outages] .tone-neutral")
            gray_bars = "document.querySelectorAll('.lane-app .tone-neutral').length"
            assert await dashboard.page.evaluate(gray_bars) >= 2  # with the suspension
