"""HTTP/2 connections to a host, with their streams and their pool (RFC 9113).

A connection is opened and verified over HTTP/1.1, as for any host, and switches to HTTP/2 for its
first request.
"""

import asyncio
import logging
import select
from abc import abstractmethod
from collections.abc import Callable
from typing import Final, Protocol, cast

from smartgw.base.capacity import CapacityLimit
from smartgw.base.errors import Reason
from smartgw.base.header_names import without_names
from smartgw.routing.snapshot import HostEntry
from smartgw.transport import headers
from smartgw.transport.exchange import Exchange, UpstreamStream
from smartgw.transport.exchange_handler import ExchangeHandler, ResponseHandler
from smartgw.transport.grpc_web import GrpcWebCall
from smartgw.transport.http2_fields import (
    OutgoingFields,
    as_upgrade_response,
    connect_fields,
    plain_fields,
    read_response,
    request_fields,
)
from smartgw.transport.memory_holder import Activity, Holder
from smartgw.transport.memory_limit import CONNECTION_BYTES
from smartgw.transport.sockets import reset_on_close, unsent
from smartgw.transport.timeouts import NEVER, DeadlineChecker
from smartgw.transport.upstream.client_shares import Place
from smartgw.transport.upstream.fair_queue import Shares
from smartgw.transport.upstream.host_pool import HostPool
from smartgw.transport.upstream.http1_client import MAX_INTERIM, UpstreamConnection
from smartgw.transport.upstream.pool import REASON_FOR_PROOF, PoolEndpoint
from smartgw.transport.upstream.pools import Pools
from smartgw.transport.upstream.progress import ProgressWatch, Stall
from smartgw.transport.upstream.returned_body import begin_return, returns_body, take_back
from smartgw_hosts.http import http2_library
from smartgw_hosts.http.connection_auth import without_connection_auth
from smartgw_hosts.http.heads import (
    HeaderClassifier,
    HeadLimits,
    MessageRefused,
    RequestHead,
    ResponseHead,
)
from smartgw_hosts.http.http2_session import (
    ENHANCE_YOUR_CALM,
    REFUSED_STREAM,
    Http2ClientSession,
    StreamTransport,
)
from smartgw_hosts.http.writer import BufferedWriter
from smartgw_hosts.protocol.challenge import Verdict
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tunnel.windows import GROWTH_BUDGET_BYTES, GrowingWindow, WindowBudget

DEFAULT_MAX_STREAMS: Final = 100
"""Maximum number of streams on a connection, unless the host allows fewer."""
_STREAM_WINDOW: Final = 262_144
"""Initial flow control window of a response. The connection's window is large enough for all
streams, so a slow client delays only its own response.
"""
_LINGER_SECONDS: Final = 5.0
"""Time for the host to read the last data before the connection closes."""
_TIMER_SLACK: Final = 0.01  # timers can fire slightly early
_MAX_QUEUED_HEAD_BYTES: Final = 65_536
"""Bytes of request heads that may wait in the library, which keeps even those of canceled requests
until it can write. Further requests wait in their pool, where a canceled one leaves nothing behind.
"""
_FIELD_OVERHEAD_BYTES: Final = 32
_OWN_BYTES: Final = 2 * CONNECTION_BYTES
"""The approximate memory of an idle connection, with its TLS and HTTP/2 state."""
_STREAM_BYTES: Final = 1_024
"""The approximate memory of a stream without its exchange."""
STALLED_SECONDS: Final = 5.0
"""How long data may wait before the host is blamed for it, rather than a burst of requests."""


class VerifiedConnection(Protocol):
    """A verified connection to a host, on which HTTP/2 is about to start.

    Attributes:
        idle_timeout: seconds that the connection may stay idle.
        names: classifies response headers.
    """

    bounds: HeadLimits
    checker: DeadlineChecker
    idle_timeout: float
    loop: asyncio.AbstractEventLoop
    names: HeaderClassifier

    @property
    def handler(self) -> ResponseHandler:
        """The proxy, which for a connection to a host is always a full `ExchangeHandler`."""

    def hand_over(self, protocol: asyncio.Protocol) -> asyncio.Transport:
        """Pass the transport to a protocol, which must call `transport_closed` when it ends."""

    def transport_closed(self) -> None:
        """Release the transport that was handed over, because it has closed."""


