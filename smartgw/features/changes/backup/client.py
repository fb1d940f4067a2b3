"""Reads and writes whole buckets, using only the NATS permissions that a gateway has."""

import asyncio
import contextlib
import secrets
import time
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
    Set,
)
from dataclasses import replace
from itertools import batched, islice
from pathlib import Path
from typing import Final

from smartgw.features.changes.backup.archive import BackupError, BucketSnapshot, Records, reusing
from smartgw.features.tenants.former import logged_deletions
from smartgw.settings.gateway import Settings
from smartgw.state import jetstream
from smartgw.state.buckets import LOST_KEY, RESTORE_KEY, BucketKind
from smartgw.state.config_state import ConfigState, FullSync, KeyValueEntry
from smartgw.state.jetstream import Bucket, IncompatibleBucket, JetStreamError
from smartgw.state.keyvalue import KeyValue, NatsRequester, NoResponders
from smartgw.state.loss_check import LossCheck
from smartgw.state.nats_connection import create_nats_client
from smartgw.state.watcher import BucketFollower
from smartgw_hosts.nats_client.client import NatsUnavailable

TIMEOUT: Final = 15.0
"""Seconds to wait for a connection, a response, or the next record of a bucket."""
_MAX_IN_FLIGHT: Final = 12
"""Concurrent requests. Twelve of the largest records fit into the connection's 1 MiB buffer."""
_MAX_BATCH_WRITES: Final = 100
"""Gateways apply a batch without a pause."""
_MAX_BATCH_BYTES: Final = 512 << 10
"""With their headers, the writes of a batch also fit into that buffer."""
_POLL_INTERVAL: Final = 0.02

type Write = tuple[str, bytes, Mapping[str, str]]
"""A key, its value and the write's headers."""


class DamagedBucket(BackupError):
    """A bucket has lost writes.

    Attributes:
        entries: The last readable entry of each key, including deletions.
        is_forked: Whether the bucket has reused the revisions of the lost writes.
    """

    def __init__(self, name: str, entries: Records, *, is_forked: bool) -> None:
        super().__init__(
            f"the bucket {name} is damaged or incomplete. Repair it with `smartgw backup restore "
            "--from-gateway` or `smartgw backup restore FILE`"
        )
        self.entries = entries
        self.is_forked = is_forked


class _Collector:
    """A `BucketSink` that collects the last entry of every key, including deletions."""

    position = ("", 0)
    record_count = 0

    def __init__(self) -> None:
        self.entries: dict[str, KeyValueEntry] = {}
        self.rejected: Records = {}
        self.revision = 0
        self.complete = False
        self.is_forked = False
        self.copy: ConfigState | None = None
        self.known: Records = {}
        self._check: LossCheck | None = None
        self._seen: set[str] = set()

    def loss_check(self) -> LossCheck | None:
        copy = self.copy
        self._check = None if copy is None else LossCheck.of(copy, copy.revision, time.time())
        return self._check

    def begin_sync(self, full_sync: FullSync) -> None:
        self._seen = full_sync.seen
        self.entries = {}
        self.revision = 0
        self.complete = False

    def add_entry(self, entry: KeyValueEntry, *, from_sync: bool) -> None:
        self.revision = max(self.revision, entry.revision)
        entry = reusing(self.known, entry)
        self.entries[entry.key] = entry
        self._seen.add(entry.key)

    async def end_sync(self, full_sync: FullSync) -> None:
        self.revision = max(self.revision, full_sync.floor)

    def abort_sync(self) -> None:
        self.rejected = self.entries
        self.is_forked = self._check is not None and self._check.verdict().is_forked
        self.complete = False

    def caught_up(self) -> None:
        self.complete = True

    def release(self) -> None:
        """Free the memory of a finished read."""
        self.entries = {}
        self.known = {}
        self.copy = self._check = None
        self._seen = set()


