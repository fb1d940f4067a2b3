"""What all views of the dashboard share: signing in by link, navigation, updates and layout."""

import json
import signal
from collections.abc import Iterator
from contextlib import AsyncExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import (
    DESKTOP_WIDTH,
    PHONE_WIDTH,
    TOKEN_KEY,
    open_dashboard,
    open_url,
)
from tests.support.gateways.gateway import Cluster, Gateway, wait_until
from tests.support.gateways.tenant_gateways import run_platform
from tests.support.hosts.tunnel_hosts import tunneled_host
from tests.support.machines.installation import InstalledMachine
from tests.support.processes.programs import run
from tests.support.processes.servers import Nats
from tests.support.state.state_stores import BUCKET

VIEWS = (
    *("", "apps", "add-app", "hosts", "requests", "domains", "certificates", "keys", "usage"),
    *("rollouts", "changes", "tenants", "tenants/default", "search?q=shop", "no-such-page"),
)
APP_TABS = ("", "/rules", "/domains", "/keys", "/requests", "/usage", "/changes", "/settings")
UNKNOWN_SETTING = "nonsense: is not a known setting"
FAIL_LISTS = """{
  const original = fetch;
  const lists = /\\/(routes|certificates|outages|keys)(\\?|$)/;
  globalThis.fetch = async (url, options) => lists.test(url)
    ? Response.json({ error: { message: "try again" } }, { status: 503 })
    : original(url, options);
}"""
FAIL_CHOICES = """{
  const original = fetch;
  const failing = /\\/(policies|discovery\\/clusters|budgets|models|sign-in)\\b/;
  globalThis.fetch = async (url, options) => {
    if (failing.test(url)) return Response.json({ error: { message: "later" } }, { status: 503 });
    const response = await original(url, options);
    if (!String(url).includes("/certificates")) return response;
    return Response.json({ ...(await response.json()), complete: false });
  };
}"""
ROW_COUNT = "document.querySelectorAll('main tbody tr').length"
REFRESH = "import('/dashboard/core/router.js').then((router) => router.refresh())"
SET_HIDDEN = """
Object.defineProperty(document, "hidden", { value: %s, configurable: true });
document.dispatchEvent(new Event("visibilitychange"));
"""
POLLS_IN_TIMER_ORDER = """
import("/dashboard/core/poller.js").then(({ Poller }) => new Promise((resolve) => {
  let polls = 0;
  const poller = new Poller(async () => { polls += 1; return 60000; });
  poller.schedule(0);
  setTimeout(() => { poller.stop(); resolve(polls); }, 10);
}))
"""
"""Script that schedules a poll, and counts the polls that have run once its timer has fired."""


@pytest.fixture(scope="module")
def shared() -> Iterator[Cluster]:
    """A gateway with shared state, the app `shop` with a host, and 60 apps without hosts."""
    cluster = Cluster(nats=Nats(jetstream=True).start())
    try:
        gateway = cluster.gateway({"state": {"bucket": BUCKET}})
        apps: dict[str, object] = {f"idle-{number:02}": {} for number in range(60)}
        status, body = gateway.internal("/api/v3/changes", "POST", {"apps": apps | {"shop": {}}})
        assert status == 200, body
        host = cluster.host(app="shop")
        wait_until(lambda: gateway.state(host.host_id) == "healthy")
        yield cluster
    finally:
        cluster.stop()
        cluster.nats.stop()


def reject_configuration(gateway: Gateway) -> None:
    """Cause a problem by reloading an invalid configuration."""
    gateway.config.write_text(f"{gateway.config.read_text()}\n[nonsense]\n")
    gateway.signal(signal.SIGHUP)


async def test_dashboard_shows_problems(
    cluster: Cluster, chromium: Chromium, tmp_path: Path
) -> None:
    """The link signs in once, and problems come first.

    The dashboard shows the age of its data while the gateway is down, and survives a restart.
    """
    with Gateway(cluster, {"state": {"dir": str(tmp_path / "state")}}) as gateway:
        valid_config = gateway.config.read_text()
        reject_configuration(gateway)
        wait_until(lambda: "config_rejected" in gateway.problems())
        link = run("dashboard", "--endpoint", f"127.0.0.1:{gateway.internal_port}")[1].strip()
        async with open_url(chromium, link) as dashboard:
            await dashboard.wait_text(UNKNOWN_SETTING, "main")
            await dashboard.wait_text("Fix the file", "main")
            assert "code=" not in await dashboard.page.evaluate("location.href")
            await dashboard.wait_text("current problems", ".main-nav")
            gateway.config.write_text(valid_config)
            gateway.kill()
            await dashboard.page.evaluate(REFRESH)
            await dashboard.wait_text("The gateway is not responding. Last updated", ".stale")
            assert UNKNOWN_SETTING in await dashboard.text("main")
            gateway.start()
            await dashboard.wait_no_text(UNKNOWN_SETTING)
            await dashboard.page.wait_for("!document.querySelector('.stale')")
            assert await dashboard.text("h1") == "Overview"
        async with open_url(chromium, link) as second_tab:
            await second_tab.wait_text("link has already been used")


