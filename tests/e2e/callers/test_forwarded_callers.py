"""Propagating the caller's identity between clusters (14.2, 14.5)."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest

from tests.support.api.services import reason
from tests.support.api_keys import change_key, make_key, register
from tests.support.federation import Federation
from tests.support.gateway import Gateway, wait_until
from tests.support.raw_http import Downstream
from tests.support.raw_peer import Forwarder
from tests.support.servers import PATIENCE, free_port
from tests.support.upstreams import HANDSHAKE, Connection, Request, accept, each

IDS = ("c1", "c2", "c3")
INSIDE = {one: free_port() for one in IDS}


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    listen: dict[str, Any] = {
        one: {"listen": {"private": [f"127.0.0.1:{INSIDE[one]}"]}} for one in IDS
    }
    listen["c3"]["processes"] = {"workers": 2}
    folder = tmp_path_factory.mktemp("callers")
    with Federation(folder, IDS, jetstream=True, settings=listen) as three:
        yield three


def answer(connection: Connection, request: Request) -> None:
    """Accept a WebSocket, or respond with the caller's identity."""
    if request.one("upgrade"):
        accept(connection, request)
        connection.ended()
    else:
        connection.read_body(request)
        connection.reply(request.one("x-smartgw-caller").encode())


def test_a_key_is_one_in_all_clusters(three: Federation) -> None:
    """14.2, 14.5: the owner's host sees the caller, and revoking the key applies in
    every cluster.
    """
    app = "app-1"
    register(three.gateways["c1"], app, callers=["keys"])
    for one in IDS:
        three.host(one, app, each(answer))
    key_id, key = make_key(three.gateways["c1"], app)
    hostname = three.hostname(app)

    def told(gateway: Gateway) -> tuple[int, str | None]:
        found = gateway.request(hostname, "/", "GET", f"X-Api-Key: {key}")
        return found.status, reason(found)

    for gateway in three.gateways.values():
        wait_until(lambda gateway=gateway: told(gateway)[0] == 200)  # type: ignore[misc]
        assert gateway.request(hostname).status == 401
        said = gateway.request(hostname, "/", "GET", f"X-Api-Key: {key}")
        assert said.body == f'key;id="{key_id}"'.encode()
    forwarded = [
        three.metric(one, 'smartgw_peer_requests_sent_total{kind="affinity"}') for one in IDS
    ]
    assert sum(count > 0 for count in forwarded) == 2
    field = f"X-Api-Key: {key}\r\n\r\n"
    clients = [gateway.downstream() for gateway in three.gateways.values()]
    for client in clients:
        client.send((HANDSHAKE.format(hostname=hostname)[:-2] + field).encode())
        assert client.read_response().status == 101
    change_key(three.gateways["c2"], "DELETE", key_id)
    revoked = 401, "credential_revoked"
    for gateway in three.gateways.values():
        wait_until(lambda gateway=gateway: told(gateway) == revoked)  # type: ignore[misc]
    for client in clients:
        assert client.read_to_end().startswith(b"\x88")
        client.close()


def stream(connection: Connection, request: Request) -> None:
    """Open a WebSocket or an event stream, and keep it open."""
    if request.one("upgrade"):
        accept(connection, request)
    elif request.one("accept"):
        head = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked"
        connection.send(head + b"\r\n\r\n9\r\ndata: 1\n\n\r\n")
    else:
        connection.reply()
        return
    connection.ended(3 * PATIENCE)


@pytest.mark.parametrize("how", ["revoke", "rotate", "narrow"])
def test_streams_end_with_their_key_in_all_clusters(three: Federation, how: str) -> None:
    """14.5: this holds at the owner, across forwards, and on a gateway with two workers."""
    app = f"stream-{how}"
    first = three.gateways["c1"]
    register(first, app, callers=["keys"])
    for one in IDS:
        three.host(one, app, each(stream))
    key_id, key = make_key(first, app)
    hostname = three.hostname(app)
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
    for gateway in three.gateways.values():
        for head in (events, websocket) * 3:
            wait_until(partial(open_stream, gateway, head))
    if how == "revoke":
        change_key(first, "DELETE", key_id)
    elif how == "rotate":
        change_key(first, "POST", f"{key_id}/rotate", {"overlap": 1})
    else:
        change_key(first, "PUT", key_id, {"apps": ["other"]})
    for client in clients:
        with client:
            assert client.closed()


def test_a_caller_inside_the_platform_is_one_everywhere(three: Federation) -> None:
    """14.3: the owner serves an internal app to requests from another cluster's
    private listener.
    """
    app = "app-2"
    register(three.gateways["c1"], app, callers=["keys"], exposure="internal")
    for one in IDS:
        three.host(one, app)
    request = f"GET / HTTP/1.1\r\nHost: {three.hostname(app)}\r\n\r\n".encode()

    def status(port: int) -> int:
        with Downstream(("127.0.0.1", port)) as client:
            client.send(request)
            return client.read_response().status

    for port in INSIDE.values():
        wait_until(lambda port=port: status(port) == 200)  # type: ignore[misc]
    for gateway in three.gateways.values():
        assert reason(gateway.request(three.hostname(app))) == "unknown_host"
    # A gateway that does not yet know that the app is internal also forwards external requests.
    with Forwarder(three.gateways["c2"].public, "c1", "c2").open() as peer:
        for inside, served in ((True, 200), (False, 503)):
            assert peer.forward(app, three.hostname(app), inside=inside).status == served
