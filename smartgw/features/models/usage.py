"""Sums each caller's daily usage, and groups stored usage into reports."""

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields
from decimal import Decimal
from typing import Final, NamedTuple

from smartgw.base.table_quota import TableQuota
from smartgw.routing.model_catalog import COST_SCALE
from smartgw.telemetry.traffic_counts import OTHER, CallKey
from smartgw_hosts.protocol.strict_json import parse_object

MAX_ROWS: Final = 10_000
"""Maximum (app, caller) pairs per tenant, day and gateway. Additional pairs are aggregated."""
_GUARANTEED_ROWS: Final = 1_000
"""Rows guaranteed to each tenant, regardless of how many the other tenants use."""
MAX_DAYS: Final = 31
"""Maximum days kept in memory when they cannot be stored. The oldest is dropped first."""
MAX_DOCUMENT_BYTES: Final = 45_000
"""Maximum document size in bytes, so that its base64 form fits in a 64 KiB NATS message."""
_MAX_NUMBER: Final = 1 << 80
_MAX_NAME_LENGTH: Final = 1_024
_ROW_NUMBERS: Final = 8
"""The number of counters in each entry of `rows`. `denied` follows them unless it is 0."""


class UsageUnavailable(Exception):
    """The usage bucket is temporarily unreadable."""


class UsageKey(NamedTuple):
    """Identifies a row of a day.

    Attributes:
        tenant: the app's tenant when the call was made, so that a later owner of the app id does
            not see the row. Empty if it is not known; then only the platform sees the row.
        model: empty for requests without a model.
        group: the budget group of the caller's key when the call finished, or empty.
    """

    app_id: str
    caller: str
    model: str = ""
    tenant: str = ""
    group: str = ""


@dataclass(slots=True)
class UsageSums:
    """The totals of one row.

    Attributes:
        cached: the cached input tokens, which are included in `input`.
        estimated: calls whose cost is an estimate because the host reported no usage.
        cost: in 1/`COST_SCALE` of the currency unit.
        denied: see `TrafficCounts.denied`. It is not a sum, so reports omit it.
    """

    calls: int = 0
    refusals: int = 0
    units: int = 0
    input: int = 0
    cached: int = 0
    output: int = 0
    estimated: int = 0
    cost: int = 0
    denied: int = 0

    def add(self, numbers: Iterable[int]) -> None:
        """Add numbers in the order of the attributes, ignoring `denied`."""
        for name, number in zip(NUMBERS, numbers, strict=False):
            setattr(self, name, getattr(self, name) + number)

    @property
    def numbers(self) -> list[int]:
        """The numbers in the order of the attributes."""
        return [getattr(self, name) for name in NUMBERS]


NUMBERS: Final = tuple(field.name for field in fields(UsageSums) if field.name != "denied")


class _Day:
    """The rows of one day, shared among tenants."""

    def __init__(self) -> None:
        self.rows: dict[UsageKey, UsageSums] = {}
        self._pairs: set[UsageKey] = set()
        self._callers = TableQuota(MAX_ROWS, _GUARANTEED_ROWS)
        self._apps = TableQuota(MAX_ROWS, _GUARANTEED_ROWS)
        self._models = TableQuota(2 * MAX_ROWS, 2 * _GUARANTEED_ROWS)

    def row(self, key: UsageKey) -> UsageSums:
        """Return the row for a key, or an aggregated `(other)` row if a quota is exceeded.

        Models have a separate quota, so that a flood of model names cannot displace a caller's row.
        """
        if key not in self.rows:
            key = self._pair(key)._replace(model=key.model)
        if key not in self.rows and key.model not in ("", OTHER):
            if self._models.available(key.tenant):
                self._models.add(key.tenant)
            else:
                key = key._replace(model=OTHER)
        return self.rows.setdefault(key, UsageSums())

    def _pair(self, key: UsageKey) -> UsageKey:
        """Return the (app, caller) key to count under, aggregated if a quota is exceeded."""
        tenant = key.tenant
        for caller, quota in ((key.caller, self._callers), (OTHER, self._apps)):
            pair = UsageKey(key.app_id, caller, tenant=tenant, group=key.group)
            if pair not in self._pairs and quota.available(tenant):
                quota.add(tenant)
                self._pairs.add(pair)
            if pair in self._pairs:
                return pair
        caller = f"(tenant {tenant})" if tenant else OTHER
        return UsageKey(OTHER, caller, tenant=tenant, group=key.group)


