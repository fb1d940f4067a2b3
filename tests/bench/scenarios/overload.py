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
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

from tests.bench import compare, load, plot, publish, report
from tests.bench.cases import CASES, TUNNELED
from tests.bench.load import ROOT, Result
from tests.bench.proxies import PROXIES
from tests.bench.rig import Cores, Rig
from tests.support.children import ProcessGuard

_CHART = "docs/assets/overload.svg"
_SECONDS = {32: 3, 128: 3, 400: 4, 900: 6, 4_000: 15}
"""The length of a run by its connections, which must leave time for their handshakes."""
_CONNECTIONS = tuple(_SECONDS)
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

Results = Mapping[str, Sequence[Result]]
"""For each proxy, a result for each of `_CONNECTIONS`."""


def _measure(rig: Rig) -> Results:
    (case,) = (case for case in CASES if case.name == TUNNELED)
    results: dict[str, list[Result]] = {name: [] for name in _LINES}
    for running in rig.running:
        load.run(case, running.site.tls_port, 1, None)  # warm up
    for connections in _CONNECTIONS:
        for running in rig.running:
            crowd = replace(case, connections=connections)
            result = load.run(crowd, running.site.tls_port, _SECONDS[connections], None)
            results[running.proxy.name].append(result)
            print(f"{connections} x {running.proxy.name}: {result}", file=sys.stderr)
            time.sleep(_SETTLE_SECONDS)
    return results


def _successful(result: Result) -> float:
    """Return the successful requests per second."""
    failed = result.errors - result.socket_errors
    return result.rps * (1 - failed / max(1, result.requests))


def _p99_ms(result: Result) -> float:
    return result.p99_us / 1_000


def _panel(results: Results, value: Callable[[Result], float], left: int, title: str) -> list[str]:
    """Draw a line for each proxy. Both axes are logarithmic."""
    series = {
        name: [
            (n, value(row)) for n, row in zip(_CONNECTIONS, rows, strict=True) if _successful(row)
        ]
        for name, rows in results.items()
    }
    powers = [math.log10(number) for points in series.values() for _, number in points]
    low = math.floor(min(powers))
    high = math.floor(max(powers)) + 1

    def x(connections: int) -> int:
        share = math.log(connections / _CONNECTIONS[0], _CONNECTIONS[-1] / _CONNECTIONS[0])
        return left + round(_PANEL_WIDTH * share)

    def y(number: float) -> int:
        return _BOTTOM - round(_PANEL_HEIGHT * (math.log10(number) - low) / (high - low))

    parts = [plot.text(left - 55, 22, title, bold=True)]
    for tick in (10**power for power in range(low, high + 1)):
        parts.append(f'<path d="M{left} {y(tick)}h{_PANEL_WIDTH}" stroke="#ddd"/>')
        parts.append(plot.text(left - 55, y(tick) + 4, f"{tick:,}"))
    parts += [plot.text(x(n) - 12, _BOTTOM + 20, f"{n:,}") for n in _CONNECTIONS]
    parts.append(plot.text(left + 130, _BOTTOM + 40, "Connections"))
    for name, points in series.items():
        path = " ".join(f"{x(n)},{y(number)}" for n, number in points)
        color = _LINES[name][1]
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


def _cell(result: Result) -> str:
    if not result.requests:
        return "no responses"
    errors = f", {result.errors:,} errors" if result.errors else ""
    return f"{_successful(result):,.0f}/s, {_p99_ms(result):,.0f} ms{errors}"


def _table(results: Results) -> str:
    lines = [
        [f"{connections:,}", *(_cell(rows[index]) for rows in results.values())]
        for index, connections in enumerate(_CONNECTIONS)
    ]
    return report.table(["Connections", *(name for name, _ in _LINES.values())], lines)


def _publish(results: Results, conditions: str) -> None:
    (ROOT / _CHART).write_text(_svg(results))
    chart = "![Successful requests per second and latency by connections](../assets/overload.svg)"
    section = f"{chart}\n\n{_table(results)}\n\n{conditions}\n"
    page = ROOT / publish.PAGE
    markers = ("<!-- overload: begin -->", "<!-- overload: end -->")
    page.write_text(report.replace_section(page.read_text(), section, markers))


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its figures."""
    parser = argparse.ArgumentParser("./run bench overload", description=__doc__)
    parser.add_argument("--chart", action="store_true", help=f"compile, and update {publish.PAGE}")
    args = parser.parse_args(argv)
    if args.chart and (build := compare.compile_data_path()) != compare.COMPILED:
        sys.exit(f"bench: only a compiled gateway is published, not {build}")
    method = (
        f"Measured on {datetime.now(UTC).date()} at commit {compare.commit()}, with one run "
        f"of {min(_SECONDS.values())} to {max(_SECONDS.values())} s per point. "
        f"Load average: {os.getloadavg()[0]:.1f} before the run."
    )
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
        results = _measure(rig)
    print(_table(results))
    if args.chart:
        _publish(results, report.conditions(compare.machine(), method))
    return 0
