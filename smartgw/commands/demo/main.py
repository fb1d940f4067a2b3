"""`smartgw demo`: runs complete clusters on this machine (contract 12.1, 12.2)."""

import argparse
import contextlib
import fcntl
import http.client
import importlib
import json
import os
import re
import shlex
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib import resources
from pathlib import Path
from types import FrameType
from typing import Any

from smartgw.base.os.scratch import write_private
from smartgw.base.settings.values import split_host_port
from smartgw.cli import progress
from smartgw.cli.client import ApiClient, ApiEndpoint, Unreachable, send_api_request
from smartgw.cli.errors import CommandError
from smartgw.cli.parser import Command, argument, int_in_range
from smartgw.commands.demo.ca import root_certificate, write_certificates
from smartgw.commands.demo.children import Child, ChildFailed, ProcessGuard, stop_children, wait_for
from smartgw.commands.demo.cluster import (
    APPS,
    BASE_DOMAIN,
    BLOG_RULES,
    CATALOG,
    CATALOG_RECORD,
    CHAT,
    CHAT_RECORD,
    CLUSTER_IDS,
    LAPTOP,
    LAPTOP_APP,
    ORIGINS,
    ClusterLayout,
    plan,
    regenerate_key,
    write_directory,
    write_issuer,
)
from smartgw.commands.demo.faults import FAULTS, inject_fault
from smartgw.commands.demo.introduction import introduction
from smartgw.commands.host.join import STARTED_AS
from smartgw.proxy.auth.api_keys import parse_key_id
from smartgw_hosts.ownership.clusters import owner

EXAMPLES = """\
The demo listens only on loopback. Ctrl-C stops all of its processes. Keys, configuration files,
logs and demo.json are stored in the demo's directory.

examples:
  smartgw demo
  smartgw demo --clusters 1 --hosts 3 --port 8088
  smartgw demo --inject-fault nats_down    while a demo is running
"""

DOMAIN = "shop.example.test"
"""The custom domain of the demo, which has a zone on the demo's DNS server."""
_ZONE = "/api/v3/dns/zones/example.test"
MAX_HOSTS = 50
START_TIMEOUT = 120.0
START_ATTEMPTS = 3
LOCK_TIMEOUT = 3.0
_KEY_FILE, _KEY_HEADER = "chat.header", "X-Api-Key"
"""The file and header name for the demo model's API key, for use with `curl -H @FILE`."""
_READY_LOG_LINE = re.compile(rb"Server is ready|Ready to accept")
"""Matches the log lines that NATS and Valkey print when they are ready."""


class Interrupted(Exception):
    """A signal arrived before the demo was ready."""


class Signals:
    """Counts shutdown signals, and records restart requests (SIGUSR1)."""

    def __init__(self) -> None:
        self.count = 0
        self.revive = False
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, self._count)
        signal.signal(signal.SIGUSR1, self._request_restart)

    def _count(self, number: int, frame: FrameType | None) -> None:
        self.count += 1

    def _request_restart(self, number: int, frame: FrameType | None) -> None:
        self.revive = True

    def check(self) -> None:
        if self.count:
            raise Interrupted


