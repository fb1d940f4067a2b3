"""Decides which changes a gateway rejects, and what stays active instead (contract 16.4, 16.7).

The records of a rejected change keep their previous values. Later changes still apply, unless they
depend on the rejected change, in which case they are evaluated together with it.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from smartgw.state.desired import Desired, StateChange, StateDifference
from smartgw.state.interface import MAX_CHANGE
from smartgw.state.kinds import HasFile, Record, Staging, all_kinds, claims_of, kind_at, subject_of

TRIAL_SECONDS: Final = 60.0
"""A crash within this many seconds of a change is attributed to that change."""
DEATHS: Final = 2
_NO_STAGING: Final = Staging()
_GENERATIONS: Final = 16
"""The maximum number of generations remembered for merged changes, in addition to the first."""


class NackReason(StrEnum):
    """Why a gateway rejected a change."""

    MISSING_PLUGIN = "missing_plugin"
    CRASHED = "crashed"
    BAD_RECORD = "bad_record"
    LOCKED_SECRET = "locked_secret"
    NOT_ON_DISK = "not_on_disk"


@dataclass(frozen=True, slots=True)
class JudgedChange:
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
    deaths: int = 0

    @property
    def reaches_workers(self) -> bool:
        """Whether the change could crash a worker. A rollout's change has no previous records."""
        return not self.former or any(_staging(key).missing_file for key in self.former)


