"""The host's end of a tunnel: an HTTP/2 server on a connection that the host has opened.

Each stream carries one request to the app.
"""

import asyncio
import logging
import os
from collections.abc import Mapping
from typing import Any, Final, Protocol, cast

from smartgw_hosts import system
from smartgw_hosts.http import http2_library
from smartgw_hosts.http.heads import MessageRefused, RequestHead, ResponseHead
from smartgw_hosts.http.http2_session import (
    CANCEL,
    ENHANCE_YOUR_CALM,
    INTERNAL_ERROR,
    REFUSED_STREAM,
    Http2ServerSession,
    Pairs,
    StreamTransport,
)
from smartgw_hosts.http.relay import PipeEnd
from smartgw_hosts.http.writer import BufferedWriter, FlushQueue
from smartgw_hosts.protocol.addresses import Address
from smartgw_hosts.protocol.headers import OWNER_UNKNOWN_HEADER, RETURNED_BODY_TYPE
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.protocol.refusals import REQUEST_REFUSED, error_body
from smartgw_hosts.sidecar.app_connection import (
    BOUNDS,
    SIDECAR_HEADERS,
    AppConnection,
    forwardable_trailers,
)
from smartgw_hosts.sidecar.drain import Ending, ending_of
from smartgw_hosts.sidecar.replies import error_headers
from smartgw_hosts.sidecar.spool import Spool
from smartgw_hosts.sidecar.uploads import Upload, UploadBudget
from smartgw_hosts.sidecar.upstream import AppPool
from smartgw_hosts.tunnel.headers import (
    SWITCHED_HEADER,
    RequestConverter,
    header_pairs,
    is_valid_upgrade,
)
from smartgw_hosts.tunnel.http2_app import AppStream, Http2AppPool
from smartgw_hosts.tunnel.inventory import (
    APP_HEADER,
    CONTAINER_HEADER,
    Poll,
    app_header_value,
    read_poll,
)
from smartgw_hosts.tunnel.inventory import PATH as INVENTORY_PATH
from smartgw_hosts.tunnel.link import SendMeter
from smartgw_hosts.tunnel.replicas import (
    MAX_REPLICA_LIST_BYTES,
    PATH,
    read_alternates,
    read_cluster_keys,
    read_notice,
    read_replicas,
    read_search,
)
from smartgw_hosts.tunnel.returned_body import BodyReturner
from smartgw_hosts.tunnel.windows import (
    INITIAL_WINDOW_BYTES,
    MAX_STREAMS,
    TUNNEL_WINDOW,
    GrowingWindow,
    WindowBudget,
)
from smartgw_hosts.write_guard import Accept, NotOwner, WriteGuard, is_write

_REQUESTS: Final = RequestConverter(SIDECAR_HEADERS, BOUNDS)
_MIN_STREAMS: Final = 500
_RESERVE_FILES: Final = 64
PING_SECONDS: Final = 10.0
"""Silence after which the host sends a PING. The gateway's own PING normally comes sooner."""
REPLY_SECONDS: Final = 5.0
"""Further silence after which the host opens another tunnel."""
LINGER_SECONDS: Final = 16.0
"""Further silence after which the host closes the tunnel. Until then, TCP may still deliver
requests that the gateway sent during a gap in the network, and cannot send again.
"""
_BACKLOG_CHECK_SECONDS: Final = 0.25
_BACKLOG_CHECKS: Final = 4
"""Consecutive checks that must find the socket full before a tunnel counts as backed up."""

_log_limited = RateLimitedLogger(60.0, logging.getLogger(__name__))


def _stream_limit() -> int:
    """Return the maximum number of concurrent streams per tunnel.

    The limit depends on the file descriptor limit, because each stream may need a connection to the
    app.
    """
    files = system.open_file_limit()
    return max(_MIN_STREAMS, min(MAX_STREAMS, files - _RESERVE_FILES))


class ContainerTarget(Protocol):
    """Where the requests for one container go."""

    app: str
    pool: AppPool | Http2AppPool


class Containers(Protocol):
    """The containers of an agent."""

    def find(self, name: bytes) -> ContainerTarget | None:
        """Return the container with this name, or None if the agent does not have it."""

    def on_poll(self, tunnel: TunnelConnection, poll: Poll) -> None:
        """Handle a gateway's poll, which waits until `tunnel.answer_poll` is called."""


