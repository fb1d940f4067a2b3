"""Watches a JetStream bucket, streaming each write and periodically checking the result.

A consumer delivers every write, and those of a batch reach the sink together. After an interruption
and every `reconcile` seconds, `comparison.py` compares the sink's records with the bucket. The full
bucket is read only if they may differ, if the bucket was replaced, or if the sink has no copy.
A read that lacks writes which the sink already has is rejected, unless it follows a restore.
"""

import asyncio
import logging
import random
import secrets
import time
from collections.abc import Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, Protocol

from smartgw.state import jetstream
from smartgw.state.buckets import RESTORE_KEY, BucketKind
from smartgw.state.comparison import BucketComparison, LocalCopy
from smartgw.state.config_state import FullSync, KeyValueEntry
from smartgw.state.interface import PastWrite
from smartgw.state.jetstream import Bucket, IncompatibleBucket, JetStreamError
from smartgw.state.keyvalue import (
    KeyValue,
    NatsRequester,
    NoResponders,
    ResponseLost,
    ResponseOverdue,
)
from smartgw.state.loss_check import LossCheck, Outcome
from smartgw.state.problems import BUCKET_LOST, NOT_READ_YET
from smartgw.telemetry.problem import Finding, Subject, SubjectKind
from smartgw_hosts.backoff import backoff_delay
from smartgw_hosts.nats_client.client import NatsClient, NatsUnavailable
from smartgw_hosts.nats_client.queue import Delivery
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import Tasks, wait_at_most

HEARTBEAT_INTERVAL: Final = 1.0
"""The heartbeat interval of an idle consumer, in seconds."""
HEARTBEAT_TIMEOUT: Final = 2.5
"""Seconds of silence after which a consumer is considered dead, as after a server failure."""
_CONFIRM_SECONDS: Final = 0.25
"""The last part of that silence, during which the event loop must not have been stalled."""
WINDOW: Final = 32
FULL_READ_WINDOW: Final = 256
"""The maximum number of messages in flight for new writes, and for a full read. Each refill costs a
round trip and a turn of the event loop, which add up while other jobs take long turns.
"""
BACKLOG_THRESHOLD: Final = 100
"""With more writes pending, the queue does not pause, or a suspension would wait behind imports."""
PULL_SECONDS: Final = 30.0
PULL_RETRY_DELAY: Final = 0.02
"""Seconds between attempts to reach a consumer that was just created."""
RESPONSE_TIMEOUT: Final = 2.0
"""The timeout in seconds for bucket and consumer requests. It is short because requests sent during
a leader election get no response and must be retried.
"""
RETRY_DELAY_RANGE: Final = (0.1, 2.0)
BAD_READS_UNTIL_LOST: Final = 3
"""The number of consecutive full reads that must lack writes before a bucket counts as lost."""
REPLICA_LAG_SECONDS: Final = 6.0
"""How long those reads must also have continued if there are replicas, one of which may lag."""
_REPLICA_RECHECKS: Final = 12
"""The number of early full reads after a bad one. NATS picks a random replica for each read."""
INCOMPLETE_BATCH_TIMEOUT: Final = 60.0
"""Seconds after which the missing end of a batch is assumed to have been purged."""
RESYNC_JITTER_SECONDS: Final = 30.0
"""After a NATS outage, each gateway checks its copy at a random time within this many seconds."""
_MIN_RESYNC_SECONDS: Final = 0.5
_RESTORE_HINT: Final = "restore it with `smartgw backup restore --from-gateway`"

_log = logging.getLogger(__name__)


class WatchInterrupted(Exception):
    """The consumer must be restarted, for the reason given in the message."""


class MessageGap(WatchInterrupted):
    """A message from the consumer was lost."""


class BadRead(WatchInterrupted):
    """A full read lacked writes, because its NATS server lags or has lost them."""


class BucketLost(WatchInterrupted):
    """The bucket has lost its data, and an operator must restore it."""


