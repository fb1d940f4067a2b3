"""Propagating the caller's identity between clusters."""

from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest

from tests.support.api.api_keys import change_key, make_key, register
from tests.support.api.services import reason
from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    accept_websocket,
    per_request,
)
from tests.support.clients.raw_http import Downstream
from tests.support.clients.raw_peer import Forwarder
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import Gateway, wait_until
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

CLUSTER_IDS = ("c1", "c2", "c3")
PRIVATE_PORTS = {cluster_id: free_port() for cluster_id in CLUSTER_IDS}


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    listen: dict[str, Any] = {
        cluster_id: {"listen": {"private": [f"127.0.0.1:{PRIVATE_PORTS[cluster_id]}"]}}
        for cluster_id in CLUSTER_IDS
    }
    listen["c3"]["processes"] = {"workers": 2}
    folder = tmp_path_factory.mktemp("callers")
    with Federation(folder, CLUSTER_IDS, settings=listen) as federation:
        yield federation


def answer(connection: Connection, request: Request) -> None:
    """Accept a WebSocket, or respond with the caller's identity."""
    if request.header("upgrade"):
        accept_websocket(connection, request)
        connection.wait_closed()
    else:
        connection.read_body(request)
        connection.reply(
            (request.header("x-smartgw-caller") + request.header("authorization")).encode()
        )


def test_key_works_and_is_revoked_in_all_clusters(federation: Federation) -> None:
    """The owner's host sees the caller, and revoking the key applies in
    every cluster.
    """
    app = "app-1"
    register(federation.gateways["c1"], app, callers=["keys"])
    for cluster_id in CLUSTER_IDS:
        federation.host(cluster_id, app, per_request(answer))
    key_id, key = make_key(federation.gateways["c1"], app)
    hostname = federation.hostname(app)

    def status_and_reason(gateway: Gateway) -> tuple[int, str | None]:
        result = gateway.request(hostname, "/", "GET", f"X-Api-Key: {key}")
        return result.status, reason(result)

    for gateway in federation.gateways.values():
        wait_until(lambda gateway=gateway: status_and_reason(gateway)[0] == 200)  # type: ignore[misc]
        gateway.wait_until_settled()
        assert gateway.request(hostname).status == 401
        response = gateway.request(hostname, "/", "GET", f"X-Api-Key: {key}")
        assert response.body == f'key;id="{key_id}"'.encode()
        response = gateway.request(hostname, "/", "GET", f"X-Api-Key: {key}", "Authorization: own")
        assert response.body == f'key;id="{key_id}"own'.encode()
    forwarded = [
        federation.metric(cluster_id, 'smartgw_peer_requests_sent_total{kind="affinity"}')
        for cluster_id in CLUSTER_IDS
    ]
    assert sum(count > 0 for count in forwarded) == 2
    header = f"X-Api-Key: {key}\r\n\r\n"
    clients = [gateway.downstream() for gateway in federation.gateways.values()]
    for client in clients:
        client.send((HANDSHAKE.format(hostname=hostname)[:-2] + header).encode())
        assert client.read_response().status == 101
    change_key(federation.gateways["c2"], "DELETE", key_id)
    revoked = 401, "credential_revoked"
    for gateway in federation.gateways.values():
        wait_until(lambda gateway=gateway: status_and_reason(gateway) == revoked)  # type: ignore[misc]
    for client in clients:
        assert client.read_to_end().startswith(b"\x88")
        client.close()


def stream(connection: Connection, request: Request) -> None:
    """Open a WebSocket or an event stream, and keep it open."""
    if request.header("upgrade"):
        accept_websocket(connection, request)
    elif request.header("accept"):
        head = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked"
        connection.send(head + b"\r\n\r\n9\r\ndata: 1\n\n\r\n")
    else:
        connection.reply()
        return
    connection.wait_closed(3 * WAIT_TIMEOUT)


@pytest.mark.parametrize("invalidation", ["revoke", "rotate", "narrow"])
def test_streams_end_with_their_key_in_all_clusters(
    federation: Federation, invalidation: str
) -> None:
    """Streams end with their key at the owner, across forwards and with two workers."""
    app = f"stream-{invalidation}"
    first = federation.gateways["c1"]
    register(first, app, callers=["keys"])
    for cluster_id in CLUSTER_IDS:
        federation.host(cluster_id, app, per_request(stream))
    key_id, key = make_key(first, app)
    hostname = federation.hostname(app)
    header = f"X-Api-Key: {key}"
    events = f"GET / HTTP/1.1\r\nHost: {hostname}\r\nAccept: text/event-stream\r\n"
    websocket = HANDSHAKE.format(hostname=hostname)[:-2]

    def open_stream(gateway: Gateway, head: str) -> bool:
        client = gateway.downstream()
        client.send(f"{head}{header}\r\n\r\n".encode())
        if client.head().status in (101, 200):
            clients.append(client)
            return True
        client.close()
        return False

    clients: list[Downstream] = []
    for gateway in federation.gateways.values():
        for head in (events, websocket) * 3:
            wait_until(partial(open_stream, gateway, head))
    if invalidation == "revoke":
        change_key(first, "DELETE", key_id)
    elif invalidation == "rotate":
        change_key(first, "POST", f"{key_id}/rotate", {"overlap": 1})
    else:
        change_key(first, "PUT", key_id, {"apps": ["other"]})
    for client in clients:
        with client:
            assert client.closed()


def test_private_caller_is_recognized_in_every_cluster(federation: Federation) -> None:
    """The owner serves an internal app to requests from another cluster's
    private listener.
    """
    app = "app-2"
    register(federation.gateways["c1"], app, callers=["keys"], exposure="internal")
    for cluster_id in CLUSTER_IDS:
        federation.host(cluster_id, app)
    request = f"GET / HTTP/1.1\r\nHost: {federation.hostname(app)}\r\n\r\n".encode()

    def status(port: int) -> int:
        with Downstream(("127.0.0.1", port)) as client:
            client.send(request)
            response = client.read_response()
        assert response.status != 200 or response.header("cache-control") == "private"
        return response.status

    for port in PRIVATE_PORTS.values():
        wait_until(lambda port=port: status(port) == 200)  # type: ignore[misc]
    for gateway in federation.gateways.values():
        assert reason(gateway.request(federation.hostname(app))) == "unknown_host"
    # A gateway that does not yet know that the app is internal also forwards external requests.
    with Forwarder(federation.gateways["c2"].public, "c1", "c2").open() as peer:
        for is_private, expected_status in ((True, 200), (False, 503)):
            assert (
                peer.forward(app, federation.hostname(app), inside=is_private).status
                == expected_status
            )


def test_a_guarded_response_is_private_in_every_cluster(federation: Federation) -> None:
    app = "app-office"
    first = federation.gateways["c1"]
    register(first, app)
    rules = {"plugins": [{"ip_filter": {"allow": ["127.0.0.0/8"]}}]}
    assert first.internal(f"/api/v3/apps/{app}/rules?wait=30", "PUT", rules)[0] == 201
    for cluster_id in CLUSTER_IDS:
        federation.host(cluster_id, app)

    def is_private(gateway: Gateway) -> bool:
        response = gateway.request(federation.hostname(app))
        return (response.status, response.header("cache-control")) == (200, "private")

    for gateway in federation.gateways.values():
        wait_until(partial(is_private, gateway))
