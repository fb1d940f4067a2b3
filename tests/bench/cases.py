"""The benchmark cases, with their names, requests, sizes and concurrency."""

from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase

BASE_DOMAIN = "bench.test"
APP = "app"
HOSTNAME = f"{APP}.{BASE_DOMAIN}"
ECHO_APP = "ws"
ECHO_HOSTNAME = f"{ECHO_APP}.{BASE_DOMAIN}"
TUNNEL_APP = "far"
TUNNEL_HOSTNAME = f"{TUNNEL_APP}.{BASE_DOMAIN}"

SIZES = {"/1k": 1 << 10, "/16k": 16 << 10, "/64k": 64 << 10, "/1m": 1 << 20}
"""Response sizes by path prefix. A POST to /post is read completely and gets two bytes back."""
IDENTICAL_PATH = "/1k"
"""The only path whose response headers never change."""
VARIED_PATH = "/varied/"
"""Below this prefix, the upstream changes its response headers and body length every time."""
VARIED_SIZES = range(529, 1529, 10)
"""Body lengths of the varied responses, in bytes. Their mean is 1 KiB."""
CLIENT_ADDRESSES = 4096
"""The number of clients, whose addresses in 198.18.0.0/15 (RFC 2544) are sent in X-Forwarded-For.

wrk cannot choose its source address, so every proxy trusts that header from `LOAD_ADDRESS`.
"""
LOAD_ADDRESS = "127.0.0.1"
POST_BYTES = 16 << 10
MESSAGE_BYTES = 125
"""The WebSocket payload size, which is the largest that fits the shortest frame header."""

_PLAIN = ("User-Agent: wrk", "Accept: */*")
_BROWSER = (
    'sec-ch-ua: "Chromium";v="130", "Google Chrome";v="130", "Not?A_Brand";v="99"',
    "sec-ch-ua-mobile: ?0",
    'sec-ch-ua-platform: "Linux"',
    "Upgrade-Insecure-Requests: 1",
    "User-Agent: Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) "
    "Chrome/130.0.0.0 Safari/537.36",
    "Accept: text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,image/webp,"
    "image/apng,*/*;q=0.8,application/signed-exchange;v=b3;q=0.7",
    "Sec-Fetch-Site: same-origin",
    "Sec-Fetch-Mode: navigate",
    "Sec-Fetch-User: ?1",
    "Sec-Fetch-Dest: document",
    f"Referer: http://{HOSTNAME}/dashboard",
    "Accept-Encoding: gzip, deflate, br, zstd",
    "Accept-Language: en-US,en;q=0.9",
    "Cookie: session=0123456789abcdef0123456789abcdef; theme=dark",
    "Cache-Control: max-age=0",
)


@dataclass(frozen=True, slots=True)
class Case:
    """A case in which each client sends its next request when it receives a response.

    Attributes:
        headers: The request header lines.
        body: The size of the POST body.
        websocket: Whether a request is one WebSocket message and its echo.
        streams: Concurrent HTTP/2 requests per connection, or 0 for HTTP/1.1.
        half_load: Whether clients pause so that the proxy runs at half its maximum rate.
        varied: Whether every request has its own URL below `path`, cookies and client address.
    """

    name: str
    description: str
    connections: int
    path: str = VARIED_PATH
    headers: tuple[str, ...] = _PLAIN
    body: int = 0
    websocket: bool = False
    tls: bool = False
    streams: int = 0
    hostname: str = HOSTNAME
    half_load: bool = False
    varied: bool = True

    @property
    def pausable(self) -> bool:
        """Whether the load can be paused. Paced clients would bunch up."""
        return not self.half_load


