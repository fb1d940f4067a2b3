"""The files and commands of the deploy guide, with releases of a Django and an Express app."""

import json
import re
import shutil
from dataclasses import dataclass
from pathlib import Path, PurePath
from typing import Literal, Self

from tests.support.apps.framework_apps import FOLDER
from tests.support.guides.guide_packages import PYTHON
from tests.support.guides.reader import Command, Guide, Operator
from tests.support.machines.internet import SystemdMachine
from tests.support.paths import REPO
from tests.support.processes.servers import find_binary
from tests.support.processes.third_party import install, npm_install

PAGE = "apps/deploys.md"
EXAMPLE = REPO / "infra/examples/deploy"
Fault = Literal["crash", "hang", "errors", "page_hang", "page_errors", "wrong_hosts"]
"""How a release is broken. With the last three, it passes its health check."""
Server = Literal["django_threads", "django_sync", "express"]

_UNIT = "/etc/systemd/system/shop@.service"
_PACKAGES = "opt/django"
_COLD_SECONDS = 4
"""How long a cold release takes to start, and again for its first page. A health check has 3."""
_GUNICORN = f'PYTHONPATH=/{_PACKAGES} exec {PYTHON} -m gunicorn "$@" --graceful-timeout 1'
"""The short timeout stops a hung release quickly, and cuts off what a deploy did not wait for."""
_WORKERS = {
    # The workload's unruly visitors alone occupy more threads than the guide's example has.
    "django_threads": "--threads 32",
    "django_sync": "--workers 2 --threads 1 --worker-class sync",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class DeployCommands:
    """The commands of the guide's section "Deploy with one command"."""

    start_app: list[Command]
    invite: Command
    install_host: Command
    deploy: Command
    show_log: Command
    roll_back: Command

    @classmethod
    def take(cls, guide: Guide) -> Self:
        guide.next("smartgw host 3001")  # The introduction shows what deploy.sh runs.
        return cls(
            start_app=[guide.next(step) for step in ("useradd", "ln -s", "systemctl enable")],
            invite=guide.next("invite host"),
            install_host=guide.next("--install"),
            deploy=guide.next("/v2"),
            show_log=guide.next("journalctl"),
            roll_back=guide.next("/v1"),
        )


def add_deploy_files(operator: Operator, machine: SystemdMachine, service: str) -> None:
    """Save the example's script, and the guide's unit under a service's name."""
    guide = Guide(PAGE)
    operator.save(machine.name, _UNIT.replace("shop", service), guide.file(_UNIT))
    operator.save(machine.name, "deploy.sh", (EXAMPLE / "deploy.sh").read_text())


def install_django(machine: SystemdMachine) -> None:
    """Install the packages that all releases share. The machine reaches no package index."""
    pins = (FOLDER / "requirements.txt").read_text().split()
    needed = [pin for pin in pins if pin.startswith(("django=", "gunicorn="))]
    install(machine.root / _PACKAGES, *needed)
    machine.run(f"chmod -R a+rX /{_PACKAGES}")


def install_express(machine: SystemdMachine) -> None:
    """Install Node.js and the packages that all releases share, and change the unit's command."""
    folder = machine.root / "srv/shop"
    folder.mkdir(parents=True)
    version = json.loads((FOLDER / "package.json").read_text())["dependencies"]["express"]
    npm_install(folder, f"express@{version}", "ws@8.18.3")
    shutil.copy(find_binary("node"), folder / "node")
    machine.run("chmod -R a+rX /srv/shop")
    unit = machine.root / _UNIT.removeprefix("/")
    command = "ExecStart=/srv/%p/node express_workload.js %i"
    unit.write_text(re.sub("ExecStart=.*", command, unit.read_text()))


def add_release(
    machine: SystemdMachine,
    path: str,
    fault: Fault | None = None,
    *,
    server: Server = "django_threads",
    cold: bool = False,
) -> None:
    """Create a release with the documented settings, which responds with its directory's name."""
    folder = machine.root / path.removeprefix("/")
    folder.mkdir(parents=True)
    cold_seconds = _COLD_SECONDS if cold else 0
    if server == "express":
        shutil.copy(FOLDER / "express_workload.js", folder)
        release = {"name": folder.name, "fault": fault, "coldSeconds": cold_seconds}
        (folder / "release.json").write_text(json.dumps(release))
    else:
        _write_django(folder, _WORKERS[server], fault, cold_seconds)
    # The rest of /srv may contain this checkout, which the machine mounts read-only.
    machine.run(f"chmod a+rX /srv {PurePath(path).parent} && chmod -R a+rX {path}")


def _write_django(folder: Path, workers: str, fault: Fault | None, cold_seconds: int) -> None:
    gunicorn = folder / "venv/bin/gunicorn"
    gunicorn.parent.mkdir(parents=True)
    gunicorn.write_text(f"#!/bin/sh\n{_GUNICORN} {workers}\n")
    gunicorn.chmod(0o755)
    for name in ("django_app.py", "django_workload.py"):
        shutil.copy(FOLDER / name, folder)
    documented = (FOLDER / "django_settings.py").read_text()
    hosts = '".apps.example.com", "shop.example.org"'
    if fault == "wrong_hosts":
        hosts = '"staging.example.net"'
    settings = [
        documented.replace('".smart-app.localhost"', hosts),
        'ROOT_URLCONF = "django_workload"',
        f"RELEASE = {folder.name!r}",
        f"FAULT = {fault!r}",
        f"COLD_SECONDS = {cold_seconds}",
        "import time; time.sleep(COLD_SECONDS)",
        "raise SystemExit(1)" if fault == "crash" else "",
    ]
    (folder / "django_settings.py").write_text("\n".join(settings))
