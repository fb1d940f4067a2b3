"""Sums one process's usage by day, and divides it into parts that fit in a NATS message."""

import json
import zlib
from collections.abc import Iterator
from itertools import chain
from typing import Final

from smartgw.base.table_quota import TableQuota
from smartgw.features.usage.formats import (
    MAX_DAYS,
    MAX_DOCUMENT_BYTES,
    UsageTable,
    write_document,
)
from smartgw.features.usage.index import (
    INDEXED_COLUMNS,
    encode_index,
    index_entry,
    section_of,
)
from smartgw.telemetry.traffic_counts import ANONYMOUS, OTHER
from smartgw.telemetry.usage_row import MeteredUsage, UsageKey, UsageSums

MAX_ROWS: Final = 10_000
"""Maximum (app, caller) pairs per tenant, day and gateway. Additional pairs are aggregated."""
MAX_CONFIGURED_ROWS: Final = 100_000
"""The same for the rows of apps without a caller, and for those of hostnames."""
_GUARANTEED_ROWS: Final = 1_000
"""Rows guaranteed to each tenant, regardless of how many the other tenants use."""
SHARDS: Final = 64
"""Tenants are spread over this many series of tables, so that one tenant's report reads little.
Stored keys depend on this number.
"""
_NUMBER_BYTES: Final = 120
"""The room for a row's numbers, which keep growing after the row has been given to a part."""


def shard_of(tenant: str) -> int:
    """Return the shard that holds a tenant's rows."""
    return zlib.crc32(tenant.encode(errors="replace")) % SHARDS


class Part:
    """Rows that are stored together. A row never moves, so a reader cannot see it twice.

    Attributes:
        shard: the shard of a part that is stored as a table, or None for a document.
        number: the part's position among those of its day and shard.
    """

    def __init__(self, day: str, shard: int | None, number: int) -> None:
        self.day = day
        self.shard = shard
        self.number = number
        self.rows: list[MeteredUsage] = []
        self.size = 0

    def encode(self) -> bytes:
        """Return the stored form."""
        if self.shard is None:
            return write_document(self.rows)
        return UsageTable.of(self.rows).encode()


class IndexPart(Part):
    """Entries of the index that are stored together. `shard` is their section."""

    def __init__(self, day: str, section: int, number: int) -> None:
        super().__init__(day, section, number)
        self.entries = bytearray()

    def encode(self) -> bytes:
        return encode_index(bytes(self.entries))


class _Row:
    """The running totals of a key, and the parts that contain them."""

    __slots__ = ("document", "key", "sums", "table")

    def __init__(self, key: UsageKey) -> None:
        self.key = key
        self.sums = UsageSums()
        self.table: Part | None = None
        self.document: Part | None = None


class _Day:
    """The rows of one day, shared among tenants. Its parts are numbered from `first_number`."""

    def __init__(self, day: str, first_number: int) -> None:
        self.rows: dict[UsageKey, _Row] = {}
        self.parts: dict[int | None, list[Part]] = {}
        self.index: dict[int, list[IndexPart]] = {}
        self._day = day
        self._first_number = first_number
        self._pairs: set[UsageKey] = set()
        self._model_rows: set[UsageKey] = set()
        self._anonymous = TableQuota(MAX_CONFIGURED_ROWS, _GUARANTEED_ROWS)
        self._hostnames = TableQuota(MAX_CONFIGURED_ROWS, _GUARANTEED_ROWS)
        self._callers = TableQuota(MAX_ROWS, _GUARANTEED_ROWS)
        self._apps = TableQuota(MAX_ROWS, _GUARANTEED_ROWS)
        self._models = TableQuota(2 * MAX_ROWS, 2 * _GUARANTEED_ROWS)

    def row(self, key: UsageKey) -> _Row:
        """Return the row for a key, or an aggregated `(other)` row if a quota is exceeded.

        Models and hostnames have separate quotas, so that they cannot displace a caller's row.
        """
        hostname, since = key.hostname, key.since
        key = self._pair(key)._replace(model=key.model)
        if key.model not in ("", OTHER) and key not in self._model_rows:
            if _take(self._models, key.tenant):
                self._model_rows.add(key)
            else:
                key = key._replace(model=OTHER)
        key = key._replace(hostname=hostname, since=since)
        if key not in self.rows and not _take(self._hostnames, key.tenant):
            key = key._replace(hostname=OTHER)
        if key not in self.rows:
            self.rows[key] = _Row(key)
        return self.rows[key]

    def place(self, row: _Row, shard: int | None) -> Part:
        """Add a row to the last part of a series, or to a new part if that is full."""
        size = len(json.dumps(row.key)) + _NUMBER_BYTES
        parts = self.parts.setdefault(shard, [])
        if not parts or parts[-1].size + size > MAX_DOCUMENT_BYTES:
            parts.append(Part(self._day, shard, self._first_number + len(parts)))
        part = parts[-1]
        part.rows.append((row.key, row.sums))
        part.size += size
        return part

    def add_to_index(self, key: UsageKey, shard: int) -> Iterator[IndexPart]:
        """Note that a shard has a key's names, and yield the parts that this changes."""
        for column in INDEXED_COLUMNS:
            name = getattr(key, column)
            section = section_of(name)
            entry = index_entry(name, shard)
            parts = self.index.setdefault(section, [])
            if any(entry in part.entries for part in parts):
                continue
            if not parts or len(parts[-1].entries) + len(entry) > MAX_DOCUMENT_BYTES:
                parts.append(IndexPart(self._day, section, self._first_number + len(parts)))
            parts[-1].entries += entry
            yield parts[-1]

    def _pair(self, key: UsageKey) -> UsageKey:
        """Return the (app, caller) key to count under, aggregated if a quota is exceeded."""
        tenant = key.tenant
        own_quota = self._anonymous if key.caller == ANONYMOUS else self._callers
        for caller, quota in ((key.caller, own_quota), (OTHER, self._apps)):
            pair = UsageKey(key.app_id, caller, tenant=tenant, group=key.group)
            if pair in self._pairs or _take(quota, tenant):
                self._pairs.add(pair)
                return pair
        caller = f"(tenant {tenant})" if tenant else OTHER
        return UsageKey(OTHER, caller, tenant=tenant, group=key.group)


