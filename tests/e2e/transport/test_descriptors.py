"""A gateway limited to 256 file descriptors, with connections to its other listeners."""

import contextlib
import os
import socket
from collections import Counter
from collections.abc import Iterator

import pytest

from tests.support.gateways.gateway import Cluster, Gateway, Host, seed_file
from tests.support.processes.servers import Nats, find_binary, free_port

DESCRIPTORS = 256
IDLE_CONNECTIONS = 300
BROWSERS = 40
"""Fewer than half of the connection limit, because all browsers share one address."""


class DescriptorLimitedGateway(Gateway):
    """A gateway with few descriptors, and extra ports for peer connections and DNS."""

    extra_ports: dict[str, int]

    def command(self) -> list[str]:
        return ["prlimit", f"--nofile={DESCRIPTORS}:{DESCRIPTORS}", *super().command()]


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DescriptorLimitedGateway]:
    find_binary("prlimit")
    seed = seed_file(tmp_path_factory.mktemp("scarce") / "c1.seed", "cluster c1")
    peer_port, dns = free_port(), free_port()
    with Nats(jetstream=True) as nats:
        cluster = Cluster("c1", nats)
        changes = {
            "identity": {"seed_file": str(seed)},
            "listen": {"peers": f"127.0.0.1:{peer_port}"},
            "dns": {"listen": [f"127.0.0.1:{dns}"]},
            "state": {"bucket": "smartgw"},
        }
        instance = DescriptorLimitedGateway(cluster, changes)
        instance.extra_ports = {"internal": instance.internal_port, "links": peer_port, "dns": dns}
        try:
            instance.start()
            cluster.gateways.append(instance)
            yield instance
        finally:
            cluster.stop()


@pytest.fixture(scope="module")
def host(gateway: DescriptorLimitedGateway) -> Host:
    return gateway.cluster.host()


@pytest.mark.parametrize("listener", ["internal", "links", "dns"])
def test_idle_connections_to_other_listeners_do_not_block_browsers(
    gateway: DescriptorLimitedGateway, host: Host, listener: str
) -> None:
    """Connections to other listeners are capped, leaving descriptors for traffic."""
    address = ("127.0.0.1", gateway.extra_ports[listener])
    answers = Counter[int]()
    with contextlib.ExitStack() as stack:
        for number in range(IDLE_CONNECTIONS):
            stack.enter_context(socket.create_connection(address, 10.0))
            if number % 3 == 0:
                answers[gateway.request(host.hostname, "/", "GET", "Connection: close").status] += 1
        browsers = [stack.enter_context(gateway.downstream()) for _ in range(BROWSERS)]
        for browser in browsers:
            browser.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        for browser in browsers:
            answers[browser.read_response().status] += 1
        assert gateway.internal("/healthz")[0] == 200
        for pid in (gateway.pid, gateway.worker_pid):
            assert len(os.listdir(f"/proc/{pid}/fd")) < DESCRIPTORS
    assert answers == {200: IDLE_CONNECTIONS // 3 + BROWSERS}
