"""Handing over a gateway's listening sockets from one generation to the next."""

import asyncio
import json
import os
import socket
import stat
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from smartgw.control.readiness import ReadinessTracker
from smartgw_hosts import keyfile
from tests.support.gateways.gateway import Cluster, Gateway, Host, seed_file, wait_until
from tests.support.gateways.generations import (
    FAST_SHUTDOWN,
    SocketActivatedGateway,
    Successor,
    clean_up_gateways,
    exit_code,
    gateway_with_handover,
    signal_and_wait,
    workers,
)
from tests.support.processes.servers import WAIT_TIMEOUT, die_with, free_port

CONNECTIONS = 2_000
HANDOVERS = 2


@dataclass
class Load:
    """The load generator process and its latest report."""

    process: subprocess.Popen[str]
    now: dict[str, Any] = field(default_factory=dict)

    def read_reports(self) -> None:
        """Read reports until the process exits."""
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.now = json.loads(line)
            if self.now["over"]:
                return

    def advance(self) -> None:
        """Signal the process to move on to its next phase."""
        assert self.process.stdin is not None
        self.process.stdin.write("\n")
        self.process.stdin.flush()


def start_load(gateway: Gateway, host: Host) -> Load:
    """Start the load generator, which also acts as the host."""
    port = free_port()
    parent = os.getpid()
    process = subprocess.Popen(
        [
            *(sys.executable, "-m", "tests.support.clients.load"),
            *("--cluster", host.cluster.cluster_id, "--host-id", host.host_id),
            *("--host-port", str(port), "--gateway-port", str(gateway.port)),
            *("--hostname", host.hostname, "--handler-ms", "10"),
            # Few enough clients to leave some CPU for the gateways.
            *("--clients", "8", "--keeping", "4"),
        ],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: die_with(parent),
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "host ready\n"
    host.address = f"http://127.0.0.1:{port}"
    return Load(process)


def replace_under_load(worker_count: int, *, restart: bool) -> dict[str, Any]:
    """Hand over or restart at regular intervals, and return the load generator's report."""
    cluster = Cluster()
    changes = {
        "processes": {"shutdown_delay": 0, "drain_timeout": 3.0, "workers": worker_count},
        "limits": {"connections_per_address": 40_000},
    }
    generations: list[Gateway] = []
    load = None
    try:
        if restart:
            generations.append(SocketActivatedGateway(cluster, changes).start())
        else:
            generations.append(gateway_with_handover(cluster, changes))
        host = Host(cluster, cluster.new_host_id(), [cluster.new_app()])
        load = start_load(generations[0], host)
        cluster.gateways = [generations[0]]
        cluster.hosts.append(host)
        cluster.heartbeating.add(host)
        host.publish()
        cluster.wait_healthy(host)
        load.advance()
        report_reader = threading.Thread(target=load.read_reports)
        report_reader.start()
        for number in range(1, HANDOVERS + 1):
            due = CONNECTIONS * number // (HANDOVERS + 1)
            while load.now.get("opened", 0) < due and report_reader.is_alive():
                time.sleep(0.02)
            if restart:
                assert signal_and_wait(generations[0], timeout=WAIT_TIMEOUT) == 0
                generations[0].start()
            else:
                generations.append(Successor(generations[-1]).start())
            cluster.gateways = [generations[-1]]
        while load.now.get("opened", 0) < CONNECTIONS and report_reader.is_alive():
            time.sleep(0.02)
        load.advance()
        report_reader.join()
        if not restart:
            codes = [exit_code(gateway, WAIT_TIMEOUT) for gateway in generations[:-1]]
            assert codes == [0] * HANDOVERS, codes
        return load.now
    finally:
        if load is not None:
            load.process.kill()
            load.process.communicate()
        cluster.gateways = []
        clean_up_gateways(*reversed(generations))
        cluster.stop()


@pytest.fixture(scope="module")
def generations() -> Iterator[Cluster]:
    """A cluster for gateways that hand over to each other."""
    cluster = Cluster()
    try:
        yield cluster
    finally:
        cluster.stop()


@pytest.mark.parametrize(("worker_count", "restart"), [(2, False), (1, True)])
def test_no_request_is_lost(worker_count: int, restart: bool) -> None:
    """Two handovers or restarts under load lose none of more than 2,000 requests, on either
    new or keep-alive connections.
    """
    result = replace_under_load(worker_count, restart=restart)
    assert result["why"] == {}
    assert result["opened"] >= CONNECTIONS
    assert result["answered"] == result["opened"] + result["kept"]
    assert result["kept"] > 100


def test_successor_takes_over_with_all_hosts(generations: Cluster) -> None:
    """The new generation takes over only when it knows all of the old generation's hosts. The
    old generation then stops accepting, but finishes its streams.
    """
    before = gateway_with_handover(
        generations, {"processes": {"shutdown_delay": 10, "drain_timeout": WAIT_TIMEOUT}}
    )
    after = Successor(before)
    try:
        generations.gateways = [before]
        hosts = [generations.host() for _ in range(5)]
        request = f"GET / HTTP/1.1\r\nHost: {hosts[0].hostname}\r\n\r\n".encode()
        with before.downstream() as keepalive_client:
            keepalive_client.send(request)
            assert keepalive_client.read_response().header("connection") == ""
            path = before.folder / "run/handover.sock"
            assert stat.S_IMODE(os.stat(path).st_mode) == 0o600
            after.spawn()
            while not after.ready():
                answer = before.request(hosts[1].hostname)
                assert answer.status == 200
            generations.gateways = [after]
            assert [after.state(host.host_id) for host in hosts] == ["healthy"] * 5
            assert after.request(hosts[2].hostname).header("connection") == ""
            assert before.running
            keepalive_client.send(request)
            answer = keepalive_client.read_response()
            assert (answer.status, answer.header("connection")) == (200, "close")
            assert keepalive_client.closed()
        assert exit_code(before) == 0
        assert path.exists(), "it is the next generation's now"
    finally:
        generations.gateways = []
        clean_up_gateways(after, before)


def test_old_generation_keeps_serving_if_successor_dies(generations: Cluster) -> None:
    """If the new generation dies before it serves, the old generation keeps serving."""
    before = gateway_with_handover(generations, {"processes": {"shutdown_delay": 0, "workers": 2}})
    dying, after = Successor(before), Successor(before)
    try:
        generations.gateways = [before]
        host = generations.host()
        # Without NATS the successor can never become ready, so it is certain to be killed first.
        dying.config = dying.folder / "without-a-bus.toml"
        text = before.config.read_text()
        dying.config.write_text(text.replace(generations.nats.url, "nats://127.0.0.1:1"))
        dying.spawn()
        wait_until(lambda: "the new process is starting" in before.log())
        dying.kill()
        wait_until(lambda: "continuing to serve" in before.log())
        assert before.request(host.hostname).header("connection") == ""
        assert len(workers(before)) == 2
        generations.gateways = []
        after.start()
        assert after.request(host.hostname).status == 200
        assert exit_code(before) == 0
    finally:
        generations.gateways = []
        clean_up_gateways(after, dying, before)


def test_successor_without_directory_does_not_take_over(
    generations: Cluster, tmp_path: Path
) -> None:
    """A successor without a directory does not take over from a gateway that has one."""
    directory = tmp_path / "clusters.json"
    seed = seed_file(tmp_path / "cluster.seed", "cluster")
    entry = {
        "id": generations.cluster_id,
        "gateways": ["http://127.0.0.1:1"],
        "keys": [keyfile.load(seed).public_key.text],
        "state": "active",
    }
    directory.write_text(json.dumps({"clusters": [entry]}))
    settings = {"peers": {"file": str(directory)}, "identity": {"seed_file": str(seed)}}
    before = gateway_with_handover(generations, settings)
    after = Successor(before)
    try:
        wait_until(lambda: before.internal("/api/v3/discovery/clusters")[0] == 200)
        directory.write_text("{")
        after.spawn()
        assert exit_code(after) == 1
        assert "fix the directory and start again" in " ".join(after.log().split())
        wait_until(lambda: "continuing to serve" in before.log())
        assert before.internal("/readyz")[0] == 200
    finally:
        clean_up_gateways(after, before)


def test_stale_handover_socket_is_ignored(generations: Cluster) -> None:
    """A socket file left behind by a killed gateway does not block the next gateway."""
    before = gateway_with_handover(generations, FAST_SHUTDOWN)
    restarted = Gateway(generations)
    restarted.port = before.port
    restarted.internal_port = before.internal_port
    restarted.config = before.config
    try:
        before.kill()
        assert (before.folder / "run/handover.sock").exists()
        restarted.start()
        assert signal_and_wait(restarted) == 0
        assert not (before.folder / "run/handover.sock").exists()
    finally:
        clean_up_gateways(restarted, before)


def test_successor_can_change_listen_addresses(generations: Cluster) -> None:
    """The new generation listens on the addresses in its own configuration."""
    before = gateway_with_handover(generations)
    after = Successor(before)
    try:
        text = before.config.read_text()
        other = free_port()
        addresses = f'"127.0.0.1:{before.port}", "127.0.0.1:{other}"'
        before.config.write_text(text.replace(f'"127.0.0.1:{before.port}"', addresses, 1))
        after.start()
        for port in (before.port, other):
            with socket.create_connection(("127.0.0.1", port), timeout=WAIT_TIMEOUT) as client:
                client.sendall(b"GET / HTTP/1.1\r\nHost: nobody.smart-app.test\r\n\r\n")
                assert client.recv(100).startswith(b"HTTP/1.1 404")
    finally:
        clean_up_gateways(after, before)


def test_successor_does_not_start_if_predecessor_hangs(generations: Cluster) -> None:
    """If the running gateway is unresponsive, its successor reports this and does
    not start.
    """
    before = gateway_with_handover(generations)
    after = Successor(before)
    try:
        before.freeze()
        after.spawn()
        wait_until(lambda: not after.running)
        assert exit_code(after) == 1
        assert "did not hand over" in after.log()
        before.thaw()
        time.sleep(0.1)
        assert before.internal("/readyz")[0] == 200
    finally:
        before.thaw()
        clean_up_gateways(after, before)


async def test_readiness_waits_past_lease_while_table_is_loading() -> None:
    """A new generation is not ready until its host table loads, which avoids 503s."""
    plane = SimpleNamespace(filling=True, settled=True)
    discovery = SimpleNamespace(
        heartbeat_interval=-1.0, max_missed_heartbeats=2
    )  # the lease has already expired
    context: Any = SimpleNamespace(
        settings=SimpleNamespace(discovery=discovery),
        data_plane=plane,
        shared=SimpleNamespace(loaded=True),
    )
    waiting = asyncio.create_task(ReadinessTracker(context, findings=tuple).wait_for(["h1"]))
    await asyncio.sleep(0)
    assert not waiting.done()
    plane.filling = False
    await asyncio.wait_for(waiting, WAIT_TIMEOUT)
