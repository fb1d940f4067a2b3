"""The container agent serves the containers of a scripted source through two workers."""

import logging
import ssl
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

import h2.events
import pytest

from smartgw_hosts.containers import pool
from smartgw_hosts.containers.model import BackendTls, LabelProblem
from smartgw_hosts.sidecar import upstream as sidecar_upstream
from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    Script,
    Upstream,
    accept_websocket,
    blackhole,
    per_request,
    serve,
)
from tests.support.clients.tls import write_certificate
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, wait_until
from tests.support.hosts.container_agent import ScriptedAgent, container, scripted_agent
from tests.support.hosts.http2_hosts import Http2HostConnection
from tests.support.processes.servers import WAIT_TIMEOUT, Nats

NewUpstream = Callable[[Script], Upstream]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    nats = Nats(jetstream=True).start()
    cluster = Cluster(nats=nats)
    try:
        processes = {"workers": 2, "shutdown_delay": 0}
        cluster.gateway({"processes": processes, "discovery": {"unhealthy_ttl": 1.0}})
        yield cluster
    finally:
        cluster.stop()
        nats.stop()


@pytest.fixture
def gateway(cluster: Cluster) -> Gateway:
    return cluster.gateways[0]


@pytest.fixture
def app(cluster: Cluster) -> str:
    return cluster.new_app()


@pytest.fixture
def upstream() -> Iterator[NewUpstream]:
    with ExitStack() as stack:

        def start(script: Script) -> Upstream:
            server = Upstream(script)
            stack.callback(server.close)
            return server

        yield start


@pytest.fixture
def agent(cluster: Cluster, gateway: Gateway, upstream: NewUpstream) -> Iterator[ScriptedAgent]:
    with scripted_agent(cluster.new_host_id(), gateway) as running:
        yield running


def write(gateway: Gateway, app: str, *headers: str) -> int:
    return gateway.request(f"{app}.{BASE_DOMAIN}", "/", "POST", *headers, body=b"x").status


def wait_served(gateway: Gateway, app: str, agent: ScriptedAgent) -> None:
    """Wait until the agent has a tunnel to each worker, and the app responds."""
    wait_until(lambda: agent.agent.tunnels == 2 and write(gateway, app) == 200)


@contextmanager
def constant_writes(gateway: Gateway, app: str) -> Iterator[list[int]]:
    """Send writes during the block, and yield their statuses."""
    statuses: list[int] = []
    stop = threading.Event()

    def send() -> None:
        while not stop.wait(0.01):
            statuses.append(write(gateway, app))

    with ThreadPoolExecutor(1) as executor:
        sending = executor.submit(send)
        try:
            yield statuses
        finally:
            stop.set()
        sending.result()


def test_each_container_gets_only_its_own_requests(
    cluster: Cluster, gateway: Gateway, agent: ScriptedAgent, app: str, upstream: NewUpstream
) -> None:
    shop, blog = upstream(serve), upstream(serve)
    other_app = cluster.new_app()
    agent.serve(
        container("shop/1", app, shop, version="2.0"),
        container("blog", other_app, blog, host_header="localhost"),
    )
    wait_served(gateway, app, agent)
    assert write(gateway, app, "X-Smartgw-Container: blog") == 200
    assert blog.requests == []
    assert write(gateway, other_app) == 200
    assert [request.header("host") for request in blog.requests] == ["localhost"]
    assert {request.header("host") for request in shop.requests} == {f"{app}.{BASE_DOMAIN}"}
    assert {request.header("x-smartgw-container") for request in shop.requests} == {""}
    assert gateway.host_record(agent.host_id("shop/1"))["version"] == "2.0"
    assert agent.urls == [
        (name, f"http://{name}.{BASE_DOMAIN}:{gateway.port}/") for name in sorted((app, other_app))
    ]


