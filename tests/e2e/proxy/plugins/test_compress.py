"""Over real sockets: which responses are compressed, and that compression is lossless."""

import gzip
import random
import subprocess
from collections.abc import Callable, Iterator
from compression import zstd
from typing import Any

import brotli
import pytest

from smartgw.proxy.plugins.compress import MAX_ENCODERS, coding_for, new_encoder
from tests.support.apps.upstreams import Connection, Request, per_request, respond_raw
from tests.support.browsers.browser import Chromium
from tests.support.clients.http2 import Http2Client
from tests.support.clients.raw_http import RawResponse
from tests.support.gateways.gateway import BROWSER_DOMAIN, Host
from tests.support.gateways.plugin_gateway import PluginGateway
from tests.support.processes.servers import find_binary

TEXT = " ".join(random.Random(7).choices(["one", "two", "drei", "vier", "œuf"], k=25_000)).encode()
DECOMPRESSORS: dict[str, Callable[[bytes], bytes]] = {
    "gzip": gzip.decompress,
    "br": brotli.decompress,
    "zstd": zstd.decompress,
}
BROWSER_ENCODINGS = "gzip, deflate, br, zstd"


def serve_text(connection: Connection, request: Request) -> None:
    """Respond with a text body and the headers specified in the path."""
    kind, _, extra = request.raw_target.decode()[1:].partition("/")
    fields = [f"Content-Type: {kind.replace('.', '/', 1)}", 'ETag: "a"', "Accept-Ranges: bytes"]
    fields += [extra.replace("=", ": ", 1)] if extra else []
    if request.header("if-none-match"):
        connection.send(b'HTTP/1.1 304 Not Modified\r\nETag: "a"\r\n\r\n')
    elif request.method == "HEAD":
        fields.append(f"Content-Length: {len(TEXT)}")
        connection.send("\r\n".join(["HTTP/1.1 200 OK", *fields, "\r\n"]).encode())
    else:
        connection.reply(TEXT, "200 OK", *fields)


@pytest.fixture(scope="module")
def plugged(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PluginGateway]:
    """A gateway whose apps have plugins."""
    with PluginGateway(tmp_path_factory.mktemp("compress")) as plugged:
        yield plugged


@pytest.fixture(scope="module")
def host(plugged: PluginGateway) -> Host:
    """An app with compression, which must be applied only once even if configured several times."""
    return plugged.app([{"compress": {}}, {"compress": {}}], per_request(serve_text))


@pytest.fixture
def fetch(plugged: PluginGateway, host: Host) -> Callable[..., RawResponse]:
    """Return a function that requests a content type with a given Accept-Encoding header."""

    def get(path: str, accepted: str, *fields: str, **extra: Any) -> RawResponse:
        method = extra.pop("method", "GET")
        lines = (f"Accept-Encoding: {accepted}", *fields)
        return plugged.gateway.request(host.hostname, f"/{path}", method, *lines)

    return get


@pytest.mark.parametrize("coding", DECOMPRESSORS)
def test_a_text_is_compressed(fetch: Callable[..., RawResponse], coding: str) -> None:
    """The body decompresses to the app's exact bytes, and the headers describe
    the encoding.
    """
    answer = fetch("text.html", coding)
    assert answer.header("content-encoding") == coding
    assert DECOMPRESSORS[coding](answer.body) == TEXT
    assert len(answer.body) < len(TEXT) / 2
    assert (answer.header("etag"), answer.header("vary")) == (
        f'W/"a-smartgw-{coding}"',
        "Accept-Encoding",
    )
    assert not answer.header_values("accept-ranges")
    assert answer.framing == "chunked" or int(answer.header("content-length")) == len(answer.body)


@pytest.mark.parametrize(
    ("path", "varies"),
    [
        ("font.woff2", False),
        *(("image.png", False), ("text.event-stream", False), ("application.grpc", False)),
        *(("text.css/Content-Encoding=gzip", False), ("text.css/Set-Cookie=a", False)),
        *(("text.css/Cache-Control=no-transform", False), ("text.css/Content-Digest=x", False)),
    ],
)
def test_ineligible_responses_are_not_compressed(
    fetch: Callable[..., RawResponse], path: str, varies: bool
) -> None:
    """A response stays uncompressed if it is an event stream or not text, sets a cookie, or
    has no-transform.
    """
    answer = fetch(path, BROWSER_ENCODINGS)
    assert (answer.body, answer.header("etag")) == (TEXT, '"a"')
    assert int(answer.header("content-length")) == len(TEXT)
    assert not answer.header_values("vary")


