"""Adds the name and the remaining budget of each caller to a usage report."""

import time
from collections.abc import Callable, Mapping
from typing import Final

from smartgw.features.credentials.keys.records import api_key_record_key
from smartgw.features.usage.balances import DAY_SECONDS, balances_of
from smartgw.features.usage.data.spending import Spender, Spent
from smartgw.features.usage.report import Cell
from smartgw.features.usage.spending import SpendingTracker
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.state.config_state import ConfigState

CALLER_COLUMNS: Final = ("caller_name", "budget_remaining")


class CallerDetails:
    """Describes the callers of one report.

    Args:
        can_access: Returns whether the reader of the report may see a tenant.
        app_id: The only app in the report, or empty.
    """

    def __init__(
        self,
        state: ConfigState,
        spending: SpendingTracker,
        can_access: Callable[[str], bool],
        app_id: str,
    ) -> None:
        self._state = state
        self._spending = spending
        self._can_access = can_access
        self._app_id = app_id
        self._day = int(time.time()) // DAY_SECONDS
        self._apps_by_tenant: dict[str, dict[str, list[str]]] = {}

    def cells(self, row: Mapping[str, Cell]) -> dict[str, Cell]:
        """Return the `CALLER_COLUMNS` of a row."""
        caller = str(row["caller"])
        if caller.startswith("("):  # a placeholder for many callers
            return dict.fromkeys(CALLER_COLUMNS)
        key = self._state.get(api_key_record_key(caller), ApiKey)
        tenant = str(row.get("tenant", "" if key is None else key.tenant))
        # A remote gateway could report the ID of another tenant's key.
        if not tenant or not self._can_access(tenant):
            return dict.fromkeys(CALLER_COLUMNS)
        if key is not None and key.tenant != tenant:
            key = None
        app_id = str(row.get("app_id", self._app_id))
        app_ids = [app_id] if app_id else self._apps_of(tenant, caller)
        spenders = [Spender(tenant, app_id, caller) for app_id in app_ids]
        if key is not None and key.budget_group:
            spenders.append(Spender(tenant, group=key.budget_group))
        name = None if key is None else dict(key.labels).get("name")
        return {"caller_name": name, "budget_remaining": self._remaining(spenders)}

    def _remaining(self, spenders: list[Spender]) -> int | None:
        if not self._spending.is_loaded:
            return None
        remaining = []
        for spender in spenders:
            spent = self._spending.totals.get(spender) or Spent(self._day, 0, 0)
            balances = balances_of(self._state, spender, spent, self._day)
            remaining += [balance.remaining for balance in balances]
        return min(remaining, default=None)

    def _apps_of(self, tenant: str, caller: str) -> list[str]:
        """Return the apps at which a caller has spent something this month."""
        if tenant not in self._apps_by_tenant:
            apps = self._apps_by_tenant[tenant] = {}
            for spender in self._spending.spenders_of(tenant):
                apps.setdefault(spender.caller, []).append(spender.app_id)
        return self._apps_by_tenant[tenant].get(caller, [])