class RestoreUnfinished(BucketLost):
    """A restore is writing to the bucket, or was interrupted."""


def bucket_lost(bucket: str, reason: str, effect: str) -> Finding:
    """Return the finding for a bucket that must be restored."""
    subject = Subject(SubjectKind.NATS, bucket)
    return Finding(BUCKET_LOST, {"why": reason, "effect": effect}, subject)


class BucketConsumer:
    """A pull consumer on the bucket, which requests up to `window` messages at a time.

    Attributes:
        seen: The last revision of the last complete change.
        delivered: The revision of the last delivered message.
        held: The writes of a batch whose end has not arrived yet.
        count: The number of delivered messages.
        pending: The number of messages that have not been delivered yet.
    """

    def __init__(self, nats: NatsClient, bucket: str, name: str, inbox: str, seen: int) -> None:
        self.name = name
        self.window = WINDOW
        self.seen = seen
        self.count = self.pending = self.delivered = 0
        self.held: list[KeyValueEntry] = []
        self.progressed = asyncio.Event()
        self.last_message_at = time.monotonic()
        self._nats = nats
        self._bucket = bucket
        self._inbox = inbox
        self._requested = 0
        self._has_responded = False

    def pull(self) -> None:
        """Request more messages if at least half of the window is free."""
        if self._requested > self.window // 2:
            return
        batch_size = self.window - self._requested
        subject, request = jetstream.pull(
            self._bucket,
            self.name,
            count=batch_size,
            expires=PULL_SECONDS,
            heartbeat=HEARTBEAT_INTERVAL,
        )
        if self._nats.publish(subject, request, reply=f"{self._inbox}.{self.name}"):
            self._requested += batch_size

    def handle_status(self, headers: bytes) -> None:
        """Handle a status message. Raises WatchInterrupted if the consumer has failed."""
        code, text = jetstream.status(headers) or (0, "")
        if code == jetstream.STATUS_NO_RESPONDERS and not self._has_responded:
            # A NATS cluster can confirm a new consumer before this client's server has a route to
            # it. The heartbeat timeout limits these retries.
            self._requested = 0
            asyncio.get_running_loop().call_later(PULL_RETRY_DELAY, self.pull)
            return
        self._has_responded = True
        self.last_message_at = time.monotonic()
        if code == jetstream.STATUS_HEARTBEAT:
            if (
                last := jetstream.header_number(jetstream.LAST_CONSUMER_SEQUENCE, headers)
            ) > self.count:
                raise MessageGap(f"{last - self.count} messages did not arrive")
            self.pending = 0
        elif code == jetstream.STATUS_PULL_EXPIRED:
            self._requested -= jetstream.header_number(jetstream.PENDING_MESSAGES, headers)
            self.pull()
        else:
            status = f"{code} {text}".rstrip()
            raise WatchInterrupted(f"the JetStream consumer stopped with status {status}")

    def count_delivery(self, metadata: jetstream.DeliveryMetadata) -> None:
        """Count a delivered message. Raises MessageGap if an earlier message is missing."""
        self._has_responded = True
        self.last_message_at = time.monotonic()
        if metadata.count != self.count + 1:
            raise MessageGap(f"{metadata.count - self.count - 1} messages did not arrive")
        self.count = metadata.count
        self.delivered = metadata.revision
        self.pending = metadata.pending
        self._requested -= 1
        self.pull()

    def advance_to(self, revision: int) -> None:
        """Record that all writes up to this revision have been processed."""
        self.seen = max(self.seen, revision)
        self.progressed.set()


class BucketSink(Protocol):
    """Receives a bucket's entries. All methods are called on the event loop."""

    @property
    def position(self) -> tuple[str, int]:
        """The identity of the bucket, and the last processed revision."""

    @property
    def record_count(self) -> int:
        """The number of records that the sink holds."""

    def loss_check(self) -> LossCheck | None:
        """Return the check that the next full read must pass, if there is one."""

    def begin_sync(self, full_sync: FullSync) -> None: ...
    def add_entry(self, entry: KeyValueEntry, *, from_sync: bool) -> None: ...
    async def end_sync(self, full_sync: FullSync) -> None: ...
    def abort_sync(self) -> None: ...
    def caught_up(self) -> None: ...


