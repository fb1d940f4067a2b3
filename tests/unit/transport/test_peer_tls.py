"""Tests that TLS between gateways authenticates the cluster's identity key."""

import datetime
import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from smartgw.base.certificate_keys import peer_public_key
from smartgw.transport.peer_tls import peer_server_context
from smartgw_hosts.pinned_tls import pinned_client_context
from smartgw_hosts.protocol.identity import Identity

_C1 = Identity.from_seed(b"1" * 32)


def handshake(
    server: ssl.SSLContext, client: ssl.SSLContext
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Perform an in-memory handshake and return the client and server ends."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = (
        client.wrap_bio(to_client, to_server),
        server.wrap_bio(to_server, to_client, server_side=True),
    )
    waiting = list(ends)
    for _ in range(8):
        for end in list(waiting):
            try:
                end.do_handshake()
                waiting.remove(end)
            except ssl.SSLWantReadError:
                pass
    assert not waiting
    return ends


def test_peer_presents_its_identity_key() -> None:
    """The certificate has the key that the directory pins for the peer."""
    client, server = handshake(peer_server_context(_C1, "c1"), pinned_client_context())
    assert peer_public_key(client) == _C1.public_key
    assert client.version() == "TLSv1.3"
    # The sender presents no certificate, because its forward tokens authenticate it.
    assert peer_public_key(server) is None


def test_older_versions_are_refused() -> None:
    """Peer connections require TLS 1.3."""
    old = pinned_client_context()
    old.minimum_version = ssl.TLSVersion.TLSv1_2
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises(ssl.SSLError):
        handshake(peer_server_context(_C1, "c1"), old)


def test_a_certificate_of_another_kind_of_key_proves_nothing(tmp_path: Path) -> None:
    """An arbitrary certificate at a gateway's address does not authenticate the gateway."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "c1")])
    day = datetime.datetime(2025, 1, 1, tzinfo=datetime.UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(day)
        .not_valid_after(day + datetime.timedelta(days=9_000))
        .sign(key, hashes.SHA256())
    )
    file = tmp_path / "other.pem"
    file.write_bytes(
        certificate.public_bytes(serialization.Encoding.PEM)
        + key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
    )
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(file)
    assert peer_public_key(handshake(server, pinned_client_context())[0]) is None
