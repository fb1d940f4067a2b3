"""Relays the bytes of an upgraded connection, with backpressure and half-close.

Each direction closes separately. The relay ends when both directions have closed, a connection
breaks, or the idle timeout expires.
"""

import asyncio
from collections.abc import Callable
from typing import Final, cast

from smartgw.transport.exchange import UpgradedConnection
from smartgw.transport.timeouts import DeadlineChecker
from smartgw.transport.websocket import GOING_AWAY, FrameTracker

_MAX_PARSE_STEPS = 512
"""Maximum number of frame headers and payloads to parse in one event loop iteration."""


class _Closed:
    """A placeholder for the transport of a closed connection."""

    def is_closing(self) -> bool:
        return True


_CLOSED: Final = cast("asyncio.Transport", _Closed())


class RelayEnd(asyncio.Protocol):
    """One side of a relay. It writes the data that it receives to `other`."""

    __slots__ = ("_on_lost", "blocked", "ended", "lost", "other", "relay", "transport")

    def __init__(self, relay: UpgradeRelay, on_lost: Callable[[], None]) -> None:
        self.relay = relay
        self.transport: asyncio.Transport
        self.other: RelayEnd
        self.blocked = False  # this side is not reading what is written to it
        self.ended = False
        self.lost = False
        self._on_lost: Callable[[], None] | None = on_lost

    def data_received(self, data: bytes) -> None:
        self.relay.touch()
        self.other.send(data)

    def send(self, data: bytes) -> None:
        """Write to this side, unless it is closed."""
        if not self.transport.is_closing():
            if self is self.relay.down:
                self.relay.bytes_sent += len(data)
            else:
                self.relay.bytes_received += len(data)
            self.transport.write(data)
            if self.blocked:
                self._report_backlog()  # a paused HTTP/2 stream still delivers its window

    def eof_received(self) -> bool:
        self.ended = True
        other = self.other
        if other.ended or other.transport.is_closing():
            self.relay.close()
            return False
        other.transport.write_eof()
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = True
        self._set_blocked(False)
        # The other end may stay open, and must not retain an HTTP/2 connection's unsent data.
        on_lost = self._on_lost
        self._on_lost = None
        self.transport = _CLOSED
        if on_lost is not None:
            on_lost()
        self.relay.close()

    def pause_writing(self) -> None:
        self.other.set_paused(True)
        self._set_blocked(True)

    def resume_writing(self) -> None:
        self.other.set_paused(False)
        self.relay.touch()
        self._set_blocked(False)

    def _set_blocked(self, blocked: bool) -> None:
        self.blocked = blocked
        self._report_backlog()

    def _report_backlog(self) -> None:
        on_backlog_changed = self.relay.on_backlog_changed
        if on_backlog_changed is not None:
            on_backlog_changed()

    def set_paused(self, paused: bool) -> None:
        """Pause or resume reading from this side."""
        if self.transport.is_closing():
            return
        if paused:
            self.transport.pause_reading()
        else:
            self.transport.resume_reading()


class _LostEnd(RelayEnd):
    """A placeholder for the ends of a finished relay. It ignores late calls."""

    __slots__ = ()

    def __init__(self) -> None:
        self.transport = _CLOSED
        self.blocked = False
        self.ended = True
        self.lost = True

    def data_received(self, data: bytes) -> None:
        pass

    def pause_writing(self) -> None:
        pass


_LOST_END: Final = _LostEnd()


class WebSocketUpstreamEnd(RelayEnd):
    """The app's side of a WebSocket. It can insert a close frame between two of the app's frames.

    An app may send 100,000 tiny frames at once. Each event loop iteration processes a few of them,
    and reading pauses meanwhile.
    """

    __slots__ = ("_closing", "_frames", "_paused", "_unparsed")

    def __init__(self, relay: UpgradeRelay, on_lost: Callable[[], None]) -> None:
        super().__init__(relay, on_lost)
        self._frames = FrameTracker()
        self._paused = False
        self._unparsed = b""  # already forwarded, but not yet parsed
        self._closing = False

    def data_received(self, data: bytes) -> None:
        self.relay.touch()
        if self._closing and not self._unparsed:
            self._close_at_boundary(data)
        else:
            self.other.send(data)
            self._track_frames(self._unparsed + data)

    def connection_lost(self, exc: Exception | None) -> None:
        # A host that stops resets its connections, because it cannot tell where a frame ends.
        if not self.ended and not self.relay.closed:
            self.go_away()
        super().connection_lost(exc)

    def set_paused(self, paused: bool) -> None:
        self._paused = paused
        super().set_paused(paused or bool(self._unparsed))

    def _track_frames(self, data: bytes) -> None:
        previous, self._unparsed = self._unparsed, data[self._frames.feed(data, _MAX_PARSE_STEPS) :]
        if self._unparsed:
            self.relay.call_soon(self._track_deferred)
        if bool(previous) != bool(self._unparsed):
            self.set_paused(self._paused)

    def _track_deferred(self) -> None:
        self._track_frames(self._unparsed)
        if self._closing and not self._unparsed:
            self._close_at_boundary(b"")

    def go_away(self) -> None:
        """Send the client a close frame (1001) after the app's current frame.

        The client's close frame is passed to the app. Later data from the app is dropped.
        """
        if not self._closing:
            self._closing = True
            if not self._unparsed:
                self._close_at_boundary(b"")

    def _close_at_boundary(self, data: bytes) -> None:
        if end := self._frames.feed_frame(data):
            self.other.send(data[:end])
        # The app may already have sent a close frame, and nothing may follow that.
        if self._frames.at_boundary and not self._frames.closing:
            self.other.send(GOING_AWAY)
            self._frames.closing = True


