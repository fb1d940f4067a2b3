"""The two formats in which rows of usage are stored.

A *document* lists rows as JSON. Budgets follow these documents, remote gateways submit them, and
they hold all usage that 0.1.0 recorded. A *table* is compressed and arranged by column, so that a
report can sum a month of every app quickly.

The entries of a document's `rows` and `traffic` are positional, and earlier releases reject longer
ones. All other fields are in its `columns`, by name, as in a table. A reader skips the columns
that it does not know, so gateways of two releases can share the bucket.
"""

import json
import re
import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, Final, Self

from smartgw.routing.access_config import budget_group_name
from smartgw.telemetry.usage_row import NUMBERS, MeteredUsage, UsageKey, UsageSums
from smartgw_hosts.protocol.strict_json import parse_object

MAX_DAYS: Final = 31
"""Maximum days kept in memory when they cannot be stored. The oldest is dropped first."""
MAX_DOCUMENT_BYTES: Final = 45_000
"""Maximum document size in bytes, so that its base64 form fits in a 64 KiB NATS message."""
_MAX_NUMBER: Final = 1 << 80
_MAX_NAME_LENGTH: Final = 1_024
_ROW_NUMBERS: Final = (
    "calls",
    "refusals",
    "units",
    "input",
    "cached",
    "output",
    "estimated",
    "cost",
)
"""The numbers in each entry of `rows`. `denied` follows them unless it is 0."""
_NAMED_NUMBERS: Final = tuple(
    name for name in NUMBERS if name not in (*_ROW_NUMBERS, "bytes_received", "bytes_sent")
)
_labels_in_rows: Final = attrgetter("app_id", "caller", "model", "tenant", "group")
_numbers_in_rows: Final = attrgetter(*_ROW_NUMBERS)
_summed_numbers: Final = attrgetter(*NUMBERS)
_TIME: Final = re.compile(r"[0-9]{1,12}(\.[0-9]{1,9})?")
_TABLE_VERSION: Final = 2


class UsageUnavailable(Exception):
    """The usage bucket is temporarily unreadable."""


def write_document(rows: Sequence[MeteredUsage]) -> bytes:
    """Encode rows as a document."""
    entries = []
    traffic = []
    for key, sums in rows:
        denied = [sums.denied] if sums.denied else []
        entries.append([*_labels_in_rows(key), *_numbers_in_rows(sums), *denied])
        traffic.append([key.hostname, sums.bytes_received, sums.bytes_sent])
    document: dict[str, object] = {"v": 1, "rows": entries, "traffic": traffic}
    columns = {name: [getattr(sums, name) for _, sums in rows] for name in _NAMED_NUMBERS}
    columns["since"] = [key.since for key, _ in rows]
    if used := {name: cells for name, cells in columns.items() if any(cells)}:
        document["columns"] = used
    return _json(document)


def read_document(document: bytes) -> Iterator[MeteredUsage]:
    """Yield the rows of a usage document. Raises ValueError if its format is unsupported."""
    data = parse_object(document)
    rows = data.get("rows")
    if data.get("v") != 1 or not isinstance(rows, list):
        raise ValueError("unsupported usage document version")
    traffic = data.get("traffic", [["", 0, 0]] * len(rows))
    columns = data.get("columns", {})
    if not isinstance(columns, dict):
        raise ValueError("invalid row format")
    names = [name for name in _NAMED_NUMBERS if name in columns]
    lists = [
        rows,
        traffic,
        columns.get("since", [""] * len(rows)),
        *(columns[name] for name in names),
    ]
    if not all(isinstance(cells, list) and len(cells) == len(rows) for cells in lists):
        raise ValueError("invalid row format")
    for entries in zip(*lists, strict=True):
        match entries:
            case (
                [str(app_id), str(caller), str(model), str(tenant), str(group), *numbers],
                [str(hostname), received, sent],
                str(since),
                *named,
            ) if len(numbers) - len(_ROW_NUMBERS) in (0, 1):
                # Builds between 0.1.0 and 0.2.0 stored the group's ID instead of its name.
                group = budget_group_name(group)
                key = UsageKey(app_id, caller, model, tenant, group, hostname, since)
                cells = {
                    **dict(zip((*_ROW_NUMBERS, "denied"), numbers, strict=False)),
                    **dict(zip(names, named, strict=True)),
                    "bytes_received": received,
                    "bytes_sent": sent,
                }
                yield key, UsageSums(**{name: int(cell) for name, cell in cells.items()})
            case _:
                raise ValueError("invalid row format")