async def test_signing_out_ends_a_links_session_on_every_gateway(
    cluster: Cluster, chromium: Chromium
) -> None:
    with Gateway(cluster) as first, Gateway(cluster) as second:
        link = run("dashboard", "--endpoint", f"127.0.0.1:{first.internal_port}")[1].strip()
        async with open_url(chromium, link) as dashboard:
            await dashboard.wait_text("Overview", "h1")
            await dashboard.page.evaluate(f"location.href = {json.dumps(link)}")
            await dashboard.wait_text("link has already been used", "#toasts")
            token = await dashboard.page.evaluate(f"sessionStorage.getItem('{TOKEN_KEY}')")
            assert whoami_status(second, token) == 200
            await dashboard.click("Sign out")
            await dashboard.wait_text("Sign in", "h1")
            assert whoami_status(first, token) == 401
            # Signing out waits only briefly, and only for gateways that have already reported.
            wait_until(lambda: whoami_status(second, token) == 401)


async def test_a_link_that_allows_changes_is_opened_in_a_read_only_tab(
    shared: Cluster, chromium: Chromium
) -> None:
    (gateway,) = shared.gateways
    endpoint = f"127.0.0.1:{gateway.internal_port}"
    used, unused = (run("dashboard", "--write", "--endpoint", endpoint)[1].strip() for _ in "12")
    async with open_url(chromium, used) as other_tab:
        await other_tab.wait_text("Add app")
    async with open_dashboard(chromium, gateway, write=False) as dashboard:
        await dashboard.page.evaluate(f"location.href = {json.dumps(used)}")
        await dashboard.wait_text("link has already been used", "#toasts")
        await dashboard.wait_text("Busiest apps")
        assert not await dashboard.can_click("Add app")
        await dashboard.page.evaluate(f"location.href = {json.dumps(unused)}")
        await dashboard.wait_text("Add app")


def whoami_status(gateway: Gateway, token: str) -> int:
    with closing(HTTPConnection("127.0.0.1", gateway.internal_port, timeout=10)) as connection:
        connection.request("GET", "/api/v3/whoami", headers={"Authorization": f"Bearer {token}"})
        return connection.getresponse().status


@pytest.mark.slow
async def test_every_view_is_accessible(shared: Cluster, chromium: Chromium) -> None:
    """Every view passes axe-core and fits its window, in both themes."""
    routes = (*VIEWS, *(f"apps/shop{tab}" for tab in APP_TABS))
    async with open_dashboard(chromium, shared.gateways[0]) as dashboard:
        for route in routes:
            await dashboard.go(route)
            assert "could not be loaded" not in await dashboard.text("main"), route
            for width, theme in ((DESKTOP_WIDTH, "light"), (PHONE_WIDTH, "dark")):
                await dashboard.emulate(width, theme)
                await dashboard.assert_accessible()


@pytest.mark.slow
async def test_keyboard_search_and_paging(shared: Cluster, chromium: Chromium) -> None:
    """Tables page, search and sort through the URL, and shortcuts can be turned off."""
    async with open_dashboard(chromium, shared.gateways[0]) as dashboard:
        page = dashboard.page
        await page.press("2")
        await dashboard.wait_text("1\N{EN DASH}50 of 61")
        await dashboard.click("Next")
        await dashboard.wait_text("51\N{EN DASH}61 of 61")
        await page.press("f", *"idle-5")
        await page.wait_for(f"location.hash == '#/apps?match=idle-5' && {ROW_COUNT} == 10")
        await dashboard.click("App")
        await dashboard.click("App")
        await dashboard.wait_text("idle-59", "main tbody tr")
        await page.command("Page.reload")
        await dashboard.wait_text("idle-59", "main tbody tr")

        await page.press("/", *"shop", "Enter")
        await dashboard.wait_text("The best matches for “shop”")
        await dashboard.click("shop", within="App")
        await dashboard.wait_text("Live", ".app-header")

        await page.press("?")
        await dashboard.fill("Enable keyboard shortcuts", value=False)
        await page.press("Escape")
        await dashboard.wait_dialog_closed()
        await page.press("3")
        assert await page.evaluate("location.hash") == "#/apps/shop"
        await page.evaluate("localStorage.clear()")


