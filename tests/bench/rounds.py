"""Runs a scenario in rounds, and publishes its section of the docs."""

import argparse
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from pathlib import Path

from tests.bench import compare, publish


def add_options(parser: argparse.ArgumentParser, *, publishes: bool = True) -> None:
    """Add `--rounds`, and `--chart` if a page has the results."""
    parser.add_argument(
        "--rounds",
        type=int,
        choices=range(1, 61),
        default=3,
        metavar="N",
        help="how often to measure each figure (default: 3)",
    )
    parser.set_defaults(chart=False)
    if publishes:
        parser.add_argument("--chart", action="store_true", help="compile, and update the docs")


def prepare(args: argparse.Namespace, detail: str) -> str:
    """Compile the gateway if the run will be published, and return a description of the method.

    Args:
        args: The parsed options from `add_options`.
        detail: The words that follow "3 rounds" in the description.
    """
    load = os.getloadavg()[0]
    if args.chart and (build := compare.compile_data_path()) != compare.COMPILED:
        sys.exit(f"bench: only a compiled gateway is published, not {build}")
    rounds = f"1 round {detail}."
    if args.rounds > 1:
        rounds = (
            f"{args.rounds} rounds {detail}. Figures are medians, and ranges go from the lowest to "
            "the highest round."
        )
    return (
        f"Measured on {datetime.now(UTC).date()} at commit {compare.commit()}, with {rounds} "
        f"Load average: {load:.1f} before the run."
    )


def repeat[Key, Result](
    rounds: int, measure_all: Callable[[], Iterable[tuple[Key, Result]]]
) -> Mapping[Key, list[Result]]:
    """Return the results of all rounds for each key.

    A round measures everything once, so that a drift in the machine's speed affects all keys alike.
    """
    results: dict[Key, list[Result]] = {}
    for number in range(1, rounds + 1):
        print(f"round {number} of {rounds}", file=sys.stderr)
        for key, result in measure_all():
            results.setdefault(key, []).append(result)
    return results


def write_section(root: Path, name: str, *paragraphs: str, page: str) -> None:
    """Replace a section of a page in the repository at `root`."""
    path = root / page
    path.write_text(publish.with_section(path.read_text(), name, "\n\n".join(paragraphs)))
