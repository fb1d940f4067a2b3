"""A gateway limited to 256 file descriptors, with connections to its other listeners."""

from __future__ import annotations

import contextlib
import os
import socket
from collections import Counter
from collections.abc import Iterator

import pytest

from tests.support.gateway import Cluster, Gateway, Host, seed_file
from tests.support.servers import Nats, find_binary, free_port

DESCRIPTORS = 256
SILENT = 300
BROWSERS = 40
"""Fewer than half of the connection limit, because all browsers share one address."""


class ScarceGateway(Gateway):
    """A gateway with few descriptors, and extra ports for peer connections and DNS."""

    others: dict[str, int]

    def command(self) -> list[str]:
        return ["prlimit", f"--nofile={DESCRIPTORS}:{DESCRIPTORS}", *super().command()]


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ScarceGateway]:
    find_binary("prlimit")
    seed = seed_file(tmp_path_factory.mktemp("scarce") / "c1.seed", "cluster c1")
    links, dns = free_port(), free_port()
    with Nats(jetstream=True) as nats:
        cluster = Cluster("c1", nats, enrolled=4)
        changes = {
            "identity": {"seed_file": str(seed)},
            "listen": {"peers": f"127.0.0.1:{links}"},
            "dns": {"listen": [f"127.0.0.1:{dns}"]},
            "state": {"bucket": "smartgw"},
        }
        made = ScarceGateway(cluster, changes)
        made.others = {"internal": made.internal_port, "links": links, "dns": dns}
        try:
            made.start()
            cluster.gateways.append(made)
            yield made
        finally:
            cluster.stop()


@pytest.fixture(scope="module")
def host(gateway: ScarceGateway) -> Host:
    return gateway.cluster.host()


@pytest.mark.parametrize("listener", ["internal", "links", "dns"])
def test_silent_connections_to_other_listeners_cost_no_browser_an_answer(
    gateway: ScarceGateway, host: Host, listener: str
) -> None:
    """3.11: connections to other listeners are capped, leaving descriptors for traffic."""
    address = ("127.0.0.1", gateway.others[listener])
    answers = Counter[int]()
    with contextlib.ExitStack() as silent:
        for number in range(SILENT):
            silent.enter_context(socket.create_connection(address, 10.0))
            if number % 3 == 0:
                answers[gateway.request(host.hostname, "/", "GET", "Connection: close").status] += 1
        browsers = [silent.enter_context(gateway.downstream()) for _ in range(BROWSERS)]
        for browser in browsers:
            browser.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        for browser in browsers:
            answers[browser.read_response().status] += 1
        assert gateway.internal("/healthz")[0] == 200
        assert len(os.listdir(f"/proc/{gateway.pid}/fd")) < DESCRIPTORS
    assert answers == {200: SILENT // 3 + BROWSERS}
