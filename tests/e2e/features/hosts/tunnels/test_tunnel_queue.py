"""Requests that wait because all tunnels of a host are full."""

import threading
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.support.apps.upstreams import Connection, Request, Script, Upstream, per_request, serve
from tests.support.clients.raw_http import Downstream
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, wait_until
from tests.support.gateways.generations import metric
from tests.support.hosts.container_agent import container, scripted_agent
from tests.support.hosts.tunnel_hosts import TunneledHost, invited_host, revoke
from tests.support.processes.servers import WAIT_TIMEOUT, Nats
from tests.support.state.state_stores import BUCKET

CAPACITY = 2
"""The requests that a host takes at once."""
DELAYED = b"smartgw_capacity_delayed_total"


@pytest.fixture(scope="module")
def gateway() -> Iterator[Gateway]:
    nats = Nats(jetstream=True).start()
    cluster = Cluster(nats=nats)
    try:
        yield cluster.gateway(
            {
                "tunnels": {"max_streams": CAPACITY},
                "state": {"bucket": BUCKET},
                "upstream": {"probe_after": 0.5, "challenge_timeout": 4.0},
            }
        )
    finally:
        cluster.stop()
        nats.stop()


def in_flight(gateway: Gateway) -> int:
    return int(metric(gateway, "smartgw_requests_in_flight"))


