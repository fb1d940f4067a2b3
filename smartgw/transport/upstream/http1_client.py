"""One HTTP/1.1 connection to a host. The host proves its key first, then receives requests."""

import asyncio
import select
from abc import ABC, abstractmethod
from collections.abc import Callable
from enum import Enum, auto
from typing import Final, Protocol, cast

from smartgw.base.errors import Reason
from smartgw.routing.clusters.forward_status import closes_peer_connection
from smartgw.transport import headers, scheduling
from smartgw.transport.exchange import PENDING_LIMIT, SAFE_METHODS, Exchange, UpstreamStream
from smartgw.transport.exchange_handler import ResponseHandler
from smartgw.transport.sockets import unsent
from smartgw.transport.timeouts import NEVER, DeadlineChecker
from smartgw.transport.upstream.progress import ProgressWatch
from smartgw_hosts.http.chunked import ChunkedBody, chunk, last_chunk
from smartgw_hosts.http.connection_auth import authenticates_connection
from smartgw_hosts.http.early_responses import abort_if_stalled
from smartgw_hosts.http.heads import (
    CHUNKED,
    UNTIL_CLOSE,
    HeaderClassifier,
    HeadLimits,
    MessageRefused,
    RequestHead,
    ResponseHead,
    is_valid_prefix,
    only_extends_line,
    parse_response,
)
from smartgw_hosts.http.writer import JOIN_LIMIT, BufferedWriter, unread
from smartgw_hosts.protocol.challenge import MAX_CHALLENGE_BYTES, Proof, Verdict

# A connection used this recently is not checked for liveness, except before a write. Hosts keep
# idle connections open for at least a second, and a closed connection is noticed before the flush.
_FRESH_SECONDS: Final = 0.5
# No legitimate app sends more interim responses than this.
MAX_INTERIM: Final = 64
_MAX_HANDSHAKE_BYTES = 8_192
"""Maximum size of the response that proves the other side's key."""


NO_KEEPALIVE = "the host closes the connection after each response; run the sidecar in front of it"
"""The error for a host that closes its verified connections."""


class State(Enum):
    """The current state of a connection."""

    PROVING = auto()
    IDLE = auto()
    BUSY = auto()
    UPLOADING = auto()  # the response is complete, and the request is not
    CLOSED = auto()


# Looking up a module-level name is three times faster than looking up an enum member.
_PROVING: Final[State] = State.PROVING
_IDLE: Final[State] = State.IDLE
_BUSY: Final[State] = State.BUSY
_UPLOADING: Final[State] = State.UPLOADING
_CLOSED: Final[State] = State.CLOSED


class KeyHandshake(Protocol):
    """The first request on a new connection, whose response proves the other side's key."""

    def build_request(self, transport: asyncio.Transport) -> bytes | Verdict:
        """Return the request to send, or a verdict that explains why it must not be sent."""

    def verify(self, status: int, body: bytes) -> Verdict:
        """Verify the response and return the verdict. Never raises."""


class ForwardSigner(ABC):
    """Creates the request heads for a peer gateway, each with a forward token."""

    __slots__ = ()

    @abstractmethod
    def head(self, exchange: Exchange, request: RequestHead) -> bytes:
        """Serialize the request head, including the final empty line."""


class ConnectionOwner(ABC):
    """Receives the events of a connection. Implemented by the pool that holds it."""

    __slots__ = ()

    @abstractmethod
    def release(self, connection: UpstreamConnection) -> None:
        """Take back a connection after its exchange."""

    @abstractmethod
    def unanswered(self, connection: UpstreamConnection, now: float) -> float:
        """Health-check a host that is slow to respond. Return the time of the next check."""

    @abstractmethod
    def lost(self, connection: UpstreamConnection) -> None:
        """Remove a closed connection."""

    @abstractmethod
    def failed_first_exchange(self, connection: UpstreamConnection) -> None:
        """Handle a connection that closed during its first exchange."""

    @abstractmethod
    def became_long_lived(self, connection: UpstreamConnection) -> None:
        """Handle a connection that now carries a WebSocket, or a response that stays open."""

    @abstractmethod
    def count_relay(self, change: int) -> None:
        """Add `change` to the number of open relays: 1 when a relay starts, -1 when it ends."""


