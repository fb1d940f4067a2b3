"""HTTP/2 to hosts: how the gateway handles valid and invalid frames."""

import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import h2.events as ev
import h2.settings
import pytest
from hpack import NeverIndexedHeaderTuple

from smartgw_hosts.token_bucket import TokenBucket
from tests.support.apps.upstreams import HANDSHAKE, serve
from tests.support.clients.http2 import Http2Client
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, MakeHost, wait_until
from tests.support.gateways.generations import metric
from tests.support.hosts.http2_hosts import Http2HostConnection, http2_script
from tests.support.processes.servers import WAIT_TIMEOUT

_REFUSED, _CANCEL = 7, 8


def test_unprocessed_request_is_retried(gateway: Gateway, make_host: MakeHost) -> None:
    """A write is retried once after REFUSED_STREAM or a GOAWAY that excludes it, but not
    after any other reset.
    """
    attempts: Counter[bytes] = Counter()
    bodies: dict[int, bytes] = {}
    paths: dict[int, bytes] = {}

    def behavior(host: Http2HostConnection, event: ev.Event) -> None:
        if isinstance(event, ev.RequestReceived):
            paths[event.stream_id] = dict(event.headers)[b":path"]
            bodies[event.stream_id] = b""
        elif isinstance(event, ev.DataReceived):
            bodies[event.stream_id] += event.data
        elif isinstance(event, ev.StreamEnded):
            number = event.stream_id
            path = paths[number]
            attempts[path] += 1
            if path == b"/reset" or (path == b"/refused" and attempts[path] == 1):
                host.h2.reset_stream(number, _REFUSED if path == b"/refused" else _CANCEL)
            elif path == b"/goaway" and attempts[path] == 1:
                host.h2.close_connection(last_stream_id=number - 2)
                host.flush()
                raise EOFError
            else:
                host.respond(number, bodies[number])
        host.flush()

    host = make_host(http2_script(behavior), http2=True)
    for path in ("/refused", "/goaway"):
        answer = gateway.request(host.hostname, path, "POST", body=b"once")
        assert (answer.status, answer.body) == (200, b"once")
    answer = gateway.request(host.hostname, "/reset", "POST", body=b"once")
    assert (answer.status, answer.header("x-smartgw-request-sent")) == (502, "full")
    assert attempts == {b"/refused": 2, b"/goaway": 2, b"/reset": 1}


def test_a_large_refused_request_is_safe_to_retry(gateway: Gateway, make_host: MakeHost) -> None:
    """The body is no longer buffered, so the client learns that nothing was processed."""

    def behavior(host: Http2HostConnection, event: ev.Event) -> None:
        if isinstance(event, ev.RequestReceived):
            errors[event.stream_id] = int(dict(event.headers)[b":path"][1:])
        elif isinstance(event, ev.DataReceived):
            host.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        elif isinstance(event, ev.StreamEnded):
            host.h2.reset_stream(event.stream_id, errors[event.stream_id])
        host.flush()

    errors: dict[int, int] = {}
    body = bytes(200_000)
    host = make_host(http2_script(behavior), http2=True)
    answer = gateway.request(host.hostname, f"/{_REFUSED}", "POST", body=body)
    assert (answer.status, answer.header("x-smartgw-request-sent")) == (502, "none")
    with Http2Client(gateway, host.hostname) as client:
        refused = client.read_response(client.request(f"/{_REFUSED}", "POST", body=body))
        started = client.read_response(client.request(f"/{_CANCEL}", "POST", body=body))
    assert (refused.status, refused.reset) == (0, _REFUSED)
    assert (started.status, started.header("x-smartgw-request-sent")) == (502, "full")


