"""Adapts the guides' installation commands to simulated machines."""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
from dataclasses import replace
from pathlib import Path

from tests.support.guides.reader import Command, Operator
from tests.support.machines.internet import SystemdMachine
from tests.support.paths import REPO
from tests.support.processes.servers import find_binary

PYTHON = Path(sys.base_prefix, f"bin/python3.{sys.version_info.minor}").resolve()
"""The tests' interpreter, which machines with systemd see at the same path."""


def on_own_disk(command: Command) -> Command:
    """Move system paths below `/var/lib`, the only directory that machines do not share."""
    line = re.sub(r"/opt/|/usr/local/bin/|/var/backups/", r"/var/lib\g<0>", command.line)
    return replace(command, line=line)


def without_systemd(command: Command) -> Command:
    """Run a host in the foreground, as the guides advise for machines without systemd."""
    assert command.line.endswith(" --install")
    return replace(command, line=command.line.removesuffix(" --install"))


def adapt(operator: Operator, command: Command) -> Command:
    """Return a command unchanged if its machine has systemd, and otherwise its equivalent."""
    if isinstance(operator[command.machine], SystemdMachine):
        return command
    return without_systemd(command) if "--install" in command.line else on_own_disk(command)


def install_package(operator: Operator, name: str, environment: str = "/opt/smartgw") -> None:
    """Give a machine with systemd an environment that runs this checkout, without the installer."""
    machine = operator[name]
    assert isinstance(machine, SystemdMachine)
    machine.run(f"python3 -m venv --without-pip {environment}")
    folder = machine.root / environment.removeprefix("/")
    (folder / "bin/nats-server").symlink_to(find_binary("nats-server"))
    (packages,) = folder.glob("lib/*/site-packages")
    (packages / "checkout.pth").write_text(
        f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n"
    )
    script = folder / "bin/smartgw"
    script.write_text(f'#!/bin/sh\nexec {environment}/bin/python3 -Pm smartgw "$@"\n')
    script.chmod(0o755)
    machine.run(f"ln -sf {environment}/bin/smartgw /usr/local/bin/smartgw")


def download_dependencies(folder: Path, source: Path = REPO, python: Path | str = PYTHON) -> Path:
    """Download the packages that a source tree's installer needs with a Python."""
    subprocess.run([python, "-m", "venv", folder / "tools"], check=True)
    download = (folder / "tools/bin/pip", "download", "--quiet", "--no-deps", "--dest", folder)
    for name in ("build", "gateway"):
        subprocess.run([*download, "-r", source / f"infra/locks/{name}.lock"], check=True)
    shutil.rmtree(folder / "tools")
    return folder


def add_clone(machine: SystemdMachine, dependencies: Path) -> None:
    """Make root's home a clone in which `./install` works."""
    home = machine.disk / "home"
    for name in ("smartgw", "hosts", "dns", "certs", "infra/locks", "infra/release"):
        shutil.copytree(REPO / name, home / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("install", "pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(REPO / name, home)
    add_package_index(machine, dependencies)


def add_python(machine: SystemdMachine) -> None:
    """Put a supported Python on the PATH, next to the system's `python3`."""
    machine.run(f"ln -s {PYTHON} /usr/local/bin/")


def turn_off_compiling(machine: SystemdMachine) -> None:
    """Keep the machine's gateway uncompiled, because compiling each version would take minutes."""
    settings = machine.root / "etc/systemd/system/smartgw.service.d/uncompiled.conf"
    settings.write_text("[Service]\nEnvironment=SMARTGW_NATIVE=off\n")


def add_package_index(machine: SystemdMachine, dependencies: Path) -> None:
    """Give the installer its dependencies and its Python, and take this checkout off the PATH."""
    add_python(machine)
    shutil.copytree(dependencies, machine.disk / "index", copy_function=os.link)
    (machine.root / "etc/pip.conf").write_text("[global]\nno-index=1\nfind-links=/var/lib/index\n")
    machine.run("ln -s /usr/bin/python3 /usr/local/bin/python")
    machine.env["PATH"] = "/usr/local/bin:/usr/sbin:/usr/bin"
    machine.env["PYTHONPYCACHEPREFIX"] = ""
    machine.run("systemctl set-environment PYTHONPYCACHEPREFIX=")
