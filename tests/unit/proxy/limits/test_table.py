"""Windows of many callers in bounded memory."""

from __future__ import annotations

import itertools
import tracemalloc

from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.clock import SECOND
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import MAX_OVERFLOW_WINDOWS, WindowTable
from smartgw.proxy.limits.window import Window

MINUTE = Span.of(60)


def charge(table: WindowTable, key: object, now: int, limit: int = 600) -> int:
    return table.find(key, now).charge(now, 1, limit, table.span)


@given(
    st.lists(
        st.tuples(st.integers(0, 9), st.sampled_from([0, 1, SECOND, 20 * SECOND, 61 * SECOND])),
        max_size=80,
    )
)
def test_each_key_has_its_own_window_below_capacity(steps: list[tuple[int, int]]) -> None:
    """Only empty windows are dropped, so no caller gets a fresh allowance."""
    table, reference, now = WindowTable(MINUTE, 1_000), [Window() for _ in range(10)], 0
    for key, pause in steps:
        now += pause
        table.evict_idle(now)
        assert charge(table, key, now, 3) == reference[key].charge(now, 1, 3, MINUTE)
    assert table.overflows == 0


@given(st.lists(st.tuples(st.integers(0, 60), st.integers(0, 3 * SECOND)), max_size=200))
def test_limits_hold_when_the_table_is_full(steps: list[tuple[int, int]]) -> None:
    """Callers that share an overflow window never exceed their limit."""
    table, now = WindowTable(MINUTE, 5), 0
    admitted: dict[int, list[int]] = {}
    for key, pause in steps:
        now += pause
        if charge(table, key, now, 4) == 0:
            admitted.setdefault(key, []).append(now)
            assert sum(t > now - MINUTE.length for t in admitted[key]) <= 4


def test_flood_does_not_reset_a_busy_caller() -> None:
    """Eviction never hands a busy caller a fresh window."""
    table = WindowTable(MINUTE, 1_000)
    for _ in range(600):
        assert charge(table, "busy", 0) == 0
    for number in range(100_000):
        charge(table, number, number * 100)
    assert charge(table, "busy", 59 * SECOND) > 0
    assert len(table) <= 1_000 + MAX_OVERFLOW_WINDOWS


def test_a_flood_lets_newcomers_through() -> None:
    """New callers share windows while the table is full, and get their own later."""
    table = WindowTable(MINUTE, 1_000)
    refused = sum(charge(table, number, number) > 0 for number in range(500_000))
    assert refused == 0
    assert table.overflows > 400_000
    now = 500_000
    for _ in range(3):
        now += 61 * SECOND
        table.evict_idle(now)
    overflowed = table.overflows
    assert all(charge(table, f"later {number}", now) == 0 for number in range(900))
    assert table.overflows == overflowed


def test_memory_is_released_incrementally() -> None:
    """Idle callers are removed in bounded batches."""
    table, now = WindowTable(MINUTE, 100_000), 0
    for number in range(60_000):
        charge(table, number, now)
    sizes = []
    for _ in range(140):
        now += SECOND
        table.evict_idle(now)
        sizes.append(len(table))
    assert sizes[-1] == 0
    assert max(a - b for a, b in itertools.pairwise(sizes)) <= 5_000


def test_memory_per_caller() -> None:
    """The default of 200,000 callers takes less than 80 MiB."""
    keys = [("app", f"10.{n >> 16}.{n >> 8 & 255}.{n & 255}") for n in range(20_000)]
    table = WindowTable(MINUTE, 20_000)
    tracemalloc.start()
    try:
        for key in keys:
            charge(table, key, 10**12)
        size, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert size / len(keys) < 80 * (1 << 20) / 200_000
