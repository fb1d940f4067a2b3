"""Knows when each app was created, although its record does not say.

A time in the record would make every new app unreadable for older gateways. Until an app first
changes, the time of its record is the answer. That change moves the time to the usage bucket.
"""

import asyncio
from collections.abc import Collection
from hashlib import blake2b
from typing import Any, Final

from smartgw.control.api.models import rfc3339
from smartgw.control.context import Context
from smartgw.control.last_uses import LastUses
from smartgw.features.apps.records import APPS, app_key
from smartgw.state.config_state import ConfigState, StateDiff

_PAUSE_SECONDS: Final = 1.0
_WRITE_PAUSE_SECONDS: Final = 0.02


class CreationTimes:
    """The time at which each app was created. Call `save` whenever `has_unsaved` is set."""

    def __init__(self, context: Context) -> None:
        self.has_unsaved = asyncio.Event()
        self.saved = LastUses(
            context,
            "used.created-",
            existing=lambda: {_name(app_key(app_id)) for app_id in context.apps.ids()},
            pause=_WRITE_PAUSE_SECONDS,
        )
        self._context = context
        self._applied = ConfigState()
        self._replaced: dict[str, float] = {}
        """For each app that has changed since the last `save`, the time of its record before."""

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        """Note the apps that a change edits or deletes."""
        before, self._applied = self._applied, state
        for key in changed.of(APPS) if before.records and self._context.store else ():
            if key not in state.records:
                self._replaced.pop(_name(key), None)
                self.saved.forget(_name(key))
            elif (old := before.stored(key)) is not None:
                self._replaced.setdefault(_name(key), old.time)
                self.has_unsaved.set()

    async def save(self) -> None:
        """Save the times of the apps that have changed for the first time."""
        names = [*self._replaced]
        if await self.saved.refresh(names):
            for name in filter(self._replaced.__contains__, names):
                at = self._replaced.pop(name)
                if self.saved.last_used(name) is None:
                    self.saved.note(name, at)
        else:
            self.has_unsaved.set()
        await asyncio.sleep(_PAUSE_SECONDS)

    async def refresh(self, app_ids: Collection[str]) -> bool:
        """Read what `shown` needs for some apps. Return False if that failed."""
        return await self.saved.refresh(_name(app_key(app_id)) for app_id in app_ids)

    def shown(self, state: ConfigState, app_id: str) -> str | None:
        """Return when an app was created, in whole seconds, as of the last `refresh`."""
        key = app_key(app_id)
        if (stored := state.stored(key)) is None:
            return None
        name, applied = _name(key), self._applied.stored(key) or stored
        times = (self.saved.last_used(name), self._replaced.get(name), applied.time, stored.time)
        return rfc3339(int(min(filter(None, times), default=0)))

    async def update_rows(self, rows: Collection[dict[str, Any]]) -> None:
        """Bring `created_at` up to date in the JSON of apps."""
        is_known = await self.refresh([row["app_id"] for row in rows])
        for row in rows:
            row["created_at"] = self.shown(self._context.state, row["app_id"]) if is_known else None


def _name(key: str) -> str:
    """Return a name of fixed length, because an app's ID can be 256 bytes long."""
    return blake2b(key.encode(), digest_size=8).hexdigest()
