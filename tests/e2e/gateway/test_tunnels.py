"""Tunnel hosts connecting to real gateways with the SDK's agent (contract 13)."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
import threading
from collections.abc import Iterator

import pytest

from smartgw_hosts.tunnel.agent import TunnelAgent
from smartgw_hosts.tunnel.dial import TunnelRefused
from tests.support.gateway import Cluster, Gateway, identity_of, wait_until
from tests.support.http2 import Http2Client
from tests.support.servers import PATIENCE, Nats
from tests.support.state_stores import BUCKET
from tests.support.tunnel_hosts import tunneled
from tests.support.upstreams import HANDSHAKE, Connection, Request, Upstream, accept, each


def confirm(connection: Connection, request: Request) -> None:
    """Respond as a platform that accepts hosts with the token `good`."""
    asked = json.loads(connection.read_body(request).body)
    assert request.one("authorization") == "Bearer of the gateway"
    if asked["token"] == "good":
        connection.reply(b'{"apps": ["pods"]}')
    else:
        connection.reply(b"", "404 Not Found")


@pytest.fixture(scope="module")
def platform() -> Iterator[Upstream]:
    made = Upstream(each(confirm))
    yield made
    made.close()


@pytest.fixture(scope="module")
def gateway(
    cluster: Cluster, platform: Upstream, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Gateway]:
    """A gateway that allows four streams per tunnel and asks a platform to approve hosts."""
    token = tmp_path_factory.mktemp("platform") / "token"
    token.write_text("of the gateway\n")
    asked = {"verifier_url": platform.address, "verifier_token_file": str(token)}
    made = cluster.gateway({"tunnels": {"max_streams": 4, **asked}})
    yield made
    made.stop()


def echo(connection: Connection) -> None:
    """Respond with the method and body, or echo every byte of a WebSocket."""
    while True:
        request = connection.head()
        if request.all("upgrade"):
            accept(connection, request)
            while True:
                if not connection.buffer:
                    connection.more()
                data = bytes(connection.buffer)
                connection.buffer.clear()
                connection.send(data)
        body = connection.read_body(request).body
        connection.reply(request.method.encode() + b" " + body)


def test_a_host_that_nobody_can_dial_serves(cluster: Cluster, gateway: Gateway) -> None:
    """13.1, 13.10: requests, uploads and WebSockets work as they do with any other host."""
    with tunneled(cluster, gateway, script=echo) as host:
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
        shown = gateway.hosts()[host.host_id]
        assert len(shown["tunnels"]) == 2
        assert shown["reason"] == "verified"
    # 13.11: the host shut down gracefully, and the status shows that.
    wait_until(lambda: gateway.reason(host.host_id) == "left")
    assert gateway.hosts()[host.host_id]["last_tunnel_end"] == "drained"


def test_a_full_host_gets_no_more(cluster: Cluster, gateway: Gateway) -> None:
    """13.8: a request never waits for a free stream. It goes to another host or gets 503."""
    release = threading.Event()

    def hang(connection: Connection) -> None:
        while True:
            path = connection.request().raw_target
            if path == b"/hang":
                assert release.wait(PATIENCE)
            connection.reply(b"served")

    with tunneled(cluster, gateway, script=hang) as host:
        wait_until(lambda: len(gateway.hosts()[host.host_id]["tunnels"]) == 2)
        held = [gateway.downstream() for _ in range(8)]
        for client in held:
            client.send(f"GET /hang HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        wait_until(lambda: len(host.upstream.requests) == 8)
        for _ in range(5):
            answer = gateway.request(host.hostname, "/", "POST")
            assert (answer.status, answer.header("retry-after")) == (503, "1")
            assert b'"saturated"' in answer.body
        with tunneled(cluster, gateway, app=host.app) as other:
            assert {gateway.request(host.hostname).status for _ in range(10)} == {200}
            assert len(other.upstream.requests) == 10
        release.set()
        for client in held:
            assert client.read_response().body == b"served"
            client.close()


def test_a_new_process_takes_over(cluster: Cluster, gateway: Gateway) -> None:
    """13.7: no read or write fails when a newer process replaces the current one."""
    statuses: list[int] = []
    over = threading.Event()
    host_id, app = cluster.new_host_id(), cluster.new_app()

    def ask() -> None:
        while not over.is_set():
            for method in ("GET", "POST"):
                statuses.append(gateway.request(f"{app}.smart-app.test", "/", method).status)

    running = tunneled(cluster, gateway, app=app, host_id=host_id)
    running.__enter__()
    client = threading.Thread(target=ask)
    client.start()
    try:
        for _ in range(3):
            following = tunneled(cluster, gateway, app=app, host_id=host_id)
            host = following.__enter__()
            wait_until(lambda host=host: host.upstream.requests)  # type: ignore[misc]
            running.__exit__(None, None, None)
            running = following
    finally:
        over.set()
        client.join()
        running.__exit__(None, None, None)
    assert set(statuses) == {200}


def test_a_host_loses_its_enrollment(cluster: Cluster, gateway: Gateway) -> None:
    """1.4, 13.3: the tunnels close within two seconds, and new ones are rejected."""
    host_id = "leaver"
    cluster.enroll(cluster.entry(host_id, ["*"]))
    with tunneled(cluster, gateway, host_id=host_id, script=each(lambda c, _: c.reply())) as host:
        assert gateway.request(host.hostname).status == 200
        cluster.entries = [text for text in cluster.entries if f'"{host_id}"' not in text]
        cluster.write_enrollment()
        wait_until(lambda: gateway.reason(host_id) == "not_enrolled")
        got = len(host.upstream.requests)
        assert gateway.request(host.hostname).status == 404
        assert len(host.upstream.requests) == got
        assert gateway.hosts()[host_id]["last_tunnel_end"] == "revoked"
        metrics = gateway.internal("/metrics")[1]
        assert b'smartgw_tunnels_closed_total{reason="revoked"} 2' in metrics
        wait_until(
            lambda: (
                b'smartgw_tunnel_handshakes_rejected_total{reason="not_enrolled"} 0'
                not in gateway.internal("/metrics")[1]
            )
        )


def test_a_platform_decides_about_its_hosts(gateway: Gateway, platform: Upstream) -> None:
    """13.5: the platform approves unenrolled hosts; approvals last through its outages."""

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
    """13.6: a host learns of all gateways from one, and a starting gateway waits for it."""
    cluster = Cluster(nats=Nats(jetstream=True).start())
    # The gateway waits at least this long for hosts, and discovers the other gateway meanwhile.
    slow = {"discovery": {"heartbeat_interval": 3.0}}
    try:
        gateways = []
        for workers in (2, 1):
            made = Gateway(
                cluster, {"state": {"bucket": BUCKET}, "processes": {"workers": workers}, **slow}
            )
            text = made.config.read_text()
            made.config.write_text(f'{text}\n[tunnels]\nurl = "http://127.0.0.1:{made.port}"\n')
            gateways.append(made)
        first, second = gateways
        cluster.start(first)
        with tunneled(cluster, first) as host:
            wait_until(lambda: len(first.hosts()[host.host_id]["tunnels"]) == 4)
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
def test_a_page_is_no_websocket(cluster: Cluster, gateway: Gateway, length: int) -> None:
    """13.10: otherwise a client could smuggle requests to the app past the gateway."""

    def page(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % length + b"ab"[:length])

    with tunneled(cluster, gateway, script=each(page)) as host, gateway.downstream() as client:
        client.send(HANDSHAKE.format(hostname=host.hostname).encode())
        assert client.read_response().status == 400


def test_a_websocket_that_ends_before_it_opens(cluster: Cluster, gateway: Gateway) -> None:
    """3.11, 13.10: the client's connection stops counting against the limits."""

    def connections() -> int:
        return int(gateway.internal("/metrics")[1].split(b"\nsmartgw_connections ")[1].split()[0])

    def behavior(connection: Connection, request: Request) -> None:
        assert ended.wait(PATIENCE)
        accept(connection, request)
        connection.ended()

    ended = threading.Event()
    fields = ((":protocol", "websocket"), ("sec-websocket-version", "13"))
    with tunneled(cluster, gateway, script=each(behavior)) as host:
        with Http2Client(gateway, host.hostname) as client:
            number = client.request("/", "CONNECT", *fields, end=False)
            wait_until(lambda: host.upstream.requests)
            client.send(number, b"")
            assert client.read_response(client.request(hostname="nobody.test")).status == 404
            ended.set()
            client.receive_until(lambda: client.streams[number].status)
        wait_until(lambda: not connections())


