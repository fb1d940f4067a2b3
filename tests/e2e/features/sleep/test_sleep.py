"""Apps that sleep and wake, at two gateways of one cluster."""

import json
import random
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw.proxy.sleep import MAX_PER_CLIENT
from tests.support.apps.upstreams import Connection, Request, accept_websocket, per_request
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, Host, wait_until
from tests.support.gateways.sleeping_apps import Backend, read_app, running_backend, wait_for_state
from tests.support.hosts.tunnel_hosts import TunneledHost

pytestmark = pytest.mark.extended

HOUR = 3_600
PAGE = ("Accept: text/html", "Sec-Fetch-Mode: navigate")
PROBE = "User-Agent: kube-probe/1.34"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    instance = Cluster()
    try:
        instance.start(Gateway(instance), Gateway(instance, {"processes": {"workers": 2}}))
        yield instance
    finally:
        instance.stop()


@pytest.fixture(scope="module")
def backend(cluster: Cluster) -> Iterator[Backend]:
    with running_backend(cluster.gateways[0]) as running:
        yield running


def sleeping_app(cluster: Cluster, sleep_after: int = HOUR, **fields: object) -> tuple[str, str]:
    app = cluster.new_app()
    cluster.register(app, sleep_after=sleep_after, **fields)
    return app, f"{app}.{BASE_DOMAIN}"


def start_on_wake(cluster: Cluster, backend: Backend, app: str) -> list[Host]:
    """Have the backend start a host for each wake, and return the list of those hosts."""
    hosts: list[Host] = []
    host_id = cluster.new_host_id()
    backend.on["app.wanted", app] = lambda: hosts.append(
        cluster.host(app=app, host_id=host_id, wait=False)
    )
    return hosts


def tunnel_host(cluster: Cluster, app: str, host_id: str, writes: list[bytes]) -> TunneledHost:
    """Start a host that lists the targets of its writes, and responds with each body's size."""

    def record(connection: Connection) -> None:
        while True:
            request = connection.request()
            if request.method == "POST":
                writes.append(request.raw_target)
            connection.reply(str(len(request.body)).encode())

    urls = [f"http://127.0.0.1:{gateway.port}" for gateway in cluster.gateways]
    return TunneledHost(cluster, app, host_id, record, urls)


def get_json(gateway: Gateway, path: str) -> Any:
    return json.loads(gateway.internal(f"/api/v3/{path}")[1])


def test_simultaneous_requests_wake_an_app_once_and_all_succeed(
    cluster: Cluster, backend: Backend
) -> None:
    app, hostname = sleeping_app(cluster, labels={"branch": "main"})
    host_id = cluster.new_host_id()
    writes: list[bytes] = []
    hosts: list[TunneledHost] = []

    def send(number: int) -> None:
        # The last write is too large for a gateway to keep.
        body = b"x" * (1_000_000 if number == 199 else 10) if number % 4 > 1 else b""
        gateway = cluster.gateways[number % 2]
        response = gateway.request(hostname, f"/{number}", "POST" if body else "GET", body=body)
        assert (response.status, response.body) == (200, str(len(body)).encode())

    backend.on["app.wanted", app] = lambda: hosts.append(tunnel_host(cluster, app, host_id, writes))
    status = wait_for_state(cluster.gateways[0], app, "sleeping")
    assert (status["live"], status["reason"]) == (True, None)
    assert read_app(cluster.gateways[0], app)["last_visited_at"] is None
    try:
        with ThreadPoolExecutor(200) as threads:
            list(threads.map(send, range(200)))
        wait_for_state(cluster.gateways[1], app, "live")
    finally:
        for host in hosts:
            host.stop()
    assert sorted(writes) == sorted(b"/%d" % n for n in range(200) if n % 4 > 1)
    assert backend.events(app) == ["app.wanted"]
    data = {"app_id": app, "tenant": "default", "labels": {"branch": "main"}}
    assert data.items() <= backend.received[-1][1]["data"].items()


def test_an_app_sleeps_and_wakes_without_an_outage_even_if_an_event_fails(
    cluster: Cluster, backend: Backend, capsys: pytest.CaptureFixture[str]
) -> None:
    first, second = cluster.gateways
    app, hostname = sleeping_app(cluster, sleep_after=1)
    hosts = start_on_wake(cluster, backend, app)
    backend.on["app.idle", app] = lambda: hosts.pop().stop()
    backend.failures = 1
    for gateway in (first, second):
        assert gateway.request(hostname).status == 200
        wait_until(lambda: not hosts)
        wait_for_state(first, app, "sleeping")
    assert backend.events(app) == ["app.wanted", "app.idle"] * 2
    assert not get_json(first, f"outages?app={app}")["outages"]
    assert "app_down" not in first.problems()
    options = ["--endpoint", f"http://127.0.0.1:{first.internal_port}"]
    options += ["--token", first.operator_token()]
    for command, text in (
        (["explain", hostname], "wakes the app, and waits for it"),
        (["apps", "show", app], "sleeps until its next request"),
        (["apps", "set", app, "--sleep-after", "15m"], "900"),
    ):
        assert main([*command, *options]) == 0
        assert text in capsys.readouterr().out
    assert backend.events(app)[-1] == "app.idle"


