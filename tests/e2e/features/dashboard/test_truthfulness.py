"""The pages, the CLI and visitors agree, also during outages and after a restart."""

import asyncio
import json
import signal
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest

from smartgw.cli.main import main
from tests.support.api import issuer
from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import PHONE_WIDTH, Dashboard, open_dashboard
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import Gateway, wait_until
from tests.support.gateways.rollout_gateways import call, register, wait_for_all_reports

pytestmark = pytest.mark.slow

DIALOG = "dialog[open]"
RESULTS = "table[aria-label=Results]"
SHOWS_TIME = """import("/dashboard/core/format.js").then(({ dateTime }) =>
  [...document.querySelectorAll("%s [title]")].some(({ title }) => title === dateTime(%s)))"""


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    folder = tmp_path_factory.mktemp("truthfulness")
    with Federation(folder, ("c1", "c2"), settings=issuer.settings(folder)) as running:
        wait_for_all_reports([*running.gateways.values()])
        yield running


@pytest.fixture
def gateway(federation: Federation) -> Gateway:
    return federation.gateways["c1"]


def run(gateway: Gateway, capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    """Return the output of a command, without its line breaks."""
    capsys.readouterr()
    main([*arguments, "--endpoint", f"127.0.0.1:{gateway.internal_port}"])
    return " ".join("".join(capsys.readouterr()).split())


def tenant_token() -> str:
    return issuer.token(sub="ann", tenants=["acme"])


async def shows_time(dashboard: Dashboard, selector: str, time: str) -> bool:
    return bool(await dashboard.page.evaluate(SHOWS_TIME % (selector, json.dumps(time))))


def unreachable_since(gateway: Gateway) -> list[str]:
    problems = call(gateway, "GET", "problems")["problems"]
    return [item["since"] for item in problems if item["id"] == "cluster_unreachable"]


async def test_search_takes_what_was_pasted(
    federation: Federation,
    gateway: Gateway,
    chromium: Chromium,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
) -> None:
    app = federation.app("c1", tenant="acme", labels={"customer": "Initech"})
    federation.host("c1", app)
    federation.app("c1", tenant="globex", labels={"customer": "Initech-rival"})
    call(gateway, "POST", "keys", {"apps": [app], "tenant": "acme", "labels": {"name": "Robot"}})
    url = f"https://{Federation.hostname(app).upper()}:8443/cart?item={'7' * 400}"
    responses = [gateway.request(Federation.hostname(app), "/cart") for _ in range(2)]
    request_id = responses[0].header("x-request-id")
    pasted = f"Request ID: {request_id.upper()}."
    async with open_dashboard(chromium, gateway, tenant_token()) as dashboard:
        for text, found in ((url, app), ("initech", app), ("robot", "Robot"), (pasted, request_id)):
            await dashboard.go(f"search?q={quote(text)}")
            await dashboard.wait_text(found, RESULTS)
        assert not await dashboard.text(f"{RESULTS} .tone-critical")
        await dashboard.screenshot(tmp_path / "search.png", PHONE_WIDTH)

        await dashboard.go(f"explain?url={quote(pasted)}")
        await dashboard.wait_text(request_id, "main .details")
        await dashboard.go(f"explain?url={app}")
        await dashboard.wait_text("A host serves this request.")
        await dashboard.go(f"requests?match={quote(url)}")
        await dashboard.wait_text("GET /cart")
        await dashboard.go("search?q=0123456789abcdef-1")
        await dashboard.wait_text("search the access log")
        await dashboard.assert_never_received("globex", "Initech-rival")
    assert "200 ok" in run(gateway, capsys, "explain", pasted)
    assert request_id in run(gateway, capsys, "requests", "--match", url)
    assert "search the access log" in run(gateway, capsys, "explain", "0123456789abcdef-1")


async def test_a_retried_request_is_found_once_with_its_cause(
    federation: Federation, gateway: Gateway, chromium: Chromium
) -> None:
    hostname = Federation.hostname(federation.app("c2"))
    request_id = "order-4711"
    for _ in range(2):
        assert gateway.request(hostname, "/", "GET", f"X-Request-Id: {request_id}").status == 503
    wait_until(lambda: len(call(gateway, "GET", f"requests?id={request_id}")["requests"]) > 1)
    async with open_dashboard(chromium, gateway, route=f"search?q={request_id}") as dashboard:
        assert (await dashboard.text(RESULTS)).count(request_id) == 1
        await dashboard.click(request_id)
        await dashboard.wait_text("What happened", "main")
        assert not await dashboard.text(RESULTS)


async def test_a_long_list_has_a_total_and_a_way_back(gateway: Gateway, chromium: Chromium) -> None:
    register(gateway, "paged", {"owner": "c1"})
    for _ in range(53):
        call(gateway, "POST", "keys", {"apps": ["paged"]})
    async with open_dashboard(chromium, gateway, route="keys?match=paged") as dashboard:
        await dashboard.wait_text("1\N{EN DASH}50 of 53")
        await dashboard.click("Next")
        await dashboard.page.command("Page.reload")
        await dashboard.wait_text("51\N{EN DASH}53 of 53")
        await dashboard.click("Previous")
        await dashboard.wait_text("1\N{EN DASH}50 of 53")


async def test_a_chart_keeps_every_point(gateway: Gateway, chromium: Chromium) -> None:
    async with open_dashboard(chromium, gateway, route="?range=2h") as dashboard:
        await dashboard.wait_text("Requests per second")
        options = {
            "title": "Errors",
            "unit": "/s",
            "times": [10 * step for step in range(360)],
            "series": [{"label": "All", "values": [0] * 357 + [42, 0, 0]}],
        }
        await dashboard.page.evaluate(
            "const chart = document.body.appendChild(document.createElement('time-chart'));"
            f"chart.id = 'spike'; chart.options = {json.dumps(options)};"
            "chart.querySelector('summary').click()"
        )
        await dashboard.wait_text("7/s", "#spike tbody")


async def test_actions_say_what_they_will_do(
    federation: Federation, gateway: Gateway, chromium: Chromium, tmp_path: Path
) -> None:
    app = federation.app("c1", tenant="initrode")
    host = federation.host("c1", app)
    healthy_since = gateway.host_record(host.host_id)["since"]
    async with open_dashboard(chromium, gateway, route=f"apps/{app}/settings") as dashboard:
        await dashboard.click("Suspend app")
        await dashboard.wait_text("open downloads, streams and WebSockets are cut off", DIALOG)
        await dashboard.click("Cancel")

        await dashboard.go("tenants/initrode")
        await dashboard.click("Suspend")
        await dashboard.wait_text("apps of tenant initrode get 503", DIALOG)
        await dashboard.click("Cancel")

        await dashboard.go(f"hosts/{host.host_id}")
        await dashboard.click(f"Drain {host.host_id}")
        await dashboard.wait_text(f"no other host in its cluster serves {app}", DIALOG)
        await dashboard.screenshot(tmp_path / "drain.png")
        await dashboard.click("Drain host")
        await dashboard.wait_text("This host is drained")
        drained_since = gateway.host_record(host.host_id)["since"]
        assert drained_since > healthy_since
        assert await shows_time(dashboard, "main dd", drained_since)
        await dashboard.go("")
        await dashboard.wait_text(f'The hosts of "{app}"')
        assert "Nothing is wrong" not in await dashboard.text()
        await dashboard.screenshot(tmp_path / "overview.png")
        await dashboard.wait_text(f"smartgw hosts undrain {host.host_id}", timeout=45)

        await dashboard.go(f"hosts/{host.host_id}")
        await dashboard.click(f"Undrain {host.host_id}")
        await dashboard.click("Undrain host")
        await dashboard.wait_dialog_closed()
        await dashboard.click(f"Revoke {host.host_id}")
        await dashboard.click("Revoke host")
        await dashboard.wait_text("This host was revoked")
        assert "hosts enroll" not in await dashboard.text()
        assert not await dashboard.can_click(f"Drain {host.host_id}")
        assert not await dashboard.can_click(f"Revoke {host.host_id}")
        await dashboard.go(f"hosts?match={host.host_id}")
        await dashboard.wait_text("Revoked", "main tbody")
        assert (await dashboard.text("main tbody")).count("Revoked") == 1
        await dashboard.go("")
        for action in ("Undrained", "Revoked"):
            await dashboard.wait_text(f"{action} host {host.host_id}", "main")


async def test_requests_are_listed_by_relevance_and_explained(
    federation: Federation, gateway: Gateway, chromium: Chromium
) -> None:
    app = federation.app("c1")
    hostname = Federation.hostname(app)
    request_id = gateway.request(hostname, "/first").header("x-request-id")
    # This newer request also matches a search for the ID.
    assert gateway.request(hostname, f"/about/{request_id}").status == 503
    async with open_dashboard(chromium, gateway, route=f"requests?app={app}") as dashboard:
        await dashboard.wait_text("/about/", "main tbody")
        await dashboard.go(f"requests?match={request_id}")
        await dashboard.wait_text("GET /first", "main tbody tr")
        await dashboard.click("Explain", within="GET /first")
        await dashboard.wait_text("What to do", DIALOG)
        assert "detail" not in await dashboard.text(DIALOG)
        assert "Why this request got 503" in await dashboard.text(DIALOG)
        await dashboard.click("Close")
        await dashboard.go(f"apps/{app}")
        await dashboard.wait_text("Gateway errors in the last minute: 2 ", "main")


async def test_a_past_request_is_explained_by_the_route_that_it_took(
    federation: Federation, gateway: Gateway, chromium: Chromium, capsys: pytest.CaptureFixture[str]
) -> None:
    app = federation.app("c1")
    federation.host("c1", app)
    beta = {"name": "beta", "match": [{"query": {"beta": "1"}}], "to": "down"}
    rules = {"routes": [beta, {"name": "all"}], "upstreams": {"down": {"status": 503}}}
    call(gateway, "PUT", f"apps/{app}/rules?wait=20", rules)
    request_id = gateway.request(Federation.hostname(app), "/cart?beta=1").header("x-request-id")
    async with open_dashboard(chromium, gateway, route=f"requests?app={app}") as dashboard:
        await dashboard.wait_text("GET /cart", "main tbody")
        await dashboard.click("Explain", within="GET /cart")
        await dashboard.wait_text("route beta depends on them", DIALOG)
        assert "A host serves" not in await dashboard.text(DIALOG)
        await dashboard.click("Close")
        await dashboard.go(f"explain?url={request_id}")
        await dashboard.wait_text("No host received the request", "main")
    explained = run(gateway, capsys, "explain", request_id)
    assert "503 rule_refused" in explained
    assert "route beta, upstream down" in explained


async def test_the_last_minute_is_the_gateways_count(
    federation: Federation, gateway: Gateway, chromium: Chromium
) -> None:
    app = federation.app("c1")
    federation.host("c1", app)
    async with open_dashboard(chromium, gateway, route=f"apps/{app}") as dashboard:
        for _ in range(20):
            gateway.request(Federation.hostname(app), "/")
        await dashboard.wait_text("20 in the last minute", "main")
        assert call(gateway, "GET", f"traffic/apps/{app}")["stats"]["requests"] == 20


async def test_a_lost_cluster_is_unknown_also_after_a_restart(
    chromium: Chromium, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = issuer.settings(tmp_path) | {"c1": {"state": {"dir": str(tmp_path / "state")}}}
    with Federation(tmp_path, ("c1", "c2"), settings=settings) as federation:
        gateway, lost = federation.gateways.values()
        wait_for_all_reports([gateway, lost])
        app = federation.app("c2", tenant="acme")
        host = federation.host("c2", app)
        hostname = Federation.hostname(app)
        explain = f"explain?url={hostname}&method=POST"
        request_id = lost.request(hostname, "/").header("x-request-id")
        async with open_dashboard(chromium, gateway, route=explain) as dashboard:
            await dashboard.wait_text("forwarded to cluster c2", ".notice.tone-ok")
            await dashboard.go("")
            await dashboard.wait_text("1 of 1")
            lost.signal(signal.SIGKILL)
            await asyncio.to_thread(
                wait_until, lambda: "cluster_unreachable" in gateway.problems(), 60
            )
            await dashboard.wait_text("1 in an unknown state")
            await dashboard.wait_text("Down", "table[aria-label='Busiest apps']")
            assert "is unreachable" in await dashboard.text("main")
            await dashboard.screenshot(tmp_path / "lost.png")
            await dashboard.go(f"hosts/{host.host_id}")
            await dashboard.wait_text("because cluster c2 does not respond")
            await dashboard.go(f"search?q={request_id}")
            await dashboard.wait_text("search the access log", "main")
            await dashboard.wait_text("c2/gateway-", "main")
            await dashboard.go(explain)
            response = gateway.request(hostname, "/", "POST")
            refusal = f"{response.status} {json.loads(response.body)['error']['reason']}"
            await dashboard.wait_text(refusal, ".notice.tone-critical")
            assert refusal in run(gateway, capsys, "explain", hostname, "--method", "POST")

        (since,) = unreachable_since(gateway)
        gateway.terminate()
        gateway.start()
        assert "Nothing is wrong" not in run(gateway, capsys, "status")
        async with open_dashboard(chromium, gateway, tenant_token()) as dashboard:
            await dashboard.wait_text("Down", "table[aria-label='Busiest apps']")
            assert "Nothing is wrong" not in await dashboard.text()
            await dashboard.go(f"hosts/{host.host_id}")
            # Its enrollment does not say whose host it is.
            await dashboard.wait_text("The state of this host is unknown")
            await dashboard.screenshot(tmp_path / "host.png", PHONE_WIDTH)
            await dashboard.assert_never_received("c1/gateway-", "c2/gateway-")
        assert f"{host.host_id} unknown" in run(gateway, capsys, "hosts")
        async with open_dashboard(chromium, gateway) as dashboard:
            await dashboard.wait_text("Cluster c2 is unreachable", "main", timeout=60)
            assert unreachable_since(gateway) == [since]
            assert await shows_time(dashboard, "main", since)
            assert "may be older than they appear" not in await dashboard.text("main")
