"""Graceful shutdown and draining, as seen by clients."""

from __future__ import annotations

import contextlib
import errno
import json
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator

import pytest

from smartgw.cli.client import ApiEndpoint
from smartgw.cli.tables import hosts_table
from smartgw.commands.status import apps_table, fetch_status, gateway_details
from smartgw.proxy.worker.drain import DrainStep
from smartgw.transport.websocket import GOING_AWAY
from tests.support.gateway import Cluster, Config, Gateway, wait_until
from tests.support.generations import (
    FAST_SHUTDOWN,
    clean_up_gateways,
    drain,
    exit_code,
    signal_and_wait,
    status,
)
from tests.support.raw_http import Downstream
from tests.support.servers import PATIENCE
from tests.support.upstreams import HANDSHAKE, Connection, Request, Script, accept, each, serve

Connect = Callable[[Gateway], Downstream]
SLOW: Config = {"processes": {"shutdown_delay": 3.0, "drain_timeout": 2 * PATIENCE}}


@pytest.fixture(scope="module")
def ending() -> Iterator[Cluster]:
    """A cluster for gateways that the tests shut down."""
    cluster = Cluster(enrolled=40)
    try:
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture(params=[1, 2], ids=["one process", "two workers"])
def workers(request: pytest.FixtureRequest) -> int:
    return int(request.param)


def started(cluster: Cluster, changes: Config, workers: int = 1) -> Gateway:
    """Start a gateway with the given number of workers for use by a single test."""
    processes = changes["processes"]
    assert isinstance(processes, dict)
    return Gateway(cluster, {"processes": {**processes, "workers": workers}}).start()


@pytest.fixture
def connect() -> Iterator[Connect]:
    """A factory for clients that are closed when the test ends."""
    with contextlib.ExitStack() as clients:
        yield lambda gateway: clients.enter_context(gateway.downstream())


def host_of(cluster: Cluster, gateway: Gateway, script: Script = serve) -> str:
    """Start a healthy host for this gateway and return the hostname of its app."""
    cluster.gateways = [gateway]
    try:
        host = cluster.host(script)
    finally:
        cluster.gateways = []
    return host.hostname


def quiet_until(gateway: Gateway, step: DrainStep, client: Downstream) -> None:
    """Wait for a drain step, and assert that the client receives nothing before it."""
    while step.description not in gateway.log():
        assert not client.readable(0.02) or step.description in gateway.log()


def refuses(gateway: Gateway) -> bool:
    """Return whether the gateway refuses new connections."""
    with socket.socket() as client:
        return client.connect_ex(gateway.public) == errno.ECONNREFUSED


def test_the_order_of_sigterm(ending: Cluster, workers: int, connect: Connect) -> None:
    """11.1: on SIGTERM the gateway reports not ready, waits, stops accepting, finishes in-flight
    requests and exits with 0.
    """
    gateway = started(ending, SLOW, workers)
    go = threading.Event()
    try:

        def slowly(connection: Connection, request: Request) -> None:
            if request.raw_target == b"/slow":
                go.wait(PATIENCE)
            connection.reply(b"done")

        hostname = host_of(ending, gateway, each(slowly))
        idle, slow = connect(gateway), connect(gateway)
        request = f"GET / HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode()
        idle.send(request)
        assert idle.read_response().header("connection") == ""
        began = time.monotonic()
        gateway.signal(signal.SIGTERM)
        wait_until(lambda: gateway.internal("/readyz")[0] == 503)
        missing = json.loads(gateway.internal("/readyz")[1])["missing"]
        assert any("drain" in text for text in missing)
        answer = gateway.request(hostname)
        assert (answer.status, answer.header("connection")) == (200, "close"), "it still accepts"
        slow.send(request.replace(b"GET /", b"GET /slow"))
        wait_until(lambda: refuses(gateway))
        assert time.monotonic() - began > 2.9
        idle.send(request)
        answer = idle.read_response()
        assert (answer.status, answer.header("connection")) == (200, "close")
        assert idle.closed()
        go.set()
        answer = slow.read_response()
        assert (answer.status, answer.body) == (200, b"done")
        assert exit_code(gateway) == 0, "nobody was left to wait for"
        assert "Traceback" not in gateway.log()
    finally:
        clean_up_gateways(gateway)


