"""Answers questions about apps from the latest shared state."""

from collections.abc import Iterable

from smartgw.control.context import Context
from smartgw.features.apps.queries import (
    app_tenant,
    get_app,
    get_rules,
    is_catalog_only,
    name_holder,
)
from smartgw.features.apps.records import App
from smartgw.routing.policy import AppState


class RegisteredApps:
    """Implements `AppLookup`. Without a shared state, no app is registered."""

    def __init__(self, context: Context) -> None:
        self._context = context

    def get(self, app_id: str) -> App | None:
        """Return the record of an app, or None if the app is not registered."""
        state = self._context.desired
        return None if state is None else get_app(state, app_id)

    def tenant_of(self, app_id: str) -> str:
        """Return the tenant of an app, or "" if it is unknown."""
        state = self._context.desired
        return "" if state is None else app_tenant(state, app_id) or ""

    def ids(self) -> Iterable[str]:
        state = self._context.desired
        return () if state is None else (app.app_id for app in state.all_of(App))

    def is_active(self, app_id: str) -> bool:
        return (app := self.get(app_id)) is not None and app.state is AppState.ACTIVE

    def needs_hosts(self, app_id: str) -> bool:
        state = self._context.desired
        if state is None or (app := self.get(app_id)) is None:
            return False
        # Rules may send all requests elsewhere, and a catalog always does.
        return get_rules(state, app_id) is None and not (app.terms and app.terms.catalogue)

    def is_catalog_only(self, app_id: str) -> bool:
        state = self._context.desired
        return state is not None and is_catalog_only(state, app_id)

    def holder(self, name: str) -> str | None:
        state = self._context.desired
        return None if state is None else name_holder(state, name)
