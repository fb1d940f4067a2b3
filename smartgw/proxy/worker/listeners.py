"""The listening sockets of one process, and the protocol that each of them speaks."""

import asyncio
import socket
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from smartgw.base.identity import identity_of
from smartgw.base.os.listeners import EDGE, HTTP, HTTPS, LINKS, TRUSTED, ListeningSocket
from smartgw.base.settings.core import Settings
from smartgw.proxy.proxy import Proxy
from smartgw.proxy.worker.drain import DrainStep
from smartgw.transport import peer_tls
from smartgw.transport.downstream.http1_server import Http1Downstream
from smartgw.transport.downstream.listener import Listener
from smartgw.transport.downstream.proxy_protocol import Make, ProxyPreface
from smartgw.transport.timeouts import Deadlines
from smartgw_hosts.http.heads import Bounds

if TYPE_CHECKING:
    from smartgw.transport.downstream.certificates import ServerCertificates


class ClientListeners:
    """Accepts clients and peers, and drains their connections.

    Attributes:
        server: Tracks and limits the open connections.
        identity: The cluster's key, without which peers cannot connect.
        certificates: The certificates for HTTPS, or None without an HTTPS listener.
    """

    def __init__(
        self,
        settings: Settings,
        sockets: Sequence[ListeningSocket],
        proxy: Proxy,
        deadlines: Deadlines,
        bounds: Bounds,
    ) -> None:
        self.server = Listener(settings, proxy, asyncio.get_running_loop(), deadlines, bounds)
        self.identity = identity_of(settings)
        self.certificates: ServerCertificates | None = None
        self._settings = settings
        self._sockets = sockets
        self._limits = proxy.limits
        self._protocols: dict[str, Make] = {HTTP: Http1Downstream}

    def serve_https(self, protocol: Make, certificates: "ServerCertificates") -> None:
        """Accept connections on the HTTPS sockets with a protocol. Call it before `accept`."""
        self.certificates = certificates
        self._protocols[HTTPS] = protocol

    def configure(self, settings: Settings) -> None:
        """Apply settings to new connections."""
        self._settings = settings
        self.server.configure(settings)

    async def accept(self) -> None:
        """Start to accept clients."""
        server = self.server
        if server.accepting:
            return
        # Otherwise the first requests would be counted locally while Redis is being connected.
        await self._limits.store_tried()
        for name, protocol in self._protocols.items():
            await server.listen(self._named(name), self._factory(name.encode(), protocol))
        await server.listen(self._named(EDGE), self._from_edge)
        await server.listen(self._named(TRUSTED), self._from_inside)
        links = self._named(LINKS)
        if links and self.identity is not None:
            context = peer_tls.receiving(self.identity, self._settings.cluster)
            await server.listen(links, peer_tls.LinkServer(server, context).protocol)

    async def order(self, step: DrainStep) -> None:
        """Run one step of a drain."""
        match step:
            case DrainStep.RETIRE:
                self.server.retiring = True
            case DrainStep.STOP:
                self.server.unlisten()
            case DrainStep.RELEASE:
                for listener in self._sockets:
                    listener.close()
            case DrainStep.SEND_AWAY:
                self.server.send_away()
            case DrainStep.CUT_SHORT:
                self.server.cut_short()
            case DrainStep.CUT:
                self.server.cut()
            case DrainStep.RESUME:
                self.server.retiring = False
                await self.accept()

    def _named(self, name: str) -> list[socket.socket]:
        return [one.socket for one in self._sockets if one.name == name]

    def _factory(self, scheme: bytes, protocol: Make) -> Callable[[], asyncio.Protocol]:
        server = self.server
        if self._settings.listen.proxy_protocol:
            return lambda: ProxyPreface(server, scheme, protocol)
        return lambda: protocol(server, scheme, None, False)

    def _from_edge(self) -> asyncio.Protocol:
        """Return the protocol for a connection from an edge of the operator's own."""
        connection = Http1Downstream(self.server, b"http")
        connection.client_address.edge = self._settings.listen.edge_networks
        return connection

    def _from_inside(self) -> asyncio.Protocol:
        """Return the protocol for a connection from a caller inside the platform."""
        connection = Http1Downstream(self.server, b"http")
        connection.client_address.inside = True
        return connection
