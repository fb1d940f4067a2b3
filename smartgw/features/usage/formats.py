"""The rows of usage, and the two formats in which they are stored.

A *document* lists rows as JSON. Budgets follow these documents, remote gateways submit them, and
they hold all usage that 0.1.0 recorded. A *table* is compressed and arranged by column, so that a
report can sum a month of every app quickly.
"""

import json
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Self

from smartgw.routing.access_config import budget_group_name
from smartgw_hosts.protocol.strict_json import parse_object

MAX_DAYS: Final = 31
"""Maximum days kept in memory when they cannot be stored. The oldest is dropped first."""
MAX_DOCUMENT_BYTES: Final = 45_000
"""Maximum document size in bytes, so that its base64 form fits in a 64 KiB NATS message."""
_MAX_NUMBER: Final = 1 << 80
_MAX_NAME_LENGTH: Final = 1_024
_ROW_NUMBERS: Final = 8
"""The number of counters in each entry of `rows`. `denied` follows them unless it is 0."""
_TABLE_VERSION: Final = 2


class UsageUnavailable(Exception):
    """The usage bucket is temporarily unreadable."""


class UsageKey(NamedTuple):
    """Identifies a row of a day.

    Attributes:
        tenant: the app's tenant when the call was made, so that a later owner of the app id does
            not see the row. Empty if it is not known; then only the platform sees the row.
        model: empty for requests without a model.
        group: the name of the key's budget group when the call finished, or empty.
        hostname: the app's name or wildcard that the client used. Empty if it was not recorded.
    """

    app_id: str
    caller: str
    model: str = ""
    tenant: str = ""
    group: str = ""
    hostname: str = ""


class UsageSums(NamedTuple):
    """The totals of one row.

    Attributes:
        cached: the cached input tokens, which are included in `input`.
        estimated: calls whose cost is an estimate because the host reported no usage.
        cost: in 1/`COST_SCALE` of the currency unit.
        bytes_received, bytes_sent: the body bytes from and to clients.
        denied: the units of the largest call that a daily or monthly budget rejected. It is not a
            sum, so reports omit it.
    """

    calls: int = 0
    refusals: int = 0
    units: int = 0
    input: int = 0
    cached: int = 0
    output: int = 0
    estimated: int = 0
    cost: int = 0
    bytes_received: int = 0
    bytes_sent: int = 0
    denied: int = 0


NUMBERS: Final = tuple(name for name in UsageSums._fields if name != "denied")
"""The fields that reports sum."""
Row = tuple[UsageKey, Sequence[int]]
"""A key, and numbers in the order of `UsageSums`."""


def write_document(rows: Iterable[Row]) -> bytes:
    """Encode rows as a document.

    Hostnames and bytes are in a separate list, `traffic`, because 0.1.0 rejects longer rows.
    """
    entries = []
    traffic = []
    for key, numbers in rows:
        sums = UsageSums(*numbers)
        denied = [sums.denied] if sums.denied else []
        labels = (key.app_id, key.caller, key.model, key.tenant, key.group)
        entries.append([*labels, *sums[:_ROW_NUMBERS], *denied])
        traffic.append([key.hostname, sums.bytes_received, sums.bytes_sent])
    return _json({"v": 1, "rows": entries, "traffic": traffic})


def read_document(document: bytes) -> Iterator[tuple[UsageKey, UsageSums]]:
    """Yield the rows of a usage document. Raises ValueError if its format is unsupported."""
    data = parse_object(document)
    rows = data.get("rows")
    if data.get("v") != 1 or not isinstance(rows, list):
        raise ValueError("unsupported usage document version")
    traffic = data.get("traffic", [["", 0, 0]] * len(rows))
    if not isinstance(traffic, list) or len(traffic) != len(rows):
        raise ValueError("invalid row format")
    for entries in zip(rows, traffic, strict=True):
        match entries:
            case (
                [str(app_id), str(caller), str(model), str(tenant), str(group), *numbers],
                [str(hostname), received, sent],
            ) if len(numbers) in (_ROW_NUMBERS, _ROW_NUMBERS + 1):
                numbers[_ROW_NUMBERS:_ROW_NUMBERS] = received, sent
                # Builds between 0.1.0 and 0.2.0 stored the group's ID instead of its name.
                key = UsageKey(app_id, caller, model, tenant, budget_group_name(group), hostname)
                yield key, UsageSums(*map(int, numbers))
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
        if not all(0 <= number < _MAX_NUMBER for number in sums):
            raise ValueError("a number is out of range")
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
    def of(cls, rows: Sequence[Row]) -> Self:
        """Return the table of some rows."""
        labels = zip(UsageKey._fields, zip(*(key for key, _ in rows), strict=True), strict=False)
        sums = zip(NUMBERS, zip(*(numbers for _, numbers in rows), strict=True), strict=False)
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
