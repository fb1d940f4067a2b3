"""One tenant cannot use up a table that other tenants need."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.clock import SECOND
from smartgw.base.table_quota import TableQuota
from smartgw.features.traffic.app_counts import MAX_APPS, MAX_UPSTREAMS, AppCounts
from smartgw.proxy.limits import budgets
from smartgw.proxy.limits.budgets import Budget, BudgetsUnavailable, Charged, MemoryBudgets
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import TenantTables, WindowTable
from smartgw.proxy.limits.window import DAY
from smartgw.proxy.plugins.compress import MAX_ENCODERS, new_encoder
from smartgw.telemetry.traffic_counts import OTHER, TrafficCounts
from smartgw.transport.body_memory import BodyMemory

MINUTE = Span.of(60)


def admits(tables: TenantTables, tenant: str, key: object, span: Span, now: int = 0) -> bool:
    """Charge a request against a limit of 1."""
    return tables.table(tenant, span).find(key, now).charge(now, 1, 1, span) == 0


def test_one_tenant_gets_the_full_capacity_and_many_stay_bounded() -> None:
    quota = TableQuota(10_000, guaranteed=10)
    held = []
    for tenant in map(str, range(40)):
        held.append(quota.available(tenant))
        quota.add(tenant, held[-1])
        assert quota.available(tenant) == 0
    assert held[:2] == [10_000, 5_000]
    assert min(held) == 10
    assert sum(held) <= 20_000 + 40 * 10


@pytest.mark.parametrize("lengths", [1, 3_600])
def test_a_flood_of_callers_or_lengths_affects_no_other_tenant(lengths: int) -> None:
    tables = TenantTables(1_000)
    for number in range(50_000):
        admits(tables, "noisy", number, Span.of(60 + number % lengths))
    overflowed = tables.overflows
    assert overflowed == 49_000
    assert all(admits(tables, "quiet", number, MINUTE) for number in range(500))
    assert tables.overflows == overflowed


def test_an_idle_tenant_returns_its_windows() -> None:
    tables = TenantTables(1_000)
    overflow = tables.overflow_quota.available("quiet")
    for number in range(3_000):
        admits(tables, "noisy", number, Span.of(1 + number % 20))
    for second in range(70):
        tables.evict_idle(second * SECOND)
    assert len(tables) == 0
    assert tables.quota.available("quiet") == 1_000
    assert tables.overflow_quota.available("quiet") == overflow


@given(st.lists(st.tuples(st.sampled_from("ab"), st.integers(0, 9), st.integers(0, 40 * SECOND))))
def test_limits_hold_while_windows_overflow(steps: list[tuple[str, int, int]]) -> None:
    tables = TenantTables(2)
    tables.overflow_quota = TableQuota(2)
    last: dict[tuple[str, int], int] = {}
    now = 0
    for tenant, key, pause in steps:
        now += pause
        tables.evict_idle(now)
        if admits(tables, tenant, key, MINUTE, now):
            assert now - last.get((tenant, key), -MINUTE.length) >= MINUTE.length
            last[tenant, key] = now


@pytest.mark.parametrize("refills", [False, True])
def test_budgets_in_memory_have_a_quota_per_tenant(
    monkeypatch: pytest.MonkeyPatch, refills: bool
) -> None:
    monkeypatch.setattr(budgets, "MAX_QUOTAS", 100)
    memory = MemoryBudgets(WindowTable(MINUTE, 10))

    def charge(tenant: str, caller: int, now: int = DAY) -> type:
        budget = Budget((tenant, str(caller)), 5, None, 5, refills=refills, tenant=tenant)
        return type(memory.charge([budget], now, now))

    assert [charge("noisy", caller) for caller in range(101)] == [Charged] * 100 + [
        BudgetsUnavailable
    ]
    assert {charge("quiet", caller) for caller in range(100)} == {Charged}
    assert {charge("noisy", caller, 2 * DAY) for caller in range(200, 300)} == {Charged}


def test_many_clients_of_one_tenant_leave_room_for_bodies() -> None:
    room = BodyMemory(10_000)
    taken = sum(room.reserve(f"client {number}", 100, "noisy") for number in range(200))
    assert taken == 50
    assert all(room.reserve("another client", 100, "quiet") for _ in range(15))


def test_one_tenant_leaves_encoders() -> None:
    held = [new_encoder(b"gzip", "noisy", f"app{number}") for number in range(MAX_ENCODERS)]
    assert held[-1] is None
    assert new_encoder(b"gzip", "quiet", "shop") is not None
    held.clear()
    assert new_encoder(b"gzip", "noisy", "app0") is not None


def test_metric_labels_have_a_quota_per_tenant() -> None:
    counts = AppCounts(lambda app_id: app_id.partition("-")[0])
    counts.read()
    for app_id in [*(f"noisy-{number}" for number in range(MAX_APPS + 1)), "quiet-shop"]:
        period = TrafficCounts()
        period.count(app_id, "host", 200, 0.1)
        period.count_call((app_id, "key", 200, False, ""), [1, 1])
        for route in range(20):
            period.count_upstream(app_id, str(route), "hosts")
        counts.add(period, lambda _: True)
    apps = counts.read()
    assert apps[OTHER].requests.requests == 1
    assert len(apps["quiet-shop"].upstreams) == 20
    assert sum(len(app.upstreams) for app in apps.values()) <= MAX_UPSTREAMS + MAX_APPS
    assert ("quiet-shop", "key", 200) in counts.read_calls()[0]
