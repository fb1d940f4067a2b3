"""The rows of `./run bench degraded` for hosts that are slow for their first requests."""

import asyncio
import math
import random
import shutil
import sys
import tempfile
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean

import uvloop

from tests.bench import report, rounds
from tests.bench.degraded_app import PAGE
from tests.bench.degraded_stage import VISITOR_ADDRESSES, Machines
from tests.bench.failover_stage import DOMAIN
from tests.bench.publish import METHODS_PAGE
from tests.bench.stats import Spread
from tests.chaos.installation import retry
from tests.support.machines.internet import Internet, run_internet
from tests.support.workload.client import CLIENT_ERRORS, HTTP1, Client

SECONDS = 55
_WARM_UP_SECONDS = 15
_WORK_SECONDS = 0.2
_SLOW_SECONDS = 1.0
_TIMEOUT = 15.0
_MACHINES = ("first", "second", "third", "fourth")


@dataclass(frozen=True, slots=True)
class ColdStart:
    """A host is reloaded `at` a second of the run, or joins if it was not running."""

    at: float
    machine: str
    cold_requests: int


@dataclass(frozen=True, slots=True)
class Change:
    """What happens to an app that gets `rate` requests per second, and has `threads` per host."""

    name: str
    title: str
    rate: int
    threads: int
    running: tuple[str, ...]
    starts: tuple[ColdStart, ...]


_SCALE_OUT = Change(
    "scale-out",
    "Scaling out",
    rate=12,
    threads=4,
    running=_MACHINES[:1],
    starts=tuple(ColdStart(0, machine, 200) for machine in _MACHINES[1:]),
)
_RELOAD = Change(
    "reload",
    "Rolling reload",
    rate=14,
    threads=6,
    running=_MACHINES[:2],
    starts=(ColdStart(0, _MACHINES[0], 24), ColdStart(31, _MACHINES[1], 40)),
)


@dataclass(frozen=True, slots=True)
class App:
    """The app for one row."""

    change: Change
    avoids_bad_hosts: bool

    @property
    def name(self) -> str:
        return f"{self.change.name}-{'on' if self.avoids_bad_hosts else 'off'}"

    @property
    def hostname(self) -> str:
        return f"{self.name}.{DOMAIN}"


APPS = tuple(App(change, avoids) for change in (_SCALE_OUT, _RELOAD) for avoids in (True, False))

Times = Sequence[float]
"""How many seconds each request took, or infinity if it failed."""
Results = Mapping[App, Sequence[Times]]


class ColdStage(Machines):
    """Smart Gateway in front of apps whose hosts start cold."""

    def __init__(self, internet: Internet, *, direct: bool) -> None:
        super().__init__(internet, _MACHINES)
        self._direct = direct

    def prepare(self, app: App) -> None:
        """Start an app's warm hosts."""
        for machine in app.change.running:
            self._restart_instance(app, machine, cold_requests=0)
            self.start_host(app.name, machine, direct=self._direct)
        if not app.avoids_bad_hosts:
            retry(lambda: self.gateway.run(f"smartgw apps set {app.name} --avoid-bad-hosts no"))

    def start_cold(self, app: App, start: ColdStart) -> None:
        """Reload a host, or add one."""
        self._restart_instance(app, start.machine, start.cold_requests)
        if start.machine not in app.change.running:
            self.start_host(app.name, start.machine, direct=self._direct)

    def _restart_instance(self, app: App, machine: str, cold_requests: int) -> None:
        settings = {
            "hostname": app.hostname,
            "threads": app.change.threads,
            "cold_requests": cold_requests,
        }
        self.configure_server(machine, "/instance", settings)


