"""Every refusal can be resolved where it appears, in Chromium."""

import re
import time
from collections.abc import Iterator

import pytest

from smartgw.control.api.authentication import TOKEN_SECONDS, DashboardSignIn
from smartgw.proxy.plugins.scrypt import hash_password
from tests.support.browsers.dashboard import PHONE_WIDTH, open_dashboard
from tests.support.gateways.tenant_gateways import SIGNER, Platform, run_platform

PASSWORD = "open-sesame-1234"
PEOPLE = {"plugins": [{"sign_in": {"users": {"anna": hash_password(b"old", b"a" * 16)}}}]}
CONFIRMATION = "dialog + dialog"
SUGGESTIONS = "[...document.activeElement.list.options].map((item) => item.value).join(' ')"
HOLD_WRITES = """{
  const send = fetch;
  globalThis.fetch = async (url, options) => {
    const response = await send(url, options);
    if (options.method === "POST") await new Promise((done) => { globalThis.release = done; });
    return response;
  };
}"""


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with run_platform() as instance:
        apps = {f"bulk-{number:03}": {} for number in range(250)}
        apps |= {"shop": {"tenant": "acme"}, "rival-app": {"tenant": "rival"}}
        instance.call_ok("POST", "changes?wait=30", {"apps": apps})
        yield instance


def new_token(platform, name, **fields):
    operator = platform.gateway.operator_token()
    return platform.call_ok("POST", "tokens?wait=30", {"name": name, **fields}, operator)["token"]


def private_app(platform, app):
    platform.call_ok("PUT", f"policies/{app}?tenant=acme", PEOPLE)
    platform.call_ok("PUT", f"apps/{app}?wait=30", {"tenant": "acme", "policy": app})


def people(platform, app):
    policy = platform.call_ok("GET", f"apps/{app}")["policy"]
    plugins = platform.call_ok("GET", f"policies/{policy}?tenant=acme")["plugins"]
    return list(plugins[0]["sign_in"]["users"])


async def wait_error(dashboard, name, text):
    await dashboard.wait_text(text, f".field:has([name='{name}']) .field-error")


@pytest.mark.parametrize("app", ["with-password", "without-password"])
async def test_a_tenant_adds_a_deleted_private_app_again(platform, chromium, app):
    private_app(platform, app)
    token = new_token(platform, app, tenant="acme")
    route = f"apps/{app}/settings"
    async with open_dashboard(chromium, platform.gateway, token, route=route) as dashboard:
        await dashboard.click("Delete app")
        await dashboard.wait_text("is kept, with any people and passwords", "dialog")
        await dashboard.fill(f"Type {app} to confirm", app)
        await dashboard.click("Delete app")
        await dashboard.click("Add app")
        await dashboard.fill("App ID", f" {app.upper()} ")
        if app == "with-password":
            await dashboard.fill("Require a password", True)
            await dashboard.fill("Username", "bo")
            await dashboard.fill("Password", PASSWORD)
        await dashboard.click("Create app")
        await dashboard.wait_text("anna" if app == "with-password" else "had policy", "dialog")
        await dashboard.click("Cancel")
        await dashboard.wait_text("Nothing was changed")
        assert platform.call("GET", f"apps/{app}").status == 404
        await dashboard.click("Create app")
        await dashboard.click("Accept these effects")
        await dashboard.wait_text("Address of your app")
    if app == "with-password":
        assert people(platform, app) == ["bo"]
    else:
        assert platform.call_ok("GET", f"apps/{app}")["access"]["level"] == "public"


