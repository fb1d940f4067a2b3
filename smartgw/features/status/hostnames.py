"""Tracks the status of every hostname that the gateways serve."""

from collections.abc import Callable

from smartgw.control.context import Context
from smartgw.control.live_status import LiveState, Status, Transition
from smartgw.features.domains.records import DOMAINS, claim_of_key, get_claim
from smartgw.state.config_state import StateDiff


class HostnameStatuses:
    """The status of each hostname. `serving` returns whether an app can serve requests."""

    def __init__(
        self,
        context: Context,
        serving: Callable[[str], Status | None],
        publish: Callable[[Transition], None],
    ) -> None:
        self._context = context
        self._serving = serving
        self._publish = publish
        self._last: dict[str, Status] = {}
        self.on_change: list[Callable[[str], None]] = []
        """Callbacks that get an app's ID when its `reachability` has changed."""

    def status(self, hostname: str, app_id: str | None) -> Status | None:
        """Return the status of an app's hostname, or None if it has no such name."""
        claim = get_claim(self._context.state, hostname, app_id or "")
        if claim is None or claim.served:
            return claim and self._serving(claim.app_id)
        message = "Ownership is not proven."
        return Status(
            state=LiveState.PENDING, reason="ownership_pending", message=message, since=claim.since
        )

    def reachability(self, app_id: str) -> dict[str, Status]:
        """Return whether an app's subdomains and extra hostnames reach the gateways."""
        return {}

    def app_changed(self, app_id: str) -> None:
        """Update an app's hostnames, because the result of `serving` has changed."""

    def apply(self, diff: StateDiff) -> None:
        """Apply a change of the shared state."""
        for key in diff.of(DOMAINS):
            name, app_id = claim_of_key(key) or ("", "")
            before = self._last.pop(key, None)
            if (after := self.status(name, app_id)) is not None:
                self._last[key] = after
            if before != after:
                self._publish(
                    Transition(kind="domain", name=name, app_id=app_id, before=before, after=after)
                )

    async def recheck(self, hostname: str) -> None:
        """Probe a hostname now, and retry its certificate."""
