"""How commands discover the local gateway, and which sources they distrust."""

import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from smartgw.base.os.scratch import ENDPOINT_FILE, ScratchFolder, folders_in_use
from smartgw.cli.main import main
from smartgw.client import local_gateway
from smartgw.client.errors import CommandError
from smartgw_hosts.files import write_atomic

DEFAULT = "127.0.0.1:9080"
Publish = Callable[..., Path]


@pytest.fixture
def publish(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Publish]:
    """Yield a function that publishes an address as a running gateway does."""
    monkeypatch.setattr("smartgw.base.os.scratch.folders_in_use", folders_in_use)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(local_gateway, "SYSTEM_CONFIG", tmp_path / "smartgw.toml")
    for name in ("SMARTGW_CONFIG", "SMARTGW_LISTEN__INTERNAL", "SUDO_UID"):
        monkeypatch.delenv(name, raising=False)
    with ExitStack() as stack:

        def publish(address: str, installation: str = "ours") -> Path:
            folder = stack.enter_context(ScratchFolder()).path
            write_atomic(folder / ENDPOINT_FILE, f"{address} {installation}")
            return folder

        yield publish


def test_running_gateways(publish: Publish) -> None:
    assert local_gateway.find(DEFAULT) == DEFAULT
    publish("127.0.0.2:9080")
    publish("127.0.0.2:9080")  # the other process of a handover
    assert local_gateway.find(DEFAULT) == "127.0.0.2:9080"
    publish("192.0.2.1:9080", "other")  # in another network namespace
    publish("127.0.0.3:9080")
    assert local_gateway.find(DEFAULT) == "127.0.0.2:9080"
    with pytest.raises(CommandError, match=r"--endpoint: 127.0.0.2:9080, 127.0.0.3:9080"):
        local_gateway.find(DEFAULT, exact=True)
    publish("127.0.0.4:9080", "other")
    with pytest.raises(CommandError, match="several gateways"):
        local_gateway.find(DEFAULT)
    publish("0.0.0.0:9080")
    assert local_gateway.find(DEFAULT) == DEFAULT


@pytest.mark.parametrize(
    "command",
    [
        "gateways drain",
        "gateways cluster-keys",
        "hosts revoke shop-1",
        "invite host --app shop",
    ],
)
def test_commands_about_one_cluster_do_not_pick_a_gateway(
    publish: Publish,
    command: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Cluster-specific commands do not pick a gateway, since it may be in another cluster."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SMARTGW_ENDPOINT", raising=False)
    publish("127.0.0.2:1")
    publish("127.0.0.3:1")
    assert main(command.split()) == 1
    assert "several gateways run" in capsys.readouterr().err


def test_the_address_of_a_killed_gateway_is_ignored(publish: Publish) -> None:
    """A killed gateway's address is ignored, because another user may now have its port."""
    lock = publish("127.0.0.2:9080") / "lock"
    lock.unlink()
    lock.touch()
    assert local_gateway.find(DEFAULT) == DEFAULT


def test_folders_that_others_control_are_ignored(
    publish: Publish, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = publish("127.6.6.6:9080")
    folder.chmod(0o777)
    assert local_gateway.find(DEFAULT) == DEFAULT
    folder.chmod(0o700)
    other_user = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other_user)
    assert local_gateway.find(DEFAULT) == DEFAULT


def test_configuration_files(publish: Publish, monkeypatch: pytest.MonkeyPatch) -> None:
    system = local_gateway.SYSTEM_CONFIG
    system.write_text('[listen]\ninternal = "127.0.0.2:9080"')
    system.chmod(0o644)
    assert local_gateway.find(DEFAULT) == "127.0.0.2:9080"
    system.chmod(0o666)
    assert local_gateway.find(DEFAULT) == DEFAULT
    publish("127.0.0.3:9080")
    monkeypatch.setenv("SMARTGW_CONFIG", str(system))
    assert local_gateway.find(DEFAULT) == "127.0.0.2:9080"
    system.unlink()
    with pytest.raises(CommandError, match="SMARTGW_CONFIG"):
        local_gateway.find(DEFAULT)
