"""A separate JetStream bucket for records that change often and need no history.

Each gateway keeps a full copy in a local file. Writes use compare-and-swap on the revision.
"""

import asyncio
import contextlib
import logging
import sqlite3
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import replace
from typing import Final

from smartgw.base.os import disk
from smartgw.features.certificates.bucket_file import RecordCache, is_corruption
from smartgw.features.certificates.data.cache import LOOKUP_TTL_SECONDS
from smartgw.features.certificates.records import expiry_of, must_survive, with_certificate_of
from smartgw.state import jetstream
from smartgw.state.buckets import BucketKind
from smartgw.state.config_state import FullSync, KeyValueEntry
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw.state.jetstream import JetStreamError
from smartgw.state.keyvalue import KeyValue, NatsRequester, ResponseLost
from smartgw.state.watcher import BucketFollower, WatchInterrupted, bucket_lost
from smartgw.telemetry.problem import Finding
from smartgw_hosts.nats_client.client import NatsClient, NatsUnavailable
from smartgw_hosts.tasks import Tasks
from smartgw_hosts.ticks import next_tick

WRITE_TIMEOUT: Final = 5.0
"""Seconds to wait for a write to be acknowledged."""
ANNOUNCE_DELAY_SECONDS: Final = 5.0
"""Seconds after startup until cached records are announced. Deferring this speeds up startup."""
FLUSH_SECONDS: Final = 3.0
_MAX_POLLS: Final = 20

_log = logging.getLogger(__name__)