class BucketClient:
    """A NATS connection with a gateway's credentials. Use `connect` to create one.

    All methods raise BackupError.
    """

    def __init__(self, settings: Settings) -> None:
        self._base = settings.state.bucket
        self.nats = create_nats_client(settings, "backup", self._on_connection)
        inbox = f"_INBOX.smartgw.{settings.cluster}.{settings.gateway}"
        self._requests = NatsRequester(self.nats, f"{inbox}.r")
        self._buckets = {
            kind: KeyValue(
                self._requests, self.name(kind), kind, timeout=TIMEOUT, guard=self._translate_errors
            )
            for kind in BucketKind
        }
        # Subscriptions must exist before the connection starts. Gateways may not create consumers
        # on the usage bucket, which is read key by key instead.
        self._readers: dict[BucketKind, tuple[BucketFollower, _Collector]] = {}
        for kind in (BucketKind.STATE, BucketKind.CERTS):
            collector = _Collector()
            follower = BucketFollower(
                self.nats,
                self._requests,
                inbox=f"{inbox}.p",
                bucket=self.name(kind),
                replicas=settings.state.replicas,
                sink=collector,
                reconcile=86_400.0,
                kind=kind,
                raw=True,
            )
            self._readers[kind] = (follower, collector)

    def _on_connection(self, connected: bool) -> None:
        if not connected:
            self._requests.fail_pending()
            for follower, _ in self._readers.values():
                follower.disconnected()

    def name(self, kind: BucketKind) -> str:
        """Return the name of a bucket in this installation."""
        return kind.bucket(self._base)

    async def info(self, kind: BucketKind) -> Bucket | None:
        """Return the properties of a bucket, or None if it does not exist."""
        return await self._buckets[kind].find()

    async def create(self, kind: BucketKind, replicas: int, *, after_revision: int) -> None:
        """Create a bucket unless it exists. Its revisions continue from `after_revision`."""
        try:
            await self._buckets[kind].create(replicas, after_revision=after_revision)
        except BackupError as error:
            raise BackupError(
                f"cannot create the bucket {self.name(kind)} with {replicas} replicas: {error}. "
                "If there are fewer NATS servers than replicas, pass --replicas"
            ) from None

    async def set_replicas(self, kind: BucketKind, replicas: int) -> None:
        """Change the number of NATS servers that store a bucket, if the bucket exists."""
        if not (description := await self._buckets[kind].describe()):
            return
        try:
            await self._buckets[kind].update(description, num_replicas=replicas)
        except BackupError as error:
            raise BackupError(
                f"cannot give the bucket {self.name(kind)} {replicas} replicas: {error}. "
                "If there are fewer NATS servers than replicas, pass a lower --replicas"
            ) from None

    async def put(self, kind: BucketKind, key: str, value: bytes, headers: bytes) -> int:
        """Write a record and return its revision, or 0 if a condition in `headers` failed."""
        return await self._buckets[kind].put(key, value, headers, tolerate=jetstream.WRONG_SEQUENCE)

    async def put_batch(self, kind: BucketKind, writes: Sequence[Write]) -> None:
        """Write one of `batches` atomically, which costs NATS one fsync instead of one for each."""
        batch = secrets.token_hex(12)
        for position, (key, value, own_headers) in enumerate(writes, 1):
            in_batch = jetstream.batch_headers(batch, position, len(writes))
            headers = jetstream.put_headers(own_headers, in_batch)
            if position == len(writes):
                await self._buckets[kind].put(key, value, headers)  # fails if a write is missing
            elif not self.nats.publish(
                jetstream.subject(self.name(kind), key), value, headers=headers
            ):
                raise BackupError(f"cannot write to {self.name(kind)}: no connection to NATS")

    async def keys(self, kind: BucketKind) -> list[str]:
        """Return all keys of a bucket, including those that are deleted or unreadable."""
        return await self._buckets[kind].keys() or []

    async def readable_entries(self, kind: BucketKind) -> Records:
        """Return the last entry of each key, including deletions, even if the bucket is damaged."""
        try:
            return (await self._read_stream(kind, None, {})).records
        except DamagedBucket as damage:
            return damage.entries

    async def read(
        self, kind: BucketKind, copy: ConfigState | None = None, known: Records | None = None
    ) -> BucketSnapshot | None:
        """Return all records of a bucket, or None if it does not exist.

        The snapshot never contains part of an atomic change. That of the usage has only the markers
        as records, and `streamed_keys`, which may include deleted keys. Records that equal those
        in `known` share their memory.

        Raises:
            DamagedBucket: Some records are unreadable, or the bucket lacks a write of `copy`.
        """
        bucket = await self.info(kind)
        if bucket is None:
            return None
        if kind in self._readers:
            snapshot = await self._read_stream(kind, copy, known or {})
            snapshot = replace(snapshot, records=without_deletions(snapshot.records))
        else:
            if (keys := await self._buckets[kind].keys()) is None:
                raise BackupError(f"the bucket {self.name(kind)} was deleted while it was read")
            markers = {entry.key: entry async for entry in self.get(kind, (RESTORE_KEY, LOST_KEY))}
            data_keys = frozenset(filter(kind.is_data, keys))
            snapshot = BucketSnapshot(markers, bucket.revision, streamed_keys=data_keys)
        return replace(snapshot, replicas=bucket.replicas)

    async def get(self, kind: BucketKind, keys: Iterable[str]) -> AsyncIterator[KeyValueEntry]:
        """Yield the entries of those keys that have a value, fetching a few at a time."""
        for batch in batched(keys, _MAX_IN_FLIGHT, strict=False):
            for entry in await asyncio.gather(*map(self._buckets[kind].get, batch)):
                if entry is not None:
                    yield entry

    async def deleted_tenants(self) -> list[tuple[str, float]]:
        """Return the name and the Unix time of each deletion of a tenant."""
        return await logged_deletions(self._buckets[BucketKind.USAGE], None)

    async def missing(
        self, kind: BucketKind, keys: Set[str], live: BucketSnapshot | None
    ) -> Set[str]:
        """Return those of some streamed keys that have no value in the bucket read as `live`."""
        listed = () if live is None else keys & live.streamed_keys
        missing = set(keys)
        async for entry in self.get(kind, listed):
            missing.remove(entry.key)
        return missing

    async def _read_stream(
        self, kind: BucketKind, copy: ConfigState | None, known: Records
    ) -> BucketSnapshot:
        follower, collector = self._readers[kind]
        collector.complete = False
        collector.copy = copy
        collector.known = known
        collector.revision = furthest = bad_reads = 0
        clock = asyncio.get_running_loop().time
        follower.start()
        try:
            async with asyncio.timeout(TIMEOUT) as timeout:
                while not collector.complete:
                    await asyncio.sleep(_POLL_INTERVAL)
                    if follower.needs_restore:
                        raise DamagedBucket(
                            self.name(kind), collector.rejected, is_forked=collector.is_forked
                        )
                    # Repeating a read is progress only while it leads to a verdict on the bucket.
                    if follower.bad_reads > bad_reads:
                        bad_reads = follower.bad_reads
                        collector.revision = furthest = 0
                    if collector.revision > furthest:
                        furthest = collector.revision
                        timeout.reschedule(clock() + TIMEOUT)
            return BucketSnapshot(dict(collector.entries), collector.revision)
        except TimeoutError:
            reason = self.nats.last_error or follower.fault
            raise BackupError(f"cannot read the bucket {self.name(kind)}: {reason}") from None
        finally:
            await follower.stop()
            collector.release()

    @contextlib.contextmanager
    def _translate_errors(self, subject: str) -> Iterator[None]:
        try:
            yield
        except NoResponders:
            raise BackupError(f"no JetStream server handles {subject} (nats-server -js)") from None
        except NatsUnavailable as error:
            raise BackupError(
                f"{subject} failed: {self.nats.last_error or error}. Check that most NATS servers "
                "are "
                "up, and that the gateway's user has the permissions in infra/nats/nats.conf"
            ) from None
        except IncompatibleBucket as error:
            raise BackupError(str(error)) from None
        except JetStreamError as error:
            raise BackupError(f"NATS rejected {subject}: {error}") from None


