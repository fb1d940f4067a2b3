"""Connects the pool of direct hosts to NATS: feeds it inputs, and executes its actions.

The pool is a state machine that decides which hosts are healthy, and this module does its I/O. It
publishes nothing. No message, verification or exception can stop its loops.

- A verification challenges a host to prove at its address that it has its key. The pool requests it
  with a ticket number, and invalidates the ticket if it no longer wants the result, the verdict.
- A lease is the time for which a host stays healthy without a heartbeat. Before the pool lets one
  expire, it requests a PING to confirm that NATS works.
- A stall is a period in which this process did not run, and may have missed heartbeats.
- NATS is degraded while one of its servers may be unreachable or partitioned.
- `claims` is the content of a host's message. It has a `description` unless the host is leaving.
"""

import asyncio
import logging
import math
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from smartgw.features.hosts.registry.anomalies import ClockSkewTracker, Duplicates
from smartgw.features.hosts.registry.pool import Pool
from smartgw.features.hosts.registry.records import (
    Action,
    HostRecord,
    Ignored,
    KnownHost,
    PingNats,
    Remove,
    Update,
    Verify,
)
from smartgw_hosts.nats_client.client import NatsClient, NatsUnavailable
from smartgw_hosts.nats_client.queue import Delivery, Job
from smartgw_hosts.protocol import messages
from smartgw_hosts.protocol.challenge import Proof, Verdict
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.messages import Message, RejectionReason, SignedMessage
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import Tasks
from smartgw_hosts.ticks import until_tick
from smartgw_hosts.token_bucket import TokenBucket

MAX_CONCURRENT_VERIFICATIONS: Final = 64
"""Maximum number of concurrent verifications, so that 10,000 new hosts do not delay requests."""
VERIFICATION_RATE: Final = 400.0
"""Maximum number of verifications started per second, so that requests are not delayed."""
VERIFICATION_BURST: Final = 2.0
"""Maximum number of verifications that start at once."""
VERIFICATION_TIMEOUT: Final = 10.0
"""Overall timeout for a verification, far above the prober's own timeouts."""
TICK_SECONDS: Final = 0.5
STALL_SECONDS: Final = 1.0
"""A tick this late means that the process was suspended and may have missed messages."""
SLOW_PING_SECONDS: Final = 1.0
"""A PING this slow counts as a NATS outage."""
BATCH_DELAY_SECONDS: Final = 0.02
"""How long changes are collected before the routing table is updated."""
MAX_HOSTS_PER_BATCH: Final = 4
"""Maximum number of changed hosts per routing table update, to limit its cost."""
MANY_APPS: Final = 100
"""A batch ends after a host with at least this many apps, before or after the change, to limit the
cost of one update.
"""
BATCH_PAUSE_SECONDS: Final = 0.001
"""Pause between routing table updates, so that requests can run."""
MAX_CONCURRENT_PROBES: Final = 4
"""Maximum number of concurrent NATS pings and clock skew challenges."""
RETRY_SECONDS: Final = 1.0
"""Delay before retrying after a local failure."""
_NO_TICKET: Final = 0
"""The ticket of a challenge whose verdict is ignored. The pool's tickets start at 1."""
_HOST_IN_USE: Final = (RejectionReason.DUPLICATE_HOST, RejectionReason.SUPERSEDED_BOOT)
"""The reasons for refusing a process because another one has its host ID."""


class Prober(Protocol):
    """Verifies a host at its address. It returns a verdict and never raises."""

    async def prove(self, host_id: str, address: str, key: PublicKey) -> Verdict: ...


class EnrollmentSource(Protocol):
    """Provides the current enrollments, and later the changed ones and the removed host IDs."""

    @property
    def current(self) -> tuple[Enrollment, ...]: ...

    async def watch(
        self, changed: Callable[[Sequence[Enrollment], Sequence[str]], None]
    ) -> None: ...


