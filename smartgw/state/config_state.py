"""The shared state as an immutable value, including which record owns each name.

Each write produces a new `ConfigState`, in time proportional to the size of the change. If two
records claim the same name, the record with the lower revision wins, so all gateways agree.
"""

import base64
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import islice
from typing import Any, Final

from smartgw.base.persistent_map import MapBuilder, PersistentMap
from smartgw.state.disk.bundle import Checksums
from smartgw.state.effects import Effect
from smartgw.state.kinds import (
    HasFile,
    Kind,
    Record,
    UnreadableRecord,
    all_kinds,
    claims_of,
    decode,
    encode,
    kind_at,
    kind_for,
    prefix_of,
)
from smartgw.state.lookups import BY_CREATOR, BY_TENANT, Keys, Lookup, LookupBuilder, LookupTables

CanDecrypt = Callable[[str], bool]
StateChange = Mapping[str, Record | None]
"""Records to write atomically, by key. A value of None deletes the record."""

_DIGEST_BYTES: Final = 16
_MODULUS: Final = 1 << (8 * _DIGEST_BYTES)
_EMPTY: Final[PersistentMap[str, Any]] = PersistentMap()
_BASE64_PREFIX: Final = b"~"
"""The prefix of a value that is base64-encoded because it cannot be written on one line."""


@dataclass(frozen=True, slots=True)
class KeyValueEntry:
    """An entry in a key-value bucket.

    Attributes:
        value: The stored bytes, or None if the key was deleted.
        revision: The bucket's sequence number for this write.
        time: The Unix time of the write. Together with `revision`, it identifies the write even if
            the bucket is recreated.
        commit: The last revision of the batch that contains the write, or 0 if there is no batch.
    """

    key: str
    value: bytes | None
    revision: int
    time: float
    commit: int = 0


@dataclass(frozen=True, slots=True)
class Stored:
    """A decoded, active record. `digest_part` is its contribution to the state digest."""

    record: Record
    revision: int
    time: float
    digest_part: int


@dataclass(frozen=True, slots=True)
class Skipped:
    """A record that this version cannot read. It stays in the bucket and usually has no effect.

    `newer` is true if a newer gateway version wrote the record.
    """

    value: bytes
    reason: str
    newer: bool
    revision: int
    time: float
    digest_part: int


Entry = Stored | Skipped


def record_of(entry: Entry | None) -> Record | None:
    """Return the record of a readable entry, or None."""
    return entry.record if isinstance(entry, Stored) else None


def is_newer(entry: Entry | None) -> bool:
    """Return whether a newer version wrote the entry, in which case it must not be modified."""
    return isinstance(entry, Skipped) and entry.newer


class Index[T]:
    """Identifies a table that `LinkedKind.index` hooks derive from the records.

    `Draft.index` updates the table, and `ConfigState.index` reads it.
    """


CREDENTIALS: Final[Index[None]] = Index()
"""The keys of the records whose kind sets `Kind.credential`."""
ENCRYPTED: Final[Index[None]] = Index()
"""The keys of the records whose kind sets `Kind.map_secrets`."""


@dataclass(frozen=True, slots=True)
class StateDiff:
    """The difference between two versions of the shared state, including removed records.

    Attributes:
        changed: The changed keys by kind prefix, and the names marked by `LinkedKind.index` hooks
            by group. A key is omitted if both its old and new values are unreadable.
        written: The keys that each change wrote, by the change's last revision, or under 0 if the
            change is unknown.
    """

    changed: Mapping[str, frozenset[str]] = field(default_factory=dict)
    written: Mapping[int, Sequence[str]] = field(default_factory=dict, compare=False)

    def of(self, group: str) -> frozenset[str]:
        """Return the changed keys of a kind, or the marked names of a group."""
        return self.changed.get(group, frozenset())

    def __or__(self, other: StateDiff) -> StateDiff:
        """Return the union of both diffs. `written` is not carried over."""
        groups = {*self.changed, *other.changed}
        return StateDiff({group: self.of(group) | other.of(group) for group in groups})

    def __bool__(self) -> bool:
        return bool(self.changed)


