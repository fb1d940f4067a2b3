"""Coming back to private apps in Chromium. The form and the apps are on different gateways."""

import asyncio
import json
import mimetypes
import subprocess
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest

from tests.support.apps.upstreams import Connection, Script
from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import Dashboard, open_url
from tests.support.gateways.private_site import (
    API,
    DAY,
    HOUR,
    PASSWORD,
    PrivateSite,
    run_private_site,
)
from tests.support.processes.servers import WAIT_TIMEOUT, find_binary
from tests.support.processes.third_party import npm_install
from tests.support.services.oidc import ScriptedProvider, oidc_settings

pytestmark = [pytest.mark.slow, pytest.mark.needs("chromium")]

FORM_TEXT = "Enter your password"
PAGE = """<!doctype html><html lang="en"><head><title>Notes</title></head><body><p id="status"></p>
<form method="post" action="/echo"><input name="note" value="my draft"><button>Save</button></form>
<script>
fetch("/data").then((response) => {
  document.getElementById("status").textContent = `data ${response.status}`;
  parent.postMessage(response.status, "*");
});
</script></body></html>"""
REGISTER = '<script>navigator.serviceWorker.register("/sw.js")</script>'
# Like Workbox's `navigateFallback`, this answers every GET navigation with the stored page.
WORKER = """
oninstall = (event) => event.waitUntil(caches.open("shell").then((cache) => cache.add("/")));
onfetch = (event) => {
  const { mode, method } = event.request;
  if (mode === "navigate" && method === "GET") event.respondWith(caches.match("/"));
};
"""
INSTALLABLE = {"index.html": PAGE + REGISTER, "sw.js": WORKER}
VITE_CONFIG = 'import { VitePWA } from "vite-plugin-pwa"; export default { plugins: [VitePWA()] };'


def serve_files(files: Mapping[str, str]) -> Script:
    """Serve files by path, `index.html` for other paths, and the body of a POST."""

    def script(connection: Connection) -> None:
        while True:
            request = connection.request()
            name = request.raw_target.decode().partition("?")[0].removeprefix("/")
            name = name if name in files else "index.html"
            body = b"saved " + request.body if request.method == "POST" else files[name].encode()
            kind = f"Content-Type: {mimetypes.guess_type(name)[0]}"
            connection.reply(body, "200 OK", kind, "Cache-Control: no-cache")

    return script


@pytest.fixture(scope="module")
def provider() -> Iterator[ScriptedProvider]:
    with ScriptedProvider() as provider:
        yield provider


@pytest.fixture(scope="module")
def site(
    tmp_path_factory: pytest.TempPathFactory, provider: ScriptedProvider
) -> Iterator[PrivateSite]:
    settings = oidc_settings(provider.issuer, [])
    with run_private_site(tmp_path_factory.mktemp("second-day"), settings) as site:
        yield site


@pytest.fixture
def browser(site: PrivateSite) -> Iterator[Chromium]:
    with Chromium(*site.browser_flags()) as browser:
        yield browser
    site.reset_clocks()


@pytest.fixture
async def tab(browser: Chromium) -> AsyncIterator[Dashboard]:
    async with open_url(browser, "about:blank", settle=False, check_errors=False) as tab:
        yield tab


async def visit(tab: Dashboard, url: str, expected: str) -> None:
    # Leaving first keeps the old page's text from passing for the new one's.
    await tab.page.command("Page.navigate", url="about:blank")
    await tab.page.wait_for("location.href === 'about:blank'")
    await tab.page.command("Page.navigate", url=url)
    await tab.wait_text(expected)


async def enter_password(tab: Dashboard, expected: str, password: str = PASSWORD) -> None:
    await tab.fill("Username", "anna")
    await tab.fill("Password", password)
    await tab.click("Sign in")
    await tab.wait_text(expected)