class ClientOwner(Protocol):
    """Receives the events of an HTTP/2 connection. Implemented by the pool that holds it."""

    def stream_available(self) -> None:
        """Handle a stream that has become available, including on a new connection."""

    def overdue(self, client: Http2Client, exchange: Exchange, now: float) -> float:
        """Health-check a host that is slow to respond. Return the time of the next check."""

    def count_relay(self, change: int) -> None:
        """Add `change` to the number of open relays: 1 when a relay starts, -1 when it ends."""

    def remove_client(self, client: Http2Client) -> None:
        """Remove a closed connection."""


class Http2Client(Http2ClientSession["ClientStream"]):
    """An HTTP/2 connection to a host that has already been verified over HTTP/1.1.

    Attributes:
        flushes: how many times frames have been passed to the transport.
        last_received: monotonic time of the last received data.
        long_lived: the ids of the streams that carry a WebSocket or a streaming response.
        own_streams: the number of streams that the gateway keeps open for its own requests.
        ready: the host has sent its SETTINGS. It receives no requests before that.
        reports: the host may mark a response as coming from its sidecar, not the app.
        speaks_grpc: the app may be a gRPC server, so gRPC-Web calls are translated.
        token_line: a header line that the host requires in each request, or empty.
        watch: follows the connection to a direct host while a response is overdue.
    """

    __slots__ = (
        "_configured_streams",
        "_idle_timeout",
        "_initial_window",
        "_max_streams",
        "_poll",
        "_queued_head_bytes",
        "_window_budget",
        "bounds",
        "checker",
        "deadline",
        "flushes",
        "handler",
        "last_received",
        "long_lived",
        "names",
        "opened",
        "own_streams",
        "owner",
        "ready",
        "reports",
        "scheme",
        "speaks_grpc",
        "token_line",
        "watch",
    )

    def __init__(
        self,
        connection: VerifiedConnection,
        owner: ClientOwner,
        windows: WindowBudget,
        scheme: bytes,
        settings_timeout: float,
        max_streams: int = DEFAULT_MAX_STREAMS,
        window: int = _STREAM_WINDOW,
        *,
        any_resets: bool = False,
    ) -> None:
        """Start HTTP/2 on a verified connection.

        Args:
            windows: limits how far the flow control windows of responses grow.
            settings_timeout: seconds to wait for the host's SETTINGS.
            max_streams: maximum number of concurrent streams.
            window: initial flow control window of each response, in bytes.
        """
        handler = cast("ExchangeHandler", connection.handler)
        self.bounds = connection.bounds
        super().__init__(
            handler.flush_queue,
            connection.loop,
            connection.bounds,
            max_streams,
            window,
            any_resets=any_resets,
        )
        self._h2.set_local_window_size(max_streams * window + GROWTH_BUDGET_BYTES)
        self._initial_window = window
        self._window_budget = windows
        self.handler = handler
        self.opened = connection
        self.names = connection.names
        self.scheme = scheme
        self.ready = self.reports = False
        self.speaks_grpc = True
        self.token_line = b""
        self.flushes = 0
        self._queued_head_bytes = 0
        self.own_streams = 0
        self.watch: ProgressWatch | None = None
        self.long_lived: set[int] = set()
        self.owner = owner
        self._idle_timeout = connection.idle_timeout
        self._configured_streams = self._max_streams = max_streams
        transport = connection.hand_over(self)
        self.transport = BufferedWriter(transport, self.handler.flush_queue)
        self._isolate_streams(windows.unread, windows.unsent)
        self._poll = select.poll()
        self._poll.register(transport.get_extra_info("socket").fileno(), select.POLLRDHUP)
        self.last_received = self.loop.time()
        self.deadline = self.last_received + settings_timeout
        self.checker = connection.checker
        self.checker.add(self)
        self.checker.schedule_if_near(self)
        self.flush_soon()

    # ---- called by the pool ----

    def open_stream(self) -> ClientStream | None:
        """Return a stream for the next request, or None if all are in use."""
        return self.new_stream() if self.can_open_stream() else None

    def can_open_stream(self) -> bool:
        """Return whether a stream is free. A connection that turns out to be unusable is closed."""
        if (
            self._draining
            or self._closing
            or not self.ready
            or len(self.streams) >= self._max_streams
            or self.is_congested
        ):
            return False
        idle = len(self.streams) <= self.own_streams
        if not self._h2.can_send_request or (idle and self._poll.poll(0)):
            # Stream ids are exhausted, or the host has closed the socket and the loop has not
            # noticed yet.
            self.leave()
            return False
        return True

    def new_stream(self) -> ClientStream:
        """Return a stream for a request, regardless of the stream limit."""
        return ClientStream(self, self._h2)

    @property
    def idle(self) -> bool:
        """Whether the connection is usable and has no open streams."""
        return self.ready and not (self.streams or self._draining or self._closing)

    @property
    def is_congested(self) -> bool:
        """Whether new requests have to wait, because earlier ones cannot be written yet."""
        return self._write_paused and self._queued_head_bytes > _MAX_QUEUED_HEAD_BYTES

    def leave(self) -> None:
        """Open no new streams. Close the connection after the open ones have ended."""
        self._draining = True
        if not self.streams:
            self._end()

    # ---- memory ----

    def held_bytes(self) -> int:
        """Estimate the memory of the connection and of everything that it holds for the host.

        Requests in progress are left out, because they count toward their clients and
        `WindowBudget`. Otherwise a client could make a host look like the largest holder.
        """
        without_request = sum([stream.app_id is None for stream in self.streams.values()])
        unsent_bytes = (
            self._queued_head_bytes
            + self._h2.queued_body_size()
            + self.transport.get_write_buffer_size()
        )
        return _OWN_BYTES + without_request * _STREAM_BYTES + unsent_bytes

    def is_backed_up(self, now: float) -> bool:
        """Return whether the host makes the connection hold more than an ordinary one does."""
        scheduler = self._scheduler
        return scheduler is not None and scheduler.limit.paused_seconds(now) >= STALLED_SECONDS

    def as_holder(self, name: str, in_socket: int, elsewhere: int = 0) -> Holder:
        """Describe the connection for the last resort under memory pressure.

        Args:
            name: who is charged, as in `Holder.network`.
            in_socket: the bytes in the socket that count toward the memory limit.
            elsewhere: the bytes that others hold for the connection, and release when it closes.
        """
        if elsewhere or self.is_backed_up(self.loop.time()):
            activity = Activity.STALLED
        else:
            activity = Activity.BUSY if len(self.streams) > self.own_streams else Activity.IDLE
        size = self.held_bytes() + in_socket + elsewhere
        return Holder(name, activity, size, self._close_for_memory, in_socket)

    def _close_for_memory(self) -> None:
        self.handler.counters.capacity_rejected[CapacityLimit.MEMORY] += 1
        self.discard()

    def discard(self) -> None:
        """Reset the connection, which also frees the kernel's buffers."""
        if not self.transport.is_closing():
            reset_on_close(self.transport)
        self.transport.abort()

    # ---- the connection ----

    def data_received(self, data: bytes) -> None:
        self.last_received = self.loop.time()
        super().data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._closing = True
        self.checker.discard(self)
        self._lose_streams(Reason.UPSTREAM_RESET, "")
        self.owner.remove_client(self)
        self.opened.transport_closed()

    def _flush(self) -> None:
        # Don't send frames on a closing connection, so that their requests can be retried.
        if not self.transport.is_closing():
            super()._flush()

    def _write_frames(self) -> None:
        self.flushes += not self._write_paused
        super()._write_frames()
        # The library also holds heads back if the host has lowered its limit of streams.
        if self._h2.want_write or len(self.streams) > self._max_streams:
            return
        if self._queued_head_bytes > _MAX_QUEUED_HEAD_BYTES:
            self.flush_queue.call_before_flush(self.owner.stream_available)
        self._queued_head_bytes = 0

    def _end(self) -> None:
        if not self._closing:
            self._closing = True
            self.deadline = self.loop.time() + _LINGER_SECONDS
            self._lose_streams(Reason.UPSTREAM_MALFORMED, "the host violated the HTTP/2 protocol")
            self.transport.close()

    def _lose_streams(self, reason: Reason, detail: str) -> None:
        self.long_lived.clear()
        for stream in self._remove_streams():
            stream.lost(reason, detail)

    def expire(self, now: float) -> None:
        """Close an idle connection, or health-check a host that is slow to respond."""
        if self._closing or not self.ready:
            self.transport.abort()
        elif not self.streams:
            self.leave()
        else:
            self._check_slow_streams(now)

    def _check_slow_streams(self, now: float) -> None:
        """Health-check the host if the oldest request has waited too long.

        Responses that have started and are still open by then count as long-lived streams.
        """
        seconds = self.checker.probe_after
        self.deadline = NEVER
        for stream in list(self.streams.values()):
            if stream.responding and stream.sent_at + seconds <= now + _TIMER_SLACK:
                self.became_long_lived(stream)
        for stream in self.streams.values():
            exchange = stream.unanswered
            if exchange is not None:
                self.deadline = stream.sent_at + seconds
                if self.deadline <= now + _TIMER_SLACK:
                    self.deadline = self.owner.overdue(self, exchange, now)
                self.checker.schedule_if_near(self)
                return
        self._stop_progress_watch()

    def _stop_progress_watch(self) -> None:
        if self.watch is not None:
            self.watch.stop()
            self.watch = None

    # ---- received frames ----

    def _apply_settings(self) -> None:
        """Apply the host's SETTINGS, such as its limit of streams."""
        settings = self._h2.remote_settings
        self._max_streams = min(
            self._configured_streams, settings[http2_library.Setting.MAX_CONCURRENT_STREAMS]
        )
        if self.ready:
            self.owner.stream_available()
        else:
            self.mark_ready()

    def mark_ready(self) -> None:
        """Start accepting requests, because the host has sent its SETTINGS."""
        self.ready = True
        self.deadline = self.loop.time() + self._idle_timeout
        self.owner.stream_available()

    def _on_streams_closed(self) -> None:
        if not (self.streams or self._closing):
            self._stop_progress_watch()
            self.deadline = self.loop.time() + self._idle_timeout
        self.owner.stream_available()

    # ---- called by streams ----

    def new_window(self, tenant: str) -> GrowingWindow:
        """Return a flow control window for a response. Its growth is charged to `tenant`."""
        return GrowingWindow(self._window_budget, tenant, self._initial_window)

    def count_flood(self) -> None:
        self.handler.counters.http2_floods += 1

    def begin(self, stream: ClientStream, fields: OutgoingFields, done: bool) -> int:
        """Send a request head, and return its stream id."""
        if self._queued_head_bytes > _MAX_QUEUED_HEAD_BYTES and not self.transport.is_closing():
            # Find out whether the socket is full, before a burst of requests piles up behind it.
            self._write_frames()
            self.transport.flush()
        number = self._h2.send_request(fields, end_stream=done)
        for field in fields:
            self._queued_head_bytes += len(field[0]) + len(field[1]) + _FIELD_OVERHEAD_BYTES
        stream.flushes = self.flushes
        self.streams[number] = stream
        self._add_window_update_credit(1)
        self.flush_soon()
        self.deadline = min(self.deadline, stream.sent_at + self.checker.probe_after)
        return number

    def became_long_lived(self, stream: ClientStream) -> None:
        """Record that a stream carries a WebSocket, or a response that stays open."""
        stream.mark_long_lived()
        if self.is_stream_open(stream) and stream.number not in self.long_lived:
            self.long_lived.add(stream.number)
            stream.release_share()
            self.owner.stream_available()


