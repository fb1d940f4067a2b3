"""Three gateways under systemd, which are installed and upgraded as the guides describe."""

import shutil
import time
from itertools import count
from pathlib import Path

from smartgw.base.build import native
from tests.chaos.installation import find_token, retry
from tests.chaos.topology import BASE_DOMAIN, MEMBERS
from tests.support.guides.guide_packages import add_clone, add_package_index
from tests.support.guides.reader import Command, Operator
from tests.support.machines.internet import Internet, SystemdMachine
from tests.support.paths import REPO

_INSTALL_SECONDS = 900
_APPS = "--app shop --app private --app gpu"
_HOST_SECONDS = 30
VISIT_SECONDS = 120
"""How long an unruly visitor stays. A host that stops beside others waits for its answer."""
_EXIT_SECONDS = 30


class Installation:
    """The machines under test. The hosts run this checkout, without systemd."""

    def __init__(self, internet: Internet) -> None:
        self.internet = internet
        self.gateways = [internet.add_systemd_machine(name) for name in MEMBERS]
        self.hosts = [
            internet.add_machine("tunnel-1", behind_nat=True),
            internet.add_machine("direct-1"),
            internet.add_machine("temporary-1"),
        ]
        self.laptop = internet.add_machine("laptop")
        self.api_token = ""
        self._ephemeral_token = ""
        self._host_numbers = count()

    def install_gateways(self, dependencies: Path) -> None:
        first, *others = self.gateways
        for machine in self.gateways:
            (add_clone if machine is first else add_package_index)(machine, dependencies)
            _share_compiled_modules(machine)
        init = f"./install init --domain {BASE_DOMAIN} --cluster east --email ops@example.com"
        command = Command(f"{init} --dashboard", first.name)
        Operator(self.internet).start(command).finish(_INSTALL_SECONDS)
        self.internet.add_record(f"*.{BASE_DOMAIN}", "A", first.address)
        join = self._invite("gateway --uses 2")
        for workers, machine in enumerate(others, 1):
            machine.start(f"{join} --workers {workers}").finish(_INSTALL_SECONDS)
            self.internet.add_record(f"*.{BASE_DOMAIN}", "A", machine.address)

    def connect_apps(self) -> None:
        permissions = "--permission read --permission write --permission admin"
        self.api_token = find_token(self._administer(f"tokens create soak {permissions}"))
        self._administer("apps create private --callers keys")
        self._administer("models create models small gpu=gpu --callers keys --budget day=100000000")
        token = find_token(self._invite(f"host {_APPS} --app live --uses 2"))
        self._ephemeral_token = find_token(self._invite(f"host {_APPS} --ephemeral --uses 100"))
        for machine in self.hosts:
            machine.start(f"cd {REPO} && exec python -m tests.soak.app").wait_for("Running on")
        tunnel, direct, _ = self.hosts
        tunnel.start(f"exec smartgw host 3000 --join {token}").wait_for("https://")
        direct.start(f"exec smartgw host 3000 --join {token} --listen 0.0.0.0:9000")
        for gateway in self.gateways:
            for app in ("api", "shop", "live", "private", "models"):
                self._wait_for_certificate(gateway, app)

    def run_temporary_host(self) -> None:
        """Enroll a new host, let it serve for a while, and stop it with SIGTERM."""
        machine = self.hosts[-1]
        number = next(self._host_numbers)
        listen = f"--listen 0.0.0.0:{9000 + number}" if number % 2 else ""
        job = machine.start(
            f"echo $$ > {number}.pid && XDG_STATE_HOME=$(mktemp -d)"
            f" exec smartgw host 3000 --join {self._ephemeral_token} {listen}"
        )
        try:
            job.wait_for("https://")
            time.sleep(_HOST_SECONDS)
        finally:
            machine.start(f"kill $(cat {number}.pid)")
        job.finish(VISIT_SECONDS + _EXIT_SECONDS)

    def upgrade(self, machine: SystemdMachine) -> None:
        """Upgrade a gateway to the same code with a higher version. Begin with the first one."""
        version = machine.run("smartgw version").split()[1] + ".1"
        if machine is self.gateways[0]:
            line = f"sed -i 's/^version = .*/version = \"{version}\"/' pyproject.toml && ./install"
        else:
            line = self._invite("upgrade --gateway")
        machine.start(line).finish(_INSTALL_SECONDS)
        assert f"/{version}-" in machine.run("pgrep -af 'smartgw [r]un'")

    def _administer(self, arguments: str) -> str:
        return retry(lambda: self.gateways[0].run(f"smartgw {arguments}"))

    def _invite(self, arguments: str) -> str:
        """Return the line that an operator would paste on another machine."""
        return self._administer(f"invite {arguments} 2> /dev/null").splitlines()[0]

    def _wait_for_certificate(self, gateway: SystemdMachine, app: str) -> None:
        line = f"curl -sS --connect-to ::{gateway.address}: https://{app}.{BASE_DOMAIN}/"
        retry(lambda: self.laptop.run(line))


def _share_compiled_modules(machine: SystemdMachine) -> None:
    """Let a gateway use this checkout's build, if there is one, instead of compiling its own."""
    build = native.build_dir()
    location = "off"
    if build.is_dir():
        location = "/opt"
        shutil.copytree(build, machine.root / "opt" / native.LIBRARY / build.name)
        machine.run(f"chmod -R a+rX /opt/{native.LIBRARY}")
    settings = machine.root / "etc/systemd/system/smartgw.service.d/native.conf"
    settings.write_text(f"[Service]\nEnvironment={native.VARIABLE}={location}\n")
