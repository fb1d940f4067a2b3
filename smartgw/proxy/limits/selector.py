"""Chooses the counter for each window, and switches counters as gateways come and go.

| Situation | Counter |
|---|---|
| no Redis, or a cluster's only gateway without workers | `LocalCounter` |
| a cluster's only gateway with workers: apps and unknown hostnames | `TableCounter` |
| several gateways: apps with a limit above `MAX_EXACT_LIMIT` | `DeferredCounter` |
| everything else | `RedisCounter` |
"""

import asyncio
from typing import Final

from smartgw.proxy.limits.budget_counters import BudgetCounters
from smartgw.proxy.limits.counter import (
    APP,
    UNKNOWN,
    Charge,
    Counter,
    CounterOutcome,
    ErrorCallback,
    LocalCounter,
    OutcomeCallback,
    monotonic_us,
)
from smartgw.proxy.limits.deferred import MAX_EXACT_LIMIT, DeferredCounter
from smartgw.proxy.limits.meter import Meter
from smartgw.proxy.limits.redis_counter import RedisCounter
from smartgw.proxy.limits.shared_counters import SharedCounters
from smartgw.proxy.limits.shared_table import SharedTable
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.table_counter import TableCounter
from smartgw.telemetry.counters import Counters

_CLEANUP_INTERVAL_SECONDS: Final = 1.0


class CounterSelector:
    """Owns a process's counters.

    Attributes:
        exact: the counter for the windows that need no other. It is `local` or uses Redis.
        meter: charges several budgets atomically. Its `store` is None while `exact` is `local`.
    """

    def __init__(
        self,
        local: LocalCounter,
        counters: Counters,
        on_outcome: OutcomeCallback,
        on_error: ErrorCallback,
        *,
        has_workers: bool,
    ) -> None:
        self.local = local
        self.exact: LocalCounter | RedisCounter = local
        self.meter = Meter(local.table, counters)
        self._redis: RedisCounter | None = None
        self._deferred: DeferredCounter | None = None
        self._shared: TableCounter | None = None
        self._counters = counters
        self._on_outcome = on_outcome
        self._on_error = on_error
        self._has_workers = has_workers
        self._is_alone = self._has_siblings = self._reports_shared_callers = False
        self._timer: asyncio.TimerHandle | None = None

    def select(self, charge: Charge, now: int) -> Counter:
        """Return the counter for a charge's window."""
        # The gateway's own windows are always exact, because the API charges and refunds them too.
        if charge.kind is not APP and charge.kind is not UNKNOWN:
            return self.exact
        if self._shared is not None and self._shared.table.is_active(now):
            return self._shared
        if (
            self._deferred is not None
            and self._has_siblings
            and not self._is_alone
            and charge.kind is APP
            and charge.limit > MAX_EXACT_LIMIT
        ):
            return self._deferred
        return self.exact

    def _on_redis_outcome(self, charge: Charge, outcome: CounterOutcome) -> None:
        """Pass a charge that Redis has admitted to the shared table, if that is in use.

        For a key without room in the table, this extends its stay in Redis to cover a late reply.
        """
        if charge.is_in_redis and self._shared is not None:
            now = monotonic_us()
            if self.select(charge, now) is self._shared:
                outcome = self._shared.charge(charge, now)
        self._on_outcome(charge, outcome)

    # ---- switching ----

    def use_redis(self, store: SharedCounters) -> None:
        """Count in Redis whenever other processes share the limits."""
        self._redis = RedisCounter(
            store, self.local, self._counters, self._on_redis_outcome, self._on_error
        )
        self._deferred = DeferredCounter(self._redis, self._counters)
        self._switch()

    def share(self, table: SharedTable, *, reports_callers: bool) -> None:
        """Use a table that the gateway's processes share. `stop` closes it.

        `reports_callers` must be true in only one process, because their gauges are summed.
        """
        self._shared = TableCounter(
            table, self.local, self._counters, self._on_outcome, self._on_error
        )
        self._reports_shared_callers = reports_callers
        self._switch()

    def set_alone(self, is_alone: bool) -> None:
        """Count rate limits in memory while no other gateway shares them.

        With workers, this applies to all processes, and does nothing without a shared table. App
        budgets stay in Redis, where they survive a restart of the gateway.
        """
        if self._shared is not None:
            self._shared.table.set_alone(is_alone)
        if self._has_workers:
            return
        if self._is_alone and not is_alone and self._redis is not None:
            self._redis.store.breaker.enforce_local_counts(asyncio.get_running_loop().time())
        self._is_alone = is_alone
        self._switch()

    def set_has_siblings(self, has_siblings: bool) -> None:
        """Set whether the cluster has other gateways. If not, counting is exact."""
        self._has_siblings = has_siblings

    def take_over(self) -> None:
        """Keep enforcing what the previous gateway process counted in Redis during our startup."""
        if self._shared is not None:
            self._shared.table.restart_switch()

    def set_window(self, seconds: float) -> None:
        """Change the length of the windows in all counters."""
        self.local.set_span(Span.of(seconds))
        self.meter.set_table(self.local.table)
        if self._shared is not None:
            self._shared.table.set_span(self.local.span)
        if self._redis is not None:
            self._redis.set_window(seconds)

    def _switch(self) -> None:
        redis = None if self._is_alone else self._redis
        self.exact = redis or self.local
        self.meter.store = None if redis is None else redis.store
        if self._shared is not None:
            self._shared.redis = redis

    # ---- life cycle ----

    def start(self, store: SharedCounters | None) -> None:
        """Connect to Redis, if configured, and start evicting idle callers' windows."""
        if store is not None:
            store.start()
            self.meter.app_store = BudgetCounters(store)
            self.use_redis(store)
        self._clean_up()

    async def wait_for_first_connect(self) -> None:
        """Wait up to one second for the first Redis connection attempt to finish."""
        if self._redis is not None:
            await self._redis.store.tried.wait()

    async def stop(self) -> None:
        """Disconnect from Redis, and close the shared table."""
        if self._shared is not None:
            self._shared.close()
            self._shared = None
        if self._timer is not None:
            self._timer.cancel()
        if self._deferred is not None:
            await self._deferred.stop()
        if self._redis is not None:
            await self._redis.store.stop()
        if self.meter.app_store is not None:
            await self.meter.app_store.stop()

    def _clean_up(self) -> None:
        now = monotonic_us()
        self.local.tables.evict_idle(now)
        callers = len(self.local.tables)
        if self._reports_shared_callers and self._shared and self._shared.table.is_active(now):
            callers += self._shared.table.count_callers()
        self._counters.rate_limit_callers = callers
        self._counters.rate_limit_overflows = self.local.tables.overflows
        self._timer = asyncio.get_running_loop().call_later(
            _CLEANUP_INTERVAL_SECONDS, self._clean_up
        )
