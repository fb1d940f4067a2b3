"""Containers are separate hosts, although they share their agent's tunnels."""

import json
import random
import resource
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from smartgw_hosts.sidecar.uploads import BUDGET_BYTES
from tests.support.apps.upstreams import Connection, Request, Script, Upstream, per_request, serve
from tests.support.clients.http2 import Http2Client
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, wait_until
from tests.support.gateways.generations import (
    Successor,
    clean_up_gateways,
    exit_code,
    gateway_with_handover,
    metric,
)
from tests.support.hosts.container_agent import ScriptedAgent, container, scripted_agent
from tests.support.processes.servers import WAIT_TIMEOUT, Nats
from tests.support.state.state_stores import BUCKET

pytestmark = pytest.mark.smoke

NewUpstream = Callable[[Script], Upstream]
MAX_STREAMS = 180


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    nats = Nats(jetstream=True).start()
    cluster = Cluster(nats=nats)
    try:
        cluster.gateway({"tunnels": {"max_streams": MAX_STREAMS}, "state": {"bucket": BUCKET}})
        yield cluster
    finally:
        cluster.stop()
        nats.stop()


@pytest.fixture
def gateway(cluster: Cluster) -> Gateway:
    return cluster.gateways[0]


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


def write(gateway: Gateway, app: str, target: str = "/") -> int:
    return gateway.request(f"{app}.{BASE_DOMAIN}", target, "POST", body=b"x").status


