"""HTTP/2 to hosts: how the gateway handles valid and invalid frames (contract 3.13)."""

from __future__ import annotations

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

from smartgw_hosts.registry.token_bucket import TokenBucket
from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, MakeHost, wait_until
from tests.support.http2 import Http2Client
from tests.support.http2_hosts import Http2HostConnection, http2_script
from tests.support.servers import PATIENCE
from tests.support.upstreams import HANDSHAKE, serve

_REFUSED, _CANCEL = 7, 8


def test_what_a_host_has_not_begun_goes_again(gateway: Gateway, make_host: MakeHost) -> None:
    """3.13: a write is retried once after REFUSED_STREAM or a GOAWAY that excludes it, but not
    after any other reset.
    """
    seen: Counter[bytes] = Counter()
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
            seen[path] += 1
            if path == b"/reset" or (path == b"/refused" and seen[path] == 1):
                host.h2.reset_stream(number, _REFUSED if path == b"/refused" else _CANCEL)
            elif path == b"/goaway" and seen[path] == 1:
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
    assert seen == {b"/refused": 2, b"/goaway": 2, b"/reset": 1}


def test_a_large_refused_request_is_safe_to_retry(gateway: Gateway, make_host: MakeHost) -> None:
    """3.13: the body is no longer buffered, so the client learns that nothing was processed."""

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


def test_what_has_not_left_goes_again(gateway: Gateway, make_host: MakeHost) -> None:
    """13.9: a write queued on a congested connection moves to another connection if the first
    breaks.
    """
    broken, seen = threading.Event(), Counter[bytes]()

    def behavior(host: Http2HostConnection, event: ev.Event) -> None:
        if isinstance(event, ev.RequestReceived):
            path = dict(event.headers)[b":path"]
            seen[path] += 1
            if path == b"/big":
                host.h2.increment_flow_control_window(1 << 30)
                host.flush()
                assert broken.wait(PATIENCE)
                host.connection.reset()
                raise EOFError
        elif isinstance(event, ev.StreamEnded):
            host.respond(event.stream_id)

    def in_flight() -> bool:
        return b"\nsmartgw_requests_in_flight 2\n" in gateway.internal("/metrics")[1]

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
        big.socket.settimeout(PATIENCE)
        answer = big.read_response("POST")
        assert (answer.status, answer.header("x-smartgw-request-sent")) == (502, "partial")
    assert seen == {b"/big": 1, b"/small": 1}


def test_interim_answers_and_trailers_pass(gateway: Gateway, make_host: MakeHost) -> None:
    """3.13: both HTTP/1.1 and HTTP/2 clients receive them."""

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
    ("parts", "end", "whole"),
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
def test_a_response_that_comes_in_one_read(
    gateway: Gateway, make_host: MakeHost, parts: list[bytes], end: str, whole: bool
) -> None:
    """3.13: the response is forwarded in full, and the client can detect a length mismatch."""

    def behavior(host: Http2HostConnection, event: ev.Event) -> None:
        if isinstance(event, ev.StreamEnded):
            number = event.stream_id
            host.h2.send_headers(number, [(":status", "200"), ("content-length", "4")])
            for place, part in enumerate(parts, 1):
                host.h2.send_data(number, part, end_stream=end == "data" and place == len(parts))
            if end == "trailers":
                host.h2.send_headers(number, [("x-sum", "4")], end_stream=True)
            elif end == "reset":
                host.h2.reset_stream(number, _CANCEL)
        host.flush()

    host = make_host(http2_script(behavior), http2=True)
    answer = gateway.request(host.hostname, "/", "POST", body=b"once")
    assert (answer.status == 200 and answer.complete) == whole
    assert (answer.body == b"abcd") == whole


def test_what_is_never_indexed_stays_so(gateway: Gateway, make_host: MakeHost) -> None:
    """3.13: a never-indexed header stays never-indexed in both directions (RFC 7541 7.1.3)."""
    asked: list[Any] = []

    def behavior(host: Http2HostConnection, event: ev.Event) -> None:
        if isinstance(event, ev.RequestReceived):
            asked.extend(event.headers)
            cookie: Any = NeverIndexedHeaderTuple("set-cookie", "a=b; Domain=example.test")
            host.respond(event.stream_id, headers=[cookie, ("x-plain", "1")])

    def kept_out(fields: Iterable[Any]) -> list[bytes]:
        # Per-request gateway headers are not indexed either, as they would only evict useful
        # entries.
        own = b"x-request-id", b"x-ratelimit-remaining", b"ratelimit"
        return [field[0] for field in fields if not field.indexable and field[0] not in own]

    host = make_host(http2_script(behavior), http2=True)
    # First send the same header without the flag, so that the cached entry is indexable.
    marked: Any = NeverIndexedHeaderTuple("x-key", "abc")
    for field in (("x-key", "abc"), marked):
        with Http2Client(gateway, host.hostname) as client:
            answer = client.read_response(client.request("/", "GET", field))
    assert kept_out(asked) == [b"x-key"]
    assert kept_out(answer.headers) == [b"set-cookie"]


