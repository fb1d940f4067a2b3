"""Startup time, memory and the cost of a change with 100,000 registered apps."""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator, Sequence

from smartgw.features.apps.records import App, register
from smartgw.state import jetstream
from smartgw.state.kinds import encode, key_of
from tests.support.gateway import Cluster, Gateway, wait_until
from tests.support.jetstream_api import jetstream_request
from tests.support.many_apps import fill, wait_until_suspended
from tests.support.resources import (
    cpu,
    pinned_gateway,
)
from tests.support.servers import Nats
from tests.support.state_stores import BUCKET

_CHANGE_INTERVAL = 0.2
_IDLE_CORES = 0.03


def apps(count: int, hostnames: int) -> Iterator[App]:
    """Yield realistic apps, each with its own label and exact hostnames."""
    for number in range(count):
        names = [f"www{n}.customer-{number}.example" for n in range(hostnames)]
        yield register(app_id=f"app-{number}", hostnames=names)


def cpu_rate(gateway: Gateway) -> float:
    """Return the average number of cores that the gateway uses during the next three seconds."""
    began, before = time.monotonic(), cpu(gateway)
    time.sleep(3.0)
    return (cpu(gateway) - before) / (time.monotonic() - began)


def single_changes(cluster: Cluster, gateway: Gateway, count: int) -> tuple[float, float]:
    """Suspend apps one at a time. Return the slowest apply time and CPU ms per change."""
    wait_until(lambda: cpu_rate(gateway) < _IDLE_CORES, 300, "the end of the work after startup")
    idle_cpu_rate = cpu_rate(gateway)
    slowest = 0.0
    began, before = time.monotonic(), cpu(gateway)
    for number in range(count):
        app = register(
            app_id=f"app-{number}",
            hostnames=[f"new{n}.customer-{number}.example" for n in range(10)],
            state="suspended",
        )
        written_at = time.monotonic()
        cluster.publisher.publish(jetstream.subject(BUCKET, key_of(app)), encode(app))
        wait_until_suspended(gateway, app.hostnames[3])
        slowest = max(slowest, time.monotonic() - written_at)
        time.sleep(_CHANGE_INTERVAL)
    seconds = time.monotonic() - began
    work = cpu(gateway) - before - idle_cpu_rate * seconds
    return slowest, work * 1000 / count


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its figures."""
    parser = argparse.ArgumentParser("./run bench many-apps", description=__doc__)
    parser.add_argument("--apps", type=int, default=100_000)
    parser.add_argument("--hostnames", type=int, default=10, help="hostnames per app")
    parser.add_argument("--changes", type=int, default=100)
    args = parser.parse_args(argv)
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        try:
            jetstream_request(nats, *jetstream.create_bucket_request(BUCKET, 1))
            with Gateway(cluster) as empty:
                empty_rss = empty.rss()
            fill(cluster, apps(args.apps, args.hostnames))
            began = time.monotonic()
            with pinned_gateway(cluster) as gateway:
                print(f"Startup time: {time.monotonic() - began:.1f} s")
                hostnames = args.apps * (args.hostnames + 1)
                print(f"Memory per hostname: {(gateway.rss() - empty_rss) / hostnames:.0f} bytes")
                slowest, cpu_ms = single_changes(cluster, gateway, args.changes)
                print(f"Slowest change: {slowest * 1000:.0f} ms")
                print(f"CPU time per change: {cpu_ms:.1f} ms")
        finally:
            cluster.stop()
    return 0
