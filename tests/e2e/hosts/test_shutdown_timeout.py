"""Hosts and gateways wait for long streams only while a successor is serving."""

import contextlib
import signal
import threading
from collections.abc import Iterator

import pytest

from smartgw.proxy.worker.drain import DrainStep
from smartgw.settings.sections.processes import ProcessesConfig
from smartgw.settings.sections.upstream import UpstreamConfig
from smartgw.transport.websocket import GOING_AWAY
from smartgw_hosts.tasks import SHUTDOWN_TIMEOUT
from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    Upstream,
    accept_websocket,
    per_request,
)
from tests.support.clients.raw_http import Downstream
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, Sidecar, wait_until
from tests.support.gateways.generations import (
    Successor,
    clean_up_gateways,
    exit_code,
    gateway_with_handover,
    signal_and_wait,
)
from tests.support.gateways.rollout_gateways import call
from tests.support.hosts.tunnel_hosts import TunnelHostProcess
from tests.support.processes.programs import run
from tests.support.processes.servers import WAIT_TIMEOUT, Server


class StreamingApp:
    """Accepts WebSockets, and answers other requests with a stream that lasts until `finish`."""

    def __init__(self) -> None:
        self.finish = threading.Event()

    def __call__(self, connection: Connection, request: Request) -> None:
        if request.header("upgrade"):
            accept_websocket(connection, request)
            connection.wait_closed(4 * WAIT_TIMEOUT)
            return
        if request.raw_target == b"/download":
            connection.send(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\na")
            self.finish.wait(4 * WAIT_TIMEOUT)
            return
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n")
        connection.send(b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n")
        self.finish.wait(4 * WAIT_TIMEOUT)
        connection.send(b"1\r\nz\r\n0\r\n\r\n")


@pytest.fixture(scope="module")
def gateway(cluster: Cluster) -> Iterator[Gateway]:
    instance = cluster.gateway({"discovery": {"unhealthy_ttl": 300.0}})
    yield instance
    instance.stop()


def start_stream(client: Downstream, hostname: str) -> None:
    client.send(f"GET / HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
    assert client.head().status == 200
    assert client.chunk() == b"a"


@contextlib.contextmanager
def open_streams(gateway: Gateway, hostname: str) -> Iterator[None]:
    """Open three kinds of streams, and assert after the block that all are visibly cut off."""
    with (
        gateway.downstream() as events,
        gateway.downstream() as websocket,
        gateway.downstream() as download,
    ):
        start_stream(events, hostname)
        websocket.send(HANDSHAKE.format(hostname=hostname).encode())
        assert websocket.head().status == 101
        download.send(f"GET /download HTTP/1.0\r\nHost: {hostname}\r\n\r\n".encode())
        assert (download.head().status, download.read_exactly(1)) == (200, b"a")
        yield
        assert events.read_to_end() == b""
        assert websocket.read_exactly(len(GOING_AWAY)) == GOING_AWAY
        with pytest.raises(ConnectionResetError):
            download.socket.recv(1)


@contextlib.contextmanager
def streaming_app() -> Iterator[tuple[StreamingApp, Upstream]]:
    app = StreamingApp()
    with contextlib.closing(Upstream(per_request(app))) as upstream:
        try:
            yield app, upstream
        finally:
            app.finish.set()


def test_a_default_stop_is_shorter_than_requests_wait_for_a_host() -> None:
    assert ProcessesConfig().drain_timeout == SHUTDOWN_TIMEOUT < UpstreamConfig().restart_timeout


@pytest.mark.parametrize("kind", ["sidecar", "raw", "tunnel"])
@pytest.mark.smoke
def test_a_stopping_host_ends_its_streams(gateway: Gateway, kind: str) -> None:
    cluster, option = gateway.cluster, "--shutdown-timeout=1s"
    app_id, host_id = cluster.new_app(), cluster.new_host_id()
    with streaming_app() as (_, upstream):
        host: Server
        if kind == "tunnel":
            url = f"http://127.0.0.1:{gateway.port}"
            host = TunnelHostProcess(cluster, app_id, host_id, upstream.port, url, option)
        else:
            host = Sidecar(cluster, host_id, [app_id], upstream.port, raw=kind == "raw")
            host.mode_flags = [*host.mode_flags, option]
        with host, open_streams(gateway, f"{app_id}.{BASE_DOMAIN}"):
            host.signal(signal.SIGTERM)
            assert exit_code(host) == 0
            assert "cut off " in host.log()


def test_an_app_is_down_while_its_only_host_finishes_a_stream(gateway: Gateway) -> None:
    """The tunnel stays open, and no request fails, but the router could not send one."""
    cluster, url = gateway.cluster, f"http://127.0.0.1:{gateway.port}"
    app_id, host_id = cluster.new_app(), cluster.new_host_id()

    def state() -> object:
        return call(gateway, "GET", f"apps/{app_id}").get("status", {}).get("state")

    with streaming_app() as (app, upstream), gateway.downstream() as client:
        arguments = (cluster, app_id, host_id, upstream.port, url, "--shutdown-timeout=300s")
        with TunnelHostProcess(*arguments) as host:
            start_stream(client, f"{app_id}.{BASE_DOMAIN}")
            wait_until(lambda: state() == "live")
            host.signal(signal.SIGTERM)
            wait_until(lambda: state() == "down")
            app.finish.set()
            assert client.chunk() == b"z"


def test_a_replaced_host_finishes_its_streams(gateway: Gateway) -> None:
    cluster, url = gateway.cluster, f"http://127.0.0.1:{gateway.port}"
    app_id, host_id = cluster.new_app(), cluster.new_host_id()
    with streaming_app() as (app, upstream), gateway.downstream() as client:
        arguments = (cluster, app_id, host_id, upstream.port, url, "--shutdown-timeout=0s")
        with TunnelHostProcess(*arguments) as old:
            start_stream(client, f"{app_id}.{BASE_DOMAIN}")
            with TunnelHostProcess(*arguments, key=old.key):
                wait_until(lambda: "shutting down" in old.log())
                assert not client.readable(0.3)
                app.finish.set()
                assert client.chunk() == b"z"
                assert exit_code(old) == 0


def test_a_stopping_gateway_ends_its_streams() -> None:
    cluster = Cluster()  # without another gateway, downloads are cut too
    processes = {"shutdown_delay": 0, "drain_timeout": 1.0, "workers": 2}
    gateway = cluster.gateway({"processes": processes})
    app_id = cluster.new_app()
    try:
        with (
            streaming_app() as (_, upstream),
            Sidecar(cluster, cluster.new_host_id(), [app_id], upstream.port, raw=False),
            open_streams(gateway, f"{app_id}.{BASE_DOMAIN}"),
        ):
            gateway.signal(signal.SIGTERM)
            assert exit_code(gateway) == 0
    finally:
        cluster.stop()


def test_a_replaced_gateway_keeps_its_streams_until_it_is_stopped() -> None:
    cluster = Cluster()
    old = gateway_with_handover(cluster, {"processes": {"drain_timeout": 0.2}})
    new = Successor(old)
    cluster.gateways = [old]
    app_id = cluster.new_app()
    try:
        with (
            streaming_app() as (_, upstream),
            Sidecar(cluster, cluster.new_host_id(), [app_id], upstream.port, raw=False),
            old.downstream() as client,
        ):
            start_stream(client, f"{app_id}.{BASE_DOMAIN}")
            cluster.gateways = [new.start()]
            wait_until(lambda: DrainStep.CLOSE_IDLE.description in old.log())
            assert not client.readable(0.5)
            assert signal_and_wait(old) == 0
            assert client.read_to_end() == b""
    finally:
        cluster.gateways = []
        clean_up_gateways(new, old)
        cluster.stop()


def test_a_replaced_gateway_takes_no_request_after_a_long_response() -> None:
    """The response began before the handover, so its headers promised to keep the connection."""
    cluster = Cluster()
    old = gateway_with_handover(cluster, {"processes": {"drain_timeout": 0.2}})
    new = Successor(old)
    cluster.gateways = [old]
    app_id = cluster.new_app()
    try:
        with (
            streaming_app() as (app, upstream),
            Sidecar(cluster, cluster.new_host_id(), [app_id], upstream.port, raw=False),
            old.downstream() as client,
        ):
            start_stream(client, f"{app_id}.{BASE_DOMAIN}")
            cluster.gateways = [new.start()]
            wait_until(lambda: DrainStep.CLOSE_IDLE.description in old.log())
            assert not client.readable(0.5)
            app.finish.set()
            assert client.read_to_end() == b"1\r\nz\r\n0\r\n\r\n"
            assert exit_code(old) == 0
    finally:
        cluster.gateways = []
        clean_up_gateways(new, old)
        cluster.stop()


@pytest.mark.parametrize("value", ["-1", "nan", "inf", "5w"])
def test_an_invalid_timeout_is_a_usage_error(value: str) -> None:
    code, _, errors = run("host", "http://127.0.0.1:1", f"--shutdown-timeout={value}")
    assert code == 2
    assert "not a duration" in errors
