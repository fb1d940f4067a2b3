"""Requests that are queued for a connection to their host, and the choice between hosts."""

import json
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any

from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    accept_websocket,
    per_request,
)
from tests.support.gateways.gateway import Gateway, Host, MakeHost, wait_until
from tests.support.gateways.generations import metric
from tests.support.processes.servers import WAIT_TIMEOUT

MIB = 1 << 20


def traffic(gateway: Gateway) -> dict[str, Any]:
    """The traffic section of the gateway's status."""
    section: dict[str, Any] = json.loads(gateway.internal("/api/v3/status")[1])["traffic"]
    return section


class BlockingScript:
    """A host script that does not respond until it is released."""

    def __init__(self) -> None:
        self.release = threading.Event()

    def __call__(self, connection: Connection) -> None:
        per_request(self._answer)(connection)

    def _answer(self, connection: Connection, request: Request) -> None:
        self.release.wait(WAIT_TIMEOUT)
        connection.read_body(request)
        connection.reply()


@contextmanager
def concurrent_requests(gateway: Gateway, host: Host, count: int) -> Iterator[list[int]]:
    """Send `count` concurrent requests. The yielded list has their statuses after the
    block exits.
    """
    statuses: list[int] = []
    before = traffic(gateway)["in_flight"]
    with ThreadPoolExecutor(count) as pool:
        answers = [pool.submit(gateway.request, host.hostname, "/") for _ in range(count)]
        wait_until(lambda: traffic(gateway)["in_flight"] == before + count)
        yield statuses
        statuses += [answer.result().status for answer in answers]


def test_queued_requests_of_disconnected_clients_are_freed(
    constrained_gateway: Gateway, make_host: MakeHost
) -> None:
    """1,000 clients that disconnect while their uploads are queued leave nothing behind."""
    hold = BlockingScript()
    host = make_host(hold)
    head = f"POST / HTTP/1.1\r\nHost: {host.hostname}\r\nContent-Length: 60000\r\n\r\n".encode()
    with concurrent_requests(constrained_gateway, host, 8) as statuses:
        try:
            before = constrained_gateway.rss()
            for _ in range(1_000):
                with constrained_gateway.downstream() as client:
                    client.send(head, bytes(60_000))
            wait_until(lambda: traffic(constrained_gateway)["in_flight"] == 8)
            assert constrained_gateway.rss() - before < 16 * MIB
        finally:
            hold.release.set()
    assert statuses == [200] * 8
    assert len([r for r in host.upstream.requests if r.method == "POST"]) == 0


def test_weight_change_does_not_fail_queued_requests(
    constrained_gateway: Gateway, make_host: MakeHost
) -> None:
    """Queued requests are still served if the host's weight changes."""
    hold = BlockingScript()
    host = make_host(hold)
    with concurrent_requests(constrained_gateway, host, 18) as statuses:
        try:
            host.weight = 50
            host.publish()
            wait_until(lambda: constrained_gateway.host_record(host.host_id)["weight"] == 50)
            constrained_gateway.wait_for_routing_table()
        finally:
            hold.release.set()
    assert statuses == [200] * 18
    assert len(host.upstream.requests) == 18


def test_at_most_four_hosts_are_tried(gateway: Gateway, make_host: MakeHost) -> None:
    """A request fails after four hosts, so that it cannot take down every host of the app."""
    hosts = [make_host()]
    hosts += [make_host(app=hosts[0].app) for _ in range(9)]
    for host in hosts:
        # The host accepts connections but no longer passes verification.
        host.upstream.script = Connection.close
        host.upstream.kill()
        host.upstream.accepted = 0
        host.upstream.listen()
    answer = gateway.request(hosts[0].hostname)
    assert answer.status in (502, 503)
    # A failed host is verified again immediately, so it may see two connections.
    assert len([host for host in hosts if host.upstream.accepted]) <= 4


def test_weights_of_a_thousand_to_one(gateway: Gateway, make_host: MakeHost) -> None:
    """A host with weight 1 gets almost no traffic next to a host with weight 1000."""
    light = make_host(weight=1)
    heavy = make_host(app=light.app, weight=1000)
    request = f"GET / HTTP/1.1\r\nHost: {light.hostname}\r\n\r\n".encode()
    with gateway.downstream() as client:
        for _ in range(400):
            client.send(request)
            assert client.read_response().status == 200
    shares = Counter(light=len(light.upstream.requests), heavy=len(heavy.upstream.requests))
    assert shares.total() == 400
    # The expected count is 0.4, and ten would occur once in 10^10 runs.
    assert shares["light"] < 10


def relay(connection: Connection) -> None:
    """Answer requests, and keep a WebSocket open until the client ends it."""
    while True:
        request = connection.head()
        if request.header_values("upgrade"):
            accept_websocket(connection, request)
            connection.wait_closed()
            return
        connection.reply()


def open_websockets(gateway: Gateway, hosts: Sequence[Host], count: int) -> list[int]:
    """Open `count` WebSockets in sequence and return how many each host received."""

    def websocket_count(host: Host) -> int:
        return len(
            [request for request in host.upstream.requests if request.header_values("upgrade")]
        )

    before = [websocket_count(host) for host in hosts]
    with ExitStack() as stack:
        for _ in range(count):
            client = stack.enter_context(gateway.downstream())
            client.send(HANDSHAKE.format(hostname=hosts[0].hostname).encode())
            assert client.final_head().status == 101
        counts = [
            websocket_count(host) - previous for host, previous in zip(hosts, before, strict=True)
        ]
    wait_until(lambda: metric(gateway, "smartgw_upgraded_connections") == 0)
    return counts


def test_websockets_count_toward_host_load(gateway: Gateway, make_host: MakeHost) -> None:
    """An open WebSocket counts as an outstanding request for its host, but closed WebSockets
    and closed pooled connections do not.
    """
    first = make_host(relay)
    hosts = first, make_host(relay, app=first.app)
    assert open_websockets(gateway, hosts, 10) == [5, 5]
    assert open_websockets(gateway, hosts, 10) == [5, 5]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: gateway.request(first.hostname), range(40)))
    first.upstream.kill()
    first.upstream.listen()
    gateway.wait_for_routing_table()
    assert open_websockets(gateway, hosts, 10) == [5, 5]
