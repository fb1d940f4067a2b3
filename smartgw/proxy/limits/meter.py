"""Charges budgets, in Redis or in memory.

While Redis is unavailable, metered calls are rejected because their budgets cannot be charged.
"""

import asyncio
import time
from collections.abc import Sequence
from typing import Any, Final

from smartgw.proxy.limits.budget_counters import BudgetCounters
from smartgw.proxy.limits.budgets import (
    Budget,
    BudgetsUnavailable,
    ChargeOutcome,
    MemoryBudgets,
    outcome,
)
from smartgw.proxy.limits.counter import monotonic_us
from smartgw.proxy.limits.shared_counters import Check, CheckCallback, SharedCounters
from smartgw.proxy.limits.table import WindowTable
from smartgw.proxy.limits.window import CHECK_FAILED
from smartgw.telemetry.counters import Counters

_time_ns: Final = time.time_ns
_FLOOR_DAYS: Final = 1_024  # see window.lua

type RawChargeResult = tuple[int, Sequence[int]]
"""A raw `(wait, results)` pair for `outcome`. `wait` is `CHECK_FAILED` if the check failed."""


class Meter:
    """Charges budgets.

    Attributes:
        store: the Redis counters, or None if counting is local.
        app_store: the Redis counters for app budgets, which use a longer timeout.
    """

    def __init__(self, table: WindowTable, counters: Counters) -> None:
        """`table` holds the windows of the default length."""
        self.store: SharedCounters | None = None
        self.app_store: BudgetCounters | None = None
        self._memory = MemoryBudgets(table)
        self._counters = counters
        self._wall = 0

    def set_table(self, table: WindowTable) -> None:
        """Replace the windows of the default length."""
        self._memory.set_table(table)

    async def charge(self, budgets: Sequence[Budget], *, for_app: bool = False) -> ChargeOutcome:
        """Charge all of these budgets, or none. Their keys must differ."""
        result = self.charge_raw(budgets, for_app=for_app)
        wait, results = result if isinstance(result, tuple) else await result
        return BudgetsUnavailable() if wait == CHECK_FAILED else outcome(budgets, wait, results)

    def charge_raw(
        self, budgets: Sequence[Budget], *, for_app: bool = False
    ) -> RawChargeResult | asyncio.Future[RawChargeResult]:
        """Like `charge`, but return the raw result, or a future if Redis must reply first."""
        store = self.app_store if for_app else self.store
        if store is None:
            return self._charge_memory(budgets)
        future: asyncio.Future[RawChargeResult] = asyncio.get_running_loop().create_future()
        return self._submit(store, budgets, resolve_future, future) or future

    def begin(
        self, budgets: Sequence[Budget], callback: CheckCallback, context: Any
    ) -> RawChargeResult | None:
        """Charge an app's budgets without creating a task or result objects.

        Returns:
            The raw result, or None if it will be passed to `callback` with `context` later.
        """
        if self.app_store is None:
            return self._charge_memory(budgets)
        return self._submit(self.app_store, budgets, callback, context)

    def _charge_memory(self, budgets: Sequence[Budget]) -> RawChargeResult:
        now, self._wall = _now()
        result = self._memory.charge_raw(budgets, now, self._wall)
        if result is None:
            result = CHECK_FAILED, ()
        self._count(result[0])
        return result

    def _submit(
        self,
        store: SharedCounters,
        budgets: Sequence[Budget],
        callback: CheckCallback,
        context: Any,
    ) -> RawChargeResult | None:
        """Send a charge to Redis and return None, or return the failure if it cannot be sent."""
        checks = [to_redis_check(budget, store.prefix) for budget in budgets]
        if store.submit(checks, self._on_reply, (callback, context), _tenant_of(budgets)):
            return None
        self._count(CHECK_FAILED)
        return CHECK_FAILED, ()

    def settle(self, budgets: Sequence[Budget], change: int, charged_at: int) -> None:
        """Add `change` units to an earlier charge, or refund them if negative.

        `charged_at` is the value of `now` after the original charge.
        """
        adjustments = [budget.with_units(change) for budget in budgets]
        if self.app_store is None:
            self._memory.settle(adjustments, charged_at, *_now())
        else:
            checks = [
                to_redis_check(budget, self.app_store.prefix, charged_at) for budget in adjustments
            ]
            self.app_store.correct(checks, _tenant_of(budgets))

    def retract_refusal(self) -> None:
        """Undo the count of the last rejection, because the call is retried with fewer units."""
        self._counters.rate_limited_requests["metered"] -= 1

    @property
    def now(self) -> int:
        """The time of the last charge in Unix microseconds, by Redis's clock if it is used."""
        return self._wall if self.app_store is None else self.app_store.now

    async def charge_with_fallback(self, budgets: Sequence[Budget]) -> ChargeOutcome:
        """Like `charge`, but fall back to local counts if Redis is unavailable."""
        store = self.store
        if store is None:
            return await self.charge(budgets)
        future: asyncio.Future[RawChargeResult] = asyncio.get_running_loop().create_future()
        checks = [to_redis_check(budget, store.prefix) for budget in budgets]
        if store.submit(checks, resolve_future, future, _tenant_of(budgets)):
            wait, results = await future
            if wait != CHECK_FAILED:
                self._count(wait)
                return outcome(budgets, wait, results)
        return self._memory.charge(budgets, *_now())

    def _on_reply(
        self, pending: tuple[CheckCallback, Any], wait: int, results: Sequence[int]
    ) -> None:
        """Handle a Redis reply or failure."""
        callback, context = pending
        self._count(wait)
        callback(context, wait, results)

    def _count(self, wait: int) -> None:
        if wait == CHECK_FAILED:
            self._counters.budget_check_failures += 1
        elif wait:
            self._counters.rate_limited_requests["metered"] += 1


def to_redis_check(budget: Budget, prefix: str, charged_at: int = 0) -> Check:
    """Convert a budget to a Redis `Check`."""
    if budget.floor:
        # Sharing an argument spares every rate limit check the cost of two more.
        charged_at = -(budget.floor * _FLOOR_DAYS + budget.floor_day % _FLOOR_DAYS)
    return prefix + " ".join(budget.key), budget.limit, budget.span, budget.units, charged_at


def _tenant_of(budgets: Sequence[Budget]) -> str:
    return budgets[0].tenant if budgets else ""


def resolve_future(
    future: asyncio.Future[RawChargeResult], wait: int, results: Sequence[int]
) -> None:
    """A `CheckCallback` that passes the result to a future."""
    if not future.done():
        future.set_result((wait, results))


def _now() -> tuple[int, int]:
    return monotonic_us(), _time_ns() // 1000
