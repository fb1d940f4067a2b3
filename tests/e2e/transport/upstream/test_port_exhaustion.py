"""A gateway runs out of local ports, in a network namespace of its own."""

import http.client
import json
import os
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from smartgw.base.os.exhaustion import exhausted
from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import Gateway, wait_until
from tests.support.machines.networks import Machine
from tests.support.processes.servers import Valkey

FIRST_PORT, PORTS = 61_000, 64
IDLE = 1.0


@pytest.fixture
def namespace() -> Iterator[None]:
    try:
        machine = Machine()
    except PermissionError:
        pytest.skip("network namespaces require root")
    with machine.inside():
        yield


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

    def close(self) -> None:
        self._connection.close()

    def metric(self, name: str) -> float:
        """The value of a metric, with its labels."""
        lines = self.get("/metrics").splitlines()
        return next(float(line.split()[-1]) for line in lines if line.startswith(f"{name} "))

    def state(self, host_id: str) -> str:
        """The state of a host."""
        hosts = json.loads(self.get("/api/v3/hosts?limit=1000"))["hosts"]
        return next(str(host["state"]) for host in hosts if host["host_id"] == host_id)


class PortExhaustionScenario:
    """Sends requests to one gateway over existing connections."""

    def __init__(self, clusters: Federation, valkey: Valkey) -> None:
        self.gateway = clusters.gateways["c1"]
        self.apps = {cluster_id: clusters.app(cluster_id) for cluster_id in ("c1", "c2")}
        self.hosts = {
            cluster_id: clusters.host(cluster_id, app) for cluster_id, app in self.apps.items()
        }
        self.observer = Observer(self.gateway)
        self.clients = [self.gateway.downstream(timeout=20) for _ in range(6)]
        self.valkey = socket.create_connection(("127.0.0.1", valkey.port))

    def close(self) -> None:
        for client in self.clients:
            client.close()
        self.observer.close()
        self.valkey.close()

    def send_request(self, owner: str, client: Downstream, method: str = "GET") -> RawResponse:
        """Send one request to the app that a cluster owns."""
        head = f"{method} / HTTP/1.1\r\nHost: {self.hosts[owner].hostname}\r\n"
        client.send(f"{head}Content-Length: 0\r\n\r\n".encode())
        return client.read_response(method)

    def run(self) -> None:
        """Occupy the ports, run the checks, and release the ports."""
        for owner in self.apps:
            assert self.send_request(owner, self.clients[0]).status == 200, f"before, {owner}"
        assert text_without_ipv6() == ""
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
                assert status == 200, f"with ports again, {method} to {owner}"
        wait_until(
            lambda: self.observer.metric("smartgw_redis_up"), description="Redis to be used again"
        )
        wait_until(
            lambda: "limit_reached" not in self.observer.get("/readyz"),
            description="the problem to clear",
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
        assert statuses == [200] * len(self.clients)

    def check_without_connections(self) -> None:
        """Check the behavior when no connection exists and none can be opened."""
        for owner in self.apps:
            for method in ("GET", "POST") * 4:
                answer = self.send_request(owner, self.clients[0], method)
                reason = json.loads(answer.body)["error"]["reason"]
                assert (answer.status, reason) == (503, "overloaded"), f"{method} to {owner}"
        host = self.hosts["c1"]
        host.publish()  # triggers a verification
        time.sleep(2.5)
        observer = self.observer
        assert observer.state(host.host_id) == "healthy"
        assert "limit_reached" in observer.get("/readyz")
        assert json.loads(observer.get("/readyz"))["ready"]
        assert observer.metric("smartgw_peer_circuit_opens_total") == 0
        failures = observer.metric('smartgw_peer_connection_failures_total{reason="unreachable"}')
        assert failures == 0
        skipped_redis_calls = observer.metric('smartgw_redis_errors_total{reason="not_tried"}')
        assert skipped_redis_calls > 0


@pytest.mark.needs("ip")
@pytest.mark.usefixtures("namespace")
def test_port_exhaustion_does_not_mark_hosts_or_peers_as_failed(tmp_path: Path) -> None:
    """Hosts stay healthy, no circuit opens and pooled connections keep working.

    Other requests get a clear error until ports are available again.
    """
    with Valkey() as valkey:
        settings = {
            "upstream": {"idle_timeout": IDLE},
            "c1": {"redis": {"servers": [valkey.url], "timeout": 1}},
        }
        with (
            Federation(tmp_path, ("c1", "c2"), settings=settings) as clusters,
            closing(PortExhaustionScenario(clusters, valkey)) as scenario,
        ):
            scenario.run()
            assert "no local port is free" in scenario.gateway.log()
