"""Adding an app with a password, and managing its people, in Chromium."""

from collections.abc import Iterator

import pytest

from smartgw.proxy.plugins.scrypt import hash_password, verify_password
from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import Dashboard, open_dashboard
from tests.support.gateways.tenant_gateways import Platform, run_platform

PASSWORD = "open-sesame-1234"


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with run_platform(hostnames=["api.test"]) as instance:
        yield instance


def users(platform: Platform, policy: str, tenant: str = "default") -> dict[str, str]:
    (entry,) = platform.call_ok("GET", f"policies/{policy}?tenant={tenant}")["plugins"]
    return dict(entry["sign_in"]["users"])


async def enter(dashboard: Dashboard, name: str, password: str, button: str) -> None:
    await dashboard.fill("Username", name)
    await dashboard.fill("Password", password)
    await dashboard.assert_accessible()
    await dashboard.click(button)


async def test_a_tenant_adds_a_private_app_and_manages_its_people(
    platform: Platform, chromium: Chromium
) -> None:
    platform.call_ok("PUT", "apps/taken", {})
    body = {"name": "writer", "tenant": "acme"}
    token = platform.call_ok("POST", "tokens", body, platform.gateway.operator_token())["token"]
    async with open_dashboard(chromium, platform.gateway, token, route="apps") as dashboard:
        await dashboard.click("Add app")
        await dashboard.wait_text("The app will be public")
        await dashboard.fill("App ID", "taken")
        await dashboard.fill("Require a password", True)
        await dashboard.wait_text("The app will be private")
        await enter(dashboard, "anna", PASSWORD, "Create app")
        await dashboard.wait_text("is already in use")
        assert platform.call("GET", "policies/taken?tenant=acme").status == 404

        await dashboard.fill("App ID", "shop")
        await dashboard.click("Create app")
        await dashboard.wait_text("Address of your app")
        assert platform.call_ok("GET", "apps/shop")["access"]["level"] == "private"
        assert verify_password(PASSWORD.encode(), users(platform, "shop", "acme")["anna"])

        await dashboard.go("apps/shop/settings")
        await dashboard.click("Add person")
        await enter(dashboard, "bo", "short", "Save password")
        await dashboard.wait_text("easy to guess")
        # Each edit needs the policy as the previous one has left it.
        await dashboard.wait_text("\nbo\n", "table")
        await dashboard.click("Session length")
        await dashboard.fill("Ask for the password again after", "7 days")
        await dashboard.click("Save length")
        await dashboard.wait_text("stay signed in for 7 days")
        await dashboard.click("Remove anna")
        await dashboard.click("Remove person")
        await dashboard.wait_text("Removed anna")
        await dashboard.wait_no_text("anna", "table")
        await dashboard.click("Reset password of bo")
        await dashboard.fill("Password", PASSWORD)
        await dashboard.click("Save password")
        await dashboard.wait_text("Reset the password of bo.")
    assert verify_password(PASSWORD.encode(), users(platform, "shop", "acme")["bo"])
    assert list(users(platform, "shop", "acme")) == ["bo"]
    files = (path for path in platform.gateway.folder.rglob("*") if path.is_file())
    assert [path for path in files if PASSWORD.encode() in path.read_bytes()] == []


async def test_a_public_app_gets_a_password(platform: Platform, chromium: Chromium) -> None:
    platform.call_ok("PUT", "apps/blog", {})
    async with open_dashboard(chromium, platform.gateway, route="apps/blog/settings") as dashboard:
        await dashboard.click("Require a password")
        await enter(dashboard, "anna", PASSWORD, "Save password")
        await dashboard.wait_text("Every request needs a password")
    assert list(users(platform, "blog")) == ["anna"]


async def test_sharing_a_link_and_setting_an_expiry(platform: Platform, chromium: Chromium) -> None:
    users = {"anna": hash_password(PASSWORD.encode(), bytes(16))}
    platform.call_ok("PUT", "policies/team", {"plugins": [{"sign_in": {"users": users}}]})
    platform.call_ok("PUT", "apps/preview", {"policy": "team"})
    token, route = platform.gateway.operator_token(), "apps/preview/settings"
    async with open_dashboard(chromium, platform.gateway, token, route=route) as dashboard:
        await dashboard.click("Create link")
        await dashboard.fill("Name", "reviewers")
        await dashboard.assert_accessible()
        await dashboard.click("Create link")
        await dashboard.wait_text("https://api.test/sign-in/link#")
        await dashboard.click("Done")
        (link,) = platform.call_ok("GET", "apps/preview/links")["links"]
        await dashboard.wait_text("reviewers")
        await dashboard.click(f"Revoke link {link['id']}")
        await dashboard.click("Revoke link")
        await dashboard.wait_no_text("reviewers")

        await dashboard.click("Edit settings")
        await dashboard.fill("Delete after no requests for", "3d")
        await dashboard.wait_text("--expire-after 3d")
        await dashboard.click("Save")
        await dashboard.wait_dialog_closed()
        assert platform.call_ok("GET", "apps/preview")["expire_after"] == 3 * 86_400
