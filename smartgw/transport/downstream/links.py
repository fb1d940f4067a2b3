"""Accepts peers' gateways at `listen.links`: TLS with the cluster's key, then HTTP/1.1 (4.5)."""

import asyncio
import ssl
from typing import cast

from smartgw.transport.downstream.certificates import ServerTls
from smartgw.transport.downstream.http1_server import Http1Downstream
from smartgw.transport.downstream.listener import Listener
from smartgw.transport.downstream.tls_server import LinkHandshakes, TlsTransport


class LinkServer:
    """Creates the protocol of each connection."""

    def __init__(self, listening: Listener, context: ssl.SSLContext) -> None:
        context.sslobject_class = ServerTls
        self._context = context
        self._listening = listening
        self._handshakes = LinkHandshakes(listening)

    def protocol(self) -> asyncio.Protocol:
        """Return the protocol of a new connection."""
        return TlsTransport(self._handshakes, self._accept, self._speak, client=None)

    def _accept(self, hello: bytes, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> ServerTls:
        return cast("ServerTls", self._context.wrap_bio(incoming, outgoing, server_side=True))

    def _speak(self, tls: ServerTls) -> asyncio.Protocol:
        # Without a forward token, a request is a client's here as well.
        return Http1Downstream(self._listening, b"https")
