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

from smartgw.transport.sockets import accept_queue_length

_BACKLOG = 4_096
_PAUSE_SECONDS = 0.05
"""Long enough for another worker to accept all queued connections."""
ACCEPT_BATCH_SIZE = 8
"""Connections to accept per socket per loop iteration. Batching saves 30% of the CPU time.

It is used only while connections are queuing, because otherwise seven accept calls would fail for
each connection.
"""
_BATCH_SECONDS = 5.0


def nearly_full(count: int, limit: int) -> bool:
    """Return whether other workers should accept new connections first.

    An eighth of the capacity is reserved in case no other worker can accept.
    """
    return count >= limit - limit // 8


@dataclass(frozen=True, slots=True)
class _Endpoint:
    socket: socket.socket
    protocol_factory: Callable[[], asyncio.Protocol]


class Acceptor:
    """Accepts connections on bound sockets. It does not close them."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._endpoints: list[_Endpoint] = []
        self._servers: list[asyncio.Server] = []
        self._resuming: asyncio.TimerHandle | asyncio.Task[None] | None = None
        self._batches: dict[_Endpoint, asyncio.Task[None]] = {}

    @property
    def open(self) -> bool:
        """Whether this process accepts connections, now or after a pause."""
        return bool(self._endpoints)

    async def add(
        self, sockets: Iterable[socket.socket], protocol_factory: Callable[[], asyncio.Protocol]
    ) -> None:
        """Start accepting on these sockets, creating protocols with `protocol_factory`."""
        for sock in sockets:
            endpoint = _Endpoint(sock, protocol_factory)
            self._endpoints.append(endpoint)
            if self._resuming is None:
                self._servers.append(await self._accept(endpoint))

    def close(self) -> None:
        """Stop accepting. Queued connections stay in the sockets for other processes."""
        self._endpoints.clear()
        self._close_servers()
        if self._resuming is not None:
            self._resuming.cancel()
            self._resuming = None

    def pause_briefly(self) -> None:
        """Pause briefly, so that another worker can accept."""
        if self._resuming is None and self._endpoints:
            self._close_servers()
            self._resuming = self._loop.call_later(_PAUSE_SECONDS, self._resume)

    def batch_if_queued(self) -> None:
        """Accept in batches for a few seconds on each socket where connections are queuing."""
        if self._resuming is not None:
            return
        for endpoint in self._endpoints:
            running = self._batches.get(endpoint)
            if (running is None or running.done()) and accept_queue_length(
                endpoint.socket
            ) >= ACCEPT_BATCH_SIZE:
                self._batches[endpoint] = self._loop.create_task(self._accept_batches(endpoint))

    async def _accept_batches(self, endpoint: _Endpoint) -> None:
        extra_servers: list[asyncio.Server] = []
        try:
            with contextlib.suppress(OSError):  # no descriptor is free
                while len(extra_servers) < ACCEPT_BATCH_SIZE - 1:
                    extra_servers.append(await self._accept(endpoint))
                    self._servers.append(extra_servers[-1])
                await asyncio.sleep(_BATCH_SECONDS)
        finally:
            self._servers = [server for server in self._servers if server not in extra_servers]
            for server in extra_servers:
                server.close()

    def _resume(self) -> None:
        self._resuming = self._loop.create_task(self._accept_all())

    async def _accept_all(self) -> None:
        try:
            for endpoint in self._endpoints:
                self._servers.append(await self._accept(endpoint))
        except OSError:
            # No file descriptor is free. Try again after some connections have closed.
            self._resuming = None
            self.pause_briefly()
        else:
            self._resuming = None

    async def _accept(self, endpoint: _Endpoint) -> asyncio.Server:
        sock = endpoint.socket.dup()
        try:
            return await self._loop.create_server(
                endpoint.protocol_factory, sock=sock, backlog=_BACKLOG
            )
        except BaseException:
            sock.close()
            raise

    def _close_servers(self) -> None:
        for task in self._batches.values():
            task.cancel()
        for server in self._servers:
            server.close()
        self._servers.clear()
