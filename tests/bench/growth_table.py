"""The tables of `./run bench growth`, with a row for each figure and a column for each size."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tests.bench import report
from tests.bench.stats import Spread


@dataclass(frozen=True, slots=True)
class Figure:
    """A row of the table."""

    title: str
    unit: str
    decimals: int = 0

    def cell(self, values: Sequence[float]) -> str:
        spread = Spread.of(values)
        return report.with_range(spread, lambda value: f"{value:,.{self.decimals}f}", self.unit)


Results = Mapping[int, Mapping[Figure, Sequence[float]]]
"""The value of each round, by size and figure."""


def table(heading: str, results: Results) -> str:
    columns = list(results.values())
    lines = [
        [figure.title, *(figure.cell(column[figure]) for column in columns)]
        for figure in columns[0]
    ]
    return report.table([heading, *(f"{size:,}" for size in results)], lines)