def test_uncompressed_response_has_vary_header(fetch: Callable[..., RawResponse]) -> None:
    """RFC 9110 12.5.5: Vary tells caches that other clients get a different encoding."""
    answer = fetch("application.json", "identity")
    assert (answer.body, answer.header("vary")) == (TEXT, "Accept-Encoding")
    assert not answer.header_values("content-encoding")


def test_head_and_revalidation(fetch: Callable[..., RawResponse]) -> None:
    """RFC 9110 9.3.2, 15.4.5: HEAD has the same headers as GET, and a 304 has the client's ETag."""
    answer = fetch("text.html", BROWSER_ENCODINGS, method="HEAD")
    assert (answer.header("content-encoding"), answer.header("etag")) == (
        "zstd",
        'W/"a-smartgw-zstd"',
    )
    assert not answer.header_values("content-length")
    for etag in ('W/"a-smartgw-zstd"', '"a"'):
        answer = fetch("text.html", BROWSER_ENCODINGS, f"If-None-Match: {etag}")
        assert (answer.status, answer.header("etag")) == (304, etag)
        assert answer.header_values("vary") == [b"Accept-Encoding"]


@pytest.mark.parametrize("accepted", ["gzip", "identity"])
@pytest.mark.parametrize(
    "condition", ['If-None-Match: W/"a"', "If-Modified-Since: Fri, 01 Jan 2027 00:00:00 GMT"]
)
def test_every_304_varies_by_encoding(
    plugged: PluginGateway, condition: str, accepted: str
) -> None:
    """RFC 9111 3.2: a cache would otherwise forget that its copy suits only some clients."""
    unchanged = b'HTTP/1.1 304 Not Modified\r\nETag: W/"a"\r\nVary: Origin\r\n\r\n'
    host = plugged.app([{"compress": {}}], respond_raw(unchanged))
    lines = (condition, f"Accept-Encoding: {accepted}")
    answer = plugged.gateway.request(host.hostname, "/", "GET", *lines)
    assert answer.header_values("vary") == [b"Origin", b"Accept-Encoding"]


@pytest.mark.parametrize(
    "media_type",
    [
        *("application/wasm", "font/ttf", "font/otf", "image/x-icon", "image/svg+xml"),
        *("application/vnd.mapbox-vector-tile", "application/x-protobuf"),
        *("application/vnd.apple.mpegurl", "application/x-mpegURL", "audio/mpegurl"),
    ],
)
def test_other_uncompressed_formats_are_compressed(
    fetch: Callable[..., RawResponse], media_type: str
) -> None:
    assert gzip.decompress(fetch(media_type.replace("/", "."), "gzip").body) == TEXT


@pytest.mark.parametrize(
    ("method", "name", "sent", "received"),
    [
        ("PUT", "If-Match", 'W/"a-smartgw-br"', '"a"'),
        ("PUT", "If-Match", '"a-smartgw-br"', '"a"'),
        ("DELETE", "If-Match", '"x", W/"a-smartgw-gzip", W/"y"', '"x", "a", W/"y"'),
        ("PUT", "If-Match", 'W/"own"', 'W/"own"'),
        ("PUT", "If", '(<urn:lock> [W/"a-smartgw-br"])', '(<urn:lock> ["a"])'),
        ("GET", "If-None-Match", 'W/"a-smartgw-gzip"', '"a"'),
        ("GET", "If-None-Match", 'W/"a-smartgw-br"', 'W/"a-smartgw-br"'),
        ("GET", "If-Range", 'W/"a-smartgw-gzip"', 'W/"a-smartgw-gzip"'),
    ],
)
def test_the_app_gets_its_own_etags_back(
    fetch: Callable[..., RawResponse], host: Host, method: str, name: str, sent: str, received: str
) -> None:
    """Conditional requests work, but never match a cached copy in another encoding."""
    fetch("text.html", "gzip", f"{name}: {sent}", method=method)
    assert host.upstream.requests[-1].header(name.lower()) == received


def test_compression_over_http2(plugged: PluginGateway, host: Host) -> None:
    """Plugins work the same for every HTTP version."""
    with Http2Client(plugged.gateway, host.hostname) as client:
        answer = client.read_response(
            client.request("/text.html", "GET", ("accept-encoding", "br"))
        )
        assert (answer.status, answer.header("content-encoding")) == (200, "br")
        assert brotli.decompress(bytes(answer.body)) == TEXT


