"""Facts about this machine's network."""

import socket

_REMOTE_ADDRESSES = ((socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8::1"))


def has_ipv6() -> bool:
    """Return whether this machine supports IPv6."""
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


def default_address() -> str | None:
    """Return the source address of the default route, or None if there is no such route."""
    for family, remote in _REMOTE_ADDRESSES:
        try:
            # Connecting a UDP socket chooses a route without sending anything.
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect((remote, 9))
                return str(probe.getsockname()[0])
        except OSError:
            continue
    return None