def bundle_value(stored: Entry | None) -> bytes | None:
    """Serialize an entry to the single-line form used in bundles, or return None for None."""
    if stored is None:
        return None
    if isinstance(stored, Stored):
        return encode(stored.record)
    fits = stored.value.startswith(b"{") and b"\n" not in stored.value
    return stored.value if fits else _BASE64_PREFIX + base64.b64encode(stored.value)


def stored_value(value: bytes) -> bytes:
    """Return the bucket's form of a value produced by `bundle_value`."""
    if value.startswith(_BASE64_PREFIX):
        with suppress(ValueError):
            return base64.b64decode(value[1:], validate=True)
    return value


def parse_bundle_value(
    key: str, value: bytes, revision: int, time: float, digest_part: int | None = None
) -> Entry:
    """Parse a value produced by `bundle_value` into an entry. Pass `digest_part` if it is known."""
    return _decode_entry(key, stored_value(value), revision, time, digest_part)


class _ChecksumCache:
    """A thread-safe cache of the latest checksums, shared by a state and its successors."""

    _BATCH_SIZE: Final = 20_000
    """Records per step. Sorting more at once would block other threads for too long."""

    def __init__(self) -> None:
        self._last: tuple[PersistentMap[str, Entry], Checksums] | None = None

    def of(self, records: PersistentMap[str, Entry]) -> Checksums:
        before, checksums = self._last or (PersistentMap(), Checksums())
        if records is not before:
            keys = (key for key in records.changed_keys(before) if kind_at(key).versioned)
            while batch := [*islice(keys, self._BATCH_SIZE)]:
                entries = ((key, records.get(key)) for key in batch)
                checksums = checksums.with_changes(
                    {key: bundle_value(entry) for key, entry in entries}
                )
            self._last = records, checksums
        return checksums


type _Preview = tuple[list[tuple[str, Record | None]], tuple[ConfigState, StateDiff]]


