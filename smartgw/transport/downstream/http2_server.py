"""One HTTP/2 connection from a client (RFC 9113).

Each stream carries one exchange, which is a request and its response. The handler routes it, and
responds through the stream's `send_` methods. `handler.run(exchange, callback, ...)` calls the
callback, and confines a crash to that exchange. `_h2` is the HTTP/2 library's connection, which
encodes frames and queues response data until flow control lets it be sent.

Buffered bytes are "charged" to the client's address in `listener.unread`. Its `make_room` evicts
(ends) requests or connections when an address holds more than its share of that memory. A stream
is charged for its request. The connection is charged for unsent responses and unprocessed frames.
"""

import asyncio
from collections.abc import Callable
from typing import Final, cast

from smartgw.base.capacity import CapacityLimit
from smartgw.base.client_ip import client_ip_key
from smartgw.base.errors import PARSE_ERROR_REASONS, Reason
from smartgw.base.fair_share import connection_key
from smartgw.transport.client_address import ClientAddress, serves_many_clients
from smartgw.transport.delivery import Delivery, Outflow
from smartgw.transport.downstream.last_resort import PROXY_NETWORK, STREAM_BYTES, connection_size
from smartgw.transport.downstream.listener import (
    Listener,
    slows_connection,
)
from smartgw.transport.downstream.socket_buffers import LARGE_READ_BYTES
from smartgw.transport.exchange import (
    Exchange,
    UpstreamStream,
    head_size,
    placeholder_request,
)
from smartgw.transport.headers import add_hsts
from smartgw.transport.http2_fields import plain_fields, read_request, response_fields
from smartgw.transport.http2_frames import ReceivedFrames
from smartgw.transport.memory_holder import Activity, Holder
from smartgw.transport.memory_limit import CONNECTION_BYTES
from smartgw.transport.sockets import unsent
from smartgw.transport.timeouts import NEVER, TimedDownstream
from smartgw.transport.upgrade import RelayEnd
from smartgw_hosts.http import http2_library
from smartgw_hosts.http.heads import HTTP_2, MessageRefused, ResponseHead
from smartgw_hosts.http.http2_session import (
    INTERNAL_ERROR,
    REFUSED_STREAM,
    Http2ServerSession,
    SessionStream,
    StreamTransport,
)
from smartgw_hosts.http.slicing import slice_of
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
_UPLOAD_PAUSE_SECONDS: Final = 3.0
"""A client that sends nothing for this long may be waiting for the end of an early response."""


