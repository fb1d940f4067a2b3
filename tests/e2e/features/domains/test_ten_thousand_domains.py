"""One gateway with a webhook and 10,000 domains, of which 1,000 are pending or wrong.

The test asserts counts. Run it with `-s` to see latencies, CPU time and memory.
"""

import json
import os
import re
import statistics
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from smartgw.features.domains.proofs import cname_target, txt_value
from smartgw_certs.local import new_local_ca
from tests.bench import proc
from tests.support.domains import seed
from tests.support.domains.platform import BASE_DOMAIN, Platform, run_platform
from tests.support.gateways.gateway import wait_until
from tests.support.processes.servers import command

# Its 27,000 events take minutes of CPU time, which the gateway does not get next to other tests.
pytestmark = [pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(1800)]

TIMEOUT = 600
LIVE = seed.domains("live")
PATHS = (
    f"/api/v3/apps/shop/domains/{LIVE[0]}",
    "/api/v3/domains",
    "/api/v3/domains?status=pending",
    f"/api/v3/domains?label=customer={LIVE[-1]}",
    "/api/v3/problems",
    "/api/v3/apps",
    "/metrics",
)
PACKETS = {
    "dns": "udp dport 53",
    "probes": "tcp dport 443 tcp flags == syn",
    "http_checks": "tcp dport 80 tcp flags == syn",
}
"""The nftables expressions that count the gateway's background work."""


@contextmanager
def receive_events(platform: Platform) -> Iterator[Counter[str]]:
    """Register a webhook, and count its distinct events about the live domains by type."""
    counts = Counter[str]()
    seen = set[str]()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            event = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            if self.headers["webhook-id"] not in seen:
                seen.add(self.headers["webhook-id"])
                is_counted = ".live." in event["data"].get("domain", "")
                counts[event["type"] if is_counted else "other"] += 1
            self.send_response_only(204)
            self.end_headers()

    with platform.visitor.network.inside():
        server = HTTPServer(("127.0.0.1", 0), Handler, bind_and_activate=False)
    with server:
        # `server_bind` would look up the address in the DNS.
        server.socket.bind((platform.visitor.address, 8000))
        server.server_activate()
        threading.Thread(target=server.serve_forever).start()
        try:
            platform.call("POST", "/webhooks", {"url": f"http://{platform.visitor.address}:8000/"})
            yield counts
        finally:
            server.shutdown()


def add_domains(platform: Platform) -> None:
    internet = platform.internet
    internet.set_records("*.live.example.org", f"CNAME {cname_target(seed.TOKEN, BASE_DOMAIN)}.")
    internet.set_records("*.wrong-record.example.org", "CNAME ns.example.net.")
    internet.set_records(
        "*.wrong-address.example.org",
        f"A {platform.visitor.address}",
        f'TXT "{txt_value(seed.TOKEN)}"',
    )
    ca = new_local_ca("customers", "example.org", time.time())
    with internet.trust.open("ab") as trust:
        trust.write(ca.root)
    (platform.gateway.disk / "home/root.pem").write_bytes(ca.root)
    (platform.gateway.disk / "home/key.pem").write_bytes(ca.key)
    platform.gateway.start(f"python -P {seed.__file__} .").finish(TIMEOUT)


def get(platform: Platform, path: str) -> str:
    headers = {"Authorization": f"Bearer {platform.token}"}
    request = urllib.request.Request(f"http://127.0.0.1:9080{path}", headers=headers)
    with platform.gateway.network.inside(), urllib.request.urlopen(request, timeout=90) as reply:
        return str(reply.read().decode())


def metric(platform: Platform, pattern: str) -> float:
    """Return the sum of the samples whose name and labels match a regular expression."""
    return sum(map(float, re.findall(rf"(?m)^smartgw_{pattern} (\S+)$", get(platform, "/metrics"))))


def wait_for_hostnames(platform: Platform, state: str) -> None:
    def has_all() -> bool:
        time.sleep(0.5)  # polling must not distort the CPU time
        return metric(platform, f'hostnames.*state="{state}".*') >= len(LIVE)

    wait_until(has_all, TIMEOUT, lambda: get(platform, "/metrics"))


def gateway_pid() -> int:
    return next(pid for pid in proc.tree(os.getpid()) if "smartgw serve" in command(pid))


def count_packets(platform: Platform) -> None:
    platform.gateway.run("nft add table scale")
    platform.gateway.run("nft 'add chain scale out { type filter hook output priority 0 ; }'")
    for expression in PACKETS.values():
        platform.gateway.run(f"nft add rule scale out {expression} counter")