class DemoProcesses:
    """The running clusters and their processes, by name.

    `services` holds the NATS and Valkey servers, and `programs` holds the gateways and hosts.
    """

    def __init__(self, clusters: Sequence[ClusterLayout], guard: ProcessGuard) -> None:
        self.clusters = clusters
        self.tokens: dict[str, str] = {}
        self.services: dict[str, Child] = {}
        self.programs: dict[str, Child] = {}
        self._guard = guard
        # Don't let SMARTGW_* variables from the user's shell configure the demo.
        self._env = {k: v for k, v in os.environ.items() if not k.startswith("SMARTGW_")}

    def children(self) -> list[Child]:
        return [*self.programs.values(), *self.services.values()]

    def start(self, signals: Signals) -> None:
        """Start all processes. The caller must call `stop` after ChildFailed or Interrupted."""
        progress.show("starting NATS and Valkey ...")
        for cluster in self.clusters:
            cluster.write_files(self.clusters)
        write_directory(self.clusters)
        write_certificates(self.clusters[0].folder)
        self.tokens = write_issuer(self.clusters[0].folder)
        for cluster in self.clusters:
            for name, command in (
                (f"{cluster.cluster_id}-nats", cluster.nats_command()),
                (f"{cluster.cluster_id}-valkey", cluster.valkey_command()),
            ):
                self.services[name] = self._child(cluster, name, command)
        # While the services start, import the gateway and host modules so that all forks share
        # them.
        importlib.import_module("smartgw.app").feature_classes()
        importlib.import_module("smartgw.commands.demo.app")
        logs = [child.log for child in self.services.values()]
        self._wait(signals, lambda: all(_READY_LOG_LINE.search(log.read_bytes()) for log in logs))
        progress.show("starting gateways ...")
        for cluster in self.clusters:
            name = f"{cluster.cluster_id}-gateway"
            command = cluster.gateway_command()
            self.programs[name] = self._child(cluster, name, command, imported=True)
        # A gateway that is not subscribed yet would miss a host until its next heartbeat.
        self._wait(signals, lambda: all(_is_nats_connected(cluster) for cluster in self.clusters))
        progress.show("starting hosts and verifying their keys ...")
        for cluster in self.clusters:
            for host_id in cluster.host_ids:
                command = cluster.host_command(host_id, self.clusters)
                self.programs[host_id] = self._child(cluster, host_id, command, imported=True)
        self._wait(signals, lambda: all(_is_ready(cluster) for cluster in self.clusters))
        self._wait(signals, lambda: _register_apps(self.clusters[0], self.tokens["service"]))
        self._wait(signals, lambda: all(_resolves(cluster) for cluster in self.clusters))
        self._wait(signals, lambda: self._reuse_api_key() or self._create_api_key())
        # Any gateway may forward a request to any other, so check the apps only after all gateways
        # are ready.
        self._wait(signals, self._apps_respond)

    def add_extras(self) -> bool:
        """Add a tunnel host and a custom domain, without delaying startup.

        Returns:
            False if the gateway does not accept writes yet.
        """
        cluster = self.clusters[0]
        if not _is_gauge_set(cluster, b"smartgw_state_watch_up"):
            return False
        gateway = ApiEndpoint(cluster.internal, self.tokens["service"])
        enrollment = {"key": regenerate_key(cluster.seed(LAPTOP)).text, "apps": [LAPTOP_APP]}
        path = f"/api/v3/enrollments/{cluster.cluster_id}/{LAPTOP}"
        with contextlib.suppress(Unreachable):
            send_api_request(gateway, "PUT", path, enrollment)
            command = cluster.laptop_command()
            self.programs[LAPTOP] = self._child(cluster, LAPTOP, command, imported=True)
        _add_domain_in_background(gateway, APPS[0])
        return True

    def _apps_respond(self) -> bool:
        """Return whether every app responds, or is still suspended from an earlier demo."""
        return all(
            _accepts_key(cluster, self.tokens["key"])
            and all(_app_responds(cluster, app_id) for app_id in APPS)
            for cluster in self.clusters
        )

    def _reuse_api_key(self) -> bool:
        """Reuse the previous demo's API key if it still works, and return whether it does.

        Creating a key is a write, and restarted NATS servers take up to 9 s to elect leaders.
        """
        try:
            header = (self.clusters[0].folder / _KEY_FILE).read_text()
        except (OSError, ValueError):
            return False
        key = header.removeprefix(f"{_KEY_HEADER}: ").strip()
        if parse_key_id(key) is None or not _accepts_key(self.clusters[0], key):
            return False
        self.tokens["key"] = key
        return True

    def _create_api_key(self) -> bool:
        """Register the demo's model and create an API key for it. Return whether this succeeded."""
        gateway = ApiEndpoint(self.clusters[0].internal, self.tokens["service"])
        body = {"apps": [CHAT], "labels": {"of": "demo"}}
        try:
            responses = [
                ApiClient(gateway).create(f"/api/v3/apps/{app_id}", record)
                for app_id, record in ((CHAT, CHAT_RECORD), (CATALOG, CATALOG_RECORD))
            ]
            key = send_api_request(gateway, "POST", "/api/v3/keys", body)
        except Unreachable:
            return False
        if key.status != 201 or any(response.status not in (201, 412) for response in responses):
            return False
        self.tokens["key"] = key.body["key"]
        return True

    def restart_exited(self) -> list[Child]:
        """Restart the processes that have exited, and return them."""
        restarted = []
        for group in (self.services, self.programs):
            for name, child in group.items():
                if child.has_exited():
                    group[name] = child.respawn()
                    restarted.append(group[name])
        return restarted

    def stop(self, signals: Signals) -> None:
        """Stop hosts and gateways before NATS, so that hosts can announce their shutdown."""
        initial_count = signals.count
        for group in (self.programs, self.services):
            stop_children(list(group.values()), lambda: signals.count > initial_count)

    def describe(self) -> dict[str, Any]:
        """Return the content of demo.json (contract 12.2)."""
        return {
            "pid": os.getpid(),
            "base_domain": BASE_DOMAIN,
            "clusters": [
                {
                    "id": cluster.cluster_id,
                    "http": cluster.http,
                    "https": cluster.https,
                    "internal": cluster.internal,
                    "api_hostname": cluster.api_hostname,
                    "nats": cluster.nats,
                    "valkey": cluster.valkey,
                    "dns": cluster.dns,
                    "pids": {
                        "gateway": [self.programs[f"{cluster.cluster_id}-gateway"].pid],
                        "nats": self.services[f"{cluster.cluster_id}-nats"].pid,
                        "valkey": self.services[f"{cluster.cluster_id}-valkey"].pid,
                        "hosts": {
                            host_id: self.programs[host_id].pid for host_id in cluster.host_ids
                        },
                    },
                }
                for cluster in self.clusters
            ],
            "apps": [
                {
                    "app_id": app_id,
                    "hostname": f"{app_id}.{BASE_DOMAIN}",
                    "owner": owner(app_id, (cluster.cluster_id for cluster in self.clusters)),
                }
                for app_id in APPS
            ],
            "tokens": self.tokens,
            "ca": str(root_certificate(self.clusters[0].folder)),
        }

    def write_files(self, folder: Path) -> None:
        """Write demo.json, the API key header file for the demo's model, and sample rules."""
        write_private(folder / "demo.json", json.dumps(self.describe(), indent=2) + "\n")
        write_private(folder / _KEY_FILE, f"{_KEY_HEADER}: {self.tokens['key']}\n")
        rules = resources.files("smartgw.commands.demo") / "canary.toml"
        write_private(folder / rules.name, rules.read_text())

    def _child(
        self, cluster: ClusterLayout, name: str, command: Sequence[str], *, imported: bool = False
    ) -> Child:
        """Start a child process. `name` must be unique, because it also names the log file."""
        log = cluster.folder / f"{name}.log"
        return Child(name, command, log, self._guard, self._env, imported=imported)

    def _wait(self, signals: Signals, ready: Callable[[], bool]) -> None:
        def check_ready() -> bool:
            signals.check()
            return ready()

        wait_for(check_ready, self.children(), START_TIMEOUT, "every app to respond")


