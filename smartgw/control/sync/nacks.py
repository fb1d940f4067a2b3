"""Decides which changes a gateway rejects, and what stays active instead.

The records of a rejected change keep their previous values, except for what the change has closed.
Later changes still apply, unless they depend on the rejected change, in which case they are
evaluated together with it.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from smartgw.state.config_state import (
    ConfigState,
    Kept,
    Staging,
    StateChange,
    StateDiff,
    linked_kinds,
    links_at,
)
from smartgw.state.going_back import go_back
from smartgw.state.interface import MAX_CHANGE
from smartgw.state.kinds import HasFile, Record, claims_of, describe_key, kind_at

PROBATION_SECONDS: Final = 60.0
"""A crash within this many seconds of a change is attributed to that change."""
MAX_CRASHES: Final = 2
_NO_STAGING: Final = Staging()
_MAX_GENERATIONS: Final = 16
"""The maximum number of generations remembered for merged changes, in addition to the first."""


class NackReason(StrEnum):
    """Why a gateway rejected a change."""

    MISSING_PLUGIN = "missing_plugin"
    CRASHED = "crashed"
    BAD_RECORD = "bad_record"
    BAD_SETTING = "bad_setting"
    LOCKED_SECRET = "locked_secret"
    NOT_ON_DISK = "not_on_disk"


@dataclass(frozen=True, slots=True)
class TrackedChange:
    """A change, or several interdependent changes, with the data needed to revert it.

    Attributes:
        generations: The generations of the changes, in ascending order.
        before: The generation that was active before the first change.
        former: The affected records as they were at that generation.
        reason: Why the change is rejected, or None.
        crashes: The number of process crashes shortly after the change was applied.
    """

    generations: tuple[int, ...]
    before: int
    former: StateChange
    reason: NackReason | None = None
    detail: str = ""
    crashes: int = 0

    @property
    def reaches_workers(self) -> bool:
        """Whether the change could crash a worker. A rollout's change has no previous records."""
        return not self.former or any(_staging(key).missing_file for key in self.former)


