"""The webhook event `app.expired`. Only the history tells an expiry from another deletion."""

import time
from collections.abc import AsyncIterator, Set
from typing import Final

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.control.context import Context
from smartgw.control.event_source import EventSource, Observation
from smartgw.control.health.changes import ReportedChange
from smartgw.features.changes.history import MAX_CHANGES
from smartgw.features.changes.stored_history import StoredHistory

ACTION: Final = "app.expire"
_REPORTED_SECONDS: Final = 3_600.0
"""How long the gateways have to queue the event, which covers a restart or an election."""


class ExpiryEvents:
    """Observes the apps that have expired recently, on the gateway that sends the webhooks."""

    def __init__(self, context: Context, history: StoredHistory) -> None:
        self._context = context
        self._history = history
        self._recent: dict[str, Observation] | None = None
        """By subject, oldest first. None until the first observation."""
        self._changes = 0
        self.source = EventSource(
            name="expiry",
            group="app",
            states=("expired",),
            final_state="",
            observe=self._observe,
            version=self._version,
        )
        context.changes.on_change.append(lambda change, _: self._note(change))

    def _note(self, change: ReportedChange) -> None:
        if self._recent is None:
            return
        for name in change.deleted_tenants:  # the next tenant of that name is another customer
            for seen in [each for each in self._recent.values() if name in each.audience]:
                del self._recent[seen.subject]
        if change.action == ACTION and isinstance(change.before, dict):
            tenant = change.before.get("tenant") or DEFAULT_TENANT
            self._recent[change.id] = Observation(
                subject=change.id,
                state="expired",
                audience=(None, tenant),
                identity={**change.before, "tenant": tenant},
                remember_until=change.time + _REPORTED_SECONDS,
            )
        self._version()
        self._changes += change.action == ACTION or bool(change.deleted_tenants)

    def _version(self) -> object:
        recent, now = self._recent or {}, time.time()
        while recent and (oldest := next(iter(recent.values()))).remember_until <= now:
            del recent[oldest.subject]
            self._changes += 1
        return self._changes

    async def _observe(self, _audiences: Set[str | None]) -> AsyncIterator[Observation]:
        if self._recent is None:
            await self._history.load()
            self._recent = {}
            for change in reversed(self._history.log.find("", MAX_CHANGES)[0]):
                self._note(change)
        for seen in [*self._recent.values()]:
            # The receiver would remove what belongs to a new app with the same ID.
            if self._context.apps.tenant(seen.identity["app_id"]) is None:
                yield seen
