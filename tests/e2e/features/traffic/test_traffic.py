"""Traffic across two clusters, for operators and tenants."""

import json
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from threading import Event
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw.features.traffic.service import FILE_NAME, SAVE_SECONDS
from tests.support.api import issuer
from tests.support.apps.upstreams import Connection, Request, per_request
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, Host, wait_until
from tests.support.gateways.generations import (
    Successor,
    clean_up_gateways,
    exit_code,
    gateway_with_handover,
    signal_and_wait,
)
from tests.support.gateways.tenant_gateways import GatewayApi, PlatformResponse
from tests.support.processes.servers import WAIT_TIMEOUT

pytestmark = pytest.mark.slow

ENDPOINTS = ("traffic", "traffic/history", "traffic/apps", "hosts", "requests")


class Api(GatewayApi):
    """Reads traffic as the operator or as a tenant."""

    def response(self, path: str, tenant: str = "") -> PlatformResponse:
        token = issuer.token(tenants=[tenant]) if tenant else self.gateway.operator_token()
        return self.call("GET", path, token=token)

    def get(self, path: str, tenant: str = "") -> Any:
        response = self.response(path, tenant)
        assert response.status == 200, response.body
        return response.body

    def wait_for_requests(self, path: str, count: int, tenant: str = "") -> Any:
        """Wait until the last minute has `count` requests, and return the response."""
        wait_until(
            lambda: self.get(path, tenant)["stats"]["requests"] == count,
            description=lambda: self.get(path, tenant),
        )
        return self.get(path, tenant)

    def wait_for_history(self, query: str, count: int, tenant: str = "") -> None:
        """Wait until the ten-second steps of a series add up to `count` requests."""

        def total() -> int:
            rates: list[float | None] = self.get(f"traffic/history?range=15m&{query}", tenant)[
                "rate"
            ]
            return round(10 * sum(filter(None, rates)))

        wait_until(lambda: total() == count, WAIT_TIMEOUT + 20, description=total)


def reply_or_fail(connection: Connection, request: Request) -> None:
    if request.raw_target.startswith(b"/fail"):
        connection.send(b"HTTP/1.1 500 Internal Server Error\r\nContent-Length: 0\r\n\r\n")
    elif request.raw_target.startswith(b"/webhook"):
        connection.send(b"HTTP/1.1 422 Unprocessable Content\r\nContent-Length: 0\r\n\r\n")
    else:
        connection.reply()


def send(gateway: Gateway, app: str, count: int, path: str = "/") -> None:
    expected = 500 if path.startswith("/fail") else 200
    for _ in range(count):
        response = gateway.request(f"{app}.{BASE_DOMAIN}", path, "POST")
        assert response.status == expected, response.body


@dataclass
class Installation:
    """Two clusters. `east` has two workers, and forwards to `west`, which has the hosts."""

    federation: Federation
    east: Api
    west: Api

    def host(self, *tenants: str) -> Host:
        """Start a host in the west with one new app for each tenant."""
        apps = [self.federation.app("west") for _ in tenants]
        for app, tenant in zip(apps, tenants, strict=True):
            self.east.call_ok("PUT", f"apps/{app}?wait=30&force=true", {"tenant": tenant})
        host = self.federation.clusters["west"].host(per_request(reply_or_fail), apps)
        wait_until(lambda: self.east.get(f"traffic/apps/{apps[0]}")["hosts"]["healthy"] == 1)
        return host


@pytest.fixture(scope="module")
def installation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    folder = tmp_path_factory.mktemp("insights")
    settings = issuer.settings(folder) | {"east": {"processes": {"workers": 2}}}
    with Federation(folder, ("east", "west"), settings=settings) as federation:
        east, west = map(Api, federation.gateways.values())
        for api in (east, west):
            wait_until(lambda api=api: api.get("traffic")["coverage"]["complete"])  # type: ignore[misc]
        yield Installation(federation, east, west)
        assert "Traceback" not in east.gateway.log() + west.gateway.log()


