"""One HTTP/2 connection from a client. Each stream carries one exchange (RFC 9113)."""

import asyncio
from collections.abc import Callable
from typing import Final, cast

from smartgw.base.client_ip import client_ip_key
from smartgw.base.errors import PARSE_ERROR_REASONS, Reason
from smartgw.base.fair_share import connection_key
from smartgw.transport.client_address import ClientAddress
from smartgw.transport.downstream.listener import Listener, slows_connection
from smartgw.transport.exchange import (
    Exchange,
    UpstreamStream,
    placeholder_request,
)
from smartgw.transport.headers import add_hsts
from smartgw.transport.http2_fields import plain_fields, read_request, response_fields
from smartgw.transport.http2_frames import ReceivedFrames
from smartgw.transport.sockets import unsent
from smartgw.transport.timeouts import NEVER, TimedDownstream
from smartgw_hosts.http import http2_library
from smartgw_hosts.http.heads import HTTP_2, MessageRefused, RequestHead, ResponseHead
from smartgw_hosts.http.http2_session import (
    INTERNAL_ERROR,
    REFUSED_STREAM,
    Http2ServerSession,
    SessionStream,
    StreamTransport,
)
from smartgw_hosts.http.tls import TlsLayer
from smartgw_hosts.http.writer import BufferedWriter
from smartgw_hosts.tunnel.windows import GrowingWindow

_MAX_STREAMS: Final = 128
# Initial flow control windows in bytes. They grow while the upstream keeps up with an upload.
_STREAM_WINDOW: Final = 262_144
_CONNECTION_WINDOW: Final = 1_048_576
_MIN_INITIAL_WINDOW: Final = 1_024
"""The smallest initial window expected from a client that intends to read its responses."""
_FREE_UNREAD_BYTES: Final = 32_768
"""Bytes that a connection may buffer without being charged, so small responses skip the cost."""
_FREE_HEAD_BYTES: Final = 4_096
"""The size up to which `limits.requests` alone bounds the memory that request heads take."""
_STREAM_OVERHEAD_BYTES: Final = 4_096
"""The approximate memory of a stream and its exchange, apart from the head."""


def _head_size(request: RequestHead) -> int:
    return len(request.target) + sum(map(len, request.lines))


