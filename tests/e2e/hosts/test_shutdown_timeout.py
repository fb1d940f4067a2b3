"""A stopping host finishes its streams for as long as a gateway does."""

from __future__ import annotations

import contextlib
import signal
import threading
import time
from collections.abc import Iterator

import pytest

from smartgw.settings.core import ProcessesConfig
from smartgw_hosts.sidecar import server
from smartgw_hosts.tasks import SHUTDOWN_TIMEOUT, UPGRADED_TIMEOUT
from smartgw_hosts.tunnel import agent
from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, Sidecar, wait_until
from tests.support.generations import exit_code
from tests.support.hosts.sidecar_client import app_with_sidecar
from tests.support.programs import run
from tests.support.raw_http import Downstream
from tests.support.servers import WAIT_TIMEOUT, Server
from tests.support.tunnel_hosts import TunnelHostProcess, tunneled_host
from tests.support.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    Upstream,
    accept_websocket,
    per_request,
)


class StreamingApp:
    """Accepts WebSockets, and answers other requests with a stream that lasts until `finish`."""

    def __init__(self) -> None:
        self.finish = threading.Event()

    def __call__(self, connection: Connection, request: Request) -> None:
        if request.header("upgrade"):
            accept_websocket(connection, request)
            connection.wait_closed(4 * WAIT_TIMEOUT)
            return
        connection.send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n")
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
def stopping_host(
    gateway: Gateway, kind: str, *options: str
) -> Iterator[tuple[Server, StreamingApp, Downstream]]:
    """Run `smartgw host`, and send it SIGTERM while a client reads a stream."""
    cluster, app = gateway.cluster, StreamingApp()
    upstream = Upstream(per_request(app))
    app_id, host_id = cluster.new_app(), cluster.new_host_id()
    host: Server
    if kind == "sidecar":
        host = Sidecar(cluster, host_id, [app_id], upstream.port, raw=False)
        host.mode_flags = list(options)
    else:
        url = f"http://127.0.0.1:{gateway.port}"
        host = TunnelHostProcess(cluster, app_id, host_id, upstream.port, url, *options)
    with contextlib.closing(upstream), host, gateway.downstream() as client:
        try:
            start_stream(client, f"{app_id}.{BASE_DOMAIN}")
            host.signal(signal.SIGTERM)
            yield host, app, client
        finally:
            app.finish.set()


def test_defaults_match_the_gateways() -> None:
    defaults = ProcessesConfig()
    assert (defaults.stream_drain_timeout, defaults.drain_timeout) == (
        SHUTDOWN_TIMEOUT,
        UPGRADED_TIMEOUT,
    )


@pytest.mark.parametrize("kind", ["sidecar", "tunnel"])
@pytest.mark.smoke
def test_shutdown_timeout_is_configurable(gateway: Gateway, kind: str) -> None:
    with stopping_host(gateway, kind, "--shutdown-timeout", "2s") as (host, _, client):
        assert exit_code(host) == 0
        assert "were aborted after 2 s" in host.log()
        assert client.closed()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sidecar", "tunnel"])
def test_a_long_stream_finishes_by_default(gateway: Gateway, kind: str) -> None:
    with stopping_host(gateway, kind) as (host, app, client):
        time.sleep(2 * UPGRADED_TIMEOUT)
        app.finish.set()
        assert client.chunk() == b"z"
        assert exit_code(host) == 0


@pytest.mark.parametrize("value", ["-1", "nan", "inf", "5w"])
def test_an_invalid_timeout_is_a_usage_error(value: str) -> None:
    code, _, errors = run("host", "http://127.0.0.1:1", f"--shutdown-timeout={value}")
    assert code == 2
    assert "not a duration" in errors


def test_a_tunnel_closes_websockets_before_streams(
    cluster: Cluster, gateway: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(agent, "UPGRADED_TIMEOUT", 0.1)
    app = StreamingApp()
    with (
        tunneled_host(cluster, gateway, script=per_request(app)) as host,
        gateway.downstream() as stream,
        gateway.downstream() as websocket,
    ):
        start_stream(stream, host.hostname)
        websocket.send(HANDSHAKE.format(hostname=host.hostname).encode())
        assert websocket.head().status == 101
        stop_thread = threading.Thread(target=host.stop)
        stop_thread.start()
        try:
            websocket.read_to_end()
        finally:
            app.finish.set()
        assert stream.chunk() == b"z"
        wait_until(lambda: not stop_thread.is_alive())


def test_a_sidecar_closes_websockets_before_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "UPGRADED_TIMEOUT", 0.1)
    app = StreamingApp()
    with (
        app_with_sidecar(per_request(app)) as (_, sidecar),
        sidecar.connect() as stream,
        sidecar.connect() as websocket,
    ):
        start_stream(stream, "app.test")
        websocket.send(HANDSHAKE.format(hostname="app.test").encode())
        assert websocket.head().status == 101
        stop_thread = threading.Thread(target=sidecar.stop, args=(4 * WAIT_TIMEOUT,))
        stop_thread.start()
        try:
            assert websocket.closed()
        finally:
            app.finish.set()
        assert stream.chunk() == b"z"
        wait_until(lambda: not stop_thread.is_alive())
