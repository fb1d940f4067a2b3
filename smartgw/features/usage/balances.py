"""Compares settled spending with the daily and monthly budgets, for the API and for webhooks."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, Literal

from smartgw.features.apps.queries import get_app
from smartgw.features.credentials.keys.budget_groups import group_key
from smartgw.features.credentials.keys.records import api_key_record_key
from smartgw.features.usage.data.spending import Spender, Spent
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.proxy.limits.window import last_day_of_month
from smartgw.routing.access_config import BudgetGroup, UnitBudgets
from smartgw.state.config_state import ConfigState

DAY_SECONDS: Final = 86_400
_LOW_PERCENT: Final = 80
_NEARLY_ALL_PERCENT: Final = 98
"""After a crash, the counters that reject calls are slightly ahead of the recorded usage."""

Period = Literal["day", "month"]
BalanceState = Literal["ok", "low", "exhausted"]


@dataclass(frozen=True, slots=True)
class Balance:
    """One budget in its current period.

    Attributes:
        used: The units of finished calls, which never include a reservation that may be refunded.
        denied: The size of the largest call that a daily or monthly budget rejected today, or 0.
        resets_at: The end of the period, in Unix seconds.
    """

    spender: Spender
    period: Period
    limit: int
    used: int
    denied: int
    resets_at: int

    @property
    def remaining(self) -> int:
        return max(0, self.limit - self.used)

    @property
    def state(self) -> BalanceState:
        """A budget is exhausted once it rejects calls that no refund could make room for."""
        percent = 100 * self.used // self.limit
        if percent < _LOW_PERCENT:
            return "ok"
        if self.remaining < max(1, self.denied) or (self.denied and percent >= _NEARLY_ALL_PERCENT):
            return "exhausted"
        return "low"


def api_key_of(state: ConfigState, spender: Spender) -> ApiKey | None:
    """Return the spender's API key. A remote gateway could report the ID of another tenant's."""
    key = state.get(api_key_record_key(spender.caller), ApiKey)
    return key if key is not None and key.tenant == spender.tenant else None


def balances_of(state: ConfigState, spender: Spender, spent: Spent, day: int) -> Iterator[Balance]:
    """Yield the balances of a caller or a group. `day` counts from the Unix epoch."""
    limits = _limits(state, spender)
    if limits is None:
        return
    denied = spent.denied_on(day)
    if limits.day is not None:
        yield Balance(spender, "day", limits.day, spent.on(day), denied, (day + 1) * DAY_SECONDS)
    if limits.month is not None:
        end = (last_day_of_month(day) + 1) * DAY_SECONDS
        yield Balance(spender, "month", limits.month, spent.in_month_of(day), denied, end)


def _limits(state: ConfigState, spender: Spender) -> UnitBudgets | BudgetGroup | None:
    if spender.group:
        return state.get(group_key(spender.tenant, spender.group), BudgetGroup)
    app = get_app(state, spender.app_id)
    if app is None or app.effective_tenant != spender.tenant:
        return None
    limits = (app.access and app.access.budget) or UnitBudgets()
    key = api_key_of(state, spender)
    if key is None:
        return limits
    return limits.overridden_by(key.budget) if key.revoked is None else None