def background_work(platform: Platform) -> Counter[str]:
    packets = re.findall(r"packets (\d+)", platform.gateway.run("nft list table scale"))
    counts = Counter(dict(zip(PACKETS, map(int, packets), strict=True)))
    counts["orders"] = platform.internet.pebble.orders()
    return counts


@contextmanager
def phase(platform: Platform, name: str) -> Iterator[None]:
    """Print what a phase has cost, and check that background work stayed within its rate limits."""
    started_at = time.monotonic()
    before = background_work(platform)
    pid = gateway_pid()
    cpu_before = {pid: proc.cpu_seconds(proc.tree(pid))}
    yield
    work = background_work(platform) - before
    seconds = time.monotonic() - started_at
    pid = gateway_pid()
    cpu = proc.cpu_seconds(proc.tree(pid)) - cpu_before.get(pid, 0)
    print(
        f"{name}: {seconds:.1f} s, CPU {cpu:.1f} s,"
        f" RSS {proc.memory(pid).rss:.0f} MiB, load {os.getloadavg()[0]:.1f},"
        f" loop lag {metric(platform, 'event_loop_lag_seconds'):.3f} s"
        f" (maximum {metric(platform, 'event_loop_lag_max_seconds'):.3f} s), {dict(work)}"
    )
    assert work["probes"] <= 10 * seconds + 20
    assert work["dns"] <= 150 * seconds + 5_000
    assert work["orders"] <= 1  # the hostname of the API may still need its certificate


def print_latencies(platform: Platform, repeats: int = 9) -> None:
    pid = gateway_pid()
    for path in PATHS:
        milliseconds = []
        cpu_before = proc.cpu_seconds(proc.tree(pid))
        for _ in range(repeats):
            started_at = time.monotonic()
            size = len(get(platform, path))
            milliseconds.append(1000 * (time.monotonic() - started_at))
        cpu = 1000 * (proc.cpu_seconds(proc.tree(pid)) - cpu_before) / repeats
        print(
            f"  {path}: median {statistics.median(milliseconds):.0f} ms,"
            f" maximum {max(milliseconds):.0f} ms, CPU {cpu:.0f} ms, {size:,} bytes"
        )


def assert_summaries_are_short(platform: Platform) -> None:
    problems = platform.call("GET", "/problems")["problems"]
    assert 1 <= len(problems) <= 8, problems
    assert len(get(platform, "/api/v3/apps")) < 10_000
    assert "example.org" not in get(platform, "/metrics")


def restart(platform: Platform) -> None:
    platform.gateway.power_off()
    platform.gateway.power_on()
    platform.gateway.start("exec smartgw run")
    wait_until(lambda: platform.visit(LIVE[-1]).works, TIMEOUT)


def test_ten_thousand_domains(tmp_path: Path) -> None:
    with run_platform(tmp_path) as platform, receive_events(platform) as events:
        platform.call("PUT", "/apps/shop", {})
        host = platform.add_host("host", "shop")
        wait_until(lambda: platform.visit(f"shop.{BASE_DOMAIN}").works, TIMEOUT)
        count_packets(platform)

        def wait_for_events(kind: str, count: int) -> None:
            wait_until(lambda: events[kind] >= count, TIMEOUT, lambda: events)

        with phase(platform, "import"):
            add_domains(platform)
            wait_for_hostnames(platform, "live")
        with phase(platform, "events about the import"):
            print_latencies(platform)
            wait_for_events("domain.live", len(LIVE))
        with phase(platform, "half a minute without requests"):
            time.sleep(30)
        with phase(platform, "API requests"):
            print_latencies(platform)
        assert_summaries_are_short(platform)

        with phase(platform, "the app goes down"):
            host.run("kill $(cat host.pid)")
            wait_for_hostnames(platform, "down")
        with phase(platform, "events about the outage"):
            wait_for_events("domain.down", len(LIVE))
        assert_summaries_are_short(platform)
        with phase(platform, "the app comes back"):
            platform.start_host(host)
            wait_for_hostnames(platform, "live")
        with phase(platform, "events about the recovery"):
            wait_for_events("domain.live", 2 * len(LIVE))

        with phase(platform, "restart"):
            restart(platform)
        with phase(platform, "statuses after the restart"):
            wait_for_hostnames(platform, "live")
        with phase(platform, "half a minute after the restart"):
            time.sleep(30)
        del events["other"]
        assert events == {"domain.live": 2 * len(LIVE), "domain.down": len(LIVE)}
