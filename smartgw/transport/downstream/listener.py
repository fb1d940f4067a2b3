"""Limits client connections, in total and for each address.

It also keeps the set of open connections, to close them when the gateway stops.

A connection is "admitted" once it counts toward these limits. An address's "fair share" lets it
open a connection only while it holds fewer than remain free. In `ClientAddress`, `peer` is the
remote IP address, whereas a "peer connection" comes from another cluster's gateway.
"""

import asyncio
import socket
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Protocol

from smartgw.base.capacity import CapacityLimit
from smartgw.base.client_ip import client_ip_key
from smartgw.base.errors import Reason
from smartgw.base.fair_share import can_acquire_share, connection_key
from smartgw.base.os import descriptors
from smartgw.routing.clusters.forward_tokens import Keyring
from smartgw.settings.cdn_networks import expand_cdns
from smartgw.telemetry.counters import Counters
from smartgw.telemetry.traffic_counts import adjust_count
from smartgw.transport.client_address import (
    ClientAddress,
    ForwardedHeaders,
    ForwardVerifier,
    serves_many_clients,
)
from smartgw.transport.downstream.acceptor import ACCEPT_BATCH_SIZE, Acceptor, nearly_full
from smartgw.transport.downstream.clients import ClosableConnection
from smartgw.transport.downstream.overload import OverloadManager
from smartgw.transport.exchange import Exchange, UpstreamStream
from smartgw.transport.exchange_handler import ExchangeHandler
from smartgw.transport.headers import bounds_for_peers
from smartgw.transport.scheduling import FairScheduler
from smartgw.transport.timeouts import DeadlineChecker, Timeouts, Timing
from smartgw.transport.upgrade import UpgradeRelay
from smartgw_hosts.http.heads import HeadLimits
from smartgw_hosts.http.writer import BufferedWriter, FlushQueue
from smartgw_hosts.tunnel.windows import WindowBudget

if TYPE_CHECKING:
    from smartgw.settings.gateway import Settings

# Batches use extra descriptors, and cannot stop exactly at the limit.
_BATCH_HEADROOM = 32 * ACCEPT_BATCH_SIZE
# Grace period for in-flight requests from a cluster that was removed from the directory.
_PEER_GRACE_SECONDS = 0.5

_LOAD_REASONS = frozenset((Reason.RATE_LIMITED, Reason.OVERLOADED, Reason.SATURATED))


def slows_connection(exchange: Exchange) -> bool:
    """Return whether to delay a connection's next request, because load caused a refusal.

    A client that retries at once would otherwise keep the process busy with refusals. Proxies and
    peers are not slowed, because their next request may be another client's. `exchange.reason` is
    the error that the gateway responded with, if any.
    """
    if exchange.reason is None or exchange.reason not in _LOAD_REASONS:
        return False
    return not serves_many_clients(exchange.downstream.client_address)