TELLING_GARBAGE = """
import gc, runpy, signal

def tell(*_):
    gc.collect()
    print("garbage:", *{type(one).__name__ for one in gc.garbage}, "and no more", flush=True)

gc.set_debug(gc.DEBUG_SAVEALL)
signal.signal(signal.SIGRTMIN, tell)
runpy.run_module("smartgw", run_name="__main__")
"""


class TellingGarbage(Gateway):
    """A gateway that, on SIGRTMIN, logs the types of objects stuck in reference cycles."""

    def command(self) -> list[str]:
        return [sys.executable, "-c", TELLING_GARBAGE, "serve", "--config", str(self.config)]


def test_an_ended_tunnel_is_freed_at_once(cluster: Cluster) -> None:
    """3.11: unsent uploads on its streams must not wait for the garbage collector."""
    (gateway,) = cluster.start(TellingGarbage(cluster))
    try:
        with tunneled(cluster, gateway) as host:
            assert gateway.request(host.hostname).status == 200
        wait_until(lambda: b"\nsmartgw_tunnels 0\n" in gateway.internal("/metrics")[1])
        os.kill(gateway.pid, signal.SIGRTMIN)
        wait_until(lambda: "and no more" in gateway.log())
        assert "TunnelClient" not in gateway.log()
    finally:
        gateway.stop()
