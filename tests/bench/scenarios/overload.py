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
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from tests.bench import compare, load, plot, report, rounds
from tests.bench.cases import CASES, TUNNELED
from tests.bench.load import ROOT, Result
from tests.bench.proxies import PROXIES
from tests.bench.rig import Cores, Rig
from tests.bench.stats import Spread
from tests.support.children import ProcessGuard

_CHART = "docs/assets/overload.svg"
_SECONDS = {32: 3, 128: 3, 400: 4, 900: 6, 4_000: 15}
"""The length of a run by its connections, which must leave time for their handshakes."""
_SETTLE_SECONDS = 1.0
_LINES = {
    "smartgw_init-1": ("Smart Gateway", "#d1495b"),
    "envoy_chain": ("Envoy", "#00798c"),
    "caddy_chain": ("Caddy", "#edae49"),
    "nginx_chain": ("nginx", "#66717e"),
}
"""The name and color of each proxy."""
_PANEL_WIDTH = 340
_PANEL_HEIGHT = 240
_BOTTOM = 285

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


def _panel(results: Results, value: Callable[[Result], float], left: int, title: str) -> list[str]:
    """Draw a line through each proxy's medians, with their ranges. Both axes are logarithmic."""
    sizes = _sizes(results)
    samples = {key: [value(result) for result in runs] for key, runs in results.items()}
    drawable = [number for values in samples.values() for number in values if 0 < number < math.inf]
    low = math.floor(math.log10(min(drawable)))
    high = math.floor(math.log10(max(drawable))) + 1

    def x(connections: int) -> int:
        share = math.log(connections / min(_SECONDS), max(_SECONDS) / min(_SECONDS))
        return left + round(_PANEL_WIDTH * share)

    def y(number: float) -> int:
        # A round without responses is drawn at the edge of the panel.
        power = math.log10(min(max(number, 10**low), 10**high))
        return _BOTTOM - round(_PANEL_HEIGHT * (power - low) / (high - low))

    parts = [plot.text(left - 55, 22, title, bold=True)]
    for tick in (10**power for power in range(low, high + 1)):
        parts.append(f'<path d="M{left} {y(tick)}h{_PANEL_WIDTH}" stroke="#ddd"/>')
        parts.append(plot.text(left - 55, y(tick) + 4, f"{tick:,}"))
    parts += [plot.text(x(n) - 12, _BOTTOM + 20, f"{n:,}") for n in sizes]
    parts.append(plot.text(left + 130, _BOTTOM + 40, "Connections"))
    for name, (_, color) in _LINES.items():
        points = {n: Spread.of(samples[name, n]) for n in sizes}
        path = " ".join(f"{x(n)},{y(spread.median)}" for n, spread in points.items())
        for n, spread in points.items():
            whisker = f"M{x(n) - 4} {y(spread.low)}h8m-4 0V{y(spread.high)}m-4 0h8"
            parts.append(f'<path d="{whisker}" fill="none" stroke="{color}"/>')
        parts.append(f'<polyline points="{path}" fill="none" stroke="{color}" stroke-width="3"/>')
    return parts


def _svg(results: Results) -> str:
    parts = [
        '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 930 365" '
        'font-family="sans-serif" font-size="13">',
        '<rect width="930" height="365" fill="white"/>',
        *_panel(results, _successful, 70, "Successful requests per second. Higher is better."),
        *_panel(results, _p99_ms, 540, "99th percentile latency, in ms. Lower is better."),
    ]
    for index, (name, color) in enumerate(_LINES.values()):
        x = 200 + 150 * index
        parts.append(f'<path d="M{x} 346h24" stroke="{color}" stroke-width="3"/>')
        parts.append(plot.text(x + 30, 350, name))
    return "\n".join([*parts, "</svg>", ""])


def _number(value: float) -> str:
    return "no responses" if math.isinf(value) else f"{value:,.0f}"


def _rate_cell(runs: Sequence[Result]) -> str:
    rate = report.with_range(Spread.of(map(_successful, runs)), _number)
    errors = sum(result.errors for result in runs)
    return f"{rate}, {errors:,} errors in all" if errors else rate


def _latency_cell(runs: Sequence[Result]) -> str:
    return report.with_range(Spread.of(map(_p99_ms, runs)), _number)


def _tables(results: Results) -> str:
    tables = []
    for title, cell in (
        ("Successful requests per second", _rate_cell),
        ("99th percentile latency, ms", _latency_cell),
    ):
        lines = [
            [f"{connections:,} connections", *(cell(results[name, connections]) for name in _LINES)]
            for connections in _sizes(results)
        ]
        tables.append(report.table([title, *(name for name, _ in _LINES.values())], lines))
    return "\n\n".join(tables)


def write_results(root: Path, results: Results, conditions: str) -> None:
    """Write the chart and update the page, in the repository at `root`."""
    (root / _CHART).write_text(_svg(results))
    chart = "![Successful requests per second and latency by connections](../assets/overload.svg)"
    rounds.write_section(root, "overload", chart, _tables(results), conditions)


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its figures."""
    parser = argparse.ArgumentParser("./run bench overload", description=__doc__)
    parser.add_argument(
        "--connections", nargs="+", type=int, choices=_SECONDS, default=list(_SECONDS)
    )
    rounds.add_options(parser)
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
        rig.start([(proxy, None) for proxy in PROXIES if proxy.name in _LINES])
        if rig.skipped:
            sys.exit(f"bench: {rig.skipped}")
        results = rounds.repeat(args.rounds, partial(_measure, rig, sizes))
    print(_tables(results))
    if args.chart:
        write_results(ROOT, results, report.conditions(compare.machine(), method))
    return 0
