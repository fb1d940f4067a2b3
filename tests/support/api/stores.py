"""An in-memory state store that behaves like the real store, for API tests.

NATS behavior is covered in tests/integration/state.
"""

import asyncio
import time
from collections.abc import Callable
from typing import NoReturn

from smartgw.features.apps.queries import name_holder
from smartgw.features.apps.records import App, app_key
from smartgw.state.config_state import ConfigState, Draft, KeyValueEntry, Stored
from smartgw.state.interface import (
    BY_GATEWAY,
    ChangePlan,
    ChangeRules,
    Committed,
    Conflict,
    Intent,
    NameTaken,
    PastWrite,
    StateUnavailable,
)
from smartgw.state.kinds import Record, encode, key_of


class MemoryStore:
    """An in-memory `StateStore`. While `unavailable`, writes fail and reads become stale."""

    def __init__(self) -> None:
        self.state = ConfigState()
        self.age: float | None = 0.0
        self.unavailable = False
        self.rules = ChangeRules()
        self.reserved = {"verify": None}
        self.writes = self.resyncs = 0
        self.on_write: list[Callable[[], None]] = []

    @property
    def live(self) -> bool:
        return False  # because there is no connection to NATS

    @property
    def requests(self) -> NoReturn:
        raise StateUnavailable("this store has no other buckets")

    def offset(self, offset: int) -> None:
        raise NotImplementedError

    async def wait_for_change(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def sync(self) -> None:
        if self.unavailable:
            raise StateUnavailable("NATS is unavailable")
        self.resyncs += 1

    async def write(self, record: Record, expect: int | None = None, **_: object) -> Stored:
        await asyncio.sleep(0)
        self._check_revision(key_of(record), expect)
        if isinstance(record, App):
            for name in record.claims:
                holder = name_holder(self.state, name)
                if name in self.reserved or holder not in (None, record.app_id):
                    raise NameTaken(
                        name, None if name in self.reserved else holder, key=app_key(holder or "")
                    )
        stored = self._apply_write(key_of(record), encode(record))
        for callback in self.on_write:
            callback()
        return stored

    async def delete(self, key: str, expect: int | None = None, **_: object) -> Stored | None:
        await asyncio.sleep(0)
        self._check_revision(key, expect)
        before = self.state.stored(key)
        if before is not None:
            draft = Draft(self.state)
            revision = self.state.revision + 1
            draft.apply_entry(KeyValueEntry(key, None, revision, time.time()))
            self.state, _ = draft.build(revision, "b")
        return before

    async def commit(
        self, plan: ChangePlan, intent: Intent = BY_GATEWAY, *, dry_run: bool = False
    ) -> Committed:
        await self.sync()
        before = self.state
        change = before.effective_change(plan(before))
        for key, record in () if dry_run else change.items():
            await (self.delete(key) if record is None else self.write(record))
        return Committed(self.state.generation, before, change)

    async def past_write(self, revision: int, key: str | None = None) -> PastWrite | None:
        return None

    def _check_revision(self, key: str, expect: int | None) -> None:
        if self.unavailable:
            raise StateUnavailable("NATS is unavailable")
        stored = self.state.records.get(key)
        revision = 0 if stored is None else stored.revision
        if expect is not None and expect != revision:
            raise Conflict(revision)

    def _apply_write(self, key: str, value: bytes) -> Stored:
        self.writes += 1
        revision = self.state.revision + 1
        draft = Draft(self.state)
        draft.apply_entry(KeyValueEntry(key, value, revision, time.time()))
        self.state, _ = draft.build(revision, "b")
        stored = self.state.stored(key)
        assert stored is not None
        return stored
