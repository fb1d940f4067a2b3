"""Stores the usage of all gateways in a dedicated JetStream bucket.

Each process writes its own keys, made of the day, cluster, gateway, start time and a sequence
number. Writers therefore never conflict, and a restart overwrites nothing. A remote gateway has no
access to the bucket, so it sends its documents to a source, which stores them under such keys.
"""

import asyncio
import contextlib
import itertools
import logging
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, timedelta
from typing import TYPE_CHECKING, Final

from smartgw.features.models.usage import (
    UsageBook,
    UsageKey,
    UsageSums,
    UsageUnavailable,
    read_document,
)
from smartgw.state import jetstream
from smartgw.state.buckets import LOST_KEY, BucketKind
from smartgw.state.config_state import KeyValueEntry
from smartgw.state.jetstream import Bucket, JetStreamError
from smartgw.state.keyvalue import KeyValue, NatsRequester
from smartgw.state.watcher import bucket_lost
from smartgw.telemetry.problem import Finding
from smartgw.telemetry.traffic_counts import CallKey
from smartgw_hosts.nats_client.client import NatsClient, NatsUnavailable
from smartgw_hosts.tasks import BackgroundService

if TYPE_CHECKING:
    from smartgw.features.models.uploader import UsageUploader
    from smartgw.settings.gateway import Settings

USAGE_RETENTION_DAYS: Final = BucketKind.USAGE.max_age // 86_400
WRITE_INTERVAL: Final = 10.0
"""Interval between writes, and therefore the most usage that a crash can lose."""
_IDLE_CHECK_INTERVALS: Final = 6
"""Without usage to write, the bucket's identity is checked only once in this many intervals,
because NATS copies that request to every server."""
_MAX_CONCURRENT_READS: Final = 32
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