def test_replacing_containers_loses_no_write(
    gateway: Gateway, agent: ScriptedAgent, app: str, upstream: NewUpstream
) -> None:
    """A container refuses connections or leaves before the gateway knows, on the same tunnels."""
    servers = [upstream(serve) for _ in range(4)]
    containers = [container(f"c{number}", app, server) for number, server in enumerate(servers)]
    agent.serve(containers[0])
    wait_served(gateway, app, agent)
    with constant_writes(gateway, app) as statuses:
        for number in range(1, len(servers)):
            agent.serve(*containers[number - 1 : number + 1])
            wait_until(lambda new=servers[number]: len(new.requests) > 5)  # type: ignore[misc]
            servers[number - 1].refuse()
            agent.publish(containers[number])
        wait_until(lambda: gateway.state(agent.host_id("c2")) != "healthy")
    assert set(statuses) == {200}
    assert sum(len(server.requests) for server in servers) == len(statuses) + 1
    assert len(agent.urls) == 1


def test_a_removed_container_finishes_its_requests_and_websockets(
    gateway: Gateway, agent: ScriptedAgent, app: str, upstream: NewUpstream
) -> None:
    release = threading.Event()

    def respond(connection: Connection, request: Request) -> None:
        if request.raw_target == b"/ws":
            accept_websocket(connection, request)
        if request.raw_target != b"/":
            release.wait(WAIT_TIMEOUT)
        if request.raw_target == b"/ws":
            connection.send(b"\x81\x02ok")
        else:
            connection.read_body(request)
            connection.reply()

    server = upstream(per_request(respond))
    agent.serve(container("old", app, server), container("idle", f"{app}-idle", server))
    wait_served(gateway, app, agent)
    hostname = f"{app}.{BASE_DOMAIN}"
    with gateway.downstream() as websocket, ThreadPoolExecutor(1) as executor:
        websocket.send(HANDSHAKE.format(hostname=hostname).encode())
        assert websocket.head().status == 101
        slow = executor.submit(gateway.request, hostname, "/slow")
        wait_until(lambda: server.requests[-1].raw_target == b"/slow")
        agent.publish()
        assert write(gateway, app) != 200
        wait_until(lambda: not gateway.host_record(agent.host_id("idle")))
        assert gateway.reason(agent.host_id("old")) == "left"
        release.set()
        assert slow.result().status == 200
        wait_until(lambda: websocket.buffer or websocket.receive())
        assert websocket.buffer == b"\x81\x02ok"
    assert server.requests[-1].raw_target == b"/slow"
    wait_until(lambda: not gateway.host_record(agent.host_id("old")))


