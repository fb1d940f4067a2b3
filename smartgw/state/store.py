"""Serves the shared state from memory, and writes changes to the JetStream bucket (7.5).

Claiming a name is a compare-and-swap on the bucket's last revision, so two gateways can never
assign the same name and no separate claim record is needed. A change to several records is written
as one atomic batch (16.2).
"""

import asyncio
import heapq
import random
import secrets
import time
from collections.abc import Awaitable, Callable, Container, Iterator
from dataclasses import dataclass
from itertools import chain, islice
from typing import Final, TypeVar
from weakref import WeakValueDictionary

from smartgw.base.reserved_names import Reserved
from smartgw.base.telemetry.problem import PartFault
from smartgw.state import jetstream
from smartgw.state.desired import (
    Desired,
    Skipped,
    StateChange,
    Stored,
    is_newer,
    mark_of,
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
    PastWrite,
    Prerequisite,
    StateUnavailable,
    authorship,
    without_authorship,
)
from smartgw.state.jetstream import JetStreamError
from smartgw.state.keyvalue import AnswerLost, BusRequests, KeyValue
from smartgw.state.kinds import Record, all_kinds, claims_of, encode, key_of, kind_at, subject_of
from smartgw.state.problems import (
    HOSTNAME_CONFLICT,
    STATE_DOWN,
    STATE_UNREADABLE,
    STATE_UNREPLICATED,
)
from smartgw.state.tenant_queue import TenantQueue
from smartgw.state.view import TURN, OnChange, StateCache
from smartgw.state.watcher import BucketFollower, Lost, bucket_lost
from smartgw_hosts.bus.client import Bus, BusAway
from smartgw_hosts.tasks import wait_at_most

ANSWER_TIMEOUT: Final = 2.0
"""The timeout in seconds for the response to a single write."""
LONGEST: Final = 8.0
"""The timeout in seconds for a change, including retries, before it fails as unavailable."""
_MOST_SENT: Final = 32
"""The limit on concurrent writes, so that response times do not include a long queue."""
UNDER_WAY: Final = 0.02
"""Seconds to let a concurrent write to the same key complete before retrying."""
SHOWN_RECORDS: Final = 3
"""The number of records to name in a problem message."""
SHOWN: Final = 20
"""How often to poll for a write whose response was lost, over one more response timeout."""
_UNCONFIRMED: Final = 512 << 10
"""Bytes of a batch to send before waiting for an acknowledgment. The client buffers 1 MiB."""
_LOST_BEFORE_TURN: Final = 2
"""The number of conflicts after which a batch asks other writers to pause."""

T = TypeVar("T")


@dataclass(slots=True)
class _Way:
    """The progress of a change. Once `sent` is true, it may be stored even if the call fails."""

    sent: bool = False


