"""Creating, rotating and revoking API keys in Chromium, as the operator and as a tenant."""

import re
import shlex
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import PHONE_WIDTH, Dashboard, open_dashboard
from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.gateways.tenant_gateways import Platform, run_platform
from tests.support.processes.programs import run

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with run_platform() as instance:
        tenants = {"shop": "acme", "blog": "acme", "wiki": "acme", "rival-app": "rival"}
        apps = {app: {"tenant": tenant, "limit": 5000} for app, tenant in tenants.items()}
        instance.call_ok("POST", "changes?wait=30", {"apps": apps})
        for app in ("shop", "blog"):
            instance.cluster.host(app=app)
        wait_until(lambda: status(instance, "shop") == status(instance, "blog") == 200)
        instance.call_ok("POST", "keys", {"apps": ["*"], "tenant": "rival"})
        yield instance


def tenant_token(platform: Platform, name: str, **fields: Any) -> str:
    body = {"name": name, "tenant": "acme", **fields}
    return str(platform.call_ok("POST", "tokens", body, platform.gateway.operator_token())["token"])


def status(platform: Platform, app: str, key: str = "") -> int:
    headers = [f"X-Api-Key: {key}"] if key else []
    return platform.gateway.request(f"{app}.{BASE_DOMAIN}", "/", "GET", *headers).status


async def take_secret(dashboard: Dashboard) -> str:
    """Return the key in the open dialog, and close the dialog."""
    await dashboard.wait_text("Copy the key now")
    (secret,) = re.findall(r"sgw_\w+", await dashboard.text("dialog"))
    await dashboard.assert_accessible()
    await dashboard.click("Done")
    await dashboard.wait_no_text(secret)
    return str(secret)


@pytest.mark.parametrize(("app", "is_tenant"), [("shop", False), ("blog", True)])
async def test_protect_an_app_with_a_key(
    platform: Platform, chromium: Chromium, app: str, is_tenant: bool
) -> None:
    token = tenant_token(platform, "writer") if is_tenant else None
    name = f"{app} client"
    route = f"apps/{app}/keys"
    async with open_dashboard(chromium, platform.gateway, token, route=route) as dashboard:
        await dashboard.wait_text("No API keys yet")
        await dashboard.click("Create key")
        await dashboard.fill("Name", name)
        await dashboard.click("Create key")
        await dashboard.wait_text(f"anyone can call app {app} without a key", "dialog")
        first = await take_secret(dashboard)

        await dashboard.click("Require a key")
        await dashboard.wait_text(f"smartgw apps set {app} --callers keys")
        await dashboard.click("Require a key")
        await dashboard.wait_no_text("does not require a key")
        wait_until(lambda: status(platform, app) == 401)
        assert status(platform, app, first) == 200
        assert platform.call_ok("GET", f"apps/{app}")["limit"] == 5000

        await dashboard.click(f"Rotate {name}")
        await dashboard.click("Rotate key")
        second = await take_secret(dashboard)
        await dashboard.wait_text("Rotating")
        wait_until(lambda: status(platform, app, second) == 200)
        assert status(platform, app, first) == 200

        await dashboard.click(f"Revoke {name}")
        await dashboard.wait_text("cannot be undone")
        assert status(platform, app, second) == 200
        await dashboard.click("Revoke key")
        await dashboard.wait_text("Revoked", "table")
        wait_until(lambda: status(platform, app, first) == status(platform, app, second) == 401)
        if is_tenant:
            await dashboard.assert_never_received("rival")


async def test_the_form_and_its_command_create_the_same_key(
    platform: Platform, chromium: Chromium
) -> None:
    platform.call_ok("PUT", "budget-groups/research?tenant=acme", {"month": 50_000})
    async with open_dashboard(chromium, platform.gateway, route="keys") as dashboard:
        await dashboard.click("Create key")
        await dashboard.click("Restrictions")
        for label, value in {
            "Name": "Ann's $bot",
            "Apps": "wiki, team-*",
            "Expires": "In 30 days",
            "Methods and paths": "nonsense",
            "Models": "small-*",
            "Daily budget": "1000",
            "Monthly budget": "20000",
            "Budget group": "research",
        }.items():
            await dashboard.fill(label, value)
        await dashboard.fill("Tenant", "acme")
        await dashboard.click("Create key")
        await dashboard.page.wait_for("!!document.querySelector('textarea[aria-invalid=true]')")
        await dashboard.fill("Methods and paths", "GET,POST /v1/*\nGET /health")
        _, *arguments = shlex.split(await dashboard.text("dialog .cli code"))
        await dashboard.click("Create key")
        await take_secret(dashboard)

        assert run(*arguments, "--endpoint", platform.url)[0] == 0
        from_form, from_command = platform.call_ok("GET", "keys?match=$bot")["keys"]
        for name in ("apps", "scopes", "models", "budget", "budget_group", "labels", "tenant"):
            assert from_form[name] == from_command[name]
        assert from_form["scopes"] == ["GET,POST /v1/*", "GET /health"]
        assert from_form["expires"]
        assert from_command["expires"]

        await dashboard.fill("Search by name, ID or app", "$bot")
        await dashboard.wait_no_text("rival", "table")
        await dashboard.wait_text("units per day", "table")
        for width, theme in ((PHONE_WIDTH, "dark"), (1440, "light")):
            await dashboard.emulate(width, theme)
            await dashboard.assert_accessible()


async def test_a_concurrent_edit_is_not_overwritten(platform: Platform, chromium: Chromium) -> None:
    async with open_dashboard(chromium, platform.gateway, route="apps/wiki/keys") as dashboard:
        await dashboard.click("Require a key")
        platform.call_ok("PUT", "apps/wiki", {"tenant": "acme", "limit": 7000})
        await dashboard.click("Require a key")
        await dashboard.wait_text("Someone else changed this")
        app = platform.call_ok("GET", "apps/wiki")
        assert (app["limit"], app["callers"]) == (7000, ["anyone"])


async def test_a_read_only_token_sees_no_write_controls(
    platform: Platform, chromium: Chromium
) -> None:
    key_id = platform.call_ok("POST", "keys", {"apps": ["wiki"], "tenant": "acme"})["id"]
    token = tenant_token(platform, "reader", permissions=["read"])
    async with open_dashboard(chromium, platform.gateway, token, route="apps/wiki/keys") as page:
        await page.wait_text(key_id)
        await page.wait_text("does not require a key")
        for name in ("Create key", "Rotate", "Revoke", "Require a key"):
            assert not await page.can_click(name)
