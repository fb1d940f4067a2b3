"""A machine from `smartgw init` that grows to a number of customers, and the meters around it.

Everything runs in a network namespace of its own, so the machine has its default ports, and nothing
that the gateway looks up or probes leaves this computer. It differs from the defaults only in its
resolver, its built-in CA, its single worker and the rate limit of API calls.
"""

import asyncio
import contextlib
import http.client
import json
import multiprocessing
import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import dns.flags
import dns.message
import dns.rdatatype
import dns.rrset

from smartgw.base.os.parent import die_with
from smartgw.base.os.programs import find_nats_server
from smartgw.cli.config import load_config
from smartgw.features.domains.proofs import cname_target
from smartgw.machine.cli.options import DEFAULT_PORTS
from smartgw.settings.keys import load_encryptor
from smartgw.state.buckets import BucketKind
from tests.bench import installation, proc
from tests.bench.fleet import Fleet
from tests.bench.stall_meter import StallMeter
from tests.support.machines.networks import Machine
from tests.support.processes.resources import raise_file_limit
from tests.support.samples.customers import (
    ZONE,
    Customer,
    certificate_entries,
    state_entries,
    store_entries,
)

ADDRESS = "10.18.0.1"
BASE_DOMAIN = "apps.example.com"
APP_PORT = 3000
TIMEOUT = 600.0
_SMARTGW = (sys.executable, "-P", "-m", "smartgw")
_RESOLVER = ("127.0.0.1", 5300)
_NAME_SERVER = "10.18.0.53"
_SETTINGS = {
    "domains.resolvers": ["{}:{}".format(*_RESOLVER)],
    "rate_limits.service_requests": 1_000_000,
}
_PERMISSIONS = ("read", "write", "admin", "rollout", "gateways")
_QUIET_CORES = 0.1
_PROBING_CORES = 0.35
"""A gateway that gives each domain its first probe uses less than this, for many minutes."""
_APPS_PER_SHARED_HOST = 500
"""The previous release accepts no more in a tunnel's handshake."""
_FIRST_SHARED_HOST = 1_000_000
_CUSTOMERS_PER_JOB = 2_000
_WRITE_ATTEMPTS = 5


class _App(BaseHTTPRequestHandler):
    """Every customer's app, and the receiver of webhooks."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.send_response(204)
        self.end_headers()

    def do_POST(self) -> None:
        received_events.append(self.rfile.read(int(self.headers["Content-Length"])))
        self.do_GET()

    def log_message(self, *_: object) -> None:
        pass


received_events: list[bytes] = []


def _records(name: str, kind: dns.rdatatype.RdataType) -> Iterator[tuple[str, str, str]]:
    """Each customer's domain is an alias that proves it, and other names lead to the machine."""
    if found := re.fullmatch(rf"shop\.c(\d+)\.{ZONE}\.", name):
        target = f"{cname_target(Customer(int(found[1])).domain_token, BASE_DOMAIN)}."
        yield name, "CNAME", target
        name = target
    if kind == dns.rdatatype.A:
        yield name, "A", _NAME_SERVER if name == f"ns.{ZONE}." else ADDRESS
    elif kind == dns.rdatatype.NS and name == f"{ZONE}.":
        yield name, "NS", f"ns.{ZONE}."


def _serve_dns(address: tuple[str, int]) -> None:
    server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    server.bind(address)

    def serve() -> None:
        while True:
            packet, client = server.recvfrom(4096)
            query = dns.message.from_wire(packet)
            response = dns.message.make_response(query, recursion_available=True)
            response.flags |= dns.flags.AA
            question = query.question[0]
            for name, kind, value in _records(question.name.to_text(), question.rdtype):
                response.answer.append(dns.rrset.from_text(name, 300, "IN", kind, value))
            server.sendto(response.to_wire(), client)

    threading.Thread(target=serve, daemon=True).start()


def start_name_server() -> None:
    """Let the checks of the customers' domains succeed. Call this inside `own_network`."""
    _serve_dns((_NAME_SERVER, 53))


@contextlib.contextmanager
def own_network() -> Iterator[None]:
    """Move this thread to a new network that has a resolver and an app. Requires root."""
    raise_file_limit()
    with Machine().inside():
        subprocess.run(["ip", "address", "add", f"{ADDRESS}/24", "dev", "lo"], check=True)
        _serve_dns(_RESOLVER)
        app = ThreadingHTTPServer(("", APP_PORT), _App)
        threading.Thread(target=app.serve_forever, daemon=True).start()
        yield


