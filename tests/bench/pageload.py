"""An HTTP/2 load generator that loads pages as a browser does: a document, then its assets.

`python -m tests.bench.pageload HOSTNAME PORT CONNECTIONS SECONDS [STREAMS]` prints one line of JSON
for load.py. h2load sends the same headers in every request, which favors proxies that cache them.
Here, each page has its own client address, cookies and referer, and each asset type has its own
headers. STREAMS limits the concurrent requests per connection.
"""

import asyncio
import ssl
import sys
import time
from random import Random
from typing import cast

import ngh2
import uvloop
from ngh2.events import DataReceived, ResponseReceived, StreamClosed

from tests.bench.load import LoadFailed, Result, write_result

Fields = list[tuple[bytes, bytes]]

ASSETS_PER_PAGE = 30
_TIMEOUT_SECONDS = 20.0
# Chrome's flow control windows, in bytes.
_STREAM_WINDOW = 6 << 20
_CONNECTION_WINDOW = 15 << 20

_DOCUMENT_TYPES = (
    b"text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,image/webp,image/apng,"
    b"*/*;q=0.8,application/signed-exchange;v=b3;q=0.7"
)
_IMAGE_TYPES = b"image/avif,image/webp,image/apng,image/svg+xml,image/*,*/*;q=0.8"
_ASSET_TYPES = (
    # Extension, Accept, Sec-Fetch-Mode, Sec-Fetch-Dest, Priority and share of the assets.
    (b"css", b"text/css,*/*;q=0.1", b"no-cors", b"style", b"u=0", 3),
    (b"js", b"*/*", b"no-cors", b"script", b"u=1", 9),
    (b"woff2", b"*/*", b"cors", b"font", b"u=0", 2),
    (b"webp", _IMAGE_TYPES, b"no-cors", b"image", b"i", 13),
    (b"json", b"application/json", b"cors", b"empty", b"u=1, i", 3),
)
_ASSETS = [asset[:-1] for asset in _ASSET_TYPES for _ in range(asset[-1])]
_PREFIXES = [b"/varied/"] * 6 + [b"/16k/"] * 3 + [b"/64k/"]
_LOCALES = (b"en-US", b"en-GB", b"de-DE", b"es-MX", b"fr-FR", b"ja-JP")
_BROWSER = [
    (b"sec-ch-ua", b'"Chromium";v="130", "Google Chrome";v="130", "Not?A_Brand";v="99"'),
    (b"sec-ch-ua-mobile", b"?0"),
    (b"sec-ch-ua-platform", b'"Linux"'),
    (
        b"user-agent",
        b"Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) "
        b"Chrome/130.0.0.0 Safari/537.36",
    ),
    (b"accept-encoding", b"gzip, deflate, br, zstd"),
    (b"sec-fetch-site", b"same-origin"),
]


def page_requests(random: Random, hostname: bytes) -> list[Fields]:
    """Return the requests of one page view by a new visitor, starting with the document."""
    bits = random.getrandbits
    start = [(b":method", b"GET"), (b":authority", hostname), (b":scheme", b"https")]
    visitor = [
        (b"accept-language", random.choice(_LOCALES) + b",en;q=0.8"),
        (b"cookie", b"session=%032x" % bits(128)),
        (b"cookie", b"visitor=%d" % bits(31)),
        (b"cookie", b"theme=dark"),
        # 4,096 addresses from the range that RFC 2544 reserves for benchmarks.
        (b"x-forwarded-for", b"198.18.%d.%d" % (bits(4), bits(8))),
    ]
    path = b"/varied/items/%d?page=%d" % (bits(31), bits(5))
    referer = (b"referer", b"https://" + hostname + path)
    requests = [
        [
            *start,
            (b":path", path),
            *_BROWSER,
            (b"upgrade-insecure-requests", b"1"),
            (b"accept", _DOCUMENT_TYPES),
            (b"sec-fetch-mode", b"navigate"),
            (b"sec-fetch-user", b"?1"),
            (b"sec-fetch-dest", b"document"),
            (b"referer", b"https://%b/varied/items/%d" % (hostname, bits(31))),
            *visitor,
            (b"priority", b"u=0, i"),
        ]
    ]
    assets = random.choices(_ASSETS, k=ASSETS_PER_PAGE)
    prefixes = random.choices(_PREFIXES, k=ASSETS_PER_PAGE)
    for (extension, accept, mode, destination, priority), prefix in zip(
        assets, prefixes, strict=True
    ):
        requests.append(
            [
                *start,
                (b":path", b"%bassets/%08x.%b" % (prefix, bits(32), extension)),
                *_BROWSER,
                (b"accept", accept),
                (b"sec-fetch-mode", mode),
                (b"sec-fetch-dest", destination),
                referer,
                *visitor,
                (b"priority", priority),
            ]
        )
    return requests


