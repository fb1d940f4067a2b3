"""Counts requests exactly across the workers of a cluster's only gateway, in shared memory."""

import asyncio
from typing import Final

from smartgw.proxy.limits.counter import (
    Charge,
    Counter,
    CounterOutcome,
    ErrorCallback,
    LocalCounter,
    OutcomeCallback,
    monotonic_us,
)
from smartgw.proxy.limits.redis_counter import RedisCounter
from smartgw.proxy.limits.shared_table import LOCKED, SPILLED, SharedTable, Usage
from smartgw.telemetry.counters import Counters

_FIRST_LOCK_DELAY: Final = 0.001
_MAX_LOCK_DELAY: Final = 1.0
"""The seconds between attempts to lock a shared window double up to this value. After that, the
lock's holder is considered frozen.
"""


class TableCounter(Counter):
    """Counts in a `SharedTable`, and waits for its locks without blocking the process.

    Attributes:
        redis: counts the keys for which the table has no room. While the gateway switches between
            the table and Redis, both must admit a request. Without Redis, `local` is used.
    """

    def __init__(
        self,
        table: SharedTable,
        local: LocalCounter,
        counters: Counters,
        on_outcome: OutcomeCallback,
        on_error: ErrorCallback,
    ) -> None:
        self.table = table
        self.redis: RedisCounter | None = None
        self._local = local
        self._counters = counters
        self._on_outcome = on_outcome
        self._on_error = on_error
        self._frozen_buckets: set[int] = set()
        self._is_closed = False

    def close(self) -> None:
        """Close the table, and abandon the charges that wait for a lock."""
        self._is_closed = True
        self.table.close()

    def charge(self, charge: Charge, now: int) -> CounterOutcome:
        redis = self.redis
        if (
            not self.table.is_switching(now)
            or charge.is_in_redis
            or redis is None
            or not redis.store.breaker.closed
        ):
            return self._decide(charge, _FIRST_LOCK_DELAY)
        # The charge comes back to the table once Redis has admitted it.
        wait, used, reset = self.table.peek(charge.key, charge.units, charge.limit)
        if wait and wait != SPILLED:
            return charge.reject(wait, used, reset)
        return redis.charge(charge, now)

    def record(self, charge: Charge, now: int) -> None:
        wait = self._try_charge(charge, _FIRST_LOCK_DELAY)[0]
        if wait == SPILLED or self.table.is_switching(now):
            (self.redis or self._local).record(charge, now)

    def peek(self, charge: Charge, now: int) -> tuple[int, int]:
        wait, used, reset = self.table.peek(charge.key, 0, charge.limit)
        return self._local.peek(charge, now) if wait == SPILLED else (used, reset)

    def _decide(self, charge: Charge, delay: float) -> CounterOutcome:
        wait, used, reset = self._try_charge(charge, delay)
        if wait == LOCKED:
            return CounterOutcome.PENDING
        if wait and wait != SPILLED:
            return charge.reject(wait, used, reset)
        if charge.is_in_redis and (wait == SPILLED or used <= charge.used):
            # Keep the usage that Redis reported.
            return CounterOutcome.ADMITTED
        if wait == SPILLED:
            return (self.redis or self._local).charge(charge, monotonic_us())
        return charge.admit(used, reset)

    def _try_charge(self, charge: Charge, delay: float) -> Usage:
        """Charge the table. If the result is `LOCKED`, another attempt follows in `delay` seconds.

        The keys behind a frozen process's lock are `SPILLED` until that process is replaced.
        """
        table = self.table
        wait, used, reset = table.charge(charge.key, charge.units, charge.limit)
        if wait != LOCKED:
            if self._frozen_buckets and charge.units:
                self._frozen_buckets.discard(table.bucket_of(charge.key))
            return wait, used, reset
        bucket = table.bucket_of(charge.key)
        if delay <= _MAX_LOCK_DELAY and bucket not in self._frozen_buckets:
            asyncio.get_running_loop().call_later(delay, self._retry, charge, 2 * delay)
            return LOCKED, 0, 0
        self._frozen_buckets.add(bucket)
        if not charge.is_in_redis:
            self._counters.rate_limit_local_fallbacks += 1
        # The requests that the table has already counted can still fill the window.
        wait, used, reset = table.peek(charge.key, charge.units, charge.limit)
        return wait or SPILLED, used, reset

    def _retry(self, charge: Charge, delay: float) -> None:
        if self._is_closed:
            return
        if charge.exchange is None:
            self._try_charge(charge, delay)
        elif not charge.exchange.stopped:
            try:
                self._on_outcome(charge, self._decide(charge, delay))
            except Exception as error:
                self._on_error(charge.exchange, error)