@pytest.mark.slow
async def test_updates_preserve_focus_scroll_and_input(shared: Cluster, chromium: Chromium) -> None:
    """An update that adds a row takes neither the focus, the position nor typed text."""
    gateway = shared.gateways[0]
    link = "document.querySelector('main a[href=\"#/apps/idle-20\"]')"
    async with open_dashboard(chromium, gateway, route="apps?sort=app_id") as dashboard:
        page = dashboard.page
        await page.press("/", *"typed")
        await page.evaluate(f"{link}.focus()")
        position = await page.evaluate(f"{link}.getBoundingClientRect().top")
        assert gateway.internal("/api/v3/apps/added", "PUT", {})[0] == 201
        await dashboard.wait_text("added", "main tbody tr")
        assert gateway.internal("/api/v3/apps/added", "DELETE")[0] == 204
        await dashboard.wait_no_text("added", "main tbody tr")
        assert await page.evaluate(f"document.activeElement == {link}")
        assert await page.evaluate(f"{link}.getBoundingClientRect().top") == pytest.approx(
            position, abs=2
        )
        assert await page.evaluate("document.getElementById('search').value") == "typed"


@pytest.mark.slow
async def test_a_hidden_tab_does_not_poll(shared: Cluster, chromium: Chromium) -> None:
    """A hidden tab sends no requests (linkerd2 3773)."""
    async with open_dashboard(chromium, shared.gateways[0]) as dashboard:
        for hidden, polls in ((True, 0), (False, 1)):
            await dashboard.page.evaluate(SET_HIDDEN % json.dumps(hidden))
            assert await dashboard.page.evaluate(POLLS_IN_TIMER_ORDER) == polls


@pytest.mark.slow
async def test_theme_and_phone_menu(shared: Cluster, chromium: Chromium) -> None:
    """The theme follows the system until one is chosen, and phones get a menu."""
    theme = "document.documentElement.dataset.bsTheme"
    async with open_dashboard(chromium, shared.gateways[0]) as dashboard:
        await dashboard.emulate(PHONE_WIDTH, "dark")
        await dashboard.page.wait_for(f"{theme} == 'dark'")
        assert not await dashboard.can_click("Certificates")
        await dashboard.click("Menu")
        await dashboard.assert_accessible()
        await dashboard.click("Light theme")
        await dashboard.click("Certificates")
        await dashboard.wait_text("Automatic certificates are not set up")
        await dashboard.page.command("Page.reload")
        await dashboard.page.wait_for(f"{theme} == 'light'")
        await dashboard.page.evaluate("localStorage.clear()")


@pytest.mark.slow
async def test_dashboard_shows_routes_and_tunnels(shared: Cluster, chromium: Chromium) -> None:
    """The dashboard shows an app's routes and how its hosts connect."""
    gateway = shared.gateways[0]
    with tunneled_host(shared, gateway) as host:
        path = f"/api/v3/apps/{host.app}"
        rules = {"routes": [{"name": "beta", "match": [{"cookies": {"beta": "1"}}]}]}
        assert gateway.internal(f"{path}/rules", "PUT", rules)[0] == 201
        async with open_dashboard(chromium, gateway, route=f"apps/{host.app}") as dashboard:
            await dashboard.wait_text("cookie:beta=1")
            await dashboard.go(f"hosts/{host.host_id}")
            await dashboard.wait_text("Tunnel", "main")


@pytest.mark.slow
async def test_more_windows_than_the_browser_has_connections(
    cluster: Cluster, chromium: Chromium
) -> None:
    """Eight visible windows all load and show a new problem (freenet-core 5213)."""
    with Gateway(cluster) as gateway:
        async with AsyncExitStack() as stack:
            dashboards = [
                await stack.enter_async_context(open_dashboard(chromium, gateway)) for _ in range(8)
            ]
            reject_configuration(gateway)
            for dashboard in dashboards:
                await dashboard.wait_text(UNKNOWN_SETTING, "main")
                await dashboard.wait_text("New problem", "#announcements")


COPYABLE_COMMAND = """
Promise.all(["core/lit.js", "views/shared/problems.js"].map((name) => import(`/dashboard/${name}`)))
  .then(([{ render }, { problemList }]) => {
    const problem = { id: "x", severity: "info", effect: "", gateways: [], next_step: %s };
    const card = document.createElement("div");
    render(problemList([{ ...problem, subject: {}, since: "2027-01-01T00:00:00Z" }]), card);
    return card.querySelector(".copyable code")?.textContent ?? null;
  })
"""