class HandshakeResponse:
    """Buffers the response to a `KeyHandshake`."""

    __slots__ = ("_bounds", "_buffer", "_end", "_names")

    def __init__(self, names: HeaderClassifier, bounds: HeadLimits) -> None:
        self._names = names
        self._bounds = bounds
        self._buffer = b""
        self._end = 0

    def feed(self, data: bytes) -> tuple[ResponseHead, bytes, bytes] | None:
        """Return the head, the body and the following bytes, or None if the response is incomplete.

        Raises MessageRefused.
        """
        previous_size = len(self._buffer)
        self._buffer = data = self._buffer + data
        if len(data) > _MAX_HANDSHAKE_BYTES:
            raise MessageRefused(502, "the response to the challenge is too large")
        # Parse again only if the result can have changed: the body is complete, or there is an
        # empty line, which ends a head or the last chunk.
        if len(data) < self._end:
            return None
        if not self._end and b"\r\n\r\n" not in data[max(0, previous_size - 3) :]:
            return None
        start = data.find(b"\r\n\r\n") + 4
        head = parse_response(data[: start - 4], self._names, self._bounds, b"POST")
        if head.length == CHUNKED:
            chunks = ChunkedBody(self._bounds)
            body, end = chunks.feed(data, start)
            if not chunks.done:
                return None
        elif head.length == UNTIL_CLOSE or head.length > MAX_CHALLENGE_BYTES:
            raise MessageRefused(
                502, "the response to the challenge has no Content-Length, or is too large"
            )
        else:
            self._end = end = start + head.length
            body = data[start:end]
            if len(data) < end:
                return None
        return head, body, data[end:]