def filter_document(document: bytes, include: Callable[[UsageKey], bool]) -> bytes:
    """Rewrite an untrusted document with only the included rows. Raises ValueError.

    The result is always readable, so that one bad document cannot break everyone's reports.
    """
    try:
        rows = list(read_document(document))
    except OverflowError, TypeError:
        raise ValueError("invalid row format") from None
    for key, sums in rows:
        if not all(0 <= number < _MAX_NUMBER for number in (*_summed_numbers(sums), sums.denied)):
            raise ValueError("a number is out of range")
        if key.since and not _TIME.fullmatch(key.since):
            raise ValueError("a time is invalid")
        if max(map(len, key)) > _MAX_NAME_LENGTH:
            raise ValueError("a name is too long")
    included = [row for row in rows if include(row[0])]
    content = write_document(included)
    if len(content) > MAX_DOCUMENT_BYTES and not any(key.hostname for key, _ in included):
        # The sender filled the document without `traffic`, so there is no room to add it.
        content = _json({"v": 1, "rows": json.loads(content)["rows"]})
    if len(content) > MAX_DOCUMENT_BYTES + len(write_document(())):
        raise ValueError(f"larger than {MAX_DOCUMENT_BYTES} bytes")
    return content


@dataclass(frozen=True, slots=True)
class UsageTable:
    """Rows by column.

    Attributes:
        columns: the fields of `UsageKey` and `NUMBERS`. A column whose cells are all equal is a
            single value, and is omitted if that value is empty or 0.
    """

    length: int
    columns: dict[str, Any]

    @classmethod
    def of(cls, rows: Sequence[MeteredUsage]) -> Self:
        """Return the table of some rows."""
        labels = zip(UsageKey._fields, zip(*(key for key, _ in rows), strict=True), strict=False)
        numbers = (_summed_numbers(sums) for _, sums in rows)
        sums = zip(NUMBERS, zip(*numbers, strict=True), strict=False)
        columns: dict[str, Any] = {}
        for name, cells in (*labels, *sums):
            if cells.count(cells[0]) < len(cells):
                columns[name] = list(cells)
            elif cells[0]:
                columns[name] = cells[0]
        return cls(len(rows), columns)

    @classmethod
    def decode(cls, content: bytes) -> Self:
        """Parse the result of `encode`. Raises ValueError."""
        try:
            data = json.loads(zlib.decompress(content))
        except zlib.error as error:
            raise ValueError(f"invalid usage table: {error}") from None
        match data:
            case {"v": version, "length": int(length), "columns": dict(columns)} if (
                version == _TABLE_VERSION
            ):
                return cls(length, columns)
        raise ValueError("unsupported usage table version")

    def encode(self) -> bytes:
        """Return the stored form."""
        data = {"v": _TABLE_VERSION, "length": self.length, "columns": self.columns}
        return zlib.compress(_json(data))

    def labels(self, name: str) -> list[str]:
        """Return the cells of a field of `UsageKey`."""
        cells = self.columns.get(name, "")
        return cells if isinstance(cells, list) else [cells] * self.length

    def numbers(self, name: str) -> list[int]:
        """Return the cells of a field in `NUMBERS`."""
        cells = self.columns.get(name, 0)
        return cells if isinstance(cells, list) else [cells] * self.length

    def with_labels(self, name: str, cells: list[str]) -> UsageTable:
        """Return the table with other cells in a field of `UsageKey`."""
        return UsageTable(self.length, self.columns | {name: cells})

    def where(self, name: str, is_wanted: Callable[[str], bool]) -> UsageTable:
        """Return the rows whose label in a column is wanted."""
        kept = [index for index, label in enumerate(self.labels(name)) if is_wanted(label)]
        columns = {
            column: [cells[index] for index in kept] if isinstance(cells, list) else cells
            for column, cells in self.columns.items()
        }
        return UsageTable(len(kept), columns)


def _json(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()
