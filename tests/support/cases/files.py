"""Reads case files."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Outcome = tuple[str, object, object]
"""The case name, the expected result and the actual result."""


def rows(file: Path) -> Iterator[list[str]]:
    """Yield the rows of a TSV file without its header."""
    for line in file.read_text("utf-8").split("\n")[1:]:
        if line.strip():
            yield line.split("\t")


def lines(file: Path) -> Iterator[dict[str, Any]]:
    """Yield the objects of a JSON Lines file."""
    for line in file.read_bytes().splitlines():
        if line.strip():
            yield json.loads(line)


def first_case_has(file: Path, field: str) -> bool:
    """Return whether the first case in a JSON array or a JSON Lines file has a field."""
    try:
        cases = lines(file) if file.suffix == ".jsonl" else json.loads(file.read_bytes())
        first = next(iter(cases), None)
    except ValueError, TypeError:
        return False
    return isinstance(first, dict) and field in first
