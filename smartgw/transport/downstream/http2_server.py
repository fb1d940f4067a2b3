"""One HTTP/2 connection from a client. Each stream carries one exchange (RFC 9113)."""

import asyncio
from typing import Final, cast

import ngh2

from smartgw.base.errors import REFUSED_MESSAGE, Reason
from smartgw.base.fair_share import holder_of
from smartgw.transport.client_address import ClientAddress
from smartgw.transport.downstream.listener import Listener
from smartgw.transport.exchange import (
    Exchange,
    UpstreamStream,
    no_request,
)
from smartgw.transport.headers import add_hsts
from smartgw.transport.http2_fields import plain_fields, read_request, response_fields
from smartgw.transport.http2_frames import ReceivedFrames
from smartgw.transport.sockets import unsent
from smartgw.transport.timeouts import NEVER, TimedDownstream
from smartgw.transport.tls import TlsLayer
from smartgw_hosts.http.heads import HTTP_2, MessageRefused, ResponseHead
from smartgw_hosts.http.http2_session import (
    INTERNAL_ERROR,
    REFUSED_STREAM,
    Http2ServerSession,
    SessionStream,
    StreamTransport,
)
from smartgw_hosts.http.writer import BufferedWriter
from smartgw_hosts.tunnel.windows import GrowingWindow

_STREAMS: Final = 128
# Initial flow control windows in bytes. They grow while the upstream keeps up with an upload.
_STREAM_WINDOW: Final = 262_144
_CONNECTION_WINDOW: Final = 1_048_576
_NARROW: Final = 1_024
"""A client that intends to read its responses never starts with a smaller window."""
_UNCOUNTED: Final = 524_288
"""Unread bytes that each connection may buffer without being charged, enough for one download."""