def test_encoder_memory_is_bounded(fetch: Callable[..., RawResponse]) -> None:
    """Clients that do not read their responses cannot exceed the encoder limit."""
    encoders = [new_encoder(b"gzip") for _ in range(MAX_ENCODERS)]
    assert None not in encoders
    assert new_encoder(b"gzip") is None
    encoders.clear()
    assert new_encoder(b"gzip") is not None
    codings = {
        fetch("text.html", "gzip").header("content-encoding") for _ in range(MAX_ENCODERS + 9)
    }
    assert codings == {"gzip"}


async def test_browser_decompresses_response(
    plugged: PluginGateway, host: Host, chromium: Chromium
) -> None:
    """Chromium decodes the app's exact text, which was compressed only once."""
    url = f"http://{host.app}.{BROWSER_DOMAIN}:{plugged.gateway.port}/text.plain"
    script = f"""
        fetch("{url}").then(async response => [
            await response.text(),
            response.headers.get("content-encoding"),
            performance.getEntriesByName("{url}").at(-1).encodedBodySize,
        ])
    """
    async with chromium.page(url) as page:
        await page.wait_for("document.body?.innerText")
        text, coding, size = await page.evaluate(script)
    assert text.encode() == TEXT
    assert coding in DECOMPRESSORS
    assert size < len(TEXT) / 2


def test_curl_decompresses_response(plugged: PluginGateway, host: Host) -> None:
    """curl decodes the app's exact text."""
    curl = find_binary("curl")
    command = [curl, "--silent", "--compressed", "--write-out", "%{size_download}"]
    url = f"http://127.0.0.1:{plugged.gateway.port}/text.plain"
    result = subprocess.run(
        [*command, "--header", f"Host: {host.hostname}", url], capture_output=True
    )
    assert result.stdout.startswith(TEXT)
    assert int(result.stdout.removeprefix(TEXT)) < len(TEXT) / 2


def test_compressed_response_is_streamed(plugged: PluginGateway) -> None:
    """Each chunk of a compressed response is flushed before the next one arrives."""

    def talk(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\n")
        connection.send(b"Transfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n")
        connection.receive()
        connection.send(b"6\r\nsecond\r\n0\r\n\r\n")

    host = plugged.app([{"compress": {}}], per_request(talk))
    with plugged.gateway.downstream() as client:
        head = f"PUT / HTTP/1.1\r\nHost: {host.hostname}\r\nAccept-Encoding: gzip\r\n"
        client.send(head.encode(), b"Content-Length: 1\r\n\r\n")
        decompressed = b""
        while b"first" not in decompressed:
            assert client.receive()
            body = bytes(client.received).partition(b"\r\n\r\n")[2]
            decompressed = _decompress_partial(body)
        client.send(b"x")
        assert gzip.decompress(client.read_response("PUT").body) == b"firstsecond"


def _decompress_partial(chunked: bytes) -> bytes:
    """Decompress the part of a chunked body that has arrived so far."""
    import zlib

    size, _, rest = chunked.partition(b"\r\n")
    return zlib.decompressobj(31).decompress(rest[: int(size or b"0", 16)])


@pytest.mark.parametrize(
    ("accepted", "coding"),
    [
        ("gzip, deflate, br, zstd", "zstd"),
        ("gzip;q=1, br;q=0.8", "gzip"),
        ("GZIP", "gzip"),
        ("br;q=0, *", "zstd"),
        ("*;q=0", None),
        ("gzip;q=0", None),
        ("gzip;q=0.5, identity", None),
        ("deflate", None),
        ("gzip;q=x", None),
        ("", None),
    ],
)
def test_encoding_negotiation(accepted: str, coding: str | None) -> None:
    """RFC 9110 12.5.3: the highest q-value wins, and ties go to the best encoding."""
    assert coding_for(accepted.encode()) == (coding and coding.encode())


@pytest.mark.parametrize("coding", DECOMPRESSORS)
def test_large_responses_take_turns_and_stay_intact(plugged: PluginGateway, coding: str) -> None:
    body = random.Random(1).randbytes(500_000).hex().encode()
    serve = per_request(
        lambda connection, _: connection.reply(body, "200 OK", "Content-Type: text/plain")
    )
    host = plugged.app([{"compress": {}}], serve)
    with Http2Client(plugged.gateway, host.hostname) as client:
        streams = [client.request("/", "GET", ("accept-encoding", coding)) for _ in range(3)]
        bodies = [bytes(client.read_response(stream).body) for stream in streams]
    bodies.append(
        plugged.gateway.request(host.hostname, "/", "GET", f"Accept-Encoding: {coding}").body
    )
    assert all(DECOMPRESSORS[coding](encoded) == body for encoded in bodies)
