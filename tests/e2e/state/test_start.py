"""A gateway that starts while the bus is away, and one whose disk fails."""

import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.gateway import (
    BASE_DOMAIN,
    Cluster,
    Config,
    Host,
    wait_until,
)
from tests.support.generations import Activated
from tests.support.restarting_gateway import KeepingGateway, bus_back, kill_while_it_writes
from tests.support.servers import PATIENCE
from tests.support.upstreams import answering

IMPOSTOR = answering(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """A cluster of one test, whose bus may be killed."""
    cluster = Cluster()
    try:
        yield cluster
    finally:
        cluster.stop()


def started_once(cluster: Cluster, folder: Path, hosts: int) -> tuple[KeepingGateway, list[Host]]:
    """A gateway that knew `hosts` and ended, and a bus that is away."""
    gateway = KeepingGateway(cluster, folder)
    gateway.start()
    made = [cluster.host() for _ in range(hosts)]
    gateway.terminate()
    cluster.nats.kill()
    return gateway, made


def test_without_a_bus(cluster: Cluster, tmp_path: Path) -> None:
    """11.2: Started without a bus it serves from the last good snapshot, each host challenged
    first, and says so; when the bus is back, leases begin and nothing else has to be done."""
    gateway, (good, stolen, gone, moved) = started_once(cluster, tmp_path / "state", 4)
    # While nobody looked: a program took a port, a host went away, another lost its enrollment.
    stolen.upstream.responder = None
    stolen.upstream.script = IMPOSTOR
    gone.upstream.close()
    cluster.entries = [entry for entry in cluster.entries if f'"{moved.host_id}"' not in entry]
    cluster.write_enrollment()
    gateway.start()
    readiness = gateway.readiness()
    assert readiness["missing"] == []
    assert gateway.says("hosts_from_cache: The host list was restored from a cache saved ")
    assert gateway.ask(good.hostname).status == 200
    assert gateway.hosts()[good.host_id]["apps"] == list(good.apps)
    wait_until(lambda: gateway.state(gone.host_id) == "unhealthy", what="gone: unhealthy")
    assert gateway.state(stolen.host_id) == "unhealthy"
    assert gateway.ask(stolen.hostname).status == 503
    assert gateway.ask(gone.hostname).status == 503
    assert moved.host_id not in gateway.hosts()
    assert stolen.upstream.requests == [] or all(
        request.raw_target == b"/.well-known/smartgw/challenge"
        for request in stolen.upstream.requests
    )
    # 11.2: never "unknown host" for lack of knowledge.
    assert gateway.ask(f"nobody.{BASE_DOMAIN}").status == 503
    assert gateway.snapshot()["restored"]["hosts"] == 4
    assert gateway.snapshot()["generation"] == 1
    assert gateway.says("nats_down: NATS is down")

    bus_back(cluster)
    wait_until(lambda: gateway.readiness()["degraded"] == [], what="nothing degraded")
    assert gateway.ask(good.hostname).status == 200
    wait_until(lambda: gateway.ask(f"nobody.{BASE_DOMAIN}").status == 404)
    wait_until(lambda: gateway.snapshot()["generation"] > 1, what="a new snapshot")


def test_activated_without_a_bus(cluster: Cluster, tmp_path: Path) -> None:
    """11.2: With sockets that were passed to it too it serves as soon as the last good hosts have
    proven themselves, and does not first wait for a table that cannot come."""
    changes: Config = {
        "state": {"dir": str(tmp_path / "state")},
        # The table that cannot come would be waited for as long as a client waits here.
        "discovery": {"heartbeat_interval": 1.0, "max_missed_heartbeats": round(PATIENCE)},
        "processes": {"shutdown_delay": 0.0, "drain_timeout": 1.0},
    }
    gateway = Activated(cluster, changes)
    cluster.gateways.append(gateway)
    gateway.start()
    host = cluster.host()
    gateway.terminate()
    cluster.nats.kill()
    with gateway.downstream() as client:
        client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        gateway.spawn()
        assert client.answer().status == 200, "it waited in the queue"


def test_without_bus_and_snapshot(cluster: Cluster, tmp_path: Path) -> None:
    """11.2: With no table yet it is not ready and says what is missing; a snapshot that is refused
    is set aside and told, and the gateway is right again once the bus is there."""
    folder = tmp_path / "state"
    gateway, (host,) = started_once(cluster, folder, 1)
    data = bytearray((folder / "snapshot").read_bytes())
    data[-20] ^= 1
    (folder / "snapshot").write_bytes(data)
    gateway.spawn_and_wait()
    status, _ = gateway.internal("/readyz")
    assert status == 503
    missing = gateway.readiness()["missing"]
    assert "bus: not connected" in missing
    assert "snapshot: refused (bad_signature)" in missing
    assert gateway.ask(host.hostname).status == 503
    assert [path.name for path in folder.glob("*.refused*")] == ["snapshot.refused-bad_signature-1"]
    bus_back(cluster)
    wait_until(gateway.ready, what="ready")
    cluster.wait_healthy(host)
    assert gateway.ask(host.hostname).status == 200


def test_a_bus_that_goes_away_before_all_was_heard(cluster: Cluster, tmp_path: Path) -> None:
    """11.2: Complete is what has listened to the bus for one whole heartbeat interval: when the
    bus goes away before, the interval begins anew when it is back."""
    gateway = KeepingGateway(cluster, tmp_path / "state", discovery={"heartbeat_interval": 1.0})
    whole = 1.0
    gateway.spawn_and_wait()
    wait_until(lambda: not gateway.says("bus: not connected"), what="on the bus")
    cluster.nats.kill()
    wait_until(lambda: gateway.says("bus: not connected"), what="off the bus")
    time.sleep(2 * whole + 1)
    assert gateway.says("table: waiting one heartbeat interval to discover hosts")
    assert gateway.ask(f"nobody.{BASE_DOMAIN}").status == 503
    bus_back(cluster)
    began = time.monotonic()
    wait_until(gateway.ready, what="ready")
    assert time.monotonic() - began > whole
    assert gateway.ask(f"nobody.{BASE_DOMAIN}").status == 404


def test_a_disk_that_fails(cluster: Cluster, tmp_path: Path) -> None:
    """11.2: When nothing can be written traffic goes on, readiness says so, the log is not filled,
    and writing goes on when the disk is right again."""
    (tmp_path / "in").mkdir()
    gateway = KeepingGateway(cluster, tmp_path / "in/state", busy=True)
    gateway.start()
    host = cluster.host()
    wait_until(lambda: gateway.snapshot()["generation"] > 0)
    (tmp_path / "in").rename(tmp_path / "gone")
    wait_until(lambda: gateway.says("the hosts cannot be saved"), what="degraded")
    assert gateway.readiness()["ready"]
    assert gateway.ask(host.hostname).status == 200
    time.sleep(0.3)
    assert gateway.log().count("cannot be saved") <= 2  # once for each of its two files
    (tmp_path / "in").mkdir()
    wait_until(lambda: gateway.readiness()["degraded"] == [], what="written again")
    assert (tmp_path / "in/state/snapshot").exists()


@pytest.fixture(scope="module", autouse=True)
def kills(tmp_path_factory: pytest.TempPathFactory) -> Iterator["Future[None]"]:
    """Five kills, which happen beside the other tests: they take long and wait most of it."""
    folder = tmp_path_factory.mktemp("kills") / "state"

    def kill() -> None:
        cluster = Cluster()
        try:
            kill_while_it_writes(cluster, folder, 5)
        finally:
            cluster.stop()

    with ThreadPoolExecutor(1) as thread:
        yield thread.submit(kill)


def test_killed_while_it_writes(kills: "Future[None]") -> None:
    """11.2: kill -9 while it writes its snapshot: always a good start, from the hosts it had."""
    kills.result()
