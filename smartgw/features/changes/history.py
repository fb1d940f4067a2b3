"""The history of changes: the recent ones in memory, and the records of a past change.

Each write records the revision that it replaced, so rollback needs no separate store.
"""

import asyncio
from bisect import insort
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from smartgw.base.permissions import UNRESTRICTED, Permissions
from smartgw.control.health.changes import MAX_OWNERS, ReportedChange
from smartgw.control.health.heartbeat import MAX_BYTES
from smartgw.control.tenants.records import DELETED_TENANTS, TENANTS
from smartgw.features.apps.queries import apps_with_policies, get_app
from smartgw.features.apps.records import (
    POLICIES,
    App,
    RulesHead,
    RulesPart,
    app_key,
    rules_part_key,
)
from smartgw.features.changes.managers import is_inventory, is_live
from smartgw.features.changes.summaries import DESCRIBED_KINDS, summarize
from smartgw.features.domains.records import DomainClaim
from smartgw.features.domains.shared_target import SHARED_TARGETS
from smartgw.features.hosts.former_hosts import lost_grant
from smartgw.features.hosts.records import TOKENS
from smartgw.features.rollouts.records import RolloutState, rollout_in
from smartgw.state.config_state import ConfigState
from smartgw.state.interface import (
    MAX_CHANGE,
    ChangeRefused,
    PastWrite,
    RecordVersions,
    StateStore,
)
from smartgw.state.kinds import Record, UnreadableRecord, decode, kind_of

MAX_CHANGES: Final = 1000
MAX_RETAINED_BYTES: Final = 8 << 20
"""The maximum total size of the retained changes."""
_FAIR_SHARE: Final = MAX_RETAINED_BYTES // 10
"""How much of the log an owner can use before its changes are dropped ahead of older ones."""
_REVERSIBLE: Final = frozenset(DESCRIBED_KINDS)
READ_BATCH_SIZE: Final = 16
"""Maximum number of concurrent history reads, which share a connection with writes."""
LOAD_BATCH_SIZE: Final = 100
"""The same for loading the history. After a start, each batch waits for several slices of the
background work, so the number of batches decides how long that takes."""

Content = Record | bytes | None
"""A record, a complete rules document, or None if the record does not exist."""
ChangeStatus = Literal["applied", "in_progress", "aborted", "undone", "superseded"]


def declared(content: Content) -> object:
    """Return the user-declared part of a record. The gateway manages the rest of a claim."""
    if isinstance(content, DomainClaim):
        labels = {"labels": dict(content.labels)} if content.labels else {}
        redirect = {"redirect_to": content.redirect_to} if content.redirect_to else {}
        fields = {"app": content.app_id, "mapped": content.admits_visitors, **labels, **redirect}
        return fields if is_live(content) else None
    return content


def annotated(
    change: ReportedChange, records: RecordVersions, state: ConfigState
) -> ReportedChange:
    """Return a change with its summary, its policies and the apps that use them."""
    policies = sorted(key for key in records if kind_of(key) == POLICIES)[:MAX_OWNERS]
    users = sorted(apps_with_policies(state, policies).difference(change.apps))
    return change.model_copy(
        update={
            "summary": summarize(change, records),
            "policies": tuple(policies),
            "apps": (*change.apps, *users)[:MAX_OWNERS],
            "deleted_tenants": _deleted_tenants(records),
        }
    )


def _deleted_tenants(records: RecordVersions) -> tuple[str, ...]:
    # A tenant needs no record, and then only the marker shows its deletion.
    names = {
        key.partition(".")[2]
        for key, (_, after) in records.items()
        if kind_of(key) == (TENANTS if after is None else DELETED_TENANTS)
    }
    return tuple(sorted(names))


@dataclass(frozen=True, slots=True)
class Outcomes:
    """What later changes have made of earlier ones.

    Attributes:
        undone: The generation of the rollback that has undone each change.
        completed: The generation of each completed rollout's change, by the rollout's ID.
        aborted: The IDs of the rollouts that were aborted or have failed.
        discarded: The periods that restores have discarded, from the backup to the restore.
    """

    undone: dict[int, int]
    completed: dict[str, int]
    aborted: set[str]
    discarded: list[tuple[float, float]]

    def is_superseded(self, change: ReportedChange) -> bool:
        """Return whether a restore has returned the configuration to before a change."""
        is_configuration = bool(change.generation or change.rollout or change.restores)
        return is_configuration and any(start < change.time < end for start, end in self.discarded)

    def of(self, change: ReportedChange, state: ConfigState) -> tuple[ChangeStatus, int | None]:
        """Return a change's status, and the generation of the rollback that has undone it."""
        if self.is_superseded(change):
            return "superseded", None
        generation = change.generation
        if change.rollout:
            # The state has only the most recent rollouts, but knows of those in progress.
            rollout = rollout_in(state, change.rollout)
            if change.rollout in self.aborted or (rollout and rollout.progress.state.is_reverted):
                return "aborted", None
            generation = self.completed.get(change.rollout)
            if rollout is not None and generation is None:
                if rollout.progress.state is not RolloutState.COMPLETE or not rollout.stored_as:
                    return "in_progress", None
                generation = rollout.stored_as
        undone_by = self.undone.get(generation or 0)
        return "applied" if undone_by is None else "undone", undone_by