@dataclass(frozen=True, slots=True, eq=False)
class ConfigState:
    """The shared state at one revision.

    Attributes:
        records: The entries, by key.
        claims: For each label or hostname, the keys of the records that claim it, starting with the
            holder. There are several only if records conflict. Hostnames contain a dot, and labels
            do not.
        revision: The revision of the last write included, or 0 if there is none.
        bucket: The identity of the bucket that the revisions belong to.
        total: The sum of the records' digest parts. See `digest`.
        unreadable: The keys of the `Skipped` records.
        newer: The number of records written by a newer version, which may claim unknown names.
        contested: The number of names that several records claim.
        generation_offset: The amount added to `revision` to get `generation`.
        restored_at: The Unix time of the last restore that this state includes, or 0.
        indexes: The derived tables. See `index` and `listed`.
        lookups: The tables behind `find`.
    """

    records: PersistentMap[str, Entry] = field(default_factory=PersistentMap)
    claims: PersistentMap[str, str | tuple[str, ...]] = field(default_factory=PersistentMap)
    revision: int = 0
    bucket: str = ""
    total: int = 0
    unreadable: frozenset[str] = frozenset()
    newer: int = 0
    contested: int = 0
    generation_offset: int = field(default=0, kw_only=True)
    restored_at: float = field(default=0.0, kw_only=True)
    indexes: Mapping[object, PersistentMap[str, Any]] = field(default_factory=dict, kw_only=True)
    lookups: LookupTables = field(default_factory=LookupTables, kw_only=True, repr=False)
    checksum_cache: _ChecksumCache = field(default_factory=_ChecksumCache, kw_only=True, repr=False)
    _last_preview: list[_Preview] = field(default_factory=list, init=False, repr=False)

    @property
    def generation(self) -> int:
        """The number of the last change. Unlike the revision, a restore never lowers it."""
        return self.revision + self.generation_offset

    def with_change(self, change: StateChange) -> tuple[ConfigState, StateDiff]:
        """Return the state with a change applied, and the diff. The generation is unchanged."""
        # Most checks of a change ask for this, one after the other.
        items = [*change.items()]
        for previewed, result in self._last_preview:
            if previewed == items:
                return result
        draft, revision = Draft(self), self.revision + 1
        for key, record in items:
            draft.set_entry(
                key, None if record is None else provisional_entry(key, record, revision)
            )
        result = draft.build(self.revision, self.bucket)
        self._last_preview[:] = [(items, result)]
        return result

    def record(self, key: str) -> Record | None:
        """Return the readable record under a key, or None."""
        return record_of(self.records.get(key))

    def effective_change(self, change: StateChange) -> dict[str, Record | None]:
        """Return only the parts of a change that would modify this state."""
        return {
            key: record
            for key, record in change.items()
            if (key in self.records if record is None else self.record(key) != record)
        }

    @property
    def checksums(self) -> Checksums:
        """The checksums of the records, updated incrementally since the last access.

        Access this from a thread, because the first access takes seconds for 100,000 records.
        """
        return self.checksum_cache.of(self.records)

    @property
    def version(self) -> str:
        """A 24-digit hex hash of the records' content. See `checksums` for the cost."""
        return self.checksums.version

    @property
    def digest(self) -> str:
        """A 32-digit hex hash of the records and their revisions."""
        return f"{self.total:0{2 * _DIGEST_BYTES}x}"

    @property
    def skipped(self) -> int:
        """The number of records that this version cannot read."""
        return len(self.unreadable)

    def get[T](self, key: str, model: type[T]) -> T | None:
        """Return the record under a key if it is readable and an instance of `model`, or None."""
        entry = self.records.get(key)
        return (
            entry.record if isinstance(entry, Stored) and isinstance(entry.record, model) else None
        )

    def stored(self, key: str) -> Stored | None:
        """Return the readable entry under a key, or None."""
        entry = self.records.get(key)
        return entry if isinstance(entry, Stored) else None

    def claimants(self, name: str) -> tuple[str, ...]:
        """Return the keys of the records that claim a name, starting with the holder."""
        return _as_tuple(self.claims.get(name))

    def tenants_of(self, record: Record | None) -> tuple[str, ...]:
        """Return the tenants that own a record. The result is empty for platform records."""
        if record is None:
            return ()
        kind = kind_for(record)
        parent = kind.parent(kind.key(record))
        return kind.tenants(record) if parent is None else self.tenants_of(self.record(parent))

    def references(self, key: str) -> frozenset[str]:
        """Return the keys of the records that the record under `key` depends on."""
        record = self.record(key)
        return frozenset(() if record is None else links_at(key).references(self, record))

    def index[T](self, index: Index[T]) -> PersistentMap[str, T]:
        """Return a table that `LinkedKind.index` hooks maintain."""
        return self.indexes.get(index, _EMPTY)

    def find[T](self, model: type[T], lookup: Lookup, name: str) -> Iterator[T]:
        """Yield the records of a class that a lookup lists under a name, in arbitrary order.

        For example, `find(App, BY_TENANT, "acme")`. The cost depends only on the result.
        """
        keys = self.find_keys(prefix_of(model), lookup, name)
        return (record for key in keys if (record := self.get(key, model)) is not None)

    def find_keys(self, prefix: str, lookup: Lookup, name: str) -> Keys:
        """Like `find`, but return the keys of one kind's records. Counting them is O(1)."""
        return self.lookups.keys(lookup, prefix, name)

    def listed(self, prefix: str) -> PersistentMap[str, None]:
        """Return the keys of the records that `Kind.listed` selects for one kind."""
        return self.indexes.get(prefix, _EMPTY)

    def listed_records[T](self, prefix: str, model: type[T]) -> Iterator[T]:
        """Yield the records that `Kind.listed` selects, in arbitrary order."""
        return filter(None, (self.get(key, model) for key in self.listed(prefix)))

    def all_of[T](self, kind: type[T]) -> Iterator[T]:
        """Yield all records of a class in arbitrary order. This is O(n)."""
        for stored in self.records.values():
            if isinstance(stored, Stored) and isinstance(stored.record, kind):
                yield stored.record

    def full_diff(self) -> StateDiff:
        """Return the diff from an empty state to this state. This is O(n)."""
        draft = Draft(ConfigState())
        for key, entry in self.records.items():
            draft.notify(kind_at(key), key, None, entry)
        return draft.difference()


