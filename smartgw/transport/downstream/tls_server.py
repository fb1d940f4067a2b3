"""TLS handshakes with clients and peer gateways.

Handshakes are limited and scheduled, so that a flood of them does not delay requests.
"""

import asyncio
import ssl
from abc import ABC, abstractmethod
from collections.abc import Callable
from itertools import islice
from typing import Final, cast

from smartgw.base.capacity import CapacityLimit
from smartgw.base.client_ip import client_ip_key
from smartgw.base.fair_share import FairShare, can_acquire_share
from smartgw.base.os import descriptors
from smartgw.telemetry.counters import HandshakeFault
from smartgw.transport.client_address import remote_address
from smartgw.transport.downstream.certificates import ServerTls
from smartgw.transport.downstream.client_hello import has_hello
from smartgw.transport.downstream.listener import BaseListener, Listener
from smartgw.transport.sockets import has_unread
from smartgw.transport.timeouts import NEVER
from smartgw_hosts.http.buffer_budget import FULL_READ_BYTES
from smartgw_hosts.http.reader import SizedReader
from smartgw_hosts.http.tls import BATCH_BYTES, TlsLayer
from smartgw_hosts.http.writer import BufferedWriter

MAX_HANDSHAKES: Final = 500
"""Maximum number of handshakes in progress on a listener. Each takes 50 KiB of TLS state."""
MAX_UNFINISHED: Final = 4_096
"""Maximum number of client connections that are in a handshake or waiting to start one."""
_ACCEPT_HEADROOM: Final = 64
"""Accepting pauses this far below the limit, because it cannot stop exactly."""
_QUEUE_SECONDS: Final = 10.0
"""How long it takes to work through the unfinished handshakes if every client stalls."""
_CHECK_SECONDS: Final = 0.05
_MAX_STEPS: Final = 8
"""A client that needs more steps than this is sending its handshake a few bytes at a time."""
_MAX_HELLO_BYTES: Final = 20_480
"""The most that a client may send before our first response: a full record and some early data."""
_MAX_BUFFERED_BYTES: Final = 65_536
_SMALL_READ_BYTES: Final = 49_152
"""The size of a read from a new connection, and from every client while memory is scarce."""
_ANSWERED: Final = "+"
"""Suffix of the queue key for clients that have replied, which skip ahead of new handshakes."""

type _Accept = Callable[[bytes, ssl.MemoryBIO, ssl.MemoryBIO], ServerTls]
_Group = dict["TlsTransport", None]
"""Connections in order of arrival."""


def grace_seconds(unfinished: int) -> float:
    """Return how long a client may keep us waiting while others need its place.

    The time shrinks as the queue grows, so that stalled clients cannot add up to a long delay.
    """
    return _QUEUE_SECONDS * MAX_HANDSHAKES / max(unfinished, 2 * MAX_HANDSHAKES)


def _leave(groups: dict[str, _Group], connection: TlsTransport) -> None:
    group = groups.get(connection.client_key)
    if group is not None:
        group.pop(connection, None)
        if not group:
            del groups[connection.client_key]


