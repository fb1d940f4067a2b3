"""What starts, API calls, backups and idling cost with 100 to 100,000 customers (needs root).

A customer has a tenant, an app with rules, a verified domain with a certificate, a used join token
and an API key. One machine from `smartgw init` grows through the sizes, and the chosen parts are
measured at each. Above 10,000 customers, only `start`, `restart` and `idle` are. `tunnels` and
`previous` use machines of their own.
"""

import argparse
import logging
import os
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

from tests.bench import compare
from tests.bench import customers_parts as parts
from tests.bench.customers_report import Costs, Readings, Results, every_call, summarize
from tests.bench.customers_stage import Platform, own_network, start_name_server
from tests.bench.load import ROOT
from tests.support.release.baseline import PREVIOUS_VERSION, check_out_baseline

_PARTS = {
    "start": "the first start",
    "restart": "a restart after a crash, and memory",
    "idle": "CPU time and NATS traffic without visitors, and the cost of routine checks",
    "calls": "API calls and dashboard pages as the operator and as a tenant, and commands",
    "webhooks": "a new webhook",
    "backup": "`backup create`",
    "restore": "that, and `backup restore` after NATS has lost its data",
    "previous": "a restart of the previous release and of this version, with up to 10,000",
    "tunnels": "memory with a tunnel for each customer, at the sizes of --tunnels",
}
_OWN_MACHINE = {"previous", "tunnels"}
_SMALLEST = 50
_SIZES = (100, 1_000, 10_000)
_MAX_FULL_SIZE = 10_000
"""With more customers, each of the other parts takes many minutes."""
_INTERPRETED = {"SMARTGW_NATIVE": "off"}


@contextmanager
def _platform(source: Path | None, env: Mapping[str, str] | None = None) -> Iterator[Platform]:
    with (
        tempfile.TemporaryDirectory(prefix="customers", ignore_cleanup_errors=True) as folder,
        Platform(Path(folder), source, env) as platform,
    ):
        yield platform


def _crash(platform: Platform) -> Readings:
    readings = parts.crash(platform)
    return {f"{row}, with {platform.size:,} customers": item for row, item in readings.items()}