@dataclass(slots=True)
class _SignatureJob:
    """A message whose signature is verified in the NATS worker thread.

    `work` runs in that thread, and caches the result in the message. `finish` then runs on the
    event loop, even for a bad signature, which the pool refuses. `key` is None if no key is
    acceptable for the host.
    """

    signed: SignedMessage
    key: PublicKey | None
    on_checked: Callable[[SignedMessage], None]

    def work(self) -> None:
        if self.key is not None:
            self.signed = self.signed.try_key(self.key)

    def finish(self) -> None:
        self.on_checked(self.signed)


def _without_scheme(address: str) -> str:
    return address.partition("://")[2]


type OnUpdate = Callable[[Sequence[HostRecord], Sequence[str]], None]


class Discovery:
    """Feeds `pool` with NATS messages and enrollments. Create it before `nats.start()`.

    Args:
        on_update: called on the event loop with changed records and the ids of removed hosts.
        degraded: returns whether a NATS server may be unreachable or partitioned.
        on_late_host: called while a host's heartbeat is late, so that `degraded` can be brought up
            to date before the host's lease runs out.
        clock: returns monotonic seconds.
        trust: the enrollment source.

    Attributes:
        _start_timer: set while the queued verifications wait for the rate limit.
        _changes: the records that `on_update` has yet to receive, by host ID. None is a removal.
        _flush_timer: set while a call of `_flush` is scheduled.
        _large_hosts: the hosts that had at least `MANY_APPS` apps in their last update.
        _granted: the app patterns that each host's enrollment last allowed.
        _seen_connections, _seen_drops: the NATS client's counts of its connections and of dropped
            messages, as last acted upon.
    """

    def __init__(
        self,
        nats: NatsClient,
        pool: Pool,
        trust: EnrollmentSource,
        prober: Prober,
        on_update: OnUpdate,
        *,
        degraded: Callable[[], bool] = lambda: False,
        on_late_host: Callable[[], None] = lambda: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._nats = nats
        self._pool = pool
        self._trust = trust
        self._prober = prober
        self._on_update = on_update
        self._is_nats_degraded = degraded
        self._on_late_host = on_late_host
        self._degraded_until = float("-inf")
        self._was_degraded = False
        self._clock = clock
        self._log = RateLimitedLogger(30.0, logging.getLogger(__name__))
        self._last_run_at = clock()
        self._seen_connections = 0
        self._seen_drops = 0
        self._drops_reported_at = float("-inf")
        self._queued_verifications: deque[Verify] = deque()
        self._rate_limit = TokenBucket(VERIFICATION_RATE, VERIFICATION_BURST)
        self._start_timer: asyncio.TimerHandle | None = None
        self._tasks = Tasks()
        self._is_running = False
        self._changes: OrderedDict[str, HostRecord | None] = OrderedDict()
        self._large_hosts: set[str] = set()
        self._granted: dict[str, tuple[str, ...]] = {}
        self._flush_timer: asyncio.TimerHandle | None = None
        self.clock_skew = ClockSkewTracker()
        self.duplicates = Duplicates()
        self.counters: dict[str, int] = dict.fromkeys(("proofs", "proofs_failed", "stalls"), 0)
        nats.subscribe_raw(messages.subscription(pool.cluster), self._receive)

    async def start(self, restored: Iterable[KnownHost] = ()) -> None:
        """Load the enrollments and start the background tasks.

        `restored`: the hosts known before a restart, which are verified first.
        """
        self._last_run_at = self._clock()
        self._enroll(self._trust.current)
        self._is_running = True
        self._tasks.supervise(self._watch_enrollments, name="enrollments")
        if hosts := tuple(restored):
            self._execute(self._pool.restore(hosts, self._now(), time.time()))
        self._tasks.supervise(self._tick_loop, name="host discovery")

    async def stop(self) -> None:
        """Stop all tasks and verifications. The NATS client keeps running."""
        self._is_running = False
        self._queued_verifications.clear()
        for timer in (self._flush_timer, self._start_timer):
            if timer is not None:
                timer.cancel()
        await self._tasks.stop()

    def suspect(self, host_id: str) -> None:
        """Verify a host now, because a request could not reach it."""
        self._execute(self._pool.suspect(host_id, self._now()))

    # --- inputs

    def _now(self) -> float:
        """Return the monotonic time, first notifying the pool if this process has stalled.

        Every input to the pool calls this, because any input after a stall could wrongly demote a
        host.
        """
        now = self._clock()
        gap = now - self._last_run_at
        self._last_run_at = now
        if gap > TICK_SECONDS + STALL_SECONDS:
            self.counters["stalls"] += 1
            self._log(logging.WARNING, "stall", f"discovery: did not run for {gap:.1f} s")
            self._execute(self._pool.stalled(gap, now))
        return now

    def _receive(self, delivery: Delivery) -> Job | None:
        """Decode a message, and return the job that checks its signature off the event loop."""
        if not self._is_running:
            return None
        try:
            signed = messages.decode(delivery.subject, delivery.payload, cluster=self._pool.cluster)
        except messages.HostMessageRefused as refused:
            self._pool.refuse(refused.reason)
            self._log(logging.INFO, f"refused {refused.reason}", f"discovery: refused {refused}")
            return None
        key = self._pool.signer(signed.claims, self._clock(), int(time.time() * 1000))
        return _SignatureJob(signed, key, self._process)

    def _process(self, signed: SignedMessage) -> None:
        """Pass a message to the pool, and report the refusals that an operator has to fix."""
        if not self._is_running:
            return
        now = self._now()
        wall_ms = int(time.time() * 1000)
        actions = self._pool.receive(signed, now, wall_ms)
        refusals = [action for action in actions if isinstance(action, Ignored)]
        if not refusals:
            self.clock_skew.forget(signed.claims.host_id)
        for refusal in refusals:
            if refusal.reason is RejectionReason.STALE:  # the timestamp is too far from our time
                self._report_clock_skew(signed.claims, refusal.detail, now, wall_ms)
            elif refusal.reason in _HOST_IN_USE:
                self._report_duplicate(signed.claims, now)
        self._execute(actions)

    def _report_duplicate(self, claims: Message, now: float) -> None:
        """Record for the status that the sender was refused, because another process has its ID."""
        holder = self._pool.record(claims.host_id)
        description = claims.description
        if holder is not None and description is not None:
            self.duplicates.record(
                claims.host_id,
                now,
                serving=_without_scheme(holder.address),
                waiting=_without_scheme(description.address),
            )

    def _report_clock_skew(self, claims: Message, detail: str, now: float, wall_ms: int) -> None:
        """Report a host's clock skew in the status, and challenge the host so that it logs it."""
        description = claims.description
        # A replayed message has an old timestamp too, but says nothing about the host's clock.
        if description is None or not self._pool.is_new_message(claims, now, wall_ms):
            return
        age = (wall_ms - claims.time_ms) / 1000
        reminder_is_due = self.clock_skew.record(claims, detail, now, age=age)
        if reminder_is_due and self._tasks.running("discovery probe") < MAX_CONCURRENT_PROBES:
            # Ignore the verdict: the host will reject the challenge because of the skew.
            request = Verify(_NO_TICKET, claims.host_id, description.address, description.key)
            self._tasks.once(self._challenge(request), name="discovery probe")

    def _enroll(self, enrollments: Sequence[Enrollment], removed: Sequence[str] = ()) -> None:
        self._execute(self._pool.enroll(enrollments, self._now(), time.time(), removed=removed))

    async def _watch_enrollments(self) -> None:
        while True:
            await self._trust.watch(self._enroll)
            await asyncio.sleep(RETRY_SECONDS)

    async def _tick_loop(self) -> None:
        while True:
            await asyncio.sleep(until_tick(TICK_SECONDS, time.monotonic()))
            with self._tasks.guard("host discovery"):  # leases cannot wait for a backoff
                self._tick()

    def _tick(self) -> None:
        now = self._now()
        self._check_dropped_messages(now)
        self._check_connection(now)
        self._update_nats_health(now)
        self._execute(self._pool.tick(now, time.time()))

    def _check_dropped_messages(self, now: float) -> None:
        """Treat dropped messages as a stall, because they may include heartbeats."""
        drops = self._nats.counters["drops"]
        # A stall also postpones due verifications, so report at most one per heartbeat interval.
        recently_reported = now < self._drops_reported_at + self._pool.settings.heartbeat
        if drops != self._seen_drops and not recently_reported:
            self._seen_drops = drops
            self._drops_reported_at = now
            self._execute(self._pool.stalled(STALL_SECONDS, now))

    def _check_connection(self, now: float) -> None:
        """Report an outage if the connection to NATS is down, or was down since the last tick."""
        connected = self._nats.connected
        connections = self._nats.counters["generations"]  # increases with each new connection
        has_reconnected = connections != self._seen_connections
        if not connected or has_reconnected:
            self._seen_connections = connections
            self._execute(self._pool.nats_lost(now))
            if connected:
                self._start_ping()  # the reply ends the outage

    def _update_nats_health(self, now: float) -> None:
        """Tell the pool when NATS starts or ceases to count as degraded."""
        if self._pool.has_late_host(now):
            self._on_late_host()
        if self._is_nats_degraded():
            # After NATS has recovered, hosts get one more lease to reconnect.
            settings = self._pool.settings
            self._degraded_until = now + settings.heartbeat * settings.missed
        degraded = now < self._degraded_until
        if degraded != self._was_degraded:
            self._was_degraded = degraded
            self._execute(self._pool.nats_degraded(degraded, now))

    # --- outputs

    def _execute(self, actions: Iterable[Action]) -> None:
        for action in actions:
            match action:
                case Update(record):
                    self._queue_change(record.host_id, record)
                case Remove(host_id):
                    self._queue_change(host_id, None)
                case Verify():
                    self._queued_verifications.append(action)
                case PingNats():
                    self._start_ping()
                case Ignored(host_id, reason, detail):
                    text = f"discovery: ignored {host_id}: {reason}: {detail}"
                    self._log(logging.INFO, f"ignored {reason}", text)
        self._start_verifications()

    def _queue_change(self, host_id: str, record: HostRecord | None) -> None:
        """Queue a host's new record, or None for its removal, for the next calls of `on_update`."""
        self._changes[host_id] = record
        granted_before = self._granted.pop(host_id, ())
        if record is not None:
            self._granted[host_id] = record.granted
            # A revocation must not wait behind thousands of queued changes. A host cannot use this
            # to jump the queue, because its messages do not change what its enrollment allows.
            enrollment_changed = bool(granted_before) and granted_before != record.granted
            may_have_lost_apps = enrollment_changed and bool(record.refused_apps)
            if may_have_lost_apps:
                self._changes.move_to_end(host_id, last=False)  # to the front
        if self._flush_timer is None:
            self._flush_timer = asyncio.get_running_loop().call_later(
                BATCH_DELAY_SECONDS, self._flush
            )

    def _flush(self) -> None:
        """Pass one batch of changes to `on_update`, and schedule the next batch."""
        self._flush_timer = None
        changes = self._take_batch()
        records = [record for record in changes.values() if record is not None]
        removed = [host_id for host_id, record in changes.items() if record is None]
        try:
            self._on_update(records, removed)
        except Exception as error:
            # Retry, or a removed host would keep receiving requests forever. The batch returns to
            # the front of the queue, but a newer change of the same host replaces its entry.
            self._changes = OrderedDict(changes | self._changes)
            if self._flush_timer is not None:  # `on_update` has queued another change
                self._flush_timer.cancel()
            self._flush_timer = asyncio.get_running_loop().call_later(RETRY_SECONDS, self._flush)
            self._log(logging.ERROR, "update", "discovery: on_update failed", error=error)
            return
        if self._changes and self._flush_timer is None:
            self._flush_timer = asyncio.get_running_loop().call_later(
                BATCH_PAUSE_SECONDS, self._flush
            )

    def _take_batch(self) -> dict[str, HostRecord | None]:
        """Remove and return the changes for one routing table update.

        An update blocks the event loop for longer the more apps it touches, so a batch ends after a
        host that has or had many apps.
        """
        changes: dict[str, HostRecord | None] = {}
        while self._changes and len(changes) < MAX_HOSTS_PER_BATCH:
            host_id, record = self._changes.popitem(last=False)
            changes[host_id] = record
            if record is not None and len(record.apps) >= MANY_APPS:
                self._large_hosts.add(host_id)
                break
            if host_id in self._large_hosts:  # removing many apps costs as much as adding them
                self._large_hosts.remove(host_id)
                break
        return changes

    def _start_ping(self) -> None:
        # Skipping a ping is harmless, because the pool requests another one every few seconds.
        if self._tasks.running("discovery probe") < MAX_CONCURRENT_PROBES:
            self._tasks.once(self._ping(), name="discovery probe")

    async def _ping(self) -> None:
        """Ping NATS, and tell the pool whether it works."""
        sent_at = self._now()
        try:
            # Returns once all messages received before the reply have been processed.
            seconds = await self._nats.ping()
        except NatsUnavailable:
            self._execute(self._pool.nats_lost(self._now()))
            return
        if seconds >= SLOW_PING_SECONDS:
            # NATS or the network stalled, so heartbeats may still be queued behind this reply.
            self._execute(self._pool.nats_lost(self._now()))
        else:
            self._execute(self._pool.nats_answered(sent_at, self._now()))

    def _start_verifications(self) -> None:
        """Start as many queued verifications as the concurrency and rate limits allow."""
        waits_for_rate_limit = self._start_timer is not None
        if waits_for_rate_limit:
            return
        while (
            self._queued_verifications
            and self._tasks.running("host verification") < MAX_CONCURRENT_VERIFICATIONS
        ):
            if not self._pool.is_ticket_valid(self._queued_verifications[0].ticket):
                # The host left, moved or lost its enrollment while the verification was queued.
                self._queued_verifications.popleft()
                continue
            if (wait := self._rate_limit.take(self._clock())) > 0:
                # Round up to whole milliseconds, or an event loop that rounds down would spin.
                wait = math.ceil(wait * 1000) / 1000
                self._start_timer = asyncio.get_running_loop().call_later(
                    wait, self._resume_verifications
                )
                return
            request = self._queued_verifications.popleft()
            task = self._tasks.once(self._verify(request), name="host verification")
            task.add_done_callback(lambda _: self._start_verifications())

    def _resume_verifications(self) -> None:
        self._start_timer = None
        self._start_verifications()

    async def _verify(self, request: Verify) -> None:
        """Challenge a host and give the pool the verdict. Retry if this gateway was at fault."""
        while True:
            stalls_before = self.counters["stalls"]
            verdict = await self._challenge(request)
            now = self._now()
            # A failure during a stall of this process is not the host's fault, so retry.
            has_stalled = self.counters["stalls"] != stalls_before
            if verdict.ok or not has_stalled:
                break
        if verdict.reason is Proof.NOT_TRIED:
            # This gateway could not send the challenge, which says nothing about the host.
            asyncio.get_running_loop().call_later(RETRY_SECONDS, self._retry_verification, request)
            return
        self.counters["proofs"] += 1
        if not verdict.ok:
            self.counters["proofs_failed"] += 1
        self._execute(self._pool.verdict(request.ticket, verdict, now))

    def _retry_verification(self, request: Verify) -> None:
        if self._is_running:
            self._queued_verifications.append(request)
            self._start_verifications()

    async def _challenge(self, request: Verify) -> Verdict:
        """Challenge a host once. A timeout or an exception becomes a failed verdict."""
        try:
            async with asyncio.timeout(VERIFICATION_TIMEOUT):
                return await self._prober.prove(request.host_id, request.address, request.key)
        except TimeoutError:
            return Verdict(
                Proof.TIMEOUT, f"verification timed out after {VERIFICATION_TIMEOUT:g} s"
            )
        except Exception as error:
            self._log(
                logging.ERROR, "prober", "discovery: verification failed unexpectedly", error=error
            )
            return Verdict(Proof.UNREACHABLE, f"internal error: {type(error).__name__}")
