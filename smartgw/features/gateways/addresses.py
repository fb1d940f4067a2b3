"""A machine's address, which is an IP address or a DNS name.

A name suits a machine whose IP address changes, such as a container. Only other machines resolve
the name, so the machine starts even while DNS is down or still has its previous address.
"""

import re
from ipaddress import ip_address
from typing import Final

# The last label starts with a letter, so that a mistyped IP address is not taken for a name.
_NAME: Final = re.compile(r"(?=.{1,253}\Z)([a-z0-9][a-z0-9-]{0,62}\.)*[a-z][a-z0-9-]{0,62}")


def is_name(address: str) -> bool:
    return _NAME.fullmatch(address) is not None


def check_ip(text: str) -> str:
    """Normalize an IP address that other machines can connect to. Raises ValueError."""
    address = ip_address(text)
    # An IPv6 zone can contain any text.
    if address.is_unspecified or address.is_multicast or address.is_link_local or "%" in text:
        raise ValueError(f"{text[:80]!a} is not an address that other machines can connect to")
    return str(address)


def check_ipv6(text: str) -> str:
    """Normalize an optional IPv6 address. Return "" for "" and "none". Raises ValueError."""
    if text in ("", "none"):
        return ""
    if ":" not in text:
        raise ValueError(f"{text[:80]!a} is neither an IPv6 address nor 'none'")
    return check_ip(text)


def check_address(text: str) -> str:
    """Normalize an IP address, or validate a lowercase DNS name. Raises ValueError."""
    if not is_name(text):
        return check_ip(text)
    if text.rpartition(".")[2] == "localhost":
        raise ValueError("use 127.0.0.1 instead of localhost")
    return text


def bind_address(address: str, *, lost: bool = False) -> str:
    """Return the IP address on which a machine listens for other machines.

    A machine that has `lost` its address listens on loopback, because any other interface may be
    on a network that its operator does not trust.
    """
    if lost:
        return "::1" if ":" in address else "127.0.0.1"
    return "0.0.0.0" if is_name(address) else address


def local_address(address: str, *, lost: bool = False) -> str:
    """Return the IP address at which a machine reaches its own servers."""
    return "127.0.0.1" if is_name(address) else bind_address(address, lost=lost)


def loopback_address(address: str) -> str:
    """Return the IP address on which a machine's server listens if no other machine needs it."""
    is_loopback = not is_name(address) and ip_address(address).is_loopback
    return address if is_loopback else bind_address(address, lost=True)
