"""The tunnels that a host has opened to this process, and their pool (contract 13, 13.7)."""

import contextlib
from typing import Final, Protocol

import ngh2

from smartgw.base.capacity import CapacityLimit
from smartgw.base.errors import Reason
from smartgw.base.telemetry.labels import TunnelEnd
from smartgw.routing.snapshot import HostEntry
from smartgw.routing.tunnels import PING_SECONDS, RECONNECT_SECONDS, AdmittedTunnel
from smartgw.transport.exchange import Exchange, UpstreamStream
from smartgw.transport.upstream.fair_queue import Shares
from smartgw.transport.upstream.http1_client import UpstreamConnection
from smartgw.transport.upstream.http2_client import (
    ClientOwner,
    ClientStream,
    Http2Client,
    VerifiedConnection,
)
from smartgw.transport.upstream.pool import HostPool, PoolEndpoint, Pools
from smartgw_hosts.http.http2_session import CANCEL, NO_ERROR, SessionStream
from smartgw_hosts.tunnel.windows import (
    INITIAL_WINDOW_BYTES,
    MAX_STREAMS,
    GrowingWindow,
    WindowBudget,
)

_MAX_MISSED_PINGS: Final = 3
"""Consecutive unanswered PINGs after which a tunnel is closed. PINGs are counted instead of
seconds, because a stalled process could not have received the replies.
"""
_HANDSHAKE_TIMEOUT: Final = 10.0
"""Seconds to wait for the host's SETTINGS and its response to the list of replicas."""
_RESET_RETRY_SECONDS: Final = 0.1
"""Seconds between attempts to send deferred stream resets."""
_REPLICAS_PATH: Final = b"/.well-known/smartgw/places"


class TunnelOwner(ClientOwner, Protocol):
    """Receives the events of a tunnel. Implemented by the pool of its host."""

    def joined(self, tunnel: "TunnelClient") -> None:
        """Start using a tunnel that has become ready for requests."""

    def on_unresponsive(self, tunnel: "TunnelClient") -> None:
        """Handle a host that does not answer a PING while requests are waiting."""


class TunnelClient(Http2Client):
    """A tunnel. The host receives the list of replicas first, and requests only after it responds.

    Attributes:
        boot: the boot number of the host's process.
        end: why the tunnel has ended or is ending.
        round_trip: seconds between the last PING and its reply, 0 before the first.
    """

    __slots__ = (
        "_any_resets",
        "_check_started",
        "_deferred_resets",
        "_holder",
        "_max_requests",
        "_missed",
        "_next_ping",
        "_pinged",
        "_replicas",
        "_replicas_pending",
        "_sending_replicas",
        "_tunnel_owner",
        "boot",
        "end",
        "round_trip",
    )

    def __init__(
        self,
        connection: VerifiedConnection,
        owner: TunnelOwner,
        admitted: AdmittedTunnel,
        windows: WindowBudget,
        replicas: bytes,
        max_requests: int,
    ) -> None:
        """Start HTTP/2 on an admitted tunnel.

        Args:
            replicas: the body of the request that sends the list of replicas.
            max_requests: maximum number of requests, not counting long-lived streams.
        """
        self.boot = admitted.boot
        self.end = TunnelEnd.LOST
        self.round_trip = 0.0
        self._any_resets = admitted.resets == 0
        self._check_started = 0.0
        self._next_ping = 0.0
        self._holder = admitted.holder
        self._deferred_resets: dict[SessionStream, int] = {}
        self._max_requests = max_requests
        self._missed = 0
        self._pinged = 0.0
        self._replicas = replicas
        self._sending_replicas = False
        self._tunnel_owner = owner
        self._replicas_pending = True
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
        return super().new_window(self._holder)

    @property
    def accepts_requests(self) -> bool:
        """Whether the tunnel accepts requests, now or once it has a free stream."""
        return self.ready and not (self._draining or self._closing)

    @property
    def has_stream(self) -> bool:
        """Whether the tunnel can take another request now."""
        return self.accepts_requests and not self.is_busy and len(self.streams) < self._max_streams

    @property
    def is_busy(self) -> bool:
        """Whether the tunnel has reached its request limit. Long-lived streams do not count."""
        return len(self.streams) - len(self.long_lived) >= self._max_requests

    # ---- replicas ----

    def mark_ready(self) -> None:
        self._send_pending_replicas()

    def send_replicas(self, replicas: bytes) -> None:
        """Send the current list of replicas to the host."""
        self._replicas = replicas
        self._replicas_pending = True
        if self.ready:
            self._send_pending_replicas()

    def _send_pending_replicas(self) -> None:
        # Send one list at a time. Of several pending changes, only the last matters.
        if self._replicas_pending and not self._sending_replicas and self._h2.can_send_request:
            self._replicas_pending = False
            self._sending_replicas = True
            ReplicasStream(self, self._h2).send_replicas(self._replicas)
            if not self.ready:
                self.deadline = self.loop.time() + _HANDSHAKE_TIMEOUT

    def replicas_acknowledged(self) -> None:
        """Continue after the host has responded to the list of replicas, with any status."""
        self._sending_replicas = False
        if not self.ready:
            super().mark_ready()
            self._tunnel_owner.joined(self)
        self._send_pending_replicas()

    # ---- liveness (13.7) ----

    def data_received(self, data: bytes) -> None:
        self._missed = 0
        super().data_received(data)

    def expire(self, now: float) -> None:
        if self._closing or not self.ready or self._missed >= _MAX_MISSED_PINGS:
            self.transport.abort()
            return
        if now >= self._next_ping:
            self._missed += 1
            self._next_ping = now + PING_SECONDS
            self._ping(now)
        self._check_slow_streams(now)
        self.deadline = min(self.deadline, self._next_ping)
        self.checker.schedule_if_near(self)

    def _ping(self, now: float) -> None:
        self._pinged = now
        self._h2.ping()
        self.flush_soon()

    def on_ping_ack(self) -> None:
        self.round_trip = self.loop.time() - self._pinged

    def check_liveness(self, now: float, timeout: float) -> None:
        """Ping a slow host. Any data received within `timeout` seconds counts as a reply."""
        if not self._check_started and self.ready and not self._closing:
            self._check_started = now
            self._ping(now)
            self.loop.call_later(timeout, self._finish_check)

    def _finish_check(self) -> None:
        check_started, self._check_started = self._check_started, 0.0
        if self.last_received < check_started and not self._closing:
            self._tunnel_owner.on_unresponsive(self)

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
            with contextlib.suppress(ngh2.NGH2Error):
                self._h2.terminate_connection(NO_ERROR)
                self.transport.post(self._h2.data_to_send())
        super()._end()

    def connection_lost(self, exc: Exception | None) -> None:
        if self.end is TunnelEnd.LOST and self._draining:
            self.end = TunnelEnd.DRAINED
        self._deferred_resets.clear()
        super().connection_lost(exc)

    # ---- requests that clients cancel (13.10) ----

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


