"""`status`, `hosts`, `explain` and `drain` cover two clusters from any one of three gateways."""

import http.client
import json
import tomllib
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from smartgw.base.os.scratch import ENDPOINT_FILE, folders_in_use
from smartgw.cli.main import main
from tests.support.api import issuer
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import Cluster, Gateway, seed_file, wait_until
from tests.support.processes.servers import Valkey, free_port

Run = Callable[..., tuple[int, str]]


@dataclass
class Installation:
    """Cluster east with two gateways and Redis, and cluster west with one gateway."""

    federation: Federation
    redis: Valkey
    east1: Gateway
    east2: Gateway
    west: Gateway


@pytest.fixture(scope="module")
def installation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    folder = tmp_path_factory.mktemp("installation")
    with Valkey() as redis:
        settings = {**issuer.settings(folder), "east": {"redis": {"servers": [redis.url]}}}
        settings["encryption"] = {"key_file": str(seed_file(folder / "encryption.seed", "shared"))}
        with Federation(folder, ("east", "west"), settings=settings) as federation:
            east2 = federation.start("east")
            gateways = federation.gateways
            yield Installation(federation, redis, gateways["east"], east2, gateways["west"])


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs a command against a gateway and collapses whitespace."""

    def run(gateway: Gateway, *words: str) -> tuple[int, str]:
        code = main([*words, "--endpoint", f"127.0.0.1:{gateway.internal_port}"])
        return code, " ".join("".join(capsys.readouterr()).split())

    return run


def get_gateway_id(gateway: Gateway) -> str:
    return str(tomllib.loads(gateway.config.read_text())["gateway"])


def name(gateway: Gateway) -> str:
    return f"{gateway.cluster.cluster_id}/{get_gateway_id(gateway)}"


def wait_for_output(run: Run, gateway: Gateway, command: str, *texts: str) -> str:
    """Repeat a command until its output contains every expected text, then return it."""
    output = ""

    def has_texts() -> bool:
        nonlocal output
        output = run(gateway, *command.split())[1]
        return all(text in output for text in texts)

    wait_until(has_texts, description=lambda: f"{texts} in: {output}")
    return output


def get(gateway: Gateway, path: str) -> Any:
    return json.loads(gateway.internal(f"/api/v3/{path}")[1])


def wait_until_all_ready(run: Run, installation: Installation) -> None:
    for gateway in (installation.east1, installation.east2, installation.west):
        wait_for_output(
            run, gateway, "status", "east active 2 of 2 ready", "west active 1 of 1 ready"
        )


def test_status_is_complete_at_every_gateway(installation: Installation, run: Run) -> None:
    """The status covers the gateways, hosts and Redis of both clusters."""
    federation = installation.federation
    host = federation.host("west", federation.app("west"))
    redis = f"up (127.0.0.1:{installation.redis.port})"
    for gateway in (installation.east1, installation.east2, installation.west):
        wait_for_output(
            run,
            gateway,
            "status --gateways --hosts",
            "east active 2 of 2 ready",
            "west active 1 of 1 ready 1 of 1 healthy",
            f"{name(installation.east1)} ready now",
            f"{name(installation.east2)} ready now",
            f"{name(installation.west)} ready now",
            f"{host.host_id} healthy",
            redis,
        )
    installation.redis.freeze()
    try:

        def redis_is_down() -> bool:
            installation.east1.request(host.hostname)
            return "DOWN (127.0.0.1" in run(installation.west, "status")[1]

        wait_until(redis_is_down)
    finally:
        installation.redis.thaw()


def test_hosts_and_explain_cover_the_other_cluster(installation: Installation, run: Run) -> None:
    """A host, URL and request ID in west can be looked up from east."""
    federation, east, west = installation.federation, installation.east2, installation.west
    host = federation.host("west", federation.app("west"))
    wait_for_output(run, east, "hosts", f"{host.host_id} healthy")
    wait_for_output(run, east, f"hosts show {host.host_id}", "state healthy", host.app)
    wait_for_output(run, east, f"explain {host.host_id}", f"west: host {host.host_id} is healthy")
    wait_for_output(
        run, east, f"explain {host.hostname}", "west: served by a local host", host.host_id
    )
    refused = installation.east1.request(federation.hostname(federation.app("east")))
    assert refused.status == 503
    wait_for_output(run, west, f"explain {refused.header('x-request-id')}", "east: 503 no_upstream")


def test_explain_names_the_routes_that_exist(installation: Installation, run: Run) -> None:
    app = installation.federation.app("east")
    routes = [
        {"name": "api", "match": [{"path": "/api"}]},
        {"name": "v2", "match": [{"path": "/b"}]},
    ]
    for path, body in ((app, {}), (f"{app}/rules", {"routes": routes})):
        assert installation.east1.internal(f"/api/v3/apps/{path}", "PUT", body)[0] in (200, 201)
    url = f"{Federation.hostname(app)}/missing"
    wait_for_output(run, installation.west, f"explain {url}", "404 no_route", "api: /api", "v2: /b")


def test_drain_applies_at_every_gateway(installation: Installation, run: Run) -> None:
    """A host can be drained from another cluster and stays drained across a restart."""
    federation, east1, east2 = installation.federation, installation.east1, installation.east2
    for cluster in federation.clusters.values():
        cluster.enroll("host-50")
    host = federation.host("east", federation.app("east"), host_id="host-50")
    federation.host("west", federation.app("west"), host_id="host-50")
    drain = "hosts drain host-50 --cluster east"
    wait_for_output(
        run, installation.west, drain, "Host host-50 is out of rotation in cluster east"
    )
    for gateway in (east1, east2):
        wait_until(lambda gateway=gateway: gateway.state("host-50") == "drained")  # type: ignore[misc]
    assert installation.west.state("host-50") == "healthy"

    east2.kill()
    east2.start()
    wait_until(lambda: east2.state("host-50") == "drained")
    assert [gateway.request(host.hostname).status for gateway in (east1, east2)] == [503, 503]
    assert not host.upstream.requests

    wait_for_output(run, east2, "hosts undrain host-50", "back in rotation in cluster east")
    for gateway in (east1, east2):
        wait_until(lambda gateway=gateway: gateway.request(host.hostname).status == 200)  # type: ignore[misc]


def test_a_gateway_is_drained_by_name_from_another(installation: Installation, run: Run) -> None:
    east, west = installation.east1, installation.west
    wait_for_output(run, east, f"gateways drain {name(west)}", f"{name(west)} is drain")
    assert west.internal("/readyz")[0] == 503
    assert east.internal("/readyz")[0] == 200
    wait_for_output(run, east, f"gateways undrain {name(west)}", "back in use")
    wait_until(lambda: west.internal("/readyz")[0] == 200)
    assert "gateways leave" in run(east, "gateways", "delete", get_gateway_id(west))[1]


@pytest.mark.parametrize("path", ["hosts?", "status?", "explain?host=a&"])
def test_tenants_cannot_query_other_gateways(installation: Installation, path: str) -> None:
    path += f"gateway={name(installation.west)}"
    token = issuer.token(tenants=["acme"])
    connection = http.client.HTTPConnection("127.0.0.1", installation.east1.internal_port)
    try:
        connection.request("GET", f"/api/v3/{path}", headers={"Authorization": f"Bearer {token}"})
        assert connection.getresponse().status == 403
    finally:
        connection.close()


def test_a_lost_gateway_is_reported_once(installation: Installation, run: Run) -> None:
    """A frozen, then killed gateway is reported, even by one that starts later."""
    east1, east2, west = installation.east1, installation.east2, installation.west
    wait_until_all_ready(run, installation)
    east2.freeze()
    try:
        output = wait_for_output(run, west, "status", "east active 1 of 2 ready", name(east2))
        assert "Nothing is wrong" not in output
    finally:
        east2.kill()

    def reporters() -> list[list[str]]:
        problems = get(west, "problems")["problems"]
        unresolved = (problem for problem in problems if problem["resolved_at"] is None)
        return [
            problem["gateways"]
            for problem in unresolved
            if problem["subject"]["name"] == name(east2)
        ]

    wait_until(lambda: reporters() == [[name(east1), name(west)]], description=reporters)
    output = wait_for_output(run, west, "status", f"{name(east2)} silent", "one gateway left")
    assert output.count(f"{get_gateway_id(east2)} in cluster east has not reported") == 1
    rows = {row["gateway"]: row for row in get(east1, "gateways")["gateways"]}
    assert rows[get_gateway_id(east2)]["config"]["status"] == "silent"
    assert rows[get_gateway_id(east2)]["last_seen_seconds"] >= 15

    east1.kill()
    east1.start()
    wait_for_output(run, east1, "status", f"{name(east2)} silent", "east active 1 of 2 ready")
    east2.start()
    wait_until_all_ready(run, installation)


def test_commands_find_the_local_gateway(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """--endpoint is not needed, even if the internal listener is not on 127.0.0.1."""
    internal = f"127.0.0.2:{free_port()}"

    def without_other_tests(users: Collection[int]) -> Iterator[Path]:
        for folder in folders_in_use(users):
            with suppress(OSError):
                if (folder / ENDPOINT_FILE).read_text().startswith(f"{internal} "):
                    yield folder

    monkeypatch.setattr("smartgw.base.os.scratch.folders_in_use", without_other_tests)
    monkeypatch.delenv("SMARTGW_ENDPOINT", raising=False)
    monkeypatch.chdir(tmp_path)
    cluster = Cluster("solo")
    gateway = Gateway(cluster, {"listen": {"internal": internal}})
    try:
        gateway.spawn()
        wait_until(lambda: main(["status", "--gateways"]) == 0)
        assert name(gateway) in capsys.readouterr().out
        # Commands fetch the operator token without credentials, which must not count as a
        # rejection.
        assert "rejected a credential" not in gateway.log()
    finally:
        gateway.stop()
        cluster.stop()
