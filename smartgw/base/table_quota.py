"""Shares the entries of a bounded table among tenants."""

from typing import Final

_GUARANTEED_ENTRIES: Final = 256
"""Table entries that every tenant gets, however many the other tenants hold."""


class TableQuota:
    """Counts the entries of a table by tenant.

    Entries can outlive their request by a day, so room for other tenants must be free before those
    tenants exist. One tenant alone gets `capacity` entries, and all tenants together less than
    twice as many, plus a small guaranteed number each.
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
        """Count new entries of a tenant."""
        self._total += entries
        self._by_tenant[tenant] = self._by_tenant.get(tenant, 0) + entries

    def remove(self, tenant: str, entries: int = 1) -> None:
        """Count removed entries of a tenant."""
        self._total -= entries
        remaining = self._by_tenant.pop(tenant, 0) - entries
        if remaining > 0:
            self._by_tenant[tenant] = remaining
