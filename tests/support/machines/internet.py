"""A small internet of Linux machines, with a DNS server and an ACME CA. Requires root.

Each machine has its own network, hostname, process IDs and `/var/lib`, so commands run on it with
their default ports and directories. Nothing outlives the test process, and no packet leaves it.
"""

import os
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import count, permutations, product
from pathlib import Path

import dns.query
import dns.rcode
import dns.update

from smartgw.client.systemd import code_directories
from smartgw_certs.local import new_local_ca
from tests.support.certs.pebble import Pebble
from tests.support.dns.servers import Authoritative, find_daemon
from tests.support.gateways.gateway import wait_until
from tests.support.machines.networks import Machine, Network
from tests.support.machines.slow_link import Conditions, make_slow_router
from tests.support.processes.process_logs import ProcessLog
from tests.support.processes.servers import find_binary

COMMAND_TIMEOUT = 120.0
INSTALL_TIMEOUT = 600.0
"""The timeout of a command that builds the package and installs its dependencies."""
_SERVICES_ADDRESS = "10.18.0.1"
_SLOW_ROUTER_ADDRESS = "10.18.0.254"
_CA_HOSTNAME = "ca.example.net"
_ZONE = """\
$TTL 1
@ SOA ns.example.net. root.example.net. 1 60 60 60 1
@ NS ns.example.net.
"""
# This shell is the machine's init process. It reaps orphans while it waits for `cat`, and when it
# exits, the kernel kills every process on the machine.
_BOOT = """\
set -e
hostname "$1"
mount --bind "$2/resolv.conf" /etc/resolv.conf
# A gateway tells a power loss from a crash by the new boot ID.
boot_id=$(mktemp)
cat /proc/sys/kernel/random/uuid >"$boot_id"
chmod 444 "$boot_id"
mount --bind "$boot_id" /proc/sys/kernel/random/boot_id
rm -f "$boot_id"
# The gateway's user cannot enter the test's folder, where the root certificates are.
touch "$2/trust.pem"
mount --bind "$3" "$2/trust.pem"
mount --rbind "$2" /var/lib
if [ -d /run/systemd/system ]; then mount -t tmpfs none /run/systemd; fi
echo booted
cat
exit
"""
_DROPPED_CAPABILITIES = "-sys_time,-sys_module,-sys_rawio,-syslog,-audit_control,-audit_read"
"""The capabilities whose effects no namespace contains."""


def can_create_namespaces() -> bool:
    command = [find_binary("unshare"), "--net", "--mount", "--uts", "--pid", "--fork", "true"]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def _own_cgroup() -> Path:
    """Return this process's folder in the cgroup v2 hierarchy."""
    mounts = map(str.split, Path("/proc/self/mounts").read_text().splitlines())
    top = next((fields[1] for fields in mounts if fields[2] == "cgroup2"), None)
    assert top is not None, "a machine with systemd needs cgroup v2"
    return Path(top, Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip())


