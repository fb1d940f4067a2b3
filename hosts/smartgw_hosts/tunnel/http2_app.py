"""Multiplexed connections to an app that speaks HTTP/2, such as a gRPC server."""

import asyncio
from typing import Final, Protocol, cast

from smartgw_hosts.http import http2_library
from smartgw_hosts.http.buffer_budget import BufferingStream
from smartgw_hosts.http.connection_auth import without_connection_auth
from smartgw_hosts.http.early_responses import accepts_body
from smartgw_hosts.http.heads import DROP, RequestHead
from smartgw_hosts.http.http2_session import CANCEL, REFUSED_STREAM, Http2ClientSession, Pairs
from smartgw_hosts.http.writer import BufferedWriter, FlushQueue
from smartgw_hosts.sidecar.app_connection import BOUNDS, SIDECAR_HEADERS, Client
from smartgw_hosts.sidecar.upstream import CONNECT_TIMEOUT, AppPool
from smartgw_hosts.tunnel.windows import (
    GROWTH_BUDGET_BYTES,
    INITIAL_WINDOW_BYTES,
    GrowingWindow,
    WindowBudget,
)

_MAX_STREAMS: Final = 250
"""Maximum number of requests on a connection, unless the app allows fewer."""
_WINDOW_HOLDER: Final = "responses"
"""Responses share one holder, so that they leave half of the growth budget for uploads."""


class Http2Requester(Client, BufferingStream, Protocol):
    """The receiver of a response from an app that speaks HTTP/2."""

    def on_refused(self) -> None:
        """Handle a request that the app has certainly not processed (RFC 9113 8.7)."""

    def on_headers(self, headers: Pairs, done: bool) -> None:
        """Process the head of a response. `done`: there is no body."""


class Http2AppPool:
    """The HTTP/2 connections to an app. `pool` opens them and tracks whether the app is up.

    Attributes:
        pseudo_headers: values that replace those of each request, such as its `:authority`.
    """

    def __init__(self, pool: AppPool, flush_queue: FlushQueue, windows: WindowBudget) -> None:
        self.windows = windows
        self.pseudo_headers = {} if pool.tls is None else {b":scheme": b"https"}
        self._pool = pool
        self._flush_queue = flush_queue
        self._open: list[AppSession] = []
        self._dialing: asyncio.Task[None] | None = None

    @property
    def in_use(self) -> bool:
        """Whether a connection is open or being opened."""
        return bool(self._open) or self._dialing is not None

    def take(self) -> AppStream | None:
        """Return a stream for a request, or None if another connection is needed."""
        return next(
            (AppStream(session, self.windows) for session in self._open if session.has_room), None
        )

    async def connect(self) -> AppStream:
        """Open a connection and return a stream on it. Raises OSError, including TimeoutError."""
        while (stream := self.take()) is None:
            if self._dialing is None:
                self._dialing = asyncio.create_task(self._dial())
            # All waiters share one connection attempt.
            await asyncio.shield(self._dialing)
        return stream

    async def _dial(self) -> None:
        loop = asyncio.get_running_loop()
        session = None
        try:
            _, session = await self._pool.dial(lambda: AppSession(self, self._flush_queue, loop))
            async with asyncio.timeout(CONNECT_TIMEOUT):
                await session.settled
            self._open.append(session)
        finally:
            self._dialing = None
            if session is not None and session not in self._open:
                session.transport.abort()

    def lost(self, session: AppSession) -> None:
        """Forget a connection that has closed."""
        if session in self._open:
            self._open.remove(session)

    def close_idle(self) -> None:
        """Close the connections that carry no request."""
        for session in [session for session in self._open if not session.streams]:
            self._open.remove(session)
            session.transport.abort()

    def close(self) -> None:
        """Abort all connections."""
        if self._dialing is not None:
            self._dialing.cancel()
        for session in self._open:
            session.transport.abort()


class AppSession(Http2ClientSession["AppStream"]):
    """An HTTP/2 connection to the app. `settled` resolves on SETTINGS, or fails on close."""

    __slots__ = ("_apps", "_max_streams", "settled")

    def __init__(
        self, apps: Http2AppPool, flush_queue: FlushQueue, loop: asyncio.AbstractEventLoop
    ) -> None:
        super().__init__(flush_queue, loop, BOUNDS, _MAX_STREAMS, INITIAL_WINDOW_BYTES)
        self._h2.set_local_window_size(_MAX_STREAMS * INITIAL_WINDOW_BYTES + GROWTH_BUDGET_BYTES)
        self.settled: asyncio.Future[None] = loop.create_future()
        self._apps = apps
        self._max_streams = _MAX_STREAMS

    @property
    def has_room(self) -> bool:
        """Whether the connection can accept another request."""
        open_ = not (self._draining or self._closing) and self._h2.can_send_request
        return open_ and len(self.streams) < self._max_streams

    def open(self, stream: AppStream, headers: Pairs) -> None:
        """Send the head of a request."""
        if replaced := self._apps.pseudo_headers:
            headers = tuple((name, replaced.get(name, value)) for name, value in headers)
        stream.number = self._h2.send_request(headers)
        self.streams[stream.number] = stream
        self._add_window_update_credit(1)
        self.flush_soon()

    def grow_window(self, stream: AppStream, received: int) -> None:
        """Grow a response's window, as long as the tunnel keeps up."""
        window = stream.window
        if window.record_received(received, paused=stream.paused, now=self.loop.time()):
            self._h2.set_local_window_size(window.size, stream_id=stream.number)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = BufferedWriter(cast("asyncio.Transport", transport), self.flush_queue)
        # Responses are charged where they wait, which is in the tunnel.
        self._isolate_streams(unread=None, unsent=self._apps.windows.unread)
        self.flush_soon()

    def connection_lost(self, exc: Exception | None) -> None:
        self._end()
        self._apps.lost(self)

    def count_flood(self) -> None:
        """Do nothing: the connection ends, and the next request opens another."""

    def _apply_settings(self) -> None:
        self._max_streams = min(
            _MAX_STREAMS, self._h2.remote_settings[http2_library.Setting.MAX_CONCURRENT_STREAMS]
        )
        if not self.settled.done():
            self.settled.set_result(None)

    def _on_streams_closed(self) -> None:
        """Do nothing: the connection stays open for the next request."""

    def _end(self) -> None:
        if not self._closing:
            self._closing = True
            self.transport.close()
            for stream in self._remove_streams():
                stream.closed(CANCEL)
            if not self.settled.done():
                self.settled.set_exception(ConnectionResetError("the app does not speak HTTP/2"))


