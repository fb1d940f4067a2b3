"""Charges the API's DNS queries in the worker, while that worker counts without Redis.

A client address has one window for its queries and its other requests to the gateway's hostnames,
so both must be counted in the same place.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from smartgw.proxy.limits.budgets import Budget, BudgetsUnavailable, ChargeOutcome, outcome
from smartgw.proxy.limits.meter import RawChargeResult
from smartgw.proxy.limits.window import CHECK_FAILED
from smartgw.proxy.worker.topics import PlainBudget
from smartgw_hosts.tasks import Tasks

type _Charge = list[PlainBudget]


class WorkerMeter:
    """The methods of `Meter` that the API uses. `charge` returns None if no worker responds.

    A call to the worker costs more than a query, so the charges that arrive together share one.
    """

    def __init__(
        self, charge: Callable[[list[_Charge]], Awaitable[list[RawChargeResult] | None]]
    ) -> None:
        self._charge = charge
        self._unsent: dict[asyncio.Future[RawChargeResult], _Charge] = {}
        self._tasks = Tasks()

    async def charge_raw(self, budgets: Sequence[Budget]) -> RawChargeResult:
        """Charge all of these budgets, or none."""
        plain = [(budget.key, budget.limit, budget.window, budget.units) for budget in budgets]
        result: asyncio.Future[RawChargeResult] = asyncio.get_running_loop().create_future()
        self._unsent[result] = plain
        if len(self._unsent) == 1:
            self._tasks.once(self._send(), name="query charges")
        return await result

    async def charge_with_fallback(self, budgets: Sequence[Budget]) -> ChargeOutcome:
        """Like `charge_raw`. These counts are in memory already, so there is no fallback."""
        wait, results = await self.charge_raw(budgets)
        return BudgetsUnavailable() if wait == CHECK_FAILED else outcome(budgets, wait, results)

    async def _send(self) -> None:
        batch, self._unsent = self._unsent, {}
        results = None
        try:
            results = await self._charge(list(batch.values()))
        finally:
            for number, future in enumerate(batch):
                if not future.done():  # its request may have been canceled
                    future.set_result(results[number] if results else (CHECK_FAILED, ()))
