"""Parses and validates a certificate and its private key.

The chain may be in any order and may include the root, which is normally not sent to clients.
"""

import math
from collections.abc import Collection, Sequence
from enum import StrEnum
from typing import NoReturn

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey, RSAPublicKey
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes, PublicKeyTypes
from cryptography.x509.oid import (
    AuthorityInformationAccessOID,
    ExtendedKeyUsageOID,
    PublicKeyAlgorithmOID,
)

from smartgw_certs.selection import Certificate

_MIN_RSA_BITS = 2_048
_CURVES = ("secp256r1", "secp384r1")
_MAX_CHAIN_LENGTH = 10
"""The maximum number of certificates read from a file. CAs send two or three."""
PARSE_ERRORS = (
    ValueError,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)
"""Errors that `cryptography` raises, often lazily when a certificate field is accessed."""


class RejectionReason(StrEnum):
    """The reason why a certificate is rejected."""

    UNREADABLE = "unreadable"
    KEY_MISMATCH = "key_mismatch"
    EXPIRED = "expired"
    NOT_YET_VALID = "not_yet_valid"
    NAMES_MISSING = "names_missing"
    BROKEN_CHAIN = "broken_chain"
    NOT_FOR_SERVERS = "not_for_servers"
    WEAK_KEY = "weak_key"


REJECTION_HINTS = {
    RejectionReason.UNREADABLE: "provide a certificate and its private key, both in PEM format",
    RejectionReason.KEY_MISMATCH: "provide the private key that matches this certificate",
    RejectionReason.EXPIRED: "renew the certificate",
    RejectionReason.NOT_YET_VALID: "check the system clock, or wait until it becomes valid",
    RejectionReason.NAMES_MISSING: "use a certificate that lists the hostnames in subjectAltName",
    RejectionReason.BROKEN_CHAIN: "use the intermediate certificates from your CA, and no others",
    RejectionReason.NOT_FOR_SERVERS: "use a server certificate (extendedKeyUsage serverAuth)",
    RejectionReason.WEAK_KEY: "use a certificate with a stronger key, such as ECDSA P-256",
}


class CertificateRefused(Exception):
    """The certificate is invalid. The message gives the reason and never includes the key."""

    def __init__(self, reason: RejectionReason, detail: str) -> None:
        super().__init__(detail)
        self.reason = reason


def load_certificate(
    chain: bytes,
    key: bytes,
    now: float,
    names: Collection[str] | None = (),
    *,
    uploaded: bool = False,
    ignore_validity: bool = False,
) -> Certificate:
    """Parse and validate a PEM chain and private key, which may come from the same file.

    Args:
        now: The current time in Unix seconds.
        names: The hostnames that the certificate must cover. With None, it need not have any.
        ignore_validity: Accept a certificate that has expired or is not yet valid.

    Raises:
        CertificateRefused: The certificate is invalid.
    """
    try:
        return _load(chain, key, now, names, uploaded=uploaded, ignore_validity=ignore_validity)
    except PARSE_ERRORS:
        _reject(RejectionReason.UNREADABLE, "no valid PEM certificate was found")


def load_upload(chain: bytes, key: bytes, now: float, names: Collection[str] = ()) -> Certificate:
    """Parse and validate an uploaded PEM chain and private key.

    Unlike `load_certificate`, this rejects certificates that are not part of the chain instead of
    leaving them out. They usually mean that the wrong intermediate was pasted.

    Raises:
        CertificateRefused: The certificate is invalid.
    """
    certificate = load_certificate(chain, key, now, names)
    try:
        _check_related(x509.load_pem_x509_certificate(certificate.chain), chain)
    except PARSE_ERRORS:
        _reject(RejectionReason.UNREADABLE, "no valid PEM certificate was found")
    return certificate


def peek(chain: bytes) -> Certificate | None:
    """Return the first certificate's hostnames and validity period, or None if it has none.

    This skips validation, which makes it about five times as fast as a full load.
    """
    try:
        first = x509.load_pem_x509_certificate(chain)
        names = _names(first)
        times = first.not_valid_before_utc.timestamp(), first.not_valid_after_utc.timestamp()
    except PARSE_ERRORS:
        return None
    return Certificate(names, *times) if names else None


