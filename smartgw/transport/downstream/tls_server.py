"""TLS handshakes with clients and peer gateways.

Handshakes are limited and scheduled, so that a flood of them does not delay requests.
"""

import asyncio
import ssl
from collections.abc import Callable
from typing import Final, cast

from smartgw.base.fair_share import can_acquire_share, connection_key
from smartgw.base.os import descriptors
from smartgw.telemetry.counters import HandshakeFault
from smartgw.transport.client_address import remote_address
from smartgw.transport.downstream.certificates import ServerTls, has_hello
from smartgw.transport.downstream.listener import Listener
from smartgw_hosts.http.tls import BATCH_BYTES, TlsLayer

MAX_HANDSHAKES: Final = 500
"""Maximum number of unfinished client handshakes in a process. Each takes 50 KiB."""
_MAX_BUFFERED_BYTES: Final = 65_536
_ANSWERED: Final = "+"
"""Suffix of the queue key for clients that have replied, which skip ahead of new handshakes."""


class Handshakes:
    """The client connections with an unfinished handshake.

    A handshake costs as much as several requests, so it waits in the fair scheduler. When there are
    too many, a new connection evicts the oldest from its own address, or else the oldest overall.
    """

    def __init__(self, listener: Listener) -> None:
        self._listener = listener
        self._counters = listener.handler.counters
        self.loop = listener.loop
        self.flush_queue = listener.handler.flush_queue
        self._prefaces = listener.prefaces
        self._unfinished: dict[TlsTransport, None] = {}
        self._by_client: dict[str, dict[TlsTransport, None]] = {}

    def begin(self, connection: "TlsTransport") -> None:
        """Add a new connection, possibly evicting another."""
        if not self._listener.has_capacity():
            self._counters.connections_rejected += 1
            self._counters.capacity_rejected[self._listener.exceeded_limit()] += 1
            connection.transport.abort()
            return
        if candidates := self._eviction_candidates(connection.client_key):
            self.fail(next(iter(candidates)), HandshakeFault.OVERLOADED)
        self._unfinished[connection] = None
        self._by_client.setdefault(connection.client_key, {})[connection] = None
        self._prefaces.add(connection.transport)
        connection.deadline = self._listener.loop.time() + self._listener.timeouts.head
        self._listener.checker.add(connection)

    def _eviction_candidates(self, client_key: str) -> dict["TlsTransport", None] | None:
        """Return the connections to evict from to make room for this client, or None."""
        from_client = self._by_client.get(client_key)
        pending = 0 if from_client is None else len(from_client)
        fair = can_acquire_share(MAX_HANDSHAKES, len(self._unfinished), pending)
        return (
            None
            if fair and self._listener.has_capacity(pending)
            else from_client or self._unfinished
        )

    def queue(self, connection: "TlsTransport", answered: bool) -> None:
        """Schedule the next step of a connection's handshake."""
        client_key = connection.client_key
        self._listener.scheduler.add(client_key + _ANSWERED if answered else client_key, connection)

    def fail(self, connection: "TlsTransport", reason: HandshakeFault) -> None:
        """Close a connection after a failed handshake."""
        self.record_failure(connection, reason)
        connection.transport.abort()

    def record_failure(self, connection: "TlsTransport", reason: HandshakeFault) -> None:
        """Remove and count a connection whose handshake failed. Further calls do nothing."""
        if connection in self._unfinished:
            self._counters.tls_handshake_failures[reason] += 1
            self.remove(connection)

    def finish(self, connection: "TlsTransport") -> None:
        """Remove a connection after its handshake, so that HTTP can begin."""
        self._counters.tls_handshakes += 1
        self._listener.scheduler.credit(connection.client_key)
        self._listener.scheduler.credit(connection.client_key + _ANSWERED)
        self.remove(connection)

    def remove(self, connection: "TlsTransport") -> None:
        """Remove a connection. Unknown connections are ignored."""
        if connection not in self._unfinished:
            return
        del self._unfinished[connection]
        self._listener.checker.discard(connection)
        self._prefaces.discard(connection.transport)
        self._listener.scheduler.discard(connection.client_key, connection)
        self._listener.scheduler.discard(connection.client_key + _ANSWERED, connection)
        from_client = self._by_client[connection.client_key]
        del from_client[connection]
        if not from_client:
            del self._by_client[connection.client_key]


class PeerHandshakes(Handshakes):
    """Handshakes on the peer listener, which has its own file descriptor budget.

    A peer opens hundreds of connections at once, so one address may use the whole budget. Above the
    limit, the address with the most handshakes loses its oldest.
    """

    def __init__(self, listener: Listener) -> None:
        super().__init__(listener)
        self._prefaces = listener.peer_prefaces
        self._limit = descriptors.auxiliary_file_limit()

    def _eviction_candidates(self, client_key: str) -> dict["TlsTransport", None] | None:
        if len(self._unfinished) < self._limit:
            return None
        return max(self._by_client.values(), key=len)


class TlsTransport(TlsLayer):
    """The TLS layer of a connection from a client or a peer gateway.

    Args:
        accept: called with the client's first bytes; see `ServerCertificates.accept`.
        protocol_factory: called after the handshake; returns the protocol above TLS.
        client: the address that a trusted load balancer reported, or None to use the socket's.
    """

    __slots__ = ("_accept", "_handshakes", "_hello", "_protocol_factory", "client_key", "deadline")

    def __init__(
        self,
        handshakes: Handshakes,
        accept: Callable[[bytes, ssl.MemoryBIO, ssl.MemoryBIO], ServerTls],
        protocol_factory: Callable[[ServerTls], asyncio.Protocol],
        client: str | None,
    ) -> None:
        super().__init__(handshakes.loop, handshakes.flush_queue)
        self._handshakes = handshakes
        self._accept = accept
        self._protocol_factory: Callable[[ServerTls], asyncio.Protocol] | None = protocol_factory
        self._hello = b""
        self.client_key = client or ""
        self.deadline = 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.client_key = connection_key(self.client_key or remote_address(transport))
        self._handshakes.begin(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._handshakes.remove(self)
        super().connection_lost(exc)

    def _handshake(self, data: bytes) -> None:
        self._hello += data
        if len(self._hello) > _MAX_BUFFERED_BYTES:
            # A client may send any amount of data along with its last handshake message.
            self.transport.pause_reading()
        if self._tls is not None or has_hello(self._hello):
            self._handshakes.queue(self, self._tls is not None)

    def run_step(self) -> None:
        """Continue the handshake with the received data."""
        data, self._hello = self._hello, b""
        if len(data) > _MAX_BUFFERED_BYTES:
            self.transport.resume_reading()
        self._incoming.write(data[:BATCH_BYTES])
        rest = data[BATCH_BYTES:]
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
            reason = HandshakeFault.UNKNOWN_NAME if unknown else HandshakeFault.MALFORMED
            self._handshakes.record_failure(self, reason)
            return
        self._flush()
        self._handshakes.finish(self)
        protocol_factory, self._protocol_factory = (
            self._protocol_factory,
            None,
        )  # saves half a KiB per idle connection
        assert protocol_factory is not None
        self._begin(protocol_factory(tls), rest)

    def _respond(self) -> None:
        """Send pending TLS messages. Close the connection after a renegotiation attempt, which a
        client could repeat forever.
        """
        self._flush()
        if self._tls is not None and self._tls.version() != "TLSv1.3":
            self.transport.abort()

    def expire(self, now: float) -> None:
        """Close the connection, because the handshake took too long."""
        self._handshakes.fail(self, HandshakeFault.TIMEOUT)
