"""Finds the problems of apps in their traffic and in their configuration (contract 17)."""

import asyncio
import time
from functools import cache

from smartgw.base.telemetry.problem import PartFault
from smartgw.base.telemetry.traffic_counts import TrafficCounts
from smartgw.control.context import Context
from smartgw.features.apps.app_counts import AppCounts
from smartgw.features.apps.catalog_bypass import find_bypasses
from smartgw.features.apps.effects import app_change
from smartgw.features.apps.lookup import RegisteredApps
from smartgw.features.apps.queries import DEPLOYED
from smartgw.features.apps.regressions import WATCH_SECONDS, RegressionWatch
from smartgw.routing.policy import AppState
from smartgw.state.desired import Desired, StateDifference


class AppMonitor:
    """Watches for failing apps, failing changes and catalog bypasses.

    Attributes:
        counts: the requests by app, for `/metrics/apps`.
    """

    def __init__(self, context: Context, apps: RegisteredApps) -> None:
        self.counts = AppCounts(apps.tenant_of)
        self._context = context
        self._apps = apps
        self._regressions = RegressionWatch(
            time.monotonic(), context.monitor.traffic.minute, apps.tenant_of
        )
        self._applied = context.acceptance.desired
        self._bypasses: list[PartFault] = []
        self._bypasses_digest = ""
        context.monitor.on_traffic.append(self._count)

    def follow(self, desired: Desired, difference: StateDifference) -> None:
        """Watch the apps of newly applied changes for errors."""
        before = self._applied
        self._applied = desired
        now = time.monotonic()
        oldest = time.time() - WATCH_SECONDS
        for revision, keys in sorted(difference.written.items()):
            # Without a revision, the change is unknown and cannot be rolled back.
            for key in keys if revision else ():
                stored = desired.stored(key)
                # A gateway that starts reads all records as if they had just been written.
                if stored is not None and stored.time < oldest:
                    continue
                change = app_change(key, before, desired, revision + desired.lift)
                if change is not None and not self._context.acceptance.holds_back(key):
                    self._regressions.changed(change, now)

    async def check(self, now: float) -> list[PartFault]:
        """Return the current faults."""
        monitor = self._context.monitor
        authors = cache(self._context.changes.authors)
        return [
            *monitor.traffic.faults(
                now, self._limit_of, self._is_suspended, monitor.requests.last_cause
            ),
            *self._regressions.faults(now, lambda generation: authors().get(generation, "")),
            *await self._search_bypasses(),
        ]

    def _count(self, traffic: TrafficCounts) -> None:
        self._regressions.add(traffic, self._context.settings.base_domains, time.monotonic())
        self.counts.add(traffic, self._is_known)

    def _is_known(self, app_id: str) -> bool:
        """Return whether an app is registered, or apps need no registration."""
        return self._context.desired is None or self._apps.get(app_id) is not None

    def _is_suspended(self, app_id: str) -> bool:
        return (app := self._apps.get(app_id)) is not None and app.state is AppState.SUSPENDED

    def _limit_of(self, app_id: str) -> int:
        app = self._apps.get(app_id)
        default = self._context.settings.rates.requests
        return default if app is None or app.limit is None else app.limit

    async def _search_bypasses(self) -> list[PartFault]:
        """Return the ways around catalogs, which are searched again only after a change."""
        desired = self._context.desired
        if desired is None or not desired.index(DEPLOYED):
            return []
        if desired.digest != self._bypasses_digest:
            self._bypasses = await asyncio.to_thread(find_bypasses, desired)
            self._bypasses_digest = desired.digest
        return self._bypasses
