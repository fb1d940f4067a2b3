"""The sidecar, which turns an app in any language into a host, and its connection slots (3.11,
12.4).

Half of the slots are reserved for connections that start with a challenge, as gateway connections
do. Other connections are limited to a quarter of the slots per address. When all slots are taken, a
new connection evicts the oldest connection that has sent no request. Failing that, it evicts an
idle connection from the address with the most slots, because anyone can send a challenge.
"""

import asyncio
import logging
import resource
import socket
import time
from collections import Counter
from collections.abc import Callable, Mapping
from types import TracebackType
from typing import Final, Generic, Self, TypeVar

from smartgw_hosts.protocol.challenge import ChallengeResponder
from smartgw_hosts.sidecar.deployments import pool_for
from smartgw_hosts.sidecar.http import HttpConnection, SidecarConnection
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.raw import RawConnection
from smartgw_hosts.tasks import (
    SHUTDOWN_TIMEOUT,
    UPGRADED_TIMEOUT,
    check_shutdown_timeout,
    end,
    wait_at_most,
)
from smartgw_hosts.write_guard import WriteGuard

T = TypeVar("T")


class ConnectionSlots(Generic[T]):
    """Limits connections to `limit` slots. A connection is new until its first request.

    `is_idle` returns whether a connection can be closed without losing a request.
    """

    __slots__ = ("_addresses", "_gateways", "_is_idle", "_most", "_new", "_others", "_proven")

    def __init__(self, most: int, is_idle: Callable[[T], bool]) -> None:
        self._most = most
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

    def enter(self, one: T, address: str) -> tuple[bool, T | None]:
        """Add a new connection. Return whether it was admitted, and the connection to evict."""
        if self._addresses[address] >= max(1, self._most // 4):
            return False, None
        gone = None
        if len(self) >= self._most:
            gone = next(iter(self._new), None)
            if gone is None:
                gone = self._surplus()
            if gone is None:
                return False, None
            self.leave(gone)
        self._new[one] = address
        self._addresses[address] += 1
        return True, gone

    def opened(self, one: T, *, proven: bool) -> bool:
        """Record the first request. Return False if the connection must close."""
        if one not in self._new:
            return one in self._others or one in self._proven
        if proven:
            address = self._new[one]
            self.leave(one)
            self._proven[one] = address
            self._gateways[address] += 1
            return True
        if len(self._others) >= max(1, self._most // 2):
            return False
        self._others[one] = self._new.pop(one)
        return True

    def leave(self, one: T) -> None:
        """Remove a closed connection. Unknown connections are ignored."""
        for places, counts in (
            (self._new, self._addresses),
            (self._others, self._addresses),
            (self._proven, self._gateways),
        ):
            address = places.pop(one, None)
            if address is not None:
                counts[address] -= 1
                if not counts[address]:
                    del counts[address]

    def _surplus(self) -> T | None:
        """Return an idle connection from the address with the most proven connections."""
        most = max(self._gateways, key=self._gateways.__getitem__, default=None)
        some = (one for one, address in self._proven.items() if address == most)
        return next(filter(self._is_idle, some), None)


CONNECTIONS: Final = 50_000
"""Maximum concurrent connections. The limit is lower if file descriptors are scarce, because each
connection may need another to the app.
"""
RESERVE_FILES: Final = 32
SETTLE: Final = 0.5
"""Time for gateways to receive the leave message before their idle connections are closed."""
BACKLOG: Final = 1024
FIRST_LOOK: Final = 0.5
"""How long startup waits for the first check of the app."""

_log = logging.getLogger(__name__)


class Sidecar:
    """Listens on `listen` and relays to the app at `to`. Both are (host, port) pairs.

    `listen` may also be a socket. Use `async with Sidecar(...)`, or `start()` and `stop()`. Exit
    the HostAgent's block first, so that gateways stop sending requests: `async with
    Sidecar(agent.responder, ...), agent: ...`.

    Args:
        guard: rejects writes for apps owned by other clusters (contract 4.8).
        on_app: called when the app starts or stops accepting connections (3.7).
        raw: relay bytes unparsed after the first challenge, bypassing the guard.
        http2: whether the app speaks HTTP/2, which is relayed as in raw mode.
        deployments: the model deployment servers; see `DeploymentPool`.
        provider: the upstream options, such as TLS, the Host header and the health check.
        shutdown_timeout: seconds that requests in progress have to finish when the host stops.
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
        shutdown_timeout: float = SHUTDOWN_TIMEOUT,
    ) -> None:
        self._shutdown_timeout = check_shutdown_timeout(shutdown_timeout)
        self.responder = responder
        # Writes cannot be identified in unparsed traffic.
        self.guard = None if raw or http2 else guard
        self.pool = pool_for(to, deployments, provider, http2=http2)
        self._on_app = on_app
        self.stopping = False
        self._listen = listen
        self._raw = raw or http2
        if connections is None:
            files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
            connections = max(1, min(CONNECTIONS, (files - RESERVE_FILES) // 2))
        self._places: ConnectionSlots[SidecarConnection] = ConnectionSlots(
            connections, lambda one: one.idle
        )
        self._empty = asyncio.Event()
        self._listener: asyncio.Server | None = None
        self._loops: list[asyncio.Task[None]] = []

    @property
    def port(self) -> int:
        """The port that the sidecar listens on."""
        assert self._listener is not None, "not started"
        port: int = self._listener.sockets[0].getsockname()[1]
        return port

    @property
    def connections(self) -> int:
        """The number of connections from gateways."""
        return len(self._places)

    async def start(self) -> None:
        """Start to listen. Raises OSError if the address cannot be used."""
        kind = RawConnection if self._raw else HttpConnection
        loop, listen = asyncio.get_running_loop(), self._listen
        if isinstance(listen, socket.socket):
            made = loop.create_server(lambda: kind(self), sock=listen, backlog=BACKLOG)
        else:
            made = loop.create_server(lambda: kind(self), *listen, backlog=BACKLOG)
        self._listener = await made
        for listening in self._listener.sockets:
            # Accepted sockets inherit both options: keepalive detects a vanished gateway, and
            # TCP_NODELAY avoids 40 ms delayed-ACK stalls. asyncio sets TCP_NODELAY itself, but not
            # on a socket passed in by the caller.
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._loops.append(asyncio.create_task(self._sweep_forever(), name="sidecar-sweep"))
        if self._on_app is not None:
            self.pool.on_change = self._on_app
            self._loops.append(asyncio.create_task(self.pool.watch(), name="sidecar-app"))
            # Wait so that the first announcement reports the app's actual state.
            await wait_at_most(self.pool.seen, FIRST_LOOK)

    async def stop(self, grace: float | None = None) -> None:
        """Stop accepting, finish requests, and abort those that take too long.

        Args:
            grace: seconds to wait instead of `shutdown_timeout`.
        """
        if grace is None:
            grace = self._shutdown_timeout
        upgraded_until = time.monotonic() + UPGRADED_TIMEOUT
        self.stopping = True
        if self._listener is not None:
            self._listener.close()
        try:
            async with asyncio.timeout(grace):
                if self._places:
                    await asyncio.sleep(SETTLE)
                while self._places:
                    for connection in self._places.all():
                        if connection.idle:
                            connection.transport.close()
                        elif connection.upgraded and time.monotonic() >= upgraded_until:
                            connection.transport.abort()
                    self._empty.clear()
                    await wait_at_most(self._empty, 0.1)
        except TimeoutError:
            pass
        if self._places:
            _log.warning("%d connections were aborted after %g s", len(self._places), grace)
        for connection in self._places.all():
            connection.transport.abort()
        self.pool.close()
        await end(*self._loops)
        await asyncio.sleep(0)  # the transports' last callbacks

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        tb: TracebackType | None,
    ) -> None:
        await self.stop()

    def opened(self, connection: SidecarConnection) -> bool:
        peer = connection.transport.get_extra_info("peername")
        has_place, gone = self._places.enter(connection, peer[0] if peer else "")
        if gone is not None:
            gone.transport.abort()
        return has_place

    def begun(self, connection: SidecarConnection, *, proven: bool) -> bool:
        return self._places.opened(connection, proven=proven)

    def lost(self, connection: SidecarConnection) -> None:
        self._places.leave(connection)
        if not self._places:
            self._empty.set()

    def sweep(self) -> None:
        """Close all connections whose deadline has passed."""
        now = time.monotonic()
        for connection in self._places.all():
            if connection.deadline <= now:
                connection.expire()
        self.pool.prune()

    async def _sweep_forever(self) -> None:
        while True:
            await asyncio.sleep(1)
            self.sweep()