class HandshakeQueue(ABC):
    """The connections with an unfinished handshake. A subclass limits their number.

    A connection has no TLS state until its ClientHello has arrived and it gets one of the
    `MAX_HANDSHAKES` slots, for which addresses take turns. Its steps then run in the fair
    scheduler, because a handshake costs as much as several requests.
    """

    def __init__(
        self, listener: BaseListener, prefaces: dict[asyncio.Transport | BufferedWriter, str]
    ) -> None:
        self._listener = listener
        self._counters = listener.counters
        self.loop = listener.loop
        self.flush_queue = listener.flush_queue
        self.read_buffer = memoryview(bytearray(FULL_READ_BYTES))
        self._prefaces = prefaces
        self._unfinished: _Group = {}
        self._by_client: dict[str, _Group] = {}
        self._silent: _Group = {}
        """The connections without a complete ClientHello."""
        self._waiting: dict[str, _Group] = {}
        """The connections that wait for a slot, by address, in the order of their turns."""
        self._borrowers: _Group = {}
        """The connections beyond their address's share that do not have a slot yet."""
        self._started: _Group = {}
        self._slots = FairShare()
        self._paused_ports: set[int] = set()
        self._congested_since = NEVER
        """Since when connections have been waiting for a slot or in the backlog."""

    def begin(self, connection: TlsTransport, address: str) -> None:
        """Add a new connection from an IP address, or close it if there is no room."""
        if not self._make_room(connection, address):
            connection.transport.abort()
            return
        self._unfinished[connection] = None
        self._by_client.setdefault(connection.client_key, {})[connection] = None
        self._silent[connection] = None
        self._prefaces[connection.transport] = address
        self.wait_for_client(connection)
        self._listener.checker.add(connection)
        if self._is_full():
            port = connection.transport.get_extra_info("sockname")[1]
            self._paused_ports.add(port)
            self._pause(port)
            self._check_soon()

    def is_memory_scarce(self) -> bool:
        """Return whether the process uses more than half of its memory limit."""
        return self._listener.is_memory_scarce()

    @abstractmethod
    def _make_room(self, connection: TlsTransport, address: str) -> bool:
        """Return whether a new connection fits, possibly after evicting another."""

    def _is_full(self) -> bool:
        """Return whether new connections should stay in the kernel's backlog."""
        return False

    def _pause(self, port: int) -> None:
        """Stop accepting until after the next check. This is called while `_is_full`."""
        return

    def _evict_oldest(self, group: _Group, *, wait_for_silent: bool = False) -> bool:
        """Evict a group's oldest connection if it keeps us waiting. Return whether it did.

        A connection without a ClientHello gets a grace period only if `wait_for_silent` is true.
        """
        oldest = next(iter(group))
        yields_at_once = oldest in self._silent and not wait_for_silent
        grace = 0.0 if yields_at_once else grace_seconds(len(self._unfinished))
        stalled = oldest.is_stalled(self.loop.time() - grace)
        if stalled:
            self.fail(oldest, HandshakeFault.OVERLOADED)
        return stalled

    def defer_charge(self, connection: TlsTransport) -> None:
        """Count a handshake's first step as unproductive only if the handshake is abandoned.

        A burst has many first steps before its first result, which must not put it into the slow
        lane. The slots limit how many steps an address gets on trust.
        """
        self._listener.scheduler.charge(connection.client_key, -1)

    def wait_for_client(self, connection: TlsTransport) -> None:
        """Record that it is the client's turn to send."""
        connection.waiting_since = self.loop.time()
        connection.deadline = connection.waiting_since + self._listener.timeouts.head

    def queue(self, connection: TlsTransport, answered: bool) -> None:
        """Schedule the next step of a connection's handshake."""
        client_key = connection.client_key
        if answered:
            self._listener.scheduler.add(client_key + _ANSWERED, connection)
        elif connection in self._silent:
            del self._silent[connection]
            connection.waiting_since = NEVER
            connection.deadline = NEVER
            self._waiting.setdefault(client_key, {})[connection] = None
            self._start_waiting()

    def _has_slot(self, client_key: str) -> bool:
        return self._slots.allows(MAX_HANDSHAKES, "", client_key)

    def _start_waiting(self) -> None:
        """Give the free slots to the waiting addresses in turn."""
        while self._waiting and len(self._started) < MAX_HANDSHAKES:
            client_key = next(filter(self._has_slot, self._waiting), None)
            if client_key is None:
                break
            group = self._waiting.pop(client_key)
            connection = next(iter(group))
            del group[connection]
            if group:
                self._waiting[client_key] = group
            self._borrowers.pop(connection, None)
            self._started[connection] = None
            self._slots.add("", client_key)
            self._listener.scheduler.add(client_key, connection)
        if self._waiting:
            self._check_soon()

    def _check_soon(self) -> None:
        if self._congested_since == NEVER:
            self._congested_since = self.loop.time()
            self.loop.call_later(_CHECK_SECONDS, self._check)

    def _check(self) -> None:
        """Make room and keep accepting paused, for as long as connections are waiting."""
        now = self.loop.time()
        # Clients that connect all at once are often slow themselves at first.
        if now - self._congested_since >= grace_seconds(0):
            self._evict_stalled(now - grace_seconds(len(self._unfinished)))
        if not self._is_full():
            self._paused_ports.clear()
        for port in self._paused_ports:
            self._pause(port)
        if self._waiting or self._paused_ports:
            self.loop.call_later(_CHECK_SECONDS, self._check)
        else:
            self._congested_since = NEVER

    def _evict_stalled(self, cutoff: float) -> None:
        """Evict the clients that have kept us waiting since `cutoff` and are in others' way."""
        for connection in list(self._started):
            in_the_way = bool(self._waiting) and not self._has_slot(connection.client_key)
            if in_the_way and connection.is_stalled(cutoff):
                self.fail(connection, HandshakeFault.OVERLOADED)
        if self._paused_ports:
            for connection in list(islice(self._silent, MAX_HANDSHAKES)):
                if connection.is_stalled(cutoff):
                    self.fail(connection, HandshakeFault.OVERLOADED)

    def fail(self, connection: TlsTransport, reason: HandshakeFault) -> None:
        """Close a connection after a failed handshake."""
        self.record_failure(connection, reason)
        connection.transport.abort()

    def record_failure(self, connection: TlsTransport, reason: HandshakeFault) -> None:
        """Remove and count a connection whose handshake failed. Further calls do nothing."""
        if connection in self._unfinished:
            self._counters.tls_handshake_failures[reason] += 1
            self.remove(connection)

    def finish(self, connection: TlsTransport) -> None:
        """Remove a connection after its handshake, so that HTTP can begin."""
        self._counters.tls_handshakes += 1
        self.remove(connection)
        self._listener.scheduler.credit(connection.client_key)
        self._listener.scheduler.credit(connection.client_key + _ANSWERED)

    def remove(self, connection: TlsTransport) -> None:
        """Remove a connection. Unknown connections are ignored."""
        if connection not in self._unfinished:
            return
        del self._unfinished[connection]
        self._silent.pop(connection, None)
        self._borrowers.pop(connection, None)
        _leave(self._by_client, connection)
        _leave(self._waiting, connection)
        self._listener.checker.discard(connection)
        self._prefaces.pop(connection.transport, None)
        self._listener.scheduler.discard(connection.client_key, connection)
        self._listener.scheduler.discard(connection.client_key + _ANSWERED, connection)
        if connection in self._started:
            del self._started[connection]
            # This is the deferred charge. If the handshake has succeeded, `finish` cancels it.
            self._listener.scheduler.charge(connection.client_key, 1)
            self._slots.remove("", connection.client_key)
            self._start_waiting()


