"""Validates a supplied certificate."""

import ssl
from collections.abc import Collection

from smartgw.base.hostnames import ANY_HOSTNAME
from smartgw.features.certificates.supplied.records import MAX_CHAIN_LENGTH, MAX_KEY_LENGTH
from smartgw.transport.downstream.certificates import load_pem
from smartgw_certs.selection import Certificate
lazy from smartgw_certs.checks import REJECTION_HINTS, CertificateRefused, load_certificate


def check_size(chain: str, key: str) -> None:
    """Raise ValueError if a PEM chain or key is too large to be stored."""
    if len(chain) > MAX_CHAIN_LENGTH or len(key) > MAX_KEY_LENGTH:
        raise ValueError(
            f"the chain can have at most {MAX_CHAIN_LENGTH} characters and the key "
            f"{MAX_KEY_LENGTH}; remove unrelated certificates"
        )


def check_certificate(
    chain: str, key: str, hostnames: Collection[str], listener: str | None
) -> Certificate:
    """Parse a PEM chain and private key, and check that they can serve the hostnames.

    Self-signed and expired certificates are accepted. On a named listener, the certificate need not
    list the hostnames, because that listener's clients have no other certificate to fall back on.

    Raises:
        ValueError: The certificate cannot be served. The message never includes the key.
    """
    check_size(chain, key)
    if listener is None and ANY_HOSTNAME in hostnames:
        raise ValueError("only a named listener can have a default certificate; list the hostnames")
    try:
        certificate = load_certificate(
            chain.encode(),
            key.encode(),
            now=0,
            names=hostnames if listener is None else None,
            ignore_validity=True,
        )
    except CertificateRefused as error:
        raise ValueError(f"{error}; {REJECTION_HINTS[error.reason]}") from None
    check_loadable(certificate)
    return certificate


def check_loadable(certificate: Certificate) -> None:
    """Raise ValueError if a certificate breaks a rule of OpenSSL, such as about weak signatures."""
    try:
        load_pem(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), certificate.chain + certificate.key)
    except ssl.SSLError as error:
        raise ValueError(f"OpenSSL rejects the certificate or its key: {error.reason}") from None