@contextlib.asynccontextmanager
async def connect(settings: Settings, path: Path | None = None) -> AsyncIterator[BucketClient]:
    """Connect to the NATS servers in the settings, which come from `path`. Raises BackupError."""
    try:
        client = BucketClient(settings)
    except (OSError, ValueError) as error:
        raise BackupError(f"cannot load the NATS credentials: {error}") from None
    await client.nats.start()
    try:
        try:
            async with asyncio.timeout(TIMEOUT):
                await client.nats.wait_connected()
        except TimeoutError:
            servers = ", ".join(client.nats.addresses)
            origin = "" if path is None else f" (from {path})"
            raise BackupError(
                f"cannot connect to NATS at {servers}{origin}: {client.nats.last_error}"
            ) from None
        yield client
    finally:
        await client.nats.stop()


def without_deletions(entries: Records) -> Records:
    """Return the entries that have a value."""
    return {key: entry for key, entry in entries.items() if entry.value is not None}


def batches(writes: Iterable[Write]) -> Iterator[list[Write]]:
    """Divide writes into batches that NATS accepts, in order."""
    batch: list[Write] = []
    size = 0
    for write in writes:
        key, value, _ = write
        size += len(key) + len(value)
        if batch and (len(batch) == _MAX_BATCH_WRITES or size > _MAX_BATCH_BYTES):
            yield batch
            batch, size = [], len(key) + len(value)
        batch.append(write)
    if batch:
        yield batch


async def for_each[T, R](request: Callable[[T], Awaitable[R]], items: Iterable[T]) -> list[R]:
    """Send one request per item, in order and a few at a time, and return the results."""
    results: list[R] = []
    remaining = iter(items)
    while batch := list(islice(remaining, _MAX_IN_FLIGHT)):
        results += await asyncio.gather(*map(request, batch))
    return results
