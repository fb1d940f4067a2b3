"""Rate limits shared by all gateways in a cluster, in Redis or Valkey.

All checks from one event loop iteration are batched into a single `window.lua` call, and only one
call is in flight at a time. If a call times out, the circuit breaker opens.
"""

import asyncio
import hashlib
import logging
import random
from collections.abc import Callable, Sequence
from operator import itemgetter
from pathlib import Path
from typing import Any, Final

import hiredis

from smartgw.base.clock import SECOND
from smartgw.base.fair_share import FairShare, can_acquire_share
from smartgw.proxy.limits import redis_discovery
from smartgw.proxy.limits.redis_connection import (
    RedisBreaker,
    RedisConnection,
    StoreError,
    classify_redis_error,
    pack,
)
from smartgw.proxy.limits.redis_discovery import RedisTarget
from smartgw.proxy.limits.window import CHECK_FAILED
from smartgw.telemetry.counters import Counters, StoreFault
from smartgw_hosts.tasks import Tasks, wait_at_most

SCRIPT: Final = (Path(__file__).with_name("window.lua")).read_text()
SHA: Final = hashlib.sha1(SCRIPT.encode(), usedforsecurity=False).hexdigest()
_LEASE_SCRIPT: Final = Path(__file__).with_name("lease.lua").read_text()

TENANT_KEYS: Final = 250_000
"""The default for `redis.max_keys_per_tenant`."""
_MAX_BATCH_SIZE: Final = 256
"""Maximum checks per batch, which takes Redis about half a millisecond."""
_MAX_QUEUED: Final = 8_192
_CONNECT_TIMEOUT: Final = 0.5
_PING_INTERVAL: Final = 5.0
"""Seconds between PINGs, each of which must be answered before the next one is due."""
_BACKGROUND_TIMEOUT: Final = 1.0
"""Seconds allowed for checks that no request waits for. Leases in lease.lua must last longer."""
_STARTUP_TIMEOUTS: Final = 3
"""Timeouts before the first connection that lead to a warning. A starting process is often too busy
to read the reply to its probe in time.
"""
GRACE: Final = 0.002
"""Extra seconds to wait, because a stalled event loop may run a timer before reading a reply that
has already arrived.
"""
_CLOCK_JUMP_THRESHOLD: Final = 2 * SECOND
"""A change in clock offset larger than this between replies is treated as a clock jump."""

_log = logging.getLogger(__name__)

Check = tuple[str, int, int, int, int]
"""`(key, limit, span, units, charged_at)`, as described in window.lua."""
CheckCallback = Callable[[Any, int, Sequence[int]], None]
"""Called with the context, the wait in microseconds (0 if charged; see window.lua), and each
check's usage and reset time. The results are empty if Redis did not reply.
"""


