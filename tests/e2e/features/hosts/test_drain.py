"""Replacing a host: `hosts drain` waits for its requests, and an ephemeral host restarts."""

import json
import os
import signal
import socket
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from typing import Any

import pytest

from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    Upstream,
    accept_websocket,
    per_request,
    serve,
)
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import Gateway, Sidecar, wait_until
from tests.support.gateways.generations import drain, workers
from tests.support.hosts.tunnel_hosts import TunnelHostProcess, tunneled_host
from tests.support.processes.programs import run
from tests.support.processes.servers import Server, Valkey
from tests.support.workload.traffic import Workload


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    """Cluster east has two gateways with two workers each, and west has one gateway."""
    with Valkey() as redis:
        settings = {"east": {"processes": {"workers": 2}, "redis": {"servers": [redis.url]}}}
        folder = tmp_path_factory.mktemp("drain")
        with Federation(folder, ("east", "west"), settings=settings) as federation:
            federation.start("east")
            yield federation


@pytest.fixture
def east(federation: Federation) -> list[Gateway]:
    return federation.clusters["east"].gateways


@pytest.fixture
def app_port() -> Iterator[int]:
    with closing(Upstream(serve)) as upstream:
        yield upstream.port


def call(gateway: Gateway, method: str, path: str, body: object = None) -> Any:
    status, answer = gateway.internal(f"/api/v3/{path}", method, body)
    assert status < 300, answer
    return json.loads(answer or "null")


def invite(gateways: list[Gateway], app: str, **options: object) -> Any:
    urls = [f"http://127.0.0.1:{gateway.port}" for gateway in gateways]
    return call(gateways[0], "POST", "join-tokens", {"apps": [app], "urls": urls, **options})


class DisklessHost(Server):
    """`smartgw host` with a new key."""

    def __init__(self, token: Any, app_port: int, *options: str) -> None:
        super().__init__()
        key = str(self.folder / "host.seed")
        self._arguments = [str(app_port), "--join", token["join"], "--key", key, *options]

    def command(self) -> list[str]:
        return [sys.executable, "-m", "smartgw", "host", *self._arguments]

    def ready(self) -> bool:
        return "a gateway has accepted this host's tunnel" in self.log()


def hold_open(connection: Connection, request: Request) -> None:
    if request.header_values("upgrade"):
        accept_websocket(connection, request)
    else:
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\nbegun")
    connection.wait_closed()
    raise EOFError


