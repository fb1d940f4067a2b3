"""A new machine's configuration and preflight checks."""

import json
import os
import shutil
import socket
import time
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

import pytest

from smartgw.cli.config import load_config
from smartgw.cli.main import main
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import new_accounts
from smartgw.features.gateways.local.status import explain_departure
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Cluster, Installation, Ports
from smartgw.features.hosts.settings import TunnelsConfig
from smartgw.machine.cli.create import create_first_machine
from smartgw.machine.overrides import MembershipOverrides
from smartgw.machine.supervisor.cluster_list import render_cluster_list
from smartgw.machine.supervisor.config import read_initial_settings
from smartgw.machine.supervisor.credentials import write_credentials
from smartgw.machine.supervisor.plan import MachinePlan
from smartgw.machine.supervisor.uninstall import uninstall
from smartgw.machine.supervisor.upgrade import UpgradeRequest
from smartgw.settings.gateway import Settings
from smartgw.settings.load import combine
from smartgw_hosts.ownership.clusters import parse
from smartgw_hosts.protocol.addresses import format_authority
from smartgw_hosts.protocol.identity import Identity
from tests.support.machines.installation import DOMAIN, InstalledMachine

METADATA_SERVICES = ("169.254.169.254", "100.100.100.200", "168.63.129.16", "fd00:ec2::254")


@pytest.fixture
def tmp_path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory whose path is short enough for the Unix sockets of a machine."""
    return tmp_path_factory.mktemp("m")


def _create(directory: MachineDirectory, plan: MachinePlan) -> Membership:
    account, system = new_accounts()
    installation = Installation(
        id="test", domain=DOMAIN, nats_account=account, nats_system_account=system
    )
    return create_first_machine(directory, plan, installation, cluster="east")


def _settings(folder: Path, address: str, public_address: str) -> Settings:
    directory = MachineDirectory(folder / 'a "quoted" é')
    membership = _create(
        directory, MachinePlan(id="gw-1", address=address, public_address=public_address)
    )
    write_credentials(directory, membership, membership.machines[0], now=time.time())
    directory.cluster_directory.write_text(render_cluster_list(membership))
    return combine(load_config(directory.config, {}), read_initial_settings(directory), reveal=str)


@pytest.mark.parametrize(
    ("address", "neighbor"),
    [
        ("10.1.2.3", "192.168.7.7"),
        ("100.70.1.2", "100.127.9.9"),
        ("198.18.0.2", "198.18.0.9"),
        ("fd12:3456:789a::2", "fd12:3456:789a:1::9"),
        ("93.184.216.34", "172.16.0.9"),
    ],
)
def test_hosts_may_be_nearby_but_never_on_loopback_or_metadata(
    tmp_path: Path, address: str, neighbor: str
) -> None:
    settings = _settings(tmp_path, address, address)

    def is_allowed(text: str) -> bool:
        return any(ip_address(text) in network for network in settings.host_networks)

    assert is_allowed(neighbor)
    assert not any(map(is_allowed, ("127.0.0.1", "::1", "93.184.216.35", *METADATA_SERVICES)))
    assert settings.section(TunnelsConfig).url == f"https://{format_authority(address, 443)}"


def test_a_machine_behind_nat_is_dialed_at_its_public_address(tmp_path: Path) -> None:
    settings = _settings(tmp_path, "10.0.0.5", "93.184.216.34")
    tunnels = settings.section(TunnelsConfig)
    assert tunnels.url == "https://93.184.216.34:443"
    assert tunnels.server_names == ("93.184.216.34", "10.0.0.5")
    assert settings.listen.internal == "127.0.0.1:9080"
    assert settings.hostnames == (f"api.{DOMAIN}",)


def test_only_active_machines_are_in_the_cluster_directory(tmp_path: Path) -> None:
    plan = MachinePlan(id="gw-1", address="10.0.0.1", public_address="93.184.216.34")
    membership = _create(MachineDirectory(tmp_path), plan)
    first = membership.machines[0]
    west = Cluster(id="west", keys=(Identity.from_seed(bytes(32)).public_key.text,))
    membership = replace(
        membership,
        clusters=(*membership.clusters, west),
        machines=(
            first,
            replace(first, id="gw-2", address="fd00::2"),
            replace(first, id="gw-3", address="10.0.0.3", state="leaving"),
            replace(first, id="gw-4", address="10.0.0.4", cluster="west", state="joining"),
        ),
    )
    text = render_cluster_list(membership)
    parse(text.encode(), strict=True)
    assert [(entry["id"], entry["gateways"]) for entry in json.loads(text)["clusters"]] == [
        ("east", ["https://10.0.0.1:8443", "https://[fd00::2]:8443"])
    ]


def test_a_failed_check_names_the_fix_and_changes_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = InstalledMachine(tmp_path)
    ports = machine.ports

    def error(*options: str) -> str:
        before = sorted(tmp_path.rglob("*"))
        assert main(["init", "--domain", DOMAIN, *machine.options, *options]) == 1
        assert sorted(tmp_path.rglob("*")) == before
        return capsys.readouterr().err

    with socket.create_server(("127.0.0.1", ports.nats)):
        assert "choose another port with --port nats=N" in error()
    assert "http and peers are both" in error("--port", f"peers={ports.http}")
    assert "198.51.100.9 is not an address of this machine" in error("--address", "198.51.100.9")
    assert "contains no PEM certificates" in error("--acme-ca", __file__)
    assert "too long" in error("--dir", str(tmp_path / ("x" * 100)))
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: 86_400.0)
        assert "timedatectl set-ntp" in error()
    with monkeypatch.context() as patch:
        full = shutil.disk_usage(tmp_path)._replace(free=1 << 20)
        patch.setattr(shutil, "disk_usage", lambda _: full)
        assert "only 1 MiB are free" in error()
    with monkeypatch.context() as patch:
        patch.setattr(os, "geteuid", lambda: tmp_path.stat().st_uid + 1)
        assert "belongs to another user" in error("--dir", str(tmp_path))
    tmp_path.chmod(0o1777)
    assert "every user can write" in error("--dir", str(tmp_path))
    tmp_path.chmod(0o700)
    (tmp_path / "smartgw.toml").write_text("# written by hand\n")
    assert "would be overwritten" in error("--dir", str(tmp_path))


def test_deleting_the_installation_requires_its_domain(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = MachineDirectory(tmp_path / "machine")
    plan = MachinePlan(id="gw-1", address="10.0.0.1", public_address="10.0.0.1", ports=Ports())
    _create(directory, plan)
    leave = ["gateways", "leave", "--dir", str(directory.root)]
    for options in ([], ["--force"], ["--force", "--delete-installation", "other.test"]):
        assert main([*leave, *options]) == 1
        assert DOMAIN in capsys.readouterr().err
        assert directory.cluster_key.exists()
    assert main([*leave, "--delete-installation", DOMAIN]) == 0
    assert not directory.keys.exists()


def test_a_deleted_installation_offers_no_way_to_rejoin(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`smartgw run` explains why it stops while the files are still there."""
    directory = MachineDirectory(tmp_path / "machine")
    plan = MachinePlan(id="gw-1", address="10.0.0.1", public_address="10.0.0.1", ports=Ports())
    _create(directory, plan)
    explanations = []
    monkeypatch.setattr(
        "smartgw.machine.supervisor.systemd.remove",
        lambda _: explanations.append(explain_departure(directory)),
    )
    options = ["--dir", str(directory.root), "--delete-installation", DOMAIN]
    assert main(["gateways", "leave", *options]) == 0
    (explanation,) = explanations
    assert "smartgw init" in explanation
    assert "invite" not in explanation


