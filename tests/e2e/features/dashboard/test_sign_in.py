"""Signing in at the gateway's own hostname, in Chromium and with a real provider."""

import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import pytest

from smartgw.features.credentials.tokens.records import ApiToken, digest_of
from smartgw.state.kinds import decode
from tests.support.api.issuer import token as jwt
from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import (
    PHONE_WIDTH,
    TOKEN_KEY,
    Dashboard,
    open_url,
    sign_in_at_provider,
)
from tests.support.clients.tls import https_settings, write_certificate
from tests.support.gateways.tenant_gateways import Platform, run_platform
from tests.support.services.oidc import NodeProvider, oidc_settings
from tests.support.state.shared_state import write_records

pytestmark = pytest.mark.external

HOSTNAME = "api.test"
SINGLE_SIGN_ON = "Continue with single sign-on"
STORED_TOKEN = f"sessionStorage.getItem('{TOKEN_KEY}')"
ACCOUNTS = {
    "olga": {"email": "olga@example.com", "email_verified": True, "groups": ["ops"]},
    "ann": {"email": "ann@acme.example", "email_verified": True, "groups": ["staff", "acme"]},
    "guest": {"email": "guest@example.com", "email_verified": True, "groups": ["staff"]},
}
GRANTS: list[dict[str, Any]] = [
    {"claim": "groups", "value": "ops", "permissions": ["read", "write"]},
    {"claim": "groups", "value": "acme", "tenant": "acme", "permissions": ["read", "write"]},
]


@dataclass(frozen=True)
class Site:
    platform: Platform
    url: str

    def create_token(self, name: str, **fields: Any) -> str:
        operator = self.platform.gateway.operator_token()
        created = self.platform.call_ok("POST", "tokens", {"name": name, **fields}, operator)
        return str(created["token"])


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("sign-in")
    port, https = https_settings(folder, files=[write_certificate(folder, "api", [HOSTNAME])])
    url = f"https://{HOSTNAME}:{port}/"
    with NodeProvider(url, ACCOUNTS) as provider:
        settings: dict[str, Any] = {
            "hostnames": [HOSTNAME],
            "dashboard": {"public": True},
            **oidc_settings(provider.issuer, GRANTS),
            "processes": {"workers": 2},
            **https,
        }
        with run_platform(**settings) as platform:
            for app, tenant in (("acme-shop", "acme"), ("rival-shop", "rival")):
                platform.call_ok("PUT", f"apps/{app}", {"tenant": tenant})
                platform.call_ok("POST", "keys", {"apps": [app], "tenant": tenant})
            yield Site(platform, url)


@pytest.fixture
def browser() -> Iterator[Chromium]:
    """A browser without the provider's cookies, which reaches only the test's servers."""
    rules = f"MAP {HOSTNAME} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
    with Chromium("--ignore-certificate-errors", f"--host-resolver-rules={rules}") as chromium:
        yield chromium


async def sign_in_with_token(dashboard: Dashboard, token: str) -> None:
    await dashboard.fill("API token", token)
    await dashboard.click("Sign in")


async def test_a_tenant_uses_single_sign_on_and_signs_out(site: Site, browser: Chromium) -> None:
    async with open_url(browser, f"{site.url}#/keys") as dashboard:
        for width, theme in ((PHONE_WIDTH, "dark"), (1440, "light")):
            await dashboard.emulate(width, theme)
            await dashboard.assert_accessible()
        await dashboard.click(SINGLE_SIGN_ON)
        await sign_in_at_provider(dashboard, "ann")
        await dashboard.wait_text("acme-shop", "main")
        await dashboard.wait_text("ann@acme.example")
        assert await dashboard.page.evaluate("location.href") == f"{site.url}#/keys"
        assert await dashboard.page.evaluate("document.cookie") == ""
        await dashboard.assert_never_received("rival")

        token = await dashboard.page.evaluate(STORED_TOKEN)
        assert site.platform.call("GET", "apps", token=token).status == 200
        await dashboard.click("Sign out")
        await dashboard.wait_text(SINGLE_SIGN_ON)
        assert site.platform.call("GET", "apps", token=token).status == 401


