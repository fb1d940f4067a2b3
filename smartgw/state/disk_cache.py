"""Caches the shared state on disk, so that a gateway can start without NATS.

The cache is a bundle plus a journal of signed entries, each with one `<key> <revision> <time>
<digest part> <value>` line per record. The first entry holds what bundles lack: the revisions and
the unversioned records. Each later entry holds the records that changed.
"""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from smartgw.base.persistent_map import PersistentMap
from smartgw.state.config_state import (
    ConfigState,
    Draft,
    Entry,
    KeyValueEntry,
    Skipped,
    StateDiff,
    bundle_value,
    parse_bundle_value,
    stored_value,
)
from smartgw.state.disk.bundle import (
    ALL_TENANTS,
    BUNDLE,
    SAFE_INTEGERS,
    Bundle,
    BundleHead,
    BundleScope,
    Checksums,
    FileRejectReason,
    HighestSeen,
    RecordValues,
    SignedFormat,
    SnapshotRefused,
    malformed,
    read_bundle,
    read_lines,
    signer_of,
    write_bundle,
    write_lines,
)
from smartgw.state.disk.folder import BundleWriter, Stamp, check_stamp, stamp_of
from smartgw.state.kinds import kind_at
from smartgw_hosts.protocol.identity import Identity, PublicKey

_log = logging.getLogger(__name__)

JOURNAL_ENTRY_FORMAT: Final = SignedFormat(
    b"smartgw-changes", b"smartgw/changes/v1", 1, BUNDLE.max_bytes
)
SMALL_BUNDLE_RECORDS: Final = 1_000
"""A bundle with at most this many records is rewritten soon after each change."""
_MIN_JOURNAL_BYTES: Final = 1 << 20
"""The journal is compacted once it exceeds both this size and a share of its bundle."""
_BUNDLE_PER_JOURNAL: Final = 4
_SIGNATURE_COST_BYTES: Final = 1_000
"""Verifying an entry at a restart takes as long as loading this many bytes of records."""
_DIGEST_MODULUS: Final = 16 ** len(ConfigState().digest)


@dataclass(frozen=True, slots=True)
class SavedState:
    """A state loaded from disk, and the Unix time at which it was known to be current.

    `diff` leads to it from an empty state.
    """

    state: ConfigState
    time: float
    diff: StateDiff


def bundle_of(state: ConfigState, scope: BundleScope, now: float, identity: Identity) -> bytes:
    """Serialize and sign a state as a bundle. Call this from a thread."""
    checksums = state.checksums
    head = BundleHead(scope, max(state.generation, 1), now, checksums.header_fields())
    values = ((key, bundle_value(state.records.get(key))) for key in checksums)
    return write_bundle(head, values, identity)


