"""One HTTP/1.1 connection from a host to its app. A request is never sent twice."""

import asyncio
import logging
import re
import ssl
import time
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol, cast

from smartgw_hosts import system
from smartgw_hosts.http.buffer_budget import BufferBudget
from smartgw_hosts.http.chunked import ChunkedBody, chunk, last_chunk
from smartgw_hosts.http.connection_auth import authenticates_connection
from smartgw_hosts.http.early_responses import STALL_SECONDS, accepts_body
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
from smartgw_hosts.http.relay import reset
from smartgw_hosts.http.slicing import slice_of
from smartgw_hosts.http.syntax import repair_headers
from smartgw_hosts.http.tls import TlsLayer
from smartgw_hosts.http.writer import UNBUFFERED, unread
from smartgw_hosts.protocol.headers import OWNER_HEADER, OWNER_UNKNOWN_HEADER
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.sidecar.checks import HOST_REJECTIONS
from smartgw_hosts.sidecar.provider import Provider, blank_out
from smartgw_hosts.sidecar.replies import LOCAL_REPLY_HEADER
from smartgw_hosts.sidecar.spool import Spool
from smartgw_hosts.write_guard import SAFE_METHODS

MAX_HEADS_PER_ITERATION: Final = 16
"""Maximum number of 1xx heads that are processed at once."""
_PROGRESS_CHECK_SECONDS: Final = 0.1
_SPOOL_READ_BYTES: Final = 262_144

_EVENT_STREAM: Final = re.compile(rb"\r\ncontent-type:[ \t]*text/event-stream", re.IGNORECASE)

BOUNDS: Final = HeadLimits(head=65_536, fields=200, field_line=32_768, target=16_384)
"""Twice the gateway's limits, because the gateway adds its own headers to each request."""

_log_limited = RateLimitedLogger(60.0, logging.getLogger(__name__))

_DROPPED: Final = frozenset(
    (b"keep-alive", b"proxy-connection", OWNER_HEADER, OWNER_UNKNOWN_HEADER[0], LOCAL_REPLY_HEADER)
)
_READS: Final = frozenset(method.encode() for method in SAFE_METHODS)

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
            return slice_of(data, start, len(data)), len(data)
        payload = slice_of(data, start, start + self._remaining)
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


class ConnectionPool(Protocol):
    """What a connection needs of its `AppPool`, which describes these attributes."""

    provider: Provider | None
    tls: ssl.SSLContext | None
    served_host: bytes
    last_sent: int
    last_answered: int

    def opened(self, connection: AppConnection) -> None: ...
    def keep(self, connection: AppConnection) -> None: ...
    def lost(self, connection: AppConnection) -> None: ...
    def suspect_host_header(self, host: str) -> None: ...


