"""Connects the webhooks feature to the gateway."""

import time
from collections.abc import Iterable, Sequence

from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.event_source import EventSource
from smartgw.control.feature import Feature, PathParameter, Tag
from smartgw.features.webhooks.api import WebhooksApi
from smartgw.features.webhooks.problems import WEBHOOK_FAILING
from smartgw.features.webhooks.records import WEBHOOKS
from smartgw.features.webhooks.service import Dispatcher
from smartgw.features.webhooks.sources import DomainEvents, ProblemEvents
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.telemetry.problem import Finding


class WebhooksFeature(Feature):
    """Sends events to webhooks. Without any, there is no task, lease or bucket."""

    problems = (WEBHOOK_FAILING,)
    api_tags = (
        Tag("webhooks", "Endpoints that receive events about apps, domains, budgets and problems."),
    )
    path_parameters = (
        PathParameter("webhook_id", "The ID of a webhook.", example="wh_5f0c1e2d3b4a5968"),
    )
    stops_first = True

    def __init__(self, context: Context, *other_sources: EventSource) -> None:
        super().__init__(context)
        self._domains = DomainEvents(context)
        self._sources = (*other_sources, self._domains.source, ProblemEvents(context).source)
        self._dispatcher: Dispatcher | None = None

    def routes(self) -> Iterable[BoundOperation]:
        return WebhooksApi(self.context, self._sources).routes()

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        self._domains.apply(state, changed)

    async def check(self, now: float) -> Sequence[Finding]:
        store = self.context.store
        if store is None or not store.state.listed(WEBHOOKS.prefix):
            return ()
        if self._dispatcher is None:
            # A gateway that is still starting would report that working domains are down.
            if not self.context.readiness.check().ready:
                return ()
            self.context.extensions.statuses.subscribe(self._domains.on_transition)
            self._dispatcher = Dispatcher(self.context, store, self._sources)
        if not self.tasks.running("webhooks"):
            self.tasks.supervise(self._dispatcher.run, name="webhooks")
        return list(self._dispatcher.findings(time.time()))
