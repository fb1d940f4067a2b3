"""Limits client connections, in total and for each address.

It also keeps the set of open connections, to close them when the gateway stops.

A connection is "admitted" once it counts toward these limits. An address's "fair share" lets it
open a connection only while it holds fewer than remain free. In `ClientAddress`, `peer` is the
remote IP address, whereas a "peer connection" comes from another cluster's gateway.
"""

import asyncio
import logging
import socket
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Protocol

from smartgw.base.capacity import CapacityLimit
from smartgw.base.errors import Reason
from smartgw.base.fair_share import MemoryPressure, can_acquire_share, connection_key
from smartgw.base.os import descriptors, memory
from smartgw.routing.clusters.forward_tokens import Keyring
from smartgw.settings.cdn_networks import expand_cdns
from smartgw.telemetry.counters import Counters
from smartgw.telemetry.traffic_counts import adjust_count
from smartgw.transport.client_address import ClientAddress, ForwardedHeaders, ForwardVerifier
from smartgw.transport.downstream.acceptor import ACCEPT_BATCH_SIZE, Acceptor, nearly_full
from smartgw.transport.downstream.closed_sockets import ClosedSockets
from smartgw.transport.downstream.last_resort import (
    PROXY_NETWORK,
    Activity,
    Holder,
    LastResort,
    is_excessive,
    is_much_in_sockets,
    is_urgent,
)
from smartgw.transport.exchange import Exchange, ExchangeHandler, UpstreamStream
from smartgw.transport.headers import bounds_for_peers
from smartgw.transport.memory_limit import CONNECTION_BYTES, memory_limit, socket_memory
from smartgw.transport.scheduling import FairScheduler
from smartgw.transport.sockets import (
    buffer_bytes,
    discard_buffers,
    fix_receive_buffer,
    has_unread,
    queued_bytes,
    reset_on_close,
)
from smartgw.transport.timeouts import DeadlineChecker, Timeouts, Timing
from smartgw.transport.upgrade import UpgradeRelay
from smartgw.transport.upstream.client_shares import RecentCauses, address_of
from smartgw_hosts.http.heads import HeadLimits
from smartgw_hosts.http.writer import BufferedWriter, FlushQueue
from smartgw_hosts.ticks import until_tick
from smartgw_hosts.tunnel.windows import WindowBudget

if TYPE_CHECKING:
    from smartgw.settings.gateway import Settings

# Hundreds of connections can arrive within one interval, and each may buffer a complete head.
_MEMORY_INTERVAL = 0.1
_MEMORY_NEAR_INTERVAL = 0.02
_MEMORY_IDLE_INTERVAL = 2.0
_MEMORY_OVERDUE_SECONDS = 2 * _MEMORY_NEAR_INTERVAL
LARGE_READ_BYTES = 4_096
"""Smaller reads, such as most requests, do not make the kernel enlarge a socket's buffer."""
_GROWING_SOCKET_BYTES = 4 << 20
"""In a container, a network's receive buffers grow only while each connection could have this."""
_BURST_SECONDS = 1.0
"""How long an overdue memory check counts as a sign of a burst."""
# Batches use extra descriptors, and cannot stop exactly at the limit.
_BATCH_HEADROOM = 32 * ACCEPT_BATCH_SIZE
# Grace period for in-flight requests from a cluster that was removed from the directory.
_PEER_GRACE_SECONDS = 0.5

_LOAD_REASONS = frozenset((Reason.RATE_LIMITED, Reason.OVERLOADED, Reason.SATURATED))

_log = logging.getLogger(__name__)


def slows_connection(exchange: Exchange) -> bool:
    """Return whether to delay a connection's next request, because load caused a refusal.

    A client that retries at once would otherwise keep the process busy with refusals. Proxies and
    peers are not slowed, because their next request may be another client's. `exchange.reason` is
    the error that the gateway responded with, if any.
    """
    if exchange.reason is None or exchange.reason not in _LOAD_REASONS:
        return False
    return not serves_many_clients(exchange.downstream.client_address)


