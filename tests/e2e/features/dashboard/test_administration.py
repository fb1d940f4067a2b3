"""App settings, tenants and API tokens in Chromium, for each kind of user."""

import re
import shlex
from collections.abc import Iterator
from typing import Any

import pytest

from smartgw.cli.main import main
from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import Dashboard, open_dashboard
from tests.support.gateways.gateway import wait_until
from tests.support.gateways.tenant_gateways import Platform, run_platform

pytestmark = pytest.mark.slow

BUTTONS = "[...document.querySelectorAll('main button.btn')].map((button) => button.innerText)"


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with run_platform() as instance:
        apps = {"shop": {"tenant": "acme"}, "rival-app": {"tenant": "rival"}}
        instance.call_ok("POST", "changes?wait=30", {"apps": apps})
        yield instance


def new_token(platform: Platform, name: str, **fields: Any) -> str:
    operator = platform.gateway.operator_token()
    return str(
        platform.call_ok("POST", "tokens?wait=30", {"name": name, **fields}, operator)["token"]
    )


def settings_of(platform: Platform, path: str) -> dict[str, Any]:
    record = platform.call_ok("GET", path)
    return {name: record[name] for name in record.keys() - {"etag", "updated_at", "status"}}


async def submit(dashboard: Dashboard, label: str = "Save") -> None:
    await dashboard.click(label)
    await dashboard.wait_dialog_closed()
    await dashboard.settle()


async def shown_command(dashboard: Dashboard, platform: Platform) -> list[str]:
    _, *arguments = shlex.split(await dashboard.text("dialog .cli code"))
    return [*arguments, "--endpoint", f"127.0.0.1:{platform.gateway.internal_port}"]


@pytest.mark.parametrize("user", ["operator", "tenant"])
async def test_editing_an_app_keeps_other_fields_and_concurrent_edits(
    platform: Platform, chromium: Chromium, user: str
) -> None:
    path = f"apps/{user}-blog"
    original = {
        "tenant": "acme",
        "labels": {"tier": "gold"},
        "hostnames": [f"{user}.blog.example"],
        "origins": ["https://old.example"],
        "timeouts": {"idle": 7},
        "sticky": {"header": "x-user"},
        "max_body": 1000,
    }
    platform.call_ok("PUT", f"{path}?wait=30", original)
    expected = settings_of(platform, path) | {
        "origins": ["https://new.example"],
        "timeouts": {"response_headers": 25, "idle": 7},
        "sticky": {"cookie": "sid"},
        "max_body": None,
        "limit": 77,
    }
    token = new_token(platform, "editor", tenant="acme") if user == "tenant" else None
    async with open_dashboard(
        chromium, platform.gateway, token, route=f"{path}/settings"
    ) as dashboard:
        await dashboard.click("Edit settings")
        await dashboard.fill("Response timeout (seconds)", "99999999")
        for label in ("Tenant", "Extra hostnames"):
            assert (label in await dashboard.text("dialog")) == (user == "operator")
        await dashboard.click("Save")
        await dashboard.page.wait_for("document.activeElement.ariaInvalid === 'true'")
        await dashboard.assert_accessible()
        await dashboard.fill("Response timeout (seconds)", "25")
        await dashboard.fill("CORS origins", "https://new.example\n")
        await dashboard.fill("Session affinity", "cookie:sid")
        await dashboard.fill("Request body limit (bytes)", "")

        platform.call_ok("PATCH", f"{path}?wait=30", {"limit": 77})
        await dashboard.click("Save")
        await dashboard.click("Reload")
        await dashboard.wait_no_text("Someone else")
        assert await dashboard.value("Requests per caller per minute") == "77"
        command = await shown_command(dashboard, platform)
        await dashboard.click("Save")
        await dashboard.wait_text("old.example", "dialog + dialog")  # the app loses an origin
        await submit(dashboard, "Accept these effects")
        await dashboard.wait_text("cookie:sid", "main")
    assert settings_of(platform, path) == expected

    platform.call_ok("PUT", f"{path}?wait=30", original | {"limit": 77})
    assert main(command) == 0
    assert settings_of(platform, path) == expected


async def test_opening_an_app_needs_confirmation(platform: Platform, chromium: Chromium) -> None:
    platform.call_ok("PUT", "apps/private?wait=30", {"callers": ["keys"]})
    async with open_dashboard(
        chromium, platform.gateway, route="apps/private/settings"
    ) as dashboard:
        await dashboard.click("Edit settings")
        await dashboard.fill("Allowed callers", "anyone")
        await dashboard.click("Save")
        await dashboard.wait_text("Warning:", "dialog + dialog")
        await dashboard.click("Cancel")
        await dashboard.settle()
        assert settings_of(platform, "apps/private")["callers"] == ["keys"]
        await dashboard.click("Save")
        await submit(dashboard, "Accept these effects")
        await dashboard.wait_text("Anyone can reach it", "main")