def test_unsent_request_is_retried(gateway: Gateway, make_host: MakeHost) -> None:
    """A write queued on a congested connection moves to another connection if the first
    breaks.
    """
    broken, attempts = threading.Event(), Counter[bytes]()

    def behavior(host: Http2HostConnection, event: ev.Event) -> None:
        if isinstance(event, ev.RequestReceived):
            path = dict(event.headers)[b":path"]
            attempts[path] += 1
            if path == b"/big":
                host.h2.increment_flow_control_window(1 << 30)
                host.flush()
                assert broken.wait(WAIT_TIMEOUT)
                host.connection.reset()
                raise EOFError
        elif isinstance(event, ev.StreamEnded):
            host.respond(event.stream_id)

    def in_flight() -> bool:
        return metric(gateway, "smartgw_requests_in_flight") == 2

    windows = {h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 1 << 30}
    host = make_host(http2_script(behavior, windows), http2=True)
    with gateway.downstream(timeout=0.5) as big, ThreadPoolExecutor(1) as clients:
        head = f"POST /big HTTP/1.1\r\nHost: {host.hostname}\r\nContent-Length: {1 << 30}\r\n\r\n"
        big.send(head.encode())
        with pytest.raises(TimeoutError):
            big.send(bytes(1 << 26))
        small = clients.submit(gateway.request, host.hostname, "/small", "POST", body=b"once")
        wait_until(in_flight)
        broken.set()
        assert small.result().status == 200
        big.socket.settimeout(WAIT_TIMEOUT)
        answer = big.read_response("POST")
        assert (answer.status, answer.header("x-smartgw-request-sent")) == (502, "partial")
    assert attempts == {b"/big": 1, b"/small": 1}


def test_interim_responses_and_trailers_are_forwarded(
    gateway: Gateway, make_host: MakeHost
) -> None:
    """HTTP/1.1 and HTTP/2 clients both receive interim responses and trailers."""

    def behavior(host: Http2HostConnection, event: ev.Event) -> None:
        if isinstance(event, ev.StreamEnded):
            number = event.stream_id
            host.h2.send_headers(number, [(":status", "103"), ("link", "</a.css>")])
            host.h2.send_headers(number, [(":status", "200")])
            host.h2.send_data(number, b"abc")
            host.h2.send_headers(number, [("x-sum", "7")], end_stream=True)
            host.flush()

    host = make_host(http2_script(behavior), http2=True)
    old = gateway.request(host.hostname, "/", "GET", "TE: trailers", "Connection: TE")
    assert (old.status, old.body, old.trailers) == (200, b"abc", [(b"x-sum", b"7")])
    with Http2Client(gateway, host.hostname) as client:
        new = client.read_response(client.request("/", "GET", ("te", "trailers")))
    assert (new.status, bytes(new.body), new.trailers) == (200, b"abc", [(b"x-sum", b"7")])
    assert [dict(fields)[b"link"] for fields in new.interim] == [b"</a.css>"]


@pytest.mark.parametrize(
    ("parts", "end", "complete"),
    [
        ([b"abcd"], "data", True),
        ([b"ab", b"", b"cd"], "data", True),
        ([b"abcd"], "trailers", True),
        ([b"ab"], "data", False),
        ([b"abcdef"], "data", False),
        ([], "trailers", False),
        ([], "reset", False),
    ],
)
def test_response_received_in_a_single_read(
    gateway: Gateway, make_host: MakeHost, parts: list[bytes], end: str, complete: bool
) -> None:
    """The response is forwarded in full, and the client can detect a length mismatch."""

    def behavior(host: Http2HostConnection, event: ev.Event) -> None:
        if isinstance(event, ev.StreamEnded):
            number = event.stream_id
            host.h2.send_headers(number, [(":status", "200"), ("content-length", "4")])
            for position, part in enumerate(parts, 1):
                host.h2.send_data(number, part, end_stream=end == "data" and position == len(parts))
            if end == "trailers":
                host.h2.send_headers(number, [("x-sum", "4")], end_stream=True)
            elif end == "reset":
                host.h2.reset_stream(number, _CANCEL)
        host.flush()

    host = make_host(http2_script(behavior), http2=True)
    answer = gateway.request(host.hostname, "/", "POST", body=b"once")
    assert (answer.status == 200 and answer.complete) == complete
    assert (answer.body == b"abcd") == complete


def test_never_indexed_flag_is_preserved(gateway: Gateway, make_host: MakeHost) -> None:
    """A never-indexed header stays never-indexed in both directions (RFC 7541 7.1.3)."""
    received: list[Any] = []

    def behavior(host: Http2HostConnection, event: ev.Event) -> None:
        if isinstance(event, ev.RequestReceived):
            received.extend(event.headers)
            cookie: Any = NeverIndexedHeaderTuple("set-cookie", "a=b; Domain=example.test")
            host.respond(event.stream_id, headers=[cookie, ("x-plain", "1")])

    def never_indexed_names(fields: Iterable[Any]) -> list[bytes]:
        # Per-request gateway headers are not indexed either, as they would only evict useful
        # entries.
        gateway_headers = b"x-request-id", b"x-ratelimit-remaining", b"ratelimit"
        return [
            field[0] for field in fields if not field.indexable and field[0] not in gateway_headers
        ]

    host = make_host(http2_script(behavior), http2=True)
    # First send the same header without the flag, so that the cached entry is indexable.
    sensitive_header: Any = NeverIndexedHeaderTuple("x-key", "abc")
    for field in (("x-key", "abc"), sensitive_header):
        with Http2Client(gateway, host.hostname) as client:
            answer = client.read_response(client.request("/", "GET", field))
    assert never_indexed_names(received) == [b"x-key"]
    assert never_indexed_names(answer.headers) == [b"set-cookie"]


