"""A process's sliding windows, in bounded memory.

A window is kept until all of its entries expire. When a tenant reaches its window quota, its new
callers share overflow windows, selected by key hash. Tenants never share a window.
"""

from collections import deque
from collections.abc import Hashable
from typing import Final

from smartgw.base.table_quota import TableQuota
from smartgw.proxy.limits.span import Span
from smartgw.proxy.limits.window import Window

MAX_OVERFLOW_WINDOWS: Final = 16_384
"""Maximum overflow windows per table. A flood of millions of callers puts a few hundred in each,
which fits within a limit of 600.
"""
_OVERFLOW_SHARES: Final = 4
_MAX_EVICTIONS: Final = 5_000
"""Maximum windows freed per `evict_idle` call, which takes about a millisecond."""
_MAX_TABLES_VISITED: Final = 1_000
"""Maximum tables visited per `TenantTables.evict_idle` call."""


def _overflow_quota() -> TableQuota:
    return TableQuota(_OVERFLOW_SHARES * MAX_OVERFLOW_WINDOWS)


class WindowTable:
    """One tenant's windows of a given length, by key.

    Windows are evicted in generations after their keys go unused for a period. The period is at
    least one window long, so evicted windows are always empty.

    Attributes:
        span: the window length.
        tenant: the tenant whose quota the windows count against.
        overflows: how many times a new caller was given an overflow window.
    """

    __slots__ = (
        "_current",
        "_expired",
        "_overflow_quota",
        "_overflowed_at",
        "_previous",
        "_quota",
        "_rotated_at",
        "_shared",
        "_slots",
        "overflows",
        "span",
        "tenant",
    )

    def __init__(
        self, span: Span, capacity: int, tenant: str = "", group: TenantTables | None = None
    ) -> None:
        """`capacity`: maximum number of windows. In a `group`, its quotas apply instead."""
        self.span = span
        self.tenant = tenant
        self.overflows = 0
        self._quota: TableQuota = TableQuota(capacity) if group is None else group.quota
        self._overflow_quota = _overflow_quota() if group is None else group.overflow_quota
        self._current: dict[Hashable, Window] = {}
        self._previous: dict[Hashable, Window] = {}
        self._expired: dict[Hashable, Window] = {}
        self._shared: dict[int, Window] = {}
        # The number of overflow windows stays fixed while any of them is in use, so that each key
        # keeps mapping to the same window.
        self._slots = 0
        self._overflowed_at = 0
        self._rotated_at = 0

    @property
    def capacity(self) -> int:
        """The maximum number of windows, without overflow windows."""
        return self._quota.capacity

    def __len__(self) -> int:
        """The number of windows in memory, including empty ones."""
        return len(self._current) + len(self._previous) + len(self._expired) + len(self._shared)

    def find(self, key: Hashable, now: int) -> Window:
        """Return a key's window, creating it if needed. Call `Window.settle` before reading it."""
        window = self._current.get(key)
        return self._promote_or_create(key, now) if window is None else window

    def peek(self, key: Hashable) -> Window | None:
        """Return a key's window, or None. Call `Window.settle` before reading it."""
        window = self.exclusive(key)
        if window is None and self._slots:
            return self._shared.get(hash(key) % self._slots)
        return window

    def exclusive(self, key: Hashable) -> Window | None:
        """Return the window of a key like `peek`, but never an overflow window."""
        return self._current.get(key) or self._previous.get(key)

    def _promote_or_create(self, key: Hashable, now: int) -> Window:
        """Return the window for a key that has not been used in the current period."""
        if now - self._rotated_at >= self.span.length:
            self._rotate(now)
        window = self._previous.pop(key, None)
        if window is None:
            self._free(2)
            if self._must_overflow(key, now):
                return self._overflow(key, now)
            self._quota.add(self.tenant)
            window = Window()
        self._current[key] = window
        return window

    def _must_overflow(self, key: Hashable, now: int) -> bool:
        shared = self._shared.get(hash(key) % self._slots) if self._slots else None
        if shared is not None:
            shared.settle(now, self.span)
            if shared.used:
                # This key may have been charged to the overflow window, so keep using that window
                # until it is empty.
                return True
        return not self._quota.available(self.tenant)

    def _overflow(self, key: Hashable, now: int) -> Window:
        self.overflows += 1
        self._overflowed_at = now
        if not self._slots:
            # A table takes only a part of what is left, so that the next table gets a share too.
            share = self._overflow_quota.available(self.tenant) // _OVERFLOW_SHARES
            self._slots = max(1, min(MAX_OVERFLOW_WINDOWS, share))
            self._overflow_quota.add(self.tenant, self._slots)
        slot = hash(key) % self._slots
        window = self._shared.get(slot)
        if window is None:
            window = self._shared[slot] = Window()
        return window

    def _rotate(self, now: int) -> None:
        self._rotated_at = now
        # Release any expired windows that `evict_idle` has not freed yet.
        self._quota.remove(self.tenant, len(self._expired))
        self._expired = self._previous
        self._previous = self._current
        self._current = {}
        if self._slots and now - self._overflowed_at >= self.span.length + self.span.cell:
            self._overflow_quota.remove(self.tenant, self._slots)
            self._shared.clear()
            self._slots = 0

    def evict_idle(self, now: int, limit: int = _MAX_EVICTIONS) -> int:
        """Free up to `limit` unused windows, and return how many. Call it about once a second."""
        if now - self._rotated_at >= self.span.length:
            self._rotate(now)
        return self._free(limit)

    def _free(self, limit: int) -> int:
        expired = self._expired
        count = min(limit, len(expired))
        if count:
            for _ in range(count):
                expired.popitem()
            self._quota.remove(self.tenant, count)
        return count


class TenantTables:
    """A table for each tenant and window length. All tables of a tenant share its quota.

    Attributes:
        quota: counts the windows that belong to one key.
        overflow_quota: counts the overflow windows.
    """

    def __init__(self, capacity: int) -> None:
        """`capacity`: maximum number of windows of one tenant."""
        self.quota = TableQuota(capacity)
        self.overflow_quota = _overflow_quota()
        self._tables: dict[tuple[str, int], WindowTable] = {}
        self._rotation: deque[WindowTable] = deque()
        self._removed_overflows = 0

    def __len__(self) -> int:
        """The number of windows in memory."""
        return sum([len(table) for table in self._rotation])

    @property
    def overflows(self) -> int:
        """The number of times that a new caller was given an overflow window."""
        return self._removed_overflows + sum([table.overflows for table in self._rotation])

    def table(self, tenant: str, span: Span) -> WindowTable:
        """Return a tenant's table for a window length.

        Do not keep the result across calls to `evict_idle`, unless `tenant` is empty.
        """
        table = self._tables.get((tenant, span.length))
        if table is None:
            table = WindowTable(span, self.quota.capacity, tenant, self)
            self._tables[tenant, span.length] = table
            self._rotation.append(table)
        return table

    def evict_idle(self, now: int) -> None:
        """Free some unused windows and empty tables. Call it about once a second."""
        budget = _MAX_EVICTIONS
        for _ in range(min(_MAX_TABLES_VISITED, len(self._rotation))):
            table = self._rotation.popleft()
            budget -= table.evict_idle(now, budget)
            if len(table) or not table.tenant:
                self._rotation.append(table)
            else:
                self._removed_overflows += table.overflows
                del self._tables[table.tenant, table.span.length]
            if not budget:
                return
