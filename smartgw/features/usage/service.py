"""Stores the usage of all gateways in a dedicated JetStream bucket.

Each process writes its own keys, so writers never conflict, and a restart overwrites nothing. A
writer is named `CLUSTER.GATEWAY.START`, and `formats.py` describes the two formats:

    tables.DAY.SHARD.WRITER.N          a table, for reports
    names.DAY.SECTION.WRITER.N         an index of the tables, see `index.py`
    DAY.WRITER.copy-N                  a document that repeats rows of the tables, for budgets
    DAY.WRITER.N                       a document that 0.1.0 wrote, for both
    DAY.remote.GATEWAY.TENANT.RUN.N    a document that a remote gateway submitted, for both

Budgets cover a month at most, so the copies of earlier months are deleted.
"""

import asyncio
import contextlib
import itertools
import logging
import random
import time
from collections.abc import (
    AsyncIterator,
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from typing import TYPE_CHECKING, Final

from smartgw.base import slices
from smartgw.features.tenants.former import DELETION_KEYS
from smartgw.features.usage.book import IndexPart, Part, UsageBook, shard_of
from smartgw.features.usage.formats import UsageTable, UsageUnavailable, read_document
from smartgw.features.usage.index import section_of, shards_with
from smartgw.features.usage.spool import UsageSpool
from smartgw.features.usage.storage import UsageStorage
from smartgw.state import jetstream
from smartgw.state.buckets import LOST_KEY, BucketKind
from smartgw.state.jetstream import Bucket, JetStreamError
from smartgw.state.keyvalue import KeyValue, NatsRequester
from smartgw.state.watcher import bucket_lost
from smartgw.telemetry.problem import Finding
from smartgw.telemetry.usage_row import MeteredUsage, UsageKey
from smartgw_hosts.nats_client.client import NatsClient, NatsUnavailable
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import Tasks

if TYPE_CHECKING:
    from smartgw.features.usage.uploader import UsageUploader
    from smartgw.settings.gateway import Settings

USAGE_RETENTION_DAYS: Final = BucketKind.USAGE.max_age // 86_400
WRITE_INTERVAL: Final = 10.0
"""Interval between writes, and therefore the most usage that a crash can lose."""
_IDLE_CHECK_INTERVALS: Final = 6
"""Without usage to write, the bucket's identity is checked only once in this many intervals,
because NATS copies that request to every server."""
_READS_PER_BATCH: Final = 64
_WRITES_PER_BATCH: Final = 16
_WRITER: Final = "usage writer"
_TABLES: Final = "tables"
_INDEX: Final = "names"
_COPY: Final = "copy-"
_DOCUMENT_PATTERNS: Final = ("*.*.*.*.*", "*.remote.*.*.*.*")
"""These match no table or index, because those keys have seven segments."""
_CLEANUP_SECONDS: Final = 6 * 3_600.0
_VANISHING_DELETION: Final = {**jetstream.DELETION, "Nats-TTL": "1s"}
_FULL: Final = "usage has reached its storage limit"
_STORE_ERRORS: Final = (NatsUnavailable, JetStreamError, UsageUnavailable)
_log = logging.getLogger(__name__)


class TooManyDocuments(Exception):
    """An account has reached its limit of documents for one day."""


@dataclass(frozen=True, slots=True)
class RemoteDocument:
    """A validated usage document from a remote gateway.

    Attributes:
        account: The tenant whose limit the document counts against.
        run: A random ID of the gateway process.
    """

    day: date
    gateway: str
    account: str
    run: str
    number: int
    content: bytes


class UsageLedger:
    """Accumulates usage and writes it to NATS. Create it before the NATS client starts.

    A remote gateway has no NATS client for usage, and passes an `uploader` instead.
    `stored_key` returns the key under which a counted row is stored on a day.
    """

    def __init__(
        self,
        settings: Settings,
        bus: NatsClient | None,
        uploader: UsageUploader | None = None,
        stored_key: Callable[[UsageKey, date], UsageKey] = lambda key, _: key,
    ) -> None:
        self._stored_key = stored_key
        self.uploader = uploader
        self._book = UsageBook(is_remote=uploader is not None)
        self._tasks = Tasks()
        self._bus = bus
        self._bucket = BucketKind.USAGE.bucket(settings.state.bucket)
        self._replicas: int = settings.state.replicas
        self._writer_id = f"{settings.cluster}.{settings.gateway}.{time.time_ns() // 1_000_000}"
        inbox = f"_INBOX.smartgw.{settings.cluster}.{settings.gateway}.u"
        self._kv = (
            None
            if bus is None
            else KeyValue(NatsRequester(bus, inbox), self._bucket, BucketKind.USAGE)
        )
        self._bucket_exists = False
        self._last_bucket: Bucket | None = None
        self._lost = False
        self._storage = UsageStorage()
        folder = settings.state.dir
        self._spool = None if folder is None else UsageSpool(folder / "usage", self._writer_id)
        self._log = RateLimitedLogger(600.0, _log)

    def start(self) -> None:
        """Start the background writer."""
        self._tasks.supervise(self._run, name=_WRITER)
        self._tasks.supervise(self._clean_up, name="usage cleanup")

    async def stop(self) -> None:
        """Flush the remaining usage. Call this before the NATS client stops."""
        has_started = self._tasks.running(_WRITER)
        await self._tasks.stop()
        if has_started:
            await self._write()
        if self._spool is not None:
            await self._spool.close()
        if self.uploader is not None:
            await self.uploader.close()

    async def wait_connected(self) -> None:
        """Wait for the connection to NATS, if this gateway stores usage itself."""
        if self._bus is not None:
            await self._bus.wait_connected()

    def add(self, usage: Iterable[MeteredUsage]) -> None:
        """Add to today's usage."""
        day = today()
        for key, sums in usage:
            self._book.add(day.isoformat(), self._stored_key(key, day), sums)

    def faults(self) -> Iterator[Finding]:
        """Yield a finding if the bucket is nearly full, or was lost and has not been restored."""
        yield from self._storage.findings()
        if self._lost:
            reason = f"the bucket {self._bucket} was lost and has been recreated"
            yield bucket_lost(self._bucket, reason, "Usage reports lack the usage before the loss.")

    async def read(
        self,
        day: date,
        put: Callable[[UsageTable], None],
        *,
        tenants: Collection[str] | None = None,
        name: str = "",
    ) -> None:
        """Pass a day's usage of all gateways to `put`. Raises UsageUnavailable.

        The filters only save work, so `put` may get other rows too.

        Args:
            tenants: The tenants that are needed, or None for all.
            name: The only app or hostname that is needed, or empty.
        """
        try:
            shards = None
            if tenants is not None:
                shards = {shard_of(tenant) for tenant in tenants}
            elif name:
                shards = await self._shards_with(name, day)
            stored_keys = [] if self._kv is None else await _report_keys(self._kv, day, shards)
            # The tables in memory are newer than what this process has stored of them.
            own_tables = {
                self._key_of(part): part
                for part in self._book.tables(day.isoformat())
                if shards is None or part.shard in shards
            }
            async for part in slices.sliced(own_tables.values()):
                put(UsageTable.of(part.rows))
            other_keys = [key for key in stored_keys if key not in own_tables]
            async for key, value in self._values(other_keys):
                put(_table_of(key, value))
        except (NatsUnavailable, JetStreamError, ValueError) as error:
            raise UsageUnavailable(str(error)) from None

    async def _shards_with(self, name: str, day: date) -> set[int]:
        section = section_of(name)
        indexes = [part.encode() for part in self._book.index(day.isoformat(), section)]
        if self._kv is not None:
            keys = await self._kv.keys(f"{_INDEX}.{day}.{section}.>") or []
            indexes += [value async for _, value in self._values(keys)]
        return shards_with(name, indexes)

    async def _values(self, keys: Sequence[str]) -> AsyncIterator[tuple[str, bytes]]:
        """Yield the keys that still have a value, with that value."""
        for start in range(0, len(keys), _READS_PER_BATCH):
            assert self._kv is not None
            batch = keys[start : start + _READS_PER_BATCH]
            async for entry in slices.sliced(await asyncio.gather(*map(self._kv.get, batch))):
                if entry is not None and entry.value:
                    yield entry.key, entry.value

    async def follow(self, first: date, cursor: str, put: Callable[[str, bytes], None]) -> str:
        """Pass the documents written since `cursor` to `put`, and return the next cursor.

        The keys that log deletions of tenants come first.

        Without a cursor, or after the bucket was recreated, all days from `first` on are read.

        Raises:
            UsageUnavailable: Only some of the records may have been passed.
        """
        kv = self._kv
        try:
            if kv is None or (bucket := await kv.find()) is None:
                return ""
            identity, _, number = cursor.rpartition(" ")
            if cursor and identity == bucket.identity and int(number) <= bucket.revision:
                revision = int(number)
            else:
                revision = bucket.revision
                await _scan(kv, DELETION_KEYS, 0, put)
                # This includes tomorrow, because the clocks may differ around midnight.
                for offset in range((today() - first).days + 2):
                    await _scan(kv, f"{first + timedelta(offset)}.>", 0, put)
            if revision < bucket.revision:
                for pattern in (DELETION_KEYS, *_DOCUMENT_PATTERNS):
                    await _scan(kv, pattern, revision, put)
            return f"{bucket.identity} {bucket.revision}"
        except (NatsUnavailable, JetStreamError) as error:
            raise UsageUnavailable(str(error)) from None

    async def store_remote(self, document: RemoteDocument, limit: int) -> None:
        """Store or replace a remote gateway's document.

        Raises:
            TooManyDocuments: The document is new, and its account has `limit` for that day.
            UsageUnavailable: The document may not have been stored.
        """
        if self._kv is None:
            raise UsageUnavailable("a remote gateway cannot store usage")
        if self._storage.is_full:
            raise UsageUnavailable(_FULL)
        # The keys of other gateways have five segments, so they never match. The key must not
        # depend on the source, or a change of source would count the document twice.
        prefix = f"{document.day}.remote.{document.gateway}"
        suffix = f"{document.run}.{document.number}"
        key = f"{prefix}.{document.account}.{suffix}"
        account_keys = f"{document.day}.*.*.{document.account}.*.*"
        try:
            await self._ensure_bucket(self._kv)
            # A document keeps its key when a change of the gateway's tenants changes the account.
            if stored := await self._kv.keys(f"{prefix}.*.{suffix}"):
                key = stored[0]
            elif len(await self._kv.keys(account_keys) or []) >= limit:
                raise TooManyDocuments
            await self._kv.put(key, document.content)
        except (NatsUnavailable, JetStreamError) as error:
            self._bucket_exists = False
            raise UsageUnavailable(str(error)) from None

    # ---- the bucket ----

    async def _run(self) -> None:
        while not await self._connects_within(WRITE_INTERVAL):
            await self._save_unstored()
        await self._check_bucket()
        for number in itertools.count(1):
            await self._store_left_behind()
            await asyncio.sleep(WRITE_INTERVAL)
            is_due = bool(self._book.changed) or number % _IDLE_CHECK_INTERVALS == 0
            if is_due or not await self._is_unchanged():
                await self._check_bucket()
            await self._write()
            self._book.forget(today().isoformat())

    async def _check_bucket(self) -> None:
        with contextlib.suppress(NatsUnavailable, JetStreamError):
            await self._check_for_loss()
            if self._kv is not None:
                await self._storage.check(self._kv)

    async def _clean_up(self) -> None:
        while self._kv is not None:
            await asyncio.sleep(_CLEANUP_SECONDS * random.uniform(0.5, 1))  # gateways take turns
            with contextlib.suppress(NatsUnavailable, JetStreamError):
                await delete_old_copies(self._kv, today())

    async def _connects_within(self, seconds: float) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self.wait_connected()
            return True
        return False

    async def _is_unchanged(self) -> bool:
        """Return whether the bucket responds with the same flag. This asks only one server."""
        if self._kv is None:
            return True
        try:
            return self._lost == (await self._kv.get(LOST_KEY) is not None)
        except NatsUnavailable, JetStreamError:
            return False

    async def _check_for_loss(self) -> None:
        """Recreate a lost bucket so that no more usage is lost, and flag it as incomplete.

        The flag is stored in the bucket, so all gateways report the loss, even after a restart,
        until `smartgw backup restore` removes the flag.
        """
        if self._kv is None:
            return
        last_bucket = self._last_bucket
        bucket = await self._kv.find()
        if bucket is None:
            if last_bucket is None:
                return
            self._replicas = max(self._replicas, last_bucket.replicas)
            bucket = await self._kv.ensure(self._replicas)
        if last_bucket is not None and bucket.identity != last_bucket.identity:
            if bucket.revision < last_bucket.revision:
                # This has no effect after a restore, which leaves a delete marker under the key.
                headers = jetstream.put_headers(key_revision=0)
                with contextlib.suppress(JetStreamError):
                    await self._kv.put(LOST_KEY, b"{}", headers)
            self._book.mark_changed(today().isoformat())
        self._last_bucket = bucket
        self._lost = await self._kv.get(LOST_KEY) is not None

    async def _write(self) -> None:
        """Write the parts that have changed. If that fails, save them on disk for a later try."""
        if not self._book.changed:
            return
        # A few at a time, so that a distant NATS server does not delay the last parts.
        batch_size = _WRITES_PER_BATCH if self.uploader is None else 1
        try:
            changed = self._book.take_changed()
            while batch := list(itertools.islice(changed, batch_size)):
                await self._store(batch)
            if self._last_bucket is None or not self._last_bucket.revision:
                await self._check_for_loss()  # remember the bucket now that it holds data
        except _STORE_ERRORS as error:
            self._retry_later(error)
            await self._save_unstored()

    async def _store(self, parts: Sequence[Part]) -> None:
        try:
            values = self._encode(parts)
            await self._put(values)
        except BaseException:  # includes cancellation by `stop`, which then flushes again
            self._book.changed.update(parts)
            raise
        if self._spool is not None:
            await self._spool.discard(values)

    async def _put(self, values: Mapping[str, bytes]) -> None:
        if self.uploader is not None:
            for key, value in values.items():
                await self.uploader.upload(key, value)
        elif self._kv is not None:
            await self._ensure_bucket(self._kv)
            # Budgets must hold even at the limit, and their copies are soon deleted again.
            is_full = self._storage.is_full
            allowed = [key for key in values if not is_full or _is_copy(key)]
            await asyncio.gather(*(self._kv.put(key, values[key]) for key in allowed))
            if len(allowed) < len(values):
                raise UsageUnavailable(_FULL)

    def _retry_later(self, error: Exception) -> None:
        self._bucket_exists = False
        self._log(logging.INFO, "retry", f"could not store the usage, will retry: {error}")

    async def _save_unstored(self) -> None:
        if self._spool is not None:
            await self._spool.save(self._encode(self._book.changed))

    async def _store_left_behind(self) -> None:
        """Store what earlier processes have saved. Their keys keep it from counting twice."""
        if self._spool is not None:
            try:
                await self._spool.replay(lambda key, value: self._put({key: value}))
            except _STORE_ERRORS as error:
                self._retry_later(error)

    def _encode(self, parts: Iterable[Part]) -> dict[str, bytes]:
        return {self._key_of(part): part.encode() for part in parts}

    def _key_of(self, part: Part) -> str:
        if self.uploader is not None:
            return self.uploader.key_of(part)
        if part.shard is None:
            return f"{part.day}.{self._writer_id}.{_COPY}{part.number}"
        series = _INDEX if isinstance(part, IndexPart) else _TABLES
        return f"{series}.{part.day}.{part.shard}.{self._writer_id}.{part.number}"

    async def _ensure_bucket(self, kv: KeyValue) -> None:
        if not self._bucket_exists:
            await kv.ensure(self._replicas)
            self._bucket_exists = True


async def _report_keys(kv: KeyValue, day: date, shards: Collection[int] | None) -> list[str]:
    """Return the keys that together hold each row of a day's shards once."""
    patterns = [f"{_TABLES}.{day}.{shard}.>" for shard in (("*",) if shards is None else shards)]
    listings = await asyncio.gather(*map(kv.keys, (f"{day}.>", *patterns)))
    keys = (key for listing in listings for key in listing or ())
    return [key for key in keys if not _is_copy(key)]


def _is_copy(key: str) -> bool:
    return key.rpartition(".")[2].startswith(_COPY)


async def delete_old_copies(kv: KeyValue, day: date) -> None:
    """Delete the documents that only the budgets of earlier months needed."""
    # A gateway whose clock is behind may still be in the last month.
    first_needed = (day - timedelta(1)).replace(day=1).isoformat()
    for key in await kv.keys(_DOCUMENT_PATTERNS[0]) or ():
        if key[0].isdecimal() and key < first_needed and _is_copy(key):
            await kv.put(key, b"", jetstream.put_headers(_VANISHING_DELETION))


def _table_of(key: str, value: bytes) -> UsageTable:
    if key.startswith(_TABLES):
        return UsageTable.decode(value)
    return UsageTable.of(list(read_document(value)))


async def _scan(kv: KeyValue, pattern: str, after: int, put: Callable[[str, bytes], None]) -> None:
    """Pass the matching records after a revision to `put`."""
    # A pass must end even if documents are rewritten faster than they can be read.
    repeats = 0
    seen: set[str] = set()
    while repeats <= len(seen):
        request = jetstream.past_write_request(kv.name, after + 1, pattern)
        if not (response := await kv.call(*request, tolerate={jetstream.NO_MESSAGE})):
            break
        write = jetstream.parse_past_write(kv.name, response)
        if write.value:
            put(write.key, write.value)
        after = write.revision
        repeats += write.key in seen
        seen.add(write.key)


def today() -> date:
    """Return the current date in UTC."""
    return datetime.now(UTC).date()
