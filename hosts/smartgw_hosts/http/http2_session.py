"""An HTTP/2 connection: the shared session, and its client and server sides (RFC 9113).

The library keeps the protocol state and encodes frames. This module decides when to write, when to
open the flow control windows, and which floods end the connection.

Both sides pass the received frames on to their streams.
"""

import asyncio
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol, cast

from smartgw_hosts.http import http2_library
from smartgw_hosts.http.buffer_budget import TIGHT_STREAM_BYTES, BufferBudget, BufferingStream
from smartgw_hosts.http.early_responses import abort_if_stalled
from smartgw_hosts.http.heads import HeadLimits
from smartgw_hosts.http.http2_library import (
    ConnectionClosed,
    DataReceived,
    GoAwayReceived,
    InformationalResponseReceived,
    PingAcknowledged,
    PingReceived,
    RequestReceived,
    ResponseReceived,
    SettingsReceived,
    StreamClosed,
    TrailersReceived,
    WindowUpdated,
)
from smartgw_hosts.http.http2_scheduler import MIN_SEND_BYTES, BodyScheduler, end_stream
from smartgw_hosts.http.writer import JOIN_LIMIT, UNBUFFERED, BufferedWriter, FlushQueue
from smartgw_hosts.system import limit_unsent, watch_until_writable
from smartgw_hosts.token_bucket import TokenBucket

# Buffered body bytes at which the sender is paused and resumed.
_HIGH_WATER_BYTES: Final = 262_144
_LOW_WATER_BYTES: Final = 65_536
_CONNECTION_HIGH_WATER_BYTES: Final = 1_048_576
"""Total buffered bytes above which a stalled stream is paused at `_LOW_WATER_BYTES`."""
_WRITE_BATCH_BYTES: Final = 131_072
"""Bytes written between checks for back-pressure."""
_FRAME_HEADER_BYTES: Final = 9
"""Size of a frame's header, which starts with three bytes of payload length (RFC 9113 4.1)."""
_READ_BATCH_BYTES: Final = _FRAME_HEADER_BYTES + 16_384
"""Bytes received between checks for a flood. This is the size of the largest frame."""
_MAX_SCANNED_FRAMES: Final = 16
_CONTROL_RATE, _CONTROL_BURST = 33, 1_000
"""Rate limit for PING, SETTINGS and similar frames. A few per minute is normal."""
_UNLIMITED: Final = 1 << 62
# WINDOW_UPDATE frames allowed per message part and per KiB sent, and the maximum accumulated
# credit.
_WINDOW_UPDATES_PER_PART: Final = 4
_MAX_WINDOW_UPDATE_CREDIT: Final = 16_384
PING_COST: Final = 2
"""Credit that a PING consumes. gRPC sends a PING per message to estimate the bandwidth-delay
product.
"""
NO_ERROR, INTERNAL_ERROR, REFUSED_STREAM, CANCEL, ENHANCE_YOUR_CALM = 0, 2, 7, 8, 11


class SessionStream(Protocol):
    """The interface that a session needs from its streams.

    Attributes:
        held: bytes received while paused and not yet acknowledged.
        paused: whether the stream's receiver has stopped accepting data.
    """

    number: int
    held: int
    paused: bool

    def block(self, blocked: bool) -> None:
        """Pause or resume the sender when the peer's window fills up or reopens."""

    def pause_reading(self) -> None:
        """Stop accepting data."""

    def resume_reading(self) -> None:
        """Accept data again."""

    def reset(self) -> None:
        """Abort the stream so that the peer does not treat it as complete."""


