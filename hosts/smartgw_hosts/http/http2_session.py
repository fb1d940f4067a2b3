"""An HTTP/2 connection: the shared session, and its client and server sides (RFC 9113).

The library keeps the protocol state and encodes frames. This module decides when to write, when to
open the flow control windows, and which floods end the connection.

Both sides pass the received frames on to their streams.
"""

import asyncio
from abc import abstractmethod
from collections.abc import Mapping
from typing import Any, Final, Generic, Protocol, TypeVar, cast

import ngh2
from ngh2.events import (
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

from smartgw_hosts.http.heads import Bounds
from smartgw_hosts.http.writer import BufferedWriter, FlushQueue
from smartgw_hosts.registry.token_bucket import TokenBucket

# Buffered bytes of a body at which its sender is paused and resumed.
_HIGH: Final = 262_144
_LOW: Final = 65_536
_HIGH_IN_ALL: Final = 1_048_576
"""Buffered bytes of all bodies above which a stuck stream is paused at `_LOW`."""
_AT_ONCE: Final = 131_072
"""Bytes of frames between two checks whether the other side reads."""
_PART: Final = 16_384
"""Received bytes between two checks for a flood."""
_CONTROL_RATE, _CONTROL_BURST = 33, 1_000
"""Limits for PING, SETTINGS and similar frames. A few a minute are normal."""
_ENDLESS: Final = 1 << 62
# Allowed WINDOW_UPDATE frames for each part of a message and each KiB, and how many are saved up.
_WINDOWS: Final = 4
_MAX_WINDOWS: Final = 16_384
PING_COST: Final = 2
"""What a PING counts among them: gRPC sends one for each message, to measure how far it is."""
NO_ERROR, INTERNAL_ERROR, REFUSED_STREAM, CANCEL, CALM = 0, 2, 7, 8, 11


class SessionStream(Protocol):
    """A stream, as its connection sees it.

    Attributes:
        held: bytes received while paused, which are not acknowledged yet.
        paused: the receiver of this stream accepts no more data now.
    """

    number: int
    held: int
    paused: bool

    def block(self, blocked: bool) -> None:
        """Pause or resume the sender, because the other side's window is full or open again."""

    def pause_reading(self) -> None:
        """Stop accepting data."""

    def resume_reading(self) -> None:
        """Accept data again."""

    def reset(self) -> None:
        """Abort the stream, so that the other side does not take it as complete."""


class Http2Session(asyncio.Protocol):
    """An HTTP/2 connection. Subclasses handle the events of the client's or server's side."""

    __slots__ = (
        "_blocked",
        "_choked",
        "_closing",
        "_control",
        "_explained",
        "_flushing",
        "_h2",
        "_leaving",
        "_loose",
        "_windows",
        "flush_queue",
        "loop",
        "transport",
    )

    transport: BufferedWriter

    def __init__(
        self,
        role: ngh2.Role,
        flush_queue: FlushQueue,
        loop: asyncio.AbstractEventLoop,
        bounds: Bounds,
        settings: Mapping[ngh2.Setting, int],
        window: int,
        *,
        any_resets: bool = False,
    ) -> None:
        """Args:
        window: flow control window of the whole connection, in bytes.
        any_resets: no number of aborted requests is an attack, nor of frames that cross them.
        """
        self.flush_queue = flush_queue
        self.loop = loop
        # What is above ours gets an answer; above the library's the connection just ends.
        most = ngh2.Configuration(
            auto_window_update=False,
            max_inbound_header_list_size=2 * bounds.head + 64 * bounds.fields,
            max_inbound_header_count=4 * bounds.fields,
            max_continuations=8 + bounds.head // 4_096,
            stream_reset_rate_limit=(_ENDLESS, _ENDLESS) if any_resets else (1_000, 33),
            glitch_rate_limit=(_ENDLESS, _ENDLESS) if any_resets else (10_000, 330),
        )
        self._h2 = ngh2.Connection(role, most)
        self._h2.initiate_connection(settings)
        self._h2.set_local_window_size(window)
        self._blocked: set[SessionStream] = set()
        self._loose: set[int] = set()
        self._control = TokenBucket(_CONTROL_RATE, _CONTROL_BURST)
        self._windows = 0
        self._flushing = self._choked = self._closing = self._leaving = False
        self._explained = False

    # ---- where they differ ----

    @abstractmethod
    def has(self, stream: SessionStream) -> bool:
        """Return whether a stream is open for sending."""

    @abstractmethod
    def count_flood(self) -> None:
        """Count a connection that ends because of a flood."""

    @abstractmethod
    def _take_events(self) -> None:
        """Handle the received frames."""

    @abstractmethod
    def _end(self) -> None:
        """Close the connection after all data is written."""

    # ---- asyncio.Protocol ----

    def data_received(self, data: bytes) -> None:
        # In parts, so that a flood ends the connection before all of it is processed.
        for start in range(0, len(data), _PART):
            if self._closing:
                return
            try:
                self._h2.receive_data(data[start : start + _PART])
            except ngh2.NGH2Error as error:
                # The library has ended the connection, and can say nothing more on it.
                if isinstance(error, ngh2.DenialOfServiceError):
                    self.count_flood()
                self._end()
                return
            self._take_events()
        if self._h2.want_write:
            self.flush_soon()

    def eof_received(self) -> bool | None:
        return None

    def pause_writing(self) -> None:
        self._choked = True

    def resume_writing(self) -> None:
        self._choked = False
        self.flush_soon()

    # ---- what comes ----

    def _count_window(self, cost: int = 1) -> None:
        self._windows -= cost
        if self._windows < 0:
            self._windows = 0
            self._count_control()

    def _count_control(self) -> None:
        if self._control.take(self.loop.time()) and not self._closing:
            self.count_flood()
            self._terminate()

    def _terminate(self, error: int = CALM) -> None:
        """Abort the connection and all streams, because of a flood or another error."""
        self._explained = True
        self._h2.terminate_connection(error)
        self._flush()
        self._end()

    def took(self, stream: SessionStream, size: int) -> None:
        """Count bytes that were passed on.

        While the stream is paused they are not acknowledged, so its flow control window closes.
        """
        if stream.paused:
            stream.held += size
        else:
            self.acknowledge(size, stream.number)

    def resume(self, stream: SessionStream) -> None:
        """Acknowledge the held bytes of a stream, because its receiver accepts data again or has
        ended.
        """
        stream.paused = False
        held, stream.held = stream.held, 0
        self.acknowledge(held, stream.number)

    def acknowledge(self, size: int, number: int) -> None:
        """Open the flow control window by `size`.

        This also applies to closed streams, whose bytes still count for the connection.
        """
        if size and not self._closing:
            try:
                self._h2.acknowledge_received_data(size, number)
            except (ValueError, ngh2.NGH2Error):
                return  # the library had done it when the stream ended
            self.flush_soon()

    # ---- what leaves ----

    def flush_soon(self) -> None:
        """Write all pending frames at the end of this event loop iteration."""
        if not self._flushing and not self._choked and not self._closing:
            self._flushing = True
            self.flush_queue.make(self._flush)

    def _flush(self) -> None:
        self._flushing = False
        h2 = self._h2
        while not self._closing and not self._choked:
            data = h2.data_to_send(_AT_ONCE)
            if not data:
                break
            self._allow_windows(len(data) // 1_024)
            if len(data) < _AT_ONCE:
                self.transport.post(data)
                break
            self.transport.write(data)
        if self._closing:
            return
        # Streams end with their last frame, and others may have room again.
        self._take_events()
        if not self._blocked and not self._loose:
            return
        for stream in list(self._blocked):
            if h2.queued_body_size(stream.number) <= _LOW:
                self._blocked.discard(stream)
                stream.block(False)
        for number in list(self._loose):
            if not h2.queued_body_size(number):
                # What was said is out, so that this cannot overtake it.
                self._loose.discard(number)
                self._let_go(number)

    def _let_go(self, number: int) -> None:
        """Reset a stream on which this side has said all."""
        self._reset(number, NO_ERROR)

    def _reset(self, number: int, error: int) -> None:
        self._h2.reset_stream(number, error)
        self.flush_soon()

    def _allow_windows(self, parts: int) -> None:
        self._windows = min(self._windows + _WINDOWS * parts, _MAX_WINDOWS)

    def hold_back(self, stream: SessionStream) -> None:
        """Pause the sender of a stream if the other side does not read."""
        self._allow_windows(1)
        if stream not in self._blocked:
            queued = self._h2.queued_body_size(stream.number)
            if queued > _HIGH or (queued > _LOW and self._is_stuck(stream.number, queued)):
                self._blocked.add(stream)
                stream.block(True)

    def _is_stuck(self, number: int, queued: int) -> bool:
        """Return whether too much is queued on all streams, and the next flush leaves some of this
        one.

        Beside streams that nobody reads, one that moves would else be paused at each part.
        """
        h2 = self._h2
        if h2.queued_body_size() <= _HIGH_IN_ALL:
            return False
        try:
            window = min(h2.remote_window_size, h2.stream_remote_window_size(number))
        except ngh2.StreamUnavailableError:
            window = 0  # the head of its request has not left yet
        return self._choked or queued > window

    def want_no_more(self, stream: SessionStream) -> None:
        """Send RST_STREAM with NO_ERROR after the response: the rest of the body is not needed (RFC
        9113 8.1).
        """
        if self.has(stream):
            self._loose.add(stream.number)
            self.flush_soon()


class StreamTransport:
    """An asyncio.Transport for a relay on one stream."""

    def __init__(self, session: Http2Session, h2: ngh2.Connection, stream: SessionStream) -> None:
        self._session = session
        self._h2 = h2
        self._stream = stream
        self._ended = self._closed = False

    def write(self, data: bytes) -> None:
        if not self._ended:
            self._h2.send_data(self._stream.number, data)
            self._session.flush_soon()
            self._session.hold_back(self._stream)

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        if not self._ended and self._session.has(self._stream):
            self._ended = True
            self._h2.end_stream(self._stream.number)
            self._session.flush_soon()

    def close(self) -> None:
        self._closed = True
        self.write_eof()
        self._session.want_no_more(self._stream)

    def abort(self) -> None:
        self._ended = self._closed = True
        self._stream.reset()

    def is_closing(self) -> bool:
        return self._closed or not self._session.has(self._stream)

    def pause_reading(self) -> None:
        self._stream.pause_reading()

    def resume_reading(self) -> None:
        self._stream.resume_reading()


Pairs = tuple[tuple[bytes, bytes], ...]
"""Names and values."""
_FLOODED: Final = (CALM, INTERNAL_ERROR)
"""With these the library ends a connection by itself, for empty frames and for resets."""
_NOTICE_SECONDS: Final = 0.5
"""Time between the two GOAWAY frames, for requests that are on their way."""
_RESET_RATE, _RESET_BURST = 30, 900
"""Limits for aborted requests. Servers treat more as an attack, and close the connection."""


class ReceivingStream(SessionStream, Protocol):
    """A stream whose body and trailers come from the other side."""

    def take_body(self, payload: bytes, done: bool) -> None:
        """Process a part of the body."""

    def take_end(self, trailers: list[bytes]) -> None:
        """Process the end of the message."""


class RequestStream(ReceivingStream, Protocol):
    """A stream that the other side has opened."""

    def lost(self) -> None:
        """Handle the end of the stream."""


class ResponseStream(ReceivingStream, Protocol):
    """A stream that this side has opened."""

    def take_head(self, fields: Pairs, done: bool) -> None:
        """Process the head of a response, or of a 1xx response. `done`: there is no body."""

    def closed(self, error: int) -> None:
        """Handle the end of the stream."""


RequestT = TypeVar("RequestT", bound=RequestStream)
ResponseT = TypeVar("ResponseT", bound=ResponseStream)


class Http2ServerSession(Http2Session, Generic[RequestT]):
    """The side that gets requests."""

    __slots__ = ("_streams",)

    def __init__(
        self,
        flush_queue: FlushQueue,
        loop: asyncio.AbstractEventLoop,
        bounds: Bounds,
        streams: int,
        windows: tuple[int, int],
        *,
        any_resets: bool = False,
    ) -> None:
        """Args:
        streams: maximum number of streams at a time.
        windows: flow control windows of a stream and of the connection, in bytes.
        """
        settings = {
            ngh2.Setting.MAX_CONCURRENT_STREAMS: streams,
            ngh2.Setting.INITIAL_WINDOW_SIZE: windows[0],
            ngh2.Setting.MAX_HEADER_LIST_SIZE: bounds.head,
            ngh2.Setting.ENABLE_CONNECT_PROTOCOL: 1,
            ngh2.Setting.NO_RFC7540_PRIORITIES: 1,
        }
        super().__init__(
            ngh2.Role.SERVER,
            flush_queue,
            loop,
            bounds,
            settings,
            windows[1],
            any_resets=any_resets,
        )
        self._streams: dict[int, RequestT] = {}

    @abstractmethod
    def _begin(self, number: int, fields: Pairs, done: bool) -> None:
        """Process the head of a request. `done`: there is no body."""

    def _await_more(self) -> None:
        """Wait for the next request, because the last open stream has ended."""

    def has(self, stream: SessionStream) -> bool:
        return not self._closing and stream.number in self._streams

    def _lose_streams(self) -> None:
        """End all streams, because the connection ends."""
        streams, self._streams = self._streams, {}
        # They refer to this connection. In that cycle its unsent data would wait for the collector.
        self._blocked.clear()
        for stream in streams.values():
            stream.lost()

    def _take_events(self) -> None:
        events = cast("list[Any]", self._h2.events())
        streams = self._streams
        ended = {event.stream_id for event in events if type(event) is StreamClosed}
        for number in ended:
            # First of all: nothing can be said on these, and a request that was reset in the same
            # read costs nothing.
            self._loose.discard(number)
            if (stream := streams.pop(number, None)) is not None:
                self._blocked.discard(stream)
                stream.lost()
                if not streams:
                    self._await_more()
        if len(ended) == len(events):
            return  # as after most responses
        for event in events:
            if self._closing:
                return
            kind = type(event)
            if kind is RequestReceived:
                if event.stream_id not in ended:
                    self._allow_windows(1)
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
                self._count_window()
            elif kind is PingReceived:
                self._count_window(PING_COST)
            elif kind is SettingsReceived:
                self._count_control()
            elif kind is GoAwayReceived:
                self._explained = True
            elif kind is ConnectionClosed:
                if event.error_code in _FLOODED and not self._explained:
                    self.count_flood()
                self._flush()
                self._end()

    def leave(self) -> None:
        """Send GOAWAY. The connection ends after the open streams (RFC 9113 6.8)."""
        if not self._leaving and not self._closing:
            self._leaving = True
            self._h2.send_shutdown_notice()
            self.flush_soon()
            self.loop.call_later(_NOTICE_SECONDS, self._refuse_streams)

    def _refuse_streams(self) -> None:
        if not self._closing:
            self._h2.send_goaway()
            self.flush_soon()


class Http2ClientSession(Http2Session, Generic[ResponseT]):
    """The side that sends requests.

    Attributes:
        streams: the open streams by number.
    """

    __slots__ = ("_resets", "streams")

    def __init__(
        self,
        flush_queue: FlushQueue,
        loop: asyncio.AbstractEventLoop,
        bounds: Bounds,
        streams: int,
        window: int,
        *,
        any_resets: bool = False,
    ) -> None:
        """Args:
        streams: maximum number of streams at a time.
        window: flow control window of each response, in bytes.
        """
        settings = {
            ngh2.Setting.ENABLE_PUSH: 0,
            ngh2.Setting.INITIAL_WINDOW_SIZE: window,
            ngh2.Setting.MAX_HEADER_LIST_SIZE: bounds.head,
        }
        # With room for all of them, a slow receiver delays only its own response.
        room = streams * window
        super().__init__(
            ngh2.Role.CLIENT, flush_queue, loop, bounds, settings, room, any_resets=any_resets
        )
        self.streams: dict[int, ResponseT] = {}
        self._resets = TokenBucket(_RESET_RATE, _RESET_BURST)

    @abstractmethod
    def _settle(self) -> None:
        """Apply the other side's SETTINGS."""

    @abstractmethod
    def _rest(self) -> None:
        """Handle the end of some streams."""

    def ponged(self) -> None:
        """Handle the answer to a PING."""

    def has(self, stream: SessionStream) -> bool:
        return not self._closing and stream.number in self.streams

    def _remove_streams(self) -> list[ResponseT]:
        """Forget all streams and return them, because the connection ends."""
        streams, self.streams = self.streams, {}
        self._blocked.clear()  # a cycle, as at a server
        return list(streams.values())

    def cancel(self, stream: SessionStream, error: int = CANCEL) -> None:
        """Abort a stream, so that the other side stops its work."""
        if self.has(stream):
            self._reset(stream.number, error)
            if self._resets.take(self.loop.time()):
                # What clients give up from now on, another connection carries.
                self._leaving = True

    def _let_go(self, number: int) -> None:
        if number in self.streams:
            self.cancel(self.streams[number], NO_ERROR)

    def _take_events(self) -> None:
        events = cast("list[Any]", self._h2.events())
        streams = self.streams
        ended: dict[int, ResponseT] = {}
        for event in events:
            if type(event) is StreamClosed and event.stream_id in streams:
                # Nothing more can be said on these, whatever else came for them.
                ended[event.stream_id] = streams.pop(event.stream_id)
                self._blocked.discard(ended[event.stream_id])
                self._loose.discard(event.stream_id)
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
                self._count_window()
            elif kind is SettingsReceived:
                self._count_control()
                self._settle()
            elif kind is PingReceived:
                self._count_window(PING_COST)
            elif kind is GoAwayReceived:
                self._leaving = True
            elif kind is PingAcknowledged:
                self.ponged()
            elif kind is ConnectionClosed:
                self._end()
        if self._leaving and not streams:
            self._end()
        if ended:
            self._rest()


def _lines(fields: Pairs) -> list[bytes]:
    """Return trailers as field lines."""
    return [b"%b: %b" % field for field in fields]
