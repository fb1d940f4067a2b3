"""Forwarding between real gateways: what is sent over peer connections, and to whom."""

import contextlib
import hashlib
import json
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from smartgw.transport import peer_tls
from smartgw.transport.upstream.peer_pool import INITIAL_DIAL_WINDOW
from smartgw_hosts.protocol import challenge
from smartgw_hosts.protocol.identity import Identity
from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    accept_websocket,
    per_request,
)
from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import Gateway, Host, wait_until
from tests.support.processes.servers import WAIT_TIMEOUT, free_port
from tests.support.services.relays import Relay

UNLISTED_IDENTITY = Identity.from_seed(b"unlisted".ljust(32, b"."))


@pytest.fixture(scope="module", params=["plain", "tls"])
def clusters(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Federation]:
    """Two clusters, with plain or TLS peer connections to c2."""
    tls = ("c2",) if request.param == "tls" else ()
    with Federation(tmp_path_factory.mktemp("links"), ("c1", "c2"), tls=tls) as federation:
        yield federation


@pytest.fixture
def app(clusters: Federation) -> str:
    """An app that c2 owns."""
    return clusters.app("c2")


def host_headers(answer: RawResponse) -> dict[str, str]:
    """Return the headers that the host received by lowercase name, with duplicates joined."""
    assert answer.status == 200, answer
    by_name: dict[str, str] = {}
    for name, value in json.loads(answer.body)["headers"]:
        key = name.lower()
        by_name[key] = f"{by_name[key]}, {value}" if key in by_name else value
    return by_name


def opened_peer_connections(gateway: Gateway) -> float:
    """Return the number of peer connections that the gateway has opened."""
    for line in gateway.internal("/metrics")[1].decode().splitlines():
        if line.startswith('smartgw_peer_connections_total{direction="outbound"} '):
            return float(line.rpartition(" ")[2])
    raise AssertionError


# ---- forwarded requests and responses ----


def test_owners_host_sees_original_client_address(clusters: Federation, app: str) -> None:
    """The request reaches the owner in one hop, with its hostname and client address."""
    host = clusters.host("c2", app)
    raw_target = "/a%2Fb%27c%3Bd/%2520?x=%21&y=a+b&"
    for kind in ("GET", "DELETE", "OPTIONS", "PROPFIND"):
        answer = clusters.gateways["c1"].request(
            host.hostname, raw_target, kind, "X-A: 1", "X-A: 2"
        )
        fields = host_headers(answer)
        assert fields["x-forwarded-for"] == "127.0.0.1"
        assert fields["x-forwarded-proto"] == "http"
        assert fields["host"] == host.hostname
        assert fields["via"] == "1.1 c1, 1.1 c2"
        assert fields["x-a"] == "1, 2"
        assert not [name for name in fields if name.startswith("x-smartgw-forward")]
        echoed = json.loads(answer.body)
        assert (echoed["method"], echoed["raw_target"]) == (kind, raw_target)
    host.stop()


@pytest.mark.parametrize("largest_part", ["bytes", "fields"])
def test_maximum_size_request_head_can_be_forwarded(
    clusters: Federation, app: str, largest_part: str
) -> None:
    """Forwarding does not push a maximum-size request head over the limit."""
    host = clusters.host("c2", app)
    if largest_part == "fields":
        head = f"GET / HTTP/1.1\r\nHost: {host.hostname}" + "\r\nX-A: 1" * 99
    else:
        head = f"GET http://{host.hostname}/ HTTP/1.1\r\nHost: x"
        head += f"\r\nX-A: {'a' * 16_000}" * 2 + "\r\nX-B: "
        head += "b" * (32_768 - len(head))
    with clusters.gateways["c1"].downstream() as client:
        client.send(head.encode(), b"\r\n\r\n")
        assert client.read_response().status == 200
    host.stop()


