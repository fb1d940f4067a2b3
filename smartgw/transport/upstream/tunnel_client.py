"""The gateway's end of one tunnel, and the requests that the gateway itself sends on it."""

import contextlib
from collections.abc import Callable
from typing import Final, Protocol

from smartgw.routing.tunnels import PING_SECONDS, AdmittedTunnel, TunnelLink
from smartgw.telemetry.labels import TunnelEnd
from smartgw.transport.http2_fields import OutgoingFields
from smartgw.transport.http2_frames import MAX_FRAMES, TunnelFrames
from smartgw.transport.scheduling import FairScheduler
from smartgw.transport.sockets import seconds_since_data, tcp_state
from smartgw.transport.upstream.http2_client import (
    STALLED_SECONDS,
    ClientOwner,
    ClientStream,
    Http2Client,
    VerifiedConnection,
)
from smartgw_hosts.http import http2_library
from smartgw_hosts.http.http2_scheduler import MIN_SEND_BYTES
from smartgw_hosts.http.http2_session import CANCEL, NO_ERROR, SessionStream
from smartgw_hosts.http.slicing import slice_of
from smartgw_hosts.tunnel import inventory
from smartgw_hosts.tunnel.link import Sending, SendMeter, read_report
from smartgw_hosts.tunnel.windows import (
    INITIAL_WINDOW_BYTES,
    MAX_STREAMS,
    GrowingWindow,
    WindowBudget,
)

REPLY_SECONDS: Final = 4.0
"""Seconds after which an unanswered PING is repeated."""
_MAX_MISSED_PINGS: Final = 2
"""Consecutive unanswered PINGs after which a tunnel is abandoned. PINGs are counted instead of
seconds, because a stalled process could not have received the replies.
"""
_MAX_MISSED_PINGS_WITH_REQUESTS: Final = 6
"""Consecutive unanswered PINGs after which even a tunnel with requests is closed. TCP's backoff can
turn a ten-second gap in the network into 20 seconds of silence after the first PING.
"""
_TIMER_SLACK: Final = 0.01
"""Timers may fire slightly early."""
_HANDSHAKE_TIMEOUT: Final = 10.0
"""Seconds to wait for the host's SETTINGS and its response to the list of replicas."""
_RESET_RETRY_SECONDS: Final = 0.1
"""Seconds between attempts to send deferred stream resets."""
_BACKLOG_SECONDS: Final = 0.25
"""How long after a large read the host is assumed to have more data waiting."""
STALLED_TIMEOUTS: Final = 2
"""Consecutive retransmission timeouts after which a tunnel is checked even if it delivers data."""
_STUCK_TIMEOUTS: Final = 4
"""Consecutive timeouts after which it fails that check. Fewer are common on a lossy link."""
_FRAMES_PER_STREAM: Final = 8
"""How many frames each open stream adds to those that are processed as soon as they arrive."""
_MAX_IMMEDIATE_FRAMES: Final = 512
_FRAMES_PER_TURN: Final = 1_024
_HEAD_SECONDS: Final = 1.0
"""A host writes a header block at once, so the parts of an ordinary one arrive close together."""
ORDINARY_INVENTORY_BYTES: Final = 65_536
"""An inventory of up to this size lists a few hundred containers."""
_REPLICAS_PATH: Final = b"/.well-known/smartgw/replicas"


class TunnelEvents(ClientOwner, Protocol):
    """Receives the events of a tunnel. Implemented by the pool of its host."""

    def joined(self, tunnel: TunnelHttp2Client) -> None:
        """Start using a tunnel that has become ready for requests."""

    def check_tunnels(self) -> None:
        """Handle a tunnel that no longer accepts requests."""

    def on_unresponsive(self, tunnel: TunnelHttp2Client) -> None:
        """Handle a host that does not answer a PING while requests are waiting."""