@pytest.mark.smoke
def test_a_forwarded_request_counts_once(installation: Installation) -> None:
    east, west = installation.east, installation.west
    host = installation.host("once")
    send(east.gateway, host.app, 7)
    send(east.gateway, host.app, 2, "/fail")
    send(west.gateway, host.app, 3)

    for api in (east, west):
        app = api.wait_for_requests(f"traffic/apps/{host.app}", 12)
        assert (app["stats"]["failed"], app["owner"], app["tenant"]) == (2, "west", "once")
        assert app["stats"]["p50_ms"] <= app["stats"]["p95_ms"]
        assert app["url"] == f"http://{host.hostname}:{api.gateway.port}/"
    summary = east.wait_for_requests("traffic", 12)
    handled = {name[:4]: stats["requests"] for name, stats in summary["gateways"].items()}
    assert handled == {"east": 9, "west": 12}
    assert [(flow["from"], flow["to"]) for flow in summary["flows"]] == [("east", "west")]
    assert [cluster["hosts"]["healthy"] for cluster in summary["clusters"]] == [0, 1]
    (row,) = east.get(f"hosts?app={host.app}")["hosts"]
    assert (row["cluster"], row["address"], row["stats"]["requests"]) == ("west", host.address, 12)
    failed = east.get(f"requests?app={host.app}&failed=true")["requests"]
    assert [(item["host_id"], item["from_cluster"]) for item in failed] == [
        (host.host_id, "east")
    ] * 2
    assert len(east.get(f"requests?id={failed[0]['request_id']}")["requests"]) == 1
    east.wait_for_history(f"app={host.app}&host={host.host_id}", 12, "once")

    east.wait_for_history("", 12)
    west.wait_for_history(f"app={host.app}", 12)
    west.wait_for_history(f"gateway={min(summary['gateways'])}", 9)
    for name, length in (("15m", 90), ("1h", 360), ("6h", 72), ("24h", 288), ("7d", 168)):
        series = east.get(f"traffic/history?range={name}")
        assert {len(series[column]) for column in ("times", "rate", "p95_ms")} == {length}
        assert series["rate"][0] is None, "no gateway was running then"
        assert any(series["error_rate"])


def test_tenants_see_only_their_own_part_of_a_shared_host(installation: Installation) -> None:
    east = installation.east
    host = installation.host("acme", "rival")
    own, foreign = host.apps
    send(east.gateway, own, 2, "/fail")
    send(east.gateway, foreign, 5, "/fail-rival")
    east.wait_for_requests("traffic", 5, "rival")
    summary = east.wait_for_requests("traffic", 2, "acme")

    assert (east.get("traffic/apps", "acme")["total"], summary["hosts"]["total"]) == (1, 1)
    wait_until(lambda: east.get("hosts", "acme")["hosts"][0]["stats"]["requests"] == 2)
    wait_until(lambda: len(east.get("requests", "acme")["requests"]) == 2)
    paths = (*ENDPOINTS, f"traffic/apps/{own}", "traffic/apps?sort=-rate", "hosts?sort=-failed")
    text = json.dumps([east.get(path, "acme") for path in paths])
    for secret in ("rival", f'"{foreign}"', f"{foreign}.", host.address, "gateway-"):
        assert secret not in text
    for path in (
        f"traffic/apps?match={foreign}",
        f"hosts?match={foreign}",
        "hosts?match=127.0.0.1",
    ):
        assert east.get(path, "acme")["found"] == 0
        assert east.get(path)["found"] > 0
    for path in ("traffic/apps/", "traffic/history?app=", "hosts?app=", "requests?app="):
        for app in (foreign, "missing"):
            assert east.response(path + app, "acme").outcome == (404, "unknown_app")
    assert east.response("traffic/history?gateway=east/x", "acme").outcome == (403, "not_allowed")

    # A reused app id reveals nothing about its previous tenant.
    east.wait_for_history(f"app={foreign}", 5, "rival")
    east.call_ok("DELETE", f"apps/{foreign}?wait=30")
    east.call_ok("PUT", f"apps/{foreign}?wait=30", {"tenant": "acme"})
    assert east.get(f"traffic/apps/{foreign}", "acme")["stats"]["requests"] == 0
    assert east.get(f"requests?app={foreign}", "acme")["requests"] == []
    assert not any(east.get(f"traffic/history?app={foreign}", "acme")["rate"])
    assert east.get(f"hosts?app={foreign}", "acme")["hosts"][0]["stats"]["requests"] == 0


