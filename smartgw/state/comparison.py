"""Checks that a local copy still equals its bucket, without reading the bucket again.

A watch reports writes, but not what happens behind its back: a purge, a damaged file or replica, a
deletion whose marker expired during an absence, or a write that the gateway itself dropped. Each
comparison therefore checks three things, at a cost that does not depend on the number of records:

- The bucket has as many keys as the copy has records and deletion markers. If it does not, the
  names of the keys are listed, because the difference may only be markers that are not known yet.
- The bucket has not lost superseded versions, as it does when a lost write uncovers an older one,
  and a random replica has as many messages as the leader.
- The latest writes, and the next few records of a rotation through all of them, are in the bucket.

A comparison never changes a record. Any doubt leads to a full read, which decides what is true.
"""

import asyncio
import contextlib
import json
import logging
import math
import secrets
import time
from collections.abc import Iterable
from operator import itemgetter
from pathlib import Path
from typing import Final, Protocol

from smartgw.base.os import disk
from smartgw.base.os.saved_value import SavedValue
from smartgw.state import jetstream
from smartgw.state.buckets import RESTORE_KEY, BucketKind
from smartgw.state.config_state import KeyValueEntry
from smartgw.state.jetstream import Bucket, JetStreamError
from smartgw.state.keyvalue import KeyValue
from smartgw_hosts.nats_client.client import NatsUnavailable

SAMPLE_SIZE: Final = 128
"""How many of the latest writes, and how many other records, each comparison fetches."""
SMALL_BUCKET_KEYS: Final = 2 * SAMPLE_SIZE
"""A bucket with at most this many keys is cheaper to read than to compare."""
REPLICATION_SECONDS: Final = 0.25
"""The time that replicas get to catch up, before they are asked for the latest writes."""
_SAVE_INTERVAL: Final = 1.0
_MAX_UNKNOWN_MARKERS: Final = 0.25
"""Above this share of the keys, a full read is cheaper than fetching each marker."""
_MALFORMED: Final = (ValueError, TypeError, KeyError, AttributeError, OverflowError)

_log = logging.getLogger(__name__)


class LocalCopy(Protocol):
    """The records that a gateway has received from a bucket."""

    @property
    def record_count(self) -> int:
        """The number of records."""

    def revisions(self) -> Iterable[tuple[str, int]]:
        """Yield each record's key and revision. A thread iterates over the result."""

    def matches(self, key: str, entry: KeyValueEntry | None) -> bool:
        """Return whether the copy has exactly this entry, or for None, no record."""

    def confirm(self, revision: int) -> None:
        """Note that the copy has missed no write up to this revision."""


class _Differs(Exception):
    """The copy may differ from the bucket, for the reason in the message."""


