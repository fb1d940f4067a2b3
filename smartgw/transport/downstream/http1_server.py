"""One HTTP/1.1 connection from a client.

It handles pipelining, keep-alive and timeouts. Before it closes, it reads and drops the rest of a
request, so that the client can read the response. This is called lingering. An exchange whose app
has accepted the request early lasts until the request's end instead (see `Exchange.is_answered`).

An exchange is one request and its response. The handler routes it, and responds through the `send_`
methods. `handler.run(exchange, callback, ...)` calls the callback, and confines a crash to that
exchange. `handler.reject` and `handler.fail` end an exchange with an error response.
"""

import asyncio
from http import HTTPStatus
from typing import Final, cast

from smartgw.base.capacity import CapacityLimit
from smartgw.base.errors import ERROR_SPECS, PARSE_ERROR_REASONS, Reason
from smartgw.base.fair_share import connection_key
from smartgw.routing.clusters.peer_hello import PADDED_RESPONSE_BYTES
from smartgw.transport import scheduling
from smartgw.transport.client_address import serves_many_clients
from smartgw.transport.delivery import Delivery, Outflow
from smartgw.transport.downstream.last_resort import PROXY_NETWORK, connection_size
from smartgw.transport.downstream.listener import (
    Listener,
    slows_connection,
)
from smartgw.transport.downstream.socket_buffers import LARGE_READ_BYTES
from smartgw.transport.downstream.tls_server import TlsTransport
from smartgw.transport.exchange import (
    PENDING_LIMIT,
    Exchange,
    UpstreamStream,
    head_size,
    placeholder_request,
)
from smartgw.transport.headers import PEER_HELLO, add_hsts, parse_forward, switch_head
from smartgw.transport.memory_holder import Activity, Holder
from smartgw.transport.sockets import (
    discard_buffers,
    has_hung_up,
    has_unread,
    reset_on_close,
    unsent,
)
from smartgw.transport.timeouts import TimedDownstream
from smartgw.transport.upgrade import UpgradeRelay
from smartgw_hosts.http.chunked import ChunkedBody, chunk, last_chunk
from smartgw_hosts.http.heads import (
    CHUNKED,
    HTTP_10,
    MessageRefused,
    ResponseHead,
    check_partial,
    only_extends_line,
    parse_request,
)
from smartgw_hosts.http.slicing import slice_of
from smartgw_hosts.http.tls import TlsLayer
from smartgw_hosts.http.writer import JOIN_LIMIT, BufferedWriter
from smartgw_hosts.system import use_bbr_if_distant

_PHRASES: Final = {
    **{status.value: b" " + status.phrase.encode() for status in HTTPStatus},
    **{answer.status: b" " + answer.phrase.encode() for answer in ERROR_SPECS.values()},
}
"""Reason phrases for the responses that the gateway generates."""
_HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0"
"""The HTTP/2 preface and the first byte of the next frame, which clients send at once."""
_HTTP2_PREFACE_TIMEOUT = 1.0
"""How long to wait for the byte after the preface before rejecting the request as HTTP/1."""
# Pipelined bytes to buffer during an exchange. Anything beyond that stays in the socket.
_MAX_PIPELINED: Final = 65_536
_MAX_PIPELINED_REFUSED: Final = 8_192
"""The same limit behind a request that was refused for lack of memory."""
# A rejected client is drained for at most this many linger periods, even if it keeps sending.
_LINGER_ROUNDS = 6
_FIRST_REQUEST_SECONDS: Final = 2.0