def test_stalled_stream_does_not_block_others(gateway: Gateway, make_host: MakeHost) -> None:
    """A stalled client or host does not block other streams on the connection, and the
    gateway buffers little data.
    """
    remaining: dict[int, int] = {}
    sent: Counter[int] = Counter()

    def behavior(host: Http2HostConnection, event: ev.Event) -> None:
        if isinstance(event, ev.RequestReceived):
            fields = dict(event.headers)
            if fields[b":path"] == b"/endless":
                host.h2.send_headers(event.stream_id, [(":status", "200")])
                remaining[event.stream_id] = 100_000_000
            elif fields[b":method"] == b"GET":
                host.respond(event.stream_id)
        for number in remaining:
            while (size := min(host.h2.local_flow_control_window(number), 16_384)) > 0:
                host.h2.send_data(number, bytes(size))
                sent[number] += size
        host.flush()

    host = make_host(http2_script(behavior), http2=True)
    with Http2Client(gateway, host.hostname, reads=False) as client:
        for _ in range(8):
            client.request("/endless")
        client.receive_until(
            lambda: sum(len(stream.body) for stream in client.streams.values()) >= 65_535
        )
        upload = client.request("/", "POST", end=False)
        while (size := min(client.h2.local_flow_control_window(upload), 16_384)) > 0:
            client.h2.send_data(upload, bytes(size))
            client.flush()
            if client.h2.local_flow_control_window(upload) == 0:
                client.connection.readable(0.5) and client.receive()
        assert gateway.request(host.hostname, "/").body == b"ok"
    assert host.upstream.accepted <= 3
    assert max(sent.values()) < 2_000_000


def test_response_window_grows(gateway: Gateway, make_host: MakeHost) -> None:
    """A long round-trip time to the host does not limit a download."""
    windows: list[int] = []
    ended = threading.Event()

    def behavior(host: Http2HostConnection, event: ev.Event) -> None:
        if isinstance(event, ev.RequestReceived):
            host.h2.send_headers(1, [(":status", "200")])
        elif not isinstance(event, ev.WindowUpdated) or event.stream_id != 1 or ended.is_set():
            return
        window = host.h2.local_flow_control_window(1)
        windows.append(window)
        if window > 262_144 or len(windows) > 200:
            host.h2.end_stream(1)
            ended.set()
        else:
            for start in range(0, window, 16_384):
                host.h2.send_data(1, bytes(min(16_384, window - start)))
        host.flush()

    host = make_host(http2_script(behavior), http2=True)
    assert gateway.request(host.hostname).status == 200
    assert windows[0] == 262_144 < windows[-1]


def test_revoking_an_app_closes_only_its_streams(
    gateway: Gateway, cluster: Cluster, make_host: MakeHost
) -> None:
    """The app's streams are closed, while the host's other app keeps using the connection."""

    def behavior(host: Http2HostConnection, event: ev.Event) -> None:
        if isinstance(event, ev.RequestReceived):
            host.h2.send_headers(event.stream_id, [(":status", "200")])
            host.flush()

    apps = cluster.new_app(), cluster.new_app()
    host = make_host(http2_script(behavior), app=apps, http2=True)
    with Http2Client(gateway, host.hostname) as client:
        retained, removed = (
            client.streams[client.request(hostname=f"{app}.{BASE_DOMAIN}")] for app in apps
        )
        client.receive_until(lambda: retained.status and removed.status)
        cluster.enroll(host.host_id, apps[:1])
        client.receive_until(lambda: removed.ended)
        assert removed.reset is not None
        assert not retained.ended


