"""Checks that local port exhaustion is not blamed on others and spares open connections (3.7).

`python -m tests.e2e.drills.ports` runs in its own network namespace and requires root. It occupies
all of `net.ipv4.ip_local_port_range` while requests go to hosts, a peer and Redis. It fails if a
host or peer is blamed, a pooled connection is not reused, or the errors outlast the shortage. It
prints its result last.
"""

from __future__ import annotations

import ctypes
import fcntl
import http.client
import json
import os
import socket
import struct
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from smartgw.base.os.exhaustion import exhausted
from tests.support.federation import Federation
from tests.support.gateway import Gateway, wait_until
from tests.support.raw_http import Downstream, RawResponse
from tests.support.servers import Valkey

FIRST_PORT, PORTS = 61_000, 64
IDLE = 1.0
SKIPPED = 77
"""The exit code when the drill cannot run."""
_CLONE_NEWNET, _SIOCSIFFLAGS, _IFF_UP_RUNNING = 0x40000000, 0x8914, 0x41


def enter_namespace() -> None:
    """Move this process into a new network namespace with loopback. Raises OSError."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(_CLONE_NEWNET):
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    with socket.socket() as sock:
        fcntl.ioctl(sock, _SIOCSIFFLAGS, struct.pack("16sh14x", b"lo", _IFF_UP_RUNNING))


def take_all_ports() -> list[socket.socket]:
    """Occupy all ephemeral ports until the returned sockets are closed."""
    settings = Path("/proc/sys/net/ipv4/ip_local_port_range")
    settings.write_text(f"{FIRST_PORT} {FIRST_PORT + PORTS - 1}")
    taken = [socket.socket() for _ in range(PORTS)]
    for number, sock in enumerate(taken):
        sock.bind(("0.0.0.0", FIRST_PORT + number))
    return taken


def text_without_ipv6() -> str:
    """Return the diagnosis when there is no source address, which gives the same errno."""
    settings = Path("/proc/sys/net/ipv6/conf/all/disable_ipv6")
    if not settings.exists():
        return ""
    settings.write_text("1")
    with socket.socket(socket.AF_INET6) as sock:
        error = sock.connect_ex(("::1", 9))
    return exhausted(OSError(error, os.strerror(error)), "::1")


class Observer:
    """Queries a gateway's internal listener over a persistent connection."""

    def __init__(self, gateway: Gateway) -> None:
        self._connection = http.client.HTTPConnection("127.0.0.1", gateway.internal_port)
        self._headers = {"Authorization": f"Bearer {gateway.operator_token()}"}
        self.get("/readyz")

    def get(self, path: str) -> str:
        """Return the response body for a path."""
        self._connection.request("GET", path, headers=self._headers)
        return self._connection.getresponse().read().decode()

    def metric(self, name: str) -> float:
        """The value of a metric, with its labels."""
        lines = self.get("/metrics").splitlines()
        return next(float(line.split()[-1]) for line in lines if line.startswith(f"{name} "))

    def state(self, host_id: str) -> str:
        """The state of a host."""
        hosts = json.loads(self.get("/api/v3/hosts?limit=1000"))["hosts"]
        return next(str(host["state"]) for host in hosts if host["host_id"] == host_id)