class TunnelOwner(Protocol):
    """The object that owns a host's tunnels. An agent has `containers` instead of a `pool`."""

    pool: AppPool | Http2AppPool | None
    containers: Containers | None
    guard: WriteGuard | None
    windows: WindowBudget
    uploads: UploadBudget

    def alternates_listed(self, alternates: Mapping[str, list[Address]]) -> None:
        """Handle the result of `read_alternates`."""

    def on_replicas_listed(
        self,
        tunnel: TunnelConnection,
        replicas: Mapping[str, str | None],
        search: list[str] | None,
    ) -> None:
        """Handle the replica list and search URLs sent by a gateway."""

    def keys_listed(self, tunnel: TunnelConnection, keys: tuple[PublicKey, ...]) -> None:
        """Handle the cluster keys that a gateway has listed."""

    def placements_listed(self, cluster: str, notice: str) -> None:
        """Handle the notice of placements from a gateway of `cluster`."""

    def backed_up(self, tunnel: TunnelConnection) -> None:
        """Handle a tunnel that lost packets have slowed down. Repeated while that lasts."""

    def draining(self, tunnel: TunnelConnection) -> None:
        """Open a successor for a tunnel that is silent, or gets no more requests."""

    def lost(self, tunnel: TunnelConnection) -> None:
        """Forget a tunnel that has ended."""


