"""Limits client connections, in total and for each address (contract 3.11).

It also keeps the set of open connections, to close them when the gateway stops.
"""

import asyncio
import logging
import socket
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Protocol

from smartgw.base.capacity import CapacityLimit
from smartgw.base.fair_share import Pressure, connection_limits, holder_of, may_have_more
from smartgw.base.os import descriptors, memory
from smartgw.base.telemetry.traffic_counts import add_up
from smartgw.routing.clusters.forward_tokens import Keyring
from smartgw.transport.body_memory import BodyRoom
from smartgw.transport.client_address import ClientAddress, ForwardedHeaders, ForwardVerifier
from smartgw.transport.downstream.acceptor import BATCH, Acceptor, nearly_full
from smartgw.transport.exchange import Exchange, ExchangeHandler, UpstreamStream
from smartgw.transport.headers import bounds_on_link
from smartgw.transport.timeouts import Deadlines, Timeouts, Timing
from smartgw.transport.turns import TurnQueue
from smartgw.transport.upgrade import Relay
from smartgw_hosts.http.heads import Bounds
from smartgw_hosts.http.writer import BufferedWriter
from smartgw_hosts.tunnel.windows import Windows

if TYPE_CHECKING:
    from smartgw.base.settings.core import Settings

# Hundreds of connections can arrive within one interval, and each may buffer a complete head.
_MEMORY_INTERVAL, _MEMORY_NEAR_INTERVAL = 0.1, 0.02
# Batches use extra descriptors, and cannot stop exactly at the limit.
_ROOM_FOR_BATCHES = 32 * BATCH
# Seconds for the requests of a cluster that left the directory to finish.
_LINK_GRACE = 0.5
_MAX_UNREAD = 1 << 30

_log = logging.getLogger(__name__)


class ClientConnection(Protocol):
    """A connection from a client, of any protocol."""

    client_address: ClientAddress
    deadline: float

    def expire(self, now: float) -> None:
        """Handle an expired deadline."""

    def close_idle(self) -> None:
        """Close the connection, unless a request is in progress or has begun to arrive."""

    def cut_short(self) -> None:
        """Abort all but the long-lived exchanges, and close the connection when those end."""

    def abort(self) -> None:
        """Abort the connection and its exchanges."""