def _load(
    chain: bytes,
    key: bytes,
    now: float,
    names: Collection[str] | None,
    *,
    uploaded: bool,
    ignore_validity: bool,
) -> Certificate:
    certificates = x509.load_pem_x509_certificates(chain)[:_MAX_CHAIN_LENGTH]
    private_key = _private_key(key)
    leaf = _find_leaf(certificates, _to_der(private_key.public_key()))
    begin, end = leaf.not_valid_before_utc.timestamp(), leaf.not_valid_after_utc.timestamp()
    if not ignore_validity and now > end:
        _reject(
            RejectionReason.EXPIRED,
            f"the certificate expired on {leaf.not_valid_after_utc:%Y-%m-%d}",
        )
    if not ignore_validity and now < begin:
        _reject(
            RejectionReason.NOT_YET_VALID,
            f"the certificate is not valid until {leaf.not_valid_before_utc:%Y-%m-%d}",
        )
    # OpenSSL reads fewer forms than `cryptography`, which accepts an indented key. But it would
    # write an RSA-PSS key as plain RSA, which OpenSSL does not match with the certificate.
    if leaf.public_key_algorithm_oid != PublicKeyAlgorithmOID.RSASSA_PSS:
        key = private_key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
    certificate = Certificate(
        names=_names(leaf),
        not_before=begin,
        not_after=end,
        chain=b"".join(
            candidate.public_bytes(serialization.Encoding.PEM)
            for candidate in _build_chain(leaf, certificates)
        ),
        key=key,
        uploaded=uploaded,
    )
    missing = sorted(name for name in names or () if not certificate.covers(name))
    if missing or (names is not None and not certificate.names):
        _reject(
            RejectionReason.NAMES_MISSING,
            f"the certificate does not cover {missing[0] if missing else 'any hostname'}",
        )
    if not _allows_server_auth(leaf):
        _reject(
            RejectionReason.NOT_FOR_SERVERS,
            "the certificate is not valid for server authentication",
        )
    _check_strength(leaf.public_key())
    return certificate


def _reject(reason: RejectionReason, detail: str) -> NoReturn:
    raise CertificateRefused(reason, detail) from None


def _private_key(pem: bytes) -> PrivateKeyTypes:
    try:
        # The library's RSA validation runs primality tests, which can take up to a second.
        key = serialization.load_pem_private_key(pem, None, unsafe_skip_rsa_key_validation=True)
    except TypeError:
        _reject(RejectionReason.UNREADABLE, "the private key is protected by a passphrase")
    except ValueError, UnsupportedAlgorithm:
        _reject(RejectionReason.UNREADABLE, "no valid PEM private key was found")
    if isinstance(key, RSAPrivateKey) and not _is_consistent(key):
        _reject(RejectionReason.UNREADABLE, "the RSA private key is corrupt")
    return key


def _is_consistent(key: RSAPrivateKey) -> bool:
    """Return whether the components of an RSA key are consistent (RFC 8017 3.2)."""
    numbers = key.private_numbers()
    p, q = numbers.p, numbers.q
    return (
        min(p, q) > 1
        and p * q == numbers.public_numbers.n
        and numbers.iqmp * q % p == 1
        and (numbers.d % (p - 1), numbers.d % (q - 1)) == (numbers.dmp1, numbers.dmq1)
        and numbers.public_numbers.e * numbers.d % math.lcm(p - 1, q - 1) == 1
    )


def _to_der(key: PublicKeyTypes) -> bytes:
    key_format = serialization.PublicFormat.SubjectPublicKeyInfo
    return key.public_bytes(serialization.Encoding.DER, key_format)


def _find_leaf(certificates: Sequence[x509.Certificate], key: bytes) -> x509.Certificate:
    for certificate in certificates:
        try:
            if _to_der(certificate.public_key()) == key:
                return certificate
        except ValueError, UnsupportedAlgorithm:
            continue
    _reject(RejectionReason.KEY_MISMATCH, "the private key does not match the certificate")


