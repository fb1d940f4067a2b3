"""Runs long computations in slices, because a gateway with one worker also carries the traffic."""

import asyncio
import heapq
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from itertools import islice
from typing import Any, Final, TypeVar

T = TypeVar("T")

_SLICE_SECONDS: Final = 0.000_05
"""A request takes several iterations of the event loop, and may wait for a slice in each."""
_RUN_LENGTH: Final = 256


async def sliced(items: Iterable[T]) -> AsyncIterator[T]:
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


async def select(rows: Iterable[T], predicate: Callable[[T], object]) -> list[T]:
    """Return the rows that satisfy a cheap predicate."""
    selected: list[T] = []
    async for batch in sliced(_batches(rows, 32)):
        selected += filter(predicate, batch)
    return selected


async def sort(rows: Iterable[T], key: Callable[[T], Any]) -> list[T]:
    """Return the rows in ascending order."""
    runs = [sorted(batch, key=key) async for batch in sliced(_batches(rows, _RUN_LENGTH))]
    ordered: list[T] = []
    async for batch in sliced(_batches(heapq.merge(*runs, key=key), 32)):
        ordered += batch
    return ordered


async def rank(rows: Iterable[T], key: Callable[[T], Any], *, descending: bool = False) -> list[T]:
    """Sort rows stably by a key with few distinct values. Rows whose key is None come last."""
    groups: defaultdict[Any, list[T]] = defaultdict(list)
    async for batch in sliced(_batches(rows, 32)):
        for row in batch:
            groups[key(row)].append(row)
    last = groups.pop(None, [])
    ordered: list[T] = []
    async for value in sliced(sorted(groups, reverse=descending)):
        ordered += groups[value]
    return ordered + last


def _batches(rows: Iterable[T], size: int) -> Iterator[list[T]]:
    remaining = iter(rows)
    while batch := list(islice(remaining, size)):
        yield batch
