"""Connects the expiry feature to the gateway."""

from collections.abc import Sequence
from typing import Final

from smartgw.base import startup
from smartgw.control.context import Context
from smartgw.control.feature import Feature
from smartgw.features.apps.deleted import AppDeletions
from smartgw.features.apps.records import APPS, app_of_key
from smartgw.features.changes.feature import ChangesFeature
from smartgw.features.expiry.events import ExpiryEvents
from smartgw.features.expiry.service import Expirer
from smartgw.features.sign_in.links.records import LINKS
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.telemetry.problem import Finding, ProblemType, Severity

APP_NOT_EXPIRED: Final = ProblemType(
    id="app_not_expired",
    severity=Severity.INFO,
    message='App "{app}"{more} should have expired, but {why}.',
    effect="The app is still served.",
    next=(
        "Delete it with `smartgw apps delete {quoted}`, or keep it with: "
        "smartgw apps set {quoted} --expires never --expire-after never"
    ),
    needs_quorum=True,
)


class ExpiryFeature(Feature):
    """Deletes expired apps and links. While none can expire, it does nothing."""

    problems = (APP_NOT_EXPIRED,)
    stops_first = True

    def __init__(self, context: Context, deletions: AppDeletions, changes: ChangesFeature) -> None:
        super().__init__(context)
        self.events = ExpiryEvents(context, changes.history).source
        store = context.store
        self._expirer = None if store is None else Expirer(context, store, deletions)

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        if self._expirer is not None:
            for key in (*changed.of(APPS), *changed.of(LINKS)):
                self._expirer.note(state, key)

    async def check(self, now: float) -> Sequence[Finding]:
        expirer = self._expirer
        if expirer is None or startup.is_starting() or not self.context.heartbeat.reporting:
            return ()
        expirer.release_memory()
        if expirer.has_work(now) and not self.tasks.running("expiry"):
            self.tasks.once(expirer.run(), name="expiry")
        if not expirer.overdue:
            return ()
        key, why = next(iter(expirer.overdue.items()))
        others = len(expirer.overdue) - 1
        more = f" (and {others:,} more)" if others else ""
        return [Finding(APP_NOT_EXPIRED, {"app": app_of_key(key), "more": more, "why": why})]
