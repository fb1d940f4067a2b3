"""Parses a client's IP address and maps it to a rate limit key."""

import hashlib
from ipaddress import IPv4Address, IPv6Address, IPv6Network, ip_address, ip_network
from socket import AF_INET, inet_pton
from typing import Final

from smartgw_hosts.cache import MIB, Memo

# IPv6 prefixes that embed an IPv4 address: IPv4-mapped (RFC 4291 2.5.5.2) and NAT64 (RFC 6052 2.1,
# RFC 8215). The address is taken from the last 32 bits, as in the recommended /96 layout.
_IPV4_EMBEDDING_PREFIXES: Final = (
    (0xFFFF, 96),
    (0x64_FF9B << 64, 96),
    (0x64_FF9B_0001, 48),
)
_AF_INET: Final = int(AF_INET)
_inet_pton: Final = inet_pton


def pack_ipv4(address: str) -> bytes:
    """Return the four bytes of an IPv4 address, or empty bytes for any other text.

    Like `ipaddress`, this accepts only the canonical form, but it is fast enough for every request.
    """
    if ":" in address:
        return b""
    try:
        return _inet_pton(_AF_INET, address)
    except OSError, ValueError:
        return b""


def parse_client_ip(address: str) -> IPv4Address | IPv6Address | None:
    """Parse a client's IP address, unwrapping embedded IPv4. Return None if it is invalid."""
    try:
        ip = ip_address(address.partition("%")[0])
    except ValueError:
        return None
    if isinstance(ip, IPv6Address):
        for prefix, bits in _IPV4_EMBEDDING_PREFIXES:
            if int(ip) >> (128 - bits) == prefix:
                return IPv4Address(int(ip) & 0xFFFF_FFFF)
    return ip


_PREFIX_BITS: Final = 48
"""The largest IPv6 prefix that a single customer is normally assigned (RFC 6177)."""


def client_ip_key(address: str) -> str:
    """Return the rate limit key for an address: the IPv4 address, or the /48 for IPv6.

    Any other string, such as the path of a Unix socket, is returned unchanged.
    """
    return _IPV6_KEYS[address] if ":" in address else address


def _ipv6_key(address: str) -> str:
    ip = parse_client_ip(address)
    if not isinstance(ip, IPv6Address):
        return address if ip is None else str(ip)
    shift = 128 - _PREFIX_BITS
    return f"{IPv6Address(int(ip) >> shift << shift)}/{_PREFIX_BITS}"


_IPV6_KEYS: Final[Memo[str, str]] = Memo(_ipv6_key, 2 * MIB, lambda address: 2 * len(address))
"""Parsing an IPv6 address is too slow to repeat for every request."""


def identity_key(*parts: str) -> str:
    """Hash an identity into a rate limit key that does not reveal the identity."""
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()[:32]


def unmapped_network(text: str) -> str:
    """Return an IPv4-mapped network in IPv4 notation, and any other network as it is."""
    network = ip_network(text)
    mapped = network.network_address.ipv4_mapped if isinstance(network, IPv6Network) else None
    if mapped is None:
        return text
    return str(mapped) if network.prefixlen == 128 else f"{mapped}/{network.prefixlen - 96}"
