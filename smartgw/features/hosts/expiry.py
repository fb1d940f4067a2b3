"""Removes the records of short-lived apps, such as previews, once their hosts are gone.

Only a record that says nothing beyond what a host announced expires. It leaves no deletion marker,
so a host that returns registers the same record again.
"""

import asyncio
import logging
from functools import partial
from typing import Final

from smartgw.control.api.responses import ApiError
from smartgw.control.context import Context
from smartgw.features.apps.deleted import AppDeletions, was_deleted
from smartgw.features.apps.queries import is_unconfigured
from smartgw.features.apps.records import App, app_key, rules_key
from smartgw.features.hosts.api.pin import PinApi
from smartgw.features.hosts.known_hosts import KnownHosts
from smartgw.features.hosts.records import (
    tokens_naming,
)
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangeRefused, Conflict, Intent, StateStore, StateUnavailable
from smartgw_hosts.tasks import Tasks

IDLE_SECONDS: Final = 7 * 86_400.0
SWEEP_SECONDS: Final = 600.0
_MAX_PER_SWEEP: Final = 200

_log = logging.getLogger(__name__)


class AppExpiry:
    """Tracks for how long unconfigured apps have had no host. Times are monotonic seconds."""

    def __init__(
        self, context: Context, pins: PinApi, known: KnownHosts, deletions: AppDeletions
    ) -> None:
        self._context = context
        self._pins = pins
        self._known = known
        self._deletions = deletions
        self._idle_since: dict[str, float] = {}
        self._next_sweep = 0.0

    def tick(self, tasks: Tasks, now: float) -> None:
        """Start a sweep if one is due."""
        store = self._context.store
        if store is not None and now >= self._next_sweep and not tasks.running("app expiry"):
            self._next_sweep = now + SWEEP_SECONDS
            tasks.once(self._sweep(store, now), name="app expiry")

    async def _sweep(self, store: StateStore, now: float) -> None:
        deletions = self._deletions
        idle = await asyncio.to_thread(_unconfigured_apps, store.state)
        if idle:
            idle.difference_update(*(host.apps for host in self._known.announced()))
        self._idle_since = {app_id: self._idle_since.get(app_id, now) for app_id in idle}
        due = [app_id for app_id, since in self._idle_since.items() if now >= since + IDLE_SECONDS]
        for app_id in due[:_MAX_PER_SWEEP]:
            try:
                if not await self._pins.has_hosts(app_id):
                    plan = partial(_expire, deletions, app_id)
                    if (await store.commit(plan, Intent(None, leaves_markers=False))).change:
                        _log.info("app %a expired, because it no longer has hosts", app_id)
            except (ApiError, ChangeRefused, Conflict) as error:
                _log.debug("app %a is still needed: %s", app_id, error)
            except StateUnavailable:
                return
            del self._idle_since[app_id]


def _unconfigured_apps(state: ConfigState) -> set[str]:
    registered = (app.app_id for app in state.all_of(App) if app.registered_by)
    return {app_id for app_id in registered if is_unconfigured(state, app_id)}


def _expire(deletions: AppDeletions, app_id: str, state: ConfigState) -> StateChange:
    if not is_unconfigured(state, app_id) or was_deleted(state, app_id):
        return {}
    invited = any(tokens_naming(state, app_id))
    dependents = deletions.cascade(app_id, state)
    # Any rules come from labels, which would write them again.
    if invited or dependents.keys() - {rules_key(app_id)}:
        return {}
    return {**dependents, app_key(app_id): None}