def test_commands_follow_no_link_that_the_service_user_planted(tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    directory = MachineDirectory(tmp_path / "machine")
    plan = MachinePlan(id="gw-1", address="10.0.0.1", public_address="10.0.0.1", ports=Ports())
    (machine,) = _create(directory, plan).machines
    for folder in (directory.run, directory.managed):
        shutil.rmtree(folder)
        folder.symlink_to(outside)
    with pytest.raises(NotADirectoryError):
        UpgradeRequest(id="1", python="python").send(directory)
    with pytest.raises(NotADirectoryError):
        MembershipOverrides(directory).mark_removed(machine)
    directory.run.unlink()
    directory.managed.unlink()
    directory.left.symlink_to(outside / "nologin")
    uninstall(directory)
    assert not list(outside.iterdir())


def test_root_does_not_run_plugins_that_another_user_configured(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    marker = tmp_path / "ran"
    (tmp_path / "plugin.py").write_text(f"open({str(marker)!r}, 'w')\ndef response(_): pass\n")
    config = tmp_path / "smartgw.toml"
    config.write_text('cluster = "east"\nhost_networks = ["10.0.0.0/8"]\n[plugins]\ndir = "."\n')
    assert main(["config", "check", "--config", str(config)]) == 0
    marker.unlink()

    if os.geteuid() == 0:
        os.chown(tmp_path, 12_345, -1)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.delenv("SUDO_UID", raising=False)
    assert main(["config", "check", "--config", str(config)]) == 0
    assert "plugins were not run" in capsys.readouterr().out
    assert not marker.exists()
