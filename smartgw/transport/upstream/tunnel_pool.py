"""The tunnels that a host has opened to this process, and their pool (contract 13, 13.7)."""

import contextlib
from typing import Final, Protocol

import ngh2

from smartgw.base.capacity import CapacityLimit
from smartgw.base.errors import Reason
from smartgw.base.telemetry.labels import TunnelEnd
from smartgw.routing.snapshot import HostEntry
from smartgw.routing.tunnels import PING_SECONDS, RETURN_SECONDS, AdmittedTunnel
from smartgw.transport.exchange import Exchange, UpstreamStream
from smartgw.transport.upstream.fair_queue import Shares
from smartgw.transport.upstream.http1_client import UpstreamConnection
from smartgw.transport.upstream.http2_client import (
    ClientOwner,
    ClientStream,
    Http2Client,
    Opened,
)
from smartgw.transport.upstream.pool import HostPool, PoolEndpoint, Pools
from smartgw_hosts.http.http2_session import CANCEL, NO_ERROR, SessionStream
from smartgw_hosts.tunnel.windows import (
    FIRST_WINDOW,
    MAX_STREAMS,
    GrowingWindow,
    Windows,
)

_MAX_MISSED: Final = 3
"""Consecutive unanswered PINGs after which a tunnel is closed. PINGs are counted instead of
seconds, because a stalled process could not have received the replies.
"""
_PATIENCE: Final = 10.0
"""Seconds to wait for the host's SETTINGS and its response to the list of replicas."""
_RESETS_SECONDS: Final = 0.1
"""Seconds between attempts to send deferred stream resets."""
_PLACES: Final = b"/.well-known/smartgw/places"


