"""Charges the API's DNS queries in the worker, while that worker counts without Redis.

A client address has one window for its queries and its other requests to the gateway's hostnames,
so both must be counted in the same place.
"""

from collections.abc import Awaitable, Callable, Sequence

from smartgw.proxy.limits.budgets import Budget, BudgetsUnavailable, ChargeOutcome, outcome
from smartgw.proxy.limits.meter import RawChargeResult
from smartgw.proxy.limits.window import CHECK_FAILED
from smartgw.proxy.worker.topics import PlainBudget


class WorkerMeter:
    """The methods of `Meter` that the API uses. `charge` returns None if no worker responds."""

    def __init__(
        self, charge: Callable[[list[PlainBudget]], Awaitable[RawChargeResult | None]]
    ) -> None:
        self._charge = charge

    async def charge_raw(self, budgets: Sequence[Budget]) -> RawChargeResult:
        """Charge all of these budgets, or none."""
        plain = [(budget.key, budget.limit, budget.window, budget.units) for budget in budgets]
        return await self._charge(plain) or (CHECK_FAILED, ())

    async def charge_with_fallback(self, budgets: Sequence[Budget]) -> ChargeOutcome:
        """Like `charge_raw`. These counts are in memory already, so there is no fallback."""
        wait, results = await self.charge_raw(budgets)
        return BudgetsUnavailable() if wait == CHECK_FAILED else outcome(budgets, wait, results)