def test_lists_are_sorted_and_paged(installation: Installation) -> None:
    east = installation.east
    hosts = [installation.host("lists") for _ in range(3)]
    for host, count in zip(hosts, (2, 3, 1), strict=True):
        send(east.gateway, host.app, count)
    east.wait_for_requests("traffic", 6, "lists")
    by_rate = [hosts[1], hosts[0], hosts[2]]

    def ids(path: str) -> list[str]:
        kind = path.partition("?")[0].removeprefix("traffic/")
        return [row[f"{kind[:-1]}_id"] for row in east.get(path, "lists")[kind]]

    wait_until(lambda: ids("hosts?sort=-rate") == [host.host_id for host in by_rate])
    assert ids("traffic/apps?sort=-rate") == [host.app for host in by_rate]
    assert ids("traffic/apps?sort=rate&cursor=1&limit=1") == [hosts[0].app]
    assert ids("traffic/apps?sort=-app_id") == sorted((host.app for host in hosts), reverse=True)
    assert ids("hosts?cluster=east") == []
    assert east.response("traffic/apps?sort=color").status == 400

    east.call_ok("POST", "drain", {"host": hosts[2].host_id, "cluster": "west"})
    wait_until(lambda: ids("hosts?limit=1") == [hosts[2].host_id])
    # Apps are ranked by their status, which the other cluster reports separately from its hosts.
    wait_until(lambda: ids("traffic/apps?limit=1") == [hosts[2].app])
    assert east.get("hosts?limit=1", "lists")["hosts"][0]["state"] == "drained"


def test_an_unresponsive_gateway_is_reported_as_missing(installation: Installation) -> None:
    east = installation.east
    host = installation.host("outage")
    extra = installation.federation.start("west", gateway="extra")
    name = "west/extra"
    installation.federation.clusters["west"].wait_healthy(host)
    send(east.gateway, host.app, 1)
    send(extra, host.app, 2)
    app = east.wait_for_requests(f"traffic/apps/{host.app}", 3)
    assert app["hosts"] == {"total": 1, "healthy": 1}, "both gateways know the same host"

    extra.signal(signal.SIGSTOP)
    try:
        app = east.wait_for_requests(f"traffic/apps/{host.app}", 1)
    finally:
        extra.signal(signal.SIGCONT)
    assert app["coverage"] == {"complete": False, "missing": [name]}
    east.wait_for_history(f"app={host.app}", 3)

    signal_and_wait(extra, signal.SIGKILL)
    extra.stop()
    wait_until(lambda: not east.get("traffic")["coverage"]["complete"])
    for path in ENDPOINTS:
        assert east.get(path)["coverage"] == {"complete": False, "missing": [name]}
        assert east.get(path, "outage")["coverage"] == {"complete": False, "missing": []}
    assert name not in east.get("traffic")["gateways"]
    assert east.get(f"hosts?gateway={name}")["coverage"]["missing"] == [name]


def test_a_gateway_answers_from_its_own_data_without_nats() -> None:
    cluster = Cluster()
    try:
        api = Api(cluster.gateway())
        host = cluster.host(per_request(reply_or_fail))
        cluster.nats.stop()
        send(api.gateway, host.app, 2, "/fail")
        api.wait_for_requests("traffic", 2)
        api.wait_for_requests(f"traffic/apps/{host.app}", 2)
        assert [row["stats"]["failed"] for row in api.get("hosts")["hosts"]] == [2]
        assert len(api.get(f"requests?host={host.host_id}")["requests"]) == 2
    finally:
        cluster.stop()


@pytest.mark.timeout(400)
def test_history_survives_an_upgrade_a_restart_and_a_crash(tmp_path: Path) -> None:
    cluster = Cluster()
    changes = {
        "processes": {"shutdown_delay": 0, "workers": 2},
        "state": {"dir": str(tmp_path / "state")},
    }
    first = gateway_with_handover(cluster, changes)
    second = Successor(first)
    file = tmp_path / "state" / FILE_NAME
    try:
        host = cluster.host(per_request(reply_or_fail))
        wait_until(lambda: first.state(host.host_id) == "healthy")
        first.wait_for_routing_table()
        send(first, host.app, 5)
        Api(first).wait_for_history("", 5)
        send(first, host.app, 3)

        second.start()
        send(second, host.app, 4)
        assert exit_code(first) == 0
        Api(second).wait_for_requests(f"traffic/apps/{host.app}", 12)
        Api(second).wait_for_history(f"app={host.app}", 12)

        send(second, host.app, 1)
        assert signal_and_wait(second) == 0
        first.start()
        Api(first).wait_for_history("", 13)

        saved = file.stat().st_mtime_ns
        send(first, host.app, 2)
        wait_until(lambda: file.stat().st_mtime_ns != saved, SAVE_SECONDS + WAIT_TIMEOUT)
        signal_and_wait(first, signal.SIGKILL)
        first.start()
        Api(first).wait_for_history("", 15)

        assert signal_and_wait(first) == 0
        file.write_bytes(file.read_bytes()[:-20])
        first.start()
        wait_until(lambda: "ignoring the traffic history" in first.log())
        send(first, host.app, 1)
        Api(first).wait_for_requests("traffic", 1)
        assert "Traceback" not in first.log() + second.log()
    finally:
        clean_up_gateways(second, first)
        cluster.stop()