class ClientStream(UpstreamStream):
    """A stream that carries one exchange or one WebSocket (RFC 8441).

    Attributes:
        sent_at: monotonic time at which the request was sent.
        flushes: the connection's flush count before this request.
        shares: where the stream is counted for its app, or None.
        speaks_grpc: see `Http2Client`.
    """

    __slots__ = (
        "_client",
        "_grpc_web",
        "_h2",
        "_head",
        "_interim",
        "_is_uploading",
        "_refusal",
        "_relay",
        "_status",
        "_tenant",
        "_upgraded",
        "_upgrading",
        "_window",
        "exchange",
        "flushes",
        "held",
        "number",
        "paused",
        "sent_at",
        "shares",
        "speaks_grpc",
    )

    def __init__(self, client: Http2Client, h2: http2_library.Connection) -> None:
        self.sent_at = client.loop.time()
        self.exchange: Exchange | None = None
        self.flushes = 0
        self.held = 0
        self.number = 0
        self.paused = False
        self.shares: Shares[ClientStream] | None = None
        self.speaks_grpc = client.speaks_grpc
        self._client = client
        self._h2 = h2
        self._status = 0  # that of the final response
        self._is_uploading = False  # the response is complete, and the request is not
        self._head: ResponseHead | None = None
        self._refusal: ResponseHead | None = None  # set while the host returns the request body
        self._interim = 0
        self._relay: asyncio.Protocol | None = None
        self._upgraded: str | None = None
        self._upgrading = False
        self._grpc_web: GrpcWebCall | None = None
        self._tenant = ""
        self._window: GrowingWindow | None = None

    @property
    def app_id(self) -> str | None:
        return self._upgraded if self.exchange is None else self.exchange.app_id

    @property
    def unanswered(self) -> Exchange | None:
        return None if self._status else self.exchange

    @property
    def responding(self) -> bool:
        """Whether the response has begun and not ended."""
        return self._status != 0 and self.exchange is not None and not self._is_uploading

    def mark_long_lived(self) -> None:
        """Note that the stream stays open. Only a container's stream has anything to update."""

    def release_share(self) -> None:
        """Stop counting the stream for its app."""
        if self.shares is not None:
            self.shares.release(self)
            self.shares = None

    # ---- sending the request ----

    def send_request(
        self, exchange: Exchange, request: RequestHead, pending: list[bytes] | None
    ) -> None:
        client = self._client
        self.exchange = exchange
        self._tenant = exchange.tenant
        identity_lines = exchange.identity_lines(request)
        if client.token_line:
            identity_lines = [*identity_lines, client.token_line]
        fields = request_fields(request, identity_lines, exchange.request_id, client.scheme)
        # Otherwise this is a tunnel to an HTTP/1 app, whose agent closes the app's connection.
        if self.speaks_grpc and (headers.CREDENTIAL in request.captured or exchange.routed):
            fields = without_connection_auth(fields)
        upgrade = exchange.upgrade
        # WebSocket is the only upgrade that an HTTP/2 app supports.
        if (
            upgrade is not None
            and client.supports_websockets
            and (upgrade == b"websocket" or not self.speaks_grpc)
        ):
            self._upgrading = True
            self.send_head(connect_fields(fields, upgrade), False)
            return
        self._grpc_web = GrpcWebCall.from_headers(fields) if self.speaks_grpc else None
        done = exchange.request_done and not pending and not exchange.trailers
        self.send_head(fields, done)
        for payload in pending or ():
            self.send_body(payload)
        if exchange.request_done and not done:
            self.send_end(exchange.trailers)

    def send_head(self, fields: OutgoingFields, done: bool) -> None:
        """Open the stream with these headers. `done` means that there is no body."""
        self.number = self._client.begin(self, fields, done)

    def send_body(self, payload: bytes) -> None:
        exchange, web = self.exchange, self._grpc_web
        if web is not None and exchange is not None:
            try:
                payload = web.request_body(payload)
            except ValueError:
                handler = self._client.handler
                handler.run(
                    exchange,
                    handler.fail,
                    Reason.BAD_REQUEST,
                    "the gRPC-Web request body is not valid base64",
                )
                return
        if payload and self._client.is_stream_open(self):
            self._client.send_body(self, payload)

    def send_end(self, trailers: list[bytes]) -> None:
        # The stream of a WebSocket is ended by its relay.
        if self._client.is_stream_open(self) and not self._upgrading:
            self._client.end_body(self, plain_fields(trailers))
        if self._is_uploading and self.exchange is not None:
            self._complete(self.exchange)

    def block(self, blocked: bool) -> None:
        relay, exchange = self._relay, self.exchange
        if relay is not None:
            (relay.pause_writing if blocked else relay.resume_writing)()
        elif exchange is not None and self._refusal is None:  # a return keeps the client paused
            downstream = exchange.downstream
            (downstream.pause_reading if blocked else downstream.resume_reading)()

    def unsent(self) -> int:
        return self.buffered() + unsent(self._client.transport)

    def buffered(self) -> int:
        return self._client.queued_bytes(self.number) if self._client.is_stream_open(self) else 0

    def reset(self) -> None:
        self.release_share()
        self._detach()
        self._client.cancel(self)

    def budget_holder(self) -> str:
        return self._tenant or self.app_id or ""

    def evict(self) -> None:
        exchange, handler = self.exchange, self._client.handler
        if exchange is not None:
            detail = "the transfer stalled while the buffers for stalled transfers were full"
            reason = Reason.CLIENT_STALLED if self.paused else Reason.OVERLOADED
            handler.run(exchange, handler.fail, reason, detail)
        else:
            self.reset()

    def abort_all(self) -> None:
        exchange, handler = self.exchange, self._client.handler
        if exchange is not None:
            detail = "the host is no longer trusted"
            handler.run(exchange, handler.upstream_failed, Reason.UPSTREAM_RESET, detail)
        else:
            self.reset()

    # ---- receiving the response ----

    def take_head(self, fields: tuple[tuple[bytes, bytes], ...], done: bool) -> None:
        """Process a final or interim response head. `done` means that there is no body."""
        exchange, client = self.exchange, self._client
        if exchange is None:
            return
        handler, request = client.handler, exchange.request
        if self._upgrading:
            fields = as_upgrade_response(fields, request, exchange.upgrade or b"")
        try:
            bodyless = done and self._grpc_web is None
            head = read_response(
                fields,
                done=bodyless,
                names=client.names,
                bounds=client.bounds,
                request_method=request.method,
            )
        except MessageRefused as refused:
            self._reject_response(exchange, refused.reason)
            return
        if not client.reports:
            head.captured.pop(headers.ANSWER, None)
        if head.status == 101:
            handler.run(exchange, handler.switch, head, self)
        elif head.status < 200:
            self._interim += 1
            if self._interim > MAX_INTERIM:
                self._reject_response(exchange, f"more than {MAX_INTERIM} interim responses")
            else:
                handler.run(exchange, handler.interim, head)
        else:
            self._status = head.status
            if head.length < 0 and not done and headers.is_event_stream(head):
                client.became_long_lived(self)
            if self._grpc_web is not None:
                self._start_grpc_web_response(exchange, self._grpc_web, head, done)
                return
            if head.status == 502 and not done and returns_body(head) and begin_return(exchange):
                self._refusal = head
            elif head.length > 0 and not done and not client.is_stream_open(self):
                self._head = head  # the stream has already ended, so the body follows immediately
            else:
                self._reply(exchange, head, b"", done)

    def _reply(self, exchange: Exchange, head: ResponseHead, payload: bytes, done: bool) -> None:
        """Pass on the head and the first part of the body, which is complete if `done`."""
        handler = self._client.handler
        try:
            if done:
                self._complete(exchange)
            handler.reply(exchange, head, payload, done)
        except Exception as error:  # the same read may contain other streams
            handler.crashed(exchange, error)

    def _start_grpc_web_response(
        self, exchange: Exchange, web: GrpcWebCall, head: ResponseHead, done: bool
    ) -> None:
        """Start the response to a gRPC-Web call, which always has a body for the trailers."""
        handler = self._client.handler
        head.lines = web.response_lines(head.lines)
        trailers = [line for line in head.lines if line.startswith(b"grpc-")] if done else []
        handler.run(exchange, handler.reply, head, b"", False)
        if done:
            self.take_end(trailers)

    def take_body(self, payload: bytes, done: bool) -> None:
        """Process a part of the response body."""
        exchange, relay, handler = self.exchange, self._relay, self._client.handler
        head, self._head = self._head, None
        if head is not None and exchange is not None:
            self._reply(exchange, head, payload, done)
        elif self._refusal is not None:
            if exchange is not None and take_back(exchange, payload):
                self._report_refusal()
        elif payload and relay is not None:
            relay.data_received(payload)
        elif payload and exchange is not None:
            encoded = payload if self._grpc_web is None else self._grpc_web.response_body(payload)
            handler.run(exchange, handler.reply_body, encoded)
        self._client.consume(self, len(payload))
        if done:
            self.take_end([])
        elif self._client.is_stream_open(self):
            self._grow_window(len(payload))

    def _report_refusal(self) -> None:
        """Pass on the head that has waited for the returned body, which leads to the retry."""
        head, self._refusal = self._refusal, None
        if head is not None and self.exchange is not None:
            self._reply(self.exchange, head, b"", False)

    def _grow_window(self, received: int) -> None:
        """Grow the stream's receive window, as long as the client keeps up."""
        window = self._window
        if window is None:
            window = self._client.new_window(self._tenant)
            self._window = window
        if window.record_received(received, paused=self.paused, now=self._client.loop.time()):
            self._h2.set_local_window_size(window.size, stream_id=self.number)

    def take_end(self, trailers: list[bytes]) -> None:
        """Process the end of the response."""
        if self._refusal is not None:
            self._report_refusal()
        exchange, relay, handler = self.exchange, self._relay, self._client.handler
        if relay is not None:
            relay.eof_received()
        elif exchange is not None:
            if self._grpc_web is not None:
                passing = headers.passing_trailers(trailers, self._client.names)
                if exchange.routed is not None:
                    passing = without_names(passing, exchange.routed.guarded_in_response)
                handler.run(exchange, handler.reply_body, self._grpc_web.trailers(passing))
                trailers = []
            self._complete(exchange)
            handler.run(exchange, handler.reply_end, trailers)

    def closed(self, error: int) -> None:
        """Handle a closed stream. If the exchange has not ended, the host has aborted it."""
        self._client.long_lived.discard(self.number)
        self.release_share()
        if self._window is not None:
            self._window.close()
        exchange = self.exchange
        is_unanswered = not (self._status or self._interim)
        if exchange is not None and error == REFUSED_STREAM and is_unanswered:
            handler = self._client.handler
            handler.run(exchange, handler.retry_unprocessed)
        elif exchange is not None and error == ENHANCE_YOUR_CALM and self._client.reports:
            self.evict()  # clients can cause this, so it is not a failure of the host
        elif exchange is not None or self._relay is not None:
            self.lost(Reason.UPSTREAM_RESET, f"the host reset the stream (HTTP/2 error {error})")

    def lost(self, reason: Reason, detail: str) -> None:
        """Fail the exchange of a stream that has ended early."""
        self.release_share()
        if self._window is not None:
            self._window.close()
        exchange, relay, handler = self.exchange, self._relay, self._client.handler
        self._relay = None
        if relay is not None:
            relay.connection_lost(None)
        elif exchange is not None and self._is_uploading:
            handler.run(exchange, handler.upload_refused)
        elif exchange is not None and self.flushes == self._client.flushes:
            # No part of the request has left this process.
            handler.run(exchange, handler.retry_unprocessed)
        elif exchange is not None:
            handler.run(exchange, handler.upstream_failed, reason, detail)

    def pause_reading(self) -> None:
        self.paused = True

    def resume_reading(self) -> None:
        self._client.resume(self)

    def _reject_response(self, exchange: Exchange, detail: str) -> None:
        handler = self._client.handler
        handler.run(exchange, handler.upstream_failed, Reason.UPSTREAM_MALFORMED, detail)

    def _complete(self, exchange: Exchange) -> None:
        """Leave the exchange after its response, unless the host may want more of the request."""
        client = self._client
        # A WebSocket request never ends by itself.
        is_sending = client.is_stream_open(self) and (
            self._upgrading
            or self._is_uploading
            or not exchange.request_done
            or self.buffered() > 0
        )
        is_wanted = is_sending and not self._upgrading and exchange.outlives_response(self._status)
        if is_wanted and not exchange.request_done:
            self._is_uploading = True
            return
        exchange.upstream = None
        self._detach()
        if is_wanted:
            client.cancel_if_stalled(self)
            client.handler.track_unsent(self)
        elif is_sending:
            client.cancel(self)

    def _detach(self) -> None:
        self.exchange = None
        if self.paused:
            self._client.resume(self)

    # ---- WebSockets ----

    def take_over(self, protocol: asyncio.Protocol) -> tuple[asyncio.Transport, bytes]:
        self._upgraded = self.app_id
        self.count_relay(1)
        self._client.became_long_lived(self)
        self.exchange = None
        self._relay = protocol
        transport = StreamTransport(self._client, self)
        return cast("asyncio.Transport", transport), b""

    def transport_closed(self) -> None:
        self.count_relay(-1)

    def count_relay(self, change: int) -> None:
        """Add `change` to the number of the host's open relays."""
        self._client.owner.count_relay(change)


