"""TLS that authenticates the server by its Ed25519 key, regardless of who signed
the certificate.

Hosts do not install `cryptography`, so this module finds a certificate's key by itself. Code that
runs on gateways uses `smartgw.base.certificate_keys` instead of `peer_public_key`.
"""

import hashlib
import ssl

from smartgw_hosts.key_exchange import CHEAP_GROUPS
from smartgw_hosts.protocol.identity import KeyRefused, PublicKey

HOST_PROTOCOL = "smartgw-host/1"
"""The ALPN protocol that makes a gateway's HTTPS port present the cluster's key."""

# RFC 8410 4: the prefix of an Ed25519 SubjectPublicKeyInfo, up to the key.
_ED25519 = bytes.fromhex("302a300506032b6570032100")
_SEQUENCE, _VERSION = 0x30, 0xA0
_FIELDS_BEFORE_KEY = 5
"""Number of certificate fields between the version and the key (RFC 5280 4.1)."""


def unverified_tls() -> ssl.SSLContext:
    """Return a context that accepts any certificate. The caller must check the server's key."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def pinned_client_context() -> ssl.SSLContext:
    """Return the TLS context for outgoing connections. Callers must then check `peer_public_key`.

    The TLS 1.3 handshake proves that the peer holds the private key for its certificate.
    """
    context = unverified_tls()
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_groups(CHEAP_GROUPS)
    return context


def host_client_context() -> ssl.SSLContext:
    """Like `pinned_client_context`, but also suitable for a gateway's HTTPS port."""
    context = pinned_client_context()
    # With HTTP/1.1, another server completes the handshake and can be reported as such.
    context.set_alpn_protocols([HOST_PROTOCOL, "http/1.1"])
    return context


def peer_public_key(tls: ssl.SSLObject | ssl.SSLSocket) -> PublicKey | None:
    """Return the peer's public key, or None if it is not an Ed25519 key."""
    try:
        info = _key_info(tls.getpeercert(binary_form=True) or b"")
        return PublicKey(info[len(_ED25519) :]) if info.startswith(_ED25519) else None
    except IndexError, ValueError, KeyRefused:
        return None


def key_hash(tls: ssl.SSLObject) -> bytes | None:
    """Return the SHA-256 hash of the peer's public key, or None if unreadable (RFC 7469 2.4).

    Like curl, this hashes the bytes in the certificate. Gateways use it too, because `cryptography`
    can only encode the key again, which changes RSA-PSS keys and some elliptic-curve keys.
    """
    try:
        return hashlib.sha256(_key_info(tls.getpeercert(binary_form=True) or b"")).digest()
    except IndexError, ValueError:
        return None


def _key_info(certificate: bytes) -> bytes:
    """Return the SubjectPublicKeyInfo of a certificate. Raises IndexError or ValueError."""
    _, start, _ = _element(certificate, 0)
    tag, offset, _ = _element(certificate, start)
    if tag != _SEQUENCE:
        raise ValueError("not a certificate")
    tag, _, end = _element(certificate, offset)
    if tag == _VERSION:
        offset = end
    for _ in range(_FIELDS_BEFORE_KEY):
        offset = _element(certificate, offset)[2]
    return certificate[offset : _element(certificate, offset)[2]]


def _element(data: bytes, offset: int) -> tuple[int, int, int]:
    """Return the tag, start and end of the DER element at `offset` (X.690 8.1)."""
    if data[offset] & 0x1F == 0x1F:
        # Reject multi-byte tags: OpenSSL accepts them, so misparsing one could yield a decoy key.
        raise ValueError("multi-byte tags are not valid in certificates")
    size, start = data[offset + 1], offset + 2
    if size >= 0x80:
        length = size & 0x7F
        if not 1 <= length <= 4:
            raise ValueError("invalid DER length")
        size, start = int.from_bytes(data[start : start + length], "big"), start + length
    if start + size > len(data):
        raise ValueError("an element is longer than its certificate")
    return data[offset], start, start + size