def test_drain_waits_for_the_requests_of_every_gateway(
    federation: Federation, east: list[Gateway], host_kind: str
) -> None:
    west = federation.gateways["west"]
    app = federation.app("east")
    script = per_request(hold_open)
    with ExitStack() as hosts, ThreadPoolExecutor() as threads, ExitStack() as clients:
        if host_kind == "direct":
            host_id = federation.host("east", app, script).host_id
        else:
            host = tunneled_host(east[0].cluster, *east, script=script, app=app)
            host_id = hosts.enter_context(host).host_id
        hostname = federation.hostname(app)
        for gateway in (*east, west) * 2:
            websocket = clients.enter_context(gateway.downstream())
            websocket.send(HANDSHAKE.format(hostname=hostname).encode())
            assert websocket.final_head().status == 101
            download = clients.enter_context(gateway.downstream())
            download.send(f"GET / HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
            assert download.read_until(b"begun") is not None

        code, output = drain(west, host_id, "--timeout=0s")
        assert code == 1
        assert "Timed out waiting for 12 requests in flight (including 6 WebSockets)" in output
        assert drain(west, host_id, undo=True)[0] == 0

        waiting = threads.submit(drain, west, host_id)
        wait_until(lambda: call(west, "GET", f"hosts/{host_id}/drain")["confirmed"])
        assert not waiting.done()
        clients.close()
        code, output = waiting.result()
        assert code == 0, output
        assert f"no other host in its cluster serves {app}" in output
        assert f"smartgw hosts undrain {host_id}" in output
        federation.host("east", app)
        wait_until(lambda: "no other host" not in drain(west, host_id)[1])


@pytest.mark.slow
def test_silence_does_not_count_as_idle(federation: Federation, east: list[Gateway]) -> None:
    host = federation.host("east", federation.app("east"))
    path = f"hosts/{host.host_id}/drain"
    assert not call(east[0], "GET", path)["idle"], "the host is still in rotation"
    assert drain(east[0], host.host_id)[0] == 0
    for pid in (workers(east[1])[0]["pid"], east[1].pid):
        os.kill(pid, signal.SIGSTOP)
        try:
            progress = call(east[0], "GET", path)
        finally:
            os.kill(pid, signal.SIGCONT)
        assert not progress["idle"]
        assert "did not respond" in str(progress["gateways"])
    assert drain(east[0], host.host_id)[0] == 0


def test_a_tenant_cannot_drain_a_host(
    federation: Federation, east: list[Gateway], app_port: int
) -> None:
    """A drain can outlast its host, and would then apply to another tenant's host with that ID."""
    gateway = east[0]
    endpoint = f"--endpoint=127.0.0.1:{gateway.internal_port}"
    call(gateway, "PUT", "tenants/acme", {})
    secret = run("tokens", "create", "acme", "--tenant", "acme", endpoint)[1].strip()
    invitation = invite(east, federation.app("east", tenant="acme"), role="app")
    with DisklessHost(invitation, app_port, "--id=store-1"):
        assert "platform token" in drain(gateway, "store-1", f"--token={secret}")[1]
        wait_until(lambda: gateway.state("store-1") == "healthy")


def test_a_drain_ends_when_an_ephemeral_host_is_replaced(
    federation: Federation, east: list[Gateway], app_port: int
) -> None:
    app = federation.app("east")
    invitation = invite(east, app, ephemeral=True)
    for _ in range(2):
        with DisklessHost(invitation, app_port, "--id=deployed"):
            wait_until(lambda: east[0].request(federation.hostname(app)).status == 200)
            code, output = drain(east[0], "deployed")
            assert code == 0, output
            assert "sticky sessions" in output


@pytest.mark.parametrize(("uses", "options"), [(None, []), (1, []), (None, ["--id=fixed"])])
def test_an_ephemeral_host_survives_a_crash_loop(
    federation: Federation, east: list[Gateway], app_port: int, uses: int | None, options: list[str]
) -> None:
    app = federation.app("east")
    invitation = invite(east, app, ephemeral=True, uses=uses)
    assert invitation["uses"] == (uses or 400)

    def writes_succeed() -> bool:
        hostname = federation.hostname(app)
        return all(gateway.request(hostname, "/", "POST").status == 200 for gateway in east * 4)

    for _ in range(3):
        with DisklessHost(invitation, app_port, *options) as host:
            wait_until(writes_succeed, description=host.log)
            assert writes_succeed(), "dead predecessors get no requests"
            host.kill()


@pytest.mark.parametrize(("uses", "options"), [(1, []), (None, ["--id=taken"])])
@pytest.mark.slow
def test_a_connected_ephemeral_host_is_not_replaced(
    federation: Federation, east: list[Gateway], app_port: int, uses: int | None, options: list[str]
) -> None:
    invitation = invite(east, federation.app("east"), ephemeral=True, uses=uses)
    second = DisklessHost(invitation, app_port, *options)
    try:
        with DisklessHost(invitation, app_port, *options):
            second.spawn()
            wait_until(lambda: "connected hosts hold" in second.log(), description=second.log)
            assert not second.ready()
        second.wait_ready()
    finally:
        second.stop()


class WorkloadApp(Server):
    """Responds to ordinary requests with its port."""

    def command(self) -> list[str]:
        return [sys.executable, "-m", "tests.support.workload.app", str(self.port), str(self.port)]

    def ready(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["direct", "tunneled"])
@pytest.mark.parametrize("visitors_stay", [False, True])
def test_drain_under_the_workload(
    federation: Federation, east: list[Gateway], kind: str, visitors_stay: bool
) -> None:
    """After a drain, even one that times out, killing the host fails no ordinary request."""
    cluster = east[0].cluster
    west = federation.gateways["west"]
    app = federation.app("east", limit=1_000_000)
    urls = [f"http://127.0.0.1:{gateway.port}" for gateway in east]

    def host_for(backend: WorkloadApp) -> Sidecar | TunnelHostProcess:
        host_id = cluster.new_host_id()
        if kind == "direct":
            return Sidecar(cluster, host_id, [app], backend.port, raw=False)
        return TunnelHostProcess(cluster, app, host_id, backend.port, urls[0], "--tunnel", urls[1])

    addresses = [gateway.public for gateway in (*east, west)]
    workload = Workload(
        federation.hostname(app), addresses, rate=30, hold_seconds=120 if visitors_stay else 4
    )
    with WorkloadApp() as old_app, WorkloadApp() as new_app, ExitStack() as hosts:
        old = host_for(old_app)
        hosts.enter_context(old)
        with workload.running():
            workload.wait_until_active()
            hosts.enter_context(host_for(new_app))
            started = time.monotonic()
            code, output = drain(west, old.host_id, f"--timeout={3 if visitors_stay else 25}s")
            ended = time.monotonic()
            cut_off = sum(tally.cut_off.total() for tally in workload.tallies.values())
            old.kill()
            workload.wait_until_active()
    print(f"the drain took {ended - started:.1f} s\n{output}\n{workload.summary()}")
    assert code == int(visitors_stay), output
    assert workload.failures() == []
    assert cut_off == 0, "a drain ends no request"
    later = {result.response for result in workload.results if result.due > ended}
    assert later == {str(new_app.port)}
