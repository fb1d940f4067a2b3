"""Compares the hosts' certificate reader with `cryptography`, which gateways use."""

import datetime
import hashlib
import ssl
from collections.abc import Iterator
from typing import cast

import pytest
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from smartgw.base import certificate_keys
from smartgw.transport.upstream import dialer
from smartgw_hosts import pinned_tls

# Some mutations make the serial number negative.
pytestmark = pytest.mark.filterwarnings("ignore::cryptography.utils.CryptographyDeprecationWarning")

_ISSUER = ed25519.Ed25519PrivateKey.from_private_bytes(b"1" * 32)
_KEYS: dict[str, CertificatePublicKeyTypes] = {
    "ed25519": ed25519.Ed25519PrivateKey.from_private_bytes(b"2" * 32).public_key(),
    "p256": ec.derive_private_key(2, ec.SECP256R1()).public_key(),
    "rsa": rsa.RSAPublicNumbers(65_537, 2**2_048 - 1).public_key(),
}


class _Peer:
    """Presents any bytes as a certificate, including those that OpenSSL would reject."""

    def __init__(self, certificate: bytes) -> None:
        self._certificate = certificate

    def getpeercert(self, *, binary_form: bool) -> bytes:
        return self._certificate


def presenting(certificate: bytes) -> ssl.SSLObject:
    return cast(ssl.SSLObject, _Peer(certificate))


def key_info(key: CertificatePublicKeyTypes) -> bytes:
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def certificate_for(key: CertificatePublicKeyTypes) -> bytes:
    """Return a certificate for a key, with a decoy key in an extension."""
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "app")])
    day = datetime.datetime(2025, 1, 1, tzinfo=datetime.UTC)
    decoy = x509.SubjectKeyIdentifier(key_info(_ISSUER.public_key()))
    builder = x509.CertificateBuilder(name, name, key, 1, day, day)
    certificate = builder.add_extension(decoy, critical=False).sign(_ISSUER, None)
    return certificate.public_bytes(Encoding.DER)


def mutations(data: bytes) -> Iterator[bytes]:
    """Yield the data with each bit flipped, and with each byte removed, repeated or replaced."""
    for index, byte in enumerate(data):
        before, after = data[:index], data[index + 1 :]
        yield before
        yield before + after
        yield before + bytes([byte, byte]) + after
        flipped = [byte ^ (1 << bit) for bit in range(8)]
        # These values have a special meaning as a tag or a length.
        for value in (*flipped, 0x00, 0x1F, 0x30, 0x80, 0x81, 0x84, 0xA0, 0xFF):
            yield before + bytes([value]) + after


@pytest.mark.parametrize("kind", _KEYS)
def test_both_readers_find_the_key(kind: str) -> None:
    tls = presenting(certificate_for(_KEYS[kind]))
    pin = hashlib.sha256(key_info(_KEYS[kind])).digest()
    assert pinned_tls.key_hash(tls) == pin
    assert pinned_tls.peer_public_key(tls) == certificate_keys.peer_public_key(tls)
    assert (pinned_tls.peer_public_key(tls) is not None) == (kind == "ed25519")


def test_a_pin_covers_the_key_as_the_certificate_encodes_it() -> None:
    """Hosts, gateways and curl must agree on an RSA-PSS key, which `cryptography` makes RSA."""
    rsa_algorithm = bytes.fromhex("06092a864886f70d0101010500")
    pss_algorithm = bytes.fromhex("06092a864886f70d01010a3000")
    encoded_key = key_info(_KEYS["rsa"]).replace(rsa_algorithm, pss_algorithm)
    certificate = certificate_for(_KEYS["rsa"]).replace(rsa_algorithm, pss_algorithm)
    assert pss_algorithm in encoded_key
    for reader in (pinned_tls, dialer):
        assert reader.key_hash(presenting(certificate)) == hashlib.sha256(encoded_key).digest()


@pytest.mark.extended
@pytest.mark.parametrize("kind", _KEYS)
def test_the_readers_agree_on_mutated_certificates(kind: str) -> None:
    """The hosts' reader skips the other fields, so it may accept what `cryptography` rejects."""
    original = key_info(_KEYS[kind])
    pin = hashlib.sha256(original).digest()
    compared = 0
    for certificate in mutations(certificate_for(_KEYS[kind])):
        tls = presenting(certificate)
        found = pinned_tls.key_hash(tls)
        identity = pinned_tls.peer_public_key(tls)
        if original not in certificate:
            assert found != pin, certificate.hex()
        try:
            expected = key_info(x509.load_der_x509_certificate(certificate).public_key())
        except ValueError, x509.InvalidVersion, UnsupportedAlgorithm:
            assert certificate_keys.peer_public_key(tls) is None, certificate.hex()
            continue
        compared += 1
        assert identity == certificate_keys.peer_public_key(tls), certificate.hex()
        # `cryptography` encodes the key again, which changes the hash of an unusual encoding.
        if expected in certificate:
            assert found == hashlib.sha256(expected).digest(), certificate.hex()
    assert compared > 1_000


@pytest.mark.parametrize("header", [b"\x1f\x02\x01", b"\x02\x80\x01"], ids=["tag", "length"])
def test_encodings_that_only_openssl_accepts_are_rejected(header: bytes) -> None:
    """Misreading a multi-byte tag or an indefinite length could lead to a decoy key."""
    serial_number = b"\x02\x01\x01"
    tls = presenting(certificate_for(_KEYS["ed25519"]).replace(serial_number, header, 1))
    assert pinned_tls.key_hash(tls) is None
    assert pinned_tls.peer_public_key(tls) is None
