"""Parses the IP address of a client."""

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
