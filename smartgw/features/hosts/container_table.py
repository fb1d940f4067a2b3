"""Shares a gateway's room for containers among tenants."""

from collections import Counter
from typing import Final

from smartgw.base.permissions import DEFAULT_TENANT

_RECORDS_PER_CONTAINER: Final = 4
"""Replaced containers stay listed for a while, so a quota allows this many records for each."""
_MIN_RECORDS: Final = 100
_TABLE_FULL: Final = "this gateway has no room for more containers; raise discovery.max_hosts"


class Tenancy:
    """What the shared state says about apps at one moment. This base class has only one tenant."""

    def tenant_of(self, app_id: str, granted: tuple[str, ...]) -> str:
        """Return the tenant that an app's containers count toward, given their agent's patterns."""
        return DEFAULT_TENANT

    def max_containers(self, tenant: str) -> int | None:
        """Return how many containers a tenant's quota allows, or None if it has no quota."""
        return None

    def labeled_paths(self, app_id: str) -> set[str] | None:
        """Return the paths that have a route, or None if labels do not write the app's rules."""
        return None


class ContainerTable:
    """Counts the containers of all agents by the tenant of their app.

    Attributes:
        capacity: the limit on all records.
        tenancy: replaced whenever the shared state changes.
        active: the accepted containers of healthy agents, which count toward quotas.
    """

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.tenancy = Tenancy()
        self.active = Counter[str]()
        self._records = Counter[str]()
        self._total = 0

    def add(self, tenant: str, *, records: int = 0, active: int = 0) -> None:
        """Change a tenant's counts. The numbers may be negative."""
        self._total += records
        self._records[tenant] += records
        self.active[tenant] += active
        if not self._records[tenant]:
            del self._records[tenant], self.active[tenant]

    def quota_error(self, tenant: str, added: int = 1) -> str:
        """Return why a tenant cannot have `added` more active containers, or ""."""
        limit = self.tenancy.max_containers(tenant)
        if limit is None or self.active[tenant] + added <= limit:
            return ""
        return _quota_reached(tenant, "remove containers or hosts")

    def record_error(self, tenant: str, agent_records: int) -> str:
        """Return why a tenant cannot add a record to the `agent_records` at one agent, or ""."""
        # Only the operator can add agents for the default tenant, so each has a share of its own.
        held = agent_records if tenant == DEFAULT_TENANT else self._records[tenant]
        # Nobody may hold more records than remain available to the others.
        if held + 1 > self.capacity - (self._total + 1):
            return _TABLE_FULL
        limit = self.tenancy.max_containers(tenant)
        if limit is not None and held >= max(_MIN_RECORDS, _RECORDS_PER_CONTAINER * limit):
            return _quota_reached(tenant, "wait until replaced containers are no longer listed")
        return ""


def _quota_reached(tenant: str, fix: str) -> str:
    return f'tenant "{tenant}" has reached its quota "hosts"; {fix}, or have the quota raised'