class ReplicasStream(ClientStream):
    """The request that sends a host the list of all gateway replicas (contract 13.6)."""

    __slots__ = ("_tunnel",)

    def __init__(self, tunnel: TunnelClient, h2: ngh2.Connection) -> None:
        super().__init__(tunnel, h2)
        self._tunnel = tunnel

    @property
    def app_id(self) -> str | None:
        return None

    @property
    def unanswered(self) -> Exchange | None:
        return None

    def send_replicas(self, replicas: bytes) -> None:
        fields = [
            (b":method", b"PUT"),
            (b":scheme", b"http"),
            (b":authority", b"smartgw"),
            (b":path", _REPLICAS_PATH),
            (b"content-type", b"application/json"),
            (b"content-length", b"%d" % len(replicas)),
        ]
        self.number = self._client.begin(self, fields, False)
        self._h2.send_data(self.number, replicas, end_stream=True)

    def take_head(self, fields: tuple[tuple[bytes, bytes], ...], done: bool) -> None:
        """Ignore the response head, because any response is accepted."""

    def closed(self, error: int) -> None:
        self._tunnel.replicas_acknowledged()


_NO_TUNNEL = "the host has no tunnel to this worker"
# Streams are not counted per app, because a tunnel has few apps.
_NO_SHARES: Shares[UpstreamConnection] = Shares()


