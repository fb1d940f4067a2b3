"""Tunnels during outages, freezes and revocations, and with misbehaving clients."""

import asyncio
import contextlib
import json
import os
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from smartgw_hosts.joining.token import JoinToken
from tests.support.apps.upstreams import Connection, Upstream, serve
from tests.support.clients.raw_http import InvalidResponse
from tests.support.gateways.gateway import (
    BASE_DOMAIN,
    Cluster,
    Gateway,
    identity_of,
    seed_file,
    wait_until,
)
from tests.support.gateways.generations import Successor, metric
from tests.support.gateways.restarting_gateway import PersistentGateway
from tests.support.hosts.tunnel_hosts import (
    TunneledHost,
    TunnelHostProcess,
    count_tunnels,
    node_example,
    tls_tunnel_settings,
    tunneled_host,
)
from tests.support.processes.servers import WAIT_TIMEOUT, Nats, Server, find_binary
from tests.support.state.state_stores import BUCKET

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """A cluster with shared state."""
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        try:
            yield cluster
        finally:
            cluster.stop()


def _enroll(gateway: Gateway, cluster_id: str, name: str, *, by_token: bool) -> tuple[str, str]:
    """Enroll a host for the app of the same name. Return the revocation path and the token."""
    if by_token:
        _, body = gateway.internal("/api/v3/join-tokens", "POST", {"apps": [name]})
        token = JoinToken.parse(json.loads(body)["join"])
        return f"/api/v3/join-tokens/{token.token_id}", token.secret
    path = f"/api/v3/enrollments/{cluster_id}/{name}"
    record = {"key": identity_of(name).public_key.text, "expires": None, "apps": [name]}
    status, body = gateway.internal(path, "PUT", record)
    assert status in (200, 201), body
    return path, ""


def _statuses(gateway: Gateway, hostname: str, is_final: Callable[[int], bool]) -> set[int]:
    """Collect the statuses that clients receive until one satisfies the stop condition."""
    seen = set()

    def is_done() -> bool:
        with contextlib.suppress(OSError, InvalidResponse):
            status = gateway.request(hostname).status
            seen.add(status)
            return is_final(status)
        return False

    wait_until(is_done)
    return seen


def _refused(gateway: Gateway) -> float:
    """Return the number of handshakes rejected because no enrollments are known."""
    return metric(gateway, 'smartgw_tunnel_handshakes_rejected_total{reason="not_ready"}')


def test_app_is_never_reported_as_unknown_while_nats_is_down(
    cluster: Cluster, tmp_path: Path
) -> None:
    """A restarted gateway serves from its saved state, and responds with 503 without it."""
    folder = tmp_path / "state"
    gateway = PersistentGateway(cluster, folder, state={"dir": str(folder), "bucket": BUCKET})
    gateway.start()
    _enroll(gateway, cluster.cluster_id, "far", by_token=False)
    host = TunneledHost(cluster, "far", "far", serve, [f"http://127.0.0.1:{gateway.port}"])
    try:
        wait_until(lambda: gateway.request(host.hostname).status == 200)
        cluster.nats.kill()
        gateway.terminate()
        gateway.spawn()
        assert _statuses(gateway, host.hostname, lambda status: status == 200) <= {200, 503}
        wait_until(lambda: gateway.internal("/readyz")[0] == 200, description=gateway.readiness)

        gateway.terminate()
        shutil.rmtree(folder)
        gateway.spawn()
        assert _statuses(gateway, host.hostname, lambda _: _refused(gateway) > 0) == {503}
    finally:
        host.stop()


class _SupervisedSuccessor(Successor):
    def command(self) -> list[str]:
        return [*super().command(), "--require-ready"]


def test_a_gateway_can_be_replaced_while_nats_is_down(cluster: Cluster, tmp_path: Path) -> None:
    """A successor does not wait for tunnels, which reconnect only after the takeover."""
    folder = tmp_path / "state"
    gateway = PersistentGateway(cluster, folder, state={"dir": str(folder), "bucket": BUCKET})
    gateway.start()
    _enroll(gateway, cluster.cluster_id, "far", by_token=False)
    host = TunneledHost(cluster, "far", "far", serve, [f"http://127.0.0.1:{gateway.port}"])
    successor = _SupervisedSuccessor(gateway)
    try:
        wait_until(lambda: gateway.request(host.hostname).status == 200)
        cluster.nats.kill()
        gateway.terminate()
        gateway.start()
        successor.start()
        assert successor.request(host.hostname).status == 200
    finally:
        successor.stop()
        host.stop()


@pytest.mark.parametrize("by_token", [False, True], ids=["enrollment", "token"])
def test_no_request_reaches_a_host_once_it_is_shown_as_revoked(
    cluster: Cluster, by_token: bool
) -> None:
    """This holds whether the enrollment or its token is deleted."""
    gateway = cluster.gateway({"state": {"bucket": BUCKET}})
    path, token = _enroll(gateway, cluster.cluster_id, "far", by_token=by_token)
    urls = [f"http://127.0.0.1:{gateway.port}"]
    host = TunneledHost(cluster, "far", "far", serve, urls, token=token or None)
    try:
        wait_until(lambda: gateway.request(host.hostname).status == 200)
        assert gateway.internal(path, "DELETE")[0] == 204
        wait_until(lambda: gateway.host_record("far").get("last_tunnel_end") == "revoked")
        for _ in range(100):
            gateway.request(host.hostname, "/late")
        assert b"/late" not in {request.raw_target for request in host.upstream.requests}
    finally:
        host.stop()