class AppStream:
    """One HTTP/2 request to the app, with the same request methods as `AppConnection`."""

    __slots__ = ("_client", "_is_accepted", "_session", "held", "number", "paused", "window")

    def __init__(self, session: AppSession, windows: WindowBudget) -> None:
        self.window = GrowingWindow(windows, _WINDOW_HOLDER)
        self.held = 0
        self.number = 0
        self.paused = False
        self._client: Http2Requester | None = None
        self._is_accepted = False  # the response's status does not refuse the request body
        self._session = session

    @property
    def wants_body(self) -> bool:
        """Whether the app may go on reading the request, although it has responded."""
        return self._is_accepted and self._session.is_stream_open(self)

    # ---- sending to the app ----

    def send_request(self, client: Http2Requester, request: RequestHead, headers: Pairs) -> None:
        """Send a request head. The response goes to `client`."""
        if headers[0][1] == b"CONNECT" and not self._session.supports_websockets:
            client.on_error(
                "app_malformed", "the app does not support WebSockets over HTTP/2", sent=False
            )
            return
        self._client = client
        self._session.open(self, _forwardable(tuple(without_connection_auth(headers))))

    def send_body(self, payload: bytes) -> None:
        """Send a part of the request body."""
        if payload and self._session.is_stream_open(self):
            self._session.send_body(self, payload)

    def send_end(self, trailers: list[bytes]) -> None:
        """End the request body."""
        if self._session.is_stream_open(self):
            pairs = [line.partition(b": ")[::2] for line in trailers]
            self._session.end_body(self, pairs)

    def hold(self, held: bool) -> None:
        """Pause or resume the response."""
        if held:
            self.paused = True
        else:
            self._session.resume(self)

    def release(self, *, clean: bool) -> None:
        """Detach the client, and abort the request if it is incomplete."""
        self._client = None
        if clean and self.wants_body:
            self._session.resume(self)
            self._session.cancel_if_stalled(self)
        else:
            self.reset()

    def reset(self) -> None:
        self._session.cancel(self)
        if self.paused:
            self._session.resume(self)

    def budget_holder(self) -> str:
        return "" if self._client is None else self._client.budget_holder()

    def evict(self) -> None:
        if self._client is not None:
            self._client.evict()

    def block(self, blocked: bool) -> None:
        if self._client is not None:
            self._client.on_app_full(blocked)

    def pause_reading(self) -> None:
        self.hold(True)

    def resume_reading(self) -> None:
        self.hold(False)

    # ---- receiving from the app ----

    def take_head(self, fields: Pairs, done: bool) -> None:
        """Process the head of a response, or of a 1xx response. `done`: there is no body."""
        status = fields[0][1]
        self._is_accepted = status.isdigit() and accepts_body(int(status))
        if self._client is not None:
            self._client.on_headers(_forwardable(fields), done)

    def take_body(self, payload: bytes, done: bool) -> None:
        """Process a part of the response body."""
        if payload and self._client is not None:
            self._client.on_body(payload)
        self._session.consume(self, len(payload))
        if done:
            self.take_end([])
        elif self._session.is_stream_open(self):
            self._session.grow_window(self, len(payload))

    def take_end(self, trailers: list[bytes]) -> None:
        """Process the end of the response."""
        if self._client is not None:
            self._client.on_end(trailers)

    def closed(self, error: int) -> None:
        """Handle the stream closing, which is premature if a client is still attached."""
        self.window.close()
        client, self._client = self._client, None
        if client is not None and error == REFUSED_STREAM:
            client.on_refused()
        elif client is not None:
            client.on_error(
                "app_closed", "the app closed the stream before completing its response"
            )


def _forwardable(headers: Pairs) -> Pairs:
    """Remove the headers that only gateways and sidecars may send."""
    return tuple(
        pair for pair in headers if pair[0][:1] == b":" or SIDECAR_HEADERS[pair[0]] != DROP
    )
