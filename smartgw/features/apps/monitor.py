"""Looks up registered apps, and finds problems in their traffic and configuration (17)."""

import asyncio
import time
from collections.abc import Iterable
from functools import cache

from smartgw.base.telemetry.problem import PartFault
from smartgw.base.telemetry.traffic_counts import TrafficCounts
from smartgw.control.context import Context
from smartgw.features.apps.app_counts import AppCounts
from smartgw.features.apps.catalog_bypass import find_bypasses
from smartgw.features.apps.effects import app_change
from smartgw.features.apps.queries import (
    DEPLOYED,
    app_tenant,
    get_app,
    get_rules,
    is_catalog_only,
    name_holder,
)
from smartgw.features.apps.records import App
from smartgw.features.apps.regressions import WATCH_SECONDS, RegressionWatch
from smartgw.routing.policy import AppState
from smartgw.state.desired import Desired, StateDifference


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
