"""Recovery times and failed requests when a host, a gateway or a region fails or an app moves.

Each round builds two regions that are 100 ms apart, and takes about four minutes. Requires root.
"""

import argparse
import math
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

from tests.bench import compare, report, rounds
from tests.bench.failover_impact import (
    READ,
    SLOW_SECONDS,
    STABLE_SECONDS,
    WRITE,
    Impact,
    Observation,
)
from tests.bench.failover_load import Load
from tests.bench.failover_stage import DOMAIN, EAST, GATEWAYS, Stage, require_simulated_machines
from tests.bench.load import ROOT
from tests.bench.publish import PAGE
from tests.bench.stats import Spread
from tests.support.machines.internet import run_internet

_MAX_WAIT_SECONDS = 120.0
_COLUMNS = ("Event", "Normal after, s", "Failed reads", "Failed writes", "Slowest success, s")

Results = Mapping[str, Sequence[Impact]]
"""The figures of each round, by event."""


def _events(stage: Stage) -> Iterator[tuple[str, Impact]]:
    """Cause each event in turn, and yield its title and figures."""
    yield from _measure(
        {"An app's first host announces itself": stage.load(*GATEWAYS)},
        partial(stage.start_hosts, "east-shop-1"),
        before=None,
        after="east",
    )
    stage.start_hosts("east-shop-2", "west-shop-1")
    yield from _measure(
        {"Planned move to the other region": stage.load(*GATEWAYS)},
        partial(stage["east-1"].run, "smartgw apps move shop --to west"),
        before="east",
        after="west",
    )
    stage["east-1"].run("smartgw apps move shop --to east")
    yield from _measure(
        {"One of two hosts dies": stage.load(*GATEWAYS)},
        partial(stage.cut_power, "east-shop-1"),
        before="east",
        after="east",
    )
    yield from _measure(
        {"One of the owner's two gateways dies": stage.load("east-2", "west-1")},
        partial(stage.cut_power, "east-1"),
        before="east",
        after="east",
    )
    stage.repair_gateway("east-1")
    yield from _measure(
        {
            "The owner's region is lost (reads recover)": stage.load("west-1"),
            "DNS withdraws that region (reads recover)": stage.load_through_dns(),
        },
        partial(stage.cut_power, *EAST),
        before="east",
        after="west",
        methods=[READ],
    )
    yield from _measure(
        {"Takeover (writes recover)": stage.load("west-1")},
        partial(stage["west-1"].run, "smartgw gateways remove east-1 east-2 --yes"),
        before=None,
        after="west",
    )


def _measure(
    clients: Mapping[str, AbstractContextManager[Load]],
    event: Callable[[], object],
    *,
    before: str | None,
    after: str,
    methods: Sequence[str] = (READ, WRITE),
) -> Iterator[tuple[str, Impact]]:
    """Cause an event under load, and print and yield what each client saw.

    Args:
        clients: The load of each row, by its title.
        event: Causes the event. The clock starts when it is called.
        before: The region that serves the app before the event, or None during an outage.
        after: The region that should serve the app afterward.
        methods: The methods that should work afterward.
    """
    with ExitStack() as stack:
        loads = {title: stack.enter_context(client) for title, client in clients.items()}
        if before is not None:
            for load in loads.values():
                load.warm_up(before)
        start = time.monotonic()
        event()
        while True:
            end = time.monotonic()
            time.sleep(SLOW_SECONDS)  # Any request that is still waiting after this is slow.
            observations = {
                title: Observation(load.requests(), start, end, region=after, methods=methods)
                for title, load in loads.items()
            }
            recovery = max(observation.recovery() for observation in observations.values())
            if math.isfinite(recovery) or end - start > _MAX_WAIT_SECONDS:
                break
    for title, earlier in observations.items():
        # The requests that were still waiting have finished by now.
        observation = replace(earlier, requests=loads[title].requests())
        impact = observation.impact()
        line = "{}: normal after {} s, {} reads and {} writes failed, slowest success {} s"
        print(line.format(title, *_cells([impact])), file=sys.stderr)
        if errors := loads[title].errors():
            print(f"  errors, including the warm-up: {errors}", file=sys.stderr)
        if slow_reads := observation.slow_reads():
            print(f"  slow reads, by second: {dict(slow_reads)}", file=sys.stderr)
        yield title, impact


def _run_round() -> Iterator[tuple[str, Impact]]:
    folder = Path(tempfile.mkdtemp(prefix="failover-"))
    print(f"Setting up the machines in {folder}, which is kept after an error", file=sys.stderr)
    with run_internet(folder, [DOMAIN]) as internet:
        stage = Stage(internet)
        stage.install()
        yield from _events(stage)
    shutil.rmtree(folder)


def _seconds(value: float) -> str:
    return f"> {_MAX_WAIT_SECONDS - STABLE_SECONDS:.0f}" if math.isinf(value) else f"{value:.1f}"


def _count(value: float) -> str:
    # The median of an even number of rounds can be 0.5, which must not appear as 0.
    return "all" if math.isinf(value) else f"{math.ceil(value):,}"


def _cells(runs: Sequence[Impact]) -> list[str]:
    return [
        report.with_range(Spread.of(run.recovery for run in runs), _seconds),
        report.with_range(Spread.of(run.failed_reads for run in runs), _count),
        report.with_range(Spread.of(run.failed_writes for run in runs), _count),
        report.with_range(Spread.of(run.slowest for run in runs), _seconds),
    ]


def _table(results: Results) -> str:
    return report.table(_COLUMNS, [[title, *_cells(runs)] for title, runs in results.items()])


def write_results(root: Path, results: Results, conditions: str) -> None:
    """Update the performance page in the repository at `root`."""
    rounds.write_section(root, "failover", _table(results), conditions, page=PAGE)


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its figures."""
    parser = argparse.ArgumentParser("./run bench failover", description=__doc__)
    rounds.add_options(parser)
    args = parser.parse_args(argv)
    require_simulated_machines()
    method = rounds.prepare(args, "of each event")
    results = rounds.repeat(args.rounds, _run_round)
    machine = {key: value for key, value in compare.machine().items() if key not in report.OTHERS}
    conditions = report.conditions(machine, method)
    print(f"{_table(results)}\n\n{conditions}")
    if args.chart:
        write_results(ROOT, results, conditions)
    return 0