class Http2Connection(Http2ServerSession["Http2Stream"]):
    """An HTTP/2 connection from a client or a proxy.

    To contain floods, only a limited batch of frames and new requests is processed at a time. The
    rest is kept in `_deferred_frames`, and the connection "waits for its turn" in one of the
    listener's round-robin queues, which later calls `run_step`.

    From the base class, `_terminate` sends GOAWAY with an error and closes at once. `leave` sends
    GOAWAY, sets `_draining`, and lets open streams finish. `_closing` means that nothing more is
    processed.

    Attributes:
        deadline: when the listener calls `expire`. Streams have deadlines of their own.
        outflow: follows the delivery of large responses, or None before the first.
        progressed: a request or body data has arrived since the end of the last turn.
        throttled: the connection is over a limit, or a request was refused because of load, so
            even its next batch of frames has to wait for a turn.
        retained_bytes: the sum of the largest body chunk of each response that is complete, but
            whose stream is still open. The library retains a whole chunk until its last byte is
            sent, so the number of unsent bytes alone would understate the memory.
        _frames: scans incoming frames ahead of the library, to decide where a batch ends.
        _head_deadline: when a partly received head must be complete, or NEVER if there is none.
    """

    __slots__ = (
        "_charged",
        "_deferred_frames",
        "_frames",
        "_head_deadline",
        "_unsent_bytes",
        "_window",
        "client_address",
        "deadline",
        "handler",
        "listener",
        "outflow",
        "progressed",
        "retained_bytes",
        "throttled",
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
        self.throttled = False
        self._frames = ReceivedFrames()
        self._head_deadline = NEVER  # set while a request head is incomplete
        self._deferred_frames = b""
        self._window = _CONNECTION_WINDOW  # the size of the receive window
        self._charged = 0  # the bytes that are charged to that address
        self._unsent_bytes = 0  # what was unsent at the last deadline, to detect progress
        self.retained_bytes = 0
        self.outflow: Outflow | None = None

    # ---- asyncio.Protocol ----

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Admit a new connection, postpone that if it exceeds a limit, or close it."""
        self.transport = BufferedWriter(
            cast("asyncio.Transport", transport),
            self.handler.flush_queue,
            buffered=isinstance(transport, TlsLayer),  # TLS already batches small writes
        )
        self._set_head_deadline(incomplete=True)  # the preface has the same timeout as a head
        if not self.client_address.connected(transport):
            # The client has already disconnected, or its address may not use this listener.
            # `admit` is never reached, so count the connection here.
            self.handler.counters.connections_total += 1
            self._end()
        elif self.listener.postpone(self):
            self.throttled = True  # `run_step` admits or rejects it later
        elif not self.listener.admit(self):
            self._terminate()

    def take_over(self, transport: asyncio.Transport, data: bytes) -> None:
        """Take over a connection admitted as HTTP/1, whose `data` starts with our preface."""
        self.transport = BufferedWriter(transport, self.handler.flush_queue)
        self._set_head_deadline(incomplete=True)  # the preface has the same timeout as a head
        self._process_or_defer(data)  # without a memory check, because this may run inside a write

    def data_received(self, data: bytes) -> None:
        is_large = len(data) > LARGE_READ_BYTES
        if is_large and not self.listener.overload.sockets.before_large_read(
            self.client_address, self.transport
        ):
            return
        self._process_or_defer(data)

    def _process_or_defer(self, data: bytes) -> None:
        """Process frames now, unless this connection is waiting for its turn."""
        if self._deferred_frames:
            # Earlier frames are still waiting, so queue these behind them and read no more.
            self._deferred_frames += data
            self.transport.pause_reading()
            self._account_deferred()
        elif self.throttled:
            self._deferred_frames = data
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
        while frames.resets:
            if (stream := self._streams.get(frames.resets.pop())) is not None:
                stream.note_dropped()
        # Start the timeout when a head begins, and stop it when the head is complete. More bytes
        # of the same head must not restart it.
        head_deadline_is_set = self._head_deadline < NEVER
        if frames.incomplete != head_deadline_is_set:
            self._set_head_deadline(incomplete=frames.incomplete)
        self._deferred_frames = data[size:]
        super().data_received(slice_of(data, 0, size))
        if self._deferred_frames:
            self._await_turn()

    def _await_turn(self) -> None:
        """Queue the connection for `run_step`. Throttled connections have a separate queue."""
        scheduler = self.listener.throttled if self.throttled else self.listener.scheduler
        scheduler.add(connection_key(self.client_address.peer), self)
        self._account_deferred()

    def credit(self) -> None:
        """Allow one more new request in the next batch, because a response has ended."""
        if not self.throttled:
            self._frames.credit()

    def run_step(self) -> None:
        """Take a turn: admit a postponed connection, and process the next batch of frames."""
        deferred, self._deferred_frames = self._deferred_frames, b""
        self.throttled = False
        if self in self.listener.postponed and not self.listener.admit(self):
            self._terminate()
        if deferred and not self._closing:
            self._process(deferred)
        if self.progressed and not self._closing and self._reads_responses():
            # The scheduler slows down an address that takes many turns. Offset that, because these
            # frames were real work and not a flood.
            self.listener.scheduler.credit(connection_key(self.client_address.peer))
        self.progressed = False
        if self._charged:
            self._update_charge()  # the processed frames no longer count
        if not self._deferred_frames and not self.transport.is_closing():
            self.transport.resume_reading()

    def _reads_responses(self) -> bool:
        """Return whether the client's initial stream window is large enough to read responses.

        A client that has not announced one has the protocol's default, which is large enough.
        """
        window = self._h2.remote_settings.get(
            http2_library.Setting.INITIAL_WINDOW_SIZE, _MIN_INITIAL_WINDOW
        )
        return window >= _MIN_INITIAL_WINDOW

    def connection_lost(self, exc: Exception | None) -> None:
        """Remove the connection from the listener and its queues, and end all streams."""
        self.listener.remove(self)
        self._charged = 0
        self.listener.unread.forget(self)
        if self._deferred_frames:  # the connection is waiting in one of the two queues
            for scheduler in (self.listener.scheduler, self.listener.throttled):
                scheduler.discard(connection_key(self.client_address.peer), self)
        self._end()
        if self.outflow is not None:
            self.outflow.close()

    # ---- received frames ----

    def _begin(self, number: int, headers: tuple[tuple[bytes, bytes], ...], done: bool) -> None:
        """Start the exchange of the new stream `number`. `done` means that it has no body."""
        listener = self.listener
        handler = self.handler
        stream = self._streams[number] = Http2Stream(self, self._h2, number)
        self.progressed = True
        trusted = self.client_address.trusted
        # The headers to capture or drop differ, because a trusted proxy may report the client.
        names = handler.trusted_request_names if trusted else handler.request_names
        now = listener.loop.time()
        rejection: MessageRefused | None = None
        try:
            request = read_request(headers, done, names, listener.bounds)
        except MessageRefused as error:
            rejection = error
            request = placeholder_request()  # the error response needs an exchange
            request.version = HTTP_2
        exchange = Exchange(stream, request, now, listener.timeouts.response_head)
        if done:
            exchange.end_request()
        body_may_follow = not done and not request.upgrade
        if rejection is None and request.length == 0 and body_may_follow:
            # The request declares no body, but its stream is still open.
            stream.await_end(exchange)
            # The limit on concurrent requests does not cover it yet, so charge even a small head.
            stream.charge_head(head_size(request))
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
        try:  # this is `handler.run`, inlined because it is on the path of every request
            handler.accept(exchange)
        except Exception as error:
            handler.crashed(exchange, error)
        # Small heads are not charged, because the limit on concurrent requests bounds them.
        still_in_progress = stream.exchange is not None
        if still_in_progress and (size := head_size(request)) > _FREE_HEAD_BYTES:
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
        has_grown = self._update_charge()
        if has_grown and memory.is_over_share(self):
            # `make_room` may abort this connection, so it must not run inside the current write.
            self.listener.loop.call_soon(memory.make_room, self)

    def _account_deferred(self) -> None:
        """Count the memory of frames that wait for their turn.

        They lead to an eviction only if the total limit is exceeded, because once they are
        processed, the excess requests can be refused one by one.
        """
        memory = self.listener.unread
        has_grown = self._update_charge()
        if has_grown and memory.used > memory.limit:
            self.listener.loop.call_soon(memory.make_room, self)

    def _update_charge(self) -> bool:
        """Count this connection's buffers toward its client's memory. Return whether they grew."""
        # Both numbers are lower bounds for the same buffers, so they are not added.
        unsent_responses = max(self._h2.queued_body_size(), self.retained_bytes)
        size = unsent_responses + len(self._deferred_frames)
        if self._write_paused:
            size += self.transport.get_write_buffer_size()
        if size <= _FREE_UNREAD_BYTES:
            size = 0  # small amounts are not worth the cost of accounting
        previous = self._charged
        # A trusted proxy carries many clients, so it has no share of its own.
        if size == previous or self.client_address.trusted or self.transport.is_closing():
            return False
        self._charged = size
        self.listener.unread.hold(self, client_ip_key(self.client_address.peer), size)
        return size > previous

    def evict(self) -> None:
        """Abort the connection, because its client's address holds too much memory."""
        self.count_flood()
        self.handler.counters.capacity_rejected[CapacityLimit.CLIENT_BUFFERS] += 1
        self.transport.abort()

    def pause_writing(self) -> None:
        super().pause_writing()
        self.listener.overload.sockets.check_overdue_memory()

    def own_transport(self) -> BufferedWriter | None:
        return self.transport

    def holders(self) -> list[Holder]:
        """Return this connection, or its streams if they belong to a proxy's clients."""
        streams = [stream.as_holder() for stream in self._streams.values()]
        is_proxy = serves_many_clients(self.client_address)
        if streams and is_proxy:
            return streams
        is_backed_up = self._write_paused or bool(self._deferred_frames)
        if is_backed_up or self._closing or self._head_deadline < NEVER:
            activity = Activity.STALLED
        else:
            activity = max([stream.activity for stream in streams], default=Activity.IDLE)
        counted = len(self._deferred_frames) + sum(stream.size for stream in streams)
        size = connection_size(counted, is_backed_up=is_backed_up)
        network = PROXY_NETWORK if is_proxy else client_ip_key(self.client_address.peer)
        return [Holder(network, activity, size, self._close_for_memory)]

    def _close_for_memory(self) -> None:
        """Close the connection. Requests in progress are told how much of them has been sent."""
        if self._closing:
            self.transport.abort()  # the client has not read the last frames
            return
        if not self._streams:
            self.listener.overload.count_closed()
        for stream in list(self._streams.values()):
            stream.close_for_memory()
        self._flush()
        if self._write_paused:
            self.transport.abort()  # closing would wait for the client to read
        elif not self._closing:
            self._terminate()

    def apply_backpressure(self, stream: SessionStream) -> None:
        """Pause the stream's upstream if too much is unsent, and charge for the unsent data."""
        super().apply_backpressure(stream)
        self.account_buffered()

    def _flush(self) -> None:
        """Write the pending frames, and update the charge for what remains unsent."""
        if self.listener.retiring and not self._draining:
            self._flush_with_goaway()
        else:
            super()._flush()
        if self._charged:
            self.account_buffered()

    def _flush_with_goaway(self) -> None:
        """Flush, and if that ends a response, ask the client to open a new connection.

        Clients based on h2, such as httpx, fail every request that is open when they read a GOAWAY,
        and they read only during requests. So it must arrive together with a response's last frame.
        """
        complete = [number for number, stream in self._streams.items() if stream.response_done]
        self.transport.join_posts()
        super()._flush()
        if any(not self.queued_bytes(number) for number in complete):
            self.leave()
            self._write_frames()

    # ---- closing ----

    def _set_head_deadline(self, incomplete: bool) -> None:
        """Set the deadline for a partly received head, or clear it when the head is complete."""
        listener = self.listener
        self._head_deadline = listener.loop.time() + listener.timeouts.head if incomplete else NEVER
        self._on_idle()

    def _on_idle(self) -> None:
        """Restart the keep-alive timeout. An incomplete head's deadline applies if it is earlier.

        The base class calls this when the last stream closes.
        """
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
        """Count a connection that is closed because its client sent or held too much."""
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
        """Handle the connection's deadline: close it if it is idle or stuck, or else renew it."""
        timeouts = self.listener.timeouts
        unsent_before = self._unsent_bytes
        self._unsent_bytes = 0  # only the last branch measures it, for the next call to compare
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

    An exchange ends in `end_upload` or `_reset`. The stream stays open until its last frame is
    sent, and then the connection calls `lost`.

    The inherited `count_buffered` updates the stream's memory charge. `limit_buffered` also
    enforces the limit, which may end any request, so it is always called last. The inherited
    `await_body`, `await_response` and `await_progress` do not wait: they move `deadline` for the
    next part of the request body, for the response head, and for the next part of the response.

    Attributes:
        number: the stream ID.
        exchange: the request in progress. None before it starts, after it has ended, and after an
            upgrade. Its `request_done` means that the whole request has arrived.
        response_done: the exchange is complete or was reset, although frames may still be unsent.
        charged: the bytes that are currently charged to the client's address for this stream.
        paused: the receiver of the client's data is not keeping up. Data is still passed on, but
            is not acknowledged, so that the flow control window closes.
        held: the bytes that have been received while `paused`, and are not acknowledged yet.
        _relay: the protocol that copies a WebSocket's bytes to the upstream, or None.
        _bodyless_exchange: a request with a declared length of 0 whose stream is still open. It is
            not started until the client ends the stream (see `await_end`).
        _delays_end: the response has come early, and its END_STREAM waits while the upload goes on.
            curl 7.88 stops sending at that flag, although over HTTP/1.1 it would finish.
        _largest_chunk: the largest part of the response body. The library retains a whole part
            until its last byte is sent, so `end_upload` adds this size to the connection's
            `retained_bytes`, and `lost` subtracts it.
        _window: decides when the receive window grows. It is created when an upload needs it.
    """

    __slots__ = (
        "_bodyless_exchange",
        "_connection",
        "_delays_end",
        "_delivery",
        "_dropped",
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
        self._bodyless_exchange: Exchange | None = None
        self.held = 0
        self._delays_end = False
        self._delivery: Delivery | None = None
        self._dropped = 0  # the bytes of the response that were still queued at a reset
        self._largest_chunk = 0
        self._head_bytes = 0  # the memory charged for the request head
        self._on_closed: Callable[[], None] | None = None  # set by `when_flushed`
        self._relay: RelayEnd | None = None
        self._window: GrowingWindow | None = None

    def begin(self, exchange: Exchange) -> None:
        """Start an exchange on this stream."""
        self.exchange = exchange
        self.deadline = exchange.response_deadline
        self._connection.listener.checker.add(self)
        if not exchange.request_done:
            self.await_body(exchange)

    def await_end(self, exchange: Exchange) -> None:
        """Hold back a request with a declared length of 0, until `take_end` starts it.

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

    def as_holder(self) -> Holder:
        """Describe the stream for the last resort under memory pressure."""
        exchange = self.exchange
        queued = self._connection.queued_bytes(self.number)
        is_backed_up = self.paused or queued > 0
        is_unfinished = self._bodyless_exchange is not None or (
            exchange is not None and not exchange.request_done
        )
        activity = Activity.STALLED if is_backed_up or is_unfinished else Activity.BUSY
        # The library retains a whole chunk until its last byte is sent.
        unsent_bytes = max(queued, self._largest_chunk) if queued else 0
        own_bytes = CONNECTION_BYTES if self.upgraded else STREAM_BYTES
        size = own_bytes + self.charged + unsent_bytes
        return Holder(self.charged_client(), activity, size, self.close_for_memory)

    def close_for_memory(self) -> None:
        """End the stream. A request in progress is told how much of it has been sent."""
        connection, exchange = self._connection, self.exchange
        if not connection.is_stream_open(self):
            return  # an earlier victim has closed it
        if exchange is not None and not exchange.ended:
            connection.handler.run(exchange, connection.handler.evict, CapacityLimit.MEMORY)
            return
        connection.listener.overload.count_closed()
        if self._bodyless_exchange is not None:
            self.evict()
        elif self._relay is not None:
            self._relay.relay.abort()
        else:
            self.reset()  # the response is complete, but has not been read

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
                # Only a WebSocket handshake gets here with a length of 0. Until the upgrade, the
                # host would parse this data as another request.
                detail = "the request must not have a body"
                handler.run(exchange, handler.fail, Reason.BAD_REQUEST, detail)
            elif payload:
                handler.run(exchange, handler.body, payload)
        elif relay is not None and payload:
            relay.data_received(payload)
        if payload:
            self._connection.progressed = True
        self._connection.consume(self, len(payload))  # acknowledges the bytes, unless paused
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
            return 0  # the request is released, and the connection is charged for the response
        if self._relay is not None:
            return self.held  # WebSocket data that is still waiting for the upstream
        return self._head_bytes

    @property
    def upgraded(self) -> bool:
        """Whether the stream relays a WebSocket."""
        return self._relay is not None

    @property
    def reads_on(self) -> bool:
        """Whether the client's data is still needed after the gateway has ended its side."""
        return self.upgraded or (self.exchange is not None and self.exchange.is_answered)

    @property
    def growth(self) -> int:
        """The bytes by which the flow control window has grown."""
        return 0 if self._window is None else self._window.size - _STREAM_WINDOW

    def _grow_window(self, received: int) -> None:
        """Record `received` body bytes, and grow the receive window if it limits the upload.

        The window grows only while the upstream keeps up and the client's address has memory left.
        """
        listener = self._connection.listener
        client = self.charged_client()
        window = self._window
        if window is None:
            window = GrowingWindow(listener.windows, client, _STREAM_WINDOW)
            self._window = window
        # The client could fill all the window growth it has been granted, so count that as used.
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
        """Clean up after the stream has closed. An unfinished exchange is cancelled."""
        if self._window is not None:
            self._window.close()  # returns the window's growth to the listener's budget
        exchange = self.exchange
        relay = self._relay
        if self.response_done:
            self._connection.credit()  # the client may start another request without delay
            # The response has been sent or dropped, so the library has freed its chunks.
            self._connection.retained_bytes -= self._largest_chunk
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
        if self._delivery is not None:
            self._delivery.close_queue()
        on_closed, self._on_closed = self._on_closed, None
        if on_closed is not None:
            on_closed()

    def track_delivery(self) -> Delivery:
        connection = self._connection
        if connection.outflow is None:
            connection.outflow = Outflow(connection.transport)
        self._delivery = connection.outflow.track(self._unwritten_bytes)
        return self._delivery

    def _unwritten_bytes(self) -> int:
        return self._dropped or self._h2.queued_body_size(self.number)

    def note_dropped(self) -> None:
        """Note what is queued, before a reset makes the library forget it."""
        self._dropped = self._unwritten_bytes()

    def when_flushed(self, callback: Callable[[], None]) -> None:
        """Call `callback` once the stream has closed, which means that its response was sent."""
        if self._connection.is_stream_open(self):
            self._on_closed = callback
        else:
            callback()

    def pause_reading(self) -> None:
        """Stop acknowledging the client's data, so that flow control stops the client."""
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
        """Send the head, and `payload` as the start of the body, or as all of it if `done`.

        HTTP/2 frames the body itself and has no reason phrases, so `phrase`, `length` and `close`
        are not used.
        """
        connection = self._connection
        if self.client_address.hsts is not None:
            add_hsts(lines, self.client_address.hsts)
        fields = response_fields(status, lines)
        # After a redirect, curl stops sending anyway.
        self._delays_end = exchange.is_uploading and status < 300
        ends = done and not self._delays_end
        self._h2.send_response(self.number, fields, end_stream=ends and not payload)
        if payload:
            self._h2.send_data(self.number, payload, end_stream=ends)
            self._largest_chunk = len(payload)
        connection.flush_soon()
        if done:
            self._end_response(exchange)
        else:
            self.await_progress(written=True)
            connection.account_buffered()  # the unsent response has grown
            if self.charged:
                self.count_buffered()  # the request body may no longer be kept for a retry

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
            self._delays_end = False
            self._h2.send_trailers(self.number, fields)
        elif not self._delays_end:
            self._h2.end_stream(self.number)
        self._connection.flush_soon()
        self._end_response(exchange)

    def _end_response(self, exchange: Exchange) -> None:
        """Handle the end of the response, which usually ends the exchange."""
        if exchange.is_uploading:
            self.await_upload(exchange)
            self._end_if_upload_pauses(-1)
        else:
            self.end_upload(exchange)

    def _end_if_upload_pauses(self, received_before: int) -> None:
        exchange = self.exchange
        if exchange is None or not self._delays_end:
            return
        received = -1 if self.paused else exchange.received  # waiting for the app is no pause
        if received == received_before and not self.paused:
            self._send_delayed_end()
        else:
            loop = self._connection.listener.loop
            loop.call_later(_UPLOAD_PAUSE_SECONDS, self._end_if_upload_pauses, received)

    def _send_delayed_end(self) -> None:
        self._delays_end = False
        if self._connection.is_stream_open(self):
            self._h2.end_stream(self.number)
            self._connection.flush_soon()

    def reset(self) -> None:
        """Abort the stream, so that the client sees that the response is incomplete."""
        self._reset(INTERNAL_ERROR)

    def refuse_unprocessed(self) -> None:
        """Tell the client that it can safely send the request again (RFC 9113 8.7)."""
        self._reset(REFUSED_STREAM)

    def _reset(self, error: int) -> None:
        """Reset the stream with the HTTP/2 error code `error`."""
        if not self.response_done:
            self.response_done = True
            # Once `response_done` is set, `lost` subtracts this size from the connection's
            # `retained_bytes`. Only `end_upload` adds it, and that has not run.
            self._largest_chunk = 0
        self._release()
        self.note_dropped()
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
        elif exchange is not None:
            if not blocked:
                exchange.resume_response()
            elif exchange.upstream is not None:
                exchange.pause_response()

    def end_upload(self, exchange: Exchange) -> None:
        """End an exchange whose response is complete, although the client may not have read it."""
        if self._delays_end:
            self._send_delayed_end()
        self.response_done = True
        if slows_connection(exchange):
            # This response refused the request because of load. Delay the client's next frames,
            # so that immediate retries cannot keep the process busy.
            self._connection.throttled = True
        if serves_many_clients(self.client_address):
            self.charged_client()  # caches the address, which an unread response still belongs to
        # From now until `lost`, the library may still hold the largest chunk in full.
        self._connection.retained_bytes += self._largest_chunk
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
            # Unacknowledged bytes would otherwise shrink the connection's window for good.
            self._connection.resume(self)
        # The listener watches the stream's deadline, and counts a WebSocket as a connection.
        self._connection.listener.remove(self)

    # ---- WebSockets ----

    def upgrade(self, exchange: Exchange, head: ResponseHead, upstream: UpstreamStream) -> None:
        """Accept a WebSocket with status 200 (RFC 8441 5), and relay its bytes.

        `relay.down` receives the client's bytes, and `relay.up` the upstream's.
        """
        connection = self._connection
        relay = connection.listener.new_relay(self, upstream, exchange)
        # HTTP/2 has no Sec-WebSocket-Accept. The gateway itself has checked the host's.
        lines = [line for line in head.lines if not line.lower().startswith(_ACCEPT)]
        self._h2.send_response(self.number, response_fields(200, lines))
        connection.flush_soon()
        # This call caches the address to charge. Behind a proxy, only the exchange knows it.
        self.charged_client()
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

    def own_transport(self) -> BufferedWriter | None:
        return None

    def holders(self) -> list[Holder]:
        """Return nothing: the connection lists its streams."""
        return []

    def abort(self) -> None:
        """Abort the connection, and with it the stream."""
        self._connection.abort()

    # ---- deadlines ----

    def unsent(self) -> int:
        """Return the stream's queued bytes, plus all that the shared socket has yet to deliver."""
        return self._h2.queued_body_size(self.number) + unsent(self._connection.transport)

    def is_write_blocked(self) -> bool:
        return self.unsent() > 0

    def expired(self) -> None:
        """Handle a timeout without an exchange: reset a held-back request that never ended."""
        if self._bodyless_exchange is not None:
            self.reset()


_ACCEPT: Final = b"sec-websocket-accept:"
