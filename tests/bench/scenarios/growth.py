"""What idling and changes cost with 100 to 10,000 tunneled hosts, or with 1 to 16 machines.

Each gateway is made by `smartgw init` or `smartgw join` and has one worker. CPU time and memory
count all processes of its machine, including NATS and Valkey, but not the hosts. Hosts are only
added, so all rounds of one size run before the next size. With `--machines`, each round builds a
new installation.
"""

import argparse
import contextlib
import http.client
import json
import logging
import os
import re
import signal
import socket
import ssl
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count, islice
from pathlib import Path
from typing import Any

from smartgw.base.fair_share import connection_limits
from tests.bench import compare, growth_machines, installation, proc, report, rounds
from tests.bench.cases import APP, BASE_DOMAIN
from tests.bench.fleet import Fleet, host_id
from tests.bench.growth_table import Figure, Results, table
from tests.bench.load import ROOT
from tests.support.processes.resources import raise_file_limit
from tests.support.processes.servers import free_port

_HEADING = "Tunneled hosts, each with its own app"
_SIZES = (100, 1_000, 10_000)
_HOSTS_PER_TOKEN = 100
_CHANGES = 20
_CHANGE_INTERVAL = 0.4
_SETTLE_SECONDS = 5.0
_IDLE_SECONDS = 10.0
_PROBE_INTERVAL = 0.25
_SAMPLED_APPS = 20
_TIMEOUT = 600.0


class _App(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


def _wait(condition: Callable[[], bool], interval: float) -> None:
    deadline = time.monotonic() + _TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"bench: still waiting after {_TIMEOUT:g} s")
        time.sleep(interval)


class _Gateway:
    """The machine under test."""

    def __init__(self, directory: Path, supervisor: int, ports: dict[str, int]) -> None:
        self._supervisor = supervisor
        self._ports = ports
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._tls.check_hostname = False
        self._tls.verify_mode = ssl.CERT_NONE
        permissions = (f"--permission={name}" for name in ("read", "write", "admin"))
        created = installation.run_on(directory, "tokens", "create", "bench", *permissions)
        self._token = json.loads(created)["token"]

    def _call(self, method: str, path: str, body: object = None) -> bytes:
        request = urllib.request.Request(
            f"http://127.0.0.1:{self._ports['internal']}{path}",
            data=None if body is None else json.dumps(body).encode(),
            headers={"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"},
            method=method,
        )
        with urllib.request.urlopen(request, timeout=_TIMEOUT) as response:
            return bytes(response.read())

    def invite(self, apps: str, uses: int) -> Any:
        body = {"apps": [apps], "uses": uses}
        return json.loads(self._call("POST", "/api/v3/join-tokens", body))

    def revoke(self, token_id: str, host: str) -> None:
        self._call("DELETE", f"/api/v3/join-tokens/{token_id}/hosts/{host}")

    def healthy_hosts(self) -> float:
        text = self._call("GET", "/metrics").decode()
        (value,) = re.findall(r'^smartgw_hosts\{state="healthy"\} (\S+)$', text, re.MULTILINE)
        return float(value)

    def serves(self, app: str) -> bool:
        """Return whether a request on a new connection reaches the app."""
        hostname = f"{app}.{BASE_DOMAIN}"
        try:
            with (
                socket.create_connection(("127.0.0.1", self._ports["https"]), 30) as plain,
                contextlib.closing(http.client.HTTPConnection(hostname)) as connection,
            ):
                connection.sock = self._tls.wrap_socket(plain, server_hostname=hostname)
                connection.request("GET", "/")
                return connection.getresponse().status == 204
        except OSError, http.client.HTTPException:
            return False

    def cpu_seconds(self) -> float:
        return proc.cpu_seconds(proc.tree(self._supervisor))

    def memory_mib(self) -> float:
        return proc.memory(self._supervisor).pss

    def kill(self) -> float:
        """Kill the gateway process. Return the CPU seconds of the processes that remain."""
        pids = proc.tree(self._supervisor)
        (gateway,) = (pid for pid in pids if installation.role(pid) == "gateway")
        remaining = proc.cpu_seconds(set(pids) - set(proc.tree(gateway)))
        os.kill(gateway, signal.SIGKILL)
        _wait(lambda: gateway not in proc.tree(self._supervisor), 0.05)
        return remaining


