"""Settings of certificates: each fault has its line, its key and a remedy (contract 11.5, 9.7)."""

from pathlib import Path

import pytest

from smartgw.base.settings.load import ConfigError
from smartgw.commands.config import load_config
from tests.support.tls import write_certificate

BASE = 'cluster = "c"\nbase_domains = ["a.test"]\nhost_networks = ["10.0.0.0/8"]\n'


def faults(folder: Path, text: str) -> str:
    """What `load` says of a file with this text, "" when it takes it."""
    path = folder / "smartgw.toml"
    path.write_text(BASE + "[state]\nbucket = 'b'\n" + text)
    try:
        load_config(path, {})
    except ConfigError as error:
        return "\n".join(f"{one.key}: {one.fault}; {one.remedy}" for one in error.problems)
    return ""


def test_a_certificate_and_its_key(tmp_path: Path) -> None:
    """9.4: two files for each, of which only the system's own may read the key."""
    files = write_certificate(tmp_path)
    text = "[listen]\nhttps = ['0.0.0.0:443']\n[[certs.files]]\ncertificate = {!r}\nkey = {!r}\n"
    assert faults(tmp_path, text.format(*files.values())) == ""
    Path(files["key"]).chmod(0o644)
    assert "is accessible to other users; run: chmod 640" in faults(
        tmp_path, text.format(*files.values())
    )
    Path(files["key"]).chmod(0o600)
    other = write_certificate(tmp_path, "other")
    wrong = faults(tmp_path, text.format(files["certificate"], other["key"]))
    assert "certs.files.certificate: " in wrong
    assert "the private key does not match the certificate; provide the private key" in wrong


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("[listen]\nhttps = ['0.0.0.0:443']", "certs.files: is missing, and without"),
        ("[listen]\nhttps = ['0.0.0.0:8080']", "is already used by listen.http; use another port"),
        (
            "[listen]\nhttps = ['1.2.3.4:9080']\ninternal = '0.0.0.0:9080'",
            "already used by listen.https",
        ),
        ("[certs]\nhsts_max_age = -1", "certs.hsts_max_age"),
        ("[certs]\nredirect_port = 70000", "certs.redirect_port"),
    ],
)
def test_what_cannot_be(tmp_path: Path, text: str, said: str) -> None:
    """11.5: refused at the start, with what would be right."""
    assert said in faults(tmp_path, text)
