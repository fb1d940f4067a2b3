"""Tunnel hosts connecting to real gateways with the SDK's agent."""

import asyncio
import json
import os
import select
import signal
import socket
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from smartgw_hosts.tasks import cancel_and_wait
from smartgw_hosts.tunnel.agent import TunnelAgent
from smartgw_hosts.tunnel.dial import TunnelRefused
from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    Upstream,
    accept_websocket,
    per_request,
)
from tests.support.clients.http2 import Http2Client
from tests.support.gateways.gateway import Cluster, Gateway, identity_of, wait_until
from tests.support.gateways.generations import metric
from tests.support.hosts.tunnel_hosts import tunneled_host
from tests.support.processes.servers import WAIT_TIMEOUT, Nats
from tests.support.state.shared_state import SecretReference
from tests.support.state.state_stores import BUCKET

SLOW_CHECK_STARTED = threading.Event()
SLOW_CHECK_MAY_END = threading.Event()


def confirm(connection: Connection, request: Request) -> None:
    """Respond as a platform that accepts hosts with the token `good`, or `slow` after a wait."""
    payload = json.loads(connection.read_body(request).body)
    assert request.header("authorization") == "Bearer of the gateway"
    if payload["token"] == "slow":
        SLOW_CHECK_STARTED.set()
        assert SLOW_CHECK_MAY_END.wait(WAIT_TIMEOUT)
    if payload["token"] in ("good", "slow"):
        connection.reply(b'{"apps": ["pods"]}')
    else:
        connection.reply(b"", "404 Not Found")


@pytest.fixture(scope="module")
def platform() -> Iterator[Upstream]:
    instance = Upstream(per_request(confirm))
    yield instance
    instance.close()


@pytest.fixture(scope="module")
def gateway(cluster: Cluster, platform: Upstream) -> Iterator[Gateway]:
    """A gateway that allows eight streams per tunnel and asks a platform to approve hosts."""
    token = SecretReference.to("verifier", "of the gateway")
    payload = {"verifier_url": platform.address, "verifier_token": token}
    instance = cluster.gateway({"tunnels": {"max_streams": 8, **payload}})
    yield instance
    instance.stop()


def echo(connection: Connection) -> None:
    """Respond with the method and body, or echo every byte of a WebSocket."""
    while True:
        request = connection.head()
        if request.header_values("upgrade"):
            accept_websocket(connection, request)
            while True:
                if not connection.buffer:
                    connection.receive()
                data = bytes(connection.buffer)
                connection.buffer.clear()
                connection.send(data)
        body = connection.read_body(request).body
        connection.reply(request.method.encode() + b" " + body)


@pytest.mark.smoke
def test_unreachable_host_serves_through_a_tunnel(cluster: Cluster, gateway: Gateway) -> None:
    """Requests, uploads and WebSockets work as they do with any other host."""
    with tunneled_host(cluster, gateway, script=echo) as host:
        assert gateway.request(host.hostname).body == b"GET "
        sent = os.urandom(1 << 20)
        assert gateway.request(host.hostname, "/", "POST", body=sent).body == b"POST " + sent
        with gateway.downstream() as client:
            client.send(HANDSHAKE.format(hostname=host.hostname).encode())
            assert client.read_response().status == 101
            sender = threading.Thread(target=client.send, args=(sent,))
            sender.start()
            assert client.read_exactly(len(sent)) == sent
            sender.join()
        host_status = gateway.host_record(host.host_id)
        assert len(host_status["tunnels"]) == 1
        assert host_status["reason"] == "verified"
    # The host shut down gracefully, and the status shows that.
    wait_until(lambda: gateway.reason(host.host_id) == "left")
    assert gateway.host_record(host.host_id)["last_tunnel_end"] == "drained"


@pytest.fixture(autouse=True)
def reset_slow_check() -> None:
    SLOW_CHECK_STARTED.clear()
    SLOW_CHECK_MAY_END.clear()


def test_host_that_loses_its_enrollment_during_its_handshake(
    cluster: Cluster, gateway: Gateway
) -> None:
    """The host gets no tunnel, because no later change would close it."""

    async def attempt() -> None:
        agent = TunnelAgent(
            gateways=[f"http://127.0.0.1:{gateway.port}"],
            to=("127.0.0.1", 1),
            apps=["pods"],
            host_id="pod-replaced",
            identity=identity_of("another key"),
            token="slow",
        )
        await agent.attempt(0)

    with ThreadPoolExecutor() as pool:
        handshake = pool.submit(asyncio.run, attempt())
        assert SLOW_CHECK_STARTED.wait(WAIT_TIMEOUT)
        cluster.enroll("pod-replaced", ["pods"])
        SLOW_CHECK_MAY_END.set()
        with pytest.raises(TunnelRefused, match="changed during the handshake"):
            handshake.result()


