"""Tests validation of the certificate settings."""

from pathlib import Path

import pytest

from smartgw.cli.config import load_config
from smartgw.settings.load import ConfigError
from tests.support.clients.tls import write_certificate
from tests.support.samples.settings import combined_settings

BASE = 'cluster = "c"\nhost_networks = ["10.0.0.0/8"]\n'


def load_errors(folder: Path, text: str) -> str:
    """Load the text as a configuration and return its errors, or "" if it is valid."""
    path = folder / "smartgw.toml"
    path.write_text(BASE + "[state]\nbucket = 'b'\n" + text)
    try:
        load_config(path, {})
    except ConfigError as error:
        return "\n".join(
            f"{problem.key}: {problem.fault}; {problem.fix}" for problem in error.problems
        )
    return ""


def test_a_certificate_and_its_key(tmp_path: Path) -> None:
    """A certificate needs two files, and the key file must be private."""
    files = write_certificate(tmp_path)
    text = "[listen]\nhttps = ['0.0.0.0:443']\n[[certs.files]]\ncertificate = {!r}\nkey = {!r}\n"
    assert load_errors(tmp_path, text.format(*files.values())) == ""
    Path(files["key"]).chmod(0o644)
    assert "is accessible to other users; run: chmod 640" in load_errors(
        tmp_path, text.format(*files.values())
    )
    Path(files["key"]).chmod(0o600)
    other = write_certificate(tmp_path, "other")
    wrong = load_errors(tmp_path, text.format(files["certificate"], other["key"]))
    assert "certs.files.certificate: " in wrong
    assert "the private key does not match the certificate; provide the private key" in wrong


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[listen]\nhttps = ['0.0.0.0:8080']", "is already used by listen.http; use another port"),
        (
            "[listen]\nhttps = ['1.2.3.4:9080']\ninternal = '0.0.0.0:9080'",
            "already used by listen.https",
        ),
    ],
)
def test_invalid_settings_are_rejected_at_startup(tmp_path: Path, text: str, message: str) -> None:
    """Invalid settings are rejected at startup."""
    assert message in load_errors(tmp_path, text)


@pytest.mark.parametrize(
    ("key", "value"),
    [("certs.hsts_max_age", -1), ("certs.redirect_port", 70_000), ("acme.directories", ["local"])],
)
def test_shared_settings_that_cannot_work_are_rejected(key: str, value: object) -> None:
    with pytest.raises(ConfigError, match=key):
        combined_settings({"listen.https": ["0.0.0.0:443"], key: value})