def held_until(release: threading.Event) -> Script:
    """Return a script that responds to /hold only after `release`, and otherwise at once."""

    def respond(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        if request.raw_target == b"/hold":
            assert release.wait(WAIT_TIMEOUT)
        connection.reply()

    return per_request(respond)


@pytest.mark.parametrize(
    ("open_files", "allowed"),
    [(100_000, MAX_STREAMS), (500, 167)],
    ids=["its own limit", "a third of the agent's 500 streams"],
)
def test_a_slow_container_leaves_streams_for_the_others(
    cluster: Cluster,
    gateway: Gateway,
    upstream: NewUpstream,
    monkeypatch: pytest.MonkeyPatch,
    open_files: int,
    allowed: int,
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (open_files, open_files))
    release = threading.Event()
    slow, slow_app, fast_app = upstream(held_until(release)), cluster.new_app(), cluster.new_app()
    with scripted_agent(cluster.new_host_id(), gateway) as agent, ExitStack() as stack:
        stack.callback(release.set)
        agent.serve(container("slow", slow_app, slow), container("fast", fast_app, upstream(serve)))
        wait_until(lambda: agent.agent.tunnels == 1 and write(gateway, slow_app) == 200)
        gateway.wait_for_routing_table()
        before = len(slow.requests)
        clients = [stack.enter_context(gateway.downstream()) for _ in range(allowed)]
        for client in clients:
            client.send(f"GET /hold HTTP/1.1\r\nHost: {slow_app}.{BASE_DOMAIN}\r\n\r\n".encode())
        wait_until(lambda: len(slow.requests) - before == allowed)
        clients.append(stack.enter_context(gateway.downstream()))
        clients[-1].send(f"GET / HTTP/1.1\r\nHost: {slow_app}.{BASE_DOMAIN}\r\n\r\n".encode())
        wait_until(lambda: metric(gateway, "smartgw_requests_in_flight") == len(clients))
        assert write(gateway, fast_app) == 200
        assert len(slow.requests) - before == allowed
        release.set()
        assert {client.read_response().status for client in clients} == {200}
        assert write(gateway, slow_app) == 200


def test_a_broken_container_does_not_disturb_the_tunnels(
    cluster: Cluster, gateway: Gateway, agent: ScriptedAgent, upstream: NewUpstream
) -> None:
    ok = b"HTTP/1.1 200 OK\r\n"
    padding = [b"X-%d: %b\r\n" % (number, b"~" * 7_000) for number in range(9)]
    responses = {
        b"/closed": b"",
        b"/garbage": b"\x00\x01\r\n\r\n",
        b"/short": ok + b"Content-Length: 9\r\n\r\nx",
        b"/chunks": ok + b"Transfer-Encoding: chunked\r\n\r\nzz\r\n",
        b"/large-head": ok + b"".join(padding) + b"Content-Length: 0\r\n\r\n",
        b"/long-line": ok + b"X: %b\r\nContent-Length: 0\r\n\r\n" % (b"~" * 32_000),
        b"/many-lines": ok + b"X: y\r\n" * 190 + b"Content-Length: 0\r\n\r\n",
        b"/trailers": ok + b"Transfer-Encoding: chunked\r\n\r\n0\r\n%b\r\n" % b"".join(padding),
        b"/interim": b"HTTP/1.1 103 Early Hints\r\n\r\n" * 500,
    }

    def misbehave(connection: Connection) -> None:
        connection.send(responses[connection.request().raw_target])

    release = threading.Event()
    good, good_app, bad_app = upstream(held_until(release)), cluster.new_app(), cluster.new_app()
    agent.serve(container("good", good_app, good), container("bad", bad_app, upstream(misbehave)))
    wait_until(lambda: agent.agent.tunnels == 1)
    with ThreadPoolExecutor(4) as executor:
        held = [executor.submit(write, gateway, good_app, "/hold") for _ in range(4)]
        wait_until(lambda: len(good.requests) == 4)
        try:
            for target in responses:
                with gateway.downstream() as client:
                    head = b"POST %b HTTP/1.1\r\nHost: %b\r\nConnection: close\r\n\r\n"
                    client.send(head % (target, f"{bad_app}.{BASE_DOMAIN}".encode()))
                    with suppress(ConnectionResetError):
                        while client.receive():
                            pass
                assert gateway.host_record(agent.agent_id)["last_tunnel_end"] is None, target
                assert write(gateway, good_app) == 200
        finally:
            release.set()
        assert [future.result() for future in held] == [200] * 4


def test_a_container_and_a_whole_agent_can_be_drained(
    cluster: Cluster, gateway: Gateway, agent: ScriptedAgent, upstream: NewUpstream
) -> None:
    def drain(host_id: str, *, undo: bool = False) -> None:
        status, body = gateway.internal("/api/v3/drain", "POST", {"host": host_id, "undo": undo})
        assert (status, json.loads(body).get("shared")) == (200, True), body
        gateway.wait_for_routing_table(3)

    app, first, second = cluster.new_app(), upstream(serve), upstream(serve)
    agent.serve(container("first", app, first), container("second", app, second))
    drain(agent.host_id("first"))
    assert {write(gateway, app) for _ in range(10)} == {200}
    assert (len(first.requests), len(second.requests)) == (0, 10)
    drain(agent.agent_id)
    assert gateway.state(agent.host_id("second")) == "drained"
    assert write(gateway, app) == 503
    drain(agent.agent_id, undo=True)
    assert write(gateway, app) == 200
    assert gateway.state(agent.host_id("first")) == "drained"


def test_losing_an_app_aborts_only_the_requests_of_its_containers(
    cluster: Cluster, gateway: Gateway, upstream: NewUpstream
) -> None:
    release = threading.Event()
    server, kept, lost = upstream(held_until(release)), cluster.new_app(), cluster.new_app()
    cluster.enroll("narrowed", [kept, lost])
    with scripted_agent("narrowed", gateway) as agent, ThreadPoolExecutor(2) as executor:
        agent.serve(container("kept", kept, server), container("lost", lost, server))
        held = {app: executor.submit(write, gateway, app, "/hold") for app in (kept, lost)}
        try:
            wait_until(lambda: len(server.requests) == 2)
            cluster.enroll("narrowed", [kept])
            assert held[lost].result() == 502
        finally:
            release.set()
        assert held[kept].result() == 200
        wait_until(lambda: [problem.source for problem in agent.rejections] == ["container lost"])


@pytest.mark.extended
def test_a_handover_loses_no_write_to_a_container(upstream: NewUpstream) -> None:
    cluster = Cluster()
    before = gateway_with_handover(cluster, {"processes": {"shutdown_delay": 0, "workers": 2}})
    after = Successor(before)
    app, server = cluster.new_app(), upstream(serve)
    try:
        with scripted_agent(cluster.new_host_id(), before) as agent:
            agent.serve(container("old", app, server))
            wait_until(lambda: agent.agent.tunnels == 2 and write(before, app) == 200)
            after.spawn()
            with ThreadPoolExecutor(1) as executor:
                exited = executor.submit(exit_code, before)
                statuses = set()
                while not exited.done():
                    statuses.add(write(before, app))
            assert statuses == {200}
            agent.publish(container("new", app, server))
            wait_until(lambda: after.state(agent.host_id("new")) == "healthy")
            assert "Traceback" not in before.log() + after.log()
    finally:
        clean_up_gateways(after, before)
        cluster.stop()


@pytest.mark.parametrize("case", ["replaced", "replaced later", "removed", "other version"])
def test_an_upload_outlives_its_container(
    cluster: Cluster, gateway: Gateway, agent: ScriptedAgent, upstream: NewUpstream, case: str
) -> None:
    """It goes to a container with the same labels, or else to its own while that still runs."""
    app, size = cluster.new_app(), 200_000
    old, new = upstream(serve), upstream(serve)
    first = container("old", app, old)
    second = container("new", app, new, version="2" if case == "other version" else "")
    agent.serve(first)
    with gateway.downstream() as client:
        head = f"PUT / HTTP/1.1\r\nHost: {app}.{BASE_DOMAIN}\r\nContent-Length: {size}\r\n"
        client.send(head.encode(), b"Expect: 100-continue\r\n\r\n")
        assert client.head().status == 100
        client.send(bytes(size - 1))
        wait_until(lambda: agent.agent.uploads.free == BUDGET_BYTES - (size - 1))
        assert old.requests == []
        if case in ("replaced", "other version"):
            agent.serve(first, second)
            agent.publish(second)
        elif case == "replaced later":
            old.kill()
            agent.publish()
            agent.publish(second)
        else:
            agent.publish()
        client.send(b"x")
        assert json.loads(client.read_response().body)["body"] == size
    assert (len(old.requests), len(new.requests)) == ((0, 1) if "replaced" in case else (1, 0))


@pytest.mark.parametrize("version", ["http1", "http1 invited", "http2"])
def test_an_upload_for_a_stopped_container_goes_to_another_host(
    cluster: Cluster, gateway: Gateway, agent: ScriptedAgent, upstream: NewUpstream, version: str
) -> None:
    """The gateway has not kept the body, so the agent returns what it has collected."""
    app, body, start = cluster.new_app(), random.Random(1).randbytes(3_000_000), 2_000_000
    hostname, old, new = f"{app}.{BASE_DOMAIN}", upstream(serve), upstream(serve)
    agent.serve(container("old", app, old))
    with ExitStack() as stack:
        if version == "http2":
            h2 = stack.enter_context(Http2Client(gateway, hostname))
            number = h2.request("/", "PUT", ("content-length", str(len(body))), end=False)
            h2.send(number, body[:start], end=False)
        else:
            client = stack.enter_context(gateway.downstream())
            expect = "Expect: 100-continue\r\n" * (version == "http1 invited")
            head = f"PUT / HTTP/1.1\r\nHost: {hostname}\r\nContent-Length: {len(body)}\r\n"
            client.send(f"{head}{expect}\r\n".encode())
            assert not expect or client.head().status == 100
            client.send(body[:start])
        wait_until(lambda: agent.agent.uploads.free == BUDGET_BYTES - start)
        other_agent = stack.enter_context(scripted_agent(cluster.new_host_id(), gateway))
        other_agent.serve(container("new", app, new, version="2"))
        old.kill()
        agent.publish()
        wait_until(lambda: new.requests or other_agent.agent.uploads.collecting)
        if version == "http2":
            h2.send(number, body[start:])
            assert h2.read_response(number).status == 200
        else:
            client.send(body[start:])
            assert client.read_response().status == 200
    assert (old.requests, [request.body == body for request in new.requests]) == ([], [True])
    assert agent.agent.uploads.free == BUDGET_BYTES
