"""A bulk import finishes by itself on a tenth of a core, while changes and visits keep working.

It takes about 15 minutes, most of them for the certificates. Run it with `-s`
to see the progress.
"""

import os
import re
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.bench import proc
from tests.support.domains.platform import BASE_DOMAIN, Platform, run_platform
from tests.support.gateways.gateway import wait_until
from tests.support.processes.servers import command

pytestmark = [pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(2400)]

DOMAINS = [f"shop{number}.customers.example.org" for number in range(450)]
ADDED_SINGLY = len(DOMAINS) * 4 // 9
OTHER_HOSTNAMES = (f"api.{BASE_DOMAIN}", f"shop.{BASE_DOMAIN}")
CPU_SHARE = 0.1
PERIOD_SECONDS = 0.1
POLL_SECONDS = 0.003


@contextmanager
def throttled(pid: int) -> Iterator[None]:
    """Stop a process whenever it has used its share of a period, as a cgroup's CPU quota does."""
    cpu_clock = ~pid << 3 | 2  # what clock_getcpuclockid returns on Linux
    done = threading.Event()

    def throttle() -> None:
        while not done.is_set():
            started, cpu_before = time.monotonic(), time.clock_gettime(cpu_clock)
            while time.monotonic() < started + PERIOD_SECONDS:
                time.sleep(POLL_SECONDS)
                used = time.clock_gettime(cpu_clock) - cpu_before
                if used >= CPU_SHARE * PERIOD_SECONDS:
                    os.kill(pid, signal.SIGSTOP)
                    time.sleep(max(0.0, started + used / CPU_SHARE - time.monotonic()))
                    os.kill(pid, signal.SIGCONT)
                    break

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def count_live(platform: Platform) -> int:
    metrics = platform.gateway.run("curl -sS 127.0.0.1:9080/metrics")
    return int(re.findall(r'smartgw_hostnames\{reason="",state="live"\} (\d+)', metrics)[0])


def import_domains(platform: Platform) -> None:
    def add(domain: str) -> None:
        platform.call("PUT", f"/apps/shop/domains/{domain}", {})

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(add, DOMAINS[:ADDED_SINGLY]))
    rest = {domain: {"app": "shop"} for domain in DOMAINS[ADDED_SINGLY:]}
    platform.call("POST", "/changes", {"domains": rest})


def test_an_import_finishes_while_changes_and_visits_work(tmp_path: Path) -> None:
    with run_platform(tmp_path) as platform:
        platform.call("PUT", "/apps/shop", {})
        platform.add_host("shop-1", "shop")
        platform.call("PUT", "/apps/other", {})
        target = platform.call("PUT", "/apps/shop/domain-target", {"enabled": True})["target"]
        platform.internet.set_records("*.customers.example.org", f"CNAME {target}.")
        wait_until(lambda: platform.visit(f"shop.{BASE_DOMAIN}").works, 60)
        wait_until(lambda: platform.internet.count_certificates(f"other.{BASE_DOMAIN}"), 60)
        wait_until(lambda: platform.internet.count_certificates(f"api.{BASE_DOMAIN}"), 60)
        pebble = platform.internet.pebble
        orders_before = pebble.orders()
        gateway = next(pid for pid in proc.tree(os.getpid()) if "smartgw serve" in command(pid))
        started = time.monotonic()

        def is_finished() -> bool:
            before = time.monotonic()
            platform.call("PUT", "/apps/other", {"labels": {"at": f"{before:.0f}"}})
            change_seconds = time.monotonic() - before
            visit = platform.visit(f"shop.{BASE_DOMAIN}")
            assert visit.works, visit
            live = count_live(platform) - len(OTHER_HOSTNAMES)
            elapsed = time.monotonic() - started
            print(f"{elapsed:.0f} s: {live} live; a change took {change_seconds:.1f} s")
            time.sleep(8)  # the test must not use up the gateway's CPU time
            if importing.done():
                importing.result()
            if live < len(DOMAINS):
                return False
            return not platform.call("GET", "/domains?status=pending&limit=1")["domains"]

        with throttled(gateway), ThreadPoolExecutor(1) as pool:
            importing = pool.submit(import_domains, platform)
            wait_until(is_finished, 2000)
        live = platform.call("GET", "/domains?status=live&limit=1000")["domains"]
        assert len(live) == len(DOMAINS)
        assert pebble.orders() - orders_before == len(DOMAINS)
        assert platform.visit(DOMAINS[-1]).works
