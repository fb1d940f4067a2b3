"""Charges metered budgets, in the store or in memory (contract 6.6, 8.5).

While the store is away, callers cannot be charged, so they are refused.
"""

import asyncio
import time
from collections.abc import Sequence
from typing import Any, Final

from smartgw.base.telemetry.counters import Counters
from smartgw.proxy.limits.budget_counters import BudgetCounters
from smartgw.proxy.limits.budgets import Budget, ChargeOutcome, MemoryBudgets, Unavailable, outcome
from smartgw.proxy.limits.shared_counters import BROKEN, Check, SharedCounters, Then
from smartgw.proxy.limits.table import Table

_monotonic_ns: Final = time.monotonic_ns
_time_ns: Final = time.time_ns

Told = tuple[int, Sequence[int]]
"""The numbers that `outcome` takes. The wait is `BROKEN` if nobody could be asked."""


class Meter:
    """Charges budgets.

    Attributes:
        store: the shared counters, None if this process counts alone.
        app_store: the shared counters for the budgets of apps, which wait for a slow Redis.
    """

    def __init__(self, table: Table, counters: Counters) -> None:
        """`table` holds the windows of the default length."""
        self.store: SharedCounters | None = None
        self.app_store: BudgetCounters | None = None
        self._memory = MemoryBudgets(table)
        self._counters = counters
        self._wall = 0

    async def charge(self, budgets: Sequence[Budget], *, of_app: bool = False) -> ChargeOutcome:
        """Charge all of these budgets, or none. Their keys must differ."""
        store = self.app_store if of_app else self.store
        future: asyncio.Future[Told] = asyncio.get_running_loop().create_future()
        wait, results = self._begin(store, budgets, _answered, future) or await future
        return Unavailable() if wait == BROKEN else outcome(budgets, wait, results)

    def begin(self, budgets: Sequence[Budget], then: Then, context: Any) -> Told | None:
        """Charge the budgets of an app, without a task and without objects for the outcome.

        Return its numbers, or None: then `then` gets the context and the numbers later.
        """
        return self._begin(self.app_store, budgets, then, context)

    def _begin(
        self, store: SharedCounters | None, budgets: Sequence[Budget], then: Then, context: Any
    ) -> Told | None:
        told: Told | None = None
        if store is None:
            now, self._wall = _now()
            told = self._memory.ask(budgets, now, self._wall)
        else:
            checks = [check_of(budget, store.prefix) for budget in budgets]
            if store.ask(checks, self._told, (then, context), _tenant_of(budgets)):
                return None
        if told is None:
            told = BROKEN, ()
        self._count(told[0])
        return told

    def settle(self, budgets: Sequence[Budget], change: int, taken: int) -> None:
        """Charge units more to buckets and quotas, or less if `change` is negative (14.16).

        `taken` is the value of `now` after the charge.
        """
        changed = [budget.costing(change) for budget in budgets]
        if self.app_store is None:
            self._memory.settle(changed, taken, *_now())
        else:
            checks = [check_of(budget, self.app_store.prefix, taken) for budget in changed]
            self.app_store.correct(checks, _tenant_of(budgets))

    def retract_refusal(self) -> None:
        """Do not count the last refusal, because its call is charged again for fewer units."""
        self._counters.limited["metered"] -= 1

    @property
    def now(self) -> int:
        """The time of the last charge, in Unix microseconds of the clock that counts."""
        return self._wall if self.app_store is None else self.app_store.now

    async def charge_with_fallback(self, budgets: Sequence[Budget]) -> ChargeOutcome:
        """Charge as `charge` does, but in this process only if the store is unavailable (6.6)."""
        store = self.store
        if store is None:
            return await self.charge(budgets)
        future: asyncio.Future[Told] = asyncio.get_running_loop().create_future()
        checks = [check_of(budget, store.prefix) for budget in budgets]
        if store.ask(checks, _answered, future, _tenant_of(budgets)):
            wait, results = await future
            if wait != BROKEN:
                self._count(wait)
                return outcome(budgets, wait, results)
        return self._memory.charge(budgets, *_now())

    def _told(self, asked: tuple[Then, Any], wait: int, results: Sequence[int]) -> None:
        """Handle the store's answer, or its absence."""
        then, context = asked
        self._count(wait)
        then(context, wait, results)

    def _count(self, wait: int) -> None:
        if wait == BROKEN:
            self._counters.meter_unavailable += 1
        elif wait:
            self._counters.limited["metered"] += 1


def check_of(budget: Budget, prefix: str, taken: int = 0) -> Check:
    """Return the charge of a budget for the store. `taken`: see `Check`."""
    return prefix + " ".join(budget.key), budget.limit, budget.span, budget.units, taken


def _tenant_of(budgets: Sequence[Budget]) -> str:
    return budgets[0].tenant if budgets else ""


def _answered(future: "asyncio.Future[Told]", wait: int, results: Sequence[int]) -> None:
    if not future.done():
        future.set_result((wait, results))


def _now() -> tuple[int, int]:
    return _monotonic_ns() // 1000, _time_ns() // 1000