class Http2Connection(Http2ServerSession["Http2Stream"]):
    """An HTTP/2 connection from a client or a proxy.

    Attributes:
        progressed: a request or body data has arrived since this connection was last scheduled.
        finished: bytes in the largest chunks of complete responses that are still unsent. The
            library retains a whole chunk until its last byte is sent.
    """

    __slots__ = (
        "_frames",
        "_head_due",
        "_late",
        "_unread",
        "_untaken",
        "_window",
        "client_address",
        "deadline",
        "finished",
        "handler",
        "listening",
        "progressed",
    )

    def __init__(self, listening: Listener, address: ClientAddress) -> None:
        super().__init__(
            listening.handler.flush_queue,
            listening.loop,
            listening.bounds,
            _STREAMS,
            (_STREAM_WINDOW, _CONNECTION_WINDOW),
        )
        self.handler = listening.handler
        self.listening = listening
        self.client_address = address
        self.deadline = 0.0
        self.progressed = False
        self._frames = ReceivedFrames()
        self._head_due = NEVER
        self._late = b""
        self._window = _CONNECTION_WINDOW
        self._unread = self._untaken = self.finished = 0

    # ---- asyncio.Protocol ----

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = BufferedWriter(
            cast("asyncio.Transport", transport),
            self.handler.flush_queue,
            buffered=isinstance(transport, TlsLayer),
        )
        self._await_head(begun=True)
        if not self.client_address.connected(transport):
            self.handler.counters.connections_total += 1
            self._end()
        elif not self.listening.admit(self):
            self._terminate()

    def take_over(self, transport: asyncio.Transport, data: bytes) -> None:
        """Continue an accepted connection, starting with the bytes in `data`."""
        self.transport = BufferedWriter(transport, self.handler.flush_queue)
        self._await_head(begun=True)
        self.data_received(data)

    def data_received(self, data: bytes) -> None:
        if self._late:
            self._late += data
            self.transport.pause_reading()
        elif not self._closing:
            self._process(data)

    def _process(self, data: bytes) -> None:
        """Process a batch of frames. The rest waits until this connection is scheduled again."""
        frames = self._frames
        size = frames.feed(data)
        if frames.error:
            self._terminate(frames.error)
            return
        if frames.incomplete != (self._head_due < NEVER):
            self._await_head(frames.incomplete)
        if size < len(data):
            self._late = data[size:]
            data = data[:size]
            self.listening.turns.add(holder_of(self.client_address.peer), self)
        super().data_received(data)

    def credit(self) -> None:
        """Allow one more request without delay, because a response has finished."""
        self._frames.credit()

    def go_on(self) -> None:
        """Process the next batch of deferred frames."""
        late, self._late = self._late, b""
        if not self._closing:
            self._process(late)
        if self.progressed and self._takes_responses():
            self.listening.turns.credit(holder_of(self.client_address.peer))
        self.progressed = False
        if not self._late and not self.transport.is_closing():
            self.transport.resume_reading()

    def _takes_responses(self) -> bool:
        window = self._h2.remote_settings.get(ngh2.Setting.INITIAL_WINDOW_SIZE, _NARROW)
        return not self._closing and window >= _NARROW

    def connection_lost(self, exc: Exception | None) -> None:
        self.listening.dismiss(self)
        self._count_unread(0)
        if self._late:
            self.listening.turns.discard(holder_of(self.client_address.peer), self)
        self._end()

    # ---- received frames ----

    def _begin(self, number: int, fields: tuple[tuple[bytes, bytes], ...], done: bool) -> None:
        listening, handler = self.listening, self.handler
        stream = self._streams[number] = Http2Stream(self, self._h2, number)
        self.progressed = True
        trusted = self.client_address.trusted
        names = handler.trusted_request_names if trusted else handler.request_names
        now = listening.loop.time()
        refused: MessageRefused | None = None
        try:
            request = read_request(fields, done, names, listening.bounds)
        except MessageRefused as error:
            refused = error
            request = no_request()
            request.version = HTTP_2
        exchange = Exchange(stream, request, now, listening.deadlines.response_head)
        exchange.request_done = done
        if refused is None and not (request.length or done or request.upgrade):
            stream.await_end(exchange)
            return
        stream.begin(exchange)
        if refused is not None:
            handler.turn_away(exchange, REFUSED_MESSAGE[refused.status], refused.reason)
            return
        # A WebSocket uses as many resources as a connection, so it counts as a connection.
        if request.upgrade and not listening.admit(stream):
            exchange.detail = listening.refusing_limit(self.client_address).detail
            handler.turn_away(exchange, Reason.OVERLOADED, exchange.detail)
            return
        try:
            handler.accept(exchange)  # called directly, because `run` costs more than a filter
        except Exception as error:
            handler.crashed(exchange, error)

    def widen(self) -> None:
        """Grow the window of the connection along with those of its streams.

        It grows twice as much, because the library reopens a window only when half of it has been
        acknowledged, and a stalled upload must not block the other streams.
        """
        growth = sum(stream.growth for stream in self._streams.values())
        window = _CONNECTION_WINDOW + 2 * growth
        if window > self._window:
            self._window = window
            self._h2.set_local_window_size(window)

    # ---- data buffered for the client ----

    def weigh(self) -> None:
        """Account for unread responses, and abort the connection if its address has too many.

        A flow control window cannot be revoked, so stalled uploads beyond the initial window count
        too.
        """
        size = max(self._h2.queued_body_size(), self.finished) - _UNCOUNTED
        if self._window > _CONNECTION_WINDOW and not self._closing:
            held = sum(stream.held for stream in self._streams.values())
            size = max(size, 0) + max(held - _CONNECTION_WINDOW, 0)
        if (size > 0 or self._unread) and not self.client_address.trusted:
            self._count_unread(max(size, 0))

    def _count_unread(self, size: int) -> None:
        more = size - self._unread
        if not more:
            return
        room, holder = self.listening.unread, holder_of(self.client_address.peer)
        if more < 0:
            room.give_back(holder, -more)
        elif self.transport.is_closing():
            return
        elif not room.take(holder, more):
            self.count_flood()
            self.transport.abort()
            return
        self._unread = size

    def hold_back(self, stream: SessionStream) -> None:
        super().hold_back(stream)
        self.weigh()

    def _flush(self) -> None:
        super()._flush()
        if self._unread:
            self.weigh()

    # ---- closing ----

    def _await_head(self, begun: bool) -> None:
        """Set the deadline for a partly received head, or clear it when the head is complete."""
        listening = self.listening
        self._head_due = listening.loop.time() + listening.deadlines.head if begun else NEVER
        self._await_more()

    def _await_more(self) -> None:
        """Set the deadline for an idle connection or an incomplete head."""
        listening = self.listening
        idle = listening.loop.time() + listening.deadlines.keepalive
        self.deadline = min(idle, self._head_due)

    def _end(self) -> None:
        if not self._closing:
            self._closing = True
            self.deadline = self.listening.loop.time() + self.listening.deadlines.linger
            self.transport.close()
            # The streams can send nothing more, although flushing may take until the deadline.
            self._lose_streams()

    def count_flood(self) -> None:
        self.handler.counters.http2_floods += 1

    # ---- called by the listener ----

    def close_idle(self) -> None:
        """Close the connection gracefully."""
        self.leave()

    def cut_short(self) -> None:
        """Abort all but the long-lived streams, and close the connection when those end."""
        streams = self._streams.values()
        short = [one for one in streams if one.exchange is None or not one.exchange.lasting]
        if len(short) == len(streams):
            self.abort()
            return
        self.leave()
        for stream in short:
            self._reset(stream.number, INTERNAL_ERROR)

    def abort(self) -> None:
        """Abort the connection and all streams."""
        self.transport.abort()

    def expire(self, now: float) -> None:
        """Close an idle connection, or one with an incomplete head.

        Streams have their own deadlines.
        """
        deadlines = self.listening.deadlines
        before, self._untaken = self._untaken, 0
        if self._closing or (self._leaving and not self._streams):
            self.transport.abort()
        elif self.deadline >= self._head_due:
            self._terminate()
        elif not self._streams:
            self.deadline = now + deadlines.linger
            self.leave()
        elif any(not stream.said for stream in self._streams.values()):
            self._await_more()
        else:
            self._untaken = self._h2.queued_body_size() + unsent(self.transport)
            self.deadline = min(now + deadlines.response_body, self._head_due)
            if self._untaken == before:
                self.transport.abort()


