"""A three-server NATS cluster that tests can partition, and steady traffic through a gateway."""

import json
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Sequence
from typing import Any, Self

from tests.support.clusters.faulty_networks import FaultyRelay
from tests.support.gateways.gateway import Cluster, Gateway, Sidecar
from tests.support.processes.servers import WAIT_TIMEOUT, Nats, free_port


class PartitionableNats:
    """Servers n0, n1 and n2 with JetStream. All routes of n0 pass through relays.

    Args:
        advertise: Whether clients learn of the other servers. Those of `smartgw init` don't tell.
    """

    def __init__(self, *, advertise: bool = True) -> None:
        self.servers = [Nats(jetstream=True) for _ in range(3)]
        ports = [free_port() for _ in self.servers]
        self._relays = [FaultyRelay(("127.0.0.1", port)) for port in ports]
        relayed = [wire.port for wire in self._relays]
        routes = (relayed[1:], [relayed[0], ports[2]], [relayed[0], ports[1]])
        # Servers also dial the routes that they learn from each other, which would bypass the
        # relays. So each one advertises a port where nothing listens.
        unused_port = free_port()
        for number, server in enumerate(self.servers):
            urls = ", ".join(f'"nats-route://127.0.0.1:{port}"' for port in routes[number])
            server.configure(
                f"server_name: n{number}\n"
                f'cluster {{ name: tests, listen: "127.0.0.1:{ports[number]}", routes: [{urls}], '
                f'advertise: "127.0.0.1:{unused_port}", pool_size: -1, '
                f"no_advertise: {not advertise} }}"
            )

    def start(self) -> Self:
        for server in self.servers:
            server.spawn()
        for server in self.servers:
            server.wait_ready()
        return self

    def isolate_first(self) -> None:
        """Silently discard all traffic between n0 and the others. Clients still reach n0."""
        for wire in self._relays:
            wire.set("hang")

    def heal(self) -> None:
        for wire in self._relays:
            wire.set("reset")
            wire.set("pass")

    def stop(self) -> None:
        for server in self.servers:
            server.stop()
        for wire in self._relays:
            wire.close()


class SidecarWithServers(Sidecar):
    """A real `smartgw host` with its own list of NATS servers."""

    def __init__(self, cluster: Cluster, app: str, to_port: int, servers: Sequence[str]) -> None:
        super().__init__(cluster, cluster.new_host_id(), [app], to_port, raw=False)
        self._servers = servers

    def command(self) -> list[str]:
        command = super().command()
        index = command.index("--nats")
        command[index : index + 2] = [part for url in self._servers for part in ("--nats", url)]
        return command


class Traffic:
    """Alternates reads and writes to each hostname during a `with` block, and counts results."""

    def __init__(self, gateway: Gateway, *hostnames: str, interval: float = 0.1) -> None:
        self.results: Counter[object] = Counter()
        self._gateway = gateway
        self._hostnames = hostnames
        self._interval = interval
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._done.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._done.wait(self._interval):
            for hostname in self._hostnames:
                for method in ("GET", "POST"):
                    try:
                        self.results[self._gateway.request(hostname, "/", method).status] += 1
                    except Exception as error:
                        self.results[repr(error)] += 1


def nats_status(gateway: Gateway) -> dict[str, Any]:
    """Return the `nats` section of a gateway's status."""
    section: dict[str, Any] = json.loads(gateway.internal("/api/v3/status")[1])["nats"]
    return section


def fully_redundant(gateway: Gateway) -> bool:
    """Return whether the gateway sees three working servers and three replicas of each bucket."""
    nats = nats_status(gateway)
    servers = [server["state"] for server in nats["servers"]]
    # The state bucket and the usage bucket are both created at startup.
    replicas = [replica["state"] for bucket in nats["buckets"] for replica in bucket["replicas"]]
    return servers == ["up"] * 3 and sorted(replicas) == ["current"] * 4 + ["leader"] * 2


def degraded_servers(gateway: Gateway) -> dict[str, str]:
    """Return the message of each current `nats_degraded` problem, by server."""
    return {
        problem["subject"]["name"]: problem["message"]
        for problem in json.loads(gateway.internal("/api/v3/problems")[1])["problems"]
        if problem["id"] == "nats_degraded" and problem["resolved_at"] is None
    }


def status_output(gateway: Gateway) -> str:
    """Return the output of `smartgw status`, with all whitespace collapsed."""
    endpoint = f"127.0.0.1:{gateway.internal_port}"
    result = subprocess.run(
        [sys.executable, "-m", "smartgw", "status", "--endpoint", endpoint],
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT,
        check=False,  # a critical problem makes it exit with 1
    )
    assert result.stdout, result.stderr
    return " ".join(result.stdout.split())
