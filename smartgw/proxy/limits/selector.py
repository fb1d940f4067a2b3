"""Chooses the counter for each window, and switches counters as gateways come and go.

| Situation | Counter |
|---|---|
| no Redis, or a cluster's only gateway with one worker | `LocalCounter` |
| a cluster's only gateway with several workers: apps and unknown hostnames | `TableCounter` |
| several gateways: apps with a limit above `MAX_EXACT_LIMIT` | `DeferredCounter` |
| everything else | `RedisCounter` |

A window holds one caller's recent requests. `LocalCounter` keeps it in this process, and
`TableCounter` in a shared table: memory that all of a gateway's processes use. `RedisCounter` asks
Redis for each request, whereas `DeferredCounter` reports to Redis in batches and is not exact.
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
        exact: the default counter. It uses Redis, or is `local` if this process counts by itself.
        meter: charges several budgets atomically. Its `store` is None while `exact` is `local`.
        _is_alone: no other worker uses our Redis counters.
        _has_siblings: the cluster has other gateways.
    """

    def __init__(
        self,
        local: LocalCounter,
        counters: Counters,
        on_outcome: OutcomeCallback,
        on_error: ErrorCallback,
        *,
        has_several_workers: bool,
    ) -> None:
        self.local = local
        self.exact: LocalCounter | RedisCounter = local
        self.meter = Meter(local.table, counters)
        self._redis: RedisCounter | None = None
        self._deferred: DeferredCounter | None = None
        self._table_counter: TableCounter | None = None
        self._counters = counters
        self._on_outcome = on_outcome
        self._on_error = on_error
        self._has_several_workers = has_several_workers
        self._is_alone = False
        self._has_siblings = False
        self._reports_shared_callers = False
        self._timer: asyncio.TimerHandle | None = None

    def select(self, charge: Charge, now: int) -> Counter:
        """Return the counter for a charge's window."""
        # All kinds but apps and unknown hostnames are the gateway's own windows. They are always
        # exact, because the API charges and refunds them too.
        if charge.kind is not APP and charge.kind is not UNKNOWN:
            return self.exact
        if self._table_counter is not None and self._table_counter.table.is_active(now):
            return self._table_counter
        if self._deferred is not None:
            # A high limit is counted in batches, so that requests need not wait for Redis.
            shares_limits = self._has_siblings and not self._is_alone
            if shares_limits and charge.kind is APP and charge.limit > MAX_EXACT_LIMIT:
                return self._deferred
        return self.exact

    def _on_redis_outcome(self, charge: Charge, outcome: CounterOutcome) -> None:
        """Report Redis's answer to a charge, and pass an admitted charge to the shared table.

        The table sends a charge to Redis in two cases. While the gateway switches between the two,
        both must admit the charge. And a caller for whom the table has no room is counted in Redis
        for a while, which this second charge extends so that it covers a late reply.
        """
        if charge.is_in_redis and self._table_counter is not None:
            now = monotonic_us()
            if self.select(charge, now) is self._table_counter:
                outcome = self._table_counter.charge(charge, now)
        self._on_outcome(charge, outcome)

    # ---- switching ----

    def use_redis(self, store: SharedCounters) -> None:
        """Count in Redis whenever other processes share the limits."""
        self._redis = RedisCounter(
            store, self.local, self._counters, self._on_redis_outcome, self._on_error
        )
        self._deferred = DeferredCounter(self._redis, self._counters)
        self._update_exact_counter()

    def share(self, table: SharedTable, *, reports_callers: bool) -> None:
        """Use a table that the gateway's processes share. `stop` closes it.

        With `reports_callers`, this process includes the table's callers in its gauge. Only one
        process may do so, because the gauges of all processes are summed.
        """
        self._table_counter = TableCounter(
            table, self.local, self._counters, self._on_outcome, self._on_error
        )
        self._reports_shared_callers = reports_callers
        self._update_exact_counter()

    def set_alone(self, is_alone: bool) -> None:
        """Count rate limits in memory while no other gateway shares them.

        Several workers switch to the shared table, and keep using Redis if there is
        none. App budgets stay in Redis, where they survive a restart of the gateway.
        """
        if self._table_counter is not None:
            self._table_counter.table.set_alone(is_alone)
        if self._has_several_workers:
            return  # the workers share the limits, so a process never counts by itself
        gains_sibling = self._is_alone and not is_alone
        if gains_sibling and self._redis is not None:
            # Redis has not seen what we counted alone, so our counts apply for one more window.
            self._redis.store.breaker.enforce_local_counts(asyncio.get_running_loop().time())
        self._is_alone = is_alone
        self._update_exact_counter()

    def set_has_siblings(self, has_siblings: bool) -> None:
        """Set whether the cluster has other gateways. If not, counting is exact."""
        self._has_siblings = has_siblings

    def accept_handover(self) -> None:
        """Finish replacing the previous gateway process, which has served requests until now.

        If that process counted in Redis, its counts apply next to the table's for one more window.
        """
        if self._table_counter is not None:
            self._table_counter.table.restart_switch()

    def set_window(self, seconds: float) -> None:
        """Change the length of the windows in all counters."""
        self.local.set_span(Span.of(seconds))
        self.meter.set_table(self.local.table)
        if self._table_counter is not None:
            self._table_counter.table.set_span(self.local.span)
        if self._redis is not None:
            self._redis.set_window(seconds)

    def _update_exact_counter(self) -> None:
        """Use Redis for exact counts, unless there is none or this process counts alone."""
        redis = None if self._is_alone else self._redis
        self.exact = redis or self.local
        self.meter.store = None if redis is None else redis.store
        if self._table_counter is not None:
            self._table_counter.redis = redis

    # ---- life cycle ----

    def start(self, store: SharedCounters | None) -> None:
        """Connect to Redis, if configured, and start evicting idle callers' windows."""
        if store is not None:
            store.start()
            self.meter.app_store = BudgetCounters(store)
            self.use_redis(store)
        self._clean_up()  # schedules itself from now on

    async def wait_for_first_connect(self) -> None:
        """Wait up to one second for the first Redis connection attempt to finish."""
        if self._redis is not None:
            await self._redis.store.tried.wait()

    async def stop(self) -> None:
        """Disconnect from Redis, and close the shared table."""
        if self._table_counter is not None:
            self._table_counter.close()
            self._table_counter = None
        if self._timer is not None:
            self._timer.cancel()
        if self._deferred is not None:
            await self._deferred.stop()
        if self._redis is not None:
            await self._redis.store.stop()
        if self.meter.app_store is not None:
            await self.meter.app_store.stop()

    def _clean_up(self) -> None:
        """Evict the windows of idle callers, update the gauges, and schedule the next run."""
        now = monotonic_us()
        self.local.tables.evict_idle(now)
        callers = len(self.local.tables)
        if (
            self._reports_shared_callers
            and self._table_counter
            and self._table_counter.table.is_active(now)
        ):
            callers += self._table_counter.table.count_callers()
        self._counters.rate_limit_callers = callers
        self._counters.rate_limit_overflows = self.local.tables.overflows
        self._timer = asyncio.get_running_loop().call_later(
            _CLEANUP_INTERVAL_SECONDS, self._clean_up
        )
