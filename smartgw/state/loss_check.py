"""Compares a full read of the bucket with a gateway's copy, to find writes that NATS has lost.

A bucket's creation time and last revision prove nothing. The former changes when the bucket moves
to other servers, and a damaged bucket can keep the latter or pass it again.
"""

from collections.abc import Iterable, Set
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property

from smartgw.state import jetstream
from smartgw.state.buckets import RESTORE_KEY, BucketKind
from smartgw.state.config_state import ConfigState, KeyValueEntry, digest_part_of
from smartgw.state.interface import PastWrite
from smartgw.state.kinds import kind_at


class Outcome(Enum):
    """How a full read compares with the copy."""

    INTACT = auto()
    """The read has every write of the copy, or a restore has superseded it."""
    REPLACED = auto()
    """The read lacks only records that are not data, such as a gateway's presence."""
    ROLLED_BACK = auto()
    """The read lacks data, which a restore explains."""
    BEHIND = auto()
    """The read lacks writes, but ends before the copy's revision, as on a replica that lags."""
    LOST = auto()
    """The read lacks writes, although it has reached the copy's revision."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of a check.

    Attributes:
        lost_keys: The data records that are missing or outdated in the read.
        is_forked: Whether the bucket has reused one of the copy's revisions for another write.
        is_restored: Whether the bucket has completed a restore that the copy does not include.
    """

    outcome: Outcome
    lost_keys: frozenset[str]
    is_forked: bool
    is_restored: bool