_LOG_SECONDS = 60.0
# Only a host's tunnels count streams by app. An agent has its own shares, and an HTTP/2 host has
# more streams than one app may have requests.
_NO_SHARES: Shares[ClientStream] = Shares()

_log = RateLimitedLogger(_LOG_SECONDS, logging.getLogger(__name__))


class StreamPool(HostPool):
    """The pool of a host whose requests wait for HTTP/2 streams instead of connections."""

    __slots__ = ()

    @abstractmethod
    def open_stream(self, exchange: Exchange) -> ClientStream | None:
        """Return a stream for a request, or None if the request has to wait."""

    def acquire(self, exchange: Exchange) -> UpstreamStream | None:
        others_first = bool(self.waiting) and self._next() is not None
        stream = None if others_first else self.open_stream(exchange)
        if stream is None:
            self.enqueue(exchange)
        return stream

    def serve_waiting(self) -> None:
        """Give the free streams to waiting requests, in the order of the fair queue."""
        while (exchange := self._next()) is not None:
            stream = self.open_stream(exchange)
            if stream is None:
                self.dial()
                return
            self.waiting.take(exchange)
            self.pools.handler.stream_ready(exchange, stream)

    def _next(self) -> Exchange | None:
        return self.waiting.first(_NO_SHARES, 1)

    def overdue(self, client: Http2Client, exchange: Exchange, now: float) -> float:
        """Health-check a host that is slow to respond, unless it has sent data recently."""
        due = client.last_received + self.pools.probe_after
        if now < due:
            return due
        self.pools.handler.unanswered(exchange, now)
        return self.check_liveness(now)

    def count_relay(self, change: int) -> None:
        """Add `change` to the number of open relays: 1 when a relay starts, -1 when it ends."""
        self.outstanding += change
        self.upgraded += change


