"""The Redis connection for app budgets.

Rate limits give up on Redis within milliseconds, because they can fall back to local counts.
Budgets have no such fallback, so they use a dedicated connection with a longer timeout. A charge
that Redis applies after its call has been rejected is refunded.
"""

import asyncio
import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from smartgw.proxy.limits.redis_connection import RedisConnection
from smartgw.proxy.limits.shared_counters import (
    GRACE,
    Check,
    CheckCallback,
    QueuedChecks,
    SharedCounters,
    ignore_reply,
    is_valid_reply,
)
from smartgw.proxy.limits.window import CHECK_FAILED
from smartgw.telemetry.counters import StoreFault

TIMEOUT: Final = 1.0
"""Seconds that a call waits for Redis."""
RECONNECT_SECONDS: Final = 8.0
"""How long after the loss of a connection calls wait for the next one. This covers a change of
primary, and the upgrade of a supervisor that relays the connection.
"""
_MAX_RETIRED: Final = 8
"""Maximum timed-out connections that are kept open to receive a late reply."""
_TRANSIENT: Final = (None, StoreFault.TIMEOUT, StoreFault.CLOSED)
"""The faults after which a call waits. A closed connection may only mean a change of primary."""
_PURGE_AFTER: Final = 256
"""Maximum number of expired charges left in the queue before they are purged."""


@dataclass(slots=True)
class _Charge:
    """A pending charge. `callback` is None once the call has its result."""

    checks: Sequence[Check]
    callback: CheckCallback | None
    context: object
    tenant: str
    deadline: float


class BudgetCounters(SharedCounters):
    """Shared counters that tolerate a slow Redis and connect on first use."""

    _purpose = "budgets"

    def __init__(self, limits: SharedCounters, timeout: float = TIMEOUT) -> None:
        """Connect to the same Redis as `limits`, which holds the rate limit counters."""
        super().__init__(
            limits._target,
            limits._tag,
            timeout=timeout,
            window=0.0,
            counters=limits._counters,
            tenant_keys=limits._tenant_keys,
        )
        self._connect_timeout = timeout
        self._limits = limits
        self._waiting: deque[_Charge] = deque()
        self._expiry: asyncio.TimerHandle | None = None
        self._expired = 0
        self._retired: deque[RedisConnection] = deque()

    async def stop(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
        while self._retired:
            self._retired.pop().close()
        await super().stop()

    def submit(
        self, checks: Sequence[Check], callback: CheckCallback, context: object, tenant: str = ""
    ) -> bool:
        """Apply all of these charges or none. `callback` runs once, even if Redis is silent.

        Returns:
            False if Redis has been down for `RECONNECT_SECONDS`, or if the queue is full.
        """
        breaker = self._limits.breaker
        is_down = not breaker.closed and breaker.fault not in _TRANSIENT
        now = self._loop.time()
        deadline = now + self._timeout
        if self._connection is None:
            reconnect_by = self._lost_at() + RECONNECT_SECONDS
            if is_down and now >= reconnect_by:
                return False
            deadline = max(deadline, reconnect_by)
        charge = _Charge(checks, callback, context, tenant, deadline)
        if not self._enqueue((checks, self._on_charged, charge, charge.deadline, tenant)):
            return False
        if not self._is_started:
            self.start()
        self._waiting.append(charge)
        if self._expiry is None:
            self._expiry = self._loop.call_at(charge.deadline, self._expire_soon)
        return True

    def correct(self, checks: Sequence[Check], tenant: str) -> None:
        """Correct an earlier charge. During an outage, the correction waits in the queue."""
        self._enqueue((checks, ignore_reply, None, math.inf, tenant))

    def _lost_at(self) -> float:
        """Return when Redis was lost. Before the first call, only the rate limiter notices."""
        breaker = self._limits.breaker
        return self.breaker.since if breaker.closed else breaker.since

    def _on_charged(self, charge: _Charge, wait: int, results: Sequence[int]) -> None:
        if charge.callback is not None:
            self._resolve(charge, wait, results)
        elif not wait:
            refund = [
                (key, limit, span, -units, self.now)
                for key, limit, span, units, _ in charge.checks
                if units
            ]
            if refund:
                self.correct(refund, charge.tenant)
        while self._waiting and self._waiting[0].callback is None:
            self._waiting.popleft()

    def _resolve(self, charge: _Charge, wait: int, results: Sequence[int]) -> None:
        callback = charge.callback
        context = charge.context
        assert callback is not None
        charge.callback = None
        charge.context = None
        self._call(callback, context, wait, results)

    def _expire_soon(self) -> None:
        # If this process was stalled, read any reply that arrived in the meantime first.
        self._expiry = self._loop.call_later(GRACE, self._expire, self._loop.time())

    def _expire(self, now: float) -> None:
        waiting = self._waiting
        while waiting and (waiting[0].callback is None or waiting[0].deadline <= now):
            charge = waiting.popleft()
            if charge.callback is not None:
                self._expired += 1
                self._resolve(charge, CHECK_FAILED, ())
        if self._expired >= _PURGE_AFTER:
            self._purge()
        self._expiry = None
        if waiting:
            self._expiry = self._loop.call_at(waiting[0].deadline, self._expire_soon)

    def _purge(self) -> None:
        """Remove the charges of rejected calls from the queue."""
        self._expired = 0
        remaining: list[QueuedChecks] = []
        for queued in self._queue:
            charge = queued[2]
            if not isinstance(charge, _Charge) or charge.callback is not None:
                remaining.append(queued)
            elif charge.tenant:
                self._queued.remove(charge.tenant, "")
        self._queue = remaining

    def _flush(self) -> None:
        if self._expired:
            self._purge()
        super()._flush()

    def _batch_deadline(self, batch: list[QueuedChecks]) -> float:
        # Each charge has its own deadline. This one applies to the connection.
        return self._loop.time() + self._timeout

    def _fail(self, error: StoreFault) -> None:
        """Replace the connection. Checks that were not sent wait for the next connection."""
        connection = self._connection
        batch = self._in_flight or []
        self._connection = None
        self._in_flight = None
        self._record(error)
        self.breaker.open(error, self._loop.time())
        self._lost.set()
        if connection is not None:
            connection.on_lost = None
            if error is StoreFault.TIMEOUT:
                self._retire(connection, batch)
                return
            connection.close()
        for _, callback, context, _, _ in batch:
            self._call(callback, context, CHECK_FAILED, ())

    def _retire(self, connection: RedisConnection, batch: list[QueuedChecks]) -> None:
        """Keep a timed-out connection open for its reply, since Redis runs the
        command regardless.
        """

        def on_reply(reply: Any) -> None:
            self._retired.remove(connection)
            connection.close()
            if isinstance(reply, list) and is_valid_reply(batch, reply):
                self._dispatch_results(batch, reply)

        connection.redirect(on_reply)
        self._retired.append(connection)
        if len(self._retired) > _MAX_RETIRED:
            self._retired.popleft().close()

    async def _wait_until_lost(self, connection: RedisConnection) -> None:
        # A retired connection would mistake the reply to a PING for the reply to its batch.
        await self._lost.wait()

    async def _probe(self, connection: RedisConnection) -> None:
        # Skip the probe on the first connection: a call is waiting, and it costs two round trips.
        if self.tried.is_set():
            await super()._probe(connection)

    def _record(self, error: StoreFault | None) -> None:
        # Redis health is reported by the rate limiter's connection.
        if error is not None and self._limits.breaker.closed:
            self._counters.redis_errors[error] += 1

    def _check_clock(self, redis_time: int) -> None:
        """Skip the check, because a late reply would be mistaken for a clock jump."""
