"""Follows the single sign-on guide and the oauth2-proxy example, with a provider and Chromium."""

import json
import re
import secrets
from collections.abc import Awaitable, Callable

import pytest

from tests.support.apps import echo_backend
from tests.support.browsers.dashboard import Dashboard, sign_in_at_provider
from tests.support.browsers.visitors import PROVIDER, browse, forget_cookies, run_provider, visit
from tests.support.guides.reader import EXTERNAL_MARKS, Command, Guide, Operator, follow
from tests.support.machines.internet import Job
from tests.support.paths import REPO
from tests.support.services.oidc import CLIENT_SECRET

pytestmark = [*EXTERNAL_MARKS, pytest.mark.needs("chromium", "node", "npm")]

WIKI = "https://wiki.apps.example.com"
DASHBOARD = "https://api.apps.example.com/"


def on_laptop(operator: Operator, steps: Callable[[Dashboard], Awaitable[None]]) -> None:
    hostnames = {PROVIDER: operator["id"], "*.apps.example.com": operator["gw-1"]}
    browse(operator["laptop"], hostnames, steps)


def start_wiki(operator: Operator) -> Job:
    app = operator["wiki-1"].start(f"python -P {echo_backend.__file__} 127.0.0.1 3000")
    app.wait_for("listening")
    return app


async def sign_in_to_the_wiki(tab: Dashboard, login: str) -> dict[str, str]:
    """Sign in as a new visitor, and return the headers that the app received."""
    await forget_cookies(tab)
    await visit(tab, f"{WIKI}/page?a=1&b=2", "body_bytes", login=login)
    request = json.loads(await tab.text())
    assert request["target"] == "/page?a=1&b=2"
    return dict(request["headers"])


def protect_the_app(operator: Operator, guide: Guide) -> None:
    app = start_wiki(operator)
    operator.save("gw-1", "oidc.secret", f"{CLIENT_SECRET}\n")
    for fragment in (
        "secrets create",
        "config set",
        "policies create",
        "invite host",
        "smartgw host",
    ):
        operator.run(guide.next(fragment))
    operator.repeat(guide.next("curl"), "HTTP/2 401")
    # Signing in also needs the API hostname's certificate, which may be issued later.
    operator.repeat(Command(f"curl -si {DASHBOARD}", "laptop"), "HTTP/2")

    async def steps(tab: Dashboard) -> None:
        await visit(tab, f"{WIKI}/private", "Access denied", login="eve")
        headers = await sign_in_to_the_wiki(tab, "bob")
        assert headers["remote-email"] == "bob@example.com"
        assert "cookie" not in headers

        operator.run(guide.next("policies set"))
        await tab.page.wait_for("fetch('/').then(({status}) => [401, 403].includes(status))")
        await sign_in_to_the_wiki(tab, "ann")
        await visit(tab, f"{WIKI}/.smartgw/sign-out", "You are signed out")

    on_laptop(operator, steps)
    assert "/private" not in app.output


def let_scripts_in(operator: Operator, guide: Guide) -> None:
    key = re.findall(r"sgw_\w{20,}", operator.run(guide.next("api-keys create")))[0]
    operator.run(guide.next("--exempt"))
    for arguments in (f"{WIKI}/ -H 'Authorization: Bearer {key}'", f"{WIKI}/webhooks/git -d push"):
        operator.repeat(Command(f"curl -si {arguments}", "laptop"), "HTTP/2 200")


def sign_in_to_the_dashboard(operator: Operator, guide: Guide) -> None:
    operator.save("gw-1", "sign-in.toml", guide.file("sign-in.toml"))
    operator.run(guide.next("config set"))

    async def steps(tab: Dashboard) -> None:
        for login, expected in (("bob", "has no access"), ("ann", "user:ann@example.com")):
            await forget_cookies(tab)
            await visit(tab, DASHBOARD, "Continue with single sign-on")
            await tab.click("Continue with single sign-on")
            await sign_in_at_provider(tab, login)
            await tab.wait_text(expected)
        # Apps still work, now that the dashboard is served at their callback URL.
        await sign_in_to_the_wiki(tab, "ann")

    on_laptop(operator, steps)


def test_single_sign_on_for_an_app_and_the_dashboard(operator: Operator) -> None:
    with run_provider(operator.internet, DASHBOARD), follow("access/single-sign-on.md") as guide:
        operator.install()
        protect_the_app(operator, guide)
        let_scripts_in(operator, guide)
        sign_in_to_the_dashboard(operator, guide)


@pytest.mark.needs("oauth2-proxy")
def test_forward_authentication_with_oauth2_proxy(operator: Operator) -> None:
    async def steps(tab: Dashboard) -> None:
        await visit(tab, f"{WIKI}/private", "Forbidden", login="eve")
        headers = await sign_in_to_the_wiki(tab, "ann")
        assert headers["x-auth-request-email"] == "ann@example.com"

    with run_provider(operator.internet, f"{WIKI}/oauth2/callback") as provider:
        operator.install()
        address = operator["auth-1"].address
        operator["auth-1"].start(
            f"oauth2-proxy --reverse-proxy --set-xauthrequest --http-address {address}:4180"
            f" --provider oidc --oidc-issuer-url {provider.issuer} --code-challenge-method S256"
            f" --client-id smartgw --client-secret '{CLIENT_SECRET}' --email-domain example.com"
            # The request for a favicon starts a second sign-in, which needs its own cookie.
            f" --cookie-secret {secrets.token_hex(16)} --cookie-csrf-per-request"
            " --cookie-csrf-per-request-limit=5"
        ).wait_for("Cookie settings")
        rules = (REPO / "infra/examples/oauth2-proxy/wiki.toml").read_text()
        operator.save("gw-1", "wiki.toml", rules.replace("10.0.0.7", address))
        operator.type("gw-1", "smartgw apply wiki.toml --wait")
        app = start_wiki(operator)
        operator.type("gw-1", "smartgw invite host --app wiki")
        operator.type("wiki-1", "smartgw host http://127.0.0.1:3000 --join TOKEN")
        forged = f"curl -si {WIKI}/private -H 'X-Auth-Request-Email: ceo@example.com'"
        operator.repeat(Command(forged, "laptop"), "location: /oauth2/start?rd=/private")
        on_laptop(operator, steps)

    operator["auth-1"].power_off()
    operator.repeat(Command(forged, "laptop"), "auth_unavailable")
    assert "/private" not in app.output
