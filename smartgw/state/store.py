"""Serves the shared state from memory, and writes changes to the JetStream bucket.

Claiming a name is a compare-and-swap on the bucket's last revision, so two gateways can never
assign the same name and no separate claim record is needed. A change to several records is written
as one atomic batch.
"""

import asyncio
import heapq
import time
from collections import deque
from collections.abc import Awaitable, Callable, Container, Iterator
from itertools import chain, islice
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

from smartgw.base.reserved_names import Reserved
from smartgw.state import jetstream
from smartgw.state.config_state import (
    ConfigState,
    Skipped,
    StateChange,
    Stored,
    digest_part_of,
    is_newer,
    linked_kinds,
    record_of,
)
from smartgw.state.interface import (
    MAX_CHANGE,
    ChangeCheck,
    ChangePlan,
    ChangeRefused,
    Committed,
    Conflict,
    NameTaken,
    NewerRecord,
    PastWrite,
    Preparation,
    PreparationStep,
    Prerequisite,
    StateUnavailable,
    authorship,
    review_change,
    without_authorship,
)
from smartgw.state.jetstream import JetStreamError
from smartgw.state.keyvalue import NatsRequester, ResponseLost
from smartgw.state.kinds import Record, claims_of, describe_key, encode, key_of, kind_at
from smartgw.state.problems import (
    CHANGE_NOT_APPLIED,
    CHANGES_BLOCKED,
    HOSTNAME_CONFLICT,
    NATS_DEGRADED,
)
from smartgw.state.quorum import TOO_FEW_SERVERS, LostQuorum
from smartgw.state.tenant_queue import TenantQueue
from smartgw.state.view import OnChange, StateCache
from smartgw.state.watcher import BucketFollower, WatchInterrupted, bucket_lost
from smartgw.state.writer import CONFLICT_RETRY_DELAY, BucketWriter, WriteProgress
from smartgw.telemetry.problem import Finding
from smartgw_hosts.nats_client.client import NatsClient, NatsUnavailable
from smartgw_hosts.tasks import wait_at_most

CHANGE_TIMEOUT: Final = 8.0
"""The timeout in seconds for a change, including retries, before it fails as unavailable."""
MAX_NAMED_RECORDS: Final = 3
"""The number of records to name in a problem message."""
_MAX_SINGLE_WRITES: Final = 10
"""More implied records than this are written in batches, so that the change does not time out."""
_CONFLICTS_BEFORE_PAUSE: Final = 2
"""The number of conflicts after which a batch asks other writers to pause."""
_ELECTION_CHECKS: Final = 2
"""The number of consecutive calls of `check_writes` that a leader election can span."""
_INCOMPLETE_BATCH: Final = 10_176
"""JetStream's error for a batch that it has dropped, as when it cannot create the batch's file."""
_REPORTED_DROPS: Final = 3
_DROP_REPORT_SECONDS: Final = 60.0


class _Unprepared(Exception):
    """A commit has to release its locks and run these steps first."""

    def __init__(self, steps: list[PreparationStep]) -> None:
        super().__init__()
        self.steps = steps


