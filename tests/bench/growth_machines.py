"""`./run bench growth --machines`: what an idle installation costs as simulated machines join."""

import argparse
import contextlib
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

from tests.bench import compare, plot, proc, report, rounds
from tests.bench.failover_stage import require_simulated_machines
from tests.bench.growth_table import Figure, Results, table
from tests.bench.load import ROOT
from tests.bench.stats import Spread
from tests.chaos.installation import find_processes, find_token, retry, signal_all
from tests.support.machines.internet import Internet, LinuxMachine, run_internet

SIZES = (1, 3, 8, 16)
PAGE = "docs/operations/results.md"
_CHART = "docs/assets/scaling.svg"
_DOMAIN = "apps.example.test"
_CLUSTERS = ("east", "west", "north", "south")
_SETTLE_SECONDS = 15.0
_IDLE_SECONDS = 30.0
_MONTH_SECONDS = 30 * 86_400

TRAFFIC = Figure("Each idle machine sends, per month", " GB")
NATS_TRAFFIC = Figure("Its NATS server alone sends", " GB")
_CPU = Figure("Idle, share of a core on each machine", "%", decimals=1)
_MEMORY = Figure("Memory of each machine (RSS)", " MiB")
_JOIN = Figure("The last machine's `init` or `join`", " s")
_CHANGE = Figure("A change, until every gateway has applied it", " s", decimals=1)


def _sent_bytes(machine: LinuxMachine) -> int:
    """Return what a machine has sent to the network, including Ethernet headers."""
    with machine.network.inside():
        interfaces = Path("/proc/thread-self/net/dev").read_text()
    return int(interfaces.partition("eth0:")[2].split()[8])


class _Installation:
    """Machines that join four clusters in turn. They have no hosts and receive no requests."""

    def __init__(self, internet: Internet) -> None:
        self._internet = internet
        self._machines: list[LinuxMachine] = []

    def measure(self, size: int) -> Iterator[tuple[Figure, float]]:
        """Grow to a larger size, and yield its figures."""
        if self._machines:
            self._wait_until_healthy()  # The previous size ended with frozen processes.
        joins = [self._add_machine() for _ in range(size - len(self._machines))]
        self._wait_until_healthy()
        traffic, cores = self._idle()
        memory = sum(proc.memory(pid, descendants=False).rss for pid in self._pids())
        change = self._change()
        nats_traffic = 0.0
        if size > 1:  # A single NATS server has no peers.
            with self._only_nats_running():
                nats_traffic, _ = self._idle()
        yield TRAFFIC, traffic
        yield NATS_TRAFFIC, nats_traffic
        yield _CPU, 100 * cores
        yield _MEMORY, memory / size
        yield _JOIN, joins[-1]
        yield _CHANGE, change

    def _add_machine(self) -> float:
        """Return the seconds that `init` or `join` took."""
        number = len(self._machines)
        machine = self._internet.add_machine(f"gw-{number + 1}")
        machine.env["OPENSSL_CONF"] = os.devnull  # Ignore the TLS policy of this computer.
        if self._machines:
            # Changes pause after a machine joins.
            invitation = retry(partial(self._machines[0].run, "smartgw invite gateway"))
            command = f"join {find_token(invitation)} --pin"
        else:
            command = f"init --domain {_DOMAIN}"
        cluster = _CLUSTERS[number % len(_CLUSTERS)]
        start = time.monotonic()
        job = machine.start(f"exec smartgw {command} --cluster {cluster} --workers 1")
        job.wait_for(f"*.{_DOMAIN}")
        seconds = time.monotonic() - start
        print(f"{machine.name} was ready after {seconds:.0f} s", file=sys.stderr)
        self._machines.append(machine)
        return seconds

    def _wait_until_healthy(self) -> None:
        retry(partial(self._machines[0].run, "smartgw status"))

    def _pids(self) -> list[int]:
        return [pid for machine in self._machines for _, pid in find_processes(machine)]

    def _idle(self) -> tuple[float, float]:
        """Return the gigabytes that an average machine sends per month, and the cores it uses."""
        time.sleep(_SETTLE_SECONDS)
        pids = self._pids()
        sent_before = sum(map(_sent_bytes, self._machines))
        cpu_before = proc.cpu_seconds(pids)
        start = time.monotonic()
        time.sleep(_IDLE_SECONDS)
        sent = sum(map(_sent_bytes, self._machines)) - sent_before
        cpu = proc.cpu_seconds(pids) - cpu_before
        machine_seconds = (time.monotonic() - start) * len(self._machines)
        return sent / machine_seconds * _MONTH_SECONDS / 1e9, cpu / machine_seconds

    def _change(self) -> float:
        """Return the seconds that a command takes to create an app on every gateway."""
        start = time.monotonic()
        self._machines[-1].run(f"smartgw apps create app-{len(self._machines)} --wait")
        return time.monotonic() - start

    @contextlib.contextmanager
    def _only_nats_running(self) -> Iterator[None]:
        pids = [
            pid
            for machine in self._machines
            for role, pid in find_processes(machine)
            if role != "nats"
        ]
        signal_all(pids, signal.SIGSTOP)
        try:
            yield
        finally:
            signal_all(pids, signal.SIGCONT)
            for machine in self._machines:
                machine.resume_jobs()