class FullSync:
    """Tracks one full read of the bucket, during which individual changes may also arrive.

    Attributes:
        floor: The last revision before the read. A record at or below it that the read does not
            return has been deleted.
        replace: Whether this is a different bucket, which makes the old revisions meaningless.
        rewound: Whether the certificate bucket has lost writes, and must be merged again.
    """

    __slots__ = ("bucket", "deleted", "floor", "replace", "rewound", "seen")

    def __init__(self, bucket: str, floor: int, *, replace: bool) -> None:
        self.bucket = bucket
        self.floor = floor
        self.replace = replace
        self.rewound = False
        self.seen: set[str] = set()
        self.deleted: dict[str, int] = {}

    def was_deleted(self, key: str, stored: Entry) -> bool:
        """Return whether the completed read shows that a record was deleted."""
        return key not in self.seen and (self.replace or stored.revision <= self.floor)


type Affected = Callable[[ConfigState, Set[str]], Iterable[str]]
"""Given the final state and the recorded causes, returns the names to mark.
See `Draft.mark_later`.
"""


class Draft:
    """A mutable builder for the next `ConfigState`."""

    def __init__(self, base: ConfigState) -> None:
        self._base = base
        self._records: MapBuilder[str, Entry] = base.records.edit()
        self._claims: MapBuilder[str, str | tuple[str, ...]] = base.claims.edit()
        self._indexes: dict[object, MapBuilder[str, Any]] = {}
        self._lookups = LookupBuilder(base.lookups)
        self._total = base.total
        self._newer = base.newer
        self._unreadable: set[str] | frozenset[str] = base.unreadable
        self._contested = base.contested
        self._changed: defaultdict[str, set[str]] = defaultdict(set)
        self._deferred: defaultdict[tuple[str, Affected], set[str]] = defaultdict(set)
        self._written: dict[int, list[str]] = {}
        self.generation_offset = base.generation_offset
        self.restored_at = base.restored_at

    def apply_entry(self, entry: KeyValueEntry, full_sync: FullSync | None = None) -> bool:
        """Apply a bucket entry. Return False if it was already applied or is outdated.

        Args:
            entry: The entry to apply.
            full_sync: The full read that is in progress, if any.
        """
        key, revision = entry.key, entry.revision
        first_in_new_bucket = False
        if full_sync is not None:
            first_in_new_bucket = full_sync.replace and key not in full_sync.seen
            full_sync.seen.add(key)
            if revision < full_sync.deleted.get(key, 0):
                return False
            if entry.value is None:
                full_sync.deleted[key] = revision
        old = self._records.get(key)
        if old is not None and old.revision == revision and old.time == entry.time:
            return False
        if old is not None and not first_in_new_bucket and revision <= old.revision:
            return False
        if entry.value is None:
            self._put(key, old, None)
        elif full_sync is not None and isinstance(old, Stored) and _can_renumber(entry, old):
            self._renumber(key, old, revision, digest_part_of(key, revision, entry.value))
            return True
        else:
            self._put(key, old, _decode_entry(key, entry.value, revision, entry.time))
        replacing = full_sync is not None and full_sync.replace
        self._written.setdefault(0 if replacing else entry.commit or revision, []).append(key)
        return True

    def set_entry(self, key: str, stored: Entry | None) -> None:
        """Set an already decoded entry, or remove the key if the entry is None."""
        self._written.setdefault(0, []).append(key)
        self._put(key, self._records.get(key), stored)

    def remove_if_missing(self, key: str, full_sync: FullSync) -> None:
        """Remove a record that the full read did not return, unless it was written since."""
        old = self._records.get(key)
        if old is not None and full_sync.was_deleted(key, old):
            self.set_entry(key, None)

    def build(self, revision: int, bucket: str) -> tuple[ConfigState, StateDiff]:
        """Return the new state and its diff from the base. The draft must not be used afterward."""
        state = ConfigState(
            records=self._records.done(),
            claims=self._claims.done(),
            revision=revision,
            bucket=bucket,
            total=self._total,
            unreadable=frozenset(self._unreadable),
            newer=self._newer,
            contested=self._contested,
            generation_offset=self.generation_offset,
            restored_at=self.restored_at,
            indexes={
                **self._base.indexes,
                **{index: table.done() for index, table in self._indexes.items()},
            },
            lookups=self._lookups.done(),
            checksum_cache=self._base.checksum_cache,
        )
        for (group, affected), causes in self._deferred.items():
            self._changed[group].update(affected(state, causes))
        return state, self.difference()

    def difference(self) -> StateDiff:
        """Return the diff accumulated so far."""
        changed = {group: frozenset(names) for group, names in self._changed.items() if names}
        return StateDiff(changed, self._written)

    # ---- for `LinkedKind.index` hooks ----

    def index[T](self, index: Index[T] | str) -> MapBuilder[str, T]:
        """Return a derived table for editing. A kind prefix selects its
        `ConfigState.listed` table.
        """
        if index not in self._indexes:
            self._indexes[index] = self._base.indexes.get(index, _EMPTY).edit()
        return self._indexes[index]

    def mark(self, group: str, name: str) -> None:
        """Add a name to a group in the diff. The group name must not be a kind's prefix."""
        self._changed[group].add(name)

    def mark_later(self, group: str, affected: Affected, cause: str) -> None:
        """Defer marking until the state is built, when `affected` is called once with
        all causes.
        """
        self._deferred[group, affected].add(cause)

    def notify(self, kind: Kind[Any], key: str, old: Entry | None, new: Entry | None) -> None:
        """Add a changed key to the diff, and call the `index` hook of its kind."""
        # Features parse these keys, and only the key of a readable record is known to be valid.
        if isinstance(old, Stored) or isinstance(new, Stored):
            self._changed[kind.prefix].add(key)
        if isinstance(kind, LinkedKind) and kind.index is not None:
            kind.index(self, key, old, new)

    # ---- reading the draft ----

    def stored(self, key: str) -> Entry | None:
        """Return the draft's current entry for a key."""
        return self._records.get(key)

    def _put(self, key: str, old: Entry | None, new: Entry | None) -> None:
        if old is None and new is None:
            return
        kind = kind_at(key)
        if old is not None:
            self._total = (self._total - old.digest_part) % _MODULUS
        if new is None:
            self._records.drop(key)
        else:
            self._records.put(key, new)
            self._total = (self._total + new.digest_part) % _MODULUS
        if isinstance(old, Skipped) or isinstance(new, Skipped):
            # Unreadable records are rare, so the set is copied only when one of them changes.
            if isinstance(self._unreadable, frozenset):
                self._unreadable = set(self._unreadable)
            (self._unreadable.add if isinstance(new, Skipped) else self._unreadable.discard)(key)
            if kind.claims is not None:
                self._newer += is_newer(new) - is_newer(old)
        self.notify(kind, key, old, new)
        before, after = record_of(old), record_of(new)
        for index, hook in ((CREDENTIALS, kind.credential), (ENCRYPTED, kind.map_secrets)):
            if hook is not None and after is not None:
                self.index(index).put(key, None)
            elif hook is not None and before is not None:
                self.index(index).drop(key)
        for lookup, names_of in {BY_TENANT: kind.tenants, **kind.lookups}.items():
            self._lookups.move(
                (lookup, kind.prefix),
                key,
                old=() if before is None else names_of(before),
                new=() if after is None else names_of(after),
            )
        if kind.credential is not None:
            self._lookups.move(
                (BY_CREATOR, ""), key, _creators(kind, before), _creators(kind, after)
            )
        if kind.listed is not None:
            was_listed = before is not None and kind.listed(before)
            if was_listed != (after is not None and kind.listed(after)):
                listed: MapBuilder[str, None] = self.index(kind.prefix)
                if was_listed:
                    listed.drop(key)
                else:
                    listed.put(key, None)
        if kind.claims is not None:
            new_claims = () if after is None else kind.claims(after)
            for name in () if before is None else set(kind.claims(before)).difference(new_claims):
                self._claim(name, key, holds=False)
            for name in self._claims.put_new(new_claims, key):
                self._claim(name, key, holds=True)

    def _renumber(self, key: str, old: Stored, revision: int, digest_part: int) -> None:
        """Give a record another revision. It stays out of the diff, which a restore would fill."""
        self._records.put(key, Stored(old.record, revision, old.time, digest_part))
        self._total = (self._total - old.digest_part + digest_part) % _MODULUS
        for name in claims_of(old.record):
            self._claim(name, key, holds=True)  # the revisions decide who holds a contested name

    def _claim(self, name: str, key: str, *, holds: bool) -> None:
        """Add or remove a claim on a name that is already claimed."""
        current = self._claims.get(name)
        if current == key:
            if not holds:
                self._claims.drop(name)
            return
        before = _as_tuple(current)
        claimants = {*before, key} if holds else {*before} - {key}
        after = sorted(claimants, key=self._claim_priority)
        self._contested += (len(after) > 1) - (len(before) > 1)
        self._claims.put(name, after[0] if len(after) == 1 else tuple(after))
        if before[0] != after[0]:
            for holder in (before[0], after[0]):
                if (index := links_at(holder).index) is not None:
                    index(self, holder, self._records.get(holder), self._records.get(holder))

    def _claim_priority(self, key: str) -> tuple[int, str]:
        stored = self._records.get(key)
        return (0 if stored is None else stored.revision), key


