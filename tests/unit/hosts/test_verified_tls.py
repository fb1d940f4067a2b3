"""Servers whose private CA sets only the extensions that curl requires."""

import ssl
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from smartgw_hosts.text import trusting
from smartgw_hosts.verified_tls import verified_tls

NAME = "app.internal"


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


def shake_hands(context: ssl.SSLContext, folder: Path, name: str = NAME) -> None:
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(folder / "server.pem")
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = context.wrap_bio(down, up, server_hostname=name)
    for side in (client, serving.wrap_bio(up, down, server_side=True)):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    client.do_handshake()


def test_a_minimal_ca_is_trusted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shake_hands(verified_tls(cadata=private_ca(tmp_path)), tmp_path)
    shake_hands(trusting(tmp_path / "ca.pem"), tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    shake_hands(verified_tls(), tmp_path)


def test_invalid_certificates_are_refused(tmp_path: Path) -> None:
    context = verified_tls(cadata=private_ca(tmp_path))
    with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
        shake_hands(context, tmp_path, "other.internal")
    private_ca(tmp_path)
    with pytest.raises(ssl.SSLCertVerificationError, match="signature failure"):
        shake_hands(context, tmp_path)
    with pytest.raises(ssl.SSLCertVerificationError, match="invalid CA"):
        shake_hands(verified_tls(cadata=private_ca(tmp_path, is_ca=False)), tmp_path)
    with pytest.raises(ssl.SSLCertVerificationError, match="expired"):
        shake_hands(verified_tls(cadata=private_ca(tmp_path, days=-1)), tmp_path)