class LossCheck:
    """The comparison for one full read.

    Args:
        copy: The gateway's state before the read.
        complete_revision: The revision up to which the copy has missed no write.
        now: The Unix time.
    """

    def __init__(self, copy: ConfigState, complete_revision: int, now: float) -> None:
        self.copy = copy
        self._is_forked = False
        self._has_gap = False
        self._is_restored = False
        self._last_revision = 0
        self._outdated: set[str] = set()  # keys for which only an outdated entry has arrived
        self._missing: Set[str] = frozenset()
        self._complete_revision = min(complete_revision, copy.revision)
        self._later_writes = 0
        self._now = now

    @classmethod
    def of(cls, copy: ConfigState, complete_revision: int, now: float) -> LossCheck | None:
        """Return a check, or None if the copy has no data or does not know its revisions."""
        if not copy.bucket or not any(map(BucketKind.STATE.is_data, copy.records)):
            return None
        return cls(copy, complete_revision, now)

    def check_last_write(self, write: PastWrite) -> None:
        """Compare the copy with the write that the bucket has at the copy's revision."""
        if self._complete_revision < write.revision:
            return
        stored = self.copy.records.get(write.key)
        if write.value is None:
            revisions = (entry.revision for _, entry in self.copy.records.items())
            self._is_forked = stored is not None or write.revision in revisions
        else:
            digest_part = digest_part_of(write.key, write.revision, write.value)
            self._is_forked = stored is None or stored.digest_part != digest_part

    def latest_record(self, keys: Iterable[str]) -> tuple[int, str] | None:
        """Return the revision and key of the last data record among `keys`, if there is one."""
        entries = ((key, self.copy.records.get(key)) for key in keys)
        records = (
            (stored.revision, key)
            for key, stored in entries
            if stored is not None and BucketKind.STATE.is_data(key)
        )
        return max(records, default=None)

    def check_history(self, write: PastWrite, bucket_revision: int) -> None:
        """Compare a record with the bucket's first write to it from the record's revision on.

        This finds a loss that is hidden because another gateway has edited the outdated record.
        """
        stored = self.copy.records.get(write.key)
        if stored is None:
            return
        if write.revision == stored.revision:
            digest_part = digest_part_of(write.key, write.revision, write.value or b"")
            self._is_forked |= stored.digest_part != digest_part
        elif write.replaces:
            self._is_forked |= write.replaces < stored.revision
        elif write.replaces == 0 and self._would_find_deletion(write.key):
            # The record was created again, so a complete history would show its deletion first.
            self._is_forked |= bucket_revision - write.revision + 1 < BucketKind.STATE.history

    def record_gap(self) -> None:
        """Record that one of the copy's last writes is unreadable, with nothing to replace it."""
        self._has_gap = True

    def can_resume(self, bucket: jetstream.Bucket) -> bool:
        """Return whether the bucket's later writes may be applied before a full read."""
        if self._is_forked or self._has_gap or bucket.key_count < len(self.copy.records):
            return False
        # New writes would hide that the copy is old enough to have missed an expired deletion.
        return bucket.revision == self.copy.revision or not self._is_older_than_markers

    def accepts(self, entry: KeyValueEntry) -> bool:
        """Record an entry of the read, and return False if it would move the copy backward."""
        self._last_revision = max(self._last_revision, entry.revision)
        self._later_writes += entry.revision > self._complete_revision
        if entry.key == RESTORE_KEY:
            # Damage can uncover the marker of an earlier restore.
            is_new = entry.revision > self.copy.revision or entry.time > self.copy.restored_at
            self._is_restored = is_new and entry.value is None
        elif self._is_outdated(entry):
            self._outdated.add(entry.key)
            return False
        # A replica that lags delivers an old version first.
        self._outdated.discard(entry.key)
        return True

    def missing_keys(self, keys: Iterable[str], seen: Set[str], bucket_revision: int) -> set[str]:
        """Return those of the copy's `keys` that have vanished from the bucket. This is O(n)."""
        missing = {key for key in keys if key not in seen}
        unseen_writes = bucket_revision - self._complete_revision - self._later_writes
        may_have_expired = 0 < len(missing) <= unseen_writes and self._is_older_than_markers
        if may_have_expired:
            return set(filter(self._would_find_deletion, missing))
        return missing

    def record_missing(self, keys: Set[str]) -> None:
        """Record the keys that the finished read has not returned."""
        self._missing = keys

    def verdict(self) -> Verdict:
        """Return what follows from everything that has been recorded."""
        differing = self._outdated.union(self._missing)
        lost = frozenset(filter(BucketKind.STATE.is_data, differing))
        if (lost or self._is_forked) and not self._is_restored:
            outcome = Outcome.BEHIND if self._last_revision < self.copy.revision else Outcome.LOST
        elif lost:
            outcome = Outcome.ROLLED_BACK
        else:
            outcome = Outcome.REPLACED if differing else Outcome.INTACT
        return Verdict(outcome, lost, is_forked=self._is_forked, is_restored=self._is_restored)

    def _is_outdated(self, entry: KeyValueEntry) -> bool:
        stored = self.copy.records.get(entry.key)
        is_covered = entry.revision <= self._complete_revision
        if stored is None:
            return is_covered and entry.value is not None  # its deletion was lost
        if entry.revision < stored.revision:
            return True
        if entry.revision == stored.revision:
            is_reused = entry.time != stored.time and stored.digest_part != digest_part_of(
                entry.key, entry.revision, entry.value or b""
            )
        else:
            # An earlier write is one that the copy lacks, because it came from a damaged replica.
            is_reused = is_covered and entry.time > self._last_write_time
        self._is_forked |= is_reused
        return is_reused

    def _would_find_deletion(self, key: str) -> bool:
        """Return whether the bucket must still have any deletion of a key that the copy missed."""
        return kind_at(key).history == "kept" and not self._is_older_than_history

    @cached_property
    def _is_older_than_history(self) -> bool:
        # A pruned deletion stays for `DELETE_MARKER_TTL` more, which allows for wrong clocks.
        return self._is_older_than(jetstream.DELETED_HISTORY_SECONDS)

    def _is_older_than(self, seconds: float) -> bool:
        cutoff = self._now - seconds
        return all(stored.time < cutoff for _, stored in self.copy.records.items())

    @cached_property
    def _last_write_time(self) -> float:
        return max(stored.time for _, stored in self.copy.records.items())

    @property
    def _is_older_than_markers(self) -> bool:
        return self._is_older_than(jetstream.DELETE_MARKER_TTL)