def test_client_resets_do_not_trigger_hosts_flood_protection(
    gateway: Gateway, make_host: MakeHost
) -> None:
    """HTTP/2 servers close a connection after 1,000 rapid resets, so the gateway switches to
    a new connection first.
    """
    received: Counter[int] = Counter()
    reset_budgets: defaultdict[int, TokenBucket] = defaultdict(lambda: TokenBucket(33, 1_000))
    attacks: list[bool] = []

    def behavior(host: Http2HostConnection, event: ev.Event) -> None:
        number = host.connection.number
        if isinstance(event, ev.RequestReceived):
            received[number] += 1
        elif isinstance(event, ev.StreamReset):
            attacks.append(reset_budgets[number].take(time.monotonic()) > 0)

    def has_all(number: int) -> bool:
        return received.total() == number

    host = make_host(http2_script(behavior), http2=True)
    for _ in range(2):
        with Http2Client(gateway, host.hostname) as client:
            for _ in range(6):
                before = received.total()
                numbers = [client.request() for _ in range(100)]
                wait_until(partial(has_all, before + 100))
                for number in numbers:
                    client.h2.reset_stream(number, _CANCEL)
                client.flush()
    wait_until(lambda: len(attacks) == 1_200)
    assert not any(attacks)


def test_flooding_host_is_disconnected(gateway: Gateway, make_host: MakeHost) -> None:
    """A host that sends thousands of PINGs loses its connection and all streams on it."""
    stop_flooding = threading.Event()

    def behavior(host: Http2HostConnection, event: ev.Event) -> None:
        if isinstance(event, ev.StreamEnded):
            if stop_flooding.is_set():
                host.respond(event.stream_id)
                return
            for _ in range(5_000):
                host.h2.ping(bytes(8))
            stop_flooding.set()
            host.flush()

    host = make_host(http2_script(behavior), http2=True)
    assert gateway.request(host.hostname, "/", "POST", body=b"x").status == 502
    assert gateway.request(host.hostname, "/").status == 200


def test_an_app_without_http2_gets_no_request(gateway: Gateway, make_host: MakeHost) -> None:
    """Missing HTTP/2 support is detected before any request is sent."""
    host = make_host(serve, http2=True)
    assert (
        gateway.request(host.hostname, "/", "POST", body=b"x").header("x-smartgw-request-sent")
        == "none"
    )
    wait_until(lambda: "does not speak HTTP/2" in gateway.log())
    assert host.upstream.requests == []


def test_websockets_to_hosts(gateway: Gateway, make_host: MakeHost) -> None:
    """WebSockets use RFC 8441 if the host supports it."""

    def behavior(host: Http2HostConnection, event: ev.Event) -> None:
        if isinstance(event, ev.RequestReceived):
            fields = dict(event.headers)
            assert (fields[b":method"], fields[b":protocol"]) == (b"CONNECT", b"websocket")
            host.h2.send_headers(event.stream_id, [(":status", "200")])
        elif isinstance(event, ev.DataReceived) and event.data:
            host.h2.send_data(event.stream_id, event.data.upper())
        elif isinstance(event, ev.StreamEnded):
            host.h2.end_stream(event.stream_id)
        host.flush()

    host_settings = {h2.settings.SettingCodes.ENABLE_CONNECT_PROTOCOL: 1}
    host = make_host(http2_script(behavior, host_settings), http2=True)
    with Http2Client(gateway, host.hostname) as client:
        client.receive_until(lambda: client.h2.remote_settings.enable_connect_protocol)
        fields = ((":protocol", "websocket"), ("sec-websocket-version", "13"))
        number = client.request("/chat", "CONNECT", *fields, end=False)
        stream = client.streams[number]
        client.receive_until(lambda: stream.status)
        client.send(number, b"\x81\x05hello", end=False)
        client.receive_until(lambda: stream.body)
        assert (stream.status, bytes(stream.body)) == (200, b"\x81\x05HELLO")
        client.h2.end_stream(number)
        client.flush()
        client.receive_until(lambda: stream.ended)


def test_rejected_websocket_releases_its_stream(gateway: Gateway, make_host: MakeHost) -> None:
    """A rejected WebSocket frees its stream without a host reset (RFC 9113 8.1)."""

    def behavior(host: Http2HostConnection, event: ev.Event) -> None:
        if isinstance(event, ev.RequestReceived):
            host.respond(event.stream_id, b"%d" % host.h2.open_inbound_streams, status="403")

    host_settings = {h2.settings.SettingCodes.ENABLE_CONNECT_PROTOCOL: 1}
    host = make_host(http2_script(behavior, host_settings), http2=True)
    for _ in range(2):
        with gateway.downstream() as client:
            client.send(HANDSHAKE.format(hostname=host.hostname).encode())
            assert client.read_response().body == b"1"
