"""Graceful shutdown and draining, as seen by clients."""

import contextlib
import errno
import json
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from smartgw.client.tables import hosts_table
from smartgw.proxy.worker.drain import DrainStep
from smartgw.transport.websocket import GOING_AWAY
from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    Script,
    accept_websocket,
    per_request,
    serve,
)
from tests.support.clients.raw_http import Downstream
from tests.support.clients.tls import client_context, https_get, https_settings
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Config, Gateway, wait_until
from tests.support.gateways.generations import (
    FAST_SHUTDOWN,
    clean_up_gateways,
    drain,
    exit_code,
    signal_and_wait,
    status,
)
from tests.support.hosts.tunnel_hosts import AnyHost, StartAnyHost
from tests.support.processes.servers import WAIT_TIMEOUT

Connect = Callable[[Gateway], Downstream]
SLOW_SHUTDOWN: Config = {"processes": {"shutdown_delay": 3.0, "drain_timeout": 2 * WAIT_TIMEOUT}}


@pytest.fixture(scope="module")
def shutdown_cluster() -> Iterator[Cluster]:
    """A cluster for gateways that the tests shut down."""
    cluster = Cluster()
    try:
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture(params=[1, 2], ids=["one worker", "two workers"])
def workers(request: pytest.FixtureRequest) -> int:
    return int(request.param)


def start_gateway(cluster: Cluster, changes: Config, workers: int = 1) -> Gateway:
    """Start a gateway with the given number of workers for use by a single test."""
    processes = changes["processes"]
    assert isinstance(processes, dict)
    return Gateway(cluster, {"processes": {**processes, "workers": workers}}).start()


@pytest.fixture
def connect() -> Iterator[Connect]:
    """A factory for clients that are closed when the test ends."""
    with contextlib.ExitStack() as clients:
        yield lambda gateway: clients.enter_context(gateway.downstream())


@pytest.fixture
def start_host(start_any_host: StartAnyHost) -> StartAnyHost:
    """Starts a host of either kind for a gateway that the cluster does not track."""

    def start(gateway: Gateway, script: Script = serve) -> AnyHost:
        gateway.cluster.gateways = [gateway]
        try:
            return start_any_host(gateway, script)
        finally:
            gateway.cluster.gateways = []

    return start


def assert_quiet_until(gateway: Gateway, step: DrainStep, client: Downstream) -> None:
    """Wait for a drain step, and assert that the client receives nothing before it."""
    while step.description not in gateway.log():
        assert not client.readable(0.02) or step.description in gateway.log()


def refuses_connections(gateway: Gateway) -> bool:
    """Return whether the gateway refuses new connections."""
    with socket.socket() as client:
        return client.connect_ex(gateway.public) == errno.ECONNREFUSED


def test_sigterm_shutdown_sequence(
    shutdown_cluster: Cluster, workers: int, connect: Connect, start_host: StartAnyHost
) -> None:
    """On SIGTERM the gateway reports not ready, waits, stops accepting, finishes in-flight
    requests and exits with 0.
    """
    gateway = start_gateway(shutdown_cluster, SLOW_SHUTDOWN, workers)
    release = threading.Event()
    try:

        def respond_when_released(connection: Connection, request: Request) -> None:
            if request.raw_target == b"/slow":
                release.wait(WAIT_TIMEOUT)
            connection.reply(b"done")

        hostname = start_host(gateway, per_request(respond_when_released)).hostname
        idle, slow = connect(gateway), connect(gateway)
        request = f"GET / HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode()
        idle.send(request)
        assert idle.read_response().header("connection") == ""
        start_time = time.monotonic()
        gateway.signal(signal.SIGTERM)
        wait_until(lambda: gateway.internal("/readyz")[0] == 503)
        missing = json.loads(gateway.internal("/readyz")[1])["missing"]
        assert any("drain" in text for text in missing)
        answer = gateway.request(hostname)
        assert (answer.status, answer.header("connection")) == (200, "close"), "it still accepts"
        slow.send(request.replace(b"GET /", b"GET /slow"))
        wait_until(lambda: refuses_connections(gateway))
        assert time.monotonic() - start_time > 2.9
        idle.send(request)
        answer = idle.read_response()
        assert (answer.status, answer.header("connection")) == (200, "close")
        assert idle.closed()
        release.set()
        answer = slow.read_response()
        assert (answer.status, answer.body) == (200, b"done")
        assert exit_code(gateway) == 0, "nobody was left to wait for"
        assert "Traceback" not in gateway.log()
    finally:
        clean_up_gateways(gateway)


