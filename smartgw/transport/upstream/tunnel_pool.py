"""The pool of the tunnels that a host has opened to this process."""

from typing import Final

from smartgw.base.capacity import CapacityLimit
from smartgw.base.errors import Reason
from smartgw.base.fair_share import FairShare
from smartgw.routing.snapshot import HostEntry
from smartgw.routing.tunnels import PING_SECONDS
from smartgw.telemetry.labels import TunnelEnd
from smartgw.transport.exchange import Exchange, UpstreamStream
from smartgw.transport.sockets import tcp_state
from smartgw.transport.upstream.client_shares import Place
from smartgw.transport.upstream.fair_queue import Shares
from smartgw.transport.upstream.http2_client import (
    ClientStream,
    Http2Client,
    StreamPool,
)
from smartgw.transport.upstream.pool import PoolEndpoint
from smartgw.transport.upstream.pools import Pools
from smartgw.transport.upstream.tunnel_client import (
    REPLY_SECONDS,
    STALLED_TIMEOUTS,
    TunnelHttp2Client,
)

_SILENT_SECONDS: Final = PING_SECONDS + REPLY_SECONDS + 1
"""The age of `TunnelHttp2Client.heard_at` at which a host has certainly missed a PING."""


_NO_TUNNEL = "the host has no tunnel to this worker"


