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

FIRST, PORTS = 61_000, 64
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
    settings.write_text(f"{FIRST} {FIRST + PORTS - 1}")
    taken = [socket.socket() for _ in range(PORTS)]
    for number, sock in enumerate(taken):
        sock.bind(("0.0.0.0", FIRST + number))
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
        self._fields = {"Authorization": f"Bearer {gateway.operator_token()}"}
        self.get("/readyz")

    def get(self, path: str) -> str:
        """Return the response body for a path."""
        self._connection.request("GET", path, headers=self._fields)
        return self._connection.getresponse().read().decode()

    def metric(self, name: str) -> float:
        """The value of a metric, with its labels."""
        lines = self.get("/metrics").splitlines()
        return next(float(line.split()[-1]) for line in lines if line.startswith(f"{name} "))

    def state(self, host_id: str) -> str:
        """The state of a host."""
        hosts = json.loads(self.get("/api/v3/hosts?limit=1000"))["hosts"]
        return next(str(host["state"]) for host in hosts if host["host_id"] == host_id)


class Trial:
    """Sends requests to one gateway over existing connections and records any failures."""

    def __init__(self, clusters: Federation, store: Valkey) -> None:
        self.faults: list[str] = []
        self.seen: list[str] = []
        self.gateway = clusters.gateways["c1"]
        self.apps = {one: clusters.app(one) for one in ("c1", "c2")}
        self.hosts = {one: clusters.host(one, app) for one, app in self.apps.items()}
        self.observer = Observer(self.gateway)
        self.clients = [self.gateway.downstream(timeout=20) for _ in range(6)]
        self.store = socket.create_connection(("127.0.0.1", store.port))

    def ask(self, owner: str, client: Downstream, method: str = "GET") -> RawResponse:
        """Send one request to the app that a cluster owns."""
        head = f"{method} / HTTP/1.1\r\nHost: {self.hosts[owner].hostname}\r\n"
        client.send(f"{head}Content-Length: 0\r\n\r\n".encode())
        return client.read_response(method)

    def expect(self, what: str, seen: Any, right: Any) -> None:
        """Record an observed value and whether it matches the expected value."""
        self.seen.append(f"{what}: {seen}")
        if seen != right:
            self.faults.append(f"{what}: {seen}, right is {right}")

    def run(self) -> None:
        """Occupy the ports, run the checks, and release the ports."""
        for owner in self.apps:
            self.expect(f"before, {owner}", self.ask(owner, self.clients[0]).status, 200)
        self.expect("exhausted without IPv6", text_without_ipv6(), "")
        taken = take_all_ports()
        try:
            self.with_kept_connections()
            self.store.sendall(b"CLIENT KILL TYPE normal SKIPME yes\r\n")
            time.sleep(2 * IDLE)
            self.without_connections()
        finally:
            for sock in taken:
                sock.close()
        for owner in self.apps:
            for method in ("GET", "POST"):
                status = self.ask(owner, self.clients[0], method).status
                self.expect(f"with ports again, {method} to {owner}", status, 200)
        wait_until(lambda: self.observer.metric("smartgw_redis_up"), description="the store back")
        wait_until(
            lambda: "ports_exhausted" not in self.observer.get("/readyz"),
            description="readyz without a word",
        )

    def with_kept_connections(self) -> None:
        """Check that one pooled connection to the host serves all concurrent requests."""
        statuses: list[int] = []
        threads = [
            threading.Thread(target=lambda c=client: statuses.append(self.ask("c1", c).status))
            for client in self.clients
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        self.expect("at once, on one kept connection", statuses, [200] * len(self.clients))

    def without_connections(self) -> None:
        """Check the behavior when no connection exists and none can be opened."""
        for owner in self.apps:
            for method in ("GET", "POST") * 4:
                answer = self.ask(owner, self.clients[0], method)
                reason = json.loads(answer.body)["error"]["reason"]
                self.expect(f"{method} to {owner}", (answer.status, reason), (503, "overloaded"))
        host = self.hosts["c1"]
        host.publish()  # triggers a verification
        time.sleep(2.5)
        observer = self.observer
        self.expect("the host", observer.state(host.host_id), "healthy")
        self.expect("readyz says why", "ports_exhausted" in observer.get("/readyz"), True)
        self.expect("ready", json.loads(observer.get("/readyz"))["ready"], True)
        self.expect("peers set aside", observer.metric("smartgw_peer_circuit_opens_total"), 0)
        failures = observer.metric('smartgw_peer_connection_failures_total{reason="unreachable"}')
        self.expect("links that failed", failures, 0)
        faults = observer.metric('smartgw_redis_errors_total{reason="not_tried"}')
        self.expect("the store is known not to have been tried", faults > 0, True)


def main(argv: Sequence[str]) -> int:
    if argv:
        print("ports: takes no arguments", file=sys.stderr)
        return 2
    try:
        enter_namespace()
    except OSError as error:
        print(f"ports: a network namespace needs root: {error.strerror}", file=sys.stderr)
        return SKIPPED
    with tempfile.TemporaryDirectory() as folder, Valkey() as store:
        settings = {
            "upstream": {"idle_timeout": IDLE},
            "c1": {"redis": {"servers": [store.url], "timeout": 1}},
        }
        with Federation(Path(folder), ("c1", "c2"), settings=settings) as clusters:
            trial = Trial(clusters, store)
            trial.run()
            log = trial.gateway.log()
    print("\n".join(trial.seen))
    told = log.count("no local port is free")
    for fault in trial.faults:
        print(f"FAULT {fault}")
    print(f"{len(trial.seen)} looks, {len(trial.faults)} faults; logged {told} times")
    return 1 if trial.faults or not told else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
