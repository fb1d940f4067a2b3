"""Upgrades an earlier release from the system's Python, under systemd and with visitors."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from smartgw.base.build.installer import PYTHON_ADVICE
from tests.support.guides.guide_packages import (
    PYTHON,
    add_clone,
    add_package_index,
    add_python,
    download_dependencies,
    turn_off_compiling,
)
from tests.support.guides.reader import EXTERNAL_MARKS, Operator
from tests.support.machines.internet import INSTALL_TIMEOUT, SystemdMachine
from tests.support.release.baseline import OLD_PYTHON_RELEASE, SYSTEM_PYTHON, check_out_baseline

pytestmark = [*EXTERNAL_MARKS, pytest.mark.needs("systemd-analyze", "git")]

SHOP = "shop.apps.example.com"
PRIVATE = "/root/python"
PUBLIC = "/opt/other"
WITH_PRIVATE_PYTHON = f"PATH=$PATH:{PRIVATE}/bin"
ROLL_BACK = "/opt/smartgw/install --rollback"


def install(machine: SystemdMachine, line: str) -> str:
    return machine.start(line).finish(INSTALL_TIMEOUT)


def refused(machine: SystemdMachine, line: str) -> str:
    """Run an installer that must fail with advice and change nothing, and return its output."""
    state = "ls /opt/smartgw/versions && cat /opt/smartgw/history /etc/systemd/system/smartgw*e"
    before = machine.run(state)
    job = machine.start(line)
    assert job.process.wait(INSTALL_TIMEOUT) == 1, job.output
    assert PYTHON_ADVICE in job.output
    assert machine.run(state) == before
    return job.output


def interpreter(machine: SystemdMachine, unit: str) -> Path:
    """Return the program that a service's main process runs."""
    return Path(machine.run(f"readlink /proc/{machine.show(unit, 'MainPID')}/exe").strip())


def mount_python(machine: SystemdMachine, prefix: str) -> None:
    machine.run(f"mkdir {prefix} && mount --bind {PYTHON.parents[1]} {prefix}")


def replace_python(machine: SystemdMachine, unit: str, old: str, new: str) -> None:
    """Stop a service, remove its Python, and put another one on the PATH."""
    machine.run(f"systemctl stop {unit} && umount --lazy {old} && rmdir {old}")
    mount_python(machine, new)
    machine.run(f"ln -sf {new}/bin/{PYTHON.name} /usr/local/bin/")


@contextmanager
def no_failed_request(operator: Operator) -> Iterator[None]:
    request = f"curl -sS --max-time 10 https://{SHOP}/"
    loop = f"until rm stop 2> /dev/null; do {request}; sleep 0.1; done"
    visitor = operator["laptop"].start(loop)
    try:
        yield
    finally:
        operator["laptop"].run("touch stop")
    assert set(visitor.finish().splitlines()) == {"shop-1"}


@pytest.mark.timeout(1800)
def test_an_upgrade_moves_the_services_to_another_python(
    operator: Operator, tmp_path_factory: pytest.TempPathFactory
) -> None:
    if subprocess.call([SYSTEM_PYTHON, "-c", "import sys; sys.exit(sys.version_info >= (3, 15))"]):
        pytest.skip("the system's Python is already supported")
    old_python = Path(SYSTEM_PYTHON).resolve()
    gateway, host = map(operator.internet.add_systemd_machine, ("gw-1", "shop-1"))
    baseline = check_out_baseline(gateway.disk / "home/previous", OLD_PYTHON_RELEASE)
    packages = download_dependencies(tmp_path_factory.mktemp("index"))
    download_dependencies(packages, baseline, SYSTEM_PYTHON)
    add_clone(gateway, packages)
    add_package_index(host, packages)
    for machine in (gateway, host):
        machine.run(f"rm /usr/local/bin/{PYTHON.name}")
        mount_python(machine, PRIVATE)
    turn_off_compiling(gateway)

    def invite(arguments: str) -> str:
        return gateway.run(f"smartgw invite {arguments} 2> /dev/null").splitlines()[0]

    pebble = operator.internet.pebble
    acme = f"--acme-directory {pebble.directory} --acme-ca {pebble.ca_file}"
    operator.internet.add_record("*.apps.example.com", "A", gateway.address)
    install(gateway, f"previous/install init --domain apps.example.com {acme}")
    operator.start_app("shop-1")
    install(host, f"{invite('host --app shop')} --install 3000")
    operator.wait_until_served({SHOP: "shop-1"})
    (unit,) = (path.name for path in host.root.glob("etc/systemd/system/smartgw-host@*.service"))
    gateway.run("smartgw apps create before-upgrade")

    with no_failed_request(operator):
        assert "needs Python 3.15" in refused(gateway, "./install")
        assert "hides the Python" in refused(gateway, f"{WITH_PRIVATE_PYTHON} ./install")
        assert interpreter(gateway, "smartgw") == old_python
        add_python(gateway)
        install(gateway, f"PATH={PRIVATE}/bin:$PATH ./install")
        assert interpreter(gateway, "smartgw") == PYTHON
        gateway.run("smartgw apps create after-upgrade")

        assert "needs Python 3.15" in refused(host, invite("upgrade"))
        assert interpreter(host, unit) == old_python
        install(host, f"{WITH_PRIVATE_PYTHON} {invite('upgrade')}")
        assert interpreter(host, unit).is_relative_to(PRIVATE)

    replace_python(host, unit, PRIVATE, PUBLIC)
    install(host, f"/opt/smartgw/install && systemctl start {unit}")
    assert interpreter(host, unit).is_relative_to(PUBLIC)
    replace_python(host, unit, PUBLIC, PRIVATE)
    install(host, f"systemctl start {unit}")  # repairs the environment
    assert interpreter(host, unit).is_relative_to(PRIVATE)
    operator.wait_until_served({SHOP: "shop-1"})

    install(host, ROLL_BACK)
    assert interpreter(host, unit) == old_python
    operator.wait_until_served({SHOP: "shop-1"})
    with no_failed_request(operator):
        gateway.run(f"rm /usr/local/bin/{PYTHON.name}")  # the installer remembers where it is
        install(gateway, ROLL_BACK)
    assert interpreter(gateway, "smartgw") == old_python
    apps = gateway.run("smartgw apps")
    assert "before-upgrade" in apps
    assert "after-upgrade" in apps
