"""Rate limits shared by all gateways in a cluster, in Redis or Valkey (contract 6.6).

All checks from one event loop iteration are batched into a single `window.lua` call, and only one
call is in flight at a time. If a call times out, the circuit breaker opens.
"""

import asyncio
import hashlib
import logging
import random
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import hiredis

from smartgw.base.clock import SECOND
from smartgw.base.fair_share import FairShare, may_have_more
from smartgw.base.telemetry.counters import StoreFault
from smartgw.proxy.limits import redis_discovery
from smartgw.proxy.limits.redis_connection import (
    StoreBreaker,
    StoreConnection,
    StoreError,
    fault_of,
    pack,
)
from smartgw.proxy.limits.redis_discovery import Places

if TYPE_CHECKING:
    from smartgw.base.telemetry.counters import Counters

SCRIPT: Final = (Path(__file__).with_name("window.lua")).read_text()
SHA: Final = hashlib.sha1(SCRIPT.encode(), usedforsecurity=False).hexdigest()

BROKEN: Final = -2
"""The wait value of a check that failed, for example because its key holds foreign data or its
tenant has reached the key quota.
"""
TENANT_KEYS: Final = 250_000
"""The default for `redis.max_keys_per_tenant`."""
_MOST_CHECKS: Final = 256
"""Maximum checks per batch, which takes Redis about half a millisecond."""
_MOST_WAITING: Final = 8_192
_CONNECT_SECONDS: Final = 0.5
GRACE: Final = 0.002
"""Extra seconds to wait, because a stalled event loop may run a timer before reading a reply that
has already arrived.
"""
_STEP: Final = 2 * SECOND
"""A change in clock offset larger than this between replies is treated as a clock jump."""

_log = logging.getLogger(__name__)

