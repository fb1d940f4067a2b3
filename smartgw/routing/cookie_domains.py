"""Counts each tenant's hostnames per parent domain, to limit cookie scope."""

from collections.abc import Iterable

from smartgw.base.permissions import DEFAULT_TENANT


class ParentDomains:
    """The number of hostnames below each domain, in total and by tenant.

    An empty tenant name means the default tenant.

    Attributes:
        tenant_labels: the number of apps outside the default tenant that have a label, and
            therefore a hostname below every base domain.
    """

    def __init__(self) -> None:
        self.tenant_labels = 0
        self._total: dict[bytes, int] = {}
        self._by_tenant: dict[str, dict[bytes, int]] = {}

    def add(self, tenant: str, hostnames: Iterable[bytes]) -> None:
        """Count hostnames of a tenant, given as keys of `Snapshot.hostnames`."""
        self._count(tenant or DEFAULT_TENANT, hostnames, 1)

    def remove(self, tenant: str, hostnames: Iterable[bytes]) -> None:
        """Undo `add`."""
        self._count(tenant or DEFAULT_TENANT, hostnames, -1)

    def has_other_tenants(self, domain: bytes, tenant: str) -> bool:
        """Return whether another tenant has a hostname below a domain; O(1)."""
        tenant_counts = self._by_tenant.get(tenant or DEFAULT_TENANT)
        return self._total.get(domain, 0) > (
            0 if tenant_counts is None else tenant_counts.get(domain, 0)
        )

    def _count(self, tenant: str, hostnames: Iterable[bytes], step: int) -> None:
        tenant_counts = self._by_tenant.setdefault(tenant, {})
        for key in hostnames:
            # Cookies ignore ports, so they cross listeners. A hostname on a named listener also
            # counts for itself, because another tenant may have the same name elsewhere.
            hostname, _, listener = key.partition(b"@")
            domain = hostname.removeprefix(b".") if listener else hostname.partition(b".")[2]
            # Browsers reject cookies for top-level domains.
            while b"." in domain:
                for counts in (self._total, tenant_counts):
                    if count := counts.get(domain, 0) + step:
                        counts[domain] = count
                    else:
                        del counts[domain]
                domain = domain.partition(b".")[2]
        if not tenant_counts:
            del self._by_tenant[tenant]
