"""Caches the shared state on disk, so that a gateway can start without NATS (contract 11.2, 16.8).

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

from smartgw.state.desired import Desired, Draft, Skipped, Stored, stored_of, value_of
from smartgw.state.disk.bundle import (
    ALL_TENANTS,
    BUNDLE,
    COUNTS,
    BundleHead,
    BundleScope,
    Checksums,
    FileFault,
    Form,
    HighestSeen,
    RecordValues,
    SnapshotRefused,
    malformed,
    read_bundle,
    read_lines,
    write_bundle,
    write_lines,
)
from smartgw.state.disk.folder import BundleWriter, Stamp, check, stamp_of
from smartgw.state.kinds import kind_at
from smartgw_hosts.protocol.identity import Identity, PublicKey

_log = logging.getLogger(__name__)
T = TypeVar("T")

ENTRY: Final = Form(b"smartgw-changes", b"smartgw/changes/v1", 1, BUNDLE.most)
SMALL: Final = 1_000
"""A bundle with at most this many records is rewritten soon after each change."""
_LEAST_ROOM: Final = 1 << 20
"""Changes are appended until the journal exceeds both this size and that of its bundle."""
_SLICE: Final = 64


@dataclass(frozen=True, slots=True)
class Decisions:
    """A state loaded from disk, and the Unix time at which it was active."""

    desired: Desired
    time: float


def bundle_of(desired: Desired, scope: BundleScope, wall: float, identity: Identity) -> bytes:
    """Serialize and sign a state as a bundle. Call this from a thread."""
    checksums = desired.checksums
    head = BundleHead(scope, max(desired.generation, 1), wall, checksums.members())
    values = ((key, value_of(desired.records.get(key))) for key in in_slices(checksums))
    return write_bundle(head, values, identity)


def in_slices(items: Iterable[T]) -> Iterator[T]:
    """Iterate in a worker thread, periodically releasing the GIL for the event loop."""
    for number, item in enumerate(items, 1):
        yield item
        if number % _SLICE == 0:
            time.sleep(0)


def _entry(desired: Desired, before: Desired | None, stamp: Stamp, identity: Identity) -> bytes:
    """Build the journal entry from `before` to `state`, or the first entry if `before` is None."""

    def line(key: str) -> bytes | None:
        if (stored := desired.records.get(key)) is None:
            return None
        words = f"{stored.revision} {stored.time!r} {stored.mark:x}".encode()
        in_bundle = before is None and kind_at(key).versioned
        return words if in_bundle else b"%b %b" % (words, value_of(stored) or b"")

    keys = desired.records if before is None else desired.records.differing(before.records)
    head = stamp.members() | {
        "bucket": desired.bucket,
        "revision": desired.revision,
        "lift": desired.lift,
        "after": None if before is None else before.digest,
    }
    return ENTRY.seal(write_lines(head, ((key, line(key)) for key in in_slices(keys))), identity)


def read(data: bytes, changes: bytes, seen: HighestSeen, cluster: str, key: PublicKey) -> Decisions:
    """Load the state from a bundle and its journal. Raises SnapshotRefused.

    Unreadable records are not an error here, and are treated as they are in the bucket.
    """
    bundle = read_bundle(data, (key,))
    # Don't check the gateway ID, which may be a hostname that changes with each container.
    bundle.head.check_scope(cluster, None)
    if bundle.head.scope.tenants != ALL_TENANTS:
        raise SnapshotRefused(FileFault.FOREIGN_SCOPE, "the bundle covers only some tenants")
    bundle.head.check_sums(Checksums().changed(bundle.values))
    kept: Decisions | None = None
    for entry in ENTRY.split(changes):
        before = Desired() if kept is None else kept.desired
        kept = _applied(before, ENTRY.body(entry, key), bundle.values, cluster)
    if kept is None:
        draft = Draft(Desired())
        for name, value in in_slices(bundle.values.items()):
            draft.keep(name, stored_of(name, value or b"", 0, bundle.head.time))
        kept = Decisions(draft.done(bundle.head.generation, "")[0], bundle.head.time)
    check(Stamp(cluster, kept.desired.generation, kept.time), cluster, seen.generation)
    return kept


def _applied(before: Desired, body: bytes, values: RecordValues, cluster: str) -> Decisions:
    """Apply a journal entry. `values` supplies the values that the entry's lines omit."""
    draft = Draft(before)
    try:
        head, lines = read_lines(body)
        stamp, bucket = stamp_of(head), head.get("bucket")
        revision, draft.lift = _count(head, "revision"), _count({"lift": 0, **head}, "lift")
        if not isinstance(bucket, str) or (head.get("after") or _EMPTY) != before.digest:
            raise ValueError("the journal entry does not follow the previous entry")
        for key, line in in_slices(lines.items()):
            draft.keep(key, None if line is None else _record(key, line, values))
    except ValueError as error:
        raise malformed(error) from None
    check(stamp, cluster, 0)
    return Decisions(draft.done(revision, bucket)[0], stamp.time)


