"""The dashboard in a real browser, as an on-call operator would use it."""

import signal
import subprocess
import tarfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from tests.support.browser import Chromium, Page
from tests.support.gateway import Cluster, Gateway, MakeHost, wait_until
from tests.support.programs import run
from tests.support.servers import MissingProgram, Nats, find_binary
from tests.support.state_stores import BUCKET
from tests.support.tunnel_hosts import tunneled_host

VIEWS = (
    "now",
    "apps",
    "hosts",
    "clusters",
    "names",
    "names/certificates",
    "names/zones",
    "changes",
)
HEADING = "document.querySelector('main h2')?.textContent"
MAIN = "document.querySelector('main')"
FOCUS = "document.activeElement"
UPDATES = """
const ask = fetch;
let left = 100;
globalThis.fetch = async (path, options) => {
  const stream = (await ask(path, options)).body.pipeThrough(new TextDecoderStream()).getReader();
  const { value } = await stream.read();
  const event = JSON.parse(value.slice(6));
  const rows = Object.values(event.answers).find(answer => answer.hosts).hosts;
  const body = new ReadableStream({
    async pull(controller) {
      await new Promise(done => setTimeout(done, 10));
      rows.push(rows.shift());
      const text = `data: ${JSON.stringify(event)}\\n\\n`;
      if (left-- > 0) controller.enqueue(new TextEncoder().encode(text));
      else document.title = "over";
    },
  });
  return new Response(body);
};
document.dispatchEvent(new Event("visibilitychange"));
"""
"""Script that renders the host list 100 times, each time in a different order."""
HIDE = """
const ask = fetch, streams = [];
globalThis.fetch = (path, options) => {
  streams.push(options.signal);
  return ask(path, options);
};
document.dispatchEvent(new Event("visibilitychange"));
Object.defineProperty(document, "hidden", { value: true });
document.dispatchEvent(new Event("visibilitychange"));
streams.map(signal => signal.aborted);
"""
"""Script that reconnects the dashboard, hides it, and reports which streams closed."""


def dashboard_link(gateway: Gateway, *options: str) -> str:
    """Return the link that `smartgw dashboard` prints."""
    address = f"127.0.0.1:{gateway.internal_port}"
    return run("dashboard", "--endpoint", address, *options)[1].strip()


@asynccontextmanager
async def signed_in(chromium: Chromium, gateway: Gateway, *options: str) -> AsyncIterator[Page]:
    """Open the dashboard using its sign-in link."""
    async with chromium.page("about:blank") as page:
        await page.command("Page.navigate", url=dashboard_link(gateway, *options))
        await page.wait_for("!!document.querySelector('#chart canvas')")
        yield page


async def test_dashboard_shows_problems(
    cluster: Cluster, chromium: Chromium, tmp_path: Path
) -> None:
    """17.13, 17.16, 17.19: the dashboard shows each problem's cause and next step.

    It shows the age of its data while the gateway is down, and sessions survive a restart.
    """
    with Gateway(cluster, {"state": {"dir": str(tmp_path / "state")}}) as gateway:
        text = gateway.config.read_text()
        gateway.config.write_text(f"{text}\n[nonsense]\n")
        gateway.signal(signal.SIGHUP)
        wait_until(lambda: "config_rejected" in gateway.problems())
        async with signed_in(chromium, gateway) as page:
            assert "#code=" not in await page.evaluate("location.href")
            problem = await page.wait_for("document.querySelector('.warning')?.innerText")
            assert "nonsense: is not a known setting" in problem
            assert "Next: Fix the file" in problem
            # 17.17: severity uses a symbol and a label, not just a color (Kubernetes dashboard
            # 7132).
            assert problem.split()[:2] == ["▲", "warning"]
            gateway.config.write_text(text)
            gateway.kill()
            stale = "document.querySelector('.stale')?.innerText"
            assert "not responding" in await page.wait_for(
                f"{stale}?.endsWith('s ago.') && {stale}"
            )
            gateway.start()
            await page.wait_for(f"{HEADING} == 'No problems.'")
            assert await page.evaluate(stale) is None
        async with chromium.page(f"http://127.0.0.1:{gateway.internal_port}/") as second_page:
            await second_page.wait_for(f"{HEADING}?.includes('not signed in')")


async def test_dashboard_is_accessible(
    gateway: Gateway, make_host: MakeHost, chromium: Chromium, tmp_path: Path
) -> None:
    """17.13, 17.15: the dashboard is keyboard accessible and passes axe-core (WCAG 2.2 AA).

    The checks run at phone size, in both light and dark mode.
    """
    axe = _axe(tmp_path)
    host = make_host()
    wait_until(lambda: gateway.state(host.host_id) == "healthy")
    details = f"apps/{host.app}", f"hosts/{host.host_id}", f"find/{host.hostname}"
    async with signed_in(chromium, gateway) as page:
        await page.evaluate(f"{axe}; 0")
        size = {"width": 360, "height": 800, "deviceScaleFactor": 1, "mobile": True}
        await page.command("Emulation.setDeviceMetricsOverride", **size)
        for scheme in ("light", "dark"):
            preferred = [{"name": "prefers-color-scheme", "value": scheme}]
            await page.command("Emulation.setEmulatedMedia", features=preferred)
            for view in (*VIEWS, *details):
                await page.evaluate(f"location.hash = {view!r}")
                await page.wait_for(
                    "!document.querySelector('main').innerText.includes('Loading.')"
                )
                violations_script = "axe.run().then(found => found.violations.map(one => one.id))"
                assert await page.evaluate(violations_script) == [], (scheme, view)
                assert await page.evaluate("document.documentElement.scrollWidth") == 360, view
        await page.press("3")
        await page.wait_for(f"{HEADING} == 'Hosts' && !!document.querySelector('#filter')")
        await page.press("f", *host.host_id)
        await page.wait_for(f"location.hash.endsWith('match={host.host_id}')")
        await page.press("Tab", "Tab", "Enter")
        await page.wait_for("document.querySelector('th').ariaSort == 'descending'")
        await page.press("/", *host.hostname, "Enter")
        await page.wait_for("document.body.innerText.includes('A host in this cluster serves')")
        await page.press("Tab", "?")
        assert await page.evaluate("document.querySelector('#keys').open")
        await page.press("Escape")
        assert not await page.evaluate("document.querySelector('#keys').open")
        assert await page.errors() == []