class FullHost:
    """A host of two apps whose tunnels are full of requests that `release` ends one by one."""

    def __init__(self, gateway: Gateway, stack: ExitStack) -> None:
        self.gateway, self.stack = gateway, stack
        self.release = threading.Semaphore(0)
        self.apps = [gateway.cluster.new_app(), gateway.cluster.new_app()]
        self.host = invited_host(gateway, per_request(self._respond), self.apps)
        stack.callback(self.host.stop)
        stack.callback(self.release.release, CAPACITY)
        wait_until(lambda: len(gateway.host_record(self.host.host_id)["tunnels"]) == 1)
        self.await_in_flight(0)
        self.clients = [self.send("/hold", in_flight=n + 1) for n in range(CAPACITY)]
        wait_until(lambda: len(self.targets()) == CAPACITY)

    def _respond(self, connection: Connection, request: Request) -> None:
        if request.raw_target == b"/hold":
            assert self.release.acquire(timeout=2 * WAIT_TIMEOUT)
        connection.reply()

    def targets(self) -> list[bytes]:
        return [request.raw_target for request in self.host.upstream.requests]

    def await_in_flight(self, count: int) -> None:
        wait_until(lambda: in_flight(self.gateway) == count)

    def send(self, target: str, in_flight: int, app: int = 0) -> Downstream:
        """Send a write, and wait until the gateway has `in_flight` requests."""
        client = self.stack.enter_context(self.gateway.downstream())
        hostname = self.host.hostname.replace(self.apps[0], self.apps[app])
        client.send(f"POST {target} HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
        self.await_in_flight(in_flight)
        return client

    def start_second_host(self, script: Script = serve) -> TunneledHost:
        other = invited_host(self.gateway, script, self.apps[0])
        self.stack.callback(other.stop)
        return other


@pytest.fixture
def full(gateway: Gateway) -> Iterator[FullHost]:
    with ExitStack() as stack:
        yield FullHost(gateway, stack)


def test_apps_take_turns_and_a_client_that_leaves_is_skipped(full: FullHost) -> None:
    leaving = full.send("/left", in_flight=3)
    waiting = [full.send("/1", 4), full.send("/2", 5), full.send("/other", 6, app=1)]
    leaving.close()
    full.await_in_flight(5)
    full.release.release()
    assert [client.read_response().status for client in waiting] == [200] * 3
    assert full.targets()[CAPACITY:] == [b"/1", b"/other", b"/2"]


def test_a_host_with_room_is_preferred(full: FullHost) -> None:
    """Event streams leave a host room, although they make it the more loaded of the two."""

    def stream(connection: Connection, _: Request) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\ndata: 1\n\n")

    other = full.start_second_host(per_request(stream))
    for count in range(1, 2 * CAPACITY + 2):
        assert full.send("/events", in_flight=CAPACITY + count).socket.recv(1)
        assert len(other.upstream.requests) == count


def test_waiting_is_preferred_to_a_host_that_keeps_failing(full: FullHost) -> None:
    script = per_request(lambda connection, _: connection.reply(b"", "500 Broken"))
    failing = full.start_second_host(script)
    for _ in range(2):
        assert full.gateway.request(failing.hostname).status == 500

    def has_to_wait() -> bool:
        full.await_in_flight(CAPACITY)
        seen = len(failing.upstream.requests)
        with full.gateway.downstream() as client:
            client.send(f"POST / HTTP/1.1\r\nHost: {failing.hostname}\r\n\r\n".encode())
            wait_until(lambda: len(failing.upstream.requests) > seen or queued() > before)
        return len(failing.upstream.requests) == seen

    def queued() -> int:
        lines = full.gateway.internal("/metrics")[1].splitlines()
        return int(sum(float(line.split()[-1]) for line in lines if line.startswith(DELAYED)))

    before = queued()
    # The failing host still gets a few requests, so that it can recover.
    assert any(has_to_wait() for _ in range(10))


@pytest.mark.parametrize("event", ["drained", "revoked"])
def test_a_waiting_write_moves_when_its_host_leaves(full: FullHost, event: str) -> None:
    waiting = full.send("/write", in_flight=3)
    other = full.start_second_host()
    if event == "revoked":
        revoke(full.gateway, full.host)
    else:
        stopping = threading.Thread(target=full.host.stop)
        stopping.start()
        full.stack.callback(stopping.join)
        full.stack.callback(full.release.release, CAPACITY)
    assert waiting.read_response().status == 200
    assert [request.raw_target for request in other.upstream.requests] == [b"/write"]
    assert b"/write" not in full.targets()


def test_a_waiting_write_moves_when_its_host_falls_silent(full: FullHost) -> None:
    waiting = full.send("/write", in_flight=3)
    other = full.start_second_host()
    with full.host.frozen():
        assert waiting.read_response().status == 200
        # The silent host still has its tunnels, and the writes that were sent are not replayed.
        assert in_flight(full.gateway) == CAPACITY
        assert [request.raw_target for request in other.upstream.requests] == [b"/write"]


@pytest.mark.parametrize("event", ["agent drained", "container removed"])
def test_a_waiting_write_moves_when_its_container_leaves(gateway: Gateway, event: str) -> None:
    app, release = gateway.cluster.new_app(), threading.Event()

    def hold(connection: Connection, _: Request) -> None:
        assert release.wait(2 * WAIT_TIMEOUT)
        connection.reply()

    with scripted_agent(gateway.cluster.new_host_id(), gateway) as agent, ExitStack() as stack:
        slow = Upstream(per_request(hold))
        stack.callback(slow.close)
        stack.callback(release.set)
        agent.serve(container("slow", app, slow))
        wait_until(lambda: len(gateway.host_record(agent.agent_id)["tunnels"]) == 1)
        wait_until(lambda: in_flight(gateway) == 0)
        for count in range(1, CAPACITY + 2):
            waiting = stack.enter_context(gateway.downstream())
            waiting.send(f"POST / HTTP/1.1\r\nHost: {app}.{BASE_DOMAIN}\r\n\r\n".encode())
            wait_until(lambda count=count: in_flight(gateway) == count)  # type: ignore[misc]
        other = invited_host(gateway, app=app)
        stack.callback(other.stop)
        if event == "container removed":
            agent.publish()
        else:
            threading.Thread(target=agent.stop).start()
        assert waiting.read_response().status == 200
        assert (len(slow.requests), len(other.upstream.requests)) == (CAPACITY, 1)


def test_a_waiting_write_gets_the_stream_of_a_canceled_request(full: FullHost) -> None:
    waiting = full.send("/write", in_flight=3)
    full.clients[0].reset()
    assert waiting.read_response().status == 200
    assert full.targets()[CAPACITY:] == [b"/write"]
