"""`smartgw config check` prints every error, or a short summary."""

import json
from pathlib import Path

import pytest

from smartgw.cli import main
from smartgw_hosts import keyfile
from tests.support.services.directory_server import entry, list_text

VALID_CONFIG = """\
cluster = "eu-1"
host_networks = ["10.0.0.0/8"]
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """Return a valid configuration file."""
    (tmp_path / "smartgw.toml").write_text(VALID_CONFIG)
    return tmp_path / "smartgw.toml"


def test_a_valid_configuration_prints_a_summary(
    file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The command exits with code 0 and prints a summary for the operator to review."""
    assert main.main(["config", "check", "--config", str(file)]) == 0
    out = capsys.readouterr().out
    assert "of cluster eu-1" in out
    assert "10.0.0.0/8" in out


def test_the_summary_has_every_listener_and_service(
    file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The summary includes HTTPS, peer connections, DNS and Redis."""
    keyfile.generate(file.parent / "cluster.seed")
    file.write_text(
        VALID_CONFIG + '[listen]\nhttps = ["0.0.0.0:443"]\npeers = "0.0.0.0:8443"\n'
        '[identity]\nseed_file = "cluster.seed"\n'
        '[dns]\nlisten = ["127.0.0.1:53"]\n'
        '[redis]\nservers = ["valkey://10.0.0.5:6379"]\n'
        '[encryption]\nkey_file = "cluster.seed"\n'
    )
    assert main.main(["config", "check", "--config", str(file)]) == 0
    out = capsys.readouterr().out
    for expected in (
        "https 0.0.0.0:443",
        "peers 0.0.0.0:8443",
        "dns 127.0.0.1:53",
        "10.0.0.5:6379",
    ):
        assert expected in out


@pytest.mark.parametrize("address", ["0.0.0.0:8082", "[::]:8082", "[0::0]:8082"])
def test_a_wildcard_private_listener_is_rejected(
    file: Path, capsys: pytest.CaptureFixture[str], address: str
) -> None:
    """Every client of `listen.private` is trusted, so it belongs on a private network."""
    file.write_text(VALID_CONFIG + f'[listen]\nprivate = ["{address}"]\n')
    assert main.main(["config", "check", "--config", str(file)]) == 1
    assert "without a credential" in capsys.readouterr().out


def test_an_invalid_configuration_lists_every_error(
    file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Each error has a file, line, key, message and fix. The exit code is 1."""
    file.write_text(VALID_CONFIG + "[processes]\ndrain_timeout = 0\n[limits]\nhaeders = 1\n")
    assert main.main(["config", "check", "--config", str(file)]) == 1
    captured = capsys.readouterr()
    assert captured.out.splitlines() == [
        (f"{file}:4: processes.drain_timeout: 0 is not greater than 0; write drain_timeout = 5.0"),
        (
            f"{file}:6: limits.haeders: is not a known setting; did you mean limits.headers? "
            "Otherwise, remove it"
        ),
    ]
    assert captured.err == "2 problems\n"


def test_json(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """--json prints the same information as JSON."""
    assert main.main(["config", "check", "--json", "--config", str(file)]) == 0
    good = json.loads(capsys.readouterr().out)
    assert (good["ok"], good["problems"]) == (True, [])
    assert good["settings"]["host_networks"] == ["10.0.0.0/8"]
    file.write_text(VALID_CONFIG.replace("eu-1", "eu.1"))
    assert main.main(["config", "check", "--json", "--config", str(file)]) == 1
    bad = json.loads(capsys.readouterr().out)
    [problem] = bad["problems"]
    assert (problem["source"], problem["key"], problem["line"]) == (str(file), "cluster", 1)


def test_serve_refuses_what_check_refuses(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """An invalid configuration is rejected at startup."""
    file.write_text(VALID_CONFIG.replace("eu-1", "eu.1"))
    assert main.main(["serve", "--config", str(file)]) == 1
    assert f"{file}:1: cluster: 'eu.1' is not a valid ID" in capsys.readouterr().err


def test_the_cluster_list_is_validated(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A missing file is not an error, because the gateway can serve without it."""
    folder = file.parent
    key = keyfile.generate(folder / "cluster.seed").public_key
    extra_config = '[identity]\nseed_file = "cluster.seed"\n[peers]\nfile = "clusters.json"\n'
    file.write_text(VALID_CONFIG + extra_config)
    cluster_file = folder / "clusters.json"

    def check() -> tuple[int, str]:
        code = main.main(["config", "check", "--config", str(file)])
        return code, capsys.readouterr().out

    code, out = check()
    assert code == 0
    assert "No such file or directory; running standalone until the file exists" in out
    cluster_file.write_bytes(list_text(entry("eu-1", 1, keys=[key.text]), "us-1"))
    code, out = check()
    assert code == 0
    assert f"{cluster_file}: eu-1, us-1; hash " in out
    assert "WARNING" not in out
    cluster_file.write_bytes(list_text("eu-1", "us-1"))
    code, out = check()
    assert code == 0
    assert f"it does not list our key, {key.text}" in out
    cluster_file.write_bytes(list_text("eu-1", "eu-1"))
    code, out = check()
    assert code == 1
    assert out.startswith(f"{cluster_file}: the id eu-1 appears twice")


def test_validators_are_named(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The summary names the source of the cluster list without querying it."""
    keyfile.generate(file.parent / "cluster.seed")
    extra_config = (
        '[peers]\nvalidators = ["https://a.example"]\n[identity]\nseed_file = "cluster.seed"\n'
    )
    file.write_text(VALID_CONFIG + extra_config)
    assert main.main(["config", "check", "--config", str(file)]) == 0
    assert "clusters   from https://a.example" in capsys.readouterr().out


def test_plugins_get_a_test_run(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Each Python plugin runs once, and a failure is reported as an error."""
    folder = file.parent / "plugins"
    folder.mkdir()
    file.write_text(VALID_CONFIG + f'[plugins]\ndir = "{folder}"\n')
    (folder / "a.py").write_text("def before_request(request): return request.settings['x']")
    assert main.main(["config", "check", "--config", str(file)]) == 0
    expected = "a.py: before_request; test run without settings: KeyError: 'x'"
    assert expected in capsys.readouterr().out
    (folder / "b.py").write_text("def befor_request(request): pass")
    assert main.main(["config", "check", "--config", str(file)]) == 1
    assert "define before_request, response or error" in capsys.readouterr().out
