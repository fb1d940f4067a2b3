"""Adds up what callers have used on each day, and writes that as documents (contract 14.22)."""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Final

from smartgw.problems.counts import OTHER, CallKey
from smartgw.table_quota import TableQuota
from smartgw_hosts.protocol.strict_json import parse_object

MAX_ROWS: Final = 10_000
"""One tenant's pairs of app and caller on a day at one gateway. Further ones are added up."""
_GUARANTEED_ROWS: Final = 1_000
"""Rows that a tenant gets, however many the other tenants have."""
MAX_DAYS: Final = 31
"""Days in memory, without a state that they are written to. The oldest one goes first."""
MAX_DOCUMENT: Final = 50_000
"""Bytes. A bus takes messages of 64 KiB."""
Pair = tuple[str, str]
"""App id and caller."""


@dataclass(slots=True)
class UsageSums:
    """What a caller has had of an app. `cached` is a part of `input`."""

    calls: int = 0
    refusals: int = 0
    units: int = 0
    input: int = 0
    cached: int = 0
    output: int = 0

    def add(self, numbers: Iterable[int]) -> None:
        """Add numbers in the order of the attributes."""
        for name, number in zip(_NAMES, numbers, strict=True):
            setattr(self, name, getattr(self, name) + number)

    @property
    def numbers(self) -> list[int]:
        """The numbers in the order of the attributes."""
        return [getattr(self, name) for name in _NAMES]


_NAMES: Final = tuple(each.name for each in fields(UsageSums))


class _Day:
    """The rows of one day, shared among tenants."""

    def __init__(self) -> None:
        self.rows: dict[Pair, UsageSums] = {}
        self._callers = TableQuota(MAX_ROWS, _GUARANTEED_ROWS)
        self._apps = TableQuota(MAX_ROWS, _GUARANTEED_ROWS)

    def row(self, tenant: str, app_id: str, caller: str) -> UsageSums:
        """Return a caller's row or, beyond the quotas, that of its app or its tenant."""
        for pair, quota in (((app_id, caller), self._callers), ((app_id, OTHER), self._apps)):
            if pair not in self.rows and quota.available(tenant):
                quota.add(tenant)
                self.rows[pair] = UsageSums()
            if pair in self.rows:
                return self.rows[pair]
        return self.rows.setdefault((OTHER, f"(tenant {tenant})" if tenant else OTHER), UsageSums())


class UsageBook:
    """The days that this gateway has not written yet, and the last ones that it has.

    Attributes:
        changed: days with sums that are not written.
    """

    def __init__(self) -> None:
        self.changed: set[str] = set()
        self._days: dict[str, _Day] = {}

    def add(
        self,
        day: str,
        calls: Mapping[CallKey, Sequence[int]],
        tenants: Mapping[str, str] | None = None,
    ) -> None:
        """Add the counts of a period of this day. `tenants` maps app ids to their tenants."""
        if not calls:
            return
        if day not in self._days and len(self._days) >= MAX_DAYS:
            oldest = min(self._days)
            del self._days[oldest]
            self.changed.discard(oldest)
        rows = self._days.setdefault(day, _Day())
        for (app_id, caller, _, refused), numbers in calls.items():
            tenant = tenants.get(app_id, "") if tenants else ""
            requests, *others = numbers
            counts = (0, requests) if refused else (requests, 0)
            rows.row(tenant, app_id, caller).add((*counts, *others))
        self.changed.add(day)

    def rows(self, day: str) -> Mapping[Pair, UsageSums]:
        """Return the sums of a day."""
        return self._days[day].rows if day in self._days else {}

    def documents(self, day: str) -> list[bytes]:
        """Return the sums of a day as JSON, in documents of limited size."""
        made: list[bytes] = []
        rows: list[str] = []
        size = 0
        for (app_id, caller), sums in self.rows(day).items():
            row = json.dumps([app_id, caller, *sums.numbers], separators=(",", ":"))
            if size + len(row) > MAX_DOCUMENT:
                made.append(_document(rows))
                rows, size = [], 0
            rows.append(row)
            size += len(row) + 1
        return [*made, _document(rows)] if rows else made

    def forget(self, today: str) -> None:
        """Forget written days before this one."""
        for day in [day for day in self._days if day < today and day not in self.changed]:
            del self._days[day]


def _document(rows: Iterable[str]) -> bytes:
    return f'{{"v":1,"rows":[{",".join(rows)}]}}'.encode()


def read_document(document: bytes) -> Iterator[tuple[Pair, list[int]]]:
    """Yield the rows of a document. Raises ValueError for one of another version."""
    members = parse_object(document)
    rows = members.get("rows")
    if members.get("v") != 1 or not isinstance(rows, list):
        raise ValueError("not a document of this version")
    for row in rows:
        match row:
            case [str() as app_id, str() as caller, *numbers] if len(numbers) == len(_NAMES):
                yield (app_id, caller), [int(number) for number in numbers]
            case _:
                raise ValueError("a row has another form")