class BucketComparison:
    """Compares a copy with its bucket. Pass it every delivered write.

    Args:
        file: Where to keep the deletion markers and counts for the next process, or None. They
            are only hints, so a missing or outdated file just makes one comparison more expensive.
    """

    def __init__(
        self,
        kv: KeyValue,
        kind: BucketKind,
        copy: LocalCopy,
        file: Path | None,
    ) -> None:
        self._kv = kv
        self._kind = kind
        self._copy = copy
        self._file = SavedValue(file, "the bucket's hints", default=b"", decode=bytes, encode=bytes)
        self._identity = ""
        """The bucket that the hints are about, or "" while none are kept."""
        self._knows_markers = False
        self._markers: dict[str, float] = {}
        """The Unix time at which each deletion marker expires, by key."""
        self._latest: dict[str, int] = {}
        """The revisions of the last writes by key, oldest first."""
        self._rotation: list[str] = []
        self._counted_revision = 0
        self._superseded = 0
        """The number of superseded versions that the bucket had at `_counted_revision`."""
        self._puts = 0
        """The delivered writes after `_counted_revision` that were not deletions."""
        self._needs_full_read = False
        self._is_listing = False

    async def stop(self) -> None:
        """Save the latest hints."""
        await self._file.close()

    async def load(self, identity: str) -> None:
        """Read the hints of the previous process, if they are about this bucket."""
        if self._counted_revision:
            return
        with contextlib.suppress(*_MALFORMED):
            hints = json.loads(await disk.run(self._file.load))
            if hints["bucket"] == identity:
                markers = {key: float(expiry) for key, expiry in hints["markers"].items()}
                revision = int(hints["revision"])
                self._superseded = int(hints["superseded"])
                self._markers = markers
                self._counted_revision = revision
                self._identity = identity
                self._knows_markers = True

    def observe(self, entry: KeyValueEntry, headers: bytes, stored_at: float) -> None:
        """Note a delivered write, which the bucket stored at the Unix time `stored_at`."""
        self._markers.pop(entry.key, None)
        if entry.value is None:
            self._markers[entry.key] = jetstream.expiry(headers, stored_at)
            # A marker that the next process does not know could hide the loss of a record.
            self._file.save_soon(self._hints, interval=_SAVE_INTERVAL)
        else:
            self._puts += entry.revision > self._counted_revision
        self._latest.pop(entry.key, None)
        self._latest[entry.key] = entry.revision
        if len(self._latest) > SAMPLE_SIZE:
            del self._latest[next(iter(self._latest))]
        # Only a full read tells the sink about a restore that it has slept through.
        self._needs_full_read |= entry.key == RESTORE_KEY

    @property
    def latest_keys(self) -> Iterable[str]:
        """The keys of the last delivered writes."""
        return self._latest.keys()

    def lasting_markers(self) -> list[str]:
        """Return the keys whose deletion markers never expire, roughly oldest first."""
        return [key for key, expiry in self._markers.items() if expiry == math.inf]

    def require_full_read(self) -> None:
        """Fail every comparison until the bucket has been read again."""
        self._needs_full_read = True

    def begin_full_read(self) -> None:
        """Forget what is known about the bucket, which the read then delivers again."""
        self._identity = ""
        self._markers = {}
        self._latest = {}
        self._needs_full_read = True

    async def end_full_read(self, at_start: Bucket) -> None:
        """Take the bucket of a completed read as the basis for later comparisons."""
        self._needs_full_read = self._is_listing = False
        await self._remember(at_start)

    async def agrees(self, bucket: Bucket, seen: int) -> bool:
        """Return whether the copy equals the bucket, so that no full read is needed.

        Args:
            bucket: The bucket's current properties.
            seen: The last revision that the copy has received, at least that of `bucket`.
        """
        if self._needs_full_read or self._is_listing or bucket.key_count <= SMALL_BUCKET_KEYS:
            return False
        try:
            self._check_superseded(bucket)
            counts_agree = self._has_expected_keys(bucket, seen) and self._knows_markers
            await asyncio.sleep(REPLICATION_SECONDS)
            if not counts_agree:
                await self._check_keys(bucket)
            await self._check_replica(bucket)
            await self._check_records(bucket)
        except (_Differs, JetStreamError, NatsUnavailable) as error:
            self._needs_full_read |= not isinstance(error, NatsUnavailable)
            _log.info("state: reading the bucket %s again: %s", self._kv.name, error)
            return False
        self._copy.confirm(bucket.revision)
        await self._remember(bucket)
        return not self._needs_full_read

    def _check_superseded(self, bucket: Bucket) -> None:
        # Only a deletion removes more than the one version that its own write supersedes.
        possible_deletions = max(0, bucket.revision - self._counted_revision - self._puts)
        fewest = self._superseded - possible_deletions * (self._kind.history - 1)
        if bucket.superseded < fewest:
            raise _Differs("it has lost messages")

    def _has_expected_keys(self, bucket: Bucket, seen: int) -> bool:
        now = time.time()
        self._markers = {key: expiry for key, expiry in self._markers.items() if expiry > now}
        expected = self._copy.record_count + len(self._markers)
        # Each write that has arrived since the bucket was described may have added a key.
        return expected - (seen - bucket.revision) <= bucket.key_count <= expected

    async def _check_keys(self, bucket: Bucket) -> None:
        """List the bucket's keys, and learn the deletion markers among them."""
        revisions = self._copy.revisions()
        # If a listing is too large for the connection, it must not be requested forever.
        self._is_listing = True
        keys = await self._kv.keys() or ()
        self._is_listing = False
        missing, extra = await asyncio.to_thread(_difference, revisions, keys, bucket.revision)
        if missing:
            raise _Differs(f"it lacks {missing} records")
        for key in self._markers.keys() - extra:
            if self._latest.get(key, 0) <= bucket.revision:
                del self._markers[key]
        unknown = extra - self._markers.keys()
        if len(unknown) > bucket.key_count * _MAX_UNKNOWN_MARKERS:
            raise _Differs("many of its keys are unknown")
        for key in unknown:
            await self._check_record(key, bucket)

    async def _check_replica(self, bucket: Bucket) -> None:
        """Count the messages of the replica that NATS picks for a new consumer."""
        if bucket.replicas == 1:
            return
        name = f"gw-{secrets.token_hex(8)}"
        before = await self._kv.info()
        await asyncio.sleep(REPLICATION_SECONDS)
        created = await self._kv.call(*jetstream.create_consumer_request(self._kv.name, name, 1))
        after = await self._kv.info()
        deletion = jetstream.consumer_delete_subject(self._kv.name, name)
        await self._kv.call(deletion, tolerate=(jetstream.NO_CONSUMER,))
        if before == after and created.get("num_pending") != after.key_count + after.superseded:
            raise _Differs("its replicas differ")

    async def _check_records(self, bucket: Bucket) -> None:
        if not self._rotation:
            # This visits all records, but only once in a rotation.
            ordered = await asyncio.to_thread(_by_revision, self._copy.revisions())
            self._rotation = [key for key, _ in ordered]
            newest = dict(ordered[-SAMPLE_SIZE:]) | self._latest
            self._latest = dict(sorted(newest.items(), key=itemgetter(1))[-SAMPLE_SIZE:])
        for key in {*self._latest, *self._rotation[:SAMPLE_SIZE]}:
            await self._check_record(key, bucket)
        del self._rotation[:SAMPLE_SIZE]

    async def _check_record(self, key: str, bucket: Bucket) -> None:
        """Compare a record with a random replica's, unless it has been written meanwhile."""
        entry, expiry = await self._kv.last_write(key)
        if max(self._latest.get(key, 0), entry.revision if entry else 0) > bucket.revision:
            return
        is_deleted = entry is None or entry.value is None
        if not self._copy.matches(key, None if is_deleted else entry):
            raise _Differs("a record differs")
        if entry is not None and is_deleted:
            self._markers[key] = expiry

    async def _remember(self, bucket: Bucket) -> None:
        self._counted_revision = bucket.revision
        self._superseded = bucket.superseded
        self._puts = 0
        self._knows_markers = True
        # A bucket that has shrunk must not leave outdated hints behind.
        if bucket.key_count > SMALL_BUCKET_KEYS or self._file.value:
            self._identity = bucket.identity
            self._file.save(self._hints())
            await self._file.flush()

    def _hints(self) -> bytes:
        if not self._identity:
            return self._file.value
        hints = {
            "bucket": self._identity,
            "revision": self._counted_revision,
            "superseded": self._superseded,
            "markers": self._markers,
        }
        return json.dumps(hints).encode()


def _by_revision(revisions: Iterable[tuple[str, int]]) -> list[tuple[str, int]]:
    return sorted(revisions, key=itemgetter(1))


def _difference(
    revisions: Iterable[tuple[str, int]], keys: Iterable[str], up_to: int
) -> tuple[int, set[str]]:
    """Return how many records up to a revision are not in `keys`, and the keys without a record."""
    extra = set(keys)
    missing = 0
    for key, revision in revisions:
        missing += key not in extra and revision <= up_to
        extra.discard(key)
    return missing, extra
