"""Takes screenshots of the dashboard from real installations.

    ./run python -m infra.dashboard.screenshots --docs           # the images in docs/
    ./run python -m infra.dashboard.screenshots --out /tmp/shots # every view, for a design review
    ./run python -m infra.dashboard.screenshots --out /tmp/shots --states empty --views apps hosts

A design review has one file per state, view, theme and width. The states are a demo with traffic
(`healthy`), the same demo with an unverified host and domain and a dead gateway (`fault`), and a
new gateway (`empty`).
"""

import argparse
import asyncio
import contextlib
import http.client
import itertools
import json
import math
import random
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from tests.support.browsers.browser import Chromium
from tests.support.browsers.dashboard import (
    DESKTOP_WIDTH,
    PHONE_WIDTH,
    THEMES,
    Dashboard,
    open_dashboard,
    open_url,
)
from tests.support.demo.demo_faults import RunningDemo, add_unverified_domain, unverified_host
from tests.support.demo.running_demo import Demo, demo_request
from tests.support.gateways.gateway import Cluster, wait_until
from tests.support.machines.installation import InstalledMachine, static_site
from tests.support.processes.programs import run
from tests.support.processes.servers import Nats

DOCS = Path(__file__).parents[2] / "docs/assets"
STATES = ("healthy", "fault", "empty")
APP_TABS = ("rules", "domains", "keys", "requests", "usage", "changes", "settings")
FIRST_ROW_VIEWS = {"host": "hosts", "domain": "domains", "rollout": "rollouts", "change": "changes"}
"""Pages without a fixed URL, and the list whose first row links to each of them."""
VIEWS = (
    "overview",
    "apps",
    "add-app",
    "apps/shop",
    *(f"apps/shop/{tab}" for tab in APP_TABS),
    "hosts",
    "requests",
    "domains",
    "certificates",
    "keys",
    "usage",
    "tenants",
    "tenants/default",
    "tokens",
    "rollouts",
    "changes",
    "apps/shop/connect",
    "explain?url=shop.smart-app.localhost/cart",
    "search?q=shop",
    "runbooks/hosts_unreachable",
    "no-such-page",
    "apps/shop/domains/www.example.test",  # exists only during the fault
    *FIRST_ROW_VIEWS,
)
EXPECTED_PROBLEMS = {"cluster_unreachable", "hosts_unreachable", "hostname_misconfigured"}
ERROR_SHARE = 0.002
OUTAGE_SECONDS = 30
"""How long it takes until all effects of a lost cluster are reported."""
DOCS_WIDTH = 1440
DIALOG_HEIGHT = 800
SPLIT = {
    "routes": [
        {"name": "testers", "match": [{"cookies": {"beta": "1"}}], "to": "v2"},
        {"name": "all", "to": {"hosts": 95, "v2": 5}},
    ],
    "upstreams": {"v2": {"hosts": {"version": "2.*"}}},
}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    target = parser.add_mutually_exclusive_group(required=True)
    target.add_argument("--docs", action="store_true", help="replace the images in docs/")
    target.add_argument("--out", type=Path, help="the directory for a design review")
    parser.add_argument("--views", nargs="+", default=VIEWS, metavar="ROUTE")
    parser.add_argument("--states", nargs="+", default=STATES, choices=STATES)
    parser.add_argument("--themes", nargs="+", default=THEMES, choices=THEMES)
    parser.add_argument("--widths", nargs="+", default=(DESKTOP_WIDTH, PHONE_WIDTH), type=int)
    parser.add_argument(
        "--traffic",
        type=float,
        metavar="SECONDS",
        help="how long traffic runs before the first screenshot (default: 25, or 930 with --docs)",
    )
    args = parser.parse_args()
    if args.traffic is None:
        # The charts in the docs cover 15 minutes.
        args.traffic = 930 if args.docs else 25
    asyncio.run(capture_docs(args.traffic) if args.docs else capture_review(args))


