"""HTTP/2 connections to a host, with their streams and their pool (RFC 9113).

A connection is opened and verified over HTTP/1.1, as for any host, and switches to HTTP/2 for its
first request.
"""

import asyncio
import logging
import select
from typing import Final, Protocol, cast

import ngh2

from smartgw.base.errors import Reason
from smartgw.base.header_names import without_names
from smartgw.routing.snapshot import HostEntry
from smartgw.transport import headers
from smartgw.transport.exchange import Exchange, ExchangeHandler, UpstreamStream
from smartgw.transport.grpc_web import GrpcWebCall
from smartgw.transport.http2_fields import (
    OutgoingFields,
    connect_fields,
    plain_fields,
    read_response,
    request_fields,
    switched,
)
from smartgw.transport.sockets import unsent
from smartgw.transport.timeouts import NEVER, Deadlines
from smartgw.transport.upstream.fair_queue import Shares
from smartgw.transport.upstream.http1_client import MAX_INTERIM, UpstreamConnection
from smartgw.transport.upstream.pool import ANSWER_FOR, HostPool, PoolEndpoint, Pools
from smartgw_hosts.http.connection_auth import without_connection_auth
from smartgw_hosts.http.heads import (
    Bounds,
    FieldNames,
    MessageRefused,
    RequestHead,
    ResponseHead,
)
from smartgw_hosts.http.http2_session import REFUSED_STREAM, Http2ClientSession, StreamTransport
from smartgw_hosts.http.writer import BufferedWriter
from smartgw_hosts.protocol.challenge import Verdict, refused_as_elsewhere
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tunnel.windows import GROWN, GrowingWindow, Windows

STREAMS: Final = 100
"""Maximum number of streams on a connection, unless the host allows fewer."""
_STREAM_WINDOW: Final = 262_144
"""Initial flow control window of a response. The connection's window is large enough for all
streams, so a slow client delays only its own response.
"""
_LINGER_SECONDS: Final = 5.0
"""Time for the host to read the last data before the connection closes."""
_NEARLY: Final = 0.01  # timers can fire slightly early


class Opened(Protocol):
    """A verified connection to a host, on which HTTP/2 is about to start.

    Attributes:
        idle_timeout: seconds that the connection may stay idle.
        names: classifies response headers.
    """

    bounds: Bounds
    deadlines: Deadlines
    handler: ExchangeHandler
    keep: float
    loop: asyncio.AbstractEventLoop
    names: FieldNames

    def hand_over(self, protocol: asyncio.Protocol) -> asyncio.Transport:
        """Pass the transport to a protocol, which must call `transport_closed` when it ends."""

    def dismissed(self) -> None:
        """Release the transport that was handed over, because it has closed."""


class ClientOwner(Protocol):
    """Receives the events of an HTTP/2 connection. Implemented by the pool that holds it."""

    def has_room(self) -> None:
        """Handle a stream that has become available, including on a new connection."""

    def overdue(self, client: "Http2Client", exchange: Exchange, now: float) -> float:
        """Health-check a host that is slow to respond. Return the time of the next check."""

    def count_relay(self, change: int) -> None:
        """Add `change` to the number of open relays: 1 when a relay starts, -1 when it ends."""

    def forget(self, client: "Http2Client") -> None:
        """Remove a closed connection."""


