"""The pools of an agent's containers, which borrow streams from the agent's pool."""

from smartgw.base.capacity import CapacityLimit
from smartgw.base.errors import Reason
from smartgw.routing.snapshot import HostEntry
from smartgw.routing.tunnels import TUNNEL
from smartgw.transport.exchange import Exchange, UpstreamStream
from smartgw.transport.http2_fields import OutgoingFields
from smartgw.transport.upstream.client_shares import Place
from smartgw.transport.upstream.host_pool import HostPool
from smartgw.transport.upstream.http2_client import (
    ClientStream,
    StreamPool,
)
from smartgw.transport.upstream.pool import PoolEndpoint
from smartgw.transport.upstream.pools import Pools
from smartgw.transport.upstream.tunnel_client import TunnelHttp2Client
from smartgw.transport.upstream.tunnel_pool import TunnelPool
from smartgw_hosts.tunnel import inventory


class ContainerStream(ClientStream):
    """A request to a container. It counts against the container's share while it is open.

    Attributes:
        holder: the tenant and the app that the stream is charged to.
    """

    __slots__ = ("_pool", "holder")

    def __init__(self, tunnel: TunnelHttp2Client, pool: TunneledContainerPool) -> None:
        super().__init__(tunnel, tunnel.h2)
        self.speaks_grpc = pool.http2
        self.holder = pool.holder
        self._pool = pool

    def send_head(self, fields: OutgoingFields, done: bool) -> None:
        # Window growth is charged to the tenant or the app, so that neither can use up the agent's.
        self._tenant = self._pool.window_holder
        super().send_head([*fields, *self._pool.headers], done)
        self._pool.add_stream(self)

    def mark_long_lived(self) -> None:
        """Stop counting the stream as a request of its container."""
        self._pool.requests.discard(self)

    def count_relay(self, change: int) -> None:
        self._pool.count_relay(change)

    def closed(self, error: int) -> None:
        self._pool.remove_stream(self)
        super().closed(error)

    def lost(self, reason: Reason, detail: str) -> None:
        self._pool.remove_stream(self)
        super().lost(reason, detail)