class TunnelPool(StreamPool):
    """The tunnels of one host. A request uses the least loaded tunnel.

    While all tunnels are full, requests wait in the pool's queue. A host without a tunnel is marked
    as suspect, and its requests go back to the router. So do those of a silent host.

    Attributes:
        blocked: the containers whose requests wait for a stream, in the order of their turns.
        containers: the pools of an agent's containers.
        share: the streams that an agent's containers hold, by tenant and app.
    """

    __slots__ = (
        "_heard_at",
        "_reconnect_deadline",
        "_shares",
        "_tunnels",
        "blocked",
        "containers",
        "share",
    )

    def __init__(self, pools: Pools, host: HostEntry) -> None:
        super().__init__(pools, host)
        self.tunneled = True
        self.blocked: dict[StreamPool, None] = {}
        self.containers: dict[StreamPool, None] = {}
        self.share = FairShare()
        self._shares: Shares[ClientStream] = Shares()
        self._tunnels: dict[TunnelHttp2Client, None] = {}
        self._heard_at = 0.0  # on the tunnels that have closed
        self._reconnect_deadline = 0.0
        self._await_reconnect(pools.tunnels_due)

    # ---- requests ----

    def enqueue(self, exchange: Exchange) -> None:
        if self.is_cut_off():
            self.pools.handler.attempt_failed(exchange, Reason.NO_UPSTREAM)
        else:
            super().enqueue(exchange)

    def is_disconnected(self) -> bool:
        """Return whether no tunnel accepts requests."""
        self.check_tunnels()
        return bool(self.last_error)

    def is_reconnecting(self) -> bool:
        return self.is_disconnected() and self.pools.loop.time() < self._reconnect_deadline

    def is_silent(self) -> bool:
        return self.is_cut_off() and not self.is_disconnected()

    def is_lost(self) -> bool:
        heard_at = self._heard_at
        for tunnel in self._tunnels:
            heard_at = max(heard_at, tunnel.heard_at)
        missed_ping = 0 < heard_at <= self.pools.loop.time() - _SILENT_SECONDS
        return missed_ping or (self.is_disconnected() and not self.is_reconnecting())

    def agent_tunnels(self) -> list[TunnelHttp2Client]:
        """Return the tunnels that accept requests for containers."""
        return [tunnel for tunnel in self._tunnels if tunnel.agent and tunnel.is_usable]

    def reached_limit(self) -> CapacityLimit | None:
        if self.last_error:
            return None
        busy = any(
            tunnel.is_busy or 0 < tunnel.free_requests < tunnel.free_streams
            for tunnel in self._tunnels
        )
        return CapacityLimit.TUNNEL_STREAMS if busy else CapacityLimit.HOST_STREAMS

    def places(self) -> list[Place]:
        counts_long_lived = self.reached_limit() is CapacityLimit.HOST_STREAMS
        return [
            stream
            for tunnel in self._tunnels
            for stream in tunnel.streams.values()
            if counts_long_lived or stream.number not in tunnel.long_lived
        ]

    def _free(self) -> int:
        return sum([tunnel.free_requests for tunnel in self._tunnels])

    def _next(self) -> Exchange | None:
        return self.waiting.first(self._shares, self._free())

    def open_stream(self, exchange: Exchange) -> ClientStream | None:
        """Return a stream on the least loaded tunnel, or None if the app may not have one."""
        while True:
            best: TunnelHttp2Client | None = None
            for tunnel in self._tunnels:
                if tunnel.has_stream and (best is None or tunnel.is_less_loaded_than(best)):
                    best = tunnel
            if best is None:
                return None
            crowded = best.is_crowded
            if crowded and not self._shares.has_room_for_app(
                exchange.tenant, exchange.app_id, self._free()
            ):
                return None
            # A tunnel that turns out to be closed is skipped in the next round.
            stream = best.open_stream()
            if stream is not None:
                if crowded:
                    stream.shares = self._shares
                    self._shares.assign(stream, exchange.tenant, exchange.app_id)
                return stream

    def is_ejected(self) -> bool:
        return self.is_cut_off()

    def is_busy(self) -> bool:
        for tunnel in self._tunnels:
            if tunnel.has_stream:
                return bool(self._shares.apps) and self._shares.is_exhausted(self._free())
        return not self.is_cut_off()

    def stream_available(self) -> None:
        """Serve the waiting requests, or return them to the router if no tunnel is left."""
        if not self.waiting and not self.blocked:
            return
        self.serve_waiting()
        for container in list(self.blocked):
            waiting = len(container.waiting)
            container.serve_waiting()
            if not container.waiting:
                self.blocked.pop(container, None)
            elif len(container.waiting) < waiting:
                self.blocked[container] = self.blocked.pop(container, None)  # move it to the end
        if self.is_cut_off():
            self._fail_all_waiting()

    def _fail_all_waiting(self) -> None:
        blocked, self.blocked = self.blocked, {}
        self.fail_waiting(Reason.NO_UPSTREAM)
        for container in blocked:
            container.fail_waiting(Reason.NO_UPSTREAM)

    def dial(self) -> None:
        """Do nothing, because the host opens the connections."""

    # ---- tunnels ----

    def add(self, tunnel: TunnelHttp2Client) -> None:
        """Add a new tunnel that is not ready for requests yet."""
        self._tunnels[tunnel] = None

    def joined(self, tunnel: TunnelHttp2Client) -> None:
        """Start using a new tunnel, and drain the tunnels from the host's earlier processes."""
        self._set_state(suspect=False, error="")
        for other in list(self._tunnels):
            if other.process_number < tunnel.process_number:
                other.finish(TunnelEnd.REPLACED)
        self.stream_available()

    def remove_client(self, client: Http2Client) -> None:
        """Remove a tunnel that has ended."""
        for tunnel in list(self._tunnels):
            if tunnel is client:
                del self._tunnels[tunnel]
                self._heard_at = max(self._heard_at, tunnel.heard_at)
        self.check_tunnels()
        self.stream_available()
        self.pools.forget_if_unused(self)

    def check_tunnels(self) -> None:
        """Start waiting for a reconnect if no tunnel accepts requests any more."""
        if not self.last_error and not any(tunnel.accepts_requests for tunnel in self._tunnels):
            self._await_reconnect()

    def _await_reconnect(self, at_least_until: float = 0.0) -> None:
        self._set_state(suspect=True, error=_NO_TUNNEL)
        due = self.pools.loop.time() + self.pools.reconnect_seconds
        self._reconnect_deadline = max(due, at_least_until)

    def _set_state(self, *, suspect: bool, error: str) -> None:
        """Set the health of the tunnels, which applies to all containers too."""
        if (suspect, error) != (self.suspect, self.last_error):
            self.suspect = suspect
            self.last_error = error
            self._update_containers()

    def _update_containers(self) -> None:
        for container in self.containers:
            container.suspect = self.suspect
            container.last_error = self.last_error

    @property
    def in_use(self) -> bool:
        return bool(self.outstanding or self._tunnels or self.containers)

    def retire(self, abort: bool) -> None:
        """Send the host no more requests. Its tunnels stay open, unless it lost its enrollment."""
        super().retire(abort=False)
        if abort:
            for tunnel in list(self._tunnels):
                tunnel.abort(TunnelEnd.REVOKED)

    # ---- liveness ----

    @property
    def last_response(self) -> float:
        return max((tunnel.last_received for tunnel in self._tunnels), default=0.0)

    def streams(self, endpoint: PoolEndpoint) -> list[UpstreamStream]:
        return [stream for tunnel in self._tunnels for stream in tunnel.streams.values()]

    def overdue(self, client: Http2Client, exchange: Exchange, now: float) -> float:
        if tcp_state(client.transport).timeouts < STALLED_TIMEOUTS:
            return super().overdue(client, exchange, now)
        # Data from the host does not show that requests still reach it.
        self.pools.handler.unanswered(exchange, now)
        return self.check_liveness(now)

    def check_liveness(self, now: float) -> float:
        for tunnel in self._tunnels:
            tunnel.check_liveness(now, self.pools.silence)
        return now + self.pools.probe_after

    def on_unresponsive(self, tunnel: TunnelHttp2Client) -> None:
        """Retry the requests of an unresponsive tunnel elsewhere, where that is safe."""
        if self.deprioritize():
            self._update_containers()
        if self.is_cut_off():
            # Do this first, so that no waiting request takes the stream of a retried one.
            self._fail_all_waiting()
            self.pools.retry_elsewhere(list(tunnel.streams.values()))
        else:
            self.pools.leave_stuck(list(tunnel.streams.values()), loses_data=True)

    def is_cut_off(self) -> bool:
        # All tunnels are checked together, so the first check to fail speaks for the others.
        failed_check = max((tunnel.failed_check for tunnel in self._tunnels), default=0.0)
        if self.is_disconnected():
            return True
        return failed_check > 0 and not any(
            tunnel.is_usable and tunnel.last_received >= failed_check for tunnel in self._tunnels
        )

    def _clear_suspect(self) -> None:
        self._set_state(suspect=bool(self.last_error), error=self.last_error)
        if self.is_cut_off() and self.deprioritize():
            self._update_containers()