def test_a_write_that_waits_for_a_vanished_container_goes_elsewhere(
    gateway: Gateway,
    agent: ScriptedAgent,
    app: str,
    upstream: NewUpstream,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The connection attempt ends with the container, whose address the next one may get."""
    monkeypatch.setattr(sidecar_upstream, "CONNECT_TIMEOUT", 10 * WAIT_TIMEOUT)
    vanishing, spare = upstream(serve), upstream(serve)
    containers = container("vanishing", app, vanishing), container("spare", app, spare)
    agent.serve(*containers)
    wait_served(gateway, app, agent)
    backend = agent.agent.find(b"vanishing")
    assert backend is not None
    with ExitStack() as stack:
        for sock in blackhole(vanishing):
            stack.enter_context(sock)
        with constant_writes(gateway, app) as statuses:
            wait_until(lambda: backend.connections._connect_timeouts)
            agent.publish(containers[1])
    assert set(statuses) == {200}


def test_a_container_is_served_only_while_it_passes_its_check(
    gateway: Gateway,
    agent: ScriptedAgent,
    app: str,
    upstream: NewUpstream,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sidecar_upstream, "CHECK_INTERVAL", 0.05)
    monkeypatch.setattr(pool, "DOWN_GRACE_SECONDS", 0.0)
    healthy = threading.Event()

    def respond(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        connection.reply(b"", "200 OK" if healthy.is_set() else "503 Loading")

    loading, closed = upstream(per_request(respond)), upstream(serve)
    closed.refuse()
    containers = (
        container("loading", app, loading, health_path="/healthz"),
        container("closed", app, closed),
    )
    agent.publish(*containers)
    wait_until(lambda: gateway.reason(agent.host_id("loading")) == "app_unhealthy")
    assert gateway.reason(agent.host_id("closed")) == "app_unreachable"
    assert write(gateway, app) != 200
    assert {request.raw_target for request in loading.requests} == {b"/healthz"}
    wait_until(lambda: len(agent.rejections) == 2)
    assert "smartgw.health-path" in agent.rejections[0].message
    assert f"port {closed.port}; check the label smartgw.port" in agent.rejections[1].message

    healthy.set()
    closed.listen()
    agent.wait_healthy(*containers)
    wait_until(lambda: not agent.rejections)
    healthy.clear()
    wait_until(lambda: gateway.reason(agent.host_id("loading")) == "app_unhealthy")


def test_an_http2_container_is_served_and_disconnected_after_removal(
    gateway: Gateway, agent: ScriptedAgent, app: str, upstream: NewUpstream
) -> None:
    names: set[bytes | str] = set()
    connections: set[int] = set()

    def script(connection: Connection) -> None:
        host = Http2HostConnection(connection, {})
        connections.add(connection.number)
        try:
            while True:
                for event in host.events():
                    if isinstance(event, h2.events.RequestReceived):
                        names.update(name for name, _ in event.headers)
                    elif isinstance(event, h2.events.StreamEnded):
                        host.respond(event.stream_id)
        finally:
            connections.remove(connection.number)

    agent.serve(container("grpc", app, upstream(script), http2=True))
    wait_served(gateway, app, agent)
    assert b":authority" in names
    assert b"x-smartgw-container" not in names
    assert connections
    agent.publish()
    wait_until(lambda: not connections)


def test_http2_over_tls_with_another_host_header(
    gateway: Gateway, agent: ScriptedAgent, app: str, upstream: NewUpstream, tmp_path: Path
) -> None:
    files = write_certificate(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files["certificate"], files["key"])
    context.set_alpn_protocols(["http/1.1", "h2"])
    seen: set[object] = set()

    def script(connection: Connection) -> None:
        with context.wrap_socket(connection.socket, server_side=True) as secured:
            connection.socket = secured
            seen.add(secured.selected_alpn_protocol())
            host = Http2HostConnection(connection, {})
            while True:
                for event in host.events():
                    if isinstance(event, h2.events.RequestReceived):
                        seen.update(event.headers)
                    elif isinstance(event, h2.events.StreamEnded):
                        host.respond(event.stream_id)

    server = upstream(script)
    agent.serve(container("grpc", app, server, http2=True, tls=BackendTls(), host_header="api"))
    wait_served(gateway, app, agent)
    assert seen >= {"h2", (b":scheme", b"https"), (b":authority", b"api")}


def test_problems_affect_only_their_container_and_are_logged_once(
    cluster: Cluster, gateway: Gateway, upstream: NewUpstream, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.enroll("bounded", ["team-*"])
    server = upstream(serve)
    good = container("good", "team-a", server)
    wrong = (
        container("foreign", "bank", server),
        container("mixed", "team-b", server, http2=True, health_path="/healthz"),
    )
    typo = LabelProblem("container typo", "unknown label 'smartgw.prot'")
    with caplog.at_level(logging.WARNING), scripted_agent("bounded", gateway) as agent:
        for weight in (1, 2, 3):
            agent.publish(replace(good, weight=weight), *wrong, problems=[typo])
            wait_until(
                lambda weight=weight: (  # type: ignore[misc]
                    gateway.host_record(agent.host_id("good")).get("weight") == weight
                    and len(agent.rejections) == 2
                )
            )
        wait_served(gateway, "team-a", agent)
        assert write(gateway, "bank") == write(gateway, "team-b") == 404
        logged = sorted(record.getMessage().partition(":")[0] for record in caplog.records)
        assert logged == ["container foreign", "container mixed", "container typo"]
        agent.publish(good)
        wait_until(lambda: not agent.rejections)


def test_a_new_process_takes_over_only_after_its_source_has_listed(
    gateway: Gateway, agent: ScriptedAgent, app: str, upstream: NewUpstream
) -> None:
    server = upstream(serve)
    shop = container("shop", app, server)
    agent.serve(shop)
    wait_served(gateway, app, agent)
    with scripted_agent(agent.agent_id, gateway) as new, constant_writes(gateway, app) as statuses:
        wait_until(lambda: len(statuses) > 10)
        assert new.agent.tunnels == 0
        new.publish(shop)
        wait_until(lambda: new.agent.tunnels == 2)
        assert agent.superseded.wait(WAIT_TIMEOUT)
        agent.stop()
        count = len(statuses)
        wait_until(lambda: len(statuses) > count + 10)
    assert set(statuses) == {200}
