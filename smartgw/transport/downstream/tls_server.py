"""TLS handshakes with clients and peer gateways.

Handshakes are limited and scheduled, so that a flood of them does not delay requests.
"""

import asyncio
import ssl
from collections.abc import Callable
from typing import Final, cast

from smartgw.base.fair_share import holder_of, may_have_more
from smartgw.base.os import descriptors
from smartgw.base.telemetry.counters import HandshakeFault
from smartgw.transport.client_address import address_of
from smartgw.transport.downstream.certificates import ServerTls, has_hello
from smartgw.transport.downstream.listener import Listener
from smartgw.transport.tls import TlsLayer, at_once

MOST_HANDSHAKES: Final = 500
"""Maximum number of unfinished client handshakes in a process. Each takes 50 KiB."""
_MAX_WAITING: Final = 65_536
_ANSWERED: Final = "+"
"""Suffix of the queue key for clients that have replied, which skip ahead of new handshakes."""


class Handshakes:
    """The client connections with an unfinished handshake.

    A handshake costs as much as several requests, so it waits in the fair scheduler. When there are
    too many, a new connection evicts the oldest from its own address, or else the oldest overall.
    """

    def __init__(self, listening: Listener) -> None:
        self._listening = listening
        self._counters = listening.handler.counters
        self.loop = listening.loop
        self.flush_queue = listening.handler.flush_queue
        self._prefaces = listening.prefaces
        self._unfinished: dict[TlsTransport, None] = {}
        self._by_holder: dict[str, dict[TlsTransport, None]] = {}

    def begin(self, connection: "TlsTransport") -> None:
        """Add a new connection, possibly evicting another."""
        if not self._listening.has_place():
            self._counters.connections_rejected += 1
            self._counters.capacity_rejected[self._listening.refusing_limit()] += 1
            connection.transport.abort()
            return
        if crowd := self._crowd(connection.holder):
            self.fail(next(iter(crowd)), HandshakeFault.OVERLOADED)
        self._unfinished[connection] = None
        self._by_holder.setdefault(connection.holder, {})[connection] = None
        self._prefaces.add(connection.transport)
        connection.deadline = self._listening.loop.time() + self._listening.deadlines.head
        self._listening.watch.add(connection)

    def _crowd(self, holder: str) -> dict["TlsTransport", None] | None:
        """Return the connections whose oldest must be evicted for this client, or None."""
        own = self._by_holder.get(holder)
        held = 0 if own is None else len(own)
        fair = may_have_more(MOST_HANDSHAKES, len(self._unfinished), held)
        return None if fair and self._listening.has_place(held) else own or self._unfinished

    def queue(self, connection: "TlsTransport", answered: bool) -> None:
        """Schedule the next step of a connection's handshake."""
        holder = connection.holder
        self._listening.turns.add(holder + _ANSWERED if answered else holder, connection)

    def fail(self, connection: "TlsTransport", fault: HandshakeFault) -> None:
        """Close a connection after a failed handshake."""
        self.count(connection, fault)
        connection.transport.abort()

    def count(self, connection: "TlsTransport", fault: HandshakeFault) -> None:
        """Remove and count a connection whose handshake failed. Further calls do nothing."""
        if connection in self._unfinished:
            self._counters.tls_handshake_failures[fault] += 1
            self.leave(connection)

    def finish(self, connection: "TlsTransport") -> None:
        """Remove a connection after its handshake, so that HTTP can begin."""
        self._counters.tls_handshakes += 1
        self._listening.turns.credit(connection.holder)
        self._listening.turns.credit(connection.holder + _ANSWERED)
        self.leave(connection)

    def leave(self, connection: "TlsTransport") -> None:
        """Remove a connection. Unknown connections are ignored."""
        if connection not in self._unfinished:
            return
        del self._unfinished[connection]
        self._listening.watch.discard(connection)
        self._prefaces.discard(connection.transport)
        self._listening.turns.discard(connection.holder, connection)
        self._listening.turns.discard(connection.holder + _ANSWERED, connection)
        own = self._by_holder[connection.holder]
        del own[connection]
        if not own:
            del self._by_holder[connection.holder]


class LinkHandshakes(Handshakes):
    """Handshakes on the peer listener, which has its own file descriptor budget (contract 3.11).

    A peer opens hundreds of connections at once, so one address may use the whole budget. Above the
    limit, the address with the most handshakes loses its oldest.
    """

    def __init__(self, listening: Listener) -> None:
        super().__init__(listening)
        self._prefaces = listening.link_prefaces
        self._most = descriptors.auxiliary()

    def _crowd(self, holder: str) -> dict["TlsTransport", None] | None:
        if len(self._unfinished) < self._most:
            return None
        return max(self._by_holder.values(), key=len)


class TlsTransport(TlsLayer):
    """The TLS layer of a connection from a client or a peer gateway.

    Args:
        accept: called with the client's first bytes; see `ServerCertificates.accept`.
        protocol_factory: called after the handshake; returns the protocol above TLS.
        client: the address that a trusted load balancer reported, or None to use the socket's.
    """

    __slots__ = ("_accept", "_handshakes", "_hello", "_make", "deadline", "holder")

    def __init__(
        self,
        handshakes: Handshakes,
        accept: Callable[[bytes, ssl.MemoryBIO, ssl.MemoryBIO], ServerTls],
        make: Callable[[ServerTls], asyncio.Protocol],
        client: str | None,
    ) -> None:
        super().__init__(handshakes.loop, handshakes.flush_queue)
        self._handshakes = handshakes
        self._accept = accept
        self._make: Callable[[ServerTls], asyncio.Protocol] | None = make
        self._hello = b""
        self.holder = client or ""
        self.deadline = 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.holder = holder_of(self.holder or address_of(transport))
        self._handshakes.begin(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._handshakes.leave(self)
        super().connection_lost(exc)

    def _shake_hands(self, data: bytes) -> None:
        self._hello += data
        if len(self._hello) > _MAX_WAITING:
            # A client may send any amount of data along with its last handshake message.
            self.transport.pause_reading()
        if self._tls is not None or has_hello(self._hello):
            self._handshakes.queue(self, self._tls is not None)

    def go_on(self) -> None:
        """Continue the handshake with the received data."""
        data, self._hello = self._hello, b""
        if len(data) > _MAX_WAITING:
            self.transport.resume_reading()
        size = at_once(data)
        self._incoming.write(data[:size])
        rest = data[size:]
        if self._tls is None:
            # Created this late because hundreds of connections may be accepted in one iteration.
            self._tls = self._accept(data, self._incoming, self._outgoing)
        tls = cast("ServerTls", self._tls)
        try:
            tls.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
            if rest:
                self.data_received(rest)
            return
        except ssl.SSLError:
            # Flush the alert that explains the failure to the client.
            self._flush()
            self.transport.close()
            unknown = tls.unrecognized
            fault = HandshakeFault.UNKNOWN_NAME if unknown else HandshakeFault.MALFORMED
            self._handshakes.count(self, fault)
            return
        self._flush()
        self._handshakes.finish(self)
        make, self._make = self._make, None  # saves half a KiB per idle connection
        assert make is not None
        self._begin(make(tls), rest)

    def _respond(self) -> None:
        """Close the connection after rejecting a renegotiation, which a client could repeat
        forever.
        """
        self._flush()
        if self._tls is not None and self._tls.version() != "TLSv1.3":
            self.transport.abort()

    def expire(self, now: float) -> None:
        """Close the connection, because the handshake took too long."""
        self._handshakes.fail(self, HandshakeFault.TIMEOUT)
