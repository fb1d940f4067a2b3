"""A host whose enrollment is revoked loses its open connections and gets no new requests."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import product

import pytest

from smartgw_hosts.protocol.messages import MessageKind
from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    accept_websocket,
    per_request,
)
from tests.support.clients.raw_http import Downstream
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, Host, MakeHost, wait_until
from tests.support.gateways.generations import metric
from tests.support.hosts.tunnel_hosts import AnyHost, MakeAnyHost, revoke
from tests.support.processes.servers import WAIT_TIMEOUT


def serve_endless_streams(connection: Connection, request: Request) -> None:
    """Serve WebSockets and downloads that never finish."""
    if request.header_values("upgrade"):
        accept_websocket(connection, request)
    elif request.raw_target == b"/download":
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\nbegun")
    else:
        connection.reply()
        return
    connection.wait_closed()
    raise EOFError


def open_both(gateway: Gateway, hostname: str) -> list[Downstream]:
    """Open a WebSocket and start a download through the gateway."""
    socket, download = gateway.downstream(), gateway.downstream()
    socket.send(HANDSHAKE.format(hostname=hostname).encode())
    assert socket.final_head().status == 101
    download.send(f"GET /download HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
    assert download.read_until(b"begun") is not None
    return [socket, download]


def no_change(gateway: Gateway, host: AnyHost) -> None:
    """Do nothing between opening the streams and revoking the host."""


def drain(gateway: Gateway, host: AnyHost) -> None:
    """Drain the host. Its open streams continue."""
    assert gateway.internal("/api/v3/drain", "POST", {"host": host.host_id})[0] == 200
    wait_until(lambda: gateway.state(host.host_id) == "drained")
    gateway.wait_for_routing_table()


def change_weight(gateway: Gateway, host: Host) -> None:
    """Change the weight, which replaces the host's routing entry, and send a request to it."""
    host.weight = 50
    host.publish()
    wait_until(lambda: gateway.host_record(host.host_id)["weight"] == 50)
    gateway.wait_for_routing_table()
    assert gateway.request(host.hostname).status == 200


def leave_routing_table(gateway: Gateway, host: Host) -> None:
    """Make the host leave the routing table. Its open streams continue."""
    host.cluster.heartbeating.discard(host)
    host.publish(MessageKind.LEAVE)
    wait_until(lambda: gateway.state(host.host_id) == "unhealthy")
    gateway.wait_for_routing_table()
    assert gateway.request(host.hostname).status == 503


# Only direct hosts announce changes on NATS.
HISTORIES = [
    *product(["direct", "tunneled"], [no_change, drain]),
    *product(["direct"], [change_weight, leave_routing_table]),
]


@pytest.mark.parametrize(("host_kind", "before_revoking"), HISTORIES)
def test_revoked_host_loses_its_streams(
    gateway: Gateway,
    make_any_host: MakeAnyHost,
    before_revoking: Callable[..., None],
) -> None:
    """A revoked host loses its WebSocket and its download, even after its weight has changed
    or it has left the routing table.
    """
    host = make_any_host(per_request(serve_endless_streams))
    streams = open_both(gateway, host.hostname)
    before_revoking(gateway, host)
    assert not any(stream.readable(0.0) for stream in streams)
    revoke(gateway, host)
    assert [stream.closed() for stream in streams] == [True, True]
    for stream in streams:
        stream.close()


def announce_first_app_only(gateway: Gateway, host: Host) -> None:
    """Announce only the host's first app. Open streams of the other app continue."""
    host.apps = host.apps[:1]
    host.publish()
    wait_until(lambda: gateway.host_record(host.host_id)["apps"] == list(host.apps))
    gateway.wait_for_routing_table()


@pytest.mark.parametrize(
    ("host_kind", "before_revoking"), [*HISTORIES, ("direct", announce_first_app_only)]
)
def test_revoked_app_loses_its_streams(
    gateway: Gateway,
    cluster: Cluster,
    make_any_host: MakeAnyHost,
    before_revoking: Callable[..., None],
) -> None:
    """When an enrollment no longer allows an app, that app's streams to the host close
    within 2 s, regardless of what the host announces. The other app's streams continue.
    """
    apps = cluster.new_app(), cluster.new_app()
    host = make_any_host(per_request(serve_endless_streams), app=apps)
    retained, revoked = (open_both(gateway, f"{app}.{BASE_DOMAIN}") for app in apps)
    before_revoking(gateway, host)
    assert not any(stream.readable(0.0) for stream in (*retained, *revoked))
    cluster.enroll(host.host_id, apps[:1])
    assert [stream.closed() for stream in revoked] == [True, True]
    assert not any(stream.readable(0.0) for stream in retained)
    for stream in (*retained, *revoked):
        stream.close()


