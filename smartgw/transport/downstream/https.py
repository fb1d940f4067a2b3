"""Accepts HTTPS clients: TLS, then HTTP/1.1 or HTTP/2 as negotiated by ALPN."""

import asyncio
from typing import Final

from smartgw.transport.downstream.certificates import ServerCertificates, ServerTls
from smartgw.transport.downstream.http1_server import Http1Downstream
from smartgw.transport.downstream.http2_server import Http2Connection
from smartgw.transport.downstream.listener import Listener
from smartgw.transport.downstream.tls_server import Handshakes, TlsTransport

ALPN_PROTOCOLS: Final = ("h2", "http/1.1")


class HttpsServer:
    """The protocol factory for HTTPS connections.

    Args:
        name: the named listener that the connections belong to, or empty for `listen.https`.

    Attributes:
        hsts: the Strict-Transport-Security max-age in seconds, or None.
    """

    def __init__(
        self, handshakes: Handshakes, certificates: ServerCertificates, name: bytes = b""
    ) -> None:
        self.hsts: int | None = None
        self._accept = certificates.accept
        self._handshakes = handshakes
        self._name = name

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
            connection.client_address.hsts = self.hsts
            connection.client_address.listener = self._name
            return connection

        return TlsTransport(self._handshakes, self._accept, select_protocol, client)
