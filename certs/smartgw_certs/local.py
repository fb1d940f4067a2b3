"""A private CA for hostnames that public CAs do not issue certificates for.

A name constraint restricts its root certificate to one domain (RFC 5280 4.2.1.10).
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

_ROOT_LIFETIME: Final = timedelta(days=3_650)
LEAF_LIFETIME: Final = timedelta(days=90)
_CLOCK_SKEW: Final = timedelta(hours=1)
_MAX_COMMON_NAME: Final = 64


@dataclass(frozen=True, slots=True)
class LocalCa:
    """A private CA's root certificate and key, both in PEM format."""

    root: bytes
    key: bytes = field(repr=False)

    def sign(self, names: Sequence[str], now: float) -> tuple[bytes, bytes]:
        """Issue a certificate for these hostnames. Return it and its new key in PEM format."""
        root = x509.load_pem_x509_certificate(self.root)
        signer = serialization.load_pem_private_key(self.key, None)
        assert isinstance(signer, ec.EllipticCurvePrivateKey)
        key = ec.generate_private_key(ec.SECP256R1())
        identifier = root.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        certificate = (
            _builder(
                key, subject=x509.Name([]), issuer=root.subject, now=now, lifetime=LEAF_LIFETIME
            )
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(
                # The extension must be critical because the subject is empty.
                x509.SubjectAlternativeName([x509.DNSName(name) for name in names]),
                critical=True,
            )
            .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier),
                critical=False,
            )
            .sign(signer, SHA256())
        )
        return certificate.public_bytes(serialization.Encoding.PEM), key_to_pem(key)


def load_local_ca(root: bytes, key: bytes) -> LocalCa:
    """Load a private CA from PEM, using only the first certificate, which clients trust.

    Raises:
        ValueError: The root certificate was not created with this key.
    """
    certificate = x509.load_pem_x509_certificate(root)
    if serialization.load_pem_private_key(key, None).public_key() != certificate.public_key():
        raise ValueError("the root certificate does not match the private key")
    try:
        certificate.verify_directly_issued_by(certificate)
    except InvalidSignature:
        raise ValueError("the root certificate has an invalid signature") from None
    return LocalCa(certificate.public_bytes(serialization.Encoding.PEM), key)


def new_local_ca(name: str, domain: str, now: float) -> LocalCa:
    """Create a private CA for a domain and its subdomains."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:_MAX_COMMON_NAME])])
    usage = dict.fromkeys(
        (
            "digital_signature",
            "content_commitment",
            "key_encipherment",
            "data_encipherment",
            "key_agreement",
            "encipher_only",
            "decipher_only",
        ),
        False,
    )
    certificate = (
        _builder(key, subject, issuer=subject, now=now, lifetime=_ROOT_LIFETIME)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(x509.KeyUsage(key_cert_sign=True, crl_sign=True, **usage), critical=True)
        .add_extension(x509.NameConstraints([x509.DNSName(domain)], None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, SHA256())
    )
    return LocalCa(certificate.public_bytes(serialization.Encoding.PEM), key_to_pem(key))


def _builder(
    key: ec.EllipticCurvePrivateKey,
    subject: x509.Name,
    issuer: x509.Name,
    now: float,
    lifetime: timedelta,
) -> x509.CertificateBuilder:
    # Backdate the certificate so that clients with a slow clock accept it.
    begin = datetime.fromtimestamp(now, UTC) - _CLOCK_SKEW
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(begin)
        .not_valid_after(begin + lifetime)
    )


def key_to_pem(key: PrivateKeyTypes) -> bytes:
    """Serialize a private key as unencrypted PKCS #8 PEM."""
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