def _run_round(sizes: Sequence[int]) -> Iterator[tuple[tuple[int, Figure], float]]:
    folder = Path(tempfile.mkdtemp(prefix="growth-"))
    print(f"Setting up the machines in {folder}, which is kept after an error", file=sys.stderr)
    with run_internet(folder, [_DOMAIN]) as internet:
        installation = _Installation(internet)
        for size in sizes:
            for figure, value in installation.measure(size):
                print(f"size {size}: {figure.title}: {value:.1f}{figure.unit}", file=sys.stderr)
                yield (size, figure), value
    shutil.rmtree(folder)


def _svg(results: Results) -> str:
    """Draw two bars for each size: the whole machine, and its NATS server alone."""
    height = 50 + 56 * len(results)
    highest = max(max(*row[TRAFFIC], *row[NATS_TRAFFIC]) for row in results.values())
    scale = 580 / max(1, highest)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 930 {height}" '
        'font-family="sans-serif" font-size="13">',
        f'<rect width="930" height="{height}" fill="white"/>',
        plot.text(8, 22, "What each idle machine sends per month. Shorter is better.", bold=True),
    ]
    for index, (size, row) in enumerate(results.items()):
        top = 44 + 56 * index
        parts.append(plot.text(8, top + 14, "1 machine" if size == 1 else f"{size} machines"))
        for figure, y, name in ((TRAFFIC, top, "in all"), (NATS_TRAFFIC, top + 22, "NATS alone")):
            spread = Spread.of(row[figure])
            label = f"{spread.median:,.0f} GB, {name}"
            parts += plot.bar(spread, label, x=120, y=y, scale=scale, ours=figure == TRAFFIC)
    return "\n".join([*parts, "</svg>", ""])


def write_results(root: Path, results: Results, conditions: str) -> None:
    """Write the chart and update the page, in the repository at `root`."""
    (root / _CHART).write_text(_svg(results))
    chart = "![Idle traffic of each machine by number of machines](../assets/scaling.svg)"
    rounds.write_section(root, "machines", chart, table("Machines", results), conditions, page=PAGE)


def run(args: argparse.Namespace, sizes: Sequence[int]) -> None:
    """Measure these sizes, in ascending order. `args` has the options of `rounds.add_options`."""
    require_simulated_machines()
    method = rounds.prepare(args, f"and {_IDLE_SECONDS:.0f} s of idling at each size")
    results: dict[int, dict[Figure, list[float]]] = {size: {} for size in sizes}
    for (size, figure), values in rounds.repeat(args.rounds, partial(_run_round, sizes)).items():
        results[size][figure] = values
    machine = {key: value for key, value in compare.machine().items() if key not in report.OTHERS}
    conditions = report.conditions(machine, method)
    print(f"{table('Machines', results)}\n\n{conditions}")
    if args.chart:
        write_results(ROOT, results, conditions)
