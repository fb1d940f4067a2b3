"""Charges windows, token buckets and daily or monthly quotas atomically.

This is the in-memory implementation; `window.lua` is the Redis equivalent.
"""

from collections import deque
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import Final

from smartgw.base.clock import SECOND
from smartgw.base.table_quota import TableQuota
from smartgw.proxy.limits.span import Span, span_length
from smartgw.proxy.limits.table import WindowTable
from smartgw.proxy.limits.window import NEVER, QuotaPeriod, Window

REFILL_MS: Final = 60_000
"""Milliseconds for an empty bucket to refill completely."""
MAX_USAGE_FACTOR: Final = 11
"""Maximum usage as a multiple of capacity, which allows a debt of ten times capacity."""


class UnitBucket:
    """A token bucket that tracks the units used by one key.

    Usage is counted in 1/60,000 of a unit, so each millisecond refills exactly `limit` of these
    parts without rounding. Times are in microseconds, truncated to milliseconds.
    """

    __slots__ = ("_capacity", "_limit", "_max_parts", "_parts", "_updated_ms")

    def __init__(self) -> None:
        self._parts = 0
        self._updated_ms = 0
        self._limit = 0
        self._capacity = 0
        self._max_parts = 0

    def settle(self, now: int, limit: int) -> None:
        """Refill the bucket up to `now`. Nothing is refilled if the clock went backward."""
        if limit != self._limit:
            # Cached because multiplying large integers costs 800 instructions when compiled.
            self._limit = limit
            self._capacity = limit * REFILL_MS
            self._max_parts = MAX_USAGE_FACTOR * self._capacity
        now_ms = now // 1_000
        parts = min(self._parts, self._max_parts)
        if now_ms > self._updated_ms:
            parts = max(0, parts - (now_ms - self._updated_ms) * limit)
        self._parts = parts
        self._updated_ms = now_ms

    def add(self, units: int) -> None:
        """Consume units, or refund them if negative. Call `settle` first."""
        self._parts = min(max(0, self._parts + units * REFILL_MS), self._max_parts)

    @property
    def used(self) -> int:
        """The used units, rounded up."""
        return -(-self._parts // REFILL_MS)

    def wait(self, units: int) -> int:
        """Return microseconds until `units` are available: 0 if they are now, or NEVER."""
        excess = self._parts + units * REFILL_MS - self._capacity
        if excess <= 0 or units <= 0:
            return 0
        return NEVER if units > self._limit else -(-excess // self._limit) * 1_000

    def reset(self) -> int:
        """Return the time until the remaining units increase, or 0 if none are used."""
        if not self._parts:
            return 0
        left = max(0, self._limit - self.used)
        excess = self._parts - (self._limit - left - 1) * REFILL_MS
        return -(-excess // self._limit) * 1_000

    def is_expired(self, now: int) -> bool:
        """Return whether the bucket has refilled completely."""
        return self._parts <= max(0, now // 1_000 - self._updated_ms) * self._limit


METERED_PATHS: Final = frozenset(
    (b"/api/v3/dns/resolve", b"/api/v3/dns/resolve/batch", b"/dns-query")
)
"""Gateway API paths that the API charges itself, by the number of DNS queries."""
MAX_QUOTAS: Final = 200_000
"""Maximum in-memory quotas (300 bytes each) and buckets (400 bytes each) per tenant.
Additional callers are rejected.
"""
_SWEEP_BATCH_SIZE: Final = 4
"""Entries checked for expiry on each insertion when the table is over half full."""
DAY_SPAN: Final = 0
BUCKET_SPAN: Final = -1
MONTH_SPAN: Final = -2
"""Sentinel window lengths that denote a quota or a bucket in Redis."""


# Not a dataclass, because a charge creates several, and mypyc does not compile generated methods.
class Budget:
    """One window, bucket or quota for a caller.

    Attributes:
        key: unique in the cluster. It is visible in Redis, so it must not contain identities (see
            `identity_key`). Only the second element may contain a space.
        limit: maximum number of units.
        window: window length in seconds, or None for a quota.
        units: the cost of this charge. 0 only reads the budget.
        refills: whether this is a bucket that refills in 60 seconds. If so, `window` is ignored.
        tenant: the tenant whose counter quota is used (see `Exchange.tenant`).
        monthly: whether a quota lasts for a calendar month rather than a day (UTC).
        floor: units that are known to be used. A quota with a lower count is raised to it first.
        floor_day: the last day of the period that `floor` applies to.
    """

    __slots__ = (
        "floor",
        "floor_day",
        "key",
        "limit",
        "monthly",
        "refills",
        "tenant",
        "units",
        "window",
    )

    def __init__(
        self,
        key: tuple[str, ...],
        limit: int,
        window: float | None,
        units: int,
        refills: bool = False,
        tenant: str = "",
        monthly: bool = False,
        floor: int = 0,
        floor_day: int = 0,
    ) -> None:
        self.key = key
        self.limit = limit
        self.window = window
        self.units = units
        self.refills = refills
        self.tenant = tenant
        self.monthly = monthly
        self.floor = floor
        self.floor_day = floor_day

    def with_units(self, units: int, floor: int = 0, floor_day: int = 0) -> Budget:
        """Return a copy of this budget with a different cost and floor."""
        return Budget(
            self.key,
            self.limit,
            self.window,
            units,
            self.refills,
            self.tenant,
            self.monthly,
            floor,
            floor_day,
        )

    @property
    def span(self) -> int:
        """The window length sent to Redis, in microseconds, or a sentinel value."""
        if self.refills:
            return BUCKET_SPAN
        if self.window is None:
            return MONTH_SPAN if self.monthly else DAY_SPAN
        return span_length(self.window)


@dataclass(slots=True)
class BudgetBalance:
    """A budget's remaining units, and the seconds until they increase."""

    limit: int
    remaining: int
    reset: int


@dataclass(slots=True)
class Charged:
    """All budgets were charged. `left` lists their balances in the same order."""

    left: tuple[BudgetBalance, ...]


@dataclass(frozen=True, slots=True)
class Refused:
    """The charge was rejected, and no budget was charged.

    Attributes:
        left: each budget's balance, in order.
        which: indexes of the exceeded budgets.
        wait: seconds until the charge would succeed, rounded up, or None if it never will.
    """

    left: tuple[BudgetBalance, ...]
    which: tuple[int, ...]
    wait: int | None


@dataclass(frozen=True, slots=True)
class BudgetsUnavailable:
    """Redis did not reply in time, and may or may not have charged the budgets.

    The response is 503.
    """


type ChargeOutcome = Charged | Refused | BudgetsUnavailable


def outcome(budgets: Sequence[Budget], wait: int, results: Sequence[int]) -> Charged | Refused:
    """Return the result of a charge.

    Args:
        wait: microseconds, 0 or NEVER.
        results: for each budget, the used units and the microseconds until they change.
    """
    used = results[::2]
    left = tuple(
        BudgetBalance(budget.limit, max(0, budget.limit - units), -(-reset // SECOND))
        for budget, units, reset in zip(budgets, used, results[1::2], strict=True)
    )
    if wait == 0:
        return Charged(left)
    exceeded = tuple(
        index
        for index, (budget, units) in enumerate(zip(budgets, used, strict=True))
        if units + budget.units > budget.limit
    )
    return Refused(left, exceeded, None if wait == NEVER else -(-wait // SECOND))


class MemoryBudgets:
    """The budgets of one process.

    Times are microseconds: `now` is monotonic, `wall` is Unix time.
    """

    def __init__(self, table: WindowTable) -> None:
        """`table` holds the windows of one length. Other lengths get their own tables."""
        self._tables = {table.span.length: table}
        self._capacity = table.capacity
        self._quotas: dict[Hashable, QuotaPeriod] = {}
        self._buckets: dict[Hashable, UnitBucket] = {}
        self._quota_slots = TableQuota(MAX_QUOTAS)
        self._bucket_slots = TableQuota(MAX_QUOTAS)
        # The keys with their tenants, in the order in which they are checked for expiry.
        self._quota_sweep: deque[tuple[Hashable, str]] = deque()
        self._bucket_sweep: deque[tuple[Hashable, str]] = deque()

    def set_table(self, table: WindowTable) -> None:
        """Use an existing table for the windows of its length."""
        self._tables[table.span.length] = table

    def charge(self, budgets: Sequence[Budget], now: int, wall: int) -> ChargeOutcome:
        """Charge all of these budgets, or none. Their keys must differ."""
        result = self.charge_raw(budgets, now, wall)
        return BudgetsUnavailable() if result is None else outcome(budgets, *result)

    def charge_raw(
        self, budgets: Sequence[Budget], now: int, wall: int
    ) -> tuple[int, Sequence[int]] | None:
        """Like `charge`, but return a Redis-style raw result, or None if the table is full."""
        wait = 0
        counters: list[tuple[Window, Span] | QuotaPeriod | UnitBucket] = []
        for budget in budgets:
            counter = self._find(budget, now, wall)
            if counter is None:
                return None
            counters.append(counter)
            if isinstance(counter, QuotaPeriod):
                budget_wait = counter.wait(wall, budget.units, budget.limit)
            elif isinstance(counter, UnitBucket):
                budget_wait = counter.wait(budget.units)
            else:
                budget_wait = counter[0].wait(now, budget.units, budget.limit, counter[1])
            if budget_wait == NEVER or (wait != NEVER and budget_wait > wait):
                wait = budget_wait
        results: list[int] = []
        for index, counter in enumerate(counters):
            budget = budgets[index]
            units = 0 if wait else budget.units
            if isinstance(counter, QuotaPeriod):
                counter.used += units
                results += (counter.used, counter.reset(wall))
            elif isinstance(counter, UnitBucket):
                if units:
                    self._charge_bucket(budget, counter)
                results.append(counter.used)
                results.append(counter.reset())
            else:
                window, span = counter
                if units:
                    window.add(max(now, window.newest), units, span)
                results += (window.used, window.reset(now, budget.limit, span))
        return wait, results

    def settle(self, budgets: Sequence[Budget], charged_at: int, now: int, wall: int) -> None:
        """Adjust an earlier charge to buckets and quotas.

        `units` is the extra cost, or a refund if negative. Quotas are refunded only within the
        same period. `charged_at` is the wall-clock time of the original charge.
        """
        for budget in budgets:
            counter = self._find(budget, now, wall)
            if isinstance(counter, UnitBucket):
                self._charge_bucket(budget, counter)
            elif isinstance(counter, QuotaPeriod) and (
                budget.units > 0 or counter.day == counter.last_day(charged_at)
            ):
                counter.used = max(0, counter.used + budget.units)

    def _charge_bucket(self, budget: Budget, bucket: UnitBucket) -> None:
        """Charge a bucket, storing it on first use."""
        if not bucket.used:
            if budget.key not in self._buckets:
                self._bucket_slots.add(budget.tenant)
                self._bucket_sweep.append((budget.key, budget.tenant))
            self._buckets[budget.key] = bucket
        bucket.add(budget.units)

    def _find(
        self, budget: Budget, now: int, wall: int
    ) -> tuple[Window, Span] | QuotaPeriod | UnitBucket | None:
        """Return a budget's current state, or None if the table is full."""
        if budget.refills:
            return self._bucket(budget, now)
        return self._quota(budget, wall) if budget.window is None else self._window(budget, now)

    def _bucket(self, budget: Budget, now: int) -> UnitBucket | None:
        bucket = self._buckets.get(budget.key)
        if bucket is None:
            if self._bucket_slots.available(budget.tenant) < MAX_QUOTAS // 2:
                _sweep(self._buckets, self._bucket_sweep, self._bucket_slots, now)
            if not self._bucket_slots.available(budget.tenant):
                return None
            bucket = UnitBucket()
        bucket.settle(now, budget.limit)
        return bucket

    def _window(self, budget: Budget, now: int) -> tuple[Window, Span]:
        assert budget.window is not None
        table = self._tables.get(budget.span)
        if table is None:
            table = self._tables[budget.span] = WindowTable(Span.of(budget.window), self._capacity)
        span = table.span
        window = table.find(budget.key, now)
        window.settle(now, span)
        return window, span

    def _quota(self, budget: Budget, wall: int) -> QuotaPeriod | None:
        """Return a budget's current quota, or None if the table is full."""
        quota = self._quotas.get(budget.key)
        if quota is None:
            if self._quota_slots.available(budget.tenant) < MAX_QUOTAS // 2:
                _sweep(self._quotas, self._quota_sweep, self._quota_slots, wall)
            if not self._quota_slots.available(budget.tenant):
                return None
            quota = self._quotas[budget.key] = QuotaPeriod(budget.monthly)
            self._quota_slots.add(budget.tenant)
            self._quota_sweep.append((budget.key, budget.tenant))
        quota.settle(wall)
        if budget.floor > quota.used and budget.floor_day == quota.day:
            quota.used = budget.floor
        return quota


def _sweep(
    counters: dict[Hashable, QuotaPeriod] | dict[Hashable, UnitBucket],
    order: deque[tuple[Hashable, str]],
    slots: TableQuota,
    now: int,
) -> None:
    """Check the next few counters, and free the expired ones. `now` is on their own clock."""
    for _ in range(min(_SWEEP_BATCH_SIZE, len(order))):
        key, tenant = order[0]
        if counters[key].is_expired(now):
            order.popleft()
            del counters[key]
            slots.remove(tenant)
        else:
            order.rotate(-1)