def _is_gauge_set(cluster: ClusterLayout, gauge: bytes) -> bool:
    """Return whether one of the gateway's gauge metrics is 1."""
    response = _get(cluster.internal, "localhost", "/metrics")
    return response is not None and b"\n%b 1\n" % gauge in response


def _is_nats_connected(cluster: ClusterLayout) -> bool:
    """Return whether the gateway is connected to NATS."""
    return _is_gauge_set(cluster, b"smartgw_nats_connected")


def _is_ready(cluster: ClusterLayout) -> bool:
    """Return whether the gateway is ready and all hosts are healthy."""
    if _get(cluster.internal, "localhost", "/readyz") is None:
        return False
    response = _get(cluster.internal, "localhost", "/api/v3/discovery/hosts")
    hosts = json.loads(response)["hosts"] if response else []
    healthy = {host["host_id"] for host in hosts if host["state"] == "healthy"}
    return healthy.issuperset(cluster.host_ids)


def _register_apps(cluster: ClusterLayout, token: str) -> bool:
    """Register the demo's apps and their DNS addresses. Return whether this succeeded.

    Apps left over from an earlier demo keep their settings.
    """
    gateway = ApiEndpoint(cluster.internal, token)
    app_settings = {"origins": list(ORIGINS)}
    try:
        known = all(
            send_api_request(gateway, "GET", f"/api/v3/apps/{app_id}").status == 200
            for app_id in APPS
        )
        if known and _resolves(cluster):
            return True
        responses = [
            ApiClient(gateway).create(f"/api/v3/apps/{app_id}", app_settings) for app_id in APPS
        ]
        if all(response.status == 201 for response in responses):
            ApiClient(gateway).create("/api/v3/apps/blog/rules", BLOG_RULES)
        wildcards = {"addresses": ["127.0.0.1"]}
        wildcard_response = send_api_request(gateway, "PUT", "/api/v3/dns/app-wildcards", wildcards)
    except Unreachable:
        return False
    return wildcard_response.status == 200 and all(
        response.status in (201, 412) for response in responses
    )