class Http2Client(Http2ClientSession["ClientStream"]):
    """An HTTP/2 connection to a host that has already been verified over HTTP/1.1.

    Attributes:
        flushes: how many times frames have been passed to the transport.
        last_received: monotonic time of the last received data.
        long_lived: the ids of the streams that carry a WebSocket or a streaming response.
        ready: the host has sent its SETTINGS. It receives no requests before that.
        reports: the host may mark a response as coming from its sidecar, not the app (3.7).
        speaks_grpc: the app may be a gRPC server, so gRPC-Web calls are translated.
    """

    __slots__ = (
        "_allowed",
        "_first_window",
        "_growth",
        "_keep",
        "_most",
        "_owner",
        "_poll",
        "bounds",
        "deadline",
        "deadlines",
        "flushes",
        "handler",
        "heard",
        "long_lived",
        "names",
        "opened",
        "ready",
        "reports",
        "scheme",
        "speaks_grpc",
    )

    def __init__(
        self,
        opened: Opened,
        owner: ClientOwner,
        windows: Windows,
        scheme: bytes,
        patience: float,
        most: int = STREAMS,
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
        handler, self.bounds = opened.handler, opened.bounds
        super().__init__(
            handler.flush_queue, opened.loop, opened.bounds, most, window, any_resets=any_resets
        )
        self._h2.set_local_window_size(most * window + GROWN)
        self._first_window = window
        self._growth = windows
        self.handler = handler
        self.opened = opened
        self.names = opened.names
        self.scheme = scheme
        self.ready = self.reports = False
        self.speaks_grpc = True
        self.flushes = 0
        self.long_lived: set[int] = set()
        self._owner = owner
        self._keep = opened.keep
        self._allowed = self._most = most
        transport = opened.hand_over(self)
        self.transport = BufferedWriter(transport, self.handler.flush_queue)
        self._poll = select.poll()
        self._poll.register(transport.get_extra_info("socket").fileno(), select.POLLRDHUP)
        self.heard = self.loop.time()
        self.deadline = self.heard + patience
        self.deadlines = opened.deadlines
        self.deadlines.add(self)
        self.deadlines.hasten(self)
        self.flush_soon()

    # ---- called by the pool ----

    def open_stream(self) -> "ClientStream | None":
        """Return a stream for the next request, or None if all are in use."""
        if self._leaving or self._closing or not self.ready or len(self.streams) >= self._most:
            return None
        if not self._h2.can_send_request or (not self.streams and self._poll.poll(0)):
            # Stream ids are exhausted, or the host has closed the socket and the loop has not
            # noticed yet.
            self.leave()
            return None
        return self.new_stream()

    def new_stream(self) -> "ClientStream":
        """Return a stream for a request, regardless of the stream limit."""
        return ClientStream(self, self._h2)

    @property
    def idle(self) -> bool:
        """Whether the connection is usable and has no open streams."""
        return self.ready and not (self.streams or self._leaving or self._closing)

    def leave(self) -> None:
        """Open no new streams. Close the connection after the open ones have ended."""
        self._leaving = True
        if not self.streams:
            self._end()

    # ---- the connection ----

    def data_received(self, data: bytes) -> None:
        self.heard = self.loop.time()
        super().data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._closing = True
        self.deadlines.discard(self)
        self._lose_streams(Reason.UPSTREAM_RESET, "")
        self._owner.forget(self)
        self.opened.dismissed()

    def _flush(self) -> None:
        # Keep frames back from a closing connection, so that their requests can be retried.
        if not self.transport.is_closing():
            self.flushes += not self._choked
            super()._flush()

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
        """Close an idle connection, or health-check a host that is slow to respond (5.1)."""
        if self._closing or not self.ready:
            self.transport.abort()
        elif not self.streams:
            self.leave()
        else:
            self._look_after(now)

    def _look_after(self, now: float) -> None:
        """Health-check the host if the oldest request has waited too long.

        Responses that have started and are still open by then count as long-lived streams (3.7).
        """
        seconds = self.deadlines.answer
        self.deadline = NEVER
        for stream in list(self.streams.values()):
            if stream.responding and stream.asked + seconds <= now + _NEARLY:
                self.became_long_lived(stream)
        for stream in self.streams.values():
            exchange = stream.unanswered
            if exchange is not None:
                self.deadline = stream.asked + seconds
                if self.deadline <= now + _NEARLY:
                    self.deadline = self._owner.overdue(self, exchange, now)
                self.deadlines.hasten(self)
                return

    # ---- received frames ----

    def _settle(self) -> None:
        """Apply the host's SETTINGS, such as its limit of streams."""
        settings = self._h2.remote_settings
        self._most = min(self._allowed, settings[ngh2.Setting.MAX_CONCURRENT_STREAMS])
        if self.ready:
            self._owner.has_room()
        else:
            self.agreed()

    def agreed(self) -> None:
        """Start accepting requests, because the host has sent its SETTINGS."""
        self.ready = True
        self.deadline = self.loop.time() + self._keep
        self._owner.has_room()

    def _rest(self) -> None:
        if not (self.streams or self._closing):
            self.deadline = self.loop.time() + self._keep
        self._owner.has_room()

    # ---- called by streams ----

    @property
    def takes_websockets(self) -> bool:
        """Whether the host supports WebSockets over HTTP/2 (RFC 8441 3)."""
        return self._h2.remote_settings[ngh2.Setting.ENABLE_CONNECT_PROTOCOL] == 1

    def new_window(self, tenant: str) -> GrowingWindow:
        """Return the window of a response, whose growth counts toward the share of a tenant."""
        return GrowingWindow(self._growth, tenant, self._first_window)

    def count_flood(self) -> None:
        self.handler.counters.http2_floods += 1

    def begin(self, stream: "ClientStream", fields: OutgoingFields, done: bool) -> int:
        """Send a request head, and return its stream id."""
        number = self._h2.send_request(fields, end_stream=done)
        stream.flushes = self.flushes
        self.streams[number] = stream
        self._allow_windows(1)
        self.flush_soon()
        self.deadline = min(self.deadline, stream.asked + self.deadlines.answer)
        return number

    def became_long_lived(self, stream: "ClientStream") -> None:
        """Record that a stream carries a WebSocket, or a response that stays open."""
        if self.has(stream) and stream.number not in self.long_lived:
            self.long_lived.add(stream.number)
            self._owner.has_room()

    def relay(self, change: int) -> None:
        """Add `change` to the number of open relays: 1 when a relay starts, -1 when it ends."""
        self._owner.count_relay(change)


class ClientStream(UpstreamStream):
    """A stream that carries one exchange or one WebSocket (RFC 8441).

    Attributes:
        sent_at: monotonic time at which the request was sent.
        flushes: the connection's flush count before this request.
    """

    __slots__ = (
        "_answered",
        "_client",
        "_h2",
        "_head",
        "_interim",
        "_relay",
        "_tenant",
        "_upgraded",
        "_upgrading",
        "_web",
        "_window",
        "asked",
        "exchange",
        "flushes",
        "held",
        "number",
        "paused",
    )

    def __init__(self, client: Http2Client, h2: ngh2.Connection) -> None:
        self.asked = client.loop.time()
        self.exchange: Exchange | None = None
        self.flushes = 0
        self.held = 0
        self.number = 0
        self.paused = False
        self._client = client
        self._h2 = h2
        self._answered = False
        self._head: ResponseHead | None = None
        self._interim = 0
        self._relay: asyncio.Protocol | None = None
        self._upgraded: str | None = None
        self._upgrading = False
        self._web: GrpcWebCall | None = None
        self._tenant = ""
        self._window: GrowingWindow | None = None

    @property
    def app_id(self) -> str | None:
        return self._upgraded if self.exchange is None else self.exchange.app_id

    @property
    def unanswered(self) -> Exchange | None:
        return None if self._answered else self.exchange

    @property
    def responding(self) -> bool:
        """Whether the response has begun and not ended."""
        return self._answered and self.exchange is not None

    # ---- sending the request ----

    def send_request(
        self, exchange: Exchange, request: RequestHead, pending: list[bytes] | None
    ) -> None:
        client = self._client
        self.exchange = exchange
        self._tenant = exchange.tenant
        fields = request_fields(request, exchange.told(request), exchange.request_id, client.scheme)
        # Otherwise this is a tunnel to an HTTP/1 app, whose agent closes the app's connection.
        if client.speaks_grpc and (headers.CREDENTIAL in request.noted or exchange.routed):
            fields = without_connection_auth(fields)
        upgrade = exchange.upgrade
        # WebSocket is the only upgrade that an HTTP/2 app supports.
        if (
            upgrade is not None
            and client.takes_websockets
            and (upgrade == b"websocket" or not client.speaks_grpc)
        ):
            self._upgrading = True
            self.number = client.begin(self, connect_fields(fields, upgrade), False)
            return
        self._web = GrpcWebCall.of(fields) if client.speaks_grpc else None
        done = exchange.request_done and not pending and not exchange.trailers
        self.number = client.begin(self, fields, done)
        for payload in pending or ():
            self.send_body(payload)
        if exchange.request_done and not done:
            self.send_end(exchange.trailers)

    def send_body(self, payload: bytes) -> None:
        exchange, web = self.exchange, self._web
        if web is not None and exchange is not None:
            try:
                payload = web.request_body(payload)
            except ValueError:
                handler = self._client.handler
                handler.run(
                    exchange,
                    handler.give_up,
                    Reason.BAD_REQUEST,
                    "the gRPC-Web request body is not valid base64",
                )
                return
        if payload and self._client.has(self):
            self._h2.send_data(self.number, payload)
            self._client.flush_soon()
            self._client.hold_back(self)

    def send_end(self, trailers: list[bytes]) -> None:
        # The stream of a WebSocket is ended by its relay.
        if self._client.has(self) and not self._upgrading:
            if fields := plain_fields(trailers):
                self._h2.send_trailers(self.number, fields)
            else:
                self._h2.end_stream(self.number)
            self._client.flush_soon()

    def block(self, blocked: bool) -> None:
        relay, exchange = self._relay, self.exchange
        if relay is not None:
            (relay.pause_writing if blocked else relay.resume_writing)()
        elif exchange is not None:
            downstream = exchange.downstream
            (downstream.pause_reading if blocked else downstream.resume_reading)()

    def unsent(self) -> int:
        queued = self._h2.queued_body_size(self.number) if self._client.has(self) else 0
        return queued + unsent(self._client.transport)

    def reset(self) -> None:
        self._forget()
        self._client.cancel(self)

    def cut(self) -> None:
        exchange, handler = self.exchange, self._client.handler
        if exchange is not None:
            detail = "the host is no longer trusted"
            handler.run(exchange, handler.upstream_failed, Reason.UPSTREAM_RESET, detail)
        else:
            self.reset()

    # ---- receiving the response ----

    def take_head(self, fields: tuple[tuple[bytes, bytes], ...], done: bool) -> None:
        """Process the head of a response, or of a 1xx response. `done`: there is no body."""
        exchange, client = self.exchange, self._client
        if exchange is None:
            return
        handler, request = client.handler, exchange.request
        if self._upgrading:
            fields = switched(fields, request, exchange.upgrade or b"")
        try:
            sized = done and self._web is None
            head = read_response(
                fields,
                done=sized,
                names=client.names,
                bounds=client.bounds,
                request_method=request.method,
            )
        except MessageRefused as refused:
            self._refused(exchange, refused.reason)
            return
        if not client.reports:
            head.noted.pop(headers.ANSWER, None)
        if head.status == 101:
            handler.run(exchange, handler.switch, head, self)
        elif head.status < 200:
            self._interim += 1
            if self._interim > MAX_INTERIM:
                self._refused(exchange, f"more than {MAX_INTERIM} interim responses")
            else:
                handler.run(exchange, handler.interim, head)
        else:
            self._answered = True
            if head.length < 0 and not done and headers.is_event_stream(head):
                client.became_long_lived(self)
            if self._web is not None:
                self._answer_web(exchange, self._web, head, done)
                return
            if head.length > 0 and not done and not client.has(self):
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

    def _answer_web(
        self, exchange: Exchange, web: GrpcWebCall, head: ResponseHead, done: bool
    ) -> None:
        """Start the response to a gRPC-Web call, which always has a body for the trailers."""
        handler = self._client.handler
        head.lines = web.answer_lines(head.lines)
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
        elif payload and relay is not None:
            relay.data_received(payload)
        elif payload and exchange is not None:
            told = payload if self._web is None else self._web.answer_body(payload)
            handler.run(exchange, handler.reply_body, told)
        self._client.took(self, len(payload))
        if done:
            self.take_end([])
        elif self._client.has(self):
            self._grow_window(len(payload))

    def _grow_window(self, received: int) -> None:
        """Let the host send more at once, as long as the client keeps up."""
        window = self._window
        if window is None:
            window = self._client.new_window(self._tenant)
            self._window = window
        if window.passed(received, paused=self.paused, now=self._client.loop.time()):
            self._h2.set_local_window_size(window.size, stream_id=self.number)

    def take_end(self, trailers: list[bytes]) -> None:
        """Process the end of the response."""
        exchange, relay, handler = self.exchange, self._relay, self._client.handler
        if relay is not None:
            relay.eof_received()
        elif exchange is not None:
            if self._web is not None:
                passing = headers.passing_trailers(trailers, self._client.names)
                if exchange.routed is not None:
                    passing = without_names(passing, exchange.routed.guarded_in_response)
                handler.run(exchange, handler.reply_body, self._web.trailers(passing))
                trailers = []
            self._complete(exchange)
            handler.run(exchange, handler.reply_end, trailers)

    def closed(self, error: int) -> None:
        """Handle a closed stream. If the exchange has not ended, the host has aborted it."""
        self._client.long_lived.discard(self.number)
        if self._window is not None:
            self._window.close()
        exchange = self.exchange
        if (
            exchange is not None
            and error == REFUSED_STREAM
            and not (self._answered or self._interim)
        ):
            handler = self._client.handler
            handler.run(exchange, handler.not_begun)
        elif exchange is not None or self._relay is not None:
            self.lost(Reason.UPSTREAM_RESET, f"the host reset the stream (HTTP/2 error {error})")

    def lost(self, reason: Reason, detail: str) -> None:
        """Fail the exchange of a stream that has ended early."""
        if self._window is not None:
            self._window.close()
        exchange, relay, handler = self.exchange, self._relay, self._client.handler
        self._relay = None
        if relay is not None:
            relay.connection_lost(None)
        elif exchange is not None and self.flushes == self._client.flushes:
            # No part of the request has left this process.
            handler.run(exchange, handler.not_begun)
        elif exchange is not None:
            handler.run(exchange, handler.upstream_failed, reason, detail)

    def pause_reading(self) -> None:
        self.paused = True

    def resume_reading(self) -> None:
        self._client.resume(self)

    def _refused(self, exchange: Exchange, detail: str) -> None:
        handler = self._client.handler
        handler.run(exchange, handler.upstream_failed, Reason.UPSTREAM_MALFORMED, detail)

    def _complete(self, exchange: Exchange) -> None:
        """End the exchange after its response.

        A host that responded before the end of the request does not need the rest, so the stream is
        reset. A WebSocket request never ends by itself.
        """
        exchange.upstream = None
        sending = self._upgrading or not exchange.request_done
        left = sending or (self._client.has(self) and self._h2.queued_body_size(self.number) > 0)
        self._forget()
        if left:
            self._client.cancel(self)

    def _forget(self) -> None:
        self.exchange = None
        if self.paused:
            self._client.resume(self)

    # ---- WebSockets ----

    def take_over(self, protocol: asyncio.Protocol) -> tuple[asyncio.Transport, bytes]:
        self._upgraded = self.app_id
        self._client.relay(1)
        self._client.became_long_lived(self)
        self.exchange = None
        self._relay = protocol
        transport = StreamTransport(self._client, self._h2, self)
        return cast("asyncio.Transport", transport), b""

    def dismissed(self) -> None:
        self._client.relay(-1)


_LOG_SECONDS = 60.0
# Streams are not counted per app, because a pool can have 50,000 of them.
_NO_SHARES: Shares[UpstreamConnection] = Shares()

_log = RateLimitedLogger(_LOG_SECONDS, logging.getLogger(__name__))


class Http2HostPool(HostPool):
    """The HTTP/2 connections to one host.

    The oldest connection with a free stream gets the next request, so that newer connections become
    idle and close.
    """

    __slots__ = ("_clients",)

    def __init__(self, pools: Pools, host: HostEntry) -> None:
        super().__init__(pools, host)
        self._clients: dict[Http2Client, None] = {}

    # ---- assigning streams ----

    def take(self, exchange: Exchange) -> UpstreamStream | None:
        stream = self._stream()
        if stream is None:
            self.await_one(exchange)
        return stream

    def _stream(self) -> ClientStream | None:
        for client in list(self._clients):
            if (stream := client.open_stream()) is not None:
                return stream
        return None

    def has_room(self) -> None:
        """Give a free stream to the next waiting request."""
        if not self.retired:
            self.pools.resting[self] = None
        while (exchange := self._next()) is not None:
            stream = self._stream()
            if stream is None:
                self.dial()
                return
            self.waiting.take(exchange)
            self.pools.handler.carry(exchange, stream)

    def _next(self) -> Exchange | None:
        return self.waiting.first(_NO_SHARES, 1)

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
            self._speak(connection)

    def is_full(self) -> bool:
        opening = self._endpoint.dialing or not all(client.ready for client in self._clients)
        return not opening and super().is_full()

    def wants_one(self) -> bool:
        return not self._endpoint.dialing and super().wants_one()

    def serve(self, exchange: Exchange, connection: UpstreamConnection | None) -> None:
        if connection is None:
            self.dial()
        else:
            self._speak(connection)

    def _speak(self, connection: UpstreamConnection) -> None:
        scheme = self.address.partition(":")[0].encode()
        client = Http2Client(
            opened=connection,
            owner=self,
            windows=self.pools.windows,
            scheme=scheme,
            patience=self.pools.silence,
        )
        self._clients[client] = None

    def tell(self, endpoint: PoolEndpoint, verdict: Verdict) -> None:
        self.turn_away(ANSWER_FOR[verdict.reason], moving=refused_as_elsewhere(verdict))

    def forget(self, client: Http2Client) -> None:
        """Remove a closed connection. If it never spoke HTTP/2, no request was sent on it."""
        del self._clients[client]
        if not client.ready and not self.retired:
            text = f"Host {self.host_id} announces HTTP/2, but its app does not speak HTTP/2"
            _log(logging.WARNING, self.host_id, text)
            self.doubt(self._endpoint, text)
            self.turn_away(Reason.UPSTREAM_REFUSED)

    # ---- open connections ----

    def streams(self, endpoint: PoolEndpoint) -> list[UpstreamStream]:
        return [stream for client in self._clients for stream in client.streams.values()]

    def overdue(self, client: Http2Client, exchange: Exchange, now: float) -> float:
        """Health-check a host that is slow to respond, unless it has sent data recently."""
        due = client.heard + self.pools.probe_after
        if now < due:
            return due
        self.pools.handler.unanswered(exchange, now)
        return self.ask(now)

    def count_relay(self, change: int) -> None:
        """Add `change` to the number of open relays: 1 when a relay starts, -1 when it ends."""
        self.outstanding += change

    def close_idle(self, endpoint: PoolEndpoint) -> None:
        super().close_idle(endpoint)
        self.pools.resting.pop(self, None)
        for client in list(self._clients):
            client.leave()

    def close_oldest(self) -> bool:
        for client in self._clients:
            if client.idle:
                client.leave()
                return True
        return False