def test_frozen_host_loses_its_tunnels_and_reconnects(cluster: Cluster) -> None:
    """The gateway closes tunnels that have gone silent."""
    gateway = cluster.gateway()
    url = f"http://127.0.0.1:{gateway.port}"
    with (
        contextlib.closing(Upstream(serve)) as app,
        TunnelHostProcess(cluster, "far", cluster.new_host_id(), app.port, url) as host,
    ):
        host.freeze()
        wait_until(lambda: not gateway.host_record(host.host_id)["tunnels"], 2 * WAIT_TIMEOUT)
        host.thaw()
        wait_until(lambda: gateway.request(host.hostname).status == 200)


class Tinyproxy(Server):
    """A forward proxy that requires a password."""

    def command(self) -> list[str]:
        config = self.folder / "tinyproxy.conf"
        config.write_text(
            f"Port {self.port}\nListen 127.0.0.1\nTimeout 600\nBasicAuth far s3cret\n"
        )
        return [find_binary("tinyproxy"), "-d", "-c", str(config)]

    def ready(self) -> bool:
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", self.port)) == 0


@pytest.mark.needs("tinyproxy")
def test_host_with_an_unset_clock_connects_through_a_proxy(
    cluster: Cluster, tmp_path: Path
) -> None:
    """The host sends the proxy's password, and its handshake does not depend on the time."""
    faketime = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
    if faketime is None:
        pytest.skip("the package libfaketime is not installed")
    clock = (
        f"LD_PRELOAD={faketime}",
        "FAKETIME=@1970-01-02 00:00:00",
        "FAKETIME_DONT_FAKE_MONOTONIC=1",
    )
    settings, url, pin = tls_tunnel_settings(tmp_path)
    gateway = cluster.gateway(settings)
    with Tinyproxy() as proxy, contextlib.closing(Upstream(serve)) as app:

        def create_host(credentials: str) -> TunnelHostProcess:
            proxy_url = f"http://{credentials}127.0.0.1:{proxy.port}"
            prefix = ("env", "-i", f"HTTPS_PROXY={proxy_url}", *clock)
            return TunnelHostProcess(
                cluster, "far", cluster.new_host_id(), app.port, url, "--pin", pin, before=prefix
            )

        anonymous = create_host("")
        anonymous.spawn()
        try:
            wait_until(lambda: "status 407" in anonymous.log(), description=anonymous.log)
        finally:
            anonymous.stop()
        with create_host("far:s3cret@") as host:
            assert gateway.request(host.hostname).status == 200


def test_stalled_clients_do_not_block_a_download_on_the_same_tunnel(cluster: Cluster) -> None:
    body = bytes(20_000_000)

    def send_body(connection: Connection) -> None:
        while True:
            connection.request()
            connection.reply(body)

    gateway = cluster.gateway({"timeouts": {"response_body_idle": 600}})
    with (
        tunneled_host(cluster, gateway, script=send_body) as host,
        contextlib.ExitStack() as stack,
    ):
        for _ in range(10):
            client = stack.enter_context(gateway.downstream(receive_buffer=4_096))
            client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
            assert client.readable(WAIT_TIMEOUT)
        assert len(gateway.request(host.hostname).body) == len(body)
        assert metric(gateway, "smartgw_requests_in_flight") >= 10


async def _leave(port: int, hostname: str, target: str, count: int) -> None:
    """Disconnect `count` clients in the middle of their responses."""
    disconnected = 0

    async def leave() -> None:
        nonlocal disconnected
        while disconnected < count:
            disconnected += 1
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(f"GET {target} HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
            if await reader.readexactly(12) != b"HTTP/1.1 200":
                disconnected -= 1  # the host is full
                await asyncio.sleep(0.1)
            writer.transport.abort()

    await asyncio.gather(*(leave() for _ in range(60)))


@pytest.mark.needs("node")
def test_tunnel_to_a_node_host_survives_many_disconnects(cluster: Cluster, tmp_path: Path) -> None:
    """Node's HTTP/2 server closes a connection on which streams are reset too quickly."""
    example = node_example().replace("dial()\ndial()\n", "dial()\n")
    endless = "=> request.url === '/endless' ? response.write('x') : response.end("
    example = example.replace("=> response.end(", endless)
    assert endless in example
    changes, url, pin = tls_tunnel_settings(tmp_path)
    gateway, host_id = cluster.gateway(changes), cluster.new_host_id()
    hostname = f"node.{BASE_DOMAIN}"
    key = seed_file(tmp_path / "host.seed", host_id)
    host_environment = {
        "GATEWAY": url,
        "PIN": pin,
        "HOST": host_id,
        "APP": "node",
        "KEY_FILE": str(key),
    }
    with subprocess.Popen(
        ["node", "-e", example], env={**os.environ, **host_environment}
    ) as process:
        try:
            wait_until(lambda: gateway.request(hostname).status == 200, description="node to serve")
            began = time.monotonic()
            asyncio.run(_leave(gateway.port, hostname, "/endless", 1_500))
            wait_until(lambda: gateway.request(hostname).status == 200, description="a free stream")
            assert count_tunnels(gateway, host_id, began) == (1, 0)
        finally:
            process.kill()
