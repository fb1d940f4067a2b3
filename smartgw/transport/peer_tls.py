"""TLS between gateways, using self-signed certificates with pinned keys.

The cluster directory lists the valid keys.
"""

import asyncio
import datetime
import ssl
from collections.abc import Sequence
from typing import cast

lazy from cryptography import x509
lazy from cryptography.hazmat.primitives import hashes, serialization
lazy from cryptography.hazmat.primitives.asymmetric import ec
lazy from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
lazy from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from smartgw.transport.downstream.certificates import ServerTls, load_pem
from smartgw.transport.downstream.http1_server import Http1Downstream
from smartgw.transport.downstream.listener import Listener
from smartgw.transport.downstream.tls_server import PeerHandshakes, TlsTransport
from smartgw_hosts.key_exchange import CHEAP_GROUPS
from smartgw_hosts.protocol.identity import Identity

# RFC 5280 4.1.2.5: the dates of a certificate that never expires. Peers check only the key.
_NOT_BEFORE = datetime.datetime(2000, 1, 1, tzinfo=datetime.UTC)
_NOT_AFTER = datetime.datetime(9999, 12, 31, 23, 59, 59, tzinfo=datetime.UTC)


def peer_server_context(identity: Identity, cluster: str) -> ssl.SSLContext:
    """Return a TLS 1.3 context with this cluster's key."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # A resumed session would present no certificate.
    context.num_tickets = 0
    context.set_groups(CHEAP_GROUPS)
    load_pem(context, _pem(identity, cluster))
    return context


class ClusterTls:
    """Presents the cluster's key to peers or hosts, and selects from the ALPN `protocols`."""

    def __init__(self, identity: Identity, cluster: str, protocols: Sequence[str] = ()) -> None:
        self._context = peer_server_context(identity, cluster)
        self._context.sslobject_class = ServerTls
        self._context.set_alpn_protocols(protocols)

    def accept(self, hello: bytes, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> ServerTls:
        """Return the TLS state for a new client. Every `hello` gets the same key."""
        return cast("ServerTls", self._context.wrap_bio(incoming, outgoing, server_side=True))


def placeholder_pem() -> bytes:
    """Return a certificate that proves nothing, with a type of key that every client supports."""
    return _self_signed(ec.generate_private_key(ec.SECP256R1()), "smartgw.invalid")


def _pem(identity: Identity, cluster: str) -> bytes:
    key = serialization.load_der_private_key(identity.pkcs8(), None)
    assert isinstance(key, Ed25519PrivateKey)
    return _self_signed(key, cluster)


def _self_signed(key: Ed25519PrivateKey | EllipticCurvePrivateKey, common_name: str) -> bytes:
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, common_name)])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_NOT_BEFORE)
        .not_valid_after(_NOT_AFTER)
        .sign(key, None if isinstance(key, Ed25519PrivateKey) else hashes.SHA256())
    )
    return certificate.public_bytes(serialization.Encoding.PEM) + key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )


class PeerServer:
    """Accepts connections from peer gateways: TLS with the cluster's key, then HTTP/1.1."""

    def __init__(self, listener: Listener, tls: ClusterTls) -> None:
        self._tls = tls
        self._listener = listener
        self._handshakes = PeerHandshakes(listener)

    def protocol(self) -> asyncio.Protocol:
        """Return the protocol of a new connection."""
        return TlsTransport(self._handshakes, self._tls.accept, self._create_protocol, client=None)

    def _create_protocol(self, tls: ServerTls) -> asyncio.Protocol:
        connection = Http1Downstream(self._listener, b"https")
        connection.client_address.peer_port = True
        return connection
