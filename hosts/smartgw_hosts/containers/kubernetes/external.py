"""Decides which endpoints may be served although no agent has them on its node."""

from collections.abc import Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Final

from smartgw_hosts.protocol.addresses import check_host_ip

Networks = Sequence[IPv4Network | IPv6Network]

_NEVER_ALLOWED: Final = tuple(
    ip_network(network)
    for network in (
        "127.0.0.0/8",
        "169.254.0.0/16",
        "fe80::/10",
        "::/8",  # loopback, and the forms that stand for an IPv4 address
        "fd00:ec2::/32",  # AWS
        "fd20:ce::254/128",  # Google Cloud
        "168.63.129.16/32",  # Azure
        "100.100.100.200/32",  # Alibaba Cloud
    )
)
"""The agent's own machine, and the metadata services that hand out its credentials."""


def refusal(address: str, networks: Networks) -> str:
    """Return why agents may not connect to an IP address outside their node, or ""."""
    try:
        ip = ip_address(address)
    except ValueError:
        return f"{address!a} is not an IP address"
    if any(ip in each for each in _NEVER_ALLOWED):
        return f"{address} is a loopback, link-local or metadata address, which is never served"
    if check_host_ip(address, 0, networks, own=frozenset()):
        return f"{address} is not on a node with an agent; add it to agent.externalNetworks"
    return ""
