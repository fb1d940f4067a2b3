"""The tunnels of one host to this process. Nobody dials: requests wait for the host (13.7)."""

from smartgw.base.capacity import CapacityLimit
from smartgw.base.errors import Reason
from smartgw.base.telemetry.labels import TunnelEnd
from smartgw.routing.snapshot import HostEntry
from smartgw.routing.tunnels import RETURN_SECONDS
from smartgw.transport.exchange import Exchange, UpstreamStream
from smartgw.transport.upstream.fair_queue import Shares
from smartgw.transport.upstream.http1_client import UpstreamConnection
from smartgw.transport.upstream.http2_client import Http2Client
from smartgw.transport.upstream.pool import HostPool, PoolEndpoint, Pools
from smartgw.transport.upstream.tunnel_client import TunnelClient

_AWAY = "no tunnel leads to this process"
# Streams are not counted by app: there are few.
_NO_SHARES: Shares[UpstreamConnection] = Shares()


class TunnelPool(HostPool):
    """The tunnels of one host. A request takes the one with the fewest others, or none at all.

    While there is none, the host is suspect, and requests that no other host takes wait.
    """

    __slots__ = ("_tunnels", "_until")

    def __init__(self, pools: Pools, host: HostEntry) -> None:
        super().__init__(pools, host)
        self.tunnelled = True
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
        """Return a stream of the tunnel that has the fewest, or None if all are full."""
        while True:
            best: TunnelClient | None = None
            for tunnel in self._tunnels:
                if tunnel.has_stream and (best is None or len(tunnel.streams) < len(best.streams)):
                    best = tunnel
            if best is None:
                return None
            # One that turns out to have ended has no stream from then on.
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
        """Give free streams to the requests that have waited for a tunnel."""
        while (exchange := self.waiting.first(_NO_SHARES, 1)) is not None:
            stream = self._stream()
            if stream is None:
                return
            self.waiting.take(exchange)
            self.pools.handler.carry(exchange, stream)

    def dial(self) -> None:
        """Do nothing: the host dials."""

    # ---- tunnels ----

    def add(self, tunnel: TunnelClient) -> None:
        """Add a new tunnel, which takes no requests yet."""
        self._tunnels[tunnel] = None

    def joined(self, tunnel: TunnelClient) -> None:
        """Use a new tunnel. Those of an older process only finish what they have."""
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
        """Begin to wait for the next tunnel when none is left that takes requests."""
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
        """Give the host no more requests. Its tunnels stay, unless it lost its enrolment."""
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
        """Check a host that has not responded for long, unless it just sent something."""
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
        """Retry the requests of a silent tunnel elsewhere, where that is safe."""
        self.avoid()
        self.pools.desert(list(tunnel.streams.values()))

    def _absolve(self) -> None:
        self.suspect = bool(self.fault)

    def count_relay(self, change: int) -> None:
        """Count a relay that has started (1) or ended (-1)."""
        self.outstanding += change
