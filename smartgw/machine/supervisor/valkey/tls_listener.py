"""Accepts the other machines' TLS connections, with the limits of the gateway's peer listener."""

import asyncio
import socket
import ssl
from collections.abc import Callable
from typing import Final, cast

from smartgw.settings.sections.timeouts import TimeoutsConfig
from smartgw.telemetry.counters import Counters
from smartgw.transport.downstream.certificates import ServerTls
from smartgw.transport.downstream.listener import BaseListener
from smartgw.transport.downstream.tls_server import PeerHandshakes, TlsTransport
from smartgw.transport.timeouts import DeadlineChecker, Timeouts
from smartgw_hosts.http.writer import FlushQueue
from smartgw_hosts.servers import stop_listening

_ACCEPTED_AT_ONCE: Final = 64
"""The event loop accepts as many connections as its backlog, before any of them can be evicted."""
_KERNEL_BACKLOG: Final = 4_096

type OnConnection = Callable[[asyncio.StreamReader, asyncio.StreamWriter], None]


class TlsListener:
    """Calls `on_connection` after each handshake. A step of one may take `timeout` seconds."""

    def __init__(self, on_connection: OnConnection, timeout: float) -> None:
        loop = asyncio.get_running_loop()
        self._on_connection = on_connection
        self._shared = BaseListener(
            loop,
            DeadlineChecker(loop, timeout),
            Timeouts(TimeoutsConfig(request_headers=timeout)),
            Counters(),
            FlushQueue(loop),
        )
        self._handshakes = PeerHandshakes(self._shared)
        self._server: asyncio.Server | None = None

    async def listen(self, address: str, port: int, context: ssl.SSLContext) -> None:
        """Start listening, in place of any earlier address and context. Raises OSError."""
        await self.close()
        context.sslobject_class = ServerTls

        def accept(_: bytes, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> ServerTls:
            return cast("ServerTls", context.wrap_bio(incoming, outgoing, server_side=True))

        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        sock = socket.create_server((address, port), family=family)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # connections inherit it
        self._server = await self._shared.loop.create_server(
            lambda: TlsTransport(self._handshakes, accept, self._create_protocol, client=None),
            sock=sock,
            backlog=_ACCEPTED_AT_ONCE,
            start_serving=False,  # starting suspends, and a cancellation would lose the server
        )
        await self._server.start_serving()
        sock.listen(_KERNEL_BACKLOG)
        self._shared.checker.start()

    async def close(self) -> None:
        """Stop listening, and abort the unfinished handshakes. Established connections stay."""
        if self._server is not None:
            await stop_listening(self._server)
            self._server = None
        self._shared.checker.stop()
        for transport in list(self._shared.peer_prefaces):
            transport.abort()

    def _create_protocol(self, _: ServerTls) -> asyncio.Protocol:
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(), self._on_connection)
