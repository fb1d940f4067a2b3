"""The overview, apps, hosts and failed requests in the browser."""

import asyncio
import shlex
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

from smartgw.cli.main import main
from smartgw.proxy.log_line import MAX_SUCCESSES_PER_APP
from tests.support.api import issuer
from tests.support.apps.upstreams import Upstream, respond_raw, serve
from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import DESKTOP_WIDTH, PHONE_WIDTH, Dashboard, open_dashboard
from tests.support.cli.host import host as run_host
from tests.support.clusters.federation import Federation
from tests.support.gateways.config_changes import (
    apply,
    fetch_text,
    gateways_with_shared_state,
    respond_with,
)
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, wait_until
from tests.support.gateways.rollout_gateways import call, register, wait_for_all_reports
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.release.installer_bundle import bundle_environment

pytestmark = pytest.mark.slow

DIALOG = "dialog[open]"
MAP = ".map-drawing"
OTHER_TENANT = "globex"
OTHER_APP = "globex-payroll"
as_operator_and_tenant = pytest.mark.parametrize("user", ["operator", "tenant"])


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    folder = tmp_path_factory.mktemp("overview")
    settings = issuer.settings(folder)
    with Federation(folder, ("c1", "c2"), settings=settings) as running:
        wait_for_all_reports([*running.gateways.values()])
        register(running.gateways["c1"], OTHER_APP, {"tenant": OTHER_TENANT})
        running.host("c1", OTHER_APP)
        yield running


@pytest.fixture
def gateway(federation: Federation) -> Gateway:
    """The gateway that serves the dashboard."""
    return federation.gateways["c1"]


@pytest.fixture
def app(federation: Federation, gateway: Gateway) -> str:
    """An app of the tenant acme whose owner is the other cluster."""
    app_id = federation.app("c2")
    register(gateway, app_id, {"tenant": "acme"})
    return app_id


@asynccontextmanager
async def open_as(
    user: str, chromium: Chromium, gateway: Gateway, route: str = ""
) -> AsyncIterator[Dashboard]:
    """Open the dashboard. A tenant must not receive the names of other tenants or gateways."""
    token = issuer.token(sub="ann", tenants=["acme"]) if user == "tenant" else None
    async with open_dashboard(chromium, gateway, token, route=route) as dashboard:
        yield dashboard
        if user == "tenant":
            await dashboard.assert_never_received(OTHER_TENANT, "c1/gateway-", "c2/gateway-")


@asynccontextmanager
async def traffic(gateway: Gateway, app: str) -> AsyncIterator[None]:
    """Send five requests per second to an app."""

    async def send() -> None:
        while True:
            await asyncio.to_thread(gateway.request, Federation.hostname(app), "/cart", "POST")
            await asyncio.sleep(0.2)

    task = asyncio.create_task(send())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


async def assert_accessible(dashboard: Dashboard) -> None:
    for width, theme in ((PHONE_WIDTH, "dark"), (DESKTOP_WIDTH, "light")):
        await dashboard.emulate(width, theme)
        await dashboard.assert_accessible()


async def shown_command(dashboard: Dashboard, container: str) -> list[str]:
    """Return the arguments of the `smartgw` command that the page shows."""
    program, *arguments = shlex.split(await dashboard.text(f"{container} .cli code"))
    assert program == "smartgw"
    return arguments