def _take(quota: TableQuota, tenant: str) -> bool:
    """Charge a row to a tenant. Return False if its share is used up."""
    if not quota.available(tenant):
        return False
    quota.add(tenant)
    return True


class UsageBook:
    """In-memory usage for the days that are not yet stored, and for the current day.

    Tables hold every row. Documents repeat the rows that budgets may need.

    Args:
        is_remote: Whether the gateway submits its usage as documents, which then hold every row.

    Attributes:
        changed: the parts that have unsaved totals.
    """

    def __init__(self, *, is_remote: bool = False) -> None:
        self.changed: set[Part] = set()
        self._is_remote = is_remote
        self._days: dict[str, _Day] = {}
        self._next_numbers: dict[str, int] = {}
        """By dropped day, so that new parts replace no stored ones if the clock is set back."""

    def add(self, day: str, key: UsageKey, sums: UsageSums) -> None:
        """Add to a row of a day."""
        rows = self._days.get(day) or self._start_day(day)
        row = rows.rows.get(key) or rows.row(key)
        row.sums.add(sums)
        if row.table is None:
            shard = shard_of(row.key.tenant)
            row.table = rows.place(row, shard)
            if not self._is_remote:
                self.changed.update(rows.add_to_index(row.key, shard))
        if not self._is_remote:
            self.changed.add(row.table)
        is_spending = row.key.caller != ANONYMOUS or row.sums.units
        if row.document is None and (is_spending or self._is_remote):
            row.document = rows.place(row, None)
        if row.document is not None:
            self.changed.add(row.document)

    def tables(self, day: str) -> list[Part]:
        """Return the parts that together hold each row of a day once."""
        series = self._days[day].parts if day in self._days else {}
        return [part for shard, parts in series.items() if shard is not None for part in parts]

    def index(self, day: str, section: int) -> list[IndexPart]:
        """Return a section of the index of a day's `tables`."""
        return list(self._days[day].index.get(section, ())) if day in self._days else []

    def take_changed(self) -> Iterator[Part]:
        """Yield the changed parts, documents first. Add a part back if it cannot be stored."""
        for part in sorted(self.changed, key=_write_order):
            self.changed.discard(part)
            yield part

    def mark_changed(self, day: str) -> None:
        """Have a whole day stored again."""
        self.changed.update(self._parts(day))

    def forget(self, today: str) -> None:
        """Drop the days before `today` that have already been stored."""
        unsaved = {part.day for part in self.changed}
        for day in [day for day in self._days if day < today and day not in unsaved]:
            self._drop(day)

    def _parts(self, day: str) -> list[Part]:
        if (rows := self._days.get(day)) is None:
            return []
        return [*chain(*rows.parts.values()), *chain(*rows.index.values())]

    def _start_day(self, day: str) -> _Day:
        if len(self._days) >= MAX_DAYS:
            self._drop(min(self._days))
        self._days[day] = _Day(day, self._next_numbers.get(day, 0))
        return self._days[day]

    def _drop(self, day: str) -> None:
        parts = self._parts(day)
        self._next_numbers[day] = max(part.number for part in parts) + 1
        self.changed.difference_update(parts)
        del self._days[day]


def _write_order(part: Part) -> tuple[bool, str, bool]:
    """Put documents first, because budgets wait for them, and the index before its tables."""
    return part.shard is not None, part.day, not isinstance(part, IndexPart)