class PortExhaustionScenario:
    """Sends requests to one gateway over existing connections and records any failures."""

    def __init__(self, clusters: Federation, valkey: Valkey) -> None:
        self.violations: list[str] = []
        self.seen: list[str] = []
        self.gateway = clusters.gateways["c1"]
        self.apps = {cluster_id: clusters.app(cluster_id) for cluster_id in ("c1", "c2")}
        self.hosts = {
            cluster_id: clusters.host(cluster_id, app) for cluster_id, app in self.apps.items()
        }
        self.observer = Observer(self.gateway)
        self.clients = [self.gateway.downstream(timeout=20) for _ in range(6)]
        self.valkey = socket.create_connection(("127.0.0.1", valkey.port))

    def send_request(self, owner: str, client: Downstream, method: str = "GET") -> RawResponse:
        """Send one request to the app that a cluster owns."""
        head = f"{method} / HTTP/1.1\r\nHost: {self.hosts[owner].hostname}\r\n"
        client.send(f"{head}Content-Length: 0\r\n\r\n".encode())
        return client.read_response(method)

    def expect(self, label: str, seen: Any, expected: Any) -> None:
        """Record an observed value and whether it matches the expected value."""
        self.seen.append(f"{label}: {seen}")
        if seen != expected:
            self.violations.append(f"{label}: {seen}, right is {expected}")

    def run(self) -> None:
        """Occupy the ports, run the checks, and release the ports."""
        for owner in self.apps:
            self.expect(f"before, {owner}", self.send_request(owner, self.clients[0]).status, 200)
        self.expect("exhausted without IPv6", text_without_ipv6(), "")
        taken = take_all_ports()
        try:
            self.check_pooled_connections()
            self.valkey.sendall(b"CLIENT KILL TYPE normal SKIPME yes\r\n")
            time.sleep(2 * IDLE)
            self.check_without_connections()
        finally:
            for sock in taken:
                sock.close()
        for owner in self.apps:
            for method in ("GET", "POST"):
                status = self.send_request(owner, self.clients[0], method).status
                self.expect(f"with ports again, {method} to {owner}", status, 200)
        wait_until(lambda: self.observer.metric("smartgw_redis_up"), description="the store back")
        wait_until(
            lambda: "ports_exhausted" not in self.observer.get("/readyz"),
            description="readyz without a word",
        )

    def check_pooled_connections(self) -> None:
        """Check that one pooled connection to the host serves all concurrent requests."""
        statuses: list[int] = []
        threads = [
            threading.Thread(
                target=lambda c=client: statuses.append(self.send_request("c1", c).status)
            )
            for client in self.clients
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        self.expect("at once, on one kept connection", statuses, [200] * len(self.clients))

    def check_without_connections(self) -> None:
        """Check the behavior when no connection exists and none can be opened."""
        for owner in self.apps:
            for method in ("GET", "POST") * 4:
                answer = self.send_request(owner, self.clients[0], method)
                reason = json.loads(answer.body)["error"]["reason"]
                self.expect(f"{method} to {owner}", (answer.status, reason), (503, "overloaded"))
        host = self.hosts["c1"]
        host.publish()  # triggers a verification
        time.sleep(2.5)
        observer = self.observer
        self.expect("the host", observer.state(host.host_id), "healthy")
        self.expect("readyz says why", "ports_exhausted" in observer.get("/readyz"), True)
        self.expect("ready", json.loads(observer.get("/readyz"))["ready"], True)
        self.expect("peer circuits opened", observer.metric("smartgw_peer_circuit_opens_total"), 0)
        failures = observer.metric('smartgw_peer_connection_failures_total{reason="unreachable"}')
        self.expect("links that failed", failures, 0)
        violations = observer.metric('smartgw_redis_errors_total{reason="not_tried"}')
        self.expect("the store is known not to have been tried", violations > 0, True)


def main(argv: Sequence[str]) -> int:
    if argv:
        print("ports: takes no arguments", file=sys.stderr)
        return 2
    try:
        enter_namespace()
    except OSError as error:
        print(f"ports: a network namespace needs root: {error.strerror}", file=sys.stderr)
        return SKIPPED
    with tempfile.TemporaryDirectory() as folder, Valkey() as valkey:
        settings = {
            "upstream": {"idle_timeout": IDLE},
            "c1": {"redis": {"servers": [valkey.url], "timeout": 1}},
        }
        with Federation(Path(folder), ("c1", "c2"), settings=settings) as clusters:
            scenario = PortExhaustionScenario(clusters, valkey)
            scenario.run()
            log = scenario.gateway.log()
    print("\n".join(scenario.seen))
    log_count = log.count("no local port is free")
    for violation in scenario.violations:
        print(f"FAULT {violation}")
    print(
        f"{len(scenario.seen)} checks, {len(scenario.violations)} faults; logged {log_count} times"
    )
    return 1 if scenario.violations or not log_count else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
