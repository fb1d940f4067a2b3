"""Fair sharing: limits how much of a resource one tenant, app or caller may hold.

Uses dynamic thresholds (Choudhury and Hahne, 1998): no holder may take more than the amount that is
still free. A single holder can get half, two holders a third each, and some capacity always
remains.
"""

from ipaddress import ip_network

_RESERVED_FILES = 28
"""File descriptors reserved for logs, NATS, disk files, listening sockets and libraries."""
_AUXILIARY_COMPONENTS = 8
"""The number of components that each get an `auxiliary_limit`: the internal listener, the API's
Unix socket, DNS over TCP, resolver queries, hostname lookups, peer handshakes, client
connections that wait for admission, and closed ones that still have data to send.
"""


def can_acquire_share(limit: int, total_usage: int, holder_usage: int) -> bool:
    """Return whether a holder may take one more unit of a resource with `limit` units."""
    return holder_usage < limit - total_usage


class FairShare:
    """Tracks the usage of a pool or queue by tenant and by member (an app or a client).

    A member's `usage` includes the usage of its whole tenant. With `can_acquire_share`, a tenant
    therefore holds at most half of the resource however many apps it has, and one app holds at most
    a third, which leaves room for the tenant's other apps.

    The empty tenant is not counted. Requests use it when there is only one tenant (see
    `Exchange.tenant`), so that a single-tenant installation keeps its full capacity.

    Attributes:
        total: The total number of units in use.
    """

    __slots__ = ("_by_member", "_by_tenant", "total")

    def __init__(self) -> None:
        self.total = 0
        self._by_tenant: dict[str, int] = {}
        self._by_member: dict[str, int] = {}

    def tenant_usage(self, tenant: str) -> int:
        """Return the units that a tenant holds."""
        return self._by_tenant.get(tenant, 0) if tenant else 0

    def member_usage(self, member: str) -> int:
        """Return the units that a member holds."""
        return self._by_member.get(member, 0)

    def usage(self, tenant: str, member: str) -> int:
        """Return the units that count against a member: its own plus its tenant's."""
        held = self._by_member.get(member, 0)
        return held + self._by_tenant.get(tenant, 0) if tenant else held

    def allows(self, limit: int, tenant: str, member: str) -> bool:
        """Return whether a member may take more of a resource with `limit` units."""
        return can_acquire_share(limit, self.total, self.usage(tenant, member))

    def add(self, tenant: str, member: str, units: int = 1) -> None:
        """Record units that a member has acquired."""
        self.total += units
        self._by_member[member] = self._by_member.get(member, 0) + units
        if tenant:
            self._by_tenant[tenant] = self._by_tenant.get(tenant, 0) + units

    def remove(self, tenant: str, member: str, units: int = 1) -> None:
        """Record units that a member has released."""
        self.total -= units
        _subtract(self._by_member, member, units)
        if tenant:
            _subtract(self._by_tenant, tenant, units)


def _subtract(counts: dict[str, int], key: str, units: int) -> None:
    remaining = counts.get(key, 0) - units
    if remaining > 0:
        counts[key] = remaining
    else:
        counts.pop(key, None)


def connection_key(address: str) -> str:
    """Return the key under which connections from an IP address are counted.

    This is the IPv4 address, or the /64 of an IPv6 address, because a customer is assigned at least
    a /64 (RFC 6177).
    """
    if ":" not in address:
        return address
    try:
        return str(ip_network((address.partition("%")[0], 64), strict=False))
    except ValueError:
        return address


def auxiliary_limit(files: int) -> int:
    """Return how many descriptors each listener or client outside the data path may use.

    Args:
        files: The process's open file limit (RLIMIT_NOFILE).
    """
    return min(1_000, max(1, files // 40))


def connection_limits(files: int, configured: int) -> tuple[int, int]:
    """Divide a process's file descriptors between client and host connections.

    Args:
        files: The process's open file limit (RLIMIT_NOFILE).
        configured: The configured maximum number of client connections.

    Returns:
        The maximum numbers of client connections and host connections, each at least 1.
    """
    usable = max(2, files - _RESERVED_FILES - _AUXILIARY_COMPONENTS * auxiliary_limit(files))
    clients = min(configured, usable // 2)
    return clients, usable - clients
