"""Requests that wait because all tunnels of a host are full."""

import threading
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.support.gateway import Cluster, Gateway, wait_until
from tests.support.raw_http import Downstream
from tests.support.servers import WAIT_TIMEOUT, Nats
from tests.support.state_stores import BUCKET
from tests.support.tunnel_hosts import TunneledHost, invited_host, revoke
from tests.support.upstreams import Connection, Request, per_request

CAPACITY = 2
"""The requests that a host takes at once: one on each of its two tunnels."""


@pytest.fixture(scope="module")
def gateway() -> Iterator[Gateway]:
    nats = Nats(jetstream=True).start()
    cluster = Cluster(nats=nats)
    try:
        yield cluster.gateway({"tunnels": {"max_streams": 1}, "state": {"bucket": BUCKET}})
    finally:
        cluster.stop()
        nats.stop()


class FullHost:
    """A host of two apps whose tunnels are full of requests that `release` ends one by one."""

    def __init__(self, gateway: Gateway, stack: ExitStack) -> None:
        self.gateway, self.stack = gateway, stack
        self.release = threading.Semaphore(0)
        self.apps = [gateway.cluster.new_app(), gateway.cluster.new_app()]
        self.host = invited_host(gateway, per_request(self._respond), self.apps)
        stack.callback(self.host.stop)
        stack.callback(self.release.release, CAPACITY)
        wait_until(lambda: len(gateway.host_record(self.host.host_id)["tunnels"]) == CAPACITY)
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
        line = b"\nsmartgw_requests_in_flight %d\n" % count
        wait_until(lambda: line in self.gateway.internal("/metrics")[1])

    def send(self, target: str, in_flight: int, app: int = 0) -> Downstream:
        """Send a write, and wait until the gateway has `in_flight` requests."""
        client = self.stack.enter_context(self.gateway.downstream())
        hostname = self.host.hostname.replace(self.apps[0], self.apps[app])
        client.send(f"POST {target} HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
        self.await_in_flight(in_flight)
        return client

    def start_second_host(self) -> TunneledHost:
        other = invited_host(self.gateway, app=self.apps[0])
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
    other = full.start_second_host()
    assert {full.gateway.request(other.hostname).status for _ in range(20)} == {200}
    assert len(other.upstream.requests) == 20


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


def test_a_waiting_write_gets_the_stream_of_a_canceled_request(full: FullHost) -> None:
    waiting = full.send("/write", in_flight=3)
    full.clients[0].reset()
    assert waiting.read_response().status == 200
    assert full.targets()[CAPACITY:] == [b"/write"]