class Job:
    """A command that runs on a machine."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self.process = process
        self._log = log

    @property
    def output(self) -> str:
        """The standard output and standard error so far."""
        return self._log.read_text()

    def wait_for(self, text: str) -> str:
        """Wait until the command has printed a text, and return its output."""
        wait_until(
            lambda: text in self.output or self.process.poll() is not None,
            timeout=COMMAND_TIMEOUT,
            description=lambda: self.output,
        )
        assert text in self.output, self.output
        return self.output

    def finish(self, timeout: float = COMMAND_TIMEOUT) -> str:
        """Wait until the command has succeeded, and return its output."""
        wait_until(
            lambda: self.process.poll() is not None,
            timeout=timeout,
            description=lambda: self.output,
        )
        assert self.process.returncode == 0, self.output
        return self.output


class LinuxMachine:
    """A machine without systemd. `disk` is its `/var/lib`, which survives a loss of power."""

    def __init__(self, name: str, address: str, network: Machine, disk: Path, trust: Path) -> None:
        self.name = name
        self.address = address
        self.public_address = address
        self.network = network
        self.router: Machine | None = None
        self.disk = disk
        self.trust = trust
        for folder in ("home", "tmp", "jobs"):
            (disk / folder).mkdir(parents=True)
        (disk / "resolv.conf").write_text(f"nameserver {_SERVICES_ADDRESS}\n")
        self.env = {
            "PATH": f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}",
            "HOME": "/var/lib/home",
            "TMPDIR": "/var/lib/tmp",
            "SSL_CERT_FILE": "/var/lib/trust.pem",
            "PYTHONPYCACHEPREFIX": sys.pycache_prefix or "",
            "PYTHONUNBUFFERED": "1",
        }
        self._init: subprocess.Popen[bytes] | None = None
        self._jobs: list[Job] = []
        self._job_numbers = count()
        self._logs = ProcessLog(name, disk, "**/*.log")

    def power_on(self) -> None:
        """Boot the machine. No command is started."""
        unshare = ["unshare", "--mount-proc", "--uts", "--pid", "--fork", "--kill-child"]
        with self.network.inside():
            _run("tc qdisc replace dev eth0 root pfifo limit 1000")
            init = subprocess.Popen(
                [*unshare, "sh", "-c", _BOOT, "init", self.name, self.disk, self.trust],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
            )
        assert init.stdout is not None
        assert init.stdout.readline() == b"booted\n"
        # Only now can another thread's command enter the machine's namespaces.
        self._init = init

    def power_off(self) -> None:
        """Kill all processes. The machine sends no more packets, so no peer sees a reset."""
        init, self._init = self._init, None
        if init is not None:
            with self.network.inside():
                _run("tc qdisc replace dev eth0 root pfifo limit 0")
            self.resume_jobs()
            init.communicate()
            for job in self._jobs:
                job.process.wait()

    def resume_jobs(self) -> None:
        """Continue every stopped command.

        nsenter stops itself along with its child. Until it continues, it cannot reap that child,
        and the machine cannot power off.
        """
        for job in self._jobs:
            job.process.send_signal(signal.SIGCONT)

    def _enter_command(self, init: subprocess.Popen[bytes]) -> list[str]:
        """Return the prefix that runs a command on the machine."""
        pids = f"--pid=/proc/{init.pid}/ns/pid_for_children"
        return ["nsenter", f"--target={init.pid}", "--net", "--mount", "--uts", pids]

    def change_address(self, address: str, *, keep_old: bool = False) -> None:
        """Give a machine that is not behind NAT another address in 10.18.0.0/24."""
        with self.network.inside():
            if not keep_old:
                _run("ip -4 address flush dev eth0")
            _run(f"ip address add {address}/24 dev eth0")
            _run(f"ip route replace default via {_SERVICES_ADDRESS}")
        self.address = address
        self.public_address = address

    def forward_from(self, public_address: str) -> None:
        """Turn the machine's NAT into a 1:1 NAT at this address, like a cloud's."""
        assert self.router is not None
        with self.router.inside():
            _run("ip -4 address flush dev eth0")
            _run(f"ip address add {public_address}/24 dev eth0")
            _run("nft add chain nat in { type nat hook prerouting priority dstnat ; }")
            _run("nft flush chain nat in")
            _run(f"nft add rule nat in ip daddr {public_address} dnat to {self.address}")
            _run(f"nft add rule nat out ip saddr {self.address} masquerade")
        self.public_address = public_address

    def start(self, line: str, stdin: str = "") -> Job:
        """Start a shell command as root, in root's home directory."""
        init = self._init
        assert init is not None, f"{self.name} is powered off"
        log = self.disk / "jobs" / f"{next(self._job_numbers)}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                [*self._enter_command(init), "sh", "-c", f"cd && {line}"],
                env=self.env,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        assert process.stdin is not None
        with process.stdin:
            process.stdin.write(stdin.encode())
        job = Job(process, log)
        self._jobs.append(job)
        return job

    def run(self, line: str) -> str:
        """Run a shell command that must succeed, and return its output."""
        return self.start(line).finish()

    def close(self) -> None:
        self.power_off()
        self._logs.close()