@dataclass(frozen=True, slots=True, kw_only=True)
class Staging:
    """How a gateway holds back a change that it rejects.

    A record's "facts" are the fields that take effect immediately, even while the rest of the
    change is held back. By default, a record has no such fields.

    Attributes:
        with_facts: Returns the first record with the facts of the second.
        with_placement: Returns the first record with the owner of the second, on which all
            gateways must agree.
        with_later_facts: Returns the first record with the facts that changed between the second
            and the third.
        missing_file: Returns a plugin file that the record under a key needs and the gateway lacks.
            Only kinds with this hook can crash a worker.
        locked: Yields the key of each secret that the gateway cannot decrypt, paired with the key
            of each record that needs it. The second argument tests whether a value can be
            decrypted.
    """

    with_facts: Callable[[Any, Any], Record | None] = lambda old, _: old
    with_placement: Callable[[Any, Any], Record | None] = lambda old, _: old
    with_later_facts: Callable[[Any, Any, Any], Record | None] = lambda old, _before, _after: old
    missing_file: Callable[[ConfigState, str, HasFile], str | None] | None = None
    locked: Callable[[ConfigState, CanDecrypt], Iterable[tuple[str, str]]] = lambda *_: ()


@dataclass(frozen=True, slots=True)
class GoingBack:
    """The two states that `going_back.go_back` combines.

    Attributes:
        now: The Unix time. Credentials that have expired by then are not worth a message.
        runs_new_code: Whether the result may use Python plugins that only `newest` has.
    """

    older: ConfigState
    newest: ConfigState
    now: float
    runs_new_code: bool
    _results: dict[object, Any] = field(default_factory=dict, init=False, compare=False)

    def once[T](self, compute: Callable[[GoingBack], T]) -> T:
        """Return the result of a scan of the states, which must not be repeated for each record."""
        if compute not in self._results:
            self._results[compute] = compute(self)
        result: T = self._results[compute]
        return result


