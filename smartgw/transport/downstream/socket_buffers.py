"""Keeps the kernel's socket buffers from filling a container.

Under a cgroup's limit, those buffers count as used memory. They can fill faster than any timer
runs, so connections call this module when they read or write a lot.
"""

import time
from collections.abc import Callable
from typing import Final

from smartgw.base.client_ip import client_ip_key
from smartgw.base.os import memory
from smartgw.transport.client_address import ClientAddress, serves_many_clients
from smartgw.transport.downstream.clients import Clients, ClosableConnection
from smartgw.transport.downstream.closed_sockets import ClosedSockets
from smartgw.transport.downstream.last_resort import (
    PROXY_NETWORK,
    is_excessive,
    is_much_in_sockets,
    is_urgent,
)
from smartgw.transport.memory_holder import Holder
from smartgw.transport.memory_limit import (
    SocketMemory,
)
from smartgw.transport.sockets import (
    buffer_bytes,
    discard_buffers,
    fix_receive_buffer,
    has_unread,
    queued_bytes,
    reset_on_close,
)
from smartgw_hosts.http.writer import BufferedWriter

_OVERDUE_SECONDS: Final = 0.04
"""Twice the interval of the overload manager's checks near the limit."""
LARGE_READ_BYTES: Final = 4_096
"""Smaller reads, such as most requests, do not make the kernel enlarge a socket's buffer."""
_GROWING_SOCKET_BYTES: Final = 4 << 20
"""In a container, a network's receive buffers grow only while each connection could have this."""
_BURST_SECONDS: Final = 1.0
"""How long an overdue memory check counts as a sign of a burst."""


class SocketBuffers:
    """Socket buffers that do not count toward the limit, so that there is nothing to do."""

    def __init__(self, limit: int) -> None:
        self._limit = limit

    def used(self) -> int:
        """Return the bytes in all sockets that count toward the limit."""
        return 0

    def measure(self) -> int:
        """Return all bytes that count toward the limit, including the heap."""
        return memory.used(self._limit)

    def record_check(self) -> None:
        """Record that the overload manager has just finished a check."""

    def is_container_full(self, used: int) -> bool:
        """Return whether to refuse requests early, because sockets fill faster than the heap."""
        return False

    def before_large_read(self, address: ClientAddress, transport: BufferedWriter) -> bool:
        """Check memory if that is overdue. Return False if `transport` was closed.

        A thousand connections that become readable at once can fill a container before any timer
        runs. This may close any connection, so call it only from the event loop's own read.
        """
        return True

    def limit_receive_buffer(self, address: ClientAddress, transport: BufferedWriter) -> None:
        """Stop a receive buffer from growing, if its network has too many for the container.

        One read lets the kernel enlarge the buffer to several MiB. Hundreds of such buffers then
        fill at the speed of the network, which no round of closing can match.
        """

    def check_overdue_memory(self) -> None:
        """Start refusing requests if a long event loop iteration has filled memory.

        Call this when a socket's send buffer is full. It closes nothing, so it is safe in a write.
        """

    def bytes_in(self, transport: BufferedWriter) -> int:
        """Return the bytes in a connection's socket that count toward the limit."""
        return 0

    def holders_of(self, connection: ClosableConnection) -> list[Holder]:
        """Return what can be closed of a connection, counting its socket."""
        return connection.holders()

    def keep_socket(self, connection: ClosableConnection) -> None:
        """Keep control of a closed connection's buffers, or free them if that is why it closed."""


class CountedSocketBuffers(SocketBuffers):
    """Socket buffers under a cgroup's limit.

    Args:
        is_refused: See `OverloadManager.is_refused`.
        check: Runs a check of the overload manager.
    """

    def __init__(
        self,
        limit: int,
        socket_memory: SocketMemory,
        clients: Clients,
        closed_sockets: ClosedSockets,
        *,
        is_refused: Callable[[str], bool],
        check: Callable[[], None],
    ) -> None:
        super().__init__(limit)
        self._socket_memory = socket_memory
        self._clients = clients
        self._closed_sockets = closed_sockets
        self._is_refused = is_refused
        self._check = check
        self._measurement_overdue_at = 0.0
        self._check_overdue_at = 0.0
        self._burst_until = 0.0

    def used(self) -> int:
        return self._socket_memory.used()

    def measure(self) -> int:
        self._measurement_overdue_at = time.monotonic() + _OVERDUE_SECONDS
        return memory.used(self._limit) + self.used()

    def record_check(self) -> None:
        self._check_overdue_at = time.monotonic() + _OVERDUE_SECONDS

    def is_container_full(self, used: int) -> bool:
        is_burst = time.monotonic() < self._burst_until
        is_full = is_urgent(used, self._limit) or (is_burst and is_excessive(used, self._limit))
        return is_full and is_much_in_sockets(self.used(), self._limit)

    def before_large_read(self, address: ClientAddress, transport: BufferedWriter) -> bool:
        self.limit_receive_buffer(address, transport)
        if (now := time.monotonic()) < self._check_overdue_at:
            return True
        self._burst_until = now + _BURST_SECONDS
        self._check()
        return not transport.is_closing()

    def limit_receive_buffer(self, address: ClientAddress, transport: BufferedWriter) -> None:
        if serves_many_clients(address) or address.peer_connection is not None:
            return
        connections = self._clients.connections_from(client_ip_key(address.peer))
        if connections * _GROWING_SOCKET_BYTES > self._limit:
            fix_receive_buffer(transport)

    def check_overdue_memory(self) -> None:
        if (now := time.monotonic()) >= self._measurement_overdue_at:
            self._burst_until = now + _BURST_SECONDS
            self._clients.handler.shedding |= self.is_container_full(self.measure())

    def bytes_in(self, transport: BufferedWriter) -> int:
        return buffer_bytes(transport.get_extra_info("socket"))

    def holders_of(self, connection: ClosableConnection) -> list[Holder]:
        holders = connection.holders()
        transport = connection.own_transport()
        if transport is None or len(holders) != 1:
            return holders
        # One download can have megabytes in its socket, so that closing a few is enough.
        (holder,) = holders
        in_socket = self.bytes_in(transport)

        def close() -> None:
            holder.close()
            if not self._is_refused(connection.client_address.peer):
                return  # a proxy's connection carries other clients too
            if not transport.is_closing():
                fix_receive_buffer(transport)  # it lingers, so that the client gets its response
            elif queued_bytes(transport.get_extra_info("socket")) or has_unread(transport):
                # It would be reset anyway, but only after this iteration of the event loop.
                discard_buffers(transport)

        return [Holder(holder.network, holder.activity, holder.size + in_socket, close, in_socket)]

    def keep_socket(self, connection: ClosableConnection) -> None:
        address = connection.client_address
        transport = connection.own_transport()
        if transport is None or not transport.is_closing():  # a tunnel has taken it over
            return
        if not self._is_refused(address.peer):
            network = PROXY_NETWORK if serves_many_clients(address) else client_ip_key(address.peer)
            self._closed_sockets.add(transport, network)
        elif queued_bytes(transport.get_extra_info("socket")):
            reset_on_close(transport)
