"""Windows of many callers in bounded memory."""

import itertools
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.clock import SECOND
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import MAX_OVERFLOW_WINDOWS, TenantTables, WindowTable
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


@pytest.mark.extended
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


@pytest.mark.extended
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


def test_peeking_finds_the_window_that_a_key_was_charged_to() -> None:
    table = WindowTable(MINUTE, 1)
    assert table.peek("first") is None
    own, shared = table.find("first", 0), table.find("second", 0)
    assert (table.peek("first"), table.exclusive("first")) == (own, own)
    assert (table.peek("second"), table.exclusive("second")) == (shared, None)
    assert (len(table), table.overflows) == (2, 1)
    table.evict_idle(MINUTE.length)
    assert table.peek("first") is own


def test_a_caller_stays_in_its_overflow_window_until_that_is_empty() -> None:
    """A window of its own would give the caller a second allowance."""
    table = WindowTable(MINUTE, 1)
    charge(table, "idle", 0)
    table.evict_idle(60 * SECOND)
    assert charge(table, "late", 119 * SECOND, limit=1) == 0
    table.evict_idle(120 * SECOND)
    assert charge(table, "late", 121 * SECOND, limit=1) == 58 * SECOND
    assert charge(table, "late", 179 * SECOND, limit=1) == 0
    assert table.exclusive("late") is not None


def test_overflow_windows_are_kept_while_they_can_hold_a_charge() -> None:
    table = WindowTable(MINUTE, 1)
    charge(table, "first", 0)
    charge(table, "second", 0)
    table.evict_idle(60 * SECOND)
    assert len(table) == 2
    table.evict_idle(120 * SECOND)
    assert len(table) == 0


def test_new_callers_free_idle_windows_without_the_timer() -> None:
    table = WindowTable(MINUTE, 10)
    for minute in range(10):
        for caller in range(5 if minute % 3 == 0 else 1):
            charge(table, (minute, caller), minute * MINUTE.length)
    assert table.overflows == 0
    assert len(table) <= 10


def test_an_idle_tenant_gets_its_whole_quota_back_and_keeps_its_overflow_count() -> None:
    tables = TenantTables(3)
    available = tables.overflow_quota.available("acme")
    for cycle in (1, 2):
        start = cycle * 10 * MINUTE.length
        for caller in range(4):
            charge(tables.table("acme", MINUTE), caller, start)
        assert tables.overflow_quota.available("acme") == available - MAX_OVERFLOW_WINDOWS
        for minute in (1, 2):
            tables.evict_idle(start + minute * MINUTE.length)
        assert (len(tables), tables.overflows) == (0, cycle)
        assert tables.quota.available("acme") == 3
        assert tables.overflow_quota.available("acme") == available


def test_only_the_table_without_a_tenant_outlives_its_windows() -> None:
    tables = TenantTables(3)
    platform, tenant = tables.table("", MINUTE), tables.table("acme", MINUTE)
    tables.evict_idle(0)
    assert tables.table("", MINUTE) is platform
    assert tables.table("acme", MINUTE) is not tenant


def test_tenants_share_one_eviction_budget() -> None:
    tables = TenantTables(10_000)
    for tenant, caller in itertools.product("ab", range(3_000)):
        tables.table(tenant, MINUTE).find(caller, 0)
    tables.evict_idle(60 * SECOND)
    tables.evict_idle(120 * SECOND)
    assert len(tables) == 1_000


def test_a_caller_keeps_its_window_from_one_period_to_the_next() -> None:
    table = WindowTable(MINUTE, 10)
    window = table.find("busy", 59 * SECOND)
    table.find("other", 60 * SECOND)
    assert table.find("busy", 61 * SECOND) is window


def test_new_callers_are_spread_over_the_overflow_windows_of_their_own_tenant() -> None:
    tables = TenantTables(1)
    table = tables.table("acme", MINUTE)
    _, first, second, third = (table.find(key, 0) for key in (0, 1, 2, 1 + MAX_OVERFLOW_WINDOWS))
    assert first is third is not second
    assert tables.table("other", MINUTE).find(1, 0) is not first
    # The quota covers all window lengths of the tenant.
    tables.table("acme", Span.of(1)).find(0, 0)
    assert tables.overflows == 4


def test_every_window_length_of_a_full_tenant_spreads_its_callers() -> None:
    tables = TenantTables(1)
    for seconds in range(1, 9):
        table = tables.table("acme", Span.of(seconds))
        windows = {id(table.find(caller, 0)) for caller in range(2_000)}
        assert len(windows) == 2_000
