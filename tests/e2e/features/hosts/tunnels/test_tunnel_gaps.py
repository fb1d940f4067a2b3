"""A gap lossy a host's network, with real packet loss so that TCP backs off."""

import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pytest

from tests.support.apps.upstreams import Connection, Request, per_request
from tests.support.gateways.gateway import Cluster
from tests.support.hosts.tunnel_hosts import tunneled_host
from tests.support.machines.internet import can_create_namespaces
from tests.support.paths import REPO

GAP_START = 7.0
GAP_SECONDS = 10.0
IDLE_SECONDS = (0.2, 2.5, 4.5, 6.5)
"""For each host, how long before the gap its tunnel last carried a request."""
REQUESTS = 28
ISOLATED = "TEST_HAS_OWN_NETWORK"


def run_in_own_network(test_id: str) -> None:
    if not can_create_namespaces():
        pytest.skip("needs the privilege to create namespaces")
    unshare = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    command = [*unshare, sys.executable, "-m", "pytest", "-n", "0", "-m", "slow", test_id]
    subprocess.run(command, cwd=REPO, env={**os.environ, ISOLATED: "1"}, check=True, timeout=240)


def drop_packets(port: int, seconds: float) -> None:
    """Cut off the hosts. Visitors connect from another address."""
    between = "ip saddr 127.0.0.1 ip daddr 127.0.0.1"
    rules = [f"add rule gap lossy {between} tcp {end} {port} drop" for end in ("sport", "dport")]
    table = "add table gap; add chain gap lossy { type filter hook input priority 0; }"
    subprocess.run(["nft", "; ".join([table, *rules])], check=True)
    time.sleep(seconds)
    subprocess.run(["nft", "delete table gap"], check=True)


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.needs("ip", "nft", "unshare")
def test_a_ten_second_gap_fails_no_request(request: pytest.FixtureRequest) -> None:
    """However long the tunnel was idle before, every write reaches the app exactly once."""
    if ISOLATED not in os.environ:
        run_in_own_network(request.node.nodeid)
        return
    cluster: Cluster = request.getfixturevalue("cluster")
    gateway = cluster.gateway()
    seen: list[Request] = []

    def answer(app: Connection, received: Request) -> None:
        if received.method == "POST":
            seen.append(received)
        app.reply()

    def send(delay: float, method: str, hostname: str) -> int:
        time.sleep(delay)
        visitor = HTTPConnection("127.0.0.1", gateway.port, 40, ("127.0.0.2", 0))
        with closing(visitor):
            visitor.request(method, "/", headers={"Host": hostname})
            return visitor.getresponse().status

    with ExitStack() as stack:
        plan = []
        for idle in IDLE_SECONDS:
            host = stack.enter_context(tunneled_host(cluster, gateway, script=per_request(answer)))
            plan.append((GAP_START - idle, "GET", host.hostname))
            for number in range(REQUESTS):
                method = "POST" if number % 2 else "GET"
                plan.append((GAP_START + 0.2 + number / 2, method, host.hostname))
        with ThreadPoolExecutor(len(plan)) as visitors:
            statuses = {step: visitors.submit(send, *step) for step in plan}
            time.sleep(GAP_START)
            drop_packets(gateway.port, GAP_SECONDS)
    assert {step: got.result() for step, got in statuses.items() if got.result() != 200} == {}
    assert len(seen) == sum(method == "POST" for _, method, _ in plan)
