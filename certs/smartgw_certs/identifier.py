"""Computes the certificate ID used by ACME Renewal Information (RFC 9773 4.1)."""

from base64 import urlsafe_b64encode

from cryptography import x509


def identifier(chain: bytes) -> str:
    """Return the ID of the first certificate in a PEM chain.

    The first part of the ID is empty if the certificate has no authority key identifier.
    """
    certificate = x509.load_pem_x509_certificate(chain)
    try:
        extension = certificate.extensions.get_extension_for_class(
            x509.AuthorityKeyIdentifier
        ).value
        issuer_key_id = extension.key_identifier or b""
    except x509.ExtensionNotFound:
        issuer_key_id = b""
    number = certificate.serial_number
    # Leave room for the sign bit, as DER does.
    serial = number.to_bytes(number.bit_length() // 8 + 1, "big")
    return ".".join(
        urlsafe_b64encode(part).rstrip(b"=").decode() for part in (issuer_key_id, serial)
    )
