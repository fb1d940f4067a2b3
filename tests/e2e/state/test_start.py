"""Starting a gateway while NATS is unavailable, and running with a failing disk."""

import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.apps.upstreams import respond_raw
from tests.support.gateways.gateway import (
    BASE_DOMAIN,
    Cluster,
    Config,
    Host,
    wait_until,
)
from tests.support.gateways.generations import SocketActivatedGateway
from tests.support.gateways.restarting_gateway import (
    PersistentGateway,
    kill_during_writes,
    restart_nats,
)
from tests.support.processes.servers import WAIT_TIMEOUT

IMPOSTOR = respond_raw(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """A per-test cluster whose NATS server can be killed."""
    cluster = Cluster()
    try:
        yield cluster
    finally:
        cluster.stop()


def prepare_snapshot(
    cluster: Cluster, folder: Path, hosts: int
) -> tuple[PersistentGateway, list[Host]]:
    """Run a gateway until it has saved `hosts` hosts, then stop both it and NATS."""
    gateway = PersistentGateway(cluster, folder)
    gateway.start()
    started_hosts = [cluster.host() for _ in range(hosts)]
    gateway.terminate()
    cluster.nats.kill()
    return gateway, started_hosts


def test_start_without_nats_serves_from_the_snapshot(cluster: Cluster, tmp_path: Path) -> None:
    """Without NATS, the gateway serves from its last good snapshot and reports that.

    Each host is challenged first. When NATS returns, leases start automatically.
    """
    gateway, (good, stolen, stopped) = prepare_snapshot(cluster, tmp_path / "state", 3)
    # The gateway saves periodically, so the generation depends on how long it ran.
    generation = int((tmp_path / "state" / "generation").read_text())
    # While the gateway was down, another program took one host's port, and a second host stopped.
    stolen.upstream.responder = None
    stolen.upstream.script = IMPOSTOR
    stopped.upstream.close()
    gateway.start()
    readiness = gateway.readiness()
    assert readiness["missing"] == []
    assert gateway.readiness_mentions("nats_down: ")
    assert gateway.request(good.hostname).status == 200
    assert gateway.host_record(good.host_id)["apps"] == list(good.apps)
    wait_until(lambda: gateway.state(stopped.host_id) == "unhealthy", description="gone: unhealthy")
    assert gateway.state(stolen.host_id) == "unhealthy"
    assert gateway.request(stolen.hostname).status == 503
    assert gateway.request(stopped.hostname).status == 503
    assert stolen.upstream.requests == [] or all(
        request.raw_target == b"/.well-known/smartgw/challenge"
        for request in stolen.upstream.requests
    )
    # Missing information must never result in "unknown host".
    assert gateway.request(f"nobody.{BASE_DOMAIN}").status == 503
    assert gateway.snapshot()["restored"]["hosts"] == 3
    assert gateway.snapshot()["generation"] == generation
    assert gateway.readiness_mentions("nats_down: NATS is down")

    restart_nats(cluster)
    wait_until(lambda: gateway.readiness()["degraded"] == [], description="nothing degraded")
    assert gateway.request(good.hostname).status == 200
    wait_until(lambda: gateway.request(f"nobody.{BASE_DOMAIN}").status == 404)
    wait_until(lambda: gateway.snapshot()["generation"] > generation, description="a new snapshot")


def test_socket_activation_without_nats(cluster: Cluster, tmp_path: Path) -> None:
    """A socket-activated gateway also serves as soon as its saved hosts are verified.

    It does not wait for a host table that cannot arrive.
    """
    changes: Config = {
        "state": {"dir": str(tmp_path / "state")},
        # Waiting for the host table would take as long as the client's timeout.
        "discovery": {"heartbeat_interval": 1.0, "max_missed_heartbeats": round(WAIT_TIMEOUT)},
        "processes": {"shutdown_delay": 0.0, "drain_timeout": 1.0},
    }
    gateway = SocketActivatedGateway(cluster, changes)
    cluster.gateways.append(gateway)
    gateway.start()
    host = cluster.host()
    gateway.terminate()
    cluster.nats.kill()
    with gateway.downstream() as client:
        client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        gateway.spawn()
        assert client.read_response().status == 200, "it waited in the queue"


def test_start_without_nats_or_snapshot(cluster: Cluster, tmp_path: Path) -> None:
    """Without a host table, the gateway is not ready and reports what is missing.

    A rejected snapshot is renamed and reported, and the gateway recovers when NATS returns.
    """
    folder = tmp_path / "state"
    gateway, (host,) = prepare_snapshot(cluster, folder, 1)
    data = bytearray((folder / "snapshot").read_bytes())
    data[-20] ^= 1
    (folder / "snapshot").write_bytes(data)
    gateway.spawn_and_wait()
    status, _ = gateway.internal("/readyz")
    assert status == 503
    missing = gateway.readiness()["missing"]
    assert "nats: not connected" in missing
    assert "snapshot: refused (bad_signature)" in missing
    assert gateway.request(host.hostname).status == 503
    assert [path.name for path in folder.glob("*.refused*")] == ["snapshot.refused-bad_signature-1"]
    restart_nats(cluster)
    wait_until(gateway.ready, description="ready")
    cluster.wait_healthy(host)
    assert gateway.request(host.hostname).status == 200


def test_nats_outage_restarts_the_discovery_interval(cluster: Cluster, tmp_path: Path) -> None:
    """The host table is complete after one full heartbeat interval of listening.

    If NATS goes down before then, the interval restarts when it returns.
    """
    gateway = PersistentGateway(cluster, tmp_path / "state", discovery={"heartbeat_interval": 1.0})
    heartbeat_interval = 1.0
    gateway.spawn_and_wait()
    wait_until(
        lambda: not gateway.readiness_mentions("nats: not connected"), description="NATS to connect"
    )
    cluster.nats.kill()
    wait_until(
        lambda: gateway.readiness_mentions("nats: not connected"), description="NATS to disconnect"
    )
    time.sleep(2 * heartbeat_interval + 1)
    assert gateway.readiness_mentions("table: waiting one heartbeat interval to discover hosts")
    assert gateway.request(f"nobody.{BASE_DOMAIN}").status == 503
    restart_nats(cluster)
    start_time = time.monotonic()
    wait_until(gateway.ready, description="ready")
    assert time.monotonic() - start_time > heartbeat_interval
    assert gateway.request(f"nobody.{BASE_DOMAIN}").status == 404


def test_traffic_continues_when_the_disk_fails(cluster: Cluster, tmp_path: Path) -> None:
    """Write failures show up in readiness without stopping traffic or flooding logs.

    Writing resumes when the disk recovers.
    """
    (tmp_path / "in").mkdir()
    gateway = PersistentGateway(cluster, tmp_path / "in/state", busy=True)
    gateway.start()
    host = cluster.host()
    wait_until(lambda: gateway.snapshot()["generation"] > 0)
    (tmp_path / "in").rename(tmp_path / "gone")
    wait_until(
        lambda: gateway.readiness_mentions("the hosts cannot be saved"), description="degraded"
    )
    assert gateway.readiness()["ready"]
    assert gateway.request(host.hostname).status == 200
    time.sleep(0.3)
    assert gateway.log().count("ERROR state: cannot be saved") <= 2  # once for each file
    (tmp_path / "in").mkdir()
    wait_until(lambda: gateway.readiness()["degraded"] == [], description="written again")
    assert (tmp_path / "in/state/snapshot").exists()


@pytest.fixture(scope="module", autouse=True)
def kills(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Future[None]]:
    """Kill a gateway five times in the background, because this is slow and mostly idle."""
    folder = tmp_path_factory.mktemp("kills") / "state"

    def kill() -> None:
        cluster = Cluster()
        try:
            kill_during_writes(cluster, folder, 5)
        finally:
            cluster.stop()

    with ThreadPoolExecutor(1) as thread:
        yield thread.submit(kill)


def test_kill_during_snapshot_write(kills: Future[None]) -> None:
    """After kill -9 during a snapshot write, the gateway restarts with its hosts."""
    kills.result()