class Http2Connection(Http2ServerSession["Http2Stream"]):
    """An HTTP/2 connection from a client or a proxy.

    Attributes:
        progressed: a request or body data has arrived since this connection was last scheduled.
        refused: a request was refused, so the next frames have to wait for their turn.
        finished: bytes in the largest chunks of complete responses that are still unsent. The
            library retains a whole chunk until its last byte is sent.
    """

    __slots__ = (
        "_client_key",
        "_deferred",
        "_frames",
        "_head_deadline",
        "_unread",
        "_unsent_bytes",
        "_window",
        "client_address",
        "deadline",
        "finished",
        "handler",
        "listener",
        "progressed",
        "refused",
    )

    def __init__(self, listener: Listener, address: ClientAddress) -> None:
        super().__init__(
            listener.handler.flush_queue,
            listener.loop,
            listener.bounds,
            _MAX_STREAMS,
            (_STREAM_WINDOW, _CONNECTION_WINDOW),
        )
        self.handler = listener.handler
        self.listener = listener
        self.client_address = address
        self.deadline = 0.0
        self.progressed = False
        self.refused = False
        self._frames = ReceivedFrames()
        self._head_deadline = NEVER  # set while a request head is incomplete
        self._deferred = b""  # received frames that wait for their turn
        self._client_key = ""  # the address whose memory is charged, computed on first use
        self._window = _CONNECTION_WINDOW
        self._unread = 0  # the bytes that are charged to that address
        self._unsent_bytes = 0  # what was unsent at the last deadline, to detect progress
        self.finished = 0

    # ---- asyncio.Protocol ----

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Admit a new connection, postpone that if it exceeds a limit, or close it."""
        self.transport = BufferedWriter(
            cast("asyncio.Transport", transport),
            self.handler.flush_queue,
            buffered=isinstance(transport, TlsLayer),
        )
        self._await_head(begun=True)
        if not self.client_address.connected(transport):
            # The client's address is unknown, because it has already disconnected.
            self.handler.counters.connections_total += 1
            self._end()
        elif self.listener.postpone(self):
            self.refused = True
        elif not self.listener.admit(self):
            self._terminate()

    def take_over(self, transport: asyncio.Transport, data: bytes) -> None:
        """Continue an accepted connection, starting with the bytes in `data`."""
        self.transport = BufferedWriter(transport, self.handler.flush_queue)
        self._await_head(begun=True)
        self.data_received(data)

    def data_received(self, data: bytes) -> None:
        """Process frames now, unless this connection is waiting for its turn."""
        if self._deferred:
            # Earlier frames are still waiting, so queue these behind them and read no more.
            self._deferred += data
            self.transport.pause_reading()
            self._account_deferred()
        elif self.refused:
            self._deferred = data
            self._await_turn()
        elif not self._closing:
            self._process(data)

    def _process(self, data: bytes) -> None:
        """Process a batch of frames. The rest waits until this connection is scheduled again."""
        frames = self._frames
        size = frames.feed(data)  # the bytes that may be processed in this turn
        if frames.error:
            self._terminate(frames.error)
            return
        head_deadline_is_set = self._head_deadline < NEVER
        if frames.incomplete != head_deadline_is_set:
            self._await_head(begun=frames.incomplete)
        self._deferred = data[size:]
        super().data_received(data[:size])
        if self._deferred:
            self._await_turn()

    def _await_turn(self) -> None:
        """Queue the connection for `run_step`, in the slower queue if a request was refused."""
        scheduler = self.listener.refused if self.refused else self.listener.scheduler
        scheduler.add(connection_key(self.client_address.peer), self)
        self._account_deferred()

    def credit(self) -> None:
        """Allow one more request without delay, because a response has finished."""
        if not self.refused:
            self._frames.credit()

    def run_step(self) -> None:
        """Process the next batch of deferred frames."""
        deferred, self._deferred = self._deferred, b""
        self.refused = False
        if self in self.listener.postponed and not self.listener.admit(self):
            self._terminate()
        if deferred and not self._closing:
            self._process(deferred)
        if self.progressed and not self._closing and self._reads_responses():
            # The frames were real work and not a flood, so they do not count against the address.
            self.listener.scheduler.credit(connection_key(self.client_address.peer))
        self.progressed = False
        if self._unread:
            self._count_unread()
        if not self._deferred and not self.transport.is_closing():
            self.transport.resume_reading()

    def _reads_responses(self) -> bool:
        """Return whether the client's flow control window is large enough to read responses."""
        window = self._h2.remote_settings.get(
            http2_library.Setting.INITIAL_WINDOW_SIZE, _MIN_INITIAL_WINDOW
        )
        return window >= _MIN_INITIAL_WINDOW

    def connection_lost(self, exc: Exception | None) -> None:
        """Remove the connection from the listener and its queues, and end all streams."""
        self.listener.remove(self)
        self._unread = 0
        self.listener.unread.forget(self)
        if self._deferred:
            for scheduler in (self.listener.scheduler, self.listener.refused):
                scheduler.discard(connection_key(self.client_address.peer), self)
        self._end()

    # ---- received frames ----

    def _begin(self, number: int, headers: tuple[tuple[bytes, bytes], ...], done: bool) -> None:
        """Start the exchange of the new stream `number`. `done` means that it has no body."""
        listener = self.listener
        handler = self.handler
        stream = self._streams[number] = Http2Stream(self, self._h2, number)
        self.progressed = True
        trusted = self.client_address.trusted
        names = handler.trusted_request_names if trusted else handler.request_names
        now = listener.loop.time()
        rejection: MessageRefused | None = None
        try:
            request = read_request(headers, done, names, listener.bounds)
        except MessageRefused as error:
            rejection = error
            request = placeholder_request()
            request.version = HTTP_2
        exchange = Exchange(stream, request, now, listener.timeouts.response_head)
        if done:
            exchange.end_request()
        body_may_follow = not done and not request.upgrade
        if rejection is None and request.length == 0 and body_may_follow:
            # The request declares no body, but its stream is still open.
            stream.await_end(exchange)
            stream.charge_head(_head_size(request))  # `limits.requests` does not count it yet
            return
        stream.begin(exchange)
        if rejection is not None:
            handler.reject(exchange, PARSE_ERROR_REASONS[rejection.status], rejection.reason)
            return
        # A WebSocket uses as many resources as a connection, so it counts as a connection.
        if request.upgrade and not listener.admit(stream):
            exchange.detail = listener.exceeded_limit(self.client_address).detail
            handler.reject(exchange, Reason.OVERLOADED, exchange.detail)
            return
        try:
            handler.accept(exchange)  # called directly, because `run` costs more than a filter
        except Exception as error:
            handler.crashed(exchange, error)
        still_in_progress = stream.exchange is not None
        if still_in_progress and (size := _head_size(request)) > _FREE_HEAD_BYTES:
            stream.charge_head(size)

    def grow_window(self) -> None:
        """Grow the connection's flow control window along with the stream windows.

        It grows twice as much as they do, because the library reopens a window only after half of
        it has been acknowledged, and a stalled upload must not block the other streams.
        """
        growth = sum(stream.growth for stream in self._streams.values())
        window = _CONNECTION_WINDOW + 2 * growth
        if window > self._window:
            self._window = window
            self._h2.set_local_window_size(window)

    # ---- data buffered for the client ----

    def account_buffered(self) -> None:
        """Account for unread responses, and make room if the client's address is over its share."""
        memory = self.listener.unread
        has_grown = self._count_unread()
        if has_grown and memory.is_over_share(self):
            # Eviction waits, because the caller is in the middle of a response.
            self.listener.loop.call_soon(memory.make_room, self)

    def _account_deferred(self) -> None:
        """Count the memory of frames that wait for their turn.

        They lead to an eviction only if the total limit is exceeded, because once they are
        processed, the excess requests can be refused one by one.
        """
        memory = self.listener.unread
        has_grown = self._count_unread()
        if has_grown and memory.used > memory.limit:
            self.listener.loop.call_soon(memory.make_room, self)

    def _count_unread(self) -> bool:
        """Count this connection's buffers toward its client's memory. Return whether they grew."""
        unsent_responses = max(self._h2.queued_body_size(), self.finished)
        size = unsent_responses + len(self._deferred)
        if self._write_paused:
            size += self.transport.get_write_buffer_size()
        if size <= _FREE_UNREAD_BYTES:
            size = 0
        previous = self._unread
        # A trusted proxy carries many clients, so it has no share of its own.
        if size == previous or self.client_address.trusted or self.transport.is_closing():
            return False
        self._unread = size
        self._client_key = self._client_key or client_ip_key(self.client_address.peer)
        self.listener.unread.hold(self, self._client_key, size)
        return size > previous

    def evict(self) -> None:
        """Abort the connection, because its client's address holds too much memory."""
        self.count_flood()
        self.transport.abort()

    def apply_backpressure(self, stream: SessionStream) -> None:
        super().apply_backpressure(stream)
        self.account_buffered()

    def _flush(self) -> None:
        super()._flush()
        if self._unread:
            self.account_buffered()

    # ---- closing ----

    def _await_head(self, begun: bool) -> None:
        """Set the deadline for a partly received head, or clear it when the head is complete."""
        listener = self.listener
        self._head_deadline = listener.loop.time() + listener.timeouts.head if begun else NEVER
        self._on_idle()

    def _on_idle(self) -> None:
        """Set the deadline for an idle connection or an incomplete head."""
        listener = self.listener
        idle = listener.loop.time() + listener.timeouts.keepalive
        self.deadline = min(idle, self._head_deadline)

    def _end(self) -> None:
        """Close the connection after flushing it, and end its streams."""
        if not self._closing:
            self._closing = True
            self.deadline = self.listener.loop.time() + self.listener.timeouts.linger
            self.transport.close()
            # The streams can send nothing more, although flushing may take until the deadline.
            self._close_streams()

    def count_flood(self) -> None:
        self.handler.counters.http2_floods += 1

    # ---- called by the listener ----

    def close_idle(self) -> None:
        """Close the connection gracefully."""
        self.leave()

    def exchanges(self) -> list[Exchange]:
        """Return the requests in progress."""
        return [stream.exchange for stream in self._streams.values() if stream.exchange is not None]

    def abort(self) -> None:
        """Abort the connection and all streams."""
        self.transport.abort()

    def expire(self, now: float) -> None:
        """Close an idle connection, or one with an incomplete head.

        Streams have their own deadlines.
        """
        timeouts = self.listener.timeouts
        unsent_before = self._unsent_bytes
        self._unsent_bytes = 0
        if self._closing or (self._draining and not self._streams):
            self.transport.abort()  # a graceful close has not finished in time
        elif self.deadline >= self._head_deadline:
            self._terminate()  # a request head has not arrived in time
        elif not self._streams:
            # The connection is idle, so close it gracefully.
            self.deadline = now + timeouts.linger
            self.leave()
        elif any(not stream.response_done for stream in self._streams.values()):
            self._on_idle()  # requests are in progress, so only renew the deadline
        else:
            # All responses are complete, but unread. Wait for as long as the client makes progress.
            self._unsent_bytes = self._h2.queued_body_size() + unsent(self.transport)
            self.deadline = min(now + timeouts.response_body, self._head_deadline)
            if self._unsent_bytes == unsent_before:
                self.transport.abort()


