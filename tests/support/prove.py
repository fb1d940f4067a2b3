"""`./run prove [NAME ...]` lists the acceptance drills, or runs the named ones through pytest."""

import argparse
import difflib
import os
import sys
import textwrap
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass

from tests.support.paths import REPO


@dataclass(frozen=True, slots=True)
class Drill:
    """One entry of tests/e2e/drills/drills.toml."""

    description: str
    command: list[str]
    """A Python module, followed by its arguments."""


DRILLS = {
    name: Drill(**entry)
    for name, entry in tomllib.loads((REPO / "tests/e2e/drills/drills.toml").read_text()).items()
}


def pytest_arguments(names: Sequence[str]) -> list[str]:
    """Return the pytest arguments that select these drills and show their output."""
    tests = [f"tests/e2e/test_drills.py::test_drill[{name}]" for name in names]
    return ["-m", "slow", "--capture=no", "--verbose", "--require-programs", *tests]


def main(argv: Sequence[str]) -> None:
    if argv and argv[0] == "chaos":  # The only drill with options of its own.
        os.execv(sys.executable, [sys.executable, "-m", "tests.chaos", *argv[1:]])
    parser = argparse.ArgumentParser("./run prove", description="List or run acceptance drills.")
    parser.add_argument("names", nargs="*", metavar="NAME", help='a drill to run, or "all"')
    names = parser.parse_args(argv).names
    if not names:
        for name, drill in DRILLS.items():
            heading = f"{name:<23} "
            print(
                textwrap.fill(
                    drill.description, 100, initial_indent=heading, subsequent_indent=" " * 24
                )
            )
        return
    if names == ["all"]:
        names = list(DRILLS)
    for name in names:
        if name not in DRILLS:
            similar = difflib.get_close_matches(name, DRILLS, n=1, cutoff=0.75)
            hint = f"Did you mean {similar[0]}?" if similar else "Run ./run prove to list them."
            parser.error(f"unknown drill: {name}. {hint}")
    os.execv(sys.executable, [sys.executable, "-m", "pytest", *pytest_arguments(names)])


if __name__ == "__main__":
    main(sys.argv[1:])
