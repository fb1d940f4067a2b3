"""The two sides of an HTTP/2 connection: who gets requests, and who sends them (RFC 9113).

Both pass the received frames on to their streams.
"""

import asyncio
from abc import abstractmethod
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
from smartgw_hosts.http.http2_session import (
    CALM,
    CANCEL,
    INTERNAL_ERROR,
    NO_ERROR,
    PING_COST,
    Http2Session,
    SessionStream,
)
from smartgw_hosts.http.writer import FlushQueue
from smartgw_hosts.registry.token_bucket import TokenBucket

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
