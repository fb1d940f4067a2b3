"""Failed and slow requests while one of an app's hosts is half broken, next to Envoy and HAProxy.

It also scales out and reloads hosts that start cold, with and without avoidance of bad hosts.
Each round builds a new installation. It takes about five minutes for the faults, and three for the
cold hosts. Requires root.
"""

import argparse
import resource
import shutil
import sys
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path

import uvloop

from tests.bench import compare, degraded_cold, plot, report, rounds
from tests.bench.degraded_load import DETECTION_SECONDS, Visitors
from tests.bench.degraded_stage import FAULTS, PORTS, App, Stage
from tests.bench.failover_stage import DOMAIN, PROGRAMS
from tests.bench.load import ROOT
from tests.bench.publish import PAGE
from tests.bench.stats import Spread
from tests.support.machines.internet import can_create_namespaces, run_internet

_CHART = "docs/assets/degraded.svg"
_FAULT_PROGRAMS = ("nft", "envoy", "haproxy")
_RATES = {10: "10 requests per second", 1: "1 request per second"}
_APPS_AT_ONCE = 4 * len(_RATES)
"""More would overload two cores."""
_TITLE = "Requests that fail or take over a second while one host is bad"
_WIDTH = 930
_TOP = 62
_PROXY_LEFT = 210
_BAR_LEFT = 320
_LABEL_WIDTH = 65
_LINE_HEIGHT = 20
_GROUP_HEIGHT = len(PORTS) * _LINE_HEIGHT + 12

Results = Mapping[tuple[App, str], Sequence[float]]
"""The percentage of failed or slow requests in each round, by app and proxy."""


def _run_round(args: argparse.Namespace) -> Iterable[tuple[tuple[App, str], float]]:
    apps = [App(fault, rate) for fault in FAULTS if fault in args.faults for rate in _RATES]
    folder = Path(tempfile.mkdtemp(prefix="degraded-"))
    print(f"Setting up the machines in {folder}, which is kept after an error", file=sys.stderr)
    with run_internet(folder, [DOMAIN]) as internet:
        stage = Stage(internet, apps, args.hosts)
        stage.install(workers=args.workers, direct=args.direct)
        stage.start_other_proxies(workers=args.workers, timeout=args.other_timeout)
        for first in range(0, len(apps), _APPS_AT_ONCE):
            batch = apps[first : first + _APPS_AT_ONCE]
            print(f"Measuring {', '.join(app.name for app in batch)}", file=sys.stderr)
            with stage.visitors.network.inside():
                percentages = uvloop.run(Visitors(stage, batch).measure(args.seconds))
            yield from percentages.items()
    shutil.rmtree(folder)


def _faults(results: Results) -> list[str]:
    return list(dict.fromkeys(app.fault for app, _ in results))


def _cell(percentages: Sequence[float]) -> str:
    return report.with_range(Spread.of(percentages), "{:.1f}".format, "%")


def _tables(results: Results) -> str:
    names = [plot.PROXIES[proxy] for proxy in PORTS]
    tables = []
    for rate, title in _RATES.items():
        lines = [
            [FAULTS[fault], *(_cell(results[App(fault, rate), proxy]) for proxy in PORTS)]
            for fault in _faults(results)
        ]
        tables.append(report.table([f"The bad host, at {title}", *names], lines))
    return "\n\n".join(tables)


def _svg(results: Results) -> str:
    """Draw a group of bars for each fault and a column for each rate, all on one scale."""
    height = _TOP + len(_faults(results)) * _GROUP_HEIGHT
    column_width = (_WIDTH - _BAR_LEFT) // len(_RATES)
    columns = {rate: _BAR_LEFT + index * column_width for index, rate in enumerate(_RATES)}
    highest = max(max(percentages) for percentages in results.values())
    scale = (column_width - _LABEL_WIDTH) / (highest or 1)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {height}" '
        'font-family="sans-serif" font-size="13">',
        f'<rect width="{_WIDTH}" height="{height}" fill="white"/>',
        plot.text(8, 22, f"{_TITLE}. Shorter is better."),
        plot.text(8, _TOP - 14, "The bad host", bold=True),
        *(plot.text(x, _TOP - 14, _RATES[rate], bold=True) for rate, x in columns.items()),
    ]
    for group, fault in enumerate(_faults(results)):
        top = _TOP + group * _GROUP_HEIGHT
        parts.append(f'<path d="M8 {top - 7}H{_WIDTH - 8}" stroke="#ddd"/>')
        parts.append(plot.text(8, top + 14, FAULTS[fault]))
        for line, proxy in enumerate(PORTS):
            y = top + line * _LINE_HEIGHT
            ours = proxy == plot.OURS
            parts.append(plot.text(_PROXY_LEFT, y + 14, plot.PROXIES[proxy]))
            for rate, x in columns.items():
                spread = Spread.of(results[App(fault, rate), proxy])
                parts += plot.bar(spread, f"{spread.median:.1f}%", x=x, y=y, scale=scale, ours=ours)
    return "\n".join([*parts, "</svg>", ""])


