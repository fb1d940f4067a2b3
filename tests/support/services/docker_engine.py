"""Runs a real Docker or Podman engine on a simulated machine. Requires root.

The engine sees read-only cgroups and kernel settings and has its own network, so it changes
nothing on the real machine. Nothing outlives the test process, and no image is pulled.
"""

import contextlib
import json
import os
import shlex
import socket
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Literal

import pytest

from tests.support.gateways.gateway import wait_until
from tests.support.machines.internet import Job, LinuxMachine, can_create_namespaces
from tests.support.machines.networks import Network
from tests.support.processes.downloads import conda_program, debian_files
from tests.support.processes.servers import find_binary

APP_IMAGE = "localhost/web:1"
"""Responds with the container's hostname on port 80, and exits a second after SIGTERM."""

_ADDRESS = "10.18.0.11"
_SOCKET = "/var/lib/engine.sock"

_CONFINE = """\
set -e
read_only() { mount -o remount,bind,ro "$1"; }
# crun rejects hybrid cgroups.
if mountpoint -q /sys/fs/cgroup/unified; then umount /sys/fs/cgroup/unified; fi
for path in /sys/fs/cgroup/*/ /sys/fs/cgroup; do
    if mountpoint -q $path; then read_only $path; fi
done
for path in /proc/sys/vm /proc/sys/kernel; do mount --bind $path $path; read_only $path; done
for path in /run /dev/shm; do mount -t tmpfs none $path; done
# containerd would create a directory here on the real machine. Python may be installed here too.
mount --rbind /opt /opt
read_only /opt
ln -s /var/lib/engine.sock /run/docker.sock
"""
_DOCKER_CONFIG = {
    "deprecated-key-path": "/var/lib/key.json",
    "hosts": [f"unix://{_SOCKET}"],
    "iptables": False,
    "runtimes": {"crun": {"path": "/var/lib/crun"}},
    "default-runtime": "crun",
}
_PODMAN_CONFIG = """\
[containers]
default_ulimits = []
cgroups = "disabled"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "crun"
[network]
network_config_dir = "/var/lib/networks"
"""
_APP = """\
#!/bin/sh
hostname > /www/index.html
trap 'sleep 1; exit' TERM
trap : HUP
httpd -f -p "${PORT:-80}" -h /www &
while :; do wait; done
"""
_WRITE_HANDLER = r"""#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\n'
hostname
"""


def _install_docker() -> Path:
    """Download Docker unless it is cached, and return the root of its files."""
    return debian_files("docker.io", "containerd", "runc")


def install_compose() -> Path:
    """Download Docker Compose unless it is cached, and return the program."""
    # Later major versions require a newer engine than Debian 12's.
    return conda_program("docker-compose", "docker-compose=2.40.1")


class Engine:
    """A container engine, which is controlled with Docker's client. Create it with `run_engine`.

    Attributes:
        socket: The engine's socket, as the test process sees it.
    """

    def __init__(
        self, machine: LinuxMachine, kind: Literal["docker", "podman"], *, live_restore: bool
    ) -> None:
        self.machine = machine
        self.kind = kind
        self.socket = machine.disk / "engine.sock"
        root = _install_docker()
        self._path = f'PATH="{root}/usr/bin:{root}/usr/sbin:$PATH:/usr/sbin"'
        self._daemon: Job | None = None
        files = {
            "daemon.json": json.dumps({**_DOCKER_CONFIG, "live-restore": live_restore}),
            "containers.conf": _PODMAN_CONFIG,
            "crun": f'#!/bin/sh\nexec {find_binary("crun")} --cgroup-manager=disabled "$@"\n',
            "image/app": _APP,
            "image/www/cgi-bin/write": _WRITE_HANDLER,
        }
        for folder in ("image/bin", "image/www/cgi-bin"):
            (machine.disk / folder).mkdir(parents=True)
        for name, text in files.items():
            (machine.disk / name).write_text(text)
            (machine.disk / name).chmod(0o755)

    def boot(self) -> None:
        """Confine the machine, start the daemon and create `APP_IMAGE`."""
        self.machine.run(f"true\n{_CONFINE}")
        self.start_daemon()
        self.run(
            f"cd /var/lib/image && cp {find_binary('busybox')} bin/"
            " && for name in sh hostname httpd sleep test rm touch;"
            " do ln -s busybox bin/$name; done"
            " && tar -c . | docker import -c 'CMD [\"/app\"]' -c 'EXPOSE 80' -c 'ENV PATH=/bin'"
            f" - {APP_IMAGE}"
        )

    def run(self, line: str) -> str:
        """Run a shell command that must succeed, with `docker` on the PATH. Return its output."""
        return self.start(line).finish().strip()

    def start(self, line: str) -> Job:
        """Start a shell command, with `docker` on the PATH."""
        return self.machine.start(
            f"export {self._path} CONTAINERS_CONF=/var/lib/containers.conf && {line}"
        )

    def start_container(self, name: str, labels: Mapping[str, str], options: str = "") -> None:
        """Start `APP_IMAGE`. The label names are given without `smartgw.`."""
        flags = shlex.join(f"--label=smartgw.{label}={text}" for label, text in labels.items())
        hostname = "" if "container:" in options else f"--hostname {name}"
        self.run(f"docker run -d --name {name} {hostname} {flags} {options} {APP_IMAGE}")

    def remove_containers(self) -> None:
        # In batches, because removing hundreds can take longer than one command may.
        while containers := self.run("docker ps -aq").split()[:20]:
            # Podman keeps a container whose network another one uses, until a later round.
            output = self.run(f"docker rm -f {' '.join(containers)} || true")
            assert set(containers) & set(output.split()), output

    def start_daemon(self) -> None:
        """Start the daemon and wait until it responds."""
        command = {
            "docker": "dockerd --config-file /var/lib/daemon.json",
            "podman": f"podman system service --time 0 unix://{_SOCKET}",
        }[self.kind]
        daemon = self._daemon = self.start(f"echo $$ > /var/lib/engine.pid && exec {command}")
        wait_until(self._responds, timeout=120, description=lambda: daemon.output[-3000:])

    def stop_daemon(self) -> None:
        """Stop the daemon. Docker stops the containers too, unless it has `live_restore`."""
        assert self._daemon is not None
        self.run("kill $(cat /var/lib/engine.pid)")
        self._daemon.process.wait()

    def _responds(self) -> bool:
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as client:
            client.settimeout(5)
            client.connect(str(self.socket))
            client.sendall(b"GET /_ping HTTP/1.0\r\n\r\n")
            return b" 200 " in client.recv(100)
        return False


@contextlib.contextmanager
def run_engine(
    kind: Literal["docker", "podman"] = "docker", *, live_restore: bool = False
) -> Iterator[Engine]:
    """Run an engine that has `APP_IMAGE`. Skips the test if this machine cannot run one."""
    if os.geteuid() != 0 or not can_create_namespaces():
        pytest.skip("a container engine needs root and permission to create namespaces")
    for program in ("crun", "busybox", "ip", "iptables", "podman" if kind == "podman" else "dpkg"):
        find_binary(program)
    with tempfile.TemporaryDirectory(prefix="smartgw-engine-") as folder:
        disk = Path(folder)
        disk.chmod(0o755)
        network = Network().machine(_ADDRESS)
        trust = disk / "root.pem"
        trust.touch()
        machine = LinuxMachine("box", _ADDRESS, network, disk, trust)
        try:
            machine.power_on()
            engine = Engine(machine, kind, live_restore=live_restore)
            engine.boot()
            yield engine
        finally:
            machine.close()