class TunnelConnection(Http2ServerSession["TunneledRequest"]):
    """The host's end of one tunnel.

    Attributes:
        replica: the gateway process at the other end.
        version: the version of the host description sent in the handshake.
        poll: the gateway's poll for an agent's inventory, while it waits for an answer.
        ready: the complete requests in the current read, and the pools of their apps.
    """

    __slots__ = (
        "_awaits_reply",
        "_full_checks",
        "_last_received",
        "_leaves_on_reply",
        "_meter",
        "_owner",
        "_poll_stream",
        "_silent_ticks",
        "_timer",
        "poll",
        "ready",
        "replica",
        "version",
    )

    def __init__(
        self,
        owner: TunnelOwner,
        replica: str,
        version: int,
        flush_queue: FlushQueue,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        windows = INITIAL_WINDOW_BYTES, TUNNEL_WINDOW
        super().__init__(flush_queue, loop, BOUNDS, _stream_limit(), windows, any_resets=True)
        self.replica = replica
        self.version = version
        self.poll: Poll | None = None
        self.ready: list[tuple[TunneledRequest, AppPool | Http2AppPool]] = []
        self._poll_stream: TunneledRequest | None = None
        self._full_checks = 0  # 0 while no check of the backlog is scheduled
        self._last_received = 0.0
        self._meter = SendMeter()
        self._silent_ticks = 0
        self._awaits_reply = False
        self._leaves_on_reply = False
        self._owner = owner
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, transport: asyncio.Transport, data: bytes) -> None:
        """Start HTTP/2 on an accepted connection. `data` is what followed the 101 response."""
        self.transport = BufferedWriter(transport, self.flush_queue)
        transport.set_protocol(self)
        self._isolate_streams(self._owner.windows.unread, self._owner.windows.unsent)
        self._timer = self.loop.call_later(PING_SECONDS, self._tick)
        self._report_sending()
        self.data_received(data)
        self.flush_soon()

    # ---- asyncio.Protocol ----

    def data_received(self, data: bytes) -> None:
        self._last_received = self.loop.time()
        self._silent_ticks = 0
        super().data_received(data)
        # Waking the app is the most expensive part of a write. When requests follow each other
        # closely, the app is still awake.
        ready, self.ready = self.ready, []
        for stream, pool in ready:
            if self.is_stream_open(stream):
                stream.forward(pool)
        if self._close_reason_known and not self._closing:  # the gateway has sent GOAWAY
            self._owner.draining(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._end()
        if self._timer is not None:
            self._timer.cancel()
        self._owner.lost(self)

    @property
    def was_closed_on_purpose(self) -> bool:
        """Whether a GOAWAY has ended the tunnel, as opposed to a broken connection."""
        return self._close_reason_known

    @property
    def is_silent(self) -> bool:
        """Whether the gateway has not answered a PING in time, and has sent nothing since."""
        return self._silent_ticks > 1

    def _tick(self) -> None:
        """Ping a silent gateway, then replace the tunnel, and finally close it."""
        if self.is_silent or self._closing:
            self.transport.abort()
            return
        if self._silent_ticks:
            self._silent_ticks += 1
            self._timer = self.loop.call_later(LINGER_SECONDS, self._tick)
            self._owner.draining(self)
            return
        delay = self._last_received + PING_SECONDS - self.loop.time()
        if delay <= 0:
            delay = REPLY_SECONDS
            self._silent_ticks = 1
            self._awaits_reply = True
            self._h2.ping()
            self.flush_soon()
        self._report_sending()
        self._timer = self.loop.call_later(delay, self._tick)

    def on_ping_ack(self) -> None:
        self._awaits_reply = False
        if self._leaves_on_reply:
            self.leave()

    def _report_sending(self) -> None:
        """Tell the gateway how this end sends, if that has changed."""
        sending = self._meter.measure(self.transport.get_extra_info("socket"))
        if sending is not None:
            self._h2.ping(sending.encode())
            self.flush_soon()

    # ---- backlog ----

    def _update_write_paused(self) -> None:
        super()._update_write_paused()
        if self._write_paused and not self._full_checks:
            self._check_backlog()

    def _check_backlog(self) -> None:
        """Tell the owner if the socket stays full, and another tunnel would help."""
        if not self._write_paused or self.transport.is_closing():
            self._full_checks = 0
            return
        self._full_checks += 1
        self.loop.call_later(_BACKLOG_CHECK_SECONDS, self._check_backlog)
        is_due = self._full_checks % _BACKLOG_CHECKS == 0
        if is_due and system.is_slowed_by_loss(self.transport.get_extra_info("socket")):
            self._owner.backed_up(self)

    @property
    def is_idle(self) -> bool:
        """Whether the tunnel carries no request or WebSocket."""
        return len(self._streams) <= (0 if self._poll_stream is None else 1)

    # ---- closing ----

    def requests(self) -> list[TunneledRequest]:
        """Return the requests to the app that the tunnel now carries."""
        return [stream for stream in self._streams.values() if not stream.is_control]

    def leave(self) -> None:
        super().leave()
        self.answer_poll(b"")

    def give_way(self) -> None:
        """Leave in favor of a newer tunnel, but not while requests may be stuck in the network."""
        if self._awaits_reply:
            self._leaves_on_reply = True
        else:
            self.leave()

    def abort(self) -> None:
        """End the tunnel and all requests on it."""
        self.transport.abort()

    def cut(self, stream: TunneledRequest, error: int) -> None:
        """Reset a stream, and discard what it has yet to send."""
        if self.is_stream_open(stream):
            self._reset(stream.number, error)

    def busy_containers(self) -> set[bytes]:
        """Return the names of the containers that have a request or WebSocket on this tunnel."""
        return {stream.container for stream in self._streams.values()}

    def _end(self) -> None:
        if not self._closing:
            self._closing = True
            self.transport.close()
            self._close_streams()

    def count_flood(self) -> None:
        """Do nothing: the connection ends, and the host opens another."""

    # ---- requests ----

    def _begin(self, number: int, headers: Pairs, done: bool) -> None:
        stream = self._streams[number] = TunneledRequest(self, self._h2, number, self._owner)
        stream.begin(headers, done)

    # ---- inventory polls ----

    def on_poll(self, stream: TunneledRequest, poll: Poll, containers: Containers) -> None:
        """Hold a poll in place of the previous one. A draining tunnel holds none."""
        self.answer_poll(b"")
        self.poll = poll
        self._poll_stream = stream
        containers.on_poll(self, poll)
        if self._draining:
            self.answer_poll(b"")

    def answer_poll(self, inventory: bytes) -> None:
        """Answer the waiting poll, if any, with an inventory or else with 204."""
        stream = self._poll_stream
        if stream is not None:
            self.forget_poll(stream)
            stream.send_control_reply(inventory)

    def forget_poll(self, stream: TunneledRequest) -> None:
        """Forget the waiting poll if it belongs to this stream."""
        if stream is self._poll_stream:
            self.poll = None
            self._poll_stream = None


class TunneledRequest:
    """One stream of a tunnel: a request to the app, or a WebSocket (RFC 8441).

    It is a `RequestStream`, and the `Http2Requester` of a connection to the app.
    """

    __slots__ = (
        "_app",
        "_app_head",
        "_app_id",
        "_blocked",
        "_connecting",
        "_control_body",
        "_done",
        "_h2",
        "_is_answered",
        "_key",
        "_owner",
        "_owner_unknown",
        "_pending",
        "_relay",
        "_request",
        "_responding",
        "_response",
        "_trailers",
        "_tunnel",
        "_upload",
        "_window",
        "container",
        "held",
        "number",
        "paused",
    )

    def __init__(
        self,
        tunnel: TunnelConnection,
        h2: http2_library.Connection,
        number: int,
        owner: TunnelOwner,
    ) -> None:
        self.number = number
        self.container = b""
        self.held = 0
        self.paused = False
        self._tunnel = tunnel
        self._h2 = h2
        self._owner = owner
        self._responding = False
        self._response: Pairs = ()
        self._app: AppConnection | AppStream | BodyReturner | None = None
        self._control_body: bytearray | None = None  # the body of a request to the host itself
        self._blocked = False
        self._connecting: asyncio.Task[Any] | None = None
        self._done = False  # the entire request has arrived
        self._is_answered = False  # the response is complete
        self._key = b""
        self._pending: list[bytes] = []
        self._upload: Upload | None = None
        self._relay: PipeEnd | None = None
        self._request: RequestHead | None = None
        self._app_head: Any = None  # the request head for the app, in its HTTP version
        self._trailers: list[bytes] = []
        self._owner_unknown = False
        self._app_id = ""  # set only for a container
        self._window = GrowingWindow(owner.windows)

    @property
    def upgraded(self) -> bool:
        """Whether the app has switched to another protocol."""
        return self._relay is not None

    @property
    def reads_on(self) -> bool:
        """Whether the gateway's data is still needed after the host has ended its side."""
        return self.upgraded or (self._is_answered and self._app is not None)

    @property
    def is_control(self) -> bool:
        """Whether the request is for the host itself."""
        return self._control_body is not None

    def ending(self) -> Ending:
        if self.upgraded:
            return Ending.NEVER
        if self._request is not None and self._responding:
            lines = [b"%b:%b" % (field[0], field[1]) for field in self._response]
            return ending_of(self._request.method, lines)
        # A gRPC client may stream for good, without a deadline and without an answer.
        may_stream = isinstance(self._app, AppStream) and not self._done
        return Ending.UNKNOWN if may_stream else Ending.CERTAIN

    def cut(self) -> None:
        self._tunnel.cut(self, CANCEL)
        self.lost()

    # ---- requests from the gateway ----

    def begin(self, headers: Pairs, done: bool) -> None:
        """Process the head of a request. `done`: there is no body."""
        self._done = done
        self._key = os.urandom(16) if headers[0][1] == b"CONNECT" else b""
        containers = self._owner.containers
        container_app = b""
        if (
            containers is not None
            and headers[-1][0] == CONTAINER_HEADER
            and headers[-2][0] == APP_HEADER
        ):
            self.container = headers[-1][1]
            container_app = headers[-2][1]
            headers = headers[:-2]
        try:
            request, head = _REQUESTS.convert(headers, done, self._key)
        except MessageRefused as refused:
            self._send_local_reply(
                refused.status, error_body(refused.status, REQUEST_REFUSED, refused.reason)
            )
            return
        self._request = request
        pool = self._owner.pool
        if containers is not None and self.container:
            container = containers.find(self.container)
            if container is None or app_header_value(container.app) != container_app:
                self._refuse_unsent("the container is gone")
                return
            pool = container.pool
            self._app_id = container.app
        elif (request.method == b"PUT" and request.target == PATH) or (
            containers is not None
            and request.method == b"POST"
            and request.target == INVENTORY_PATH
        ):
            self._control_body = bytearray()
            if done:
                self.take_end([])
            return
        if pool is None:
            self.on_error("app_unreachable", "the request names no container", sent=False)
            return
        guard = self._owner.guard
        if guard is not None and is_write(method := request.method.decode()):
            verdict = guard.check_request(method, header_pairs(request.lines), self._app_id)
            if isinstance(verdict, NotOwner):
                self._send_local_reply(421, verdict.body, b": ".join(verdict.header))
                return
            self._owner_unknown = verdict is Accept.UNSURE
        if isinstance(pool, Http2AppPool):
            self._app_head = headers
        else:
            self._app_head = head
            pool = pool.for_request(request)
            if not done:
                self._upload = self._owner.uploads.begin(pool, request, head, self._forward_upload)
        if done:
            self._tunnel.ready.append((self, pool))
        elif self._upload is None:
            self.forward(pool)  # the body may follow in the same read
        else:
            self._upload.check_app(self._on_app_checked)

    def _on_app_checked(self, may_collect: bool) -> None:
        assert self._request is not None
        if not self._tunnel.is_stream_open(self):
            return
        if not may_collect:
            self._refuse_unsent("the app cannot be reached")
        elif self._request.expect:
            self.on_headers(((b":status", b"100"),), False)
            self._request.expect = False  # so that the app's own 100 is dropped

    def _forward_upload(self) -> None:
        assert self._upload is not None
        self.forward(self._upload.pool)

    def forward(self, pool: AppPool | Http2AppPool) -> None:
        """Send the request over an idle connection, or else over a new one."""
        idle_connection = pool.take()
        if idle_connection is not None:
            self._send_to_app(idle_connection)
            return
        self.paused = True  # hold back the body until the app is connected
        connecting: Any = pool.connect() if self._upload is None else self._upload.connect()
        self._connecting = self._tunnel.loop.create_task(connecting)
        self._connecting.add_done_callback(self._on_connected)

    def take_body(self, payload: bytes, done: bool) -> None:
        """Process a part of the request body."""
        if self._relay is not None:
            if payload:
                self._relay.data_received(payload)
        elif self._control_body is not None:
            self._control_body += payload[: MAX_REPLICA_LIST_BYTES + 1 - len(self._control_body)]
        elif self._app is not None:
            self._app.send_body(payload)
        elif self._connecting is not None:
            self._pending.append(payload)
        elif self._upload is not None and done:
            self._upload.end(payload, [])
        elif self._upload is not None:
            self._upload.add(payload)
        self._tunnel.consume(self, len(payload))
        if done:
            self.take_end([])
        elif self._tunnel.is_stream_open(self) and self._window.record_received(
            len(payload), paused=self.paused, now=self._tunnel.loop.time()
        ):
            self._h2.set_local_window_size(self._window.size, stream_id=self.number)

    def take_end(self, trailers: list[bytes]) -> None:
        """Process the end of the request."""
        self._done = True
        if self._relay is not None:
            self._relay.eof_received()
        elif self._control_body is not None:
            assert self._request is not None
            if self._request.target == PATH:
                self._handle_replica_list(bytes(self._control_body))
            else:
                self._handle_poll(bytes(self._control_body))
        else:
            self._trailers = trailers
            if self._app is not None:
                self._app.send_end(trailers)
                if self._is_answered:
                    self._end_upload()
            elif self._upload is not None and self._upload.is_collecting:
                self._upload.end(b"", trailers)

    def _handle_replica_list(self, body: bytes) -> None:
        try:
            replicas = read_replicas(body)
            search = read_search(body)
            keys = read_cluster_keys(body)
            alternates = read_alternates(body)
            notice = read_notice(body)
        except ValueError as error:
            self._send_local_reply(400, error_body(400, "malformed", str(error)))
            return
        if notice is not None:
            self._owner.placements_listed(*notice)
        self.send_control_reply(b"")
        if alternates:
            self._owner.alternates_listed(alternates)
        self._owner.on_replicas_listed(self._tunnel, replicas, search)
        self._owner.keys_listed(self._tunnel, keys)

    def _handle_poll(self, body: bytes) -> None:
        containers = self._owner.containers
        assert containers is not None
        try:
            poll = read_poll(body)
        except ValueError as error:
            self._send_local_reply(400, error_body(400, "malformed", str(error)))
            return
        self._tunnel.on_poll(self, poll, containers)

    def send_control_reply(self, body: bytes) -> None:
        """Answer a request to the host itself with JSON, or with 204 if `body` is empty."""
        if body:
            self._send_local_reply(200, body)
        else:
            self._h2.send_response(self.number, [(b":status", b"204")], end_stream=True)
            self._tunnel.flush_soon()

    def lost(self) -> None:
        """Handle the end of the stream, aborting the request to the app if it is still running."""
        if self._control_body is not None:
            self._tunnel.forget_poll(self)
        relay, self._relay = self._relay, None
        if relay is not None:
            relay.connection_lost(None)
        if self._upload is not None and not self._tunnel.transport.is_closing():
            self._upload.abandon()
            self._upload = None
        self._drop_app(clean=False)
        self._window.close()

    def block(self, blocked: bool) -> None:
        self._blocked = blocked
        if self._relay is not None:
            (self._relay.pause_writing if blocked else self._relay.resume_writing)()
        elif self._app is not None:
            self._app.hold(blocked)

    def pause_reading(self) -> None:
        self.paused = True

    def resume_reading(self) -> None:
        self._tunnel.resume(self)

    def reset(self, error: int = INTERNAL_ERROR) -> None:
        if self._tunnel.is_stream_open(self):
            self._h2.reset_stream(self.number, error)
            self._tunnel.flush_soon()

    def budget_holder(self) -> str:
        return self._app_id

    def evict(self) -> None:
        _log_limited(
            logging.WARNING,
            "stream_evicted",
            "aborted a stalled request because the tunnel buffers are full: "
            "check for an app or clients that have stopped reading",
        )
        self._tunnel.cut(self, ENHANCE_YOUR_CALM)  # this code does not blame the app
        self.lost()

    # ---- the app ----

    def _on_connected(self, task: asyncio.Task[Any]) -> None:
        self._connecting = None
        if task.cancelled():
            return
        if task.exception() is None:
            if self._tunnel.is_stream_open(self):
                self._send_to_app(task.result())
            else:
                task.result().release(clean=False)
        elif self._tunnel.is_stream_open(self):
            # The app's address and the exact error go only to the log.
            self._refuse_unsent("the app cannot be reached")

    def _refuse_unsent(self, detail: str) -> None:
        """Report that the app has got nothing, and return the body, which the gateway may lack."""
        request = self._request
        assert request is not None
        upload, self._upload = self._upload, None
        spool = Spool(self._owner.uploads) if upload is None else upload.withdraw()
        pending, self._pending = self._pending, []
        spool.append(b"".join(pending))
        awaits_continue = request.expect and not spool.size
        if not request.length or awaits_continue or request.method == b"HEAD":
            spool.close()
            self.on_error("app_unreachable", detail, sent=False)
            return
        returner = self._app = BodyReturner(self, spool)
        error_fields = header_pairs(error_headers("app_unreachable", sent=False))
        fields = (b":status", b"502"), (b"content-type", RETURNED_BODY_TYPE), *error_fields
        self.on_headers(fields, False)
        self._tunnel.resume(self)
        returner.hold(False)
        if self._done:
            returner.send_end([])

    def _send_to_app(self, app: Any) -> None:
        self._app = app
        self.paused = False  # until the pending data fills the connection
        if isinstance(app, AppConnection):
            app.limit_reads(self._owner.windows.unsent)
        upload, self._upload = self._upload, None
        if upload is None:
            app.send_request(self, self._request, self._app_head)
        else:
            upload.send_to(app, self)
        if self._blocked:
            app.hold(True)
        pending, self._pending = self._pending, []
        for payload in pending:
            app.send_body(payload)
        if self._done:
            app.send_end(self._trailers)
        if self.held and not self.paused:
            self._tunnel.resume(self)

    def _drop_app(self, *, clean: bool) -> None:
        if self._upload is not None:
            self._upload.release()
            self._upload = None
        if self._connecting is not None:
            self._connecting.cancel()
            self._connecting = None
        app, self._app = self._app, None
        if app is not None:
            app.release(clean=clean)

    # ---- responses from the app ----

    def on_head(self, raw: bytes, response: ResponseHead) -> None:
        assert self._request is not None
        if self._request.upgrade == (b"websocket",) and 200 <= response.status < 300:
            # A 2xx would open a WebSocket (RFC 8441 5) whose bytes the app would read as requests.
            # Any client can trigger this, so it does not count as an app failure.
            self._drop_app(clean=False)
            self._send_local_reply(
                400,
                error_body(400, REQUEST_REFUSED, "the app does not accept WebSockets at this path"),
            )
            return
        status = b"%d" % response.status
        headers = header_pairs(response.lines)
        if self._key:
            headers = [field for field in headers if field[0] != SWITCHED_HEADER]
        self.on_headers(((b":status", status), *headers), False)

    def on_headers(self, headers: Pairs, done: bool) -> None:
        assert self._request is not None
        status = headers[0][1]
        if status[:1] == b"1":
            if status != b"100" or self._request.expect:
                self._h2.send_informational_response(self.number, headers)
            self._tunnel.flush_soon()
            return
        if self._owner_unknown:
            headers = (*headers, OWNER_UNKNOWN_HEADER)
        self._responding = True
        self._response = headers
        self._h2.send_response(self.number, headers, end_stream=done)
        if done:
            self._finish()
        else:
            self._tunnel.flush_soon()

    def on_body(self, payload: bytes) -> None:
        self._tunnel.send_body(self, payload)

    def on_end(self, trailers: list[bytes]) -> None:
        self._tunnel.end_body(
            self, header_pairs(forwardable_trailers(trailers)) if trailers else ()
        )
        self._finish()

    def on_switch(self, raw: bytes, response: ResponseHead, early: bytes) -> None:
        app, self._app = self._app, None
        assert isinstance(app, AppConnection)
        assert self._request is not None
        if not self._key or not is_valid_upgrade(response, self._request.upgrade, self._key):
            app.transport.abort()
            self.on_error("app_malformed", "the app did not answer the upgrade handshake")
            return
        app.become_relay()
        headers = [
            field for field in header_pairs(response.lines) if field[0] != b"sec-websocket-accept"
        ]
        if response.upgrade != (b"websocket",):
            headers.append((SWITCHED_HEADER, b"1"))
        self._responding = True
        self._h2.send_response(self.number, [(b":status", b"200"), *headers])
        stream_transport = cast("asyncio.Transport", _StreamPipe(self._tunnel, self))
        relay = PipeEnd(stream_transport, _noop, _noop)
        peer = PipeEnd(app.transport, _noop, _noop)
        relay.peer = peer
        peer.peer = relay
        self._relay = relay
        app.set_protocol(peer)
        if self._blocked:
            relay.pause_writing()
        if early:
            peer.data_received(early)
        self._tunnel.flush_soon()

    def on_error(self, error: str, detail: str, *, sent: bool = True) -> None:
        """Handle a missing, incomplete or malformed response, or a close after a complete one."""
        self._drop_app(clean=False)
        if self._is_answered:
            self._end_upload()
        elif self._responding:
            self.reset()
        else:
            self._send_local_reply(
                502, error_body(502, error, detail), *error_headers(error, sent=sent)
            )

    def on_refused(self) -> None:
        """Forward the app's refusal, so that the gateway retries without penalizing the host."""
        self._drop_app(clean=False)
        self.reset(INTERNAL_ERROR if self._responding else REFUSED_STREAM)

    def on_app_full(self, full: bool) -> None:
        if full:
            self.paused = True
        else:
            self._tunnel.resume(self)

    def _send_local_reply(self, status: int, body: bytes, *lines: bytes) -> None:
        """Send a response generated by the host itself."""
        headers = [
            (b":status", b"%d" % status),
            (b"content-type", b"application/json"),
            (b"content-length", b"%d" % len(body)),
            (b"cache-control", b"no-store"),
            *header_pairs(lines),
        ]
        without_body = self._request is not None and self._request.method == b"HEAD"
        self._h2.send_response(self.number, headers, end_stream=without_body)
        if not without_body:
            self._tunnel.send_body(self, body)
            self._tunnel.end_body(self)
        self._finish()

    def _finish(self) -> None:
        """End the response. An app that has accepted the request still gets the rest of it."""
        self._tunnel.flush_soon()
        self._is_answered = True
        has_more_body = not self._done and not self._key  # a WebSocket request never ends
        if not has_more_body or self._app is None or not self._app.wants_body:
            self._end_upload()

    def _end_upload(self) -> None:
        self._drop_app(clean=self._done)
        if not self._done:
            self._tunnel.stop_receiving(self)
        if self.paused:
            self._tunnel.resume(self)


class _StreamPipe(StreamTransport):
    """A stream as the transport of a relay."""

    def get_extra_info(self, name: str, default: object = None) -> object:
        return default


def _noop() -> None:
    """Do nothing, because the gateway is responsible for closing idle WebSockets."""