class Http2Stream(TimedDownstream):
    """A stream that carries one exchange or one WebSocket (RFC 8441).

    `response_done` means that the response is complete, but the client has not read all of it.
    """

    __slots__ = (
        "_bodyless_exchange",
        "_connection",
        "_h2",
        "_head_bytes",
        "_largest_chunk",
        "_on_closed",
        "_relay",
        "_window",
        "held",
        "number",
        "response_done",
    )

    def __init__(
        self, connection: Http2Connection, h2: http2_library.Connection, number: int
    ) -> None:
        super().__init__(connection.client_address, connection.handler, connection.listener)
        self.number = number
        self.response_done = False
        self.deadline = NEVER
        self._connection = connection
        self._h2 = h2
        self._bodyless_exchange: Exchange | None = None  # held back by `await_end`
        self.held = 0  # the bytes received while reading is paused
        self._largest_chunk = 0  # see `Http2Connection.finished`
        self._head_bytes = 0  # the memory charged for the request head
        self._on_closed: Callable[[], None] | None = None  # set by `when_flushed`
        self._relay: asyncio.Protocol | None = None  # receives the bytes of a WebSocket
        self._window: GrowingWindow | None = None

    def begin(self, exchange: Exchange) -> None:
        """Start an exchange on this stream."""
        self.exchange = exchange
        self.deadline = exchange.response_deadline
        self._connection.listener.checker.add(self)
        if not exchange.request_done:
            self.await_body(exchange)

    def await_end(self, exchange: Exchange) -> None:
        """Accept a request with a declared length of 0 only after its stream has ended.

        A body would make the request malformed, and a host must not process it before that is
        known.
        """
        self._bodyless_exchange = exchange
        listener = self._connection.listener
        self.deadline = listener.loop.time() + listener.timeouts.request_body
        listener.checker.add(self)

    def charge_head(self, size: int) -> None:
        """Count a head toward its client's memory. This may end any request, so call it last."""
        # Parsing leaves a second copy of many header values.
        self._head_bytes = _STREAM_OVERHEAD_BYTES + 2 * size
        self.count_buffered()
        self._connection.listener.unread.make_room(self)

    def evict(self) -> None:
        """End the request, because its client's address holds too much memory."""
        if self._bodyless_exchange is None:
            super().evict()
        else:
            # The request has not been accepted yet, so the client can safely send it again.
            self._bodyless_exchange = None
            self.refuse_unprocessed()

    # ---- what the client sends ----

    def take_body(self, payload: bytes, done: bool) -> None:
        """Process a part of the request body.

        After an upgrade, the bytes belong to the WebSocket. `done` means that the client has ended
        the stream.
        """
        exchange = self.exchange
        relay = self._relay
        if exchange is not None and not exchange.ended:
            handler = self._connection.handler
            if payload and not exchange.request.length:
                # The WebSocket is not open yet, so the host would parse this data as another
                # request.
                detail = "the request must not have a body"
                handler.run(exchange, handler.fail, Reason.BAD_REQUEST, detail)
            elif payload:
                handler.run(exchange, handler.body, payload)
        elif relay is not None and payload:
            relay.data_received(payload)
        if payload:
            self._connection.progressed = True
        self._connection.consume(self, len(payload))  # for flow control
        if not done and not self.response_done and self._connection.is_stream_open(self):
            self._grow_window(len(payload))
        if done:
            self.take_end([])
        elif exchange is not None and not exchange.ended:
            self.await_body(exchange)
        self.limit_buffered()

    def own_buffered_bytes(self) -> int:
        """Return the bytes that the stream holds in memory, apart from the exchange's body."""
        if self.response_done:
            return 0
        # A WebSocket has no exchange, and what it receives while paused waits for the upstream.
        return self._head_bytes if self._relay is None else self.held

    @property
    def upgraded(self) -> bool:
        """Whether the stream relays a WebSocket."""
        return self._relay is not None

    @property
    def growth(self) -> int:
        """The bytes by which the flow control window has grown."""
        return 0 if self._window is None else self._window.size - _STREAM_WINDOW

    def _grow_window(self, received: int) -> None:
        """Grow the stream's receive window, while the upstream keeps up and memory is ample."""
        listener = self._connection.listener
        client = self.charged_client()
        window = self._window
        if window is None:
            window = GrowingWindow(listener.windows, client, _STREAM_WINDOW)
            self._window = window
        growth_so_far = listener.windows.grown.get(client, 0)
        held_back = self.paused or listener.unread.is_tight(client, growth_so_far)
        if window.record_received(received, paused=held_back, now=listener.loop.time()):
            self._h2.set_local_window_size(window.size, stream_id=self.number)
            self._connection.grow_window()

    def take_end(self, trailers: list[bytes]) -> None:
        """Process the end of the request."""
        held_back, self._bodyless_exchange = self._bodyless_exchange, None
        if held_back is not None:
            # No body has come after all, so the request that `await_end` held back can start.
            held_back.end_request()
            self.begin(held_back)
            handler = self._connection.handler
            handler.run(held_back, handler.accept)
            return
        exchange = self.exchange
        relay = self._relay
        if relay is not None:
            relay.eof_received()
        elif exchange is not None and not exchange.request_done:
            handler = self._connection.handler
            handler.run(exchange, handler.body_end, trailers)
            self.await_response(exchange)

    def lost(self) -> None:
        """Handle the end of the stream. If the exchange is not over, the client has aborted it."""
        if self._window is not None:
            self._window.close()
        exchange = self.exchange
        relay = self._relay
        if self.response_done:
            # The client has read the response, or never will, so its last chunk is freed.
            self._connection.credit()
            self._connection.finished -= self._largest_chunk
        else:
            self._release()
        # Break the reference cycles with this stream, which would keep the connection and its
        # unsent data alive.
        self._relay = None
        self._bodyless_exchange = None
        if self.charged:
            self.release_buffered()
        if relay is not None:
            relay.connection_lost(None)
        elif exchange is not None and not exchange.ended:
            self._connection.handler.run(exchange, self._connection.handler.downstream_lost)
        on_closed, self._on_closed = self._on_closed, None
        if on_closed is not None:
            on_closed()

    def when_flushed(self, callback: Callable[[], None]) -> None:
        """Call `callback` once the stream has closed, which means that its response was sent."""
        if self._connection.is_stream_open(self):
            self._on_closed = callback
        else:
            callback()

    def pause_reading(self) -> None:
        self.paused = True
        self.count_buffered()

    def resume_reading(self) -> None:
        """Resume reading the request body, and restart its timeout."""
        self._connection.resume(self)
        self.count_buffered()
        if self.exchange is not None and not self.exchange.request_done:
            self.await_body(self.exchange)

    # ---- what the gateway sends ----

    def send_interim(self, head: ResponseHead) -> bool:
        """Send a 1xx response. This returns True, because every HTTP/2 client accepts one."""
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
        """Send the head and the first bytes of the body (see `Downstream.send_head`).

        HTTP/2 frames the body itself and has no reason phrases, so `phrase`, `length` and `close`
        are not used.
        """
        connection = self._connection
        if self.client_address.hsts is not None:
            add_hsts(lines, self.client_address.hsts)
        fields = response_fields(status, lines)
        self._h2.send_response(self.number, fields, end_stream=done and not payload)
        if payload:
            self._h2.send_data(self.number, payload, end_stream=done)
            self._largest_chunk = len(payload)
        connection.flush_soon()
        if connection.listener.retiring:
            # The gateway is draining, so ask the client to open a new connection.
            connection.leave()
        if done:
            self._finish(exchange)
        else:
            self.await_progress(written=True)
            connection.account_buffered()
            if self.charged:
                self.count_buffered()

    def send_body(self, payload: bytes) -> None:
        """Send more of the response body, and pause the upstream if the client falls behind."""
        connection = self._connection
        self._h2.send_data(self.number, payload)
        self._largest_chunk = max(self._largest_chunk, len(payload))
        connection.flush_soon()
        self.await_progress(written=True)
        connection.apply_backpressure(self)

    def send_end(self, exchange: Exchange, trailers: list[bytes]) -> None:
        """End the response, with trailers if any remain that HTTP/2 allows."""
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
        """Reset the stream with the HTTP/2 error code `error`."""
        if not self.response_done:
            self.response_done = True
            # The chunk was never added to `finished`, so `lost` must not subtract it.
            self._largest_chunk = 0
        self._release()
        self._h2.reset_stream(self.number, error)
        self._connection.flush_soon()

    def block(self, blocked: bool) -> None:
        """Pause or resume the upstream, because the client's window is full or open again."""
        exchange = self.exchange
        relay = self._relay
        if relay is not None:
            if blocked:
                relay.pause_writing()
            else:
                relay.resume_writing()
        elif exchange is not None and exchange.upstream is not None:
            if blocked:
                exchange.pause_response()
            else:
                exchange.upstream.resume_reading()

    def _finish(self, exchange: Exchange) -> None:
        """End an exchange whose response is complete, although the client may not have read it."""
        self.response_done = True
        if slows_connection(exchange):
            self._connection.refused = True
        self._connection.finished += self._largest_chunk
        self._connection.account_buffered()
        self._release()
        if not exchange.request_done:
            # The response came early, so tell the client to stop its upload.
            self._connection.stop_receiving(self)

    def _release(self) -> None:
        """Detach the exchange, and stop counting the stream's memory and deadline."""
        self.exchange = None
        if self.charged:
            self.release_buffered()
        if self.paused:
            self._connection.resume(self)
        self._connection.listener.remove(self)

    # ---- WebSockets ----

    def upgrade(self, exchange: Exchange, head: ResponseHead, upstream: UpstreamStream) -> None:
        """Accept a WebSocket with status 200 (RFC 8441 5), and relay its bytes."""
        connection = self._connection
        relay = connection.listener.new_relay(self, upstream, exchange)
        # HTTP/2 has no Sec-WebSocket-Accept. The gateway itself has checked the host's.
        lines = [line for line in head.lines if not line.lower().startswith(_ACCEPT)]
        self._h2.send_response(self.number, response_fields(200, lines))
        connection.flush_soon()
        self.charged_client()  # remember the original client, which only the exchange knows
        self.exchange = None
        self._relay = relay.down
        self.count_buffered()
        upstream_transport, from_upstream = upstream.take_over(relay.up)
        relay.join(
            cast("asyncio.BaseTransport", StreamTransport(connection, self)), upstream_transport
        )
        if from_upstream:
            relay.up.data_received(from_upstream)

    def close_idle(self) -> None:
        """Do nothing: the connection closes its streams."""

    def exchanges(self) -> list[Exchange]:
        """Return nothing: the connection lists the requests of its streams."""
        return []

    def abort(self) -> None:
        """Abort the connection, and with it the stream."""
        self._connection.abort()

    # ---- deadlines ----

    def unsent(self) -> int:
        return self._h2.queued_body_size(self.number) + unsent(self._connection.transport)

    def is_write_blocked(self) -> bool:
        return self.unsent() > 0

    def expired(self) -> None:
        if self._bodyless_exchange is not None:
            self.reset()


_ACCEPT: Final = b"sec-websocket-accept:"
