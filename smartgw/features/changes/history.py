"""The history of changes: the recent ones in memory, and earlier ones in the NATS bucket.

Each write records the revision that it replaced, so rollback needs no separate store.
"""

import asyncio
import time
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from smartgw.base.permissions import UNRESTRICTED, Permissions
from smartgw.control.health.changes import ReportedChange
from smartgw.control.tenants.records import TENANTS
from smartgw.features.apps.domain_keys import DOMAINS
from smartgw.features.apps.queries import apps_of_keys, get_app
from smartgw.features.apps.records import (
    APPS,
    POLICIES,
    RULES,
    App,
    RulesHead,
    RulesPart,
    app_key,
    rules_part_key,
)
from smartgw.features.changes.managers import is_inventory
from smartgw.features.domains.shared_target import SHARED_TARGETS
from smartgw.features.hosts.former_hosts import lost_grant
from smartgw.features.hosts.records import ENROLLMENTS, TOKENS
from smartgw.state.interface import (
    MAX_CHANGE,
    ChangeOwners,
    ChangeRefused,
    PastWrite,
    StateStore,
    StateUnavailable,
)
from smartgw.state.kinds import Record, UnreadableRecord, decode, describe_key, kind_of
from smartgw.state.settings import SETTINGS

MAX_CHANGES: Final = 1000
MAX_RETAINED_BYTES: Final = 8 << 20
"""The maximum total size of the retained changes."""
_HISTORY_LOAD_TIMEOUT = 3.0
"""How long after its start requests wait for the loading of the earlier history."""
_REVERSIBLE: Final = frozenset(
    (
        APPS,
        RULES,
        POLICIES,
        ENROLLMENTS,
        DOMAINS,
        TENANTS,
        SETTINGS,
    )
)
_READ_BATCH_SIZE: Final = 16
"""Maximum number of concurrent history reads, which share a connection with writes."""
_MAX_SCANNED_REVISIONS: Final = 5 * MAX_CHANGES
"""Maximum number of revisions scanned when listing changes. It exceeds `MAX_CHANGES` because some
revisions are internal or have been purged.
"""

Content = Record | bytes | None
"""A record, a complete rules document, or None if the record does not exist."""


class ChangeLog:
    """The recent changes of all gateways, in chronological order."""

    def __init__(self) -> None:
        self._changes: deque[tuple[int, ReportedChange]] = deque()
        self._size = 0
        self._usage = Counter[tuple[str, ...]]()
        self._loading: asyncio.Task[None] | None = None
        self._deadline = 0.0

    async def load(self, store: StateStore | None) -> None:
        """Read the changes from before this gateway started, once and only if NATS is available."""
        if self._loading is None and store is not None and store.age == 0:
            self._deadline = self._deadline or time.monotonic() + _HISTORY_LOAD_TIMEOUT
            self._loading = asyncio.create_task(self._backfill(store), name="past changes")
        # All requests share the deadline, so that a long history does not delay each poll.
        remaining = self._deadline - time.monotonic()
        if self._loading is not None and remaining > 0:
            await asyncio.wait((self._loading,), timeout=remaining)

    async def _backfill(self, store: StateStore) -> None:
        try:
            changes = await last_changes(store)
        except StateUnavailable:
            self._loading = None  # the next request tries again
            return
        known = {change.request_id for _, change in self._changes}
        missed = ((len(past.encode()), past) for past in changes if past.request_id not in known)
        merged = sorted((*missed, *self._changes), key=lambda pair: pair[1].time)
        self._changes = deque()
        self._size = 0
        self._usage.clear()
        for size, change in merged:
            self.append(change, size)

    def append(self, change: ReportedChange, size: int) -> None:
        """Add the newest change, whose encoding has `size` bytes."""
        self._changes.append((size, change))
        self._size += size
        self._usage[change.tenants] += _weight(size)
        while len(self._changes) > MAX_CHANGES or self._size > MAX_RETAINED_BYTES:
            self._evict()

    def _evict(self) -> None:
        """Drop the oldest change of the owner that uses the most, which protects quiet tenants."""
        ((owner, _),) = self._usage.most_common(1)
        index = next(n for n, (_, change) in enumerate(self._changes) if change.tenants == owner)
        size = self._changes[index][0]
        del self._changes[index]
        self._size -= size
        self._usage[owner] -= _weight(size)
        if not self._usage[owner]:
            del self._usage[owner]

    def _seen_by(self, permissions: Permissions) -> list[ReportedChange]:
        return [seen for _, change in self._changes if (seen := change.seen_by(permissions))]

    def find(
        self,
        text: str,
        limit: int,
        *,
        permissions: Permissions = UNRESTRICTED,
        app_id: str | None = None,
        tenant: str | None = None,
    ) -> tuple[list[ReportedChange], int]:
        """Return the newest changes that contain `text`, and the total number of matches.

        The search covers only what a caller with these `permissions` may see.
        """
        needle = text.casefold()
        matches = [
            change
            for change in reversed(self._seen_by(permissions))
            if (app_id is None or app_id in change.apps)
            and (tenant is None or tenant in change.tenants)
            and needle
            in f"{change.subject} {change.action} {change.author} {change.note}".casefold()
        ]
        return matches[:limit], len(matches)

    def for_request(
        self, request_id: str, *, permissions: Permissions = UNRESTRICTED
    ) -> list[ReportedChange]:
        """Return the changes that a request made, oldest first."""
        return [change for change in self._seen_by(permissions) if change.request_id == request_id]