def _build_chain(
    leaf: x509.Certificate, certificates: Sequence[x509.Certificate]
) -> list[x509.Certificate]:
    """Return the chain in issuing order, starting at the leaf and omitting the root."""
    chain = [leaf]
    others = [candidate for candidate in certificates if candidate != leaf]
    while chain[-1].issuer != chain[-1].subject:
        signer = next(
            (candidate for candidate in others if _has_signed(candidate, chain[-1])), None
        )
        if signer is None:
            break
        others.remove(signer)
        chain.append(signer)
    if len(chain) == 1 and others and leaf.issuer != leaf.subject:
        _reject(
            RejectionReason.BROKEN_CHAIN,
            f"the certificate was issued by {quoted(leaf.issuer)}, but none of the other "
            f"certificates signed it (found {quoted(others[0].subject)})",
        )
    if len(chain) == 2 and links_to_issuer(leaf):
        return chain  # without the root that signed it, the leaf would seem to lack an intermediate
    return [leaf, *(candidate for candidate in chain[1:] if candidate.issuer != candidate.subject)]


def links_to_issuer(leaf: x509.Certificate) -> bool:
    """Return whether a certificate says where to download its issuer (RFC 5280 4.2.2.1).

    CAs add that link for clients that lack an intermediate. A client has its roots already.
    """
    try:
        links = leaf.extensions.get_extension_for_class(x509.AuthorityInformationAccess).value
    except x509.ExtensionNotFound:
        return False
    return any(link.access_method == AuthorityInformationAccessOID.CA_ISSUERS for link in links)


def _check_related(leaf: x509.Certificate, pem: bytes) -> None:
    """Reject certificates that are not on a path from the leaf. Cross-signed CAs are allowed."""
    certificates = x509.load_pem_x509_certificates(pem)
    if len(certificates) > _MAX_CHAIN_LENGTH:
        _reject(
            RejectionReason.BROKEN_CHAIN,
            (
                f"the chain has {len(certificates)} certificates, but at most {_MAX_CHAIN_LENGTH} "
                "are allowed"
            ),
        )
    others = [other for other in certificates if other != leaf]
    pending = [leaf]
    while pending:
        signed = pending.pop()
        signers = [other for other in others if _has_signed(other, signed)]
        others = [other for other in others if other not in signers]
        pending += signers
    if others:
        _reject(
            RejectionReason.BROKEN_CHAIN,
            f"certificate {certificates.index(others[0]) + 1} in the file, "
            f"{quoted(others[0].subject)}, "
            "is unrelated: it signed neither the server certificate nor any of its issuers",
        )


def quoted(name: x509.Name) -> str:
    """Return a distinguished name that is safe to put in a message."""
    return ascii(name.rfc4514_string()[:100])


def _has_signed(signer: x509.Certificate, signed: x509.Certificate) -> bool:
    try:
        signed.verify_directly_issued_by(signer)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def _names(leaf: x509.Certificate) -> frozenset[str]:
    try:
        alt_names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return frozenset(name.lower() for name in alt_names.get_values_for_type(x509.DNSName))
    except x509.ExtensionNotFound:
        return frozenset()


def _allows_server_auth(leaf: x509.Certificate) -> bool:
    try:
        uses = leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound:
        return True
    return ExtendedKeyUsageOID.SERVER_AUTH in uses


def _check_strength(key: PublicKeyTypes) -> None:
    """Reject short keys and key types that browsers do not accept."""
    if isinstance(key, RSAPublicKey):
        if key.key_size < _MIN_RSA_BITS:
            _reject(
                RejectionReason.WEAK_KEY,
                f"the RSA key has {key.key_size} bits, but at least 2048 are required",
            )
    elif isinstance(key, EllipticCurvePublicKey):
        if key.curve.name not in _CURVES:
            _reject(
                RejectionReason.WEAK_KEY,
                f"the key uses the curve {key.curve.name}, but only P-256 and P-384 are supported",
            )
    elif not isinstance(key, Ed25519PublicKey):
        _reject(RejectionReason.WEAK_KEY, "the key type must be ECDSA, Ed25519 or RSA")
