"""Prints the coverage of each package as a Markdown table, after a test run with `--cov`.

./run python -m tests.support.project.coverage_table
"""

import json
import tempfile
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path

from coverage import Coverage

_COUNTS = ("covered_lines", "num_statements", "covered_branches", "num_branches")


def packages_of(path: str) -> list[str]:
    """Return the packages that a source file counts for. The gateway's layers are listed too."""
    top, second, *rest = Path(path).parts
    if top != "smartgw":
        return [second]
    return [top, f"{top}.{second}"] if rest else [top]


def table(summaries: Mapping[str, Mapping[str, int]]) -> Iterator[str]:
    """Yield the table's lines, given each file's summary from coverage.py's JSON report."""
    totals: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for path, summary in summaries.items():
        for package in packages_of(path):
            totals[package].update({name: summary[name] for name in _COUNTS})
    yield "| Package | Statements | Branches |"
    yield "|---|--:|--:|"
    for package, total in sorted(totals.items()):
        statements = total["covered_lines"] / total["num_statements"]
        branches = total["covered_branches"] / total["num_branches"]
        yield f"| `{package}` | {statements:.1%} | {branches:.1%} |"


def main() -> None:
    measured = Coverage()
    measured.load()
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "coverage.json")
        measured.json_report(outfile=str(report))
        files = json.loads(report.read_text())["files"]
    print(*table({path: file["summary"] for path, file in files.items()}), sep="\n")


if __name__ == "__main__":
    main()