def _entry(
    state: ConfigState, before: ConfigState | None, stamp: Stamp, identity: Identity
) -> bytes:
    """Build the journal entry from `before` to `state`, or the first entry if `before` is None."""

    def line(key: str) -> bytes | None:
        if (stored := state.records.get(key)) is None:
            return None
        metadata = f"{stored.revision} {stored.time!r} {stored.digest_part:x}".encode()
        in_bundle = before is None and kind_at(key).versioned
        return metadata if in_bundle else b"%b %b" % (metadata, bundle_value(stored) or b"")

    keys = state.records if before is None else state.records.changed_keys(before.records)
    head = stamp.to_json() | {
        "bucket": state.bucket,
        "revision": state.revision,
        "generation_offset": state.generation_offset,
        "after": None if before is None else before.digest,
    }
    if state.restored_at:
        head["restored_at"] = repr(state.restored_at)
    return JOURNAL_ENTRY_FORMAT.seal(
        write_lines(head, ((key, line(key)) for key in keys)), identity
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class _Journal:
    """A replayed journal: the last line of each record, and the head of the last entry."""

    lines: dict[str, bytes]
    bucket: str
    revision: int
    generation_offset: int
    restored_at: float
    time: float


def read(
    data: bytes, changes: bytes, seen: HighestSeen, cluster: str, *keys: PublicKey
) -> SavedState:
    """Load the state from a bundle and its journal. Raises SnapshotRefused.

    Unreadable records are not an error here, and are treated as they are in the bucket.
    """
    bundle = _read_bundle(data, cluster, keys)
    draft = Draft(ConfigState())
    if (journal := _replay(changes, cluster, keys)) is not None:
        draft.generation_offset = journal.generation_offset
        draft.restored_at = journal.restored_at
        with _refusing_malformed():
            # Records of one kind are decoded faster together, because they share code and data.
            for key in sorted(journal.lines):
                draft.set_entry(key, _record(key, journal.lines[key], bundle.values))
        state, diff = draft.build(journal.revision, journal.bucket)
    else:
        for name, value in bundle.values.items():
            draft.set_entry(name, parse_bundle_value(name, value or b"", 0, bundle.head.time))
        state, diff = draft.build(bundle.head.generation, "")
    saved_at = (journal or bundle.head).time
    check_stamp(Stamp(cluster, state.generation, saved_at), cluster, seen.generation)
    return SavedState(state, saved_at, StateDiff(diff.changed))


def read_entries(
    data: bytes, changes: bytes, cluster: str, *keys: PublicKey
) -> tuple[list[KeyValueEntry], int]:
    """Return the saved records undecoded, and their revision. Raises SnapshotRefused."""
    bundle = _read_bundle(data, cluster, keys)
    if (journal := _replay(changes, cluster, keys)) is None:
        entries = [
            KeyValueEntry(key, stored_value(value or b""), 0, bundle.head.time)
            for key, value in bundle.values.items()
        ]
        return entries, bundle.head.generation
    entries = []
    with _refusing_malformed():
        for key, line in journal.lines.items():
            revision, written, _, value = _fields(key, line, bundle.values)
            entries.append(KeyValueEntry(key, stored_value(value), revision, written))
    return entries, journal.revision


def read_revisions(changes: bytes, cluster: str, *keys: PublicKey) -> ConfigState:
    """Return which writes the saved state has, for a `LossCheck`. Raises SnapshotRefused.

    The records have no values, which saves most of the time and memory of `read`.
    """
    if (journal := _replay(changes, cluster, keys)) is None:
        return ConfigState()
    records = PersistentMap[str, Entry]().edit()
    with _refusing_malformed():
        for key, line in journal.lines.items():
            revision, written, *_ = line.split(b" ", 2)
            entry = Skipped(
                b"", "not read", False, int(revision), float(written), _digest_part(line)
            )
            records.put(key, entry)
    return ConfigState(
        records=records.done(),
        revision=journal.revision,
        bucket=journal.bucket,
        restored_at=journal.restored_at,
    )


@contextmanager
def _refusing_malformed() -> Iterator[None]:
    try:
        yield
    except SnapshotRefused:
        raise
    except ValueError as error:
        raise malformed(error) from None


def _read_bundle(data: bytes, cluster: str, keys: Sequence[PublicKey]) -> Bundle:
    bundle = read_bundle(data, keys)
    # Don't check the gateway ID, which may be a hostname that changes with each container.
    bundle.head.check_scope(cluster, None)
    if bundle.head.scope.tenants != ALL_TENANTS:
        raise SnapshotRefused(FileRejectReason.FOREIGN_SCOPE, "the bundle covers only some tenants")
    bundle.head.check_sums(Checksums().with_changes(bundle.values))
    return bundle


def _replay(changes: bytes, cluster: str, keys: Sequence[PublicKey]) -> _Journal | None:
    """Verify and combine a journal's entries, if it has any. Raises SnapshotRefused."""
    journal = None
    latest: dict[str, bytes] = {}
    total = 0
    with _refusing_malformed():
        for entry in JOURNAL_ENTRY_FORMAT.split(changes):
            head, lines = read_lines(JOURNAL_ENTRY_FORMAT.body(entry, *keys))
            stamp, bucket = stamp_of(head), head.get("bucket")
            follows = int(str(head.get("after") or 0), 16) == total % _DIGEST_MODULUS
            if not isinstance(bucket, str) or not follows:
                raise ValueError("the journal entry does not follow the previous entry")
            journal = _Journal(
                lines=latest,
                bucket=bucket,
                revision=_count(head, "revision"),
                generation_offset=_count(head, "generation_offset"),
                restored_at=float(str(head.get("restored_at", 0))),
                time=stamp.time,
            )
            check_stamp(stamp, cluster, 0)
            for key, line in lines.items():
                total += _digest_part(line) - _digest_part(latest.pop(key, None))
                if line is not None:
                    latest[key] = line
    return journal


def _digest_part(line: bytes | None) -> int:
    if line is None:
        return 0
    _revision, _written, digest_part, *_value = line.split(b" ", 3)
    return int(digest_part, 16)


def _journal_allowance(bundle: bytes) -> int:
    """Return the `_cost` of later entries at which the journal is compacted."""
    return max(len(bundle) // _BUNDLE_PER_JOURNAL, _MIN_JOURNAL_BYTES)


def _cost(entry: bytes) -> int:
    return len(entry) + _SIGNATURE_COST_BYTES


def _count(head: Mapping[str, Any], name: str) -> int:
    number = head.get(name)
    if type(number) is not int or number not in SAFE_INTEGERS:
        raise ValueError(f"{name}: must be an integer from 0 to 2**53 - 1")
    return number


def _fields(key: str, line: bytes, values: RecordValues) -> tuple[int, float, int, bytes]:
    """Return a line's revision, time, digest part and value. `values` has those that it omits."""
    revision, written, digest_part, *inline_value = line.split(b" ", 3)
    value = inline_value[0] if inline_value else values.get(key)
    if value is None:
        raise ValueError("a record has no value")
    return int(revision), float(written), int(digest_part, 16), value


def _record(key: str, line: bytes, values: RecordValues) -> Entry:
    revision, written, digest_part, value = _fields(key, line, values)
    # The bucket may hold a different serialization of the record, so keep the saved digest.
    return parse_bundle_value(key, value, revision, written, digest_part)


class StateFileWriter(BundleWriter[SavedState]):
    """Persists the state that a callback returns. The state is immutable and thread-safe.

    `age` returns the seconds since the state was last known to be current. The files are dated back
    by that much, or a restart would make a stale state count as fresh.
    """

    def __init__(
        self,
        folder: Path,
        scope: BundleScope,
        seed_file: Path | None,
        state: Callable[[], ConfigState],
        age: Callable[[], float | None] = lambda: None,
    ) -> None:
        super().__init__(folder, seed_file)
        self._age = age
        self._scope = scope
        self._get_state = state
        self._saved: ConfigState | None = None
        self._journal_bytes_left = 0
        self._loaded_journal: tuple[str, int] | None = None
        """The name and size of the journal that `restored` came from, if it may be continued."""

    def read(self) -> SavedState | None:
        cluster, keys = self._scope.cluster, self._files.trusted_keys()

        def decode(data: bytes, changes: bytes, seen: HighestSeen) -> SavedState:
            saved = read(data, changes, seen, cluster, *keys)
            if len(saved.state.records) > SMALL_BUNDLE_RECORDS:
                self._note_journal(data, changes)
            return saved

        saved = self._files.load(decode)
        if saved is not None:
            count, age = len(saved.state.records), self._wall() - saved.time
            _log.info(
                "state: loaded %d records cached %.0f s ago; using them until the bucket is read",
                count,
                age,
            )
        return saved

    def _note_journal(self, bundle: bytes, changes: bytes) -> None:
        """Plan to append to the loaded journal, instead of writing all records again."""
        entries = [*JOURNAL_ENTRY_FORMAT.split(changes)]
        is_whole = bool(entries) and sum(map(len, entries)) == len(changes)
        signers = {signer_of(file) for file in (bundle, *entries)}
        if is_whole and signers == {self._files.identity().public_key.key_id}:
            self._loaded_journal = self._files.journal_of(bundle), len(changes)
            self._journal_bytes_left = _journal_allowance(bundle) - sum(map(_cost, entries[1:]))

    def prepare_write(self) -> Callable[[float], None]:
        return self._checkpoint

    def flush(self, now: float) -> None:
        state = self._get_state()
        if state is not self._saved:
            self._write_state(state, now)

    def _checkpoint(self, now: float) -> None:
        state = self._get_state()
        if len(state.records) <= SMALL_BUNDLE_RECORDS:
            self._saved = self._loaded_journal = None
        self._write_state(state, now)
        self._files.record_generation(HighestSeen(state.generation), now)

    def _write_state(self, state: ConfigState, now: float) -> None:
        files = self._files
        current_at = now - (self._age() or 0.0)
        stamp = Stamp(self._scope.cluster, state.generation, current_at)
        files.lock()
        # After a failed write, the journal's tail is unknown, so the next write must start over.
        before, self._saved = self._saved, None
        journal, self._loaded_journal = self._loaded_journal, None
        if journal is not None and self.restored is not None and files.resume(*journal):
            before = self.restored.state
        identity = files.identity()
        if before is None or self._journal_bytes_left < 0 or state.generation < before.generation:
            bundle = bundle_of(state, self._scope, current_at, identity)
            if state.generation < files.highest_seen().generation:
                files.record_generation(
                    HighestSeen(state.generation), now
                )  # the bucket is the source of truth
            files.replace(bundle, _entry(state, before=None, stamp=stamp, identity=identity))
            self._journal_bytes_left = _journal_allowance(bundle)
        else:
            entry = _entry(state, before, stamp, identity)
            files.append(entry)
            self._journal_bytes_left -= _cost(entry)
        self._saved = state
