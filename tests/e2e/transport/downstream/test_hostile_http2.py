"""Hostile HTTP/2 frames, with prior knowledge and over TLS."""

import struct
import time
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum

import pytest

from tests.support.clients.http2_frames import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    HEADERS,
    PING,
    PREFACE,
    PRIORITY,
    RST_STREAM,
    SETTINGS,
    WINDOW,
    frame,
    literal,
)
from tests.support.clients.raw_http import Downstream
from tests.support.clients.tls import TlsDownstream, client_context, https_settings
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, Host, wait_until
from tests.support.gateways.generations import metric
from tests.support.processes.servers import WAIT_TIMEOUT

HOSTNAME = f"shop.{BASE_DOMAIN}".encode()
SECONDS = 1.0
"""How long to wait in cases that may never get a response."""
Pair = tuple[bytes, bytes]


class Expectation(StrEnum):
    """The expected outcome. The gateway must always survive and forward nothing malformed."""

    SERVED = "served"
    REFUSED = "refused"
    ENDED = "ended"
    ALIVE = "alive"


@dataclass(frozen=True, slots=True)
class Case:
    name: str
    frames: bytes
    want: Expectation


def head(*extra_headers: Pair, without: bytes | None = None, **changed: bytes) -> bytes:
    """Encode the header block of a GET. Keyword arguments override pseudo-headers."""
    pseudo = {"method": b"GET", "scheme": b"http", "path": b"/p", "authority": HOSTNAME} | changed
    pairs = [(b":" + name.encode(), value) for name, value in pseudo.items()]
    return b"".join(literal(*pair) for pair in [*pairs, *extra_headers] if pair[0] != without)


def request(section: bytes, stream: int = 1, body: bytes | None = None) -> bytes:
    """Encode a complete request."""
    if body is None:
        return frame(HEADERS, END_STREAM | END_HEADERS, stream, section)
    return frame(HEADERS, END_HEADERS, stream, section) + frame(DATA, END_STREAM, stream, body)


def get_with_header(name: bytes, value: bytes) -> bytes:
    """Encode a GET with one extra header."""
    return request(head((name, value)))


def post(body: bytes, *extra_headers: Pair) -> bytes:
    """Encode a POST with extra headers."""
    return request(head(*extra_headers, method=b"POST"), 1, body)


def served_cases() -> Iterator[tuple[str, bytes]]:
    """Yield unusual but valid requests."""
    yield "plain", request(head())
    yield "te: trailers", get_with_header(b"te", b"trailers")
    yield "host without authority", request(head((b"host", HOSTNAME), without=b":authority"))
    yield "cookie in two fields", request(head((b"cookie", b"a=1"), (b"cookie", b"b=2")))
    yield "a frame of an unknown kind", frame(0xFA, 0, 0, b"x" * 100) + request(head())


