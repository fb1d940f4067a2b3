"""Parses a client's IP address and maps it to a rate limit key (contract 6.1)."""

import hashlib
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

# IPv4 in IPv6: mapped (RFC 4291 2.5.5.2), and behind the translators' prefixes (RFC 6052 2.1,
# RFC 8215, of which the last 32 bits count, as its recommended /96 has them).
_HOLDING_IPV4: Final = (
    (0xFFFF, 96),
    (0x64_FF9B << 64, 96),
    (0x64_FF9B_0001, 48),
)


def ip_of(address: str) -> IPv4Address | IPv6Address | None:
    """Return a client's IP address, as IPv4 if it holds one. Other texts are None."""
    try:
        ip = ip_address(address.partition("%")[0])
    except ValueError:
        return None
    if isinstance(ip, IPv6Address):
        for prefix, bits in _HOLDING_IPV4:
            if int(ip) >> (128 - bits) == prefix:
                return IPv4Address(int(ip) & 0xFFFF_FFFF)
    return ip


_PREFIX_BITS: Final = 48
"""What one customer gets at most without asking (RFC 6177), and may use all of."""


def caller_of(address: str) -> str:
    """Return the key of an IP address: the IPv4 address, or the /48 of an IPv6 address.

    Any other text, such as the path of a Unix socket, is its own key.
    """
    if ":" not in address:
        return address
    ip = ip_of(address)
    if not isinstance(ip, IPv6Address):
        return address if ip is None else str(ip)
    shift = 128 - _PREFIX_BITS
    return f"{IPv6Address(int(ip) >> shift << shift)}/{_PREFIX_BITS}"


def identity_key(*parts: str) -> str:
    """Return a word for a key that does not reveal the identity."""
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()[:32]
