"""`smartgw debug keypairs create` makes a host's key and the entry that enrolls it."""

import json
import stat
import tomllib
from pathlib import Path

import pytest

from smartgw.cli import main
from smartgw_hosts import keyfile
from smartgw_hosts.ownership import clusters
from tests.support.hosts.enrollment import printed_enrollment


def test_makes_a_private_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The seed file is readable only by its owner, and the seed is never printed."""
    path = tmp_path / "host.seed"
    assert main.main(["debug", "keypairs", "create", str(path)]) == 0
    out = capsys.readouterr().out
    key = keyfile.load(path).public_key
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert key.text in out
    assert key.key_id in out
    assert path.read_text().strip().partition(":")[2] not in out


def test_encryption_key_prints_a_config_snippet(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Encryption key prints a config snippet."""
    path = tmp_path / "vault.seed"
    assert main.main(["debug", "keypairs", "create", "--encryption", str(path)]) == 0
    lines = capsys.readouterr().out.partition("[encryption]")[2]
    assert tomllib.loads(lines) == {"key_file": str(path)}


def test_makes_the_folder(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A missing directory is created as private, and an existing one is unchanged."""
    path = tmp_path / "host" / "keys" / "a.seed"
    assert main.main(["debug", "keypairs", "create", str(path)]) == 0
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
    path.parent.chmod(0o750)
    assert main.main(["debug", "keypairs", "create", str(path.with_name("b.seed"))]) == 0
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o750


@pytest.mark.parametrize("subpath", ["", "folder/"])
def test_a_folder_that_cannot_be_made(
    tmp_path: Path, subpath: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """A file in place of the directory produces a one-line error and exit code 1."""
    (tmp_path / "file").touch()
    assert main.main(["debug", "keypairs", "create", f"{tmp_path}/file/{subpath}host.seed"]) == 1
    stderr = capsys.readouterr().err
    assert "cannot create the directory" in stderr
    assert stderr.count("\n") == 1


def test_never_overwrites(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """An existing file is refused with one line, exit code 1, and left as it is."""
    path = tmp_path / "host.seed"
    path.write_text("precious")
    assert main.main(["debug", "keypairs", "create", str(path)]) == 1
    assert path.read_text() == "precious"
    assert capsys.readouterr().err.count("\n") == 1


def test_enrollment_command_is_ready_to_paste(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The printed command is valid for any app ID."""
    path = tmp_path / "host.seed"
    entry = ["--host", "shop-1", "--cluster", "eu-1", "--app", 'sh"op\\', "--app", "bü-*😀"]
    assert main.main(["debug", "keypairs", "create", str(path), *entry]) == 0
    printed = capsys.readouterr().out
    found = printed_enrollment(printed)
    assert (found.host_id, found.cluster) == ("shop-1", "eu-1")
    assert found.apps == ('sh"op\\', "bü-*😀")
    assert found.key == keyfile.load(path).public_key


def test_cluster_key_prints_config_snippets(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The output is valid gateway and cluster list configuration."""
    path = tmp_path / "cluster.seed"
    assert main.main(["debug", "keypairs", "create", str(path), "--cluster", "eu-1"]) == 0
    printed = capsys.readouterr().out
    keys = json.loads("{" + next(line for line in printed.splitlines() if '"keys"' in line) + "}")
    entry = {"id": "eu-1", "gateways": ["https://gw.example"], "state": "active", **keys}
    listed = clusters.parse(json.dumps({"clusters": [entry]}).encode())
    assert listed.clusters[0].keys == (keyfile.load(path).public_key,)
    settings = tomllib.loads(printed[printed.index("[identity]") :])
    assert settings == {"identity": {"seed_file": str(path)}}
    assert "enroll" not in printed


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([], ["smartgw hosts enroll ID --app APP --key ", "a.seed --cluster ID\n"]),
        (["--host", "h"], ["keypairs show` and add --app APP and --cluster ID."]),
        (["--app", "a", "--cluster", "c"], ["keypairs show` and add --host ID."]),
    ],
)
def test_hint_matches_the_key_type(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], arguments: list[str], expected: list[str]
) -> None:
    """The hint names missing options, or lists the choices if none are given."""
    assert main.main(["debug", "keypairs", "create", str(tmp_path / "a.seed"), *arguments]) == 0
    printed = capsys.readouterr().out
    assert [text in printed for text in expected] == [True] * len(expected)


def test_json_and_show(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """--json everywhere; `show` prints an existing file's public key again."""
    path = tmp_path / "host.seed"
    assert main.main(["debug", "keypairs", "create", "--json", str(path)]) == 0
    created = json.loads(capsys.readouterr().out)
    assert main.main(["debug", "keypairs", "show", "--json", str(path)]) == 0
    assert json.loads(capsys.readouterr().out) == created
    assert created["public_key"] == keyfile.load(path).public_key.text


@pytest.mark.parametrize("option", [("--host", "a.b"), ("--cluster", ">"), ("--app", "a\nb")])
def test_invalid_ids_create_no_key(
    tmp_path: Path, option: tuple[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    """A usage error exits with 2 and leaves no file behind."""
    with pytest.raises(SystemExit) as exc_info:
        main.main(["debug", "keypairs", "create", str(tmp_path / "host.seed"), *option])
    assert exc_info.value.code == 2
    assert option[0] in capsys.readouterr().err
    assert not list(tmp_path.iterdir())
