"""Maintains the table of results per release on the performance page.

The table has ratios to nginx, because releases are measured on different machines.
"""

from collections.abc import Sequence

from tests.bench import plot, report
from tests.bench.stats import Row


def with_release(page: str, release: str, rows: Sequence[Row]) -> str:
    """Return the page with a column for `release`, which replaces an earlier one of that name.

    Raises ValueError for a page without markers.
    """
    columns = _columns(page)
    bars = plot.charted(rows)
    columns[release] = {
        setup.title: report.ratio(row.cpu_us, bars[setup, "nginx"].cpu_us)
        for (setup, proxy), row in bars.items()
        if proxy == plot.OURS and (setup, "nginx") in bars
    }
    cases = dict.fromkeys(case for column in columns.values() for case in column)
    lines = [[case, *(column.get(case, "") for column in columns.values())] for case in cases]
    return report.replace_section(page, report.table(["case", *columns], lines) + "\n")


def _columns(page: str) -> dict[str, dict[str, str]]:
    titles, _rule, *lines = (
        [cell.strip() for cell in line[1:-1].split("|")]
        for line in page.partition(report.BEGIN)[2].partition(report.END)[0].splitlines()
        if line.startswith("|")
    )
    return {
        release: {line[0]: line[index] for line in lines}
        for index, release in enumerate(titles[1:], 1)
    }