@dataclass(frozen=True, slots=True)
class Kept:
    """Something that stays closed although the state goes back.

    Attributes:
        key: The record that the message is about.
        message: A lowercase clause that names its subject. Empty if nobody needs to be told.
        change: The records to use instead of the older ones.
        is_unavailable: Whether requests get 503, because a guard may not run.
    """

    key: str
    message: str
    change: StateChange
    is_unavailable: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkedKind[T](Kind[T]):
    """A kind whose records depend on other records, or affect them.

    Attributes:
        references: Returns the keys of the records that a record depends on.
        index: Called with a draft, a key, and the old and new entries. Updates the feature's
            indexes and marks anything else that the change affects. The two entries are identical
            if the record only gained or lost a contested name.
        implied: Given a change of any kind and its `Intent`, returns the records that it must also
            write. They skip the checks, because the author may not be allowed to write them.
        effects: Given the states before and after a change and a changed key, yields what the
            change destroys or exposes. The API returns these as warnings.
        keep_closed: Given the key of a record that goes back to an earlier version, yields what
            must stay closed. By default, that is the record itself if it is a credential.
        staging: None if changes always take effect immediately.
        remote_keys: Given a remote gateway's tenants, returns the keys to copy into its bundle,
            for records that do not belong to a single tenant.
        is_revision_cached: Whether a feature keeps the revision outside the state. The diff of a
            restore then includes even the records that have only got a new revision.
    """

    references: Callable[[ConfigState, T], Iterable[str]] = lambda *_: ()
    index: Callable[[Draft, str, Entry | None, Entry | None], None] | None = None
    implied: Callable[[ConfigState, StateChange, Any], StateChange] | None = None
    effects: Callable[[ConfigState, ConfigState, str], Iterable[Effect]] | None = None
    keep_closed: Callable[[GoingBack, str], Iterable[Kept]] | None = None
    staging: Staging | None = None
    remote_keys: Callable[[ConfigState, Collection[str]], Iterable[str]] | None = None
    is_revision_cached: bool = False