class _Run:
    """Measures the parts, and publishes each result as soon as it has it."""

    def __init__(self, args: argparse.Namespace, baseline: Path | None) -> None:
        self._args = args
        self._parts = set(args.only or _PARTS)
        self._baseline = baseline
        self._source = baseline if args.previous else None
        self._origin = f"on {datetime.now(UTC).date()} at commit {compare.commit()}"
        self._began = time.monotonic()
        self.results = Results.read(ROOT) if args.chart else Results()
        machine = compare.machine()
        self.results.machine = {name: machine[name] for name in ("processor", "cores", "Python")}

    def measure(self) -> None:
        if "previous" in self._parts:
            self._compare_versions()
        if "tunnels" in self._parts:
            self._add_tunnels()
        if self._parts - _OWN_MACHINE:
            self._grow()

    def _record(self, table: str, column: str, readings: Readings) -> None:
        for row, reading in readings.items():
            elapsed = time.monotonic() - self._began
            print(f"[{elapsed:3.0f} s] {column}: {row}: {reading}", file=sys.stderr)
        self.results.add(table, column, readings, self._origin)
        if self._args.chart:
            self.results.write(ROOT)

    def _grow(self) -> None:
        costs: dict[int, Costs] = {}
        untimed: list[str] = []
        with _platform(self._source) as platform:
            for size in self._args.sizes:
                column = f"{size:,}"
                if size:
                    platform.grow_to(size)
                    first_start = parts.first_start(platform)
                    if "start" in self._parts:
                        self._record("platform", column, first_start)
                if self._parts - _OWN_MACHINE == {"start"}:
                    continue
                for readings in self._restart_and_idle(platform):
                    self._record("platform", column, readings)
                if size > _MAX_FULL_SIZE:
                    continue
                if size and "calls" in self._parts:
                    costs[size] = parts.calls(platform)
                    untimed = parts.untimed_operations(platform)
                    self._record("calls", column, summarize(costs[size], costs[min(costs)]))
                for readings in self._webhooks_and_backups(platform):
                    self._record("platform", column, readings)
        if costs:
            print(every_call(costs), end="\n\n")
            print(f"Not timed: {', '.join(untimed)}", end="\n\n")

    def _restart_and_idle(self, platform: Platform) -> Iterator[Readings]:
        if platform.size:
            restart = parts.restart(platform)  # which also ends the first probes
            if "restart" in self._parts:
                yield restart
        else:
            platform.settle()
            yield parts.memory(platform)
        if "idle" in self._parts:
            yield parts.idle(platform, self._args.idle)
            if platform.size:
                yield parts.routine_checks(platform)

    def _webhooks_and_backups(self, platform: Platform) -> Iterator[Readings]:
        if platform.size and "webhooks" in self._parts:
            yield parts.webhooks(platform)
        if self._parts & {"backup", "restore"}:
            yield parts.backup(platform)
        if platform.size and "restore" in self._parts:
            yield parts.restore(platform)

    def _compare_versions(self) -> None:
        """Neither version is compiled, because compiling the previous one takes minutes."""
        size = min(self._args.sizes[-1], _MAX_FULL_SIZE)
        self.results.tables.pop("previous", None)
        with _platform(self._baseline, _INTERPRETED) as platform:
            platform.grow_to(size)
            self._record("previous", PREVIOUS_VERSION, _crash(platform))
            platform.stop()
            platform.use_source(None)
            platform.start()
            self._record("previous", "This version", _crash(platform))

    def _add_tunnels(self) -> None:
        sizes = sorted(self._args.tunnels)
        with _platform(self._source) as platform:
            for size in sizes:
                platform.grow_to(size)
                parts.wait_until_started(platform)
                platform.add_own_hosts(range(len(platform.fleet), size))
                platform.settle(is_probing=True)
                self._record("tunnels", f"{size:,}", parts.memory(platform))


def _parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "./run bench customers",
        description=__doc__,
        epilog="parts:\n" + "\n".join(f"  {name:10}{text}" for name, text in _PARTS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "sizes", type=int, nargs="*", help="numbers of customers (default: 0 100 1000 10000)"
    )
    parser.add_argument("--only", nargs="+", choices=_PARTS, metavar="PART", help="default: all")
    parser.add_argument("--tunnels", type=int, nargs="+", default=[100, 1_000], metavar="N")
    parser.add_argument("--idle", type=float, default=15.0, metavar="SECONDS", help="default: 15")
    parser.add_argument("--previous", action="store_true", help="measure the previous release")
    parser.add_argument("--chart", action="store_true", help="compile, and update the docs")
    args = parser.parse_args(argv)
    args.sizes = sorted(set(args.sizes or (0, *_SIZES)))
    if args.sizes[-1] < _SMALLEST or any(0 < size < _SMALLEST for size in args.sizes):
        parser.error(f"name sizes of at least {_SMALLEST}, and 0 to compare them with no customers")
    if args.previous and args.chart:
        parser.error("the docs describe this version, so --chart cannot be used with --previous")
    if os.geteuid():
        parser.error("run this as root, because the machine gets a network namespace")
    return args


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its figures."""
    args = _parse(argv)
    if args.chart and (build := compare.compile_data_path()) != compare.COMPILED:
        sys.exit(f"bench: only a compiled gateway is published, not {build}")
    logging.getLogger("smartgw_hosts").setLevel(logging.ERROR)  # every host reports each restart
    needs_baseline = args.previous or "previous" in (args.only or _PARTS)
    with tempfile.TemporaryDirectory(prefix="previous") as folder, own_network():
        start_name_server()
        run = _Run(args, check_out_baseline(Path(folder)) if needs_baseline else None)
        run.measure()
    print("\n\n".join(text for _, text in run.results.sections()))
    return 0
