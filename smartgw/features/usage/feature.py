"""Connects the usage feature to the gateway."""

import asyncio
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.feature import Feature
from smartgw.features.apps.records import APPS, App
from smartgw.features.credentials.keys.budget_groups import GROUPS
from smartgw.features.credentials.keys.records import KEYS
from smartgw.features.tenants.former import DeletionLog
from smartgw.features.usage.api import UsageApi
from smartgw.features.usage.balances_api import BalancesApi, BudgetEvents
from smartgw.features.usage.data.spending import Spender
from smartgw.features.usage.data.topics import DELETIONS, SPENDING, SPENDING_LOADED
from smartgw.features.usage.owners import with_since
from smartgw.features.usage.problems import USAGE_STORAGE_FULL, USAGE_STORAGE_LOW
from smartgw.features.usage.remote_api import RemoteUsageApi
from smartgw.features.usage.service import UsageLedger
from smartgw.features.usage.spending import SpendingTracker
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.routing.access_config import BudgetGroup
from smartgw.state.buckets import BucketKind
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.kinds import Record
from smartgw.telemetry.problem import Finding
lazy from smartgw.features.usage.uploader import UsageUploader

_LAST_USAGE_POLLS: Final = 20
_POLL_SECONDS: Final = 0.05


class UsageFeature(Feature):
    """Stores and reports usage, and tells the workers what each budget has spent."""

    problems = (USAGE_STORAGE_LOW, USAGE_STORAGE_FULL)
    stops_first = True

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        uploader = None
        if context.settings.state.sources:
            uploader = UsageUploader(context.settings)
        self.ledger = UsageLedger(
            context.settings,
            context.heartbeat.nats,
            uploader,
            lambda key, day: with_since(context.state, key, day),
        )
        self.spending = SpendingTracker(self.ledger)
        self.spending.on_change.append(self._publish_spending)
        self._published_deletions: dict[str, float] = {}
        self._budgeted_records: set[str] = set()
        self.budget_events = BudgetEvents(context, self.spending).source
        self._deletions = DeletionLog(context)
        context.monitor.on_traffic.append(lambda traffic: self.ledger.add(traffic.usage))
        context.nats.buckets.append(BucketKind.USAGE.bucket(context.settings.state.bucket))

    def routes(self) -> Iterable[BoundOperation]:
        reports = UsageApi(self.context, self.ledger, self.spending)
        remote = RemoteUsageApi(self.context, lambda: self.ledger, self.spending)
        balances = BalancesApi(self.context, self.spending)
        return (*reports.routes(), *balances.routes(), *remote.routes())

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        self._deletions.apply(state, changed)
        for key in (*changed.of(APPS), *changed.of(KEYS), *changed.of(GROUPS.prefix)):
            if _has_period_budget(state.record(key)):
                self._budgeted_records.add(key)
            else:
                self._budgeted_records.discard(key)
        if self._budgeted_records:
            self.spending.needed.set()
        else:
            self.spending.needed.clear()

    async def start(self) -> None:
        self.spending.start(self.tasks)
        self._deletions.start(self.tasks)

    def started(self) -> None:
        self.ledger.start()

    async def stop(self) -> None:
        await self._collect_last_usage()
        await self.ledger.stop()

    async def check(self, now: float) -> Sequence[Finding]:
        return list(self.ledger.faults())

    async def _collect_last_usage(self) -> None:
        """Wait for the requests that the drain has just aborted, which count only once they end."""
        for _ in range(_LAST_USAGE_POLLS):
            await self.context.monitor.flush()
            if not self.context.data_plane.counters().requests_in_flight:
                return
            await asyncio.sleep(_POLL_SECONDS)

    def _publish_spending(self, spenders: Collection[Spender]) -> None:
        before, deletions = self._published_deletions, self.spending.deletions
        if before != deletions:
            self._published_deletions = dict(deletions)
            changed = {name: deletions.get(name) for name, _ in before.items() ^ deletions.items()}
            self.context.data_plane.publish(DELETIONS, changed)
        changes = {spender.id: self.spending.totals.get(spender) for spender in spenders}
        self.context.data_plane.publish(SPENDING, changes)
        if self.spending.is_loaded:
            self.context.data_plane.publish(SPENDING_LOADED, None)


def _has_period_budget(record: Record | None) -> bool:
    """Return whether a record defines a daily or monthly budget."""
    if isinstance(record, BudgetGroup):
        return True
    if isinstance(record, ApiKey):
        budget = record.budget
    elif isinstance(record, App) and record.access is not None:
        budget = record.access.budget
    else:
        return False
    return budget is not None and bool(budget.day or budget.month)