class ChangeFilter:
    """Derives the active state from the target state. Times are monotonic.

    Attributes:
        refused: The changes that are not applied.
        kept: What stays closed although those changes are not applied.
        probation: The latest change, for as long as a crash would be attributed to it.
    """

    def __init__(self, has_file: HasFile) -> None:
        self.target = self.active = ConfigState()
        self.refused: list[TrackedChange] = []
        self.kept: list[Kept] = []
        self.probation: TrackedChange | None = None
        self._has_file = has_file
        self._initialized = False
        self._probation_ends = 0.0
        self._held: StateChange = {}
        self._holding = StateDiff()

    def apply(self, target: ConfigState, diff: StateDiff, now: float) -> StateDiff:
        """Evaluate the changes that led to a new state, and return the diff of `active`."""
        before, self.target = self.target, target
        if self._initialized:
            self._process(self._changes(before, diff), now)
            self._handle_tenant_moves(diff)
        else:
            self._initialize(now)
        return self._activate(diff)

    def retry(self, now: float, *reasons: NackReason) -> StateDiff:
        """Reevaluate changes rejected for these reasons, and return the diff of `active`."""
        retried = [item for item in self.refused if item.reason in reasons and item.former]
        self.refused = [item for item in self.refused if item not in retried]
        self._evaluate(retried, now)
        return self._activate(StateDiff())

    def record_crash(self, now: float) -> StateDiff:
        """Attribute a crash to the change on probation, and return the diff of `active`."""
        if self.probation is not None:
            self.probation = replace(self.probation, crashes=self.probation.crashes + 1)
            self._probation_ends = now + PROBATION_SECONDS
            if self.probation.crashes >= MAX_CRASHES:
                detail = (
                    f"a process crashed twice within {PROBATION_SECONDS:g} s of applying the change"
                )
                self.refused.append(
                    replace(self.probation, reason=NackReason.CRASHED, detail=detail)
                )
                self.probation = None
        return self._activate(StateDiff())

    def tick(self, now: float) -> None:
        """End the probation period once it has elapsed."""
        if self._initialized and now >= self._probation_ends:
            self.probation = None

    def start_probation(self, generation: int, now: float) -> bool:
        """Put a rollout's generation on probation. Return False if it crashed before."""
        if self.has_crashed(generation):
            return False
        self._put_on_probation(TrackedChange((generation,), generation, {}), now)
        return True

    def has_crashed(self, generation: int) -> bool:
        """Return whether a generation on probation was rejected after a crash."""
        return any(generation in item.generations for item in self.refused)

    def _initialize(self, now: float) -> None:
        """Evaluate the initial state. `refused` holds the rejections from the previous process."""
        self._initialized = True
        self._probation_ends = now + PROBATION_SECONDS
        self.refused = [
            item
            for item in self.refused
            if item.reason is not NackReason.CRASHED
            or all(self._generation(key) <= item.generations[-1] for key in item.former)
        ]
        self.retry(now, NackReason.MISSING_PLUGIN)
        held = {key for item in self.refused for key in item.former}
        may_need_files = tuple(
            f"{kind.prefix}."
            for kind in linked_kinds()
            if kind.staging is not None and kind.staging.missing_file is not None
        )
        for key in self.target.records:
            if not key.startswith(may_need_files):
                continue
            if key not in held and (detail := self._missing_plugin((key,))):
                # There are no previous rules to fall back to, so these rules fail closed.
                generation, former = self._generation(key), _records(self.target, (key,))
                reason = NackReason.MISSING_PLUGIN
                self.refused.append(
                    TrackedChange(
                        generations=(generation,),
                        before=generation,
                        former=former,
                        reason=reason,
                        detail=detail,
                    )
                )

    def _generation(self, key: str) -> int:
        stored = self.target.records.get(key)
        return 0 if stored is None else stored.revision + self.target.generation_offset

    def _changes(self, before: ConfigState, diff: StateDiff) -> Iterator[TrackedChange]:
        """Yield the changes that need evaluation. Changes that only update facts always apply."""
        target = self.target
        for revision, written in diff.written.items():
            generation = revision + target.generation_offset if revision else target.generation
            # After a restart, the last changes may arrive again.
            already_rejected = [
                item.former for item in self.refused if item.generations[-1] >= generation
            ]
            keys = [
                key
                for key in written
                if links_at(key).staging is not None
                and not kind_at(key).is_part
                # An unreadable record disabled its app, so there is nothing to revert to.
                and key not in before.unreadable
                and not any(key in former for former in already_rejected)
            ]
            records = ((key, before.record(key), target.record(key)) for key in keys)
            if all(_staging(key).with_facts(old, new) == new for key, old, new in records):
                self._carry_over_facts(before, keys)
            else:
                yield TrackedChange((generation,), before.generation, _records(self.active, keys))

    def _carry_over_facts(self, before: ConfigState, keys: Iterable[str]) -> None:
        """Copy newer facts into the saved previous records, so that a revert preserves them."""

        def updated(change: TrackedChange, key: str) -> TrackedChange:
            old, previous, current = (
                change.former.get(key),
                before.record(key),
                self.target.record(key),
            )
            if None not in (old, previous, current):
                return replace(
                    change,
                    former={
                        **change.former,
                        key: _staging(key).with_later_facts(old, previous, current),
                    },
                )
            return change

        for key in keys:
            self.refused = [updated(item, key) for item in self.refused]
            self.probation = self.probation and updated(self.probation, key)

    def _process(self, changes: Iterable[TrackedChange], now: float) -> None:
        new = [*changes]
        if self.refused or self._missing_plugin(key for change in new for key in change.former):
            new = self._merge_dependent(new)
        self._evaluate(new, now)

    def _merge_dependent(self, changes: Iterable[TrackedChange]) -> list[TrackedChange]:
        """Merge changes that depend on each other or on rejected changes."""
        joined: list[TrackedChange] = []
        for change in changes:
            dependencies = [
                item for item in (*self.refused, *joined) if self._depends_on(change, item)
            ]
            if dependencies:
                self.refused = [item for item in self.refused if item not in dependencies]
                joined = [item for item in joined if item not in dependencies]
            joined.append(_merge_changes([*dependencies, change]))
        return joined

    def _depends_on(self, later: TrackedChange, earlier: TrackedChange) -> bool:
        """Return whether a change depends on an earlier change.

        This is the case if the later change writes the same record, references a record that the
        earlier change adds, claims a name that the earlier change releases, or deletes a record
        that the earlier change stops referencing.
        """
        target, former = self.target, earlier.former
        if not former.keys().isdisjoint(later.former):
            return True
        needed = (other for key in later.former for other in target.references(key))
        claimed = {name for key in later.former for name in claims_of(target.record(key))}
        deleted = {key for key in later.former if key not in target.records}
        return (
            any(key in former and former[key] is None for key in needed)
            or any(claimed.intersection(claims_of(record)) for record in former.values())
            or any(deleted and deleted & self.active.references(key) for key in former)
        )

    def _handle_tenant_moves(self, diff: StateDiff) -> None:
        """Discard the previous versions of records that changed tenant, and of their children.

        Reverting to those versions would accept the old tenant's keys or expose the new tenant's
        secrets.
        """
        moved = {
            key
            for kind in linked_kinds()
            if kind.staging is not None
            for key in diff.of(kind.prefix)
            if (old := self.active.record(key)) and (new := self.target.record(key))
            if kind.tenants(old) != kind.tenants(new)
        }

        def updated(change: TrackedChange) -> TrackedChange:
            heads = (key for key in change.former if not kind_at(key).is_part)
            keys = (key for key in heads if key in moved or kind_at(key).parent(key) in moved)
            return replace(change, former={**change.former, **_records(self.target, keys)})

        if moved:
            self.refused = [*map(updated, self.refused)]
            self.probation = self.probation and updated(self.probation)

    def _evaluate(self, changes: Iterable[TrackedChange], now: float) -> None:
        accepted = []
        for change in changes:
            if detail := self._missing_plugin(change.former):
                reason = NackReason.MISSING_PLUGIN
                self.refused.append(replace(change, reason=reason, detail=detail))
            else:
                accepted.append(change)
        if accepted:
            self._put_on_probation(_merge_changes(accepted), now)

    def _put_on_probation(self, change: TrackedChange, now: float) -> None:
        probation = self.probation
        if probation is not None and probation.crashes:
            is_replay = change.generations[-1] <= probation.generations[-1]
            if is_replay or not self._depends_on(change, probation):
                return  # the earlier change remains the suspect
        # Changes above this size come from a restore or a long outage, and are too large to keep a
        # copy for reverting.
        self.probation = change if len(change.former) <= 2 * MAX_CHANGE else None
        self._probation_ends = now + PROBATION_SECONDS

    def _missing_plugin(self, keys: Iterable[str]) -> str:
        """Describe a plugin that these records need but is missing, or return an empty string."""
        for key in keys:
            missing_file = _staging(key).missing_file
            if missing_file and (file := missing_file(self.target, key, self._has_file)):
                return f"{describe_key(key)}: plugin file {file} not found in plugins.dir"
        return ""

    def _activate(self, diff: StateDiff) -> StateDiff:
        target = self.active = self.target
        former = {
            key: _staging(key).with_placement(record, target.record(key))
            for item in self.refused
            for key, record in item.former.items()
            if key not in target.unreadable
        }
        # A Python plugin that only the rejected change has is missing, or may have crashed.
        held, self.kept = go_back(target, former, runs_new_code=False)
        released, self._holding = self._holding, StateDiff()
        if held:
            state, holding = target.with_change(held)
            self.active = state
            self._holding = holding
        if held == self._held and released == self._holding:
            return diff
        self._held = held
        return replace(diff | released | self._holding, written=diff.written)


def _staging(key: str) -> Staging:
    return links_at(key).staging or _NO_STAGING


def _records(state: ConfigState, keys: Iterable[str]) -> Mapping[str, Record | None]:
    """Return the records for these keys, together with their parts."""
    records = {key: state.record(key) for key in keys}
    parts = [part for key, head in records.items() if head for part in kind_at(key).parts(head)]
    return records | {key: state.record(key) for key in parts}


def _merge_changes(changes: list[TrackedChange]) -> TrackedChange:
    """Merge several changes into one, keeping the earliest previous version of each record."""
    first, *later = sorted({generation for item in changes for generation in item.generations})
    former = {key: record for item in reversed(changes) for key, record in item.former.items()}
    return TrackedChange(
        (first, *later[-_MAX_GENERATIONS:]), min(item.before for item in changes), former
    )