async def test_the_overview_maps_and_charts_the_traffic_of_both_clusters(
    federation: Federation, gateway: Gateway, app: str, chromium: Chromium
) -> None:
    host = federation.host("c2", app)
    async with traffic(gateway, app), open_as("operator", chromium, gateway) as dashboard:
        await dashboard.click("15m")
        drawing = f"document.querySelector('{MAP}').textContent"
        await dashboard.page.wait_for(f"/c1 forwards [\\d.]+.s to c2/.test({drawing})")
        assert host.host_id in await dashboard.page.evaluate(drawing)
        await dashboard.wait_no_text("No requests in this period")
        await dashboard.page.wait_for(
            "performance.getEntries().some(({ name }) => name.includes('history?range=15m'))"
        )
        # Markers that overlap are labeled with the newest change.
        await dashboard.wait_text(f"host {host.host_id} in cluster c2", ".chart-markers")
        await assert_accessible(dashboard)

        await dashboard.page.evaluate("document.querySelector('.chart summary').click()")
        await dashboard.page.wait_for(
            "/[1-9][\\d.]*.s/.test(document.querySelector('.chart-table').innerText)"
        )
        await dashboard.page.evaluate(f"document.querySelector('{MAP} [role=button]').focus()")
        await dashboard.page.press("Enter")
        await dashboard.wait_text("Gateway c1/gateway-", DIALOG)
        await dashboard.click("Close")

        await dashboard.emulate(PHONE_WIDTH)
        await dashboard.wait_text("Forwards to c2")