def run_round(*, workers: int, direct: bool) -> Iterable[tuple[App, Times]]:
    """Measure every row once, in a new installation."""
    folder = Path(tempfile.mkdtemp(prefix="degraded-cold-"))
    print(f"Setting up the machines in {folder}, which is kept after an error", file=sys.stderr)
    seed = random.random()
    with run_internet(folder, [DOMAIN]) as internet:
        stage = ColdStage(internet, direct=direct)
        stage.start_gateway([app.name for app in APPS], workers=workers)
        for app in APPS:
            stage.prepare(app)
        # The rows that are compared take turns, or their new hosts would compete for the CPU.
        for avoids in (True, False):
            batch = [app for app in APPS if app.avoids_bad_hosts == avoids]
            print(f"Measuring {', '.join(app.name for app in batch)}", file=sys.stderr)
            with stage.visitors.network.inside():
                times = uvloop.run(_measure_all(stage, batch, seed))
            yield from zip(batch, times, strict=True)
    shutil.rmtree(folder)


async def _measure_all(stage: ColdStage, apps: Sequence[App], seed: float) -> list[Times]:
    return await asyncio.gather(*(_measure(stage, app, seed) for app in apps))


async def _measure(stage: ColdStage, app: App, seed: float) -> Times:
    plan = random.Random(f"{seed} {app.change.name}")
    clients = [Client(app.hostname, HTTP1, tls=True, source=each) for each in VISITOR_ADDRESSES]

    async def visit(delay: float, client: Client, work: float) -> float:
        await asyncio.sleep(delay)
        start = time.monotonic()
        address = stage.gateway.address, 443
        with suppress(*CLIENT_ERRORS):
            async with (
                asyncio.timeout(_TIMEOUT),
                client.request(address, "GET", f"/work?seconds={work:.3f}") as response,
            ):
                if await response.read_body() == PAGE:
                    return time.monotonic() - start
        return math.inf

    async def send_traffic(seconds: int) -> Times:
        visits = [
            visit(
                plan.uniform(0, seconds),
                plan.choice(clients),
                plan.gammavariate(10, _WORK_SECONDS / 10),
            )
            for _ in range(app.change.rate * seconds)
        ]
        return await asyncio.gather(*visits)

    async def start_cold(start: ColdStart) -> None:
        await asyncio.sleep(start.at)
        await asyncio.to_thread(stage.start_cold, app, start)

    try:
        deadline = time.monotonic() + 90
        while math.isinf(await visit(0.1, clients[0], 0)):  # The certificate may not be there yet.
            assert time.monotonic() < deadline, f"{app.name} is not served"
        if math.inf in await send_traffic(_WARM_UP_SECONDS):
            raise SystemExit(f"bench: {app.name} failed with warm hosts; use an idle computer")
        starts = asyncio.gather(*map(start_cold, app.change.starts))
        times, _ = await asyncio.gather(send_traffic(SECONDS), starts)
    finally:
        await asyncio.gather(*(client.aclose() for client in clients))
    return times


def _percentage_over(times: Times, limit: float) -> float:
    return 100 * fmean(seconds > limit for seconds in times)


def _p99(times: Times) -> float:
    return min(sorted(times)[len(times) * 99 // 100], _TIMEOUT)


def _cell(values: Sequence[float], unit: str) -> str:
    return report.with_range(Spread.of(values), "{:.1f}".format, unit)


def table(results: Results) -> str:
    """Format a row for each app."""
    lines = [
        [
            app.change.title + ("" if app.avoids_bad_hosts else ", with `--avoid-bad-hosts no`"),
            _cell([_percentage_over(times, _TIMEOUT) for times in results[app]], "%"),
            _cell([_percentage_over(times, _SLOW_SECONDS) for times in results[app]], "%"),
            _cell([_p99(times) for times in results[app]], " s"),
        ]
        for app in APPS
    ]
    return report.table(["Cold hosts", "Failed", "Failed or over a second", "p99"], lines)


def write_results(root: Path, results: Results, conditions: str) -> None:
    """Update the page, in the repository at `root`."""
    rounds.write_section(root, "cold-hosts", table(results), conditions, page=METHODS_PAGE)
