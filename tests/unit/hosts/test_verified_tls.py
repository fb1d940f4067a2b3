"""Servers whose private CA sets only the extensions that curl requires."""

import ssl
from contextlib import suppress
from pathlib import Path

import pytest

from smartgw_hosts.text import trusting
from smartgw_hosts.verified_tls import verified_tls
from tests.support.certs.minimal_ca import NAME, private_ca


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