async def test_one_password_opens_three_apps_for_a_month(site: PrivateSite, tab: Dashboard) -> None:
    policy = site.policy()
    urls = [site.app(policy, serve_files({"index.html": PAGE})) for _ in range(3)]
    await visit(tab, f"{urls[0]}?a=1#/runs/42", FORM_TEXT)
    await enter_password(tab, "is incorrect", "a typo")
    await enter_password(tab, "data 200")
    assert await tab.page.evaluate("location.href") == f"{urls[0]}?a=1#/runs/42"
    framed = f"""new Promise((done) => {{
      onmessage = (event) => event.source !== window && done(event.data);
      const frame = Object.assign(document.createElement("iframe"), {{ src: "{urls[1]}" }});
      document.body.append(frame);
    }})"""
    assert await tab.page.evaluate(framed) == 200
    await visit(tab, urls[2], "data 200")

    site.advance(13 * HOUR)
    assert await tab.page.evaluate("fetch('/data').then((response) => response.status)") == 200
    for url in urls:
        await visit(tab, url, "data 200")

    site.advance(31 * DAY)
    for url in urls:
        await visit(tab, url, FORM_TEXT)
    await enter_password(tab, "data 200")
    await visit(tab, urls[0], "data 200")
    await visit(tab, f"{urls[0]}.smartgw/sign-out", "You are signed out")
    await tab.assert_accessible()
    for url in urls:
        await visit(tab, url, FORM_TEXT)


@pytest.mark.parametrize("files", [{"index.html": PAGE}, INSTALLABLE], ids=["plain", "worker"])
async def test_a_form_is_sent_again_after_signing_in(
    site: PrivateSite, browser: Chromium, tab: Dashboard, files: dict[str, str]
) -> None:
    url = site.app(site.policy(), serve_files(files))
    await visit(tab, url, FORM_TEXT)
    await enter_password(tab, "data 200")
    if files is INSTALLABLE:
        await open_from_cache(tab, url)
    site.advance(31 * DAY)
    await tab.click("Save")
    await tab.wait_text("Your session has ended")
    link = await tab.page.evaluate("document.querySelector('a[target=_blank]').href")
    async with open_url(browser, link, settle=False, check_errors=False) as second_tab:
        await enter_password(second_tab, "You are signed in")
    await tab.page.command("Page.reload")
    await tab.wait_text("saved note=my+draft")


async def open_from_cache(tab: Dashboard, url: str) -> None:
    """Wait until the app's own worker is active, and check that it hides the gateway's paths."""
    registration = "navigator.serviceWorker.getRegistration()"
    await tab.page.wait_for(f"{registration}.then((it) => it.active?.state === 'activated')")
    await visit(tab, f"{url}.smartgw/sign-out", "data 200")


async def wait_for_the_apps_worker(tab: Dashboard, url: str) -> None:
    """Reopen the app until its own worker is back. The browser decides when it checks for that."""
    has_update = "navigator.serviceWorker.getRegistration().then((it) => !!it.waiting)"
    async with asyncio.timeout(WAIT_TIMEOUT):
        while True:
            with suppress(TimeoutError):
                await tab.page.wait_for(has_update, 3)
            await visit(tab, f"{url}.smartgw/signed-in", "")
            if await tab.page.wait_for("document.title") == "Notes":
                return


async def reopen_signed_out(tab: Dashboard, url: str, expected: str) -> None:
    """Open a cached page, and reload it once the gateway has replaced the app's worker."""
    watch = "navigator.serviceWorker.oncontrollerchange = () => (window.isReplaced = true)"
    await tab.page.command("Page.enable")
    await tab.page.command("Page.addScriptToEvaluateOnNewDocument", source=watch)
    await visit(tab, url, "data 401")
    await tab.page.wait_for("window.isReplaced")
    await tab.page.command("Page.reload")
    await tab.wait_text(expected)


async def check_installable_app(site: PrivateSite, tab: Dashboard, files: dict[str, str]) -> None:
    url = site.app(site.policy(), serve_files(files))
    await visit(tab, url, FORM_TEXT)
    await enter_password(tab, "data 200")
    await tab.page.evaluate("localStorage.draft = 'kept'; caches.open('notes').then(() => 0)")
    await open_from_cache(tab, url)

    site.advance(13 * HOUR)
    await open_from_cache(tab, url)

    await visit(tab, f"{API}/sign-out", "Sign out?")
    await tab.click("Sign out")
    await tab.wait_text("You are signed out")
    await reopen_signed_out(tab, url, FORM_TEXT)
    await enter_password(tab, "data 200")
    await wait_for_the_apps_worker(tab, url)

    site.advance(31 * DAY)
    await reopen_signed_out(tab, f"{url}#/notes/7", FORM_TEXT)
    await enter_password(tab, "data 200")
    assert await tab.page.evaluate("location.href") == f"{url}#/notes/7"
    kept = "caches.has('notes').then((has) => has && localStorage.draft)"
    assert await tab.page.evaluate(kept) == "kept"