class TunnelHttp2Client(Http2Client):
    """A tunnel. The host receives the list of replicas first, and requests only after it responds.

    If a read has more small frames than the open streams explain, the rest waits for its turn in
    `turns`, and nothing more is read meanwhile.

    Attributes:
        agent: the tunnel carries the requests of the host's containers.
        holder: the tenant or the apps that the tunnel counts toward.
        process_number: see `AdmittedTunnel`.
        end: why the tunnel has ended or is ending.
        max_requests: maximum number of requests of the host, or of each of its containers.
            Long-lived streams do not count.
        on_abandoned: called once if the tunnel counts as lost, but stays open for its requests.
        on_draining: called once if the tunnel stays open only to finish its requests.
        on_filling: called when input from the host accumulates.
        on_polled: receives the result of each poll, and None when the tunnel becomes ready.
        failed_check: when the last unanswered liveness check began, or 0 if the tunnel works again.
        heard_at: when data last reached this machine. It may be up to a second behind.
        round_trip: seconds between the last PING and its reply, 0 before the first.
    """

    __slots__ = (
        "_any_resets",
        "_backlog_until",
        "_check_started",
        "_deferred_at",
        "_deferred_frames",
        "_deferred_resets",
        "_frames",
        "_has_eof",
        "_head_began",
        "_head_stream",
        "_host_sending",
        "_inventory",
        "_last_sent",
        "_link_changed",
        "_meter",
        "_missed",
        "_next_ping",
        "_pending_replicas",
        "_pinged",
        "_progressed",
        "_sending_replicas",
        "_stalled_at_byte",
        "_tunnel_owner",
        "_turns",
        "agent",
        "end",
        "failed_check",
        "heard_at",
        "holder",
        "host_id",
        "max_requests",
        "on_abandoned",
        "on_draining",
        "on_filling",
        "on_polled",
        "process_number",
        "round_trip",
    )

    def __init__(
        self,
        connection: VerifiedConnection,
        owner: TunnelEvents,
        admitted: AdmittedTunnel,
        windows: WindowBudget,
        replicas: bytes,
        max_requests: int,
        turns: FairScheduler,
    ) -> None:
        """Start HTTP/2 on an admitted tunnel.

        Args:
            replicas: the body of the request that sends the list of replicas.
            turns: schedules the tunnels that have many frames to process.
        """
        self.agent = admitted.agent
        self.max_requests = max_requests
        self.on_polled: Callable[[bytes | None], None] | None = None
        self.on_abandoned: Callable[[], None] | None = None
        self.on_draining: Callable[[], None] | None = None
        self.on_filling: Callable[[], None] | None = None
        self.holder = admitted.holder
        self.host_id = admitted.host_id
        self.process_number = admitted.process_number
        self.end = TunnelEnd.LOST
        self.round_trip = 0.0
        self._any_resets = admitted.resets == 0
        self._backlog_until = 0.0
        self._check_started = 0.0
        self._last_sent = 0.0
        self._next_ping = 0.0
        self._turns = turns
        self._frames = TunnelFrames()
        self._deferred_frames = b""
        self._deferred_at = 0.0
        self._has_eof = False
        self._head_stream = 0  # the stream whose header block is unfinished
        self._head_began = 0.0
        self._progressed = False  # the last batch of frames had something for a request
        self._deferred_resets: dict[SessionStream, int] = {}
        self._inventory: InventoryStream | None = None
        self._host_sending: Sending | None = None
        self._link_changed = False
        self._meter = SendMeter()
        self._missed = 0
        self._pinged = 0.0
        self._stalled_at_byte: int | None = None
        self.failed_check = 0.0
        self.heard_at = 0.0
        self._pending_replicas: bytes | None = replicas
        self._sending_replicas = False
        self._tunnel_owner = owner
        super().__init__(
            connection,
            owner,
            windows,
            b"http",
            _HANDSHAKE_TIMEOUT,
            MAX_STREAMS,
            INITIAL_WINDOW_BYTES,
            any_resets=self._any_resets,
        )
        self.reports = True
        self.speaks_grpc = admitted.http2

    def new_window(self, tenant: str) -> GrowingWindow:
        return super().new_window(tenant if self.agent else self.holder)

    @property
    def accepts_requests(self) -> bool:
        """Whether the tunnel accepts requests, now or once it has a free stream."""
        return self.ready and not (self._draining or self._closing)

    @property
    def has_stream(self) -> bool:
        """Whether the tunnel can take another request now."""
        has_room = len(self.streams) < self._max_streams and not self.is_congested
        return has_room and self.is_usable and not self.is_busy

    @property
    def is_usable(self) -> bool:
        """Whether the tunnel accepts requests, and has not fallen silent."""
        return self.accepts_requests and not self.failed_check

    @property
    def is_busy(self) -> bool:
        """Whether the tunnel has reached its request limit. Long-lived streams do not count."""
        return len(self.streams) - len(self.long_lived) >= self.max_requests

    @property
    def has_backlog(self) -> bool:
        """Whether a new request would have to share the tunnel with a transfer."""
        is_downloading = self.loop.time() < self._backlog_until
        return len(self.streams) > self.own_streams and (self._write_paused or is_downloading)

    def is_less_loaded_than(self, other: TunnelHttp2Client) -> bool:
        """Compare by whether a stream is free, then by backlog, and then by open streams."""
        if (self.free_streams > 0) != (other.free_streams > 0):
            return self.free_streams > 0
        if self.has_backlog != other.has_backlog:
            return other.has_backlog
        return len(self.streams) < len(other.streams)

    @property
    def is_crowded(self) -> bool:
        """Whether half of the tunnel's streams may be in use."""
        return 2 * len(self.streams) >= min(self.max_requests, self._max_streams)

    @property
    def free_requests(self) -> int:
        """The number of requests that the tunnel can still take."""
        below_limit = self.max_requests - len(self.streams) + len(self.long_lived)
        return max(0, min(below_limit, self.free_streams)) if self.accepts_requests else 0

    # ---- an agent's containers ----

    @property
    def free_streams(self) -> int:
        """The number of streams that the host still allows."""
        return self._max_streams - len(self.streams)

    @property
    def h2(self) -> http2_library.Connection:
        """The HTTP/2 state, for creating a stream. Call `can_open_stream` first."""
        return self._h2

    def poll(self, body: bytes) -> None:
        """Ask the agent for its next inventory. A poll that is still open ends without a result."""
        self._cancel_poll()
        if self.accepts_requests and self._h2.can_send_request:
            self._inventory = InventoryStream(self, self._h2)
            self.own_streams = 1
            self._inventory.send(b"POST", inventory.PATH, body)
        else:
            self.leave()
            self._report_poll(None)

    def is_polling(self, stream: InventoryStream) -> bool:
        """Return whether a poll has neither ended nor been replaced."""
        return stream is self._inventory

    def poll_ended(self, stream: InventoryStream, body: bytes | None) -> None:
        """Report the result of a poll, unless another poll has replaced it."""
        if self.is_polling(stream):
            self._cancel_poll()
            self._report_poll(body)

    def _report_poll(self, body: bytes | None) -> None:
        if self.on_polled is not None:
            self.on_polled(body)

    def _cancel_poll(self) -> None:
        stream = self._inventory
        if stream is not None:
            self._inventory = None
            stream.body.clear()  # the stream stays open until its reset can be written
            self.own_streams = 0
            self.cancel(stream)

    def leave(self) -> None:
        if not self._draining:
            # Waiting requests may have no tunnel left. The caller may be serving one of them.
            self.loop.call_soon(self._tunnel_owner.stream_available)
            # The host must dial again, to get new stream IDs or to learn that it was replaced.
            must_dial = self.end is TunnelEnd.REPLACED or not self._h2.can_send_request
            if must_dial and self.streams and not self._closing:
                self._h2.send_goaway()
                self.flush_soon()
        super().leave()
        self._report_draining()
        if self._inventory is not None:
            self.poll_ended(self._inventory, None)  # an open poll would keep the tunnel open

    def _report_draining(self) -> None:
        on_draining, self.on_draining = self.on_draining, None
        if on_draining is not None and not self._closing:
            on_draining()
            self._tunnel_owner.check_tunnels()

    # ---- replicas ----

    def mark_ready(self) -> None:
        self._send_pending_replicas()

    def send_replicas(self, replicas: bytes) -> None:
        """Send the current list of replicas to the host."""
        self._pending_replicas = replicas
        if self.ready:
            self._send_pending_replicas()

    def _send_pending_replicas(self) -> None:
        # Send one list at a time. Of several pending changes, only the last matters.
        replicas = self._pending_replicas
        if replicas is not None and not self._sending_replicas and self._h2.can_send_request:
            self._pending_replicas = None
            self._sending_replicas = True
            ReplicasStream(self, self._h2).send(b"PUT", _REPLICAS_PATH, replicas)
            if not self.ready:
                self.deadline = self.loop.time() + _HANDSHAKE_TIMEOUT

    def replicas_acknowledged(self) -> None:
        """Continue after the host has responded to the list of replicas, with any status."""
        self._sending_replicas = False
        if not self.ready:
            super().mark_ready()
            self._tunnel_owner.joined(self)
            self._report_poll(None)
        self._send_pending_replicas()

    # ---- memory ----

    def held_bytes(self) -> int:
        # The library keeps the decoded headers, whose size the frames do not reveal.
        head_bytes = 2 * self.bounds.head if self._head_stream else 0
        received = len(self._deferred_frames) + self._inventory_bytes() + head_bytes
        return super().held_bytes() + received

    def _inventory_bytes(self) -> int:
        return 0 if self._inventory is None else len(self._inventory.body)

    def is_backed_up(self, now: float) -> bool:
        is_flooding = bool(self._deferred_frames) and (
            not self._progressed or now - self._deferred_at >= STALLED_SECONDS
        )
        has_large_inventory = self._inventory_bytes() > ORDINARY_INVENTORY_BYTES
        has_stalled_head = self._head_stream != 0 and now - self._head_began >= _HEAD_SECONDS
        return is_flooding or has_large_inventory or has_stalled_head or super().is_backed_up(now)

    def report_filling(self) -> None:
        """Report that input from the host is accumulating."""
        if self.on_filling is not None:
            self.on_filling()

    # ---- taking turns ----

    def data_received(self, data: bytes) -> None:
        if self._deferred_frames:
            self._deferred_frames += data
            return
        allowance = MAX_FRAMES + _FRAMES_PER_STREAM * len(self.streams)
        if self._process_batch(data, min(allowance, _MAX_IMMEDIATE_FRAMES)):
            self._deferred_at = self.last_received
            self.transport.pause_reading()
            self.report_filling()

    def run_step(self) -> None:
        """Take a turn: process the next batch of frames."""
        has_more = self._process_batch(self._deferred_frames, _FRAMES_PER_TURN)
        if self._progressed:
            self._turns.credit(self.holder)  # real work stays out of the slow lane
        if has_more or self.transport.is_closing():
            return
        if self._has_eof:
            self.transport.close()
        else:
            self.transport.resume_reading()

    def _process_batch(self, data: bytes, allowance: int) -> bool:
        """Process the frames that `allowance` covers. Return whether others wait for a turn."""
        size = self._frames.feed(data, allowance)
        if (head_stream := self._frames.unfinished_head()) != self._head_stream:
            self._head_stream = head_stream
            self._head_began = self.loop.time()
        self._deferred_frames = b""
        self._progressed = False
        try:
            self._process(slice_of(data, 0, size))
        except Exception:
            self.transport.abort()  # in a turn, the event loop would leave the tunnel paused
            raise
        if size == len(data) or self._closing or self.transport.is_closing():
            return False
        self._deferred_frames = data[size:]
        self._turns.add(self.holder, self)
        return True

    def consume(self, stream: SessionStream, size: int) -> None:
        if size:
            self._progressed = True
        super().consume(stream, size)

    def eof_received(self) -> bool | None:
        self._has_eof = True
        return bool(self._deferred_frames)  # they may complete responses, so stay open for them

    # ---- liveness ----

    def _process(self, data: bytes) -> None:
        self._missed = 0
        has_recovered = self.failed_check > 0 and not self._is_sending_stuck()
        if has_recovered:
            self.failed_check = 0.0
        super().data_received(data)
        if len(data) >= MIN_SEND_BYTES:
            self._backlog_until = self.last_received + _BACKLOG_SECONDS
        if has_recovered:
            self._tunnel_owner.stream_available()
        if self.last_received >= self.heard_at + 1:
            # After this process has stalled, the data may be much older than the read.
            self.heard_at = self.last_received - seconds_since_data(self.transport)
        if self._draining and self._inventory is not None:
            self.leave()
        if self._draining or self._closing:
            self._report_draining()
            self._tunnel_owner.stream_available()  # waiting requests may have no tunnel left

    def begin(self, stream: ClientStream, fields: OutgoingFields, done: bool) -> int:
        self._last_sent = stream.sent_at
        self._link_changed = True
        return super().begin(stream, fields, done)

    def _on_streams_closed(self) -> None:
        self._progressed = True
        self._tunnel_owner.stream_available()  # without postponing the next PING

    def expire(self, now: float) -> None:
        if self._pinged and not self._missed:  # the first PING always measures the round trip
            # During a download, only the host would notice silence.
            self._next_ping = min(self.last_received, self._last_sent) + PING_SECONDS
        due = now + _TIMER_SLACK >= self._next_ping
        has_requests = len(self.streams) > self.own_streams
        max_missed = _MAX_MISSED_PINGS_WITH_REQUESTS if has_requests else _MAX_MISSED_PINGS
        if self._closing or not self.ready or (due and self._missed >= max_missed):
            self.transport.abort()
            return
        if due:
            if self._missed == _MAX_MISSED_PINGS:
                self._abandon()
            self._missed += 1
            self._next_ping = max(now, self.last_received + PING_SECONDS) + REPLY_SECONDS
            self._ping(now)
        self._check_slow_streams(now)
        # Data that arrives in the meantime brings the next PING forward.
        self.deadline = min(self.deadline, self._next_ping, now + PING_SECONDS)
        self.checker.schedule_if_near(self)

    def _abandon(self) -> None:
        """Treat the tunnel as lost, except that the requests on it may still be answered."""
        self.on_polled = None
        on_abandoned, self.on_abandoned = self.on_abandoned, None
        if on_abandoned is not None:
            on_abandoned()
        self._h2.send_goaway()  # the host may still hear this end, and must dial again
        self.leave()

    def _ping(self, now: float) -> None:
        self._pinged = self._last_sent = now
        self._h2.ping()
        self.flush_soon()

    def on_ping_ack(self) -> None:
        self.round_trip = self.loop.time() - self._pinged
        if len(self.streams) <= self.own_streams and not self._closing:
            self.deadline = self._pinged + PING_SECONDS  # saves waking up to look for the reply

    def check_liveness(self, now: float, timeout: float) -> None:
        """Ping a slow host. Any data received within `timeout` seconds counts as a reply.

        The exception is a tunnel that receives data, but cannot deliver any.
        """
        if not self._check_started and self.ready and not self._closing:
            self._check_started = now
            state = tcp_state(self.transport)
            is_stalled = state.timeouts >= STALLED_TIMEOUTS
            self._stalled_at_byte = state.bytes_acked if is_stalled else None
            self._ping(now)
            self.loop.call_later(timeout, self._finish_check)

    def _is_sending_stuck(self) -> bool:
        """Return whether the data that was overdue at the last check is still unacknowledged."""
        if self._stalled_at_byte is None:
            return False
        state = tcp_state(self.transport)
        return state.bytes_acked == self._stalled_at_byte and state.timeouts >= _STUCK_TIMEOUTS

    def _finish_check(self) -> None:
        check_started, self._check_started = self._check_started, 0.0
        is_silent = self.last_received < check_started
        if not self._closing and (is_silent or self._is_sending_stuck()):
            self.failed_check = check_started
            self._tunnel_owner.on_unresponsive(self)

    # ---- the quality of the link ----

    def on_ping(self, payload: bytes) -> None:
        sending = read_report(payload)
        if sending is not None:
            self._host_sending = sending
            self._link_changed = True

    def measure_link(self) -> TunnelLink | None:
        """Return how both ends send, or None if the tunnel has been idle since the last call."""
        if self._closing or not (self._link_changed or len(self.streams) > self.own_streams):
            return None
        self._link_changed = False
        self._meter.measure(self.transport.get_extra_info("socket"))
        return TunnelLink(self._host_sending, self._meter.latest)

    # ---- closing ----

    def finish(self, end: TunnelEnd) -> None:
        """Accept no more requests, and close after the current ones."""
        self.end = end
        self.leave()

    def abort(self, end: TunnelEnd) -> None:
        """Abort the tunnel and all requests on it."""
        if self.end is TunnelEnd.LOST:
            self.end = end
        self.transport.abort()

    def _end(self) -> None:
        if not self._closing:
            # Send GOAWAY, so that the host does not mistake the close for a broken connection.
            with contextlib.suppress(http2_library.NGH2Error):
                self._h2.terminate_connection(NO_ERROR)
                self.transport.post(self._h2.data_to_send())
        super()._end()

    def connection_lost(self, exc: Exception | None) -> None:
        if self.end is TunnelEnd.LOST and self._draining:
            self.end = TunnelEnd.DRAINED
        self._turns.discard(self.holder, self)
        self._deferred_frames = b""
        self._deferred_resets.clear()
        self._inventory = None
        self.on_polled = None
        super().connection_lost(exc)

    # ---- requests that clients cancel ----

    def cancel(self, stream: SessionStream, error: int = CANCEL) -> None:
        """Reset a stream. Resets are rate-limited, because some hosts disconnect after too many."""
        if not self.is_stream_open(stream):
            return
        if self._any_resets or (
            not self._deferred_resets and not self._resets.take(self.loop.time())
        ):
            self._reset(stream.number, error)
            return
        if not self._deferred_resets:
            self.loop.call_later(_RESET_RETRY_SECONDS, self._send_deferred_resets)
        self._deferred_resets[stream] = error

    def _send_deferred_resets(self) -> None:
        """Send the deferred resets that the rate limit now allows."""
        deferred, self._deferred_resets = self._deferred_resets, {}
        for stream, error in deferred.items():
            self.cancel(stream, error)