def test_open_requests_keep_an_app_awake_but_health_checks_and_strangers_do_not(
    cluster: Cluster, backend: Backend
) -> None:
    done = threading.Event()

    def hold(connection: Connection, request: Request) -> None:
        if request.header("upgrade"):
            accept_websocket(connection, request)
        done.wait()
        connection.reply(b"")

    websocket = ("Upgrade: websocket", "Connection: Upgrade", "Sec-WebSocket-Version: 13")
    heads = [(*websocket, "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ=="), ("Accept: */*",)]
    held = [sleeping_app(cluster) for _ in heads]
    checked, checked_name = sleeping_app(cluster, sleep_after=3)
    private, private_name = sleeping_app(cluster, sleep_after=3, callers=["keys"])
    with ExitStack() as clients:
        clients.callback(done.set)
        for (app, hostname), head, gateway in zip(held, heads, cluster.gateways, strict=True):
            cluster.host(per_request(hold), app)
            client = clients.enter_context(gateway.downstream())
            client.send(
                "\r\n".join(("GET / HTTP/1.1", f"Host: {hostname}", *head, "", "")).encode()
            )
            cluster.register(app, sleep_after=1)
        cluster.host(app=(checked, private))

        def are_idle_despite_requests() -> bool:
            assert cluster.gateways[0].request(checked_name, "/", "GET", PROBE).status == 200
            assert cluster.gateways[0].request(private_name).status == 401
            return backend.events(checked) == backend.events(private) == ["app.idle"]

        wait_until(are_idle_despite_requests)
        assert [backend.events(app) for app, _ in held] == [[], []]
    wait_until(lambda: all(backend.events(app) == ["app.idle"] for app, _ in held))
    assert read_app(cluster.gateways[0], private)["last_visited_at"] is None


def test_only_an_admitted_visitor_wakes_an_app(cluster: Cluster, backend: Backend) -> None:
    gateway = cluster.gateways[0]
    private, private_name = sleeping_app(cluster, callers=["keys"])
    public, public_name = sleeping_app(cluster, origins=["https://a.example"])
    preflight = ("Origin: https://a.example", "Access-Control-Request-Method: PUT")
    assert gateway.request(private_name).status == 401
    assert gateway.request(private_name, "/", "OPTIONS", *preflight).status == 401
    assert gateway.request(public_name, "/", "OPTIONS", *preflight).status == 204
    assert b"app_sleeping" in gateway.request(public_name, "/healthz", "GET", PROBE).body
    visited, visited_name = sleeping_app(cluster)
    start_on_wake(cluster, backend, visited)
    assert gateway.request(visited_name).status == 200
    assert backend.events(private) == backend.events(public) == []


