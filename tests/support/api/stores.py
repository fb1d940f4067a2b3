"""An in-memory state store that behaves like the real store, for API tests.

NATS behavior is covered in tests/integration/state.
"""

import asyncio
import time

from smartgw.features.apps.queries import name_holder
from smartgw.features.apps.records import App, app_key
from smartgw.state.desired import Desired, Draft, KeyValueEntry, Stored
from smartgw.state.interface import (
    ChangeCheck,
    ChangePlan,
    Committed,
    Conflict,
    NameTaken,
    PastWrite,
    Prerequisite,
    StateUnavailable,
)
from smartgw.state.kinds import Record, encode, key_of


class MemoryStore:
    """An in-memory `StateStore`. While `unavailable`, writes fail and reads become stale."""

    def __init__(self) -> None:
        self.desired = Desired()
        self.age: float | None = 0.0
        self.bus_time: float | None = None
        self.away = False
        self.checks: list[ChangeCheck] = []
        self.prerequisites: list[Prerequisite] = []
        self.reserved = {"verify": None}
        self.writes = self.looks = 0

    def lift(self, lift: int) -> None:
        raise NotImplementedError

    async def changed(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def look(self) -> None:
        if self.away:
            raise StateUnavailable("the bus is away")
        self.looks += 1

    async def write(self, record: Record, expect: int | None = None) -> Stored:
        await asyncio.sleep(0)
        self._meet(key_of(record), expect)
        if isinstance(record, App):
            for name in record.claims:
                holder = name_holder(self.desired, name)
                if name in self.reserved or holder not in (None, record.app_id):
                    raise NameTaken(
                        name, None if name in self.reserved else holder, key=app_key(holder or "")
                    )
        return self._take(key_of(record), encode(record))

    async def delete(self, key: str, expect: int | None = None) -> Stored | None:
        await asyncio.sleep(0)
        self._meet(key, expect)
        before = self.desired.stored(key)
        if before is not None:
            draft = Draft(self.desired)
            revision = self.desired.revision + 1
            draft.take(KeyValueEntry(key, None, revision, time.time()))
            self.desired, _ = draft.done(revision, "b")
        return before

    async def commit(self, plan: ChangePlan, *, dry_run: bool = False) -> Committed:
        await self.look()
        before = self.desired
        change = before.differing(plan(before))
        for key, record in () if dry_run else change.items():
            await (self.delete(key) if record is None else self.write(record))
        return Committed(self.desired.generation, before, change)

    async def past(self, revision: int, key: str | None = None) -> PastWrite | None:
        return None

    def _meet(self, key: str, expect: int | None) -> None:
        if self.away:
            raise StateUnavailable("the bus is away")
        stored = self.desired.records.get(key)
        revision = 0 if stored is None else stored.revision
        if expect is not None and expect != revision:
            raise Conflict(revision)

    def _take(self, key: str, value: bytes) -> Stored:
        self.writes += 1
        revision = self.desired.revision + 1
        draft = Draft(self.desired)
        draft.take(KeyValueEntry(key, value, revision, time.time()))
        self.desired, _ = draft.done(revision, "b")
        stored = self.desired.stored(key)
        assert stored is not None
        return stored
