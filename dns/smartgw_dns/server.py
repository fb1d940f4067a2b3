"""The DNS server on UDP and TCP.

Each event loop iteration processes a limited number of packets. TCP connections have limits and an
idle timeout (RFC 7766). Several processes can serve one address with SO_REUSEPORT.
"""

import asyncio
import contextlib
import logging
import socket
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast

from smartgw_dns.rates import network
from smartgw_dns.respond import LATER, Responder

_MAX_PACKET_BYTES = 4_096
"""Maximum bytes read per datagram. A longer query is truncated and treated as malformed."""
_PACKETS_PER_ITERATION = 64
_SLOW_PACKETS_PER_ITERATION = 2
"""Limit for packets that miss the fast path, which take ten times as long to parse."""
_MESSAGES_PER_ITERATION = 32
_BYTES_PER_ITERATION = 16_384
_LENGTH_BYTES = 2
_READ_BYTES = 16_384
MAX_TCP_CONNECTIONS, _MAX_CONNECTIONS_PER_NETWORK = 1_000, 100
_IDLE_SECONDS = 10.0
_MIN_IDLE_SECONDS = 1.0
"""At the connection limit, a connection that has been idle this long is closed to make room."""
_SWEEP_SECONDS = 1.0
_RETRY_DELAY = 0.1
"""Delay before retrying a message that was deferred because the time budget was exhausted."""
_BACKLOG = 4_096
_UDP_BUFFER = 4 << 20
# Linux constants that the socket module lacks.
_IP_MTU_DISCOVER, _IPV6_MTU_DISCOVER, _PMTUDISC_OMIT = 10, 23, 5
_PKTINFO_ROOM = socket.CMSG_SPACE(20)
_ALL_ADDRESSES = frozenset(("0.0.0.0", "::"))
type _Ancillary = list[tuple[int, int, bytes]]
_log = logging.getLogger(__name__)


@dataclass(slots=True)
class Counts:
    """Counters of queries and responses since startup."""

    queries_udp: int = 0
    queries_tcp: int = 0
    answered_udp: int = 0
    answered_tcp: int = 0
    connections_rejected: int = 0
    unsent: int = 0