class TunneledContainerPool(StreamPool):
    """The requests to one container, which travel on its agent's tunnels.

    Load, failures and the request limit are the container's own. The streams that the agent allows
    are shared fairly, so that a slow container, app or tenant always leaves some for the others.

    Attributes:
        holder: the tenant and the app of the latest request.
        headers: the headers that tell the agent where a request goes.
        requests: the open streams that are not long-lived.
        window_holder: the account charged for the growth of flow control windows.
    """

    __slots__ = ("_agent", "_name", "_streams", "headers", "holder", "requests", "window_holder")

    def __init__(self, pools: Pools, host: HostEntry, agent: TunnelPool, name: str) -> None:
        super().__init__(pools, host)
        self.tunneled = True
        self.suspect = agent.suspect
        self.last_error = agent.last_error
        self.holder = "", ""
        self.headers: list[tuple[bytes, bytes]] = []
        self.requests: set[ContainerStream] = set()
        self.window_holder = ""
        self._agent = agent
        self._name = name.encode()
        self._streams: dict[ContainerStream, None] = {}
        agent.containers[self] = None

    # ---- requests ----

    def enqueue(self, exchange: Exchange) -> None:
        if self._agent.is_cut_off():
            self.pools.handler.attempt_failed(exchange, Reason.NO_UPSTREAM)
        else:
            self._agent.blocked[self] = None
            super().enqueue(exchange)

    def open_stream(self, exchange: Exchange) -> ClientStream | None:
        """Return a stream on the least loaded tunnel, or None if the container may not have one."""
        tenant, app_id = exchange.tenant, exchange.app_id
        if (tenant, app_id) != self.holder:
            self.holder = tenant, app_id
            self.window_holder = f"tenant {tenant}" if tenant else f"apps {app_id}"
            self.headers = [
                (inventory.APP_HEADER, inventory.app_header_value(app_id)),
                (inventory.CONTAINER_HEADER, self._name),
            ]
        while (tunnel := self._next_tunnel()) is not None:
            # A tunnel that turns out to be closed is skipped in the next round.
            if tunnel.can_open_stream():
                return ContainerStream(tunnel, self)
        return None

    def _next_tunnel(self) -> TunnelHttp2Client | None:
        best: TunnelHttp2Client | None = None
        free = 0
        max_requests = 0
        for tunnel in self._agent.agent_tunnels():
            free += max(0, tunnel.free_streams)
            max_requests += tunnel.max_requests
            if not tunnel.is_congested and (best is None or tunnel.is_less_loaded_than(best)):
                best = tunnel
        held = self._agent.share.usage(self.holder[0], self.holder[1]) + len(self._streams)
        return best if len(self.requests) < max_requests and held < free else None

    def reached_limit(self) -> CapacityLimit | None:
        if self.last_error:
            return None
        max_requests = sum([tunnel.max_requests for tunnel in self._agent.agent_tunnels()])
        busy = len(self.requests) >= max_requests
        return CapacityLimit.TUNNEL_STREAMS if busy else CapacityLimit.HOST_STREAMS

    def is_ejected(self) -> bool:
        return self.retired or self._agent.is_cut_off()

    def is_busy(self) -> bool:
        return self._next_tunnel() is None and not self.is_ejected()

    def is_reconnecting(self) -> bool:
        return self._agent.is_reconnecting()

    def is_silent(self) -> bool:
        return self._agent.is_silent()

    def dial(self) -> None:
        """Do nothing, because the agent opens the connections."""

    # ---- streams ----

    def add_stream(self, stream: ContainerStream) -> None:
        """Count a stream that has been opened."""
        self._streams[stream] = None
        self.requests.add(stream)
        self._agent.share.add(stream.holder[0], stream.holder[1])

    def remove_stream(self, stream: ContainerStream) -> None:
        """Stop counting a stream. Unknown streams are ignored."""
        if stream in self._streams:
            del self._streams[stream]
            self.requests.discard(stream)
            self._agent.share.remove(stream.holder[0], stream.holder[1])
            self.pools.forget_if_unused(self)

    def count_relay(self, change: int) -> None:
        super().count_relay(change)
        self.pools.forget_if_unused(self)

    def places(self) -> list[Place]:
        if self.reached_limit() is CapacityLimit.HOST_STREAMS:
            return list(self._streams)
        return list(self.requests)

    def streams(self, endpoint: PoolEndpoint) -> list[UpstreamStream]:
        return list(self._streams)

    # ---- lifecycle ----

    @property
    def last_response(self) -> float:
        return self._agent.last_response

    def check_liveness(self, now: float) -> float:
        return self._agent.check_liveness(now)

    def is_cut_off(self) -> bool:
        return self._agent.is_cut_off()

    @property
    def in_use(self) -> bool:
        return bool(self.outstanding or self._streams)

    def retire(self, abort: bool) -> None:
        """Send the container no more requests. With `abort`, end those that it has."""
        super().retire(abort=False)
        if abort:
            for stream in list(self._streams):
                stream.abort_all()

    def forgotten(self) -> None:
        self._agent.containers.pop(self, None)
        self._agent.blocked.pop(self, None)
        self.pools.forget_if_unused(self._agent)


def create_tunnel_pool(pools: Pools, host: HostEntry) -> HostPool:
    """Return a new pool for a tunnel host or for one of an agent's containers."""
    agent_id, name = inventory.split_host_id(host.host_id)
    if not name:
        return TunnelPool(pools, host)
    agent = pools.matching_pool(HostEntry(agent_id, TUNNEL, host.key, weight=1))
    assert isinstance(agent, TunnelPool)
    return TunneledContainerPool(pools, host, agent, name)