class Http1Downstream(TimedDownstream, asyncio.Protocol):
    """A connection from a client, a proxy or a peer's gateway.

    Memory: the bytes that the connection buffers are charged to its client's address in
    `listener.unread`. `count_buffered` updates the charge. `limit_buffered` also enforces the
    limit, which may evict (end) any request, so it is always called last.

    Throttling: a new connection over a limit, or one whose last request was refused because of
    load, "waits for its turn" in the queue `listener.throttled`, which later calls `run_step`.

    Deferred chunks: only a limited number of request body chunks is decoded in one event loop
    iteration, so that tiny chunks cannot starve other connections. The undecoded rest waits in
    `_deferred_chunks`, with reading paused.

    Timeouts: there is one `deadline`, which each phase moves. The inherited `await_body`,
    `await_response` and `await_progress` do not wait: they set it for the next part of the request
    body, for the response head, and for the next part of the response.

    Attributes:
        exchange: the request in progress, or None between requests. Its `request_done` means that
            the whole request has arrived, and `ended` that the client will get nothing more.
        charged: the bytes that are currently charged to the client's address.
        paused: reading from the socket is paused, for any reason.
        _buffer: received bytes that are not parsed yet: an incomplete head, or pipelined requests.
        _closing: no further request is parsed.
        _write_paused: the write buffer is full, because the client is not reading its responses.
        _body_paused: reading is paused because the receiver of the request body is not keeping up.
        nonce: the value that a host must sign to open a tunnel on this connection, or None. It is
            stored on the connection so that an unauthenticated client cannot evict it.
    """

    __slots__ = (
        "_body_left",
        "_body_paused",
        "_buffer",
        "_chunk_decoder",
        "_closing",
        "_deferred_chunks",
        "_is_new",
        "_linger_end",
        "_listener",
        "_must_await_turn",
        "_outflow",
        "_parsing",
        "_relay",
        "_response_chunked",
        "_response_has_length",
        "_transport_gone",
        "_write_paused",
        "nonce",
        "transport",
    )

    transport: BufferedWriter

    def __init__(
        self,
        listener: Listener,
        scheme: bytes,
        client: str | None = None,
        untrusted: bool = False,
    ) -> None:
        """Create the protocol for a new connection.

        Args:
            client: the IP address that a load balancer reported, or None to use the socket's.
            untrusted: ignore forwarding headers, even from the address of a trusted proxy.
        """
        super().__init__(listener.address(scheme, client, untrusted), listener.handler, listener)
        self.nonce: object = None
        self._listener = listener
        self._buffer = b""  # an incomplete head, or pipelined requests
        self._chunk_decoder: ChunkedBody | None = None  # set during a chunked request body
        self._body_left = 0  # the bytes still to come of a body with a Content-Length
        self._response_chunked = False
        self._write_paused = False  # the client is not reading its responses
        self._closing = False  # no further request is parsed
        self._body_paused = False  # the receiver of the body has paused reading
        self._deferred_chunks = b""  # body chunks that wait for the next loop iteration
        self._linger_end = 0.0  # the latest time at which a closing connection is aborted
        self._parsing = False  # `_parse_requests` is running
        self._response_has_length = True
        self._transport_gone = False  # the transport has closed, or has another protocol
        self._relay: UpgradeRelay | None = None  # set after an upgrade
        self._outflow: Outflow | None = None  # created for the first large response
        self._is_new = True  # no request has begun to arrive
        self._must_await_turn = False  # the next request has to wait for its turn

    # ---- asyncio.Protocol ----

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Admit a new connection, or postpone that if it exceeds a limit."""
        self.transport = BufferedWriter(
            cast("asyncio.Transport", transport),
            self._handler.flush_queue,
            buffered=isinstance(transport, TlsLayer),  # TLS already batches small writes
        )
        listener = self._listener
        if not self.client_address.connected(transport):
            # The client has already disconnected, or its address may not use this listener.
            # `admit` is never reached, so count the connection here.
            self._handler.counters.connections_total += 1
            self._closing = True
            self.transport.abort()
            return
        self._must_await_turn = listener.postpone(self)
        if not self._must_await_turn:
            self._admit()

    def _admit(self) -> None:
        """Count the connection, or respond with an error and close it if it exceeds a limit."""
        listener = self._listener
        self.deadline = listener.loop.time() + listener.timeouts.head
        if not listener.admit(self):
            # The response is small and the socket buffer is empty, so it is sent despite the close.
            self._closing = True
            limit = listener.exceeded_limit(self.client_address)
            status, lines, body = self._handler.shed(self.client_address.peer, limit)
            self.transport.write(_complete_response(status, [*lines, b"Connection: close"], body))
            self.transport.close()

    def data_received(self, data: bytes) -> None:
        """Treat `data` as a new request, the current request's body, or pipelined requests."""
        is_large = len(data) > LARGE_READ_BYTES
        if is_large and not self._listener.overload.sockets.before_large_read(
            self.client_address, self.transport
        ):
            return
        exchange = self.exchange
        if exchange is None:
            if self._closing:
                self._extend_linger()  # and drop the data
                return
            if self._write_paused:
                # The client is not reading its responses, so stop processing its requests.
                self._buffer += data
                self._pause()
                self.limit_buffered()
                return
            if self._must_await_turn:
                # The connection is over a limit, or its last request was refused because of load.
                self._await_turn(self._buffer + data)
                self.limit_buffered()
                return
            if self._buffer:
                buffered = self._buffer
                self._buffer = b""
                received = data
                data = buffered + received
                # Bytes that only lengthen a line cannot complete the head, so skip the parser.
                if (
                    only_extends_line(buffered, received)
                    and len(data) <= self._listener.bounds.head
                ):
                    self._buffer = data
                    self.limit_buffered()
                    return
            else:
                self._is_new = False
                # The request header timeout starts at the first byte.
                self.deadline = self._listener.loop.time() + self._listener.timeouts.head
            self._parse_requests(data)
        elif not exchange.request_done:
            if self._deferred_chunks:
                self._deferred_chunks += data  # stay behind the chunks that are waiting
            else:
                self._process_body(exchange, data)
            self.limit_buffered()
        else:
            self._buffer_pipelined(self._buffer + data)
            self.limit_buffered()

    def eof_received(self) -> bool | None:
        """Handle the end of the client's input, which may cut a request short."""
        # First process deferred and throttled input, to see whether the request is complete.
        while self._deferred_chunks:
            self._process_deferred_chunks()
        if self._must_await_turn:
            self.run_step()
        exchange = self.exchange
        if exchange is not None and not exchange.ended:
            if exchange.is_answered:
                self._handler.end_upload(exchange)
            elif not exchange.request_done:
                # The response may still reach a client that has only closed its sending side.
                self._handler.fail(
                    exchange, Reason.BAD_REQUEST, "the connection ended within the body"
                )
            else:
                # After a complete request, EOF is taken to mean that the client has given up.
                self._client_disconnected(exchange)
        elif self._buffer and not self._closing:
            self._refuse(Reason.BAD_REQUEST, "the connection ended within the head")
        # The transport closes after it has flushed its buffer.
        return None

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the request in progress, and remove the connection from the listener."""
        exchange = self.exchange
        if exchange is not None and not exchange.ended:
            self._handler.run(exchange, self._client_disconnected)
        if self._outflow is not None:
            self._outflow.close()
        self._stop_charging()
        self._listener.throttled.discard(connection_key(self.client_address.peer), self)
        self._listener.remove(self)

    def pause_writing(self) -> None:
        """Stop reading the upstream's response, because the client is not keeping up."""
        self._write_paused = True
        self._count_unread()
        self._listener.overload.sockets.check_overdue_memory()
        exchange = self.exchange
        if exchange is None or exchange.upstream is None:
            return
        # A request without an app goes to the gateway's own API. That response is paused only after
        # its head, which identifies the API caller whose limits apply to it.
        awaits_api_head = not exchange.status and not exchange.app_id
        if not awaits_api_head:
            exchange.pause_response()

    def _count_unread(self) -> None:
        """Update the charge during a write, and make room if the client is over its share."""
        self.count_buffered()
        if self._listener.unread.is_over_share(self):
            # `make_room` may end this request, so it must not run inside the current write.
            self._listener.loop.call_soon(self._listener.unread.make_room, self)

    def _relay_backlog_changed(self) -> None:
        if self._relay is not None and self._relay.up.blocked:  # so the client is paused
            self._listener.overload.sockets.limit_receive_buffer(
                self.client_address, self.transport
            )
        self._count_unread()

    def resume_writing(self) -> None:
        """Continue the response, or the next request, because the client has caught up."""
        self._write_paused = False
        self.count_buffered()
        exchange = self.exchange
        if exchange is None:
            self._process_next()
        else:
            response_started = exchange.status != 0
            if response_started:
                self.await_progress(written=False)
            exchange.resume_response()

    # ---- reading requests ----

    def _parse_requests(self, data: bytes) -> None:
        """Start the requests in `data`, until one has to wait for its response. Buffer the rest.

        No exchange may be in progress, and `_buffer` must be empty, because it is overwritten.
        """
        if self._parsing:
            # A response that finished at once has called us again. Do not recurse.
            self._buffer = data
            return
        self._parsing = True
        try:
            start = 0
            parsed = 0
            while start < len(data):
                start = self._next_request(data, start)
                nothing_to_parse = start < 0
                if nothing_to_parse or self._closing:
                    return
                if self._must_await_turn and start < len(data):
                    self._throttle_pipelined(data[start:])
                    return
                parsed += 1
                if parsed == scheduling.MAX_REQUESTS and start < len(data):
                    # Let other connections run before the remaining pipelined requests.
                    self._pause()
                    self._listener.loop.call_soon(self._process_next)
                elif self.exchange is None and not self._write_paused:
                    continue  # the request was answered at once, so the next one can start
                self._buffer_pipelined(data[start:])
                return
        except Exception as error:
            # Blame the new exchange. The caller may be finishing the previous one.
            if self.exchange is None:
                raise
            self._handler.crashed(self.exchange, error)
        finally:
            self._parsing = False
            exchange = self.exchange
            # Apply the memory limit if the connection holds any bytes, or held some before.
            has_body = exchange is not None and exchange.request.length != 0
            if self._buffer or self.charged or has_body:
                self.limit_buffered()

    def _throttle_pipelined(self, pipelined: bytes) -> None:
        """Handle the requests behind one that was refused because of load."""
        if self._handler.shedding and len(pipelined) > _MAX_PIPELINED_REFUSED:
            # The kernel would go on receiving them, into a buffer that grows with each read.
            self._listener.overload.count_closed()
            reset_on_close(self.transport)
            self.abort()
            discard_buffers(self.transport)
        else:
            self._await_turn(pipelined)

    def _await_turn(self, data: bytes) -> None:
        """Throttle the connection: keep `data`, all its unparsed input, until `run_step`."""
        self._buffer = data
        self._pause()
        self._listener.throttled.add(connection_key(self.client_address.peer), self)

    def run_step(self) -> None:
        """Continue a throttled connection, because its turn has come."""
        if self in self._listener.postponed:
            self._admit()  # sets `_closing` if the new connection still exceeds a limit
        if self._must_await_turn and not self._closing:
            self._must_await_turn = False
            self.deadline = self._listener.loop.time() + self._listener.timeouts.head
            self._process_next()

    def _buffer_pipelined(self, pipelined: bytes) -> None:
        """Buffer the bytes after the current request, and pause reading if there are too many."""
        self._buffer = pipelined
        if len(pipelined) > _MAX_PIPELINED and not self._closing:
            self._pause()

    def _next_request(self, data: bytes, start: int) -> int:
        """Parse the request at `data[start:]`, and pass its exchange to the handler.

        Return the index after the consumed bytes, or -1 if the head is incomplete (and has been
        buffered) or is not valid HTTP/1.
        """
        listener = self._listener
        request_start = start
        if data[start : start + 2] == b"\r\n":
            start += 2  # RFC 9112 2.2: one leading empty line is allowed
        end = data.find(b"\r\n\r\n", start)
        handler = self._handler
        from_peer = self.client_address.peer_connection is not None
        bounds = listener.peer_bounds if from_peer else listener.bounds
        try:
            if end < 0 or end - start > bounds.head:
                # The head is incomplete or too long. This raises if it can never become valid.
                check_partial(data[start:], bounds)
                self._buffer = data[request_start:]
                return -1
            head = data[start:end]
            # The header names select what the parser copies to `request.captured` or drops.
            # They differ because only peers and trusted proxies may report the client.
            if from_peer:
                request = parse_forward(head, handler.trusted_request_names, bounds)
            elif self.client_address.trusted:
                request = parse_request(head, handler.trusted_request_names, bounds)
            else:
                request = parse_request(head, handler.request_names, bounds)
        except MessageRefused as error:
            self._handle_invalid_head(data[request_start:], error)
            return -1
        end += 4  # the empty line that ends the head
        now = listener.loop.time()
        if request.captured and PEER_HELLO in request.captured:
            # Another gateway is opening a peer connection. A valid handshake needs no exchange,
            # and an invalid one is treated as an ordinary request.
            body = self.client_address.accept_peer_handshake(request, listener.timeouts.keepalive)
            if body is not None:
                self._confirm_peer_handshake(body, now)
                return end
        exchange = Exchange(self, request, now, listener.timeouts.response_head)
        self.exchange = exchange
        self._response_chunked = False
        self.deadline = exchange.response_deadline
        length = request.length
        if length == 0:
            exchange.end_request()
        else:
            if length == CHUNKED:
                self._chunk_decoder = ChunkedBody(listener.bounds)
            self._body_left = length
            end = self._buffer_initial_body(exchange, data, end)
            if exchange.ended:
                return end  # the body was malformed, and the request has been rejected
        self._handler.accept(exchange)
        return end

    def _handle_invalid_head(self, data: bytes, error: MessageRefused) -> None:
        """Refuse a head that is not valid HTTP/1, unless it is the start of HTTP/2."""
        if data.startswith(_HTTP2_PREFACE):
            self._switch_to_http2(data)
        elif _HTTP2_PREFACE.startswith(data):
            # This may be the first part of the preface, so wait briefly for the rest.
            listener = self._listener
            self._buffer = data
            self.deadline = min(self.deadline, listener.loop.time() + _HTTP2_PREFACE_TIMEOUT)
            listener.checker.schedule_if_near(self)
        else:
            self._refuse(PARSE_ERROR_REASONS[error.status], error.reason)

    def _confirm_peer_handshake(self, body: bytes, now: float) -> None:
        """Register this connection as a peer's, and answer its handshake with `body`."""
        listener = self._listener
        listener.peer_connections.add(self)
        use_bbr_if_distant(self.transport.get_extra_info("socket"))
        body = body.ljust(PADDED_RESPONSE_BYTES)
        lines = [
            b"Content-Type: text/plain",
            b"Cache-Control: no-store",
            b"Content-Length: %d" % len(body),
        ]
        self.transport.write(_complete_response(200, lines, body))
        self.deadline = now + listener.timeouts.keepalive

    def _switch_to_http2(self, data: bytes) -> None:
        """Switch to HTTP/2, because the connection began with its preface (RFC 9113 3.3)."""
        from smartgw.transport.downstream.http2_server import Http2Connection

        successor = Http2Connection(self._listener, self.client_address)
        self._closing = True  # only this object is done: the socket stays open
        self._stop_charging()
        self._listener.replace(self, successor)
        successor.take_over(self.transport.release(successor), data)

    def _buffer_initial_body(self, exchange: Exchange, data: bytes, start: int) -> int:
        """Store the body bytes that came with the head in the exchange, which has no upstream yet.

        Return the index in `data` after the consumed bytes. A malformed body ends the exchange.
        """
        if self._chunk_decoder is not None:  # the body is chunked
            try:
                payload, end, undecoded = scheduling.feed_chunks(self._chunk_decoder, data, start)
            except MessageRefused as refused:
                exchange.request.keep_alive = False  # the next request's start is unknown
                self._handler.reject(exchange, PARSE_ERROR_REASONS[refused.status], refused.reason)
                return len(data)
            if undecoded:  # there are too many chunks for one event loop iteration
                self._defer_chunks(undecoded)
            if self._chunk_decoder.done:
                self._handler.body_end(exchange, self._chunk_decoder.trailers)
        else:
            payload = data[start : start + self._body_left]
            end = start + len(payload)
            self._body_left -= len(payload)
            if not self._body_left:
                exchange.end_request()
        if payload:
            exchange.received = len(payload)
            exchange.buffer_body(payload)
            if exchange.pending_size > PENDING_LIMIT:
                self._pause()  # leave the rest in the socket until an upstream takes the body
        if not exchange.request_done:
            self.await_body(exchange)
        else:
            self._chunk_decoder = None
        return end

    def _defer_chunks(self, undecoded: bytes) -> None:
        """Leave the rest of a chunked body for the next loop iteration, and pause until then."""
        self._deferred_chunks = undecoded
        self._pause()
        self._listener.loop.call_soon(self._process_deferred_chunks)

    def _process_deferred_chunks(self) -> None:
        """Process the chunks that were put off so that other connections could run."""
        deferred, self._deferred_chunks = self._deferred_chunks, b""
        exchange = self.exchange
        if not deferred or exchange is None or exchange.request_done or exchange.ended:
            return  # they have been processed already, or are no longer needed
        if not self._body_paused:
            self._resume()  # undo the pause of `_defer_chunks`
        self._handler.run(exchange, self._process_body, deferred)
        self.limit_buffered()

    def _process_body(self, exchange: Exchange, data: bytes) -> None:
        """Pass the body bytes in `data` to the handler, and buffer what follows the body."""
        handler = self._handler
        decoder = self._chunk_decoder
        if decoder is not None:  # the body is chunked
            try:
                payload, end, undecoded = scheduling.feed_chunks(decoder, data, 0)
            except MessageRefused as refused:
                exchange.request.keep_alive = False  # the next request's start is unknown
                handler.fail(exchange, PARSE_ERROR_REASONS[refused.status], refused.reason)
                return
            if undecoded:  # there are too many chunks for one event loop iteration
                self._defer_chunks(undecoded)
            done = decoder.done
            trailers = decoder.trailers
        else:  # `_body_left` bytes of the Content-Length are still to come
            payload = slice_of(data, 0, self._body_left)
            self._body_left -= len(payload)
            end = len(payload)
            done = self._body_left == 0
            trailers = []
        if payload:
            handler.body(exchange, payload)
        if done:
            self._chunk_decoder = None
            if end < len(data):
                self._buffer_pipelined(data[end:])
            handler.body_end(exchange, trailers)
            self.await_response(exchange)
        else:
            self.await_body(exchange)

    def _refuse(self, reason: Reason, detail: str) -> None:
        """Respond with an error to a head that is malformed or incomplete, and then close."""
        # An error response needs an exchange, but there is no parsed request to put in it.
        exchange = Exchange(self, placeholder_request(), self._listener.loop.time(), timeout=0.0)
        self.exchange = exchange
        self._handler.reject(exchange, reason, detail)

    def unsent(self) -> int:
        """Return the number of written bytes that the client has not acknowledged."""
        return unsent(self.transport)

    def own_buffered_bytes(self) -> int:
        """Return the bytes that the connection holds in memory, apart from the exchange's body."""
        if self._relay is not None:
            return self._relay.buffered()
        if self._transport_gone:
            return 0  # the transport has closed, or belongs to another protocol
        # Below its high-water mark, the write buffer is too small to be worth counting.
        unwritten = self.transport.get_write_buffer_size() if self._write_paused else 0
        return len(self._buffer) + len(self._deferred_chunks) + unwritten

    def evict(self) -> None:
        if self._relay is None:
            super().evict()
        else:
            self._handler.counters.capacity_rejected[CapacityLimit.CLIENT_BUFFERS] += 1
            self._relay.abort()

    def own_transport(self) -> BufferedWriter | None:
        return self.transport

    def holders(self) -> list[Holder]:
        """Return this connection. A proxy's belongs to the client whose request it carries."""
        relay, exchange = self._relay, self.exchange
        if relay is not None:
            is_backed_up = relay.backed_up
            activity = Activity.STALLED if is_backed_up else Activity.BUSY
        else:
            is_backed_up = self._write_paused or self.paused
            is_unfinished = bool(self._buffer) if exchange is None else not exchange.request_done
            if is_backed_up or is_unfinished:
                activity = Activity.STALLED
            elif exchange is None and not self._closing:
                activity = Activity.IDLE
            else:
                activity = Activity.BUSY  # a lingering client has yet to read its response
        carries_request = exchange is not None or relay is not None or self._write_paused
        is_proxys_own = not carries_request and serves_many_clients(self.client_address)
        network = PROXY_NETWORK if is_proxys_own else self.charged_client()
        # Parsing leaves a second copy of many header values.
        head_bytes = 0 if exchange is None else 2 * head_size(exchange.request)
        size = connection_size(self.charged + head_bytes, is_backed_up=is_backed_up)
        return [Holder(network, activity, size, self._close_for_memory)]

    def _close_for_memory(self) -> None:
        """Close the connection. A request in progress is told how much of it has been sent."""
        exchange = self.exchange
        if exchange is not None and not exchange.ended:
            exchange.request.keep_alive = False
            self._handler.run(exchange, self._handler.evict, CapacityLimit.MEMORY)
            if not self._write_paused:
                return  # it lingers, so that the client can read the response
        elif self._relay is not None:
            self._listener.overload.count_closed()
            self._relay.abort()
            return
        elif not self._closing:
            self._listener.overload.count_closed()
        self.abort()

    def is_write_blocked(self) -> bool:
        return self._write_paused

    def expired(self) -> None:
        """Handle a timeout between requests: send 408 if part of a head has arrived, or abort."""
        if self._closing or not self._buffer:
            self.transport.abort()  # closing has taken too long, or the connection is idle
        else:
            self._refuse(Reason.REQUEST_TIMEOUT, "the head did not arrive in time")

    # ---- called by the exchange ----

    def send_interim(self, head: ResponseHead) -> bool:
        """Send a 1xx response. Return False if the client uses HTTP/1.0, which has none."""
        exchange = self.exchange
        if exchange is None or exchange.request.version == HTTP_10:
            return False
        self.transport.write(
            b"\r\n".join([b"HTTP/1.1 %d%b" % (head.status, head.phrase), *head.lines, b"\r\n"])
        )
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
        """Add the framing and connection headers, and send the head with the first body bytes.

        Args:
            phrase: the reason phrase with a leading space, or empty for the default.
            lines: the header lines, including any Content-Length. The list is modified.
            length: the length of the body, or a negative number if it is unknown.
            done: `payload` is the complete body.
            close: close the connection after this response.
        """
        request = exchange.request
        stops_reading = not exchange.request_done and not self._reads_on(exchange, status)
        if close or stops_reading or self._closing or self._listener.retiring:
            request.keep_alive = False
        if self.client_address.hsts is not None:
            add_hsts(lines, self.client_address.hsts)
        self._response_has_length = length >= 0
        if not self._response_has_length:
            if request.version > HTTP_10:
                self._response_chunked = True
                lines.append(b"Transfer-Encoding: chunked")
                if payload:
                    payload = chunk(payload)
            else:
                # HTTP/1.0 has no chunked encoding, so the body ends when the connection closes.
                request.keep_alive = False
        if not request.keep_alive:
            lines.append(b"Connection: close")
        elif request.version == HTTP_10:
            lines.append(b"Connection: keep-alive")
        header_block = b"\r\n".join(lines)
        phrase = phrase or _PHRASES.get(status, b" ")
        if len(payload) <= JOIN_LIMIT:
            # Copying a small body is cheaper than a second write. `post` sends it by the end of
            # this event loop iteration.
            self.transport.post(
                b"HTTP/1.1 %d%b\r\n%b\r\n\r\n%b" % (status, phrase, header_block, payload)
            )
        else:
            self.transport.write(b"HTTP/1.1 %d%b\r\n%b\r\n\r\n" % (status, phrase, header_block))
            self.transport.write(payload)
        if done:
            self._end(exchange)
        else:
            self.await_progress(written=True)
            if self.charged:
                self.count_buffered()  # the request body may no longer be kept for a retry
            if self._write_paused:
                # The buffer may have filled before this upstream was attached, so pause it now.
                self.pause_writing()

    def _reads_on(self, exchange: Exchange, status: int) -> bool:
        """Return whether another request may follow one that has had an early response.

        After `Connection: close`, curl stops its upload. A peer goes on, and must not queue another
        client's request behind it.
        """
        is_peer = self.client_address.peer_connection is not None
        return not is_peer and exchange.is_uploading and exchange.outlives_response(status)

    def send_body(self, payload: bytes) -> None:
        """Send more of the response body, as a chunk if the response is chunked."""
        self.await_progress(written=True)
        if not self._response_chunked:
            self.transport.write(payload)
        elif len(payload) <= JOIN_LIMIT:
            self.transport.write(chunk(payload))
        else:
            # Frame a large chunk without copying it.
            self.transport.writelines((b"%x\r\n" % len(payload), payload, b"\r\n"))

    def send_end(self, exchange: Exchange, trailers: list[bytes]) -> None:
        if self._response_chunked:
            self.transport.write(last_chunk(trailers))
        self._end(exchange)

    def track_delivery(self) -> Delivery:
        if self._outflow is None:
            self._outflow = Outflow(self.transport)
        return self._outflow.track()

    def _signal_truncation(self) -> None:
        """Make the coming abort a TCP reset, if a normal close would look like the body's end."""
        if not self._response_chunked and not self._response_has_length:
            reset_on_close(self.transport)

    def reset(self) -> None:
        """Abort the connection, so that the client sees that the response is incomplete."""
        self._signal_truncation()
        self._closing = True
        self.exchange = None
        self.transport.abort()

    def upgrade(self, exchange: Exchange, head: ResponseHead, upstream: UpstreamStream) -> None:
        """Send the 101 response, and hand both connections to a relay that copies their bytes.

        `relay.down` becomes the protocol of the client's socket, and `relay.up` the upstream's.
        """
        listener = self._listener
        protocol = exchange.upgrade or b""
        relay = listener.new_relay(self, upstream, exchange)
        self.transport.write(switch_head(head, protocol))
        upstream_transport, from_upstream = upstream.take_over(relay.up)
        relay.join(self.transport.release(relay.down), upstream_transport)
        from_client, self._buffer = self._buffer, b""
        # This call caches the address to charge. Behind a proxy, only the exchange knows it.
        self.charged_client()
        self.exchange = None
        self._closing = True
        self._stop_charging()
        self._relay = relay
        relay.on_backlog_changed = self._relay_backlog_changed
        # Resume first, because writing the early data may pause reading again.
        self._resume()
        if self._write_paused:
            relay.down.pause_writing()  # the transport does not repeat this for a new protocol
        # Either side may already have sent bytes of the new protocol.
        if from_upstream:
            relay.up.data_received(from_upstream)
        if from_client:
            relay.down.data_received(from_client)

    @property
    def pipelined(self) -> bytes:
        """The bytes that the client has sent after its current request."""
        return self._buffer

    def hand_off(
        self, protocol: asyncio.Protocol, upgrade: bytes, headers: bytes
    ) -> asyncio.Transport:
        """Respond with 101 and pass the transport to `protocol`.

        The connection then no longer counts as a client connection. `headers` holds additional
        header lines, each with its line ending.
        """
        self.transport.write(
            b"HTTP/1.1 101 Switching Protocols\r\n"
            b"Connection: Upgrade\r\nUpgrade: %b\r\n%b\r\n" % (upgrade, headers)
        )
        self.exchange = None
        self._closing = True
        self._stop_charging()
        self._resume()  # the new protocol expects a transport that is reading
        self._listener.remove(self)
        transport = self.transport.release(protocol)
        tls: object = transport
        if isinstance(tls, TlsTransport):
            tls.is_tunnel = True
        return transport

    def _stop_charging(self) -> None:
        """End the memory charge for good, because the transport closed or changed protocol."""
        self._transport_gone = True
        if self.charged:
            self.release_buffered()

    def pause_reading(self) -> None:
        """Stop reading the request body, because its receiver is not keeping up."""
        self.count_buffered()
        exchange = self.exchange
        if exchange is not None and not exchange.request_done:
            self._body_paused = True
            self._pause()

    def resume_reading(self) -> None:
        """Resume reading the request body, because its receiver has caught up."""
        self.count_buffered()
        if not self.paused:
            return
        if self.exchange is not None and self.exchange.request_done:
            return  # this pause holds back pipelined requests, not a body
        self._body_paused = False
        if not self._deferred_chunks:  # otherwise, reading resumes when they are processed
            self._resume()
        if self.exchange is not None:
            self.await_body(self.exchange)

    # ---- the end of an exchange, and of the connection ----

    def _end(self, exchange: Exchange) -> None:
        """Handle the end of the response, which usually ends the exchange."""
        if exchange.is_uploading:
            self.await_upload(exchange)
            if not self._response_chunked and not self._response_has_length:
                self.transport.write_eof()  # nothing else ends such a response
        elif exchange.request_done or not self.skip_upload(exchange):
            self.end_upload(exchange)

    def skip_upload(self, exchange: Exchange) -> bool:
        if not exchange.request.keep_alive:
            return False
        # The response has promised to keep the connection, so the next request may be on its way.
        self.await_upload(exchange)
        self.resume_reading()
        return True

    def end_upload(self, exchange: Exchange) -> None:
        """Continue with the next request, or close the connection."""
        self.exchange = None
        self._chunk_decoder = None
        self._deferred_chunks = b""
        if self.charged:
            self.count_buffered()  # the exchange's body no longer counts
        listener = self._listener
        if exchange.upgrade is not None and self._buffer:
            # Bytes after a rejected upgrade request are in the new protocol, and must not be
            # parsed.
            exchange.request.keep_alive = False
        if exchange.request.keep_alive and exchange.request_done:
            self.deadline = listener.loop.time() + listener.timeouts.keepalive
            self._must_await_turn = slows_connection(exchange)
            self._process_next()
            return
        # This was the last response. Close now, or linger if the client may still be sending.
        self._closing = True
        had_unparsed_input = bool(self._buffer)
        self._buffer = b""
        if had_unparsed_input:
            self.count_buffered()
        now = listener.loop.time()
        self.deadline = now + listener.timeouts.response_body  # the time to read the response
        client_is_done = (
            exchange.request_done
            and not had_unparsed_input
            and exchange.reason not in _REASONS_WITH_UNREAD_DATA
        )
        if client_is_done:
            self._linger_end = self.deadline  # unexpected input cannot extend the deadline
            # Close at the end of this event loop iteration, when its writes are flushed.
            self._handler.flush_queue.call_before_flush(self.transport.close)
            return
        # Closing with unread input causes a TCP reset, which may discard the response. So close
        # only the sending side, and drop input until the client stops or `_linger_end` is reached.
        self.deadline = now + listener.timeouts.linger
        self._linger_end = now + _LINGER_ROUNDS * listener.timeouts.linger
        if self.paused:
            self._resume()
        self.transport.write_eof()

    def _process_next(self) -> None:
        """Process the next request, unless the client has stopped reading its responses."""
        if self._write_paused or self._closing or self.exchange is not None:
            return
        if self._must_await_turn and self._buffer:
            self._throttle_pipelined(self._buffer)
            return
        if self.paused:
            self._resume()
        # If `_parse_requests` is further up the stack, its loop continues with the next request.
        if self._buffer and not self._parsing:
            data, self._buffer = self._buffer, b""
            self._parse_requests(data)

    def _extend_linger(self) -> None:
        """Keep a closing connection open a little longer, because its client is still sending."""
        now = self._listener.loop.time()
        self.deadline = min(now + self._listener.timeouts.linger, self._linger_end)

    def cancel_if_disconnected(self) -> None:
        if self.exchange is not None and has_hung_up(self.transport):
            self._client_disconnected(self.exchange)

    def _client_disconnected(self, exchange: Exchange) -> None:
        """Cancel the exchange of a client that has gone, and abort the connection."""
        self._closing = True
        self.exchange = None
        self._handler.downstream_lost(exchange)
        if not self.transport.is_closing():
            self.transport.abort()

    def abort(self) -> None:
        """Abort the connection and its exchange."""
        if self.exchange is not None or self.transport.get_write_buffer_size():
            self._signal_truncation()  # a response is being cut short
        self.transport.abort()

    def exchanges(self) -> list[Exchange]:
        """Return the request in progress, if there is one."""
        return [] if self.exchange is None else [self.exchange]

    def close_idle(self) -> None:
        """Close the connection now, or after a request that has begun to arrive is answered."""
        if self.exchange is not None:
            # A response that began before the drain did not announce `Connection: close`.
            self.exchange.request.keep_alive = False
        elif self._buffer or self._closing or has_unread(self.transport):
            return  # a request is arriving, or the connection is already closing
        elif self._is_new:
            # Clients retry only on a reused connection, so let the first request arrive.
            self.deadline = min(self.deadline, self._listener.loop.time() + _FIRST_REQUEST_SECONDS)
        else:
            self._closing = True
            self.transport.close()

    def _pause(self) -> None:
        if not self.paused and not self.transport.is_closing():
            self.paused = True
            self.transport.pause_reading()

    def _resume(self) -> None:
        """Resume reading from the socket, whatever the reason for the pause was."""
        self.paused = False
        self._body_paused = False
        if not self.transport.is_closing():
            self.transport.resume_reading()


_REASONS_WITH_UNREAD_DATA = frozenset(
    reason for reason, answer in ERROR_SPECS.items() if answer.close
)
"""Error reasons after which the client may still be sending data."""


def _complete_response(status: int, lines: list[bytes], body: bytes) -> bytes:
    """Return a complete response that is not part of an exchange."""
    head = b"\r\n".join([b"HTTP/1.1 %d%b" % (status, _PHRASES[status]), *lines])
    return b"%b\r\n\r\n%b" % (head, body)
