"""The sidecar, which turns an app in any language into a host, and its connection slots.

Half of the slots are reserved for connections that start with a challenge, as gateway connections
do. Other connections are limited to a quarter of the slots per address. When all slots are taken, a
new connection evicts the oldest connection that has sent no request. Failing that, it evicts an
idle connection from the address with the most slots.
"""

import asyncio
import socket
import time
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final, Self

from smartgw_hosts import system
from smartgw_hosts.http.relay import reset
from smartgw_hosts.protocol.challenge import ChallengeResponder
from smartgw_hosts.servers import stop_listening
from smartgw_hosts.sidecar.drain import SWITCH_SECONDS, Drain, SubstituteCheck
from smartgw_hosts.sidecar.http import HttpConnection, SidecarConnection
from smartgw_hosts.sidecar.model_servers import pool_for
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.raw import RawConnection
from smartgw_hosts.sidecar.uploads import UploadBudget
from smartgw_hosts.tasks import SHUTDOWN_TIMEOUT, Tasks, wait_at_most
from smartgw_hosts.write_guard import WriteGuard


class ConnectionSlots[T]:
    """Limits connections to `limit` slots. A connection is new until its first request.

    `is_idle` returns whether a connection can be closed without losing a request.
    """

    __slots__ = ("_addresses", "_gateways", "_is_idle", "_limit", "_new", "_others", "_proven")

    def __init__(self, limit: int, is_idle: Callable[[T], bool]) -> None:
        self._limit = limit
        self._is_idle = is_idle
        # Connections in arrival order, mapped to their addresses.
        self._new: dict[T, str] = {}
        self._others: dict[T, str] = {}
        self._proven: dict[T, str] = {}
        # Per-address counts of unproven and proven connections.
        self._addresses: Counter[str] = Counter()
        self._gateways: Counter[str] = Counter()

    def __len__(self) -> int:
        return len(self._new) + len(self._others) + len(self._proven)

    def all(self) -> list[T]:
        """Return all connections."""
        return [*self._new, *self._others, *self._proven]

    def enter(self, connection: T, address: str) -> tuple[bool, T | None]:
        """Add a new connection. Return whether it was admitted, and the connection to evict."""
        if self._addresses[address] >= max(1, self._limit // 4):
            return False, None
        evicted = None
        if len(self) >= self._limit:
            evicted = next(iter(self._new)) if self._new else self._eviction_candidate()
            if evicted is None:
                return False, None
            self.leave(evicted)
        self._new[connection] = address
        self._addresses[address] += 1
        return True, evicted

    def opened(self, connection: T, *, proven: bool) -> bool:
        """Record the first request. Return False if the connection must close."""
        if connection not in self._new:
            return connection in self._others or connection in self._proven
        if proven:
            address = self._new[connection]
            self.leave(connection)
            self._proven[connection] = address
            self._gateways[address] += 1
            return True
        if len(self._others) >= max(1, self._limit // 2):
            return False
        self._others[connection] = self._new.pop(connection)
        return True

    def leave(self, connection: T) -> None:
        """Remove a closed connection. Unknown connections are ignored."""
        for slots, counts in (
            (self._new, self._addresses),
            (self._others, self._addresses),
            (self._proven, self._gateways),
        ):
            address = slots.pop(connection, None)
            if address is not None:
                counts[address] -= 1
                if not counts[address]:
                    del counts[address]

    def _eviction_candidate(self) -> T | None:
        """Return an idle connection from the address with the most proven connections."""
        busiest = max(self._gateways, key=self._gateways.__getitem__, default=None)
        candidates = (
            connection for connection, address in self._proven.items() if address == busiest
        )
        return next(filter(self._is_idle, candidates), None)


MAX_CONNECTIONS: Final = 50_000
"""Maximum concurrent connections. The limit is lower if file descriptors are scarce, because each
connection may need another to the app.
"""
RESERVE_FILES: Final = 32
LEAVE_DELAY_SECONDS: Final = 0.5
"""Time for gateways to receive the leave message before their idle connections are closed."""
BACKLOG: Final = 1024
FIRST_CHECK_TIMEOUT: Final = 0.5
"""How long startup waits for the first check of the app."""


class Sidecar:
    """Listens on `listen` and relays to the app at `to`. Both are (host, port) pairs.

    `listen` may also be a socket. Use `async with Sidecar(...)`, or `start()` and `stop()`. Exit
    the HostAgent's block first, so that gateways stop sending requests: `async with
    Sidecar(agent.responder, ...), agent: ...`.

    Args:
        guard: rejects writes for apps owned by other clusters.
        on_app: called when the app starts or stops accepting connections.
        raw: relay bytes unparsed after the first challenge, bypassing the guard.
        http2: whether the app speaks HTTP/2, which is relayed as in raw mode.
        deployments: the model deployment servers; see `DeploymentPool`.
        provider: the upstream options, such as TLS, the Host header and the health check.
        reuse_port: let another process of the same user listen on the port too.
        shutdown_timeout: seconds that requests in progress have to finish when the host stops.
        has_substitute: asks whether other hosts serve meanwhile, so that answers may take longer.
    """

    def __init__(
        self,
        responder: ChallengeResponder,
        listen: tuple[str, int] | socket.socket,
        to: tuple[str, int],
        raw: bool = False,
        *,
        http2: bool = False,
        connections: int | None = None,
        guard: WriteGuard | None = None,
        on_app: Callable[[bool], None] | None = None,
        deployments: Mapping[str, str] | None = None,
        provider: Provider | None = None,
        reuse_port: bool = False,
        shutdown_timeout: float = SHUTDOWN_TIMEOUT,
        has_substitute: SubstituteCheck | None = None,
    ) -> None:
        self.drain = Drain(shutdown_timeout, has_substitute)
        self.responder = responder
        # Writes cannot be identified in unparsed traffic.
        self.guard = None if raw or http2 else guard
        self.pool = pool_for(to, deployments, provider, http2=http2)
        self.uploads = UploadBudget()
        self._on_app = on_app
        self.stopping = False
        self._listen = listen
        self._reuse_port = reuse_port
        self._raw = raw or http2
        if connections is None:
            files = system.open_file_limit()
            connections = max(1, min(MAX_CONNECTIONS, (files - RESERVE_FILES) // 2))
        self._slots: ConnectionSlots[SidecarConnection] = ConnectionSlots(
            connections, lambda connection: connection.idle
        )
        self._empty = asyncio.Event()
        self._listener: asyncio.Server | None = None
        self._tasks = Tasks()

    @property
    def port(self) -> int:
        """The port that the sidecar listens on."""
        assert self._listener is not None, "not started"
        port: int = self._listener.sockets[0].getsockname()[1]
        return port

    @property
    def connections(self) -> int:
        """The number of connections from gateways."""
        return len(self._slots)

    async def start(self) -> None:
        """Start to listen. Raises OSError if the address cannot be used."""
        kind = RawConnection if self._raw else HttpConnection
        loop, listen = asyncio.get_running_loop(), self._listen
        if isinstance(listen, socket.socket):
            starting = loop.create_server(lambda: kind(self), sock=listen, backlog=BACKLOG)
        else:
            starting = loop.create_server(
                lambda: kind(self), *listen, backlog=BACKLOG, reuse_port=self._reuse_port
            )
        self._listener = await starting
        for listening in self._listener.sockets:
            # Accepted sockets inherit both options: keepalive detects a vanished gateway, and
            # TCP_NODELAY avoids 40 ms delayed-ACK stalls. asyncio sets TCP_NODELAY itself, but not
            # on a socket passed in by the caller.
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._tasks.every(1, self.sweep, name="connection sweep")
        if self._on_app is not None:
            self.pool.on_change = self._on_app
            self._tasks.supervise(self.pool.watch, name="app checks")
            # Wait so that the first announcement reports the app's actual state.
            await wait_at_most(self.pool.first_result, FIRST_CHECK_TIMEOUT)

    async def stop(self, grace: float | None = None) -> None:
        """Stop accepting, finish requests, and abort those that take too long.

        Args:
            grace: seconds to wait instead of `shutdown_timeout`.
        """
        if grace is not None:
            self.drain.timeout = grace
        await self._stop_accepting()
        started_at = time.monotonic()
        if self._slots:
            leave_delay = min(self.drain.timeout, LEAVE_DELAY_SECONDS)
            self._empty.clear()
            await wait_at_most(
                self._empty, SWITCH_SECONDS if self.drain.is_replaced else leave_delay
            )
        await self.drain.run(self._close_idle, lambda: bool(self._slots), self._empty, started_at)
        for connection in self._slots.all():
            connection.cut()
        self.pool.close()
        await self._tasks.stop()
        await asyncio.sleep(0)  # the transports' last callbacks

    async def hand_over(self) -> None:
        """Stop accepting, because another process serves. `stop` then waits for all requests."""
        self.drain.is_replaced = True
        await self._stop_accepting()

    async def _stop_accepting(self) -> None:
        was_accepting, self.stopping = not self.stopping, True
        if was_accepting and self._listener is not None:
            await stop_listening(self._listener)

    def _close_idle(self) -> list[SidecarConnection]:
        """Close the idle connections, and return those that have a request or unsent data."""
        connections = self._slots.all()
        for connection in connections:
            if connection.idle:
                connection.transport.close()
        return [
            each for each in connections if not each.idle or each.transport.get_write_buffer_size()
        ]

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    def opened(self, connection: SidecarConnection) -> bool:
        if self.stopping:
            return False
        peer = connection.transport.get_extra_info("peername")
        admitted, evicted = self._slots.enter(connection, peer[0] if peer else "")
        if evicted is not None:
            evicted.transport.abort()
        return admitted

    def on_first_request(self, connection: SidecarConnection, *, proven: bool) -> bool:
        return self._slots.opened(connection, proven=proven)

    def lost(self, connection: SidecarConnection) -> None:
        self._slots.leave(connection)
        if not self._slots:
            self._empty.set()

    def sweep(self) -> None:
        """Close all connections whose deadline has passed, or whose key is no longer trusted."""
        now = time.monotonic()
        for connection in self._slots.all():
            if connection.signer is not None and not self.responder.trusts(connection.signer):
                reset(connection.transport)
            elif connection.deadline <= now:
                connection.expire()