class SystemdMachine(LinuxMachine):
    """A machine with systemd as PID 1, and its own users, units and journal. Needs Linux 5.14.

    Attributes:
        root: Its `/`, except that `disk` is `/var/lib` and `disk/home` is `/root`.
        shared: The paths of this computer that it can read after its next boot, besides `/usr`.
    """

    def __init__(self, name: str, address: str, network: Machine, disk: Path, trust: Path) -> None:
        super().__init__(name, address, network, disk, trust)
        self.root = disk.with_name(f"{name}.root")
        self.shared = code_directories() - {Path("/usr")}
        self.env = {
            "PATH": f"/usr/local/bin:{os.path.dirname(sys.executable)}:/usr/sbin:/usr/bin",
            "HOME": "/root",
            "SSL_CERT_FILE": "/etc/ssl/certs/ca-certificates.crt",
            "PYTHONPYCACHEPREFIX": sys.pycache_prefix or "",
            "PYTHONUNBUFFERED": "1",
        }
        self._cgroup = _own_cgroup() / f"smartgw-test-{secrets.token_hex(4)}"
        self._parent_of_init = 0

    def power_on(self) -> None:
        """Boot the machine, and return once systemd is starting the enabled services."""
        script = Path(__file__).parents[1] / "boot_systemd.sh"
        paths = [self._cgroup, self.root, self.disk, self.trust, *sorted(self.shared)]
        console = self.disk / "console.log"
        with self.network.inside(), console.open("ab") as output:
            _run("tc qdisc replace dev eth0 root pfifo limit 1000")
            self._init = subprocess.Popen(
                ["sh", script, "power", *paths],
                env={**self.env, "DROPPED_CAPABILITIES": _DROPPED_CAPABILITIES},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=output,
                start_new_session=True,  # so that it can clean up after Ctrl-C
            )
        assert self._init.stdout is not None
        self._parent_of_init = int(self._init.stdout.readline())
        scope = self._cgroup / "machine/init.scope"
        wait_until(scope.exists, timeout=COMMAND_TIMEOUT, description=console.read_text)
        self.run("until systemctl is-active basic.target; do sleep 0.1; done")

    def reboot(self) -> None:
        """Shut down in order, and boot again."""
        self.start("systemctl reboot")
        events = self._cgroup / "cgroup.events"

        def is_down() -> bool:
            # systemd briefly stops all processes. nsenter then stops itself along with its child,
            # and would never reap the child.
            for job in self._jobs:
                job.process.send_signal(signal.SIGCONT)
            return "populated 0" in events.read_text()

        wait_until(is_down, timeout=COMMAND_TIMEOUT)
        self.power_off()
        self.power_on()

    def show(self, unit: str, name: str) -> str:
        """Return a property of a unit, such as `ActiveState`."""
        return self.run(f"systemctl show --value --property {name} {unit}").strip()

    def close(self) -> None:
        try:
            if self._init is not None:
                # The output is checked for tracebacks, and kept for debugging.
                self.run("journalctl --output cat --unit 'smartgw*' --unit init.scope")
        finally:
            super().close()

    def _enter_command(self, init: subprocess.Popen[bytes]) -> list[str]:
        # Only systemd creates this cgroup, so no command can run before the machine is isolated.
        members = self._cgroup / "machine/init.scope/cgroup.procs"
        join = ["sh", "-c", 'echo 0 > "$0" && exec "$@"', str(members)]
        pid = self._parent_of_init
        nsenter = ["nsenter", f"--target={pid}", f"--pid=/proc/{pid}/ns/pid_for_children"]
        nsenter += ["--net", "--mount", "--uts", "--ipc", "--cgroup"]
        return [*join, *nsenter, "setpriv", f"--bounding-set={_DROPPED_CAPABILITIES}"]


