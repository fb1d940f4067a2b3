"""Restricts the destinations of URL upstreams in a tenant's rules.

A gateway connects from inside the platform, so servers may trust its IP address, and tenants must
not be able to exploit that trust. A tenant's URLs can reach only public addresses and the networks
listed in the tenant's record. The requests also carry a Via element that makes every gateway in the
installation reject them.
"""

import re
from collections.abc import Container, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Final

from smartgw.base.hostnames import kubernetes_service
from smartgw_hosts.protocol.addresses import check_external_ip, check_host_ip

Networks = tuple[IPv4Network | IPv6Network, ...]

_PSEUDONYM: Final = b"smartgw-tenant"
_ELEMENT: Final = re.compile(_PSEUDONYM + rb" \(([^ ()]{1,256}) ([^ ()]{0,256})\)")
_NEVER_CLUSTER_IPS: Final = tuple(
    ip_network(network)
    for network in (
        "127.0.0.0/8",
        "::1",
        "169.254.0.0/16",
        "fe80::/10",
        # The metadata services of Alibaba, Azure, Oracle, AWS and Google.
        "100.100.100.200",
        "168.63.129.16",
        "192.0.0.192",
        "fd00:ec2::/32",
        "fd20:ce::254",
    )
)


def cluster_ip_networks(hostname: str, ip: str) -> Networks:
    """Return `ip` as a network if it can be the cluster IP of the Service that `hostname` names.

    A cluster can take these addresses from any range, even a public one as on GKE.
    """
    if kubernetes_service(hostname) is None:
        return ()
    is_excluded = any(ip_address(ip) in network for network in _NEVER_CLUSTER_IPS)
    return () if is_excluded else (ip_network(ip),)


def tenant_refusal(
    ip: str,
    port: int,
    *,
    https: bool,
    granted: Networks,
    host_networks: Sequence[IPv4Network | IPv6Network],
    external_networks: Sequence[IPv4Network | IPv6Network],
    gateways: frozenset[tuple[str, int]],
) -> str | None:
    """Return why a tenant's URL may not connect to an IP address, or None if it may.

    Args:
        granted: the networks in the tenant's record.
        gateways: the addresses and ports of known gateway listeners.
    """
    if check_host_ip(ip, port, granted, gateways) is None:
        return None if https else check_host_ip(ip, port, host_networks, gateways)
    reason: str | None = f"plain HTTP to {ip} is not allowed"
    if https:
        reason = check_external_ip(ip, port, networks=(), own=gateways, allowed=external_networks)
    # Hosts can have public addresses too. A /0 entry is ignored, because it matches everything.
    if reason is None and any(
        ip_address(ip) in network for network in host_networks if network.prefixlen
    ):
        reason = f"{ip} is inside host_networks"
    if reason is None:
        return None
    return f"{reason}; the operator can allow it with: smartgw tenants set TENANT --networks CIDR"


def tenant_via(cluster: str, base_domains: Sequence[str]) -> bytes:
    """Return the Via header line that marks a request to a tenant's URL."""
    base = base_domains[0] if base_domains else ""
    return b"Via: 1.1 %b (%b %b)" % (_PSEUDONYM, cluster.encode(), base.encode())


def is_from_tenant(via: bytes, clusters: Container[str], base_domains: Container[bytes]) -> bool:
    """Return whether a gateway of this installation sent a request to a tenant's URL.

    Either a known cluster or a shared base domain identifies the installation. The gateways of an
    unrelated installation are ordinary upstreams.
    """
    return any(
        cluster.decode("latin-1") in clusters or base in base_domains
        for cluster, base in _ELEMENT.findall(via)
    )