class Http2Stream(TimedDownstream):
    """A stream that carries one exchange or one WebSocket (RFC 8441).

    `response_done` means that the response is complete, but the client has not read all of it.
    """

    __slots__ = (
        "_bodiless",
        "_connection",
        "_h2",
        "_part",
        "_relay",
        "_window",
        "held",
        "number",
        "said",
    )

    def __init__(self, connection: Http2Connection, h2: ngh2.Connection, number: int) -> None:
        super().__init__(connection.client_address, connection.handler, connection.listening)
        self.number = number
        self.said = False
        self.deadline = NEVER
        self._connection = connection
        self._h2 = h2
        self._bodiless: Exchange | None = None
        self.held = self._part = 0
        self._relay: asyncio.Protocol | None = None
        self._window: GrowingWindow | None = None

    def begin(self, exchange: Exchange) -> None:
        """Start an exchange on this stream."""
        self.exchange = exchange
        self.deadline = exchange.until
        self._connection.listening.watch.add(self)
        if not exchange.request_done:
            self.await_body(exchange)

    def await_end(self, exchange: Exchange) -> None:
        """Accept a request with a declared length of 0 only after its stream has ended.

        A body would make the request malformed, and a host must not process it before that is
        known.
        """
        self._bodiless = exchange
        listening = self._connection.listening
        self.deadline = listening.loop.time() + listening.deadlines.request_body
        listening.watch.add(self)

    # ---- what the client sends ----

    def take_body(self, payload: bytes, done: bool) -> None:
        """Process a part of the request body."""
        exchange, relay = self.exchange, self._relay
        if exchange is not None and not exchange.over:
            handler = self._connection.handler
            if payload and not exchange.request.length:
                # The WebSocket is not open yet, so the host would parse this data as another
                # request.
                detail = "the request must not have a body"
                handler.run(exchange, handler.give_up, Reason.BAD_REQUEST, detail)
            elif payload:
                handler.run(exchange, handler.body, payload)
        elif relay is not None and payload:
            relay.data_received(payload)
        if payload:
            self._connection.progressed = True
        self._connection.took(self, len(payload))
        if self.paused:
            self._connection.weigh()
        if not done and not self.said and self._connection.has(self):
            self._grow_window(len(payload))
        if done:
            self.take_end([])
        elif exchange is not None and not exchange.over:
            self.await_body(exchange)

    @property
    def growth(self) -> int:
        """The bytes by which the flow control window has grown."""
        return 0 if self._window is None else self._window.size - _STREAM_WINDOW

    def _grow_window(self, received: int) -> None:
        """Let the client send more at once, as long as the upstream keeps up."""
        listening = self._connection.listening
        window = self._window
        if window is None:
            holder = holder_of(self.client_address.peer)
            window = GrowingWindow(listening.windows, holder, _STREAM_WINDOW)
            self._window = window
        if window.passed(received, paused=self.paused, now=listening.loop.time()):
            self._h2.set_local_window_size(window.size, stream_id=self.number)
            self._connection.widen()

    def take_end(self, trailers: list[bytes]) -> None:
        """Process the end of the request."""
        waiting, self._bodiless = self._bodiless, None
        if waiting is not None:
            waiting.request_done = True
            self.begin(waiting)
            handler = self._connection.handler
            handler.run(waiting, handler.accept)
            return
        exchange, relay = self.exchange, self._relay
        if relay is not None:
            relay.eof_received()
        elif exchange is not None and not exchange.request_done:
            handler = self._connection.handler
            handler.run(exchange, handler.body_end, trailers)
            self.await_answer(exchange)

    def lost(self) -> None:
        """Handle the end of the stream. If the exchange is not over, the client has aborted it."""
        if self._window is not None:
            self._window.close()
        exchange, relay = self.exchange, self._relay
        if self.said:
            self._connection.credit()
            self._connection.finished -= self._part
        else:
            self._forget()
        # Both refer to this stream. That cycle would keep the connection and its unsent data.
        self._relay = self._bodiless = None
        if relay is not None:
            relay.connection_lost(None)
        elif exchange is not None and not exchange.over:
            self._connection.handler.run(exchange, self._connection.handler.downstream_lost)

    def pause_reading(self) -> None:
        self.paused = True

    def resume_reading(self) -> None:
        self._connection.resume(self)
        if self.exchange is not None and not self.exchange.request_done:
            self.await_body(self.exchange)

    # ---- what the gateway sends ----

    def send_interim(self, head: ResponseHead) -> bool:
        fields = response_fields(head.status, head.lines)
        self._h2.send_informational_response(self.number, fields)
        self._connection.flush_soon()
        return True

    def send_head(
        self,
        exchange: Exchange,
        status: int,
        phrase: bytes,
        lines: list[bytes],
        length: int,
        payload: bytes,
        done: bool,
        close: bool = False,
    ) -> None:
        connection = self._connection
        if self.client_address.hsts is not None:
            add_hsts(lines, self.client_address.hsts)
        fields = response_fields(status, lines)
        self._h2.send_response(self.number, fields, end_stream=done and not payload)
        if payload:
            self._h2.send_data(self.number, payload, end_stream=done)
            self._part = len(payload)
        connection.flush_soon()
        if connection.listening.retiring:
            connection.leave()
        if done:
            self._finish(exchange)
        else:
            self.await_progress(written=True)
            connection.weigh()

    def send_body(self, payload: bytes) -> None:
        connection = self._connection
        self._h2.send_data(self.number, payload)
        self._part = max(self._part, len(payload))
        connection.flush_soon()
        self.await_progress(written=True)
        connection.hold_back(self)

    def send_end(self, exchange: Exchange, trailers: list[bytes]) -> None:
        if fields := plain_fields(trailers):
            self._h2.send_trailers(self.number, fields)
        else:
            self._h2.end_stream(self.number)
        self._connection.flush_soon()
        self._finish(exchange)

    def reset(self) -> None:
        self._reset(INTERNAL_ERROR)

    def refuse_unprocessed(self) -> None:
        self._reset(REFUSED_STREAM)

    def _reset(self, error: int) -> None:
        if not self.said:
            self.said = True
            self._part = 0
        self._forget()
        self._h2.reset_stream(self.number, error)
        self._connection.flush_soon()

    def block(self, blocked: bool) -> None:
        """Pause or resume the upstream, because the client's window is full or open again."""
        exchange, relay = self.exchange, self._relay
        if relay is not None:
            (relay.pause_writing if blocked else relay.resume_writing)()
        elif exchange is not None and exchange.upstream is not None:
            upstream = exchange.upstream
            (upstream.pause_reading if blocked else upstream.resume_reading)()

    def _finish(self, exchange: Exchange) -> None:
        self.said = True
        self._connection.finished += self._part
        self._connection.weigh()
        self._forget()
        if not exchange.request_done:
            self._connection.want_no_more(self)

    def _forget(self) -> None:
        self.exchange = None
        if self.paused:
            self._connection.resume(self)
        self._connection.listening.dismiss(self)

    # ---- WebSockets ----

    def upgrade(self, exchange: Exchange, head: ResponseHead, upstream: UpstreamStream) -> None:
        """Answer 200 and relay bytes.

        The gateway itself has checked the host's WebSocket handshake.
        """
        connection = self._connection
        relay = connection.listening.new_relay(self, upstream, exchange)
        lines = [line for line in head.lines if not line.lower().startswith(_ACCEPT)]
        self._h2.send_response(self.number, response_fields(200, lines))
        connection.flush_soon()
        self.exchange = None
        self._relay = relay.down
        up, leftover = upstream.take_over(relay.up)
        relay.join(cast("asyncio.BaseTransport", StreamTransport(connection, self._h2, self)), up)
        if leftover:
            relay.up.data_received(leftover)

    def close_idle(self) -> None:
        """Do nothing: the connection closes its streams."""

    def cut_short(self) -> None:
        """Do nothing: the connection aborts its streams."""

    def abort(self) -> None:
        """Abort the connection, and with it the stream."""
        self._connection.abort()

    # ---- deadlines ----

    def unsent(self) -> int:
        return self._h2.queued_body_size(self.number) + unsent(self._connection.transport)

    def is_choked(self) -> bool:
        return self.unsent() > 0

    def expired(self) -> None:
        if self._bodiless is not None:
            self.reset()


_ACCEPT: Final = b"sec-websocket-accept:"