async def test_an_app_becomes_public_and_private_again(platform, chromium):
    private_app(platform, "notes")
    async with open_dashboard(chromium, platform.gateway, route="apps/notes/settings") as dashboard:
        await dashboard.click("Remove anna")
        await dashboard.wait_text("Add another person first", "#toasts")
        await dashboard.click("Make public")
        await dashboard.wait_text("--policy '' --force", "dialog")
        await dashboard.click("Make public")
        await dashboard.wait_text("Anyone can open this app")
        await dashboard.click("Edit settings")
        await dashboard.fill("Policy", "notes (admits anna)")
        await dashboard.click("Cancel")

        await dashboard.click("Require a password")
        await dashboard.fill("Username", "  ")
        await dashboard.fill("Password", PASSWORD)
        await dashboard.click("Save password")
        await wait_error(dashboard, "username", "This field is required.")
        await dashboard.fill("Username", "bo")
        await dashboard.click("Save password")
        await dashboard.wait_text("passwords of anna", CONFIRMATION)
        await dashboard.emulate(PHONE_WIDTH)
        await dashboard.assert_accessible()
        await dashboard.click("Accept these effects")
        await dashboard.wait_dialog_closed()

        await dashboard.click("Add person")
        await dashboard.fill("Username", "a:b")
        await dashboard.fill("Password", PASSWORD)
        await dashboard.click("Save password")
        await wait_error(dashboard, "username", "A username must not contain a colon")
    assert people(platform, "notes") == ["bo"]


async def test_a_policy_that_is_in_use_keeps_its_people(platform, chromium):
    private_app(platform, "wiki")
    platform.call_ok("PUT", "apps/handbook", {"tenant": "acme", "policy": "wiki"})
    platform.call_ok("PATCH", "apps/wiki?force=true&wait=30", {"policy": None})
    async with open_dashboard(chromium, platform.gateway, route="apps/wiki/settings") as dashboard:
        await dashboard.click("Require a password")
        await dashboard.fill("Username", "bo")
        await dashboard.fill("Password", PASSWORD)
        await dashboard.click("Save password")
        await dashboard.wait_dialog_closed()
    assert (people(platform, "wiki"), people(platform, "handbook")) == (["bo"], ["anna"])


async def test_a_deleted_tenant_is_added_again(platform, chromium):
    platform.call_ok("PUT", "tenants/initech", {})
    platform.call_ok("DELETE", "tenants/initech?wait=30")
    async with open_dashboard(chromium, platform.gateway, route="tenants/acme") as dashboard:
        await dashboard.click("Delete")
        await dashboard.wait_text("Delete the apps of acme first", "#toasts")
        await dashboard.click("Tenants")
        await dashboard.click("Add tenant")
        await dashboard.fill("Tenant ID", "Acme Corp")
        await dashboard.click("Add tenant")
        await wait_error(dashboard, "tenant", "must be 1 to 64 letters")
        await dashboard.fill("Tenant ID", "initech")
        await dashboard.click("Add tenant")
        await dashboard.wait_text("smartgw tenants create initech --force", CONFIRMATION)
        await dashboard.click("Accept these effects")
        await dashboard.wait_text("initech", "table")
        await dashboard.go("tenants/acmee")
        await dashboard.wait_text("There is no tenant “acmee”. Did you mean “acme”?")
        assert await dashboard.text("table") == ""


async def test_names_are_suggested_and_checked(platform, chromium):
    async with open_dashboard(chromium, platform.gateway, route="add-app") as dashboard:
        await dashboard.fill("App ID", "blog")
        await dashboard.fill("Tenant (optional)", "acmee")
        await dashboard.click("Create app")
        await wait_error(dashboard, "tenant", "Did you mean “acme”?")
        assert platform.call("GET", "apps/blog").status == 404
        await dashboard.fill("Tenant (optional)", "globex")
        await dashboard.click("Create app")
        await dashboard.click("Add tenant globex")
        await dashboard.wait_no_text("There is no tenant")
        await dashboard.click("Create app")
        await dashboard.fill("Address of your app", "3001")
        assert platform.call_ok("GET", "apps/blog")["tenant"] == "globex"
        await dashboard.go("apps/shop/connect")
        await dashboard.click("Create join command")
        assert await dashboard.value("Address of your app") == ""

        await dashboard.go("domains")
        await dashboard.click("Add domain")
        assert await dashboard.value("App") == ""
        await dashboard.fill("Domain", " Bücher.Example.COM. ")
        await dashboard.fill("App", "BULK-24")
        expected = " ".join(f"bulk-{number}" for number in range(240, 250))
        await dashboard.page.wait_for(f"{SUGGESTIONS} === '{expected}'")
        await dashboard.click("Add domain")
        await wait_error(dashboard, "app_id", "There is no app “BULK-24”")
        await dashboard.fill("App", " Bulk-249 ")
        await dashboard.click("Add domain")
        await dashboard.wait_dialog_closed()
    domain = "apps/bulk-249/domains/xn--bcher-kva.example.com"
    platform.call_ok("DELETE", f"{domain}?wait=30")
    assert platform.call_ok("GET", "domains?status=down")["domains"] == []
    assert len(platform.call_ok("GET", "domains?status=down&state=released")["domains"]) == 1


