"""Page loads, downloads and uploads over distant, lossy and slow links, next to nginx.

The links are emulated, and are measured at the same time, each with its own processes. Requires
root.
"""

import argparse
import contextlib
import math
import multiprocessing
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

from smartgw.base.os.parent import die_with
from tests.bench import compare, plot, report, rounds
from tests.bench.network_stage import PAGE_TIMEOUT, PROGRAMS, Figures, Site, Stage
from tests.bench.stats import Spread
from tests.support.machines.slow_link import Conditions, SlowLink
from tests.support.processes.children import ProcessGuard

_LINKS = {
    "distant": Conditions(megabits=100, round_trip=0.08, queue=0.08),
    "lossy": Conditions(megabits=100, round_trip=0.04, queue=0.04, loss=0.005),
    "slow": Conditions(megabits=10, round_trip=0.02, queue=1),
}
_OURS = plot.PROXIES[plot.OURS]
_SETUPS: dict[str, tuple[str, Callable[[Stage], Site]]] = {
    "nginx-cubic": ("nginx, CUBIC", partial(Stage.nginx, congestion="cubic")),
    "nginx-bbr": ("nginx, BBR", partial(Stage.nginx, congestion="bbr")),
    "nginx-ssh": ("nginx behind ssh -R", Stage.nginx_behind_ssh),
    "tunnel": (f"{_OURS}, tunnel", partial(Stage.tunnel, bbr=True)),
    "tunnel-no-bbr": (f"{_OURS}, tunnel without BBR", partial(Stage.tunnel, bbr=False)),
    # This comes last, because the first cluster would miss the second one once it has stopped.
    "clusters": (f"{_OURS}, between clusters", Stage.clusters),
}
"""The title of each setup and the function that starts it, in the order in which they run."""
_COLUMNS = {
    "page_load": "Page load, ms",
    "page_during_downloads": "Page during downloads, ms",
    "one_download": "One download, Mbit/s",
    "eight_downloads": "Eight downloads, Mbit/s",
    "upload": "Upload, Mbit/s",
}

Rows = Mapping[str, Sequence[Figures]]
"""The figures of each round on one link, by setup."""


def _measure_links(
    links: Sequence[str], setups: Sequence[str], seconds: float
) -> Iterator[tuple[tuple[str, str], Figures]]:
    """Run one round with new links and gateways, and yield the figures by link and setup."""
    context = multiprocessing.get_context("fork")
    with ProcessPoolExecutor(len(links), context, partial(die_with, os.getpid())) as pool:
        measured = pool.map(partial(_measure, setups=setups, seconds=seconds), links)
        for link, rows in zip(links, measured, strict=True):
            for setup, figures in rows.items():
                yield (link, setup), figures


def _measure(name: str, setups: Sequence[str], seconds: float) -> dict[str, Figures]:
    """Measure one link. This changes the environment, so it needs its own process."""
    link = SlowLink("cubic", _LINKS[name])
    results = {}
    with (
        tempfile.TemporaryDirectory(prefix=name) as folder,
        contextlib.closing(ProcessGuard()) as guard,
        link.near.inside(),
    ):
        os.environ.update(dict.fromkeys(("HOME", "XDG_STATE_HOME", "XDG_CONFIG_HOME"), folder))
        os.environ["OPENSSL_CONF"] = os.devnull  # Ignore the TLS policy of this machine.
        for variable in [key for key in os.environ if key.lower().endswith("_proxy")]:
            del os.environ[variable]
        stage = Stage(link, Path(folder), guard)
        with stage.scope():
            stage.start_app_and_gateway()
            for setup in setups:
                _, start = _SETUPS[setup]
                with stage.scope():
                    results[setup] = stage.measure(start(stage), seconds)
                print(f"{name}, {setup}: {', '.join(_cells([results[setup]]))}", file=sys.stderr)
    return results


def _heading(name: str) -> str:
    link = _LINKS[name]
    return (
        f"{name.capitalize()}: {link.megabits:g} Mbit/s, "
        f"{1_000 * link.round_trip:g} ms round trip, "
        f"{100 * link.loss:g}% loss, {1_000 * link.queue:,g} ms queue"
    )


def _label(value: float) -> str:
    if math.isinf(value):
        return f"> {1_000 * PAGE_TIMEOUT:,}"
    return f"{value:.1f}" if value < 10 else f"{value:,.0f}"


def _spread(runs: Sequence[Figures], column: str) -> Spread:
    return Spread.of(getattr(figures, column) for figures in runs)


def _cells(runs: Sequence[Figures]) -> list[str]:
    return [report.with_range(_spread(runs, column), _label) for column in _COLUMNS]


def table(name: str, rows: Rows) -> str:
    lines = [[_SETUPS[setup][0], *_cells(runs)] for setup, runs in rows.items()]
    return report.table([_heading(name), *_COLUMNS.values()], lines)


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its figures."""
    parser = argparse.ArgumentParser("./run bench network", description=__doc__)
    parser.add_argument("--links", nargs="+", choices=_LINKS, default=list(_LINKS))
    parser.add_argument("--setups", nargs="+", choices=_SETUPS, default=list(_SETUPS))
    parser.add_argument("--seconds", type=float, default=6, help="for each workload (default: 6)")
    rounds.add_options(parser, publishes=False)
    args = parser.parse_args(argv)
    links = [name for name in _LINKS if name in args.links]
    setups = [name for name in _SETUPS if name in args.setups]
    if os.geteuid() != 0:
        sys.exit("bench: emulating a link requires root")
    if missing := [program for program in PROGRAMS if not shutil.which(program)]:
        sys.exit(f"bench: {', '.join(missing)} not found; run .ci/install --all")
    method = rounds.prepare(args, f"of {args.seconds:g} s per workload")
    runs = rounds.repeat(args.rounds, partial(_measure_links, links, setups, args.seconds))
    results = {link: {setup: runs[link, setup] for setup in setups} for link in links}
    print("\n\n".join(table(name, rows) for name, rows in results.items()))
    print(f"\n{report.conditions(compare.machine(), method)}")
    return 0
