"""Measures the impact of ten open dashboards on a gateway with 10,000 hosts and 100,000 apps.

`python -m tests.e2e.drills.dashboard_load [--hosts 10000] [--apps 100000] [--seconds 30] [--short]`
prints the request latency with and without the dashboards, and exits with 1 if it rises too much.
The gateway has one worker, so the dashboards and the traffic share an event loop. With `--peer`,
the dashboards connect to a second gateway, which queries the measured one over NATS.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from smartgw.state import jetstream
from tests.e2e.drills.many_apps import apps, fill
from tests.e2e.drills.many_hosts import HEARTBEAT, HostSimulator
from tests.support.gateway import Cluster, Gateway
from tests.support.jetstream_api import jetstream_request
from tests.support.paced_load import PacedTraffic
from tests.support.resources import (
    Meter,
    format_change,
    pinned_gateway,
    raise_file_limit,
    unharmed,
)
from tests.support.servers import Nats
from tests.support.state_stores import BUCKET

MAX_P99_RATIO = 1.5
POLL_SECONDS = 5.0
SETTINGS = {"state": {"bucket": BUCKET}}
VIEWS = (
    "insights/summary insights/series insights/apps?sort=-rate&limit=5 insights/hosts?limit=200"
    " changes rollouts",
    "insights/apps/app-7 insights/series?app=app-7 insights/hosts?app=app-7 changes?app=app-7"
    " insights/requests?app=app-7 apps/app-7 domains?app_id=app-7 keys?app=app-7",
    "insights/apps",
    "insights/hosts",
    "insights/apps?match=77",
    "insights/apps?sort=-p95_ms&offset=5000",
    "insights/hosts?sort=-rate",
    "insights/hosts?match=1",
    "insights/requests",
    "insights/summary insights/series?range=7d",
)
"""The API paths that each dashboard polls, in addition to the problem list."""


def get(gateway: Gateway, path: str) -> Any:
    """Return the response to a call that must succeed."""
    status, body = gateway.internal(f"/api/v3/{path}")
    assert status == 200, (path, body)
    return json.loads(body)


class Dashboard(threading.Thread):
    """Polls the paths of a view, and records how many seconds each call took."""

    def __init__(self, gateway: Gateway, view: str, delay: float) -> None:
        super().__init__(daemon=True)
        self.durations: list[tuple[str, float]] = []
        self.closed = threading.Event()
        self._gateway = gateway
        self._paths = ("problems", *view.split())
        self._delay = delay

    def run(self) -> None:
        while not self.closed.wait(self._delay):
            self._delay = POLL_SECONDS
            for path in self._paths:
                started = time.monotonic()
                get(self._gateway, path)
                self.durations.append((path, time.monotonic() - started))


def print_durations(dashboards: Sequence[Dashboard]) -> None:
    """Print how long the calls of each path took."""
    by_path: defaultdict[str, list[float]] = defaultdict(list)
    for dashboard in dashboards:
        for path, seconds in dashboard.durations:
            by_path[path].append(1000 * seconds)
    for path, durations in by_path.items():
        print(f"{statistics.median(durations):6.0f} ms, at most {max(durations):5.0f}: {path}")


def check_lists(gateway: Gateway, args: argparse.Namespace) -> None:
    """Assert that the lists have all apps and hosts, and that paging and searching work."""
    summary = get(gateway, "insights/summary")
    assert summary["coverage"]["complete"], summary
    # The simulated hosts and the two that serve the traffic each announce an unregistered app.
    assert summary["apps"]["total"] == args.apps + args.hosts + 2, summary
    assert summary["hosts"]["total"] == args.hosts + 2, summary
    last_page = get(gateway, f"insights/hosts?offset={args.hosts}")
    assert len(last_page["hosts"]) == 2, last_page
    found = get(gateway, f"insights/apps?match=customer-{args.apps - 1}.")["apps"]
    assert [app["app_id"] for app in found] == [f"app-{args.apps - 1}"], found
    busiest = get(gateway, "insights/apps?sort=-rate")["apps"][0]
    assert busiest["app_id"].startswith("paced"), busiest


def drill(args: argparse.Namespace) -> tuple[str, bool]:
    """Return a summary and whether the result is within the limit."""
    cluster = Cluster(nats=Nats(jetstream=True).start(), enrolled=args.hosts + 2)
    paced = crowd = None
    try:
        jetstream_request(cluster.nats, *jetstream.create_bucket_request(BUCKET, 1))
        fill(cluster, apps(args.apps, 1))
        with pinned_gateway(cluster, SETTINGS) as gateway:
            server = cluster.gateway(SETTINGS) if args.peer else gateway
            paced = PacedTraffic(cluster, gateway, rate=args.rate)
            ids = [cluster.new_host_id() for _ in range(args.hosts)]
            crowd = HostSimulator(cluster, ids, int(2 * args.seconds / HEARTBEAT) + 10, ahead=2.0)
            print(f"{args.hosts} hosts after {crowd.wait_until_verified():.1f} s", flush=True)
            paced.during(HEARTBEAT)
            meter = Meter(gateway)
            before = paced.during(args.seconds)
            baseline_load = meter.read()
            print(f"without dashboards: {before}", flush=True)

            started = time.monotonic()
            get(server, "insights/apps")
            print(f"first list after {time.monotonic() - started:.2f} s: {paced.phase()}")
            dashboards = [
                Dashboard(server, view, delay=POLL_SECONDS * number / args.dashboards)
                for number, view in enumerate(VIEWS[: args.dashboards])
            ]
            for dashboard in dashboards:
                dashboard.start()
            print(f"while they open: {paced.during(POLL_SECONDS + 1)}", flush=True)
            meter = Meter(gateway)
            during = paced.during(args.seconds)
            extra_load = meter.read().control - baseline_load.control
            print(f"with dashboards: {during}", flush=True)
            all_worked = all(dashboard.is_alive() for dashboard in dashboards)
            for dashboard in dashboards:
                dashboard.closed.set()
                dashboard.join()
            check_lists(server, args)

            print_durations(dashboards)
            change = format_change(before, during)
            figure = f"{len(dashboards)} dashboards: {extra_load:+.3f} cores, {change}"
            return figure, all_worked and unharmed(before, during, MAX_P99_RATIO)
    finally:
        for part in (crowd, paced):
            if part is not None:
                part.stop()
        cluster.stop()
        cluster.nats.stop()


def main(argv: Sequence[str]) -> int:
    """Run the drill and print the result."""
    parser = argparse.ArgumentParser("dashboards", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--hosts", type=int, default=10_000)
    parser.add_argument("--apps", type=int, default=100_000)
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("--rate", type=float, default=500.0, help="requests a second")
    parser.add_argument(
        "--dashboards", type=int, default=len(VIEWS), choices=range(1, len(VIEWS) + 1)
    )
    parser.add_argument("--peer", action="store_true", help="open them on a second gateway")
    parser.add_argument("--short", action="store_true", help="1,000 hosts, 10,000 apps, 10 s")
    args = parser.parse_args(argv)
    if args.short:
        args.hosts = 1_000
        args.apps = 10_000
        args.seconds = 10.0
    raise_file_limit()
    figure, good = drill(args)
    print(figure)
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