def test_idle_connections_are_closed_at_the_end(ending: Cluster, connect: Connect) -> None:
    """11.1: an idle keep-alive connection stays open until the drain ends."""
    gateway = started(ending, {"processes": {"shutdown_delay": 0, "drain_timeout": 1.0}})
    try:
        hostname = host_of(ending, gateway)
        client = connect(gateway)
        client.send(f"GET / HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
        assert client.read_response().status == 200
        gateway.signal(signal.SIGTERM)
        quiet_until(gateway, DrainStep.CLOSE_IDLE, client)
        assert client.closed()
        assert client.ended == "fin"
        assert exit_code(gateway) == 0
    finally:
        clean_up_gateways(gateway)


def test_a_second_signal_ends_at_once(ending: Cluster, workers: int) -> None:
    """11.1: a second signal skips the graceful shutdown."""
    gateway = started(ending, {"processes": {"shutdown_delay": 30, "drain_timeout": 30}}, workers)
    try:
        gateway.signal(signal.SIGTERM)
        wait_until(lambda: gateway.internal("/readyz")[0] == 503)
        assert signal_and_wait(gateway) == -signal.SIGTERM
    finally:
        clean_up_gateways(gateway)


def test_what_does_not_end_is_cut(ending: Cluster, connect: Connect) -> None:
    """11.1: the drain timeout limits the shutdown, regardless of in-flight requests."""
    gateway = started(ending, FAST_SHUTDOWN)
    try:

        def never(connection: Connection, request: Request) -> None:
            connection.ended()

        hostname = host_of(ending, gateway, each(never))
        client = connect(gateway)
        client.send(f"GET / HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
        wait_until(lambda: ending.hosts[-1].upstream.requests)
        began = time.monotonic()
        assert signal_and_wait(gateway) == 0
        assert time.monotonic() - began > 1.8
    finally:
        clean_up_gateways(gateway)


def test_websockets_are_sent_away(ending: Cluster, workers: int, connect: Connect) -> None:
    """11.1: after the grace period, WebSockets get a going-away close (1001) at a
    frame boundary.
    """
    gateway = started(ending, {"processes": {"shutdown_delay": 0, "drain_timeout": 5.0}}, workers)
    try:
        seen: list[bytes] = []

        def app(connection: Connection, request: Request) -> None:
            accept(connection, request)
            # Send half of a frame now, and the other half only when the client asks for it.
            connection.send(b"\x82\x06abc")
            seen.append(connection.take(8))
            connection.send(b"def\x82\x01x")
            seen.append(connection.take(8))

        hostname = host_of(ending, gateway, each(app))
        client = connect(gateway)
        client.send(HANDSHAKE.format(hostname=hostname).encode())
        assert client.read_response().status == 101
        assert client.read_exactly(5) == b"\x82\x06abc"
        gateway.signal(signal.SIGTERM)
        quiet_until(gateway, DrainStep.CLOSE_IDLE, client)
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


def test_drain_and_undo(ending: Cluster, workers: int) -> None:
    """11.1: `drain` acts like SIGTERM without exiting, and can be undone."""
    gateway = started(ending, FAST_SHUTDOWN, workers)
    try:
        hostname = host_of(ending, gateway)
        code, said = drain(gateway)
        assert code == 0, said
        assert gateway.internal("/readyz")[0] == 503
        wait_until(lambda: refuses(gateway))
        wait_until(lambda: status(gateway)["gateway"]["phase"] == "drained")
        assert gateway.running
        code, said = drain(gateway, "--json", undo=True)
        assert (code, json.loads(said)) == (0, {"phase": "serving"})
        wait_until(lambda: not refuses(gateway))
        answer = gateway.request(hostname)
        assert (answer.status, answer.header("connection")) == (200, "")
        assert gateway.internal("/readyz")[0] == 200
        assert drain(gateway)[0] == 0
        assert signal_and_wait(gateway) == 0, "a drained gateway still ends"
    finally:
        clean_up_gateways(gateway)


def test_drain_of_a_host(ending: Cluster, connect: Connect) -> None:
    """11.1: a drained host gets no new requests, but finishes its in-flight requests."""
    gateway = started(ending, FAST_SHUTDOWN, 2)
    go = threading.Event()
    try:

        def slowly(connection: Connection, request: Request) -> None:
            if request.raw_target == b"/slow":
                go.wait(PATIENCE)
            connection.reply(b"done")

        hostname = host_of(ending, gateway, each(slowly))
        host = ending.hosts[-1]
        slow = connect(gateway)
        slow.send(f"GET /slow HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
        wait_until(lambda: len(host.upstream.requests) == 1)
        code, said = drain(gateway, "--host", host.host_id)
        assert code == 0, said
        wait_until(lambda: gateway.request(hostname).status == 503)
        assert status(gateway)["gateway"]["drained_hosts"] == [host.host_id]
        go.set()
        assert slow.read_response().body == b"done"
        assert gateway.state(host.host_id) == "drained"
        told = fetch_status(ApiEndpoint(f"127.0.0.1:{gateway.internal_port}"))
        hosts = json.loads(gateway.internal("/api/v3/hosts")[1])["hosts"]
        shown = [*gateway_details(told), *hosts_table(hosts, len(hosts)), *apps_table(told)]
        undo = f"smartgw undrain --host {host.host_id}"
        assert any(line.endswith(f"by an operator; {undo}") for line in shown)
        assert any(line.startswith(f"drained   {host.host_id}") for line in shown)
        assert any(line.endswith("drained 1") for line in shown), "its app has no other host"
        assert drain(gateway, "--host", host.host_id, undo=True)[0] == 0
        wait_until(lambda: gateway.request(hostname).status == 200)
        code, said = drain(gateway, "--host", "nobody")
        assert code == 1
        assert "nobody" in said
    finally:
        clean_up_gateways(gateway)
