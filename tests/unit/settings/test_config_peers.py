"""Tests validation of the cluster directory settings."""

from pathlib import Path
from typing import Any

import pytest
from pydantic import ValidationError

from smartgw.cli.config import load_config
from smartgw.settings.load import ConfigError
from smartgw.settings.sections.peers import PeersConfig
from smartgw_hosts import keyfile

BASE = """\
cluster = "eu"
gateway = "gw-1"
host_networks = ["10.0.0.0/8"]
"""


@pytest.mark.parametrize(
    "url",
    [
        "https://api.smart-app.example",
        "https://api.smart-app.example:8443/lists/of.json",
        "http://127.0.0.1:9080",
        "http://localhost:9080",
        "http://10.1.2.3",
        "http://[fd00::1]:80/",
    ],
)
def test_validators_are_urls(url: str) -> None:
    """Validators are polled over HTTPS, or over HTTP at private addresses."""
    assert PeersConfig.model_validate({"validators": [url]}).validators == (url,)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"validators": ["http://api.smart-app.example"]}, "uses unencrypted HTTP"),
        ({"validators": ["http://8.8.8.8"]}, "uses unencrypted HTTP"),
        ({"validators": ["ftp://10.0.0.1"]}, "is not a URL"),
        ({"validators": ["https://user:pass@a.example"]}, "is not a URL"),
        ({"validators": ["https://a.example/ b"]}, "is not a URL"),
        ({"validators": ["https://a.example/\n"]}, "is not a URL"),
        ({"validators": ["https://a.example"] * 2}, "is listed twice"),
        ({"file": "c.json", "validators": ["https://a.example"]}, "combined with peers.file"),
        ({"grace_period": 5}, "not greater than peers.poll_interval"),
        ({"poll_interval": 60}, "not greater than peers.poll_interval"),
        ({"poll_interval": 0}, "greater than 0"),
        ({"url": "x"}, "not permitted"),
    ],
    ids=str,
)
def test_wrong_settings_are_refused(values: dict[str, Any], message: str) -> None:
    """Invalid settings are rejected with an explanation."""
    # The default grace period is also validated against an explicit interval.
    with pytest.raises(ValidationError, match=message):
        PeersConfig.model_validate(values)


def test_a_directory_needs_an_identity(tmp_path: Path) -> None:
    """Peers need a cluster key to verify forwards; the error explains how to
    create one.
    """
    path = tmp_path / "smartgw.toml"
    path.write_text(f'{BASE}[peers]\nfile = "clusters.json"\n')
    with pytest.raises(ConfigError) as caught:
        load_config(path, {})
    (problem,) = caught.value.problems
    assert problem.key == "peers"
    assert problem.line == 4
    assert "smartgw debug keypairs create" in problem.fix
    keyfile.generate(tmp_path / "cluster.seed")
    path.write_text(f'{path.read_text()}[identity]\nseed_file = "cluster.seed"\n')
    settings = load_config(path, {})
    assert settings.peers.file == tmp_path / "clusters.json"


def test_a_gateway_starts_without_its_directory(tmp_path: Path) -> None:
    """A missing directory file is allowed, but a folder at that path is an error."""
    keyfile.generate(tmp_path / "cluster.seed")
    path = tmp_path / "smartgw.toml"
    identity = '[identity]\nseed_file = "cluster.seed"\n'
    path.write_text(f'{BASE}{identity}[peers]\nfile = "clusters.json"\n')
    load_config(path, {})
    (tmp_path / "clusters.json").mkdir()
    with pytest.raises(ConfigError, match="is not a file"):
        load_config(path, {})
