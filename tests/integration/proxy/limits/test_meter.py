"""Tests that metered budgets are charged atomically and fail closed without Redis."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest

from smartgw.base.client_ip import identity_key
from smartgw.proxy.limits import budgets
from smartgw.proxy.limits.budgets import (
    Budget,
    BudgetBalance,
    BudgetsUnavailable,
    Charged,
    MemoryBudgets,
    Refused,
)
from smartgw.proxy.limits.meter import Meter
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import WindowTable
from smartgw.proxy.limits.window import DAY
from smartgw.telemetry.counters import Counters
from tests.support.limits.shared_counters import counters_client, direct_endpoints
from tests.support.processes.servers import Valkey
from tests.support.state.state_stores import until

ADDRESS = ("gateway", "", "192.0.2.1")
SESSION = ("session", "", identity_key("https://id.example", "sid-1"))
QUOTA = ("quota", "", identity_key("https://id.example", "sid-1"))


def batch(size: int, *, session: int = 120, quota: int = 10_000) -> tuple[Budget, ...]:
    """Return the budget charges for a batch of `size` queries."""
    return (
        Budget(ADDRESS, 600, 60.0, size),
        Budget(SESSION, session, 60.0, size),
        Budget(QUOTA, quota, None, size),
    )


def memory_meter() -> Meter:
    return Meter(WindowTable(Span.of(60), 1_000), Counters())


@pytest.fixture(params=["memory", "valkey"])
async def meter(request: pytest.FixtureRequest) -> AsyncIterator[Meter]:
    meter = memory_meter()
    async with AsyncExitStack() as stack:
        if request.param == "valkey":
            server = stack.enter_context(Valkey())
            meter.store = (
                await stack.enter_async_context(counters_client(direct_endpoints(server)))
            ).shared
        yield meter


async def test_a_batch_costs_as_many_units_as_queries(meter: Meter) -> None:
    """R16: a batch of 10 costs 10 in each window and in the quota."""
    charged = await meter.charge(batch(10))
    assert isinstance(charged, Charged)
    assert [(remainder.limit, remainder.remaining) for remainder in charged.left] == [
        (600, 590),
        (120, 110),
        (10_000, 9_990),
    ]
    assert [remainder.reset for remainder in charged.left[:2]] == [60, 60]
    assert 0 < charged.left[2].reset <= 86_400


async def test_a_batch_that_does_not_fit_consumes_nothing(meter: Meter) -> None:
    """R14: with 9 units left, a batch of 10 consumes nothing and must wait until all 10 fit."""
    assert isinstance(await meter.charge(batch(111)), Charged)
    rejection = await meter.charge(batch(10))
    assert isinstance(rejection, Refused)
    assert rejection.which == (1,)
    assert rejection.wait is not None
    assert 59 <= rejection.wait <= 60
    assert [remainder.remaining for remainder in rejection.left] == [489, 9, 9_889]
    assert isinstance(await meter.charge(batch(9)), Charged)


async def test_a_batch_that_never_fits(meter: Meter) -> None:
    """A batch that exceeds the window's limit gets no retry time."""
    rejection = await meter.charge(batch(11, session=10))
    assert isinstance(rejection, Refused)
    assert rejection.wait is None
    assert rejection.left[0] == BudgetBalance(600, 600, 0)


async def test_a_used_up_quota_waits_for_midnight(meter: Meter) -> None:
    """The daily quota resets at midnight UTC."""
    await meter.charge(batch(1, quota=1))
    rejection = await meter.charge(batch(1, quota=1))
    assert isinstance(rejection, Refused)
    assert rejection.which == (2,)
    remainder = 86_400 - time.time() % 86_400
    assert rejection.wait is not None
    assert abs(rejection.wait - remainder) <= 2


async def test_concurrent_charges_never_exceed_the_budget(meter: Meter) -> None:
    """R13: of 200 concurrent charges with 120 units left, exactly 120 succeed."""
    answers = await asyncio.gather(*(meter.charge(batch(1)) for _ in range(200)))
    assert sum(isinstance(answer, Charged) for answer in answers) == 120


async def test_budgets_fail_closed_without_redis() -> None:
    """Charges fail immediately during an outage and succeed again afterward."""
    meter = memory_meter()
    with Valkey() as server:
        async with counters_client(direct_endpoints(server)) as client:
            meter.store = client.shared
            assert isinstance(await meter.charge(batch(1)), Charged)
            server.kill()
            assert isinstance(await meter.charge(batch(1)), BudgetsUnavailable)
            await until(lambda: not client.up)
            with pytest.raises(StopIteration) as exc_info:  # a new charge fails without waiting
                meter.charge(batch(1)).send(None)
            assert isinstance(exc_info.value.value, BudgetsUnavailable)
            server.start()
            await until(lambda: client.up)
            assert isinstance(await meter.charge(batch(1)), Charged)


def test_in_memory_quotas_are_bounded_and_never_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    """A flood of identities is rejected instead of resetting an existing quota."""
    monkeypatch.setattr(budgets, "MAX_QUOTAS", 1_000)
    memory = MemoryBudgets(WindowTable(Span.of(60), 1_000))
    now = 10 * DAY
    for number in range(1_000):
        memory.charge([Budget(("quota", "", str(number)), 5, None, 5)], now, now)
    extra_budget = [Budget(("quota", "", "one more"), 5, None, 1)]
    assert isinstance(memory.charge(extra_budget, now, now), BudgetsUnavailable)
    assert isinstance(memory.charge([Budget(("quota", "", "7"), 5, None, 1)], now, now), Refused)
    assert isinstance(memory.charge(extra_budget, now, now + DAY), Charged)


def test_keys_do_not_reveal_the_identity() -> None:
    """Keys contain no part of the session, and their components cannot be confused."""
    assert "sid" not in SESSION[2]
    assert identity_key("a", "bc") != identity_key("ab", "c")