async def test_a_key_gets_its_apps_tenant_and_is_always_shown(platform, chromium):
    async with open_dashboard(chromium, platform.gateway, route="keys") as dashboard:
        await dashboard.click("Create key")
        await dashboard.fill("Apps", "shop, rival-app")
        await dashboard.click("Restrictions")
        await dashboard.fill("Daily budget", "0")
        await dashboard.click("Restrictions")
        await dashboard.click("Create key")
        await wait_error(dashboard, "day", "Enter 1 or more.")
        await dashboard.fill("Daily budget", "")
        await dashboard.click("Create key")
        await wait_error(dashboard, "apps", "rival-app belongs to tenant rival")
        await dashboard.fill("Apps", "shop, shop-next")
        await dashboard.click("Create key")
        await dashboard.click("Use shop-next anyway")

        await dashboard.page.evaluate(HOLD_WRITES)
        await dashboard.click("Create key")
        await dashboard.page.wait_for("!!globalThis.release")
        await dashboard.page.press("Escape")
        await dashboard.wait_dialog_closed()
        await dashboard.page.evaluate("release()")
        await dashboard.wait_text("Copy the key now", "dialog")
        await dashboard.page.press("Escape", "Escape")
        await dashboard.go("apps")
        assert re.search(r"sgw_\w+", await dashboard.text("dialog[open]"))
        await dashboard.click("Done")
        await dashboard.wait_dialog_closed()
    (key,) = platform.call_ok("GET", "keys")["keys"]
    assert (key["tenant"], key["apps"]) == ("acme", ["shop", "shop-next"])


@pytest.mark.parametrize("scope", ["tenant", "apps"])
async def test_every_offered_page_loads(platform, chromium, scope):
    token = new_token(platform, scope, **{scope: "acme" if scope == "tenant" else ["shop"]})
    links = "[...document.querySelectorAll('.main-nav a, .tabs a')].map((link) => link.hash)"
    failures = {}
    async with open_dashboard(chromium, platform.gateway, token, route="apps/shop") as dashboard:
        assert await dashboard.can_click("API keys") == (scope == "tenant")
        for route in await dashboard.page.evaluate(links):
            await dashboard.go(route)
            if await dashboard.can_click("Try again"):
                failures[route] = await dashboard.text(".empty-state")
        await dashboard.go("domains")
        await dashboard.click("Add domain")
        await dashboard.fill("Domain", "shop.example.com")
        await dashboard.fill("App", "rival-ap")
        await dashboard.click("Add domain")
        await wait_error(dashboard, "app_id", "There is no app")
        await dashboard.assert_never_received("rival-app", "bulk-")
    assert list(failures) == [], failures


async def test_the_session_of_a_link_expires(platform, chromium):
    links = DashboardSignIn(SIGNER)
    seconds_left = 6
    signed_in = time.time() - TOKEN_SECONDS + seconds_left
    token = links.token(links.code(signed_in), signed_in)
    assert platform.call("GET", "whoami", token=token).status == 200
    async with open_dashboard(chromium, platform.gateway, token) as dashboard:
        await dashboard.wait_text("Your session has ended. Sign in again.")
    assert platform.call("GET", "whoami", token=token).status == 401
