"""The overload manager, which keeps a process within its memory limit.

It measures the process, and takes the actions that `memory_levels` lists.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from smartgw.base.capacity import CapacityLimit
from smartgw.base.client_ip import client_ip_key
from smartgw.base.os import descriptors, memory
from smartgw.transport.downstream.clients import Clients
from smartgw.transport.downstream.closed_sockets import ClosedSockets
from smartgw.transport.downstream.fullness import Fullness, FullnessWatch
from smartgw.transport.downstream.last_resort import (
    PROXY_NETWORK,
    LastResort,
)
from smartgw.transport.downstream.memory_levels import MemoryPressure
from smartgw.transport.downstream.socket_buffers import CountedSocketBuffers, SocketBuffers
from smartgw.transport.memory_holder import Activity, Holder
from smartgw.transport.memory_limit import (
    CONNECTION_BYTES,
    SocketMemory,
    memory_limit,
    socket_memory,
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

_log = logging.getLogger(__name__)


class OverloadManager:
    """Measures the memory of one process, and sheds load when it runs low.

    Attributes:
        limit: The gateway's memory limit.
        pressure: The levels that are active.
        sockets: The kernel's socket buffers, which count only under a cgroup's limit.
        holder_sources: Callbacks that return what can be closed to free memory.
        memory_holders: The clients, tenants, apps and hosts that have recently lost requests or
            connections because they held the most memory, for `smartgw status`.
    """

    def __init__(self, settings: Settings, timing: Timing, clients: Clients) -> None:
        self._loop = timing.loop
        self._unread = timing.unread
        self._clients = clients
        self._handler = clients.handler
        self._timer: asyncio.TimerHandle | None = None
        self._checks_slowed = False
        """Whether the timer is on its long interval, because there were no connections."""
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
        self.adjustment = 0
        self.configure(settings)

    def configure(self, settings: Settings) -> None:
        """Apply the memory limit."""
        self.limit = memory_limit(settings)
        self.pressure = MemoryPressure(self.limit.per_process)
        self._socket_memory = socket_memory(settings, self.limit)
        self.adjust(self.adjustment)

    def adjust(self, adjustment: int) -> None:
        """Apply a `MemoryLimit.adjustment`. The active levels last until the next check."""
        self.adjustment = adjustment
        self.pressure.limit = self.limit.adjusted(adjustment)
        self._unread.follow(self.pressure.limit)
        self.sockets = self._socket_buffers(self._socket_memory)

    def _socket_buffers(self, counted: SocketMemory | None) -> SocketBuffers:
        if counted is None:
            return SocketBuffers(self.pressure.limit)
        return CountedSocketBuffers(
            self.pressure.limit,
            counted,
            self._clients,
            self._closed_sockets,
            is_refused=self.is_refused,
            check=self._check,
        )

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
        self.sockets = SocketBuffers(self.pressure.limit)  # aborted connections are reported later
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
            self._watch.record_room(memory.used(limit) + self.sockets.used(), limit)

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

    def socket_bytes(self, transport: BufferedWriter) -> int:
        """Return the bytes in a connection's socket that count toward the current limit."""
        return self.sockets.bytes_in(transport)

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
        used = self.sockets.measure()
        in_sockets = self.sockets.used()
        is_round_due = last_resort.next_round(used, pressure.limit, now, in_sockets) is not None
        # Sockets can fill the rest of a container before a garbage collection has finished.
        if is_round_due and not self.sockets.is_container_full(used):
            # Close nothing for memory that is already free, or that only garbage holds.
            self._reclaimer.step(now)
            memory.trim_heap()
            now = time.monotonic()
            used = self.sockets.measure()
        last_resort.step(max(used, self._clients.claimed_memory()), pressure.limit, now, in_sockets)
        high = pressure.update(
            used, is_freeing=last_resort.is_freeing(now), has_had_room=self._watch.has_had_room
        )
        self._watch.record_usage(used, pressure.limit, now, is_refusing=high)
        if high:
            self._reclaimer.step(now)  # try to free unused memory
        self._handler.shedding = pressure.critical or self.sockets.is_container_full(used)
        self.sockets.record_check()
        if high and not was_high:
            _log.warning(
                "Memory usage is near the limit (%d of %d MiB); rejecting new connections",
                used >> 20,
                pressure.limit >> 20,
            )
        elif was_high and not high:
            _log.warning("Memory usage is back to normal; accepting new connections")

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
                holders += self.sockets.holders_of(connection)
        return holders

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