def test_in_flight_write_to_revoked_host_gets_502(
    gateway: Gateway, make_any_host: MakeAnyHost
) -> None:
    """A write that was fully sent before the host was revoked gets a 502 that
    reports `full`.
    """
    received = threading.Event()

    def never_respond(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        received.set()
        connection.wait_closed()
        raise EOFError

    host = make_any_host(per_request(never_respond))
    with gateway.downstream() as client:
        client.send(
            f"POST /pay HTTP/1.1\r\nHost: {host.hostname}\r\nContent-Length: 3\r\n\r\nabc".encode()
        )
        assert received.wait(WAIT_TIMEOUT)
        revoke(gateway, host)
        answer = client.read_response("POST")
    assert (answer.status, answer.header("x-smartgw-request-sent")) == (502, "full")


def test_revoked_host_gets_no_new_requests(gateway: Gateway, make_any_host: MakeAnyHost) -> None:
    host = make_any_host()
    assert gateway.request(host.hostname).status == 200
    revoke(gateway, host)
    wait_until(lambda: gateway.reason(host.host_id) == "not_enrolled")
    gateway.wait_for_routing_table()
    assert gateway.request(host.hostname).status == 503
    assert len(host.upstream.requests) == 1


@pytest.mark.parametrize("revoked", ["host", "app"])
@pytest.mark.parametrize("host_kind", ["direct", "tunneled"])
def test_aborted_read_is_not_sent_to_the_revoked_host_again(
    gateway: Gateway, cluster: Cluster, make_any_host: MakeAnyHost, revoked: str
) -> None:
    """This holds whether the host loses its whole enrollment or only the app."""
    received = threading.Event()

    def respond_only_to_retries(connection: Connection, request: Request) -> None:
        if received.is_set():
            connection.reply()
            return
        received.set()
        connection.wait_closed()
        raise EOFError

    apps = cluster.new_app(), cluster.new_app()
    host = make_any_host(per_request(respond_only_to_retries), app=apps)
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(gateway.request, host.hostname)
        assert received.wait(WAIT_TIMEOUT)
        if revoked == "host":
            revoke(gateway, host)
        else:
            cluster.enroll(host.host_id, apps[1:])
        assert answer.result().status in (502, 503)
    assert len(host.upstream.requests) == 1


def test_revoked_host_gets_no_queued_requests(
    constrained_gateway: Gateway, cluster: Cluster, make_host: MakeHost
) -> None:
    """A request queued before the revocation is not sent to the revoked host, but may go
    to another host of the app.
    """
    release = threading.Event()

    def busy(connection: Connection, request: Request) -> None:
        release.wait(WAIT_TIMEOUT)
        connection.reply()

    first, second = make_host(per_request(busy)), None
    second = make_host(per_request(busy), app=first.app)

    def send(_: int) -> int:
        return constrained_gateway.request(first.hostname).status

    with ThreadPoolExecutor(28) as pool:
        answers = [pool.submit(send, number) for number in range(28)]
        try:
            # Each host has 14 requests: 8 on a connection and 6 waiting for a connection.
            requests_by_host = first.upstream.requests, second.upstream.requests
            wait_until(
                lambda: [len(requests) for requests in requests_by_host] == [8, 8],
                description=str(requests_by_host),
            )
            wait_until(lambda: in_flight(constrained_gateway) >= 28)
            cluster.unenroll(second.host_id)
            wait_until(lambda: constrained_gateway.state(second.host_id) == "unhealthy")
            constrained_gateway.wait_for_routing_table()
            accepted_before = second.upstream.accepted
            first.upstream.kill()
        finally:
            release.set()
        statuses = [answer.result() for answer in answers]
    assert second.upstream.accepted == accepted_before
    assert len(second.upstream.requests) == 8
    assert set(statuses) <= {502, 503}


def in_flight(gateway: Gateway) -> int:
    """Return the number of in-flight requests."""
    return int(metric(gateway, "smartgw_requests_in_flight"))
