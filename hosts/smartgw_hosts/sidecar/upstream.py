"""The sidecar's keep-alive connections to the app.

A request is never sent twice.
"""

import asyncio
import contextlib
import errno
import logging
import math
import re
import time
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol, TypeVar, cast

from smartgw_hosts import system
from smartgw_hosts.http.buffer_budget import BufferBudget
from smartgw_hosts.http.chunked import ChunkedBody, chunk, last_chunk
from smartgw_hosts.http.connection_auth import authenticates_connection
from smartgw_hosts.http.heads import (
    CHUNKED,
    DROP,
    HTTP_11,
    PASS,
    UNTIL_CLOSE,
    HeaderClassifier,
    HeadLimits,
    MessageRefused,
    RequestHead,
    ResponseHead,
    parse_response,
)
from smartgw_hosts.http.reader import SizedReader
from smartgw_hosts.http.syntax import repair_headers
from smartgw_hosts.http.tls import TlsLayer
from smartgw_hosts.http.writer import UNBUFFERED, unread
from smartgw_hosts.pinned_tls import key_hash
from smartgw_hosts.protocol.addresses import Address
from smartgw_hosts.protocol.headers import OWNER_HEADER, OWNER_UNKNOWN_HEADER
from smartgw_hosts.protocol.messages import APP_UNREACHABLE, APP_UNRESPONSIVE
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.sidecar.checks import (
    HOST_REJECTIONS,
    AppFailure,
    KeyMismatch,
    connect_failure,
    health_failure,
    host_header_advice,
)
from smartgw_hosts.sidecar.loopback import LOCALHOST, LoopbackAddresses
from smartgw_hosts.sidecar.options import format_pinned_key
from smartgw_hosts.sidecar.provider import Provider, blank_out
from smartgw_hosts.sidecar.replies import LOCAL_REPLY_HEADER
from smartgw_hosts.tasks import wait_at_most
from smartgw_hosts.write_guard import SAFE_METHODS

CONNECT_TIMEOUT: Final = 5.0
"""Timeout for connecting to the app."""
IDLE_TIMEOUT: Final = 1.5
"""How long an idle connection is kept. This is shorter than any common app server's keep-alive
timeout, because a request that races with the server's close is lost, and local connections are
cheap.
"""
MAX_IDLE_CONNECTIONS: Final = 1_024
"""Responses arrive in batches, so most connections of a busy host are idle at once for a moment.
With a limit below its number of concurrent requests, a host would reconnect for many of them.
"""
CONNECT_PROBE_INTERVAL: Final = 5.0
"""Interval between connection probes when no new connections have been made."""
DOWN_PROBE_INTERVAL: Final = 0.1
"""Probe interval while the app is down, short so that recovery is noticed quickly."""
REMOTE_PROBE_FACTOR: Final = 10
"""Multiplier for both probe intervals with TLS upstreams, to avoid loading a provider."""
CHECK_INTERVAL: Final = 2.0
"""Seconds from the start of one health check to the start of the next."""
CHECK_STREAK: Final = 2
"""Consecutive results needed to change the app's state, as for rule URLs."""
RESTART_SECONDS: Final = 30.0
"""For this long after the app closes its port, health checks are frequent and one pass suffices."""
PROBE_INTERVAL: Final = 60.0
"""Minimum seconds between two tests of whether the app rejects a Host header."""
MAX_HEADS_PER_ITERATION: Final = 16
"""Maximum number of 1xx heads that are processed at once."""
BUFFER_BYTES: Final = 65_536
"""Write buffer size at which reading from the other side pauses."""

_EVENT_STREAM: Final = re.compile(rb"\r\ncontent-type:[ \t]*text/event-stream", re.IGNORECASE)

BOUNDS: Final = HeadLimits(head=65_536, fields=200, field_line=32_768, target=16_384)
"""Twice the gateway's limits, because the gateway adds its own headers to each request."""

_log = logging.getLogger(__name__)
_log_limited = RateLimitedLogger(60.0, _log)
_P = TypeVar("_P", bound=asyncio.Protocol)

