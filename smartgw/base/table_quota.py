"""Shares the entries of a bounded table among tenants."""

from typing import Final

_GUARANTEED_ENTRIES: Final = 256
"""The number of entries guaranteed to each tenant, regardless of other tenants' usage."""


class TableQuota:
    """Counts the entries of a table by tenant.

    Entries can outlive their request by a day, so room must be reserved for tenants that have not
    sent traffic yet. A single tenant can use `capacity` entries. All tenants together can use less
    than twice that, plus a small guaranteed number per tenant.
    """

    __slots__ = ("_by_tenant", "_guaranteed", "_total", "capacity")

    def __init__(self, capacity: int, guaranteed: int = _GUARANTEED_ENTRIES) -> None:
        self.capacity = capacity
        self._guaranteed = min(capacity, guaranteed)
        self._total = 0
        self._by_tenant: dict[str, int] = {}

    def available(self, tenant: str) -> int:
        """Return how many more entries a tenant may have."""
        held = self._by_tenant.get(tenant, 0)
        fair = (2 * self.capacity - self._total - held + 1) // 2
        return max(0, fair, self._guaranteed - held)

    def add(self, tenant: str, entries: int = 1) -> None:
        """Record entries that a tenant has added."""
        self._total += entries
        self._by_tenant[tenant] = self._by_tenant.get(tenant, 0) + entries

    def remove(self, tenant: str, entries: int = 1) -> None:
        """Record entries that a tenant has removed."""
        self._total -= entries
        remaining = self._by_tenant.pop(tenant, 0) - entries
        if remaining > 0:
            self._by_tenant[tenant] = remaining
