"""CPU time and longest stall of each feature of the data path, next to its peers (needs root)."""

import argparse
import contextlib
import os
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from tests.bench import compare, publish, report, rounds
from tests.bench.cases import select_names
from tests.bench.customers_stage import own_network
from tests.bench.features_rows import FEATURES, Feature
from tests.bench.features_stage import Stage
from tests.bench.load import ROOT, LoadFailed
from tests.bench.proxies import MissingDependency, program
from tests.bench.rig import Cores, on_core

_TITLES = ("Feature", "CPU time", "Fastest peer", "Ratio", "Relative to", "Longest stall")
_PROGRAMS = ("nginx", "haproxy", "envoy", "caddy", "nsd", "h2load", "dnsperf")


@dataclass(frozen=True, slots=True)
class Result:
    """The figures of a row. Times are in seconds.

    Attributes:
        peers: The CPU time of each other server that has the feature.
        relative: The CPU time of the gateway's machine, as a multiple of that for the baseline.
    """

    feature: Feature
    cpu: float
    peers: dict[str, float]
    relative: float | None
    stall: float

    def cells(self) -> list[str]:
        peer = ratio = relative = ""
        if self.peers:
            cpu, title = min((cpu, title) for title, cpu in self.peers.items())
            peer = f"{title}, {_duration(cpu)}"
            ratio = f"{self.cpu / cpu:.1f}x"
        if self.feature.baseline is not None:
            relative = f"{self.relative:.1f}x {self.feature.baseline.title}"
        stall = f"{self.stall * 1e3:.0f} ms"
        return [self.feature.title, _duration(self.cpu), peer, ratio, relative, stall]


def _duration(seconds: float) -> str:
    return f"{seconds * 1e6:.0f} µs" if seconds < 1e-3 else f"{seconds * 1e3:.1f} ms"


def measure(stage: Stage, feature: Feature, round_count: int) -> Result:
    """Let all contenders take turns, so that a drift in the machine's speed affects them alike.

    Raises LoadFailed.
    """
    ours, *peers = stage.contenders(feature)
    baseline = None if feature.baseline is None else stage.ours(feature.baseline)
    for contender in filter(None, (ours, baseline, *peers)):
        contender.warm_up()
    costs, multiples, stalls = [], [], []
    peer_costs: dict[str, list[float]] = {peer.title: [] for peer in peers}
    for _ in range(round_count):
        stage.platform.stalls.take()
        costs.append(ours.sample())
        stalls.append(stage.platform.stalls.take())
        if baseline is not None:
            multiples.append(costs[-1].gateway / baseline.sample().gateway)
        for peer in peers:
            peer_costs[peer.title].append(peer.sample().total)
    return Result(
        feature,
        cpu=median(cost.total for cost in costs),
        peers={title: median(samples) for title, samples in peer_costs.items()},
        relative=median(multiples) if multiples else None,
        stall=max(stalls),
    )


def _measure_all(features: Sequence[Feature], round_count: int) -> list[Result]:
    """Return the results, without those of the rows that fail, which are reported on stderr."""
    cores = Cores.of_this_process()
    results = []
    with own_network(), on_core(cores.load), contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="features-")))
        stage = Stage(folder, cores, stack)
        with stage.platform.stalls.running(stage.platform.worker_pid()):
            for feature in features:
                try:
                    result = measure(stage, feature, round_count)
                except LoadFailed as failed:
                    print(f"bench: {feature.name} failed: {failed}", file=sys.stderr)
                    continue
                results.append(result)
                times = {"Smart Gateway": result.cpu, **result.peers}
                summary = ", ".join(f"{title} {_duration(cpu)}" for title, cpu in times.items())
                print(f"{feature.name}: {summary}", file=sys.stderr)
    return results


def table(results: Sequence[Result]) -> str:
    return report.table(_TITLES, [result.cells() for result in results])


def main(argv: Sequence[str]) -> int:
    names = [feature.name for feature in FEATURES]
    parser = argparse.ArgumentParser(
        "./run bench features", description=__doc__, epilog=f"rows: {' '.join(names)}"
    )
    parser.add_argument("rows", nargs="*", metavar="ROW", help="rows or patterns (default: all)")
    rounds.add_options(parser)
    args = parser.parse_args(argv)
    for pattern in args.rows:
        if not select_names([pattern], names):
            parser.error(f"no row matches {pattern}; see --help")
    if args.chart and args.rows:
        parser.error("--chart publishes every row, so it cannot be used with names of rows")
    if os.geteuid():
        parser.error("this benchmark needs root, to create its network namespace")
    selected = select_names(args.rows or ["*"], names)
    features = [feature for feature in FEATURES if feature.name in selected]
    try:
        for name in _PROGRAMS:
            program(name)
        method = rounds.prepare(args, "of each row")
        results = _measure_all(features, args.rounds)
    except MissingDependency as missing:
        sys.exit(f"bench: {missing}")
    conditions = report.conditions(compare.machine(), method)
    print(table(results), conditions, sep="\n\n")
    if len(results) < len(features):
        return 1
    if args.chart:
        rounds.write_section(
            ROOT, "features", table(results), conditions, page=publish.METHODS_PAGE
        )
    return 0