class ControlStream(ClientStream):
    """A request with a JSON body that the gateway itself sends to a host."""

    __slots__ = ("_tunnel",)

    def __init__(self, tunnel: TunnelHttp2Client, h2: http2_library.Connection) -> None:
        super().__init__(tunnel, h2)
        self._tunnel = tunnel

    def send(self, method: bytes, path: bytes, body: bytes) -> None:
        """Send the whole request."""
        fields = [
            (b":method", method),
            (b":scheme", b"http"),
            (b":authority", b"smartgw"),
            (b":path", path),
            (b"content-type", b"application/json"),
            (b"content-length", b"%d" % len(body)),
        ]
        self.number = self._client.begin(self, fields, False)
        self._h2.send_data(self.number, body, end_stream=True)


class ReplicasStream(ControlStream):
    """The request that sends a host the list of all gateway replicas."""

    __slots__ = ()

    def take_head(self, fields: tuple[tuple[bytes, bytes], ...], done: bool) -> None:
        """Ignore the response head, because any response is accepted."""

    def closed(self, error: int) -> None:
        self._tunnel.replicas_acknowledged()


class InventoryStream(ControlStream):
    """The long poll for an agent's next list of containers. `body` is what has arrived of it."""

    __slots__ = ("body",)

    def __init__(self, tunnel: TunnelHttp2Client, h2: http2_library.Connection) -> None:
        super().__init__(tunnel, h2)
        self.body = bytearray()

    def take_head(self, fields: tuple[tuple[bytes, bytes], ...], done: bool) -> None:
        if done or fields[0][1] != b"200":
            self._tunnel.poll_ended(self, None)

    def take_body(self, payload: bytes, done: bool) -> None:
        self._tunnel.consume(self, len(payload))
        if not self._tunnel.is_polling(self):
            return
        # One excess byte is enough for the parser to report the size.
        self.body += payload[: inventory.MAX_INVENTORY_BYTES + 1 - len(self.body)]
        if len(self.body) > ORDINARY_INVENTORY_BYTES:
            self._tunnel.report_filling()
        if done or len(self.body) > inventory.MAX_INVENTORY_BYTES:
            self.take_end([])

    def take_end(self, trailers: list[bytes]) -> None:
        body, self.body = bytes(self.body), bytearray()
        self._tunnel.poll_ended(self, body)

    def closed(self, error: int) -> None:
        self._tunnel.poll_ended(self, None)