class Handshakes(HandshakeQueue):
    """The handshakes on a port for clients, which count toward the limits for connections.

    Once too many connections are waiting, new ones stay in the kernel's backlog. The backlog is
    first come, first served, so one address must not be able to cause that: beyond its share of
    the places, it only borrows free ones, and loses them when others need them. Apart from that,
    only a client that keeps us waiting is evicted. Otherwise, clients that retry at once would
    evict each other, and no handshake would finish.
    """

    def __init__(self, listener: Listener) -> None:
        super().__init__(listener, listener.prefaces)
        self._clients = listener

    def _pause(self, port: int) -> None:
        self._clients.pause_port(port, 2 * _CHECK_SECONDS)

    def _is_full(self) -> bool:
        return len(self._unfinished) - len(self._borrowers) >= MAX_UNFINISHED - _ACCEPT_HEADROOM

    def _make_room(self, connection: TlsTransport, address: str) -> bool:
        listener = self._clients
        is_refused = listener.overload.is_refused(address)
        if is_refused or not listener.has_capacity():
            limit = CapacityLimit.MEMORY if is_refused else listener.exceeded_limit()
            self._counters.connections_rejected += 1
            self._counters.capacity_rejected[limit] += 1
            return False
        own = self._by_client.get(connection.client_key)
        held = 0 if own is None or listener.forwarded.trusts(address) else len(own)
        if listener.has_capacity(held) and self._take_place(connection, held):
            return True
        # A client may open all of its connections before it writes to any of them. If its new
        # connections evicted its silent ones at once, none would finish.
        if self._evict_oldest(own or self._unfinished, wait_for_silent=own is not None):
            return self._take_place(connection, held)
        self._counters.tls_handshake_failures[HandshakeFault.OVERLOADED] += 1
        return False

    def _take_place(self, connection: TlsTransport, held: int) -> bool:
        """Return whether a connection gets a place, given how many its address holds."""
        is_free = len(self._unfinished) < MAX_UNFINISHED
        if can_acquire_share(MAX_UNFINISHED, len(self._unfinished) - len(self._borrowers), held):
            if not is_free:
                self.fail(self._borrowers.popitem()[0], HandshakeFault.OVERLOADED)
            return True
        if is_free:
            self._borrowers[connection] = None
        return is_free


