"""Reads the Ed25519 key that identifies a TLS peer.

`cryptography` is imported on first use, because it takes 7 MiB and many workers have no peers.
Hosts do not install it, so they use the reader in `smartgw_hosts.pinned_tls` instead.
"""

import ssl

lazy from cryptography import x509
lazy from cryptography.exceptions import UnsupportedAlgorithm
lazy from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
lazy from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes

from smartgw_hosts.protocol.identity import KeyRefused, PublicKey


def peer_public_key(tls: ssl.SSLObject | ssl.SSLSocket) -> PublicKey | None:
    """Return the peer's public key, or None if it is not a usable Ed25519 key."""
    key = _certificate_key(tls)
    if not isinstance(key, Ed25519PublicKey):
        return None
    try:
        return PublicKey(key.public_bytes_raw())
    except KeyRefused:
        return None


def _certificate_key(tls: ssl.SSLObject | ssl.SSLSocket) -> CertificatePublicKeyTypes | None:
    """Return the peer's key, or None if it is unreadable or TLS has failed since the handshake."""
    try:
        certificate = tls.getpeercert(binary_form=True) or b""
        return x509.load_der_x509_certificate(certificate).public_key()
    except ValueError, x509.InvalidVersion, UnsupportedAlgorithm:
        return None