_DROPPED = frozenset(
    (b"keep-alive", b"proxy-connection", OWNER_HEADER, OWNER_UNKNOWN_HEADER[0], LOCAL_REPLY_HEADER)
)
_READS = frozenset(method.encode() for method in SAFE_METHODS)
# Local resource exhaustion errors, which say nothing about the app's health.
_LOCAL_ERRNOS = frozenset(
    (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL, errno.EAGAIN)
)


SIDECAR_HEADERS: Final = HeaderClassifier(
    lambda name: DROP if name in _DROPPED else PASS,
    volatile=(b"ETag", b"Set-Cookie", b"X-Request-Id"),
)
"""The sidecar forwards all headers except hop-by-hop headers (RFC 9110 7.6.1) and the write guard's
headers.
"""


def forwardable_trailers(lines: list[bytes]) -> list[bytes]:
    """Filter out trailers that affect framing, routing or the connection (RFC 9110 6.5.1)."""
    return [line for line in lines if SIDECAR_HEADERS[line.partition(b":")[0]] == PASS]


class CountedBody:
    """A body of known length, or with `UNTIL_CLOSE` one that ends with the connection."""

    __slots__ = ("_remaining", "done", "trailers")

    def __init__(self, length: int) -> None:
        self._remaining = length
        self.done = length == 0
        self.trailers: list[bytes] = []

    def feed_batch(self, data: bytes, start: int = 0) -> tuple[bytes, int]:
        """Return the payload from `start`, and the index after it."""
        if self._remaining == UNTIL_CLOSE:
            return data[start:], len(data)
        payload = data[start : start + self._remaining]
        self._remaining -= len(payload)
        self.done = self._remaining == 0
        return payload, start + len(payload)


def body_parser(length: int) -> ChunkedBody | CountedBody:
    """Return the parser for a body with this `length` of a request or response head."""
    return ChunkedBody(BOUNDS) if length == CHUNKED else CountedBody(length)


class Client(Protocol):
    """The receiver of a response."""

    def on_head(self, raw: bytes, response: ResponseHead) -> None: ...
    def on_body(self, payload: bytes) -> None: ...
    def on_end(self, trailers: list[bytes]) -> None: ...
    def on_switch(self, raw: bytes, response: ResponseHead, early: bytes) -> None: ...
    def on_error(self, error: str, detail: str, *, sent: bool = True) -> None: ...
    def on_app_full(self, full: bool) -> None: ...