async def test_a_service_worker_blocks_nothing(site: PrivateSite, tab: Dashboard) -> None:
    await check_installable_app(site, tab, INSTALLABLE)


async def test_a_check_for_updates_keeps_unsaved_text(site: PrivateSite, tab: Dashboard) -> None:
    url = site.app(site.policy(), serve_files(INSTALLABLE))
    await visit(tab, url, FORM_TEXT)
    await enter_password(tab, "data 200")
    await open_from_cache(tab, url)
    await visit(tab, url, "data 200")
    await tab.page.evaluate("document.forms[0].note.value = 'an hour of work'")
    site.advance(31 * DAY)
    # A worker is activated only after the navigations that it starts.
    replaced = """navigator.serviceWorker.ready.then((it) => it.update()).then((it) => {
      const worker = it.installing ?? it.waiting ?? it.active;
      return new Promise((done) => {
        worker.onstatechange = () => worker.state === "activated" && done(true);
        worker.onstatechange();
      });
    })"""
    assert await tab.page.evaluate(replaced)
    assert await tab.page.evaluate("fetch('/data').then((response) => response.status)") == 401
    assert await tab.page.evaluate("document.forms[0].note.value") == "an hour of work"


async def test_a_check_in_the_background_keeps_the_worker(
    site: PrivateSite, tab: Dashboard
) -> None:
    url = site.app(site.policy(), serve_files(INSTALLABLE))
    await visit(tab, url, FORM_TEXT)
    await enter_password(tab, "data 200")
    await tab.page.evaluate("navigator.serviceWorker.ready.then(() => 0)")
    await visit(tab, "about:blank", "")
    site.advance(31 * DAY)
    statuses: dict[int, str] = {}

    def record(event: str, parameters: dict[str, Any]) -> None:
        if event == "ServiceWorker.workerVersionUpdated":
            statuses.update((int(it["versionId"]), it["status"]) for it in parameters["versions"])

    tab.page.on_event = record
    await tab.page.command("ServiceWorker.enable")
    await tab.page.command("ServiceWorker.updateRegistration", scopeURL=url)
    async with asyncio.timeout(WAIT_TIMEOUT):
        while "redundant" not in statuses.values():
            await tab.page.evaluate("new Promise((done) => setTimeout(done, 50))")
    assert [statuses[version] for version in sorted(statuses)] == ["activated", "redundant"]


async def test_a_service_worker_does_not_block_the_provider(
    site: PrivateSite, provider: ScriptedProvider, tab: Dashboard
) -> None:
    site.put("policies/sso", {"plugins": [{"sign_in": {"domains": ["work.example"]}}]})
    url = site.app("sso", serve_files(INSTALLABLE))

    async def sign_in() -> dict[str, str]:
        await tab.page.wait_for(f"location.href.startsWith('{provider.issuer}')")
        query = dict(parse_qsl(urlsplit(await tab.page.evaluate("location.href")).query))
        provider.approve(email="ann@work.example", email_verified=True, nonce=query["nonce"])
        await visit(tab, f"{API}/?code=abc&state={query['state']}", "data 200")
        return query

    await visit(tab, url, "")
    await sign_in()
    await open_from_cache(tab, url)
    await visit(tab, f"{API}/sign-out", "Sign out?")
    await tab.click("Sign out")
    await tab.wait_text("You are signed out")
    await reopen_signed_out(tab, url, "")
    assert (await sign_in())["prompt"] == "login"


@pytest.fixture
def vite_app(tmp_path: Path) -> dict[str, str]:
    """The files of an app that is built with the defaults of vite-plugin-pwa."""
    (tmp_path / "package.json").write_text(json.dumps({"name": "notes", "type": "module"}))
    (tmp_path / "vite.config.js").write_text(VITE_CONFIG)
    (tmp_path / "index.html").write_text(PAGE)
    npm_install(tmp_path, "vite@8.4.6", "vite-plugin-pwa@2.0.0")
    command = [find_binary("node"), "node_modules/vite/bin/vite.js", "build"]
    subprocess.run(command, cwd=tmp_path, check=True)
    return {path.name: path.read_text() for path in (tmp_path / "dist").iterdir() if path.is_file()}


@pytest.mark.external
@pytest.mark.needs("node", "npm")
async def test_an_app_built_with_vite_plugin_pwa(
    vite_app: dict[str, str], site: PrivateSite, tab: Dashboard
) -> None:
    await check_installable_app(site, tab, vite_app)
