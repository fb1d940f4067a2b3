"""Renders every published benchmark figure from docs/assets/performance.json.

Rendering depends only on that file, so `./run bench --render` repeats it without measuring.
"""

import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from tests.bench import plot, report
from tests.bench.cases import VARIED
from tests.bench.plot import OURS
from tests.bench.stats import Row

DATA = "docs/assets/performance.json"
CHART = "docs/assets/performance.svg"
PAGE = "docs/operations/results.md"
METHODS_PAGE = "docs/internals/benchmarks.md"
README = "README.md"

Key = tuple[str, str]
"""The case and the proxy of a row."""

_ONE_PROCESS = (VARIED, OURS)
_UNCOMPILED = (VARIED, "smartgw_python")
_MAX_ERROR_RATE = 0.001
"""Rows with more errors are left out, because an error can cost much less than a response."""
_SIZING_UTILIZATION = 0.5
_NO_RESULTS = "No results have been recorded for this version. `./run bench --chart` measures them."
_MISSING = "no result"


ROWS = frozenset(
    {
        *(setup.key(proxy) for setup in plot.SETUPS for proxy in plot.PROXIES),
        _UNCOMPILED,
    }
)
"""The rows behind the published figures. `./run bench --chart` measures only these."""


@dataclass(frozen=True, slots=True)
class Results:
    """The contents of the data file.

    Attributes:
        run: The `command`, `commit`, `release`, `date` and `method` of the run.
        rows: The measured rows among `ROWS`.
    """

    run: Mapping[str, str]
    machine: Mapping[str, str]
    rows: Sequence[Row]

    @classmethod
    def read(cls, root: Path) -> Self:
        """Read the data file of the repository at `root`."""
        data = json.loads((root / DATA).read_text())
        rows = [Row(**row) for row in data["rows"] if (row["case"], row["proxy"]) in ROWS]
        return cls(run=data["run"], machine=data["machine"], rows=rows)

    @property
    def usable(self) -> dict[Key, Row]:
        """The rows that may be published."""
        return {(row.case, row.proxy): row for row in self.rows if _is_usable(row)}

    def cpu_us(self, key: Key) -> float | None:
        """Return a row's CPU time per request, or None if it has no usable result."""
        row = self.usable.get(key)
        return None if row is None else row.cpu_us

    def caveats(self) -> list[str]:
        """Describe the rows that are missing, had errors or were measured on a busy machine."""
        measured = {(row.case, row.proxy): row for row in self.rows}
        caveats = []
        for case, proxy in sorted(ROWS):
            row = measured.get((case, proxy))
            if row is None:
                caveats.append(f"`{proxy}` was not measured in `{case}`.")
            elif not _is_usable(row):
                caveats.append(f"`{proxy}` is left out of `{case}`, with {row.errors} errors.")
            elif row.errors:
                caveats.append(f"`{proxy}` had {row.errors} errors in `{case}`.")
            if row is not None and row.local_fallback_share:
                caveats.append(
                    f"By the end of `{case}`, `{proxy}` had skipped Valkey for "
                    f"{row.local_fallback_share:.1%} of its rate limit checks, saving CPU time."
                )
        if noisy := sorted({f"`{row.case}`" for row in self.rows if row.noisy}):
            caveats.append(f"Other processes were using the machine during {', '.join(noisy)}.")
        return caveats


def _is_usable(row: Row) -> bool:
    # A sample lasts at least a second, so this underestimates the number of requests.
    requests = (row.rps or 0) * row.samples
    return bool(row.cpu_us) and row.errors <= _MAX_ERROR_RATE * requests


def render(root: Path) -> dict[Path, str]:
    """Return the up-to-date text of each file that shows figures. Nothing is written."""
    results = Results.read(root)
    rows = list(results.usable.values())
    page = (root / PAGE).read_text()
    for name, section in (
        ("results", _results),
        ("ratios", _ratios),
        ("sizing", _sizing),
        ("compiling", _compiling),
        ("conditions", _conditions),
    ):
        page = with_section(page, name, section(results) if rows else _NO_RESULTS)
    readme = with_section((root / README).read_text(), "ratios", _ratios(results))
    return {root / CHART: plot.svg(rows), root / PAGE: page, root / README: readme}


def with_section(page: str, name: str, text: str) -> str:
    """Return the page with `text` between the markers of the section `name`."""
    markers = (f"<!-- {name}: begin -->", f"<!-- {name}: end -->")
    return report.replace_section(page, f"{text}\n", markers)


def _microseconds(value: float | None) -> str:
    return _MISSING if value is None else f"{value:.0f} µs"


def _multiple(value: float | None, base: float | None) -> str:
    return f"{value / base:.2f}x" if value and base else _MISSING


def _cpu_with_range(row: Row | None) -> str:
    return _MISSING if row is None else report.with_range(row.cpu_spread, "{:.0f}".format, " µs")


def _results(results: Results) -> str:
    rows = results.usable
    lines = [
        [setup.title, *(_cpu_with_range(rows.get(setup.key(proxy))) for proxy in plot.PROXIES)]
        for setup in plot.SETUPS
    ]
    chart = os.path.relpath(CHART, Path(PAGE).parent)
    parts = [
        f"![CPU time per request of {', '.join(plot.PROXIES.values())}]({chart})",
        report.table(["CPU time per request", *plot.PROXIES.values()], lines),
    ]
    if caveats := results.caveats():
        parts.append("\n".join(f"- {caveat}" for caveat in caveats))
    return "\n\n".join(parts)


def _ratios(results: Results) -> str:
    """Return our CPU time in each setup, as a multiple of each other proxy's."""
    others = {proxy: title for proxy, title in plot.PROXIES.items() if proxy != OURS}
    lines = []
    for setup in plot.SETUPS:
        ours = results.cpu_us(setup.key(OURS))
        multiples = (_multiple(ours, results.cpu_us(setup.key(proxy))) for proxy in others)
        lines.append([setup.title, *multiples])
    return report.table(["CPU time per request, relative to", *others.values()], lines)


def _sizing(results: Results) -> str:
    lines = []
    for setup in plot.SETUPS:
        row = results.usable.get(setup.key(OURS))
        if row is None or not row.cpu_us:
            lines.append([setup.title, _MISSING, _MISSING])
            continue
        rate = float(f"{_SIZING_UTILIZATION * 1e6 / row.cpu_us:.2g}")  # two significant digits
        memory = f"{row.pss_mib:.0f} MiB" if row.pss_mib else _MISSING
        lines.append([setup.title, f"{rate:,.0f}", memory])
    rate_title = f"Requests per second per core, at {_SIZING_UTILIZATION:.0%} utilization"
    return report.table(["Setup", rate_title, "Memory of all processes (PSS)"], lines)


def _compiling(results: Results) -> str:
    uncompiled = results.cpu_us(_UNCOMPILED)
    compiled = results.cpu_us(_ONE_PROCESS)
    if uncompiled is None or compiled is None:
        return "The last run has no result for the gateway without compiled code."
    return (
        f"Without compiled code, a request to a direct host takes {_microseconds(uncompiled)} "
        f"instead of {_microseconds(compiled)} ({_multiple(uncompiled, compiled)})."
    )


def _conditions(results: Results) -> str:
    run = results.run
    origin = f"Measured on {run['date']} at commit {run['commit']} with `{run['command']}`."
    return f"{origin}\n{report.conditions(results.machine, run['method'])}"