TUNNEL = "tunnel-1k"
"""Compared with `DIRECT`, whose requests and connections are the same."""
DIRECT = "get-1k-c32"
VARIED = "varied-c32"
"""Requests and responses that differ, as in real traffic."""
BEST_CASE = "get-1k-browser-c32"
"""The counterpart of `VARIED` with identical messages from a single client."""
PAGE_LOAD = "page-load"
"""Browsers that each load a document and then its assets over HTTP/2 (see pageload.py)."""
VARIED_TLS = "varied-tls"
TUNNELED = "tunneled-c32"
TUNNELED_SERIAL = "tunneled-c1"
TUNNELED_DOWNLOAD = "tunneled-1m-c8"
TWO_HOP_CASES = (TUNNELED, TUNNELED_SERIAL, TUNNELED_DOWNLOAD)
"""Compare the production guide's setup with two of each other proxy in a row."""
MEASURED_WITH = {TUNNEL: DIRECT, BEST_CASE: VARIED}
"""Cases that share their rounds with another, so that both see the same machine conditions."""
CASES = (
    Case(VARIED, "varied browser requests and responses", 32, headers=_BROWSER),
    Case(PAGE_LOAD, "page loads over HTTP/2 with mixed sizes", 8, tls=True, streams=30),
    Case(VARIED_TLS, "varied browser requests over TLS", 32, headers=_BROWSER, tls=True),
    Case(TUNNELED, "varied browser requests over two TLS hops", 32, headers=_BROWSER, tls=True),
    Case(TUNNELED_SERIAL, "two TLS hops, one request at a time", 1, headers=_BROWSER, tls=True),
    Case(TUNNELED_DOWNLOAD, "GET 1 MiB over two TLS hops, 8 connections", 8, "/1m/", tls=True),
    Case("get-1k-c1", "GET 1 KiB, 1 connection", 1),
    Case(DIRECT, "GET 1 KiB, 32 connections", 32),
    Case("get-1k-c256", "GET 1 KiB, 256 connections", 256),
    Case(
        BEST_CASE,
        "identical browser requests and responses (best case)",
        32,
        IDENTICAL_PATH,
        headers=_BROWSER,
        varied=False,
    ),
    Case("half-load-c1", "GET 1 KiB at half the highest rate, 1 connection", 1, half_load=True),
    Case("half-load-c256", "the same with 256 connections", 256, half_load=True),
    Case("get-64k-c32", "GET 64 KiB, 32 connections", 32, "/64k/"),
    Case("get-1m-c8", "GET 1 MiB, 8 connections", 8, "/1m/"),
    Case("post-16k-c32", "POST 16 KiB, 32 connections", 32, "/post/", body=POST_BYTES),
    Case(
        "new-connections",
        "GET 1 KiB, each on a connection of its own, 32 at once",
        32,
        headers=(*_PLAIN, "Connection: close"),
    ),
    Case(
        "websocket-messages",
        f"a WebSocket message of {MESSAGE_BYTES} bytes and its echo, 32 connections",
        32,
        "/ws",
        websocket=True,
        varied=False,
    ),
    Case(
        TUNNEL,
        "GET 1 KiB, 32 connections, from a host that dials the gateway",
        32,
        hostname=TUNNEL_HOSTNAME,
    ),
    Case("tls-get-1k-c32", "GET 1 KiB over TLS, 32 connections", 32, tls=True),
    Case(
        "tls-new-connections",
        "GET 1 KiB, each on a TLS connection of its own, 32 at once",
        32,
        headers=(*_PLAIN, "Connection: close"),
        tls=True,
    ),
    Case("http2-s1", "page loads over HTTP/2, 32 connections x 1 stream", 32, tls=True, streams=1),
)

FORWARDED = ("get-1k-c1", "get-1k-c32", "get-64k-c32", "post-16k-c32")
"""The cases that also measure forwarding to another cluster."""
MAX_CLUSTERS = 32

IDLE = "idle-keepalive"
IDLE_DESCRIPTION = "memory of an idle keep-alive connection"

HOT_HOSTS = 10
MAX_APPS_PER_HOST = 1000  # The limit for one announcement.


@dataclass(frozen=True, slots=True)
class ScaleCase:
    """A case with many hostnames, measured with 1 KiB GET requests on 32 connections.

    `routes` hostnames map to `hosts` hosts. Requests rotate through the hostnames of only
    `HOT_HOSTS` hosts, so every case uses the same number of upstream connections.
    """

    name: str
    description: str
    routes: int
    hosts: int

    @property
    def apps(self) -> tuple[tuple[str, ...], ...]:
        """The app IDs of each host. The hot hosts come first and have the most apps."""
        hot = min(MAX_APPS_PER_HOST, self.routes // HOT_HOSTS)
        counts = [hot] * HOT_HOSTS
        cold = self.hosts - HOT_HOSTS
        remaining = self.routes - hot * HOT_HOSTS
        if cold:
            counts += [remaining // cold + (number < remaining % cold) for number in range(cold)]
        ids = (f"app-{number}" for number in range(self.routes))
        return tuple(tuple(next(ids) for _ in range(count)) for count in counts)

    @property
    def hostnames(self) -> list[str]:
        """All configured hostnames."""
        return [f"app-{number}.{BASE_DOMAIN}" for number in range(self.routes)]

    @property
    def last(self) -> str:
        """The hostname that a gateway learns last."""
        return f"app-{self.routes - 1}.{BASE_DOMAIN}"

    @property
    def requested_hostnames(self) -> list[str]:
        """The hostnames that receive requests."""
        return [f"{app}.{BASE_DOMAIN}" for apps in self.apps[:HOT_HOSTS] for app in apps]


FEW_ROUTES = ScaleCase("many-routes-10", "10 routes to 10 hosts", 10, 10)
MANY_ROUTES = ScaleCase("many-routes-100000", "100,000 routes to 1,000 hosts", 100_000, 1_000)
MANY_HOSTS = ScaleCase("many-hosts-100000", "110,000 routes to 100,000 hosts", 110_000, 100_000)
MILLION_ROUTES = ScaleCase(
    "many-routes-1000000", "1,000,000 routes to 1,000 hosts", 1_000_000, 1_000
)
LARGEST = (MANY_HOSTS, MILLION_ROUTES)
"""Measured only for our gateway and only on request, because they take minutes to start."""
SCALE_CASES = (FEW_ROUTES, MANY_ROUTES, *LARGEST)
NAMES = (
    *(case.name for case in CASES),
    IDLE,
    *(scale_case.name for scale_case in SCALE_CASES),
)


def select_names(patterns: Sequence[str], names: Sequence[str]) -> tuple[str, ...]:
    """Return the names that match any of the patterns, where `*` is a wildcard."""
    return tuple(name for name in names if any(fnmatchcase(name, pattern) for pattern in patterns))