class TunnelHolder(ClientOwner, Protocol):
    """Receives the events of a tunnel. Implemented by the pool of its host."""

    def joined(self, tunnel: "TunnelClient") -> None:
        """Start using a tunnel that has become ready for requests."""

    def fell_silent(self, tunnel: "TunnelClient") -> None:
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
        "_asked_at",
        "_due",
        "_holder",
        "_late",
        "_max_requests",
        "_missed",
        "_pinged",
        "_places",
        "_telling",
        "_tunnel_owner",
        "_untold",
        "boot",
        "end",
        "round_trip",
    )

    def __init__(
        self,
        opened: Opened,
        owner: TunnelHolder,
        admitted: AdmittedTunnel,
        windows: Windows,
        places: bytes,
        most: int,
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
        self._asked_at = 0.0
        self._due = 0.0
        self._holder = admitted.holder
        self._late: dict[SessionStream, int] = {}
        self._max_requests = most
        self._missed = 0
        self._pinged = 0.0
        self._places = places
        self._telling = False
        self._tunnel_owner = owner
        self._untold = True
        super().__init__(
            opened,
            owner,
            windows,
            b"http",
            _PATIENCE,
            MAX_STREAMS,
            FIRST_WINDOW,
            any_resets=self._any_resets,
        )
        self.reports = True
        self.speaks_grpc = admitted.http2

    def new_window(self, tenant: str) -> GrowingWindow:
        return super().new_window(self._holder)

    @property
    def takes_requests(self) -> bool:
        """Whether the tunnel accepts requests, now or once it has a free stream."""
        return self.ready and not (self._leaving or self._closing)

    @property
    def has_stream(self) -> bool:
        """Whether the tunnel can take another request now."""
        return self.takes_requests and not self.is_busy and len(self.streams) < self._most

    @property
    def is_busy(self) -> bool:
        """Whether the tunnel has reached its request limit. Long-lived streams do not count."""
        return len(self.streams) - len(self.long_lived) >= self._max_requests

    # ---- replicas ----

    def agreed(self) -> None:
        self._tell()

    def tell(self, places: bytes) -> None:
        """Send the current list of replicas to the host."""
        self._places = places
        self._untold = True
        if self.ready:
            self._tell()

    def _tell(self) -> None:
        # Send one list at a time. Of several pending changes, only the last matters.
        if self._untold and not self._telling and self._h2.can_send_request:
            self._untold = False
            self._telling = True
            PlacesStream(self, self._h2).tell(self._places)
            if not self.ready:
                self.deadline = self.loop.time() + _PATIENCE

    def told(self) -> None:
        """Continue after the host has responded to the list of replicas, with any status."""
        self._telling = False
        if not self.ready:
            super().agreed()
            self._tunnel_owner.joined(self)
        self._tell()

    # ---- liveness (13.7) ----

    def data_received(self, data: bytes) -> None:
        self._missed = 0
        super().data_received(data)

    def expire(self, now: float) -> None:
        if self._closing or not self.ready or self._missed >= _MAX_MISSED:
            self.transport.abort()
            return
        if now >= self._due:
            self._missed += 1
            self._due = now + PING_SECONDS
            self._ping(now)
        self._look_after(now)
        self.deadline = min(self.deadline, self._due)
        self.deadlines.hasten(self)

    def _ping(self, now: float) -> None:
        self._pinged = now
        self._h2.ping()
        self.flush_soon()

    def ponged(self) -> None:
        self.round_trip = self.loop.time() - self._pinged

    def ask(self, now: float, patience: float) -> None:
        """Ping a host that keeps requests waiting. Any data within `timeout` seconds counts."""
        if not self._asked_at and self.ready and not self._closing:
            self._asked_at = now
            self._ping(now)
            self.loop.call_later(patience, self._judge)

    def _judge(self) -> None:
        asked_at, self._asked_at = self._asked_at, 0.0
        if self.heard < asked_at and not self._closing:
            self._tunnel_owner.fell_silent(self)

    # ---- closing ----

    def finish(self, end: TunnelEnd) -> None:
        """Accept no more requests, and close after the current ones."""
        self.end = end
        self.leave()

    def cut(self, end: TunnelEnd) -> None:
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
        if self.end is TunnelEnd.LOST and self._leaving:
            self.end = TunnelEnd.DRAINED
        self._late.clear()
        super().connection_lost(exc)

    # ---- requests that clients cancel (13.10) ----

    def cancel(self, stream: SessionStream, error: int = CANCEL) -> None:
        """Reset a stream. Resets are rate-limited, because some hosts disconnect after too many."""
        if not self.has(stream):
            return
        if self._any_resets or (not self._late and not self._resets.take(self.loop.time())):
            self._reset(stream.number, error)
            return
        if not self._late:
            self.loop.call_later(_RESETS_SECONDS, self._cancel_late)
        self._late[stream] = error

    def _cancel_late(self) -> None:
        """Send the deferred resets that the rate limit now allows."""
        late, self._late = self._late, {}
        for stream, error in late.items():
            self.cancel(stream, error)


class PlacesStream(ClientStream):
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

    def tell(self, places: bytes) -> None:
        fields = [
            (b":method", b"PUT"),
            (b":scheme", b"http"),
            (b":authority", b"smartgw"),
            (b":path", _PLACES),
            (b"content-type", b"application/json"),
            (b"content-length", b"%d" % len(places)),
        ]
        self.number = self._client.begin(self, fields, False)
        self._h2.send_data(self.number, places, end_stream=True)

    def take_head(self, fields: tuple[tuple[bytes, bytes], ...], done: bool) -> None:
        """Ignore the response head, because any response is accepted."""

    def closed(self, error: int) -> None:
        self._tunnel.told()


_AWAY = "the host has no tunnel to this worker"
# Streams are not counted per app, because a tunnel has few apps.
_NO_SHARES: Shares[UpstreamConnection] = Shares()


class TunnelPool(HostPool):
    """The tunnels of one host. A request uses the least loaded tunnel.

    While the host has no tunnel it is suspect, and requests that no other host can take wait.
    """

    __slots__ = ("_tunnels", "_until")

    def __init__(self, pools: Pools, host: HostEntry) -> None:
        super().__init__(pools, host)
        self.tunneled = True
        self._tunnels: dict[TunnelClient, None] = {}
        self._until = 0.0
        self._await_return(pools.tunnels_due)

    # ---- requests ----

    def take(self, exchange: Exchange) -> UpstreamStream | None:
        stream = self._stream()
        if stream is not None:
            return stream
        self._look()
        if self.fault and self.pools.loop.time() < self._until:
            self.waiting.add(exchange)
        elif self.fault:
            self.pools.handler.attempt_failed(exchange, Reason.NO_UPSTREAM)
        else:
            exchange.reached = self.reached_limit()
            self.pools.handler.attempt_failed(exchange, Reason.SATURATED)
        return None

    def reached_limit(self) -> CapacityLimit | None:
        if self.fault:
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

    def is_out(self) -> bool:
        """Return whether a request would be refused now."""
        self._look()
        if self.fault:
            return self.pools.loop.time() >= self._until
        return not any(tunnel.has_stream for tunnel in self._tunnels)

    def has_room(self) -> None:
        """Assign free streams to the requests that have been waiting for a tunnel."""
        while (exchange := self.waiting.first(_NO_SHARES, 1)) is not None:
            stream = self._stream()
            if stream is None:
                return
            self.waiting.take(exchange)
            self.pools.handler.carry(exchange, stream)

    def dial(self) -> None:
        """Do nothing, because the host opens the connections."""

    # ---- tunnels ----

    def add(self, tunnel: TunnelClient) -> None:
        """Add a new tunnel that is not ready for requests yet."""
        self._tunnels[tunnel] = None

    def joined(self, tunnel: TunnelClient) -> None:
        """Start using a new tunnel, and drain the tunnels from the host's earlier processes."""
        self.suspect = False
        self.fault = ""
        for other in list(self._tunnels):
            if other.boot < tunnel.boot:
                other.finish(TunnelEnd.REPLACED)
        self.has_room()

    def forget(self, client: Http2Client) -> None:
        """Remove a tunnel that has ended."""
        for tunnel in list(self._tunnels):
            if tunnel is client:
                del self._tunnels[tunnel]
        self._look()
        self.pools.forget_if_unused(self)

    def _look(self) -> None:
        """Start waiting for a reconnect if no tunnel accepts requests any more."""
        if not self.fault and not any(tunnel.takes_requests for tunnel in self._tunnels):
            self._await_return()

    def _await_return(self, at_least_until: float = 0.0) -> None:
        self.suspect = True
        self.fault = _AWAY
        loop = self.pools.loop
        self._until = max(loop.time() + RETURN_SECONDS, at_least_until)
        loop.call_at(self._until, self._give_up)

    def _give_up(self) -> None:
        if self.fault and self.pools.loop.time() >= self._until:
            self.turn_away(Reason.NO_UPSTREAM)

    @property
    def in_use(self) -> bool:
        return bool(self.outstanding or self._tunnels)

    def retire(self, cut: bool) -> None:
        """Send the host no more requests. Its tunnels stay open, unless it lost its enrollment."""
        self._endpoint.retired = True
        self.turn_away(Reason.NO_UPSTREAM)
        if cut:
            for tunnel in list(self._tunnels):
                tunnel.cut(TunnelEnd.REVOKED)
        self.pools.forget_if_unused(self)

    # ---- liveness ----

    @property
    def heard(self) -> float:
        return max((tunnel.heard for tunnel in self._tunnels), default=0.0)

    def streams(self, endpoint: PoolEndpoint) -> list[UpstreamStream]:
        return [stream for tunnel in self._tunnels for stream in tunnel.streams.values()]

    def overdue(self, client: Http2Client, exchange: Exchange, now: float) -> float:
        """Health-check a host that is slow to respond, unless it has sent data recently."""
        due = client.heard + self.pools.probe_after
        if now < due:
            return due
        self.pools.handler.unanswered(exchange, now)
        return self.ask(now)

    def ask(self, now: float) -> float:
        for tunnel in self._tunnels:
            tunnel.ask(now, self.pools.silence)
        return now + self.pools.probe_after

    def fell_silent(self, tunnel: TunnelClient) -> None:
        """Retry the requests of an unresponsive tunnel elsewhere, where that is safe."""
        self.avoid()
        self.pools.desert(list(tunnel.streams.values()))

    def _absolve(self) -> None:
        self.suspect = bool(self.fault)

    def count_relay(self, change: int) -> None:
        """Add `change` to the number of open relays: 1 when a relay starts, -1 when it ends."""
        self.outstanding += change