def wait_for(description: str, condition: Callable[[], object], interval: float = 0.1) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"bench: still waiting for {description} after {TIMEOUT:g} s")
        time.sleep(interval)


def process_cpu(pid: int) -> float:
    """Return the CPU seconds of a process, including its threads that have ended."""
    return time.clock_gettime((~pid << 3) | 2)  # what clock_getcpuclockid(3) returns


def gateway_cpu(pid: int) -> float:
    """Return the CPU seconds of a gateway's control process and its workers."""
    total = 0.0
    for each in proc.tree(pid):
        with contextlib.suppress(OSError):  # it has exited
            total += process_cpu(each)
    return total


def peak_mib(pid: int) -> float:
    """Return the highest RSS of a process so far, or 0 if it has ended."""
    found = re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(found[1]) / 1024 if found else 0.0


@dataclass(frozen=True, slots=True)
class Finished:
    """A command that has run. `cpu` and `seconds` are its own, without the gateway's."""

    code: int
    output: str
    cpu: float
    seconds: float
    peak_mib: float


class Platform:
    """The machine under test.

    Args:
        folder: A new, empty folder with a short path and mode 0700, so that the machine stays root.
        source: A checkout whose code the machine runs instead of this one's.
        env: More environment variables for the machine and its commands.
    """

    def __init__(
        self, folder: Path, source: Path | None = None, env: Mapping[str, str] | None = None
    ) -> None:
        self.folder = folder
        self.directory = folder / "gw"
        self.size = 0
        self.stalls = StallMeter(folder / "meter")
        self._env = {
            **{name: value for name, value in os.environ.items() if not name.startswith("XDG_")},
            "HOME": str(folder),
            "SMARTGW_DIR": str(self.directory),
            **(env or {}),
        }
        self.use_source(source)
        self._supervisor: subprocess.Popen[bytes] | None = None
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._tls.check_hostname = False
        self._tls.verify_mode = ssl.CERT_NONE
        self.token = ""
        self.fleet = Fleet(folder, APP_PORT)
        self._hosted = 0

    def __enter__(self) -> Platform:
        self.start(
            *("init", f"--domain={BASE_DOMAIN}", f"--address={ADDRESS}", "--id=gw-1"),
            *("--workers=1", "--acme-directory=local", "--foreground"),
        )
        wait_for("init", self.is_ready)
        permissions = (f"--permission={name}" for name in _PERMISSIONS)
        created = self.run_checked("tokens", "create", "bench", *permissions, "--json")
        self.token = json.loads(created.output)["token"]
        self.call("PATCH", "settings?wait=10", {"settings": _SETTINGS})
        self.settings = load_config(self.directory / "smartgw.toml", {})
        return self

    def __exit__(self, *_: object) -> None:
        self.stop(signal.SIGKILL)
        self.fleet.stop_all()

    # ---- processes ----

    def use_source(self, source: Path | None) -> None:
        """Have later processes run another checkout's code, or this one's for None."""
        path = [self.stalls.folder]
        if source is not None:
            path += [source / package for package in ("", "hosts", "dns", "certs")]
        self._env["PYTHONPATH"] = os.pathsep.join(map(str, path))

    def _spawn(self, command: Sequence[str], log: str) -> subprocess.Popen[bytes]:
        with (self.folder / log).open("wb") as output:
            return subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=self._env,
                cwd=self.folder,
                preexec_fn=partial(die_with, os.getpid()),
            )

    def start(self, *words: str) -> None:
        """Start the supervisor, by default with `smartgw run`."""
        self._supervisor = self._spawn([*_SMARTGW, *(words or ["run"])], "supervisor.log")

    def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
        if self._supervisor is not None:
            processes = self.processes()
            self._supervisor.send_signal(number)
            self._supervisor.wait()
            self._supervisor = None
            wait_for("the machine to stop", lambda: not any(map(_is_running, processes)), 0.02)

    def processes(self) -> list[int]:
        assert self._supervisor is not None
        if self._supervisor.poll() is not None:
            sys.exit(f"bench: the machine stopped:\n{(self.folder / 'supervisor.log').read_text()}")
        return proc.tree(self._supervisor.pid)

    def gateway_pid(self) -> int:
        """Return the gateway's process, or 0 while there is none."""
        for pid in self.processes():
            with contextlib.suppress(OSError, IndexError):
                if installation.role(pid) == "gateway":
                    return pid
        return 0

    def worker_pid(self) -> int:
        """Return the process that serves visitors, which old versions do in their only process."""
        pids = proc.tree(self.gateway_pid())
        return next((pid for pid in pids if installation.role(pid) == "worker"), pids[0])

    def gateway_peak_mib(self) -> float:
        """Return the sum of the highest RSS of the gateway's processes."""
        return sum(map(peak_mib, {self.gateway_pid(), self.worker_pid()}))

    def run(self, *words: str) -> Finished:
        """Run a command on the machine."""
        began = time.monotonic()
        process = self._spawn([*_SMARTGW, *words], "command.log")
        # The kernel's own figure would start at the size of this process, which has forked it.
        peak = 0.0
        while not (ended := os.wait4(process.pid, os.WNOHANG))[0]:
            peak = peak_mib(process.pid) or peak
            time.sleep(0.01)
        _, status, usage = ended
        process.returncode = os.waitstatus_to_exitcode(status)
        return Finished(
            code=process.returncode,
            output=(self.folder / "command.log").read_text(),
            cpu=usage.ru_utime + usage.ru_stime,
            seconds=time.monotonic() - began,
            peak_mib=peak,
        )

    def run_checked(self, *words: str) -> Finished:
        finished = self.run(*words)
        if finished.code:
            sys.exit(f"bench: smartgw {' '.join(words)} failed:\n{finished.output[-2000:]}")
        return finished

    # ---- requests ----

    def request(
        self, method: str, path: str, body: object = None, token: str = ""
    ) -> tuple[int, bytes]:
        """Call the internal listener. A relative path is below `/api/v3/`."""
        headers = {"Authorization": f"Bearer {token or self.token}"}
        data = None
        if isinstance(body, tuple):
            headers["Content-Type"], data = body
        elif body is not None:
            headers["Content-Type"], data = "application/json", json.dumps(body).encode()
        connection = http.client.HTTPConnection("127.0.0.1", DEFAULT_PORTS["internal"], TIMEOUT)
        with contextlib.closing(connection):
            connection.request(method, path if path[0] == "/" else f"/api/v3/{path}", data, headers)
            response = connection.getresponse()
            return response.status, response.read()

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Make a call that must succeed, and return its JSON."""
        status, data = self.request(method, path, body)
        if status >= 300:
            sys.exit(f"bench: {method} {path} got {status}: {data[:600]!r}")
        return json.loads(data or "null")

    def is_ready(self) -> bool:
        self.processes()
        try:
            return self.request("GET", "/readyz")[0] == 200
        except OSError, http.client.HTTPException:
            return False

    def visit(self, hostname: str, path: str = "/") -> int:
        """Return the status of a request on a new TLS connection, or 0 if it fails."""
        try:
            with (
                socket.create_connection((ADDRESS, DEFAULT_PORTS["https"]), TIMEOUT) as plain,
                contextlib.closing(http.client.HTTPConnection(hostname)) as connection,
            ):
                connection.sock = self._tls.wrap_socket(plain, server_hostname=hostname)
                connection.request("GET", path)
                return connection.getresponse().status
        except OSError, http.client.HTTPException:
            return 0

    def serves_customers(self) -> bool:
        """Return whether the last customer's certificate, domain and rules answer a request."""
        if not self.size:
            return self.is_ready()
        return self.visit(Customer(self.size - 1).domain, "/admin") == 403

    # ---- meters ----

    def machine_cpu(self) -> float:
        return proc.cpu_seconds(self.processes())

    def machine_mib(self) -> float:
        return proc.memory(self.processes()[0]).pss

    def nats_bytes(self) -> int:
        """Return the bytes that the open client connections of NATS have carried both ways."""
        command = ["ss", "-tinH", f"sport = :{DEFAULT_PORTS['nats']}"]
        sockets = subprocess.check_output(command, text=True)
        return sum(map(int, re.findall(r"bytes_(?:sent|received):(\d+)", sockets)))

    def settle(self, *, is_probing: bool = False) -> None:
        """Wait until the gateway has been nearly idle for a second.

        Later figures would include the work that remains, so the benchmark ends if it never is.
        """
        pid, deadline = self.gateway_pid(), time.monotonic() + 60 + self.size / 100
        while time.monotonic() < deadline:
            before = gateway_cpu(pid)
            time.sleep(1)
            if gateway_cpu(pid) - before < (_PROBING_CORES if is_probing else _QUIET_CORES):
                return
        sys.exit(f"bench: the gateway with {self.size:,} customers stays busy")

    # ---- growing ----

    def grow_to(self, size: int) -> None:
        """Add customers while the machine is stopped, and start it without a copy of the state.

        The records go straight into the buckets, because the API would need hours for the largest
        sizes, and a real CA and name servers.
        """
        self.stop()
        config = self.folder / "unsynced.conf"
        managed = (self.directory / "managed/nats.conf").read_text()
        config.write_text(managed.replace('"sync_interval": "always"', '"sync_interval": "1h"'))
        nats = self._spawn([str(find_nats_server({})), "--config", str(config)], "nats.log")
        try:
            wait_for("NATS", lambda: "Server is ready" in (self.folder / "nats.log").read_text())
            self._store(range(self.size, size))
        finally:
            nats.terminate()
            nats.wait()
        self.size = size
        assert self.settings.state.dir is not None
        shutil.rmtree(self.settings.state.dir)
        self.start()

    def add_shared_hosts(self) -> None:
        """Serve the new customers' apps with a few tunneled hosts, so that no app is down."""
        for first in range(self._hosted, self.size, _APPS_PER_SHARED_HOST):
            numbers = range(first, min(first + _APPS_PER_SHARED_HOST, self.size))
            apps = [Customer(number).app for number in numbers]
            self.fleet.start(_FIRST_SHARED_HOST + first, apps, self._invite_for_all_apps())
        self._hosted = self.size
        self.wait_for_hosts(self.size - 1)

    def _invite_for_all_apps(self) -> str:
        """Return a join token. After a start with very many customers, a write may time out."""
        for _ in range(_WRITE_ATTEMPTS):
            status, data = self.request("POST", "join-tokens", {"apps": ["*@*"]})
            if status < 300:
                return str(json.loads(data)["join"])
            print(f"bench: POST join-tokens got {status}: {data[:600]!r}", file=sys.stderr)
        sys.exit("bench: cannot invite a host")

    def add_own_hosts(self, numbers: range) -> None:
        """Start the hosts that have used these customers' join tokens."""
        join = self.call("POST", "join-tokens", {"apps": ["spare"]})["join"]
        for customer in map(Customer, numbers):
            self.fleet.start(customer.number, [customer.app], join, customer.identity)
        self.wait_for_hosts(numbers[-1])

    def wait_for_hosts(self, customer: int) -> None:
        """Wait until all hosts have their tunnels, and one customer's app answers."""
        wait_for("the tunnels", lambda: self.fleet.connected() == len(self.fleet))
        wait_for("an app's response", lambda: self.visit(Customer(customer).domain) == 204)

    def _store(self, numbers: range) -> None:
        """Build the records on all cores, unless starting the processes would take longer."""
        build = partial(_entries, self.directory / "smartgw.toml")
        jobs = [
            numbers[n : n + _CUSTOMERS_PER_JOB] for n in range(0, len(numbers), _CUSTOMERS_PER_JOB)
        ]
        with ProcessPoolExecutor(mp_context=multiprocessing.get_context("spawn")) as pool:
            for buckets in (pool.map if len(jobs) > 1 else map)(build, jobs):
                for bucket, entries in buckets.items():
                    asyncio.run(store_entries(self.settings, bucket, entries))


def _entries(config: Path, numbers: range) -> dict[str, list[tuple[str, bytes]]]:
    """Return the customers' entries by bucket."""
    settings = load_config(config, {})
    encryptor = load_encryptor(settings)
    assert encryptor is not None
    return {
        BucketKind.CERTS.bucket(settings.state.bucket): [*certificate_entries(numbers, encryptor)],
        settings.state.bucket: [*state_entries(numbers, settings.cluster, BASE_DOMAIN)],
    }


def _is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except OSError:
        return False
