"""Describes what can be closed to free memory, on the side of clients and of hosts alike."""

from collections.abc import Callable
from enum import IntEnum
from typing import Final, NamedTuple

from smartgw.transport.memory_limit import CONNECTION_BYTES

_QUIET_SOCKET_BYTES: Final = CONNECTION_BYTES // 4
"""Closing a connection with at most this much in its socket hardly reduces the socket buffers."""


class Activity(IntEnum):
    """What a connection is doing. Within a network, the highest value is closed first."""

    BUSY = 0
    IDLE = 1
    STALLED = 2
    """A request has not arrived in full, or data is not being read."""


class Holder(NamedTuple):
    """A connection, or a stream of a proxy's connection, that can be closed to free memory.

    Attributes:
        network: the original client's IPv4 address or IPv6 /48, as for rate limits. For a host's
            connection, it is "tenant NAME", "apps IDS" or "host ID".
        size: the estimated memory in bytes.
        in_socket: the part of `size` that was measured in the socket's buffers.
    """

    network: str
    activity: Activity
    size: int
    close: Callable[[], None]
    in_socket: int = 0

    @property
    def has_full_socket(self) -> bool:
        return self.in_socket > _QUIET_SOCKET_BYTES
