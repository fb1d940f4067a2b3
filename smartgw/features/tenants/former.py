"""Tells which apps and tenants have been deleted, so that their namesakes inherit no history.

A gateway that was not running or was cut off sees only the result of a deletion and a creation,
which is why the markers count too.
"""

import asyncio
import contextlib
from typing import Final, NamedTuple

from smartgw.control.context import Context
from smartgw.control.tenants.records import DELETED_TENANTS, TENANTS, DeletedTenant
from smartgw.features.apps.deleted import DELETED_APPS, DeletedApp
from smartgw.features.apps.queries import REASSIGNED, get_app
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.interface import StateStore, StateUnavailable

_WAIT_SECONDS: Final = 0.5


async def was_deleted_after(durable: StateStore, tenant: str, revision: int) -> bool:
    """Return whether a tenant has been deleted since a revision. Raises StateUnavailable.

    Creating the tenant again removes its marker, but the bucket keeps that removal.
    """
    return await durable.past_write(revision + 1, DeletedTenant(tenant).key) is not None


class Deleted(NamedTuple):
    """The IDs of deleted apps and tenants. They may be in use again."""

    apps: set[str]
    tenants: set[str]


class Deletions:
    """Collects the deletions for one reader. Times are Unix seconds."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._apps: dict[str, float] = {}
        self._tenants: dict[str, float] = {}
        self._written_earlier: dict[str, float] = {}
        """The tenants whose records were written before the start, perhaps to create them again."""

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        """Apply a change of the shared state."""
        for key in changed.of(DELETED_APPS):
            stored = state.stored(key)
            if stored and isinstance(marker := stored.record, DeletedApp) and not marker.staged:
                self._apps[marker.app_id] = stored.time
        for app_id in changed.of(REASSIGNED):
            if get_app(state, app_id) is None:
                self._apps[app_id] = float("inf")
        for key in changed.of(DELETED_TENANTS):
            if stored := state.stored(key):
                self._tenants[key.partition(".")[2]] = stored.time
        for key in changed.of(TENANTS):
            if (stored := state.stored(key)) and stored.time < self._context.started_at:
                self._written_earlier[key.partition(".")[2]] = stored.time

    async def take(self, since: float) -> Deleted:
        """Return the deletions that have not been taken yet.

        Args:
            since: When the previous process saved its data, which reflects earlier deletions.
        """
        if self._written_earlier:
            with contextlib.suppress(StateUnavailable, TimeoutError):  # the next call continues
                async with asyncio.timeout(_WAIT_SECONDS):
                    await self._find_recreated(since)
        deleted = Deleted(_later(self._apps, since), _later(self._tenants, since))
        if deleted.apps or deleted.tenants:
            # The workers may still have the last requests, which must not arrive afterward.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_WAIT_SECONDS):
                    await self._context.monitor.flush()
            deleted = Deleted(_later(self._apps, since), _later(self._tenants, since))
        self._apps = {}
        self._tenants = {}
        return deleted

    async def _find_recreated(self, since: float) -> None:
        store = self._context.store
        self._written_earlier = {
            tenant: time for tenant, time in self._written_earlier.items() if store and time > since
        }
        if store is None or store.age != 0:
            return
        for tenant in list(self._written_earlier):
            revision = 0
            while write := await store.past_write(revision + 1, DeletedTenant(tenant).key):
                revision = write.revision
                self._tenants[tenant] = max(self._tenants.get(tenant, 0.0), write.time)
            del self._written_earlier[tenant]


def _later(times: dict[str, float], since: float) -> set[str]:
    return {name for name, time in times.items() if time > since}
