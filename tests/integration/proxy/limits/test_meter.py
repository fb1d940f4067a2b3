"""Tests that metered budgets are charged atomically and fail closed without Redis (8.5)."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest

from smartgw.base.client_ip import identity_key
from smartgw.base.telemetry.counters import Counters
from smartgw.proxy.limits import budgets
from smartgw.proxy.limits.budgets import (
    Budget,
    BudgetBalance,
    Charged,
    MemoryBudgets,
    Refused,
    Unavailable,
)
from smartgw.proxy.limits.filter import Meter
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import Table
from smartgw.proxy.limits.window import DAY
from tests.support.servers import Valkey
from tests.support.shared_counters import asking, at
from tests.support.state_stores import until

ADDRESS = ("gateway", "", "192.0.2.1")
SESSION = ("session", "", identity_key("https://id.example", "sid-1"))
QUOTA = ("quota", "", identity_key("https://id.example", "sid-1"))


def batch(size: int, *, session: int = 120, quota: int = 10_000) -> tuple[Budget, ...]:
    """Return the budget charges for a batch of `size` queries (8.5)."""
    return (
        Budget(ADDRESS, 600, 60.0, size),
        Budget(SESSION, session, 60.0, size),
        Budget(QUOTA, quota, None, size),
    )


def memory_meter() -> Meter:
    return Meter(Table(Span.of(60), 1_000), Counters())


@pytest.fixture(params=["memory", "valkey"])
async def meter(request: pytest.FixtureRequest) -> AsyncIterator[Meter]:
    meter = memory_meter()
    async with AsyncExitStack() as stack:
        if request.param == "valkey":
            server = stack.enter_context(Valkey())
            meter.store = (await stack.enter_async_context(asking(at(server)))).shared
        yield meter


async def test_a_batch_costs_as_many_units_as_queries(meter: Meter) -> None:
    """R16: a batch of 10 costs 10 in each window and in the quota."""
    charged = await meter.charge(batch(10))
    assert isinstance(charged, Charged)
    assert [(left.limit, left.remaining) for left in charged.left] == [
        (600, 590),
        (120, 110),
        (10_000, 9_990),
    ]
    assert [left.reset for left in charged.left[:2]] == [60, 60]
    assert 0 < charged.left[2].reset <= 86_400


async def test_a_batch_that_does_not_fit_takes_nothing(meter: Meter) -> None:
    """R14: with 9 units left, a batch of 10 consumes nothing and must wait until all 10 fit."""
    assert isinstance(await meter.charge(batch(111)), Charged)
    refused = await meter.charge(batch(10))
    assert isinstance(refused, Refused)
    assert refused.which == (1,)
    assert refused.wait is not None
    assert 59 <= refused.wait <= 60
    assert [left.remaining for left in refused.left] == [489, 9, 9_889]
    assert isinstance(await meter.charge(batch(9)), Charged)


async def test_a_batch_that_never_fits(meter: Meter) -> None:
    """8.5: a batch that exceeds the window's limit gets no retry time."""
    refused = await meter.charge(batch(11, session=10))
    assert isinstance(refused, Refused)
    assert refused.wait is None
    assert refused.left[0] == BudgetBalance(600, 600, 0)


async def test_a_used_up_quota_waits_for_midnight(meter: Meter) -> None:
    """8.5: the daily quota resets at midnight UTC."""
    await meter.charge(batch(1, quota=1))
    refused = await meter.charge(batch(1, quota=1))
    assert isinstance(refused, Refused)
    assert refused.which == (2,)
    left = 86_400 - time.time() % 86_400
    assert refused.wait is not None
    assert abs(refused.wait - left) <= 2


async def test_many_at_once_take_no_more_than_there_is(meter: Meter) -> None:
    """R13: of 200 concurrent charges with 120 units left, exactly 120 succeed."""
    answers = await asyncio.gather(*(meter.charge(batch(1)) for _ in range(200)))
    assert sum(isinstance(answer, Charged) for answer in answers) == 120


async def test_a_store_that_is_away_serves_nobody() -> None:
    """6.6, R46: charges fail immediately during an outage and succeed again afterward."""
    meter = memory_meter()
    with Valkey() as server:
        async with asking(at(server)) as asker:
            meter.store = asker.shared
            assert isinstance(await meter.charge(batch(1)), Charged)
            server.kill()
            assert isinstance(await meter.charge(batch(1)), Unavailable)
            await until(lambda: not asker.up)
            with pytest.raises(StopIteration) as told:  # a new charge fails without waiting
                meter.charge(batch(1)).send(None)
            assert isinstance(told.value.value, Unavailable)
            server.start()
            await until(lambda: asker.up)
            assert isinstance(await meter.charge(batch(1)), Charged)


def test_quotas_in_memory_are_bounded_and_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    """6.7: a flood of identities is rejected instead of resetting an existing quota."""
    monkeypatch.setattr(budgets, "MAX_QUOTAS", 1_000)
    memory = MemoryBudgets(Table(Span.of(60), 1_000))
    now = 10 * DAY
    for number in range(1_000):
        memory.charge([Budget(("quota", "", str(number)), 5, None, 5)], now, now)
    one_more = [Budget(("quota", "", "one more"), 5, None, 1)]
    assert isinstance(memory.charge(one_more, now, now), Unavailable)
    assert isinstance(memory.charge([Budget(("quota", "", "7"), 5, None, 1)], now, now), Refused)
    assert isinstance(memory.charge(one_more, now, now + DAY), Charged)


def test_keys_tell_nothing_of_an_identity() -> None:
    """8.5: keys contain no part of the session, and their components cannot be confused."""
    assert "sid" not in SESSION[2]
    assert identity_key("a", "bc") != identity_key("ab", "c")
