"""Decides which tenants' apps an enrollment covers.

Tenants choose their own app IDs, so a wildcard covers a tenant's apps only if it names the tenant,
as in `shop-*@acme`. An exact app ID covers that app, whoever owns it.
"""

from typing import Final

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw_hosts.cache import MIB, Memo
from smartgw_hosts.protocol.enrollment import Patterns, patterns_size, split_pattern
from smartgw_hosts.tunnel.inventory import BACKEND_PREFIX

_ANY_TENANT: Final = "*"
EVERY_APP: Final = ("*@*",)


class HostGrant:
    """The app patterns of an enrollment, by tenant.

    Attributes:
        names_tenant: Whether a pattern is limited to one tenant.
    """

    def __init__(self, patterns: tuple[str, ...]) -> None:
        wildcards: dict[str, list[str]] = {}
        for pattern in patterns:
            if "*" in pattern:
                wildcards.setdefault(split_pattern(pattern)[1], []).append(pattern)
        self._exact = frozenset(pattern for pattern in patterns if "*" not in pattern)
        self._wildcards = {tenant: Patterns(listed) for tenant, listed in wildcards.items()}
        self.names_tenant = bool(wildcards.keys() - {"", _ANY_TENANT})

    def covers(self, app_id: str, tenant: str) -> bool:
        """Return whether the host may serve a tenant's app, given that a pattern matches its ID."""
        # A backend's ID names its Service, and only the Kubernetes controller can create it.
        is_platform_id = tenant == DEFAULT_TENANT or app_id.startswith(BACKEND_PREFIX)
        if is_platform_id and (not self.names_tenant or self._matches(app_id, "")):
            return True
        return (
            app_id in self._exact
            or self._matches(app_id, tenant)
            or self._matches(app_id, _ANY_TENANT)
        )

    def tenant_of_new_app(self, app_id: str) -> str | None:
        """Return the owner of an app that the host registers, or None for the default tenant."""
        if self.covers(app_id, DEFAULT_TENANT):
            return None
        return next((tenant for tenant in self._wildcards if self._matches(app_id, tenant)), None)

    def _matches(self, app_id: str, tenant: str) -> bool:
        patterns = self._wildcards.get(tenant)
        return patterns is not None and not patterns.refused((app_id,))


_GRANTS = Memo(HostGrant, 2 * MIB, patterns_size)


def host_grant(patterns: tuple[str, ...]) -> HostGrant:
    """Return the grant for an enrollment's patterns. The hosts of one token share it."""
    return _GRANTS[patterns]