@pytest.mark.slow
async def test_an_app_id_cannot_become_a_command_to_copy(
    shared: Cluster, chromium: Chromium
) -> None:
    quoted = "smartgw apps show 'x: smartgw status; reboot #'"
    cases = {
        "smartgw status": "smartgw status",
        f"Check the logs: {quoted}": quoted,
        "Check x: smartgw status; reboot # and then run: smartgw status events": None,
    }
    async with open_dashboard(chromium, shared.gateways[0]) as dashboard:
        for text, expected in cases.items():
            assert await dashboard.page.evaluate(COPYABLE_COMMAND % json.dumps(text)) == expected


@pytest.mark.slow
async def test_an_unread_or_failed_list_does_not_look_empty(chromium: Chromium) -> None:
    with run_platform() as platform:
        gateway, nats = platform.gateway, platform.cluster.nats
        platform.call_ok("PUT", "apps/shop?wait=30", {"tenant": "acme"})
        nats.kill()  # before anything has asked for the history
        wait_until(lambda: gateway.revision() is None)
        async with open_dashboard(chromium, gateway, route="tenants/default") as dashboard:
            await dashboard.wait_text("has not read the stored history yet", "main")
            assert "No recent changes" not in await dashboard.text("main")
            await dashboard.go("")
            await dashboard.wait_text("Created app shop", "main .item-list")
            await dashboard.wait_text("has not read the stored history yet", "main")
            nats.start()
            await dashboard.wait_no_text("has not read the stored history yet")

            await dashboard.go("apps/shop")
            empty = ("No routes", "no certificates", "No outages", "No API keys")
            for text in empty:
                await dashboard.wait_text(text, "main")
            await dashboard.go("")
            await dashboard.page.evaluate(FAIL_LISTS)
            await dashboard.go("apps/shop?outages=1h")
            page = await dashboard.text("main")
            assert page.count("This could not be loaded.") == len(empty)
            assert [text for text in empty if text in page] == []


@pytest.mark.slow
async def test_a_failed_read_does_not_look_like_nothing_to_choose(chromium: Chromium) -> None:
    with run_platform() as platform:
        plugins = [{"ip_filter": {"allow": ["10.0.0.0/8"]}}]
        platform.call_ok("PUT", "policies/office", {"plugins": plugins})
        platform.call_ok("PUT", "apps/guarded", {"policy": "office"})
        platform.call_ok("PUT", "apps/llm", {"catalog": {"models": {}}, "callers": ["keys"]})
        platform.call_ok("PUT", "apps/shop?wait=30", {})
        platform.call_ok("POST", "keys", {"apps": ["shop"]})
        expected = {
            "apps/shop/connect": "The policies could not be loaded",
            "apps/shop/settings": "The clusters could not be loaded",
            "apps/llm": "This could not be loaded",
            "keys": "The budgets could not be loaded",
            "certificates": "Some certificates may be missing",
            "apps/shop": "Some certificates may be missing",
            "apps/shop/domains": "Some certificates may be missing",
            "apps/guarded/settings": "Policy office could not be loaded",
        }
        async with open_dashboard(chromium, platform.gateway) as dashboard:
            for route, text in expected.items():
                await dashboard.go(route)
                assert text not in await dashboard.text("main"), route
            await dashboard.page.evaluate(FAIL_CHOICES)
            for route, text in expected.items():
                await dashboard.go(route)
                await dashboard.wait_text(text, "main")
            await dashboard.click("Edit settings")
            await dashboard.wait_text("The policies could not be loaded", "dialog[open]")
            assert await dashboard.value("Policy") == "office"
            await dashboard.click("Cancel")
            # Signing out reloads the page.
            add_script = "Page.addScriptToEvaluateOnNewDocument"
            await dashboard.page.command(add_script, source=FAIL_CHOICES)
            await dashboard.click("Sign out")
            await dashboard.wait_text("The other ways to sign in could not be loaded")


@pytest.mark.slow
async def test_the_choices_in_an_outage_are_a_list_with_a_link_and_a_command(
    chromium: Chromium, tmp_path: Path
) -> None:
    with (
        InstalledMachine(tmp_path, "a") as survivor,
        InstalledMachine(tmp_path, "b", address="127.0.0.2") as lost,
    ):
        survivor.init()
        lost.set_up("join", survivor.invite())
        async with open_url(chromium, survivor.run("dashboard")[1].strip()) as dashboard:
            await dashboard.wait_text("Overview", "h1")
            lost.stop(signal.SIGKILL)
            await dashboard.wait_text("smartgw gateways remove b", ".problem li code", timeout=90)
            await dashboard.wait_text("Either wait for b to return", ".problem:has(li code) li")
            assert "docs/" not in await dashboard.text(".problems")
            await dashboard.click("the runbook")
            await dashboard.wait_text("Too few machines are connected", ".prose")