def _resolves(cluster: ClusterLayout) -> bool:
    """Return whether the DNS server resolves an app's hostname."""
    name = b"".join(bytes((len(x),)) + x.encode() for x in (APPS[0], *BASE_DOMAIN.split(".")))
    query = b"\0\1\0\0\0\1\0\0\0\0\0\0%b\0\0\1\0\1" % name
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(0.5)
        try:
            sock.connect(split_host_port(cluster.dns))
            sock.send(query)
            response = sock.recv(512)
        except OSError:
            return False
    return response[3] & 0xF == 0 and response[7] == 1


def _accepts_key(cluster: ClusterLayout, key: str) -> bool:
    return (
        _http_get(cluster.http, f"{CHAT}.{BASE_DOMAIN}", "/v1/models", {_KEY_HEADER: key})[0] == 200
    )


def _app_responds(cluster: ClusterLayout, app_id: str) -> bool:
    status, body = _http_get(cluster.http, f"{app_id}.{BASE_DOMAIN}", "/echo")
    return status == 200 or any(
        b'"%b"' % reason in body for reason in (b"app_suspended", b"app_retired")
    )


def _get(address: str, hostname: str, path: str) -> bytes | None:
    """Return the response body if the status is 200, or else None."""
    status, body = _http_get(address, hostname, path)
    return body if status == 200 else None


def _http_get(
    address: str, hostname: str, path: str, headers: Mapping[str, str] | None = None
) -> tuple[int, bytes]:
    """Send a GET request and return the status and body. The status is 0 if it fails."""
    # Use a separate source address, so that these checks don't count against the user's rate limit.
    source = ("127.0.0.88", 0) if sys.platform == "linux" else None
    connection = http.client.HTTPConnection(address, timeout=3.0, source_address=source)
    try:
        connection.request("GET", path, headers={"Host": hostname, **(headers or {})})
        response = connection.getresponse()
        return response.status, response.read()
    except (OSError, http.client.HTTPException):
        return 0, b""
    finally:
        connection.close()


def run(args: argparse.Namespace) -> int:
    if args.inject_fault is not None:
        return inject_fault(args.inject_fault, args.dir, _dir_option(args))
    signals = Signals()
    folder = args.dir.absolute()
    with _locked_folder(folder):
        # Fork the guard first. It holds the directory lock until it has finished cleaning up.
        guard = ProcessGuard()
        processes: DemoProcesses | None = None
        try:
            for attempt in range(START_ATTEMPTS):
                processes = DemoProcesses(plan(args.clusters, args.hosts, args.port, folder), guard)
                try:
                    processes.start(signals)
                    break
                except ChildFailed as failure:
                    # Another process took a port after it was chosen.
                    port_in_use = "address already in use" in str(failure).lower()
                    if not port_in_use or attempt == START_ATTEMPTS - 1:
                        raise CommandError(f"cannot start: {failure}") from None
                    processes.stop(signals)
            progress.clear()
            assert processes is not None
            processes.write_files(folder)
            if args.json:
                print(json.dumps(processes.describe()))
            else:
                print("\n".join(_introduction(processes, args)))
            print("READY", flush=True)
            _watch(processes, signals, folder)
        except Interrupted:
            return 1
        except FileNotFoundError as error:
            raise CommandError(str(error)) from None
        finally:
            progress.clear()
            (folder / "demo.json").unlink(missing_ok=True)
            if processes is not None:
                processes.stop(signals)
            guard.close()
    return 0


