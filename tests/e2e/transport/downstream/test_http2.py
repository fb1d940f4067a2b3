"""HTTP/2 clients: streams, flow control, resets and per-client resource limits."""

import base64
import contextlib
import os
import socket
import struct
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import h2.settings
import httpx
import pytest

from tests.support.apps.upstreams import Connection, Request, accept_websocket, per_request
from tests.support.clients.http2 import Http2Client
from tests.support.clients.tls import client_context, https_settings
from tests.support.gateways.gateway import (
    BASE_DOMAIN,
    Cluster,
    Gateway,
    MakeHost,
    wait_until,
    whole_gateway,
)
from tests.support.hosts.tunnel_hosts import StartAnyHost


@pytest.fixture(scope="module")
def gateway(cluster: Cluster) -> Iterator[Gateway]:
    instance = cluster.gateway({"limits": {"header_bytes": 16_384}})
    yield instance
    instance.stop()


@pytest.fixture
def fresh_gateway(cluster: Cluster) -> Iterator[Gateway]:
    """A gateway whose heap has no free space from earlier tests."""
    instance = cluster.gateway()
    yield instance
    instance.stop()


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    """Build a raw HTTP/2 frame (RFC 9113 4.1)."""
    return struct.pack(">I", len(payload))[1:] + struct.pack(">BBI", kind, flags, stream) + payload


def counter_value(gateway: Gateway, name: str) -> int:
    """Return the value of a counter metric."""
    for line in gateway.internal("/metrics")[1].decode().splitlines():
        if line.startswith(f"{name} "):
            return int(float(line.partition(" ")[2]))
    raise AssertionError(name)


@pytest.mark.smoke
def test_concurrent_streams(gateway: Gateway, make_host: MakeHost) -> None:
    """Each of 100 streams on one connection gets its own response."""
    host = make_host()
    with Http2Client(gateway, host.hostname) as client:
        client.receive_until(lambda: client.h2.remote_settings.max_concurrent_streams < 1 << 20)
        assert client.h2.remote_settings.max_concurrent_streams >= 100
        sent = {
            client.request(f"/{n}", "GET", ("cookie", "a=1"), ("cookie", "b=2")) for n in range(100)
        }
        bodies = {client.read_response(number).body.decode() for number in sent}
    assert len(bodies) == 100
    assert all(request.header("cookie") == "a=1; b=2" for request in host.upstream.requests)