class SharedCounters:
    """Rate limit counters in Redis. Must be created inside the running event loop.

    Attributes:
        breaker: the circuit breaker.
        prefix: the prefix of all keys. It includes the hash tag, so all keys are on one server.
        tried: set after the first connection attempt.
        now: the Redis time in the last reply, in Unix microseconds.
        on_failure: called when the connection fails.
    """

    _purpose = "counters"

    def __init__(
        self,
        target: RedisTarget,
        tag: str,
        timeout: float,
        window: float,
        counters: Counters,
        tenant_keys: int = TENANT_KEYS,
    ) -> None:
        """`timeout` and `window` are in seconds. `tenant_keys` is the per-tenant key quota."""
        self.breaker = RedisBreaker(window)
        self.prefix = f"sg1:{{{tag}}}:"
        self.tried = asyncio.Event()
        self.now = 0
        self.on_failure: Callable[[], None] = lambda: None
        self._target = target
        self._tag = tag
        self._timeout = timeout
        self._counters = counters
        self._connect_timeout = _CONNECT_TIMEOUT
        self._startup_timeouts_left = _STARTUP_TIMEOUTS
        self._record(None)
        self._loop = asyncio.get_running_loop()
        self._connection: RedisConnection | None = None
        self._tenant_keys = tenant_keys
        self._queue: list[QueuedChecks] = []
        self._queued = FairShare()
        self._in_flight: list[QueuedChecks] | None = None
        self._deadline = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._flush_scheduled = False
        self._offset: int | None = None
        self._lost = asyncio.Event()
        self._tasks = Tasks()
        self._is_started = False

    def start(self) -> None:
        """Connect to Redis in the background, reconnecting as needed."""
        self._is_started = True
        self._tasks.supervise(self._maintain_connection, name="Redis connection")

    async def stop(self) -> None:
        """Disconnect. Calls in progress are abandoned."""
        await self._tasks.stop()
        if self._connection is not None:
            self._connection.close()

    # ---- sending checks ----

    def submit(
        self, checks: Sequence[Check], callback: CheckCallback, context: object, tenant: str = ""
    ) -> bool:
        """Apply all of these charges or none. `callback` is called once with the result.

        If `tenant` is set (see `Exchange.tenant`), its queue share and key quota apply.

        Returns:
            False if Redis is unavailable or the queue is full. `callback` is then not called.
        """
        deadline = self._loop.time() + self._timeout
        if self._connection is None or not self._enqueue(
            (checks, callback, context, deadline, tenant)
        ):
            self.breaker.missed = True
            return False
        # The call in flight may be a background call, which now holds up a request.
        if deadline < self._deadline:
            self._deadline = deadline
        return True

    def submit_in_background(
        self, check: Check, callback: CheckCallback, context: object, tenant: str = ""
    ) -> bool:
        """Like `submit`, but with a longer timeout, because no request waits for the result."""
        deadline = self._loop.time() + max(self._timeout, _BACKGROUND_TIMEOUT)
        if self._connection is None or not self._enqueue(
            ((check,), callback, context, deadline, tenant)
        ):
            self.breaker.missed = True
            return False
        return True

    def after_pending(self, callback: Callable[[], None]) -> bool:
        """Call `callback` once all earlier checks have a result. Returns the same as `submit`."""
        peek = (f"{self.prefix}trial", 1, SECOND, 0, 0)
        return self.submit_in_background(peek, lambda *_: callback(), None)

    def lease(self, arguments: Sequence[int], callback: Callable[[int, int, bytes], None]) -> None:
        """Run `lease.lua` and pass its results to `callback`, unless the connection fails."""

        def on_reply(reply: object) -> None:
            match reply:
                case [int(now), int(share), bytes(heavy)]:
                    callback(now, share, heavy)
                case _:
                    self._fail(classify_redis_error(str(reply)))

        if self._connection is not None:
            keys = (f"{self.prefix}leases", f"{self.prefix}heavy ")
            self._connection.send(pack(("EVAL", _LEASE_SCRIPT, 2, *keys, *arguments)), on_reply)

    def _enqueue(self, queued: QueuedChecks) -> bool:
        tenant = queued[4]
        if not can_acquire_share(_MAX_QUEUED, len(self._queue), self._queued.tenant_usage(tenant)):
            return False
        if tenant:
            self._queued.add(tenant, "")
        self._queue.append(queued)
        if self._in_flight is None and not self._flush_scheduled:
            self._flush_soon()
        return True

    def _flush_soon(self) -> None:
        """Send all checks at the end of this event loop iteration."""
        self._flush_scheduled = True
        self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_scheduled = False
        connection = self._connection
        if connection is None or not self._queue or self._in_flight is not None:
            return
        batch, self._queue = self._queue[:_MAX_BATCH_SIZE], self._queue[_MAX_BATCH_SIZE:]
        self._in_flight = batch
        if self._queued.total:
            for queued in batch:
                if queued[4]:
                    self._queued.remove(queued[4], "")
        self._deadline = self._batch_deadline(batch)
        if self._timer is None:
            self._start_timer()
        connection.send(self._encode_batch(batch, include_script=False), self._on_reply)

    def _batch_deadline(self, batch: list[QueuedChecks]) -> float:
        """Return the earliest deadline in a batch and among the checks that wait behind it."""
        return min(map(_deadline_of, batch + self._queue))

    def _encode_batch(self, batch: list[QueuedChecks], *, include_script: bool) -> bytes:
        """Return the command for a batch in the wire protocol."""
        command = build_command(batch, include_script=include_script)
        if any(map(_tenant_of, batch)):
            command += (f"{self.prefix}keys ", self._tenant_keys, *map(_tenant_of, batch))
        return pack(command)

    def _on_reply(self, reply: object) -> None:
        batch = self._in_flight
        assert batch is not None
        if isinstance(reply, list) and is_valid_reply(batch, reply):
            self._in_flight = None
            self._dispatch_results(batch, reply)
        elif isinstance(reply, hiredis.ReplyError) and str(reply).startswith("NOSCRIPT"):
            # Nothing was executed. Resend with the full script, which Redis then caches.
            assert self._connection is not None
            self._connection.send(self._encode_batch(batch, include_script=True), self._on_reply)
        else:
            self._fail(classify_redis_error(str(reply)))

    def _dispatch_results(self, batch: list[QueuedChecks], reply: list[Any]) -> None:
        """Pass the results in a valid reply to the checks of its batch."""
        self._counters.redis_round_trips += 1
        self.now = reply[0]
        self._check_clock(self.now)
        position = 1
        for checks, callback, context, _, _ in batch:
            end = position + 1 + 2 * len(checks)
            self._counters.redis_checks += len(checks)
            self._call(callback, context, reply[position], reply[position + 1 : end])
            position = end
        if self._queue and not self._flush_scheduled:
            self._flush_soon()

    def _call(
        self, callback: CheckCallback, context: object, wait: int, results: Sequence[int]
    ) -> None:
        try:
            callback(context, wait, results)
        except Exception as error:
            # An error in one callback must not affect the rest of the batch.
            self._loop.call_exception_handler(
                {"message": "unhandled exception in a rate limit callback", "exception": error}
            )

    def _check_clock(self, redis_time: int) -> None:
        """Detect a jump in the Redis clock, which can expire all windows at once."""
        offset = redis_time - round(self._loop.time() * SECOND)
        if self._offset is not None and abs(offset - self._offset) > _CLOCK_JUMP_THRESHOLD:
            self._counters.redis_errors[StoreFault.CLOCK_JUMP] += 1
            self.breaker.enforce_local_counts(self._loop.time())
        self._offset = offset

    # ---- timeouts and failures ----

    def _start_timer(self) -> None:
        # The timer must also be in time for a check that is submitted later.
        due = min(self._deadline, self._loop.time() + self._timeout)
        self._timer = self._loop.call_at(due, self._check_timeout)

    def _check_timeout(self, overdue: list[QueuedChecks] | None = None) -> None:
        """Check the timeout of the call in progress. The batch `overdue` has had its `GRACE`."""
        self._timer = None
        if self._in_flight is None:
            return
        if self._loop.time() < self._deadline:
            self._start_timer()
        elif self._in_flight is not overdue:
            self._timer = self._loop.call_later(GRACE, self._check_timeout, self._in_flight)
        else:
            self._fail(StoreFault.TIMEOUT)

    def _fail(self, error: StoreFault) -> None:
        """Open the circuit breaker.

        In-flight checks are treated as charged, because Redis may still apply them.
        """
        connection, self._connection = self._connection, None
        self.breaker.open(error, self._loop.time())
        self._record(error)
        pending = (self._in_flight or []) + self._queue
        self._in_flight = None
        self._queue = []
        self._queued = FairShare()
        if connection is not None:
            connection.on_lost = None
            connection.close()
        self._lost.set()
        self.on_failure()
        for _, callback, context, _, _ in pending:
            self._call(callback, context, CHECK_FAILED, ())

    def _record(self, error: StoreFault | None) -> None:
        """Update the metrics after an error or after the breaker closes."""
        if error is not None:
            self._counters.redis_errors[error] += 1
        self._counters.redis_disconnected = int(not self.breaker.closed)

    # ---- connection lifecycle ----

    async def _maintain_connection(self) -> None:
        breaker = self.breaker
        while True:
            try:
                connection = await redis_discovery.connect(
                    self._target, self._tag, self._connect_timeout
                )
                try:
                    await self._probe(connection)
                except BaseException:
                    connection.close()
                    raise
            except TimeoutError:
                delay = self._on_connect_failed(StoreFault.TIMEOUT, "timed out")
            except StoreError as error:
                delay = self._on_connect_failed(error.fault, str(error))
            else:
                self._on_connected(connection)
                await self._wait_until_lost(connection)
                _log.warning("lost the Redis connection for %s: %s", self._purpose, breaker.fault)
                delay = breaker.delay()
            # Add jitter so that gateways do not all reconnect at once.
            await asyncio.sleep(delay * random.uniform(0.8, 1.2))

    async def _wait_until_lost(self, connection: RedisConnection) -> None:
        """Ping the server until the connection fails, so that an idle process notices a hang."""
        answered = asyncio.Event()
        await wait_at_most(self._lost, _PING_INTERVAL)
        while not self._lost.is_set():
            answered.clear()
            connection.send(pack(["PING"]), lambda reply: answered.set())
            await wait_at_most(self._lost, _PING_INTERVAL)
            await wait_at_most(answered, GRACE)
            if not answered.is_set() and not self._lost.is_set():
                self._fail(StoreFault.TIMEOUT)

    async def _probe(self, connection: RedisConnection) -> None:
        """Send a probe charge, which must succeed in time for the breaker to close."""
        async with asyncio.timeout(self._connect_timeout):
            await connection.call("SCRIPT", "LOAD", SCRIPT)
        probe = (f"{self.prefix}trial", 1 << 30, SECOND, 1, 0)
        async with asyncio.timeout(self._timeout + GRACE):
            reply = await connection.call(*build_command([((probe,), ignore_reply, None, 0.0, "")]))
        if not isinstance(reply, list) or len(reply) != 4 or reply[1] != 0:
            raise StoreError(StoreFault.BAD_REPLY, "unexpected reply to the probe")

    def _on_connect_failed(self, failure: StoreFault, text: str) -> float:
        should_warn = self.breaker.fault is not failure
        if failure is StoreFault.TIMEOUT and self._startup_timeouts_left:
            self._startup_timeouts_left -= 1
            should_warn = not self._startup_timeouts_left
        if should_warn:
            _log.warning("cannot connect to Redis for %s (%s): %s", self._purpose, failure, text)
        self.breaker.open(failure, self._loop.time())
        self._record(failure)
        self.tried.set()
        return self.breaker.delay()

    def _on_connected(self, connection: RedisConnection) -> None:
        _log.info("connected to Redis for %s", self._purpose)
        self._startup_timeouts_left = 0
        self._lost.clear()
        self._offset = None
        self._connection = connection
        connection.on_lost = self._fail
        self.breaker.close(self._loop.time())
        self._record(None)
        self.tried.set()
        self._flush()


