"""Adds to API responses who can reach each app."""

from collections.abc import Sequence
from typing import Any

from smartgw.control.context import Context
from smartgw.features.apps.exposure import access_view, other_states
from smartgw.features.apps.queries import get_app
from smartgw.state.config_state import ConfigState
from smartgw.state.tenant_queue import TenantExecutor


class AccessReader:
    """Works in a thread, because the rules of a page of apps may all have to be parsed."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._executor = TenantExecutor()

    async def add_to(
        self, rows: Sequence[dict[str, Any]], state: ConfigState, tenants: frozenset[str] | None
    ) -> None:
        """Set `access` in rows that have an `app_id`. It is None for an unregistered app."""
        others = other_states(self._context, state)

        def add() -> None:
            for row in rows:
                app = get_app(state, row["app_id"])
                row["access"] = app and access_view(state, app, others)

        await self._executor.run(tenants, add)