async def test_a_session_expires_and_signing_in_again_returns_to_the_page(
    site: Site, browser: Chromium
) -> None:
    platform = site.platform
    async with open_url(browser, f"{site.url}#/tenants/acme") as dashboard:
        await dashboard.click(SINGLE_SIGN_ON)
        await sign_in_at_provider(dashboard, "ann")
        await dashboard.wait_text("acme-shop", "main")
        await dashboard.go("keys")
        token = await dashboard.page.evaluate(STORED_TOKEN)

        # The record moves the end of its eight hours, and the gateway notices the time by itself.
        stored = platform.stored_values().items()
        (session,) = (
            decode(key, value) for key, value in stored if digest_of(token).encode() in value
        )
        assert isinstance(session, ApiToken)
        bucket = platform.cluster.bucket_of(platform.gateway).name
        ending = replace(session, expires=time.time() + 2)
        write_records(platform.cluster.nats.port, bucket, {session.key: ending})
        await dashboard.wait_text("Your session has ended")
        assert await dashboard.page.evaluate(STORED_TOKEN) is None
        assert platform.call("GET", "apps", token=token).status == 401

        await dashboard.click(SINGLE_SIGN_ON)
        await dashboard.wait_text("acme-shop", "main")
        assert await dashboard.page.evaluate("location.href") == f"{site.url}#/keys"


async def test_a_person_without_a_grant_can_switch_accounts(site: Site, browser: Chromium) -> None:
    async with open_url(browser, f"{site.url}#/keys") as dashboard:
        await dashboard.click(SINGLE_SIGN_ON)
        await sign_in_at_provider(dashboard, "guest")
        await dashboard.wait_text("guest@example.com has no access")
        assert await dashboard.page.evaluate(STORED_TOKEN) is None

        await dashboard.click("Use another account")
        await sign_in_at_provider(dashboard, "olga")
        await dashboard.wait_text("rival-shop", "main")
        await dashboard.wait_text("acme-shop", "main")


async def test_canceled_and_forged_responses_sign_nobody_in(site: Site, browser: Chromium) -> None:
    async with open_url(browser, site.url) as dashboard:
        await dashboard.click(SINGLE_SIGN_ON)
        await dashboard.click("[ Cancel ]")
        await dashboard.wait_text("did not sign you in")

        await dashboard.click(SINGLE_SIGN_ON)
        await dashboard.wait_text("[ Cancel ]")
        await dashboard.page.command("Page.navigate", url=f"{site.url}?code=theirs&state=guessed")
        await dashboard.wait_text("was not started in this tab")
        assert "POST" not in [response.method for response in await dashboard.responses()]


async def test_an_api_token_works_until_it_is_revoked(site: Site, browser: Chromium) -> None:
    key = site.platform.call_ok("POST", "keys", {"apps": ["other"]})["key"]
    async with open_url(browser, f"{site.url}#/keys") as dashboard:
        for credential, message in (
            ("sgw_servicetoken_00_nobody", "not valid"),
            (jwt("session"), "lacks the read permission"),
            (site.platform.gateway.operator_token(), "not valid"),
            (key, "This is an API key"),
        ):
            await sign_in_with_token(dashboard, credential)
            await dashboard.wait_text(message)

        token = site.create_token("viewer", tenant="acme", permissions=["read"])
        await sign_in_with_token(dashboard, f" {token} ")
        await dashboard.wait_text("acme-shop", "main")
        assert not await dashboard.can_click("Create key")
        await dashboard.assert_never_received("rival")

        operator = site.platform.gateway.operator_token()
        site.platform.call_ok("DELETE", "tokens/viewer", token=operator)
        await dashboard.wait_text("Your session has ended")
        assert await dashboard.page.evaluate(STORED_TOKEN) is None
