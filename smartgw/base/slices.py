"""Runs long computations in slices, because a gateway with one worker also carries the traffic."""

import asyncio
import heapq
import json
import time
from bisect import insort
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable
from itertools import batched
from typing import Any, Final

_SLICE_SECONDS: Final = 0.000_05
"""A request takes several iterations of the event loop, and may wait for a slice in each."""
_RUN_LENGTH: Final = 256
_JSON_ROWS: Final = 100
_encode: Final = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False).encode


async def sliced[T](items: Iterable[T]) -> AsyncIterator[T]:
    """Iterate over items, and yield to the event loop whenever a slice is used up."""
    until = time.perf_counter() + _SLICE_SECONDS
    for item in items:
        yield item
        if time.perf_counter() >= until:
            await asyncio.sleep(0)
            until = time.perf_counter() + _SLICE_SECONDS


async def run(work: Iterable[object]) -> None:
    """Exhaust an iterator that does a small part of some work in each step."""
    async for _ in sliced(work):
        pass


async def select[T](rows: Iterable[T], predicate: Callable[[T], object]) -> list[T]:
    """Return the rows that satisfy a cheap predicate."""
    selected: list[T] = []
    async for batch in sliced(batched(rows, 32, strict=False)):
        selected += filter(predicate, batch)
    return selected


async def sort[T](rows: Iterable[T], key: Callable[[T], Any]) -> list[T]:
    """Return the rows in ascending order."""
    runs = [
        sorted(batch, key=key) async for batch in sliced(batched(rows, _RUN_LENGTH, strict=False))
    ]
    ordered: list[T] = []
    async for batch in sliced(batched(heapq.merge(*runs, key=key), 32, strict=False)):
        ordered += batch
    return ordered


async def rank[T](
    rows: Iterable[T], key: Callable[[T], Any], *, descending: bool = False
) -> list[T]:
    """Sort rows stably by a key with few distinct values. Rows whose key is None come last."""
    groups: defaultdict[Any, list[T]] = defaultdict(list)
    async for batch in sliced(batched(rows, 32, strict=False)):
        for row in batch:
            groups[key(row)].append(row)
    last = groups.pop(None, [])
    ordered: list[T] = []
    async for value in sliced(sorted(groups, reverse=descending)):
        ordered += groups[value]
    return ordered + last


async def to_json(document: object) -> str:
    """Return compact JSON. The long lists among an object's fields are encoded in slices."""
    if not isinstance(document, dict) or not any(map(_is_long_list, document.values())):
        return _encode(document)
    fields = []
    # Other tasks run meanwhile, so work on copies of the containers.
    for name, value in [*document.items()]:
        if _is_long_list(value):
            rows = [
                _encode(batch)[1:-1]
                async for batch in sliced(batched([*value], _JSON_ROWS, strict=False))
            ]
            fields.append(f"{_encode(str(name))}:[{','.join(rows)}]")
        else:
            fields.append(_encode({name: value})[1:-1])
    return f"{{{','.join(fields)}}}"


def _is_long_list(value: object) -> bool:
    return isinstance(value, list) and len(value) > _JSON_ROWS


async def top_rows[T](
    rows: Iterable[T],
    column: Callable[[T], Any],
    limit: int,
    predicate: Callable[[T], bool],
    *,
    largest: bool = False,
) -> tuple[list[T], int, int]:
    """Return the top rows sorted by a column, the number of matches, and the total row count.

    `largest` sorts in descending order. None sorts last, and ties keep their order.
    """
    first, seen = _TopRows(column, limit, largest=largest), 0
    async for batch in sliced(batched(rows, 4, strict=False)):
        seen += len(batch)
        first.add(filter(predicate, batch))
    return first.rows(), first.seen, seen


class _TopRows[T]:
    """Keeps the top `limit` rows by a column's value, with None last.

    `largest` sorts in descending order, and `seen` counts all rows. Rows are inserted in order,
    because a final sort would block the event loop.
    """

    def __init__(self, column: Callable[[T], Any], limit: int, *, largest: bool) -> None:
        self.seen = 0
        self._column = column
        self._limit = limit
        self._largest = largest
        self._entries: list[tuple[tuple[bool, Any], int, T]] = []

    def add(self, rows: Iterable[T]) -> None:
        """Add rows, keeping only those within the limit."""
        entries, largest = self._entries, self._largest
        last = 0 if largest else -1
        for row in rows:
            self.seen += 1
            value = self._column(row)
            key = (value is None) != largest, 0 if value is None else value
            entry = key, -self.seen if largest else self.seen, row
            if len(entries) < self._limit:
                insort(entries, entry)
            elif (entry > entries[last]) == largest:
                del entries[last]
                insort(entries, entry)

    def rows(self) -> list[T]:
        """Return the top rows in order."""
        return [row for _, _, row in (reversed(self._entries) if self._largest else self._entries)]
