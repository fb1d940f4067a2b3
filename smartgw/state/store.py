"""Serves the shared state from memory, and writes changes to the JetStream bucket.

Claiming a name is a compare-and-swap on the bucket's last revision, so two gateways can never
assign the same name and no separate claim record is needed. A change to several records is written
as one atomic batch. Every change takes the same path, `_store`, which asks `decision.decide`.
"""

import asyncio
import heapq
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

from smartgw.base.reserved_names import Reserved
from smartgw.state import jetstream
from smartgw.state.config_state import (
    ConfigState,
    StateChange,
    Stored,
    is_newer,
)
from smartgw.state.credentials import credential_of
from smartgw.state.decision import Decision, decide, depends_on_others, implied_records
from smartgw.state.interface import (
    MAX_CHANGE,
    ChangePlan,
    ChangeRefused,
    ChangeRules,
    Committed,
    Conflict,
    Intent,
    NameTaken,
    PastWrite,
    PreparationStep,
    StateUnavailable,
)
from smartgw.state.jetstream import JetStreamError
from smartgw.state.keyvalue import NatsRequester, ResponseLost
from smartgw.state.kinds import Record, describe_key, key_of, kind_at
from smartgw.state.problems import (
    CHANGE_NOT_APPLIED,
    CHANGES_BLOCKED,
    HOSTNAME_CONFLICT,
    NATS_DEGRADED,
    step_to_unblock,
)
from smartgw.state.pruning import prune_deletions
from smartgw.state.quorum import TOO_FEW_SERVERS, LostQuorum
from smartgw.state.tenant_queue import TenantQueue
from smartgw.state.view import OnChange, StateCache
from smartgw.state.watcher import BucketFollower, WatchInterrupted, bucket_lost
from smartgw.state.writer import CONFLICT_RETRY_DELAY, BucketWriter, WriteProgress
from smartgw.telemetry.problem import Finding
from smartgw_hosts.nats_client.client import NatsClient, NatsUnavailable
from smartgw_hosts.shell import shell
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


@dataclass(frozen=True, slots=True)
class _Request:
    """A change to store.

    Attributes:
        key: The key of a write or a deletion, or "" for a commit. A change with a key reads no
            other record, needs no atomic batch, and runs concurrently with those of other keys.
        is_optimistic: Whether to decide without first asking NATS for the latest revision. A
            conflict or a refusal then starts a second attempt that does ask.
        is_prepared: Whether `ChangeRules.preparations` have run.
    """

    plan: ChangePlan
    intent: Intent
    key: str = ""
    dry_run: bool = False
    is_optimistic: bool = False
    is_prepared: bool = False