class PeerHandshakes(HandshakeQueue):
    """The handshakes on a port for other machines, which has its own file descriptor budget.

    A peer opens hundreds of connections at once, so one address may use the whole budget. Above the
    limit, the address with the most handshakes loses its oldest if that one keeps us waiting, and
    otherwise its newest. A peer then dials again with fewer connections at a time.

    Accepting never pauses, because one address could then keep all peers in the backlog.
    """

    def __init__(self, listener: BaseListener) -> None:
        super().__init__(listener, listener.peer_prefaces)
        self._limit = descriptors.auxiliary_file_limit()

    def _make_room(self, connection: TlsTransport, address: str) -> bool:
        if len(self._unfinished) < self._limit:
            return True
        largest = max(self._by_client.values(), key=len)
        if self._evict_oldest(largest):
            return True
        if len(largest) > len(self._by_client.get(connection.client_key, ())) + 1:
            self.fail(next(reversed(largest)), HandshakeFault.OVERLOADED)
            return True
        self._counters.tls_handshake_failures[HandshakeFault.OVERLOADED] += 1
        return False


class TlsTransport(TlsLayer):
    """The TLS layer of a connection from a client or a peer gateway.

    Args:
        accept: called with the client's first bytes; see `ServerCertificates.accept`.
        protocol_factory: called after the handshake; returns the protocol above TLS.
        client: the address that a trusted load balancer reported, or None to use the socket's.
    """

    __slots__ = (
        "_accept",
        "_handshakes",
        "_hello",
        "_protocol_factory",
        "_steps",
        "client_key",
        "deadline",
        "is_tunnel",
        "waiting_since",
    )

    def __init__(
        self,
        handshakes: HandshakeQueue,
        accept: _Accept,
        protocol_factory: Callable[[ServerTls], asyncio.Protocol],
        client: str | None,
    ) -> None:
        super().__init__(handshakes.loop, handshakes.flush_queue)
        self._handshakes = handshakes
        self._accept: _Accept | None = accept
        self._protocol_factory: Callable[[ServerTls], asyncio.Protocol] | None = protocol_factory
        self._hello = b""
        self.client_key = client or ""
        self.deadline = 0.0
        self.is_tunnel = False
        self.waiting_since = 0.0
        self._steps = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        transport.set_protocol(SizedReader(self, self._handshakes.read_buffer, self._read_size))
        address = self.client_key or remote_address(transport)
        self.client_key = client_ip_key(address)
        self._handshakes.begin(self, address)

    def _read_size(self) -> int:
        """Return how much to read at once. A connection that pauses keeps its whole last read."""
        if self.is_tunnel:
            return FULL_READ_BYTES
        # A new connection's reads are decrypted in steps, and it may pause after the first.
        is_new = self._small_reads_left > 0
        is_small = is_new or self._handshakes.is_memory_scarce()
        return _SMALL_READ_BYTES if is_small else FULL_READ_BYTES

    def connection_lost(self, exc: Exception | None) -> None:
        self._handshakes.remove(self)
        super().connection_lost(exc)

    def _handshake(self, data: bytes) -> None:
        self._hello += data
        if self._tls is None and len(self._hello) > _MAX_HELLO_BYTES:
            self._handshakes.fail(self, HandshakeFault.MALFORMED)
            return
        if len(self._hello) > _MAX_BUFFERED_BYTES:
            # A client may send any amount of data along with its last handshake message.
            self.transport.pause_reading()
        if self._tls is not None or has_hello(self._hello):
            self._handshakes.queue(self, self._tls is not None)

    def is_stalled(self, cutoff: float) -> bool:
        """Return whether we have been waiting for the client since `cutoff`, in loop time."""
        if self.waiting_since > cutoff:
            return False
        if self._steps > _MAX_STEPS or self.transport.is_closing():
            return True
        return not ((self._tls is not None and self._hello) or has_unread(self.transport))

    def run_step(self) -> None:
        """Continue the handshake with the received data."""
        self._steps += 1
        data, self._hello = self._hello, b""
        if len(data) > _MAX_BUFFERED_BYTES:
            self.transport.resume_reading()
        self._incoming.write(data[:BATCH_BYTES])
        rest = data[BATCH_BYTES:]
        if self._tls is None:
            self._handshakes.defer_charge(self)
            # Created this late because hundreds of connections may be accepted in one iteration.
            assert self._accept is not None
            self._tls = self._accept(data, self._incoming, self._outgoing)
        tls = cast("ServerTls", self._tls)
        try:
            tls.do_handshake()
        except ssl.SSLWantReadError:
            if self._steps == 1 or (self._outgoing.pending and self._steps <= _MAX_STEPS):
                self._handshakes.wait_for_client(self)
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
        protocol_factory = self._protocol_factory
        assert protocol_factory is not None
        # Only the handshake needs these, and they would take over half a KiB per idle connection.
        self._protocol_factory = None
        self._accept = None
        self.client_key = ""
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
