"""Builds and reads rows of usage."""

from collections.abc import Iterable
from datetime import date

from smartgw.features.usage.book import UsageBook
from smartgw.features.usage.formats import UsageTable
from smartgw.features.usage.service import UsageLedger
from smartgw.telemetry.usage_row import NUMBERS, MeteredUsage, UsageKey, UsageSums

DAY = "2027-01-31"


def metered(key: UsageKey, **numbers: int) -> MeteredUsage:
    """Return a row as a worker reports it."""
    return key, UsageSums(**numbers)


def book_of(rows: Iterable[MeteredUsage], *, is_remote: bool = False) -> UsageBook:
    book = UsageBook(is_remote=is_remote)
    for key, sums in rows:
        book.add(DAY, key, sums)
    return book


def rows_of(book: UsageBook) -> dict[UsageKey, UsageSums]:
    return {key: sums for part in book.tables(DAY) for key, sums in part.rows}


def documents_of(book: UsageBook) -> list[bytes]:
    """Return the documents that are waiting to be stored."""
    return [part.encode() for part in book.take_changed() if part.shard is None]


async def read_day(
    ledger: UsageLedger, day: date, tenants: list[str] | None = None, *, name: str = ""
) -> dict[UsageKey, UsageSums]:
    """Return the sums of all rows that a ledger reads for a report."""
    rows: dict[UsageKey, UsageSums] = {}

    def put(table: UsageTable) -> None:
        keys = map(UsageKey, *map(table.labels, UsageKey._fields), strict=True)
        for key, sums in zip(
            keys, map(UsageSums, *map(table.numbers, NUMBERS), strict=True), strict=True
        ):
            rows.setdefault(key, UsageSums()).add(sums)

    await ledger.read(day, put, tenants=tenants, name=name)
    return rows
