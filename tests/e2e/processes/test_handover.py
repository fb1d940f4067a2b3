"""Handing over a gateway's listening sockets from one generation to the next."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import stat
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from smartgw.control.readiness import ReadinessTracker
from smartgw_hosts import keyfile
from tests.e2e.drills.handover import drill, parse
from tests.support.gateway import Cluster, Gateway, seed_file, wait_until
from tests.support.generations import (
    FAST_SHUTDOWN,
    Successor,
    clean_up_gateways,
    exit_code,
    gateway_with_handover,
    signal_and_wait,
    workers,
)
from tests.support.servers import WAIT_TIMEOUT, free_port


@pytest.fixture(scope="module")
def generations() -> Iterator[Cluster]:
    """A cluster for gateways that hand over to each other."""
    cluster = Cluster(enrolled=20)
    try:
        yield cluster
    finally:
        cluster.stop()


@pytest.mark.parametrize("options", ["--workers 2", "--restart"])
def test_no_request_is_lost(options: str) -> None:
    """11.1: two handovers or restarts under load lose none of more than 2,000 requests, on either
    new or keep-alive connections.
    """
    # Few enough clients to leave some CPU for the gateways.
    load = "--connections 2000 --handovers 2 --handler-ms 10 --clients 8 --keeping 4"
    result = drill(parse([*load.split(), *options.split()]))
    assert result["why"] == {}
    assert result["opened"] >= 2_000
    assert result["answered"] == result["opened"] + result["kept"]
    assert result["kept"] > 100


def test_successor_takes_over_with_all_hosts(generations: Cluster) -> None:
    """11.1: the new generation takes over only when it knows all of the old generation's hosts. The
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
            path = before.folder / "handover.sock"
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
    """11.1: if the new generation dies before it serves, the old generation keeps serving."""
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
    """11.1: a successor without a directory does not take over from a gateway that has one."""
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
    """11.1: a socket file left behind by a killed gateway does not block the next gateway."""
    before = gateway_with_handover(generations, FAST_SHUTDOWN)
    restarted = Gateway(generations)
    restarted.port = before.port
    restarted.internal_port = before.internal_port
    restarted.config = before.config
    try:
        before.kill()
        assert (before.folder / "handover.sock").exists()
        restarted.start()
        assert signal_and_wait(restarted) == 0
        assert not (before.folder / "handover.sock").exists()
    finally:
        clean_up_gateways(restarted, before)


def test_successor_can_change_listen_addresses(generations: Cluster) -> None:
    """11.1: the new generation listens on the addresses in its own configuration."""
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
    """11.1: if the running gateway is unresponsive, its successor reports this and does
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
    """11.1: a new generation is not ready until its host table loads, which avoids 503s."""
    plane = SimpleNamespace(filling=True, settled=True)
    discovery = SimpleNamespace(
        heartbeat_interval=-1.0, max_missed_heartbeats=2
    )  # the lease has already expired
    context: Any = SimpleNamespace(
        settings=SimpleNamespace(discovery=discovery), data_plane=plane, shared=None
    )
    waiting = asyncio.create_task(ReadinessTracker(context).wait_for(["h1"]))
    await asyncio.sleep(0)
    assert not waiting.done()
    plane.filling = False
    await asyncio.wait_for(waiting, WAIT_TIMEOUT)