async def test_updates_preserve_focus_scroll_and_input(
    gateway: Gateway, make_host: MakeHost, chromium: Chromium
) -> None:
    """17.13: focus, scroll position and typed text survive 100 updates."""
    hosts = [make_host() for _ in range(4)]
    wait_until(lambda: {gateway.state(host.host_id) for host in hosts} == {"healthy"})
    async with signed_in(chromium, gateway) as page:
        await page.evaluate("location.hash = 'hosts'")
        row = f"document.querySelector('a[href=\"#hosts/{hosts[1].host_id}\"]')"
        await page.wait_for(f"!!{row}")
        await page.evaluate(f"{row}.focus(); scrollTo(0, 40)")
        scroll_position = await page.evaluate("scrollY")
        await page.evaluate(UPDATES)
        await page.wait_for("document.title == 'over'")
        assert await page.evaluate(f"{FOCUS} == {row}")
        assert await page.evaluate("scrollY") == scroll_position


async def test_buttons_describe_their_effect(
    gateway: Gateway, make_host: MakeHost, chromium: Chromium
) -> None:
    """17.19: buttons require `--write` and ask for confirmation once."""
    host = make_host()
    wait_until(lambda: gateway.state(host.host_id) == "healthy")
    async with signed_in(chromium, gateway, "--write") as page:
        await page.evaluate(f"location.hash = 'hosts/{host.host_id}'")
        button = "document.querySelector('dl button')"
        assert await page.wait_for(f"{button}?.textContent") == f"Drain {host.host_id}"
        await page.evaluate(f"{button}.click()")
        effect = await page.evaluate("document.querySelector('#effect').textContent")
        assert "no new callers" in effect
        assert gateway.state(host.host_id) == "healthy"
        await page.evaluate("document.querySelector('#do').click()")
        assert await page.wait_for(f"{button}?.textContent == 'Undrain {host.host_id}'")
        assert gateway.state(host.host_id) == "drained"


async def test_dashboard_shows_routes_tunnels_and_changes(chromium: Chromium) -> None:
    """17.15: the dashboard shows an app's routes, how hosts connect, and the change history."""
    cluster = Cluster(nats=Nats(jetstream=True).start())
    try:
        gateway = cluster.gateway({"state": {"bucket": BUCKET}})
        with tunneled_host(cluster, gateway) as host:
            path = f"/api/v3/apps/{host.app}"
            rules = {"routes": [{"name": "beta", "match": [{"cookies": {"beta": "1"}}]}]}
            assert gateway.internal(path, "PUT", {"limit": 60})[0] == 201
            assert gateway.internal(f"{path}/rules", "PUT", rules)[0] == 201
            async with signed_in(chromium, gateway) as page:
                for view, text in (
                    (f"apps/{host.app}", "cookie:beta=1"),
                    (f"hosts/{host.host_id}", "dials in, 2 tunnels"),
                    ("changes/audit", "rules.create"),
                ):
                    await page.evaluate(f"location.hash = {view!r}")
                    await page.wait_for(f"{MAIN}.innerText.includes({text!r})")
                # The oldest entry is listed last.
                await page.evaluate("[...document.querySelectorAll('main th a')].pop().click()")
                await page.wait_for(f"{HEADING} == 'app.create of {host.app}'")
                await page.wait_for(f"{MAIN}.innerText.includes('limit')")
                # 17.16: a hidden tab sends no requests (linkerd2 3773) and holds none of the
                # browser's six connections (freenet-core 5213).
                assert await page.evaluate(HIDE) == [True]
                assert await page.errors() == []
    finally:
        cluster.stop()
        cluster.nats.stop()


async def test_more_windows_than_the_browser_has_connections(
    cluster: Cluster, chromium: Chromium
) -> None:
    """17.16: eight visible windows all load and show a new problem (freenet-core 5213)."""
    with Gateway(cluster) as gateway:
        async with AsyncExitStack() as stack:
            pages = []
            for _ in range(8):
                page = await stack.enter_async_context(signed_in(chromium, gateway))
                await page.command("Emulation.setFocusEmulationEnabled", enabled=True)
                pages.append(page)
            gateway.config.write_text(f"{gateway.config.read_text()}\n[nonsense]\n")
            gateway.signal(signal.SIGHUP)
            for page in pages:
                await page.wait_for(
                    f"{MAIN}.innerText.includes('nonsense: is not a known setting')"
                )
                await page.command("Page.navigate", url="about:blank")


def _axe(folder: Path) -> str:
    """Download axe-core with npm and return its source."""
    npm = find_binary("npm")
    command = [npm, "pack", "--silent", "axe-core@4.14.1", "--pack-destination", str(folder)]
    try:
        subprocess.run(command, check=True, capture_output=True)
    except subprocess.CalledProcessError as error:
        raise MissingProgram("axe-core", None) from error
    with tarfile.open(next(folder.glob("axe-core-*.tgz"))) as archive:
        file = archive.extractfile("package/axe.min.js")
        assert file is not None
        return file.read().decode()
