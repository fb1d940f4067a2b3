"""Budgets wait for a slow Redis, and a rejected call costs nothing."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator

import pytest

from smartgw.proxy.limits import budget_counters
from smartgw.proxy.limits.budget_counters import BudgetCounters
from smartgw.proxy.limits.budgets import Budget, BudgetsUnavailable, Charged, ChargeOutcome
from smartgw.proxy.limits.meter import Meter
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table import WindowTable
from smartgw.telemetry.counters import StoreFault
from tests.support.limits.shared_counters import CountersClient, counters_client, direct_endpoints
from tests.support.processes.servers import WAIT_TIMEOUT, Valkey
from tests.support.state.state_stores import until

DAY = 100_000


@pytest.fixture
def server() -> Iterator[Valkey]:
    with Valkey() as server:
        yield server


@pytest.fixture(autouse=True)
def short_reconnect_period(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(budget_counters, "RECONNECT_SECONDS", 0.1)


@contextlib.asynccontextmanager
async def metering(server: Valkey, timeout: float) -> AsyncIterator[tuple[Meter, CountersClient]]:
    async with counters_client(direct_endpoints(server), timeout=0.05) as client:
        meter = Meter(WindowTable(Span.of(60), 1_000), client.counters)
        meter.store = client.shared
        meter.app_store = BudgetCounters(client.shared, timeout)
        try:
            yield meter, client
        finally:
            await meter.app_store.stop()


def budgets(units: int) -> list[Budget]:
    return [Budget(("caller-day", "chat", "key"), DAY, None, units, tenant="acme")]


async def charge(meter: Meter, units: int) -> ChargeOutcome:
    return await meter.charge(budgets(units), for_app=True)


async def until_used(meter: Meter, units: int) -> None:
    async with asyncio.timeout(WAIT_TIMEOUT):
        while True:
            outcome = await charge(meter, 0)
            if isinstance(outcome, Charged) and outcome.left[0].remaining == DAY - units:
                return
            await asyncio.sleep(0.01)


async def test_a_charge_outlasts_the_timeout_of_rate_limits(server: Valkey) -> None:
    async with metering(server, WAIT_TIMEOUT) as (meter, client):
        server.freeze()
        before = asyncio.create_task(charge(meter, 100))
        client.submit("caller")
        await until(lambda: not client.up)
        after = asyncio.create_task(charge(meter, 20))
        await asyncio.sleep(0)
        server.thaw()
        assert isinstance(await before, Charged)
        assert isinstance(await after, Charged)
        await until_used(meter, 120)


async def test_a_charge_that_timed_out_is_refunded(server: Valkey) -> None:
    async with metering(server, 0.3) as (meter, _):
        await until_used(meter, 0)
        meter.settle(budgets(0), 500, meter.now)
        await until_used(meter, 500)
        server.freeze()
        assert isinstance(await charge(meter, 30_000), BudgetsUnavailable)
        # These find no connection. The refund waits for the next connection, but the charges do
        # not.
        rejected = await asyncio.gather(*(charge(meter, 7) for _ in range(300)))
        assert all(isinstance(outcome, BudgetsUnavailable) for outcome in rejected)
        meter.settle(budgets(0), -400, meter.now)
        server.thaw()
        await until_used(meter, 100)


@pytest.mark.parametrize("is_first_call", [False, True])
async def test_a_call_waits_for_a_redis_that_restarts(
    server: Valkey, monkeypatch: pytest.MonkeyPatch, is_first_call: bool
) -> None:
    monkeypatch.setattr(budget_counters, "RECONNECT_SECONDS", 10 * WAIT_TIMEOUT)
    async with metering(server, WAIT_TIMEOUT) as (meter, client):
        if not is_first_call:
            await until_used(meter, 0)
        server.kill()
        await until(lambda: client.shared.breaker.fault is StoreFault.REFUSED)
        call = asyncio.create_task(charge(meter, 100))
        await asyncio.sleep(0)
        server.start()
        assert isinstance(await call, Charged)
        await until_used(meter, 100)


async def test_a_call_does_not_wait_for_a_redis_that_stays_down(server: Valkey) -> None:
    async with metering(server, 10 * WAIT_TIMEOUT) as (meter, client):
        await until_used(meter, 0)
        server.kill()
        await until(lambda: not client.up)
        await until(lambda: meter.begin(budgets(0), lambda *_: None, None) is not None)
        server.start()
        await until_used(meter, 0)
