"""Accepts connections, and pauses when other workers have more capacity.

All workers accept on the same sockets. Without the pause, the kernel could fill the fastest worker
while the others still have capacity.

libuv accepts one connection per descriptor in each event loop iteration. So while connections are
queuing, a socket is watched through several descriptors.
"""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from smartgw.transport.sockets import unaccepted

_BACKLOG = 4_096
_ASIDE_SECONDS = 0.05
"""Long enough for another worker to accept all queued connections."""
BATCH = 8
"""Connections to accept per socket and iteration, which saves 30% of their CPU time.

Batching is used only while connections are queuing, because otherwise seven calls would fail for
each connection.
"""
_BATCH_SECONDS = 5.0


def nearly_full(held: int, most: int) -> bool:
    """Return whether other workers should accept new connections first.

    An eighth of the capacity is reserved in case no other worker can accept.
    """
    return held >= most - most // 8


@dataclass(frozen=True, slots=True)
class _Endpoint:
    socket: socket.socket
    make: Callable[[], asyncio.Protocol]


class Acceptor:
    """Accepts connections on bound sockets. It does not close them."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._endpoints: list[_Endpoint] = []
        self._servers: list[asyncio.Server] = []
        self._returning: asyncio.TimerHandle | asyncio.Task[None] | None = None
        self._batches: dict[_Endpoint, asyncio.Task[None]] = {}

    @property
    def open(self) -> bool:
        """Whether this process accepts connections, now or after a pause."""
        return bool(self._endpoints)

    async def add(
        self, sockets: Iterable[socket.socket], make: Callable[[], asyncio.Protocol]
    ) -> None:
        """Also accept on these sockets. `protocol_factory` returns the protocol of
        each connection.
        """
        for sock in sockets:
            endpoint = _Endpoint(sock, make)
            self._endpoints.append(endpoint)
            if self._returning is None:
                self._servers.append(await self._accept(endpoint))

    def close(self) -> None:
        """Stop accepting. Queued connections stay in the sockets for other processes."""
        self._endpoints.clear()
        self._shut()
        if self._returning is not None:
            self._returning.cancel()
            self._returning = None

    def step_aside(self) -> None:
        """Pause briefly, so that another worker can accept."""
        if self._returning is None and self._endpoints:
            self._shut()
            self._returning = self._loop.call_later(_ASIDE_SECONDS, self._come_back)

    def keep_up(self) -> None:
        """Accept in batches for a few seconds on each socket where connections are queuing."""
        if self._returning is not None:
            return
        for endpoint in self._endpoints:
            running = self._batches.get(endpoint)
            if (running is None or running.done()) and unaccepted(endpoint.socket) >= BATCH:
                self._batches[endpoint] = self._loop.create_task(self._accept_batches(endpoint))

    async def _accept_batches(self, endpoint: _Endpoint) -> None:
        more: list[asyncio.Server] = []
        try:
            with contextlib.suppress(OSError):  # no descriptor is free
                while len(more) < BATCH - 1:
                    more.append(await self._accept(endpoint))
                    self._servers.append(more[-1])
                await asyncio.sleep(_BATCH_SECONDS)
        finally:
            self._servers = [server for server in self._servers if server not in more]
            for server in more:
                server.close()

    def _come_back(self) -> None:
        self._returning = self._loop.create_task(self._accept_all())

    async def _accept_all(self) -> None:
        try:
            for endpoint in self._endpoints:
                self._servers.append(await self._accept(endpoint))
        except OSError:
            # No file descriptor is free. Try again after some connections have closed.
            self._returning = None
            self.step_aside()
        else:
            self._returning = None

    async def _accept(self, endpoint: _Endpoint) -> asyncio.Server:
        sock = endpoint.socket.dup()
        try:
            return await self._loop.create_server(endpoint.make, sock=sock, backlog=_BACKLOG)
        except BaseException:
            sock.close()
            raise

    def _shut(self) -> None:
        for task in self._batches.values():
            task.cancel()
        for server in self._servers:
            server.close()
        self._servers.clear()