class UsageBook:
    """In-memory usage for the days that are not yet stored, and for the current day.

    Attributes:
        changed: the days that have unsaved totals.
    """

    def __init__(self) -> None:
        self.changed: set[str] = set()
        self._days: dict[str, _Day] = {}

    def add(
        self,
        day: str,
        calls: Mapping[CallKey, Sequence[int]],
        tenants: Mapping[str, str] | None = None,
        groups: Mapping[str, str] | None = None,
        denied: Mapping[tuple[str, str], int] | None = None,
    ) -> None:
        """Add one reporting period's counts to a day.

        Args:
            tenants: the tenant of each app.
            groups: the budget group of each caller that has one.
            denied: see `TrafficCounts`.
        """
        if not calls:
            return
        if day not in self._days and len(self._days) >= MAX_DAYS:
            oldest = min(self._days)
            del self._days[oldest]
            self.changed.discard(oldest)
        rows = self._days.setdefault(day, _Day())
        for (app_id, caller, _, refused, model), numbers in calls.items():
            tenant = tenants.get(app_id, "") if tenants else ""
            group = groups.get(caller, "") if groups else ""
            requests, *others = numbers
            counts = (0, requests) if refused else (requests, 0)
            sums = rows.row(UsageKey(app_id, caller, model, tenant, group))
            sums.add((*counts, *others))
            if denied:
                sums.denied = max(sums.denied, denied.get((app_id, caller), 0))
        self.changed.add(day)

    def rows(self, day: str) -> Mapping[UsageKey, UsageSums]:
        """Return the sums of a day."""
        return self._days[day].rows if day in self._days else {}

    def documents(self, day: str) -> list[bytes]:
        """Return the sums of a day as JSON, in documents of limited size."""
        documents: list[bytes] = []
        rows: list[str] = []
        size = 0
        for key, sums in self.rows(day).items():
            row = _row(key, [*sums.numbers, sums.denied] if sums.denied else sums.numbers)
            if size + len(row) > MAX_DOCUMENT_BYTES:
                documents.append(_document(rows))
                rows = []
                size = 0
            rows.append(row)
            size += len(row) + 1
        return [*documents, _document(rows)] if rows else documents

    def forget(self, today: str) -> None:
        """Drop the days before `today` that have already been stored."""
        for day in [day for day in self._days if day < today and day not in self.changed]:
            del self._days[day]


def _row(key: UsageKey, numbers: Sequence[int]) -> str:
    return json.dumps([*key, *numbers], separators=(",", ":"))


def _document(rows: Iterable[str]) -> bytes:
    return f'{{"v":1,"rows":[{",".join(rows)}]}}'.encode()


def read_document(document: bytes) -> Iterator[tuple[UsageKey, list[int]]]:
    """Yield the rows of a usage document. Raises ValueError if its format is unsupported."""
    data = parse_object(document)
    rows = data.get("rows")
    if data.get("v") != 1 or not isinstance(rows, list):
        raise ValueError("unsupported usage document version")
    for row in rows:
        match row:
            case [str(app_id), str(caller), str(model), str(tenant), str(group), *numbers] if len(
                numbers
            ) in (_ROW_NUMBERS, _ROW_NUMBERS + 1):
                key = UsageKey(app_id, caller, model, tenant, group)
                yield key, [int(number) for number in numbers]
            case _:
                raise ValueError("invalid row format")


def filter_document(document: bytes, include: Callable[[UsageKey], bool]) -> bytes:
    """Rewrite an untrusted document with only the included rows. Raises ValueError.

    The result is always readable, so that one bad document cannot break everyone's reports.
    """
    try:
        entries = list(read_document(document))
    except (OverflowError, TypeError):
        raise ValueError("invalid row format") from None
    rows = []
    for key, numbers in entries:
        if not all(0 <= number < _MAX_NUMBER for number in numbers):
            raise ValueError("a number is out of range")
        if max(map(len, key)) > _MAX_NAME_LENGTH:
            raise ValueError("a name is too long")
        if include(key):
            rows.append(_row(key, numbers))
    if sum(map(len, rows)) > MAX_DOCUMENT_BYTES:
        raise ValueError(f"larger than {MAX_DOCUMENT_BYTES} bytes")
    return _document(rows)


DIMENSIONS: Final = {
    "day": "day",
    "tenant": "tenant",
    "app": "app_id",
    "caller": "caller",
    "model": "model",
}
"""Maps each `group_by` dimension to its column name."""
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
