"""Measures the rate limiter's cost per request, in memory and with Valkey.

Usage: `./run bench limiter [--rounds 5] [--seconds 2] [--json]`. The in-memory limiter is
called directly in a loop. The Valkey cost is the difference between two gateways that are measured
alternately, and Valkey's own CPU time is reported separately.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import re
import tempfile
import time
import urllib.request
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from smartgw.base.build import native

# Like `smartgw`, install this before importing any module that may be compiled.
# ruff: noqa: E402
native.install()

from smartgw.proxy.worker.data_plane import LocalDataPlane, ProcessConfig
from smartgw.proxy.worker.topics import Handlers
from smartgw.routing.snapshot import VirtualHost
from smartgw.settings.gateway import Settings
from smartgw.transport.downstream.http1_server import Http1Downstream
from smartgw.transport.exchange import Exchange, placeholder_request
from tests.bench import measure, proc
from tests.bench.cases import CASES
from tests.bench.measure import LoadTarget, Pace
from tests.bench.proxies import PROXIES
from tests.bench.rig import Cores, Rig, RunningProxy, on_core
from tests.bench.stats import Row
from tests.support.children import ProcessGuard
from tests.support.servers import Valkey

CASE = "get-1k-c32"
_APPS = 30
MAX_MEMORY_US, MAX_SHARED_US, MAX_ROUND_TRIPS = 1.5, 8.0, 0.2


@dataclass(frozen=True, slots=True)
class Cost:
    """The limiter's cost per request.

    Attributes:
        memory: Gateway CPU microseconds with in-memory counters.
        shared: Additional gateway CPU microseconds with counters in Valkey.
        store: Valkey CPU microseconds.
        trips: Round trips to Valkey.
    """

    memory: float
    shared: float
    store: float
    trips: float

    def __str__(self) -> str:
        return (
            f"limiter: {self.memory:.2f} us of CPU a request in memory; with a Valkey at 32 "
            f"connections {self.shared:.1f} us, the Valkey's own {self.store:.1f} us, "
            f"{self.trips:.3f} round trips a request"
        )

    @property
    def within_limits(self) -> bool:
        """Whether every value is within its limit."""
        return (
            self.memory <= MAX_MEMORY_US
            and self.shared <= MAX_SHARED_US
            and self.trips < MAX_ROUND_TRIPS
        )


async def _in_memory() -> float:
    """Return the CPU microseconds of one limiter call, as the best of several runs."""
    settings = Settings.model_validate(
        {
            "cluster": "bench",
            "base_domains": ["bench.test"],
            "host_networks": ["127.0.0.0/8"],
            "log": {"access": "off"},
        }
    )
    plane = LocalDataPlane(settings, (), ProcessConfig(), Handlers())
    limits = plane.proxy.limits
    best = 1.0
    for attempt in range(10):
        client = Http1Downstream(plane.listeners.server, b"http", "192.0.2.1")
        exchanges = []
        for number in range(_APPS):
            exchange = Exchange(client, placeholder_request(), 0.0, 30.0)
            exchange.vhost = VirtualHost(f"app-{attempt}-{number}", ())
            exchanges.append(exchange)
        start = time.process_time()
        for exchange in exchanges:
            # Send only as many as are allowed, because a rejection costs a few more microseconds.
            for _ in range(settings.rate_limits.requests):
                limits.charge(exchange)
        calls = _APPS * settings.rate_limits.requests
        best = min(best, (time.process_time() - start) / calls)
    return best * 1e6


def _metrics(running: RunningProxy) -> dict[str, float]:
    url = f"http://127.0.0.1:{running.site.internal_port}/metrics"
    with urllib.request.urlopen(url, timeout=5) as response:
        text = response.read().decode()
    found = re.findall(r"^(smartgw_\w+(?:\{[^}]*\})?) ([0-9.e+-]+)$", text, re.MULTILINE)
    return {name: float(value) for name, value in found}


def _row(rows: Sequence[Row], name: str) -> float:
    found = next(row.cpu_us for row in rows if row.proxy == name)
    assert found is not None
    return found


def run(pace: Pace, folder: Path, guard: ProcessGuard, cores: Cores) -> Cost:
    """Run all measurements in an empty directory. Raises MissingDependency or Died."""
    case = next(case for case in CASES if case.name == CASE)
    memory = asyncio.run(_in_memory())
    with on_core(cores.load):
        valkey = Valkey().start()
    try:
        local_proxy = next(proxy for proxy in PROXIES if proxy.name == "smartgw")
        shared_proxy = replace(
            local_proxy,
            name="smartgw_valkey",
            description="counting in a Valkey",
            launch=lambda site: replace(
                local_proxy.launch(site), env={"SMARTGW_REDIS__SERVERS": valkey.url}
            ),
        )
        with Rig(folder, guard, cores) as rig:
            rig.start([(local_proxy, None), (shared_proxy, None)])
            shared = next(instance for instance in rig.running if instance.proxy is shared_proxy)
            targets = [LoadTarget(case.name, case, running, None) for running in rig.running]
            before, used = _metrics(shared), proc.cpu_seconds([valkey.pid])
            rows = measure.rounds(rig, targets, pace, time.monotonic() + 600)
            after = _metrics(shared)
            used = proc.cpu_seconds([valkey.pid]) - used
    finally:
        valkey.stop()

    def increase(name: str) -> float:
        return after[name] - before[name]

    requests = increase("smartgw_redis_checks_total")
    return Cost(
        memory=memory,
        shared=_row(rows, "smartgw_valkey") - _row(rows, "smartgw") + memory,
        store=used / requests * 1e6,
        trips=increase("smartgw_redis_round_trips_total") / requests,
    )


def main(argv: Sequence[str]) -> int:
    """Measure and print the costs. Return 1 if any exceeds its limit."""
    parser = argparse.ArgumentParser(
        "./run bench limiter", description=(__doc__ or "").partition("\n")[0]
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=2)
    parser.add_argument("--json", action="store_true", help="print the figures as JSON")
    args = parser.parse_args(argv)
    if not native.build_dir().is_dir():
        parser.error("the data path is not compiled; run: ./run smartgw compile")
    guard = ProcessGuard()
    cores = Cores.of_this_process()
    try:
        with tempfile.TemporaryDirectory(prefix="smartgw-limiter-") as folder:
            os.sched_setaffinity(0, {cores.load})
            cost = run(Pace(args.rounds, args.seconds, 1.0), Path(folder), guard, cores)
    finally:
        guard.close()
    print(json.dumps(asdict(cost)) if args.json else cost)
    return 0 if cost.within_limits else 1