def test_streams_hold_back_only_themselves(gateway: Gateway, make_host: MakeHost) -> None:
    """3.13: a stalled client or host does not block other streams on the connection, and the
    gateway buffers little data.
    """
    left: dict[int, int] = {}
    sent: Counter[int] = Counter()

    def behavior(host: Http2HostConnection, event: ev.Event) -> None:
        if isinstance(event, ev.RequestReceived):
            fields = dict(event.headers)
            if fields[b":path"] == b"/endless":
                host.h2.send_headers(event.stream_id, [(":status", "200")])
                left[event.stream_id] = 100_000_000
            elif fields[b":method"] == b"GET":
                host.respond(event.stream_id)
        for number in left:
            while (size := min(host.h2.local_flow_control_window(number), 16_384)) > 0:
                host.h2.send_data(number, bytes(size))
                sent[number] += size
        host.flush()

    host = make_host(http2_script(behavior), http2=True)
    with Http2Client(gateway, host.hostname, reads=False) as client:
        for _ in range(8):
            client.request("/endless")
        client.receive_until(
            lambda: sum(len(one.body) for one in client.streams.values()) >= 65_535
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


def test_the_window_of_a_response_grows(gateway: Gateway, make_host: MakeHost) -> None:
    """3.13: a long round-trip time to the host does not limit a download."""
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


def test_an_app_that_is_taken_from_a_host(
    gateway: Gateway, cluster: Cluster, make_host: MakeHost
) -> None:
    """1.4: the app's streams are closed, while the host's other app keeps using the connection."""

    def behavior(host: Http2HostConnection, event: ev.Event) -> None:
        if isinstance(event, ev.RequestReceived):
            host.h2.send_headers(event.stream_id, [(":status", "200")])
            host.flush()

    apps = cluster.new_app(), cluster.new_app()
    host = make_host(http2_script(behavior), app=apps, http2=True)
    with Http2Client(gateway, host.hostname) as client:
        kept, gone = (
            client.streams[client.request(hostname=f"{app}.{BASE_DOMAIN}")] for app in apps
        )
        client.receive_until(lambda: kept.status and gone.status)
        cluster.grant(host, apps[0])
        client.receive_until(lambda: gone.ended)
        assert gone.reset is not None
        assert not kept.ended


def test_clients_who_leave_are_no_flood_to_a_host(gateway: Gateway, make_host: MakeHost) -> None:
    """3.13: HTTP/2 servers close a connection after 1,000 rapid resets, so the gateway switches to
    a new connection first.
    """
    asked: Counter[int] = Counter()
    borne: defaultdict[int, TokenBucket] = defaultdict(lambda: TokenBucket(33, 1_000))
    attacks: list[bool] = []

    def behavior(host: Http2HostConnection, event: ev.Event) -> None:
        number = host.connection.number
        if isinstance(event, ev.RequestReceived):
            asked[number] += 1
        elif isinstance(event, ev.StreamReset):
            attacks.append(borne[number].take(time.monotonic()) > 0)

    def has_all(number: int) -> bool:
        return asked.total() == number

    host = make_host(http2_script(behavior), http2=True)
    for _ in range(2):
        with Http2Client(gateway, host.hostname) as client:
            for _ in range(6):
                before = asked.total()
                numbers = [client.request() for _ in range(100)]
                wait_until(partial(has_all, before + 100))
                for number in numbers:
                    client.h2.reset_stream(number, _CANCEL)
                client.flush()
    wait_until(lambda: len(attacks) == 1_200)
    assert not any(attacks)


def test_a_host_that_floods_is_let_go(gateway: Gateway, make_host: MakeHost) -> None:
    """3.13: a host that sends thousands of PINGs loses its connection and all streams on it."""
    calm = threading.Event()

    def behavior(host: Http2HostConnection, event: ev.Event) -> None:
        if isinstance(event, ev.StreamEnded):
            if calm.is_set():
                host.respond(event.stream_id)
                return
            for _ in range(5_000):
                host.h2.ping(bytes(8))
            calm.set()
            host.flush()

    host = make_host(http2_script(behavior), http2=True)
    assert gateway.request(host.hostname, "/", "POST", body=b"x").status == 502
    assert gateway.request(host.hostname, "/").status == 200


def test_an_app_without_http2_gets_no_request(gateway: Gateway, make_host: MakeHost) -> None:
    """3.13: missing HTTP/2 support is detected before any request is sent."""
    host = make_host(serve, http2=True)
    assert (
        gateway.request(host.hostname, "/", "POST", body=b"x").header("x-smartgw-request-sent")
        == "none"
    )
    wait_until(lambda: "does not speak HTTP/2" in gateway.log())
    assert host.upstream.requests == []


def test_websockets_to_hosts(gateway: Gateway, make_host: MakeHost) -> None:
    """3.13: WebSockets use RFC 8441 if the host supports it."""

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

    offers = {h2.settings.SettingCodes.ENABLE_CONNECT_PROTOCOL: 1}
    host = make_host(http2_script(behavior, offers), http2=True)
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


def test_a_refused_websocket_holds_no_stream(gateway: Gateway, make_host: MakeHost) -> None:
    """3.13: the host is not required to reset the stream (RFC 9113 8.1), so streams could
    run out.
    """

    def behavior(host: Http2HostConnection, event: ev.Event) -> None:
        if isinstance(event, ev.RequestReceived):
            host.respond(event.stream_id, b"%d" % host.h2.open_inbound_streams, status="403")

    offers = {h2.settings.SettingCodes.ENABLE_CONNECT_PROTOCOL: 1}
    host = make_host(http2_script(behavior, offers), http2=True)
    for _ in range(2):
        with gateway.downstream() as client:
            client.send(HANDSHAKE.format(hostname=host.hostname).encode())
            assert client.read_response().body == b"1"