class Http2HostPool(StreamPool):
    """The HTTP/2 connections to one host.

    The oldest connection with a free stream gets the next request, so that newer connections become
    idle and close.
    """

    __slots__ = ("_clients",)

    def __init__(self, pools: Pools, host: HostEntry) -> None:
        super().__init__(pools, host)
        self._clients: dict[Http2Client, None] = {}

    # ---- assigning streams ----

    def open_stream(self, exchange: Exchange) -> ClientStream | None:
        for client in list(self._clients):
            if (stream := client.open_stream()) is not None:
                return stream
        return None

    def stream_available(self) -> None:
        """Give a free stream to the next waiting request."""
        if not self.retired:
            self.pools.with_idle[self] = None
        self.serve_waiting()

    # ---- opening ----

    def dial(self) -> None:
        """Prepare one more connection if a request is waiting. All waiting requests share it.

        An idle verified connection is reused if there is one. Otherwise a new connection is opened.
        """
        exchange = self._next()
        if exchange is None or not all(client.ready for client in self._clients):
            return
        connection = self._endpoint.take(exchange, self.pools.loop.time())
        if connection is None:
            super().dial()
        else:
            self._start_http2(connection)

    def is_full(self) -> bool:
        connecting = self._endpoint.dialing or not all(client.ready for client in self._clients)
        return not connecting and super().is_full()

    def needs_connection(self) -> bool:
        return not self._endpoint.dialing and super().needs_connection()

    def serve(self, exchange: Exchange, connection: UpstreamConnection | None) -> None:
        if connection is None:
            self.dial()
        else:
            self._start_http2(connection)

    def _start_http2(self, connection: UpstreamConnection) -> None:
        scheme = self.address.partition(":")[0].encode()
        client = Http2Client(
            connection=connection,
            owner=self,
            windows=self.pools.windows,
            scheme=scheme,
            settings_timeout=self.pools.silence,
        )
        client.token_line = connection.token_line
        self._clients[client] = None

    def handle_failure(self, endpoint: PoolEndpoint, verdict: Verdict) -> None:
        self.fail_waiting(REASON_FOR_PROOF[verdict.reason])

    def remove_client(self, client: Http2Client) -> None:
        """Remove a closed connection. If it never spoke HTTP/2, no request was sent on it."""
        del self._clients[client]
        if not client.ready and not self.retired:
            text = f"Host {self.host_id} announces HTTP/2, but its app does not speak HTTP/2"
            _log(logging.WARNING, self.host_id, text)
            self.mark_suspect(self._endpoint, text)
            self.fail_waiting(Reason.UPSTREAM_REFUSED)

    # ---- open connections ----

    def overdue(self, client: Http2Client, exchange: Exchange, now: float) -> float:
        """Also stop using a connection that is stuck, and retry its reads."""
        next_check = super().overdue(client, exchange, now)
        if not self.watches_progress:
            return next_check
        pools = self.pools
        watch = client.watch
        if watch is None:
            watch = ProgressWatch(client.transport, pools.probe_after, pools.silence)
            client.watch = watch
        watch.sample(now)
        if watch.stall is Stall.SENDING:
            self.check_liveness(now)  # even if other responses are still arriving
        if watch.is_stuck(self.last_response):
            client.leave()
            self._endpoint.close_idle_before(watch.stalled_since)
            loses_data = watch.stall is not Stall.PROBING
            pools.leave_stuck(list(client.streams.values()), loses_data=loses_data)
        return min(next_check, watch.next_sample)

    def holders(self, socket_bytes: Callable[[BufferedWriter], int]) -> list[Holder]:
        now = self.pools.loop.time()
        return [
            client.as_holder(f"host {self.host_id}", socket_bytes(client.transport))
            for client in self._clients
            if client.is_backed_up(now)
        ]

    def places(self) -> list[Place]:
        return [stream for client in self._clients for stream in client.streams.values()]

    def streams(self, endpoint: PoolEndpoint) -> list[UpstreamStream]:
        return [stream for client in self._clients for stream in client.streams.values()]

    def close_idle(self, endpoint: PoolEndpoint) -> None:
        super().close_idle(endpoint)
        self.pools.with_idle.pop(self, None)
        for client in list(self._clients):
            client.leave()

    def close_oldest(self) -> bool:
        for client in self._clients:
            if client.idle:
                client.leave()
                return True
        return False