class _NameServer(Authoritative):
    """BIND, as the name server of all zones and as every machine's resolver."""

    def __init__(self, zones: Sequence[str]) -> None:
        own_records = f"ns A {_SERVICES_ADDRESS}\n{_CA_HOSTNAME}. A {_SERVICES_ADDRESS}\n"
        root = f"{_ZONE}ns.example.net. A {_SERVICES_ADDRESS}\n"
        super().__init__(
            {".": root, "example.net": _ZONE + own_records, **dict.fromkeys(zones, _ZONE)}
        )
        self.port = 53

    def command(self) -> list[str]:
        zones = "".join(
            f'zone "{origin}" {{ type primary; file "{path}"; allow-update {{ localhost; }}; }};\n'
            for origin, path in self.zones.items()
        )
        conf = self.write(
            "named.conf",
            f"""options {{ directory "{self.folder}"; pid-file none; session-keyfile none;
listen-on-v6 {{ none; }}; allow-recursion {{ any; }}; notify no; dnssec-validation no;
querylog yes; }};
controls {{ }};
{zones}""",
        )
        return [find_daemon("named"), "-g", "-n", "1", "-c", conf]


class Internet:
    """The machines and the public services. Create it with `run_internet`.

    Attributes:
        trust: The root certificates that every machine trusts: Pebble's own and its CA's.
        services: The network of the DNS server and the CA.
        name_server: The DNS server, whose log lists every query.
    """

    def __init__(
        self, folder: Path, zones: Sequence[str], stack: ExitStack, certificate_seconds: int | None
    ) -> None:
        self.machines: dict[str, LinuxMachine] = {}
        self.trust = folder / "trust.pem"
        self._folder = folder
        self._zones = zones
        self._stack = stack
        self._network = Network()
        self.services = self._network.machine(_SERVICES_ADDRESS)
        with self.services.inside():
            self.name_server = stack.enter_context(_NameServer(zones))
            self.pebble = Pebble(dns_port=53, hostname=_CA_HOSTNAME)
            if certificate_seconds is not None:
                self.pebble.set_certificate_lifetime(certificate_seconds)
            stack.enter_context(self.pebble)
            self.trust.write_bytes(self.pebble.ca_file.read_bytes() + self.pebble.root())

    def add_machine(self, name: str, *, behind_nat: bool = False) -> LinuxMachine:
        """Add a machine and boot it. No other machine can connect to one that is behind NAT."""
        machine = self._connect(LinuxMachine, name, behind_nat=behind_nat)
        machine.power_on()
        return machine

    def add_systemd_machine(self, name: str, *, behind_nat: bool = False) -> SystemdMachine:
        """Like `add_machine`, but with systemd."""
        machine = self._connect(SystemdMachine, name, behind_nat=behind_nat)
        machine.shared.add(self.pebble.ca_file)
        machine.power_on()
        return machine

    def _connect[M: "LinuxMachine"](self, kind: type[M], name: str, *, behind_nat: bool) -> M:
        address = public_address = f"10.18.0.{11 + len(self.machines)}"
        network = self._network.machine(address)
        with network.inside():
            _run(f"ip route add default via {_SERVICES_ADDRESS}")
        router = network if behind_nat else None
        if behind_nat:
            network, address = _behind(network)
        machine = kind(name, address, network, self._folder / name, self.trust)
        machine.public_address = public_address
        machine.router = router
        self.machines[name] = machine
        self._stack.callback(machine.close)
        return machine

    def separate(self, regions: Sequence[Sequence[LinuxMachine]], round_trip: float) -> None:
        """Put a round trip of this many seconds between regions. Call this at most once.

        Machines that are in no region stay close to all others.
        """
        router = self._network.machine(_SLOW_ROUTER_ADDRESS)
        make_slow_router(router, Conditions(megabits=1_000, round_trip=round_trip))
        for here, there in permutations(regions, 2):
            for source, target in product(here, there):
                route = f"{target.public_address} via {_SLOW_ROUTER_ADDRESS}"
                with (source.router or source.network).inside():
                    # Most distributions default to CUBIC, but this computer may not.
                    _run(f"ip route add {route} congctl cubic")

    @contextmanager
    def partition(
        self, here: Sequence[LinuxMachine], there: Sequence[LinuxMachine]
    ) -> Iterator[None]:
        """Silently drop all packets between two groups. Other machines can still reach both."""
        for source, target in (*product(here, there), *product(there, here)):
            with target.network.inside():
                _run("nft add table partition")
                _run("nft add chain partition in { type filter hook input priority 0 ; }")
                _run(f"nft add rule partition in ip saddr {source.public_address} drop")
        # After a failure the partition stays, so that diagnostics show the state that failed.
        yield
        for machine in (*here, *there):
            with machine.network.inside():
                _run("nft delete table partition")

    def issue_certificate(self, hostname: str, *, age: float = 0) -> tuple[str, str]:
        """Return a certificate and its key. Programs that start afterward trust the certificate.

        Args:
            age: How many seconds ago the certificate was issued.
        """
        ca = new_local_ca(secrets.token_hex(4), hostname, time.time())
        with self.trust.open("ab") as trust:
            trust.write(ca.root)
        chain, key = ca.sign([hostname], time.time() - age)
        return chain.decode(), key.decode()

    def count_certificates(self, hostname: str) -> int:
        """Return how many certificates the CA has issued for a hostname."""
        with self.services.inside():
            return list(map(self.pebble.hostname_for_serial, self.pebble.issued())).count(hostname)

    def add_record(self, name: str, kind: str, value: str, *, replace: bool = False) -> None:
        """Add a DNS record. With `replace`, delete the name's other records."""
        self._update_records(name, [f"{kind} {value}"], replace=replace)

    def set_records(self, name: str, *records: str) -> None:
        """Replace all DNS records of a name. A record looks like `A 10.18.0.11`."""
        self._update_records(name, records, replace=True)

    def _update_records(self, name: str, records: Sequence[str], *, replace: bool) -> None:
        name = name.removesuffix(".")
        zone = next(zone for zone in self._zones if f".{name}".endswith(f".{zone}"))
        update = dns.update.UpdateMessage(zone)
        if replace:
            update.delete(f"{name}.")
        for record in records:
            update.add(f"{name}.", 1, *record.split(maxsplit=1))
        with self.services.inside():
            assert dns.query.tcp(update, "127.0.0.1", timeout=30).rcode() == dns.rcode.NOERROR


@contextmanager
def run_internet(
    folder: Path, zones: Sequence[str], *, certificate_seconds: int | None = None
) -> Iterator[Internet]:
    """Run an internet whose DNS server has these zones, without any records yet."""
    with ExitStack() as stack:
        yield Internet(folder, zones, stack, certificate_seconds)


def _behind(router: Machine) -> tuple[Machine, str]:
    """Return a new network behind a NAT router, and its address."""
    network = Machine()
    with router.inside():
        _run(f"ip link add lan type veth peer name eth0 netns {network.path}")
        _run("ip address add 192.168.77.1/24 dev lan")
        _run("ip link set lan up")
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        _run("nft add table nat")
        _run("nft add chain nat out { type nat hook postrouting priority 100 ; }")
        _run("nft add rule nat out oifname eth0 masquerade")
    with network.inside():
        _run("ip address add 192.168.77.2/24 dev eth0")
        _run("ip link set eth0 up")
        _run("ip route add default via 192.168.77.1")
    return network, "192.168.77.2"


def _run(command: str) -> None:
    program, *arguments = command.split()
    subprocess.run([find_binary(program), *arguments], check=True)