def test_a_webhook_is_followed_while_another_app_is_busy(
    installation: Installation, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    east = installation.east
    quiet, busy = installation.host("hooks"), installation.host("hooks")
    endpoint = f"127.0.0.1:{east.gateway.internal_port}"
    access = ["--endpoint", endpoint, "--token", issuer.token(tenants=["hooks"])]
    command = [sys.executable, "-m", "smartgw", "requests", *access]
    output, notes = tmp_path / "output", tmp_path / "notes"
    done = Event()

    def load() -> None:
        while not done.is_set():
            installation.west.gateway.request(busy.hostname)

    def followed() -> list[dict[str, Any]]:
        rows = map(json.loads, output.read_text().split("\n")[:-1])
        return [row for row in rows if row["app_id"] == quiet.app]

    with output.open("w") as stdout, notes.open("w") as stderr, ThreadPoolExecutor() as pool:
        follower = subprocess.Popen([*command, "--follow", "--json"], stdout=stdout, stderr=stderr)
        try:
            for _ in range(4):
                pool.submit(load)
            wait_until(lambda: "this is a sample" in notes.read_text(), description=notes.read_text)
            response = east.gateway.request(quiet.hostname, "/webhook?token=secret", "POST")
            wait_until(lambda: bool(followed()))
            send(east.gateway, quiet.app, 1)
            wait_until(lambda: len(followed()) > 1)
        finally:
            done.set()
            follower.terminate()
            follower.wait()
    webhook, success = followed()
    assert (webhook["status"], webhook["path"], success["status"]) == (422, "/webhook", 200)
    assert (webhook["host_id"], webhook["cluster"]) == (quiet.host_id, "west")
    assert webhook["request_id"] == response.header("x-request-id")
    assert main(["explain", webhook["request_id"], *access]) == 0
    assert "The app itself returned this status" in " ".join(capsys.readouterr().out.split())
    assert main(["requests", "--app", "typo", *access]) == 1
    assert "app typo not found; see: smartgw apps list" in capsys.readouterr().err
    assert "secret" not in output.read_text()
    assert "smartgw/peer" not in str(installation.west.get("requests?match=well-known"))


def test_the_list_shows_what_the_client_got_when_the_owner_has_no_host(
    installation: Installation,
) -> None:
    west = installation.west
    app = installation.federation.app("east")
    west.call_ok("PUT", f"apps/{app}?wait=30", {})
    installation.federation.clusters["west"].host(per_request(reply_or_fail), [app])
    wait_until(lambda: west.get(f"traffic/apps/{app}")["hosts"]["healthy"] == 1)
    hostname = f"{app}.{BASE_DOMAIN}"

    def failed() -> Counter[str]:
        counts = Counter[str]()
        for gateway in west.get("gateways")["gateways"]:
            counts[gateway["cluster"]] += gateway["stats"]["failed"] if gateway["stats"] else 0
        return counts

    failed_before = failed()
    assert west.gateway.request(hostname, "/read").status == 200
    assert west.gateway.request(hostname, "/write", "POST").status == 503

    def listed() -> list[tuple[str, int, str | None]]:
        requests = west.get(f"requests?app={app}")["requests"]
        return sorted((item["path"], item["status"], item["from_cluster"]) for item in requests)

    wait_until(
        lambda: listed() == [("/read", 200, None), ("/write", 503, None)], description=listed
    )
    # Only the write counts as a 5xx, and only where the client sent it.
    wait_until(lambda: failed() == failed_before + Counter(west=1), description=failed)