class UsageLedger(BackgroundService):
    """Accumulates usage and writes it to NATS. Create it before the NATS client starts.

    A remote gateway has no NATS client for usage, and passes an `uploader` instead.
    """

    def __init__(
        self, settings: "Settings", bus: NatsClient | None, uploader: "UsageUploader | None" = None
    ) -> None:
        self.uploader = uploader
        self._book = UsageBook()
        self._bus = bus
        self._bucket = BucketKind.USAGE.bucket(settings.state.bucket)
        self._replicas: int = settings.state.replicas
        self._writer_id = f"{settings.cluster}.{settings.gateway}.{int(time.time())}"
        inbox = f"_INBOX.smartgw.{settings.cluster}.{settings.gateway}.u"
        self._kv = (
            None
            if bus is None
            else KeyValue(NatsRequester(bus, inbox), self._bucket, BucketKind.USAGE)
        )
        self._bucket_exists = False
        self._last_bucket: Bucket | None = None
        self._lost = False
        self._read_slots = asyncio.Semaphore(_MAX_CONCURRENT_READS)

    def start(self) -> None:
        """Start the background writer."""
        self._task = asyncio.create_task(self._run(), name="usage")

    async def stop(self) -> None:
        """Flush the remaining usage. Call this before the NATS client stops."""
        if self._task is not None:
            await super().stop()
            await self._write()
        if self.uploader is not None:
            await self.uploader.close()

    async def wait_connected(self) -> None:
        """Wait for the connection to NATS, if this gateway stores usage itself."""
        if self._bus is not None:
            await self._bus.wait_connected()

    def add(
        self,
        calls: Mapping[CallKey, Sequence[int]],
        tenants: Mapping[str, str] | None = None,
        groups: Mapping[str, str] | None = None,
        denied: Mapping[tuple[str, str], int] | None = None,
    ) -> None:
        """Add the counts since the last call. See `UsageBook.add`."""
        self._book.add(today().isoformat(), calls, tenants, groups, denied)

    def faults(self) -> Iterator[Finding]:
        """Yield a finding if the bucket was lost and has not been restored."""
        if self._lost:
            reason = f"the bucket {self._bucket} was lost and has been recreated"
            yield bucket_lost(self._bucket, reason, "Usage reports lack the usage before the loss.")

    async def read(
        self, first: date, last: date, include: Callable[[UsageKey], bool] = lambda _: True
    ) -> Mapping[str, Mapping[UsageKey, UsageSums]]:
        """Return the usage of all gateways by day, filtered by `include`.
        Raises UsageUnavailable.
        """
        days = [first + timedelta(number) for number in range((last - first).days + 1)]
        names = [day.isoformat() for day in days]
        try:
            found = await asyncio.gather(*(self._read_day(name, include) for name in names))
        except (NatsUnavailable, JetStreamError, ValueError) as error:
            raise UsageUnavailable(str(error)) from None
        return dict(zip(names, found, strict=True))

    async def follow(self, first: date, cursor: str, put: Callable[[str, bytes], None]) -> str:
        """Pass the records written since `cursor` to `put`, and return the next cursor.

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
                # This includes tomorrow, because the clocks may differ around midnight.
                for offset in range((today() - first).days + 2):
                    await _scan(kv, f"{first + timedelta(offset)}.>", 0, put)
            return f"{bucket.identity} {await _scan(kv, '>', revision, put)}"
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

    async def _read_day(
        self, day: str, include: Callable[[UsageKey], bool]
    ) -> Mapping[UsageKey, UsageSums]:
        local_rows = self._book.rows(day)
        total = {row: replace(sums) for row, sums in local_rows.items() if include(row)}
        in_memory = bool(local_rows)
        if self._kv is not None:
            own_prefix = f"{day}.{self._writer_id}."
            async with self._read_slots:
                keys = await self._kv.keys(f"{day}.>") or []
            # This process's stored records are older than its in-memory totals, so skip them.
            keys = [key for key in keys if not (in_memory and key.startswith(own_prefix))]
            for entry in await asyncio.gather(*(self._get(self._kv, key) for key in keys)):
                for row, numbers in read_document(entry.value) if entry and entry.value else ():
                    if include(row):
                        total.setdefault(row, UsageSums()).add(numbers)
                await asyncio.sleep(0)
        return total

    # ---- the bucket ----

    async def _run(self) -> None:
        await self.wait_connected()
        with contextlib.suppress(NatsUnavailable, JetStreamError):
            await self._check_for_loss()
        for number in itertools.count(1):
            await asyncio.sleep(WRITE_INTERVAL)
            is_due = bool(self._book.changed) or number % _IDLE_CHECK_INTERVALS == 0
            if is_due or not await self._is_unchanged():
                with contextlib.suppress(NatsUnavailable, JetStreamError):
                    await self._check_for_loss()
            await self._write()
            self._book.forget(today().isoformat())

    async def _is_unchanged(self) -> bool:
        """Return whether the bucket responds with the same flag. This asks only one server."""
        if self._kv is None:
            return True
        try:
            return self._lost == (await self._kv.get(LOST_KEY) is not None)
        except (NatsUnavailable, JetStreamError):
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
            if self._book.rows(day := today().isoformat()):
                self._book.changed.add(day)
        self._last_bucket = bucket
        self._lost = await self._kv.get(LOST_KEY) is not None

    async def _write(self) -> None:
        """Write the days that have changed. Failed writes are retried on the next call."""
        if self.uploader is not None:
            await self.uploader.upload(self._book)
        if self._kv is None:
            return
        for day in sorted(self._book.changed):
            self._book.changed.discard(day)
            written = False
            try:
                await self._ensure_bucket(self._kv)
                for number, document in enumerate(self._book.documents(day)):
                    await self._kv.put(f"{day}.{self._writer_id}.{number}", document)
                if self._last_bucket is None or not self._last_bucket.revision:
                    await self._check_for_loss()  # remember the bucket now that it holds data
                written = True
            except (NatsUnavailable, JetStreamError) as error:
                self._bucket_exists = False
                _log.info("could not store the usage for %s, will retry: %s", day, error)
                return
            finally:
                if not written:  # includes cancellation by `stop`, which then flushes again
                    self._book.changed.add(day)

    async def _ensure_bucket(self, kv: KeyValue) -> None:
        if not self._bucket_exists:
            await kv.ensure(self._replicas)
            self._bucket_exists = True

    async def _get(self, kv: KeyValue, key: str) -> KeyValueEntry | None:
        async with self._read_slots:
            return await kv.get(key)


async def _scan(kv: KeyValue, pattern: str, after: int, put: Callable[[str, bytes], None]) -> int:
    """Pass the matching records after a revision to `put`, and return the last revision."""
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
    return after


def today() -> date:
    """Return the current date in UTC."""
    return datetime.now(UTC).date()