async def capture_docs(traffic_seconds: float) -> None:
    """Replace the images in the README and the docs."""
    await capture_first_app()
    await capture_outage()
    with busy_demo(traffic_seconds) as demo, Chromium() as chromium:
        async with open_url(chromium, sign_in_link(demo)) as dashboard:
            await dashboard.go("?range=15m")
            await save_for_docs(dashboard, "dashboard.png", "light", height=None)
            await dashboard.go("apps/shop/rules")
            await dashboard.click("Change split", within="all")
            await dashboard.fill("Share of v2 (%)", "25")
            await dashboard.click("Review changes")
            await dashboard.fill("How to apply", "canary")
            await save_for_docs(dashboard, "dashboard-review.png", "dark", height=DIALOG_HEIGHT)


async def capture_first_app() -> None:
    """Show an installation like the one in the first-app tutorial."""
    with (
        tempfile.TemporaryDirectory() as folder,
        static_site(Path(folder)) as url,
        InstalledMachine(Path(folder)) as machine,
        Chromium() as chromium,
    ):
        machine.set_up("init", "--domain=apps.localhost", f"--app=shop={url}")
        wait_until(lambda: machine.api.get("/api/v3/apps/shop")["status"]["live"])
        _, output, _ = machine.run("dashboard", "--json")
        async with open_url(chromium, json.loads(output)["link"]) as dashboard:
            await dashboard.go("apps/shop")
            await save_for_docs(dashboard, "dashboard-first-app.png", "light", height=DIALOG_HEIGHT)


async def capture_outage() -> None:
    """Show the demo after the README's `kill`."""
    with busy_demo(0) as demo, Chromium() as chromium:
        async with open_url(chromium, sign_in_link(demo)) as dashboard:
            with demo.kill_temporarily(demo.owner["pids"]["machine"]):
                await dashboard.wait_text("Read-only apps")
                await asyncio.sleep(OUTAGE_SECONDS)
                await save_for_docs(dashboard, "dashboard-outage.png", "light", DIALOG_HEIGHT)


async def save_for_docs(dashboard: Dashboard, name: str, theme: str, height: int | None) -> None:
    await dashboard.screenshot(DOCS / name, DOCS_WIDTH, theme, height=height)
    print(DOCS / name)


async def capture_review(args: argparse.Namespace) -> None:
    """Capture the selected views in each selected state."""
    if "empty" in args.states:
        with Nats(jetstream=True) as nats, contextlib.ExitStack() as stack:
            cluster = Cluster(nats=nats)
            stack.callback(cluster.stop)
            gateway = cluster.gateway({"state": {"bucket": "smartgw"}, "apps": "registered"})
            chromium = stack.enter_context(Chromium())
            async with open_dashboard(chromium, gateway) as dashboard:
                app_views = [view for view in args.views if view.startswith("apps/shop")]
                other_views = [view for view in args.views if view not in app_views]
                await capture_views(dashboard, "empty", other_views, args)
                gateway.internal("/api/v3/apps/shop", "PUT", {})
                await capture_views(dashboard, "empty", app_views, args)
                await dashboard.emulate()
                await dashboard.click("Sign out")
                await dashboard.wait_text("API token")
                await capture(dashboard, "empty-sign-in", args)
    if not {"healthy", "fault"} & set(args.states):
        return
    with busy_demo(args.traffic) as demo, Chromium() as chromium:
        async with open_url(chromium, sign_in_link(demo)) as dashboard:
            add_activity(demo)
            if "healthy" in args.states:
                await capture_views(dashboard, "healthy", args.views, args)
            if "fault" in args.states:
                with injected_faults(demo):
                    await capture_views(dashboard, "fault", args.views, args)


async def capture_views(
    dashboard: Dashboard, state: str, views: Sequence[str], args: argparse.Namespace
) -> None:
    # Opening the view that is already open would keep its data from the previous state.
    await dashboard.go("search")
    for view in views:
        if not await open_view(dashboard, view):
            continue
        name = view.partition("?")[0].replace("/", "-")
        await capture(dashboard, f"{state}-{name}", args)