class BucketFollower:
    """Streams a bucket's entries to a sink. Create it before starting the NATS client.

    Attributes:
        fault: The reason that the bucket is not being watched, or "" while it is.
        needs_restore: Whether the bucket is missing, has lost writes or is only partly restored.
        has_damaged_replica: Whether some reads have lacked the same write since the last restore.
        bad_reads: The number of consecutive full reads that lacked writes.
        lost_at: The monotonic time at which the watch was last interrupted, or None.
        bucket: The latest bucket information from JetStream.
        kv: The client for requests to the bucket.
        raw: Whether to read the bucket even while it is being restored.
        copy: The sink's records. Without them, every check is a full read.
        hints_file: See `BucketComparison`.
    """

    def __init__(
        self,
        nats: NatsClient,
        requests: NatsRequester,
        inbox: str,
        bucket: str,
        replicas: int,
        sink: BucketSink,
        *,
        reconcile: float,
        kind: BucketKind = BucketKind.STATE,
        raw: bool = False,
        copy: LocalCopy | None = None,
        hints_file: Path | None = None,
    ) -> None:
        self._kind = kind
        self._tasks = Tasks()
        self._raw = raw
        self._must_reload = False
        self._check: LossCheck | None = None
        self._latest_record: tuple[str, tuple[int, str] | None] = "", None
        """The digest of a copy, and the result of `LossCheck.latest_record` for all of it."""
        self.bad_reads = 0
        self._first_bad_read_at = 0.0
        self._lost_keys: frozenset[str] = frozenset()
        self._rechecks = 0
        self.has_damaged_replica = False
        self.needs_restore = False
        self._nats = nats
        self.kv = KeyValue(requests, bucket, kind, timeout=RESPONSE_TIMEOUT)
        self._sink = sink
        self._comparison: BucketComparison | None = None
        if copy is not None:
            self._comparison = BucketComparison(self.kv, kind, copy, hints_file)
        self._name = bucket
        self._replicas = replicas
        self._reconcile = reconcile
        self._inbox = f"{inbox}.{secrets.token_hex(8)}"
        self._tail: BucketConsumer | None = None
        self._sync_consumer: BucketConsumer | None = None
        self._interrupted: asyncio.Future[None] | None = None
        self._initial_read = False
        self._check_due = asyncio.Event()
        self._log = RateLimitedLogger(30.0, _log)
        self.fault = NOT_READ_YET
        self.lost_at: float | None = None
        self.bucket: Bucket | None = None
        self.counters: dict[str, int] = dict.fromkeys(
            ("sessions", "comparisons", "resyncs", "watch_gaps"), 0
        )
        nats.subscribe_raw(f"{self._inbox}.*", self._on_message, 2 * FULL_READ_WINDOW)

    @property
    def seen(self) -> int:
        """The last processed revision, or 0 while the bucket is not being watched."""
        return 0 if self._tail is None else self._tail.seen

    @property
    def is_reading(self) -> bool:
        """Whether a consumer is delivering the bucket, even if it has not caught up yet."""
        return self._tail is not None or self._sync_consumer is not None

    @property
    def behind(self) -> bool:
        """Whether the bucket may have writes that have not been received yet."""
        return self._tail is None or self._tail.pending > 0 or bool(self._tail.held)

    def lasting_markers(self) -> list[str]:
        """See `BucketComparison.lasting_markers`."""
        return [] if self._comparison is None else self._comparison.lasting_markers()

    def start(self) -> None:
        """Start watching the bucket in the background."""
        self.needs_restore = False
        self.bad_reads = 0
        self._tasks.supervise(self._run, name="bucket watch")

    async def stop(self) -> None:
        """Stop watching the bucket."""
        await self._tasks.stop()
        if self._comparison is not None:
            await self._comparison.stop()

    def disconnected(self) -> None:
        """Restart after a lost connection, because messages may be missing."""
        self.interrupt(WatchInterrupted("no connection to NATS"))

    def interrupt(self, error: Exception) -> None:
        """Abort the current session with this error, so that a new session starts."""
        if self._interrupted is not None and not self._interrupted.done():
            self._interrupted.set_exception(error)
            self._interrupted.exception()  # mark it as retrieved in case the session ends first

    def distrust_copy(self) -> None:
        """Read the full bucket soon, because the sink's records may be damaged."""
        if self._comparison is not None:
            self._comparison.require_full_read()
        self._check_due.set()

    async def wait_for_revision(self, revision: int) -> None:
        """Wait until all writes up to this revision have been processed.

        This can wait forever, so callers must use a timeout. It fails if the watch is interrupted
        or a NATS request fails.
        """
        while self.seen < revision:
            tail = self._tail
            if tail is None:
                raise WatchInterrupted(self.fault or "the bucket is not being watched")
            await self._wait_for_progress(tail, revision)

    async def allow_batches(self) -> bool:
        """Enable atomic batches on the bucket if needed, and return whether they are enabled.

        NATS and JetStream errors propagate to the caller.
        """
        if self.bucket is not None and not self.bucket.atomic:
            description = await self.kv.call(jetstream.bucket_info_subject(self._name))
            atomic = (
                jetstream.parse_bucket_info(description).atomic
                or (await self.kv.update(description, allow_atomic=True)).atomic
            )
            self.bucket = replace(self.bucket, atomic=atomic)
        return self.bucket is not None and self.bucket.atomic

    # ---- watch sessions ----

    async def _run(self) -> None:
        min_delay, max_delay = RETRY_DELAY_RANGE
        retries = 0
        while True:
            started = time.monotonic()
            try:
                await self._nats.wait_connected()
                await self._session()
            except BadRead as error:
                self._on_session_error(self._count_bad_read(error))
            except (WatchInterrupted, NatsUnavailable, JetStreamError) as error:
                self.bad_reads = 0  # replicas may lag again after an outage
                self._on_session_error(error)
            except Exception:
                self._on_session_error(WatchInterrupted("internal error"))
                raise
            retries = 0 if time.monotonic() - started > max_delay else retries + 1
            delay = backoff_delay(retries, min_delay, max_delay)
            await asyncio.sleep(delay * (0.5 + random.random() / 2))

    async def _session(self) -> None:
        self._interrupted = asyncio.get_running_loop().create_future()
        try:
            self.bucket = bucket = await self._find()
            identity, revision = self._sink.position
            resume = identity == bucket.identity and revision <= bucket.revision
            resume = resume and not self._must_reload
            if resume and (check := await self._begin_check()):
                resume = check.can_resume(bucket)
            if resume:
                if self._comparison is not None:
                    await self._comparison.load(bucket.identity)
                self._tail = await self._open(revision)
                await self._run_while_healthy(self.wait_for_revision(bucket.revision))
            else:
                # With no records yet, there is no traffic to delay, so read at full speed.
                self._nats.queue.hurry = self._initial_read = not self._sink.record_count
                await self._read_all(replace=True)
            self._nats.queue.hurry = self._initial_read = False
            self.counters["sessions"] += 1
            _log.info("state: watching the bucket %s from revision %d", self._name, self.seen)
            self.fault = ""
            self.needs_restore = self._must_reload = False
            self._sink.caught_up()
            delay = self._resync_delay() if resume else self._reconcile_delay()
            while True:
                pause = wait_at_most(self._check_due, max(delay, _MIN_RESYNC_SECONDS))
                await self._run_while_healthy(pause)
                self._check_due.clear()
                if not await self._run_while_healthy(self._is_copy_intact()):
                    await self._read_all(replace=False)
                delay = self._reconcile_delay()
        finally:
            self._nats.queue.hurry = self._initial_read = False
            self._interrupted.cancel()
            self._close(self._tail)
            self._tail = None

    async def _is_copy_intact(self) -> bool:
        """Return whether a comparison shows that the bucket need not be read again."""
        if self._comparison is None or self._rechecks or self.has_damaged_replica:
            return False
        seen = self.seen
        bucket = await self.kv.info()
        if self.bucket is None or bucket.identity != self.bucket.identity or bucket.revision < seen:
            return False
        self.bucket = bucket
        await self.wait_for_revision(bucket.revision)
        # The last write never arrives if it has been purged.
        if self._sink.position[1] < bucket.revision:
            return False
        is_intact = await self._comparison.agrees(bucket, self.seen)
        self.counters["comparisons"] += is_intact
        return is_intact

    def _count_bad_read(self, error: BadRead) -> WatchInterrupted:
        """Return the error to report, which is BucketLost once a lag no longer explains it."""
        if not self.bad_reads:
            self._first_bad_read_at = time.monotonic()
        self.bad_reads += 1
        self._must_reload = True
        if not self.has_damaged_replica:
            self._rechecks = _REPLICA_RECHECKS
        if self._may_find_better_replica() or self.bad_reads < BAD_READS_UNTIL_LOST:
            return error
        return BucketLost(f"{error}; {_RESTORE_HINT}")

    def _may_find_better_replica(self) -> bool:
        """Return whether it is too early to conclude that all replicas lack some writes."""
        assert self.bucket is not None
        is_mirror = self.bucket.write_prefix != jetstream.subject(self._name, "")
        if self.bucket.replicas == 1 and not is_mirror:
            return False
        deadline = self._first_bad_read_at + REPLICA_LAG_SECONDS
        return self.bad_reads < BAD_READS_UNTIL_LOST or time.monotonic() < deadline

    async def _find(self) -> Bucket:
        """Return the bucket, creating it only if this gateway has no records from an
        earlier one.
        """
        bucket = await self.kv.find()
        if bucket is None:
            if self._sink.record_count:
                raise BucketLost(f"the bucket {self._name} is gone; {_RESTORE_HINT}")
            bucket = await self.kv.ensure(self._replicas)
            _log.info("state: created the bucket %s, replicas: %d", self._name, bucket.replicas)
        replaced = bucket.identity != self._sink.position[0]
        if self._sink.record_count and (
            bucket.revision == 0 or (replaced and await self._is_empty())
        ):
            raise BucketLost(f"the bucket {self._name} is new and empty; {_RESTORE_HINT}")
        return bucket

    async def _is_empty(self) -> bool:
        """Return whether the bucket contains only gateway presence records.

        A gateway that starts without a cached copy recreates a lost bucket and announces itself
        there. That must not make the other gateways drop their copies.
        """
        presence = jetstream.subject(self._name, f"{self._kind.transient}.>")
        state = (await self.kv.describe(subjects_filter=presence)).get("state", {})
        return bool(state.get("num_subjects", 0) == len(state.get("subjects") or ()))

    async def _read_all(self, *, replace: bool) -> None:
        """Read the full bucket, then keep streaming writes from the same consumer.

        Args:
            replace: Whether the result replaces the sink's records, whatever their revisions.
        """
        check = await self._begin_check()
        bucket = await self.kv.info()
        if self.bucket is None or bucket.identity != self.bucket.identity:
            raise WatchInterrupted("NATS reports another creation time, so it must be read again")
        self.bucket = bucket
        full_sync = FullSync(bucket.identity, bucket.revision, replace=replace)
        self._sink.begin_sync(full_sync)
        self._check = check
        if self._comparison is not None:
            self._comparison.begin_full_read()
        try:
            reader = self._sync_consumer = await self._open(None)
            reader.window = FULL_READ_WINDOW
            await self._run_while_healthy(self._drain(reader, bucket, full_sync))
            reader.window = WINDOW
            reader.pull()
            before = self._tail
            self._tail = reader
            self._sync_consumer = None
            self._close(before)
            await self._sink.end_sync(full_sync)
        except BaseException:
            self._close(self._sync_consumer)
            self._sync_consumer = None
            self._sink.abort_sync()
            raise
        finally:
            self._check = None
        self.counters["resyncs"] += 1
        self.bad_reads = 0
        self._rechecks = max(0, self._rechecks - 1)
        if bucket.replicas == 1 or (check is not None and check.verdict().is_restored):
            self.has_damaged_replica = False
            self._lost_keys = frozenset()
            self._rechecks = 0
        if self._comparison is not None:
            await self._comparison.end_full_read(bucket)
        if full_sync.rewound:
            _log.warning("state: the bucket %s was rolled back to an earlier state", self._name)
            await self._read_all(replace=True)

    async def _begin_check(self) -> LossCheck | None:
        """Return the sink's check, after showing it the bucket's version of its last writes."""
        check = self._sink.loss_check()
        if check is None:
            return None
        if write := await self._past_write(check.copy.revision):
            check.check_last_write(write)
        elif self.bucket is not None and self.bucket.revision == check.copy.revision:
            check.record_gap()
        # The last write is often a presence record, which the next one removes from the bucket.
        latest = check.latest_record(self._comparison.latest_keys if self._comparison else ())
        if latest is None:
            # While a bucket is lost or being restored, every attempt to read it gets here.
            if self._latest_record[0] != check.copy.digest:
                keys = check.copy.records
                found = await asyncio.to_thread(check.latest_record, keys)
                self._latest_record = check.copy.digest, found
            latest = self._latest_record[1]
        assert latest is not None, "there is no check for a copy without data"
        revision, key = latest
        if write := await self._past_write(revision, key):
            check.check_history(write, (await self.kv.info()).revision)
        else:
            check.record_gap()
        return check

    async def _past_write(self, revision: int, key: str | None = None) -> PastWrite | None:
        """Ask the bucket's leader for a write. Return None if it is superseded or unreadable."""
        try:
            response = await self.kv.call(*jetstream.past_write_request(self._name, revision, key))
            return jetstream.parse_past_write(self._name, response)
        except JetStreamError as error:
            if error.leaderless:
                raise
            return None

    async def _has_stopped_short(self, reader: BucketConsumer, revision: int) -> bool:
        """Return whether the leader has a write up to `revision` that a read has not reached."""
        if self._kind is not BucketKind.STATE or reader.delivered >= revision:
            return False
        write = await self._past_write(reader.delivered + 1, ">")
        return write is not None and reader.delivered < write.revision <= revision

    async def _finish_check(self, check: LossCheck, full_sync: FullSync, revision: int) -> None:
        """Raise WatchInterrupted unless the sink may apply a read that ended at `revision`."""
        keys = check.copy.records
        missing = await asyncio.to_thread(check.missing_keys, keys, full_sync.seen, revision)
        check.record_missing(missing - full_sync.seen)
        verdict = check.verdict()
        if verdict.outcome is Outcome.LOST:
            self.has_damaged_replica |= not verdict.lost_keys.isdisjoint(self._lost_keys)
            self._lost_keys = verdict.lost_keys
        if verdict.outcome in (Outcome.LOST, Outcome.BEHIND):
            raise BadRead(f"the bucket {self._name} lacks changes that this gateway has applied")
        # An ordinary restore writes only what differs, so it leaves a damaged replica as it is.
        if verdict.outcome is Outcome.ROLLED_BACK and self._may_find_better_replica():
            raise BadRead(f"a replica of the restored bucket {self._name} may be outdated")
        if verdict.outcome is not Outcome.INTACT and not full_sync.replace:
            self._must_reload = True
            raise WatchInterrupted("the bucket has been replaced, so it must be read again")

    async def _drain(self, reader: BucketConsumer, at_start: Bucket, full_sync: FullSync) -> None:
        """Wait until the consumer has delivered everything that was in the bucket at the start."""
        while reader.pending:
            await self._wait_for_progress(reader, reader.seen)
        # Records overwritten during the read arrive afterward as individual writes.
        at_end = await self.kv.info()
        while reader.seen < max(at_end.revision, self.seen):
            await self._wait_for_progress(reader, max(at_end.revision, self.seen))
        if self._check is not None:
            await self._finish_check(self._check, full_sync, at_end.revision)
        # The consumer may be on a new replica, whose missing records would look deleted.
        lacks_keys = reader.count < min(at_start.key_count, at_end.key_count)
        if lacks_keys or await self._has_stopped_short(reader, full_sync.floor):
            raise BadRead(f"a NATS server delivered only part of the bucket {self._name}")

    async def _wait_for_progress(self, reader: BucketConsumer, revision: int) -> None:
        """Wait until the consumer makes progress, or has nothing left up to this revision."""
        reader.progressed.clear()
        try:
            async with asyncio.timeout(0.25):
                await reader.progressed.wait()
        except TimeoutError:
            # The latest write may have expired or been purged, in which case it never arrives.
            if await self._is_exhausted(reader):
                if reader.held and time.time() - reader.held[-1].time < INCOMPLETE_BATCH_TIMEOUT:
                    return
                self._release(reader)
                reader.pending = 0
                reader.advance_to(revision)

    async def _is_exhausted(self, reader: BucketConsumer) -> bool:
        subject = jetstream.consumer_info_subject(self._name, reader.name)
        # The watch replaces a consumer that is gone, so that is no reason to fail a change.
        info = await self.kv.call(subject, tolerate=(jetstream.NO_CONSUMER,))
        delivered = info.get("delivered")
        count = delivered.get("consumer_seq") if isinstance(delivered, dict) else None
        return info.get("num_pending") == 0 and count == reader.count

    async def _run_while_healthy[T](self, operation: Coroutine[Any, Any, T]) -> T:
        """Run `operation`, raising an error if the watch is interrupted before it finishes."""
        assert self._interrupted is not None
        task = asyncio.create_task(operation)  # noqa: TID251 - the result is read below
        try:
            while not task.done():
                checked_at = time.monotonic()
                remaining = HEARTBEAT_TIMEOUT - self._silence(checked_at)
                await asyncio.wait(
                    (task, self._interrupted),
                    timeout=max(remaining - _CONFIRM_SECONDS, _CONFIRM_SECONDS),
                    return_when=asyncio.FIRST_COMPLETED,
                )
                if self._interrupted.done():
                    self._interrupted.result()
                now = time.monotonic()
                if now - checked_at > 2 * _CONFIRM_SECONDS:
                    continue  # the loop may have stalled, with heartbeats waiting unread
                if self._silence(now) > HEARTBEAT_TIMEOUT:
                    raise WatchInterrupted("no heartbeat from the JetStream consumer")
            return task.result()
        finally:
            task.cancel()

    def _silence(self, now: float) -> float:
        """Return the longest time in seconds for which a consumer has sent nothing."""
        readers = filter(None, (self._tail, self._sync_consumer))
        return max((now - reader.last_message_at for reader in readers), default=0.0)

    def _on_session_error(self, error: Exception) -> None:
        absent = isinstance(error, NoResponders) or (
            isinstance(error, JetStreamError) and error.disabled
        )
        if absent:
            fault = "JetStream is not enabled in NATS (nats-server -js)"
        elif isinstance(error, ResponseLost) and not isinstance(error, ResponseOverdue):
            fault = f"NATS is overloaded or has no leader, or this user lacks permission ({error})"
        elif isinstance(error, JetStreamError) and not (
            error.leaderless or isinstance(error, IncompatibleBucket)
        ):
            fault = f"JetStream rejected the request: {error}"
        else:
            fault = str(error)
        if isinstance(error, MessageGap):
            self.counters["watch_gaps"] += 1
        if not self.fault:
            self.lost_at = time.monotonic()
        self.fault = fault
        self.needs_restore = isinstance(error, BucketLost)
        if isinstance(error, RestoreUnfinished):  # if it never finishes, `bucket_lost` says so
            self._log(logging.INFO, fault, f"state: waiting for the restore of {self._name}")
        else:
            self._log(logging.WARNING, fault, f"state: cannot watch the bucket: {fault}; retrying")

    # ---- consumers ----

    async def _open(self, after: int | None) -> BucketConsumer:
        """Create a consumer for all writes after a revision, or for a full read if it is None."""
        name = f"gw-{secrets.token_hex(8)}"
        start = None if after is None else after + 1
        reader = BucketConsumer(
            self._nats, bucket=self._name, name=name, inbox=self._inbox, seen=after or 0
        )
        created = await self.kv.call(*jetstream.create_consumer_request(self._name, name, start))
        pending = created.get("num_pending")
        reader.pending = pending if type(pending) is int else 0
        reader.last_message_at = time.monotonic()
        reader.pull()
        return reader

    def _close(self, reader: BucketConsumer | None) -> None:
        if reader is not None:
            self._nats.publish(jetstream.consumer_delete_subject(self._name, reader.name), b"")

    def _on_message(self, delivery: Delivery) -> None:
        try:
            if delivery.subject.startswith(self._inbox):
                reader = self._reader(delivery.subject.rpartition(".")[2])
                if reader is not None:
                    reader.handle_status(delivery.headers)
                return
            metadata = jetstream.parse_delivery_metadata(delivery.reply)
            reader = self._reader(metadata.consumer)
            if reader is None:
                return  # from an abandoned consumer
            entry = jetstream.entry(
                bucket=self._name,
                name=delivery.subject,
                payload=delivery.payload,
                headers=delivery.headers,
                metadata=metadata,
            )
            if entry is not None and entry.key == RESTORE_KEY and entry.value and not self._raw:
                # The message is not counted, so the consumer also rejects all that follow it.
                self._must_reload = True  # apply the restore at once, not write by write
                raise RestoreUnfinished(
                    f"the bucket {self._name} is being restored; if `smartgw backup restore` was "
                    "interrupted, run it again"
                )
            reader.count_delivery(metadata)
            self._nats.queue.hurry = self._initial_read or reader.pending > BACKLOG_THRESHOLD
            position, last = jetstream.batch_position(delivery.headers)
            if reader.held and reader.held[-1].revision <= metadata.revision - position:
                self._release(reader)  # the end of the held batch was overwritten
            if entry is not None:
                reader.held.append(entry)
                if self._comparison is not None:
                    self._comparison.observe(entry, delivery.headers, metadata.time)
            if last:
                self._release(reader)
                reader.advance_to(metadata.revision)
        except WatchInterrupted as error:
            self.interrupt(error)
        except Exception as error:
            self.interrupt(WatchInterrupted("internal error"))
            self._log(logging.ERROR, "entry", "state: failed to process a message", error=error)

    def _release(self, reader: BucketConsumer) -> None:
        """Deliver the writes of one change to the sink, without yielding to the event loop."""
        held, reader.held = reader.held, []
        from_sync = reader is self._sync_consumer
        for entry in held:
            is_outdated = from_sync and self._check is not None and not self._check.accepts(entry)
            # Without a tail, the sink applies nothing until the whole read has passed the check.
            if is_outdated and self._tail is not None:
                continue
            tagged = entry if entry is held[-1] else replace(entry, commit=held[-1].revision)
            self._sink.add_entry(tagged, from_sync=from_sync)

    def _reader(self, name: str) -> BucketConsumer | None:
        for reader in (self._tail, self._sync_consumer):
            if reader is not None and reader.name == name:
                return reader
        return None

    def _resync_delay(self) -> float:
        return min(RESYNC_JITTER_SECONDS, self._reconcile) * random.random()

    def _reconcile_delay(self) -> float:
        if self._rechecks:
            return self._resync_delay()
        return self._reconcile * (0.9 + random.random() / 5)
