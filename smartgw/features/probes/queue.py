"""Keeps the hostnames to probe, so that tenants share the table and take turns."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any


@dataclass(slots=True)
class Probed:
    """A changed hostname.

    Attributes:
        result: the last result, as JSON values.
        due: monotonic time of the next probe, infinite once the hostname is verified.
        pause: seconds between the last two probes.
    """

    result: dict[str, Any]
    due: float
    pause: float


class ProbeQueue:
    """At most `limit` hostnames. The tenant with the most hostnames makes room for new ones."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._tenant_of: dict[str, str] = {}
        self._by_tenant: dict[str, dict[str, Probed]] = {}

    def __iter__(self) -> Iterator[Probed]:
        for names in self._by_tenant.values():
            yield from names.values()

    def add(self, name: str, tenant: str, probed: Probed) -> None:
        """Add or replace a hostname."""
        self.remove(name)
        self._tenant_of[name] = tenant
        self._by_tenant.setdefault(tenant, {})[name] = probed
        if len(self._tenant_of) > self._limit:
            largest = max(self._by_tenant.values(), key=len)
            self.remove(next(iter(largest)))

    def remove(self, name: str) -> None:
        """Remove a hostname if it is present."""
        tenant = self._tenant_of.pop(name, None)
        if tenant is not None:
            del self._by_tenant[tenant][name]
            if not self._by_tenant[tenant]:
                del self._by_tenant[tenant]

    def next_due(self, now: float) -> tuple[str, Probed] | None:
        """Return the most overdue hostname of the tenant whose turn it is, or None."""
        for tenant, names in self._by_tenant.items():
            name, probed = min(names.items(), key=lambda item: item[1].due)
            if probed.due <= now:
                self._by_tenant[tenant] = self._by_tenant.pop(tenant)
                return name, probed
        return None
