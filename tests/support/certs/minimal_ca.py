"""A private CA that sets only the extensions that curl requires."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

NAME = "localhost"


def private_ca(folder: Path, *, is_ca: bool = True, days: int = 1) -> str:
    """Write `ca.pem` and `server.pem` without key usages or key identifiers. Return the former."""
    ca_key, key = Ed25519PrivateKey.generate(), Ed25519PrivateKey.generate()
    now = datetime.now(UTC)

    def sign(subject: str, owner: Ed25519PrivateKey, extension: x509.ExtensionType) -> bytes:
        builder = x509.CertificateBuilder(
            issuer_name=x509.Name.from_rfc4514_string("CN=ca"),
            subject_name=x509.Name.from_rfc4514_string(f"CN={subject}"),
            public_key=owner.public_key(),
            serial_number=x509.random_serial_number(),
        )
        builder = builder.not_valid_before(now - timedelta(2)).add_extension(extension, False)
        certificate = builder.not_valid_after(now + timedelta(days)).sign(ca_key, None)
        return certificate.public_bytes(Encoding.PEM)

    ca = sign("ca", ca_key, x509.BasicConstraints(is_ca, None))
    leaf = sign(NAME, key, x509.SubjectAlternativeName([x509.DNSName(NAME)]))
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (folder / "ca.pem").write_bytes(ca)
    (folder / "server.pem").write_bytes(leaf + private)
    return ca.decode()