def _weight(size: int) -> int:
    """Return a change's share of the log in bytes, by whichever limit it uses more of."""
    return max(size, MAX_RETAINED_BYTES // MAX_CHANGES)


@dataclass(frozen=True, slots=True)
class PastRecord:
    """A record before and after a change, which was made at the Unix time `time`."""

    key: str
    before: Content
    after: Content
    time: float = 0.0


async def past_change(durable: StateStore, generation: int) -> list[PastRecord] | None:
    """Return the records of a past change, or None if it is no longer in the history.

    Raises:
        ChangeRefused: The change cannot be rolled back.
        StateUnavailable: The history cannot be read.
    """
    revision = generation - durable.state.generation_offset
    last = await durable.past_write(revision) if revision > 0 else None
    if last is None or not last.last or last.position > MAX_CHANGE:
        return None
    revisions = range(revision - last.position + 1, revision + 1)
    records: list[PastRecord | None] = []
    for offset in range(0, len(revisions), _READ_BATCH_SIZE):
        batch = revisions[offset : offset + _READ_BATCH_SIZE]
        records += await asyncio.gather(
            *(_past_record(durable, batch_revision) for batch_revision in batch)
        )
    past = [record for record in records if record is not None]
    moved = moved_apps(past)
    return [
        record
        for record in past
        if kind_of(record.key) != TOKENS or lost_grant(record.before, record.after, moved)
    ] or None


def moved_apps(past: Sequence[PastRecord]) -> set[str]:
    """Return the apps that a past change moved to another tenant."""
    return {
        item.before.app_id
        for item in past
        if isinstance(item.before, App) and isinstance(item.after, App)
        if item.before.effective_tenant != item.after.effective_tenant
    }


async def past_app(durable: StateStore, app_id: str, generation: int) -> App | None:
    """Return an app as of a generation, or None if that version is not in the history.

    Raises ChangeRefused or StateUnavailable.
    """
    desired, key = durable.state, app_key(app_id)
    revision, current = generation - desired.generation_offset, desired.stored(key)
    if current is not None and current.revision <= revision:
        return get_app(desired, app_id)
    later = await durable.past_write(revision + 1, key)
    if later is None or not later.replaces or later.replaces > revision:
        return None
    record = _record(_require_write(await durable.past_write(later.replaces)))
    return record if isinstance(record, App) else None


async def _past_record(durable: StateStore, revision: int) -> PastRecord | None:
    write = _require_write(await durable.past_write(revision))
    is_batch = write.position > 1 or not write.last
    kind = kind_of(write.key)
    if kind == TOKENS and is_batch and write.replaces and write.value is not None:
        # Only the rollback of a move restores a join token, and it can go ahead without one.
        earlier = await durable.past_write(write.replaces)
        if earlier is None:
            return None
        return PastRecord(write.key, _record(earlier), _record(write), write.time)
    # A shared target is restored only with its app.
    is_reversible = kind in _REVERSIBLE or (kind == SHARED_TARGETS and is_batch)
    if not is_reversible and not is_inventory(write.key):
        if is_batch:
            return None  # an auxiliary record, such as a part of a rules document
        raise ChangeRefused(
            "not_reversible",
            "only changes of apps, rules, plugins, enrollments, domains, tenants and settings "
            "can be rolled back",
        )
    if write.replaces is None:
        message = "the change was written directly to NATS, so its previous values are unknown"
        raise ChangeRefused("not_reversible", message)
    before = None
    if write.replaces:
        before = await _content(durable, _require_write(await durable.past_write(write.replaces)))
    return PastRecord(write.key, before, await _content(durable, write), write.time)


async def _content(durable: StateStore, write: PastWrite) -> Content:
    record = _record(write)
    if not isinstance(record, RulesHead):
        return record
    document = record.content
    for name in record.parts:
        # Parts are immutable, so any write other than the deletion contains the content.
        key, part, revision = rules_part_key(record.app_id, name), None, 0
        while not isinstance(part, RulesPart):
            part_write = _require_write(await durable.past_write(revision + 1, key))
            part, revision = _record(part_write), part_write.revision
        document += part.content
    return document


def _record(write: PastWrite) -> Record | None:
    try:
        return None if write.value is None else decode(write.key, write.value)
    except UnreadableRecord as error:
        raise ChangeRefused("not_reversible", f"a record cannot be read: {error}") from None


def _require_write(write: PastWrite | None) -> PastWrite:
    if write is None:
        message = "the records have changed too many times since then, so the history is incomplete"
        raise ChangeRefused("not_reversible", message)
    return write


async def last_changes(durable: StateStore) -> Sequence[ReportedChange]:
    """Return the most recent API changes, newest first, without record contents.

    Raises StateUnavailable.
    """
    revision, generation_offset = durable.state.revision, durable.state.generation_offset
    changes: list[ReportedChange] = []
    for _ in range(_MAX_SCANNED_REVISIONS // _READ_BATCH_SIZE):
        if revision < 1 or len(changes) >= MAX_CHANGES:
            break
        batch = range(revision, max(0, revision - _READ_BATCH_SIZE), -1)
        writes = [*filter(None, await asyncio.gather(*map(durable.past_write, batch)))]
        changes += filter(None, (_to_reported_change(write, generation_offset) for write in writes))
        revision = min([batch[-1] - 1, *(write.revision - write.position for write in writes)])
    return changes


def _to_reported_change(write: PastWrite, generation_offset: int) -> ReportedChange | None:
    if write.by is None:
        return None
    cluster, _, gateway = write.by.gateway.partition("/")
    suffix = f" and {write.position - 1} more" if write.position > 1 else ""
    owners = ChangeOwners(write.by.owners.tenants, apps_of_keys((write.key,)))
    return ReportedChange(
        gateway=gateway[:256],
        cluster=cluster[:256],
        time=write.time,
        request_id=write.by.request_id[:256],
        author=write.by.author[:256],
        action="change.apply" if suffix else "delete" if write.value is None else "write",
        subject=describe_key(write.key)[:900] + suffix,
        generation=write.revision + generation_offset,
        note=write.by.note[:256],
        cut=True,
    ).with_owners(owners, write.by.permissions)