_EMPTY: Final = Desired().digest


def _count(head: Mapping[str, Any], name: str) -> int:
    number = head.get(name)
    if type(number) is not int or number not in COUNTS:
        raise ValueError(f"{name}: must be an integer from 0 to 2**53 - 1")
    return number


def _record(key: str, line: bytes, values: RecordValues) -> Stored | Skipped:
    revision, written, mark, *own = line.split(b" ", 3)
    value = own[0] if own else values.get(key)
    if value is None:
        raise ValueError("a record has no value")
    stored = stored_of(key, value, int(revision), float(written))
    # The bucket may hold a different serialization of the record, so keep the saved digest.
    return stored if stored.mark == int(mark, 16) else replace(stored, mark=int(mark, 16))


class LastDesired(BundleWriter[Decisions]):
    """Persists the state that a callback returns. The state is immutable and thread-safe."""

    def __init__(
        self,
        folder: Path,
        scope: BundleScope,
        seed_file: Path | None,
        desired: Callable[[], Desired],
    ) -> None:
        super().__init__(folder, seed_file)
        self._scope = scope
        self._desired = desired
        self._kept: Desired | None = None
        self._room = 0

    def read(self) -> Decisions | None:
        cluster, key = self._scope.cluster, self._files.identity().public_key
        kept = self._files.load(lambda data, changes, seen: read(data, changes, seen, cluster, key))
        if kept is not None:
            count, age = len(kept.desired.records), self._wall() - kept.time
            _log.info(
                "state: loaded %d records cached %.0f s ago; using them until the bucket is read",
                count,
                age,
            )
        return kept

    def make(self) -> Callable[[float], None]:
        return self._settle

    def keep(self, wall: float) -> None:
        desired = self._desired()
        if desired is not self._kept:
            self._add(desired, wall)

    def _settle(self, wall: float) -> None:
        desired = self._desired()
        if len(desired.records) <= SMALL:
            self._kept = None
        self._add(desired, wall)
        self._files.mark(HighestSeen(desired.generation), wall)

    def _add(self, desired: Desired, wall: float) -> None:
        files, stamp = self._files, Stamp(self._scope.cluster, desired.generation, wall)
        files.lock()
        # After a failed write, the journal's tail is unknown, so the next write must start over.
        before, self._kept = self._kept, None
        identity = files.identity()
        if before is None or self._room < 0 or desired.generation < before.generation:
            bundle = bundle_of(desired, self._scope, wall, identity)
            if desired.generation < files.seen().generation:
                files.mark(
                    HighestSeen(desired.generation), wall
                )  # the bucket is the source of truth
            files.replace(bundle, _entry(desired, before=None, stamp=stamp, identity=identity))
            self._room = max(len(bundle), _LEAST_ROOM)
        else:
            entry = _entry(desired, before, stamp, identity)
            files.append(entry)
            self._room -= len(entry)
        self._kept = desired
