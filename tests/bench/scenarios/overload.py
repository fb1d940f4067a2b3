"""Successful requests per second and latency at 32 to 4,000 connections, next to other proxies.

The setup is that of the tunneled cases. All connections open at once, and their TLS handshakes are
part of the measurement.
"""

import argparse
import contextlib
import math
import os
import resource
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from tests.bench import compare, load, report, rounds
from tests.bench.cases import CASES, TUNNELED
from tests.bench.load import Result
from tests.bench.proxies import PROXIES
from tests.bench.rig import Cores, Rig
from tests.bench.stats import Spread
from tests.support.processes.children import ProcessGuard

_SECONDS = {32: 3, 128: 3, 400: 4, 900: 6, 4_000: 15}
"""The length of a run by its connections, which must leave time for their handshakes."""
_SETTLE_SECONDS = 1.0
_TITLES = {
    "smartgw_init-1": "Smart Gateway",
    "envoy_chain": "Envoy",
    "caddy_chain": "Caddy",
    "nginx_chain": "nginx",
}

Results = Mapping[tuple[str, int], Sequence[Result]]
"""The result of each round, by proxy and number of connections."""


def _measure(rig: Rig, sizes: Sequence[int]) -> Iterator[tuple[tuple[str, int], Result]]:
    """Run one round, in which the proxies take turns at each size."""
    (case,) = (case for case in CASES if case.name == TUNNELED)
    for running in rig.running:
        load.run(case, running.site.tls_port, 1, None)  # warm up
    for connections in sizes:
        for running in rig.running:
            crowd = replace(case, connections=connections)
            result = load.run(crowd, running.site.tls_port, _SECONDS[connections], None)
            print(f"{connections} x {running.proxy.name}: {result}", file=sys.stderr)
            yield (running.proxy.name, connections), result
            time.sleep(_SETTLE_SECONDS)


def _sizes(results: Results) -> list[int]:
    return sorted({connections for _, connections in results})


def _successful(result: Result) -> float:
    """Return the successful requests per second."""
    failed = result.errors - result.socket_errors
    return result.rps * (1 - failed / max(1, result.requests))


def _p99_ms(result: Result) -> float:
    return result.p99_us / 1_000 if result.requests else math.inf


def _number(value: float) -> str:
    return "no responses" if math.isinf(value) else f"{value:,.0f}"


def _rate_cell(runs: Sequence[Result]) -> str:
    rate = report.with_range(Spread.of(map(_successful, runs)), _number)
    errors = sum(result.errors for result in runs)
    return f"{rate}, {errors:,} errors in all" if errors else rate


def _latency_cell(runs: Sequence[Result]) -> str:
    return report.with_range(Spread.of(map(_p99_ms, runs)), _number)


def tables(results: Results) -> str:
    parts = []
    for title, cell in (
        ("Successful requests per second", _rate_cell),
        ("99th percentile latency, ms", _latency_cell),
    ):
        lines = [
            [
                f"{connections:,} connections",
                *(cell(results[name, connections]) for name in _TITLES),
            ]
            for connections in _sizes(results)
        ]
        parts.append(report.table([title, *_TITLES.values()], lines))
    return "\n\n".join(parts)


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its figures."""
    parser = argparse.ArgumentParser("./run bench overload", description=__doc__)
    parser.add_argument(
        "--connections", nargs="+", type=int, choices=_SECONDS, default=list(_SECONDS)
    )
    rounds.add_options(parser, publishes=False)
    args = parser.parse_args(argv)
    sizes = sorted(set(args.connections))
    method = rounds.prepare(args, f"of {_SECONDS[sizes[0]]} to {_SECONDS[sizes[-1]]} s per point")
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    cores = Cores.of_this_process()
    os.sched_setaffinity(0, {cores.load})
    with (
        tempfile.TemporaryDirectory(prefix="overload") as folder,
        contextlib.closing(ProcessGuard()) as guard,
        Rig(Path(folder), guard, cores, tls=True) as rig,
    ):
        rig.start([(proxy, None) for proxy in PROXIES if proxy.name in _TITLES])
        if rig.skipped:
            sys.exit(f"bench: {rig.skipped}")
        results = rounds.repeat(args.rounds, partial(_measure, rig, sizes))
    print(tables(results), report.conditions(compare.machine(), method), sep="\n\n")
    return 0
