"""Accepts connections, and spreads them over the workers.

All workers accept on the same sockets, and the worker that is already awake would take most of a
burst. Workers therefore take turns: each stops watching a socket for a moment after it accepts.
This spreads a client's connection pool over the cores, and lets a tunnel host reach every worker.

libuv accepts one connection per descriptor in each event loop iteration. So while connections are
queuing, a socket is watched through several descriptors.
"""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Iterable

from smartgw.transport.sockets import accept_queue_length
from smartgw_hosts.token_bucket import TokenBucket

_BACKLOG = 4_096
_PAUSE_SECONDS = 0.05
"""Long enough for another worker to accept all queued connections."""
_TURN_SECONDS = 0.004
"""Long enough for the other workers to wake up and accept one connection each."""
_TURN_BURST = 16
_TURNS_PER_SECOND = 10
"""Beyond this rate, a worker accepts without pausing, so that turns do not limit throughput."""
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


class _Endpoint:
    """Accepts connections on one socket."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        sock: socket.socket,
        protocol_factory: Callable[[], asyncio.Protocol],
        *,
        shared: bool,
    ) -> None:
        self._loop = loop
        self._socket = sock
        self.port: int = sock.getsockname()[1]
        self._protocol_factory = protocol_factory
        self._shared = shared
        self._takes_turns = shared
        self._turns = TokenBucket(_TURNS_PER_SECOND, _TURN_BURST)
        self._servers: list[asyncio.Server] = []
        self._task: asyncio.Task[None] | None = None
        """Ends the current pause or period of batching."""

    async def watch(self) -> None:
        """Watch the socket through one more descriptor. Raises OSError if none is free."""
        factory = self._take_turn if self._shared else self._protocol_factory
        sock = self._socket.dup()
        try:
            server = await self._loop.create_server(factory, sock=sock, backlog=_BACKLOG)
        except BaseException:
            sock.close()
            raise
        self._servers.append(server)

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None
        while self._servers:
            self._servers.pop().close()

    def pause(self, seconds: float) -> None:
        self.close()
        self._task = self._loop.create_task(self._resume_after(seconds))

    async def _resume_after(self, seconds: float) -> None:
        await asyncio.sleep(seconds)
        while not self._servers:
            try:
                await self.watch()
            except OSError:
                # No file descriptor is free. Try again after some connections have closed.
                await asyncio.sleep(_PAUSE_SECONDS)
        self._task = None

    def _take_turn(self) -> asyncio.Protocol:
        self._takes_turns = not self._turns.take(self._loop.time())
        if self._takes_turns:
            # A server cannot be closed while it is accepting a connection.
            self._loop.call_soon(self._end_turn)
        return self._protocol_factory()

    def _end_turn(self) -> None:
        if self._servers and self._task is None:
            self.pause(_TURN_SECONDS)

    def batch_if_queued(self) -> None:
        # A short queue also forms while the workers take turns, and batching would end the turns.
        threshold = ACCEPT_BATCH_SIZE * (_TURN_BURST if self._takes_turns else 1)
        if self._task is None and accept_queue_length(self._socket) >= threshold:
            self._task = self._loop.create_task(self._accept_batches())

    async def _accept_batches(self) -> None:
        with contextlib.suppress(OSError):  # no descriptor is free
            while len(self._servers) < ACCEPT_BATCH_SIZE:
                await self.watch()
            await asyncio.sleep(_BATCH_SECONDS)
        while len(self._servers) > 1:
            self._servers.pop().close()
        self._task = None


class Acceptor:
    """Accepts connections on bound sockets. It does not close them.

    Args:
        shared: whether other workers accept on the same sockets.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, *, shared: bool) -> None:
        self._loop = loop
        self._shared = shared
        self._endpoints: list[_Endpoint] = []
        self._paused_until = 0.0

    @property
    def open(self) -> bool:
        """Whether this process accepts connections, now or after a pause."""
        return bool(self._endpoints)

    async def add(
        self, sockets: Iterable[socket.socket], protocol_factory: Callable[[], asyncio.Protocol]
    ) -> None:
        """Start accepting on these sockets, creating protocols with `protocol_factory`."""
        for sock in sockets:
            endpoint = _Endpoint(self._loop, sock, protocol_factory, shared=self._shared)
            self._endpoints.append(endpoint)
            await endpoint.watch()

    def close(self) -> None:
        """Stop accepting. Queued connections stay in the sockets for other processes."""
        while self._endpoints:
            self._endpoints.pop().close()

    def pause_briefly(self) -> None:
        """Let other workers accept the next connections on all sockets, if there are any."""
        now = self._loop.time()
        if self._shared and now >= self._paused_until:
            self._paused_until = now + _PAUSE_SECONDS
            for endpoint in self._endpoints:
                endpoint.pause(_PAUSE_SECONDS)

    def pause_port(self, port: int, seconds: float) -> None:
        """Leave new connections to a port in the kernel's backlog, or to other workers."""
        for endpoint in self._endpoints:
            if endpoint.port == port:
                endpoint.pause(seconds)

    def batch_if_queued(self) -> None:
        """Accept in batches for a few seconds on each socket where connections are queuing."""
        for endpoint in self._endpoints:
            endpoint.batch_if_queued()
