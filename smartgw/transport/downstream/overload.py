"""The overload manager, which keeps a process within its memory limit.

It measures the process, and takes the actions that `memory_levels` lists. Under a cgroup's limit,
socket buffers count as used too. They can fill faster than any timer runs, so connections also call
the manager when they read or write a lot.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from smartgw.base.capacity import CapacityLimit
from smartgw.base.client_ip import client_ip_key
from smartgw.base.os import descriptors, memory
from smartgw.transport.client_address import ClientAddress, ForwardedHeaders, serves_many_clients
from smartgw.transport.downstream.closed_sockets import ClosedSockets
from smartgw.transport.downstream.fullness import Fullness, FullnessWatch
from smartgw.transport.downstream.last_resort import (
    PROXY_NETWORK,
    LastResort,
    is_excessive,
    is_much_in_sockets,
    is_urgent,
)
from smartgw.transport.downstream.memory_levels import MemoryPressure
from smartgw.transport.exchange_handler import ExchangeHandler
from smartgw.transport.memory_holder import Activity, Holder
from smartgw.transport.memory_limit import CONNECTION_BYTES, memory_limit, socket_memory
from smartgw.transport.sockets import (
    buffer_bytes,
    discard_buffers,
    fix_receive_buffer,
    has_unread,
    queued_bytes,
    reset_on_close,
)
from smartgw.transport.timeouts import Timing
from smartgw.transport.upstream.client_shares import RecentCauses
from smartgw_hosts.http.writer import BufferedWriter
from smartgw_hosts.ticks import until_tick

if TYPE_CHECKING:
    from smartgw.settings.gateway import Settings

# Hundreds of connections can arrive within one interval, and each may buffer a complete head.
_INTERVAL: Final = 0.1
_NEAR_LIMIT_INTERVAL: Final = 0.02
_IDLE_INTERVAL: Final = 2.0
_OVERDUE_SECONDS: Final = 2 * _NEAR_LIMIT_INTERVAL
LARGE_READ_BYTES: Final = 4_096
"""Smaller reads, such as most requests, do not make the kernel enlarge a socket's buffer."""
_GROWING_SOCKET_BYTES: Final = 4 << 20
"""In a container, a network's receive buffers grow only while each connection could have this."""
_BURST_SECONDS: Final = 1.0
"""How long an overdue memory check counts as a sign of a burst."""

_log = logging.getLogger(__name__)


class ClosableConnection(Protocol):
    """What the overload manager needs of a client's connection."""

    client_address: ClientAddress

    def holders(self) -> list[Holder]:
        """Return what can be closed under memory pressure."""

    def own_transport(self) -> BufferedWriter | None:
        """Return the transport, or None for a stream that shares one."""


class Clients(Protocol):
    """What the overload manager needs of the listener."""

    handler: ExchangeHandler
    forwarded: ForwardedHeaders
    prefaces: dict[asyncio.Transport | BufferedWriter, str]

    def connections(self) -> Iterable[ClosableConnection]:
        """Return the connections that are past their PROXY header and TLS handshake."""

    def has_connections(self) -> bool:
        """Return whether any connection is open."""

    def connections_from(self, network: str) -> int:
        """Return how many admitted connections a network has."""

    def claimed_memory(self) -> int:
        """Return the bytes of the memory limit that the number of connections stands for."""

    def accept_backlog(self) -> None:
        """Accept the connections that are queuing in the kernel, if there is room."""