def test_uploads_and_trailers(gateway: Gateway, make_host: MakeHost) -> None:
    """A body of unknown length reaches the host chunked and with its trailers, and the host's
    trailers reach the client.
    """

    def behavior(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        connection.send(
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: X-Sum\r\n\r\n"
            b"3\r\nabc\r\n0\r\nX-Sum: 7\r\n\r\n"
        )

    host = make_host(per_request(behavior))
    body = os.urandom(3_000_000)
    with Http2Client(gateway, host.hostname) as client:
        number = client.request("/", "POST", ("te", "trailers"), body=body, end=False)
        client.h2.send_headers(number, [("x-kept", "yes")], end_stream=True)
        client.flush()
        answer = client.read_response(number)
    assert (answer.status, bytes(answer.body), answer.trailers) == (200, b"abc", [(b"x-sum", b"7")])
    (request,) = host.upstream.requests
    assert (request.body, request.trailers) == (body, [(b"x-kept", b"yes")])


def test_early_hints_and_continue(gateway: Gateway, make_host: MakeHost) -> None:
    """103 is forwarded over HTTP/2, and 100 is sent to clients that expect it."""

    def behavior(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 100 Continue\r\n\r\n")
        connection.read_body(request)
        connection.send(b"HTTP/1.1 103 Early Hints\r\nLink: </a.css>; rel=preload\r\n\r\n")
        connection.reply()

    host = make_host(per_request(behavior))
    with Http2Client(gateway, host.hostname) as client:
        number = client.request("/", "POST", ("expect", "100-continue"), end=False)
        client.receive_until(lambda: client.streams[number].interim)
        client.send(number, b"abc")
        answer = client.read_response(number)
    assert [dict(fields)[b":status"] for fields in answer.interim] == [b"100", b"103"]
    assert answer.status == 200


def test_early_response_is_delivered_in_full(gateway: Gateway, make_host: MakeHost) -> None:
    """An early response is delivered in full before the client is asked to stop uploading."""

    def behavior(connection: Connection, request: Request) -> None:
        connection.reply(b"x" * 100_000, "413 Content Too Large", "Connection: close")
        connection.wait_closed()  # closing with unread data would discard the response

    host = make_host(per_request(behavior))
    with Http2Client(gateway, host.hostname) as client:
        number = client.request("/", "POST", end=False)
        client.send(number, bytes(100_000), end=False)
        client.receive_until(lambda: client.streams[number].reset is not None)
        answer = client.streams[number]
        assert (answer.status, len(answer.body), answer.reset) == (413, 100_000, 0)
        assert client.read_response(client.request("/")).status == 413


def test_oversized_headers_fail_only_their_stream(gateway: Gateway, make_host: MakeHost) -> None:
    """The stream gets a 431, while the connection and its other streams are unaffected."""
    host = make_host()
    with Http2Client(gateway, host.hostname) as client:
        large = client.request("/", "GET", *((f"x-{n}", "y" * 4_000) for n in range(6)))
        many = client.request("/", "GET", *((f"x-{n}", "y") for n in range(200)))
        good = client.request("/")
        assert [client.read_response(n).status for n in (large, many, good)] == [431, 431, 200]


def test_zero_content_length_is_verified_at_end_of_stream(
    gateway: Gateway, make_host: MakeHost
) -> None:
    """A malformed request never reaches the host as a shorter but complete request."""
    host = make_host()
    with Http2Client(gateway, host.hostname) as client:
        wrong = client.request("/", "POST", ("content-length", "0"), end=False)
        client.send(wrong, b"more")
        right = client.request("/", "POST", ("content-length", "0"), end=False)
        client.send(right, b"")
        assert client.read_response(right).status == 200
        assert client.read_response(wrong).reset == 1
    assert len(host.upstream.requests) == 1


def test_host_header_must_match_authority(gateway: Gateway, make_host: MakeHost) -> None:
    """A Host header that differs from `:authority` is ambiguous and is rejected."""
    host = make_host()
    with Http2Client(gateway, host.hostname) as client:
        mismatched = client.request("/", "GET", ("host", f"other.{BASE_DOMAIN}"))
        same = client.request("/", "GET", ("host", host.hostname.upper()))
        assert [client.read_response(mismatched).status, client.read_response(same).status] == [
            400,
            200,
        ]


def test_a_reset_cancels_the_hosts_work(gateway: Gateway, make_host: MakeHost) -> None:
    """Resetting a stream cancels its request, and an immediate reset causes no work."""
    ended = threading.Event()

    def behavior(connection: Connection, request: Request) -> None:
        if connection.wait_closed():
            ended.set()

    host = make_host(per_request(behavior))
    with Http2Client(gateway, host.hostname) as client:
        number = client.request("/")
        wait_until(lambda: host.upstream.requests)
        client.h2.reset_stream(number, 8)
        client.flush()
        assert ended.wait(20)
        number = client.h2.get_next_available_stream_id()
        head = [
            (":method", "GET"),
            (":scheme", "http"),
            (":path", "/"),
            (":authority", host.hostname),
        ]
        client.h2.send_headers(number, head, end_stream=True)
        client.h2.reset_stream(number, 8)
        client.flush()
        assert (
            client.read_response(client.request("/", hostname=f"nobody.{BASE_DOMAIN}")).status
            == 404
        )
    assert len(host.upstream.requests) == 1


def test_connection_window_is_restored_after_resets(gateway: Gateway, make_host: MakeHost) -> None:
    """Data for closed streams is credited back, or the connection window would run out."""

    def behavior(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        connection.reply()

    host = make_host(per_request(behavior))
    with Http2Client(gateway, host.hostname) as client:
        for _ in range(24):
            number = client.request("/", "POST", body=bytes(100_000), end=False)
            client.h2.reset_stream(number, 8)
            client.flush()
        number = client.request("/", "POST", body=bytes(2_000_000))
        assert client.read_response(number).status == 200


def test_upload_window_grows(gateway: Gateway, make_host: MakeHost) -> None:
    """A long round-trip time does not limit uploads, and finished uploads release their
    window.
    """

    def discard(connection: Connection, request: Request) -> None:
        while True:
            connection.buffer.clear()
            connection.receive()

    host = make_host(per_request(discard))
    with Http2Client(gateway, host.hostname) as client:
        # Together, these windows grow by more than the per-address limit.
        for _ in range(12):
            number = client.request("/", "POST", end=False)
            sent = 0
            while client.h2.local_flow_control_window(number) <= 2 << 20:
                assert sent < 200_000_000
                client.send(number, bytes(65_536), end=False)
                sent += 65_536
                while client.connection.readable(0.001):
                    assert client.receive()
            assert client.h2.local_flow_control_window(number) <= 4 << 20
            client.h2.reset_stream(number, 8)


def test_stalled_upload_is_not_buffered(gateway: Gateway, make_host: MakeHost) -> None:
    """While the host is not reading, the stream's window closes and other streams continue."""
    release = threading.Event()

    def behavior(connection: Connection, request: Request) -> None:
        if request.method == "POST":
            release.wait(30)
            connection.read_body(request)
        connection.reply()

    host = make_host(per_request(behavior), small_buffers=True)
    with Http2Client(gateway, host.hostname) as client:
        number = client.request("/", "POST", end=False)
        sent = 0
        while client.h2.local_flow_control_window(number) > 0 and sent < 50_000_000:
            size = min(client.h2.local_flow_control_window(number), 16_384)
            client.h2.send_data(number, bytes(size))
            client.flush()
            sent += size
            if client.h2.local_flow_control_window(number) == 0:
                # The window reopens a few more times until the kernel's socket buffers are full.
                client.connection.readable(0.5) and client.receive()
        assert sent < 50_000_000
        assert client.read_response(client.request("/")).status == 200
        release.set()
        client.send(number, b"end")
        assert client.read_response(number).status == 200
    assert len(host.upstream.requests[0].body) == sent + 3


def test_unread_response_applies_backpressure_to_host(
    gateway: Gateway, make_host: MakeHost
) -> None:
    """The gateway buffers only a small part of a response that the client is not reading."""
    sent = []

    def behavior(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 100000000\r\n\r\n")
        for _ in range(1_000):
            connection.send(bytes(100_000))
            sent.append(100_000)

    host = make_host(per_request(behavior))
    with Http2Client(gateway, host.hostname, reads=False) as client:
        number = client.request("/")
        client.receive_until(lambda: len(client.streams[number].body) >= 65_535)
        before = -1
        while before != len(sent):
            before = len(sent)
            time.sleep(0.5)
        assert sum(sent) < 50_000_000
        client.reads = True
        client.h2.increment_flow_control_window(1 << 30)
        client.h2.increment_flow_control_window(1 << 30, number)
        client.flush()
        assert len(client.read_response(number).body) == 100_000_000


@pytest.mark.parametrize(
    "flood",
    [
        frame(6, 0, 0, bytes(8)),
        frame(4, 0, 0, struct.pack(">HI", 4, 65_535)),
        frame(8, 0, 0, struct.pack(">I", 1)),
    ],
    ids=["ping", "settings", "window"],
)
def test_control_frames_are_limited(gateway: Gateway, make_host: MakeHost, flood: bytes) -> None:
    """A client that floods control frames is disconnected, and other clients
    are unaffected.
    """
    host = make_host()
    floods = counter_value(gateway, "smartgw_http2_floods_total")
    with (
        Http2Client(gateway, host.hostname) as other,
        Http2Client(gateway, host.hostname) as client,
    ):
        assert client.read_response(client.request("/")).status == 200
        for _ in range(50):
            try:
                client.connection.send(flood * 100)
            except OSError:
                break
            while client.connection.readable(0) and client.connection.receive():
                client.connection.buffer.clear()
        assert client.connection.closed()
        assert other.read_response(other.request("/")).status == 200
    assert counter_value(gateway, "smartgw_http2_floods_total") == floods + 1


@pytest.mark.parametrize("flood", [0, 2_000], ids=["silent", "flood"])
def test_client_that_never_reads_is_disconnected(
    cluster: Cluster, make_host: MakeHost, flood: int
) -> None:
    """A client that never reads cannot hold a connection past the timeouts, even one
    that the gateway is already closing.
    """
    gateway = cluster.gateway(
        {"timeouts": {"keepalive": 1.0, "request_body_idle": 0.5, "response_body_idle": 1.0}}
    )

    def behavior(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 100000000\r\n\r\n")
        for _ in range(1_000):
            connection.send(bytes(100_000))

    host = make_host(per_request(behavior))
    try:
        with Http2Client(gateway, host.hostname, reads=False) as client:
            number = client.request("/")
            client.receive_until(lambda: client.streams[number].body)
            client.h2.increment_flow_control_window(1 << 30)
            client.h2.increment_flow_control_window(1 << 30, number)
            client.flush()
            wait_until(lambda: _unsent_bytes(gateway))
            assert counter_value(gateway, "smartgw_connections") == 1
            client.connection.send(frame(6, 0, 0, bytes(8)) * flood)
            wait_until(lambda: not counter_value(gateway, "smartgw_connections"))
    finally:
        gateway.stop()


def test_response_for_closing_connection_causes_no_error(
    gateway: Gateway, make_host: MakeHost
) -> None:
    """A response that arrives while its connection is closing causes no error."""
    release = threading.Event()

    def behavior(connection: Connection, request: Request) -> None:
        if request.raw_target == b"/late":
            release.wait(30)
            connection.reply()
        else:
            connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 100000000\r\n\r\n")
            for _ in range(1_000):
                connection.send(bytes(100_000))

    host = make_host(per_request(behavior))
    floods = counter_value(gateway, "smartgw_http2_floods_total")
    with Http2Client(gateway, host.hostname, reads=False) as client:
        client.request("/late")
        number = client.request("/")
        client.receive_until(lambda: client.streams[number].body)
        client.h2.increment_flow_control_window(1 << 30)
        client.h2.increment_flow_control_window(1 << 30, number)
        client.flush()
        wait_until(lambda: _unsent_bytes(gateway))
        # The data sent so far allows nearly 1,000 PINGs, and another 1,000 stay below the flood
        # limit.
        client.connection.send(frame(6, 0, 0, bytes(8)) * 4_000)
        wait_until(lambda: counter_value(gateway, "smartgw_http2_floods_total") > floods)
        release.set()
        wait_until(lambda: not counter_value(gateway, "smartgw_requests_in_flight"))
    assert "internal gateway error" not in gateway.log()


def _unsent_bytes(gateway: Gateway) -> int:
    """Return the number of bytes in the kernel's send queues for the gateway's clients."""
    lines = Path("/proc/net/tcp").read_text().splitlines()[1:]
    rows = [line.split() for line in lines]
    return sum(int(row[4][:8], 16) for row in rows if row[1].endswith(f":{gateway.port:04X}"))


def test_drain_closes_connections_gracefully(
    cluster: Cluster, start_any_host: StartAnyHost
) -> None:
    """The gateway sends GOAWAY, completes in-flight streams and then closes
    the connection.
    """
    gateway = cluster.gateway({"processes": {"shutdown_delay": 0.1, "drain_timeout": 10.0}})
    release = threading.Event()

    def behavior(connection: Connection, request: Request) -> None:
        release.wait(30)
        connection.reply()

    host = start_any_host(gateway, per_request(behavior))
    try:
        with Http2Client(gateway, host.hostname) as client:
            number = client.request("/")
            wait_until(lambda: host.upstream.requests)
            assert gateway.internal("/api/v3/drain", "POST", {"undo": False})[0] in (200, 202)
            client.receive_until(lambda: client.goaway is not None)
            release.set()
            assert client.read_response(number).status == 200
            assert client.connection.closed()
            assert client.goaway == 0
    finally:
        gateway.stop()


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_httpx_loses_no_request_to_a_draining_gateway(
    cluster: Cluster, make_host: MakeHost, tmp_path: Path, scheme: str
) -> None:
    https_port, https = https_settings(tmp_path)
    gateway = cluster.gateway({**https, "processes": {"shutdown_delay": 60.0}})

    def behavior(connection: Connection, request: Request) -> None:
        connection.reply(connection.read_body(request).body)

    host = make_host(per_request(behavior))
    url = f"{scheme}://127.0.0.1:{https_port if scheme == 'https' else gateway.port}/"
    bodies = [b"x" * size for size in (0, 10, 10, 5_000, 40_000, 10)]
    client = httpx.Client(
        http1=False, http2=True, verify=client_context(), headers={"Host": host.hostname}
    )
    try:
        with client:
            assert gateway.internal("/api/v3/drain", "POST", {"undo": False})[0] in (200, 202)
            sni = {"sni_hostname": host.hostname}
            responses = [client.post(url, content=body, extensions=sni) for body in bodies]
        assert [response.content for response in responses] == bodies
        # Each request has opened a new connection.
        assert [response.extensions["stream_id"] for response in responses] == [1] * len(bodies)
    finally:
        gateway.stop()


@contextlib.contextmanager
def client_with_unread_goaway(cluster: Cluster, make_host: MakeHost) -> Iterator[Http2Client]:
    """A client of a draining gateway, with a GOAWAY and then a PING in its receive buffer."""
    gateway = cluster.gateway({"processes": {"shutdown_delay": 0.1, "drain_timeout": 10.0}})
    host = make_host()
    try:
        with Http2Client(gateway, host.hostname) as client:
            assert client.read_response(client.request("/")).status == 200
            assert gateway.internal("/api/v3/drain", "POST", {"undo": False})[0] in (200, 202)
            client.request("/")
            while frame(6, 0, 0, bytes(8))[:9] not in client.connection.buffer:
                assert client.connection.receive(), "closed without waiting for the client"
            yield client
    finally:
        gateway.stop()


def test_a_write_is_served_until_the_client_has_read_the_goaway(
    cluster: Cluster, make_host: MakeHost
) -> None:
    """On a slow or lossy link, a client sends requests long after the gateway's first GOAWAY."""
    with client_with_unread_goaway(cluster, make_host) as client:
        assert client.read_response(client.request("/", "POST", body=b"order")).status == 200
        assert client.goaway is not None


def test_a_client_may_answer_the_last_ping_and_leave_in_one_packet(
    cluster: Cluster, make_host: MakeHost
) -> None:
    with client_with_unread_goaway(cluster, make_host) as client:
        client.connection.send(frame(6, 1, 0, b"goodbye!") + frame(7, 0, 0, bytes(8)))
        client.receive_until(lambda: False)
        assert client.connection.closed()


def test_frequent_window_updates_are_not_a_flood(gateway: Gateway, make_host: MakeHost) -> None:
    """A WINDOW_UPDATE or PING for every small event is not treated as a flood."""
    events = 3_000

    def behavior(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
        for _ in range(events):
            connection.send(b"1\r\nx\r\n")
            time.sleep(0.0005)
        connection.send(b"0\r\n\r\n")

    host = make_host(per_request(behavior))
    with Http2Client(gateway, host.hostname) as client:
        stream = client.streams[client.request("/")]
        seen = 0
        while not stream.ended and client.receive():
            new_parts, seen = stream.data_frames - seen, stream.data_frames
            windows = frame(8, 0, 0, struct.pack(">I", 1)) * 2
            client.connection.send((windows + frame(6, 0, 0, bytes(8))) * new_parts)
        assert len(stream.body) == events


def test_websocket_on_a_stream(gateway: Gateway, make_host: MakeHost) -> None:
    """RFC 8441; the host sees a regular handshake, and the gateway validates its
    accept key.
    """

    def echo(connection: Connection, request: Request) -> None:
        accept_websocket(connection, request)
        while True:
            if not connection.buffer:
                connection.receive()
            connection.send(connection.read_exactly(len(connection.buffer)))

    host = make_host(per_request(echo))
    sent = os.urandom(1_000_000)
    with Http2Client(gateway, host.hostname) as client:
        client.receive_until(lambda: client.h2.remote_settings.enable_connect_protocol)
        fields = ((":protocol", "websocket"), ("sec-websocket-version", "13"))
        number = client.request("/chat", "CONNECT", *fields, end=False)
        stream = client.streams[number]
        client.receive_until(lambda: stream.status)
        assert stream.status == 200
        assert not stream.header("sec-websocket-accept")
        client.send(number, sent, end=False)
        client.receive_until(lambda: len(stream.body) == len(sent))
        assert bytes(stream.body) == sent
        assert (
            client.read_response(client.request("/", hostname=f"nobody.{BASE_DOMAIN}")).status
            == 404
        )
        client.h2.end_stream(number)
        client.flush()
        client.receive_until(lambda: stream.ended)
    (request,) = host.upstream.requests
    assert (request.method, request.raw_target) == ("GET", b"/chat")
    assert len(base64.b64decode(request.header("sec-websocket-key"))) == 16


def test_host_without_websocket_support_is_an_error(gateway: Gateway, make_host: MakeHost) -> None:
    """A 200 instead of a 101 is an error, because the client would interpret it as an open
    WebSocket (RFC 8441 5).
    """
    host = make_host()
    with Http2Client(gateway, host.hostname) as client:
        fields = ((":protocol", "websocket"), ("sec-websocket-version", "13"))
        number = client.request("/", "CONNECT", *fields, end=False)
        assert client.read_response(number).status == 502
        assert client.read_response(client.request("/")).status == 200


def test_incomplete_header_block_times_out(cluster: Cluster, make_host: MakeHost) -> None:
    """The connection is closed if a header block is not completed in time, regardless of
    other requests on it.
    """
    gateway = cluster.gateway({"timeouts": {"request_headers": 0.5}})
    host = make_host()
    try:
        with Http2Client(gateway, host.hostname) as client:
            assert client.read_response(client.request("/")).status == 200
            client.connection.send(frame(6, 0, 0, bytes(8)) + frame(1, 0, 3, b"\x82"))
            client.receive_until(lambda: client.goaway is not None)
            assert client.connection.closed()
    finally:
        gateway.stop()


def test_fragmented_preface_is_accepted(gateway: Gateway, make_host: MakeHost) -> None:
    """Cleartext HTTP/2 is detected by its preface, even if the preface is fragmented."""
    host = make_host()
    with gateway.downstream() as client:
        for part in (b"PRI * HTTP/2.0\r\n\r\n", b"SM\r\n\r\n", frame(4, 0, 0)):
            client.send(part)
            time.sleep(0.1)
        assert client.receive()
        assert client.buffer[3] == 4
    with gateway.downstream() as client:
        client.send(b"PRI * HTTP/2.0\r\n\r\n")
        assert client.read_response().status == 408
    assert host


def test_no_request_smuggling_through_upgrade(gateway: Gateway, make_host: MakeHost) -> None:
    """Data sent before a WebSocket is open must not start a request at the host, because
    another client would receive the response.
    """

    def behavior(connection: Connection, request: Request) -> None:
        time.sleep(0.2)
        connection.reply(request.raw_target)

    host = make_host(per_request(behavior))
    fields = ((":protocol", "websocket"), ("sec-websocket-version", "13"))
    smuggled = f"GET /smuggled HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n"
    with Http2Client(gateway, host.hostname) as client:
        number = client.request("/chat", "CONNECT", *fields, body=smuggled.encode())
        assert client.read_response(number).status == 400
    assert gateway.request(host.hostname, "/next").body == b"/next"
    assert b"/smuggled" not in [request.raw_target for request in host.upstream.requests]


@pytest.fixture(scope="module")
def limited_gateway(cluster: Cluster) -> Iterator[Gateway]:
    """A gateway with low per-address limits."""
    # An address may buffer a quarter of the memory. Together with the idle process's 110 MiB, that
    # must stay well below 80%, where the last resort would close the connection first.
    instance = cluster.gateway(
        {"limits": {"memory_mib": whole_gateway(320), "connections_per_address": 8}}
    )
    yield instance
    instance.stop()


def leave_responses_unread(client: Http2Client, bytes_to_read: int) -> bool:
    """Request 120 responses and read only `bytes_to_read` bytes of each.

    Returns whether the connection survived.
    """
    client.h2.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: bytes_to_read})
    client.h2.increment_flow_control_window(1 << 30)
    with contextlib.suppress(OSError):
        for _ in range(120):
            stream = client.streams[client.request()]
            while not (stream.status and len(stream.body) == bytes_to_read) and client.receive():
                pass
    return not client.connection.ended


@pytest.mark.parametrize("bytes_to_read", [0, 249_999])
def test_unread_responses_are_limited(
    limited_gateway: Gateway, make_host: MakeHost, bytes_to_read: int
) -> None:
    """Without a limit, a few KiB of requests could pin 30 MiB per connection, even if the
    client leaves only the last byte of each response unread.
    """
    host = make_host(per_request(lambda connection, _: connection.reply(bytes(250_000))))
    floods = counter_value(limited_gateway, "smartgw_http2_floods_total")

    clients: list[Http2Client] = []

    def new_client() -> Http2Client:
        clients.append(Http2Client(limited_gateway, host.hostname, reads=False))
        return stack.enter_context(clients[-1])

    def is_each_closed_connection_counted() -> bool:
        closed = len(clients) - counter_value(limited_gateway, "smartgw_connections")
        return counter_value(limited_gateway, "smartgw_http2_floods_total") == floods + closed

    with contextlib.ExitStack() as stack:
        assert leave_responses_unread(new_client(), bytes_to_read)
        assert not all(leave_responses_unread(new_client(), bytes_to_read) for _ in range(7))
        # A connection that is closed after its last read seems to survive, so two can be closed.
        wait_until(is_each_closed_connection_counted)
        assert counter_value(limited_gateway, "smartgw_connections") > 0
    wait_until(lambda: not counter_value(limited_gateway, "smartgw_connections"))


def test_unread_responses_are_freed_when_connection_closes(
    fresh_gateway: Gateway, make_host: MakeHost
) -> None:
    """Unread responses are freed when the connection closes, without garbage collection."""
    gateway = fresh_gateway

    def behavior(connection: Connection, request: Request) -> None:
        if request.raw_target == b"/":
            connection.reply(bytes(1_000_000))
        else:
            accept_websocket(connection, request)
            connection.wait_closed()
            raise EOFError

    host = make_host(per_request(behavior))
    fields = ((":protocol", "websocket"), ("sec-websocket-version", "13"))
    sizes = []
    for _ in range(4):
        with Http2Client(gateway, host.hostname, reads=False) as client:
            client.request("/socket", "CONNECT", *fields, end=False)
            client.request("/", "POST", ("content-length", "0"), end=False)
            assert leave_responses_unread(client, 0)
            assert client.streams[1].status == 200
        wait_until(lambda: not counter_value(gateway, "smartgw_connections"))
        sizes.append(gateway.rss())
    assert sizes[-1] - sizes[0] < 35 << 20


def test_websockets_count_as_connections(limited_gateway: Gateway, make_host: MakeHost) -> None:
    """Each WebSocket occupies a host connection but is not an in-flight request."""

    def behavior(connection: Connection, request: Request) -> None:
        if request.raw_target == b"/no":
            connection.reply(b"", "403 Forbidden")
        else:
            accept_websocket(connection, request)
            connection.wait_closed()
            raise EOFError

    def status(target: str = "/") -> int:
        fields = ((":protocol", "websocket"), ("sec-websocket-version", "13"))
        stream = client.streams[client.request(target, "CONNECT", *fields, end=False)]
        client.receive_until(lambda: stream.status)
        return stream.status

    host = make_host(per_request(behavior))
    with Http2Client(limited_gateway, host.hostname) as client:
        assert [status() for _ in range(8)] == [200] * 7 + [503]
        client.h2.reset_stream(1, 8)
        assert [status("/no"), status("/no"), status(), status()] == [403, 403, 200, 503]
    wait_until(lambda: not counter_value(limited_gateway, "smartgw_connections"))


def test_half_closed_websocket_delivers_its_last_bytes(
    gateway: Gateway, make_host: MakeHost
) -> None:
    """Data that arrives together with the end of the stream still reaches the host."""
    received: list[bytes] = []

    def close_first(connection: Connection, request: Request) -> None:
        accept_websocket(connection, request)
        connection.socket.shutdown(socket.SHUT_WR)
        with connection.socket.makefile("rb") as reader:
            received.append(reader.read())

    host = make_host(per_request(close_first))
    with Http2Client(gateway, host.hostname) as client:
        fields = ((":protocol", "websocket"), ("sec-websocket-version", "13"))
        number = client.request("/chat", "CONNECT", *fields, end=False)
        client.receive_until(lambda: client.streams[number].ended)
        client.h2.send_data(number, b"good")
        client.h2.send_data(number, b"bye", end_stream=True)
        client.flush()
        wait_until(lambda: received)
    assert received == [b"goodbye"]