def test_one_client_cannot_fill_a_gateway_with_waiting_requests(
    cluster: Cluster, backend: Backend
) -> None:
    gateway = cluster.gateways[0]
    app, hostname = sleeping_app(cluster, limit=10_000)
    with ExitStack() as stack:
        clients = [stack.enter_context(gateway.downstream()) for _ in range(MAX_PER_CLIENT + 20)]
        for client in clients:
            client.send(f"GET / HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
        refused = b'smartgw_gateway_errors_total{reason="app_starting"} 20'
        wait_until(lambda: refused in gateway.internal("/metrics")[1])
        cluster.host(app=app)
        statuses = [client.read_response("GET").status for client in clients]
    assert (statuses.count(200), statuses.count(503)) == (MAX_PER_CLIENT, 20)


def test_a_browser_gets_a_page_and_an_app_that_does_not_wake_is_down(
    cluster: Cluster, backend: Backend
) -> None:
    first, second = cluster.gateways
    app, hostname = sleeping_app(cluster, timeouts={"response_headers": 5})
    with ThreadPoolExecutor() as threads:
        form = threads.submit(first.request, hostname, "/", "POST", *PAGE, body=b"a=1")
        script = threads.submit(
            first.request, hostname, "/", "GET", PAGE[0], "Sec-Fetch-Mode: cors"
        )
        page = first.request(hostname, "/", "GET", *PAGE)
    assert (page.status, b"This site is starting." in page.body) == (503, True)
    names = ("refresh", "retry-after", "cache-control")
    assert [page.header(name) for name in names] == ["1", "1", "no-store"]
    for response in (form.result(), script.result()):
        assert (response.status, b"no_upstream" in response.body) == (503, True)
    assert form.result().header("x-smartgw-request-sent") == "none"
    assert wait_for_state(second, app, "down")["reason"] == "wake_failed"
    wait_for_state(first, app, "down")
    assert not first.request(hostname, "/", "GET", *PAGE).header("refresh")
    assert backend.events(app) == ["app.wanted"] * 2
    wait_until(lambda: app in first.problems().get("app_down", {}).get("message", ""))
    wait_until(lambda: get_json(first, f"outages?app={app}")["outages"])
    cluster.host(app=app)
    wait_for_state(first, app, "live")


def test_a_silent_gateway_is_not_taken_for_one_without_requests(
    cluster: Cluster, backend: Backend
) -> None:
    first, second = cluster.gateways
    app, _ = sleeping_app(cluster, sleep_after=2)
    cluster.host(app=app)
    second.freeze()
    try:
        wait_until(lambda: "gateway_not_reporting" in first.problems(), timeout=60)
        wait_until(lambda: "visits_unknown" in first.problems(), timeout=60)
        assert backend.events(app) == []
    finally:
        second.thaw()
    wait_until(lambda: backend.events(app), timeout=60)


def test_an_app_that_loses_its_idle_time_while_asleep_is_started(
    cluster: Cluster, backend: Backend
) -> None:
    gateway = cluster.gateways[0]
    (deleted, _), (app, _) = sleeping_app(cluster), sleeping_app(cluster)
    start_on_wake(cluster, backend, app)
    assert gateway.internal(f"/api/v3/apps/{deleted}", "DELETE")[0] < 300
    assert gateway.internal(f"/api/v3/apps/{app}", "PATCH", {"sleep_after": None})[0] == 200
    wait_for_state(gateway, app, "live")
    assert (backend.events(app), backend.events(deleted)) == (["app.wanted"], [])


def test_every_app_shows_its_last_visit_at_any_gateway_after_a_restart(cluster: Cluster) -> None:
    first, second = cluster.gateways
    host = cluster.host()
    assert first.request(host.hostname).status == 200
    wait_until(lambda: read_app(second, host.app)["last_visited_at"])
    visited_at = read_app(second, host.app)["last_visited_at"]
    first.terminate()
    first.start()
    assert read_app(first, host.app)["last_visited_at"] == visited_at
    host.stop()
    assert second.internal(f"/api/v3/apps/{host.app}", "DELETE")[0] < 300
    cluster.register(host.app)
    wait_until(lambda: read_app(first, host.app)["last_visited_at"] is None)


@pytest.mark.slow
def test_requests_that_race_with_real_hosts_stopping_never_fail(
    cluster: Cluster, backend: Backend
) -> None:

    def run_app(seed: int, app: str, hostname: str, host_id: str) -> None:
        choose = random.Random(seed)
        hosts: list[TunneledHost] = []
        writes: list[bytes] = []

        def start() -> None:
            if not hosts:
                hosts.append(tunnel_host(cluster, app, host_id, writes))

        def stop(delay: float = 0.0) -> None:
            time.sleep(delay)
            with backend.locks[app]:
                while hosts:
                    hosts.pop().stop()

        def send(number: int, delay: float) -> int:
            time.sleep(delay)
            method = "POST" if number % 4 > 1 else "GET"
            return cluster.gateways[number % 2].request(hostname, f"/{number}", method).status

        backend.on["app.wanted", app] = start
        try:
            for first in range(0, 200, 50):
                assert cluster.gateways[0].request(hostname).status == 200
                with ThreadPoolExecutor(51) as threads:
                    threads.submit(stop, choose.uniform(0, 0.1))
                    delays = [choose.uniform(0, 0.2) for _ in range(50)]
                    assert set(threads.map(send, range(first, first + 50), delays)) == {200}
        finally:
            del backend.on["app.wanted", app]
            stop()
        assert sorted(writes) == sorted(b"/%d" % n for n in range(200) if n % 4 > 1)

    apps = [(seed, *sleeping_app(cluster), cluster.new_host_id()) for seed in range(5)]
    with ThreadPoolExecutor(len(apps)) as threads:
        for result in [threads.submit(run_app, *app) for app in apps]:
            result.result()


@pytest.mark.slow
def test_the_end_of_a_temporary_host_is_no_outage(cluster: Cluster) -> None:
    gateway = cluster.gateways[0]
    apps = {"temporary": {"labels": {"smartgw/temporary": "true"}}, "permanent": {}}
    for app, fields in apps.items():
        cluster.register(app, **fields)
        host = tunnel_host(cluster, app, cluster.new_host_id(), writes=[])
        wait_for_state(gateway, app, "live")
        host.stop()
    wait_until(lambda: get_json(gateway, "outages?app=permanent")["outages"])
    assert not get_json(gateway, "outages?app=temporary")["outages"]