def rejected_cases() -> Iterator[tuple[str, bytes]]:
    """Yield requests that an HTTP/1 host could misinterpret."""
    smuggled = b"GET /smuggled HTTP/1.1\r\nHost: a\r\n\r\n"
    chunked = (b"transfer-encoding", b"chunked")
    yield "transfer-encoding", post(b"0\r\n\r\n" + smuggled, chunked)
    yield "te: gzip", get_with_header(b"te", b"gzip")
    yield "length too small", post(b"hello", (b"content-length", b"2"))
    yield "length too large", post(b"hello", (b"content-length", b"9"))
    yield "two lengths", post(b"hello", (b"content-length", b"5"), (b"content-length", b"6"))
    yield "length 0 with a body", post(smuggled, (b"content-length", b"0"))
    yield "CRLF in a value", post(b"0\r\n\r\n", (b"foo", b"b\r\ntransfer-encoding: chunked"))
    yield "LF in a value", get_with_header(b"foo", b"b\nx: y")
    yield "NUL in a value", get_with_header(b"foo", b"b\0c")
    yield "space before a value", get_with_header(b"foo", b" b")
    yield "CRLF in a name", get_with_header(b"foo: b\r\nx", b"y")
    yield "colon in a name", get_with_header(b"transfer-encoding:chunked", b"x")
    yield "space in a name", get_with_header(b"a b", b"x")
    yield "capitals in a name", get_with_header(b"Foo", b"x")
    yield "empty name", get_with_header(b"", b"x")
    yield "connection", request(head((b"connection", b"x-own"), (b"x-own", b"1")))
    yield "upgrade", get_with_header(b"upgrade", b"websocket")
    yield "another host", get_with_header(b"host", b"internal.test")
    yield "no authority", request(head(without=b":authority"))
    yield "user in the authority", request(head(authority=b"x@" + HOSTNAME))
    yield "CRLF in the authority", request(head(authority=HOSTNAME + b"\r\nx: y"))
    yield "two authorities", get_with_header(b":authority", b"internal.test")
    yield "CRLF in the path", request(head(path=b"/a b HTTP/1.1\r\nx: y"))
    yield "empty path", request(head(path=b""))
    yield "path without a slash", request(head(path=b"internal.test/x"))
    yield "path with a host", request(head(path=b"http://internal.test/"))
    yield "fragment", request(head(path=b"/p#x"))
    yield "CRLF in the method", request(head(method=b"GET /smuggled HTTP/1.1\r\nx: "))
    yield "method in lower case", request(head(method=b"get"))
    yield "URL as scheme", request(head(scheme=b"http://internal.test/x?"))
    late = literal(b":method", b"GET") + literal(b"a", b"b") + literal(b":scheme", b"http")
    late += literal(b":path", b"/p") + literal(b":authority", HOSTNAME)
    yield "pseudo field behind others", request(late)
    yield "unknown pseudo field", get_with_header(b":foo", b"x")
    yield (
        "CONNECT",
        request(literal(b":method", b"CONNECT") + literal(b":authority", b"internal.test:22")),
    )
    begun = frame(HEADERS, END_HEADERS, 1, head(method=b"POST")) + frame(DATA, 0, 1, b"x")
    for name, value in ((b":path", b"/q"), chunked):
        trailers = frame(HEADERS, END_STREAM | END_HEADERS, 1, literal(name, value))
        yield f"{name.decode()} as trailer", begun + trailers


def disconnect_cases() -> Iterator[tuple[str, bytes]]:
    """Yield attacks that cost the gateway more than the client."""
    cancel = struct.pack(">I", 8)
    resets = (request(head(), n) + frame(RST_STREAM, 0, n, cancel) for n in range(1, 6001, 2))
    yield "3,000 resets", b"".join(resets)
    provoked_resets = (
        request(head(), n) + frame(WINDOW, 0, n, bytes(4)) for n in range(1, 2001, 2)
    )
    yield "1,000 resets that we have to make", b"".join(provoked_resets)
    extra_headers = frame(CONTINUATION, 0, 1, literal(b"a", b"b" * 1000))
    yield "3,000 CONTINUATION", frame(HEADERS, END_STREAM, 1, head()) + extra_headers * 3000
    # A 4,000-byte header, followed by 12,000 one-byte references to it.
    bomb = head() + b"\x40\x03bom" + b"\x7f\x81\x1e" + b"a" * 4000 + b"\xbe" * 12_000
    yield "48 MB of fields in 16 KB", request(bomb)


def survival_cases() -> Iterator[tuple[str, bytes]]:
    """Yield cases for which any response is acceptable."""
    yield "extended CONNECT", request(head((b":protocol", b"websocket"), method=b"CONNECT"))
    yield "20,000 SETTINGS", frame(SETTINGS, 0, 0) * 20_000
    yield "20,000 PING", frame(PING, 0, 0, b"12345678") * 20_000
    yield "20,000 PRIORITY", frame(PRIORITY, 0, 0, struct.pack(">IB", 0, 1)) * 20_000
    begun = frame(HEADERS, END_HEADERS, 1, head(method=b"POST"))
    yield "20,000 empty DATA", begun + frame(DATA, 0, 1) * 20_000
    yield "window of 2 GiB more", frame(WINDOW, 0, 0, struct.pack(">I", 0x7FFFFFFF))
    closed = frame(SETTINGS, 0, 0, struct.pack(">HI", 4, 0))
    requests = b"".join(request(head(), n) for n in range(1, 201, 2))
    yield "100 requests and no window", closed + requests


CASES = [
    Case(name, frames, want)
    for want, cases in (
        (Expectation.SERVED, served_cases()),
        (Expectation.REFUSED, rejected_cases()),
        (Expectation.ENDED, disconnect_cases()),
        (Expectation.ALIVE, survival_cases()),
    )
    for name, frames in cases
]