Check = tuple[str, int, int, int, int]
"""`(key, limit, span, units, charged_at)`. `span` is in microseconds (0 for a day, -1 for a
bucket). `charged_at` is the time of the charge being corrected, or 0 (see window.lua).
"""
Then = Callable[[Any, int, Sequence[int]], None]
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
    """

    _purpose = "counters"

    def __init__(
        self,
        places: Places,
        tag: str,
        budget: float,
        term: float,
        counters: "Counters",
        tenant_keys: int = TENANT_KEYS,
    ) -> None:
        """`timeout` and `window` are in seconds. `tenant_keys` is the per-tenant key quota."""
        self.breaker = StoreBreaker(term)
        self.prefix = f"sg1:{{{tag}}}:"
        self.tried = asyncio.Event()
        self.now = 0
        self._places = places
        self._tag = tag
        self._budget = budget
        self._counters = counters
        self._connect_timeout = _CONNECT_SECONDS
        self._record(None)
        self._loop = asyncio.get_running_loop()
        self._connection: StoreConnection | None = None
        self._tenant_keys = tenant_keys
        self._queue: list[QueuedChecks] = []
        self._queued = FairShare()
        self._under_way: list[QueuedChecks] | None = None
        self._due = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._flush_is_due = False
        self._offset: int | None = None
        self._lost = asyncio.Event()
        self._life: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Connect to Redis in the background, reconnecting as needed."""
        self._life = asyncio.create_task(self._live(), name="store")

    async def stop(self) -> None:
        """Disconnect. Calls in progress are abandoned."""
        if self._life is not None:
            self._life.cancel()
            await asyncio.wait([self._life])
        if self._connection is not None:
            self._connection.close()

    # ---- sending checks ----

    def ask(self, checks: Sequence[Check], then: Then, context: object, tenant: str = "") -> bool:
        """Apply all of these charges or none. `callback` is called once with the result.

        If `tenant` is set (see `Exchange.tenant`), its queue share and key quota apply.

        Returns:
            False if Redis is unavailable or the queue is full. `callback` is then not called.
        """
        if self._connection is None or not self._enqueue(checks, then, context, tenant):
            self.breaker.missed = True
            return False
        return True

    def _enqueue(self, checks: Sequence[Check], then: Then, context: object, tenant: str) -> bool:
        if not may_have_more(_MOST_WAITING, len(self._queue), self._queued.of_tenant(tenant)):
            return False
        if tenant:
            self._queued.add(tenant, "")
        self._queue.append((checks, then, context, self._loop.time(), tenant))
        if self._under_way is None and not self._flush_is_due:
            self._flush_soon()
        return True

    def _flush_soon(self) -> None:
        """Send all checks at the end of this event loop iteration."""
        self._flush_is_due = True
        self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_is_due = False
        connection = self._connection
        if connection is None or not self._queue or self._under_way is not None:
            return
        batch, self._queue = self._queue[:_MOST_CHECKS], self._queue[_MOST_CHECKS:]
        self._under_way = batch
        if self._queued.total:
            for asked in batch:
                if asked[4]:
                    self._queued.remove(asked[4], "")
        self._due = self._deadline_of(batch)
        if self._timer is None:
            self._timer = self._loop.call_at(self._due, self._look)
        connection.send(self._packed(batch, whole=False), self._answered)

    def _deadline_of(self, batch: "list[QueuedChecks]") -> float:
        """Return the deadline of the check that has waited longest."""
        return batch[0][3] + self._budget

    def _packed(self, batch: "list[QueuedChecks]", *, whole: bool) -> bytes:
        """Return the command for a batch in the wire protocol."""
        command = words(batch, whole=whole)
        tenants = [asked[4] for asked in batch]
        if any(tenants):
            command += (f"{self.prefix}keys ", self._tenant_keys, *tenants)
        return pack(command)

    def _answered(self, answer: object) -> None:
        batch, self._under_way = self._under_way, None
        assert batch is not None
        if isinstance(answer, list):
            self._told(batch, answer)
        elif isinstance(answer, hiredis.ReplyError) and str(answer).startswith("NOSCRIPT"):
            # Nothing was executed. Resend with the full script, which Redis then caches.
            assert self._connection is not None
            self._under_way = batch
            self._connection.send(self._packed(batch, whole=True), self._answered)
        else:
            self._under_way = batch
            self._fail(fault_of(str(answer)))

    def _told(self, batch: "list[QueuedChecks]", answer: list[Any]) -> None:
        """Pass the results of a call to its checks."""
        if not is_valid_answer(batch, answer):
            self._under_way = batch
            self._fail(StoreFault.BAD_REPLY)
            return
        self._counters.redis_round_trips += 1
        self.now = answer[0]
        self._look_at_clock(self.now)
        place = 1
        for checks, then, context, _, _ in batch:
            end = place + 1 + 2 * len(checks)
            self._counters.redis_checks += len(checks)
            self._call(then, context, answer[place], answer[place + 1 : end])
            place = end
        if self._queue and not self._flush_is_due:
            self._flush_soon()

    def _call(self, then: Then, context: object, wait: int, results: Sequence[int]) -> None:
        try:
            then(context, wait, results)
        except Exception as error:
            # An error in one callback must not affect the rest of the batch.
            self._loop.call_exception_handler(
                {"message": "unhandled exception in a rate limit callback", "exception": error}
            )

    def _look_at_clock(self, told: int) -> None:
        """Detect a jump in the Redis clock, which can expire all windows at once."""
        offset = told - round(self._loop.time() * SECOND)
        if self._offset is not None and abs(offset - self._offset) > _STEP:
            self._counters.redis_errors[StoreFault.CLOCK_JUMP] += 1
            self.breaker.doubt(self._loop.time())
        self._offset = offset

    # ---- timeouts and failures ----

    def _look(self) -> None:
        """Check the timeout of the call in progress."""
        self._timer = None
        if self._under_way is None:
            return
        now = self._loop.time()
        if now < self._due:
            self._timer = self._loop.call_at(self._due, self._look)
        elif now < self._due + GRACE:
            self._timer = self._loop.call_later(GRACE, self._look)
        else:
            self._fail(StoreFault.TIMEOUT)

    def _fail(self, fault: StoreFault) -> None:
        """Open the breaker.

        The checks in progress may still be charged, so they count as charged.
        """
        connection, self._connection = self._connection, None
        self.breaker.open(fault, self._loop.time())
        self._record(fault)
        left = (self._under_way or []) + self._queue
        self._under_way = None
        self._queue = []
        self._queued = FairShare()
        if connection is not None:
            connection.on_lost = None
            connection.close()
        self._lost.set()
        for _, then, context, _, _ in left:
            self._call(then, context, BROKEN, ())

    def _record(self, fault: StoreFault | None) -> None:
        """Update the metrics after an error or after the breaker closes."""
        if fault is not None:
            self._counters.redis_errors[fault] += 1
        self._counters.redis_disconnected = int(not self.breaker.closed)

    # ---- connection lifecycle ----

    async def _live(self) -> None:
        breaker = self.breaker
        while True:
            try:
                async with asyncio.timeout(self._connect_timeout):
                    connection = await redis_discovery.connect(self._places, self._tag)
                try:
                    await self._try_out(connection)
                except BaseException:
                    connection.close()
                    raise
            except TimeoutError:
                delay = self._not_there(StoreFault.TIMEOUT, "timed out")
            except StoreError as error:
                delay = self._not_there(error.fault, str(error))
            else:
                self._begin(connection)
                await self._lost.wait()
                _log.warning("lost the Redis connection for %s: %s", self._purpose, breaker.fault)
                delay = breaker.delay()
            # Add jitter so that gateways do not all reconnect at once.
            await asyncio.sleep(delay * random.uniform(0.8, 1.2))

    async def _try_out(self, connection: StoreConnection) -> None:
        """Send a probe charge, which must succeed in time for the breaker to close."""
        async with asyncio.timeout(self._connect_timeout):
            await connection.call("SCRIPT", "LOAD", SCRIPT)
        trial = (f"{self.prefix}trial", 1 << 30, SECOND, 1, 0)
        async with asyncio.timeout(self._budget + GRACE):
            answer = await connection.call(*words([((trial,), ignore_answer, None, 0.0, "")]))
        if not isinstance(answer, list) or len(answer) != 4 or answer[1] != 0:
            raise StoreError(StoreFault.BAD_REPLY, "unexpected reply to the probe")

    def _not_there(self, fault: StoreFault, text: str) -> float:
        if self.breaker.fault is not fault:
            _log.warning("cannot connect to Redis for %s (%s): %s", self._purpose, fault, text)
        self.breaker.open(fault, self._loop.time())
        self._record(fault)
        self.tried.set()
        return self.breaker.delay()

    def _begin(self, connection: StoreConnection) -> None:
        _log.info("connected to Redis for %s", self._purpose)
        self._lost.clear()
        self._offset = None
        self._connection = connection
        connection.on_lost = self._fail
        self.breaker.close(self._loop.time())
        self._record(None)
        self.tried.set()
        self._flush()


QueuedChecks = tuple[Sequence[Check], Then, object, float, str]


def ignore_answer(context: object, wait: int, results: Sequence[int]) -> None:
    """Ignore the reply to fire-and-forget checks."""


def is_valid_answer(batch: Sequence[QueuedChecks], answer: list[Any]) -> bool:
    """Return whether a reply has the shape that `window.lua` returns for a batch."""
    size = 1 + sum(1 + 2 * len(asked[0]) for asked in batch)
    return len(answer) == size and set(map(type, answer)) == {int}


def words(batch: "Sequence[QueuedChecks]", *, whole: bool = False) -> list[Any]:
    """Build the command for a batch: EVALSHA, or EVAL if `include_script` is set."""
    keys: list[str] = []
    numbers: list[int] = []
    for checks, _, _, _, _ in batch:
        rest = len(checks)
        for key, limit, span, units, taken in checks:
            rest -= 1
            keys.append(key)
            numbers += (limit, span, units, taken, rest)
    script = ("EVAL", SCRIPT) if whole else ("EVALSHA", SHA)
    return [*script, len(keys), *keys, *numbers]