class RecordBucket:
    """The certificate bucket. Create it before the NATS client starts.

    `on_change(keys)` is called on the event loop.

    Attributes:
        records: The local copy, including records cached by an earlier run.
        persist_error: Why the latest changes could not be saved to the file, or "".
    """

    def __init__(
        self,
        nats: NatsClient,
        inbox: str,
        name: str,
        replicas: int,
        reconcile: float,
        records: RecordCache,
        on_change: Callable[[Collection[str]], None],
    ) -> None:
        self.records = records
        self._name = name
        self._write_back: set[str] = set()
        self.persist_error = ""
        self._on_change = on_change
        identity, revision = records.known
        self._identity = identity
        self._revision = revision
        self._previous_revision = self._revision
        self._dirty = False
        # A read is stored in one transaction, so a file with any record has had all of them.
        self._usable_from: float | None = 0.0 if identity or len(records) else None
        self._caught_up = self._announced = False
        self._tasks = Tasks()
        self._is_started = False
        self._full_sync: FullSync | None = None
        self._during_commit: list[KeyValueEntry] | None = None
        """The writes that arrive while the file is busy with the commit of a full read."""
        self._requests = NatsRequester(nats, f"{inbox}.r")
        self._kv = KeyValue(self._requests, name, timeout=WRITE_TIMEOUT)
        self._follower = BucketFollower(
            nats,
            self._requests,
            inbox=f"{inbox}.p",
            bucket=name,
            replicas=replicas,
            sink=self,
            reconcile=reconcile,
            kind=BucketKind.CERTS,
            copy=self,
            hints_file=records.path.with_suffix(".hints"),
        )

    def start(self) -> None:
        """Start watching the bucket in the background."""
        self._announce_urgent()
        self._follower.start()
        self._is_started = True
        self._tasks.supervise(self._announce_cached, name="cached certificates")
        self._tasks.supervise(self._flush_periodically, name="certificate file")

    async def stop(self) -> None:
        """Stop watching the bucket, leaving the NATS connection open. Safe to call twice."""
        await self._follower.stop()
        if self._is_started:
            self._is_started = False
            await self._tasks.stop()
            await self._flush()

    def on_bus(self, connected: bool) -> None:
        """Handle the NATS connection going up or down."""
        if not connected:
            self._requests.fail_pending()
            self._follower.disconnected()

    @property
    def fault(self) -> str:
        """The reason why the bucket is not being watched, or "" if it is."""
        return self._follower.fault

    @property
    def loaded(self) -> bool:
        """Whether the whole bucket has been read since startup and passed to `on_change`."""
        return self._caught_up and self._announced

    @property
    def is_usable(self) -> bool:
        """Whether handshakes find the certificates, possibly in a copy from an earlier run."""
        return self._usable_from is not None and time.monotonic() >= self._usable_from

    def faults(self) -> Iterator[Finding]:
        """Yield a finding if the bucket has to be restored."""
        if self._follower.needs_restore:
            effect = "Existing certificates are still served, but none can be ordered or renewed."
            yield bucket_lost(self._name, self.fault, effect)

    def revision(self, key: str) -> int:
        """Return a record's last known revision, or 0 if the record does not exist."""
        entry = self.records.get(key)
        return 0 if entry is None else entry.revision

    async def write(self, key: str, value: bytes | None, expect: int) -> int:
        """Write a record, or delete it if `value` is None. Return the new revision.

        Args:
            expect: The record's current revision, or 0 for a new record.

        Raises:
            Conflict: The record has a different revision.
            StateUnavailable: The write may not have been stored.
        """
        bucket = self._follower.bucket
        if self.fault or bucket is None:
            raise StateUnavailable(self.fault or "the certificate bucket is not being watched yet")
        if not self._is_started:
            # A replaced process encrypts with the key that it started with, and a rotation may drop
            # that key as soon as the next process has converted the records that it knows.
            raise StateUnavailable("this gateway process is shutting down")
        headers = jetstream.put_headers(key_revision=expect)
        if value is None:
            headers = jetstream.delete_headers(bucket, key_revision=expect)
        try:
            return await self._kv.put(key, value or b"", headers, prefix=bucket.write_prefix)
        except ResponseLost as lost:
            return await self._await_write(key, value, expect, str(lost))
        except NatsUnavailable as error:
            raise StateUnavailable(str(error)) from None
        except JetStreamError as rejection:
            last = rejection.last_revision or 0
            if rejection.code in jetstream.WRONG_SEQUENCE:
                if expect == self.revision(key) == 0 < last <= self._revision:
                    # The conflict is with a delete marker that we have already seen.
                    return await self.write(key, value, last)
                raise Conflict(last) from None
            # A malformed response does not say whether the write was stored.
            raise StateUnavailable(str(rejection), sent=not rejection.code) from None

    async def overwrite(self, key: str, value: bytes | None) -> None:
        """Replace or delete the last known record, and wait until the local copy has the change.

        An API client can therefore read or replace what it has just written. Raises Conflict or
        StateUnavailable, like `write`.
        """
        await self.catch_up(await self.write(key, value, self.revision(key)))

    async def catch_up(self, revision: int) -> None:
        """Wait until the local copy has all writes up to a revision, or the watch fails."""
        with contextlib.suppress(TimeoutError, WatchInterrupted, NatsUnavailable, JetStreamError):
            async with asyncio.timeout(WRITE_TIMEOUT):
                await self._follower.wait_for_revision(revision)

    async def _await_write(self, key: str, value: bytes | None, expect: int, reason: str) -> int:
        """Wait for a write whose acknowledgment was lost to appear, and return its revision."""
        for _ in range(_MAX_POLLS):
            entry = self.records.get(key)
            if entry is not None and entry.revision > expect and entry.value == value:
                return entry.revision
            await asyncio.sleep(WRITE_TIMEOUT / _MAX_POLLS)
        raise StateUnavailable(reason, sent=True)

    def _announce_urgent(self) -> None:
        """Announce orders in progress first, because a CA may be about to validate them."""
        for key in self.records.urgent_keys():
            self._on_change((key,))

    async def _announce_cached(self) -> None:
        """Announce the records that were cached by an earlier run."""
        if self._revision:
            await asyncio.sleep(ANNOUNCE_DELAY_SECONDS)
            try:
                await asyncio.to_thread(self.records.check)
                if await asyncio.to_thread(self.records.has_unverified_values):
                    self._follower.distrust_copy()
                self._write_back.update(await asyncio.to_thread(self.records.unstored_keys))
                self._on_change(await asyncio.to_thread(self.records.keys_except))
            except sqlite3.Error as error:
                self._follower.interrupt(self._on_write_error(error))
        self._announced = True

    async def _flush_periodically(self) -> None:
        while True:
            await next_tick(FLUSH_SECONDS)
            if self._dirty and self._full_sync is None:
                self._dirty = False
                await self._flush()
            await self._refill()

    async def _refill(self) -> None:
        """Write this gateway's local copies of lost records back to the bucket."""
        while self._write_back and not self.fault and self._full_sync is None:
            key = self._write_back.pop()
            try:
                if (entry := self.records.get(key)) is not None:
                    await self.write(key, entry.value, entry.revision)
            except Conflict:
                pass  # another gateway has written the record
            except StateUnavailable, sqlite3.Error:
                self._write_back.add(key)
                return

    async def _flush(self) -> None:
        """Flush all received changes to disk."""
        try:
            await self.records.save_position(self._identity, self._revision)
            await disk.run(self.records.checkpoint)
            self.persist_error = ""
        except sqlite3.Error as error:
            self._dirty = True  # try again, so that the error clears without another change
            self.persist_error = f"cannot be saved to {self.records.path} ({error})"

    def _on_write_error(self, error: sqlite3.Error) -> WatchInterrupted:
        """Handle a failed file write and return the exception to raise.

        Later writes may succeed and leave a gap in the file, so the whole bucket is read again.
        """
        self._identity = ""
        self.persist_error = f"cannot be saved to {self.records.path} ({error})"
        if is_corruption(error):
            self._caught_up = False
            self._usable_from = None
            with contextlib.suppress(sqlite3.Error):
                self.records.reset()
        return WatchInterrupted(f"the bucket {self.persist_error}")

    # ---- follow.BucketSink ----

    @property
    def position(self) -> tuple[str, int]:
        return self._identity, self._revision

    @property
    def record_count(self) -> int:
        return len(self.records)

    def loss_check(self) -> None:
        """Return no check, because lost certificates are written back instead."""

    def begin_sync(self, full_sync: FullSync) -> None:
        before = self._revision
        if full_sync.replace:
            try:
                self.records.begin()
            except sqlite3.Error as error:
                raise self._on_write_error(error) from None
            # A recreated bucket may have lower revisions.
            self._revision = full_sync.floor
        self._full_sync = full_sync
        self._previous_revision = before

    def add_entry(self, entry: KeyValueEntry, *, from_sync: bool) -> None:
        if self._during_commit is not None:
            self._during_commit.append(entry)
            return
        sweep = self._full_sync
        self._revision = max(self._revision, entry.revision)
        replaced = sweep is not None and sweep.replace
        first = sweep is None or entry.key not in sweep.seen
        if sweep is not None:
            sweep.seen.add(entry.key)
        try:
            old = 0 if replaced and first else self.records.latest(entry.key)
            is_damaged = from_sync and entry.revision >= old and self._is_copy_damaged(entry)
            if entry.revision <= old and not is_damaged:
                if sweep is not None and from_sync and entry.revision < old <= sweep.floor:
                    sweep.rewound = True
                elif from_sync and entry.revision == old:
                    self.records.verify(entry)
                return
            self._write_back.discard(entry.key)
            self.records.put(self._keep_certificate(entry, replaced=replaced or is_damaged))
            if is_damaged:
                # Only a new revision makes the workers load a certificate again.
                self._write_back.add(entry.key)
        except sqlite3.Error as error:
            raise self._on_write_error(error) from None
        self._dirty = True
        if not replaced:
            self._on_change((entry.key,))

    def _is_copy_damaged(self, entry: KeyValueEntry) -> bool:
        """Return whether the file has another value for this write. SQLite has no checksums."""
        local = self.records.get(entry.key)
        if local is None or (local.revision, local.time) != (entry.revision, entry.time):
            return False
        return local.value != entry.value

    def _keep_certificate(self, entry: KeyValueEntry, *, replaced: bool) -> KeyValueEntry:
        """Return the entry, preserving the local certificate if it is valid and would be lost.

        The certificate would be lost if a gateway without a local copy starts an order in a
        recreated bucket, or if a restored backup is so old that its certificate has expired.
        """
        if entry.value is None or not (replaced or b'"chain":""' in entry.value):
            return entry
        now = time.time()
        local = self.records.get(entry.key)
        if local is None or local.value == entry.value or (expiry_of(local) or 0) <= now:
            return entry
        expiry = expiry_of(entry)
        if expiry is None or expiry > now:
            return entry
        self._write_back.add(entry.key)
        return with_certificate_of(entry, local)

    async def end_sync(self, full_sync: FullSync) -> None:
        try:
            missing = await asyncio.to_thread(self.records.keys_except, full_sync.seen)
            latest = self.records.latest
            removed = [
                key for key in missing if full_sync.replace or latest(key) <= full_sync.floor
            ]
            retained = [key for key in removed if self._keep_or_drop(key)]
            if full_sync.replace:
                self._during_commit = []
                await self.records.commit()
        except sqlite3.Error as error:
            raise self._on_write_error(error) from None
        if self._usable_from is None:
            # Every process briefly remembers that it found no certificate for a name.
            self._usable_from = time.monotonic() + (LOOKUP_TTL_SECONDS if full_sync.seen else 0.0)
        self._identity = full_sync.bucket
        self._full_sync = None
        self._dirty = True
        self.persist_error = ""
        if retained:
            _log.warning(
                "certificates: %s lost %d records; writing them back", self._name, len(retained)
            )
            self._write_back.update(retained)
        if full_sync.replace:
            self._announce_urgent()
        self._on_change([*full_sync.seen, *removed] if full_sync.replace else removed)
        arrived, self._during_commit = self._during_commit, None
        for entry in arrived or ():
            self.add_entry(entry, from_sync=False)

    def _keep_or_drop(self, key: str) -> bool:
        """Handle a record that is missing from the bucket. Return whether it is retained."""
        local = self.records.get(key)
        if local is not None and must_survive(local, time.time()):
            self.records.put(replace(local, revision=0))
            return True
        self.records.put(KeyValueEntry(key, value=None, revision=0, time=0.0))
        return False

    def abort_sync(self) -> None:
        if self._full_sync is not None and self._full_sync.replace:
            self._revision = self._previous_revision
            self.records.roll_back()
        self._full_sync = self._during_commit = None

    def caught_up(self) -> None:
        if not self._caught_up:
            self._caught_up = True
            self._on_change(())

    # ---- comparison.LocalCopy ----

    def revisions(self) -> Iterable[tuple[str, int]]:
        return self.records.iter_revisions()

    def matches(self, key: str, entry: KeyValueEntry | None) -> bool:
        local = self.records.get(key)
        if local is None or entry is None:
            return local is None and entry is None
        return (local.revision, local.value) == (entry.revision, entry.value)

    def confirm(self, revision: int) -> None:
        """Do nothing, because only a loss check needs to know."""
