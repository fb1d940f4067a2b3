"""Groups stored usage into a report, and formats the report as CSV (contract 14.22)."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Final

from smartgw.features.metering.usage import NUMBERS, UsageKey, UsageSums
from smartgw.routing.model_catalogue import COST_SCALE

DIMENSIONS: Final = {
    "day": "day",
    "tenant": "tenant",
    "app": "app_id",
    "caller": "caller",
    "model": "model",
}
"""Maps what a report can be grouped by to the name of its column."""
_FORMULA: Final = re.compile(r"""(?:^|(?<=[;,]))(?=[\s"]*[-=+@\uff0b\uff0d\uff1d\uff20])""")
"""The start of a formula. Spreadsheets in many locales also start a new cell at a semicolon."""

Cell = str | int | Decimal


def read_group_by(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of dimensions. An empty text means all. Raises ValueError."""
    names = tuple(text.split(",")) if text else tuple(DIMENSIONS)
    if not {*names} <= DIMENSIONS.keys() or len({*names}) < len(names):
        raise ValueError(f"must list one or more of {', '.join(DIMENSIONS)}, such as model,caller")
    return names


class UsageReport:
    """Sums of usage, grouped by some of the `DIMENSIONS`.

    Attributes:
        columns: the names of the cells of each row.
        complete: False if there were more than `max_rows` groups, and later ones are missing.
        total: the sum of all usage that was added, including that of missing groups.
    """

    def __init__(self, group_by: Sequence[str], max_rows: int) -> None:
        self.columns = (*(DIMENSIONS[name] for name in group_by), *NUMBERS)
        self.complete = True
        self.total = UsageSums()
        self._positions = [[*DIMENSIONS].index(name) for name in group_by]
        self._max_rows = max_rows
        self._groups: dict[tuple[str, ...], UsageSums] = {}

    def add(self, day: str, key: UsageKey, sums: UsageSums) -> None:
        """Add one stored row."""
        values = (day, key.tenant, key.app_id, key.caller, key.model)
        group = tuple(values[position] for position in self._positions)
        numbers = sums.numbers
        self.total.add(numbers)
        if group in self._groups or len(self._groups) < self._max_rows:
            self._groups.setdefault(group, UsageSums()).add(numbers)
        else:
            self.complete = False

    def rows(self) -> Iterator[dict[str, Cell]]:
        """Yield the groups in sorted order."""
        for group in sorted(self._groups):
            labels: dict[str, Cell] = dict(zip(self.columns, group, strict=False))
            yield labels | amounts(self._groups[group])


def amounts(sums: UsageSums) -> dict[str, Cell]:
    """Return the sums by name, with the cost in currency units."""
    numbers: dict[str, Cell] = dict(zip(NUMBERS, sums.numbers, strict=True))
    numbers["cost"] = Decimal(sums.cost) / COST_SCALE
    return numbers


def json_row(row: Mapping[str, Cell]) -> dict[str, str | float]:
    """Return a row with values that JSON can hold."""
    return {name: float(cell) if isinstance(cell, Decimal) else cell for name, cell in row.items()}


def csv_line(cells: Iterable[Cell]) -> str:
    """Return one CSV record (RFC 4180) in which no cell is a spreadsheet formula.

    Callers choose their token subjects and model names, so text that would start a formula gets
    a leading apostrophe, as OWASP recommends.
    """
    return ",".join(map(_csv_cell, cells)) + "\r\n"


def _csv_cell(cell: Cell) -> str:
    if isinstance(cell, Decimal):
        return f"{cell:f}"
    if isinstance(cell, int):
        return str(cell)
    if not cell.isprintable():
        cell = "".join(char if char.isprintable() else "?" for char in cell)
    cell = _FORMULA.sub("'", cell)
    if "," in cell or '"' in cell:
        return '"' + cell.replace('"', '""') + '"'
    return cell