_UNLINKED: Final = LinkedKind(prefix="", model=object, key=str, read=dict, write=vars)


def links_at(key: str) -> LinkedKind[Any]:
    """Return the kind for a key if it is a `LinkedKind`, or else a kind with default hooks."""
    kind = kind_at(key)
    return kind if isinstance(kind, LinkedKind) else _UNLINKED


def linked_kinds() -> Iterator[LinkedKind[Any]]:
    """Yield the registered kinds that have hooks into the state."""
    return (kind for kind in all_kinds() if isinstance(kind, LinkedKind))


def _creators(kind: Kind[Any], record: Record | None) -> tuple[str, ...]:
    if record is None or kind.credential is None or (found := kind.credential(record)) is None:
        return ()
    return (*found.creator.tokens, found.creator.name.lower())


def _can_renumber(entry: KeyValueEntry, old: Stored) -> bool:
    """Return whether an entry is the same write as `old`. A restore keeps its value and time."""
    if links_at(entry.key).is_revision_cached:
        return False
    digest_part = digest_part_of(entry.key, old.revision, entry.value or b"")
    return entry.time == old.time and digest_part == old.digest_part


def _decode_entry(
    key: str, value: bytes, revision: int, time: float, digest_part: int | None = None
) -> Entry:
    if digest_part is None:
        digest_part = digest_part_of(key, revision, value)
    try:
        return Stored(decode(key, value), revision, time, digest_part)
    except UnreadableRecord as error:
        return Skipped(value, str(error), error.newer, revision, time, digest_part)


def provisional_entry(key: str, record: Record, revision: int) -> Stored:
    """Build an entry for a record as if it had been written at `revision`."""
    return Stored(record, revision, 0.0, digest_part_of(key, revision, encode(record)))


def digest_part_of(key: str, revision: int, value: bytes) -> int:
    """Return a record's contribution to the state digest."""
    text = b"%b\0%d\0%b" % (key.encode(), revision, value)
    return int.from_bytes(blake2b(text, digest_size=_DIGEST_BYTES).digest(), "big")


def _as_tuple(claim: str | tuple[str, ...] | None) -> tuple[str, ...]:
    if claim is None:
        return ()
    return claim if isinstance(claim, tuple) else (claim,)