class AppConnection(asyncio.Protocol):
    """A connection to the app. It serves one client between `send_request` and `release`.

    Attributes:
        reusable: whether the last response has ended after its request, with no extra data.
        idle_since: monotonic seconds.
    """

    transport: asyncio.Transport

    def __init__(self, pool: ConnectionPool) -> None:
        self._pool = pool
        self._client: Client | None = None
        self._request: RequestHead | None = None
        self._number = 0  # the position of the request among those of the pool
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
        self._is_full = False  # the app is applying back-pressure
        self._spool: Spool | None = None  # the part of the body that waits for the app
        self._trailers: list[bytes] | None = None  # the end of the request, if it follows the spool
        self._is_body_open = False  # the end of the request has not been written
        self._awaits_continue = False
        self._is_accepted = False  # the response's status does not refuse the request body
        self._is_answered = False  # the response is complete
        self._is_finishing = False  # no client is left, and the rest of the request is being sent
        self._timer: asyncio.Handle | None = None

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

    @property
    def wants_body(self) -> bool:
        """Whether the app may go on reading the request, although it has responded."""
        return self._is_accepted and not self._awaits_continue and not self.transport.is_closing()

    def send_request(self, client: Client | None, request: RequestHead, head: bytes) -> None:
        """Send a request head. The response goes to `client`."""
        self._client = client
        self._request = request
        self._number = self._pool.last_sent = self._pool.last_sent + 1
        self._body = None
        self._until_close = False
        self._received_data = False
        self.reusable = False
        self._private = authenticates_connection(head)
        provider = self._pool.provider
        self._salt = range(0) if provider is None else provider.omitted_salt(request)
        self._body_sent = 0
        self._is_answered = False
        self._is_body_open = request.length != 0
        self._awaits_continue = request.expect
        self._write(head if provider is None else provider.rewrite_request(head, time.monotonic()))

    def send_body(self, payload: bytes) -> None:
        """Send a part of the request body."""
        self._awaits_continue = False
        if self._spool is None:
            self._write_body(payload)
        else:
            self._spool.append(payload)

    def send_spool(self, spool: Spool) -> None:
        """Send the start of the request body as fast as the app reads it, and close `spool`."""
        self._awaits_continue = False
        self._spool = spool
        self._write_spool()

    def _write_spool(self) -> None:
        spool = self._spool
        if spool is None:
            return
        try:
            while spool.size and not self._is_full and not self.transport.is_closing():
                self._write_body(spool.read(_SPOOL_READ_BYTES))
        except OSError as error:
            _log_limited(
                logging.WARNING, "spool", f"cannot read an upload's temporary file: {error}"
            )
            reset(self.transport)
        if not spool.size or self.transport.is_closing():
            spool.close()
            self._spool = None
            trailers, self._trailers = self._trailers, None
            if trailers is not None:
                self.send_end(trailers)

    def _write_body(self, payload: bytes) -> None:
        if payload and self._request is not None:
            if self._body_sent < self._salt.stop:
                payload = blank_out(payload, self._body_sent, self._salt)
                self._body_sent += len(payload)
            chunked = self._request.length == CHUNKED
            self._write(chunk(payload) if chunked else payload)

    def send_end(self, trailers: list[bytes]) -> None:
        """End the request body."""
        if self._spool is not None:
            self._trailers = trailers
            return
        self._is_body_open = False
        if self._request is not None and self._request.length == CHUNKED:
            self._write(last_chunk(forwardable_trailers(trailers)))

    def _write(self, data: bytes) -> None:
        # uvloop raises on a write to a closed connection, and asyncio logs a warning.
        if not self.transport.is_closing():
            self.transport.write(data)

    def release(self, *, clean: bool) -> None:
        """Detach the client, and pool the connection if the exchange was `clean` and complete."""
        self._client = None
        if self.transport.is_closing():
            self.transport.abort()
        elif not clean:
            self._cancel()
        elif self._spool is not None or self.transport.get_write_buffer_size():
            # An app may acknowledge a request first, and read its body afterward.
            self._finish_request(self.transport.close)
        elif self.reusable and not self._private:
            if self._paused:
                self.hold(False)
            self._pool.keep(self)
        else:
            self.transport.abort()

    def _cancel(self) -> None:
        """Close at once. Without a reset, many WSGI apps take a short body for a complete one."""
        is_refused = self._body is not None and not self._is_accepted
        if not is_refused and (self._is_body_open or self.transport.get_write_buffer_size()):
            reset(self.transport)
        else:
            self.transport.abort()

    def break_off(self) -> None:
        """Reset an incomplete request once the app has what there is of it."""
        self._finish_request(partial(reset, self.transport))

    def _finish_request(self, close: Callable[[], None]) -> None:
        if not self.transport.is_closing():
            self._is_finishing = True
            self.transport.pause_reading()
            check = partial(self._close_if_sent, close, -1, 0.0)
            self._call_later(_PROGRESS_CHECK_SECONDS, check)

    def _close_if_sent(self, close: Callable[[], None], unsent_before: int, since: float) -> None:
        if self.transport.is_closing():
            return
        unsent = self.transport.get_write_buffer_size() + system.unacknowledged_bytes(self._fd)
        unsent += 0 if self._spool is None else self._spool.size
        now = time.monotonic()
        if unsent != unsent_before:
            since = now
        if not unsent:
            close()
        elif now - since >= STALL_SECONDS:
            reset(self.transport)
        else:
            check = partial(self._close_if_sent, close, unsent, since)
            self._call_later(_PROGRESS_CHECK_SECONDS, check)

    def _call_later(self, delay: float, callback: Callable[[], None]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(delay, callback)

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
        if self._client is None or self._is_answered:
            # An unsolicited response would be mistaken for the response to the next request.
            self.reusable = False
            if self._client is None:
                self.transport.abort()
            return
        self._received_data = True
        # The default event loop on Windows passes a bytearray.
        self._input = self._input[self._offset :] + data if self._input else bytes(data)
        self._offset = 0
        if not self._read_scheduled:
            self._read()

    def _read(self) -> None:
        """Process received data, but only a limited part in each event loop iteration."""
        heads = 0
        try:
            while self._input and self._client is not None and not self._is_answered:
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
        if self._is_answered and self._input:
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
        if response.status == 101:
            if not self._request.upgrade or not response.upgrade:
                raise MessageRefused(502, "the app switched protocols without an upgrade request")
            client, self._client = self._client, None
            client.on_switch(raw, response, self._input[self._offset :])
            return False
        if response.status in HOST_REJECTIONS:
            self._pool.suspect_host_header(self._request.authority.decode("latin-1"))
        if response.status == 100:
            self._awaits_continue = False
        elif response.status >= 200:
            self._is_accepted = accepts_body(response.status)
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
        """Complete the response. The client may go on sending the request until `release`."""
        assert self._client is not None
        assert self._body is not None
        self._is_answered = True
        # An app that has not waited for the body may take it for the start of the next request.
        self.reusable = self._keep_alive and not self._input and not self._is_body_open
        self._client.on_end(self._body.trailers)

    def _fail(self, error: str, detail: str) -> None:
        client, self._client = self._client, None
        self.reusable = False
        self.transport.abort()
        if client is not None:
            client.on_error(error, detail)

    def eof_received(self) -> bool:
        """Close the connection, unless the app has answered and may still read the request."""
        self._read_all()
        self._keep_alive = self.reusable = False
        if self._client is not None and self._until_close and not self._is_answered:
            self._end()
        if self._is_finishing or (self._client is not None and self._is_answered):
            return True
        self._closed(None)
        self.transport.abort()
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        # After a failed write, an early response such as a 413 may still be unread. With
        # TLS, `TlsClient` has already delivered it.
        readable = exc is not None and self._pool.tls is None
        if readable and self._client is not None and (leftover := unread(self._fd)):
            self.data_received(leftover)
        self._read_all()
        self._closed(exc)
        self._pool.lost(self)
        if self._spool is not None:
            self._spool.close()
            self._spool = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _read_all(self) -> None:
        # TLS reports close_notify together with the last data, even while reading is paused.
        while self._read_scheduled:
            self._resume_read()

    def _closed(self, exc: Exception | None) -> None:
        client, self._client = self._client, None
        self.reusable = False
        if client is None:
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
        self._is_full = True
        if self._client is not None:
            self._client.on_app_full(True)

    def resume_writing(self) -> None:
        self._is_full = False
        self._write_spool()
        if self._client is not None and not self._is_full:
            self._client.on_app_full(False)