class Browser(asyncio.Protocol):
    """A connection that loads one page after another once `begin` is called.

    Attributes:
        latencies: Seconds from each request to the end of its response.
        errors: Non-2xx responses, reset streams and lost connections.
        finished: Set when the connection has closed.
    """

    def __init__(self, hostname: str, max_streams: int) -> None:
        self._hostname = hostname.encode()
        self._max_streams = max_streams
        self._random = Random()
        self._transport: asyncio.Transport
        self._h2 = ngh2.Connection(ngh2.Role.CLIENT)
        self._waiting: list[Fields] = []
        self._sent_at: dict[int, float] = {}
        self._document = 0
        self._running = False
        self.latencies: list[float] = []
        self.errors = 0
        self.finished = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._h2.initiate_connection(
            {ngh2.Setting.ENABLE_PUSH: 0, ngh2.Setting.INITIAL_WINDOW_SIZE: _STREAM_WINDOW}
        )
        self._h2.set_local_window_size(_CONNECTION_WINDOW)

    def data_received(self, data: bytes) -> None:
        self._h2.receive_data(data)
        now = time.perf_counter()
        for event in self._h2.events():
            if type(event) is DataReceived:
                continue
            if type(event) is ResponseReceived:
                self.errors += not event.headers[0][1].startswith(b"2")
            elif type(event) is StreamClosed:
                self.errors += event.error_code != 0
                self.latencies.append(now - self._sent_at.pop(event.stream_id))
        if self._running:
            self._send(now)
        elif self.latencies and not self._sent_at:
            self._transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self.errors += self._running or bool(self._sent_at)
        self._running = False
        self.finished.set()

    def begin(self) -> None:
        """Request the first page."""
        self._running = True
        self._send(time.perf_counter())

    def end(self) -> None:
        """Stop sending, and close the connection after the responses in flight."""
        self._running = False

    def _send(self, now: float) -> None:
        if not self._waiting and not self._sent_at:
            document, *self._waiting = page_requests(self._random, self._hostname)
            self._document = self._h2.send_request(document, end_stream=True)
            self._sent_at[self._document] = now
        elif self._document not in self._sent_at:
            # The assets wait for the document, because a browser learns about them from it.
            count = self._max_streams - len(self._sent_at)
            for fields in self._waiting[:count]:
                self._sent_at[self._h2.send_request(fields, end_stream=True)] = now
            del self._waiting[:count]
        if data := self._h2.data_to_send():
            self._transport.write(data)


async def measure(
    hostname: str, port: int, connections: int, seconds: float, max_streams: int = ASSETS_PER_PAGE
) -> Result:
    """Load pages for a time. Raises LoadFailed if the server does not answer over HTTP/2."""
    loop = asyncio.get_running_loop()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    browsers: list[Browser] = []
    for _ in range(connections):
        transport, browser = await loop.create_connection(
            lambda: Browser(hostname, max_streams),
            "127.0.0.1",
            port,
            ssl=context,
            server_hostname=hostname,
            ssl_handshake_timeout=_TIMEOUT_SECONDS,
        )
        if transport.get_extra_info("ssl_object").selected_alpn_protocol() != "h2":
            raise LoadFailed("the server does not offer HTTP/2")
        browsers.append(browser)
    start = time.perf_counter()
    for browser in browsers:
        browser.begin()
    await asyncio.sleep(seconds)
    for browser in browsers:
        browser.end()
    # The proxy spends CPU time on the requests in flight, so they must be counted.
    async with asyncio.timeout(_TIMEOUT_SECONDS):
        await asyncio.gather(*(browser.finished.wait() for browser in browsers))
    elapsed = time.perf_counter() - start
    latencies = sorted(latency for browser in browsers for latency in browser.latencies)
    if not latencies:
        raise LoadFailed("no response arrived")
    return Result(
        requests=len(latencies),
        rps=len(latencies) / elapsed,
        p50_us=latencies[len(latencies) // 2] * 1e6,
        p99_us=latencies[len(latencies) * 99 // 100] * 1e6,
        errors=sum(browser.errors for browser in browsers),
    )


def main() -> int:
    hostname, port, connections, seconds, *streams = sys.argv[1:]
    try:
        result = uvloop.run(
            measure(hostname, int(port), int(connections), float(seconds), *map(int, streams))
        )
    except (LoadFailed, OSError) as error:
        print(f"page load client: {str(error) or 'timed out'}", file=sys.stderr)
        return 1
    print(write_result(result))
    return 0


if __name__ == "__main__":
    sys.exit(main())