def write_results(root: Path, results: Results, conditions: str) -> None:
    """Write the chart and update the page, in the repository at `root`."""
    (root / _CHART).write_text(_svg(results))
    chart = f"![{_TITLE}](../assets/degraded.svg)"
    rounds.write_section(root, "degraded", chart, _tables(results), conditions, page=PAGE)


def _parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser("./run bench degraded", description=__doc__)
    parser.add_argument("--only", choices=("faults", "cold"), help="measure only these rows")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS))
    parser.add_argument("--direct", action="store_true", help="use direct hosts instead of tunnels")
    parser.add_argument(
        "--hosts", type=int, choices=range(2, 9), default=2, help="hosts per fault (default: 2)"
    )
    parser.add_argument(
        "--workers", type=int, choices=range(1, 9), default=1, help="workers per proxy (default: 1)"
    )
    parser.add_argument(
        "--seconds", type=int, default=45, help="how long the faults last (default: 45)"
    )
    parser.add_argument(
        "--other-timeout",
        type=float,
        default=0.75,
        metavar="SECONDS",
        help="how long Envoy and HAProxy wait for a host (default: 0.75)",
    )
    rounds.add_options(parser)
    args = parser.parse_args(argv)
    if args.seconds <= DETECTION_SECONDS:
        parser.error(f"--seconds must be more than {DETECTION_SECONDS}")
    if args.other_timeout <= 0:
        parser.error("--other-timeout must be positive")
    if args.chart and set(args.faults) != set(FAULTS):
        parser.error("--chart publishes every fault, so it cannot be used with --faults")
    return args


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its figures."""
    args = _parse(argv)
    programs = PROGRAMS if args.only == "cold" else (*PROGRAMS, *_FAULT_PROGRAMS)
    if missing := [program for program in programs if not shutil.which(program)]:
        sys.exit(f"bench: {', '.join(missing)} not found; run .ci/install --all")
    if not can_create_namespaces():
        sys.exit("bench: simulating machines requires root")
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    hosts = "direct hosts" if args.direct else "tunneled hosts"
    workers = "1 worker" if args.workers == 1 else f"{args.workers} workers"
    if args.only != "cold":
        _measure_faults(args, f"{hosts}, {workers}")
    if args.only != "faults":
        _measure_cold_hosts(args, f"{hosts} and {workers}")
    return 0


def _measure_cold_hosts(args: argparse.Namespace, setup: str) -> None:
    method = rounds.prepare(args, f"of {degraded_cold.SECONDS} s, {setup}")
    run_round = partial(degraded_cold.run_round, workers=args.workers, direct=args.direct)
    results = rounds.repeat(args.rounds, run_round)
    machine = {key: value for key, value in compare.machine().items() if key not in report.OTHERS}
    conditions = report.conditions(machine, method)
    print(f"{degraded_cold.table(results)}\n\n{conditions}")
    if args.chart:
        degraded_cold.write_results(ROOT, results, conditions)


def _measure_faults(args: argparse.Namespace, setup: str) -> None:
    timeout = f"a timeout of {args.other_timeout:g} s in Envoy and HAProxy"
    method = rounds.prepare(args, f"of {args.seconds} s, {args.hosts} {setup}, and {timeout}")
    results = rounds.repeat(args.rounds, partial(_run_round, args))
    absent = report.OTHERS.keys() - PORTS.keys()
    machine = {key: value for key, value in compare.machine().items() if key not in absent}
    conditions = report.conditions(machine, method)
    print(f"{_tables(results)}\n\n{conditions}")
    if args.chart:
        write_results(ROOT, results, conditions)
