"""Keys that only OpenSSL creates."""

import ssl
import subprocess

import pytest

from smartgw_certs.checks import load_certificate


@pytest.mark.needs("openssl")
def test_an_rsa_pss_key_still_matches_its_certificate(tmp_path):
    command = "openssl req -x509 -newkey rsa-pss -nodes -keyout key.pem -out chain.pem -subj /CN=a"
    options = ["-pkeyopt", "rsa_keygen_bits:2048", "-addext", "subjectAltName=DNS:a.example"]
    subprocess.run([*command.split(), *options], cwd=tmp_path, check=True, capture_output=True)
    chain, key = ((tmp_path / name).read_bytes() for name in ("chain.pem", "key.pem"))
    loaded = load_certificate(chain, key, 0, ignore_validity=True)
    (path := tmp_path / "loaded.pem").write_bytes(loaded.chain + loaded.key)
    ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(path)  # raises if they differ