type QueuedChecks = tuple[Sequence[Check], CheckCallback, object, float, str]
"""`(checks, callback, context, deadline, tenant)`. The deadline is in event loop time."""
_checks_of: Callable[[QueuedChecks], Sequence[Check]] = itemgetter(0)
_deadline_of: Callable[[QueuedChecks], float] = itemgetter(3)
_tenant_of: Callable[[QueuedChecks], str] = itemgetter(4)


def ignore_reply(context: object, wait: int, results: Sequence[int]) -> None:
    """Ignore the reply to fire-and-forget checks."""


def is_valid_reply(batch: Sequence[QueuedChecks], reply: list[Any]) -> bool:
    """Return whether a reply has the shape that `window.lua` returns for a batch."""
    size = 1 + len(batch) + 2 * sum(map(len, map(_checks_of, batch)))
    return len(reply) == size and set(map(type, reply)) == {int}


def build_command(batch: Sequence[QueuedChecks], *, include_script: bool = False) -> list[Any]:
    """Build the command for a batch: EVALSHA, or EVAL if `include_script` is set."""
    keys: list[str] = []
    numbers: list[int] = []
    for checks, _, _, _, _ in batch:
        rest = len(checks)
        for key, limit, span, units, charged_at in checks:
            rest -= 1
            keys.append(key)
            numbers += (limit, span, units, charged_at, rest)
    script = ("EVAL", SCRIPT) if include_script else ("EVALSHA", SHA)
    return [*script, len(keys), *keys, *numbers]
