"""Maps a client's address to the key of its rate limit (contract 6.1)."""

import hashlib
from ipaddress import IPv6Address
from typing import Final

from smartgw.base.client_ip import ip_of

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