class Listener(Timing):
    """The state that all client connections of a process share."""

    def __init__(
        self,
        settings: "Settings",
        handler: ExchangeHandler,
        loop: asyncio.AbstractEventLoop,
        watch: Deadlines,
        bounds: Bounds,
    ) -> None:
        super().__init__(loop, watch, Timeouts(settings.timeouts))
        self.handler = handler
        self.turns = TurnQueue(loop)
        self.bounds = bounds
        self.link_bounds = bounds_on_link(bounds)
        self.marks = ForwardVerifier(loop, handler.counters, self.vouch)
        self.forwarded = ForwardedHeaders(settings.cluster, ())
        self.retiring = False
        """Whether every response has `Connection: close` (contract 11.1)."""
        self.relays: set[Relay] = set()
        self.links: set[ClientConnection] = set()
        """Connections that gateways of other clusters have opened."""
        self.unread = BodyRoom(_MAX_UNREAD)
        """The response bytes buffered for HTTP/2 clients, by address."""
        self.windows = Windows()
        """Limits the growth of flow control windows for uploads, by address."""
        self._timer: asyncio.TimerHandle | None = None
        self._reclaiming = memory.Reclaiming()
        self.prefaces: set[asyncio.Transport | BufferedWriter] = set()
        """Connections that have not finished their PROXY header or TLS handshake."""
        self.link_prefaces: set[asyncio.Transport | BufferedWriter] = set()
        """Unfinished handshakes on the peer listener. They do not count toward the client limits.
        """
        self._by_holder: dict[str, int] = {}
        self._open: set[ClientConnection] = set()
        self._acceptor = Acceptor(loop)
        self.configure(settings)

    def configure(self, settings: "Settings") -> None:
        """Apply settings. Requests in progress keep their deadlines."""
        self.deadlines = Timeouts(settings.timeouts)
        self.forwarded.trust(settings.proxy.trusted_proxies)
        self._per_address = settings.limits.connections_per_address
        self._alone = settings.processes.workers == 1
        self._in_all, _ = connection_limits(descriptors.allowed(), settings.limits.connections)
        self._total_limit = CapacityLimit.CONNECTIONS
        if self._in_all < settings.limits.connections:
            self._total_limit = CapacityLimit.OPEN_FILES
        mib = settings.limits.memory_mib
        most = mib << 20 if mib is not None else memory.limit()
        self._pressure = Pressure(most)
        self.unread.limit = _MAX_UNREAD if most is None else min(_MAX_UNREAD, most // 2)

    async def listen(
        self, sockets: Iterable[socket.socket], make: Callable[[], asyncio.Protocol]
    ) -> None:
        """Accept on bound sockets, without closing them later.

        `make` returns the protocol of each connection. The protocol calls `admit` once it knows the
        client's address.
        """
        if self._timer is None:
            self._look()
        await self._acceptor.add(sockets, make)

    def follow(self, ring: Keyring) -> None:
        """Replace the keys of the clusters. Peer connections of removed clusters end (4.5)."""
        self.marks.ring = ring
        gone = [link for link in self.links if not ring.offers(link.client_address.cluster)]
        for link in gone:
            link.close_idle()
        if gone:
            self.loop.call_later(_LINK_GRACE, self._cut_links, gone)

    def _cut_links(self, gone: Iterable[ClientConnection]) -> None:
        for link in self.links.intersection(gone):
            link.abort()

    def unlisten(self) -> None:
        """Stop accepting. Queued connections stay in the sockets for other processes."""
        self._acceptor.close()

    def has_place(self, held: int = 0) -> bool:
        """Return whether there is capacity for a client that already has `count` connections."""
        taken = len(self._open) + len(self.prefaces)
        return may_have_more(self._in_all, taken, held) and not self._pressure.high

    def refusing_limit(self, address: ClientAddress | None = None) -> CapacityLimit:
        """Return the limit that caused the last connection to be rejected."""
        if self._pressure.high:
            return CapacityLimit.MEMORY
        if address is not None and not address.trusted:
            held = self._by_holder.get(holder_of(address.peer), 0)
            if held >= self._per_address:
                return CapacityLimit.CONNECTIONS_PER_ADDRESS
        return self._total_limit

    def admit(self, connection: ClientConnection) -> bool:
        """Count a new connection. Return False if it exceeds a limit."""
        counters = self.handler.counters
        counters.connections_total += 1
        holder = holder_of(connection.client_address.peer)
        held = self._by_holder.get(holder, 0)
        fair = held < self._per_address and may_have_more(self._in_all, len(self._open), held)
        if not self.has_place() or not (fair or connection.client_address.trusted):
            counters.connections_rejected += 1
            counters.capacity_rejected[self.refusing_limit(connection.client_address)] += 1
            return False
        self._by_holder[holder] = held + 1
        self._open.add(connection)
        self.watch.add(connection)
        counters.connections += 1
        if nearly_full(len(self._open), self._in_all):
            self.step_aside()
        return True

    def step_aside(self) -> None:
        """Let another worker accept the next connections, if there are several workers."""
        if not self._alone:
            self._acceptor.step_aside()

    def address(self, scheme: bytes, client: str | None, stranger: bool) -> ClientAddress:
        """Return the `ClientAddress` for a new connection. The arguments are those of
        that class.
        """
        return ClientAddress(self.forwarded, self.marks, scheme, client, stranger)

    def replace(self, connection: ClientConnection, successor: ClientConnection) -> None:
        """Replace the protocol of an admitted connection."""
        self._open.discard(connection)
        self._open.add(successor)
        self.watch.discard(connection)
        self.watch.add(successor)

    def new_relay(
        self, connection: ClientConnection, upstream: UpstreamStream, exchange: Exchange
    ) -> Relay:
        """Return a relay between two connections. The listener watches and closes it."""
        relay = Relay(
            self.loop,
            deadlines=self.watch,
            idle=self.deadlines.websocket,
            on_lost=(lambda: self.dismiss(connection), upstream.dismissed),
            on_closed=self._relay_ended,
            websocket=exchange.upgrade == b"websocket",
        )
        exchange.relay = relay
        if exchange.tenant:
            add_up(self.handler.upgraded, exchange.tenant, 1)
            relay.on_released = partial(add_up, self.handler.upgraded, exchange.tenant, -1)
        self.handler.counters.upgraded_connections += 1
        self.relays.add(relay)
        self.watch.discard(connection)
        return relay

    def _relay_ended(self, relay: Relay) -> None:
        self.relays.discard(relay)
        self.handler.counters.upgraded_connections -= 1

    def dismiss(self, connection: ClientConnection) -> None:
        """Remove a closed connection from the count. Unknown connections are ignored."""
        self.watch.discard(connection)
        if connection.client_address.cluster:
            self.links.discard(connection)
        if connection not in self._open:
            return
        self._open.discard(connection)
        self.handler.counters.connections -= 1
        if not connection.client_address.vouched:
            self.vouch(connection.client_address.peer)

    def vouch(self, address: str) -> None:
        """Stop counting a connection toward its address's limit.

        The connection has either closed or been verified as a peer connection, which serves many
        clients.
        """
        holder = holder_of(address)
        held = self._by_holder[holder] - 1
        if held:
            self._by_holder[holder] = held
        else:
            del self._by_holder[holder]

    @property
    def accepting(self) -> bool:
        """Whether this process accepts connections."""
        return self._acceptor.open

    def send_away(self) -> None:
        """Close idle connections, and send WebSockets a close frame."""
        for connection in list(self._open):
            connection.close_idle()
        for relay in list(self.relays):
            relay.go_away()

    def cut_short(self) -> None:
        """Abort all requests except streams and model calls."""
        self._cut_prefaces()
        for connection in list(self._open):
            connection.cut_short()

    def cut(self) -> None:
        """Abort all remaining connections."""
        self._cut_prefaces()
        for connection in list(self._open):
            connection.abort()

    def _cut_prefaces(self) -> None:
        for preface in self.prefaces | self.link_prefaces:
            preface.abort()

    def close(self) -> None:
        """Stop accepting, and abort all connections."""
        if self._timer is not None:
            self._timer.cancel()
        self.unlisten()
        self.cut()

    def _look(self) -> None:
        """Check memory pressure, and whether connections are waiting to be accepted."""
        pressure = self._pressure
        interval = _MEMORY_NEAR_INTERVAL if pressure.near else _MEMORY_INTERVAL
        # Schedule the next check first, so that it runs even if the code below runs out of memory.
        self._timer = self.loop.call_later(interval, self._look)
        has_room = self._in_all - len(self._open) >= _ROOM_FOR_BATCHES and not pressure.near
        # Handshakes are processed a few at a time, so accepting more would only lengthen each
        # iteration.
        if has_room and len(self.prefaces) + len(self.link_prefaces) < BATCH:
            self._acceptor.keep_up()
        before = pressure.high
        high = pressure.look(memory.resident())
        if high:
            self._reclaiming.step(self.loop.time())
        self.handler.shedding = pressure.higher
        if high != before:
            _log.warning(
                "Memory usage is near the limit; rejecting new connections with 503"
                if high
                else "Memory usage is back to normal; accepting new connections"
            )
