"""Connects the changes feature to the gateway."""

from collections.abc import Iterable

from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.feature import Feature, PathParameter, Tag
from smartgw.features.apps.going_back import CLOSED_RECORDS
from smartgw.features.changes.api.apply import ApplyApi, EndRevivedSessions
from smartgw.features.changes.api.deletions import Deletions
from smartgw.features.changes.api.history import ChangesApi
from smartgw.features.changes.api.settings import SettingsApi
from smartgw.features.changes.history import ChangeLog, annotated
from smartgw.features.changes.problems import GUARDS_NOT_COMBINED
from smartgw.features.changes.stored_history import StoredHistory
from smartgw.features.dns.feature import DnsFeature
from smartgw.features.domains.feature import DomainsFeature
from smartgw.features.rollouts.feature import RolloutsFeature
from smartgw.state.effects import name_some
from smartgw.state.kinds import describe_key
from smartgw.telemetry.problem import Finding


class ChangesFeature(Feature):
    """Declarative changes: apply, diff, history and rollback."""

    problems = (GUARDS_NOT_COMBINED,)
    api_tags = (Tag("changes", "Atomic multi-record changes and their history."),)
    path_parameters = (
        PathParameter(
            "request_id",
            "The ID of the API request that made the change.",
            example="4be1c0a8d2f3e596-2a",
            max_length=256,
        ),
    )

    def __init__(
        self,
        context: Context,
        deletions: Deletions,
        dns: DnsFeature,
        domains: DomainsFeature,
        rollouts: RolloutsFeature,
        end_revived_sessions: EndRevivedSessions,
    ) -> None:
        super().__init__(context)
        self.history = StoredHistory(ChangeLog(), context.store, context.settings.state)
        feed = context.changes
        feed.annotate.append(lambda change, records: annotated(change, records, context.state))
        feed.on_change.append(self.history.log.append)
        feed.on_local_change.append(self.history.save)
        self._apply = ApplyApi(
            context, deletions, dns.zones_api, domains, rollouts.api, end_revived_sessions
        )
        self._changes = ChangesApi(context, self.history, self._apply)
        rollouts.api.use_outcomes(self._changes)

    async def stop(self) -> None:
        await self.history.stop()

    def findings(self) -> Iterable[Finding]:
        if records := name_some(map(describe_key, self.context.state.index(CLOSED_RECORDS))):
            yield Finding(GUARDS_NOT_COMBINED, {"records": records})

    def routes(self) -> Iterable[BoundOperation]:
        return (
            *self._changes.routes(),
            *self._apply.routes(),
            *SettingsApi(self.context).routes(),
        )