class ChangeLog:
    """The recent changes of all gateways, in chronological order."""

    def __init__(self) -> None:
        self._changes: list[tuple[int, ReportedChange]] = []
        self._ids: set[str] = set()
        self._size = 0
        self._usage = Counter[tuple[str, ...]]()

    def has(self, change_id: str) -> bool:
        """Return whether the log has the change with this `ReportedChange.id`."""
        return change_id in self._ids

    def generations(self) -> set[int | None]:
        """Return the generations of the changes."""
        return {change.generation for _, change in self._changes}

    def request_ids(self) -> set[str]:
        """Return the IDs of the requests that made the changes."""
        return {change.request_id for _, change in self._changes}

    def horizon(self, tenants: tuple[str, ...]) -> float:
        """Return the Unix time before which changes of these owners may have been evicted."""
        if len(self._changes) < MAX_CHANGES and self._size + MAX_BYTES <= MAX_RETAINED_BYTES:
            return 0.0
        times = (change.time for _, change in self._changes if change.tenants == tenants)
        return next(times, float("inf"))

    def append(self, change: ReportedChange, size: int) -> None:
        """Add a change whose encoding has `size` bytes, unless it is already known."""
        if self.has(change_id := change.id):
            return
        self._ids.add(change_id)
        insort(self._changes, (size, change), key=lambda entry: entry[1].time)
        self._size += size
        self._usage[change.tenants] += _weight(size)
        while len(self._changes) > MAX_CHANGES or self._size > MAX_RETAINED_BYTES:
            self._evict()

    def _evict(self) -> None:
        size, change = self._changes.pop(self._least_needed())
        self._ids.remove(change.id)
        self._size -= size
        self._usage[change.tenants] -= _weight(size)
        if not self._usage[change.tenants]:
            del self._usage[change.tenants]

    def _least_needed(self) -> int:
        """Return the index of the oldest change, or of a busy owner's, to protect quiet tenants."""
        if (most := max(self._usage.values())) <= _FAIR_SHARE:
            return 0
        changes = [change for _, change in self._changes]
        # Of equal owners, the one with the oldest change loses it, as on every other gateway.
        index = next(n for n, change in enumerate(changes) if self._usage[change.tenants] == most)
        # Without a deletion or a restore, the changes that it has ended would count again.
        return next((n for n in range(index) if _ends(changes[index], changes[n])), index)

    def outcomes(self) -> Outcomes:
        """Work out which changes were aborted or undone."""
        outcomes = Outcomes(undone={}, completed={}, aborted=set(), discarded=[])
        rollbacks = []
        for _, change in reversed(self._changes):
            if outcomes.is_superseded(change):
                continue
            if change.restores is not None:
                outcomes.discarded.append((change.restores, change.time))
            elif change.action == "rollout.complete" and change.generation:
                outcomes.completed[change.rollout] = change.generation
            elif change.action in ("rollout.abort", "rollout.rolled_back"):
                outcomes.aborted.add(change.rollout)
            if change.undoes is not None:
                rollbacks.append(change)
        pairs = []
        for change in rollbacks:
            # A staged rollback takes effect only when its rollout completes.
            at = outcomes.completed.get(change.rollout) if change.rollout else change.generation
            if at and change.undoes:
                pairs.append((at, change.undoes))
        for generation, undoes in sorted(pairs, reverse=True):
            if generation not in outcomes.undone:
                outcomes.undone.setdefault(undoes, generation)
        return outcomes

    def _seen_by(self, permissions: Permissions) -> list[ReportedChange]:
        if permissions.can_access(None):
            return [change for _, change in self._changes]
        # The next tenant of the same name may be another customer.
        visible, deleted = list[ReportedChange](), set[str]()
        for _, change in reversed(self._changes):
            deleted.update(change.deleted_tenants)
            if deleted.isdisjoint(change.tenants) and (seen := change.seen_by(permissions)):
                visible.append(seen)
        return visible[::-1]

    def find(
        self,
        text: str,
        limit: int,
        *,
        permissions: Permissions = UNRESTRICTED,
        app_id: str | None = None,
        policies: Collection[str] = (),
        tenant: str | None = None,
    ) -> tuple[list[ReportedChange], int]:
        """Return the newest changes that contain `text`, and the total number of matches.

        The search covers only what a caller with these `permissions` may see. With `app_id`, it
        also covers the changes to the `policies` with these keys.
        """
        needle = text.casefold()
        matches = [
            change
            for change in reversed(self._seen_by(permissions))
            if (
                app_id is None
                or app_id in change.apps
                or any(key in policies for key in change.policies)
            )
            and (tenant is None or tenant in change.tenants)
            and (not needle or needle in _searched_text(change))
        ]
        return matches[:limit], len(matches)

    def for_request(
        self, request_id: str, *, permissions: Permissions = UNRESTRICTED
    ) -> list[ReportedChange]:
        """Return the changes that a request made, oldest first."""
        return [change for change in self._seen_by(permissions) if change.request_id == request_id]


def _ends(change: ReportedChange, earlier: ReportedChange) -> bool:
    """Return whether a change deleted an earlier one's tenant, or restored an older backup."""
    if change.restores is not None:
        return earlier.time > change.restores
    return bool(change.deleted_tenants) and not {*change.deleted_tenants}.isdisjoint(
        earlier.tenants
    )


def _searched_text(change: ReportedChange) -> str:
    texts = (change.summary, change.subject, change.action, change.author, change.note)
    return " ".join((*texts, *filter(None, change.tenants))).casefold()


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


async def past_size(store: StateStore, generation: int) -> int:
    """Return how many records a past change wrote, or 0 if unknown. Raises StateUnavailable."""
    revision = generation - store.state.generation_offset
    last = await store.past_write(revision) if revision > 0 else None
    return 0 if last is None else last.position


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
    for offset in range(0, len(revisions), READ_BATCH_SIZE):
        batch = revisions[offset : offset + READ_BATCH_SIZE]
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
            "only changes of apps, rules, policies, plugins, enrollments, domains, tenants and "
            "settings can be rolled back",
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
