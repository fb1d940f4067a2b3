"""Long-lived streams do not starve other requests, and errors name the limit that was reached."""

import asyncio
import base64
import hashlib
import json
import re
import resource
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.apps.upstreams import GUID, HANDSHAKE, Connection, Request, Script, per_request
from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, Sidecar, wait_until
from tests.support.gateways.generations import metric
from tests.support.hosts.tunnel_hosts import TunnelHostProcess, tunneled_host
from tests.support.processes.servers import WAIT_TIMEOUT

LIMIT = 4
SMALL = {"upstream": {"max_connections_per_host": LIMIT}, "tunnels": {"max_streams": LIMIT}}
MEDIA_TYPES = {b"/events": b"Text/Event-Stream; charset=utf-8", b"/feed": b"application/x-ndjson"}


@pytest.fixture(scope="module")
def gateway(cluster: Cluster) -> Iterator[Gateway]:
    instance = cluster.gateway(SMALL)
    yield instance
    instance.stop()


async def serve_streams(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Serve pages, and WebSockets and streams that stay idle until the client leaves."""
    with suppress(asyncio.IncompleteReadError, ConnectionError):
        while True:
            head = await reader.readuntil(b"\r\n\r\n")
            if key := re.search(rb"(?i)sec-websocket-key: (\S+)", head):
                accept = base64.b64encode(hashlib.sha1(key[1] + GUID).digest())
                writer.write(
                    b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\n"
                    b"Connection: Upgrade\r\nSec-WebSocket-Accept: %b\r\n\r\n" % accept
                )
            elif media_type := MEDIA_TYPES.get(head.split()[1]):
                writer.write(
                    b"HTTP/1.1 200 OK\r\nContent-Type: %b\r\nTransfer-Encoding: chunked\r\n\r\n"
                    b"1\r\n\n\r\n" % media_type
                )
            else:
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\npage")
    writer.close()


@pytest.fixture(scope="module")
def app_port() -> Iterator[int]:
    """The port of an asyncio app, which can hold many connections without threads."""
    loop = asyncio.new_event_loop()
    server = loop.run_until_complete(asyncio.start_server(serve_streams, "127.0.0.1", 0))
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        yield server.sockets[0].getsockname()[1]
        wait_until(lambda: not asyncio.all_tasks(loop))
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        server.close()
        loop.close()


@contextmanager
def running_host(cluster: Cluster, gateway: Gateway, kind: str, port: int) -> Iterator[str]:
    """Run `smartgw host` as a sidecar or with tunnels. Yield the hostname of its app."""
    app = cluster.new_app()
    host_id = cluster.new_host_id()
    if kind == "sidecar":
        with Sidecar(cluster, host_id, [app], port, raw=False):
            yield f"{app}.{BASE_DOMAIN}"
    else:
        with TunnelHostProcess(cluster, app, host_id, port, f"http://127.0.0.1:{gateway.port}"):
            wait_until(lambda: len(gateway.host_record(host_id)["tunnels"]) == 1)
            yield f"{app}.{BASE_DOMAIN}"


def get(hostname: str, path: str) -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode()


def open_stream(stack: ExitStack, gateway: Gateway, request: bytes, number: int = 0) -> int:
    """Send a request from one of several addresses, and keep it open. Return the status."""
    client = stack.enter_context(Downstream(gateway.public, source=f"127.1.0.{1 + number // 500}"))
    client.send(request)
    while b"\r\n\r\n" not in client.buffer:
        assert client.receive()
    return int(client.buffer.split()[1])


def capacity_counter(gateway: Gateway, event: str, limit: str) -> int:
    prefix = f'smartgw_capacity_{event}_total{{limit="{limit}"}} '
    lines = gateway.internal("/metrics")[1].decode().splitlines()
    return int(sum(float(line.removeprefix(prefix)) for line in lines if line.startswith(prefix)))


def assert_limit_is_reported(
    gateway: Gateway, answer: RawResponse, reason: str, limit: str
) -> None:
    """Check that the error, a metric and the status name a limit."""
    error = json.loads(answer.body)["error"]
    assert (answer.status, error["reason"]) == (503, reason)
    assert f"limit {limit} reached" in error["detail"]
    wait_until(lambda: capacity_counter(gateway, "rejected", limit) > 0)
    wait_until(lambda: f"{limit} (" in str(gateway.problems().get("limit_reached")))


def hanging(release: threading.Event) -> Script:
    def answer(connection: Connection, request: Request) -> None:
        release.wait(2 * WAIT_TIMEOUT)
        connection.reply()

    return per_request(answer)


@pytest.mark.parametrize("kind", ["sidecar", "tunnel"])
def test_streams_do_not_starve_other_requests(
    cluster: Cluster, gateway: Gateway, app_port: int, kind: str
) -> None:
    with running_host(cluster, gateway, kind, app_port) as hostname, ExitStack() as stack:
        for _ in range(10 * LIMIT):
            assert open_stream(stack, gateway, HANDSHAKE.format(hostname=hostname).encode()) == 101
            assert open_stream(stack, gateway, get(hostname, "/events")) == 200
        assert gateway.request(hostname).body == b"page"
        # Streams of other types stop counting once they have been open for a while.
        for _ in range(2 * LIMIT):
            assert open_stream(stack, gateway, get(hostname, "/feed")) == 200
        wait_until(lambda: gateway.request(hostname).body == b"page")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sidecar", "tunnel"])
def test_a_host_holds_5000_websockets(cluster: Cluster, app_port: int, kind: str) -> None:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < 16_384:
        pytest.skip("needs 16,384 open files")
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with ExitStack() as stack:
        gateway = cluster.gateway()
        stack.callback(gateway.stop)
        hostname = stack.enter_context(running_host(cluster, gateway, kind, app_port))
        handshake = HANDSHAKE.format(hostname=hostname).encode()
        for number in range(5_000):
            assert open_stream(stack, gateway, handshake, number) == 101
        assert {gateway.request(hostname).body for _ in range(100)} == {b"page"}
        wait_until(lambda: metric(gateway, "smartgw_upgraded_connections") == 5000)
        assert "limit_reached" not in gateway.problems()


def test_full_tunnel_reports_its_limit(cluster: Cluster, gateway: Gateway) -> None:
    """Finished event streams do not leave extra capacity behind."""
    release = threading.Event()

    def answer(connection: Connection, request: Request) -> None:
        if request.raw_target == b"/events":
            connection.send(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n")
            assert ended.wait(WAIT_TIMEOUT)
            raise EOFError
        release.wait(2 * WAIT_TIMEOUT)
        connection.reply()

    ended = threading.Event()
    with tunneled_host(cluster, gateway, script=per_request(answer)) as host, ExitStack() as stack:
        stack.callback(release.set)
        wait_until(lambda: len(gateway.host_record(host.host_id)["tunnels"]) == 1)
        for _ in range(LIMIT):
            assert open_stream(stack, gateway, get(host.hostname, "/events")) == 200
        ended.set()
        wait_until(lambda: metric(gateway, "smartgw_requests_in_flight") == 0)
        for _ in range(LIMIT):
            stack.enter_context(gateway.downstream()).send(get(host.hostname, "/"))
        wait_until(lambda: len(host.upstream.requests) == 2 * LIMIT)
        delayed = capacity_counter(gateway, "delayed", "tunnels.max_streams")
        stack.enter_context(gateway.downstream()).send(get(host.hostname, "/"))
        wait_until(lambda: capacity_counter(gateway, "delayed", "tunnels.max_streams") > delayed)
        assert len(host.upstream.requests) == 2 * LIMIT


def test_a_timeout_in_the_queue_does_not_blame_the_app(cluster: Cluster) -> None:
    release = threading.Event()
    with ExitStack() as stack:
        settings = {
            "upstream": {"max_connections_per_host": 1},
            "timeouts": {"response_headers": 4.0},
        }
        gateway = cluster.gateway(settings)
        stack.callback(gateway.stop)
        host = cluster.host(hanging(release))
        stack.callback(host.stop)
        stack.callback(release.set)
        # An unfinished upload holds the connection for longer than the response timeout.
        upload = stack.enter_context(gateway.downstream())
        upload.send(
            f"PUT / HTTP/1.1\r\nHost: {host.hostname}\r\nContent-Length: 9999\r\n\r\n".encode()
        )
        wait_until(lambda: host.upstream.requests)
        client = stack.enter_context(gateway.downstream())
        client.send(get(host.hostname, "/"))
        while not client.readable(0.05):
            upload.send(b"x")
        assert_limit_is_reported(
            gateway, client.read_response(), "overloaded", "upstream.max_connections_per_host"
        )
        assert capacity_counter(gateway, "delayed", "upstream.max_connections_per_host") == 1


def test_per_address_limit_is_reported(cluster: Cluster) -> None:
    with ExitStack() as stack:
        gateway = cluster.gateway({"limits": {"connections_per_address": 3}})
        stack.callback(gateway.stop)
        for _ in range(4):
            client = stack.enter_context(Downstream(gateway.public, source="127.1.0.1"))
        assert_limit_is_reported(
            gateway, client.read_response(), "overloaded", "limits.connections_per_address"
        )


def test_remote_cluster_limit_is_reported(tmp_path: Path) -> None:
    release = threading.Event()
    settings = {"limits": {"requests": 4}}
    with Federation(tmp_path, ("c1", "c2"), settings=settings) as clusters, ExitStack() as stack:
        stack.callback(release.set)
        app = clusters.app("c2")
        host = clusters.host("c2", app, hanging(release))
        hostname = clusters.hostname(app)
        owner = clusters.gateways["c2"]
        for _ in range(2):
            stack.enter_context(owner.downstream()).send(get(hostname, "/"))
        wait_until(lambda: len(host.upstream.requests) == 2)
        answer = clusters.gateways["c1"].request(hostname, "/", "POST")
        assert_limit_is_reported(owner, answer, "overloaded", "limits.requests")
        assert b"in cluster c2" in answer.body