def test_idle_connections_are_closed_at_the_end(
    shutdown_cluster: Cluster, connect: Connect, start_host: StartAnyHost
) -> None:
    """An idle keep-alive connection stays open until the drain ends."""
    gateway = start_gateway(
        shutdown_cluster, {"processes": {"shutdown_delay": 0, "drain_timeout": 1.0}}
    )
    try:
        hostname = start_host(gateway).hostname
        client = connect(gateway)
        client.send(f"GET / HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
        assert client.read_response().status == 200
        gateway.signal(signal.SIGTERM)
        assert_quiet_until(gateway, DrainStep.CLOSE_IDLE, client)
        assert client.closed()
        assert client.ended == "fin"
        assert exit_code(gateway) == 0
    finally:
        clean_up_gateways(gateway)


def test_a_stop_waits_for_tls_handshakes(
    shutdown_cluster: Cluster, workers: int, tmp_path: Path
) -> None:
    port, https = https_settings(tmp_path)
    processes = {"shutdown_delay": 0, "drain_timeout": WAIT_TIMEOUT, "workers": workers}
    gateway = Gateway(shutdown_cluster, {**https, "processes": processes}).start()
    hostname = f"api.{BASE_DOMAIN}"
    try:
        with Downstream(("127.0.0.1", port)) as client:
            # Connections are accepted in order, so this also waits for the one above.
            expected = https_get(gateway, port, hostname).status
            gateway.signal(signal.SIGTERM)
            wait_until(lambda: DrainStep.RELEASE.description in gateway.log())
            assert not client.readable(1.0)
            client.socket = client_context().wrap_socket(client.socket, server_hostname=hostname)
            client.send(f"GET / HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
            assert client.read_response().status == expected
        assert exit_code(gateway) == 0
    finally:
        clean_up_gateways(gateway)


def test_a_new_connection_is_not_closed_as_idle(
    shutdown_cluster: Cluster, connect: Connect, start_host: StartAnyHost
) -> None:
    gateway = start_gateway(shutdown_cluster, FAST_SHUTDOWN)
    try:
        request = f"GET / HTTP/1.1\r\nHost: {start_host(gateway).hostname}\r\n\r\n".encode()
        new, used = connect(gateway), connect(gateway)
        used.send(request)
        assert used.read_response().status == 200
        drain(gateway)
        assert used.closed()
        new.send(request)
        assert new.read_response().status == 200
    finally:
        clean_up_gateways(gateway)


def test_second_signal_exits_immediately(shutdown_cluster: Cluster, workers: int) -> None:
    """A second signal skips the graceful shutdown."""
    gateway = start_gateway(
        shutdown_cluster, {"processes": {"shutdown_delay": 30, "drain_timeout": 30}}, workers
    )
    try:
        gateway.signal(signal.SIGTERM)
        wait_until(lambda: gateway.internal("/readyz")[0] == 503)
        assert signal_and_wait(gateway) == -signal.SIGTERM
    finally:
        clean_up_gateways(gateway)


def test_drain_timeout_aborts_remaining_requests(
    shutdown_cluster: Cluster, connect: Connect, start_host: StartAnyHost
) -> None:
    """The drain timeout limits the shutdown, regardless of in-flight requests."""
    gateway = start_gateway(shutdown_cluster, FAST_SHUTDOWN)
    try:

        def never_respond(connection: Connection, request: Request) -> None:
            connection.wait_closed()

        host = start_host(gateway, per_request(never_respond))
        client = connect(gateway)
        client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        wait_until(lambda: host.upstream.requests)
        start_time = time.monotonic()
        assert signal_and_wait(gateway) == 0
        assert time.monotonic() - start_time > 1.8
    finally:
        clean_up_gateways(gateway)


def test_requests_outlast_streams_while_another_gateway_is_ready(
    shutdown_cluster: Cluster, workers: int, connect: Connect, start_host: StartAnyHost
) -> None:
    finish = threading.Event()
    chunked = b"Transfer-Encoding: chunked\r\n\r\n2\r\ndo\r\n"
    beginnings = {
        b"/write": b"",
        b"/download": b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ndo",
        b"/export": b"HTTP/1.1 200 OK\r\nContent-Type: text/csv\r\n" + chunked,
        b"/chat": b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n" + chunked,
        b"/stream": b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n" + chunked,
    }

    def respond(connection: Connection, request: Request) -> None:
        connection.send(beginnings[request.raw_target])
        finish.wait(4 * WAIT_TIMEOUT)
        if request.raw_target == b"/write":
            connection.reply(b"done")
        elif request.raw_target == b"/download":
            connection.send(b"ne")
        elif request.raw_target in (b"/export", b"/chat"):
            connection.send(b"2\r\nne\r\n0\r\n\r\n")

    changes: Config = {"processes": {"shutdown_delay": 0, "drain_timeout": 0.5}}
    other = start_gateway(shutdown_cluster, changes)
    gateway = start_gateway(shutdown_cluster, changes, workers)
    try:
        host = start_host(gateway, per_request(respond))
        write, download, export, chat, stream = (connect(gateway) for _ in beginnings)
        rest = f"HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode()
        write.send(b"POST /write " + rest)
        download.send(b"GET /download " + rest)
        export.send(b"GET /export " + rest)
        chat.send(b"POST /chat " + rest)
        stream.send(b"GET /stream " + rest)
        assert (stream.head().status, stream.chunk()) == (200, b"do")
        wait_until(lambda: len(host.upstream.requests) == len(beginnings))
        wait_until(
            lambda: f"gateway-{other.port}".encode() in gateway.internal("/api/v3/gateways")[1]
        )
        gateway.signal(signal.SIGTERM)
        assert stream.read_to_end() == b""
        steps = (DrainStep.ABORT_STREAMS.description, DrainStep.ABORT_ALL.description)
        wait_until(lambda: sum(map(gateway.log().count, steps)) >= 2)
        finish.set()
        assert write.read_response().body == download.read_response().body == b"done"
        assert export.read_response().body == chat.read_response().body == b"done"
        assert exit_code(gateway) == 0
    finally:
        finish.set()
        clean_up_gateways(gateway, other)


def test_websockets_get_going_away_close(
    shutdown_cluster: Cluster, workers: int, connect: Connect, start_host: StartAnyHost
) -> None:
    """After the grace period, WebSockets get a going-away close (1001) at a
    frame boundary.
    """
    gateway = start_gateway(
        shutdown_cluster, {"processes": {"shutdown_delay": 0, "drain_timeout": 5.0}}, workers
    )
    try:
        seen: list[bytes] = []

        def app(connection: Connection, request: Request) -> None:
            accept_websocket(connection, request)
            # Send half of a frame now, and the other half only when the client asks for it.
            connection.send(b"\x82\x06abc")
            seen.append(connection.read_exactly(8))
            connection.send(b"def\x82\x01x")
            seen.append(connection.read_exactly(8))

        hostname = start_host(gateway, per_request(app)).hostname
        client = connect(gateway)
        client.send(HANDSHAKE.format(hostname=hostname).encode())
        assert client.read_response().status == 101
        assert client.read_exactly(5) == b"\x82\x06abc"
        gateway.signal(signal.SIGTERM)
        assert_quiet_until(gateway, DrainStep.CLOSE_IDLE, client)
        assert not client.readable(0.1), "a frame is not cut in two"
        client.send(b"\x81\x82mask\x00\x00")
        assert client.read_exactly(7) == b"def" + GOING_AWAY
        client.send(b"\x88\x82mask\x6e\x88")
        wait_until(lambda: len(seen) == 2)
        assert seen == [b"\x81\x82mask\x00\x00", b"\x88\x82mask\x6e\x88"]
        assert client.read_to_end() == b"", "nothing follows a close frame"
        assert exit_code(gateway) == 0
    finally:
        clean_up_gateways(gateway)


def test_drain_and_undo(shutdown_cluster: Cluster, workers: int, start_host: StartAnyHost) -> None:
    """`drain` acts like SIGTERM without exiting, and can be undone."""
    gateway = start_gateway(shutdown_cluster, FAST_SHUTDOWN, workers)
    try:
        hostname = start_host(gateway).hostname
        code, output = drain(gateway)
        assert code == 0, output
        assert gateway.internal("/readyz")[0] == 503
        wait_until(lambda: refuses_connections(gateway))
        wait_until(lambda: status(gateway)["gateway"]["phase"] == "drained")
        assert gateway.running
        code, output = drain(gateway, "--json", undo=True)
        assert (code, json.loads(output)) == (0, {"phase": "serving"})
        wait_until(lambda: not refuses_connections(gateway))
        answer = gateway.request(hostname)
        assert (answer.status, answer.header("connection")) == (200, "")
        assert gateway.internal("/readyz")[0] == 200
        assert drain(gateway)[0] == 0
        assert signal_and_wait(gateway) == 0, "a drained gateway still ends"
    finally:
        clean_up_gateways(gateway)


def test_draining_a_host(
    shutdown_cluster: Cluster, connect: Connect, start_host: StartAnyHost
) -> None:
    """A drained host gets no new requests, but finishes its in-flight requests."""
    gateway = start_gateway(shutdown_cluster, FAST_SHUTDOWN, 2)
    release = threading.Event()
    try:

        def respond_when_released(connection: Connection, request: Request) -> None:
            if request.raw_target == b"/slow":
                release.wait(WAIT_TIMEOUT)
            connection.reply(b"done")

        host = start_host(gateway, per_request(respond_when_released))
        slow = connect(gateway)
        slow.send(f"GET /slow HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        wait_until(lambda: len(host.upstream.requests) == 1)
        code, output = drain(gateway, host.host_id, "--timeout=0s")
        assert code == 1, output
        assert "1 request in flight" in output
        wait_until(lambda: gateway.request(host.hostname).status == 503)
        assert status(gateway)["gateway"]["drained_hosts"] == [host.host_id]
        release.set()
        assert slow.read_response().body == b"done"
        assert drain(gateway, host.host_id)[0] == 0
        assert gateway.state(host.host_id) == "drained"
        hosts = json.loads(gateway.internal("/api/v3/hosts")[1])["hosts"]
        output_lines = hosts_table(hosts, len(hosts))
        undo = f"smartgw hosts undrain {host.host_id}"
        assert any(line.endswith(f"by an operator; {undo}") for line in output_lines)
        wait_until(lambda: b"hosts_drained" in gateway.internal(f"/api/v3/apps/{host.app}")[1])
        assert drain(gateway, host.host_id, undo=True)[0] == 0
        wait_until(lambda: gateway.request(host.hostname).status == 200)
        code, output = drain(gateway, "nobody")
        assert code == 1
        assert "nobody" in output
    finally:
        clean_up_gateways(gateway)
