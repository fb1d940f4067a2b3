"""10.2, 11.5: parsing and validation of the token issuer tables."""

import json
import re
from pathlib import Path

import pytest

from smartgw.base.settings.load import ConfigError
from smartgw.commands.config import load_config

HEAD = """\
cluster = "eu-1"
base_domains = ["smart-app.example"]
host_networks = ["10.0.0.0/8"]
[enrollment]
mode = "first-use"
"""
JWKS = {
    "keys": [
        {"kty": "OKP", "crv": "Ed25519", "x": "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"},
    ]
}


def write_config(folder: Path, text: str) -> Path:
    (folder / "keys.json").write_text(json.dumps(JWKS))
    path = folder / "smartgw.toml"
    path.write_text(HEAD + text)
    return path


def load_errors(folder: Path, text: str) -> list[str]:
    """Return the configuration errors without the filename prefix."""
    path = write_config(folder, text)
    with pytest.raises(ConfigError) as caught:
        load_config(path, {})
    return [str(problem).removeprefix(f"{path}:") for problem in caught.value.problems]


def test_issuers_load_with_relative_jwks_paths(
    tmp_path: Path,
) -> None:
    """10.2: an issuer has a JWKS file or URL, grants and an audience."""
    text = """
[[auth.issuer]]
issuer = "https://platform.example"
jwks_file = "keys.json"
roles = ["service", "session"]
[[auth.issuer]]
issuer = "https://id.example"
audience = "apps"
jwks_url = "https://id.example/jwks"
"""
    first, second = load_config(write_config(tmp_path, text), {}).auth.issuer
    assert (first.jwks_file, first.audience) == (tmp_path / "keys.json", "smartgw")
    assert first.roles == ("service", "session")
    assert (second.jwks_url, second.audience) == ("https://id.example/jwks", "apps")
    assert second.roles == ("session",)


def test_issuer_from_the_environment(tmp_path: Path) -> None:
    """11.5: an environment variable holds a list of tables as JSON."""
    issuer = {"issuer": "i", "jwks_url": "http://127.0.0.1:9/jwks"}
    found = load_config(write_config(tmp_path, ""), {"SMARTGW_AUTH__ISSUER": json.dumps([issuer])})
    assert found.auth.issuer[0].jwks_url == "http://127.0.0.1:9/jwks"


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('jwks_file = "none.json"', "No such file or directory"),
        ('jwks_file = "smartgw.toml"', "is not a JWK set"),
        ('jwks_url = "ftp://id.example/"', "11: auth.issuer.jwks_url: 'ftp://id.example/' is not"),
        ('jwks_url = "http://id.example/"', 'write "https://id.example/"'),
        ('jwks_url = "https://u:p@id.example/"', "is not a URL"),
        ('roles = ["admin"]', "11: auth.issuer.roles: 'admin' is not an allowed value"),
        ("roles = []", "11: auth.issuer.roles: is empty"),
        ('jwk_url = "https://id.example/"', "did you mean auth.issuer.jwks_url"),
        ("", "9: auth.issuer.jwks_url: is required unless jwks_file is set"),
    ],
)
def test_error_points_to_the_invalid_table(tmp_path: Path, line: str, message: str) -> None:
    """11.5: the error names the file, line, key, problem and fix."""
    first = '[[auth.issuer]]\nissuer = "a"\njwks_file = "keys.json"\n'
    text = f'{first}[[auth.issuer]]\nissuer = "b"\n{line}'
    found = "\n".join(load_errors(tmp_path, text))
    assert message in found
    assert re.search(rf"^{11 if line else 9}: auth\.issuer\.", found, re.MULTILINE)


def test_duplicate_issuers_and_key_sources_are_rejected(tmp_path: Path) -> None:
    """11.5: duplicate issuers and key sources are rejected."""
    table = '[[auth.issuer]]\nissuer = "a"\njwks_file = "keys.json"\n'
    assert "is listed twice" in load_errors(tmp_path, table + table)[0]
    both = table + 'jwks_url = "https://id.example/"\n'
    assert "cannot be combined with jwks_file" in load_errors(tmp_path, both)[0]
