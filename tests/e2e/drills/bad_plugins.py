"""Runs misbehaving plugins under load (contract 15.14).

`python -m tests.e2e.drills.bad_plugins [REQUESTS [NAME...]]` sends requests through each bad plugin
while also calling a healthy app. It reports how many requests bypassed a plugin and how many to the
healthy app failed. The baseline for the healthy app's p99 is a run in which the other app uses
`respond`.
"""

from __future__ import annotations

import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from pathlib import Path

from tests.support.gateway import Host
from tests.support.plugin_gateway import FAILING_PLUGINS, PluginGateway

CLIENTS = 4


def send_requests(plugged: PluginGateway, host: Host, count: int, statuses: list[int]) -> None:
    """Send requests sequentially on one connection."""
    with plugged.gateway.downstream() as client:
        for _ in range(count):
            client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
            statuses.append(client.read_response("GET").status)


def measure_with_neighbor(
    plugged: PluginGateway, healthy_host: Host, host: Host, count: int
) -> tuple[list[int], int, float]:
    """Return an app's statuses, plus the failures and p99 of a concurrent healthy app."""
    statuses: list[int] = []
    threads = [
        threading.Thread(target=send_requests, args=(plugged, host, count // CLIENTS, statuses))
        for _ in range(CLIENTS)
    ]
    for thread in threads:
        thread.start()
    latencies: list[float] = []
    failed = 0
    while any(thread.is_alive() for thread in threads) or len(latencies) < 100:
        begun = time.perf_counter()
        failed += plugged.gateway.request(healthy_host.hostname).status != 200
        latencies.append(time.perf_counter() - begun)
    return statuses, failed, sorted(latencies)[len(latencies) * 99 // 100]


def main(count: int, names: Sequence[str]) -> int:
    """Return 1 if a request bypassed a plugin or a request to the healthy app failed."""
    bypassed = failures = 0
    settings = {"rate_limits": {"requests": 10_000_000}, "log": {"access": "off"}}
    with (
        tempfile.TemporaryDirectory() as folder,
        PluginGateway(Path(folder), settings, timeout=0.05) as plugged,
    ):
        healthy_host = plugged.app([])
        baseline_p99 = measure_with_neighbor(
            plugged, healthy_host, plugged.app([{"respond": {}}]), count
        )[2]
        for name in names:
            host = plugged.app_with_failing_plugin(name)
            statuses, failed, p99 = measure_with_neighbor(plugged, healthy_host, host, count)
            wrong = len(host.upstream.requests) + sum(status != 503 for status in statuses)
            bypassed, failures = bypassed + wrong, failures + failed
            summary = (
                f"{wrong} past it, {failed} others failed, their p99 {p99 / baseline_p99:.1f}x"
            )
            print(f"{name:8} {len(statuses):6,} requests, {summary}", flush=True)
    print(f"{bypassed} past a plugin, {failures} others failed")
    return 1 if bypassed or failures else 0


if __name__ == "__main__":
    sys.exit(
        main(int(sys.argv[1]) if len(sys.argv) > 1 else 10_000, sys.argv[2:] or [*FAILING_PLUGINS])
    )
