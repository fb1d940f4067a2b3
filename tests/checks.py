"""One acceptance check: its promise, and how it is shown and run. tests/prove.py lists them all."""

import json
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

REPO = Path(__file__).parents[1]


@dataclass(frozen=True, slots=True)
class Check:
    """One promise: its name, the sentence, and the command whose last line is the figure."""

    name: str
    sentence: str
    argv: tuple[str, ...]


def pytest(*paths: str) -> tuple[str, ...]:
    """Return the command that runs these tests."""
    return ("python", "-m", "pytest", "-q", *paths)


def drill(name: str, *options: str) -> tuple[str, ...]:
    """Return the command that runs a drill."""
    return ("python", "-m", f"tests.drills.{name}", *options)


def show(checks: Sequence[Check], *, as_json: bool) -> None:
    """Print the checks with the commands behind them."""
    if as_json:
        found = [{"name": c.name, "sentence": c.sentence, "argv": list(c.argv)} for c in checks]
        print(json.dumps({"checks": found}))
        return
    for check in checks:
        print(f"{check.name:<16} {check.sentence}\n{'':<16} $ {' '.join(check.argv)}")


def run(check: Check, *, quiet: bool) -> dict[str, object]:
    """Run one check, its output passed on as it comes; returns what came of it."""
    if not quiet:
        print(f"# {check.name}: {check.sentence}", flush=True)
    argv = [sys.executable if part == "python" else part for part in check.argv]
    figure = ""
    started = time.monotonic()
    with subprocess.Popen(
        argv, cwd=REPO, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        assert process.stdout is not None
        for line in process.stdout:
            figure = line.strip() or figure
            if not quiet:
                print(line, end="", flush=True)
    return {
        "name": check.name,
        # A drill that lacks a tool has shown nothing.
        "passed": process.returncode == 0 and not figure.startswith("skipped:"),
        "figure": figure,
        "seconds": round(time.monotonic() - started, 1),
    }