class AppConnection(asyncio.Protocol):
    """A connection to the app. It serves one client between `send_request` and `release`.

    Attributes:
        reusable: whether the last response is complete, with no extra data.
        idle_since: monotonic seconds.
    """

    transport: asyncio.Transport

    def __init__(self, pool: "AppPool") -> None:
        self._pool = pool
        self._client: Client | None = None
        self._request: RequestHead | None = None
        self._number = 0  # the position of the request among those of the pool
        self._head = b""
        self._input = b""
        self._offset = 0  # offset of the unprocessed input
        self._read_scheduled = False  # reading continues in the next loop iteration
        self._paused = False  # the client is applying back-pressure
        self._body: ChunkedBody | CountedBody | None = None
        self._until_close = False
        self._keep_alive = False
        self._private = False  # the app may have authenticated this connection for one client
        self._salt = range(0)  # the positions in the request body to overwrite
        self._body_sent = 0
        self._received_data = False  # data has arrived since the last request
        self.reusable = False
        self.idle_since = 0.0
        self._fd = -1
        self._budgeted = False
        self._is_readable: Callable[[], object] | None = None
        self._on_lost: tuple[Callable[[], None], ...] = ()

    @property
    def alive(self) -> bool:
        """Return whether an idle connection is still open.

        The app may have closed it, with the FIN still unread. A request on it would be lost.
        """
        if self.transport.is_closing():
            return False
        if self._is_readable is None:
            self._is_readable = system.readable_check(self._fd)
        return not self._is_readable()

    def send_request(self, client: Client, request: RequestHead, head: bytes) -> None:
        """Send a request head. The response goes to `client`."""
        self._client = client
        self._request = request
        self._number = self._pool.last_sent = self._pool.last_sent + 1
        self._head = head
        self._body = None
        self._until_close = False
        self._received_data = False
        self.reusable = False
        self._private = authenticates_connection(head)
        provider = self._pool.provider
        self._salt = range(0) if provider is None else provider.omitted_salt(request)
        self._body_sent = 0
        self._write(head if provider is None else provider.rewrite_request(head, time.monotonic()))

    def send_body(self, payload: bytes) -> None:
        """Send a part of the request body."""
        if payload and self._request is not None:
            if self._body_sent < self._salt.stop:
                payload = blank_out(payload, self._body_sent, self._salt)
                self._body_sent += len(payload)
            chunked = self._request.length == CHUNKED
            self._write(chunk(payload) if chunked else payload)

    def send_end(self, trailers: list[bytes]) -> None:
        """End the request body."""
        if self._request is not None and self._request.length == CHUNKED:
            self._write(last_chunk(forwardable_trailers(trailers)))

    def _write(self, data: bytes) -> None:
        # uvloop raises on a write to a closed connection, and asyncio logs a warning.
        if not self.transport.is_closing():
            self.transport.write(data)

    def release(self, *, clean: bool) -> None:
        """Detach the client, and pool the connection if the exchange was `clean` and complete."""
        self._client = None
        flushed = not self.transport.is_closing() and self.transport.get_write_buffer_size() == 0
        if clean and self.reusable and flushed and not self._private:
            if self._paused:
                self.hold(False)
            self._pool.keep(self)
        else:
            self.transport.abort()

    @property
    def has_unsent_data(self) -> bool:
        """Whether a part of the request is still waiting for the app to read it."""
        return not self.transport.is_closing() and self.transport.get_write_buffer_size() > 0

    def close_when_sent(self, timeout: float, on_closed: Callable[[], None]) -> None:
        """Detach the client, and give the app `timeout` seconds to read the rest of the request."""
        self._client = None
        timer = asyncio.get_running_loop().call_later(timeout, self.transport.abort)
        self._on_lost = (timer.cancel, on_closed)
        self.transport.close()

    def limit_reads(self, budget: BufferBudget) -> None:
        """Read in small parts whenever `budget` is tight. Call this before `send_request`."""
        if self._budgeted or self.transport.is_closing():
            return
        self._budgeted = True
        transport: asyncio.Transport | TlsLayer = self.transport
        buffer = budget.read_buffer()
        # uvloop notices a different kind of protocol only when it starts to read.
        transport.pause_reading()
        if isinstance(transport, TlsLayer):
            transport.transport.set_protocol(SizedReader(transport, buffer, budget.read_size))
        else:
            transport.set_protocol(SizedReader(self, buffer, budget.read_size))
        transport.resume_reading()

    def set_protocol(self, protocol: asyncio.Protocol) -> None:
        """Give the connection to another protocol, which keeps the limit on reads."""
        if self._budgeted and self._pool.tls is None:
            cast("SizedReader", self.transport.get_protocol()).protocol = protocol
        else:
            self.transport.set_protocol(protocol)

    def become_relay(self) -> None:
        """Leave the pool, because bytes are relayed from now on."""
        self._pool.lost(self)

    def hold(self, held: bool) -> None:
        """Pause or resume reading the response."""
        self._paused = held
        if held or self._read_scheduled:
            self.transport.pause_reading()
        else:
            self.transport.resume_reading()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._fd = transport.get_extra_info("socket").fileno()
        # A tunnel accounts for buffered data only while its sender is paused.
        self.transport.set_write_buffer_limits(high=UNBUFFERED)
        self._pool.opened(self)

    def data_received(self, data: bytes) -> None:
        if self._client is None or self.reusable:
            # An unsolicited response would be mistaken for the response to the next request.
            self.reusable = False
            if self._client is None:
                self.transport.abort()
            return
        self._received_data = True
        # Concatenating also converts the bytearray of the default event loop on Windows.
        self._input = self._input[self._offset :] + data
        self._offset = 0
        if not self._read_scheduled:
            self._read()

    def _read(self) -> None:
        """Process received data, but only a limited part in each event loop iteration."""
        heads = 0
        try:
            while self._input and self._client is not None and not self.reusable:
                if heads == MAX_HEADS_PER_ITERATION or (
                    self._body is not None and not self._read_body()
                ):
                    self._read_scheduled = True
                    self.hold(self._paused)
                    asyncio.get_running_loop().call_soon(self._resume_read)
                    break
                if self._body is None:
                    heads += 1
                    if not self._read_head():
                        break
        except MessageRefused as refused:
            detail = f"invalid response from the app: {refused.reason}"
            # The gateway replaces our error page, so only this log has the reason.
            _log_limited(logging.WARNING, "app_malformed", detail)
            self._fail("app_malformed", detail)
        if self.reusable and self._input:
            self.reusable = False
            self._consume(len(self._input))

    def _resume_read(self) -> None:
        if self._read_scheduled:
            self._read_scheduled = False
            if self._client is not None:
                self.hold(self._paused)
                self._read()

    def _consume(self, end: int) -> None:
        """Drop the processed data up to `end`."""
        self._offset = end
        if end == len(self._input):
            self._input = b""
            self._offset = 0

    def _read_head(self) -> bool:
        end = self._input.find(b"\r\n\r\n", self._offset)
        if (end if end >= 0 else len(self._input)) - self._offset > BOUNDS.head:
            raise MessageRefused(502, f"the head is longer than {BOUNDS.head} bytes")
        if end < 0:
            if not b"HTTP/1.".startswith(self._input[self._offset : self._offset + 7]):
                raise MessageRefused(502, "the response does not start with HTTP/1")
            return False
        assert self._client is not None
        assert self._request is not None
        raw = self._input[self._offset : end]
        self._consume(end + 4)
        response = parse_response(raw, SIDECAR_HEADERS, BOUNDS, self._request.method)
        if response.repaired:
            raw = repair_headers(raw) or raw
        if 200 <= response.status < 300 or response.status == 304:
            self._pool.served_host = self._request.authority
            if self._pool.on_served is not None:
                self._pool.on_served(self._request, self._head)
        if response.status == 101:
            if not self._request.upgrade or not response.upgrade:
                raise MessageRefused(502, "the app switched protocols without an upgrade request")
            client, self._client = self._client, None
            client.on_switch(raw, response, self._input[self._offset :])
            return False
        if response.status in HOST_REJECTIONS:
            self._pool.suspect_host_header(self._request.authority.decode("latin-1"))
        if response.status >= 200:
            self._pool.last_answered = self._number
            self._body = body_parser(response.length)
            self._until_close = response.length == UNTIL_CLOSE
            self._keep_alive = response.keep_alive and self._request.version == HTTP_11
            # llama-server closes the connection after an event stream without announcing it, which
            # would fail a request that is sent at that moment.
            if response.length == CHUNKED and _EVENT_STREAM.search(raw) is not None:
                self._keep_alive = False
        self._client.on_head(raw, response)
        if self._client is not None and self._body is not None and self._body.done:
            self._end()
        return True

    def _read_body(self) -> bool:
        assert self._client is not None
        assert self._body is not None
        body = self._body
        payload, end = body.feed_batch(self._input, self._offset)
        self._consume(end)
        if payload:
            self._client.on_body(payload)
        if body.done:
            self._end()
        return body.done or not self._input

    def _end(self) -> None:
        assert self._client is not None
        assert self._body is not None
        self.reusable = self._keep_alive and not self._input
        client = self._client
        if not self.reusable:
            self._client = None  # ignore any further data from the app
        client.on_end(self._body.trailers)

    def _fail(self, error: str, detail: str) -> None:
        client, self._client = self._client, None
        self.reusable = False
        self.transport.abort()
        if client is not None:
            client.on_error(error, detail)

    def eof_received(self) -> None:
        self._closed(None, at_eof=True)
        self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        # After a failed write, an early response such as a 413 may still be unread. With
        # TLS, `TlsClient` has already delivered it.
        readable = exc is not None and self._pool.tls is None
        if readable and self._client is not None and (leftover := unread(self._fd)):
            self.data_received(leftover)
        self._closed(exc, at_eof=False)
        self._pool.lost(self)
        for callback in self._on_lost:
            callback()

    def _closed(self, exc: Exception | None, *, at_eof: bool) -> None:
        # TLS reports close_notify together with the last data, even while reading is paused.
        while self._read_scheduled:
            self._resume_read()
        client, self._client = self._client, None
        self.reusable = False
        if client is None:
            return
        # An abort, for example after a forged TLS record, has no exception either.
        if self._until_close and at_eof:
            client.on_end([])
            return
        detail = "the app closed the connection before completing its response"
        client.on_error("app_closed", detail, sent=not self._left_unread(exc))

    def _left_unread(self, exc: Exception | None) -> bool:
        """Return whether the app appears to have closed the connection with the request unread.

        The kernel sends a reset in that case. An app can also reset a connection after processing
        the request, so this evidence is too weak to justify retrying a write.
        """
        request = self._request
        is_read = request is not None and request.method in _READS and request.length == 0
        return is_read and isinstance(exc, ConnectionResetError) and not self._received_data

    def pause_writing(self) -> None:
        if self._client is not None:
            self._client.on_app_full(True)

    def resume_writing(self) -> None:
        if self._client is not None:
            self._client.on_app_full(False)