def test_host_that_disconnects_during_its_handshake(gateway: Gateway) -> None:
    """The tunnel that was admitted is forgotten, and no response is written."""

    async def give_up() -> None:
        agent = TunnelAgent(
            gateways=[f"http://127.0.0.1:{gateway.port}"],
            to=("127.0.0.1", 1),
            apps=["pods"],
            host_id="pod-gone",
            identity=identity_of("pod-gone"),
            token="slow",
        )
        attempt = asyncio.create_task(agent.attempt(0))
        assert await asyncio.to_thread(SLOW_CHECK_STARTED.wait, WAIT_TIMEOUT)
        await cancel_and_wait(attempt)

    asyncio.run(give_up())
    gateway.request("unknown.test")  # the gateway has now seen the disconnect too
    SLOW_CHECK_MAY_END.set()
    wait_until(lambda: "tunnel from pod-gone" in gateway.log())
    assert not gateway.host_record("pod-gone")["tunnels"]
    assert "Traceback" not in gateway.log()


def test_a_new_process_takes_over(cluster: Cluster, gateway: Gateway) -> None:
    """No read or write fails when a newer process replaces the current one."""
    statuses: list[int] = []
    stopped = threading.Event()
    host_id, app = cluster.new_host_id(), cluster.new_app()

    def send_requests() -> None:
        while not stopped.is_set():
            for method in ("GET", "POST"):
                statuses.append(gateway.request(f"{app}.smart-app.test", "/", method).status)

    running = tunneled_host(cluster, gateway, app=app, host_id=host_id)
    running.__enter__()
    client = threading.Thread(target=send_requests)
    client.start()
    try:
        for _ in range(3):
            successor = tunneled_host(cluster, gateway, app=app, host_id=host_id)
            host = successor.__enter__()
            wait_until(lambda host=host: host.upstream.requests)  # type: ignore[misc]
            running.__exit__(None, None, None)
            running = successor
    finally:
        stopped.set()
        client.join()
        running.__exit__(None, None, None)
    assert set(statuses) == {200}


def test_unenrolling_a_host_closes_its_tunnels(cluster: Cluster, gateway: Gateway) -> None:
    """The tunnels close within two seconds, and new ones are rejected."""
    host_id = "leaver"
    cluster.enroll(host_id, ["*"])
    with tunneled_host(
        cluster, gateway, host_id=host_id, script=per_request(lambda c, _: c.reply())
    ) as host:
        assert gateway.request(host.hostname).status == 200
        cluster.unenroll(host_id)
        wait_until(lambda: gateway.reason(host_id) == "not_enrolled")
        assert gateway.host_record(host_id)["last_tunnel_end"] == "revoked"
        metrics = gateway.internal("/metrics")[1]
        assert b'smartgw_tunnels_closed_total{reason="revoked"} 1' in metrics
        wait_until(
            lambda: (
                b'smartgw_tunnel_handshakes_rejected_total{reason="not_enrolled"} 0'
                not in gateway.internal("/metrics")[1]
            )
        )


def test_platform_approves_hosts(gateway: Gateway, platform: Upstream) -> None:
    """The platform approves unenrolled hosts; approvals last through its outages."""

    def join(host_id: str, token: str) -> str:
        agent = TunnelAgent(
            gateways=[f"http://127.0.0.1:{gateway.port}"],
            to=("127.0.0.1", 1),
            apps=["pods"],
            host_id=host_id,
            identity=identity_of(host_id),
            token=token,
        )
        try:
            asyncio.run(agent.attempt(0))
        except TunnelRefused as refused:
            return refused.reason
        return "accepted"

    assert join("pod-1", "good") == "accepted"
    assert join("pod-2", "bad") == "not_enrolled"
    platform.refuse()
    assert join("pod-1", "renewed") == "accepted"
    assert join("pod-2", "good") == "state_unavailable"
    platform.listen()


def test_a_host_finds_every_gateway() -> None:
    """A host learns of all gateways from one, and a starting gateway waits for it."""
    cluster = Cluster(nats=Nats(jetstream=True).start())
    # The gateway waits at least this long for hosts, and discovers the other gateway meanwhile.
    slow = {"discovery": {"heartbeat_interval": 3.0}}
    try:
        gateways = []
        for workers in (2, 1):
            instance = Gateway(
                cluster, {"state": {"bucket": BUCKET}, "processes": {"workers": workers}, **slow}
            )
            instance.edit_config({"tunnels": {"url": f"http://127.0.0.1:{instance.port}"}})
            gateways.append(instance)
        first, second = gateways
        cluster.start(first)
        with tunneled_host(cluster, first) as host:
            wait_until(lambda: len(first.host_record(host.host_id)["tunnels"]) == 2)
            cluster.start(second)
            # The gateway did not report ready until now.
            assert second.state(host.host_id) == "healthy"
            assert second.request(host.hostname).status == 200
            first.stop()
            assert {second.request(host.hostname, "/", "POST").status for _ in range(20)} == {200}
    finally:
        cluster.stop()
        cluster.nats.stop()