async def test_a_tenant_gets_the_line_that_installs(
    chromium: Chromium, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in bundle_environment(tmp_path).items():
        monkeypatch.setenv(name, value)
    settings = {**issuer.settings(tmp_path), "hostnames": ["api.example.com"]}
    with Federation(tmp_path, ("c1",), settings=settings) as federation:
        gateway = federation.gateways["c1"]
        register(gateway, "shop", {"tenant": "acme"})
        installer = call(gateway, "GET", "installer")["installer"]
        async with open_as("tenant", chromium, gateway, "apps/shop/connect") as dashboard:
            await dashboard.click("Create join command")
            await dashboard.wait_text(f"{installer} host --join", ".join-command")
            await assert_accessible(dashboard)
            await dashboard.click("Windows")
            await dashboard.wait_text("Get-FileHash", ".join-command")
            await dashboard.click("Already installed")
            await dashboard.wait_text("smartgw host --join", ".join-command")


async def test_a_join_command_gets_the_chosen_policy(gateway: Gateway, chromium: Chromium) -> None:
    register(gateway, "handbook", {"tenant": "acme", "owner": "c1"})
    office = {"plugins": [{"ip_filter": {"allow": ["192.0.2.0/24"]}}]}
    assert gateway.internal("/api/v3/policies/office?tenant=acme", "PUT", office)[0] == 201
    async with open_as("tenant", chromium, gateway, "apps/handbook/connect") as dashboard:
        await dashboard.click("Create join command")
        await dashboard.wait_text("--join")
        await dashboard.fill("Policy", "office")
        await dashboard.wait_no_text("--join")
        await assert_accessible(dashboard)
        await dashboard.click("Create join command")
        await dashboard.wait_text("Policy office guards this app.")
        await dashboard.wait_text("--join")


@as_operator_and_tenant
async def test_an_app_is_added_and_its_host_arrives(
    user: str, gateway: Gateway, chromium: Chromium, tmp_path: Path
) -> None:
    # A tenant cannot take one of the IDs for which the federation has enrolled hosts.
    names = (f"{user}-shop-{number}" for number in range(100))
    app = next(
        name
        for name in names
        if call(gateway, "GET", f"discovery/owner?app={name}")["owner"] == "c1"
    )
    async with open_as(user, chromium, gateway, "apps") as dashboard:
        await dashboard.click("Add app")
        await dashboard.fill("App ID", app)
        assert await shown_command(dashboard, "main") == ["apps", "create", app]
        await assert_accessible(dashboard)
        await dashboard.click("Create app")
        await dashboard.wait_text("Waiting for the host")
        await assert_accessible(dashboard)
        assert call(gateway, "GET", f"apps/{app}")["tenant"] == (
            "acme" if user == "tenant" else None
        )

        with closing(Upstream(serve)) as server:
            await dashboard.fill("Address of your app", server.address)
            _, *arguments = await shown_command(dashboard, ".join-command")
            with run_host(*arguments, "--key", str(tmp_path / "key")):
                await dashboard.wait_text("The host is connected")
                await dashboard.wait_text(f"{app}.{BASE_DOMAIN}", ".steps")
                wait_until(lambda: gateway.request(f"{app}.{BASE_DOMAIN}").status == 200)
                await assert_accessible(dashboard)

                if user == "operator":
                    (host,) = call(gateway, "GET", f"hosts?app={app}")["hosts"]
                    await dashboard.go(f"hosts/{host['host_id']}")
                    await dashboard.click(f"Revoke {host['host_id']}")
                    await dashboard.click("Revoke host")
                    await dashboard.wait_dialog_closed()
                    await dashboard.go(f"apps/{app}/connect")
                else:
                    await dashboard.click("Revoke")
                    await dashboard.wait_text("are disconnected", DIALOG)
                    await dashboard.click("Revoke token")
                await dashboard.wait_text("Create join command")
                assert "0 of 1" not in await dashboard.text("main")
                wait_until(lambda: gateway.request(f"{app}.{BASE_DOMAIN}").status == 503)


@as_operator_and_tenant
async def test_adding_an_app_never_replaces_one(
    user: str, gateway: Gateway, app: str, chromium: Chromium
) -> None:
    before = call(gateway, "GET", f"apps/{app}")["etag"]
    async with open_as(user, chromium, gateway, "add-app") as dashboard:
        await dashboard.fill("App ID", app)
        await dashboard.click("Create app")
        await dashboard.wait_text("is already in use")
        assert await dashboard.value("App ID") == app
    assert call(gateway, "GET", f"apps/{app}")["etag"] == before


async def test_an_app_can_be_named_new(gateway: Gateway, chromium: Chromium) -> None:
    async with open_as("operator", chromium, gateway, "add-app") as dashboard:
        await dashboard.fill("App ID", "new")
        await dashboard.click("Create app")
        await dashboard.wait_text("Connect a host")
        await dashboard.go("apps/new")
        assert await dashboard.text("h1") == "new"


@as_operator_and_tenant
async def test_filters_find_failures_behind_a_scan(
    user: str, gateway: Gateway, app: str, chromium: Chromium
) -> None:
    hostname = Federation.hostname(app)
    assert gateway.request(hostname, "/checkout").status == 503

    def scan() -> bool:
        for _ in range(25):
            gateway.request(hostname, "/.well-known/smartgw/scan")
        return (
            len(call(gateway, "GET", f"requests?app={app}&status=4xx&limit=200")["requests"]) == 200
        )

    await asyncio.to_thread(wait_until, scan)
    async with open_as(user, chromium, gateway, f"apps/{app}/requests") as dashboard:
        await dashboard.wait_text("/scan")
        await dashboard.click("5xx")
        await dashboard.wait_text("/checkout")
        await dashboard.click("All")
        await dashboard.wait_no_text("/checkout")
        await dashboard.fill("Search by path, reason or request ID", "GET " + hostname + "/check")
        await dashboard.wait_text("/checkout")


@as_operator_and_tenant
async def test_the_requests_page_shows_a_webhook_as_it_happens(
    user: str, federation: Federation, gateway: Gateway, app: str, chromium: Chromium
) -> None:
    refusal = b"HTTP/1.1 422 Unprocessable Content\r\nContent-Length: 0\r\n\r\n"
    host = federation.host("c2", app, respond_raw(refusal))
    async with (
        traffic(gateway, OTHER_APP),
        open_as(user, chromium, gateway, "requests") as dashboard,
    ):
        await dashboard.wait_text("as they happen")
        if user == "operator":
            await dashboard.wait_text("POST /cart")
        assert gateway.request(Federation.hostname(app), f"/hook/{user}", "POST").status == 422
        await dashboard.wait_text(f"POST /hook/{user}")
        await dashboard.click(app)
        await dashboard.wait_text(f"App: {app}")
        await dashboard.wait_no_text("POST /cart")
        await dashboard.wait_text(host.host_id)
        await assert_accessible(dashboard)
        await dashboard.click("Explain", within=f"/hook/{user}")
        await dashboard.wait_text("The app itself returned this status", DIALOG)


async def test_a_busy_app_leaves_room_for_a_quiet_one_on_the_requests_page(
    federation: Federation, gateway: Gateway, app: str, chromium: Chromium
) -> None:
    federation.host("c1", app)

    def send_burst() -> None:
        for _ in range(5 * MAX_SUCCESSES_PER_APP):
            gateway.request(Federation.hostname(OTHER_APP), "/busy")

    async with open_as("operator", chromium, gateway, "requests") as dashboard:
        async with asyncio.timeout(WAIT_TIMEOUT):
            while "(sampled)" not in (text := await dashboard.text()) or "/quiet" not in text:
                await asyncio.to_thread(gateway.request, Federation.hostname(app), "/quiet")
                await asyncio.to_thread(send_burst)
        assert text.count("(sampled)") <= 3


@as_operator_and_tenant
async def test_an_app_page_explains_failed_requests(
    user: str, federation: Federation, gateway: Gateway, app: str, chromium: Chromium
) -> None:
    failure = b"HTTP/1.1 500 Oops\r\nContent-Length: 0\r\n\r\n"
    host = federation.host("c2", app, respond_raw(failure))
    key = call(gateway, "POST", "keys?wait=20", {"apps": [app], "tenant": "acme"})
    assert gateway.request(Federation.hostname(app), "/<b>cart", "POST").status == 500
    async with open_as(user, chromium, gateway, "apps") as dashboard:
        await dashboard.fill("Search apps", app)
        await dashboard.wait_no_text(OTHER_APP)
        await assert_accessible(dashboard)
        await dashboard.click(app)
        for text in (host.host_id, key["id"], "POST /<b>cart"):
            await dashboard.wait_text(text)
        assert await dashboard.can_click(f"Drain {host.host_id}") == (user == "operator")
        await assert_accessible(dashboard)

        await dashboard.click("View all requests")
        await dashboard.wait_text("Explain a URL")
        await dashboard.click("Explain", within="/<b>cart")
        await dashboard.wait_text("The response came from the app", DIALOG)
        await dashboard.wait_text("forwarded to cluster c2", DIALOG)
        await assert_accessible(dashboard)
        await dashboard.click("Close")
        await dashboard.click("4xx")
        await dashboard.wait_text("No requests")

        await dashboard.click("Explain a URL")
        await dashboard.fill("URL", "https://nothing.invalid/a b")
        await dashboard.click("Explain")
        await dashboard.wait_text("404 unknown_host" if user == "operator" else "None of your apps")
        await assert_accessible(dashboard)
        await dashboard.go("")
        await dashboard.wait_text("Busiest apps")


async def test_a_host_in_another_cluster_is_drained_and_undrained(
    federation: Federation, gateway: Gateway, app: str, chromium: Chromium
) -> None:
    host = federation.host("c2", app)
    owner = federation.gateways["c2"]
    async with open_as("operator", chromium, gateway, "hosts?cluster=c2") as dashboard:
        await dashboard.wait_text(app)
        await assert_accessible(dashboard)
        await dashboard.click(f"Drain {host.host_id}")
        await dashboard.wait_text("No gateway will send new requests", DIALOG)
        assert owner.state(host.host_id) == "healthy"
        await dashboard.click("Drain host")
        wait_until(lambda: owner.state(host.host_id) == "drained")

        await dashboard.go(f"hosts/{host.host_id}?cluster=c2")
        await dashboard.wait_text("This host is drained")
        await assert_accessible(dashboard)
        await dashboard.click(f"Undrain {host.host_id}")
        await dashboard.wait_text("CLI equivalent", DIALOG)
        arguments = await shown_command(dashboard, DIALOG)
        await dashboard.click("Undrain host")
        wait_until(lambda: owner.state(host.host_id) == "healthy")
        assert main([*arguments, "--endpoint", f"127.0.0.1:{gateway.internal_port}"]) == 0


async def test_a_problem_has_a_runbook_and_a_fix(
    federation: Federation, gateway: Gateway, app: str, chromium: Chromium
) -> None:
    federation.host("c2", app, respond_raw(b"HTTP/1.1 500 Broken\r\nContent-Length: 0\r\n\r\n"))
    async with traffic(gateway, app):
        await asyncio.to_thread(wait_until, lambda: app in str(gateway.problems()), 60)
        async with open_as("operator", chromium, gateway) as dashboard:
            await dashboard.wait_text(f'Requests to "{app}" are failing')
            await assert_accessible(dashboard)
            await dashboard.click("Runbook for app_down")
            await dashboard.wait_text("most frequent error", ".prose")
            await assert_accessible(dashboard)
            await dashboard.click("View failed requests")
            await dashboard.wait_text("/cart", "main")


async def test_a_runbook_refers_to_other_pages_by_their_path(
    gateway: Gateway, chromium: Chromium
) -> None:
    async with open_as("operator", chromium, gateway) as dashboard:
        await dashboard.go("runbooks/hosts_unreachable")
        await dashboard.wait_text("(docs/reference/host-states.md)", ".prose")
        await dashboard.go("runbooks/limit_reached")
        await dashboard.wait_text("(docs/operations/gateways.md)", ".prose")


async def test_a_rejected_change_is_rolled_back_from_its_problem(
    chromium: Chromium, tmp_path: Path
) -> None:
    with gateways_with_shared_state(tmp_path, {}, {}) as (first, second):
        # The second gateway lacks this file, so it rejects rules that use it.
        (tmp_path / "gw-0/plugins/geo.py").write_text("def before_request(request):\n    pass\n")
        apply(first, apps={"shop": {}}, rules={"shop": respond_with("old")})
        change = apply(first, rules={"shop": respond_with("new", {"python": {"file": "geo.py"}})})
        assert fetch_text(first, "shop") == "new"
        async with open_as("operator", chromium, first) as dashboard:
            await dashboard.click("Roll back", within=f"rejected generation {change['generation']}")
            await dashboard.wait_text("CLI equivalent", DIALOG)
            await dashboard.click("Roll back")
            await dashboard.wait_dialog_closed()
        wait_until(lambda: fetch_text(first, "shop") == "old")
        wait_until(lambda: "change_not_applied" not in second.problems())


async def test_a_read_only_session_has_no_write_controls(
    federation: Federation, gateway: Gateway, app: str, chromium: Chromium
) -> None:
    host = federation.host("c2", app)
    async with open_dashboard(chromium, gateway, route=f"apps/{app}", write=False) as dashboard:
        await dashboard.wait_text(host.host_id)
        assert not await dashboard.can_click(f"Drain {host.host_id}")
        assert not await dashboard.can_click("Add host")
        await dashboard.go("apps")
        assert not await dashboard.can_click("Add app")


@as_operator_and_tenant
async def test_apps_show_the_status_that_the_api_computes(
    user: str,
    federation: Federation,
    gateway: Gateway,
    app: str,
    chromium: Chromium,
    tmp_path: Path,
) -> None:
    federation.host("c1", app)
    server = federation.host("c2", federation.app("c2", tenant="acme")).app
    catalog = {"models": {"llama": [{"id": "gpu", "app": server}]}}
    call(gateway, "PUT", f"apps/{app}-models", {"tenant": "acme", "catalog": catalog})
    async with open_as(user, chromium, gateway, f"apps/{app}") as dashboard:
        await dashboard.wait_text("Read-only", ".app-header")
        await dashboard.wait_text("Writes fail, and reads fail over to c1")
        await dashboard.assert_accessible()
        await dashboard.screenshot(tmp_path / f"app-down-{user}.png")

        await dashboard.go(f"apps/{app}-models")
        await dashboard.wait_text("Live", ".app-header")
        await dashboard.wait_text(server, "table[aria-label=Models]")
        assert "No hosts" not in await dashboard.text()
        await dashboard.screenshot(tmp_path / f"app-catalog-{user}.png")

        await dashboard.go("apps")
        await dashboard.wait_text("Read-only", f"tbody tr:has(a[href$='apps/{app}'])")
        await dashboard.screenshot(tmp_path / f"apps-{user}.png")

        await dashboard.go("")
        await dashboard.wait_text("fail", ".problems", timeout=45)
        await dashboard.screenshot(tmp_path / f"overview-{user}.png")