class TunnelPool(HostPool):
    """The tunnels of one host. A request uses the least loaded tunnel.

    A host without a tunnel is marked as suspect. Requests wait for it to reconnect only if no other
    host can serve them.
    """

    __slots__ = ("_reconnect_deadline", "_tunnels")

    def __init__(self, pools: Pools, host: HostEntry) -> None:
        super().__init__(pools, host)
        self.tunneled = True
        self._tunnels: dict[TunnelClient, None] = {}
        self._reconnect_deadline = 0.0
        self._await_reconnect(pools.tunnels_due)

    # ---- requests ----

    def acquire(self, exchange: Exchange) -> UpstreamStream | None:
        stream = self._stream()
        if stream is not None:
            return stream
        self._check_tunnels()
        if self.last_error and self.pools.loop.time() < self._reconnect_deadline:
            self.waiting.add(exchange)
        elif self.last_error:
            self.pools.handler.attempt_failed(exchange, Reason.NO_UPSTREAM)
        else:
            exchange.exceeded_limit = self.reached_limit()
            self.pools.handler.attempt_failed(exchange, Reason.SATURATED)
        return None

    def reached_limit(self) -> CapacityLimit | None:
        if self.last_error:
            return None
        busy = any(tunnel.is_busy for tunnel in self._tunnels)
        return CapacityLimit.TUNNEL_STREAMS if busy else CapacityLimit.HOST_STREAMS

    def _stream(self) -> UpstreamStream | None:
        """Return a stream on the least loaded tunnel, or None if all tunnels are full."""
        while True:
            best: TunnelClient | None = None
            for tunnel in self._tunnels:
                if tunnel.has_stream and (best is None or len(tunnel.streams) < len(best.streams)):
                    best = tunnel
            if best is None:
                return None
            # A tunnel that turns out to be closed is skipped in the next round.
            stream = best.open_stream()
            if stream is not None:
                return stream

    def is_ejected(self) -> bool:
        """Return whether a request would be refused now."""
        self._check_tunnels()
        if self.last_error:
            return self.pools.loop.time() >= self._reconnect_deadline
        return not any(tunnel.has_stream for tunnel in self._tunnels)

    def stream_available(self) -> None:
        """Assign free streams to the requests that have been waiting for a tunnel."""
        while (exchange := self.waiting.first(_NO_SHARES, 1)) is not None:
            stream = self._stream()
            if stream is None:
                return
            self.waiting.take(exchange)
            self.pools.handler.stream_ready(exchange, stream)

    def dial(self) -> None:
        """Do nothing, because the host opens the connections."""

    # ---- tunnels ----

    def add(self, tunnel: TunnelClient) -> None:
        """Add a new tunnel that is not ready for requests yet."""
        self._tunnels[tunnel] = None

    def joined(self, tunnel: TunnelClient) -> None:
        """Start using a new tunnel, and drain the tunnels from the host's earlier processes."""
        self.suspect = False
        self.last_error = ""
        for other in list(self._tunnels):
            if other.boot < tunnel.boot:
                other.finish(TunnelEnd.REPLACED)
        self.stream_available()

    def remove_client(self, client: Http2Client) -> None:
        """Remove a tunnel that has ended."""
        for tunnel in list(self._tunnels):
            if tunnel is client:
                del self._tunnels[tunnel]
        self._check_tunnels()
        self.pools.forget_if_unused(self)

    def _check_tunnels(self) -> None:
        """Start waiting for a reconnect if no tunnel accepts requests any more."""
        if not self.last_error and not any(tunnel.accepts_requests for tunnel in self._tunnels):
            self._await_reconnect()

    def _await_reconnect(self, at_least_until: float = 0.0) -> None:
        self.suspect = True
        self.last_error = _NO_TUNNEL
        loop = self.pools.loop
        self._reconnect_deadline = max(loop.time() + RECONNECT_SECONDS, at_least_until)
        loop.call_at(self._reconnect_deadline, self._give_up)

    def _give_up(self) -> None:
        if self.last_error and self.pools.loop.time() >= self._reconnect_deadline:
            self.fail_waiting(Reason.NO_UPSTREAM)

    @property
    def in_use(self) -> bool:
        return bool(self.outstanding or self._tunnels)

    def retire(self, abort: bool) -> None:
        """Send the host no more requests. Its tunnels stay open, unless it lost its enrollment."""
        self._endpoint.retired = True
        self.fail_waiting(Reason.NO_UPSTREAM)
        if abort:
            for tunnel in list(self._tunnels):
                tunnel.abort(TunnelEnd.REVOKED)
        self.pools.forget_if_unused(self)

    # ---- liveness ----

    @property
    def last_response(self) -> float:
        return max((tunnel.last_received for tunnel in self._tunnels), default=0.0)

    def streams(self, endpoint: PoolEndpoint) -> list[UpstreamStream]:
        return [stream for tunnel in self._tunnels for stream in tunnel.streams.values()]

    def overdue(self, client: Http2Client, exchange: Exchange, now: float) -> float:
        """Health-check a host that is slow to respond, unless it has sent data recently."""
        due = client.last_received + self.pools.probe_after
        if now < due:
            return due
        self.pools.handler.unanswered(exchange, now)
        return self.check_liveness(now)

    def check_liveness(self, now: float) -> float:
        for tunnel in self._tunnels:
            tunnel.check_liveness(now, self.pools.silence)
        return now + self.pools.probe_after

    def on_unresponsive(self, tunnel: TunnelClient) -> None:
        """Retry the requests of an unresponsive tunnel elsewhere, where that is safe."""
        self.deprioritize()
        self.pools.retry_elsewhere(list(tunnel.streams.values()))

    def _clear_suspect(self) -> None:
        self.suspect = bool(self.last_error)

    def count_relay(self, change: int) -> None:
        """Add `change` to the number of open relays: 1 when a relay starts, -1 when it ends."""
        self.outstanding += change