class Refusals:
    """Derives the active state from the target state. Times are monotonic.

    Attributes:
        refused: The changes that are not applied.
        probation: The latest change, for as long as a crash would be attributed to it.
    """

    def __init__(self, has_file: HasFile) -> None:
        self.wanted = self.in_force = Desired()
        self.refused: list[JudgedChange] = []
        self.trial: JudgedChange | None = None
        self._has_file = has_file
        self._begun = False
        self._trial_ends = 0.0
        self._held: StateChange = {}
        self._holding = StateDifference()

    def follow(self, wanted: Desired, difference: StateDifference, now: float) -> StateDifference:
        """Evaluate the changes that led to a new state, and return the diff of `active`."""
        before, self.wanted = self.wanted, wanted
        if self._begun:
            self._take(self._changes(before, difference), now)
            self._follow_tenants(difference)
        else:
            self._begin(now)
        return self._put_in_force(difference)

    def retry(self, now: float, *reasons: NackReason) -> StateDifference:
        """Reevaluate changes rejected for these reasons, and return the diff of `active`."""
        again = [one for one in self.refused if one.reason in reasons and one.former]
        self.refused = [one for one in self.refused if one not in again]
        self._judge(again, now)
        return self._put_in_force(StateDifference())

    def died(self, now: float) -> StateDifference:
        """Attribute a crash to the change on probation, and return the diff of `active`."""
        if self.trial is not None:
            self.trial = replace(self.trial, deaths=self.trial.deaths + 1)
            self._trial_ends = now + TRIAL_SECONDS
            if self.trial.deaths >= DEATHS:
                detail = (
                    f"a process crashed twice within {TRIAL_SECONDS:g} s of applying the change"
                )
                self.refused.append(replace(self.trial, reason=NackReason.CRASHED, detail=detail))
                self.trial = None
        return self._put_in_force(StateDifference())

    def pass_time(self, now: float) -> None:
        """End the probation period once it has elapsed."""
        if self._begun and now >= self._trial_ends:
            self.trial = None

    def try_out(self, generation: int, now: float) -> bool:
        """Put a rollout's generation on probation. Return False if it crashed before."""
        if self.has_crashed(generation):
            return False
        self._try(JudgedChange((generation,), generation, {}), now)
        return True

    def has_crashed(self, generation: int) -> bool:
        """Return whether a generation passed to `start_probation` was rejected."""
        return any(generation in one.generations for one in self.refused)

    def _begin(self, now: float) -> None:
        """Evaluate the initial state. `refused` holds the rejections from the previous process."""
        self._begun = True
        self._trial_ends = now + TRIAL_SECONDS
        self.refused = [
            one
            for one in self.refused
            if one.reason is not NackReason.CRASHED
            or all(self._generation(key) <= one.generations[-1] for key in one.former)
        ]
        self.retry(now, NackReason.MISSING_PLUGIN)
        held = {key for one in self.refused for key in one.former}
        for key in self.wanted.records:
            if key not in held and (detail := self._lacking((key,))):
                # There are no previous rules to fall back to, so these rules fail closed.
                generation, former = self._generation(key), _records(self.wanted, (key,))
                reason = NackReason.MISSING_PLUGIN
                self.refused.append(
                    JudgedChange(
                        generations=(generation,),
                        before=generation,
                        former=former,
                        reason=reason,
                        detail=detail,
                    )
                )

    def _generation(self, key: str) -> int:
        stored = self.wanted.records.get(key)
        return 0 if stored is None else stored.revision + self.wanted.lift

    def _changes(self, before: Desired, difference: StateDifference) -> Iterator[JudgedChange]:
        """Yield the changes that need evaluation. Changes that only update facts always apply."""
        wanted = self.wanted
        for revision, written in difference.written.items():
            generation = revision + wanted.lift if revision else wanted.generation
            # After a restart, the last changes may arrive again.
            judged = [one.former for one in self.refused if one.generations[-1] >= generation]
            keys = [
                key
                for key in written
                if kind_at(key).staging is not None
                and not kind_at(key).is_part
                # An unreadable record disabled its app, so there is nothing to revert to.
                and key not in before.unreadable
                and not any(key in former for former in judged)
            ]
            records = ((key, before.record(key), wanted.record(key)) for key in keys)
            if all(_staging(key).with_facts(old, new) == new for key, old, new in records):
                self._pass_facts(before, keys)
            else:
                yield JudgedChange((generation,), before.generation, _records(self.in_force, keys))

    def _pass_facts(self, before: Desired, keys: Iterable[str]) -> None:
        """Copy newer facts into the saved previous records, so that a revert preserves them."""

        def updated(change: JudgedChange, key: str) -> JudgedChange:
            old, was, now = change.former.get(key), before.record(key), self.wanted.record(key)
            if None not in (old, was, now):
                return replace(
                    change,
                    former={**change.former, key: _staging(key).with_later_facts(old, was, now)},
                )
            return change

        for key in keys:
            self.refused = [updated(one, key) for one in self.refused]
            self.trial = self.trial and updated(self.trial, key)

    def _take(self, changes: Iterable[JudgedChange], now: float) -> None:
        new = [*changes]
        if self.refused or self._lacking(key for change in new for key in change.former):
            new = self._joined(new)
        self._judge(new, now)

    def _joined(self, changes: Iterable[JudgedChange]) -> list[JudgedChange]:
        """Merge changes that depend on each other or on rejected changes."""
        joined: list[JudgedChange] = []
        for change in changes:
            shared = [one for one in (*self.refused, *joined) if self._builds_on(change, one)]
            if shared:
                self.refused = [one for one in self.refused if one not in shared]
                joined = [one for one in joined if one not in shared]
            joined.append(_as_one([*shared, change]))
        return joined

    def _builds_on(self, later: JudgedChange, earlier: JudgedChange) -> bool:
        """Return whether a change depends on an earlier change.

        It does if it writes the same record, references a record that the earlier change adds, or
        claims a name or deletes a record that the earlier change releases.
        """
        wanted, former = self.wanted, earlier.former
        if not former.keys().isdisjoint(later.former):
            return True
        needed = (other for key in later.former for other in wanted.references(key))
        taken = {name for key in later.former for name in claims_of(wanted.record(key))}
        deleted = {key for key in later.former if key not in wanted.records}
        return (
            any(key in former and former[key] is None for key in needed)
            or any(taken.intersection(claims_of(record)) for record in former.values())
            or any(deleted and deleted & self.in_force.references(key) for key in former)
        )

    def _follow_tenants(self, difference: StateDifference) -> None:
        """Discard the previous versions of records that moved to another tenant, and their
        children.

        Reverting to them would accept the old tenant's keys, or expose the new tenant's secrets.
        """
        moved = {
            key
            for kind in all_kinds()
            if kind.staging is not None
            for key in difference.of(kind.prefix)
            if (old := self.in_force.record(key)) and (new := self.wanted.record(key))
            if kind.tenants(old) != kind.tenants(new)
        }

        def updated(change: JudgedChange) -> JudgedChange:
            heads = (key for key in change.former if not kind_at(key).is_part)
            keys = (key for key in heads if key in moved or kind_at(key).parent(key) in moved)
            return replace(change, former={**change.former, **_records(self.wanted, keys)})

        if moved:
            self.refused = [*map(updated, self.refused)]
            self.trial = self.trial and updated(self.trial)

    def _judge(self, changes: Iterable[JudgedChange], now: float) -> None:
        taken = []
        for change in changes:
            if detail := self._lacking(change.former):
                reason = NackReason.MISSING_PLUGIN
                self.refused.append(replace(change, reason=reason, detail=detail))
            else:
                taken.append(change)
        if taken:
            self._try(_as_one(taken), now)

    def _try(self, change: JudgedChange, now: float) -> None:
        trial = self.trial
        if trial is not None and trial.deaths:
            again = change.generations[-1] <= trial.generations[-1]
            if again or not self._builds_on(change, trial):
                return  # the earlier change remains the suspect
        # A larger change comes from a restore or a long outage, and is too big to keep for
        # reverting.
        self.trial = change if len(change.former) <= 2 * MAX_CHANGE else None
        self._trial_ends = now + TRIAL_SECONDS

    def _lacking(self, keys: Iterable[str]) -> str:
        """Describe a plugin that these records need but is missing, or return an empty string."""
        for key in keys:
            missing_file = _staging(key).missing_file
            if missing_file and (file := missing_file(self.wanted, key, self._has_file)):
                return f"{subject_of(key)}: plugin file {file} not found in plugins.dir"
        return ""

    def _put_in_force(self, difference: StateDifference) -> StateDifference:
        wanted = self.in_force = self.wanted
        held = {
            key: _staging(key).with_narrower_facts(record, wanted.record(key))
            for one in self.refused
            for key, record in one.former.items()
            if key not in wanted.unreadable
        }
        released, self._holding = self._holding, StateDifference()
        if held:
            state, holding = wanted.after(held)
            self.in_force = state
            self._holding = holding
        if held == self._held and released == self._holding:
            return difference
        self._held = held
        return replace(difference | released | self._holding, written=difference.written)


def _staging(key: str) -> Staging:
    return kind_at(key).staging or _NO_STAGING


def _records(desired: Desired, keys: Iterable[str]) -> Mapping[str, Record | None]:
    """Return the records for these keys, together with their parts."""
    records = {key: desired.record(key) for key in keys}
    parts = [part for key, head in records.items() if head for part in kind_at(key).parts(head)]
    return records | {key: desired.record(key) for key in parts}


def _as_one(changes: list[JudgedChange]) -> JudgedChange:
    """Merge several changes into one, keeping the earliest previous version of each record."""
    first, *later = sorted({generation for one in changes for generation in one.generations})
    former = {key: record for one in reversed(changes) for key, record in one.former.items()}
    return JudgedChange((first, *later[-_GENERATIONS:]), min(one.before for one in changes), former)