@pytest.mark.parametrize("largest_part", ["bytes", "fields"])
def test_maximum_size_response_head_can_be_forwarded(
    clusters: Federation, app: str, largest_part: str
) -> None:
    """Forwarding does not push a maximum-size response head over the limit."""

    def behavior(connection: Connection, request: Request) -> None:
        head = b"HTTP/1.1 200 OK\r\nContent-Length: 0"
        if largest_part == "fields":
            head += b"\r\nX-A: 1" * 99
        else:
            head += (b"\r\nX-A: " + b"a" * 16_000) * 2 + b"\r\nX-B: "
            head += b"b" * (32_768 - len(head))
        connection.send(head, b"\r\n\r\n")

    host = clusters.host("c2", app, per_request(behavior))
    assert clusters.gateways["c1"].request(host.hostname, "/", "POST").status == 200
    host.stop()


@pytest.mark.parametrize("cluster", ["c1", "c2"], ids=["forwarded", "direct"])
def test_ipv6_client_address_is_preserved(clusters: Federation, app: str, cluster: str) -> None:
    """The owner's host sees the client's address for both direct and forwarded requests."""
    host = clusters.host("c2", app)
    port = free_port()
    other = clusters.start(cluster, listen={"http": [f"[::1]:{port}", f"127.0.0.1:{free_port()}"]})
    clusters.clusters["c2"].wait_healthy(host)
    try:
        with socket.create_connection(("::1", port), 10) as sock:
            sock.sendall(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
            data = b""
            while b'"body"' not in data:
                chunk = sock.recv(1 << 16)
                assert chunk, data
                data += chunk
        fields = {n.lower(): v for n, v in json.loads(data.partition(b"\r\n\r\n")[2])["headers"]}
        assert fields["x-forwarded-for"] == "::1"
        assert fields["forwarded"].startswith('for="[::1]";')
    finally:
        other.stop()
        host.stop()


def test_peer_connections_are_reused(clusters: Federation, app: str) -> None:
    """100 sequential requests open at most one peer connection."""
    host = clusters.host("c2", app)
    gateway = clusters.gateways["c1"]
    gateway.request(host.hostname)
    opened = opened_peer_connections(gateway)
    with gateway.downstream() as client:
        for _ in range(100):
            client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
            assert client.read_response().status == 200
    assert opened_peer_connections(gateway) <= opened + 1
    host.stop()


def test_bodies_trailers_and_interim_responses(clusters: Federation, app: str) -> None:
    """Bodies, trailers and 1xx responses are handled the same as without forwarding."""

    def behavior(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 102 Processing\r\nLink: </a>\r\n\r\n")
        connection.send(b"HTTP/1.1 100 Continue\r\n\r\n")
        connection.read_body(request)
        digest = hashlib.sha256(request.body).hexdigest().encode()
        connection.send(
            b"HTTP/1.1 201 Made\r\nTransfer-Encoding: chunked\r\nTrailer: X-Sum\r\n\r\n"
            b"5\r\nhello\r\n0\r\nX-Sum: " + digest + b"\r\n\r\n"
        )

    host = clusters.host("c2", app, per_request(behavior))
    body = b"%x\r\n%b\r\n0\r\nX-Mine: 1\r\n\r\n" % (1 << 17, bytes(1 << 17))
    with clusters.gateways["c1"].downstream() as client:
        client.send(
            f"POST /up HTTP/1.1\r\nHost: {host.hostname}\r\nTransfer-Encoding: chunked\r\n"
            "TE: trailers\r\nConnection: TE\r\nExpect: 100-continue\r\n\r\n".encode()
        )
        first = client.head()
        second = client.head()
        assert sorted((first.status, second.status)) == [100, 102]
        client.send(body)
        answer = client.read_response("POST")
    assert (answer.status, answer.body) == (201, b"hello")
    assert dict(answer.trailers)[b"X-Sum"] == hashlib.sha256(bytes(1 << 17)).hexdigest().encode()
    (request,) = host.upstream.requests
    assert (b"X-Mine", b"1") in request.trailers
    host.stop()


def test_early_response_reaches_the_client(clusters: Federation, app: str) -> None:
    """An early 413 during a forwarded upload reaches the client (R21)."""

    def behavior(connection: Connection, request: Request) -> None:
        connection.reply(b"too much", "413 Content Too Large", "Connection: close")
        connection.wait_closed()

    host = clusters.host("c2", app, per_request(behavior))
    with clusters.gateways["c1"].downstream() as client:
        client.send(
            f"POST /up HTTP/1.1\r\nHost: {host.hostname}\r\n"
            f"Content-Length: {28 << 20}\r\n\r\n".encode()
        )
        sender = threading.Thread(target=_send_all, args=(client, 28 << 20), daemon=True)
        sender.start()
        answer = client.read_response("POST")
        sender.join(WAIT_TIMEOUT)
    assert (answer.status, answer.body) == (413, b"too much")
    host.stop()


def _send_all(client: Downstream, size: int) -> None:
    try:
        for _ in range(size >> 16):
            client.send(bytes(1 << 16))
    except OSError:
        pass


def test_events_arrive_one_by_one(clusters: Federation, app: str) -> None:
    """Forwarded server-sent events are not buffered."""
    delivered = threading.Semaphore(0)

    def events(connection: Connection, request: Request) -> None:
        connection.send(
            b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n"
            b"Transfer-Encoding: chunked\r\n\r\n"
        )
        for number in range(5):
            event = b"data: %d\n\n" % number
            connection.send(b"%x\r\n%b\r\n" % (len(event), event))
            assert delivered.acquire(timeout=WAIT_TIMEOUT)
        connection.send(b"0\r\n\r\n")

    host = clusters.host("c2", app, per_request(events))
    with clusters.gateways["c1"].downstream() as client:
        client.send(f"GET /sse HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        client.final_head()
        for number in range(5):
            assert client.read_until(b"data: %d\n\n\r\n" % number) is not None
            delivered.release()
        assert client.read_until(b"0\r\n\r\n") is not None
    host.stop()


def test_websockets_are_forwarded(clusters: Federation, app: str) -> None:
    """A forwarded WebSocket relays bytes in both directions until it is closed."""

    def behavior(connection: Connection, request: Request) -> None:
        accept_websocket(connection, request, b"first")
        while data := connection.socket.recv(1 << 16):
            connection.send(data.upper())
        connection.close()

    host = clusters.host("c2", app, per_request(behavior))
    with clusters.gateways["c1"].downstream() as client:
        client.send(HANDSHAKE.format(hostname=host.hostname).encode())
        answer = client.head()
        assert answer.status == 101
        assert client.read_exactly(5) == b"first"
        for size in (1, 125, 70_000):
            client.send(b"a" * size)
            assert client.read_exactly(size) == b"A" * size
    wait_until(
        lambda: clusters.metric("c1", "smartgw_upgraded_connections") == 0,
        description="the relay's end",
    )
    wait_until(
        lambda: clusters.metric("c2", "smartgw_upgraded_connections") == 0,
        description="the relay's end",
    )
    host.stop()


def test_client_disconnect_cancels_remote_request(clusters: Federation, app: str) -> None:
    """A client disconnect reaches the host in the other cluster."""
    ended = threading.Event()

    def behavior(connection: Connection, request: Request) -> None:
        if connection.wait_closed():
            ended.set()

    host = clusters.host("c2", app, per_request(behavior))
    with clusters.gateways["c1"].downstream() as client:
        client.send(f"GET /slow HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        wait_until(lambda: host.upstream.requests, description="the request at the host")
    assert ended.wait(WAIT_TIMEOUT)
    host.stop()


def test_truncated_response_is_detectable(clusters: Federation, app: str) -> None:
    """The client can tell when a remote host dies in the middle of its response."""
    delivered = threading.Event()

    def behavior(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n")
        assert delivered.wait(WAIT_TIMEOUT)
        connection.reset()

    host = clusters.host("c2", app, per_request(behavior))
    with clusters.gateways["c1"].downstream() as client:
        client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        client.final_head()
        assert client.read_until(b"hello\r\n") is not None
        delivered.set()
        assert not client.read_to_end().endswith(b"0\r\n\r\n")
        assert client.ended
    host.stop()


# ---- peers that must not receive requests ----


class Impostor:
    """A fake gateway at an address listed in the directory. Records all data in `received`."""

    def __init__(self, answer: bytes = b"", tls: ssl.SSLContext | None = None) -> None:
        self.received = b""
        self.connections = 0
        self._answer = answer
        self._tls = tls
        self._socket = socket.create_server(("127.0.0.1", 0))
        self.port = int(self._socket.getsockname()[1])
        threading.Thread(target=self._serve, daemon=True).start()

    def close(self) -> None:
        """Stop listening."""
        self._socket.close()

    def _serve(self) -> None:
        while True:
            try:
                sock, _ = self._socket.accept()
            except OSError:
                return
            self.connections += 1
            threading.Thread(target=self._handle, args=(sock,), daemon=True).start()

    def _handle(self, sock: socket.socket) -> None:
        try:
            with (
                sock if self._tls is None else self._tls.wrap_socket(sock, server_side=True) as conn
            ):
                conn.settimeout(WAIT_TIMEOUT)
                while data := conn.recv(1 << 16):
                    self.received += data
                    if self._answer and b"\r\n\r\n" in data:
                        conn.sendall(self._answer)
        except OSError:
            pass


OK_RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b"
IMPOSTORS = {
    "closes": b"",
    "404": b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n",
    "garbage": b"SSH-2.0-OpenSSH_9.6\r\n\r\n",
    "no proof": OK_RESPONSE % (0, b""),
    "false proof": OK_RESPONSE % (72, b"AQ" + b"A" * 68 + b"=="),
    "endless": b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + b"5\r\nAAAAA\r\n" * 4_000,
}


@pytest.mark.parametrize("kind", IMPOSTORS)
def test_unauthenticated_peer_gets_no_request(clusters: Federation, app: str, kind: str) -> None:
    """No request is sent over a peer connection that failed authentication."""
    if clusters.tls:
        pytest.skip("TLS shows the key before anything is asked")
    impostor = Impostor(IMPOSTORS[kind])
    clusters.update_directory(changed={"c2": {"gateways": [f"http://127.0.0.1:{impostor.port}"]}})
    try:
        answer = clusters.gateways["c1"].request(
            clusters.hostname(app), "/secret", "POST", "X-Secret: 1", body=b"secret"
        )
        assert answer.status in (502, 503, 504)
        assert answer.header("x-smartgw-request-sent") in ("none", "")
    finally:
        clusters.update_directory()
        impostor.close()
    assert b"ecret" not in impostor.received
    handshakes = impostor.received.count(b"POST /.well-known/smartgw/peer HTTP/1.1\r\n")
    assert impostor.received.count(b"HTTP/1.1") == handshakes


@pytest.mark.parametrize("key_holder", ["unlisted", "c1"])
def test_tls_peer_with_wrong_key_gets_no_data(
    clusters: Federation, app: str, key_holder: str
) -> None:
    """The sender verifies the peer's TLS key before sending any request bytes."""
    if not clusters.tls:
        pytest.skip("plain links have no certificate")
    key = UNLISTED_IDENTITY if key_holder == "unlisted" else clusters.key("c1")
    impostor = Impostor(OK_RESPONSE % (0, b""), peer_tls.peer_server_context(key, "c2"))
    clusters.update_directory(changed={"c2": {"gateways": [f"https://127.0.0.1:{impostor.port}"]}})
    try:
        answer = clusters.gateways["c1"].request(
            clusters.hostname(app), "/secret", "POST", body=b"x"
        )
        assert answer.status in (502, 503, 504)
    finally:
        clusters.update_directory()
        impostor.close()
    assert impostor.connections
    assert impostor.received == b""


def test_client_supplied_address_is_never_dialed(clusters: Federation, app: str) -> None:
    """A client cannot make the gateway connect to an address that is not in the directory."""
    host = clusters.host("c2", app)
    listener = Impostor()
    address = f"127.0.0.1:{listener.port}"
    names = (
        *("X-Forwarded-Host", "X-Forwarded-Server", "Forwarded", "X-Original-URL", "X-Rewrite-URL"),
        *("x-smartgw-forward", "x-smartgw-peer-hello", "x-smartgw-cluster", "x-failover-cluster"),
        *(
            "x-smartgw-owner",
            "x-smartgw-answer",
            "X-Peer",
            "Referer",
            "Origin",
            "Location",
            "Alt-Svc",
        ),
    )
    fields = [f"{name}: http://{address}" for name in names]
    fields.append(f"Forwarded: for=1.2.3.4;host={address};by={address}")
    target = f"/?owner=http://{address}&cluster={address}&peer=http://{address}/&next=//{address}/"
    for gateway in clusters.gateways.values():
        assert gateway.request(host.hostname, target, "GET", *fields).status == 200
    host.stop()
    dead = clusters.app("c2")
    for gateway in clusters.gateways.values():
        for method in ("GET", "POST"):
            gateway.request(clusters.hostname(dead), target, method, *fields)
    time.sleep(0.2)
    assert listener.connections == 0
    listener.close()


def test_listed_gateways_are_never_dialed_as_hosts(clusters: Federation, app: str) -> None:
    """A host cannot use the address of a listed gateway, even one that is listed by name."""
    impostor = Impostor()
    name = f"{'https' if clusters.tls else 'http'}://localhost:{impostor.port}"
    clusters.update_directory(changed={"c2": {"gateways": [*clusters.urls["c2"], name]}})
    try:
        for port in (clusters.peer_ports["c2"], impostor.port):
            host = clusters.host("c1", app, wait=False)
            host.address = f"http://127.0.0.1:{port}"
            host.publish()
            wait_until(
                lambda host=host: "gateway" in str(_host_status(clusters, host)),  # type: ignore[misc]
                description="the address refused",
            )
            host.stop()
        # The address may still be dialed as a peer gateway.
        assert challenge.PATH not in impostor.received
    finally:
        clusters.update_directory()
        impostor.close()


def _host_status(clusters: Federation, host: Host) -> object:
    return clusters.gateways["c1"].host_record(host.host_id)


# ---- multiple gateways and directory changes ----


def test_unreachable_gateway_is_tried_last(clusters: Federation, app: str) -> None:
    """A peer's failing gateways are tried last, so one gateway being down fails no request."""
    host = clusters.host("c2", app)
    scheme = "https" if clusters.tls else "http"
    dead_url = f"{scheme}://127.0.0.1:{free_port()}"
    clusters.update_directory(changed={"c2": {"gateways": [dead_url, *clusters.urls["c2"]]}})
    try:
        for method in ("GET", "POST") * 15:
            assert clusters.gateways["c1"].request(host.hostname, "/", method).status == 200
        failed = clusters.metric(
            "c1", 'smartgw_peer_connection_failures_total{reason="unreachable"}'
        )
        # After the first failure, the gateway is only probed in the background.
        for _ in range(20):
            clusters.gateways["c1"].request(host.hostname)
        later = clusters.metric(
            "c1", 'smartgw_peer_connection_failures_total{reason="unreachable"}'
        )
        assert later - failed < 10
    finally:
        clusters.update_directory()
    host.stop()


def test_load_is_spread_across_peer_gateways(clusters: Federation, app: str) -> None:
    """Of two candidate gateways, the one with fewer outstanding requests is chosen."""
    second_port = free_port()
    second = clusters.start("c2", second_port)
    all_arrived = threading.Event()

    def wait_for_all(connection: Connection, request: Request) -> None:
        all_arrived.wait(WAIT_TIMEOUT)
        connection.reply()

    slow = clusters.host("c2", app, per_request(wait_for_all))
    scheme = "https" if clusters.tls else "http"
    combined = [*clusters.urls["c2"], f"{scheme}://127.0.0.1:{second_port}"]
    clusters.update_directory(changed={"c2": {"gateways": combined}})
    try:
        clients = [clusters.gateways["c1"].downstream() for _ in range(24)]
        for client in clients:
            client.send(f"GET / HTTP/1.1\r\nHost: {slow.hostname}\r\n\r\n".encode())
        wait_until(lambda: len(slow.upstream.requests) == 24)
        all_arrived.set()
        for client in clients:
            assert client.read_response().status == 200
            client.close()
        assert _accepted(second) >= 8
    finally:
        clusters.update_directory()
        slow.stop()
        second.stop()


@pytest.mark.parametrize("clusters", ["tls"], indirect=True)
def test_burst_succeeds_when_peer_drops_handshakes(clusters: Federation, app: str) -> None:
    """A gateway drops handshakes above its limit, yet every request gets a peer connection."""

    def hold(connection: Connection, request: Request) -> None:
        accept_websocket(connection, request)
        connection.wait_closed()

    host = clusters.host("c2", app, per_request(hold))
    with contextlib.ExitStack() as stack:
        stack.callback(host.stop)
        relay = stack.enter_context(Relay(clusters.peer_ports["c2"]))
        relay.drop_count = 3
        stack.callback(clusters.update_directory)
        clusters.update_directory(changed={"c2": {"gateways": [f"https://127.0.0.1:{relay.port}"]}})
        entry = clusters.gateways["c1"]
        clients = [stack.enter_context(entry.downstream()) for _ in range(2 * INITIAL_DIAL_WINDOW)]
        entry.freeze()
        for client in clients:
            client.send(HANDSHAKE.format(hostname=host.hostname).encode())
        entry.thaw()
        assert {client.head().status for client in clients} == {101}


def _accepted(gateway: Gateway) -> float:
    for line in gateway.internal("/metrics")[1].decode().splitlines():
        if line.startswith('smartgw_peer_connections_total{direction="inbound"} '):
            return float(line.rpartition(" ")[2])
    raise AssertionError


def test_removing_peer_stops_new_requests_but_not_streams(clusters: Federation, app: str) -> None:
    """A peer removed from the directory gets no new requests, but finishes
    its responses.
    """
    chunk = threading.Event()

    def behavior(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nfirst")
        chunk.wait(WAIT_TIMEOUT)
        connection.send(b"later")

    host = clusters.host("c2", app, per_request(behavior))
    gateway = clusters.gateways["c1"]
    with gateway.downstream() as client:
        client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        assert client.final_head().status == 200
        assert client.read_exactly(5) == b"first"
        clusters.update_directory("c2")
        try:
            before = len(host.upstream.requests)
            assert gateway.request(host.hostname).status in (404, 503)
            assert len(host.upstream.requests) == before
            chunk.set()
            assert client.read_exactly(5) == b"later"
        finally:
            clusters.update_directory()
    assert gateway.request(host.hostname).status == 200
    host.stop()


def test_key_rotation_with_overlap(clusters: Federation, app: str) -> None:
    """No request fails when the old and new keys are both listed during a rotation."""
    host = clusters.host("c2", app)
    gateway = clusters.gateways["c1"]
    current_key, next_key = clusters.key("c2"), UNLISTED_IDENTITY
    combined = [next_key.public_key.text, current_key.public_key.text]
    assert gateway.request(host.hostname).status == 200
    for keys in (combined, combined[::-1], [combined[1]]):
        clusters.update_directory(changed={"c2": {"keys": keys}})
        for method in ("GET", "POST"):
            assert gateway.request(host.hostname, "/", method).status == 200
    host.stop()


def test_workers_forward_and_receive(tmp_path: Path) -> None:
    """Every worker opens and accepts its own peer connections, including over TLS."""
    workers = {"processes": {"workers": 2}}
    with Federation(tmp_path, ("c1", "c2"), tls=("c2",), settings=workers) as federation:
        host = federation.host("c2", federation.app("c2"))
        gateway = federation.gateways["c1"]
        wait_until(lambda: all(gateway.request(host.hostname).status == 200 for _ in range(12)))
        for each in federation.gateways.values():
            each.wait_until_settled()
        forwards = federation.metric("c1", 'smartgw_peer_requests_sent_total{kind="affinity"}')
        accepted_tokens = federation.metric("c2", "smartgw_forward_tokens_accepted_total")
        clients = [gateway.downstream() for _ in range(16)]
        for client in clients:
            client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        for client in clients:
            assert host_headers(client.read_response())["x-forwarded-for"] == "127.0.0.1"
            client.close()
        assert (
            federation.metric("c1", 'smartgw_peer_requests_sent_total{kind="affinity"}')
            == forwards + 16
        )
        assert (
            federation.metric("c2", "smartgw_forward_tokens_accepted_total") == accepted_tokens + 16
        )