async def test_picking_a_policy_makes_an_app_private(
    platform: Platform, chromium: Chromium
) -> None:
    plugins = {"plugins": [{"require_caller": {"any": True}}]}
    platform.call_ok("PUT", "policies/staff?tenant=acme", plugins)
    platform.call_ok("PUT", "policies/foreign", plugins)
    platform.call_ok("PUT", "apps/handbook?wait=30", {"tenant": "acme"})
    async with open_dashboard(
        chromium, platform.gateway, route="apps/handbook/settings"
    ) as dashboard:
        await dashboard.wait_text("Anyone can reach it", "main")
        await dashboard.click("Edit settings")
        await dashboard.fill("Policy", "staff")
        assert "foreign" not in await dashboard.text("dialog")
        await submit(dashboard)
        await dashboard.wait_text("Every request needs an API key or a JWT", "main")
        assert "anyone" not in (await dashboard.text("main")).lower()
        await dashboard.go("apps")
        await dashboard.wait_text("Private", "main")


async def test_operator_manages_tenants(platform: Platform, chromium: Chromium) -> None:
    async with open_dashboard(chromium, platform.gateway, route="tenants") as dashboard:
        await dashboard.click("Add tenant")
        await dashboard.fill("Tenant ID", "initech")
        await submit(dashboard, "Add tenant")
        await dashboard.click("initech")
        await dashboard.click("Edit limits")
        await dashboard.fill("Plugins", "headers, rate_limit")
        await dashboard.fill("Private networks", "10.20.0.0/16")
        platform.call_ok("PATCH", "tenants/initech?wait=30", {"quotas": {"api_keys": 3}})
        await dashboard.click("Save")
        await dashboard.click("Reload")
        await dashboard.wait_no_text("Someone else")
        command = await shown_command(dashboard, platform)
        await submit(dashboard)
        await dashboard.wait_text("10.20.0.0/16", "main")
        await dashboard.assert_accessible()
        saved = settings_of(platform, "tenants/initech")
        assert (saved["plugins"], saved["quotas"]) == (["headers", "rate_limit"], {"api_keys": 3})
        assert main(command) == 0
        await dashboard.go("tenants")
        await dashboard.click("Add tenant")
        await dashboard.fill("Tenant ID", "initech")
        await dashboard.click("Add tenant")
        await dashboard.wait_text("already exists", "dialog")
        await dashboard.fill("Tenant ID", "Initech")
        await dashboard.click("Add tenant")
        await dashboard.wait_text("Tenant initech already exists. Choose another ID.", "dialog")
        await dashboard.click("Cancel")
        assert settings_of(platform, "tenants/initech") == saved

        # This tenant has an app, but no record yet.
        await dashboard.go("tenants/rival")
        for verb in ("Suspend", "Resume"):
            await dashboard.click(verb)
            await submit(dashboard, f"{verb} tenant")
            assert settings_of(platform, "tenants/rival")["suspended"] == (verb == "Suspend")

        token = new_token(platform, "initech-ci", tenant="initech")
        await dashboard.go("tenants/initech")
        await dashboard.click("Delete")
        await dashboard.wait_text("initech-ci", "dialog")
        await submit(dashboard, "Delete tenant")
        await dashboard.wait_text("rival", "table")
        await dashboard.wait_no_text("initech", "table")
        wait_until(lambda: platform.call("GET", "whoami", token=token).status == 401)


async def test_domains_token_is_shown_once_and_revoked(
    platform: Platform, chromium: Chromium
) -> None:
    admin = new_token(platform, "admin", permissions=["read", "write", "admin"])
    async with open_dashboard(chromium, platform.gateway, admin, route="tokens") as dashboard:
        await dashboard.click("Create token")
        await dashboard.fill("Name", "onboarding")
        assert "rollouts" not in await dashboard.text("dialog select")
        await dashboard.fill("Access", "Custom domains only")
        await dashboard.fill("Apps", "shop")
        await dashboard.fill("Lifetime (days)", "7")
        command = await shown_command(dashboard, platform)
        await dashboard.click("Create token")
        await dashboard.wait_text("Copy the token now")
        (secret,) = re.findall(r"sgw_\w+", await dashboard.text("dialog"))
        await submit(dashboard, "Done")
        await dashboard.wait_text("Apps: shop", "main")
        await dashboard.assert_accessible()
        assert secret not in await dashboard.page.evaluate("document.body.innerHTML")

        def status(path: str) -> int:
            return platform.call("GET", path, token=secret).status

        wait_until(lambda: status("domains") == 200)
        assert status("apps/shop") == 403
        await dashboard.click("Revoke onboarding")
        await submit(dashboard, "Revoke token")
        wait_until(lambda: status("domains") == 401)
    assert main(command) == 0


@pytest.mark.parametrize("user", ["tenant", "read-only operator"])
async def test_others_cannot_administer(platform: Platform, chromium: Chromium, user: str) -> None:
    token = new_token(platform, "member", tenant="acme") if user == "tenant" else None
    async with open_dashboard(chromium, platform.gateway, token, write=False) as dashboard:
        assert await dashboard.can_click("API tokens") == (token is None)
        advice = "Ask your operator" if token else "requires the admin permission"
        for route, text in (("tenants", "acme"), ("tokens", advice)):
            await dashboard.go(route)
            await dashboard.wait_text(text, "main")
            buttons = await dashboard.page.evaluate(BUTTONS)
            assert set(buttons) <= {"Show all quotas", "Zoom out"}, route
        if token:
            await dashboard.assert_never_received("rival")
