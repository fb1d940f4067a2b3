"""Carries out the steps of a schedule. As in Jepsen, this part is called the nemesis."""

import contextlib
import json
import os
import re
import shutil
import signal
import socket
import struct
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path

from smartgw.features.gateways.local.status import read_status
from smartgw.features.gateways.records import Ports
from smartgw_hosts.joining.token import JoinToken
from tests.chaos.app import HALF_BROKEN
from tests.chaos.history import Event
from tests.chaos.installation import Installation, find_processes, retry, signal_all
from tests.chaos.schedule import Step
from tests.chaos.topology import (
    BASE_DOMAIN,
    BURST_CLIENTS,
    CLONE,
    GATEWAYS,
    HOSTS,
    MEMBERS,
    MOVED_APPS,
    WITH_WORKERS,
)
from tests.support.gateways.gateway import wait_until

_SMALL_MTU = 1_280
_DEFAULT_GSO_SEGMENTS = 65_535
_STOP_SECONDS = 90
"""How long systemd waits for a service to exit by default."""
_BETWEEN_CRASHES_SECONDS = 5
"""Long enough for a gateway to load its saved state."""
_FORGOTTEN_SECONDS = 2
"""How long a machine runs on after the snapshot that it will return to."""
_WITHOUT_NATS_SECONDS = 18
"""Twice as long as a starting gateway waits for a quorum before it relies on its saved state."""


def skipped_gateways(output: str) -> list[str]:
    """Return the gateways that `apps move --force --json` may have skipped, given its output."""
    move = next(json.loads(line) for line in output.splitlines() if line.startswith("{"))
    if move["phase"] == "unchanged":
        return list(GATEWAYS)  # An earlier attempt succeeded, and its response was lost.
    listed = {row["gateway"] for row in move["unconfirmed"]}
    return [
        name for name, cluster in GATEWAYS.items() if listed & {f"{cluster}/{name}", f"{cluster}/*"}
    ]


