"""Certificate chains with chosen defects."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import AuthorityInformationAccessOID, NameOID

from smartgw_certs.local import key_to_pem

ISSUER_LINK = x509.AuthorityInformationAccess(
    [
        x509.AccessDescription(
            AuthorityInformationAccessOID.CA_ISSUERS,
            x509.UniformResourceIdentifier("http://ca.example/issuer.crt"),
        )
    ]
)
"""What public CAs put in their certificates."""


@dataclass(frozen=True)
class Issued:
    """A certificate and its key."""

    certificate: x509.Certificate
    key: Any

    @property
    def pem(self) -> str:
        return self.certificate.public_bytes(Encoding.PEM).decode()

    def body(self, *chain: Issued) -> dict[str, Any]:
        """Return the body of an upload, with these certificates after the leaf."""
        pem = "".join(each.pem for each in (self, *chain))
        return {"certificate": pem, "key": key_to_pem(self.key).decode()}


def authority(
    name: str, issuer: Issued | None = None, *extensions: x509.ExtensionType, **options: Any
) -> Issued:
    """Return a root, or an intermediate if it has an issuer."""
    is_ca = x509.BasicConstraints(ca=options.pop("is_ca", True), path_length=None)
    return _issue(name, issuer, (is_ca, *extensions), **{"days": (-900, 900), **options})


def leaf(
    hostname: str, issuer: Issued | None, *extensions: x509.ExtensionType, **options: Any
) -> Issued:
    """Return a server certificate, which is self-signed without an issuer."""
    names = x509.SubjectAlternativeName([x509.DNSName(hostname)])
    return _issue(hostname, issuer, (names, *extensions), **options)


def _issue(
    name: str,
    issuer: Issued | None,
    extensions: tuple[x509.ExtensionType, ...],
    *,
    days: tuple[float, float] = (-1, 60),
    key: Any = None,
) -> Issued:
    """`days` is the validity period, relative to now."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    signer = key if issuer is None else issuer.key
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    start, end = (datetime.now(UTC) + timedelta(days=offset) for offset in days)
    builder = x509.CertificateBuilder(
        issuer_name=subject if issuer is None else issuer.certificate.subject,
        subject_name=subject,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
    )
    builder = builder.not_valid_before(start).not_valid_after(end)
    key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())
    for extension in (*extensions, key_id):
        builder = builder.add_extension(extension, critical=False)
    return Issued(builder.sign(signer, SHA256()), key)
