"""Measures the impact of ten open dashboards on a gateway with 10,000 hosts and 100,000 apps.

`python -m tests.e2e.drills.dashboard_load [--hosts 10000] [--apps 100000] [--seconds 30] [--short]`
prints the request latency with and without the dashboards, and exits with 1 if it rises too much.
"""

from __future__ import annotations

import argparse
import http.client
import sys
import threading
from collections.abc import Sequence
from urllib.parse import quote

from smartgw.state import jetstream
from tests.e2e.drills.machine import (
    Meter,
    format_change,
    pinned_gateway,
    raise_file_limit,
    unharmed,
)
from tests.e2e.drills.many_apps import apps, fill
from tests.e2e.drills.many_hosts import HEARTBEAT, HostSimulator
from tests.e2e.drills.paced import PacedTraffic
from tests.support.gateway import Cluster, Gateway
from tests.support.jetstream_api import jetstream_request
from tests.support.servers import Nats
from tests.support.state_stores import BUCKET

MAX_P99_RATIO = 1.5
PAGES = (
    "overview/clusters events?last=8 traffic",
    *("overview/apps", "overview/apps?sort=-requests", "overview/apps?match=77"),
    *("overview/hosts", "overview/hosts?sort=-requests", "overview/hosts?match=1"),
    *("overview/clusters", "domains?limit=1000", "events?last=100"),
)
"""The API paths that each dashboard subscribes to, in addition to the problem list."""


class Reader:
    """A dashboard that reads its event stream and counts the `events`."""

    def __init__(self, gateway: Gateway, paths: str) -> None:
        self.events = 0
        self._connection = http.client.HTTPConnection("127.0.0.1", gateway.internal_port)
        headers = {"Authorization": f"Bearer {gateway.operator_token()}"}
        path = f"/api/v3/live?paths={quote(f'problems {paths}')}"
        self._connection.request("GET", path, headers=headers)
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        with self._connection.getresponse() as response:
            while line := response.readline():
                self.events += line.startswith(b"data:")


def drill(args: argparse.Namespace) -> tuple[str, bool]:
    """Return a summary and whether the result is within the limit."""
    cluster = Cluster(nats=Nats(jetstream=True).start(), enrolled=args.hosts + 2)
    paced = crowd = None
    try:
        jetstream_request(cluster.nats, *jetstream.create_bucket_request(BUCKET, 1))
        fill(cluster, apps(args.apps, 1))
        with pinned_gateway(cluster, {"state": {"bucket": BUCKET}}) as gateway:
            paced = PacedTraffic(cluster, gateway, rate=args.rate)
            ids = [cluster.new_host_id() for _ in range(args.hosts)]
            crowd = HostSimulator(cluster, ids, int(3 * args.seconds / HEARTBEAT) + 3, ahead=2.0)
            print(f"{args.hosts} hosts after {crowd.wait_until_verified():.1f} s", flush=True)
            paced.during(HEARTBEAT)
            meter = Meter(gateway)
            before, baseline_load = paced.during(args.seconds), meter.read()
            print(f"without pages: {before}", flush=True)
            readers = [Reader(gateway, paths) for paths in PAGES]
            paced.during(HEARTBEAT)
            meter = Meter(gateway)
            during, load = paced.during(args.seconds), meter.read()
            print(f"with pages: {during}", flush=True)
            events = [reader.events for reader in readers]
            extra_load = load.control - baseline_load.control
            summary = f"{len(PAGES)} pages with {min(events)} to {max(events)} events"
            figure = f"{summary}: {extra_load:+.2f} cores, {format_change(before, during)}"
            return figure, min(events) > 0 and unharmed(before, during, MAX_P99_RATIO)
    finally:
        for part in (crowd, paced):
            if part is not None:
                part.stop()
        cluster.stop()
        cluster.nats.stop()


def main(argv: Sequence[str]) -> int:
    """Run the drill and print the result."""
    parser = argparse.ArgumentParser("pages", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--hosts", type=int, default=10_000)
    parser.add_argument("--apps", type=int, default=100_000)
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("--rate", type=float, default=500.0, help="requests a second")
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