class Nemesis:
    """Injects and heals faults, and runs operations until they succeed.

    Attributes:
        owners: The current owner of each app that can move.
    """

    def __init__(self, installation: Installation, clock: Callable[[], float]) -> None:
        self._installation = installation
        self._clock = clock
        self._numbers = count(1)
        self.owners = dict.fromkeys(MOVED_APPS.values(), "east")
        # However slow the machine is, a move begins only after a gateway has stopped, and a fault
        # heals only after a forced move has ended.
        self._stopping = threading.Lock()
        self._forcing = threading.Lock()

    def perform(self, event: Event) -> None:
        """Carry out a step to its end. Raises AssertionError if a command keeps failing."""
        step = event.step
        match step.kind.split("-"):
            case ["kill", "host"] | ["impostor"]:
                self._kill_host(step)
            case ["kill", "gateway", "twice"]:
                self._crash_twice(step)
            case ["kill", role]:
                self._installation.send_signal(step.machine, role, signal.SIGKILL)
            case ["freeze", role]:
                self._freeze(step, role)
            case ["power", "loss"]:
                self._cut_power(event)
            case ["stop", "gateway"]:
                self._stop_gateway(step)
                self._boot(event)
            case ["start", "without", "nats"]:
                self._start_without_nats(event)
            case [*_, "partition"] | ["packet", "loss"]:
                with self._dropping_packets(step):
                    self._wait_to_heal(step)
            case ["small", "mtu"]:
                self._drop_large_packets(step)
            case ["half", "broken", "host"]:
                self._break_app(step)
            case ["stalled", "disk"]:
                with self._installation.stalled_disk(step.machine):
                    time.sleep(step.duration)
            case ["full", "disk"]:
                self._fill_disk(step)
            case ["wipe", "machine"]:
                self._wipe_machine(step)
            case ["old" | "recent", "disk"]:
                self._restore_disk(event)
            case ["wipe", role]:
                self._wipe_server(step, role)
            case ["clone", "host"]:
                self._clone_host(step)
            case ["clock", "step"]:
                self._set_clock(step.machine, step.amount)
                time.sleep(step.duration)
                self._set_clock(step.machine, 0)
            case ["upgrade"]:
                self._run(step, "smartgw upgrade")
            case ["restart", _]:
                self._restart(step.machine)
            case ["burst"]:
                event.lost = self._connect_at_once(step.machine)
            case ["rotate"]:
                self._run(step, "smartgw gateways rotate")
            case ["join"]:
                self._installation.join(step.machine)
                self._installation.members.append(step.machine)
            case ["leave"]:
                self._installation.members.remove(step.machine)
                self._run(step, "smartgw gateways leave")
            case ["move"]:
                self._move(event, force=False)
            case ["force", "move"]:
                with self._forcing:
                    self._move(event, force=True)
            case ["rollout"]:
                retry(lambda: self._roll_out(step))
            case ["restore"]:
                self._run(step, "smartgw backup create /var/lib/chaos.backup")
                backed_up_at = self._clock()
                time.sleep(7)
                event.rewound = (backed_up_at, self._clock())
                self._run(step, "smartgw backup restore --force /var/lib/chaos.backup")
            case ["revoke", "host"]:
                self._revoke_host(event)
            case _:
                raise ValueError(f"unknown step: {step}")

    def _run(self, step: Step, line: str) -> None:
        self._installation.administer(line, (step.machine,))

    def _move(self, event: Event, *, force: bool) -> None:
        """Move an app to the other cluster."""
        step = event.step
        wait_until(lambda: not self._stopping.locked(), timeout=_STOP_SECONDS)
        owner = "west" if self.owners[step.app] == "east" else "east"
        line = f"smartgw apps move {step.app} --to {owner}"
        if force:
            output = self._installation.administer(f"{line} --force --json", (step.machine,))
            event.skipped = skipped_gateways(output)
        else:
            self._run(step, line)
        event.end = self._clock()  # This must precede the boot that is waiting for the move.
        event.owner = owner
        self.owners[step.app] = owner

    def _wait_to_heal(self, step: Step) -> None:
        time.sleep(step.duration)
        while self._forcing.locked():
            time.sleep(0.2)

    def _boot(self, event: Event) -> None:
        event.booted = self._clock()
        self._installation.start_services(event.step.machine)

    def _stop_gateway(self, step: Step) -> None:
        with self._stopping:
            self._stop(step.machine)
        self._wait_to_heal(step)

    def _start_without_nats(self, event: Event) -> None:
        """Prolong the moment of a start in which a gateway has nothing but its saved state."""
        machine = self._installation[event.step.machine]

        def is_listening() -> bool:
            with machine.network.inside(), socket.socket() as probe:
                return probe.connect_ex((machine.address, Ports().https)) == 0

        self._stop_gateway(event.step)
        with self._dropping_packets(event.step):
            self._boot(event)
            wait_until(is_listening, timeout=_STOP_SECONDS, description="the gateway's start")
            time.sleep(_WITHOUT_NATS_SECONDS)

    def _stop(self, name: str) -> None:
        role = "host" if name in HOSTS else "supervisor"
        pid = self._installation.send_signal(name, role, signal.SIGTERM)
        process = Path(f"/proc/{pid}")
        wait_until(lambda: not process.exists(), timeout=_STOP_SECONDS, description="the exit")

    def _restart(self, name: str) -> None:
        """Do what `systemctl restart` does: start a service once its old process has exited."""
        self._stop(name)
        if name in HOSTS:
            self._installation.start_host(name)
        else:
            self._installation.start_services(name)

    def _connect_at_once(self, gateway: str) -> list[str]:
        """Send a burst of new clients to a gateway, and return the errors of those that failed."""
        script = Path(__file__).with_name("burst.py")
        address = self._installation[gateway].address
        line = f"python -I {script} {address} shop.{BASE_DOMAIN} {BURST_CLIENTS}"
        return self._installation["crowd"].run(line).splitlines()

    def _crash_twice(self, step: Step) -> None:
        """Kill a gateway and then its successor, which makes it suspect the latest change."""
        installation = self._installation
        first = installation.send_signal(step.machine, "gateway", signal.SIGKILL)

        def has_successor() -> bool:
            return dict(find_processes(installation[step.machine])).get("gateway", first) != first

        wait_until(has_successor, timeout=_STOP_SECONDS, description="the gateway's restart")
        time.sleep(_BETWEEN_CRASHES_SECONDS)
        installation.send_signal(step.machine, "gateway", signal.SIGKILL)

    def _kill_host(self, step: Step) -> None:
        installation = self._installation
        installation.send_signal(step.machine, "host", signal.SIGKILL)
        if step.kind == "impostor":
            installation[step.machine].start("exec python -m tests.chaos.app impostor 0.0.0.0 9000")
        time.sleep(step.duration)
        if step.kind == "impostor":
            installation.send_signal(step.machine, "impostor", signal.SIGKILL)
        installation.start_host(step.machine)

    def _clone_host(self, step: Step) -> None:
        """Boot a copy of a running host's disk on another machine, and later switch that off."""
        installation = self._installation
        source, target = (installation[name].disk / "home/.local" for name in (step.machine, CLONE))
        shutil.copytree(source, target, ignore=shutil.ignore_patterns("*.new"))
        installation.start_services(step.machine, on=CLONE)
        time.sleep(step.duration)
        installation[CLONE].power_off()
        installation.erase(CLONE)
        installation[CLONE].power_on()

    def _freeze(self, step: Step, role: str) -> None:
        """Stop a process. The fault ends early if the machine replaces that process."""
        pid = self._installation.send_signal(step.machine, role, signal.SIGSTOP)
        pids = [pid]
        if role == "gateway":  # During a handover, an older process still does the work.
            processes = find_processes(self._installation[step.machine])
            # On one machine, the workers go on without their control process.
            roles = (role,) if step.machine == WITH_WORKERS else (role, "worker")
            pids += [other for its_role, other in processes if its_role in roles]
            signal_all(pids, signal.SIGSTOP)
        deadline = time.monotonic() + step.duration
        process = Path(f"/proc/{pid}")
        while (time.monotonic() < deadline or self._forcing.locked()) and process.exists():
            time.sleep(0.2)
        signal_all(pids, signal.SIGCONT)
        if role == "host":
            self._installation[step.machine].resume_jobs()

    def _cut_power(self, event: Event) -> None:
        step = event.step
        self._installation.cut_power(step.machine)
        self._wait_to_heal(step)
        self._installation[step.machine].power_on()
        self._boot(event)

    def _break_app(self, step: Step) -> None:
        marker = self._installation[step.machine].disk / HALF_BROKEN
        marker.touch()
        time.sleep(step.duration)
        marker.unlink()

    def _drop_large_packets(self, step: Step) -> None:
        """Drop large packets on a machine's tunnels and peer connections."""
        installation = self._installation
        ports = Ports()
        exempt = f"{{ {ports.nats}, {ports.nats_routes}, {ports.redis} }}"
        large = f"meta length > {_SMALL_MTU} tcp sport != {exempt} tcp dport != {exempt}"
        others = [name for name in (*GATEWAYS, "tunnel-1") if name != step.machine]
        source = installation[step.machine].public_address
        sources = ", ".join(installation[name].public_address for name in others)
        rules = dict.fromkeys(others, f"ip saddr {source} {large}")
        rules[step.machine] = f"ip saddr {{ {sources} }} {large}"
        # A virtual link passes many segments on as one packet, which would count as a large one.
        self._limit_segments_per_packet(1)
        with self._dropping(rules):
            time.sleep(step.duration)
        self._limit_segments_per_packet(_DEFAULT_GSO_SEGMENTS)

    def _limit_segments_per_packet(self, limit: int) -> None:
        command = ["ip", "link", "set", "eth0", "gso_max_segs", str(limit)]
        for name in (*GATEWAYS, *HOSTS):
            with self._installation[name].network.inside():
                subprocess.run(command, check=True)

    def _dropping_packets(self, step: Step) -> contextlib.AbstractContextManager[None]:
        installation = self._installation
        if step.kind == "packet-loss":
            rules = {step.machine: f"iifname eth0 numgen random mod 100 < {step.amount}"}
        else:
            sources = ", ".join(installation[peer].public_address for peer in step.peers)
            rules = {step.machine: f"ip saddr {{ {sources} }}"}
        if step.kind in ("partition", "start-without-nats"):
            source = installation[step.machine].public_address
            rules |= dict.fromkeys(step.peers, f"ip saddr {source}")
        if step.kind == "start-without-nats":
            port = Ports().nats_routes
            rules = {name: f"{rule} tcp dport {port}" for name, rule in rules.items()}
        return self._dropping(rules)

    @contextlib.contextmanager
    def _dropping(self, rules: dict[str, str]) -> Iterator[None]:
        """Drop packets where they arrive, so that the sender gets no error."""
        table = f"table ip fault{next(self._numbers)}"
        for name, rule in rules.items():
            chain = f"chain faulty {{ type filter hook input priority 0; {rule} drop; }}"
            self._nft(name, f"{table} {{\n{chain}\n}}\n")
        yield
        for name in rules:
            self._nft(name, f"delete {table}\n")

    def _nft(self, name: str, script: str) -> None:
        with self._installation[name].network.inside():
            subprocess.run(["nft", "--file", "-"], input=script, text=True, check=True)

    def _fill_disk(self, step: Step) -> None:
        disk = self._installation.disks[step.machine]
        deadline = time.monotonic() + step.duration
        with tempfile.TemporaryFile(dir=disk.path, buffering=0) as filler:
            # Allocated blocks take no space in the disk's image until they are written.
            os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(disk.path).free - (16 << 20))
            filler.seek(0, os.SEEK_END)
            while time.monotonic() < deadline:
                try:
                    filler.write(bytes(4096))
                except OSError:
                    time.sleep(0.1)  # Keep taking the space that other processes free.
        disk.sync()  # ext4 reuses freed blocks only after a journal commit.

    def _wipe_machine(self, step: Step) -> None:
        """Lose a machine with its disk, and then replace it as the docs describe."""
        installation = self._installation
        installation[step.machine].power_off()
        time.sleep(step.duration)
        installation.erase(step.machine)
        installation[step.machine].power_on()
        if step.machine in HOSTS:
            self._delete_join_token(step.machine)
            installation.invite_host(step.machine)
            installation.start_services(step.machine)
        else:
            self._replace_gateway(step.machine)

    def _restore_disk(self, event: Event) -> None:
        """Boot a gateway from an earlier disk, and follow its advice unless it catches up."""
        installation = self._installation
        step = event.step
        name = step.machine
        if step.kind == "recent-disk":
            installation.take_snapshot(name, step.kind)
            time.sleep(_FORGOTTEN_SECONDS)
        installation[name].power_off()
        time.sleep(step.duration)
        installation.restore_snapshot(name, step.kind)
        installation[name].power_on()
        event.booted = self._clock()
        supervisor = installation[name].start("exec smartgw run")

        def has_decided() -> bool:
            status = read_status(installation.directory(name))
            caught_up = step.kind == "recent-disk" and status is not None and status.ready
            return caught_up or supervisor.process.poll() is not None

        wait_until(has_decided, timeout=_STOP_SECONDS, description="the machine's decision")
        if supervisor.process.poll() is not None:
            assert "smartgw gateways leave" in supervisor.output, supervisor.output
            installation.save_logs()
            installation[name].run("smartgw gateways leave")
            self._replace_gateway(name)

    def _replace_gateway(self, name: str) -> None:
        others = tuple(member for member in MEMBERS if member != name)
        self._installation.administer(f"smartgw gateways remove {name}", others, done="not found")
        self._installation.join(name, others)

    def _wipe_server(self, step: Step, role: str) -> None:
        pid = self._installation.send_signal(step.machine, role, signal.SIGSTOP)
        for path in (self._installation.directory(step.machine).data / role).iterdir():
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()
        os.kill(pid, signal.SIGKILL)

    def _set_clock(self, name: str, offset: int) -> None:
        with (self._installation[name].disk / "clock").open("r+b") as clock:
            clock.write(struct.pack("q", offset))

    def _roll_out(self, step: Step) -> None:
        """Roll out a new response header. A fault may roll it back, which raises AssertionError."""
        machine = self._installation[step.machine]
        headers = {"response": {"set": {"X-Release": str(next(self._numbers))}}}
        change = json.dumps({"rules": {"shop": {"plugins": [{"headers": headers}]}}})
        try:
            machine.run(
                f"echo '{change}' | smartgw apply - --rollout staged"
                " --promote-after 2 --min-requests 1 --wait-timeout 60"
            )
        except AssertionError as error:
            if rollout := re.search(r"\br-\d+", str(error)):
                machine.start(f"smartgw rollouts abort {rollout[0]}").process.wait()
            raise

    def _revoke_host(self, event: Event) -> None:
        """Revoke a running host, and later enroll it again with a new key."""
        name = event.step.machine
        self._delete_join_token(name)
        revoked_at = self._clock()
        time.sleep(30)
        self._installation[name].power_off()
        event.revoked = (revoked_at, self._clock())
        self._installation.erase(name)
        self._installation[name].power_on()
        self._installation.invite_host(name)
        self._installation.start_services(name)

    def _delete_join_token(self, name: str) -> None:
        token = JoinToken.parse(self._installation.join_tokens[name])
        self._installation.administer(
            f"smartgw tokens revoke {token.token_id}",
            done="not found",
        )
