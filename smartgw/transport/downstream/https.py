"""Accepts HTTPS clients: TLS, then HTTP/1.1 or HTTP/2 as negotiated by ALPN.

Hosts share the port. They offer their own ALPN protocol, and get the cluster's key instead of a
site's certificate, so that they need neither DNS nor a CA.
"""

import asyncio
import ssl
from collections.abc import Callable
from typing import Final

from smartgw.transport.downstream.certificates import ServerCertificates, ServerTls
from smartgw.transport.downstream.http1_server import Http1Downstream
from smartgw.transport.downstream.http2_server import Http2Connection
from smartgw.transport.downstream.listener import Listener
from smartgw.transport.downstream.tls_server import Handshakes, TlsTransport
from smartgw_hosts.pinned_tls import HOST_PROTOCOL

ALPN_PROTOCOLS: Final = ("h2", "http/1.1")
_HOST_OFFER: Final = bytes([len(HOST_PROTOCOL)]) + HOST_PROTOCOL.encode()
"""A host's entry in the ALPN extension. No hostname can contain it, so a search is enough."""


class HttpsServer:
    """The protocol factory for HTTPS connections.

    Args:
        name: the named listener that the connections belong to, or empty for `listen.https`.
        accept_host: starts TLS with the cluster's key, or None if hosts cannot pin one.
    """

    def __init__(
        self,
        handshakes: Handshakes,
        certificates: ServerCertificates,
        name: bytes = b"",
        accept_host: Callable[[bytes, ssl.MemoryBIO, ssl.MemoryBIO], ServerTls] | None = None,
    ) -> None:
        self._certificates = certificates
        self._handshakes = handshakes
        self._name = name
        self._accept_host = accept_host

    def _accept(self, hello: bytes, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> ServerTls:
        if self._accept_host is not None and _HOST_OFFER in hello:
            return self._accept_host(hello, incoming, outgoing)
        return self._certificates.accept(hello, incoming, outgoing)

    def host_protocol(self, listener: Listener) -> asyncio.Protocol:
        """Return the protocol of a connection that lacks a required PROXY header."""
        assert self._accept_host is not None

        def select_protocol(tls: ServerTls) -> asyncio.Protocol:
            connection = Http1Downstream(listener, b"https", None, True)
            connection.client_address.peer_port = True
            connection.client_address.accepts_peers = False
            connection.client_address.tunnels_only = True
            return connection

        return TlsTransport(self._handshakes, self._accept_host, select_protocol, None)

    def protocol(
        self, listener: Listener, scheme: bytes, client: str | None = None, untrusted: bool = False
    ) -> asyncio.Protocol:
        """Return the protocol of a new connection. For the arguments, see `Http1Downstream`."""

        def select_protocol(tls: ServerTls) -> asyncio.Protocol:
            connection: Http1Downstream | Http2Connection
            if tls.selected_alpn_protocol() == "h2":
                connection = Http2Connection(listener, listener.address(scheme, client, untrusted))
            else:
                connection = Http1Downstream(listener, scheme, client, untrusted)
            connection.client_address.certificate = tls.certificate
            connection.client_address.server_name = tls.server_name
            connection.client_address.peer_port = tls.certificate is None
            connection.client_address.tunnels_only = tls.certificate is None
            connection.client_address.accepts_peers = False
            connection.client_address.hsts = listener.hsts
            connection.client_address.listener = self._name
            return connection

        return TlsTransport(self._handshakes, self._accept, select_protocol, client)