def serves_many_clients(address: ClientAddress) -> bool:
    """Return whether a connection comes from a proxy, a CDN or another gateway."""
    # `edge` is set on the listener that only configured front proxies may connect to.
    return address.edge is not None or address.trusted or address.cdn or address.verified_peer


class ClientConnection(Protocol):
    """A connection from a client, of any protocol."""

    client_address: ClientAddress
    deadline: float

    def expire(self, now: float) -> None:
        """Handle an expired deadline."""

    def close_idle(self) -> None:
        """Close the connection now, or after a request that has begun to arrive is answered."""

    def abort(self) -> None:
        """Abort the connection and its exchanges."""

    def exchanges(self) -> list[Exchange]:
        """Return the requests in progress."""

    def holders(self) -> list[Holder]:
        """Return what can be closed under memory pressure."""

    def own_transport(self) -> BufferedWriter | None:
        """Return the transport, or None for a stream that shares one."""


class _NewConnection(ClientConnection, Protocol):
    def run_step(self) -> None:
        """Continue after waiting for a turn."""


class BaseListener(Timing):
    """What the TLS handshakes of a process share. The supervisor's listener needs no more.

    Attributes:
        scheduler: a queue of connections with more input than one event loop iteration should
            process. It calls their `run_step` round-robin by address, which is called a "turn".
        peer_prefaces: the unfinished handshakes of other machines, and their IP addresses. They do
            not count toward the client limits.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        checker: DeadlineChecker,
        timeouts: Timeouts,
        counters: Counters,
        flush_queue: FlushQueue,
    ) -> None:
        super().__init__(loop, checker, timeouts)
        self.counters = counters
        self.flush_queue = flush_queue
        self.scheduler = FairScheduler(loop)
        self.peer_prefaces: dict[asyncio.Transport | BufferedWriter, str] = {}

    def is_memory_scarce(self) -> bool:
        """Return whether the process has a memory limit, and uses more than half of it."""
        return False


class Listener(BaseListener):
    """The state that all client connections of a process share.

    A new connection is in `prefaces` (or `peer_prefaces`) during its PROXY header and TLS
    handshake. If it then exceeds a limit, it may wait in `postponed`. Once admitted, it is in
    `_open`. A timer runs `_check_resources` to measure memory usage.

    Attributes:
        handler: processes requests, and holds the process's counters.
        checker: calls `expire` on each connection that was added to it, when its deadline passes.
        unread: counts the bytes buffered for each client address, and evicts buffers over a limit.
        throttled: a second `scheduler`, for postponed connections and those whose last request was
            refused because of load. It is separate so that they do not delay the other connections
            of their address.
        bounds: the size limits for request heads. `peer_bounds` applies on peer connections.
        token_verifier: authenticates peer connections and the requests that they forward.
        forwarded: reads and writes forwarding headers, and knows the trusted proxies and CDNs.
        relays: the upgraded connections, such as WebSockets, whose bytes are copied both ways.
        pressure: how close the process is to its memory limit.
        memory_holders: the client addresses that have recently lost requests or connections
            because they held the most memory, for `smartgw status`.
    """

    def __init__(
        self,
        settings: "Settings",
        handler: ExchangeHandler,
        loop: asyncio.AbstractEventLoop,
        checker: DeadlineChecker,
        bounds: HeadLimits,
    ) -> None:
        timeouts = Timeouts(settings.timeouts)
        super().__init__(loop, checker, timeouts, handler.counters, handler.flush_queue)
        self.handler = handler
        self.throttled = FairScheduler(loop)
        self.bounds = bounds
        self.peer_bounds = bounds_for_peers(bounds)
        self.token_verifier = ForwardVerifier(loop, handler.counters, self.release_address)
        self.forwarded = ForwardedHeaders(settings.cluster, ())
        self.hsts: int | None = None
        """The Strict-Transport-Security max-age of all HTTPS ports, in seconds."""
        self.retiring = False
        """Whether the gateway is draining, so that every response closes its connection."""
        self.relays: set[UpgradeRelay] = set()
        self.peer_connections: set[ClientConnection] = set()
        """Connections that gateways of other clusters have opened."""
        self.windows = WindowBudget()
        """Limits the growth of flow control windows for uploads, by address."""
        self._check_timer: asyncio.TimerHandle | None = None
        self._checks_slowed = False
        """Whether the timer is on its long interval, because there were no connections."""
        self._reclaimer = memory.MemoryReclaimer()
        self._last_resort = LastResort(self._holders, self._record_memory_holder)
        self.memory_holders = RecentCauses()
        self.unread.on_evicted = self._record_memory_holder
        self.prefaces: dict[asyncio.Transport | BufferedWriter, str] = {}
        """Connections that have not finished their PROXY header or TLS handshake, and their IP
        addresses.
        """
        self._count_by_client: dict[str, int] = {}  # admitted connections by `connection_key`
        self._count_by_network: dict[str, int] = {}  # the same, by `address_of`
        self._open: set[ClientConnection] = set()
        self.postponed: set[ClientConnection] = set()
        """New connections that exceed a limit, and wait for their turn in `throttled`."""
        self._max_postponed = descriptors.auxiliary_file_limit()
        self._memory_overdue_at = self._round_overdue_at = self._burst_until = 0.0
        self._closed_sockets = ClosedSockets(
            self, descriptors.auxiliary_file_limit(), self.is_memory_scarce
        )
        self._acceptor = Acceptor(loop, shared=settings.processes.workers > 1)
        self.configure(settings)

    def configure(self, settings: "Settings") -> None:
        """Apply settings. Requests in progress keep their deadlines."""
        self.timeouts = Timeouts(settings.timeouts)
        self.forwarded.trust(settings.proxy.trusted_proxies, expand_cdns(settings.proxy.cdns))
        self._max_per_address = settings.limits.connections_per_address
        self.memory_limit = memory_limit(settings)
        max_connections, total_limit = self.memory_limit.connections(settings.limits)
        self._max_connections = max_connections
        self._total_limit = total_limit
        self.pressure = MemoryPressure(self.memory_limit.per_process)
        self.unread.follow(self.memory_limit.per_process)
        self._socket_memory = socket_memory(settings, self.memory_limit)

    def is_memory_scarce(self) -> bool:
        return self.pressure.near_limit

    async def listen(
        self, sockets: Iterable[socket.socket], protocol_factory: Callable[[], asyncio.Protocol]
    ) -> None:
        """Accept connections on bound sockets, which the caller remains responsible for closing.

        `protocol_factory` creates the protocol for each connection. The protocol calls `admit` once
        it knows the client's address.
        """
        if self._check_timer is None:
            self._check_resources()  # the first call starts the periodic checks
        await self._acceptor.add(sockets, protocol_factory)

    def update_keyring(self, keyring: Keyring) -> None:
        """Replace the cluster keys, and close peer connections from removed clusters."""
        self.token_verifier.keyring = keyring
        removed = [
            connection
            for connection in self.peer_connections
            if not keyring.offers(connection.client_address.cluster)
        ]
        for connection in removed:
            connection.close_idle()
        if removed:
            self.loop.call_later(_PEER_GRACE_SECONDS, self._abort_peer_connections, removed)

    def _abort_peer_connections(self, removed: Iterable[ClientConnection]) -> None:
        """Abort those connections from removed clusters that have outlasted the grace period."""
        for connection in self.peer_connections.intersection(removed):
            connection.abort()

    def stop_accepting(self) -> None:
        """Stop accepting. Queued connections stay in the sockets for other processes."""
        self._acceptor.close()

    def pause_port(self, port: int, seconds: float) -> None:
        """Stop accepting on one port for a while."""
        self._acceptor.pause_port(port, seconds)

    def has_capacity(self, count: int = 0) -> bool:
        """Return whether there is capacity for a client that already has `count` connections.

        Every new connection leads to a call, so this also restores the frequent memory checks.
        """
        if self._checks_slowed and self._check_timer is not None:
            self._checks_slowed = False
            self._check_timer.cancel()
            self._check_timer = self.loop.call_later(_MEMORY_NEAR_INTERVAL, self._check_resources)
        in_use = len(self._open) + len(self.prefaces)
        return can_acquire_share(self._max_connections, in_use, count) and not self.pressure.high

    def exceeded_limit(self, address: ClientAddress | None = None) -> CapacityLimit:
        """Return the limit to report for a connection from `address` that was just rejected.

        Trusted proxies and CDNs are exempt from the limit for one address.
        """
        if self.pressure.high or (address is not None and self.is_refused(address.peer)):
            return CapacityLimit.MEMORY
        if address is not None and not address.trusted and not address.cdn:
            count = self._count_by_client.get(connection_key(address.peer), 0)
            if count >= self._max_per_address:
                return CapacityLimit.CONNECTIONS_PER_ADDRESS
        return self._total_limit

    def _has_room(self, address: ClientAddress, count: int) -> bool:
        """Return whether to admit a connection from an address that already has `count`."""
        # A CDN carries many clients, so only its fair share applies. A trusted proxy is exempt
        # from both that and the limit for one address.
        within_address_limit = count < self._max_per_address or address.cdn
        # The fair share is for a whole IPv6 /48, whose /64s could otherwise take every place.
        in_network = self._count_by_network.get(address_of(address.peer), 0)
        within_share = within_address_limit and can_acquire_share(
            self._max_connections, len(self._open), in_network
        )
        has_room = self.has_capacity() and (within_share or address.trusted)
        return has_room and not self.is_refused(address.peer)

    def is_refused(self, address: str) -> bool:
        """Return whether an IP address's network has just lost connections for lack of memory."""
        refused = self._last_resort.refused
        return bool(refused) and address_of(address) in refused and not self._is_proxy(address)

    def _is_proxy(self, address: str) -> bool:
        return self.forwarded.trusts(address) or self.forwarded.is_cdn(address)

    def postpone(self, connection: _NewConnection) -> bool:
        """Queue a new connection that exceeds a limit, instead of rejecting it at once.

        Another connection may close in the meantime. If none does, the wait keeps a client that
        reconnects at once from occupying the process with refusals.

        Returns:
            True if the connection must wait for `run_step` before it calls `admit`. False if it
            should call `admit` now, which accepts or rejects it.
        """
        address = connection.client_address
        client_key = connection_key(address.peer)
        if self._has_room(address, self._count_by_client.get(client_key, 0)):
            return False
        # A waiting connection takes memory and a descriptor, so refuse at once if either is short.
        is_memory_short = self.pressure.high or self.is_refused(address.peer)
        if is_memory_short or len(self.postponed) >= self._max_postponed:
            return False
        self.postponed.add(connection)
        self.throttled.add(client_key, connection)
        return True

    def admit(self, connection: ClientConnection) -> bool:
        """Count a new connection. Return False if it exceeds a limit."""
        self.postponed.discard(connection)
        counters = self.handler.counters
        counters.connections_total += 1
        client_key = connection_key(connection.client_address.peer)
        count = self._count_by_client.get(client_key, 0)
        if not self._has_room(connection.client_address, count):
            counters.connections_rejected += 1
            counters.capacity_rejected[self.exceeded_limit(connection.client_address)] += 1
            return False
        self._count_by_client[client_key] = count + 1
        adjust_count(self._count_by_network, address_of(connection.client_address.peer), 1)
        self._open.add(connection)
        self.checker.add(connection)
        counters.connections += 1
        if nearly_full(len(self._open), self._max_connections):
            # Give other workers, which may have more room, a chance to accept the next ones.
            self._acceptor.pause_briefly()
        return True

    def address(self, scheme: bytes, client: str | None, untrusted: bool) -> ClientAddress:
        """Create the `ClientAddress` for a new connection.

        Args:
            client: the IP address that a load balancer reported, or None to use the socket's.
            untrusted: ignore forwarding headers, even from the address of a trusted proxy.
        """
        return ClientAddress(self.forwarded, self.token_verifier, scheme, client, untrusted)

    def replace(self, connection: ClientConnection, successor: ClientConnection) -> None:
        """Let `successor` take the place of an admitted connection that switches to HTTP/2."""
        self._open.discard(connection)
        self._open.add(successor)
        self.checker.discard(connection)
        self.checker.add(successor)

    def new_relay(
        self, connection: ClientConnection, upstream: UpstreamStream, exchange: Exchange
    ) -> UpgradeRelay:
        """Create and register the relay that copies bytes both ways after a protocol upgrade.

        The caller attaches the two transports. The client's connection keeps counting toward the
        limits until the relay loses it.
        """
        relay = UpgradeRelay(
            self.loop,
            checker=self.checker,
            idle=self.timeouts.websocket,
            # One callback for each side: the client's, and then the upstream's.
            on_lost=(lambda: self.remove(connection), upstream.transport_closed),
            on_closed=self._relay_ended,
            websocket=exchange.upgrade == b"websocket",
        )
        exchange.relay = relay
        if exchange.target is not None and not exchange.target.external:
            # A relay to one of the app's hosts can carry writes, so it has to be found and closed
            # when another cluster becomes the app's owner.
            relay.app_id = exchange.app_id
        if exchange.tenant:
            # The connection counts toward its tenant's share until the relay releases it.
            adjust_count(self.handler.upgraded, exchange.tenant, 1)
            relay.on_released = partial(adjust_count, self.handler.upgraded, exchange.tenant, -1)
        self.handler.counters.upgraded_connections += 1
        self.relays.add(relay)
        self.checker.discard(connection)  # the relay has its own idle timeout
        return relay

    def _relay_ended(self, relay: UpgradeRelay) -> None:
        self.relays.discard(relay)
        self.handler.counters.upgraded_connections -= 1

    def remove(self, connection: ClientConnection) -> None:
        """Remove a closed connection from the count. Unknown connections are ignored."""
        self.checker.discard(connection)
        if connection.client_address.cluster:  # only a peer connection has a cluster
            self.peer_connections.discard(connection)
        if connection not in self._open:
            self.postponed.discard(connection)
            return
        self._open.discard(connection)
        self.handler.counters.connections -= 1
        # A peer's connection already stopped counting for its address when it was verified.
        if not connection.client_address.verified_peer:
            self.release_address(connection.client_address.peer)
            if self._socket_memory is not None:
                self._keep_socket(connection)

    def _keep_socket(self, connection: ClientConnection) -> None:
        """Keep control of a closed connection's buffers, or free them if that is why it closed."""
        address = connection.client_address
        transport = connection.own_transport()
        if transport is None or not transport.is_closing():  # a tunnel has taken it over
            return
        if not self.is_refused(address.peer):
            network = PROXY_NETWORK if serves_many_clients(address) else address_of(address.peer)
            self._closed_sockets.add(transport, network)
        elif queued_bytes(transport.get_extra_info("socket")):
            reset_on_close(transport)

    def release_address(self, address: str) -> None:
        """Stop counting a connection toward its address's limit.

        The connection has either closed or been verified as a peer connection, which serves many
        clients.
        """
        adjust_count(self._count_by_client, connection_key(address), -1)
        adjust_count(self._count_by_network, address_of(address), -1)

    @property
    def accepting(self) -> bool:
        """Whether this process accepts connections."""
        return self._acceptor.open

    @property
    def accepted(self) -> int:
        """The number of open connections, including those that have not been admitted yet."""
        return len(self._open) + len(self.postponed) + len(self.prefaces) + len(self.peer_prefaces)

    def exchanges(self) -> list[Exchange]:
        """Return all requests in progress. This is O(n) in connections."""
        return [exchange for connection in self._open for exchange in connection.exchanges()]

    def close_idle_connections(self) -> None:
        """Close idle connections, and send WebSockets a close frame."""
        for connection in list(self._open):
            connection.close_idle()
        for relay in list(self.relays):
            relay.go_away()

    def abort_all(self) -> None:
        """Abort all remaining connections."""
        for preface in self.prefaces | self.peer_prefaces:
            preface.abort()
        for connection in self._open | self.postponed:
            connection.abort()

    def close(self) -> None:
        """Stop accepting, and abort all connections."""
        # While this flag is set, a late call of `has_capacity` would restart the timer.
        self._checks_slowed = False
        if self._check_timer is not None:
            self._check_timer.cancel()
        self.stop_accepting()
        self.abort_all()
        self._socket_memory = None  # the aborted connections are removed later
        self._closed_sockets.release_all()

    def _check_resources(self) -> None:
        """Check memory pressure and the accept queue, and schedule the next check.

        Checks are frequent near the memory limit, and rare while there are no connections.
        """
        pressure = self.pressure
        interval = _MEMORY_NEAR_INTERVAL if pressure.near_limit else _MEMORY_INTERVAL
        has_connections = bool(self._open or self.prefaces or self.peer_prefaces)
        self._checks_slowed = not has_connections and not pressure.near_limit
        if self._checks_slowed:
            # Align with the other periodic timers, so that an idle process wakes up less often.
            interval = until_tick(_MEMORY_IDLE_INTERVAL, self.loop.time())
        # Schedule the next check first, so that it runs even if the code below runs out of memory.
        self._check_timer = self.loop.call_later(interval, self._check_resources)
        self._accept_backlog()
        self._check_memory()

    def _accept_backlog(self) -> None:
        """Accept connections in batches if they are queuing in the kernel, and there is room."""
        free_connections = self._max_connections - len(self._open)
        has_headroom = free_connections >= _BATCH_HEADROOM and not self.pressure.near_limit
        # Handshakes are processed a few at a time, so accepting more would only lengthen each
        # iteration.
        handshakes = len(self.prefaces) + len(self.peer_prefaces)
        if has_headroom and handshakes < ACCEPT_BATCH_SIZE:
            self._acceptor.batch_if_queued()

    def _check_memory(self) -> None:
        """Measure memory usage, and start or stop shedding load.

        The networks with the most connections lose some first. If that is not enough, new
        connections are rejected while usage is `high`. While it is `critical`, so are new requests
        on existing connections.
        """
        pressure = self.pressure
        was_high = pressure.high
        now = time.monotonic()  # the event loop's clock stands still during an iteration
        last_resort = self._last_resort
        used = self._memory_used()
        in_sockets = self._used_by_sockets()
        has_excess = last_resort.excess(used, pressure.limit, now, in_sockets) > 0
        # Sockets can fill the rest of a container before a garbage collection has finished.
        if has_excess and not self._is_container_full(used):
            # Close nothing for memory that is already free, or that only garbage holds.
            self._reclaimer.step(now)
            memory.trim_heap()
            now = time.monotonic()
            used = self._memory_used()
        last_resort.step(max(used, self._claimed_by_connections()), pressure.limit, now, in_sockets)
        high = pressure.update(used, is_freeing=last_resort.is_freeing(now))
        if high:
            self._reclaimer.step(now)  # try to free unused memory
        self.handler.shedding = pressure.critical or self._is_container_full(used)
        self._round_overdue_at = time.monotonic() + _MEMORY_OVERDUE_SECONDS
        if high and not was_high:
            _log.warning("Memory usage is near the limit; rejecting new connections with 503")
        elif was_high and not high:
            _log.warning("Memory usage is back to normal; accepting new connections")

    def before_large_read(self, address: ClientAddress, transport: BufferedWriter) -> bool:
        """Keep socket buffers from filling a container. Return False if `transport` was closed.

        A thousand connections that become readable at once can do that before any timer runs. This
        may close any connection, so call it only from the event loop's own read.
        """
        if self._socket_memory is None:
            return True
        self.limit_receive_buffer(address, transport)
        if (now := time.monotonic()) < self._round_overdue_at:
            return True
        self._burst_until = now + _BURST_SECONDS
        self._check_memory()
        return not transport.is_closing()

    def limit_receive_buffer(self, address: ClientAddress, transport: BufferedWriter) -> None:
        """Stop a receive buffer from growing, if its network has too many for the container.

        One read lets the kernel enlarge the buffer to several MiB. Hundreds of such buffers then
        fill at the speed of the network, which no round of closing can match.
        """
        is_exempt = serves_many_clients(address) or address.peer_connection is not None
        if self._socket_memory is None or is_exempt:
            return
        connections = self._count_by_network.get(address_of(address.peer), 0)
        if connections * _GROWING_SOCKET_BYTES > self.pressure.limit:
            fix_receive_buffer(transport)

    def check_overdue_memory(self) -> None:
        """Start refusing requests if a long event loop iteration has filled memory.

        Call this when a socket's send buffer is full. It closes nothing, so it is safe in a write.
        """
        if self._socket_memory is not None and (now := time.monotonic()) >= self._memory_overdue_at:
            self._burst_until = now + _BURST_SECONDS
            self.handler.shedding |= self._is_container_full(self._memory_used())

    def _is_container_full(self, used: int) -> bool:
        """Return whether to refuse requests early, because sockets fill faster than the heap."""
        if self._socket_memory is None:
            return False
        is_burst = time.monotonic() < self._burst_until
        limit = self.pressure.limit
        is_full = is_urgent(used, limit) or (is_burst and is_excessive(used, limit))
        return is_full and is_much_in_sockets(self._socket_memory.used(), limit)

    def _memory_used(self) -> int:
        self._memory_overdue_at = time.monotonic() + _MEMORY_OVERDUE_SECONDS
        return memory.used(self.pressure.limit) + self._used_by_sockets()

    def _used_by_sockets(self) -> int:
        return 0 if self._socket_memory is None else self._socket_memory.used()

    def _claimed_by_connections(self) -> int:
        """Return the part of the memory limit that the number of connections stands for.

        If the memory limits that number, a few networks could otherwise take all of the places
        with idle connections, and never cause any pressure.
        """
        if self._total_limit is not CapacityLimit.MEMORY:
            return 0
        in_use = len(self._open) + len(self.prefaces)
        return self.pressure.limit * in_use // self._max_connections

    def _holders(self) -> list[Holder]:
        """Return the connections that can be closed under memory pressure.

        Tunnels are not among them, because they have left the listener.
        """
        holders = [
            Holder(
                address_of(address),
                Activity.STALLED,
                CONNECTION_BYTES,
                partial(self._abort_preface, transport),
            )
            for transport, address in self.prefaces.items()
            if not self._is_proxy(address)
        ]
        for connection in self._open | self.postponed:
            is_peer_connection = connection.client_address.peer_connection is not None
            if not is_peer_connection:
                holders += self._holders_of(connection)
        return holders + self._closed_sockets.holders()

    def _holders_of(self, connection: ClientConnection) -> list[Holder]:
        holders = connection.holders()
        transport = None if self._socket_memory is None else connection.own_transport()
        if transport is None or len(holders) != 1:
            return holders
        # One download can have megabytes in its socket, so that closing a few is enough.
        (holder,) = holders
        in_socket = buffer_bytes(transport.get_extra_info("socket"))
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

    def count_closed(self) -> None:
        """Count a connection without a request that was closed under memory pressure."""
        self.handler.counters.capacity_rejected[CapacityLimit.MEMORY] += 1

    def _record_memory_holder(self, network: str) -> None:
        # The status advises blocking these addresses, so it must not name a proxy.
        if network != PROXY_NETWORK and not self._is_proxy(network.partition("/")[0]):
            self.memory_holders.add(network, self.loop.time())
