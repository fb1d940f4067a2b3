"""A copy of a host gets no requests while the original is connected."""

import shutil
import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from smartgw_hosts.joining.client import CheckInClient
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.tunnel.dial import TunnelRefused
from tests.support.apps.upstreams import Connection, Request, Upstream, per_request
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, Sidecar, wait_until
from tests.support.hosts.container_agent import container, scripted_agent
from tests.support.hosts.tunnel_hosts import TunnelHostProcess
from tests.support.processes.servers import Server

WAITING = "this process waits until"


@pytest.fixture(scope="module")
def gateway(cluster: Cluster) -> Gateway:
    return cluster.gateway({"processes": {"workers": 2}})


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as instance:
        yield instance


def url_of(gateway: Gateway) -> str:
    return f"http://127.0.0.1:{gateway.port}"


def named_app(stack: ExitStack, name: str) -> Upstream:
    """Start an app that responds with its name. The body of `/stream` never ends."""

    def respond(connection: Connection, request: Request) -> None:
        if request.raw_target == b"/stream":
            connection.send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n")
            connection.wait_closed(120)
        else:
            connection.reply(name.encode())

    return stack.enter_context(closing(Upstream(per_request(respond))))


def start_copy(stack: ExitStack, original: Server, copy: Server) -> None:
    for path in original.folder.glob("host.seed*"):
        shutil.copy(path, copy.folder)
    stack.callback(copy.stop)
    copy.spawn()


def served_by(gateway: Gateway, app_id: str) -> set[bytes]:
    return {gateway.request(f"{app_id}.{BASE_DOMAIN}", "/").body for _ in range(10)}


def tunneled_pair(
    stack: ExitStack, gateway: Gateway, app_id: str, *options: str
) -> tuple[TunnelHostProcess, TunnelHostProcess]:
    """Start a host, and a copy of it that is waiting."""
    cluster = gateway.cluster
    host_id = cluster.new_host_id()
    original, copy = (
        TunnelHostProcess(
            cluster, app_id, host_id, named_app(stack, name).port, url_of(gateway), *options
        )
        for name in ("original", "copy")
    )
    stack.enter_context(original)
    start_copy(stack, original, copy)
    wait_until(lambda: WAITING in copy.log(), description=copy.log)
    return original, copy


def test_a_tunneled_copy_serves_only_without_the_original(
    gateway: Gateway, stack: ExitStack
) -> None:
    app_id = gateway.cluster.new_app()
    original, copy = tunneled_pair(stack, gateway, app_id, "--shutdown-timeout=100s")
    assert "smartgw invite host" in copy.log()
    wait_until(lambda: "host_duplicate" in gateway.problems())
    assert "at 127.0.0.1, which gets" in gateway.problems()["host_duplicate"]["message"]
    assert served_by(gateway, app_id) == {b"original"}

    # The copy need not wait for the streams that the original is still finishing.
    with gateway.downstream() as client:
        client.send(f"GET /stream HTTP/1.1\r\nHost: {original.hostname}\r\n\r\n".encode())
        assert client.head().status == 200
        original.signal(signal.SIGTERM)
        wait_until(lambda: served_by(gateway, app_id) == {b"copy"})
        assert original.running
    original.kill()

    original.spawn()
    wait_until(lambda: served_by(gateway, app_id) == {b"original"})
    assert copy.running
    original.kill()
    wait_until(lambda: served_by(gateway, app_id) == {b"copy"})


@pytest.mark.slow
def test_a_host_moves_although_the_old_tunnels_stay_open(
    gateway: Gateway, stack: ExitStack
) -> None:
    app_id = gateway.cluster.new_app()
    original, _ = tunneled_pair(stack, gateway, app_id)
    original.signal(signal.SIGSTOP)
    stack.callback(original.kill)
    boot = gateway.host_record(original.host_id)["boot"]
    wait_until(lambda: gateway.host_record(original.host_id)["boot"] != boot, timeout=90)
    wait_until(lambda: served_by(gateway, app_id) == {b"copy"})


@pytest.mark.slow
def test_a_copy_avoids_a_gateway_that_the_original_cannot_reach(
    gateway: Gateway, stack: ExitStack
) -> None:
    cluster = gateway.cluster
    app_id, host_id = cluster.new_app(), cluster.new_host_id()
    arguments = (cluster, app_id, host_id, named_app(stack, "any").port)
    original = stack.enter_context(TunnelHostProcess(*arguments, url_of(gateway)))
    other = cluster.gateway()
    stack.callback(other.stop)
    copy = TunnelHostProcess(*arguments, url_of(other), "--tunnel", url_of(gateway))
    start_copy(stack, original, copy)
    wait_until(lambda: WAITING in copy.log(), description=copy.log)
    assert host_id not in other.hosts()
    original.kill()
    wait_until(lambda: other.state(host_id) == "healthy")


def test_a_copy_of_a_direct_host(gateway: Gateway, stack: ExitStack) -> None:
    cluster = gateway.cluster
    app_id, host_id = cluster.new_app(), cluster.new_host_id()
    original, copy = (
        Sidecar(cluster, host_id, [app_id], named_app(stack, name).port, raw=False)
        for name in ("original", "copy")
    )
    stack.enter_context(original)
    start_copy(stack, original, copy)
    addresses = f"{original.port}, which gets the requests, and at 127.0.0.1:{copy.port}"
    wait_until(lambda: addresses in gateway.internal("/api/v3/problems")[1].decode())
    wait_until(lambda: "smartgw invite host" in copy.log(), description=copy.log)
    assert served_by(gateway, app_id) == {b"original"}
    original.kill()
    original.start()
    copy.signal(signal.SIGTERM)
    wait_until(lambda: not copy.running)
    wait_until(lambda: served_by(gateway, app_id) == {b"original"})


@pytest.mark.parametrize("newcomer", ["copy", "restart"])
def test_an_agent_waits_for_the_other_process(
    gateway: Gateway,
    stack: ExitStack,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    newcomer: str,
) -> None:
    app_id, agent_id = gateway.cluster.new_app(), gateway.cluster.new_host_id()
    agents = {}
    for name in ("original", newcomer):
        folder = tmp_path / ("copy" if name == "copy" else "original")
        folder.mkdir(exist_ok=True)
        options = {"boot_file": folder / "key.boot", "outlast": True}
        agents[name] = stack.enter_context(scripted_agent(agent_id, gateway, **options))
        agents[name].publish(container("shop", app_id, named_app(stack, name)))
        wait_until(lambda: gateway.request(f"{app_id}.{BASE_DOMAIN}", "/").status == 200)
    wait_until(lambda: WAITING in caplog.text)
    winner, loser = ("original", "copy") if newcomer == "copy" else ("restart", "original")
    wait_until(lambda: served_by(gateway, app_id) == {winner.encode()})
    agents[winner].stop()
    wait_until(lambda: served_by(gateway, app_id) == {loser.encode()})


async def test_uninstalling_a_copy_does_not_revoke_the_original(
    gateway: Gateway, stack: ExitStack
) -> None:
    _, copy = tunneled_pair(stack, gateway, gateway.cluster.new_app())
    token = JoinToken(
        cluster=gateway.cluster.cluster_id, urls=(url_of(gateway),), pins=(), secret="", apps=()
    )
    with pytest.raises(TunnelRefused, match="duplicate_host"):
        await CheckInClient(token, host_id=copy.host_id, key_file=copy.key).leave()
