"""Builds an installation on simulated machines, with the commands of the installation guide."""

import contextlib
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from itertools import cycle
from pathlib import Path

from smartgw.features.gateways.local.directory import MachineDirectory
from tests.chaos import topology
from tests.chaos.topology import BASE_DOMAIN, CLONE, CUSTOM_DOMAIN, GATEWAYS, HOSTS, MEMBERS
from tests.support.gateways.gateway import wait_until
from tests.support.guides.reader import TOKEN
from tests.support.machines.disks import Disk, can_create_disks
from tests.support.machines.internet import Internet, LinuxMachine
from tests.support.paths import REPO

_RETRY_SECONDS = 180
_COMMAND_SECONDS = 300
"""The slowest command is a key rotation, which restarts every gateway several times."""
_ROLES = {
    "worker": r"smartgw worker",
    "gateway": r"smartgw serve",
    "nats": r"^\S*nats-server",
    "valkey": r"^\S*(valkey|redis)-server",
    "host": r"smartgw host|chaos\.app sdk-1",
    "impostor": r"chaos\.app impostor",
    "supervisor": r"smartgw run( |$)",
}
"""Patterns for the command line of each kind of process."""


def retry[T](attempt: Callable[[], T]) -> T:
    """Repeat a failing command, as an operator would. Raises its last AssertionError."""
    deadline = time.monotonic() + _RETRY_SECONDS
    while True:
        try:
            return attempt()
        except AssertionError:
            if time.monotonic() > deadline:
                raise
            time.sleep(4)


def find_token(output: str) -> str:
    match = TOKEN.search(output)
    assert match is not None, output
    return match[0]


def find_processes(machine: LinuxMachine) -> Iterator[tuple[str, int]]:
    """Yield the role and ID of each process on a machine, oldest first."""
    network = Path(machine.network.path).stat().st_ino
    for pid in sorted(int(path.name) for path in Path("/proc").glob("[0-9]*")):
        with contextlib.suppress(OSError):  # The process has exited.
            if Path(f"/proc/{pid}/ns/net").stat().st_ino != network:
                continue
            command = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")
            if command.startswith(("nsenter", "sh ")):
                continue
            for role, pattern in _ROLES.items():
                if re.search(pattern, command):
                    yield role, pid
                    break