async def capture(dashboard: Dashboard, name: str, args: argparse.Namespace) -> None:
    for theme, width in itertools.product(args.themes, args.widths):
        path = args.out / f"{name}-{theme}-{width}.png"
        await dashboard.screenshot(path, width, theme)
        print(path, flush=True)


async def open_view(dashboard: Dashboard, view: str) -> bool:
    """Open one of `VIEWS`, and return whether it exists in the current state."""
    await dashboard.emulate()
    if view not in FIRST_ROW_VIEWS:
        await dashboard.go("" if view == "overview" else view)
        return True
    await dashboard.go(FIRST_ROW_VIEWS[view])
    link = await dashboard.page.evaluate("document.querySelector('main tbody a')?.hash ?? ''")
    if link:
        await dashboard.go(link)
    return bool(link)


@contextlib.contextmanager
def busy_demo(traffic_seconds: float) -> Iterator[RunningDemo]:
    """Run the demo, and change a traffic split while it serves traffic."""
    with tempfile.TemporaryDirectory() as folder, Demo(Path(folder), "--port", "0") as process:
        demo = RunningDemo(Path(folder), process.ready().manifest())
        with traffic(process.manifest()):
            time.sleep(traffic_seconds / 2)
            split = {"rules": {"shop": SPLIT}, "note": "Try version 2 on 5% of callers"}
            demo.call("POST", "/api/v3/changes", split)
            time.sleep(traffic_seconds / 2)
            yield demo


def add_activity(demo: RunningDemo) -> None:
    """Create a key, failed requests and a paused rollout, so that their views have content."""
    demo.call("POST", "/api/v3/keys", {"apps": ["shop"]})
    for app, path in (("shop", "/status/500"), ("shop", "/status/503"), ("typo", "/")):
        demo_request(dict(demo.info), path, app=app)
    change = {"rules": {"blog": SPLIT}, "note": "Try version 2", "rollout": "canary"}
    rollout = demo.call("POST", "/api/v3/changes", change)["rollout"]
    demo.call("POST", f"/api/v3/rollouts/{rollout['id']}/start")


@contextlib.contextmanager
def traffic(manifest: dict[str, Any]) -> Iterator[None]:
    """Send 5 to 15 requests per second, spread over the demo's apps and clusters."""
    stopped = threading.Event()
    clusters = range(len(manifest["clusters"]))
    targets = itertools.cycle(itertools.product(("shop", "shop", "blog"), clusters))

    def send() -> None:
        while not stopped.wait(1 / varying_rate(time.monotonic())):
            app, cluster = next(targets)
            path = "/status/500" if random.random() < ERROR_SHARE else "/echo"
            with contextlib.suppress(OSError, http.client.HTTPException):
                demo_request(manifest, path, app=app, cluster_index=cluster)

    sender = threading.Thread(target=send, daemon=True)
    sender.start()
    try:
        yield
    finally:
        stopped.set()
        sender.join()


def varying_rate(now: float) -> float:
    """Return a request rate that rises and falls, so that the charts are not flat."""
    return 10 + 3.5 * math.sin(now / 110) + 1.5 * math.sin(now / 23)


@contextlib.contextmanager
def injected_faults(demo: RunningDemo) -> Iterator[None]:
    """Cause `EXPECTED_PROBLEMS`, and wait until the first gateway reports them."""

    def reported() -> set[str]:
        return {problem["id"] for problem in demo.call("GET", "/api/v3/problems")["problems"]}

    other = next(cluster for cluster in demo.clusters[1:] if cluster != demo.owner)
    add_unverified_domain(demo)
    with (
        unverified_host(demo),
        demo.kill_temporarily(other["pids"]["machine"]),
    ):
        wait_until(lambda: reported() >= EXPECTED_PROBLEMS, timeout=120, description=reported)
        yield


def sign_in_link(demo: RunningDemo) -> str:
    _, output, errors = run("dashboard", "--write", "--json", "--dir", str(demo.folder))
    assert output, errors
    return str(json.loads(output)["link"])


if __name__ == "__main__":
    main()
