"""Decides whether each app can serve requests."""

from smartgw.control.context import Context
from smartgw.control.live_status import LiveState, Status


class AppStatuses:
    """The status of each app."""

    def __init__(self, context: Context) -> None:
        self._context = context

    def serving(self, app_id: str) -> Status | None:
        """Return whether an app serves the requests that reach a gateway, or None if unknown."""
        if self._context.apps.tenant(app_id) is None:
            return None
        return Status(state=LiveState.LIVE, message="Live.", since=self._context.started_at)