@pytest.mark.parametrize("length", [0, 2, 9])
def test_ordinary_response_is_not_treated_as_a_websocket(
    cluster: Cluster, gateway: Gateway, length: int
) -> None:
    """An ordinary response never starts a WebSocket, which would allow smuggling."""

    def page(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % length + b"ab"[:length])

    with (
        tunneled_host(cluster, gateway, script=per_request(page)) as host,
        gateway.downstream() as client,
    ):
        client.send(HANDSHAKE.format(hostname=host.hostname).encode())
        assert client.read_response().status == 400


def test_aborted_websocket_handshake_releases_the_connection(
    cluster: Cluster, gateway: Gateway
) -> None:
    """The client's connection stops counting against the limits."""

    def connections() -> int:
        return int(metric(gateway, "smartgw_connections"))

    def behavior(connection: Connection, request: Request) -> None:
        assert ended.wait(WAIT_TIMEOUT)
        accept_websocket(connection, request)
        connection.wait_closed()

    ended = threading.Event()
    headers = ((":protocol", "websocket"), ("sec-websocket-version", "13"))
    with tunneled_host(cluster, gateway, script=per_request(behavior)) as host:
        with Http2Client(gateway, host.hostname) as client:
            number = client.request("/", "CONNECT", *headers, end=False)
            wait_until(lambda: host.upstream.requests)
            client.send(number, b"")
            assert client.read_response(client.request(hostname="nobody.test")).status == 404
            ended.set()
            client.receive_until(lambda: client.streams[number].status)
        wait_until(lambda: not connections())


GARBAGE_LOGGER_SCRIPT = """
import gc, runpy, signal

def tell(*_):
    gc.collect()
    print("garbage:", *{type(one).__name__ for one in gc.garbage}, "and no more", flush=True)

gc.set_debug(gc.DEBUG_SAVEALL)
signal.signal(signal.SIGRTMIN, tell)
runpy.run_module("smartgw", run_name="__main__")
"""


class GarbageLoggingGateway(Gateway):
    """A gateway that, on SIGRTMIN, logs the types of objects stuck in reference cycles."""

    def command(self) -> list[str]:
        return [sys.executable, "-c", GARBAGE_LOGGER_SCRIPT, "serve", "--config", str(self.config)]


def test_closed_tunnel_is_freed_immediately(cluster: Cluster) -> None:
    """A closed tunnel frees its unsent uploads without waiting for garbage collection."""
    (gateway,) = cluster.start(GarbageLoggingGateway(cluster))
    try:
        with tunneled_host(cluster, gateway) as host:
            assert gateway.request(host.hostname).status == 200
        wait_until(lambda: metric(gateway, "smartgw_tunnels") == 0)
        os.kill(gateway.worker_pid, signal.SIGRTMIN)
        wait_until(lambda: "and no more" in gateway.log())
        assert "TunnelHttp2Client" not in gateway.log()
    finally:
        gateway.stop()


def test_a_host_evicts_a_stalled_upload_when_its_buffers_are_full(
    cluster: Cluster, gateway: Gateway
) -> None:
    """The client gets 503, and the host keeps serving other requests."""
    finished = threading.Event()

    def ignore_uploads(connection: Connection, request: Request) -> None:
        if request.header_values("x-stall"):
            finished.wait(WAIT_TIMEOUT)
        else:
            connection.reply(b"page")

    with tunneled_host(cluster, gateway, script=per_request(ignore_uploads)) as host:
        host.windows.unread.limit = 1_000
        head = f"PUT / HTTP/1.1\r\nHost: {host.hostname}\r\n".encode()
        address = ("127.0.0.1", gateway.port)
        with socket.create_connection(address, WAIT_TIMEOUT) as client:
            client.sendall(head + b"X-Stall: 1\r\nContent-Length: 90000000\r\n\r\n")
            while select.select([client], [client], [], WAIT_TIMEOUT)[:2] == ([], [client]):
                client.send(bytes(65_536))
            assert client.recv(4_096).startswith(b"HTTP/1.1 503")
        finished.set()
        with socket.create_connection(address, WAIT_TIMEOUT) as client:
            client.sendall(head + b"Content-Length: 0\r\n\r\n")
            assert client.recv(4_096).startswith(b"HTTP/1.1 200")
        wait_until(lambda: host.windows.unread.used == 0)


def test_slow_downloads_are_paused_instead_of_evicted(cluster: Cluster) -> None:
    """The buffers have room for 100 KB per download, which is less than one full read."""
    body = os.urandom(3_000_000)
    script = per_request(lambda connection, _: connection.reply(body))
    with ExitStack() as stack:
        gateway = cluster.gateway()
        stack.callback(gateway.stop)
        host = stack.enter_context(tunneled_host(cluster, gateway, script=script))
        host.windows.unsent.limit = 3_000_000
        clients = [stack.enter_context(gateway.downstream()) for _ in range(30)]
        for client in clients:
            client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        for client in clients:
            assert client.receive()
        assert all(client.read_response().body == body for client in clients)
