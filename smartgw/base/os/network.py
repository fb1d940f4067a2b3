"""Facts about this machine's network."""

import errno
import socket
from contextlib import suppress

_IPV6_ADDR_PREFERENCES = 72
_IPV6_PREFER_SRC_PUBLIC = 2


def has_ipv6() -> bool:
    """Return whether this machine supports IPv6."""
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


def has_address(address: str) -> bool:
    """Return whether an interface of this machine has an IP address."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
            # Binding also succeeds for a broadcast address, or with `ip_nonlocal_bind`.
            probe.connect((address, 9))
    except OSError as error:
        # A lack of resources says nothing about the address.
        return error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
    return True


def default_address() -> str | None:
    """Return the source address of the default route, or None if there is no such route."""
    return _source_address(socket.AF_INET, "192.0.2.1") or default_ipv6_address()


def default_ipv6_address() -> str | None:
    """Like `default_address`, but only for IPv6."""
    address = _source_address(socket.AF_INET6, "2001:db8::1")
    return None if address is None or address.startswith(("fe80:", "::")) else address


def _source_address(family: socket.AddressFamily, remote: str) -> str | None:
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            # Avoid a temporary IPv6 address, which changes daily (RFC 5014).
            with suppress(OSError):
                probe.setsockopt(
                    socket.IPPROTO_IPV6, _IPV6_ADDR_PREFERENCES, _IPV6_PREFER_SRC_PUBLIC
                )
            # Connecting a UDP socket chooses a route without sending anything.
            probe.connect((remote, 9))
            return str(probe.getsockname()[0])
    except OSError:
        return None