class OverloadManager:
    """Measures the memory of one process, and sheds load when it runs low.

    Attributes:
        limit: The gateway's memory limit.
        pressure: The levels that are active.
        holder_sources: Callbacks that return what can be closed to free memory.
        memory_holders: The clients, tenants, apps and hosts that have recently lost requests or
            connections because they held the most memory, for `smartgw status`.
    """

    def __init__(self, settings: "Settings", timing: Timing, clients: Clients) -> None:
        self._loop = timing.loop
        self._unread = timing.unread
        self._clients = clients
        self._handler = clients.handler
        self._timer: asyncio.TimerHandle | None = None
        self._checks_slowed = False
        """Whether the timer is on its long interval, because there were no connections."""
        self._measurement_overdue_at = 0.0
        self._check_overdue_at = 0.0
        self._burst_until = 0.0
        self._watch = FullnessWatch(time.monotonic())
        self._reclaimer = memory.MemoryReclaimer()
        self._last_resort = LastResort(self._holders, self._record_memory_holder)
        self._closed_sockets = ClosedSockets(
            timing, descriptors.auxiliary_file_limit(), self.is_memory_scarce
        )
        self.holder_sources: list[Callable[[], list[Holder]]] = [
            self._preface_holders,
            self._connection_holders,
            self._closed_sockets.holders,
        ]
        self.memory_holders = RecentCauses()
        self._unread.on_evicted = self._record_memory_holder
        self.configure(settings)

    def configure(self, settings: "Settings") -> None:
        """Apply the memory limit."""
        self.limit = memory_limit(settings)
        self.pressure = MemoryPressure(self.limit.per_process)
        self._unread.follow(self.limit.per_process)
        self._socket_memory = socket_memory(settings, self.limit)

    def start(self) -> None:
        """Start the periodic checks, unless they are running."""
        if self._timer is None:
            self._check_periodically()

    def close(self) -> None:
        """Stop the checks, and release the sockets of closed connections."""
        # While this flag is set, a late call of `wake` would restart the timer.
        self._checks_slowed = False
        if self._timer is not None:
            self._timer.cancel()
        self._socket_memory = None  # aborted connections are reported later
        self._closed_sockets.release_all()

    def fullness(self) -> Fullness | None:
        """Return why all new connections are being refused, if they are. That takes O(n)."""
        if not self.pressure.high:
            return None
        held = sum(holder.size for holder in self._holders())
        return self._watch.fullness(held, time.monotonic())

    def table_changed(self, entries: int, *, is_state_loaded: bool) -> None:
        """Record the number of hosts and apps in the routing table."""
        self._watch.record_table(entries, time.monotonic(), is_state_loaded=is_state_loaded)
        self._look_for_room()

    def tunnels_changed(self, count: int) -> None:
        """Record the number of open tunnels."""
        self._watch.record_tunnels(count, time.monotonic())
        self._look_for_room()

    def _look_for_room(self) -> None:
        # By the next periodic check, something else may have filled the process.
        if not self._watch.has_had_room:
            limit = self.pressure.limit
            self._watch.record_room(memory.used(limit) + self._used_by_sockets(), limit)

    # ---- called for connections ----

    def wake(self) -> None:
        """Restore the frequent checks, because a connection has arrived or a tunnel is filling."""
        if self._checks_slowed and self._timer is not None:
            self._checks_slowed = False
            self._timer.cancel()
            self._timer = self._loop.call_later(_NEAR_LIMIT_INTERVAL, self._check_periodically)

    def is_memory_scarce(self) -> bool:
        """Return whether the process uses more than half of its memory limit."""
        return self.pressure.near_limit

    def is_refused(self, address: str) -> bool:
        """Return whether an IP address's network has just lost connections for lack of memory."""
        refused = self._last_resort.refused
        return bool(refused) and client_ip_key(address) in refused and not self._is_proxy(address)

    def count_closed(self) -> None:
        """Count a connection without a request that was closed under memory pressure."""
        self._handler.counters.capacity_rejected[CapacityLimit.MEMORY] += 1

    # ---- socket buffers, under a cgroup's limit ----

    def before_large_read(self, address: ClientAddress, transport: BufferedWriter) -> bool:
        """Keep socket buffers from filling a container. Return False if `transport` was closed.

        A thousand connections that become readable at once can do that before any timer runs. This
        may close any connection, so call it only from the event loop's own read.
        """
        if self._socket_memory is None:
            return True
        self.limit_receive_buffer(address, transport)
        if (now := time.monotonic()) < self._check_overdue_at:
            return True
        self._burst_until = now + _BURST_SECONDS
        self._check()
        return not transport.is_closing()

    def limit_receive_buffer(self, address: ClientAddress, transport: BufferedWriter) -> None:
        """Stop a receive buffer from growing, if its network has too many for the container.

        One read lets the kernel enlarge the buffer to several MiB. Hundreds of such buffers then
        fill at the speed of the network, which no round of closing can match.
        """
        is_exempt = serves_many_clients(address) or address.peer_connection is not None
        if self._socket_memory is None or is_exempt:
            return
        connections = self._clients.connections_from(client_ip_key(address.peer))
        if connections * _GROWING_SOCKET_BYTES > self.pressure.limit:
            fix_receive_buffer(transport)

    def check_overdue_memory(self) -> None:
        """Start refusing requests if a long event loop iteration has filled memory.

        Call this when a socket's send buffer is full. It closes nothing, so it is safe in a write.
        """
        if self._socket_memory is None:
            return
        if (now := time.monotonic()) >= self._measurement_overdue_at:
            self._burst_until = now + _BURST_SECONDS
            self._handler.shedding |= self._is_container_full(self._measure())

    def socket_bytes(self, transport: BufferedWriter) -> int:
        """Return the bytes in a connection's socket that count toward the limit."""
        if self._socket_memory is None:
            return 0
        return buffer_bytes(transport.get_extra_info("socket"))

    def keep_socket(self, connection: ClosableConnection) -> None:
        """Keep control of a closed connection's buffers, or free them if that is why it closed."""
        if self._socket_memory is None:
            return
        address = connection.client_address
        transport = connection.own_transport()
        if transport is None or not transport.is_closing():  # a tunnel has taken it over
            return
        if not self.is_refused(address.peer):
            network = PROXY_NETWORK if serves_many_clients(address) else client_ip_key(address.peer)
            self._closed_sockets.add(transport, network)
        elif queued_bytes(transport.get_extra_info("socket")):
            reset_on_close(transport)

    def _is_container_full(self, used: int) -> bool:
        """Return whether to refuse requests early, because sockets fill faster than the heap."""
        if self._socket_memory is None:
            return False
        is_burst = time.monotonic() < self._burst_until
        limit = self.pressure.limit
        is_full = is_urgent(used, limit) or (is_burst and is_excessive(used, limit))
        return is_full and is_much_in_sockets(self._socket_memory.used(), limit)

    # ---- measuring ----

    def _check_periodically(self) -> None:
        """Check memory and the accept queue, and schedule the next check.

        Checks are frequent near the memory limit, and rare while there are no connections.
        """
        is_near_limit = self.pressure.near_limit
        interval = _NEAR_LIMIT_INTERVAL if is_near_limit else _INTERVAL
        self._checks_slowed = not self._clients.has_connections() and not is_near_limit
        if self._checks_slowed:
            # Align with the other periodic timers, so that an idle process wakes up less often.
            interval = until_tick(_IDLE_INTERVAL, self._loop.time())
        # Schedule the next check first, so that it runs even if the code below runs out of memory.
        self._timer = self._loop.call_later(interval, self._check_periodically)
        self._clients.accept_backlog()
        self._check()

    def _check(self) -> None:
        """Measure memory usage, and start or stop the actions of each level."""
        pressure = self.pressure
        was_high = pressure.high
        now = time.monotonic()  # the event loop's clock stands still during an iteration
        last_resort = self._last_resort
        used = self._measure()
        in_sockets = self._used_by_sockets()
        has_excess = last_resort.excess(used, pressure.limit, now, in_sockets) > 0
        # Sockets can fill the rest of a container before a garbage collection has finished.
        if has_excess and not self._is_container_full(used):
            # Close nothing for memory that is already free, or that only garbage holds.
            self._reclaimer.step(now)
            memory.trim_heap()
            now = time.monotonic()
            used = self._measure()
        last_resort.step(max(used, self._clients.claimed_memory()), pressure.limit, now, in_sockets)
        high = pressure.update(
            used, is_freeing=last_resort.is_freeing(now), has_had_room=self._watch.has_had_room
        )
        self._watch.record_usage(used, pressure.limit, now, is_refusing=high)
        if high:
            self._reclaimer.step(now)  # try to free unused memory
        self._handler.shedding = pressure.critical or self._is_container_full(used)
        self._check_overdue_at = time.monotonic() + _OVERDUE_SECONDS
        if high and not was_high:
            _log.warning(
                "Memory usage is near the limit (%d of %d MiB); rejecting new connections",
                used >> 20,
                pressure.limit >> 20,
            )
        elif was_high and not high:
            _log.warning("Memory usage is back to normal; accepting new connections")

    def _measure(self) -> int:
        """Return the bytes that count toward the limit."""
        self._measurement_overdue_at = time.monotonic() + _OVERDUE_SECONDS
        return memory.used(self.pressure.limit) + self._used_by_sockets()

    def _used_by_sockets(self) -> int:
        return 0 if self._socket_memory is None else self._socket_memory.used()

    # ---- what can be closed ----

    def _holders(self) -> list[Holder]:
        return [holder for source in self.holder_sources for holder in source()]

    def _preface_holders(self) -> list[Holder]:
        return [
            Holder(
                client_ip_key(address),
                Activity.STALLED,
                CONNECTION_BYTES,
                partial(self._abort_preface, transport),
            )
            for transport, address in self._clients.prefaces.items()
            if not self._is_proxy(address)
        ]

    def _connection_holders(self) -> list[Holder]:
        holders: list[Holder] = []
        for connection in self._clients.connections():
            is_peer_connection = connection.client_address.peer_connection is not None
            if not is_peer_connection:
                holders += self._holders_of(connection)
        return holders

    def _holders_of(self, connection: ClosableConnection) -> list[Holder]:
        holders = connection.holders()
        transport = None if self._socket_memory is None else connection.own_transport()
        if transport is None or len(holders) != 1:
            return holders
        # One download can have megabytes in its socket, so that closing a few is enough.
        (holder,) = holders
        in_socket = self.socket_bytes(transport)
        size = holder.size + in_socket

        def close() -> None:
            holder.close()
            if not self.is_refused(connection.client_address.peer):
                return  # a proxy's connection carries other clients too
            if not transport.is_closing():
                fix_receive_buffer(transport)  # it lingers, so that the client gets its response
            elif queued_bytes(transport.get_extra_info("socket")) or has_unread(transport):
                # It would be reset anyway, but only after this iteration of the event loop.
                discard_buffers(transport)

        return [Holder(holder.network, holder.activity, size, close, in_socket)]

    def _abort_preface(self, transport: asyncio.Transport | BufferedWriter) -> None:
        self.count_closed()
        transport.abort()

    def _is_proxy(self, address: str) -> bool:
        forwarded = self._clients.forwarded
        return forwarded.trusts(address) or forwarded.is_cdn(address)

    def _record_memory_holder(self, network: str) -> None:
        # The status advises blocking these addresses, so it must not name a proxy.
        if network != PROXY_NETWORK and not self._is_proxy(network.partition("/")[0]):
            self.memory_holders.add(network, self._loop.time())