class UpgradeRelay(UpgradedConnection):
    """A pair of relay ends. Any received data extends `deadline`.

    Attributes:
        app_id: the app whose move closes the relay, or empty for a URL upstream.
        on_backlog_changed: called when the result of `buffered` may have changed.
        on_released: called once when both connections have closed. That can be long after `close`
            if one side does not read its remaining data.
    """

    __slots__ = (
        "_checker",
        "_idle",
        "_loop",
        "_on_closed",
        "app_id",
        "deadline",
        "down",
        "on_backlog_changed",
        "on_released",
        "up",
    )

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        checker: DeadlineChecker,
        idle: float,
        on_lost: tuple[Callable[[], None], Callable[[], None]],
        on_closed: Callable[[UpgradeRelay], None],
        *,
        websocket: bool,
    ) -> None:
        """Create the relay's two ends.

        Args:
            idle: seconds without data after which the relay ends.
            on_lost: callbacks for when the client's and the host's connection close.
        """
        super().__init__()
        self._loop = loop
        self._checker = checker
        self._idle = idle
        self.app_id = ""
        self._on_closed: Callable[[UpgradeRelay], None] | None = on_closed
        self.on_backlog_changed: Callable[[], None] | None = None
        self.on_released: Callable[[], None] | None = None
        self.down = RelayEnd(self, on_lost[0])
        self.up = (
            WebSocketUpstreamEnd(self, on_lost[1]) if websocket else RelayEnd(self, on_lost[1])
        )
        self.down.other = self.up
        self.up.other = self.down
        self.deadline = loop.time() + idle

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        return self._on_closed is None

    @property
    def backed_up(self) -> bool:
        """Whether data is waiting because one side is not reading it."""
        return self.down.blocked or self.up.blocked

    def buffered(self) -> int:
        """Return the bytes that wait for a side that is not reading."""
        blocked_ends = [end for end in (self.down, self.up) if end.blocked and not end.lost]
        return sum(end.transport.get_write_buffer_size() for end in blocked_ends)

    def join(self, down: asyncio.BaseTransport, up: asyncio.BaseTransport) -> None:
        """Start relaying between two transports."""
        self.down.transport = cast("asyncio.Transport", down)
        self.up.transport = cast("asyncio.Transport", up)
        self._checker.add(self)

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Call `callback` in the next event loop iteration."""
        self._loop.call_soon(callback)

    def touch(self) -> None:
        """Extend the deadline, because data was received."""
        self.deadline = self._loop.time() + self._idle

    def go_away(self) -> None:
        """Close a WebSocket gracefully. Other protocols have no known graceful close."""
        if isinstance(self.up, WebSocketUpstreamEnd):
            self.up.go_away()

    def close(self) -> None:
        """Close both sides after all data is written, or after the idle timeout."""
        on_closed, self._on_closed = self._on_closed, None
        if on_closed is not None:
            on_closed(self)
        for end in (self.down, self.up):
            if not end.lost:
                end.transport.close()
        if self.down.lost and self.up.lost:
            self._checker.discard(self)
            # Break the reference cycles, because the garbage collector rarely looks at old objects.
            self.down.other = self.up.other = _LOST_END
            self.down = self.up = _LOST_END
            self.on_backlog_changed = None
            on_released = self.on_released
            self.on_released = None
            if on_released is not None:
                on_released()

    def expire(self, now: float) -> None:
        """Abort both sides after the idle timeout."""
        self.deadline = now + self._idle
        self.abort()

    def abort(self) -> None:
        """Abort both sides. Unwritten data is lost."""
        self.close()
        for end in (self.down, self.up):
            if not end.lost:
                end.transport.abort()
