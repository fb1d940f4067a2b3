"""The files and commands of the deploy guide, with releases of a Django app."""

import shutil
from dataclasses import dataclass
from pathlib import PurePath
from typing import Literal, Self

from tests.support.framework_apps import FOLDER
from tests.support.guides import Command, Guide, Operator
from tests.support.internet import SystemdMachine
from tests.support.third_party import install

PAGE = "guides/deploy-without-downtime.md"
Fault = Literal["crash", "hang", "errors", "page_errors"]
"""How a release is broken. With `page_errors`, only its health check works."""

_UNIT = "/etc/systemd/system/shop@.service"
_PACKAGES = "opt/django"
_THREADS = 32
"""The workload's unruly visitors alone occupy more threads than the guide's example has."""
_GUNICORN = f"""\
#!/bin/sh
PYTHONPATH=/{_PACKAGES} exec /usr/bin/python3 -m gunicorn "$@" --threads {_THREADS}
"""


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
        return cls(
            start_app=[guide.next(step) for step in ("useradd", "ln -s", "systemctl enable")],
            invite=guide.next("invite host"),
            install_host=guide.next("--install"),
            deploy=guide.next("/v2"),
            show_log=guide.next("journalctl"),
            roll_back=guide.next("/v1"),
        )


def add_deploy_files(operator: Operator, machine: SystemdMachine, service: str) -> None:
    """Save the guide's script, and its template unit under a service's name."""
    guide = Guide(PAGE)
    operator.save(machine.name, _UNIT.replace("shop", service), guide.file(_UNIT))
    operator.save(machine.name, "deploy.sh", guide.file("deploy.sh"))


def install_django(machine: SystemdMachine) -> None:
    """Install the packages that all releases share. The machine reaches no package index."""
    pins = (FOLDER / "requirements.txt").read_text().split()
    needed = [pin for pin in pins if pin.startswith(("django=", "gunicorn="))]
    install(machine.root / _PACKAGES, *needed)
    machine.run(f"chmod -R a+rX /{_PACKAGES}")


def add_release(machine: SystemdMachine, path: str, fault: Fault | None = None) -> None:
    """Create a release with the documented settings, which responds with its directory's name."""
    folder = machine.root / path.removeprefix("/")
    (folder / "venv/bin").mkdir(parents=True)
    (folder / "venv/bin/gunicorn").write_text(_GUNICORN)
    for name in ("django_app.py", "django_workload.py"):
        shutil.copy(FOLDER / name, folder)
    documented = (FOLDER / "django_settings.py").read_text()
    settings = [
        documented.replace('".smart-app.localhost"', '".apps.example.com", "shop.example.org"'),
        'ROOT_URLCONF = "django_workload"',
        f"RELEASE = {PurePath(path).name!r}",
        f"FAULT = {fault!r}",
        "raise SystemExit(1)" if fault == "crash" else "",
    ]
    (folder / "django_settings.py").write_text("\n".join(settings))
    # The rest of /srv may contain this checkout, which the machine mounts read-only.
    releases = PurePath(path).parent
    machine.run(f"chmod +x {path}/venv/bin/gunicorn && chmod a+rX /srv {releases}")
    machine.run(f"chmod -R a+rX {path}")
