"""Reports remaining budgets through the API and to webhooks."""

import heapq
import time
from collections.abc import AsyncIterator, Collection, Set
from functools import partial
from typing import Any

from pydantic import Field

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.control.api.models import MAX_PAGE, Model, Time, rfc3339
from smartgw.control.api.operations import ApiRequest, Endpoints, OperationScope, Reply, endpoint
from smartgw.control.api.responses import unavailable
from smartgw.control.context import Context
from smartgw.control.event_source import EventSource, Observation
from smartgw.features.credentials.keys.budget_groups import GROUPS
from smartgw.features.usage.balances import (
    DAY_SECONDS,
    Balance,
    BalanceState,
    Period,
    api_key_of,
    balances_of,
)
from smartgw.features.usage.data.spending import Spender, Spent
from smartgw.features.usage.spending import SpendingTracker
from smartgw.routing.access_config import BudgetGroup
from smartgw.state.config_state import ConfigState
from smartgw.state.lookups import BY_TENANT


class BalancesQuery(Model):
    """Selects budgets."""

    app: str = Field("", max_length=256, description="Only this app's callers, and their groups.")
    caller: str = Field("", max_length=600, description="Only this caller, and its group.")
    tenant: str = Field("", max_length=256, description="Only this tenant.")
    limit: int = Field(MAX_PAGE, ge=1, le=MAX_PAGE, description="The maximum number of budgets.")


class BalanceRow(Model):
    """A daily or monthly budget, either of one caller of an app or of a budget group."""

    tenant: str = Field(examples=["default"])
    app_id: str | None = Field(examples=["chat"])
    caller: str | None = Field(examples=["4f9k2m7q1x8z"], description="As in usage reports.")
    name: str | None = Field(examples=["alice"], description="The name of the caller's API key.")
    group: str | None = Field(examples=[None], description="Null for the budget of a caller.")
    period: Period
    limit: int = Field(examples=[100_000])
    used: int = Field(examples=[48_200], description="The units of finished calls.")
    remaining: int = Field(examples=[51_800])
    resets_at: Time
    state: BalanceState = Field(
        description="`low` from 80%, and `exhausted` once the rest is too small for the calls."
    )


class BalanceList(Model):
    """Budgets, starting with those of which the largest share is used."""

    budgets: list[BalanceRow]
    complete: bool = Field(description="False if there are more than `limit` budgets.")


class BalancesApi(Endpoints, tag="apps"):
    """The API operation that lists remaining budgets."""

    def __init__(self, context: Context, spending: SpendingTracker) -> None:
        self._context = context
        self._spending = spending

    @endpoint("GET", "/api/v3/budgets", BalanceList, scope=OperationScope.TENANTS)
    async def list_budgets(self, call: ApiRequest, query: BalancesQuery) -> Reply:
        """List remaining budgets.

        Covers the daily and monthly budgets of groups, and of callers that have used a credential
        this month. The totals include all clusters, and are a few seconds behind.
        """
        call.require_permission()
        if self._spending.needed.is_set() and not self._spending.is_loaded:
            raise unavailable("this month's usage has not been loaded yet; try again")
        state = self._context.state
        day = _today()
        balances: list[Balance] = []
        for spender in self._spenders(query, call.tenants):
            if call.can_access(spender.tenant) and query.tenant in ("", spender.tenant):
                spent = self._spending.totals.get(spender) or Spent(day, 0, 0)
                balances += balances_of(state, spender, spent, day)
        top = heapq.nlargest(query.limit, balances, key=lambda row: row.used / row.limit)
        rows = [_balance_json(state, balance) for balance in top]
        return Reply({"budgets": rows, "complete": len(balances) <= query.limit})

    def _spenders(self, query: BalancesQuery, tenants: Collection[str] | None) -> list[Spender]:
        """Return the callers that match the query's app and caller, and their groups."""
        state = self._context.state
        callers: list[Spender] = []
        groups: set[tuple[str, str]] = set()
        named = (query.tenant,) if query.tenant else tenants
        if named is None:
            spenders = list(self._spending.totals)
        else:
            spenders = [each for name in named for each in self._spending.spenders_of(name)]
        for spender in spenders:
            is_match = query.app in ("", spender.app_id) and query.caller in ("", spender.caller)
            if is_match and not spender.group:
                callers.append(spender)
                if (key := api_key_of(state, spender)) and key.budget_group:
                    groups.add((key.tenant, key.budget_group))
        if not query.app and not query.caller:
            records = state.listed_records(GROUPS.prefix, BudgetGroup)
            if named is not None:
                records = (
                    each for name in named for each in state.find(BudgetGroup, BY_TENANT, name)
                )
            groups = {(group.tenant, group.name) for group in records}
        return [Spender(tenant, group=name) for tenant, name in sorted(groups)] + callers


class BudgetEvents:
    """The source of the events `budget.low` and `budget.exhausted`."""

    def __init__(self, context: Context, spending: SpendingTracker) -> None:
        self._context = context
        self._spending = spending
        self._changes = 0
        spending.on_change.append(self._count_change)
        self.source = EventSource(
            name="budget",
            states=("low", "exhausted"),
            final_state="",
            observe=self._observe,
            version=lambda: (self._changes, context.state.revision, _today()),
        )

    def _count_change(self, _: object) -> None:
        self._changes += 1

    async def _observe(self, audiences: Set[str | None]) -> AsyncIterator[Observation]:
        state = self._context.state
        day = _today()
        for spender, spent in dict(self._spending.totals).items():
            if audiences.isdisjoint(audience_of(state, spender)):
                continue
            for balance in balances_of(state, spender, spent, day):
                if balance.state != "ok":
                    yield _observation(state, balance, "low")
                if balance.state == "exhausted":
                    yield _observation(state, balance, "exhausted")


def audience_of(state: ConfigState, spender: Spender) -> tuple[str | None, ...]:
    """Return whose webhooks get a spender's events. None stands for the platform.

    Quotas limit keys and groups, but a tenant's remote gateway or issuer can invent other callers.
    """
    if spender.tenant == DEFAULT_TENANT or spender.group or api_key_of(state, spender):
        return None, spender.tenant
    return (spender.tenant,)


def _observation(state: ConfigState, balance: Balance, threshold: BalanceState) -> Observation:
    """Each threshold is a subject of its own, so that one large call reports both."""
    return Observation(
        subject=repr((*balance.spender, balance.period, balance.resets_at, threshold)),
        state=threshold,
        reason=str(balance.limit),
        audience=audience_of(state, balance.spender),
        identity={},
        details=partial(_balance_json, state, balance),
        # The next gateway to send events may have older totals, or a clock that is behind.
        remember_until=balance.resets_at + DAY_SECONDS,
    )


def _balance_json(state: ConfigState, balance: Balance) -> dict[str, Any]:
    spender = balance.spender
    key = api_key_of(state, spender)
    return {
        "tenant": spender.tenant,
        "app_id": spender.app_id or None,
        "caller": spender.caller or None,
        "name": None if key is None else dict(key.labels).get("name"),
        "group": spender.group or None,
        "period": balance.period,
        "limit": balance.limit,
        "used": balance.used,
        "remaining": balance.remaining,
        "resets_at": rfc3339(balance.resets_at),
        "state": balance.state,
    }


def _today() -> int:
    return int(time.time()) // DAY_SECONDS
