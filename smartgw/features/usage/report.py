"""Groups stored usage into reports, and formats them as JSON and CSV."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Final

from smartgw.features.usage.formats import UsageTable
from smartgw.routing.model_catalog import COST_SCALE
from smartgw.telemetry.usage_row import NUMBERS

DIMENSIONS: Final = {
    "day": "day",
    "tenant": "tenant",
    "app": "app_id",
    "hostname": "hostname",
    "caller": "caller",
    "model": "model",
}
"""Maps each `group_by` dimension to its column name."""
_DEFAULT_DIMENSIONS: Final = ("day", "tenant", "app", "caller", "model")
_FORMULA: Final = re.compile(r"""(?:^|(?<=[;,]))(?=[\s"]*[-=+@\uff0b\uff0d\uff1d\uff20])""")
"""The start of a formula. Spreadsheets in many locales also start a new cell at a semicolon."""

type Cell = str | int | Decimal | None
Group = tuple[str, ...]
"""The labels of a row."""


def read_group_by(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of dimensions, which may be empty. Raises ValueError."""
    names = tuple(text.split(",")) if text else _DEFAULT_DIMENSIONS
    if not {*names} <= DIMENSIONS.keys() or len({*names}) < len(names):
        raise ValueError(f"must list one or more of {', '.join(DIMENSIONS)}, such as tenant,app")
    return names


class _Positions(dict[Group, int]):
    """Numbers the groups of a report from 1. All groups outside of its range share the position 0.

    Attributes:
        last: The last group of the range, or None while it has no end.
        used: The highest position that has been given out.
    """

    def __init__(self, after: Group) -> None:
        super().__init__()
        self.last: Group | None = None
        self.used = 0
        self._after = after

    def __missing__(self, group: Group) -> int:
        if group <= self._after or (self.last is not None and group > self.last):
            return 0
        self.used += 1
        self[group] = self.used
        return self.used


class UsageReport:
    """Sums of usage, grouped by some of the `DIMENSIONS`.

    To bound its memory, a report keeps only the first `max_rows` groups that sort after `after`.

    Attributes:
        labels: the names of the cells that identify a row.
    """

    def __init__(self, group_by: Sequence[str], max_rows: int, after: Group = ()) -> None:
        self.labels = tuple(DIMENSIONS[name] for name in group_by)
        self._max_rows = max_rows
        self._positions = _Positions(after)
        self._sums = {name: [0] for name in NUMBERS}

    @property
    def cut_after(self) -> Group | None:
        """The last group if `trim` has dropped later ones, or None if the report is complete."""
        return self._positions.last

    @property
    def total(self) -> dict[str, Cell]:
        """The sum of all usage that was added, including that of the groups that are left out."""
        return _amounts(map(sum, self._sums.values()))

    def add(self, day: str, table: UsageTable) -> None:
        """Add stored rows. This works on whole columns, because a month can have a million rows."""
        labels = [
            [day] * table.length if name == "day" else table.labels(name) for name in self.labels
        ]
        positions = list(map(self._positions.__getitem__, zip(*labels, strict=True)))
        for name, sums in self._sums.items():
            sums += [0] * (self._positions.used + 1 - len(sums))
            if name in table.columns:
                for position, number in zip(positions, table.numbers(name), strict=True):
                    sums[position] += number

    def trim(self) -> None:
        """Drop the groups beyond `max_rows`. Call this regularly, and after the last `add`."""
        positions = self._positions
        if len(positions) <= self._max_rows:
            return
        kept = (sorted(positions))[: self._max_rows]
        before = [positions[group] for group in kept]
        for name, sums in self._sums.items():
            kept_sums = list(map(sums.__getitem__, before))
            self._sums[name] = [sum(sums) - sum(kept_sums), *kept_sums]
        positions.clear()
        for position, group in enumerate(kept, 1):
            positions[group] = position
        positions.used = len(kept)
        positions.last = kept[-1]

    def rows(self) -> Iterator[dict[str, Cell]]:
        """Yield the groups in sorted order."""
        for group, position in sorted(self._positions.items()):
            labels: dict[str, Cell] = dict(zip(self.labels, group, strict=True))
            yield labels | _amounts([sums[position] for sums in self._sums.values()])


def _amounts(numbers: Iterable[int]) -> dict[str, Cell]:
    """Return sums by name, with the cost in currency units."""
    sums = dict(zip(NUMBERS, numbers, strict=True))
    return {**sums, "cost": Decimal(sums["cost"]) / COST_SCALE}


def json_row(row: Mapping[str, Cell]) -> dict[str, str | float | None]:
    """Return a row with values that JSON can hold."""
    return {name: float(cell) if isinstance(cell, Decimal) else cell for name, cell in row.items()}


def csv_line(cells: Iterable[Cell]) -> str:
    """Return one CSV record (RFC 4180) in which no cell is a spreadsheet formula.

    Callers choose their token subjects and model names, so text that would start a formula gets
    a leading apostrophe, as OWASP recommends.
    """
    return ",".join(map(_csv_cell, cells)) + "\r\n"


def _csv_cell(cell: Cell) -> str:
    if cell is None:
        return ""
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