class Store:
    """Implements `StateStore` on a JetStream bucket. Create it before starting the NATS client.

    Args:
        nats: A dedicated connection, so that reading a large state does not delay heartbeats.
        inbox: This gateway's subject for responses.
        reconcile: The interval in seconds between full reads of the bucket.
        on_change: See `StateCache`.
        on_loaded: See `StateCache`.
        on_absent: See `BucketFollower`.
    """

    def __init__(
        self,
        bus: Bus,
        inbox: str,
        *,
        bucket: str,
        replicas: int,
        reconcile: float,
        reserved: Reserved,
        on_change: OnChange,
        on_loaded: Callable[[], None] = lambda: None,
        on_absent: Callable[[], None] | None = None,
    ) -> None:
        self.reserved = reserved
        self.checks: list[ChangeCheck] = []
        self.prerequisites: list[Prerequisite] = []
        self._bus = bus
        self._name = bucket
        self._replicas = replicas
        self.requests = BusRequests(bus, f"{inbox}.r")
        self._kv = KeyValue(self.requests, bucket, timeout=ANSWER_TIMEOUT)
        self._read = asyncio.Event()
        self._on_loaded = on_loaded
        self._view = StateCache(on_change, self._loaded, lambda: self._follower.behind)
        self._follower = BucketFollower(
            bus,
            self.requests,
            inbox=f"{inbox}.p",
            bucket=bucket,
            replicas=replicas,
            taker=self._view,
            reconcile=reconcile,
            on_absent=on_absent,
        )
        self._restored_at: float | None = None
        self._claiming = asyncio.Lock()
        self._sending = asyncio.Semaphore(_MOST_SENT)
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._tenants = TenantQueue()
        self._write_fault = ""
        self._counters = dict.fromkeys(("writes", "conflicts", "write_failures"), 0)

    def restore(self, desired: Desired, at: float) -> None:
        """Apply a state that was saved to disk at Unix time `saved_at`. Call this
        before `start`.
        """
        self._view.restore(desired)
        self._restored_at = at

    def start(self) -> None:
        """Start watching the bucket in the background."""
        self._follower.start()

    async def stop(self) -> None:
        """Stop watching the bucket. The NATS connection stays open."""
        await self._follower.stop()
        self._view.stop()

    def _loaded(self) -> None:
        self._read.set()
        self._on_loaded()

    def on_bus(self, connected: bool) -> None:
        """Handle a change in the NATS connection state."""
        if not connected:
            self.requests.lost()
            self._follower.disconnected()

    def lift(self, lift: int) -> None:
        self._view.lift(lift)

    # ---- reading ----

    @property
    def desired(self) -> Desired:
        return self._view.desired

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
    def age(self) -> float | None:
        if self.live:
            return 0.0
        if self._follower.lost_at is not None:
            return time.monotonic() - self._follower.lost_at
        return None if self._restored_at is None else max(0.0, time.time() - self._restored_at)

    @property
    def bus_time(self) -> float | None:
        offset = self._follower.kv.clock_offset
        return None if offset is None else time.monotonic() + offset

    @property
    def counters(self) -> dict[str, int]:
        """The change, read and write counters for metrics."""
        return {**self._view.counters, **self._follower.counters, **self._counters}

    def faults(self) -> Iterator[PartFault]:
        """Yield the current findings about the bucket and its records."""
        desired, age, bucket = self.desired, self.age, self._follower.bucket
        if self._follower.needs_restore:
            effect = "Apps are served from the gateways' own copies, and changes are rejected."
            yield bucket_lost(self._name, self.fault, effect)
        elif why := self.fault or self._write_fault:
            old = f" from {age:.0f} s ago" if age else ""
            effect = f"Apps are served from the last known state{old}, and changes are rejected."
            step = "Check that most NATS servers are up. On a gateway's machine: smartgw buckets"
            facts: dict[str, object] = {"why": why, "effect": effect, "next": step}
            yield PartFault(STATE_DOWN, facts)
        if desired.skipped:
            some = ", ".join(map(subject_of, heapq.nsmallest(SHOWN_RECORDS, desired.unreadable)))
            more = ", ..." if desired.skipped > SHOWN_RECORDS else ""
            facts = {"count": desired.skipped, "records": some + more}
            yield PartFault(STATE_UNREADABLE, facts)
        if desired.contested:
            yield PartFault(HOSTNAME_CONFLICT, {"count": desired.contested})
        if bucket is not None and bucket.replicas < self._replicas:
            facts = {"there": bucket.replicas, "wanted": self._replicas, "bucket": self._name}
            yield PartFault(STATE_UNREPLICATED, facts)

    # ---- writing ----

    async def changed(self, seconds: float) -> None:
        await wait_at_most(self._view.news, seconds)

    async def look(self) -> None:
        if self.fault:
            raise StateUnavailable(self.fault)
        try:
            async with asyncio.timeout(LONGEST):
                await self._look()
                # Received entries are applied after a short delay.
                await self._view.in_force(self._follower.seen, ANSWER_TIMEOUT)
        except (TimeoutError, Lost, BusAway, JetStreamError) as error:
            raise StateUnavailable(str(error) or f"timed out after {LONGEST:g} s") from None

    async def write(self, record: Record, expect: int | None = None) -> Stored:
        return await self._counted(key_of(record), lambda way: self._write(record, expect, way))

    async def delete(self, key: str, expect: int | None = None) -> Stored | None:
        return await self._counted(key, lambda way: self._delete(key, expect, way))

    async def commit(self, plan: ChangePlan, *, dry_run: bool = False) -> Committed:
        return await self._counted("", lambda way: self._commit(plan, way, dry_run))

    async def past(self, revision: int, key: str | None = None) -> PastWrite | None:
        subject, question = jetstream.past_question(self._name, revision, key)
        try:
            async with self._sending:
                return jetstream.past_of(self._name, await self._kv.call(subject, question))
        except (BusAway, JetStreamError) as error:
            if isinstance(error, JetStreamError) and error.code == jetstream.NO_MESSAGE:
                return None
            raise StateUnavailable(self.fault or f"{subject}: {error}") from None

    async def _counted(self, key: str, change: Callable[[_Way], Awaitable[T]]) -> T:
        way = _Way()
        # Serialize writes to a key, because concurrent writers would keep forcing each other to
        # retry.
        turn = self._turns.setdefault(key, asyncio.Lock())
        by = authorship()
        try:
            async with asyncio.timeout(LONGEST):
                if self._restored_at is not None:
                    # The NATS servers may have restarted too, and need a few seconds to elect
                    # leaders.
                    await self._read.wait()
                async with self._tenants.turn(None if by is None else by.rights.tenants), turn:
                    await self._give_way()
                    stored = await change(way)
        except (Conflict, NameTaken):
            self._counters["conflicts"] += 1
            raise
        except (StateUnavailable, TimeoutError, Lost, BusAway, JetStreamError) as error:
            self._counters["write_failures"] += 1
            reason = str(error) or f"timed out after {LONGEST:g} s"
            # The follower reports a lost bucket, and stops doing so once it is restored.
            self._write_fault = "" if self._follower.needs_restore else reason
            raise StateUnavailable(reason, sent=way.sent) from None
        self._write_fault = ""
        return stored

    async def _write(self, record: Record, expect: int | None, way: _Way) -> Stored:
        key, value = key_of(record), encode(record)
        deleted = 0
        claiming = fresh = prepared = False
        try:
            while True:
                try:
                    found = self._found(key, expect)
                    alone = self._claims(record, found) or _by_tenant(key, record)
                    self._check(self._view.current() or self.desired, {key: record})
                except (Conflict, NameTaken, ChangeRefused):
                    if fresh:
                        raise
                    # Sync and retry, because another gateway may have already removed the cause.
                    fresh = await self._look()
                    continue
                if isinstance(found, Stored) and found.record == record:
                    if fresh:
                        return found
                    # Sync before skipping the write, because another gateway may have changed the
                    # record.
                    fresh = await self._look()
                    continue
                if not prepared and self._prerequisites(
                    self._view.current() or self.desired, {key: record}
                ):
                    prepared = True
                    await self._commit(
                        lambda now: self._prerequisites(now, {key: record}), _Way(), dry_run=False
                    )
                    continue
                if await self._write_implied({key: record}):
                    continue
                if alone and not claiming:
                    await self._claiming.acquire()
                    claiming = True
                    continue  # the state may have changed while waiting for the lock
                base = deleted if found is None else found.revision
                history = _history(key, found)
                # If the bucket is unchanged since our check, no other writer has claimed the names.
                headers = (
                    jetstream.put_headers(history, of_bucket=self._follower.seen)
                    if alone
                    else jetstream.put_headers(history, of_key=base)
                )
                try:
                    revision = await self._send(key, value, headers, {key: record}, way)
                except JetStreamError as refused:
                    # If the key does not exist, its last write was a deletion.
                    deleted = await self._catch_up(refused) or deleted
                else:
                    self._credit(key, revision)
                    found = self._view.at(key)
                    if isinstance(found, Stored) and found.revision == revision:
                        return found
                    # The record has already been overwritten, or has not been received yet.
                    mark = mark_of(key, revision, value)
                    return Stored(record, revision, time.time(), mark)
        finally:
            if claiming:
                self._claiming.release()

    async def _delete(self, key: str, expect: int | None, way: _Way) -> Stored | None:
        await self._look()
        while True:
            found = self._found(key, expect)
            bucket = self._follower.bucket
            if found is None or bucket is None:
                return None
            self._check(self._view.current() or self.desired, {key: None})
            if await self._write_implied({key: None}):
                continue
            history = _history(key, found)
            if _by_tenant(key, None):
                seen = self._follower.seen
                headers = jetstream.put_headers(jetstream.DELETION, history, of_bucket=seen)
            elif kind_at(key).history == "kept":
                headers = jetstream.put_headers(jetstream.DELETION, history, of_key=found.revision)
            else:
                headers = jetstream.delete_headers(bucket, history, of_key=found.revision)
            try:
                self._credit(
                    key,
                    await self._send(key, value=b"", headers=headers, change={key: None}, way=way),
                )
            except JetStreamError as refused:
                await self._catch_up(refused)
            else:
                return found if isinstance(found, Stored) else None

    async def _commit(self, plan: ChangePlan, way: _Way, dry_run: bool) -> Committed:
        lost = mine = 0
        while True:
            await self._look()
            self._followed()
            desired, seen = self._view.current(), self._follower.seen
            if desired is None:
                await asyncio.sleep(UNDER_WAY)
                continue
            change = desired.differing(plan(desired))
            change = {**self._prerequisites(desired, change), **change}
            alone = self._check_whole(desired, change)
            # Added after the checks, because the author need not have the right to write these.
            if implied := _implied(desired, change):
                change = {**change, **implied}
                alone = True
            if dry_run or not change:
                return Committed(desired.generation, desired, change)
            if len(change) > 1:
                await self._allow_batches()
            try:
                revision = await self._send_batch(desired, change, seen if alone else None, way)
            except JetStreamError as refused:
                await self._catch_up(refused)
                lost += 1
                if lost % _LOST_BEFORE_TURN == 0 and len(change) > 1:
                    mine = await self._ask_for_turn()
                await self._give_way(mine)
            else:
                self._credit("", revision)
                return Committed(revision + desired.lift, desired, change)

    async def _write_implied(self, change: StateChange) -> bool:
        """Write one of the records that a change implies. Return False if there are none."""

        def plan(desired: Desired) -> StateChange:
            return dict(islice(_implied(desired, change).items(), 1))

        if not plan(self._view.current() or self.desired):
            return False
        with without_authorship():
            await self._commit(plan, _Way(), dry_run=False)
        return True

    def _prerequisites(self, desired: Desired, change: StateChange) -> StateChange:
        return dict(
            chain.from_iterable(plan(desired, change).items() for plan in self.prerequisites)
        )

    async def _ask_for_turn(self) -> int:
        """Ask all other writers to pause, and return the revision of that request."""
        headers = jetstream.put_headers(jetstream.DELETION)
        return await self._send(
            key=TURN, value=b"", headers=headers, change={TURN: None}, way=_Way()
        )

    async def _give_way(self, mine: int = 0) -> None:
        """Wait for another writer's current pause request to end, but not for any later request."""
        turn = self._view.turn
        while turn not in (0, mine) and self._view.turn == turn:  # noqa: ASYNC110
            await asyncio.sleep(UNDER_WAY)

    def _check_whole(self, desired: Desired, change: StateChange) -> bool:
        """Validate a change, and return whether it requires the entire bucket to be unchanged.

        This is the case if it adds or deletes a record, claims a name, or is made by a tenant.
        """
        if len(change) > MAX_CHANGE:
            message = (
                f"the change needs {len(change):,} records, but the limit is {MAX_CHANGE:,}; "
                "split it into smaller changes"
            )
            raise ChangeRefused("too_many_records", message)
        alone = any(_by_tenant(key, record) for key, record in change.items())
        # Parts are replaced only when no record lists them, and they may depend on each other.
        alone |= any(kind_at(key).is_part for key in change)
        claimed: dict[str, str] = {}
        for key, record in change.items():
            found = self._found(key, None)
            alone |= record is None or self._claims(record, found, change) or found is None
            for name in claims_of(record):
                if claimed.setdefault(name, key) != key:
                    raise NameTaken.by(name, claimed[name])
        self._check(desired, change)
        return alone

    def _check(self, desired: Desired, change: StateChange) -> None:
        if differing := desired.differing(change):
            for check in self.checks:
                check(desired, differing)

    async def _allow_batches(self) -> None:
        try:
            if await self._follower.allow_batches():
                return
            why = "this requires nats-server 2.12 or later"
        except (BusAway, JetStreamError) as error:
            why = (
                f"set allow_atomic on the stream KV_{self._name}; the gateway failed to set it "
                f"({error})"
            )
        raise StateUnavailable(f"the bucket does not support atomic batches: {why}")

    async def _send_batch(
        self, before: Desired, change: StateChange, seen: int | None, way: _Way
    ) -> int:
        """Write a batch, and return its last revision once it is applied locally.

        The write requires the bucket to be at revision `seen`. If `seen` is None, it only requires
        the changed records to be as they are in `before`.
        """
        bucket, batch, unconfirmed = self._follower.bucket, secrets.token_hex(12), 0
        assert bucket is not None, "the bucket must have been read before a write"
        for place, (key, record) in enumerate(change.items(), 1):
            found, last = before.records.get(key), place == len(change)
            replaces = 0 if found is None else found.revision
            value = b"" if record is None else encode(record)
            headers = jetstream.put_headers(
                jetstream.DELETION if record is None else {},
                jetstream.history_fields(replaces, authorship() if last else None),
                jetstream.batch_fields(batch, place, len(change)),
                of_key=replaces if seen is None else None,
                of_bucket=seen if place == 1 else None,
            )
            if last:
                break
            subject = f"{bucket.writes}{key}"
            unconfirmed += len(subject) + len(headers) + len(value)
            if place == 1 or unconfirmed > _UNCONFIRMED:
                unconfirmed = 0
                delivery = await self.requests.ask(subject, value, headers=headers)
                if delivery.payload:  # the payload is empty on success
                    jetstream.answer(delivery.payload)
                    raise StateUnavailable("batches need nats-server 2.12 or later")
            elif not self._bus.publish(subject, value, headers=headers):
                raise BusAway("no connection to NATS")
        return await self._send(key, value, headers, change, way)

    def _credit(self, key: str, revision: int) -> None:
        """Record the generation that a write produced on the current API call."""
        if (by := authorship()) is not None and not kind_at(key).is_part:
            by.generation = revision + self.desired.lift

    async def _send(
        self, key: str, value: bytes, headers: bytes, change: StateChange, way: _Way
    ) -> int:
        """Write a change's last record, and return its revision once it is applied locally."""
        before, bucket = self._view.at(key), self._follower.bucket
        assert bucket is not None, "the bucket must have been read before a write"
        try:
            async with self._sending:
                way.sent = True
                revision = await self._kv.put(key, value, headers, prefix=bucket.writes)
        except AnswerLost as lost:
            # The write may have been stored, in which case the watcher will receive it.
            shown = await self._shown(key, change, 0 if before is None else before.revision)
            if shown is None:
                raise StateUnavailable(str(lost), sent=True) from None
            return shown
        except BusAway:
            way.sent = False
            raise
        except JetStreamError as refused:
            # A malformed response does not show whether the write was stored.
            way.sent = not refused.code
            raise
        self._counters["writes"] += 1
        await self._view.in_force(revision, ANSWER_TIMEOUT)
        return revision

    async def _shown(self, key: str, change: StateChange, base: int) -> int | None:
        for _ in range(SHOWN):
            await asyncio.sleep(ANSWER_TIMEOUT / SHOWN)
            if self.desired.differing(change):
                continue
            found = self.desired.records.get(key)
            if found is None and self.live:
                return self.desired.revision
            if isinstance(found, Stored) and found.revision > base:
                return found.revision
        return None

    async def _look(self) -> bool:
        """Wait until all earlier writes have been received. Always returns True."""
        if not self.fault:
            await self._follower.reach((await self._follower.kv.info()).revision)
        return True

    async def _catch_up(self, refused: JetStreamError) -> int:
        """Wait for the write that caused a conflict. Return its revision, or 0 if it is unknown."""
        if refused.last is not None:
            await self._follower.reach(refused.last)
            return refused.last
        if refused.code not in jetstream.WRONG_SEQUENCE:
            raise refused
        # A NATS cluster reports no revision while the other write is still replicating.
        await asyncio.sleep(UNDER_WAY * random.uniform(0.5, 1.5))
        await self._look()
        return 0

    def _followed(self) -> None:
        """Raise StateUnavailable unless the local records are up to date."""
        if self.fault:
            raise StateUnavailable(self.fault)
        if self._view.replaced:
            raise StateUnavailable("the bucket is being reloaded")

    def _found(self, key: str, expect: int | None) -> Stored | Skipped | None:
        """Return the entry that a write would replace. Raises Conflict or StateUnavailable."""
        self._followed()
        found = self._view.at(key)
        revision = 0 if found is None else found.revision
        if is_newer(found) or (expect is not None and expect != revision):
            raise Conflict(revision)
        return found

    def _claims(
        self, record: Record, found: Stored | Skipped | None, replaced: Container[str] = ()
    ) -> bool:
        """Return whether a record claims new names. Raises NameTaken or StateUnavailable.

        Names held by the records whose keys are in `replaced` count as free.
        """
        claims = claims_of(record)
        if not claims:
            return False
        had = claims_of(record_of(found))
        key = key_of(record)
        kind_at(key).check_names(record, self.reserved)
        for name in claims:
            for holder in self._view.claimants(name):
                if holder != key and holder not in replaced:
                    raise NameTaken.by(name, holder)
        new = any(name not in had for name in claims)
        if new and (newer := self.desired.newer):
            raise StateUnavailable(
                f"a newer gateway version has written app records ({newer}) whose names this "
                "version cannot check: upgrade this gateway"
            )
        return new


def _implied(desired: Desired, change: StateChange) -> StateChange:
    hooks = filter(None, (kind.implied for kind in all_kinds()))
    return dict(chain.from_iterable(hook(desired, change).items() for hook in hooks))


def _by_tenant(key: str, record: Record | None) -> bool:
    """Return whether this is a tenant's write that requires the bucket to be unchanged.

    Without that condition, two concurrent writes could together exceed a quota, or leave rules
    behind for the next app with the same ID.
    """
    by = authorship()
    if by is None or by.rights.sees(None) or kind_at(key).is_part:
        return False
    return not kind_at(key).frees_quota(record)


def _history(key: str, found: Stored | Skipped | None) -> dict[str, str]:
    by = None if kind_at(key).is_part else authorship()
    fields = jetstream.history_fields(0 if found is None else found.revision, by)
    return fields | jetstream.ROLLUP if kind_at(key).history == "none" else fields
