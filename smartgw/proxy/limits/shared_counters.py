"""Rate limits shared by all gateways of a cluster, in Redis or Valkey (contract 6.6).

All checks of one event loop iteration go in one call of `window.lua`. There is one call at a time.
It must be answered in time, or the circuit breaker opens.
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
"""The wait of a check that the store cannot decide: its key holds something that no gateway put
there, or is new and its tenant has used its quota of keys."""
TENANT_KEYS: Final = 250_000
"""The default of `store.tenant_keys`."""
_MOST_CHECKS: Final = 256
"""In one batch: half a millisecond of the store's time."""
_MOST_WAITING: Final = 8_192
_CONNECT_SECONDS: Final = 0.5
GRACE: Final = 0.002
"""A timer may come before an answer that has arrived already, if our own loop was late."""
_STEP: Final = 2 * SECOND
"""A store's clock that is so far off from ours since the last answer was set."""

_log = logging.getLogger(__name__)

Check = tuple[str, int, int, int, int]
"""A key, its limit, its span in microseconds (0: a day, -1: a bucket), the units, and 0 or the time
of the charge that they correct (see window.lua)."""
Then = Callable[[Any, int, Sequence[int]], None]
"""Called with the context, the wait in microseconds (0: charged; see window.lua), and for each
check what is used and when that changes; without any when there is no answer."""


class SharedCounters:
    """The connection to the store. Create it in its loop, then `start` and `stop` it.

    Attributes:
        breaker: the circuit breaker.
        prefix: the prefix of all keys. It has the hash tag, so all keys are on one server.
        tried: set after the first attempt to connect.
        now: the store's time at its last answer, Unix microseconds.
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
        """`budget`: timeout of an answer in seconds. `term`: length of a window in seconds.

        `tenant_keys`: maximum number of keys of one tenant.
        """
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
        """Connect to the store, and reconnect whenever that is necessary."""
        self._life = asyncio.create_task(self._live(), name="store")

    async def stop(self) -> None:
        """Disconnect. Calls in progress get no answer."""
        if self._life is not None:
            self._life.cancel()
            await asyncio.wait([self._life])
        if self._connection is not None:
            self._connection.close()

    # ---- asking ----

    def ask(self, checks: Sequence[Check], then: Then, context: object, tenant: str = "") -> bool:
        """Make these charges together, or none. `then` is called once, later.

        Return False if the store is not available, or too many checks wait. Then `then` is not
        called. With a `tenant` (see `Exchange.tenant`), its share of the queue and its quota of
        keys apply.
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
            # Nothing of it was carried out. Whole this time, which has the server keep it.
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
            # One request's fault must not cost the others of its batch their answers.
            self._loop.call_exception_handler(
                {"message": "a request broke off behind its limit", "exception": error}
            )

    def _look_at_clock(self, told: int) -> None:
        """Check the store's clock. If it jumped forward, all windows are empty."""
        offset = told - round(self._loop.time() * SECOND)
        if self._offset is not None and abs(offset - self._offset) > _STEP:
            self._counters.redis_errors[StoreFault.CLOCK_JUMP] += 1
            self.breaker.doubt(self._loop.time())
        self._offset = offset

    # ---- without an answer ----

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
        """Update the metrics after a fault, or after the breaker has closed."""
        if fault is not None:
            self._counters.redis_errors[fault] += 1
        self._counters.redis_disconnected = int(not self.breaker.closed)

    # ---- the store's life ----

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
                delay = self._not_there(StoreFault.TIMEOUT, "no answer in time")
            except StoreError as error:
                delay = self._not_there(error.fault, str(error))
            else:
                self._begin(connection)
                await self._lost.wait()
                _log.warning("the store of the %s is lost: %s", self._purpose, breaker.fault)
                delay = breaker.delay()
            # Not all gateways at once.
            await asyncio.sleep(delay * random.uniform(0.8, 1.2))

    async def _try_out(self, connection: StoreConnection) -> None:
        """Make a trial charge. The breaker closes only after a successful charge in time."""
        async with asyncio.timeout(self._connect_timeout):
            await connection.call("SCRIPT", "LOAD", SCRIPT)
        trial = (f"{self.prefix}trial", 1 << 30, SECOND, 1, 0)
        async with asyncio.timeout(self._budget + GRACE):
            answer = await connection.call(*words([((trial,), ignore_answer, None, 0.0, "")]))
        if not isinstance(answer, list) or len(answer) != 4 or answer[1] != 0:
            raise StoreError(StoreFault.BAD_REPLY, "a trial is answered by something else")

    def _not_there(self, fault: StoreFault, text: str) -> float:
        if self.breaker.fault is not fault:
            _log.warning("the store of the %s cannot be asked (%s): %s", self._purpose, fault, text)
        self.breaker.open(fault, self._loop.time())
        self._record(fault)
        self.tried.set()
        return self.breaker.delay()

    def _begin(self, connection: StoreConnection) -> None:
        _log.info("the store of the %s is there", self._purpose)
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
    """Ignore the answer to checks that nobody waits for."""


def is_valid_answer(batch: Sequence[QueuedChecks], answer: list[Any]) -> bool:
    """Return whether an answer has the numbers that `window.lua` returns for a batch."""
    size = 1 + sum(1 + 2 * len(asked[0]) for asked in batch)
    return len(answer) == size and set(map(type, answer)) == {int}


def words(batch: "Sequence[QueuedChecks]", *, whole: bool = False) -> list[Any]:
    """Return the command for a batch: EVALSHA with the digest, or EVAL with the `whole` script."""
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
