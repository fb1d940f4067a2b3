"""Traffic avoids a host that passes its health checks, but spoils real requests."""

import threading
import time

import pytest

from tests.support.gateway import Cluster, Gateway, wait_until
from tests.support.tunnel_hosts import MakeAnyHost
from tests.support.upstreams import Connection, Request, per_request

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
@pytest.mark.parametrize("fault", ["errors", "truncates", "slow", "hangs", "stalls"])
def test_a_bad_host_is_avoided_until_it_is_repaired(
    gateway: Gateway, make_any_host: MakeAnyHost, fault: str
) -> None:
    repaired = threading.Event()

    def respond(connection: Connection, _: Request) -> None:
        if repaired.is_set():
            connection.reply(b"repaired")
        elif fault == "errors":
            connection.reply(b"", "500 Broken")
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
    served = sum(visit(gateway, bad.hostname).endswith(b"good") for _ in range(100))
    assert 85 <= served < 100

    repaired.set()

    def has_its_share() -> bool:
        count = sum(visit(gateway, bad.hostname).endswith(b"repaired") for _ in range(40))
        return 15 <= count <= 25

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