class JetStreamStore:
    """Implements `StateStore` on a JetStream bucket. Create it before starting the NATS client.

    Args:
        nats: A dedicated connection, so that reading a large state does not delay heartbeats.
        inbox: This gateway's subject for responses.
        reconcile: The interval in seconds between comparisons of the state with the bucket.
        hints_file: See `BucketComparison`.
        on_change: See `StateCache`.
        on_loaded: See `StateCache`.
        is_disk_full: Returns whether a full disk explains a failed write.
    """

    def __init__(
        self,
        nats: NatsClient,
        inbox: str,
        *,
        bucket: str,
        replicas: int,
        reconcile: float,
        reserved: Reserved,
        on_change: OnChange,
        on_loaded: Callable[[], None] = lambda: None,
        is_disk_full: Callable[[], bool] = lambda: False,
        hints_file: Path | None = None,
    ) -> None:
        self.reserved = reserved
        self.checks: list[ChangeCheck] = []
        self.preparations: list[Preparation] = []
        self.prerequisites: list[Prerequisite] = []
        self._name = bucket
        self._replicas = replicas
        self.requests = NatsRequester(nats, f"{inbox}.r")
        self._loaded_event = asyncio.Event()
        self._on_loaded = on_loaded
        self._view = StateCache(on_change, self._handle_loaded, lambda: self._follower.behind)
        self._follower = BucketFollower(
            nats,
            self.requests,
            inbox=f"{inbox}.p",
            bucket=bucket,
            replicas=replicas,
            sink=self._view,
            reconcile=reconcile,
            copy=self._view,
            hints_file=hints_file,
        )
        self._writer = BucketWriter(nats, self.requests, bucket, self._follower, self._view)
        self._restored_at: float | None = None
        self._claim_lock = asyncio.Lock()
        self._key_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._tenants = TenantQueue()
        self._write_error = ""
        self._has_probe_failed = self._is_storage_suspect = False
        self._dropped_batches: deque[float] = deque(maxlen=_REPORTED_DROPS)
        self._leaderless_checks = 0
        self._isolated_at: float | None = None
        self._is_disk_full = is_disk_full
        self._counters = dict.fromkeys(("conflicts", "write_failures"), 0)

    def restore(self, state: ConfigState, saved_at: float) -> None:
        """Apply a state that was saved to disk at Unix time `saved_at`. Call this
        before `start`.
        """
        self._view.restore(state)
        self._restored_at = saved_at

    def start(self) -> None:
        """Start watching the bucket in the background."""
        self._follower.start()

    async def stop(self) -> None:
        """Stop watching the bucket. The NATS connection stays open."""
        await self._follower.stop()
        self._view.stop()

    def _handle_loaded(self) -> None:
        self._loaded_event.set()
        self._on_loaded()

    def on_connection_change(self, connected: bool) -> None:
        """Handle a change in the NATS connection state."""
        if not connected:
            self.requests.fail_pending()
            self._follower.disconnected()

    def offset(self, offset: int) -> None:
        self._view.offset(offset)

    # ---- reading ----

    @property
    def state(self) -> ConfigState:
        return self._view.state

    @property
    def loaded(self) -> bool:
        """Whether the bucket has been read since startup."""
        return self._view.loaded

    @property
    def live(self) -> bool:
        """Whether changes are being received in real time."""
        return not self._follower.fault

    @property
    def fault(self) -> str:
        """The reason that changes are not being received, or "" while they are."""
        return self._follower.fault

    @property
    def lost_quorum(self) -> LostQuorum | None:
        """The explanation, if the bucket has had no leader for longer than an election takes."""
        return TOO_FEW_SERVERS if self._leaderless_checks > _ELECTION_CHECKS else None

    @property
    def age(self) -> float | None:
        # A replica without a quorum keeps the watch alive, although it gets no more changes.
        is_isolated = self._isolated_at is not None and (not self.live or self.lost_quorum)
        if self.live and not is_isolated:
            return 0.0
        lost_at = self._isolated_at if is_isolated else self._follower.lost_at
        if lost_at is not None:
            return time.monotonic() - lost_at
        return None if self._restored_at is None else max(0.0, time.time() - self._restored_at)

    @property
    def may_be_behind(self) -> bool:
        """Whether changes may fail to arrive, even if it is too early to report a problem."""
        return bool(self.fault) or self._has_probe_failed

    @property
    def received_revision(self) -> int:
        """How far the bucket has been read, including entries that are not applied yet."""
        return self._view.received_revision

    @property
    def counters(self) -> dict[str, int]:
        """The change, read and write counters for metrics."""
        return {
            **self._view.counters,
            **self._follower.counters,
            "writes": self._writer.writes,
            **self._counters,
        }

    def findings(self) -> Iterator[Finding]:
        """Yield the current findings about the bucket and its records."""
        state, age, bucket = self.state, self.age, self._follower.bucket
        if self._follower.needs_restore:
            effect = "Apps are served from the gateways' own copies, and changes are rejected."
            yield bucket_lost(self._name, self.fault, effect)
        elif lost := self.lost_quorum:
            yield Finding(CHANGES_BLOCKED, lost.facts())
        elif reason := self.fault or self._write_error:
            age_note = f" from {age:.0f} s ago" if age else ""
            details: dict[str, object] = {
                "why": reason,
                "effect": f"Apps are served from the last known state{age_note}, and changes are "
                "rejected.",
                "next": "Check that most NATS servers are up and have free disk space, and read "
                "their logs. Restart a server that has space but still rejects writes.",
            }
            yield Finding(CHANGES_BLOCKED, details)
        elif self._is_dropping_batches():
            details = {
                "why": "NATS keeps dropping changes to several records (atomic publish batch is "
                "incomplete)",
                "effect": "Apps are served, but many such changes are rejected.",
                "next": "Read the NATS servers' logs, and check their limit of open files and "
                "their disk space.",
            }
            yield Finding(CHANGES_BLOCKED, details)
        if self._follower.has_damaged_replica and not self._follower.needs_restore:
            reason = f"a replica of the bucket {self._name} has lost writes"
            effect = "Changes may be delayed, and a new gateway could start with outdated records."
            yield bucket_lost(self._name, reason, effect)
        if state.skipped:
            names = ", ".join(
                map(describe_key, heapq.nsmallest(MAX_NAMED_RECORDS, state.unreadable))
            )
            ellipsis = ", ..." if state.skipped > MAX_NAMED_RECORDS else ""
            details = {
                "why": f"This version cannot read {state.skipped} of the records in the shared "
                f"state: {names}{ellipsis}.",
                "effect": "This gateway ignores these records.",
                "next": "Upgrade this gateway. If it is up to date, write the records again.",
            }
            yield Finding(CHANGE_NOT_APPLIED, details)
        if state.contested:
            yield Finding(HOSTNAME_CONFLICT, {"count": state.contested})
        if bucket is not None and bucket.replicas < self._replicas:
            details = {
                "what": "The shared state",
                "why": f"is replicated on {bucket.replicas} NATS servers instead of "
                f"{self._replicas}",
                "next": "On a gateway's machine: smartgw debug buckets set --replicas "
                f"{self._replicas}",
            }
            yield Finding(NATS_DEGRADED, details)

    def _is_dropping_batches(self) -> bool:
        """Single writes and probes can succeed meanwhile, so only time ends this problem."""
        since = time.monotonic() - _DROP_REPORT_SECONDS
        return sum(at > since for at in self._dropped_batches) == _REPORTED_DROPS

    async def check_writes(self) -> None:
        """Find out whether a change could be stored now, and update `findings`. Call it regularly.

        NATS checks its storage only when it stores a write, but each stored write uses up a
        generation. The probe is therefore stored only after NATS has failed to store a change.
        """
        if not self.fault:
            await self._probe()
        is_leaderless = self.may_be_behind and await self._is_leaderless()
        self._leaderless_checks = self._leaderless_checks + 1 if is_leaderless else 0
        if self.live:
            self._isolated_at = (self._isolated_at or time.monotonic()) if is_leaderless else None

    async def _is_leaderless(self) -> bool:
        """Return whether the bucket lacks a majority, as opposed to a connection or permission."""
        try:
            return not jetstream.has_quorum(await self._follower.kv.describe())
        except JetStreamError as error:
            return error.leaderless
        except ResponseLost:
            # NATS also ignores a forbidden request, but then the bucket has never been read.
            bucket = self._follower.bucket
            return bucket is not None and bucket.replicas > 1
        except NatsUnavailable:
            return False

    async def _probe(self) -> None:
        try:
            await self._writer.probe(store=self._is_storage_suspect)
        except (NatsUnavailable, JetStreamError) as error:
            # A single probe can be lost in a leader election.
            if self._has_probe_failed:
                self._write_error = f"NATS does not accept writes ({error})"
            self._has_probe_failed = True
        else:
            self._write_error = ""
            self._has_probe_failed = self._is_storage_suspect = False

    # ---- writing ----

    async def wait_for_change(self, seconds: float) -> None:
        await wait_at_most(self._view.updated, seconds)

    async def _wait_for_bucket(self) -> None:
        """Give the bucket time to become available, if this gateway or NATS has just restarted."""
        if self._restored_at is not None:
            # The NATS servers may have restarted too, and need a few seconds to elect leaders.
            await self._loaded_event.wait()
        await self._writer.wait_for_restart()

    async def sync(self) -> None:
        try:
            async with asyncio.timeout(CHANGE_TIMEOUT):
                await self._wait_for_bucket()
                await self._writer.sync()
                self._require_synced()
                # `seen` also counts writes that expired or were purged, which never arrive.
                revision = min(self._follower.seen, self._view.received_revision)
                # Received entries are held back for as long as their change may be incomplete.
                await self._view.wait_until_applied(revision)
        except (TimeoutError, WatchInterrupted, NatsUnavailable, JetStreamError) as error:
            reason = str(error) or self.fault or f"timed out after {CHANGE_TIMEOUT:g} s"
            raise StateUnavailable(reason) from None

    async def has_quorum(self) -> bool:
        """Return whether the bucket is being read from the majority of its replicas."""
        # A bucket can keep its leader while JetStream as a whole cannot create consumers.
        if not self._follower.is_reading:
            return False
        try:
            description = await self._follower.kv.describe()
        except NatsUnavailable, JetStreamError:
            return False
        return jetstream.has_quorum(description)

    async def sync_with_quorum(self) -> None:
        """Like `sync`, but also raise StateUnavailable on the minority side of a NATS partition."""
        if not await self.has_quorum():
            raise StateUnavailable("the bucket has no leader with a quorum")
        await self.sync()

    async def write(self, record: Record, expect: int | None = None) -> Stored:
        for step in self._preparation_steps({key_of(record): record}):
            await step()
        return await self._run_change(
            key_of(record), lambda progress: self._write(record, expect, progress)
        )

    async def delete(self, key: str, expect: int | None = None) -> Stored | None:
        for step in self._preparation_steps({key: None}):
            await step()
        return await self._run_change(key, lambda progress: self._delete(key, expect, progress))

    async def commit(self, plan: ChangePlan, *, dry_run: bool = False) -> Committed:
        try:
            return await self._run_change(
                "", lambda progress: self._commit(plan, progress, dry_run, is_prepared=False)
            )
        except _Unprepared as unprepared:
            steps = unprepared.steps
        for step in steps:
            await step()
        return await self._run_change("", lambda progress: self._commit(plan, progress, dry_run))

    async def rehearse(self, plan: ChangePlan) -> Committed:
        """Check a change against the local state, without taking locks or contacting NATS.

        Raises the same errors as `commit`.
        """
        state = self.state
        change = state.effective_change(plan(state))
        for step in self._preparation_steps(change):
            await step()
        self._check_batch(state, change)
        review_change(state, {**change, **_implied(state, change)})
        return Committed(state.generation, state, change)

    async def past_write(self, revision: int, key: str | None = None) -> PastWrite | None:
        return await self._writer.past_write(revision, key)

    async def _run_change[T](self, key: str, change: Callable[[WriteProgress], Awaitable[T]]) -> T:
        progress = WriteProgress()
        # Serialize writes to a key, because concurrent writers would keep forcing each other to
        # retry.
        key_lock = self._key_locks.setdefault(key, asyncio.Lock())
        call = authorship()
        try:
            async with asyncio.timeout(CHANGE_TIMEOUT):
                await self._wait_for_bucket()
                async with (
                    self._tenants.admit(None if call is None else call.permissions.tenants),
                    key_lock,
                ):
                    await self._writer.wait_for_pause()
                    stored = await self._across_restart(change, progress)
        except Conflict, NameTaken:
            self._counters["conflicts"] += 1
            raise
        except (
            StateUnavailable,
            TimeoutError,
            WatchInterrupted,
            NatsUnavailable,
            JetStreamError,
        ) as error:
            self._counters["write_failures"] += 1
            if isinstance(error, TimeoutError) and progress.checking_seconds > CHANGE_TIMEOUT / 2:
                reason = (
                    f"checking the change took {progress.checking_seconds:.0f} s of the "
                    f"{CHANGE_TIMEOUT:g} s allowed; split it into smaller changes"
                )
                raise StateUnavailable(reason, sent=progress.sent) from None  # NATS is fine
            reason = str(error) or f"timed out after {CHANGE_TIMEOUT:g} s"
            # A lost bucket is reported by the follower, which clears the error once the bucket is
            # restored.
            self._write_error = "" if self._follower.needs_restore else reason
            self._is_storage_suspect |= progress.sent or isinstance(error, JetStreamError)
            if isinstance(error, JetStreamError) and error.code == _INCOMPLETE_BATCH:
                self._dropped_batches.append(time.monotonic())
            if self._is_disk_full():  # NATS only times out
                reason = f"the gateway's disk is full, so free up space on its machine ({reason})"
            raise StateUnavailable(reason, sent=progress.sent) from None
        self._write_error = ""
        self._is_storage_suspect = False
        return stored

    async def _across_restart[T](
        self, change: Callable[[WriteProgress], Awaitable[T]], progress: WriteProgress
    ) -> T:
        """Run a change, and repeat it if a restart of NATS interrupts it before it is sent."""
        try:
            return await change(progress)
        except StateUnavailable, WatchInterrupted, NatsUnavailable:
            if progress.sent or not self._writer.may_be_restarting:
                raise
        await self._writer.wait_for_restart()
        return await change(progress)

    async def _write(self, record: Record, expect: int | None, progress: WriteProgress) -> Stored:
        key, value = key_of(record), encode(record)
        deleted = 0
        holds_claim_lock = synced = prepared = False
        try:
            while True:
                try:
                    existing = self._existing_entry(key, expect)
                    exclusive = (
                        self._claims_new_names(record, existing)
                        or _is_guarded_tenant_write(key, record)
                        or _is_credential_by_token(key)
                    )
                    self._check(self._view.current() or self.state, {key: record})
                except Conflict, NameTaken, ChangeRefused:
                    if synced:
                        raise
                    # Sync and retry, because another gateway may have already removed the cause.
                    synced = await self._writer.sync()
                    continue
                if isinstance(existing, Stored) and existing.record == record:
                    if synced:
                        return existing
                    # Sync before skipping the write, because another gateway may have changed the
                    # record.
                    synced = await self._writer.sync()
                    continue
                self._review({key: record})
                if not prepared and self._prerequisites(
                    self._view.current() or self.state, {key: record}
                ):
                    prepared = True
                    await self._commit(
                        lambda now: self._prerequisites(now, {key: record}),
                        WriteProgress(),
                        dry_run=False,
                    )
                    continue
                if await self._write_implied({key: record}):
                    continue
                if exclusive and not holds_claim_lock:
                    await self._claim_lock.acquire()
                    holds_claim_lock = True
                    continue  # the state may have changed while waiting for the lock
                base = deleted if existing is None else existing.revision
                history = _history_headers(key, existing)
                # If the bucket is unchanged since our check, no other writer has claimed the names.
                headers = (
                    jetstream.put_headers(history, bucket_revision=self._follower.seen)
                    if exclusive
                    else jetstream.put_headers(history, key_revision=base)
                )
                try:
                    revision = await self._writer.send(key, value, headers, {key: record}, progress)
                except JetStreamError as rejection:
                    # If the key does not exist, its last write was a deletion.
                    deleted = await self._writer.catch_up(rejection) or deleted
                else:
                    self._record_generation(key, revision)
                    existing = self._view.entry_at(key)
                    if isinstance(existing, Stored) and existing.revision == revision:
                        return existing
                    # The record has already been overwritten, or has not been received yet.
                    digest_part = digest_part_of(key, revision, value)
                    return Stored(record, revision, time.time(), digest_part)
        finally:
            if holds_claim_lock:
                self._claim_lock.release()

    async def _delete(self, key: str, expect: int | None, progress: WriteProgress) -> Stored | None:
        await self._writer.sync()
        while True:
            existing = self._existing_entry(key, expect)
            bucket = self._follower.bucket
            if existing is None or bucket is None:
                return None
            self._check(self._view.current() or self.state, {key: None})
            self._review({key: None})
            if await self._write_implied({key: None}):
                continue
            history = _history_headers(key, existing)
            if _is_guarded_tenant_write(key, None):
                seen = self._follower.seen
                headers = jetstream.put_headers(jetstream.DELETION, history, bucket_revision=seen)
            elif kind_at(key).history == "kept":
                headers = jetstream.put_headers(
                    jetstream.DELETION, history, key_revision=existing.revision
                )
            else:
                headers = jetstream.delete_headers(bucket, history, key_revision=existing.revision)
            try:
                self._record_generation(
                    key,
                    await self._writer.send(
                        key, value=b"", headers=headers, change={key: None}, progress=progress
                    ),
                )
            except JetStreamError as rejection:
                await self._writer.catch_up(rejection)
            else:
                return existing if isinstance(existing, Stored) else None

    async def _commit(
        self, plan: ChangePlan, progress: WriteProgress, dry_run: bool, *, is_prepared: bool = True
    ) -> Committed:
        conflicts = own_pause = 0
        while True:
            await self._writer.sync()
            self._require_synced()
            state, seen = self._view.current(), self._follower.seen
            if state is None:
                await asyncio.sleep(CONFLICT_RETRY_DELAY)
                continue
            started = time.monotonic()
            change = state.effective_change(plan(state))
            change = {**self._prerequisites(state, change), **change}
            if not is_prepared and len(change) <= MAX_CHANGE:
                is_prepared = True
                if steps := self._preparation_steps(change):
                    raise _Unprepared(steps)
            exclusive = self._check_batch(state, change)
            # Add implied records after the checks, because the author may not have permission to
            # write them.
            if implied := _implied(state, change):
                for key in implied:
                    self._existing_entry(key, None)  # refuses to replace a newer record
                if len({*implied, *change}) > MAX_CHANGE and not dry_run:
                    # As for a single write, they may be stored ahead of the change, but only once
                    # it is known to be neither a preview nor unconfirmed.
                    review_change(state, {**change, **implied})
                    ahead = {
                        key: implied[key]
                        for key in islice(implied.keys() - change.keys(), MAX_CHANGE)
                    }
                    await self._writer.allow_batches()
                    try:
                        with without_authorship():
                            await self._writer.send_batch(state, ahead, seen, WriteProgress())
                    except JetStreamError as rejection:
                        await self._writer.catch_up(rejection)
                    continue
                # They go first, because the history names a change after its last record.
                change = {**dict.fromkeys(implied), **change, **implied}
                exclusive = True
            review_change(state, change)
            progress.checking_seconds += time.monotonic() - started
            if dry_run or not change:
                return Committed(state.generation, state, change)
            if len(change) > 1:
                await self._writer.allow_batches()
            try:
                revision = await self._writer.send_batch(
                    state, change, seen if exclusive else None, progress
                )
            except JetStreamError as rejection:
                await self._writer.catch_up(rejection)
                conflicts += 1
                if conflicts % _CONFLICTS_BEFORE_PAUSE == 0 and len(change) > 1:
                    own_pause = await self._writer.request_pause()
                await self._writer.wait_for_pause(own_pause)
            else:
                self._record_generation("", revision)
                return Committed(revision + state.generation_offset, state, change)

    def _preparation_steps(self, change: StateChange) -> list[PreparationStep]:
        state = self._view.current() or self.state
        return [step for each in self.preparations if (step := each(state, change)) is not None]

    def _review(self, change: StateChange) -> None:
        """Review a single write together with the records that it implies."""
        if authorship() is not None:
            state = self._view.current() or self.state
            review_change(state, {**change, **_implied(state, change)})

    async def _write_implied(self, change: StateChange) -> bool:
        """Write some of the records implied by a change. Return False if there are none."""

        def plan(state: ConfigState) -> StateChange:
            implied = _implied(state, change)
            count = MAX_CHANGE if len(implied) > _MAX_SINGLE_WRITES else 1
            return dict(islice(implied.items(), count))

        if not plan(self._view.current() or self.state):
            return False
        with without_authorship():
            await self._commit(plan, WriteProgress(), dry_run=False)
        return True

    def _prerequisites(self, state: ConfigState, change: StateChange) -> StateChange:
        return dict(chain.from_iterable(plan(state, change).items() for plan in self.prerequisites))

    def _check_batch(self, state: ConfigState, change: StateChange) -> bool:
        """Validate a change, and return whether it requires the entire bucket to be unchanged.

        This is the case if it adds or deletes a record, claims a name, or is made by a tenant.
        """
        if len(change) > MAX_CHANGE:
            raise ChangeRefused(
                "too_many_records",
                f"the change needs {len(change):,} records, but the limit is {MAX_CHANGE:,}; "
                "split it into smaller changes",
            )
        exclusive = any(_is_guarded_tenant_write(key, record) for key, record in change.items())
        # Parts are replaced only when no record lists them, and they may depend on each other.
        exclusive |= any(kind_at(key).is_part for key in change)
        claimed: dict[str, str] = {}
        for key, record in change.items():
            existing = self._existing_entry(key, None)
            exclusive |= (
                record is None
                or self._claims_new_names(record, existing, change)
                or existing is None
                or (
                    isinstance(existing, Stored)
                    and kind_at(key).is_exclusive(existing.record, record)
                )
            )
            for name in claims_of(record):
                if claimed.setdefault(name, key) != key:
                    raise NameTaken.claimed_by(name, claimed[name])
        self._check(state, change)
        return exclusive

    def _check(self, state: ConfigState, change: StateChange) -> None:
        if differing := state.effective_change(change):
            for check in self.checks:
                check(state, differing)

    def _record_generation(self, key: str, revision: int) -> None:
        """Record a write's generation on the current API call."""
        if (call := authorship()) is not None and not kind_at(key).is_part:
            call.generation = revision + self.state.generation_offset

    def _require_synced(self) -> None:
        """Raise StateUnavailable unless the local records are up to date."""
        if self.fault:
            raise StateUnavailable(self.fault)
        if self._view.replaced:
            raise StateUnavailable("the bucket is being reloaded")

    def _existing_entry(self, key: str, expect: int | None) -> Stored | Skipped | None:
        """Return the entry that a write would replace. Raises Conflict or StateUnavailable."""
        self._require_synced()
        existing = self._view.entry_at(key)
        revision = 0 if existing is None else existing.revision
        if is_newer(existing):
            raise NewerRecord(revision)
        if expect is not None and expect != revision:
            raise Conflict(revision)
        return existing

    def _claims_new_names(
        self, record: Record, existing: Stored | Skipped | None, replaced: Container[str] = ()
    ) -> bool:
        """Return whether a record claims new names. Raises NameTaken or StateUnavailable.

        Names held by the records whose keys are in `replaced` count as free.
        """
        claims = claims_of(record)
        if not claims:
            return False
        old_claims = claims_of(record_of(existing))
        key = key_of(record)
        kind_at(key).check_names(record, self.reserved)
        for name in claims:
            for holder in self._view.claimants(name):
                if holder != key and holder not in replaced:
                    raise NameTaken.claimed_by(name, holder)
        new = any(name not in old_claims for name in claims)
        if new and (newer := self.state.newer):
            raise StateUnavailable(
                f"a newer gateway version has written app records ({newer}) whose names this "
                "version cannot check: upgrade this gateway"
            )
        return new