def bind(host: str, port: int) -> tuple[socket.socket, socket.socket]:
    """Return a UDP and a TCP socket for one address and port.

    Port 0 chooses a port that is free for both.

    Raises:
        OSError: the address cannot be bound.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for _ in range(16):
        stream = socket.socket(family, socket.SOCK_STREAM)
        datagram = socket.socket(family, socket.SOCK_DGRAM)
        try:
            for sock in (stream, datagram):
                sock.setblocking(False)
                if family == socket.AF_INET6:
                    sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            _prepare(datagram)
            stream.bind((host, port))
            datagram.bind((host, stream.getsockname()[1]))
            stream.listen(_BACKLOG)
        except OSError:
            stream.close()
            datagram.close()
            if port:
                raise
            continue
        return datagram, stream
    raise OSError(f"no port on {host} is free for both UDP and TCP")


def _prepare(sock: socket.socket) -> None:
    """Disable path MTU discovery, which is unnecessary because responses are small.

    Otherwise a forged ICMP message could force fragmentation, and fragments can be spoofed.
    """
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _UDP_BUFFER)
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_MTU_DISCOVER, _PMTUDISC_OMIT)
    else:
        sock.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _PMTUDISC_OMIT)


class Server:
    """Serves the socket pairs from `bind`, and closes them when it stops.

    Args:
        idle: the idle timeout of TCP connections in seconds.
        connections: the maximum number of TCP connections.
    """

    def __init__(
        self,
        responder: Responder,
        sockets: list[tuple[socket.socket, socket.socket]],
        *,
        idle: float = _IDLE_SECONDS,
        connections: int = MAX_TCP_CONNECTIONS,
    ) -> None:
        self.responder = responder
        self.counts = Counts()
        self.stopped = False
        self.idle = idle
        # Ordered by deadline, so the longest idle connection is first.
        self.connections: dict[_Connection, None] = {}
        self.per_network: Counter[bytes] = Counter()
        # Data is processed as soon as it is read, so all connections can share one buffer.
        self.incoming = bytearray(_READ_BYTES)
        self._max_connections = connections
        self._datagram = [pair[0] for pair in sockets]
        self._stream = [pair[1] for pair in sockets]
        self.addresses: list[tuple[str, int]] = [sock.getsockname()[:2] for sock in self._datagram]
        self._listening: list[asyncio.Server] = []
        self._sweeping: asyncio.TimerHandle | None = None

    async def start(self) -> None:
        """Start serving."""
        self.loop = asyncio.get_running_loop()
        for sock in self._datagram:
            self.loop.add_reader(sock, _reader(sock, self.responder, self.counts))
        for sock in self._stream:
            self._listening.append(
                await self.loop.create_server(
                    lambda: _Connection(self), sock=sock, backlog=_BACKLOG
                )
            )
        self._sweep()

    async def stop(self) -> None:
        """Stop everything, even after a failed start."""
        self.stopped = True
        if self._sweeping is not None:
            self._sweeping.cancel()
        for sock in self._datagram:
            with contextlib.suppress(AttributeError):
                self.loop.remove_reader(sock)
            sock.close()
        for server in self._listening:
            server.close()
        for connection in list(self.connections):
            connection.end()
        for sock in self._stream:
            sock.close()
        # Aborted connections are closed in the next loop iteration.
        await asyncio.sleep(0)

    def has_room(self, address: str) -> bool:
        """Return whether an address may open another connection.

        An idle connection is closed to make room if possible.
        """
        name = network(address)
        # With a low connection limit, reserve a quarter for other networks.
        share = min(
            _MAX_CONNECTIONS_PER_NETWORK, max(2, self._max_connections - self._max_connections // 4)
        )
        at_network_limit = self.per_network[name] >= share
        if not at_network_limit and len(self.connections) < self._max_connections:
            return True
        oldest = next(
            connection
            for connection in self.connections
            if not at_network_limit or connection.network == name
        )
        is_busy = oldest.deadline - self.idle + _MIN_IDLE_SECONDS > self.loop.time()
        if is_busy:
            return False
        oldest.end()
        return True

    def _sweep(self) -> None:
        """Close idle connections, and let go of a replaced catalog."""
        self.responder.catch_up()
        self._sweeping = self.loop.call_later(_SWEEP_SECONDS, self._sweep)
        now = self.loop.time()
        for connection in list(self.connections):
            if connection.deadline > now:
                break
            connection.end()


def _reader(sock: socket.socket, responder: Responder, counts: Counts) -> Callable[[], None]:
    """Return the callback that answers the packets of a UDP socket, a limited number at a time."""
    receive, send = _socket_io(sock)
    respond = responder.udp

    def readable() -> None:
        responder.catch_up()
        slow_limit = responder.slow_packets + _SLOW_PACKETS_PER_ITERATION
        for _ in range(_PACKETS_PER_ITERATION):
            if responder.slow_packets >= slow_limit:
                return
            try:
                packet, peer = receive(_MAX_PACKET_BYTES)
            except BlockingIOError, InterruptedError:
                return
            except OSError as error:
                # An ICMP error for an earlier response; the socket itself is fine.
                _log.debug("DNS over UDP: %s", error)
                return
            counts.queries_udp += 1
            if not peer[1]:
                continue  # port 0 cannot receive a response
            answer = respond(packet, peer[0])
            if answer is None:
                continue
            try:
                send(answer, peer)
                counts.answered_udp += 1
            except OSError:
                counts.unsent += 1

    return readable


def _socket_io(
    sock: socket.socket,
) -> tuple[Callable[[int], tuple[bytes, Any]], Callable[[bytes, Any], object]]:
    """Return the functions for receiving a packet and sending its response.

    The response must come from the address that was queried. A wildcard socket has to set the
    source explicitly, which takes a microsecond.
    """
    if sock.getsockname()[0] not in _ALL_ADDRESSES:
        return sock.recvfrom, sock.sendto
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    else:
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_PKTINFO, 1)

    def receive(max_bytes: int) -> tuple[bytes, tuple[str, int, Any, _Ancillary]]:
        packet, ancillary, _, peer = sock.recvmsg(max_bytes, _PKTINFO_ROOM)
        return packet, (peer[0], peer[1], peer, [_source(*item) for item in ancillary])

    def send(answer: bytes, origin: tuple[str, int, Any, _Ancillary]) -> None:
        _, _, peer, source = origin
        sock.sendmsg((answer,), source, 0, peer)

    return receive, send


def _source(level: int, kind: int, info: bytes) -> tuple[int, int, bytes]:
    """Convert the destination of a packet (in_pktinfo, in6_pktinfo) to the source of its answer.

    The interface is not set, because the route back may use another one.
    """
    if level == socket.IPPROTO_IP:
        return level, kind, bytes(4) + info[4:8] + bytes(4)
    return level, kind, info[:16] + bytes(4)


class _Connection(asyncio.BufferedProtocol):
    """A TCP connection that answers length-prefixed messages in order."""

    __slots__ = (
        "_address",
        "_buffer",
        "_retry_scheduled",
        "_server",
        "_write_paused",
        "deadline",
        "network",
        "transport",
    )

    transport: asyncio.Transport

    def __init__(self, server: Server) -> None:
        self._server = server
        self._buffer = b""
        self._write_paused = False
        self._retry_scheduled = False
        self._address = ""
        self.deadline = 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        peer = self.transport.get_extra_info("peername")
        self._address = str(peer[0]) if isinstance(peer, tuple) else ""
        server = self._server
        if server.stopped or not server.has_room(self._address):
            server.counts.connections_rejected += 1
            self.transport.abort()
            return
        self.transport.set_write_buffer_limits(_BYTES_PER_ITERATION)
        self.network = network(self._address)
        server.per_network[self.network] += 1
        self._reset_idle_timer()

    def connection_lost(self, exc: Exception | None) -> None:
        self._unregister()

    def end(self) -> None:
        """Abort the connection. Unsent answers are lost."""
        self._unregister()
        self.transport.abort()

    def get_buffer(self, sizehint: int) -> bytearray:
        return self._server.incoming

    def buffer_updated(self, nbytes: int) -> None:
        self._buffer += memoryview(self._server.incoming)[:nbytes]
        self._process()

    def eof_received(self) -> bool | None:
        # A half-closed client still gets its responses: all complete messages have been processed
        # by now, and buffered data is flushed before the connection closes.
        return None

    def pause_writing(self) -> None:
        self._write_paused = True

    def resume_writing(self) -> None:
        self._write_paused = False
        if self in self._server.connections:
            self._reset_idle_timer()
            self._process()

    def _reset_idle_timer(self) -> None:
        server = self._server
        server.connections.pop(self, None)
        server.connections[self] = None
        self.deadline = server.loop.time() + server.idle

    def _unregister(self) -> None:
        server = self._server
        if self not in server.connections:
            return
        del server.connections[self]
        server.per_network[self.network] -= 1
        if not server.per_network[self.network]:
            del server.per_network[self.network]

    def _process(self) -> None:
        """Answer a batch of complete messages, unless the client has stopped reading."""
        server = self._server
        if self not in server.connections:
            return
        server.responder.catch_up()
        answers: list[bytes] = []
        buffer, at, octets = self._buffer, 0, 0
        slow_limit = server.responder.slow_packets + _SLOW_PACKETS_PER_ITERATION
        deferred = False
        while end := _message_end(buffer, at):
            if (
                self._write_paused
                or len(answers) == _MESSAGES_PER_ITERATION
                or octets >= _BYTES_PER_ITERATION
                or server.responder.slow_packets >= slow_limit
            ):
                break
            packet = buffer[at + _LENGTH_BYTES : end]
            answer = server.responder.tcp(packet, self._address)
            deferred = answer == LATER
            if deferred:
                break
            server.counts.queries_tcp += 1
            if answer is None:
                # The client is not speaking DNS, so the rest of the stream cannot be trusted.
                self.end()
                return
            answers.append(len(answer).to_bytes(_LENGTH_BYTES, "big") + answer)
            at, octets = end, octets + len(answer)
        self._buffer = buffer[at:]
        if answers:
            server.counts.answered_tcp += len(answers)
            self._reset_idle_timer()
            self.transport.write(b"".join(answers))
        if deferred:
            self._try_later()
        elif end and not self._write_paused:
            server.loop.call_soon(self._process)
        if end:
            self.transport.pause_reading()
        else:
            self.transport.resume_reading()

    def _try_later(self) -> None:
        if not self._retry_scheduled:
            self._retry_scheduled = True
            self._server.loop.call_later(_RETRY_DELAY, self._retry)

    def _retry(self) -> None:
        self._retry_scheduled = False
        self._process()


def _message_end(buffer: bytes, at: int) -> int:
    """Return the end offset of the length-prefixed message at `at`, or 0 if it is incomplete."""
    begin = at + _LENGTH_BYTES
    end = begin + int.from_bytes(buffer[at:begin], "big")
    return end if begin <= end <= len(buffer) else 0