class _Unprepared(Exception):
    """A change has to release its locks and run these steps first."""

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
        self.rules = ChangeRules()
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
        self._key_locks: WeakValueDictionary[tuple[str, bool], asyncio.Lock] = WeakValueDictionary()
        self._tenants = TenantQueue()
        self._revoking_tenants = TenantQueue()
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
                "next": step_to_unblock(reason),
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
                "next": shell(
                    t"On a gateway's machine: smartgw debug buckets set --replicas {self._replicas}"
                ),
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

    async def prune_history(self) -> None:
        """Discard the versions of records that were deleted long ago. Call it regularly."""
        with suppress(NatsUnavailable, JetStreamError):  # the next call continues
            await prune_deletions(self._follower, self._writer)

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

    async def write(self, record: Record, expect: int | None = None, *, intent: Intent) -> Stored:
        request = replace(self._single(key_of(record), record, expect, intent), is_optimistic=True)
        return (await self._change(request)).entry_of(record, self.state, time.time())

    async def delete(self, key: str, expect: int | None = None, *, intent: Intent) -> Stored | None:
        committed = await self._change(self._single(key, None, expect, intent))
        return committed.before.stored(key)

    async def commit(self, plan: ChangePlan, intent: Intent, *, dry_run: bool = False) -> Committed:
        return await self._change(_Request(plan, intent, dry_run=dry_run))

    async def rehearse(self, plan: ChangePlan, intent: Intent) -> Committed:
        """Like a dry run of `commit`, but on the local state, without locks or NATS."""
        state = self.state
        change = state.effective_change(plan(state))
        for step in self._preparation_steps(state, change, intent):
            await step()
        decision = decide(state, change, intent, self.rules, self.reserved)
        return Committed(state.generation, state, decision.change)

    async def past_write(self, revision: int, key: str | None = None) -> PastWrite | None:
        return await self._writer.past_write(revision, key)

    def _single(
        self, key: str, record: Record | None, expect: int | None, intent: Intent
    ) -> _Request:
        """Return the request to write or delete one record."""

        def plan(state: ConfigState) -> StateChange:
            existing = state.records.get(key)
            revision = 0 if existing is None else existing.revision
            if expect not in (None, revision) and not is_newer(existing):  # `decide` reports that
                raise Conflict(revision)
            return {key: record}

        # A rotation does not count. It can be repeated without end, and would starve large changes.
        if credential_of(self.state.record(key)) is not None and credential_of(record) is None:
            intent = replace(intent, revokes=True)
        return _Request(plan, intent, key)

    async def _change(self, request: _Request) -> Committed:
        try:
            return await self._in_turn(request)
        except _Unprepared as unprepared:
            steps = unprepared.steps
        for step in steps:
            await step()
        return await self._in_turn(replace(request, is_prepared=True))

    async def _in_turn(self, request: _Request) -> Committed:
        """Store a change when its turn has come, and report any failure of NATS as unavailable."""
        progress = WriteProgress()
        try:
            async with asyncio.timeout(CHANGE_TIMEOUT):
                await self._wait_for_bucket()
                async with self._turn(request):
                    committed = await self._across_restart(request, progress)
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
        return committed

    @asynccontextmanager
    async def _turn(self, request: _Request) -> AsyncIterator[None]:
        """Wait for the changes that go first. Revocations wait only for each other."""
        intent = request.intent
        tenants = self._revoking_tenants if intent.revokes else self._tenants
        # Concurrent writes to a key would keep forcing each other to retry, and so would commits.
        lock = self._key_locks.setdefault((request.key, intent.revokes), asyncio.Lock())
        async with tenants.admit(intent.permissions.tenants), lock:
            if not intent.revokes:
                await self._writer.wait_for_pause()
            yield

    async def _across_restart(self, request: _Request, progress: WriteProgress) -> Committed:
        """Store a change, and repeat it if a restart of NATS interrupts it before it is sent."""
        try:
            return await self._store(request, progress)
        except StateUnavailable, WatchInterrupted, NatsUnavailable:
            if progress.sent or not self._writer.may_be_restarting:
                raise
        await self._writer.wait_for_restart()
        return await self._store(request, progress)

    async def _store(self, request: _Request, progress: WriteProgress) -> Committed:
        """Decide on a change and send it, until no concurrent write gets in between."""
        must_sync, may_wait = not request.is_optimistic, not request.intent.revokes
        needs_claim_lock = bool(request.key) and may_wait
        conflicts = own_pause = 0
        async with AsyncExitStack() as locks:
            while True:
                state, seen = await self._latest(must_sync=must_sync)
                try:
                    decision = self._decide(state, request, progress)
                except Conflict, NameTaken, ChangeRefused:
                    if must_sync:
                        raise
                    decision = None
                if decision is None or not (decision.change or must_sync):
                    must_sync = True  # another gateway may have just changed the outcome
                    continue
                if request.dry_run or not decision.change:
                    return Committed(state.generation, state, decision.change)
                if await self._store_ahead(state, request, decision):
                    continue
                if decision.is_exclusive and needs_claim_lock:
                    # Of concurrent writes that need an unchanged bucket, only one would succeed.
                    await locks.enter_async_context(self._claim_lock)
                    needs_claim_lock = False
                    if self._view.current() is not state:
                        continue
                try:
                    return await self._send(state, seen, request, decision, progress)
                except JetStreamError as rejection:
                    revision = await self._writer.catch_up(rejection)
                if request.key and not decision.is_exclusive:
                    progress.deleted_at = revision or progress.deleted_at
                conflicts += 1
                if conflicts % _CONFLICTS_BEFORE_PAUSE == 0 and len(decision.change) > 1:
                    own_pause = await self._writer.request_pause()
                if may_wait:
                    await self._writer.wait_for_pause(own_pause)

    async def _latest(self, *, must_sync: bool) -> tuple[ConfigState, int]:
        """Return the state with all received writes, and the bucket's revision at that state."""
        while True:
            if must_sync:
                await self._writer.sync()
            self._require_synced()
            if (state := self._view.current()) is not None:
                return state, self._follower.seen
            await asyncio.sleep(CONFLICT_RETRY_DELAY)

    def _decide(self, state: ConfigState, request: _Request, progress: WriteProgress) -> Decision:
        started, intent = time.monotonic(), request.intent
        change = state.effective_change(request.plan(state))
        if request.key and not change:
            return Decision()  # a dry run goes on to its next write
        if not request.is_prepared and (steps := self._preparation_steps(state, change, intent)):
            raise _Unprepared(steps)
        decision = decide(state, change, intent, self.rules, self.reserved)
        progress.checking_seconds += time.monotonic() - started
        return decision

    def _preparation_steps(
        self, state: ConfigState, change: StateChange, intent: Intent
    ) -> list[PreparationStep]:
        hooks = self.rules.preparations if len(change) <= MAX_CHANGE else ()
        return [step for hook in hooks if (step := hook(state, change, intent)) is not None]

    async def _store_ahead(self, state: ConfigState, request: _Request, decision: Decision) -> bool:
        """Store some of what an accepted change needs but has no room for, as a change of its own.

        Returns False if there is nothing of the kind.
        """
        if len(decision.change) <= (1 if request.key else MAX_CHANGE):
            return False
        intent = request.intent
        change = decision.requested

        def prerequisites(latest: ConfigState) -> StateChange:
            return self.rules.prerequisites_of(latest, change, intent)

        def implied(latest: ConfigState) -> StateChange:
            records = latest.effective_change(implied_records(latest, change, intent))
            # Deletions go last, because another implied record may be derived from a deleted one.
            keys = sorted(
                (key for key in records if key not in change), key=lambda key: records[key] is None
            )
            count = MAX_CHANGE if len(keys) > _MAX_SINGLE_WRITES else 1
            return {key: records[key] for key in keys[:count]}

        if request.key and decision.prerequisites:
            ahead = _Request(prerequisites, intent, is_prepared=True)
        elif implied(state):
            ahead = _Request(implied, replace(intent, author=None), is_prepared=True)
        else:
            return False
        await self._store(ahead, WriteProgress())
        return True

    async def _send(
        self,
        state: ConfigState,
        seen: int,
        request: _Request,
        decision: Decision,
        progress: WriteProgress,
    ) -> Committed:
        """Send an accepted change. Raises JetStreamError if it conflicts with another."""
        change, is_commit = decision.change, not request.key
        is_exclusive = decision.is_exclusive or (
            is_commit and (bool(decision.implied) or depends_on_others(state, change))
        )
        author = None if kind_at(request.key).is_part else request.intent.author
        # A rollback of a commit needs all of its records.
        trimmed = set() if is_commit else set(change)
        if request.intent.purges_credentials:
            trimmed.update(key for key in change if change[key] is None and kind_at(key).credential)
        revision = await self._writer.send_batch(
            state,
            change,
            author,
            progress,
            seen=seen if is_exclusive else None,
            trimmed=trimmed,
        )
        generation = revision + state.generation_offset
        if author is not None:
            author.generation = generation
        return Committed(generation, state, change)

    def _require_synced(self) -> None:
        """Raise StateUnavailable unless the local records are up to date."""
        if self.fault:
            raise StateUnavailable(self.fault)
        if self._view.replaced:
            raise StateUnavailable("the bucket is being reloaded")