def _implied(state: ConfigState, change: StateChange) -> StateChange:
    implied: dict[str, Record | None] = {}
    for hook in filter(None, (kind.implied for kind in linked_kinds())):
        records = hook(state, change)
        if shared := {key: implied[key] for key in records if key in implied}:
            # Build on the earlier hook's version, or one revocation would undo the other.
            records = hook(state.with_change(shared)[0], change)
        implied.update(records)
    return implied


def _is_guarded_tenant_write(key: str, record: Record | None) -> bool:
    """Return whether this is a tenant's write that requires the bucket to be unchanged.

    Without that condition, two concurrent writes could together exceed a quota, or leave rules
    behind for the next app with the same ID.
    """
    call = authorship()
    if call is None or call.permissions.can_access(None) or kind_at(key).is_part:
        return False
    return not kind_at(key).frees_quota(record)


def _is_credential_by_token(key: str) -> bool:
    """Return whether a concurrent revocation of the author's token must not miss this write."""
    call = authorship()
    return call is not None and bool(call.tokens) and kind_at(key).credential is not None


def _history_headers(key: str, existing: Stored | Skipped | None) -> dict[str, str]:
    call = None if kind_at(key).is_part else authorship()
    headers = jetstream.history_headers(0 if existing is None else existing.revision, call)
    return headers | jetstream.ROLLUP if kind_at(key).history == "none" else headers
