"""Traffic avoids a host that passes its health checks, but spoils real requests."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from smartgw.routing.host_score import SETTLE_SECONDS
from tests.support.apps.upstreams import Connection, Request, Script, per_request
from tests.support.gateways.gateway import Cluster, Gateway, Host, wait_until
from tests.support.hosts.tunnel_hosts import MakeAnyHost
from tests.support.processes.servers import WAIT_TIMEOUT

PATIENCE = 1.3


def visit(gateway: Gateway, hostname: str) -> bytes:
    """Return what a client receives before the connection ends or the client gives up."""
    received = b""
    with gateway.downstream() as client:
        client.send(f"GET / HTTP/1.1\r\nHost: {hostname}\r\nConnection: close\r\n\r\n".encode())
        client.socket.settimeout(PATIENCE)
        try:
            while data := client.socket.recv(4096):
                received += data
        except OSError:
            pass
    return received


@pytest.mark.extended
@pytest.mark.parametrize("fault", ["errors", "rejects", "truncates", "slow", "hangs", "stalls"])
def test_a_bad_host_is_avoided_until_it_is_repaired(
    gateway: Gateway, make_any_host: MakeAnyHost, fault: str
) -> None:
    is_broken = threading.Event()

    def respond(connection: Connection, _: Request) -> None:
        if not is_broken.is_set():
            connection.reply(b"working")
        elif fault == "errors":
            connection.reply(b"", "500 Broken")
        elif fault == "rejects":
            connection.reply(b"", "404 Not Found")
        elif fault == "truncates":
            connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 9000\r\n\r\nthe start")
            time.sleep(0.02)
            raise EOFError
        elif fault == "stalls":
            connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 9000\r\n\r\n")
            connection.wait_closed()
            raise EOFError
        else:
            time.sleep(PATIENCE * 0.7 if fault == "slow" else PATIENCE * 1.1)
            connection.reply(b"late")

    bad = make_any_host(per_request(respond))
    make_any_host(per_request(lambda connection, _: connection.reply(b"good")), app=bad.app)

    def has_its_share() -> bool:
        count = sum(visit(gateway, bad.hostname).endswith(b"working") for _ in range(40))
        return 15 <= count <= 25

    wait_until(has_its_share)  # a host is slow only compared with its own past

    is_broken.set()
    served = sum(visit(gateway, bad.hostname).endswith(b"good") for _ in range(100))
    assert 85 <= served < 100

    is_broken.clear()
    wait_until(has_its_share, 60)


@pytest.mark.extended
def test_workers_learn_from_each_other_under_light_traffic(cluster: Cluster) -> None:
    """Each of the four workers would otherwise need two failures, and then its own trials."""
    gateway = cluster.gateway({"processes": {"workers": 4, "shutdown_delay": 0}})
    is_broken = threading.Event()

    def respond(connection: Connection, _: Request) -> None:
        connection.reply(b"", "500 Broken" if is_broken.is_set() else "200 OK")

    cluster.register("shop")
    bad = cluster.host(per_request(respond), "shop")
    cluster.host(per_request(lambda connection, _: connection.reply(b"good")), "shop")

    def count_failures(requests: int, pause: float) -> int:
        failures = 0
        for _ in range(requests):
            time.sleep(pause)
            failures += not visit(gateway, bad.hostname).startswith(b"HTTP/1.1 200")
        return failures

    wait_until(lambda: count_failures(60, pause=0) == 0)
    is_broken.set()
    assert 2 <= count_failures(50, pause=0.12) <= 6


def start_pair(gateway: Gateway, status: str, **settings: object) -> Host:
    """Start an app with a good host and one that answers with `status`. Return the latter."""
    cluster = gateway.cluster
    app = cluster.new_app()
    cluster.register(app, **settings)
    cluster.host(per_request(lambda connection, _: connection.reply(b"good")), app)
    return cluster.host(per_request(lambda connection, _: connection.reply(b"bad", status)), app)


def count_bad(gateway: Gateway, hostname: str, *headers: str) -> int:
    """Return how many of 100 requests reach the bad host of `start_pair`."""
    return sum(gateway.request(hostname, "/", "GET", *headers).body == b"bad" for _ in range(100))


@pytest.mark.extended
def test_a_host_that_answers_404_keeps_its_sticky_sessions(gateway: Gateway) -> None:
    bad = start_pair(gateway, "404 Not Found", sticky="cookie")
    responses = [gateway.request(bad.hostname) for _ in range(100)]
    rejected = [response for response in responses if response.status == 404]
    assert 0 < len(rejected) <= 15
    cookie = rejected[0].header_values("set-cookie")[0].partition(b";")[0].decode()

    # A host that answered 500 for this long would lose its sessions.
    settled_at = time.monotonic() + SETTLE_SECONDS + 1
    while time.monotonic() < settled_at:
        assert gateway.request(bad.hostname, "/", "GET", f"Cookie: {cookie}").status == 404
        time.sleep(0.2)
    assert count_bad(gateway, bad.hostname, f"Cookie: {cookie}") == 100
    assert count_bad(gateway, bad.hostname) <= 15


@pytest.mark.parametrize("sticky", [None, "cookie"])
def test_avoidance_can_be_turned_off_and_on_again(gateway: Gateway, sticky: str | None) -> None:
    bad = start_pair(gateway, "500 Broken", sticky=sticky)
    assert count_bad(gateway, bad.hostname) <= 15

    gateway.cluster.register(bad.app, sticky=sticky, avoid_bad_hosts=False)
    assert 25 <= count_bad(gateway, bad.hostname) <= 75

    gateway.cluster.register(bad.app, sticky=sticky, avoid_bad_hosts=True)
    assert count_bad(gateway, bad.hostname) <= 15


def test_simultaneous_requests_use_every_idle_host(gateway: Gateway) -> None:
    """Two random choices alone would often queue a request next to an idle host."""
    names = [b"a", b"b", b"c", b"d"]
    all_arrived = threading.Barrier(len(names), timeout=WAIT_TIMEOUT)

    def respond_as(name: bytes) -> Script:
        def respond(connection: Connection, _: Request) -> None:
            all_arrived.wait()
            connection.reply(name)

        return per_request(respond)

    app = gateway.cluster.new_app()
    hosts = [gateway.cluster.host(respond_as(name), app) for name in names]
    with ThreadPoolExecutor(len(names)) as threads:
        for _ in range(20):
            responses = threads.map(gateway.request, [hosts[0].hostname] * len(names))
            assert sorted(response.body for response in responses) == names