def exchange(client: Downstream, frames: bytes, want: Expectation) -> tuple[bool, bool]:
    """Send frames and return whether a response was 200 and whether the connection closed."""
    try:
        client.send(PREFACE, frame(SETTINGS, 0, 0), frames)
    except OSError:
        return False, True
    until = time.monotonic() + (SECONDS if want is Expectation.ALIVE else WAIT_TIMEOUT)
    good = disconnected = refused = False
    while not disconnected and (remaining := until - time.monotonic()) > 0:
        client.buffer.clear()  # the client also records all received data
        if client.readable(remaining):
            client.receive()
        received_frames = [*split_frames(client.received)]
        good = any(kind == HEADERS and payload[:1] == b"\x88" for kind, payload in received_frames)
        refused = any(kind in (HEADERS, RST_STREAM) for kind, _ in received_frames)
        disconnected = bool(client.ended) or any(kind == GOAWAY for kind, _ in received_frames)
        if want is not Expectation.ENDED and (good or (refused and want is Expectation.REFUSED)):
            break
    return good, disconnected


def split_frames(data: bytes | bytearray) -> Iterator[tuple[int, bytes]]:
    """Yield the type and payload of each complete frame."""
    offset = 0
    while len(data) >= offset + 9:
        size = int.from_bytes(data[offset : offset + 3])
        yield data[offset + 3], bytes(data[offset + 9 : offset + 9 + size])
        offset += 9 + size


@dataclass(frozen=True, slots=True)
class Site:
    gateway: Gateway
    https_port: int
    host: Host

    def connect(self, *, tls: bool) -> Downstream:
        if not tls:
            return self.gateway.downstream()
        address = ("127.0.0.1", self.https_port)
        return TlsDownstream(address, HOSTNAME.decode(), context=client_context("h2"))

    def serves(self, *, tls: bool) -> bool:
        """Return whether a normal request on a new connection succeeds."""
        with self.connect(tls=tls) as client:
            return exchange(client, request(head()), Expectation.SERVED)[0]


@pytest.fixture(scope="module")
def site(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Site:
    port, https = https_settings(tmp_path_factory.mktemp("site"))
    return Site(cluster.gateway(https), port, cluster.host(app="shop"))


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
def test_nothing_malformed_reaches_the_host(site: Site, case: Case, tls: bool) -> None:
    upstream = site.host.upstream
    count_before = len(upstream.requests)
    with site.connect(tls=tls) as client:
        served, disconnected = exchange(client, case.frames, case.want)
        reached = upstream.requests[count_before:]
        assert not upstream.errors
        assert not any(b"/smuggled" in received.raw_target for received in reached)
        if case.want is Expectation.SERVED:
            assert served
        elif case.want is Expectation.REFUSED:
            assert not served
            assert not any(received.complete for received in reached)
        elif case.want is Expectation.ENDED:
            assert disconnected
        assert site.serves(tls=tls)


STREAM_IDS = range(1, 201, 2)
FLOODS = {
    "CONTINUATION": (
        frame(HEADERS, 0, 1, head()),
        frame(CONTINUATION, 0, 1, literal(b"a", b"b")) * 400,
    ),
    "empty DATA": (frame(HEADERS, END_HEADERS, 1, head(method=b"POST")), frame(DATA, 0, 1) * 400),
    "one-byte windows": (
        frame(SETTINGS, 0, 0, struct.pack(">HI", 4, 1))
        + b"".join(request(head(), stream) for stream in STREAM_IDS),
        b"".join(frame(WINDOW, 0, stream, struct.pack(">I", 1)) for stream in STREAM_IDS),
    ),
}
"""The initial and the repeated frames of each flood."""


@pytest.mark.parametrize("name", FLOODS)
def test_flood_is_disconnected_and_counted(site: Site, name: str) -> None:
    initial, repeated = FLOODS[name]
    before = metric(site.gateway, "smartgw_http2_floods_total")
    with site.connect(tls=True) as client:
        client.send(PREFACE, frame(SETTINGS, 0, 0), initial)

        def flood_until_closed() -> bool:
            try:
                client.send(repeated * 10)
                # Keep reading, because backpressure would stop the flood.
                while client.readable(0) and client.receive():
                    client.buffer.clear()
            except OSError:
                return True
            return bool(client.ended)

        wait_until(flood_until_closed)
    assert metric(site.gateway, "smartgw_http2_floods_total") > before
    assert site.serves(tls=True)
