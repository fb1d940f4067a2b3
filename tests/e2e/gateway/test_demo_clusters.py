"""The three-cluster demo: shared directory, app ownership and failover."""

import http.client
import json
import os
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from smartgw_hosts.ownership.clusters import owner, parse
from tests.support.demo import Demo, demo_request, demo_request_with_headers, leaked_resources, pids
from tests.support.gateway import wait_until
from tests.support.programs import run
from tests.support.servers import WAIT_TIMEOUT, alive

IDS = ["east", "north", "west"]
FAILOVER = "x-failover-cluster"


@pytest.fixture(scope="module")
def demo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Demo]:
    with Demo(tmp_path_factory.mktemp("demo"), "--port", "0", "--hosts", "1") as running:
        yield running.ready()


def internal(cluster: dict[str, Any], path: str) -> tuple[int, Any]:
    connection = http.client.HTTPConnection(cluster["internal"], timeout=WAIT_TIMEOUT)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, json.loads(response.read())
    finally:
        connection.close()


@pytest.mark.smoke
def test_three_clusters_by_default(demo: Demo) -> None:
    """12.1: each cluster gets a real nats-server, a gateway and hosts running demo apps."""
    facts = demo.manifest()
    assert [cluster["id"] for cluster in facts["clusters"]] == IDS
    assert all(map(alive, pids(facts)))
    assert len(pids(facts)) == 12  # per cluster: a gateway, a host, NATS and Redis
    for cluster in facts["clusters"]:
        assert list(cluster["pids"]["hosts"]) == [f"{cluster['id']}-1"]


def test_every_gateway_reports_the_same_clusters(demo: Demo) -> None:
    """4.1, 4.3: `/api/v3/discovery/clusters` is public and agrees across all gateways."""
    facts = demo.manifest()
    lists = []
    for index, cluster in enumerate(facts["clusters"]):
        status, public = demo_request(
            facts, "/api/v3/discovery/clusters", app=f"api-{cluster['id']}", cluster_index=index
        )
        assert status == 200
        assert json.loads(public) == internal(cluster, "/api/v3/discovery/clusters")[1]
        lists.append(parse(public))
        status, ready = internal(cluster, "/readyz")
        assert (status, ready["degraded"]) == (200, [])
    assert lists[0].voters == tuple(IDS)
    assert lists[0] == lists[1] == lists[2]
    for app in facts["apps"]:
        assert app["owner"] == lists[0].owner(app["app_id"]) == owner(app["app_id"], IDS)


def test_demo_explains_how_to_try_affinity_and_failover(demo: Demo) -> None:
    """12.1: the output explains how to observe affinity and how to trigger a failover."""
    facts = demo.manifest()
    text = "".join(demo.lines)
    west = facts["clusters"][2]["pids"]
    assert "west owns shop" in text
    port = facts["clusters"][0]["http"].rpartition(":")[2]
    assert f"  curl -X POST http://shop.smart-app.localhost:{port}/counter " in text
    for pid in (west["gateway"][0], west["hosts"]["west-1"], west["nats"]):
        assert f"  kill -9 {pid} " in text
    assert f"kill -USR1 {demo.process.pid} " in text


def test_the_command_line_finds_the_clusters(demo: Demo) -> None:
    """12.4: `smartgw owner` and `smartgw status` query the demo's gateways."""

    def run_command(*words: str) -> str:
        code, output, errors = run(*words, "--dir", str(demo.folder))
        assert code == 0, errors
        return output

    owners = json.loads(run_command("owner", "shop", "blog", "--json"))
    assert owners["owners"] == [
        {"app_id": app["app_id"], "owner": app["owner"]} for app in demo.manifest()["apps"]
    ]
    assert owners["mode"] == "fresh"

    def forecast() -> dict[str, Any]:
        result: dict[str, Any] = json.loads(
            run_command("owner", "--forecast", "--add", "c4", "--json")
        )
        return result

    # The fourth app belongs to the tunnel host, which starts shortly after READY.
    wait_until(lambda: forecast()["known"] == 4)
    assert forecast()["share"] == 0.75
    assert all(cluster in run_command("status") for cluster in IDS)


@pytest.mark.parametrize(
    ("cluster", "warning"),
    [
        ("west", ""),
        ("east", "west owns shop, so a host in east is only a fallback for reads"),
        ("esat", "the directory has no cluster esat; did you mean east?"),
    ],
)
def test_enroll_warns_about_a_suspicious_cluster(
    demo: Demo, cluster: str, warning: str, tmp_path: Path
) -> None:
    """4.2, 12.4: a host outside the owner cluster serves GETs but never receives a POST."""
    key = str(tmp_path / "host.seed")
    assert run("keypairs", "create", key)[0] == 0
    words = (
        "enrollments",
        "create",
        "shop-9",
        "--app=shop",
        "--app=shop-*",
        "--key",
        key,
        "--cluster",
        cluster,
    )
    code, _, errors = run(*words, "--dir", str(demo.folder))
    assert (code, len(errors.splitlines())) == (0, bool(warning))
    assert warning in errors


@pytest.mark.smoke
def test_all_gateways_reach_the_owners_counter(demo: Demo) -> None:
    """4.2, 12.3: every gateway forwards to the owner cluster, so all see the same counter."""
    facts = demo.manifest()
    counts = [
        json.loads(demo_request(facts, "/counter", "POST", cluster_index=n % 3)[1])["count"]
        for n in range(9)
    ]
    assert counts == list(range(counts[0], counts[0] + 9))
    for index in range(3):
        status, body, headers = demo_request_with_headers(facts, "/echo", cluster_index=index)
        assert (status, json.loads(body)["cluster"]) == (200, "west")
        assert "x-failover-cluster" not in headers


