"""Formats the DNS results as Markdown tables of CPU time per query, relative to BIND and Knot."""

from collections.abc import Sequence

from tests.bench.dns_stage import CASES
from tests.bench.report import ratio, table
from tests.bench.stats import Row

_COLUMN_TITLES = (
    *("server", "CPU µs a query", "lowest to highest", "x BIND", "x Knot", "queries/s"),
    *("core", "PSS MiB", "samples"),
)


def document(rows: Sequence[Row]) -> str:
    """Return all DNS tables, or an empty string if there are no rows."""
    parts = []
    for case in CASES:
        case_rows = [row for row in rows if row.case == case.name]
        if case_rows:
            bind, knot = (
                next((row.cpu_us for row in case_rows if row.proxy == name), None)
                for name in ("bind", "knot")
            )
            lines = [_line(row, bind, knot) for row in case_rows]
            parts += [f"### {case.name}: {case.description}", table(_COLUMN_TITLES, lines)]
    return "\n" + "\n\n".join(parts) + "\n" if parts else ""


def _line(row: Row, bind: float | None, knot: float | None) -> list[str]:
    discarded_note = f", {row.discarded} discarded" if row.discarded else ""
    errors = f", **{row.errors} errors**" if row.errors else ""
    return [
        row.proxy,
        f"{row.cpu_us:.2f}",
        f"{row.cpu_us_min:.2f} to {row.cpu_us_max:.2f}",
        ratio(row.cpu_us, bind),
        ratio(row.cpu_us, knot),
        f"{row.rps:.0f}",
        f"{100 * (row.used or 0):.0f} %",
        f"{row.pss_mib:.1f}",
        f"{row.samples}{discarded_note}{', noisy' if row.noisy else ''}{errors}",
    ]