class Http2Session(asyncio.Protocol):
    """An HTTP/2 connection. Subclasses handle client-side or server-side events."""

    __slots__ = (
        "_blocked",
        "_close_reason_known",
        "_closing",
        "_control",
        "_draining",
        "_end_watch",
        "_flushing",
        "_frame_bytes_left",
        "_h2",
        "_pending_resets",
        "_scheduler",
        "_transport_full",
        "_unchecked_bytes",
        "_unread_budget",
        "_window_update_credit",
        "_write_paused",
        "flush_queue",
        "loop",
        "transport",
    )

    transport: BufferedWriter

    def __init__(
        self,
        role: http2_library.Role,
        flush_queue: FlushQueue,
        loop: asyncio.AbstractEventLoop,
        bounds: HeadLimits,
        settings: Mapping[http2_library.Setting, int],
        window: int,
        *,
        any_resets: bool = False,
    ) -> None:
        """Create the session.

        Args:
            window: the connection's flow control window, in bytes.
            any_resets: disables the rate limits on stream resets and on frames for reset streams.
        """
        self.flush_queue = flush_queue
        self.loop = loop
        # The library's limits are set higher than ours, because exceeding them closes the
        # connection instead of producing an error response.
        config = http2_library.Configuration(
            auto_window_update=False,
            max_inbound_header_list_size=2 * bounds.head + 64 * bounds.fields,
            max_inbound_header_count=4 * bounds.fields,
            max_continuations=8 + bounds.head // 4_096,
            stream_reset_rate_limit=(_UNLIMITED, _UNLIMITED) if any_resets else (1_000, 33),
            glitch_rate_limit=(_UNLIMITED, _UNLIMITED) if any_resets else (10_000, 330),
        )
        self._h2 = http2_library.Connection(role, config)
        self._h2.initiate_connection(settings)
        self._h2.set_local_window_size(window)
        self._blocked: set[SessionStream] = set()
        self._pending_resets: set[int] = set()
        self._control = TokenBucket(_CONTROL_RATE, _CONTROL_BURST)
        self._window_update_credit = 0
        self._flushing = self._write_paused = self._closing = self._draining = False
        self._close_reason_known = False
        self._frame_bytes_left = 0
        self._transport_full = False
        self._unchecked_bytes = 0  # written since the last check of the kernel's queue
        self._end_watch: Callable[[], None] | None = None
        self._scheduler: BodyScheduler | None = None
        self._unread_budget: BufferBudget | None = None

    def _isolate_streams(self, unread: BufferBudget | None, unsent: BufferBudget) -> None:
        """Share the link and memory fairly, on a connection that carries many clients' requests.

        Call this once `transport` is set. Every stream must be a `BufferingStream`.
        """
        self._unread_budget = unread
        self._scheduler = BodyScheduler(self._h2, unsent)
        self.transport.set_write_buffer_limits(UNBUFFERED)
        self._limit_unsent(self._scheduler.limit.size)

    def _limit_unsent(self, size: int) -> None:
        if not self.transport.is_closing():
            limit_unsent(self.transport.get_extra_info("socket"), size)

    def _enforce_soon(self, budget: BufferBudget) -> None:
        # Eviction waits, because the caller may be processing the stream that has to go.
        if budget.used > budget.limit:
            self.flush_queue.call_before_flush(budget.enforce)

    def _release_buffers(self, stream: SessionStream) -> None:
        """Drop the unsent data of a closed stream, and stop charging for its unread data."""
        if self._scheduler is not None and self._scheduler.backlogs:
            self._scheduler.discard(stream.number)
        if self._unread_budget is not None and stream.held:
            self._unread_budget.release(cast("BufferingStream", stream))

    # ---- implemented by subclasses ----

    @abstractmethod
    def is_stream_open(self, stream: SessionStream) -> bool:
        """Return whether a stream is open for sending."""

    @abstractmethod
    def count_flood(self) -> None:
        """Count a connection that was closed because of a flood."""

    @abstractmethod
    def _handle_events(self, events: list[Any]) -> None:
        """Handle the received frames."""

    @abstractmethod
    def _end(self) -> None:
        """Close the connection after all data is written."""

    # ---- asyncio.Protocol ----

    def data_received(self, data: bytes) -> None:
        if len(data) > _READ_BATCH_BYTES or self._frame_bytes_left:
            self._receive_in_batches(data)
        elif self._receive(data):
            self._handle_events(self._h2.events())
        if not self._closing and self._h2.want_write:
            self.flush_soon()

    def eof_received(self) -> bool | None:
        return None

    def pause_writing(self) -> None:
        self._transport_full = True
        self._update_write_paused()

    def resume_writing(self) -> None:
        self._transport_full = False
        self._update_write_paused()

    # ---- waiting for the link ----

    def _update_write_paused(self) -> None:
        self._write_paused = self._transport_full or self._end_watch is not None
        if self._scheduler is not None:
            limit = self._scheduler.limit
            record = limit.pause if self._write_paused else limit.resume
            record(self.loop.time())
        self.flush_soon()

    def _pause_unless_writable(self) -> bool:
        """Pause writing while the kernel's queue is over its limit. Return whether it is."""
        self._unchecked_bytes = 0
        sock = None if self.transport.is_closing() else self.transport.get_extra_info("socket")
        if sock is None:
            return False
        self._end_watch = watch_until_writable(self.loop, sock, self._on_writable)
        if self._end_watch is None:
            return False
        self._update_write_paused()
        return True

    def _on_writable(self) -> None:
        self._stop_watching()
        self._update_write_paused()

    def _stop_watching(self) -> None:
        if self._end_watch is not None:
            self._end_watch()
            self._end_watch = None

    # ---- receiving ----

    def _receive(self, data: bytes | memoryview) -> bool:
        """Pass data to the library. Return whether the connection is still open."""
        if self._closing:
            return False
        try:
            self._h2.receive_data(data)
        except http2_library.NGH2Error as error:
            # The library has terminated the connection and cannot send anything more.
            if isinstance(error, http2_library.DenialOfServiceError):
                self.count_flood()
            self._end()
            return False
        return True

    def _receive_in_batches(self, data: bytes) -> None:
        """Process a large read in batches, so that a flood closes the connection early.

        A run of DATA frames is joined by stream, because forwarding a part of a body costs much
        more than copying it.
        """
        view = memoryview(data)
        bodies: dict[int, list[bytes]] = {}
        start = 0
        while start < len(data):
            end = start + self._frame_bytes_left
            if end == start:
                end = _batch_end(data, start)
            self._frame_bytes_left = max(end - len(data), 0)
            if not self._receive(view[start:end]):
                return
            start = end
            events: list[Any] = self._h2.events()
            for index, event in enumerate(events):
                if type(event) is DataReceived:
                    bodies.setdefault(event.stream_id, []).append(event.data)
                    if not event.end_stream:
                        continue
                    body = b"".join(bodies.pop(event.stream_id))
                    events[index] = DataReceived(event.stream_id, body, True)
                self._handle_events(_data_events(bodies) + events[index:])
                bodies.clear()
                break
        if bodies:
            self._handle_events(_data_events(bodies))

    def _on_window_update(self, number: int) -> None:
        self._count_window()
        if self._scheduler is not None and self._scheduler.backlogs:
            self._scheduler.wake(number)
            self.flush_soon()
        elif self._pending_resets:
            self.flush_soon()

    def _on_settings(self) -> None:
        self._count_control()
        if self._scheduler is not None:
            # SETTINGS can enlarge the windows of all streams (RFC 9113 6.9.2).
            for number in self._scheduler.backlogs:
                self._scheduler.wake(number)

    def _count_window(self, cost: int = 1) -> None:
        self._window_update_credit -= cost
        if self._window_update_credit < 0:
            self._window_update_credit = 0
            self._count_control()

    def _count_control(self) -> None:
        if self._control.take(self.loop.time()) and not self._closing:
            self.count_flood()
            self._terminate()

    def _terminate(self, error: int = ENHANCE_YOUR_CALM) -> None:
        """Abort the connection and all streams, because of a flood or another error."""
        self._close_reason_known = True
        self._h2.terminate_connection(error)
        self._flush()
        self._end()

    def consume(self, stream: SessionStream, size: int) -> None:
        """Account for bytes that were forwarded.

        While the stream is paused the bytes are not acknowledged, so its flow control window
        closes.
        """
        if stream.paused:
            stream.held += size
            if size and self._unread_budget is not None and self.is_stream_open(stream):
                self._unread_budget.charge(cast("BufferingStream", stream), stream.held)
                self._enforce_soon(self._unread_budget)
        else:
            self.acknowledge(size, stream.number)

    def resume(self, stream: SessionStream) -> None:
        """Acknowledge a stream's held bytes after its receiver has resumed or closed."""
        stream.paused = False
        held, stream.held = stream.held, 0
        if held and self._unread_budget is not None:
            self._unread_budget.release(cast("BufferingStream", stream))
        self.acknowledge(held, stream.number)

    def acknowledge(self, size: int, number: int) -> None:
        """Open the flow control window by `size`.

        This also applies to closed streams, whose bytes still count for the connection.
        """
        if size and not self._closing:
            try:
                self._h2.acknowledge_received_data(size, number)
            except ValueError, http2_library.NGH2Error:
                return  # the library already did this when the stream closed
            if not self._flushing and self._h2.want_write:
                self.flush_soon()

    # ---- sending ----

    def send_body(self, stream: SessionStream, data: bytes) -> None:
        """Send a part of a body, and pause its sender if too much is waiting."""
        scheduler = self._scheduler
        if (
            scheduler is not None
            and len(data) >= MIN_SEND_BYTES
            and scheduler.limit.expire(self.loop.time())
        ):
            self._limit_unsent(scheduler.limit.size)
        if scheduler is not None and (
            self._write_paused
            or stream.number in scheduler.backlogs
            or self._h2.queued_body_size() + len(data) > scheduler.limit.size
        ):
            if not data or not self.is_stream_open(stream):
                return
            scheduler.add(stream.number, cast("BufferingStream", stream), data)
            self._enforce_soon(scheduler.budget)
        else:
            self._h2.send_data(stream.number, data)
        self.flush_soon()
        self.apply_backpressure(stream)

    def end_body(self, stream: SessionStream, trailers: Sequence[Any] = ()) -> None:
        """End a body after all parts that were passed to `send_body`."""
        scheduler = self._scheduler
        if scheduler is not None and stream.number in scheduler.backlogs:
            scheduler.backlogs[stream.number].trailers = trailers
        else:
            end_stream(self._h2, stream.number, trailers)
            self.flush_soon()

    def queued_bytes(self, number: int) -> int:
        """Return how much of a stream's body has not been written yet."""
        queued = self._h2.queued_body_size(number)
        if self._scheduler is not None and number in self._scheduler.backlogs:
            queued += self._scheduler.backlogs[number].size
        return queued

    def flush_soon(self) -> None:
        """Write all pending frames at the end of this event loop iteration."""
        if not self._flushing and not self._write_paused and not self._closing:
            self._flushing = True
            self.flush_queue.call_before_flush(self._flush)

    def _write_frames(self) -> None:
        """Write until the socket is full or no stream can send."""
        h2 = self._h2
        scheduler = self._scheduler
        limit = _WRITE_BATCH_BYTES if scheduler is None else scheduler.limit.size
        batch = min(limit, _WRITE_BATCH_BYTES)
        written = 0
        while not self._closing and not self._write_paused:
            if self._unchecked_bytes >= batch and self._pause_unless_writable():
                break
            if scheduler is None or h2.queued_body_size() > limit:
                data = h2.data_to_send(batch)
            else:
                data = h2.data_to_send()  # without a limit, the library saves a copy
            if scheduler is not None and scheduler.backlogs:
                data = scheduler.fill(data, batch)
            if not data:
                break
            self._add_window_update_credit(len(data) // 1_024)
            written += len(data)
            if scheduler is not None:
                self._unchecked_bytes += len(data)
            if len(data) < batch:
                self.transport.post(data)
                break
            self.transport.write(data)
            if len(data) < JOIN_LIMIT:
                # TLS holds a small write back, so the socket can be checked only after the flush.
                self.flush_soon()
                break
        if (
            scheduler is not None
            and (written >= limit or self._write_paused)
            and scheduler.limit.record_burst(written, self.loop.time())
        ):
            self._limit_unsent(scheduler.limit.size)

    def _flush(self) -> None:
        self._flushing = False
        self._write_frames()
        if self._closing:
            return
        # Sending may have closed some streams and unblocked others.
        self._handle_events(self._h2.events())
        if not self._blocked and not self._pending_resets:
            return
        low_water = 0 if self._is_budget_tight() else _LOW_WATER_BYTES
        for stream in list(self._blocked):
            if self.queued_bytes(stream.number) <= low_water:
                self._blocked.discard(stream)
                stream.block(False)
        for number in [number for number in self._pending_resets if self._has_sent_end(number)]:
            self._pending_resets.discard(number)
            self._reset_finished(number)

    def _has_sent_end(self, number: int) -> bool:
        """Return whether an ended stream's last frame is written, so no reset can overtake it.

        The library holds back even trailers and an empty last frame while a window is closed.
        """
        return (
            not self._h2.want_write
            and not self.queued_bytes(number)
            and self._send_window(number) > 0
        )

    def _send_window(self, number: int) -> int:
        try:
            return min(self._h2.remote_window_size, self._h2.stream_remote_window_size(number))
        except http2_library.StreamUnavailableError:
            return 0  # the request headers have not been sent yet

    def _is_budget_tight(self) -> bool:
        return self._scheduler is not None and self._scheduler.budget.tight

    def _reset_finished(self, number: int) -> None:
        """Reset a stream after this endpoint has finished sending."""
        self._reset(number, NO_ERROR)

    def _reset(self, number: int, error: int) -> None:
        self._h2.reset_stream(number, error)
        if self._scheduler is not None:
            self._scheduler.discard(number)
        self.flush_soon()

    def _add_window_update_credit(self, parts: int) -> None:
        self._window_update_credit = min(
            self._window_update_credit + _WINDOW_UPDATES_PER_PART * parts, _MAX_WINDOW_UPDATE_CREDIT
        )

    def apply_backpressure(self, stream: SessionStream) -> None:
        """Pause a stream's sender if the peer is not reading."""
        self._add_window_update_credit(1)
        if stream not in self._blocked:
            queued = self.queued_bytes(stream.number)
            if (
                queued > _HIGH_WATER_BYTES
                or (queued > _LOW_WATER_BYTES and self._is_stuck(stream.number, queued))
                or (queued >= TIGHT_STREAM_BYTES and self._is_budget_tight())
            ):
                self._blocked.add(stream)
                stream.block(True)

    def _is_stuck(self, number: int, queued: int) -> bool:
        """Return whether the connection's queue is too large and this stream cannot be fully
        flushed.

        Without the second condition, stalled streams would cause an active stream to pause on every
        write.
        """
        h2 = self._h2
        waiting = 0 if self._scheduler is None else self._scheduler.size
        if h2.queued_body_size() + waiting <= _CONNECTION_HIGH_WATER_BYTES:
            return False
        return self._write_paused or queued > self._send_window(number)

    def stop_receiving(self, stream: SessionStream) -> None:
        """Send RST_STREAM with NO_ERROR after the response to stop the request body (RFC
        9113 8.1).
        """
        if self.is_stream_open(stream):
            self._pending_resets.add(stream.number)
            self.flush_soon()

    def on_ping_ack(self) -> None:
        """Handle a PING acknowledgment."""


class StreamTransport:
    """An asyncio.Transport that relays over a single HTTP/2 stream."""

    def __init__(self, session: Http2Session, stream: SessionStream) -> None:
        self._session = session
        self._stream = stream
        self._ended = self._closed = False

    def write(self, data: bytes) -> None:
        if not self._ended:
            self._session.send_body(self._stream, data)

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        if not self._ended and self._session.is_stream_open(self._stream):
            self._ended = True
            self._session.end_body(self._stream)

    def close(self) -> None:
        self._closed = True
        self.write_eof()
        self._session.stop_receiving(self._stream)

    def abort(self) -> None:
        self._ended = self._closed = True
        self._stream.reset()

    def is_closing(self) -> bool:
        return self._closed or not self._session.is_stream_open(self._stream)

    def get_write_buffer_size(self) -> int:
        is_open = self._session.is_stream_open(self._stream)
        return self._session.queued_bytes(self._stream.number) if is_open else 0

    def pause_reading(self) -> None:
        self._stream.pause_reading()

    def resume_reading(self) -> None:
        self._stream.resume_reading()


type Pairs = tuple[tuple[bytes, bytes], ...]
"""Headers as name-value pairs."""
_FLOOD_ERROR_CODES: Final = (ENHANCE_YOUR_CALM, INTERNAL_ERROR)
"""Error codes with which the library closes a connection flooded by empty frames or resets."""
_GOAWAY_DELAY_SECONDS: Final = 0.5
"""The least time between the two GOAWAY frames, to allow for requests in flight."""
_GOAWAY_ACK_SECONDS: Final = 2.0
"""How much longer to wait for a peer that has not shown that it has read the first GOAWAY."""
_GOAWAY_PING: Final = b"goodbye!"
_RESET_RATE, _RESET_BURST = 30, 900
"""Rate limit for stream resets. Servers treat a higher rate as an attack and close
the connection.
"""


class ReceivingStream(SessionStream, Protocol):
    """A stream that receives a body and trailers from the peer."""

    def take_body(self, payload: bytes, done: bool) -> None:
        """Process a part of the body."""

    def take_end(self, trailers: list[bytes]) -> None:
        """Process the end of the message."""


class RequestStream(ReceivingStream, Protocol):
    """A stream opened by the peer."""

    @property
    def reads_on(self) -> bool:
        """Whether the peer's data is still needed after this endpoint has ended its side."""

    def lost(self) -> None:
        """Handle the end of the stream."""


class ResponseStream(ReceivingStream, Protocol):
    """A stream opened by this endpoint."""

    def take_head(self, fields: Pairs, done: bool) -> None:
        """Process a final or 1xx response head. `done` is true if there is no body."""

    def closed(self, error: int) -> None:
        """Handle the end of the stream."""


class Http2ServerSession[RequestT: RequestStream](Http2Session):
    """The server side of an HTTP/2 connection."""

    __slots__ = ("_refuses_streams", "_streams")

    def __init__(
        self,
        flush_queue: FlushQueue,
        loop: asyncio.AbstractEventLoop,
        bounds: HeadLimits,
        streams: int,
        windows: tuple[int, int],
        *,
        any_resets: bool = False,
    ) -> None:
        """Create the session.

        Args:
            streams: maximum number of concurrent streams.
            windows: the stream and connection flow control windows, in bytes.
        """
        settings = {
            http2_library.Setting.MAX_CONCURRENT_STREAMS: streams,
            http2_library.Setting.INITIAL_WINDOW_SIZE: windows[0],
            http2_library.Setting.MAX_HEADER_LIST_SIZE: bounds.head,
            http2_library.Setting.ENABLE_CONNECT_PROTOCOL: 1,
            http2_library.Setting.NO_RFC7540_PRIORITIES: 1,
        }
        super().__init__(
            http2_library.Role.SERVER,
            flush_queue,
            loop,
            bounds,
            settings,
            windows[1],
            any_resets=any_resets,
        )
        self._streams: dict[int, RequestT] = {}
        self._refuses_streams = False

    @abstractmethod
    def _begin(self, number: int, headers: Pairs, done: bool) -> None:
        """Process a request head. `done` is true if there is no body."""

    def _on_idle(self) -> None:
        """Wait for the next request after the last open stream has closed."""

    def is_stream_open(self, stream: SessionStream) -> bool:
        return not self._closing and stream.number in self._streams

    def _close_streams(self) -> None:
        """Notify all streams that the connection is closing."""
        self._stop_watching()
        streams, self._streams = self._streams, {}
        self._blocked.clear()  # breaks a reference cycle
        for stream in streams.values():
            self._release_buffers(stream)
            stream.lost()
        # Make the library drop its unsent data. No budget counts that any more, and a finished
        # request that is still referenced would keep all of it alive.
        with suppress(http2_library.NGH2Error):
            self._h2.terminate_connection()
        with suppress(http2_library.NGH2Error):
            self._h2.data_to_send()

    def _handle_events(self, events: list[Any]) -> None:
        streams = self._streams
        ended = {event.stream_id for event in events if type(event) is StreamClosed}
        for number in ended:
            # Handle closed streams first: nothing can be sent on them, and a request that was reset
            # in the same read is then skipped.
            self._pending_resets.discard(number)
            if (stream := streams.pop(number, None)) is not None:
                self._blocked.discard(stream)
                if len(events) > len(ended) and stream.reads_on:
                    _deliver_last_data(stream, events)
                self._release_buffers(stream)
                stream.lost()
                if not streams:
                    self._on_idle()
        if len(ended) == len(events):
            return  # the common case after a response
        for event in events:
            if self._closing:
                return
            kind = type(event)
            if kind is RequestReceived:
                if event.stream_id not in ended:
                    self._add_window_update_credit(1)
                    self._begin(event.stream_id, event.headers, event.end_stream)
            elif kind is DataReceived:
                stream = streams.get(event.stream_id)
                if stream is None:
                    self.acknowledge(len(event.data), event.stream_id)
                else:
                    stream.take_body(event.data, event.end_stream)
            elif kind is TrailersReceived:
                if (stream := streams.get(event.stream_id)) is not None:
                    stream.take_end(_lines(event.headers))
            elif kind is WindowUpdated:
                self._on_window_update(event.stream_id)
            elif kind is PingReceived:
                self._count_window(PING_COST)
            elif kind is PingAcknowledged:
                if event.opaque_data == _GOAWAY_PING:
                    self._refuse_streams()
                else:
                    self.on_ping_ack()
            elif kind is SettingsReceived:
                self._on_settings()
            elif kind is GoAwayReceived:
                self._close_reason_known = True
            elif kind is ConnectionClosed:
                if event.error_code in _FLOOD_ERROR_CODES and not self._close_reason_known:
                    self.count_flood()
                self._flush()
                self._end()

    def leave(self) -> None:
        """Send GOAWAY. The connection ends after the open streams (RFC 9113 6.8)."""
        if not self._draining and not self._closing:
            self._draining = True
            self._send_unless_ended(self._h2.send_shutdown_notice)
            self.loop.call_later(_GOAWAY_DELAY_SECONDS, self._confirm_goaway)

    def _confirm_goaway(self) -> None:
        """Send a PING. A peer that answers it has read the GOAWAY, and opens no more streams."""
        if not self._closing:
            self._h2.ping(_GOAWAY_PING)
            self.flush_soon()
            self.loop.call_later(_GOAWAY_ACK_SECONDS, self._refuse_streams)

    def _refuse_streams(self) -> None:
        if not self._refuses_streams and not self._closing:
            self._refuses_streams = True
            self._send_unless_ended(self._h2.send_goaway)

    def _send_unless_ended(self, send: Callable[[], None]) -> None:
        # While an event is handled, a later frame of the same read may have ended the connection.
        with suppress(http2_library.NGH2Error):
            send()
        self.flush_soon()


class Http2ClientSession[ResponseT: ResponseStream](Http2Session):
    """The client side of an HTTP/2 connection.

    Attributes:
        streams: the open streams by stream id.
    """

    __slots__ = ("_resets", "streams")

    def __init__(
        self,
        flush_queue: FlushQueue,
        loop: asyncio.AbstractEventLoop,
        bounds: HeadLimits,
        streams: int,
        window: int,
        *,
        any_resets: bool = False,
    ) -> None:
        """Create the session.

        Args:
            streams: maximum number of concurrent streams.
            window: the flow control window of each response, in bytes.
        """
        settings = {
            http2_library.Setting.ENABLE_PUSH: 0,
            http2_library.Setting.INITIAL_WINDOW_SIZE: window,
            http2_library.Setting.MAX_HEADER_LIST_SIZE: bounds.head,
        }
        # Size the connection window for all streams, so that a slow receiver delays only its own
        # response.
        connection_window = streams * window
        super().__init__(
            http2_library.Role.CLIENT,
            flush_queue,
            loop,
            bounds,
            settings,
            connection_window,
            any_resets=any_resets,
        )
        self.streams: dict[int, ResponseT] = {}
        self._resets = TokenBucket(_RESET_RATE, _RESET_BURST)

    @property
    def supports_websockets(self) -> bool:
        """Whether the server supports WebSockets over HTTP/2 (RFC 8441 3)."""
        return self._h2.remote_settings[http2_library.Setting.ENABLE_CONNECT_PROTOCOL] == 1

    @abstractmethod
    def _apply_settings(self) -> None:
        """Apply the peer's SETTINGS."""

    @abstractmethod
    def _on_streams_closed(self) -> None:
        """Called after one or more streams have closed."""

    def on_ping(self, payload: bytes) -> None:
        """Handle a PING, which has already been acknowledged."""

    def is_stream_open(self, stream: SessionStream) -> bool:
        return not self._closing and stream.number in self.streams

    def _remove_streams(self) -> list[ResponseT]:
        """Remove and return all streams when the connection closes."""
        self._stop_watching()
        streams, self.streams = self.streams, {}
        self._blocked.clear()  # break the reference cycle
        for stream in streams.values():
            self._release_buffers(stream)
        return list(streams.values())

    def cancel(self, stream: SessionStream, error: int = CANCEL) -> None:
        """Abort a stream so that the peer stops working on it."""
        if self.is_stream_open(stream):
            self._reset(stream.number, error)
            if self._resets.take(self.loop.time()):
                # Too many resets: send new requests over another connection.
                self._draining = True

    def cancel_if_stalled(self, stream: SessionStream) -> None:
        """Let an answered stream send the rest of its ended request, as long as the peer reads."""
        abort_if_stalled(self.loop, partial(self._unsent_on, stream), partial(self.cancel, stream))

    def _unsent_on(self, stream: SessionStream) -> int:
        # The last frame counts too, because a closed window holds back even an empty one.
        return self.queued_bytes(stream.number) + 1 if self.is_stream_open(stream) else 0

    def _reset_finished(self, number: int) -> None:
        if number in self.streams:
            self.cancel(self.streams[number], NO_ERROR)

    def _handle_events(self, events: list[Any]) -> None:
        streams = self.streams
        ended: dict[int, ResponseT] = {}
        for event in events:
            if type(event) is StreamClosed and event.stream_id in streams:
                # Nothing more can be sent on these streams, regardless of their other events.
                ended[event.stream_id] = streams.pop(event.stream_id)
                self._blocked.discard(ended[event.stream_id])
                self._release_buffers(ended[event.stream_id])
                self._pending_resets.discard(event.stream_id)
        for event in events:
            kind = type(event)
            if kind is DataReceived:
                stream = streams.get(event.stream_id) or ended.get(event.stream_id)
                if stream is None:
                    self.acknowledge(len(event.data), event.stream_id)
                else:
                    stream.take_body(event.data, event.end_stream)
            elif kind is ResponseReceived or kind is InformationalResponseReceived:
                stream = streams.get(event.stream_id) or ended.get(event.stream_id)
                if stream is not None:
                    stream.take_head(event.headers, kind is ResponseReceived and event.end_stream)
            elif kind is TrailersReceived:
                stream = streams.get(event.stream_id) or ended.get(event.stream_id)
                if stream is not None:
                    stream.take_end(_lines(event.headers))
            elif kind is StreamClosed:
                if (stream := ended.get(event.stream_id)) is not None:
                    stream.closed(event.error_code)
            elif kind is WindowUpdated:
                self._on_window_update(event.stream_id)
            elif kind is SettingsReceived:
                self._on_settings()
                if not self._closing:  # One frame too many ends the connection.
                    self._apply_settings()
            elif kind is PingReceived:
                self._count_window(PING_COST)
                self.on_ping(event.opaque_data)
            elif kind is GoAwayReceived:
                self._draining = True
            elif kind is PingAcknowledged:
                self.on_ping_ack()
            elif kind is ConnectionClosed:
                self._end()
        if self._draining and not streams:
            self._end()
        if ended:
            self._on_streams_closed()


def _deliver_last_data(stream: RequestStream, events: list[Any]) -> None:
    """Pass on the data that arrived together with the end of a stream."""
    for event in events:
        if type(event) is DataReceived and event.stream_id == stream.number:
            stream.take_body(event.data, event.end_stream)
        elif type(event) is TrailersReceived and event.stream_id == stream.number:
            stream.take_end(_lines(event.headers))


def _batch_end(data: bytes, start: int) -> int:
    """Return the end of the batch at `start`, which is past `data` if a frame is incomplete.

    A batch ends between frames if possible, because the library copies a split frame up to four
    times. Small reads are not scanned, so `start` may be inside a frame, which only costs copies.
    """
    limit = start + _READ_BATCH_BYTES
    end = start
    for _ in range(_MAX_SCANNED_FRAMES):
        if end + _FRAME_HEADER_BYTES > len(data):
            break
        length = _FRAME_HEADER_BYTES + data[end] * 65_536 + data[end + 1] * 256 + data[end + 2]
        if length > _READ_BATCH_BYTES:
            break
        if end + length > limit:
            return end
        end += length
        if end == limit or end >= len(data):
            return end
    return min(limit, len(data))


def _data_events(bodies: dict[int, list[bytes]]) -> list[Any]:
    """Return one event for each stream id, with all of its payloads."""
    return [DataReceived(number, b"".join(parts), False) for number, parts in bodies.items()]


def _lines(headers: Pairs) -> list[bytes]:
    """Convert trailers to header lines."""
    return [b"%b: %b" % field for field in headers]