def signal_all(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            # Not the process group: a stopped nsenter would stop itself again when it continues.
            os.kill(pid, number)


class Installation:
    """The machines under test. Its methods may be called from several threads.

    Each machine keeps its data in `home`, a file system that a fault can fill or erase.

    Attributes:
        members: The gateways to which clients send requests.
        api_token: An operator's token for the API.
        disks: The disk behind each `home`. Without loop devices, `home` is a tmpfs instead.
    """

    def __init__(
        self, internet: Internet, source: Path, *, one_gateway: bool, disk_guard: socket.socket
    ) -> None:
        """Boot the machines. They run the packages in the source tree `source`."""
        self.internet = internet
        self.members = list(MEMBERS[:1] if one_gateway else MEMBERS)
        self.disks: dict[str, Disk] = {}
        self.api_token = ""
        self.join_tokens: dict[str, str] = {}
        self._one_gateway = one_gateway
        self._disk_guard = disk_guard
        self._mounts = contextlib.ExitStack()
        self._log_offsets: dict[str, dict[int, int]] = {name: {} for name in GATEWAYS}
        self._log_lock = threading.RLock()
        has_disks = can_create_disks()
        paths = (
            Path(__file__).with_name("clock"),
            source,
            source / "hosts",
            REPO,
            REPO / "dns",
            REPO / "certs",
        )
        for name in (*GATEWAYS, *HOSTS, "laptop", CLONE, topology.SLEEPER):
            machine = internet.add_machine(name, behind_nat=name == "tunnel-1")
            if name in HOSTS:  # the rule belongs to the network, so it survives reboots
                chain = "chain out { type filter hook output priority 0; tcp dport 8443 drop; }"
                machine.run(f"nft 'table ip firewall {{ {chain}; }}'")
            machine.power_off()
            home = machine.disk / "home"
            if has_disks:
                self.disks[name] = self._mounts.enter_context(Disk(home))
            else:
                subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=700", "none", home], check=True)
            (machine.disk / "clock").write_bytes(bytes(8))
            machine.env |= {
                "PYTHONPATH": os.pathsep.join(map(str, paths)),
                "PYTHONPYCACHEPREFIX": os.environ.get("PYTHONPYCACHEPREFIX", ""),
                "OPENSSL_CONF": os.devnull,  # Ignore the TLS policy of the test machine.
                "CHAOS_CLOCK": "/var/lib/clock",
                "SMARTGW_DIR": "/var/lib/home/smartgw",
                # All machines share a few cores, so the default would expire without any fault.
                "SMARTGW_REDIS__TIMEOUT": "1",
            }
            machine.power_on()
        internet.add_machine("crowd")  # Bursts come from another address than the other clients.

    def close(self) -> None:
        """Save the logs and delete the disks."""
        self.save_logs()
        self._mounts.close()

    def __getitem__(self, name: str) -> LinuxMachine:
        return self.internet.machines[name]

    def directory(self, name: str) -> MachineDirectory:
        return MachineDirectory(self[name].disk / "home/smartgw")

    def separate_clusters(self, round_trip: float) -> None:
        """Put a round trip of this many seconds between the machines of different clusters."""
        clusters = GATEWAYS | {name: host.cluster for name, host in HOSTS.items()}
        regions: dict[str, list[LinuxMachine]] = {}
        for name, cluster in clusters.items():
            regions.setdefault(cluster, []).append(self[name])
        self.internet.separate(list(regions.values()), round_trip)

    def build(self) -> None:
        """Create the gateways, the apps and their hosts, and the custom domain."""
        pebble = self.internet.pebble
        self.internet.add_record(f"*.{BASE_DOMAIN}", "A", self["gw-1"].address)
        self["gw-1"].start(
            f"exec smartgw init --domain {BASE_DOMAIN} --cluster east --email ops@example.com"
            f" --acme-directory {pebble.directory} --acme-ca {pebble.ca_file}"
            f" --workers 1 --set rate_limits.window={topology.RATE_WINDOW}"
        ).wait_for("smartgw invite gateway")
        self.take_snapshot("gw-1", "old-disk")
        for name in self.members[1:]:
            self.join(name, inviters=("gw-1",))
            self.take_snapshot(name, "old-disk")
            self.internet.add_record(f"*.{BASE_DOMAIN}", "A", self[name].address)
        apps = {
            "shop": {"owner": "east"},
            "cart": {"owner": "east"},
            "blog": {"owner": "east"},
            "docs": {"owner": "east"},
            topology.BALANCED_APP: {"owner": "east"},
            "wiki": {"owner": self._cluster_of("sdk-1")},
            **{
                app: {"owner": "east", "limit": limit}
                for app, limit in topology.RATE_LIMITS.items()
            },
            "private": {"owner": "east", "callers": ["keys"]},
            topology.GUARDED_APP: {"owner": "east"},
            topology.SLEEPING_APP: {"owner": "east", "sleep_after": topology.SLEEP_AFTER},
            "chat": {
                "owner": "east",
                "callers": ["keys"],
                "protocol": "llm",
                "budget": {"day": topology.DAILY_BUDGET},
            },
        }
        self.administer(f"echo '{json.dumps({'apps': apps})}' | smartgw apply -")
        self.api_token = find_token(self.administer("smartgw tokens create chaos"))
        for name in HOSTS:
            self.invite_host(name)
            self.start_services(name)
        self._start_sleeper()
        job = self["gw-1"].start(f"smartgw domains create {CUSTOM_DOMAIN} --app shop")
        (target,) = re.findall(r"Value +(\S+)", job.wait_for("Value"))
        self.internet.add_record(CUSTOM_DOMAIN, "CNAME", target)
        job.finish()

    def _start_sleeper(self) -> None:
        machine = self[topology.SLEEPER]
        invitation = f"smartgw invite host --app {topology.SLEEPING_APP} --cluster east"
        token = find_token(self.administer(invitation))
        machine.start(f"exec python -m tests.chaos.app {machine.name} 127.0.0.1 3000")
        machine.start(f"exec python -m tests.chaos.sleeper {token}").wait_for("Running on")
        url = f"http://{machine.address}:{topology.SLEEPER_PORT}/"
        self.administer(f"smartgw webhooks create {url} --event app")

    def administer(self, line: str, gateways: tuple[str, ...] = MEMBERS, *, done: str = "") -> str:
        """Run a command on each gateway in turn until it succeeds, and return its output.

        Args:
            done: A pattern for the error which means that an earlier attempt has taken effect.
        """
        machines = cycle(self[name] for name in gateways)

        def attempt() -> str:
            try:
                return next(machines).start(line).finish(_COMMAND_SECONDS)
            except AssertionError as error:
                if done and re.search(done, str(error)):
                    return str(error)
                raise

        return retry(attempt)

    def join(self, name: str, inviters: tuple[str, ...] = MEMBERS) -> None:
        workers = 2 if name == topology.WITH_WORKERS else 1
        if name == topology.SPARE:
            # The clients' feeds never end, so the machine that leaves waits for all of this time.
            self[name].env["SMARTGW_PROCESSES__STREAM_DRAIN_TIMEOUT"] = "40"

        def attempt() -> None:
            token = find_token(self.administer("smartgw invite gateway", inviters))
            self[name].start(
                f"exec smartgw join {token} --cluster {GATEWAYS[name]} --workers {workers}"
            ).wait_for(f"*.{BASE_DOMAIN}.")

        retry(attempt)

    def invite_host(self, name: str) -> None:
        apps = " ".join(f"--app {app}" for app in HOSTS[name].apps)
        output = self.administer(f"smartgw invite host {apps} --cluster {self._cluster_of(name)}")
        self.join_tokens[name] = find_token(output)

    def _cluster_of(self, host: str) -> str:
        return "east" if self._one_gateway else HOSTS[host].cluster

    def start_services(self, name: str, *, on: str = "") -> None:
        """Start what a machine runs at boot. `on` is another machine that has a host's disk."""
        if name in GATEWAYS:
            self[name].start("exec smartgw run")
            return
        if name != "sdk-1":
            app = self[on or name].start(
                f"exec python -m tests.chaos.app {on or name} 127.0.0.1 3000"
            )
            app.wait_for("Running on")
        self.start_host(name, on=on)

    def start_host(self, name: str, *, on: str = "") -> None:
        """Start the process that connects a host's app to the gateways."""
        machine = self[on or name]
        command = {
            "sdk-1": f"python -m tests.chaos.app {machine.name} {machine.address} 9000",
            "sidecar-1": "smartgw host http://127.0.0.1:3000 --listen 0.0.0.0:9000",
            "tunnel-1": "smartgw host http://127.0.0.1:3000",
        }[name]
        machine.start(f"exec {command} --join {self.join_tokens[name]}")

    def send_signal(self, name: str, role: str, number: signal.Signals) -> int:
        """Signal the newest process with a role, waiting for it if it is restarting."""
        signaled: list[int] = []

        def attempt() -> bool:
            with contextlib.suppress(KeyError, ProcessLookupError):
                pid = dict(find_processes(self[name]))[role]
                os.kill(pid, number)
                signaled.append(pid)
            return bool(signaled)

        wait_until(attempt, timeout=90, description=f"a {role} process on {name}")
        return signaled[0]

    def cut_power(self, name: str) -> None:
        """Stop a machine, and discard what it has not synced to its disk."""
        self[name].power_off()
        with self._preserving_logs(name):
            self.disks[name].cut_power()

    def stalled_disk(self, name: str) -> contextlib.AbstractContextManager[None]:
        """Make a machine's writes to its disk wait until the block ends."""
        return self.disks[name].stalled(self._disk_guard)

    def take_snapshot(self, name: str, label: str) -> None:
        """Copy a running gateway's directory, pausing its processes so that the copy is atomic."""
        target = self[name].disk / label
        shutil.rmtree(target, ignore_errors=True)
        pids = [pid for _, pid in find_processes(self[name])]
        signal_all(pids, signal.SIGSTOP)
        try:
            subprocess.run(["cp", "--archive", self.directory(name).root, target], check=True)
        finally:
            signal_all(pids, signal.SIGCONT)
            self[name].resume_jobs()

    def restore_snapshot(self, name: str, label: str) -> None:
        """Replace a stopped gateway's directory with the result of `take_snapshot`."""
        root = self.directory(name).root
        with self._preserving_logs(name):
            shutil.rmtree(root)
            subprocess.run(["cp", "--archive", self[name].disk / label, root], check=True)
        if name in self.disks:
            self.disks[name].sync()

    def erase(self, name: str) -> None:
        with self._preserving_logs(name):
            for path in (self[name].disk / "home").iterdir():
                shutil.rmtree(path)
        if name in self.disks:
            self.disks[name].sync()  # A later power loss must not bring the files back.

    @contextlib.contextmanager
    def _preserving_logs(self, name: str) -> Iterator[None]:
        """Save a stopped machine's logs, and afterward continue from what is left of them."""
        with self._log_lock:
            self.save_logs()
            yield
            logs = map(Path.stat, self.directory(name).logs.glob("*.log"))
            self._log_offsets[name] = {log.st_ino: log.st_size for log in logs}

    def save_logs(self) -> None:
        """Copy new log lines from the gateways' disks to where no fault can erase them."""
        with self._log_lock:
            for name in GATEWAYS:
                with contextlib.suppress(FileNotFoundError):
                    for path in self.directory(name).logs.glob("*.log"):
                        self._save_log(name, path)

    def _save_log(self, name: str, path: Path) -> None:
        with path.open("rb") as log, (self[name].disk / path.name).open("ab") as copy:
            inode = os.fstat(log.fileno()).st_ino
            log.seek(self._log_offsets[name].get(inode, 0))
            shutil.copyfileobj(log, copy)
            self._log_offsets[name][inode] = log.tell()
