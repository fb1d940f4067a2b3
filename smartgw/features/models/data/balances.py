"""Tells a caller what is left of its budgets, at `BUDGETS_PATH` on the app's hostname."""

import json
from collections.abc import Sequence
from dataclasses import asdict
from typing import Final

from smartgw.base.errors import Reason
from smartgw.features.models.data.caller_budgets import CallerBudgets
from smartgw.proxy.limits.budgets import outcome
from smartgw.proxy.limits.window import CHECK_FAILED
from smartgw.proxy.proxy import Proxy
from smartgw.routing.rules.routed import PluginAnswer, Routed
from smartgw.transport.exchange import Exchange
from smartgw.transport.exchange_handler import FilterAction

_HEADERS: Final = (b"Content-Type: application/json", b"Cache-Control: no-store")


class BalanceReader:
    """Answers one request for a caller's balances, which it reads by charging zero units."""

    def __init__(self, proxy: Proxy, known: CallerBudgets, *, is_catalog: bool) -> None:
        self._proxy = proxy
        # A catalog has an `app` budget for each model, and the request names none.
        self._budgets = {
            policy.name: budget
            for policy, budget in zip(known.policies, known.charge(0), strict=True)
            if not (is_catalog and policy.name == "app-units")
        }

    def begin(self, exchange: Exchange) -> Reason | FilterAction:
        """Return the result for the filter chain."""
        if not self._budgets:
            return self._prepare(exchange, 0, ())
        result = self._proxy.limits.meter.begin([*self._budgets.values()], self._on_read, exchange)
        return FilterAction.WAIT if result is None else self._prepare(exchange, *result)

    def _on_read(self, exchange: Exchange, wait: int, results: Sequence[int]) -> None:
        if not exchange.stopped:
            self._proxy.run(exchange, self._respond, self._prepare(exchange, wait, results))

    def _respond(self, exchange: Exchange, result: Reason | FilterAction) -> None:
        if isinstance(result, Reason):
            self._proxy.resume(exchange, result)
        else:
            self._proxy.send_answer(exchange)

    def _prepare(
        self, exchange: Exchange, wait: int, results: Sequence[int]
    ) -> Reason | FilterAction:
        if wait == CHECK_FAILED:
            return Reason.REDIS_UNAVAILABLE
        balances = outcome([*self._budgets.values()], wait, results).left
        rows = [
            {"name": name, **asdict(balance)}
            for name, balance in zip(self._budgets, balances, strict=True)
        ]
        routed = exchange.routed = exchange.routed or Routed(None, ())
        routed.answer = PluginAnswer(200, _HEADERS, json.dumps({"budgets": rows}).encode() + b"\n")
        return FilterAction.REPLY
