"""A separate JetStream bucket for records that change often and need no history (9.4).

Each gateway keeps a full copy in a local file. Writes use compare-and-swap on the revision.
"""

import asyncio
import contextlib
import logging
import sqlite3
import time
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from typing import Final

from smartgw.base.telemetry.problem import PartFault
from smartgw.features.certificates.bucket_file import KeptRecords, is_damage
from smartgw.features.certificates.records import expiry_of, must_survive, with_certificate_of
from smartgw.state import jetstream
from smartgw.state.buckets import BucketKind
from smartgw.state.desired import FullSync, KeyValueEntry
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw.state.jetstream import JetStreamError
from smartgw.state.keyvalue import AnswerLost, BusRequests, KeyValue
from smartgw.state.watcher import BucketFollower, Lost, bucket_lost
from smartgw_hosts.bus.client import Bus, BusAway
from smartgw_hosts.tasks import end

PATIENCE: Final = 5.0
"""Seconds to wait for a write to be acknowledged."""
TELL_SECONDS: Final = 5.0
"""Seconds after startup until cached records are announced. Deferring this speeds up startup."""
TIDY_SECONDS: Final = 3.0
_LOOKS: Final = 20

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
        bus: Bus,
        inbox: str,
        name: str,
        replicas: int,
        reconcile: float,
        records: KeptRecords,
        on_change: Callable[[Collection[str]], None],
    ) -> None:
        self.records = records
        self._name = name
        self._write_back: set[str] = set()
        self.unkept = ""
        self._on_change = on_change
        identity, revision = records.known
        self._identity = identity
        self._revision = revision
        self._before = self._revision
        self._untidy = False
        self._caught_up = self._told = False
        self._tasks: list[asyncio.Task[None]] = []
        self._sweep: FullSync | None = None
        self._requests = BusRequests(bus, f"{inbox}.r")
        self._kv = KeyValue(self._requests, name, timeout=PATIENCE)
        self._follower = BucketFollower(
            bus,
            self._requests,
            inbox=f"{inbox}.p",
            bucket=name,
            replicas=replicas,
            taker=self,
            reconcile=reconcile,
            kind=BucketKind.CERTS,
        )

    def start(self) -> None:
        """Start watching the bucket in the background."""
        self._hurry()
        self._follower.start()
        self._tasks = [
            asyncio.create_task(self._tell(), name="kept certificates"),
            asyncio.create_task(self._tidy(), name="keeping certificates"),
        ]

    async def stop(self) -> None:
        """Stop watching the bucket, leaving the NATS connection open. Safe to call twice."""
        await self._follower.stop()
        if self._tasks:
            await end(*self._tasks)
            self._tasks = []
            await self._write_down()

    def on_bus(self, connected: bool) -> None:
        """Handle the NATS connection going up or down."""
        if not connected:
            self._requests.lost()
            self._follower.disconnected()

    @property
    def fault(self) -> str:
        """The reason why the bucket is not being watched, or "" if it is."""
        return self._follower.fault

    @property
    def loaded(self) -> bool:
        """Whether the whole bucket has been read since startup and passed to `on_change`."""
        return self._caught_up and self._told

    def faults(self) -> Iterator[PartFault]:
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
        headers = jetstream.put_headers(of_key=expect)
        if value is None:
            headers = jetstream.delete_headers(bucket, of_key=expect)
        try:
            return await self._kv.put(key, value or b"", headers, prefix=bucket.writes)
        except AnswerLost as lost:
            return await self._stored(key, value, expect, str(lost))
        except BusAway as error:
            raise StateUnavailable(str(error)) from None
        except JetStreamError as refused:
            last = refused.last or 0
            if refused.code in jetstream.WRONG_SEQUENCE:
                if expect == self.revision(key) == 0 < last <= self._revision:
                    # The conflict is with a delete marker that we have already seen.
                    return await self.write(key, value, last)
                raise Conflict(last) from None
            # A malformed response does not say whether the write was stored.
            raise StateUnavailable(str(refused), sent=not refused.code) from None

    async def _stored(self, key: str, value: bytes | None, expect: int, why: str) -> int:
        """Wait for a write whose acknowledgment was lost to appear, and return its revision."""
        for _ in range(_LOOKS):
            found = self.records.get(key)
            if found is not None and found.revision > expect and found.value == value:
                return found.revision
            await asyncio.sleep(PATIENCE / _LOOKS)
        raise StateUnavailable(why, sent=True)

    def _hurry(self) -> None:
        """Announce orders in progress first, because a CA may be about to validate them."""
        for key in self.records.urgent():
            self._on_change((key,))

    async def _tell(self) -> None:
        """Announce the records that were cached by an earlier run."""
        if self._revision:
            await asyncio.sleep(TELL_SECONDS)
            try:
                await asyncio.to_thread(self.records.check)
                self._write_back.update(await asyncio.to_thread(self.records.unstored))
                self._on_change(await asyncio.to_thread(self.records.others))
            except sqlite3.Error as error:
                self._follower.lose(self._unwritten(error))
        self._told = True

    async def _tidy(self) -> None:
        while True:
            await asyncio.sleep(TIDY_SECONDS)
            if self._untidy and self._sweep is None:
                self._untidy = False
                await self._write_down()
            await self._refill()

    async def _refill(self) -> None:
        """Write back the records that this gateway kept when the bucket lost them."""
        while self._write_back and not self.fault and self._sweep is None:
            key = self._write_back.pop()
            try:
                if (entry := self.records.get(key)) is not None:
                    await self.write(key, entry.value, entry.revision)
            except Conflict:
                pass  # another gateway has written the record
            except (StateUnavailable, sqlite3.Error):
                self._write_back.add(key)
                return

    async def _write_down(self) -> None:
        """Flush all received changes to disk."""
        try:
            self.records.reached(self._identity, self._revision)
            await asyncio.to_thread(self.records.tidy)
            self.unkept = ""
        except sqlite3.Error as error:
            self.unkept = f"cannot be saved to {self.records.path} ({error})"

    def _unwritten(self, error: sqlite3.Error) -> Lost:
        """Handle a failed file write and return the exception to raise.

        Later writes may succeed and leave a gap in the file, so the whole bucket is read again.
        """
        self._identity = ""
        self.unkept = f"cannot be saved to {self.records.path} ({error})"
        if is_damage(error):
            self._caught_up = False
            with contextlib.suppress(sqlite3.Error):
                self.records.renew()
        return Lost(f"the bucket {self.unkept}")

    # ---- follow.BucketSink ----

    @property
    def known(self) -> tuple[str, int]:
        return self._identity, self._revision

    @property
    def holds(self) -> int:
        return len(self.records)

    def begin(self, sweep: FullSync) -> None:
        before = self._revision
        if sweep.replace:
            try:
                self.records.begin()
            except sqlite3.Error as error:
                raise self._unwritten(error) from None
            # A recreated bucket may have lower revisions.
            self._revision = sweep.floor
        self._sweep = sweep
        self._before = before

    def take(self, entry: KeyValueEntry, *, swept: bool) -> None:
        sweep = self._sweep
        self._revision = max(self._revision, entry.revision)
        replaced = sweep is not None and sweep.replace
        first = sweep is None or entry.key not in sweep.seen
        if sweep is not None:
            sweep.seen.add(entry.key)
        try:
            old = 0 if replaced and first else self.records.latest(entry.key)
            if entry.revision <= old:
                if sweep is not None and swept and entry.revision < old <= sweep.floor:
                    sweep.rewound = True
                return
            self._write_back.discard(entry.key)
            self.records.put(self._keep_certificate(entry, replaced=replaced))
        except sqlite3.Error as error:
            raise self._unwritten(error) from None
        self._untidy = True
        if not replaced:
            self._on_change((entry.key,))

    def _keep_certificate(self, entry: KeyValueEntry, *, replaced: bool) -> KeyValueEntry:
        """Return the entry, with this gateway's valid certificate if the entry would drop it.

        That happens when a gateway without a copy starts an order in a recreated bucket, and when
        a restored backup is so old that its certificate has expired.
        """
        if entry.value is None or not (replaced or b'"chain":""' in entry.value):
            return entry
        now = time.time()
        own = self.records.get(entry.key)
        if own is None or own.value == entry.value or (expiry_of(own) or 0) <= now:
            return entry
        expiry = expiry_of(entry)
        if expiry is None or expiry > now:
            return entry
        self._write_back.add(entry.key)
        return with_certificate_of(entry, own)

    async def end(self, sweep: FullSync) -> None:
        try:
            missing = await asyncio.to_thread(self.records.others, sweep.seen)
            latest = self.records.latest
            gone = [key for key in missing if sweep.replace or latest(key) <= sweep.floor]
            kept = [key for key in gone if self._keep_or_drop(key)]
            if sweep.replace:
                self.records.end(keep=True)
        except sqlite3.Error as error:
            raise self._unwritten(error) from None
        self._identity = sweep.bucket
        self._sweep = None
        self._untidy = True
        self.unkept = ""
        if kept:
            _log.warning(
                "certificates: %s lost %d records; writing them back", self._name, len(kept)
            )
            self._write_back.update(kept)
        if sweep.replace:
            self._hurry()
        self._on_change([*sweep.seen, *gone] if sweep.replace else gone)

    def _keep_or_drop(self, key: str) -> bool:
        """Handle a record that is missing from the bucket. Return whether it is retained."""
        own = self.records.get(key)
        if own is not None and must_survive(own, time.time()):
            self.records.put(replace(own, revision=0))
            return True
        self.records.put(KeyValueEntry(key, value=None, revision=0, time=0.0))
        return False

    def abandon(self) -> None:
        if self._sweep is not None and self._sweep.replace:
            self._revision = self._before
            self.records.end(keep=False)
        self._sweep = None

    def caught_up(self) -> None:
        if not self._caught_up:
            self._caught_up = True
            self._on_change(())
