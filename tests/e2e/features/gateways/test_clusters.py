"""The cluster directory in real gateways: loaded from a file, from peers, or missing."""

import json
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from smartgw.transport.upstream.peer_addresses import PEER_CHECK_INTERVAL
from smartgw_hosts.ownership.clusters import parse
from tests.support.clusters.cluster_lists import cluster_list_entry, config
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import Cluster, Gateway, identity_of, wait_until
from tests.support.processes.servers import Nats
from tests.support.services.directory_server import list_text

CLUSTERS = "/api/v3/discovery/clusters"


@pytest.fixture(scope="module")
def nats() -> Iterator[Nats]:
    running = Nats(jetstream=True).start()
    yield running
    running.stop()


@pytest.fixture
def clusters(nats: Nats) -> Iterator[list[Cluster]]:
    """Two clusters without gateways."""
    instances = [Cluster(cluster_id, nats) for cluster_id in ("c1", "c2")]
    yield instances
    for cluster in instances:
        cluster.stop()


def get_json(gateway: Gateway, path: str = CLUSTERS) -> tuple[int, dict[str, Any]]:
    status, body = gateway.internal(path)
    return status, json.loads(body)


def voters(gateway: Gateway) -> list[str]:
    status, body = get_json(gateway)
    return [entry["id"] for entry in body["clusters"]] if status == 200 else []


def degraded(gateway: Gateway) -> list[str]:
    return [line for line in get_json(gateway, "/readyz")[1]["degraded"] if "directory_" in line]


def test_gateway_acts_as_validator_for_others(clusters: list[Cluster], tmp_path: Path) -> None:
    """Every gateway serves the endpoint that validators are polled on.

    When the gateway with the file stops, the list expires after its grace period, even if the
    remaining gateways keep polling each other.
    """
    path = tmp_path / "clusters.json"
    path.write_bytes(list_text(cluster_list_entry("c1", 1), cluster_list_entry("c2", 2)))
    origin = clusters[0].gateway(
        config(tmp_path, "c1", file=str(path), poll_interval=0.3, grace_period=5.0)
    )
    follower = clusters[1].gateway(
        config(tmp_path, "c2", validators=[f"http://127.0.0.1:{origin.internal_port}"])
    )
    assert voters(follower) == voters(origin) == ["c1", "c2"]
    assert get_json(follower) == get_json(origin)
    assert degraded(follower) == degraded(origin) == []
    _, owner_info = get_json(follower, "/api/v3/discovery/owner?app=shop")
    assert (owner_info["owner"], owner_info["mode"]) == (
        parse(path.read_bytes()).owner("shop"),
        "fresh",
    )
    path.write_bytes(
        list_text(
            cluster_list_entry("c1", 1), cluster_list_entry("c2", 2), cluster_list_entry("c3", 3)
        )
    )
    wait_until(lambda: voters(follower) == ["c1", "c2", "c3"])
    # From here on, the two gateways can only get the list from each other.
    second = clusters[1].gateway(
        config(tmp_path, "c2", validators=[f"http://127.0.0.1:{follower.internal_port}"])
    )
    assert voters(second) == ["c1", "c2", "c3"]
    origin.stop()
    wait_until(lambda: get_json(follower, "/api/v3/status")[1]["peers"]["mode"] == "grace")
    assert voters(second) == ["c1", "c2", "c3"]
    for gateway in (follower, second):
        wait_until(lambda gateway=gateway: get_json(gateway)[0] == 503)  # type: ignore[misc]
        assert "directory_error" in degraded(gateway)[0]


def test_gateway_serves_without_its_directory(clusters: list[Cluster], tmp_path: Path) -> None:
    """A gateway without a directory serves in degraded mode until a list arrives."""
    path = tmp_path / "clusters.json"
    gateway = clusters[0].gateway(config(tmp_path, "c1", file=str(path)))
    host = clusters[0].host()
    assert gateway.request(host.hostname).status == 200
    assert get_json(gateway)[0] == 503
    assert "No such file" in degraded(gateway)[0]
    path.write_bytes(
        list_text(cluster_list_entry("c1", 1), cluster_list_entry("c2", 2, state="gone"))
    )
    wait_until(lambda: degraded(gateway) == [])
    assert (
        get_json(gateway, "/api/v3/status")[1]["peers"]["directory_hash"]
        == get_json(gateway)[1]["directory_hash"]
    )
    assert gateway.request(host.hostname).status == 200


def test_unlisted_gateway_reports_the_problem(clusters: list[Cluster], tmp_path: Path) -> None:
    """A key missing from the directory is reported, because peers will reject forwards."""
    path = tmp_path / "clusters.json"
    path.write_bytes(
        list_text(cluster_list_entry("c1", 1, keys=[identity_of("other").public_key.text]))
    )
    gateway = clusters[0].gateway(config(tmp_path, "c1", file=str(path)))
    (line,) = degraded(gateway)
    assert f"does not list our key, {identity_of('c1').public_key.text}" in line
    path.write_bytes(list_text(cluster_list_entry("c2", 2)))
    wait_until(lambda: "does not list c1" in degraded(gateway)[0])
    assert gateway.ready(), "a new cluster starts before it is listed"


def critical_problems(gateway: Gateway) -> list[tuple[str, str]]:
    """Return the ID and the start of each critical problem, including those that are resolved."""
    problems = get_json(gateway, "/api/v3/problems")[1]["problems"]
    return [(item["id"], item["since"]) for item in problems if item["severity"] == "critical"]


@pytest.mark.extended
def test_a_gone_cluster_is_unready_and_raises_no_false_alarms(tmp_path: Path) -> None:
    with Federation(tmp_path, ("east", "west")) as federation:
        east, west = federation.gateways.values()
        federation.host("east", federation.app("east"))
        # The gateway that starts first may rightly report the other one until its next check.
        time.sleep(2 * PEER_CHECK_INTERVAL)
        wait_until(lambda: "cluster_unreachable" not in east.problems() | west.problems())
        at_start = critical_problems(east), critical_problems(west)
        federation.update_directory(changed={"west": {"state": "draining"}})
        assert west.ready()

        federation.update_directory(changed={"west": {"state": "gone"}})
        status, readiness = get_json(west, "/readyz")
        assert status == 503
        assert readiness["missing"] == ["directory: this cluster is listed as gone"]
        time.sleep(6 * PEER_CHECK_INTERVAL)
        assert east.ready()
        for gateway in (east, west):
            problems = get_json(gateway, "/api/v3/problems")[1]["problems"]
            assert "directory_error" in {problem["id"] for problem in problems}
        assert (critical_problems(east), critical_problems(west)) == at_start

        federation.update_directory()
        assert west.ready()
        east.stop()
        wait_until(lambda: "cluster_unreachable" in west.problems())


def test_reload_picks_up_the_directory(clusters: list[Cluster], tmp_path: Path) -> None:
    """SIGHUP loads a newly configured or changed directory."""
    gateway = clusters[0].gateway(config(tmp_path, "c1", file=None))
    assert get_json(gateway)[1]["error"]["reason"] == "no_directory"
    path = tmp_path / "clusters.json"
    path.write_bytes(list_text(cluster_list_entry("c1", 1)))
    text = gateway.config.read_text()
    gateway.edit_config({"peers": {"file": str(path)}})
    os.kill(gateway.pid, signal.SIGHUP)
    wait_until(lambda: voters(gateway) == ["c1"])
    gateway.config.write_text(text)
    os.kill(gateway.pid, signal.SIGHUP)
    wait_until(lambda: get_json(gateway)[0] == 404)
