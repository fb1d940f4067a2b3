"""Fair sharing: limits how much of a resource one tenant, app or caller may hold.

It uses dynamic thresholds (Choudhury and Hahne, 1998): nobody may hold more than is still free. So
one holder gets half, two get a third each, and a part always stays free.
"""

from ipaddress import ip_network

_RESERVE_FILES = 28
"""Descriptors for logs, the bus, the disk, listening sockets and libraries."""
_AUXILIARIES = 6
"""Number of users of an `auxiliary_limit`: the internal listener, the API's Unix socket, DNS over
TCP, questions to resolvers, lookups of hostnames, and handshakes of peers."""


def may_have_more(limit: int, held_by_all: int, held_by_one: int) -> bool:
    """Return whether a holder may take one more unit of a resource with `limit` units."""
    return held_by_one < limit - held_by_all


class FairShare:
    """Counts the units of a pool or queue by tenant, and by member (an app or a client).

    A member's `usage` includes the usage of its whole tenant. With `may_have_more`, a tenant
    therefore holds at most half of the resource however many apps it has, and one app holds at most
    a third, which leaves room for the other apps of its tenant.

    The empty tenant is not counted. Requests have it when there is only one tenant (see
    `Exchange.tenant`), so that such an installation keeps its full capacity.

    Attributes:
        total: the units that are held.
    """

    __slots__ = ("_by_member", "_by_tenant", "total")

    def __init__(self) -> None:
        self.total = 0
        self._by_tenant: dict[str, int] = {}
        self._by_member: dict[str, int] = {}

    def of_tenant(self, tenant: str) -> int:
        """Return the units that a tenant holds."""
        return self._by_tenant.get(tenant, 0) if tenant else 0

    def of_member(self, member: str) -> int:
        """Return the units that a member holds."""
        return self._by_member.get(member, 0)

    def usage(self, tenant: str, member: str) -> int:
        """Return the units that count against a member: its own plus its tenant's."""
        held = self._by_member.get(member, 0)
        return held + self._by_tenant.get(tenant, 0) if tenant else held

    def allows(self, limit: int, tenant: str, member: str) -> bool:
        """Return whether a member may take more of a resource with `limit` units."""
        return may_have_more(limit, self.total, self.usage(tenant, member))

    def add(self, tenant: str, member: str, units: int = 1) -> None:
        """Count units that a member takes."""
        self.total += units
        self._by_member[member] = self._by_member.get(member, 0) + units
        if tenant:
            self._by_tenant[tenant] = self._by_tenant.get(tenant, 0) + units

    def remove(self, tenant: str, member: str, units: int = 1) -> None:
        """Count units that a member returns."""
        self.total -= units
        _subtract(self._by_member, member, units)
        if tenant:
            _subtract(self._by_tenant, tenant, units)


def _subtract(counts: dict[str, int], key: str, units: int) -> None:
    left = counts.get(key, 0) - units
    if left > 0:
        counts[key] = left
    else:
        counts.pop(key, None)


def holder_of(address: str) -> str:
    """Return the key by which connections from an IP address are counted.

    This is the IPv4 address, or the /64 of an IPv6 address. A customer gets at least a /64 (RFC
    6177).
    """
    if ":" not in address:
        return address
    try:
        return str(ip_network((address.partition("%")[0], 64), strict=False))
    except ValueError:
        return address


def auxiliary_limit(files: int) -> int:
    """Return how many descriptors each listener or client outside the data path may use.

    `files`: limit of open files of the process (RLIMIT_NOFILE).
    """
    return min(1_000, max(1, files // 40))


def connection_limits(files: int, wished: int) -> tuple[int, int]:
    """Divide the descriptors of a process between clients and hosts.

    Args:
        files: limit of open files of the process (RLIMIT_NOFILE).
        wished: maximum number of client connections in the settings.
        Returns:
        The maximum number of client connections and of host connections, at least 1 each.
    """
    usable = max(2, files - _RESERVE_FILES - _AUXILIARIES * auxiliary_limit(files))
    clients = min(wished, usable // 2)
    return clients, usable - clients


class Pressure:
    """Detects a lack of memory. Each level starts higher than it ends, so that it does not flicker.

    Attributes:
        high: new connections are refused.
        higher: new requests on existing connections are refused too.
        near: more than half of the limit is in use, so memory is measured often.
    """

    __slots__ = ("_limit", "high", "higher", "near")

    def __init__(self, limit: int | None) -> None:
        """`limit`: maximum memory of the process in bytes, None for no limit."""
        self._limit = limit
        self.high = self.higher = self.near = False

    def look(self, resident: int) -> bool:
        """Process the present resident size. Return `high`."""
        if self._limit is not None:
            self.near = resident > self._limit * 0.5
            self.high = resident > self._limit * (0.80 if self.high else 0.90)
            self.higher = resident > self._limit * (0.90 if self.higher else 0.95)
        return self.high
