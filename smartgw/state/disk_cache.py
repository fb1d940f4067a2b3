"""Caches the shared state on disk, so that a gateway can start without NATS.

The cache is a bundle plus a journal of signed entries, each with one `<key> <revision> <time>
<digest part> <value>` line per record. The first entry holds what bundles lack: the revisions and
the unversioned records. Each later entry holds the records that changed.
"""

import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, TypeVar

from smartgw.state.config_state import (
    ConfigState,
    Draft,
    Skipped,
    Stored,
    bundle_value,
    parse_bundle_value,
)
from smartgw.state.disk.bundle import (
    ALL_TENANTS,
    BUNDLE,
    SAFE_INTEGERS,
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
T = TypeVar("T")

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
_YIELD_EVERY: Final = 64


@dataclass(frozen=True, slots=True)
class SavedState:
    """A state loaded from disk, and the Unix time at which it was known to be current."""

    state: ConfigState
    time: float


def bundle_of(state: ConfigState, scope: BundleScope, now: float, identity: Identity) -> bytes:
    """Serialize and sign a state as a bundle. Call this from a thread."""
    checksums = state.checksums
    head = BundleHead(scope, max(state.generation, 1), now, checksums.header_fields())
    values = ((key, bundle_value(state.records.get(key))) for key in yielding_gil(checksums))
    return write_bundle(head, values, identity)


def yielding_gil(items: Iterable[T]) -> Iterator[T]:
    """Iterate in a worker thread, periodically releasing the GIL for the event loop."""
    for number, item in enumerate(items, 1):
        yield item
        if number % _YIELD_EVERY == 0:
            time.sleep(0)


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
        write_lines(head, ((key, line(key)) for key in yielding_gil(keys))), identity
    )


def read(
    data: bytes, changes: bytes, seen: HighestSeen, cluster: str, *keys: PublicKey
) -> SavedState:
    """Load the state from a bundle and its journal. Raises SnapshotRefused.

    Unreadable records are not an error here, and are treated as they are in the bucket.
    """
    bundle = read_bundle(data, keys)
    # Don't check the gateway ID, which may be a hostname that changes with each container.
    bundle.head.check_scope(cluster, None)
    if bundle.head.scope.tenants != ALL_TENANTS:
        raise SnapshotRefused(FileRejectReason.FOREIGN_SCOPE, "the bundle covers only some tenants")
    bundle.head.check_sums(Checksums().with_changes(bundle.values))
    draft = Draft(ConfigState())
    if entries := [*JOURNAL_ENTRY_FORMAT.split(changes)]:
        bodies = (JOURNAL_ENTRY_FORMAT.body(entry, *keys) for entry in entries)
        try:
            saved = _replay(draft, bodies, bundle.values, cluster)
        except SnapshotRefused:
            raise
        except ValueError as error:
            raise malformed(error) from None
    else:
        for name, value in yielding_gil(bundle.values.items()):
            draft.set_entry(name, parse_bundle_value(name, value or b"", 0, bundle.head.time))
        saved = SavedState(draft.build(bundle.head.generation, "")[0], bundle.head.time)
    check_stamp(Stamp(cluster, saved.state.generation, saved.time), cluster, seen.generation)
    return saved


def _replay(
    draft: Draft, bodies: Iterable[bytes], values: RecordValues, cluster: str
) -> SavedState:
    """Apply a journal, decoding only the last version of each record. Raises ValueError.

    `values` supplies the values that the journal's lines omit.
    """
    latest: dict[str, bytes] = {}
    total = 0
    for body in bodies:
        head, lines = read_lines(body)
        stamp, bucket = stamp_of(head), head.get("bucket")
        revision = _count(head, "revision")
        draft.generation_offset = _count(head, "generation_offset")
        draft.restored_at = float(str(head.get("restored_at", 0)))
        follows = int(str(head.get("after") or 0), 16) == total % _DIGEST_MODULUS
        if not isinstance(bucket, str) or not follows:
            raise ValueError("the journal entry does not follow the previous entry")
        check_stamp(stamp, cluster, 0)
        for key, line in lines.items():
            total += _digest_part(line) - _digest_part(latest.pop(key, None))
            if line is not None:
                latest[key] = line
    # Records of one kind are decoded faster together, because they share code and data.
    for key in yielding_gil(sorted(latest)):
        draft.set_entry(key, _record(key, latest[key], values))
    return SavedState(draft.build(revision, str(bucket))[0], stamp.time)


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


def _record(key: str, line: bytes, values: RecordValues) -> Stored | Skipped:
    revision, written, digest_part, *inline_value = line.split(b" ", 3)
    value = inline_value[0] if inline_value else values.get(key)
    if value is None:
        raise ValueError("a record has no value")
    stored = parse_bundle_value(key, value, int(revision), float(written))
    # The bucket may hold a different serialization of the record, so keep the saved digest.
    return (
        stored
        if stored.digest_part == int(digest_part, 16)
        else replace(stored, digest_part=int(digest_part, 16))
    )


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