class ClientConnection(ClosableConnection, Protocol):
    """A connection from a client, of any protocol."""

    deadline: float

    def expire(self, now: float) -> None:
        """Handle an expired deadline."""

    def close_idle(self) -> None:
        """Close the connection now, or after a request that has begun to arrive is answered."""

    def abort(self) -> None:
        """Abort the connection and its exchanges."""

    def exchanges(self) -> list[Exchange]:
        """Return the requests in progress."""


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
    `_open`.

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
        overload: measures memory usage, and sheds load when it is high.
    """

    def __init__(
        self,
        settings: Settings,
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
        self.prefaces: dict[asyncio.Transport | BufferedWriter, str] = {}
        """Connections that have not finished their PROXY header or TLS handshake, and their IP
        addresses.
        """
        self._count_by_client: dict[str, int] = {}  # admitted connections by `connection_key`
        self._count_by_network: dict[str, int] = {}  # the same, by `client_ip_key`
        self._open: set[ClientConnection] = set()
        self.postponed: set[ClientConnection] = set()
        """New connections that exceed a limit, and wait for their turn in `throttled`."""
        self._max_postponed = descriptors.auxiliary_file_limit()
        self._acceptor = Acceptor(loop, shared=settings.processes.workers > 1)
        self.overload = OverloadManager(settings, self, self)
        self.configure(settings)

    def configure(self, settings: Settings) -> None:
        """Apply settings. Requests in progress keep their deadlines."""
        self.timeouts = Timeouts(settings.timeouts)
        self.forwarded.trust(settings.proxy.trusted_proxies, expand_cdns(settings.proxy.cdns))
        self._max_per_address = settings.limits.connections_per_address
        self.overload.configure(settings)
        max_connections, total_limit = self.overload.limit.connections(settings.limits)
        self._max_connections = max_connections
        self._total_limit = total_limit

    def is_memory_scarce(self) -> bool:
        return self.overload.is_memory_scarce()

    async def listen(
        self, sockets: Iterable[socket.socket], protocol_factory: Callable[[], asyncio.Protocol]
    ) -> None:
        """Accept connections on bound sockets, which the caller remains responsible for closing.

        `protocol_factory` creates the protocol for each connection. The protocol calls `admit` once
        it knows the client's address.
        """
        self.overload.start()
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
        self.overload.wake()
        in_use = len(self._open) + len(self.prefaces)
        is_within_share = can_acquire_share(self._max_connections, in_use, count)
        return is_within_share and not self.overload.pressure.high

    def exceeded_limit(self, address: ClientAddress | None = None) -> CapacityLimit:
        """Return the limit to report for a connection from `address` that was just rejected.

        Trusted proxies and CDNs are exempt from the limit for one address.
        """
        is_refused = address is not None and self.overload.is_refused(address.peer)
        if self.overload.pressure.high or is_refused:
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
        in_network = self._count_by_network.get(client_ip_key(address.peer), 0)
        within_share = within_address_limit and can_acquire_share(
            self._max_connections, len(self._open), in_network
        )
        has_room = self.has_capacity() and (within_share or address.trusted)
        return has_room and not self.overload.is_refused(address.peer)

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
        is_memory_short = self.overload.pressure.high or self.overload.is_refused(address.peer)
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
        adjust_count(self._count_by_network, client_ip_key(connection.client_address.peer), 1)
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
            self.overload.sockets.keep_socket(connection)

    def release_address(self, address: str) -> None:
        """Stop counting a connection toward its address's limit.

        The connection has either closed or been verified as a peer connection, which serves many
        clients.
        """
        adjust_count(self._count_by_client, connection_key(address), -1)
        adjust_count(self._count_by_network, client_ip_key(address), -1)

    @property
    def accepting(self) -> bool:
        """Whether this process accepts connections."""
        return self._acceptor.open

    @property
    def accepted(self) -> int:
        """The number of connections that a drain waits for.

        That includes those that have not been admitted yet, and those that have closed while their
        upload is still on its way to a slow app.
        """
        waiting = len(self.postponed) + len(self.prefaces) + len(self.peer_prefaces)
        return len(self._open) + waiting + self.handler.count_unsent()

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
        self.stop_accepting()
        self.abort_all()
        self.overload.close()

    # ---- for the overload manager ----

    def connections(self) -> Iterable[ClientConnection]:
        """Return the connections that are past their PROXY header and TLS handshake."""
        return self._open | self.postponed

    def has_connections(self) -> bool:
        """Return whether any connection is admitted, or in its handshake."""
        return bool(self._open or self.prefaces or self.peer_prefaces)

    def connections_from(self, network: str) -> int:
        """Return how many admitted connections a network has."""
        return self._count_by_network.get(network, 0)

    def claimed_memory(self) -> int:
        """Return the bytes of the memory limit that the number of connections stands for.

        If the memory limits that number, a few networks could otherwise take all of the places
        with idle connections, and never cause any pressure.
        """
        if self._total_limit is not CapacityLimit.MEMORY:
            return 0
        in_use = len(self._open) + len(self.prefaces)
        return self.overload.pressure.limit * in_use // self._max_connections

    def accept_backlog(self) -> None:
        """Accept connections in batches if they are queuing in the kernel, and there is room."""
        free_connections = self._max_connections - len(self._open)
        has_headroom = free_connections >= _BATCH_HEADROOM and not self.is_memory_scarce()
        # Handshakes are processed a few at a time, so accepting more would only lengthen each
        # iteration.
        handshakes = len(self.prefaces) + len(self.peer_prefaces)
        if has_headroom and handshakes < ACCEPT_BATCH_SIZE:
            self._acceptor.batch_if_queued()
