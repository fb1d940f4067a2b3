"""Decides which changes a gateway refuses, and what is in force instead (contract 16.4, 16.7).

The records of a refused change stay as they were before it. Other changes are not held up, unless
they build on it: then they are judged together with it.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from smartgw.state.desired import Desired, StateChange, StateDifference
from smartgw.state.interface import MAX_CHANGE
from smartgw.state.kinds import HasFile, Record, Staging, all_kinds, claims_of, kind_at, subject_of

TRIAL_SECONDS: Final = 60.0
"""A process that dies within this time after a change may have died of it."""
DEATHS: Final = 2
_NO_STAGING: Final = Staging()
_GENERATIONS: Final = 16
"""How many generations of joined changes are remembered, beside the first."""


class NackReason(StrEnum):
    """Why a gateway does not acknowledge a change."""

    MISSING_PLUGIN = "missing_plugin"
    CRASHED = "crashed"
    BAD_RECORD = "bad_record"
    LOCKED_SECRET = "locked_secret"
    NOT_ON_DISK = "not_on_disk"


@dataclass(frozen=True, slots=True)
class JudgedChange:
    """A change, or several that build on each other.

    Attributes:
        generations: theirs, ascending.
        before: the generation that was in force when the first of them came.
        former: their records at that time.
        reason: why they are refused, or None.
        deaths: how often a process has died soon after they came into force.
    """

    generations: tuple[int, ...]
    before: int
    former: StateChange
    reason: NackReason | None = None
    detail: str = ""
    deaths: int = 0

    @property
    def reaches_workers(self) -> bool:
        """Whether the change can make a worker crash. That of a rollout has no former records."""
        return not self.former or any(_staging(key).missing_file for key in self.former)


class Refusals:
    """Turns the wanted state into the one in force. Times are monotonic.

    Attributes:
        refused: the changes that are not in force.
        trial: the last change, while a death would count against it.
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
        """Judge the changes that have led to a state. Return the difference of `in_force`."""
        before, self.wanted = self.wanted, wanted
        if self._begun:
            self._take(self._changes(before, difference), now)
            self._follow_tenants(difference)
        else:
            self._begin(now)
        return self._put_in_force(difference)

    def retry(self, now: float, *reasons: NackReason) -> StateDifference:
        """Judge again what was refused for these reasons. Return the difference of `in_force`."""
        again = [one for one in self.refused if one.reason in reasons and one.former]
        self.refused = [one for one in self.refused if one not in again]
        self._judge(again, now)
        return self._put_in_force(StateDifference())

    def died(self, now: float) -> StateDifference:
        """Count a death against the change on trial. Return the difference of `in_force`."""
        if self.trial is not None:
            self.trial = replace(self.trial, deaths=self.trial.deaths + 1)
            self._trial_ends = now + TRIAL_SECONDS
            if self.trial.deaths >= DEATHS:
                detail = f"a process died twice within {TRIAL_SECONDS:g} s of taking it"
                self.refused.append(replace(self.trial, reason=NackReason.CRASHED, detail=detail))
                self.trial = None
        return self._put_in_force(StateDifference())

    def pass_time(self, now: float) -> None:
        """End a trial that the gateway has survived."""
        if self._begun and now >= self._trial_ends:
            self.trial = None

    def try_out(self, generation: int, now: float) -> bool:
        """Put a generation on trial that lies beside the records. False: it has crashed."""
        if self.has_crashed(generation):
            return False
        self._try(JudgedChange((generation,), generation, {}), now)
        return True

    def has_crashed(self, generation: int) -> bool:
        """Return whether a generation of `try_out` is refused."""
        return any(generation in one.generations for one in self.refused)

    def _begin(self, now: float) -> None:
        """Judge the first state. `refused` has what the process before has left."""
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
                # No former rules are known. These fail their requests, which opens nothing.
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
        """Yield the changes that write more than facts. The others pass."""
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
                # What was unreadable closed its app. There is nothing to go back to.
                and key not in before.unreadable
                and not any(key in former for former in judged)
            ]
            records = ((key, before.record(key), wanted.record(key)) for key in keys)
            if all(_staging(key).with_facts(old, new) == new for key, old, new in records):
                self._pass_facts(before, keys)
            else:
                yield JudgedChange((generation,), before.generation, _records(self.in_force, keys))

    def _pass_facts(self, before: Desired, keys: Iterable[str]) -> None:
        """Put later facts into the former records, so that going back to these keeps them."""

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
        """Join changes with each other and with refused ones, where they build on them."""
        joined: list[JudgedChange] = []
        for change in changes:
            shared = [one for one in (*self.refused, *joined) if self._builds_on(change, one)]
            if shared:
                self.refused = [one for one in self.refused if one not in shared]
                joined = [one for one in joined if one not in shared]
            joined.append(_as_one([*shared, change]))
        return joined

    def _builds_on(self, later: JudgedChange, earlier: JudgedChange) -> bool:
        """Return whether a change cannot be in force without an earlier one.

        It writes the same record, needs a record that the earlier one adds, or takes away a name or
        a record that the earlier one gives up.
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
        """Forget the former version of records that have another tenant now, and of their children.

        They would let in the keys of the old tenant, or read the secrets of the new one.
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
                return  # it stays the suspect
        # More are a restored backup or a long absence, and too many to keep.
        self.trial = change if len(change.former) <= 2 * MAX_CHANGE else None
        self._trial_ends = now + TRIAL_SECONDS

    def _lacking(self, keys: Iterable[str]) -> str:
        """Return which plugin of these records is missing, or an empty text."""
        for key in keys:
            missing_file = _staging(key).missing_file
            if missing_file and (file := missing_file(self.wanted, key, self._has_file)):
                return f"{subject_of(key)}: no file {file} in plugins.dir"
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
    """Return the records under some keys, and their parts."""
    records = {key: desired.record(key) for key in keys}
    parts = [part for key, head in records.items() if head for part in kind_at(key).parts(head)]
    return records | {key: desired.record(key) for key in parts}


def _as_one(changes: list[JudgedChange]) -> JudgedChange:
    """Return one change for several. Of each record, the first of them has the former one."""
    first, *later = sorted({generation for one in changes for generation in one.generations})
    former = {key: record for one in reversed(changes) for key, record in one.former.items()}
    return JudgedChange((first, *later[-_GENERATIONS:]), min(one.before for one in changes), former)
