"""Follows docs/operations/upgrade-and-backup.md under systemd, with the real installer."""

import shutil

import pytest

from smartgw.features.gateways.local.directory import MachineDirectory
from tests.support.guides.guide_packages import (
    add_clone,
    download_dependencies,
    install_package,
    turn_off_compiling,
)
from tests.support.guides.reader import EXTERNAL_MARKS, Command, Guide, Operator, follow
from tests.support.machines.internet import INSTALL_TIMEOUT, SystemdMachine

pytestmark = [*EXTERNAL_MARKS, pytest.mark.needs("systemd-analyze")]

SHOP = "shop.apps.example.com"


@pytest.mark.timeout(1800)
def test_an_installation_is_upgraded_restored_and_rebuilt(
    operator: Operator, tmp_path_factory: pytest.TempPathFactory
) -> None:
    gateway = operator.internet.add_systemd_machine("gw-1")
    host = operator.internet.add_systemd_machine("shop-1")
    replacement = operator.internet.add_systemd_machine("gw-4")
    install_package(operator, replacement.name)
    dependencies = download_dependencies(tmp_path_factory.mktemp("index"))
    for machine in (gateway, host):
        add_clone(machine, dependencies)
    turn_off_compiling(gateway)
    operator.type("gw-1", "./install init --domain apps.example.com --cluster east")
    host.start("umask 077 && ./install --role host").finish(INSTALL_TIMEOUT)
    operator.connect_app("shop", "shop-1", "--install")

    with follow("operations/upgrade-and-backup.md") as guide:
        back_up(operator, guide)
        old = gateway.run("smartgw version").split()[1]
        for machine in (gateway, host):
            machine.run(f"sed -i 's/^version = .*/version = \"{old}.1\"/' pyproject.toml")
        switch_to(f"{old}.1", gateway, operator, guide.next("./install"))
        operator.repeat(guide.next("smartgw status"), "gw-1")
        for version in (f"{old}.1", old):
            operator.run(guide.next("install"))
            assert f"/{version}-" in host.run("pgrep -af 'smartgw [h]ost'")
            operator.wait_until_served({SHOP: "shop-1"})
        operator.type("gw-1", "smartgw apps create after-upgrade")
        switch_to(old, gateway, operator, guide.next("--rollback"))
        rotate(operator, guide)
        restore(operator, guide)
        rebuild(operator, guide)

    host.run(host.run("! /opt/smartgw/install --uninstall").splitlines()[-1])
    host.run("/opt/smartgw/install --uninstall")
    assert host.run("find /opt /usr/local/bin -name '*smartgw*'") == ""


def back_up(operator: Operator, guide: Guide) -> None:
    operator.run(guide.next("smartgw backup create"))
    operator.run(guide.next("backup verify"))
    job = guide.file("/etc/cron.d/smartgw-backup").partition(" root ")[2]
    operator.run(Command(job.replace(r"\%", "%"), "gw-1"))
    operator["gw-1"].run("test -s /var/backups/smartgw-???.backup")


def switch_to(version: str, gateway: SystemdMachine, operator: Operator, command: Command) -> None:
    supervisor = gateway.show("smartgw", "MainPID")
    upgrade = operator.start(command)
    while upgrade.process.poll() is None:
        assert operator.get(SHOP) == "shop-1"
    upgrade.finish()
    assert f"/{version}-" in operator["gw-1"].run("pgrep -af 'smartgw [r]un'")
    assert f"/{version}-" in operator["gw-1"].run('readlink "$(command -v smartgw)"')
    assert gateway.show("smartgw", "MainPID") == supervisor

    gateway.reboot()
    operator.wait_until_served({SHOP: "shop-1"})
    assert f"/{version}-" in gateway.run("pgrep -af 'smartgw [r]un'")


def rotate(operator: Operator, guide: Guide) -> None:
    key_file = MachineDirectory(operator["gw-1"].disk / "smartgw").cluster_key
    key = key_file.read_bytes()
    operator.run(guide.next("smartgw gateways rotate"))
    assert key_file.read_bytes() != key
    operator.run(guide.next("smartgw backup create"))


def restore(operator: Operator, guide: Guide) -> None:
    operator.type("gw-1", "smartgw apps set shop --label mistake --wait")
    operator.run(guide.next("--dry-run"))
    assert operator.get(SHOP) != "shop-1"
    operator.run(guide.next("--force"))
    operator.wait_until_served({SHOP: "shop-1"})


def rebuild(operator: Operator, guide: Guide) -> None:
    for name in ("home/tuesday.backup", "smartgw/backup.key"):
        shutil.copy(operator["gw-1"].disk / name, operator["gw-4"].disk / "home")
    operator["gw-1"].power_off()
    operator.run(guide.next("init --restore"))
    assert "after-upgrade" in operator.run(guide.next("smartgw apps"))

    operator.internet.add_record("*.apps.example.com", "A", operator["gw-4"].address, replace=True)
    operator.repeat(guide.next("curl"), "shop-1")
    assert operator.internet.count_certificates(SHOP) == 1