class _Benchmark:
    def __init__(self, gateway: _Gateway, fleet: Fleet) -> None:
        self._gateway = gateway
        self._fleet = fleet
        self._numbers = count()
        self._apps: list[str] = []
        self._token_ids: dict[int, str] = {}

    def grow_to(self, size: int) -> None:
        """Add hosts in batches that share a join token."""
        while missing := size - len(self._fleet):
            batch = list(islice(self._numbers, min(missing, _HOSTS_PER_TOKEN)))
            # Hosts with the same pattern would get only half of the gateway's connections.
            prefix = f"batch-{batch[0]}"
            join = self._gateway.invite(f"{prefix}-*", uses=len(batch))["join"]
            for number in batch:
                self._apps.append(f"{prefix}-{number}")
                self._fleet.start(number, self._apps[-1:], join)
            _wait(lambda: self._fleet.connected() == len(self._fleet), 0.1)
        self._wait_until_served()

    def measure(self) -> Iterator[tuple[Figure, float]]:
        """Run one round at the current size."""
        for step in (self._idle_and_change, self._restart):
            for figure, value in step().items():
                progress = f"{len(self._fleet):,} hosts: {figure.title}: {figure.cell([value])}"
                print(progress, file=sys.stderr)
                yield figure, value

    def _idle_and_change(self) -> dict[Figure, float]:
        time.sleep(_SETTLE_SECONDS)
        cpu, seconds = self._timed(partial(time.sleep, _IDLE_SECONDS))
        idle_cores = cpu / seconds
        memory = self._gateway.memory_mib()
        numbers = list(islice(self._numbers, _CHANGES))
        add = self._cost_per_change(self._add, numbers, idle_cores)
        revoke = self._cost_per_change(self._revoke, numbers, idle_cores)
        return {
            Figure("Idle, share of a core", "%", decimals=1): 100 * idle_cores,
            Figure("Memory (PSS)", " MiB"): memory,
            Figure("CPU time to invite and add a host", " ms"): 1_000 * add,
            Figure("CPU time to revoke a host", " ms"): 1_000 * revoke,
        }

    def _restart(self) -> dict[Figure, float]:
        """Kill the gateway, and request another app until all hosts are served again."""
        start = time.monotonic()
        cpu_before = self._gateway.kill()
        done = threading.Event()
        with ThreadPoolExecutor(1) as executor:
            probes = executor.submit(lambda: list(self._probe(done)))
            try:
                self._wait_until_served()
                end = time.monotonic()
                cpu = self._gateway.cpu_seconds() - cpu_before
            finally:
                done.set()
        first, *later = probes.result()
        gaps = [after - before for before, after in zip([first, *later], later, strict=False)]
        return {
            Figure("After the gateway is killed: all hosts served", " s"): end - start,
            Figure("CPU time of that recovery", " s", decimals=1): cpu,
            Figure("A separate test app answers again after", " s"): first - start,
            Figure("That app's longest later pause", " s", decimals=1): max(gaps, default=0),
        }

    def _probe(self, done: threading.Event) -> Iterator[float]:
        """Yield the time of each response from the app of the real host."""
        while True:
            _wait(partial(self._gateway.serves, APP), _PROBE_INTERVAL)
            yield time.monotonic()
            if done.wait(_PROBE_INTERVAL):
                return

    def _wait_until_served(self) -> None:
        """Wait until the gateway counts every host as healthy, and a sample of the apps answers."""
        _wait(lambda: self._fleet.connected() == len(self._fleet), 0.25)
        for app in self._apps[:: max(1, len(self._apps) // _SAMPLED_APPS)]:
            _wait(partial(self._gateway.serves, app), 0.25)
        _wait(lambda: self._gateway.healthy_hosts() > len(self._fleet), 1.0)

    def _timed(self, action: Callable[[], None]) -> tuple[float, float]:
        """Return the gateway's CPU seconds and the elapsed seconds."""
        cpu = self._gateway.cpu_seconds()
        start = time.monotonic()
        action()
        return self._gateway.cpu_seconds() - cpu, time.monotonic() - start

    def _cost_per_change(
        self, change: Callable[[int], None], numbers: Sequence[int], idle_cores: float
    ) -> float:
        """Return the mean CPU seconds of a change, above what idling would have taken."""

        def change_all() -> None:
            for number in numbers:
                change(number)
                time.sleep(_CHANGE_INTERVAL)
            time.sleep(1.0)  # for work that the gateway does on a timer

        cpu, seconds = self._timed(change_all)
        return (cpu - idle_cores * seconds) / len(numbers)

    def _add(self, number: int) -> None:
        app = f"single-{number}"
        token = self._gateway.invite(app, uses=1)
        self._token_ids[number] = token["token_id"]
        self._fleet.start(number, [app], token["join"])
        _wait(partial(self._fleet.is_connected, number), 0.02)

    def _revoke(self, number: int) -> None:
        self._gateway.revoke(self._token_ids.pop(number), host_id(number))
        _wait(lambda: not self._fleet.is_connected(number), 0.02)
        self._fleet.stop(number)


def write_results(root: Path, results: Results, conditions: str) -> None:
    """Update the page in the repository at `root`."""
    rounds.write_section(
        root, "growth", table(_HEADING, results), conditions, page=growth_machines.PAGE
    )


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its figures."""
    parser = argparse.ArgumentParser("./run bench growth", description=__doc__)
    parser.add_argument("sizes", type=int, nargs="*", help="the numbers of hosts or machines")
    parser.add_argument(
        "--machines", action="store_true", help="add machines instead of hosts (needs root)"
    )
    rounds.add_options(parser)
    args = parser.parse_args(argv)
    sizes = sorted(set(args.sizes))
    if args.machines:
        growth_machines.run(args, sizes or growth_machines.SIZES)
    else:
        _run_with_hosts(args, sizes or _SIZES)
    return 0


def _run_with_hosts(args: argparse.Namespace, sizes: Sequence[int]) -> None:
    files = raise_file_limit()
    _, max_tunnels = connection_limits(files, configured=files)
    if sizes[-1] + _CHANGES >= max_tunnels - _HOSTS_PER_TOKEN:
        sys.exit(
            f"bench: a gateway with {files:,} open files holds fewer than {max_tunnels:,} tunnels; "
            "raise the limit with `ulimit -Hn`, or name smaller sizes"
        )
    method = rounds.prepare(args, "at each size")
    machine = compare.machine()
    os.environ["no_proxy"] = "*"
    logging.getLogger("smartgw_hosts").setLevel(logging.ERROR)  # every host reports the restart
    app = ThreadingHTTPServer(("127.0.0.1", 0), _App)
    threading.Thread(target=app.serve_forever, daemon=True).start()
    ports = {"https": free_port(), "internal": free_port()}
    results = {}
    with (
        tempfile.TemporaryDirectory(prefix="growth", ignore_cleanup_errors=True) as name,
        installation.running(
            Path(name), app.server_port, machines=1, workers=1, ports=ports
        ) as roots,
    ):
        gateway = _Gateway(Path(name, "gw-1"), roots["gw-1"], ports)
        benchmark = _Benchmark(gateway, Fleet(Path(name), app.server_port))
        for size in sizes:
            benchmark.grow_to(size)
            results[size] = rounds.repeat(args.rounds, benchmark.measure)
    print(table(_HEADING, results))
    if args.chart:
        write_results(ROOT, results, report.conditions(machine, method))