class UpstreamConnection(UpstreamStream, asyncio.Protocol):
    """A connection to a host, or to a peer gateway if it has a `signer`.

    No request is sent before the other side is verified. `idle_timeout` is the number of seconds
    that the connection may stay idle.
    """

    __slots__ = (
        "_body",
        "_buffer",
        "_deferred",
        "_encrypted",
        "_fd",
        "_handshake_response",
        "_interim",
        "_left",
        "_method",
        "_on_lost",
        "_on_proof",
        "_poll",
        "_private",
        "_served",
        "_upgraded",
        "_verified",
        "bounds",
        "checker",
        "deadline",
        "exchange",
        "handler",
        "handshake",
        "head",
        "idle_since",
        "idle_timeout",
        "loop",
        "names",
        "owner",
        "paused",
        "signer",
        "state",
        "token_line",
        "transport",
        "watch",
    )

    transport: BufferedWriter

    def __init__(
        self,
        handler: ResponseHandler,
        loop: asyncio.AbstractEventLoop,
        checker: DeadlineChecker,
        bounds: HeadLimits,
        names: HeaderClassifier,
        handshake: KeyHandshake | None,
        on_proof: Callable[[UpstreamConnection, Verdict], None],
        on_lost: Callable[[], None],
        signer: ForwardSigner | None = None,
    ) -> None:
        """`names` classifies response headers. `on_lost` is called when the connection closes."""
        self.handler = handler
        self.names = names
        self._on_lost = on_lost
        self.loop = loop
        self.checker = checker
        self.bounds = bounds
        self.handshake = handshake
        self.signer = signer
        self.token_line = b""
        self._on_proof: Callable[[UpstreamConnection, Verdict], None] | None = on_proof
        self._handshake_response: HandshakeResponse | None = None
        self.owner: ConnectionOwner | None = None
        self.exchange: Exchange | None = None
        self.state = _PROVING
        self.deadline = NEVER
        self.idle_since = 0.0
        self.idle_timeout = 0.0
        self.head: ResponseHead | None = None
        self._body: ChunkedBody | None = None
        self._interim = 0
        self._deferred = b""
        self._left = 0
        self._method = b"POST"
        self._private = False  # the app may have authenticated this connection for one client
        self._buffer = b""
        self._poll: select.poll | None = None
        self._fd = -1
        self._encrypted = False
        self.paused = False
        # Only a host that has proven its key may mark a response as coming from the sidecar.
        self._verified = handshake is not None
        self._served = False
        self.watch: ProgressWatch | None = None  # set while the response to a read is overdue
        self._upgraded: str | None = None

    @property
    def app_id(self) -> str | None:
        return self._upgraded if self.exchange is None else self.exchange.app_id

    # ---- asyncio.Protocol ----

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        plain = cast("asyncio.Transport", transport)
        self.transport = BufferedWriter(plain, self.handler.flush_queue)
        self.handler.counters.upstream_connections += 1
        self.handler.counters.upstream_connections_total += 1
        self._fd = self.transport.get_extra_info("socket").fileno()
        self._encrypted = self.transport.get_extra_info("ssl_object") is not None
        if self.handshake is None:
            self._finish_handshake(Verdict(Proof.OK))
            return
        request_bytes = self.handshake.build_request(plain)
        if isinstance(request_bytes, Verdict):
            self._finish_handshake(request_bytes)
        else:
            self.transport.write(request_bytes)

    def data_received(self, data: bytes) -> None:
        exchange = self.exchange
        if exchange is not None:
            try:
                if self.head is None:
                    if self.transport.has_posted:
                        # The request has not been sent yet, so this cannot be its response.
                        self._lost_in_exchange(exchange)
                    else:
                        self._process_head(data)
                elif self._deferred:
                    self._deferred += data
                elif self.state is not _UPLOADING:
                    self._process_body(data, 0)
            except Exception as error:
                self._crashed(exchange, error)
        elif self.state is _PROVING:
            self._process_handshake(data)
        else:
            # Unsolicited data must not be mistaken for the response to the next request.
            self.close()

    def _crashed(self, exchange: Exchange, error: Exception) -> None:
        """End an exchange after an internal error, and reset the connection if it is still busy."""
        self.handler.crashed(exchange, error)
        if self.exchange is None and self.state is _BUSY:
            self.reset()

    def eof_received(self) -> bool | None:
        while self._deferred:
            self._process_deferred()
        exchange = self.exchange
        if self.state is _PROVING:
            self._finish_handshake(
                Verdict(
                    Proof.UNREACHABLE, "the connection was closed before the challenge was answered"
                )
            )
        elif exchange is None:
            self.close()
        elif self.state is _UPLOADING:
            pass  # the host may have closed only its sending side, or else the next write fails
        elif self.head is not None and self._left == UNTIL_CLOSE:
            self._complete(exchange, self.head, False)
            self.handler.run(exchange, self.handler.reply_end, [])
        else:
            self.handler.run(exchange, self._lost_in_exchange)
        return self.state is _UPLOADING

    def connection_lost(self, exc: Exception | None) -> None:
        self.handler.counters.upstream_connections -= 1
        self.checker.discard(self)
        exchange = self.exchange
        if self.state is _PROVING:
            self._finish_handshake(
                Verdict(
                    Proof.UNREACHABLE, "the connection was reset before the challenge was answered"
                )
            )
        elif exchange is not None:
            if self.head is None and not self._encrypted:
                # An early response may still be in the socket after a failed write (RFC 9112 9.5).
                if data := unread(self._fd):
                    self.data_received(data)
                exchange = self.exchange
            if exchange is not None:
                self.handler.run(exchange, self._lost_in_exchange)
        self.state = _CLOSED
        if self.owner is not None:
            self.owner.lost(self)
        self._on_lost()

    def pause_writing(self) -> None:
        if self.exchange is not None:
            self.exchange.pause_request()

    def resume_writing(self) -> None:
        if self.exchange is not None:
            self.exchange.resume_request()

    # ---- proof ----

    def _process_handshake(self, data: bytes) -> None:
        assert self.handshake is not None
        if self._handshake_response is None:
            self._handshake_response = HandshakeResponse(self.names, self.bounds)
        try:
            response = self._handshake_response.feed(data)
        except MessageRefused as error:
            self._finish_handshake(Verdict(Proof.BAD_ANSWER, error.reason))
            return
        if response is None:
            return
        head, body, rest = response
        verdict = self.handshake.verify(head.status, body)
        if verdict.ok and not head.keep_alive:
            verdict = Verdict(Proof.NO_KEEPALIVE, NO_KEEPALIVE)
        elif verdict.ok and rest:
            verdict = Verdict(
                Proof.BAD_ANSWER, "unexpected data after the response to the challenge"
            )
        self._finish_handshake(verdict)

    def _finish_handshake(self, verdict: Verdict) -> None:
        on_proof, self._on_proof = self._on_proof, None
        if on_proof is None:
            return
        self.handshake = self._handshake_response = None
        if verdict.ok:
            self.token_line = verdict.token_line
            self.state = _IDLE
            self.idle_since = self.loop.time()
        else:
            self.state = _CLOSED
            self.transport.abort()
        on_proof(self, verdict)

    # ---- sending a request ----

    def alive(self, method: bytes, now: float) -> bool:
        """Return whether an idle connection can carry another request.

        The host may have closed it, with the FIN still unread. For a request that cannot be
        retried, the socket is polled first.
        """
        if self.state is not _IDLE or self.transport.is_closing():
            return False
        if now - self.idle_since < _FRESH_SECONDS and method in SAFE_METHODS:
            return True
        if self._poll is None:
            self._poll = select.poll()
            # TLS messages such as session tickets make the socket readable without closing it.
            readable = 0 if self._encrypted else select.POLLIN
            self._poll.register(self._fd, select.POLLRDHUP | readable)
        if self._poll.poll(0):
            self.close()
            return False
        return True

    @property
    def unanswered(self) -> Exchange | None:
        return None if self.state is not _BUSY or self.head is not None else self.exchange

    def send_request(
        self, exchange: Exchange, request: RequestHead, pending: list[bytes] | None
    ) -> None:
        self.state = _BUSY
        self.deadline = self.loop.time() + self.checker.probe_after
        self.exchange = exchange
        self._interim = 0
        self._method = exchange.request.method
        signer = self.signer
        if signer is None:
            identity_lines, upgrade = exchange.identity_lines(request), exchange.upgrade
            if self.token_line:
                identity_lines = [*identity_lines, self.token_line]
            head = headers.upstream_head(request, identity_lines, exchange.request_id, upgrade)
            # Plugins can add a credential that the parser has not seen.
            if headers.CREDENTIAL in request.captured or exchange.routed is not None:
                self._private = authenticates_connection(head)
        else:
            head = signer.head(exchange, request)
        if not pending:
            if exchange.request_done and request.length == CHUNKED:
                head += last_chunk(exchange.trailers)
            if self._method in SAFE_METHODS:
                self.transport.post(head)
            else:
                # The socket was just checked for liveness, so send the write without delay.
                self.transport.write(head)
            return
        if len(pending) > 1 and sum(map(len, pending)) > PENDING_LIMIT:
            self._write_buffered(exchange, request, head, pending)
            return
        payload = pending[0] if len(pending) == 1 else b"".join(pending)
        if request.length == CHUNKED:
            payload = chunk(payload)
            if exchange.request_done:
                payload += last_chunk(exchange.trailers)
        if len(payload) <= JOIN_LIMIT:
            self.transport.write(head + payload)
        else:
            self.transport.write(head)
            self.transport.write(payload)

    def _write_buffered(
        self, exchange: Exchange, request: RequestHead, head: bytes, parts: list[bytes]
    ) -> None:
        """Write a large buffered body without copying it."""
        if request.length == CHUNKED:
            parts = [chunk(part) for part in parts if part]
            if exchange.request_done:
                parts.append(last_chunk(exchange.trailers))
        self.transport.writelines((head, *parts))

    def send_body(self, payload: bytes) -> None:
        exchange = self.exchange
        if exchange is not None and payload:
            self.transport.write(chunk(payload) if exchange.request.length == CHUNKED else payload)

    def send_end(self, trailers: list[bytes]) -> None:
        exchange = self.exchange
        if exchange is not None and exchange.request.length == CHUNKED:
            self.transport.write(last_chunk(trailers))
        if self.state is _UPLOADING:
            self._detach()
            self._close_when_sent()

    def pause_reading(self) -> None:
        if not self.transport.is_closing():
            self.paused = True
            self.transport.pause_reading()

    def resume_reading(self) -> None:
        if not self.transport.is_closing():
            self.paused = False
            self.transport.resume_reading()

    def unsent(self) -> int:
        return unsent(self.transport)

    def buffered(self) -> int:
        return self.transport.get_write_buffer_size()

    def reset(self) -> None:
        """Abort the connection, so that the host does not treat a partial request as complete."""
        self.exchange = None
        self.head = None
        self._deferred = b""
        self.state = _CLOSED
        self.transport.abort()

    def close(self) -> None:
        """Close an idle connection."""
        self.state = _CLOSED
        self.transport.close()

    def abort_all(self) -> None:
        exchange = self.exchange
        if exchange is not None:
            detail = "the host is no longer trusted"
            self.handler.run(exchange, self.handler.upstream_failed, Reason.UPSTREAM_RESET, detail)
        else:
            self.reset()

    def expire(self, now: float) -> None:
        """Close an idle connection, or health-check a host that is slow to respond.

        A response that has started and is still open by now counts as a long-lived stream.
        """
        self.deadline = NEVER
        if self.state is _IDLE:
            self.close()
        elif self.unanswered is not None and self.owner is not None:
            self.deadline = self.owner.unanswered(self, now)
            self.checker.schedule_if_near(self)
        elif self.state is _BUSY and self.head is not None and self.owner is not None:
            self.owner.became_long_lived(self)

    # ---- reading a response ----

    def _process_head(self, data: bytes) -> None:
        exchange = self.exchange
        if self._buffer:
            buffered, self._buffer = self._buffer, b""
            data, received = buffered + data, data
            if only_extends_line(buffered, received) and len(data) <= self.bounds.head:
                self._buffer = data
                return
        start = 0
        while exchange is not None:
            end = data.find(b"\r\n\r\n", start)
            if end < 0:
                partial = data[start:] if start else data
                if len(partial) > self.bounds.head + 3:
                    self._reject_response(exchange, "the response headers are too large")
                elif not is_valid_prefix(partial):
                    self._reject_response(exchange, "a response header line does not end with CRLF")
                elif partial.count(b"\r\n") > self.bounds.fields + 1:
                    self._reject_response(exchange, "the response has too many headers")
                else:
                    self._buffer = partial
                return
            try:
                head = parse_response(data[start:end], self.names, self.bounds, self._method)
            except MessageRefused as error:
                self._reject_response(exchange, error.reason)
                return
            if head.captured and not self._verified:
                head.captured.pop(headers.ANSWER, None)
            end += 4
            if self.watch is not None:
                self.watch.stop()
                self.watch = None
            if head.status >= 200:
                self._process_response(exchange, head, data, end)
                return
            if head.status == 101:
                self._buffer = data[end:]
                self.handler.switch(exchange, head, self)
                return
            self._interim += 1
            if self._interim > MAX_INTERIM:
                self._reject_response(exchange, f"more than {MAX_INTERIM} interim responses")
                return
            self.handler.interim(exchange, head)
            exchange = self.exchange
            start = end
            if start == len(data):
                return

    def _process_response(
        self, exchange: Exchange, head: ResponseHead, data: bytes, start: int
    ) -> None:
        length = head.length
        if head.captured and closes_peer_connection(head.captured.get(headers.ANSWER, b"")):
            head.keep_alive = False
        if length < 0 and self.owner is not None and headers.is_event_stream(head):
            self.owner.became_long_lived(self)
        if length >= 0:
            left = length - (len(data) - start)
            if left <= 0:
                # The response is complete. Release the connection before replying, so that a
                # pipelined request can reuse it.
                reusable = head.keep_alive and left == 0
                payload = data[start : start + length] if length else b""
                self._complete(exchange, head, reusable)
                self.handler.reply(exchange, head, payload, True)
                return
            self._left = left
            self.head = head
            self.handler.reply(exchange, head, data[start:], False)
        elif length == CHUNKED:
            self.head = head
            self._left = CHUNKED
            self._body = ChunkedBody(self.bounds)
            self.handler.reply(exchange, head, b"", False)
            if start < len(data) and self.exchange is exchange:
                self._process_body(data, start)
        else:
            self.head = head
            self._left = UNTIL_CLOSE
            self.handler.reply(exchange, head, data[start:], False)

    def _process_body(self, data: bytes, start: int) -> None:
        exchange = self.exchange
        head = self.head
        if exchange is None or head is None:
            return
        body = self._body
        if body is not None:
            try:
                payload, end, deferred = scheduling.feed_chunks(body, data, start)
            except MessageRefused as error:
                self._reject_response(exchange, error.reason)
                return
            if deferred:
                self._deferred = deferred
                self.transport.pause_reading()
                self.loop.call_soon(self._process_deferred)
            if payload:
                self.handler.reply_body(exchange, payload)
            if body.done and self.exchange is exchange:
                self._complete(exchange, head, head.keep_alive and end == len(data))
                self.handler.reply_end(exchange, body.trailers, head.nominated)
        elif self._left >= 0:
            left = self._left - len(data)
            self._left = left
            if left > 0:
                self.handler.reply_body(exchange, data)
            else:
                self._complete(exchange, head, head.keep_alive and left == 0)
                self.handler.reply_body(exchange, data[:left] if left else data)
                self.handler.reply_end(exchange, [])
        else:
            self.handler.reply_body(exchange, data)

    def _process_deferred(self) -> None:
        """Process the chunks that were deferred to this event loop iteration."""
        deferred, self._deferred = self._deferred, b""
        if deferred and self.exchange is not None and self.head is not None:
            if not self.paused:
                self.resume_reading()
            self.data_received(deferred)

    def _complete(self, exchange: Exchange, head: ResponseHead, reusable: bool) -> None:
        """Handle the end of the response: reuse or close the connection, or go on sending."""
        self._served = True
        if not exchange.request_done or self.transport.get_write_buffer_size():
            self._complete_early(exchange, head)
            return
        self._detach()
        if self._private:
            self.close()
        elif reusable and self.owner is not None and not self.transport.is_closing():
            self.state = _IDLE
            self.idle_since = self.loop.time()
            if self.paused:
                self.resume_reading()
            self.owner.release(self)
        else:
            self.close()

    def _complete_early(self, exchange: Exchange, head: ResponseHead) -> None:
        """Send or discard the rest of an answered request.

        The connection is never reused, because nothing shows that the host has read the body.
        """
        if self.transport.is_closing() or not exchange.outlives_response(head.status):
            self._detach()
            self.reset()
        elif exchange.request_done:
            self._detach()
            self._close_when_sent()
        else:
            self.head = head
            self.state = _UPLOADING

    def _close_when_sent(self) -> None:
        self.close()
        abort_if_stalled(self.loop, self.unsent, self.reset)
        self.handler.track_unsent(self)

    def _detach(self) -> None:
        exchange = self.exchange
        if exchange is not None:
            exchange.upstream = None
        self.exchange = None
        self.head = None
        self._body = None
        self._deferred = b""

    def _reject_response(self, exchange: Exchange, detail: str) -> None:
        self.handler.upstream_failed(exchange, Reason.UPSTREAM_MALFORMED, detail)

    def _lost_in_exchange(self, exchange: Exchange) -> None:
        if self.state is _UPLOADING:
            self.handler.upload_refused(exchange)
            return
        if not self._served and self.owner is not None:
            # The host closed the verified connection at its first request, or has crashed.
            self.owner.failed_first_exchange(self)
        if self.signer is None and self.transport.withdraw():
            self.handler.retry_unprocessed(
                exchange
            )  # the connection closed before the flush, so nothing was sent
            return
        detail = (
            "the connection was closed during the response" if self.head or self._buffer else ""
        )
        self.handler.upstream_failed(exchange, Reason.UPSTREAM_RESET, detail)

    # ---- after a 101 ----

    def take_over(self, protocol: asyncio.Protocol) -> tuple[asyncio.Transport, bytes]:
        """Pass the transport to a relay. Return the bytes that followed the 101 response."""
        leftover, self._buffer = self._buffer, b""
        if self.owner is not None:
            self.owner.count_relay(1)
            self.owner.became_long_lived(self)
        self._upgraded = self.app_id
        self._detach()
        return self.hand_over(protocol), leftover

    def hand_over(self, protocol: asyncio.Protocol) -> asyncio.Transport:
        """Pass the transport to another protocol.

        The pool still tracks this connection, and may abort it, until `transport_closed` is called.
        """
        self.checker.discard(self)
        self.state = _CLOSED
        return self.transport.release(protocol)

    def transport_closed(self) -> None:
        """Leave the pool, because the transport that was handed over has closed."""
        self.handler.counters.upstream_connections -= 1
        if self.owner is not None:
            if self._upgraded is not None:
                self.owner.count_relay(-1)
            self.owner.lost(self)
        self._on_lost()
