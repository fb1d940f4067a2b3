"""Per-caller budgets for an app."""

from collections.abc import Sequence
from typing import Final

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.features.usage.data.spending import Spender, Spent
from smartgw.proxy.limits.budgets import Budget
from smartgw.proxy.limits.window import last_day_of_month
from smartgw.routing.access_config import UnitBudgets
from smartgw.transport.limit_headers import LimitPolicy, tightest

_MINUTE: Final = 60
_DAY: Final = 86_400
_MONTH: Final = 30 * _DAY
"""The nominal length of a month, for the RateLimit-Policy header."""

_DESCRIPTIONS: Final = {
    "caller-units": "the caller's per-minute budget",
    "app-units": "the app's per-minute budget",
    "caller-day": "the caller's daily budget",
    "caller-month": "the caller's monthly budget",
    "group-day": "the group's daily budget",
    "group-month": "the group's monthly budget",
}
_HEADER_PREFIXES: Final = {
    "caller-units": b"X-RateLimit-Identity",
    "caller-day": b"X-RateLimit-Identity-Quota",
}


class CallerBudgets:
    """A caller's budgets, built once and reused for all of its calls.

    Attributes:
        limits: the budget limits.
        budgets: the budgets, each with a charge of one unit.
        policies: how each budget is described in rate limit headers.
    """

    __slots__ = ("_spender_ids", "_spending", "_tenant", "budgets", "limits", "policies")

    def __init__(
        self,
        limits: UnitBudgets,
        app_id: str,
        caller: str,
        model: str = "-",
        tenant: str = "",
        *,
        owner: str = DEFAULT_TENANT,
        since: float = 0.0,
        spender: Spender | None = None,
        spending: dict[str, Spent] | None = None,
    ) -> None:
        """Build the budgets.

        Args:
            caller: a key without spaces that uniquely identifies the caller.
            model: the same kind of key for a catalog model, because each model has its own budget.
            tenant: see `Budget`.
            owner: the app's tenant, whose spending the next owner of the app ID must not inherit.
            since: when a namesake of the owner was deleted, whose counters it must not inherit.
            spender: the caller in the usage ledger, or None for an anonymous caller.
            spending: a live view of `SPENDING`.
        """
        self.limits = limits
        self.budgets: tuple[Budget, ...] = ()
        self.policies: list[LimitPolicy] = []
        self._tenant = tenant
        if spender is None and (limits.day or limits.month):
            # Anyone can create these long-lived counters, so they have their own counter quota.
            self._tenant = f"{tenant}/anonymous"
        self._spending = spending
        self._spender_ids: list[str] = []
        spender_id = "" if spender is None else spender.id
        tenure = f"~{since:.3f}" if since else ""
        self._add(("caller-units", app_id, caller), limits.caller, _MINUTE)
        self._add(("app-units", app_id, model), limits.app, _MINUTE)
        self._add(("caller-day", app_id, owner + tenure, caller), limits.day, _DAY, spender_id)
        self._add(
            ("caller-month", app_id, owner + tenure, caller), limits.month, _MONTH, spender_id
        )
        group = limits.group
        if group is not None:
            spender_id = Spender(group.tenant, group=group.name).id
            self._add(("group-day", group.id + tenure), group.day, _DAY, spender_id)
            self._add(("group-month", group.id + tenure), group.month, _MONTH, spender_id)

    def _add(
        self, key: tuple[str, ...], limit: int | None, seconds: int, spender_id: str = ""
    ) -> None:
        if limit is None:
            return
        name = key[0]
        refills = seconds == _MINUTE
        budget = Budget(
            key,
            limit,
            window=None,
            units=1,
            refills=refills,
            tenant=self._tenant,
            monthly=seconds == _MONTH,
        )
        prefix = _HEADER_PREFIXES.get(name, b"")
        self.budgets = (*self.budgets, budget)
        self.policies.append(LimitPolicy(name, limit, seconds, prefix, refills=refills))
        self._spender_ids.append(spender_id)

    @property
    def spans_clusters(self) -> bool:
        """Whether the recorded spending applies to any of the budgets."""
        return any(self._spender_ids)

    def remaining(self, results: Sequence[int], *, refills: bool) -> int | None:
        """Return the units left in the emptiest bucket or quota, or None without one.

        Args:
            results: the results of a charge, two numbers for each budget.
            refills: whether to check the per-minute buckets rather than the quotas.
        """
        left = [
            budget.limit - results[2 * index]
            for index, budget in enumerate(self.budgets)
            if budget.refills == refills
        ]
        return min(left) if left else None

    def fits_recorded_spending(self, units: int, now: float) -> bool:
        """Return whether the finished calls leave `units` in every daily and monthly budget.

        `now` is Unix time. Anonymous callers have no recorded spending, so they get False.
        """
        if self._spending is None or not self.spans_clusters:
            return False
        day = int(now // _DAY)
        for index, budget in enumerate(self.budgets):
            spent = self._spending.get(self._spender_ids[index])
            if spent is not None:
                used = spent.in_month_of(day) if budget.monthly else spent.on(day)
                if used + units > budget.limit:
                    return False
        return True

    def shortfall(self, results: Sequence[int]) -> str:
        """Describe the most depleted budget for an error message. See `LimitHeaders.results`."""
        index = tightest(self.policies, results)
        policy = self.policies[index]
        left = max(0, policy.limit - results[2 * index])
        return f"{_DESCRIPTIONS[policy.name]} has {left:,} of {policy.limit:,} left"

    def charge(self, units: int) -> tuple[Budget, ...]:
        """Return the budgets with a charge of `units`, and the recorded spending as their floor.

        Because every charge carries the floor, a counter that was lost is repaired on first use.
        """
        spending = self._spending
        if units == 1 and not (spending and self.spans_clusters):
            return self.budgets
        charges: list[Budget] = []
        for index, budget in enumerate(self.budgets):
            spent = spending.get(self._spender_ids[index]) if spending else None
            if spent is None:
                charges.append(budget.with_units(units))
            elif budget.monthly:
                last_day = last_day_of_month(spent.day)
                charges.append(budget.with_units(units, spent.month_units, last_day))
            else:
                charges.append(budget.with_units(units, spent.day_units, spent.day))
        return tuple(charges)