def restart_killed_processes(demo: Demo) -> None:
    """Restart the killed processes and wait until the owner responds again."""
    # The demo polls for exited child processes ten times a second.
    wait_until(lambda: not all(map(alive, pids(demo.manifest()))))
    time.sleep(0.3)
    demo.process.send_signal(signal.SIGUSR1)
    wait_until(lambda: all(map(alive, pids(demo.manifest()))))
    wait_until(lambda: _cluster_of(demo) == ("west", None))


def _cluster_of(demo: Demo) -> tuple[str, str | None]:
    """Request shop through east, and return the serving cluster and the failover header."""
    time.sleep(0.1)  # keeps callers that poll within the rate limit
    try:
        status, body, headers = demo_request_with_headers(demo.manifest(), "/echo")
    except OSError:
        return "", None
    return json.loads(body)["cluster"] if status == 200 else str(status), headers[FAILOVER]


def test_owner_keeps_serving_when_its_nats_server_stops(demo: Demo) -> None:
    """12.1: the servers form one NATS cluster, so the owner survives losing its own server."""
    west = demo.manifest()["clusters"][2]["pids"]
    os.kill(west["nats"], signal.SIGKILL)
    for _ in range(20):
        assert _cluster_of(demo) == ("west", None)
        assert demo_request(demo.manifest(), "/counter", "POST")[0] == 200
    restart_killed_processes(demo)


@pytest.mark.parametrize("component", ["gateway", "hosts"])
@pytest.mark.smoke
def test_reads_fail_over_when_the_owner_is_down(demo: Demo, component: str) -> None:
    """5: reads fail over to the local cluster, named in x-failover-cluster; writes never do."""
    west = demo.manifest()["clusters"][2]["pids"]
    for pid in west["gateway"] if component == "gateway" else west["hosts"].values():
        os.kill(pid, signal.SIGKILL)
    wait_until(lambda: _cluster_of(demo) != ("west", None))
    before = demo_request(demo.manifest(), "/counter")[1]
    for _ in range(5):
        assert _cluster_of(demo) == ("east", "east")
        assert demo_request(demo.manifest(), "/counter", "POST")[0] in (502, 503)
    assert demo_request(demo.manifest(), "/counter")[1] == before
    restart_killed_processes(demo)


def test_the_directory_can_be_changed(demo: Demo) -> None:
    """4.3: every gateway reloads the changed file, and a draining cluster stays listed."""
    path = demo.folder / "clusters.json"
    before = path.read_bytes()
    document = json.loads(before)
    document["clusters"][1]["state"] = "draining"

    def states() -> list[str]:
        return [
            internal(cluster, "/api/v3/discovery/clusters")[1]["clusters"][1]["state"]
            for cluster in demo.manifest()["clusters"]
        ]

    try:
        path.write_text(json.dumps(document))
        wait_until(lambda: states() == ["draining"] * 3)
    finally:
        path.write_bytes(before)
    wait_until(lambda: states() == ["active"] * 3)


def test_stopped_processes_restart_on_request(demo: Demo) -> None:
    """12.1: a stopped component can be restarted, and demo.json lists the new process."""
    before = demo.manifest()
    north = before["clusters"][1]["pids"]
    for pid in (*north["gateway"], north["nats"], *north["hosts"].values()):
        os.kill(pid, signal.SIGKILL)
    wait_until(lambda: not any(map(alive, (north["nats"], *north["gateway"]))))
    time.sleep(0.3)  # the demo polls for exited children ten times a second
    demo.process.send_signal(signal.SIGUSR1)

    def is_restarted() -> bool:
        now = demo.manifest()["clusters"][1]["pids"]
        return not set(now["hosts"].values()) & set(north["hosts"].values()) and all(
            map(alive, pids(demo.manifest()))
        )

    wait_until(is_restarted)
    wait_until(_serving(demo, 1))
    current_clusters = demo.manifest()["clusters"]
    assert [current_clusters[n] for n in (0, 2)] == [before["clusters"][n] for n in (0, 2)]


def _serving(demo: Demo, index: int) -> Callable[[], bool]:
    def serving() -> bool:
        try:
            return demo_request(demo.manifest(), "/echo", cluster_index=index)[0] == 200
        except OSError:
            return False

    return serving


def test_three_clusters_leave_nothing_behind(tmp_path: Path) -> None:
    """12.1: Ctrl-C leaves no processes or open ports, including restarted ones."""
    with Demo(tmp_path, "--port", "0", "--hosts", "1") as demo:
        facts = demo.ready().manifest()
        os.kill(facts["clusters"][0]["pids"]["hosts"]["east-1"], signal.SIGKILL)
        wait_until(lambda: not alive(facts["clusters"][0]["pids"]["hosts"]["east-1"]))
        time.sleep(0.3)
        demo.process.send_signal(signal.SIGUSR1)
        wait_until(lambda: demo.manifest() != facts)
        facts = demo.manifest()
        demo.process.send_signal(signal.SIGINT)
        demo.process.communicate(timeout=WAIT_TIMEOUT)
        assert demo.process.returncode == 0
        assert leaked_resources(facts) == []