@contextlib.contextmanager
def _locked_folder(folder: Path) -> Iterator[None]:
    """Create the demo directory and lock it for the duration of the block."""
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = os.open(folder / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise CommandError(
            f"cannot use {folder}: {error.strerror}; choose another directory with --dir"
        ) from None
    try:
        deadline = time.monotonic() + LOCK_TIMEOUT
        while True:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                # The guard of a demo that was just killed may still be cleaning up.
                if time.monotonic() > deadline:
                    raise CommandError(
                        f"a demo is running in {folder}; stop it, or choose another directory "
                        "with --dir"
                    ) from None
                time.sleep(0.05)
        for stale_file in ("demo.json", *(path.name for path in folder.glob("*.new"))):
            (folder / stale_file).unlink(missing_ok=True)
        yield
    finally:
        os.close(lock)


def _watch(processes: DemoProcesses, signals: Signals, folder: Path) -> None:
    """Wait for a shutdown signal, reporting processes that exit and restarting them on SIGUSR1."""
    reported: set[Child] = set()
    extras_added = False
    while not signals.count:
        extras_added = extras_added or processes.add_extras()
        if signals.revive:
            signals.revive = False
            if restarted := processes.restart_exited():
                processes.write_files(folder)
                names = ", ".join(f"{child.name} ({child.pid})" for child in restarted)
                print(f"restarted: {names}", flush=True)
        for child in processes.children():
            if child not in reported and child.has_exited():
                reported.add(child)
                # Skip the log of a killed process. It would explain nothing and scroll the welcome
                # screen away.
                message = f"{child.describe_exit()}; to restart it, run: kill -USR1 {os.getpid()}"
                print(message if child.killed() else child.report(), file=sys.stderr, flush=True)
        time.sleep(0.1)


def _introduction(processes: DemoProcesses, args: argparse.Namespace) -> Iterator[str]:
    started_as = os.environ.get(STARTED_AS)
    command = f"{started_as} smartgw" if started_as else "smartgw"
    # Mention only the ports that users type. The CLI reads the other ports from demo.json.
    first = processes.clusters[0]
    typed = first.http, first.https, first.internal, first.nats
    moved = [pair for pair in first.taken if f"127.0.0.1:{pair.used}" in typed]
    if moved:
        replacements = ", ".join(f"{port.used} for {port.wanted}" for port in moved)
        yield f"Some ports are in use: using {replacements}"
    yield from introduction(
        info=processes.describe(),
        folder=args.dir.absolute(),
        pid=os.getpid(),
        command=command,
        dir_option=_dir_option(args),
    )


def _dir_option(args: argparse.Namespace) -> str:
    """Return the `--dir` option with a leading space, or "" for the default directory."""
    return "" if args.dir == Path(".demo") else f" --dir {shlex.quote(str(args.dir))}"


def _add_domain_in_background(gateway: ApiEndpoint, app_id: str) -> None:
    """Claim the custom domain and create its DNS record in the background."""
    threading.Thread(target=_add_domain, args=(gateway, app_id), daemon=True).start()


def _add_domain(gateway: ApiEndpoint, app_id: str) -> None:
    path = f"/api/v3/apps/{app_id}/domains/{DOMAIN}"
    # Skip the domain if the demo is shutting down or the user has stopped a component.
    with contextlib.suppress(CommandError):
        claim = ApiClient(gateway).put(path, {})
        if claim["served"]:
            return
        record = next(item for item in claim["expected"] if item["proof"] == "cname")
        ApiClient(gateway).put(_ZONE, {"nameservers": ["ns1.example.test."]})
        rrset = f"{_ZONE}/rrsets/{record['name']}./CNAME"
        body = {"ttl": 60, "rdata": [f"{record['value']}."]}
        ApiClient(gateway).put(rrset, body)
        ApiClient(gateway).post(f"{path}/check")


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument(
            "--clusters",
            type=int_in_range(1, len(CLUSTER_IDS)),
            default=3,
            help=(
                f"number of clusters, 1 to {len(CLUSTER_IDS)}, each with its own NATS server and "
                "gateway (default: 3)"
            ),
            metavar="N",
        ),
        argument(
            "--hosts",
            type=int_in_range(1, MAX_HOSTS),
            default=2,
            help="number of hosts per cluster (default: 2)",
            metavar="N",
        ),
        argument(
            "--port",
            type=int_in_range(0, 65535),
            default=8080,
            help=(
                "HTTP port of the first gateway; the others use the following ports. The HTTPS "
                "port shifts by the same amount, so 21080 gives 21443. Ports in use are replaced "
                "with free ones, and 0 picks free ports for everything (default: 8080)"
            ),
        ),
        argument(
            "--dir",
            type=Path,
            default=Path(".demo"),
            help="directory for the demo's files (default: .demo)",
        ),
        argument(
            "--inject-fault",
            choices=sorted(FAULTS),
            metavar="ID",
            help=(
                "simulate a failure in the running demo until Ctrl-C, to see how `smartgw "
                f"status` reports it: {', '.join(sorted(FAULTS))}"
            ),
        ),
        argument(
            "--json", action="store_true", help="print the contents of demo.json, followed by READY"
        ),
    ),
    run=run,
)