async def speaks_http2(reader: asyncio.StreamReader, transport: asyncio.WriteTransport) -> bool:
    """Return whether the app answers SETTINGS with SETTINGS (RFC 9113 3.4)."""
    if transport.is_closing():
        return False
    transport.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0")
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT):
            frame = await reader.readexactly(9)
    except (OSError, EOFError):
        return False
    return frame[3] == 4


class AppPool:
    """A pool of connections to the app at `host` and `port`.

    Attributes:
        up: whether the app accepts connections, speaks HTTP/2 if `http2` is set, and passes its
            health check if it has one.
        reason: why the app is not `up`, as a key of `UNREADY_REASONS`.
        on_change: called with `ready` when `up` or `reason` changes.
        fails_fast: reject requests while connections to the app time out. Requires `watch`.
        logs_state: log when the app goes down or comes back.
        first_result: set after the first result of `watch`.
        served_host: the Host header of the latest request that got status 2xx or 304, or empty.
        on_served: called with each such request, and with its head as given to `send_request`.
        last_sent, last_answered: serial numbers of the latest request sent and answered.
        provider: rewrites requests, or None.
        http2: whether the app speaks HTTP/2.
        tls: the TLS context, or None for plaintext.
    """

    def __init__(
        self, host: str, port: int, *, http2: bool = False, provider: Provider | None = None
    ) -> None:
        self.host = host
        self.port = port
        self.provider = provider
        self.tls = None if provider is None else provider.tls
        self._server_name: str | None = None
        self.http2 = http2
        self._has_health_check = provider is not None and provider.check is not None
        if provider is not None and provider.address.socket and not system.HAS_UNIX_SOCKETS:
            raise ValueError("Unix sockets are not supported on Windows; use the app's port")
        self._address = Address("http", host, port) if provider is None else provider.address
        self._warned_of_redirect = False
        self._suspected_host = ""
        self._next_probe = -math.inf if provider and provider.probes_host_header else math.inf
        self._loopbacks = LoopbackAddresses() if provider is None else provider.loopbacks
        self._resolver = CachingResolver(lookup=partial(self._loopbacks.lookup, port))
        self.up = True
        self.reason = APP_UNREACHABLE
        self.on_change: Callable[[bool], None] = lambda _: None
        self.fails_fast = False
        self.logs_state = True
        self.first_result = asyncio.Event()
        self.served_host = b""
        self.last_sent = self.last_answered = 0
        self.on_served: Callable[[RequestHead, bytes], None] | None = None
        self._open: set[AppConnection] = set()
        self._idle: list[AppConnection] = []
        self._prune_timer: asyncio.TimerHandle | None = None
        self._closed = False
        self._connected_at = float("-inf")
        self._restarting_until = -math.inf
        self._probe_factor = 1 if self.tls is None else REMOTE_PROBE_FACTOR
        self._wake = asyncio.Event()

    @property
    def in_use(self) -> bool:
        """Whether a connection is open."""
        return bool(self._open)

    @property
    def ready(self) -> bool:
        """Whether gateways should send requests to this host."""
        return self.up

    def for_request(self, request: RequestHead) -> "AppPool":
        """Return the pool of the server for this request."""
        return self

    def take(self) -> AppConnection | None:
        """Return the most recently used idle connection that is still open, or None."""
        self._prune()
        if self._has_health_check and not self.up:
            return None
        while self._idle:
            connection = self._idle.pop()
            if connection.alive:
                return connection
            connection.transport.abort()
        return None

    async def connect(self) -> AppConnection:
        """Open a new connection. Raises OSError, including TimeoutError."""
        if self._has_health_check and not self.up:
            raise ConnectionRefusedError("the app fails its health check")
        if self.fails_fast and not self.up and self.reason == APP_UNRESPONSIVE:
            raise ConnectionRefusedError("connections to the app time out")
        _, connection = await self.dial(lambda: AppConnection(self))
        return connection

    async def dial(self, factory: Callable[[], _P]) -> tuple[asyncio.Transport, _P]:
        """Open a connection with this protocol. Raises OSError, including TimeoutError."""
        started_at = time.monotonic()
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT):
                opened_connection = await self._open_transport(factory)
        except OSError as error:
            # Ignore the failure if another connection has succeeded since this attempt started.
            if error.errno not in _LOCAL_ERRNOS and self._connected_at < started_at:
                self._set_state(connect_failure(error))
            raise
        self._connected_at = time.monotonic()
        if not self.http2 and not self._has_health_check:
            self._set_state(None)
        return opened_connection

    async def _open_transport(self, factory: Callable[[], _P]) -> tuple[asyncio.Transport, _P]:
        provider = self.provider
        if provider is not None and provider.address.socket:
            loop = asyncio.get_running_loop()
            return await loop.create_unix_connection(factory, provider.address.socket)
        is_localhost = self.host == LOCALHOST
        settled = self._loopbacks.settled(self.port) if is_localhost else None
        transport, protocol = await self._resolver.connect(
            factory, settled or self.host, self.port, self.tls, self._server_name or self.host
        )
        if provider is not None and self.tls is not None and provider.pinned_keys:
            tls = None if transport.is_closing() else transport.get_extra_info("ssl_object")
            key = None if tls is None else key_hash(tls)
            if key not in provider.pinned_keys:
                transport.abort()
                if key is None:
                    raise ConnectionResetError("the app's public key cannot be read")
                raise KeyMismatch(f"has the key {format_pinned_key(key)}, which is not pinned")
        if is_localhost and settled is None and (peer := transport.get_extra_info("peername")):
            self._loopbacks.settle(self.port, peer[0])
        return transport, protocol

    async def watch(self) -> None:
        """Check repeatedly whether the app accepts connections, while there are no requests."""
        if self._has_health_check:
            await self._watch_health()
        factor = self._probe_factor
        while True:
            if (
                not self.up
                or time.monotonic() - self._connected_at >= factor * CONNECT_PROBE_INTERVAL
            ):
                with contextlib.suppress(OSError):
                    await (self._probe_http2() if self.http2 else self._probe())
                self.first_result.set()
            await self._probe_host_header()
            self._wake.clear()
            if self.up:
                await wait_at_most(self._wake, CONNECT_PROBE_INTERVAL)
            await asyncio.sleep(factor * DOWN_PROBE_INTERVAL)

    async def _watch_health(self) -> None:
        """Run the health check forever. The app gets no requests before its first result."""
        assert self.provider is not None
        if not self.first_result.is_set():
            self.up = False
            self.on_change(self.ready)
        streak = 0
        passed_before = False
        while True:
            due = time.monotonic() + CHECK_INTERVAL
            sent, answered = self.last_sent, self.last_answered
            try:
                failure = await health_failure(self.dial, self.provider, self._warn_of_redirect)
            except OSError as error:
                if error.errno in _LOCAL_ERRNOS:
                    await asyncio.sleep(CHECK_INTERVAL)
                    continue
                failure = connect_failure(error)
            # An app that is still answering earlier requests has not reached the check yet.
            is_queued = self.last_answered != answered and self.last_answered <= sent
            if self.up and is_queued and failure is not None and failure.reason == APP_UNRESPONSIVE:
                streak = 0
                continue
            passed = failure is None
            if passed != passed_before:
                streak = 0
            passed_before = passed
            streak = streak + 1 if self._changes_state(failure) else 0
            if not self.first_result.is_set():
                streak = 0
                if failure is not None:
                    self._log_state(failure)
                    if self._changes_state(failure):
                        self.reason = failure.reason
                        self.on_change(self.ready)
                else:
                    self.up = True
                    self.on_change(self.ready)
                self.first_result.set()
            elif streak >= CHECK_STREAK or (passed and self._is_restarting()):
                streak = 0
                self._set_state(failure)
            await self._probe_host_header()
            self._wake.clear()
            if not self._is_restarting():
                await wait_at_most(self._wake, max(0.0, due - time.monotonic()))
            if self._is_restarting():
                await asyncio.sleep(self._probe_factor * DOWN_PROBE_INTERVAL)

    def _warn_of_redirect(self, text: str) -> None:
        if not self._warned_of_redirect:
            self._warned_of_redirect = True
            _log.warning("app at %s %s", self._address, text)

    def _is_restarting(self) -> bool:
        """Return whether the app closed its port a moment ago, so that requests may be waiting."""
        return not self.up and time.monotonic() < self._restarting_until

    def suspect_host_header(self, host: str) -> None:
        """Have `watch` test whether the app rejects this Host header, and log the fix if so."""
        now = time.monotonic()
        if now >= self._next_probe:
            self._next_probe = now + PROBE_INTERVAL
            self._suspected_host = host
            self._wake.set()

    async def _probe_host_header(self) -> None:
        if not self._suspected_host or not self.up:
            return
        assert self.provider is not None
        host = self._suspected_host
        self._suspected_host = ""
        with contextlib.suppress(OSError):
            if advice := await host_header_advice(self.dial, self.provider, host):
                self._next_probe = math.inf
                _log.warning("app at %s %s", self._address, advice)

    async def _probe(self) -> None:
        _, connection = await self.dial(lambda: AppConnection(self))
        self.keep(connection)

    async def _probe_http2(self) -> None:
        reader = asyncio.StreamReader()
        transport, _ = await self.dial(lambda: asyncio.StreamReaderProtocol(reader))
        with contextlib.closing(transport):
            speaks = await speaks_http2(reader, transport)
        fix = "remove --http2, or configure the app for HTTP/2 without TLS"
        failure = AppFailure(APP_UNREACHABLE, "does not respond to HTTP/2", fix)
        self._set_state(None if speaks else failure)

    def _changes_state(self, failure: AppFailure | None) -> bool:
        if failure is None:
            return not self.up
        return self.up or failure.reason != self.reason

    def _set_state(self, failure: AppFailure | None) -> None:
        """Record whether requests can reach the app, and log each change."""
        if not self._changes_state(failure):
            return
        if self.up and failure is not None:
            stopped = failure.reason == APP_UNREACHABLE
            self._restarting_until = time.monotonic() + RESTART_SECONDS if stopped else -math.inf
        self.up = failure is None
        if failure is not None:
            self.reason = failure.reason
            self._wake.set()
        self._log_state(failure)
        self.on_change(self.ready)

    def _log_state(self, failure: AppFailure | None) -> None:
        if not self.logs_state:
            return
        if failure is None:
            _log.info("app at %s is back", self._address)
        else:
            may_have_moved = self.host == LOCALHOST and failure.reason == APP_UNREACHABLE
            advice = self._loopbacks.advice(self.port) if may_have_moved else ""
            _log.warning("app at %s %s%s", self._address, failure.text, advice)

    def keep(self, connection: AppConnection) -> None:
        if self._closed or len(self._idle) >= MAX_IDLE_CONNECTIONS:
            connection.transport.abort()
            return
        connection.idle_since = time.monotonic()
        self._idle.append(connection)
        self._prune_later()

    def _prune_later(self) -> None:
        if self._idle and self._prune_timer is None:
            self._prune_timer = asyncio.get_running_loop().call_later(IDLE_TIMEOUT, self._prune_due)

    def _prune_due(self) -> None:
        self._prune_timer = None
        self._prune()
        self._prune_later()

    def _prune(self) -> None:
        """Close connections that were idle for too long, oldest first."""
        limit = time.monotonic() - IDLE_TIMEOUT
        while self._idle and self._idle[0].idle_since < limit:
            self._idle.pop(0).transport.abort()

    def opened(self, connection: AppConnection) -> None:
        self._open.add(connection)

    def lost(self, connection: AppConnection) -> None:
        self._open.discard(connection)
        if connection in self._idle:
            self._idle.remove(connection)

    def close(self) -> None:
        self._closed = True
        for connection in tuple(self._open):
            connection.transport.abort()
