"""Keep-alive connections to hosts, and the queues of requests that wait for them.

The pools also verify hosts, because a verification opens a connection just as a request does. To
verify a host is to have it prove, on a new connection, that it holds its key. A `Verdict` is the
result of that or of any other connection attempt, and its `reason` is a `Proof`.

An exchange is one request and its response. The handler drives exchanges: `stream_ready` gives it
a connection for one, and `attempt_failed` lets it retry elsewhere or respond with an error.

A "slot" is room for one connection under a limit. There is a limit for each endpoint (address), and
a total limit for the process. A "suspect" endpoint has failed recently, and is chosen last. A
"retired" one gets no new requests. The gateway's own API is reached through a pool too, as a host
that has a Unix socket and no key.
"""

import asyncio
from abc import abstractmethod
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Protocol

from smartgw.base.capacity import CapacityLimit
from smartgw.base.client_ip import client_ip_key
from smartgw.base.errors import Reason
from smartgw.base.fair_share import connection_limits
from smartgw.base.os import descriptors
from smartgw.routing.host_candidate import HostResult
from smartgw.routing.host_score import HostFault
from smartgw.routing.snapshot import HostEntry
from smartgw.routing.tunnels import RECONNECT_SECONDS, WORKER_RECONNECT_SECONDS
from smartgw.transport.exchange import (
    SAFE_METHODS,
    ConnectionPool,
    Exchange,
    ExchangeHandler,
    UpstreamStream,
)
from smartgw.transport.memory_holder import Holder
from smartgw.transport.memory_limit import memory_limit
from smartgw.transport.timeouts import NEVER, DeadlineChecker
from smartgw.transport.upstream.client_shares import (
    PLACES_PER_SECOND,
    REVIEW_SECONDS,
    ClientShares,
    Place,
    RecentCauses,
)
from smartgw.transport.upstream.dialer import UNIX, ChallengeFields, ConnectFailed, Dialer
from smartgw.transport.upstream.fair_queue import FairQueue, Shares
from smartgw.transport.upstream.http1_client import (
    NO_KEEPALIVE,
    ConnectionOwner,
    UpstreamConnection,
)
from smartgw.transport.upstream.liveness import CHECK_BURST, CHECK_RATE, LivenessCheck
from smartgw.transport.upstream.progress import ProgressWatch, Stall
from smartgw_hosts.http.heads import HeadLimits
from smartgw_hosts.http.writer import BufferedWriter
from smartgw_hosts.protocol.challenge import Proof, Verdict
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.tasks import cancel_and_wait
from smartgw_hosts.token_bucket import TokenBucket
from smartgw_hosts.tunnel.windows import WindowBudget

if TYPE_CHECKING:
    from smartgw.settings.gateway import Settings

# Seconds for which a verification checks that the host keeps the connection open.
_KEEPALIVE_CHECK_SECONDS = 0.05
_SUSPECT_SECONDS = 10.0
_RECENT_FACTOR = 1.5
_PAUSE_SECONDS = 0.2
_MOVE_RETRY_SECONDS = 1.0

REASON_FOR_PROOF = {
    Proof.REFUSED: Reason.UPSTREAM_UNVERIFIED,
    Proof.TIMEOUT: Reason.CONNECT_TIMEOUT,
    Proof.UNREACHABLE: Reason.UPSTREAM_REFUSED,
    Proof.ADDRESS_REFUSED: Reason.UPSTREAM_UNVERIFIED,
    Proof.BAD_STATUS: Reason.UPSTREAM_UNVERIFIED,
    Proof.BAD_ANSWER: Reason.UPSTREAM_UNVERIFIED,
    Proof.BAD_SIGNATURE: Reason.UPSTREAM_UNVERIFIED,
    Proof.NO_KEEPALIVE: Reason.UPSTREAM_UNVERIFIED,
    Proof.NOT_TRIED: Reason.OVERLOADED,
}


def probe_after(settings: "Settings") -> float:
    """Return the seconds without a response after which a host is health-checked.

    A short response timeout lowers this value, so that time remains to try another host.
    """
    return min(settings.upstream.probe_after, settings.timeouts.response_headers / 4)


def _is_still_open(connection: UpstreamConnection) -> bool:
    """Return whether the other end has kept a new connection open."""
    # For a write, `alive` always polls the socket, so the time does not matter.
    return connection.alive(b"POST", now=0.0)


class HasIdleConnections(Protocol):
    """A pool that may have idle connections."""

    def close_oldest(self) -> bool:
        """Close the connection that has been idle longest. Return False if there is none."""


class PoolEndpoint(ConnectionOwner):
    """The connections to one address: a host, or one gateway of a peer.

    Attributes:
        pool: the pool that this endpoint belongs to.
        connections: all connections, including the `idle` ones.
        idle: the connections without a request, longest idle first.
        long_lived: the connections that carry a WebSocket or another long-lived stream. They do not
            count toward the limit of the pool, which is sized for short requests.
        dialing: the number of connections being opened for waiting requests.
        last_response: monotonic time of the last response.
        retired: connections are closed after their exchange.
        shares: the connections that each app holds, tracked once half of the pool is in use. An
            app's share shrinks with the number of `free` connections, so some remain for others.
    """

    __slots__ = (
        "_liveness",
        "connections",
        "dialing",
        "idle",
        "last_response",
        "long_lived",
        "pool",
        "retired",
        "shares",
    )

    def __init__(self, pool: "ExchangePool") -> None:
        self.pool = pool
        self.connections: set[UpstreamConnection] = set()
        self.idle: list[UpstreamConnection] = []
        self.long_lived: set[UpstreamConnection] = set()
        self.dialing = 0
        self.last_response = 0.0
        self.retired = False
        self.shares: Shares[UpstreamConnection] = Shares()
        self._liveness: LivenessCheck | None = None

    def take(self, exchange: Exchange, now: float) -> UpstreamConnection | None:
        """Return an idle connection for this exchange, or None.

        Once half of the pool is in use, an app gets a connection only while it is within its share.
        """
        idle = self.idle
        in_use = self.pooled - len(idle)
        crowded = 2 * in_use >= self.pool.limit
        if crowded and not self.shares.has_room_for_app(
            exchange.tenant, exchange.app_id, self.free
        ):
            return None
        while idle:
            # A dead connection is just skipped. `lost` does the rest when it has closed.
            connection = idle.pop()
            if connection.alive(exchange.request.method, now):
                if crowded:
                    self.shares.assign(connection, exchange.tenant, exchange.app_id)
                return connection
        return None

    @property
    def pooled(self) -> int:
        """The number of connections that count toward the limit of the pool."""
        return len(self.connections) - len(self.long_lived)

    @property
    def free(self) -> int:
        """The number of connections that are idle or may still be opened."""
        return self.pool.limit - self.pooled + len(self.idle)

    def next_waiting(self) -> Exchange | None:
        """Return the next waiting request that may use a connection to this endpoint, or None."""
        return self.pool.waiting.first(self.shares, self.free)

    @property
    def load(self) -> int:
        """The number of requests and upgraded connections in progress."""
        return len(self.connections) - len(self.idle) + self.dialing

    def has_room(self) -> bool:
        """Return whether another connection may be opened."""
        return not self.retired and self.pooled + self.dialing < self.pool.limit

    def needs_connection(self) -> bool:
        """Return whether a request is waiting and another connection may be opened for it."""
        return self.has_room() and self.next_waiting() is not None

    def adopt(self, connection: UpstreamConnection, idle_timeout: float) -> None:
        """Add a new verified connection, which may stay idle for `idle_timeout` seconds."""
        connection.owner = self
        connection.idle_timeout = idle_timeout
        self.connections.add(connection)
        self.pool.pools.checker.add(connection)  # this enforces its timeouts
        self.release(connection)  # this makes it available, as if it had just finished a request

    def release(self, connection: UpstreamConnection) -> None:
        """Take back a connection after its exchange, and give it to the next waiting request."""
        self.last_response = connection.idle_since  # it became idle when its response ended
        if self.shares.apps:  # usually empty, which saves the call
            self.shares.release(connection)
        if self.retired:
            connection.close()
            return
        if connection in self.long_lived:
            # It was exempt from the pool's limit, and needs a slot again to be reused.
            if not self.has_room():
                connection.close()  # another connection has taken its slot
                return
            self.long_lived.discard(connection)
        connection.deadline = connection.idle_since + connection.idle_timeout
        pool = self.pool
        if not self.idle:
            # Register in this ordered set, so that other pools can close our idle connections.
            pool.pools.with_idle[self] = None
        self.idle.append(connection)
        if pool.waiting and (exchange := self.next_waiting()) is not None:
            pool.serve(exchange, self.take(exchange, pool.pools.loop.time()))
        elif pool.pools.blocked_pools:
            # A pool that is waiting at the total limit may close this connection to make room.
            pool.pools.assign_free_slots()

    def became_long_lived(self, connection: UpstreamConnection) -> None:
        """Stop counting a connection toward the pool's limit, which frees a slot for a request."""
        pool = self.pool
        if not pool.exempts_streams or connection not in self.connections:
            return
        self.long_lived.add(connection)
        self.shares.release(connection)
        if pool.waiting and (exchange := self.next_waiting()) is not None:
            pool.serve(exchange, self.take(exchange, pool.pools.loop.time()))

    def lost(self, connection: UpstreamConnection) -> None:
        """Remove a connection that has closed, and let a waiting request use its slot."""
        self.shares.release(connection)
        self.long_lived.discard(connection)
        self.connections.discard(connection)
        if connection in self.idle:
            self.idle.remove(connection)
        # Requests can wait despite idle connections if their app has used up its share. The closed
        # connection may have freed some of that share, so serve them before new requests arrive.
        if self.idle and (exchange := self.next_waiting()) is not None:
            self.pool.serve(exchange, self.take(exchange, self.pool.pools.loop.time()))
        self.pool.lost()

    def failed_first_exchange(self, connection: UpstreamConnection) -> None:
        """Mark the endpoint as suspect, because a new connection failed its very first request."""
        # A peer gateway closes the connection when its app's response breaks off, so an error after
        # the response head is not held against that gateway.
        is_host = self.pool.host_id != ""
        got_response_head = connection.head is not None
        if is_host or not got_response_head:
            self.pool.mark_suspect(self, "it closed a connection right after the handshake")

    def count_relay(self, change: int) -> None:
        """Count an upgraded connection as load on the pool: +1 when it starts, -1 when it ends."""
        self.pool.outstanding += change
        self.pool.upgraded += change

    def unanswered(self, connection: UpstreamConnection, now: float) -> float:
        """Handle a request whose response is overdue. Return when to call this again."""
        pool = self.pool
        pools = pool.pools
        next_check = pool.unanswered(self, connection, now)
        exchange = connection.unanswered
        is_read = exchange is not None and exchange.request.method in SAFE_METHODS
        if not is_read or not pool.watches_progress:
            return next_check
        watch = connection.watch
        if watch is None:
            watch = ProgressWatch(connection.transport, pools.probe_after, pools.silence)
            connection.watch = watch
        watch.sample(now)
        if watch.is_stuck(self.last_response):
            self.close_idle_before(watch.stalled_since)
            pools.leave_stuck([connection], loses_data=watch.stall is not Stall.PROBING)
        return min(next_check, watch.next_sample)

    def close_idle_before(self, stalled_since: float) -> None:
        """Close the connections unused since another got stuck. A NAT may have forgotten all."""
        while self.idle and self.idle[0].idle_since <= stalled_since:
            self.close_oldest()

    def check_liveness(self, now: float) -> float:
        """Health-check the endpoint unless it responded recently. Return the next check time."""
        if self._liveness is None:
            self._liveness = LivenessCheck(self, self.pool.pools)
        return self._liveness.overdue(now)

    async def is_reachable(self) -> bool:
        """Return whether a new connection gets any response. The connection stays in the pool."""
        try:
            connection = await self.pool.connect(self, prove=True)
        except ConnectFailed as failed:
            return not failed.silent  # even a refusal shows that the other end is not frozen
        self.pool.answered()
        if self.has_room():
            self.pool.adopt(self, connection)
        else:
            connection.close()
        return True

    def on_unresponsive(self) -> bool:
        """Handle a failed health check: retry requests elsewhere, if that is safe.

        Return whether any request is still waiting for a response from this endpoint.
        """
        self.pool.mark_suspect(self, "it has stopped responding")
        # Idle connections lead to the same unresponsive server, so force a new verification.
        self.pool.close_idle(self)
        if self.pool.all_suspect():
            # No endpoint is left to serve the requests that are queued for a connection.
            self.pool.fail_waiting(Reason.CONNECT_TIMEOUT)
        return self.pool.pools.retry_elsewhere(self.pool.streams(self))

    def close_idle(self) -> None:
        """Close all idle connections."""
        for connection in self.idle:
            connection.close()
        self.idle.clear()
        self.pool.pools.with_idle.pop(self, None)

    def close_oldest(self) -> bool:
        """Close the connection that has been idle longest. Return False if there is none."""
        if not self.idle:
            return False
        connection = self.idle.pop(0)
        self.connections.discard(connection)  # free its slot now, because closing is asynchronous
        connection.close()
        return True


class ExchangePool(ConnectionPool):
    """Hands out connections to a host or a peer, and opens new ones for waiting requests.

    Attributes:
        pools: the state that all pools of this process share.
        endpoints: the addresses to connect to. A host has exactly one.
        waiting: the exchanges that are waiting for a connection.
        paused: this machine has run out of ports, so no connection is opened for a moment.
        outstanding: the requests and upgraded connections in progress. The router increments it.
        _client_shares: the state of the periodic `_review`, or None if no review is scheduled.
    """

    __slots__ = ("_client_shares", "endpoints", "paused", "pools", "waiting")

    def __init__(self, pools: "Pools", host_id: str = "", cluster_id: str = "") -> None:
        super().__init__(host_id, cluster_id)
        self.pools = pools
        self.endpoints: list[PoolEndpoint] = []
        self.waiting: FairQueue[Exchange] = FairQueue()
        self.paused = False
        self._client_shares: ClientShares | None = None

    # ---- implemented by subclasses ----

    @property
    def limit(self) -> int:
        """The maximum number of connections to one endpoint."""
        return self.pools.limit

    @property
    def exempts_streams(self) -> bool:
        """Whether connections with long-lived streams are exempt from `limit`."""
        return True

    @property
    def watches_progress(self) -> bool:
        """Whether the connections of overdue reads are probed, to find those that are stuck."""
        return True

    @abstractmethod
    async def connect(self, endpoint: PoolEndpoint, prove: bool) -> UpstreamConnection:
        """Open and verify a connection, or raise ConnectFailed.

        `prove` is True if the connection is for a health check, and not for a waiting request.
        """

    @abstractmethod
    def adopt(self, endpoint: PoolEndpoint, connection: UpstreamConnection) -> None:
        """Add a new verified connection."""

    @abstractmethod
    def mark_suspect(self, endpoint: PoolEndpoint, error: str) -> None:
        """Mark an endpoint as suspect after an error or a timeout, so that others are preferred."""

    @abstractmethod
    def all_suspect(self) -> bool:
        """Return whether all endpoints are suspect."""

    @abstractmethod
    def unanswered(
        self, endpoint: PoolEndpoint, connection: UpstreamConnection, now: float
    ) -> float:
        """Handle a request whose response is overdue. Return when to call this again."""

    def answered(self) -> None:
        """Record that an endpoint responded to a health check."""

    def streams(self, endpoint: PoolEndpoint) -> list[UpstreamStream]:
        """Return what carries an endpoint's requests: in HTTP/1.1, the connections themselves."""
        return list(endpoint.connections)

    def usable_endpoints(self) -> list[PoolEndpoint]:
        """Return the endpoints to which connections are opened for waiting requests."""
        return self.endpoints

    def places(self) -> list[Place]:
        """Return the connections or streams that count toward the limit that has been reached."""
        places: list[Place] = []
        for endpoint in self.endpoints:
            places.extend(endpoint.connections - endpoint.long_lived)
        return places

    def close_idle(self, endpoint: PoolEndpoint) -> None:
        """Close the idle connections of an endpoint."""
        endpoint.close_idle()

    def count_failure(self, verdict: Verdict) -> None:
        """Count a connection failure."""

    def lost(self) -> None:
        """Replace a closed connection, if requests are waiting for one."""
        if self.waiting:
            self.dial()

    # ---- assigning connections ----

    def acquire(self, exchange: Exchange) -> UpstreamStream | None:
        """Return an idle connection, or queue the exchange and return None."""
        connection = self.endpoints[0].take(exchange, self.pools.loop.time())
        if connection is None:
            self.enqueue(exchange)
        return connection

    def enqueue(self, exchange: Exchange) -> None:
        """Queue an exchange until a connection is free and it is next in the fair queue."""
        self.waiting.add(exchange, client_ip_key(exchange.client))
        if self._client_shares is None:
            # Start the periodic reviews, which keep one client from holding the whole pool.
            self._client_shares = ClientShares()
            self.pools.loop.call_later(REVIEW_SECONDS, self._review, self._client_shares)
        self.dial()
        limit = self.reached_limit()
        if limit is not None:
            self.pools.handler.counters.capacity_delayed[limit] += 1

    def _review(self, shares: ClientShares) -> None:
        """Share a full pool between client addresses. This repeats until no request is waiting.

        Requests whose clients stall while they hold too much of the pool are evicted.
        """
        if not self.waiting:
            self._client_shares = None
            return
        pools = self.pools
        # A lack of local ports is no client's fault, so a paused pool evicts nothing.
        is_full = not self.paused and self.reached_limit() is not None
        places = self.places() if is_full else []
        # A review is O(n) in connections and waiting requests, so large pools get fewer of them.
        delay = max(REVIEW_SECONDS, (len(places) + len(self.waiting)) / PLACES_PER_SECOND)
        pools.loop.call_later(delay, self._review, shares)
        if not is_full:
            return
        now = pools.loop.time()
        opening = sum([endpoint.dialing for endpoint in self.endpoints])
        to_evict = shares.review(places, self.waiting, opening, now)
        pools.causes.add(shares.dominant, now)  # the address that holds most of the pool, if any
        for exchange in to_evict:
            if not exchange.ended:
                pools.handler.run(exchange, pools.handler.evict)

    def reached_limit(self) -> CapacityLimit | None:
        """Return the limit that keeps waiting requests from getting a connection, or None."""
        if not self.waiting:
            return None
        if self.paused:
            return CapacityLimit.LOCAL_SOCKETS
        if self in self.pools.blocked_pools:
            return CapacityLimit.OPEN_FILES  # the process is at its total limit of connections
        if not self.is_full():
            return None
        # A limit other than the configured one is that of the gateway's own API, which is derived
        # from the open file limit.
        if self.limit != self.pools.limit:
            return CapacityLimit.OPEN_FILES
        return CapacityLimit.CONNECTIONS_PER_HOST

    def is_full(self) -> bool:
        """Return whether a request has to wait until another request frees a connection."""
        dialing = 0
        pooled = 0
        for endpoint in self.usable_endpoints():
            if endpoint.needs_connection():
                return False  # another connection can still be opened
            dialing += endpoint.dialing
            pooled += endpoint.pooled
        # Each connection that is being opened will serve one of the waiting requests. Without any
        # open connection, the requests are waiting for a connect, and not for each other.
        return pooled > 0 and len(self.waiting) > dialing

    def serve(self, exchange: Exchange, connection: UpstreamConnection | None) -> None:
        """Give a free connection to `exchange`, which is the next waiting request.

        `connection` is None if no idle connection was usable, in which case a new one is opened.
        """
        if connection is None:
            self.dial()
        else:
            self.waiting.take(exchange)
            self.start(exchange, connection)

    def start(self, exchange: Exchange, connection: UpstreamConnection) -> None:
        """Have a request that has waited sent on its connection."""
        self.pools.handler.stream_ready(exchange, connection)

    def give_up(self, exchange: Exchange, reason: Reason) -> None:
        """Report that a request has left the queue without a connection."""
        self.pools.handler.attempt_failed(exchange, reason)

    def withdraw(self, exchange: Exchange) -> None:
        """Remove an exchange from the queue, if it is still waiting for a connection."""
        if self.waiting:
            self.waiting.discard(exchange)

    def done(self, exchange: Exchange) -> None:
        """Stop counting an exchange that has ended, or that moves to another pool."""
        self.outstanding -= 1
        self.withdraw(exchange)

    def fail_waiting(self, reason: Reason) -> None:
        """Fail all waiting requests. Nothing was sent, so they can be retried elsewhere."""
        waiting, self.waiting = self.waiting, FairQueue()
        for exchange in waiting:
            self.give_up(exchange, reason)

    def _reject_waiting(self, limit: CapacityLimit) -> None:
        """Fail all waiting requests as overloaded, and record `limit` as the cause."""
        for exchange in self.waiting:
            exchange.exceeded_limit = limit
        self.fail_waiting(Reason.OVERLOADED)

    # ---- opening ----

    def is_open(self) -> bool:
        """Return whether an open or opening connection could later serve a waiting request."""
        return any(endpoint.connections or endpoint.dialing for endpoint in self.endpoints)

    def dial(self) -> None:
        """Open another connection if a request needs one."""
        if not self.needs_connection():
            return
        if self.pools.make_room():
            self.open_connection()
        elif self.is_open():
            # The process is at its total limit. Wait for a slot, or for one of our own connections.
            self.pools.blocked_pools[self] = None  # the dictionary serves as an ordered set
        else:
            # The pool has no connection of its own to wait for, so fail fast.
            self._reject_waiting(CapacityLimit.OPEN_FILES)

    def needs_connection(self) -> bool:
        """Return whether a waiting request needs a new connection, and the limits allow one."""
        without_connection = len(self.waiting)
        has_capacity = False
        for endpoint in self.endpoints:
            # Each connection that is being opened will serve one of the waiting requests.
            without_connection -= endpoint.dialing
            has_capacity = has_capacity or endpoint.needs_connection()
        return without_connection > 0 and has_capacity and not self.paused

    def open_connection(self) -> None:
        """Open another connection. The caller has checked that it is needed and allowed."""
        self.open_at(self.endpoints[0])

    def open_at(self, endpoint: PoolEndpoint) -> None:
        """Open a connection to this endpoint for a waiting request."""
        endpoint.dialing += 1
        self.pools.dialing += 1
        self.pools.spawn(self._open(endpoint))

    async def _open(self, endpoint: PoolEndpoint) -> None:
        """Open a connection for the waiting requests, and process the result even if cancelled."""
        connection: UpstreamConnection | None = None
        # At each step, `verdict` is the failure to report if the attempt gets no further.
        verdict = Verdict(Proof.UNREACHABLE, "the connection attempt was cancelled")
        try:
            connection = await self.connect(endpoint, prove=False)
            verdict = Verdict(
                Proof.NO_KEEPALIVE, "the connection was closed right after verification"
            )
        except ConnectFailed as failed:
            verdict = failed.verdict
        finally:
            endpoint.dialing -= 1
            self.pools.dialing -= 1
            endpoint_failed = self.opened(endpoint, connection, verdict)
            if endpoint_failed:
                self.handle_failure(endpoint, verdict)
            self.pools.assign_free_slots()  # a failed attempt frees its slot for another pool

    def opened(
        self, endpoint: PoolEndpoint, connection: UpstreamConnection | None, verdict: Verdict
    ) -> bool:
        """Process the result of a connection attempt, and return whether the endpoint failed.

        `verdict` describes the failure, and applies only if `connection` is None or has closed.
        """
        if connection is not None and _is_still_open(connection):
            self.adopt(endpoint, connection)
        elif verdict.reason is Proof.NOT_TRIED:
            # This machine could not even create the socket, so the endpoint is not to blame.
            self.pools.pause(self)
            if not self.is_open():
                self._reject_waiting(CapacityLimit.LOCAL_SOCKETS)
        else:
            self.count_failure(verdict)
            self.mark_suspect(endpoint, f"{verdict.reason.value} ({verdict.detail})")
            return True
        return False

    def handle_failure(self, endpoint: PoolEndpoint, verdict: Verdict) -> None:
        """Count a failed connection attempt against the next waiting request, and dial again.

        That request fails once it has seen as many failures as there are endpoints, and all of
        them are suspect.
        """
        exchange = endpoint.next_waiting()
        if exchange is not None:
            failures = self.waiting.count_failure(exchange)
            tried_every_endpoint = failures >= len(self.endpoints)
            if tried_every_endpoint and self.all_suspect():
                self.waiting.take(exchange)
                self.give_up(exchange, REASON_FOR_PROOF[verdict.reason])
        if self.waiting:
            self.dial()


class HostPool(ExchangePool):
    """The connections to one host, for one address, one key and one process.

    Subclasses serve hosts that use HTTP/2 or tunnels, and upstream URLs. They override the methods
    that do nothing or return a constant here.

    Attributes:
        retired: the host gets no new requests. The pool is removed once it is unused.
        entries: the routing table entries under which `Pools.pool_for` has cached this pool.
        key: the host's public key. None for a URL and for the gateway's own API.
        http2: the host's app speaks HTTP/2, so this is an `Http2HostPool`.
        url: the upstream URL, if the pool serves a URL instead of a host.
        last_error: why the last connection to that URL failed, or empty.
    """

    __slots__ = (
        "_endpoint",
        "address",
        "boot",
        "entries",
        "host_header",
        "http2",
        "key",
        "last_error",
        "url",
    )

    def __init__(self, pools: "Pools", host: HostEntry) -> None:
        super().__init__(pools, host_id=host.host_id)
        self.address = host.address
        self.key = host.key
        self.boot = host.boot
        self.weight = host.weight
        self.http2 = host.http2
        self.url = host.url
        self.host_header = None if host.urls is None else host.urls.host_header
        self.last_error = ""
        self.entries: list[HostEntry] = []
        self._endpoint = PoolEndpoint(self)
        self.endpoints.append(self._endpoint)

    @property
    def limit(self) -> int:
        """The maximum number of connections to the host."""
        is_gateway_api = self.key is None  # URL pools have no key either, but override this
        if is_gateway_api:
            # Both ends of these connections take a file descriptor in the gateway, so they get a
            # small part of the open file limit. Each API caller may use a fraction of that part.
            return descriptors.auxiliary_file_limit()
        return self.pools.limit

    @property
    def exempts_streams(self) -> bool:
        """Whether connections with long-lived streams are exempt from `limit`."""
        # The limit for the gateway's own API protects file descriptors, which streams use too.
        is_gateway_api = self.key is None and self.url is None
        return not is_gateway_api

    @property
    def watches_progress(self) -> bool:
        return self.key is not None  # neither a URL nor the gateway's own API

    def share_result(
        self, app_id: str, fault: HostFault | None, seconds: float, client: str
    ) -> None:
        on_result = self.pools.on_result
        if on_result is not None:
            on_result(HostResult(self.host_id, self.address, app_id, fault, seconds, client))

    @property
    def retired(self) -> bool:
        return self._endpoint.retired

    @property
    def last_response(self) -> float:
        """Monotonic time of the host's last response."""
        return self._endpoint.last_response

    @property
    def in_use(self) -> bool:
        """Whether a connection or a request still needs this pool."""
        return bool(self.outstanding or self.is_open())

    async def connect(self, endpoint: PoolEndpoint, prove: bool) -> UpstreamConnection:
        """Open a connection. Over TCP, the host always proves its key, so `prove` is unused."""
        if self.address.startswith(UNIX):
            return await self.pools.dialer.dial_unix(self.address.removeprefix(UNIX))
        assert self.key is not None
        return await self.pools.dialer.dial(self.host_id, self.address, self.key)

    def adopt(self, endpoint: PoolEndpoint, connection: UpstreamConnection) -> None:
        """Add a new verified connection, which also shows that the host works again."""
        self.suspect = False
        endpoint.adopt(connection, self.pools.idle)

    def adopt_if_room(self, connection: UpstreamConnection) -> bool:
        """Add a connection that was opened for a verification. Return False if the pool is full."""
        has_room = self._endpoint.has_room()
        if has_room:
            self.adopt(self._endpoint, connection)
        return has_room

    def holders(self, socket_bytes: Callable[[BufferedWriter], int]) -> list[Holder]:
        """Return the connections that hold memory because the host does not read.

        `socket_bytes` measures a connection's socket. An HTTP/1 connection closes with its request,
        so it holds nothing that does not count toward a client.
        """
        return []

    def enqueue(self, exchange: Exchange) -> None:
        """Queue an exchange, or fail its attempt at once if the pool is retired."""
        if self._endpoint.retired:
            # A retired pool opens no connections, so the request would wait until its deadline.
            self.pools.handler.attempt_failed(exchange, Reason.NO_UPSTREAM)
        else:
            super().enqueue(exchange)

    def done(self, exchange: Exchange) -> None:
        """Stop counting an exchange, which may have been the last one of a retired pool."""
        super().done(exchange)
        if self._endpoint.retired:
            self.pools.forget_if_unused(self)

    def lost(self) -> None:
        """Handle a closed connection, which may have been the last one of a retired pool."""
        if self._endpoint.retired:
            self.pools.forget_if_unused(self)
        else:
            super().lost()

    def unanswered(
        self, endpoint: PoolEndpoint, connection: UpstreamConnection, now: float
    ) -> float:
        """Health-check a host that is slow to respond, and return the time of the next check."""
        if self.address.startswith(UNIX):
            return NEVER  # the gateway's own API is not health-checked
        if connection.exchange is not None:
            self.pools.handler.unanswered(connection.exchange, now)
        return endpoint.check_liveness(now)

    def check_liveness(self, now: float) -> float:
        """Health-check the host unless it responded recently. Return the next check time."""
        return self._endpoint.check_liveness(now)

    def opened(
        self, endpoint: PoolEndpoint, connection: UpstreamConnection | None, verdict: Verdict
    ) -> bool:
        """Process a connection attempt, which may have been the last use of a retired pool."""
        failed = super().opened(endpoint, connection, verdict)
        self.pools.forget_if_unused(self)
        return failed

    def count_failure(self, verdict: Verdict) -> None:
        self.pools.handler.counters.upstream_connection_failures += 1

    def mark_suspect(self, endpoint: PoolEndpoint, error: str) -> None:
        """Deprioritize the host after a failure, and report it unless it was already suspect."""
        if self.deprioritize():
            self.pools.on_suspect(self.host_id)

    def deprioritize(self) -> bool:
        """Deprioritize the host for a while. Return False if it is already deprioritized."""
        if self.suspect:
            return False
        self.suspect = True
        self.pools.loop.call_later(_SUSPECT_SECONDS, self._clear_suspect)
        return True

    def is_ejected(self) -> bool:
        """Return whether the pool is ejected. Unhealthy hosts leave the routing table instead."""
        return False

    def is_busy(self) -> bool:
        """Return whether the host's tunnels are full, so that a request would have to wait."""
        return False

    def is_reconnecting(self) -> bool:
        """Return whether the host has no tunnel to this process, but is about to open one."""
        return False

    def is_silent(self) -> bool:
        """Return whether the host's tunnels are open, but have failed a liveness check."""
        return False

    def is_lost(self) -> bool:
        """Return whether a tunneled host has gone silent, or has not reconnected in time."""
        return False

    def all_suspect(self) -> bool:
        return True  # a host has one endpoint, and this is asked only after it has failed

    def _clear_suspect(self) -> None:
        # If the host is still failing, the next attempt marks it as suspect again.
        self.suspect = False

    def serves(self, host: HostEntry) -> bool:
        """Return whether this pool's connections lead to a host as it is now."""
        own = (self.address, self.key, self.http2, self.boot)
        return own == (host.address, host.key, host.http2, host.boot)

    def revive(self) -> None:
        """Put a retired pool back into service, without the failures from before."""
        if self._endpoint.retired:
            self._endpoint.retired = False
            self.scores.clear()

    def retire(self, abort: bool) -> None:
        """Close idle connections, because the host gets no more requests.

        With `abort`, also abort the connections that are in use.
        """
        self._endpoint.retired = True
        self.close_idle(self._endpoint)
        self.fail_waiting(Reason.NO_UPSTREAM)
        if abort:
            for connection in list(self._endpoint.connections):
                connection.abort_all()
        self.pools.forget_if_unused(self)

    def forgotten(self) -> None:
        """Release what the pool shares with other pools, because it has been removed."""

    def restrict(self, may_serve: Callable[[str], bool]) -> None:
        """Abort the requests of apps that the host may no longer serve."""
        # Scores are kept only for the apps that the host serves.
        forbidden_apps = [app_id for app_id in self.scores if not may_serve(app_id)]
        for app_id in forbidden_apps:
            del self.scores[app_id]
        streams = self.streams(self._endpoint)
        active_apps = {stream.app_id for stream in streams}  # None for an idle stream
        active_apps |= {queued.app_id for queued in self.waiting}
        revoked = {app_id for app_id in active_apps if app_id is not None and not may_serve(app_id)}
        if not revoked:
            return
        # Remove waiting requests first, so that none takes the slot of an aborted connection.
        waiting = [exchange for exchange in self.waiting if exchange.app_id in revoked]
        for exchange in waiting:
            self.waiting.discard(exchange)
        for exchange in waiting:
            self.pools.handler.attempt_failed(exchange, Reason.NO_UPSTREAM)
        for stream in streams:
            if stream.app_id in revoked:
                stream.abort_all()


class Pools:
    """The pools of all hosts, and the total limit on this process's upstream connections.

    A host usually has one pool. When its address, key or protocol changes, it gets a new one, and
    the retired pool remains until its requests have finished.

    Attributes:
        limit: the maximum number of connections to one host.
        idle: seconds for which an idle connection is kept.
        probe_after: seconds without a response after which a host is health-checked.
        silence: seconds without an answer to that check after which the host is unresponsive.
        connect_seconds: the timeout for opening and verifying a connection.
        reconnect_seconds: how long requests wait for a host to reopen a lost tunnel.
        check_budget: limits the rate at which health checks start.
        causes: the client addresses that have recently filled a pool, for `smartgw status`.
        blocked_pools: the pools that wait for a slot under the total limit. Like `with_idle`, it is
            a dictionary that serves as an ordered set.
        _by_host: the pools of each host ID, oldest first.
        _by_entry: a cache that finds the pool for a routing table entry in one lookup.
    """

    def __init__(
        self,
        settings: "Settings",
        loop: asyncio.AbstractEventLoop,
        checker: DeadlineChecker,
        bounds: HeadLimits,
        on_suspect: Callable[[str], None],
        *,
        make_pool: Callable[["Pools", HostEntry], HostPool] = HostPool,
        url_pool: Callable[[HostEntry], HostPool] | None = None,
        challenge: ChallengeFields | None = None,
    ) -> None:
        """Create the state without any pool. Set `handler` before the first request.

        Args:
            checker: enforces the timeouts of the connections.
            bounds: the size limits for response heads.
            on_suspect: is called with a host's ID when a failure makes that host suspect.
            make_pool: creates the pool for a host.
            url_pool: returns the pool for an upstream URL. Those pools are stored elsewhere.
            challenge: supplies additional fields for the request that verifies a host.
        """
        self.dialer = Dialer(settings, loop, checker, bounds, self.assign_free_slots, challenge)
        self.loop = loop
        self.checker = checker
        self.on_suspect = on_suspect
        self.on_result: Callable[[HostResult], None] | None = None
        """Receives the results that the gateway's other workers should count, if there are any."""
        self.max_connections = 0
        """The maximum total number of open connections to hosts and peers."""
        self.dialing = 0
        """The number of connections that all pools are opening."""
        self.reconnect_seconds = (
            WORKER_RECONNECT_SECONDS if settings.processes.workers > 1 else RECONNECT_SECONDS
        )
        self.tunnels_due = 0.0
        """Loop time until which requests wait for a host's first tunnel, because this process has
        just taken over from another and the hosts are still reconnecting.
        """
        memory = memory_limit(settings)
        self.windows = WindowBudget(
            unread=memory.stream_buffer_bytes,
            unsent=memory.stream_buffer_bytes,
            growth=memory.window_growth_bytes,
        )
        """Limits the flow control windows and buffers of tunnels and hosts that speak HTTP/2."""
        self.check_budget = TokenBucket(CHECK_RATE, CHECK_BURST)
        self.blocked_pools: dict[ExchangePool, None] = {}
        self.causes = RecentCauses()
        self._make_pool = make_pool
        self._url_pool = url_pool
        self.with_idle: dict[HasIdleConnections, None] = {}
        """The endpoints whose idle connections can be closed for room. Some may have none left."""
        self._by_entry: dict[HostEntry, HostPool] = {}
        self._by_host: dict[str, list[HostPool]] = {}
        self._moving: set[str] = set()
        """The IDs of the hosts for which `move_reads` is repeating."""
        self._tasks: set[asyncio.Task[None]] = set()
        self.configure(settings)

    @property
    def handler(self) -> ExchangeHandler:
        """The handler of connection events."""
        return self._handler

    @handler.setter
    def handler(self, handler: ExchangeHandler) -> None:
        self._handler = self.dialer.handler = handler

    def configure(self, settings: "Settings") -> None:
        """Apply settings to new connections."""
        self.idle = settings.upstream.idle_timeout
        self.limit = settings.upstream.max_connections_per_host
        self.probe_after = self.checker.probe_after = probe_after(settings)
        self.silence = settings.upstream.challenge_timeout
        self.url_check_interval = settings.upstream.url_check_interval
        self.url_ejection_time = settings.upstream.url_ejection_time
        self.connect_seconds = settings.upstream.connect_timeout + self.silence
        self.dialer.configure(settings)
        # The file descriptors are divided between client and upstream connections.
        _, max_connections = connection_limits(
            descriptors.open_file_limit(), settings.limits.connections
        )
        self.set_max_connections(max_connections)

    def pool_for(self, host: HostEntry) -> HostPool:
        """Return the pool of a host. It is created on first use."""
        pool = self._by_entry.get(host)
        if pool is None:
            if host.url is not None:
                assert self._url_pool is not None, "rules with URLs require a URL pool factory"
                return self._url_pool(host)
            pool = self.matching_pool(host)
            self._by_entry[host] = pool
            pool.entries.append(host)
        return pool

    def matching_pool(self, host: HostEntry) -> HostPool:
        """Return the pool for a host's address, key and protocol, and create it if necessary.

        Unlike `pool_for`, this does not cache `host`, which need not be in the routing table.
        """
        host_pools = self._by_host.setdefault(host.host_id, [])
        pool = next((candidate for candidate in host_pools if candidate.serves(host)), None)
        if pool is None:
            pool = self._make_pool(self, host)
            host_pools.append(pool)
        return pool

    def requests_at(self, host_id: str) -> tuple[int, int]:
        """Return a host's requests in progress, and how many of them are upgraded connections.

        Queued requests count too, and an agent's requests are those of its containers.
        """
        requests = 0
        upgraded = 0
        container_prefix = f"{host_id}."
        for pool_id, pools in self._by_host.items():
            if pool_id == host_id or pool_id.startswith(container_prefix):
                for pool in pools:
                    requests += pool.outstanding
                    upgraded += pool.upgraded
        return requests, upgraded

    def find(self, host_id: str, address: str) -> HostPool | None:
        """Return a host's pool, if it has one in service."""
        for pool in self._by_host.get(host_id, ()):
            if pool.address == address and not pool.retired:
                return pool
        return None

    def scored(self) -> list[HostPool]:
        """Return the pools in service that have a score for any app."""
        return [
            pool
            for pools in self._by_host.values()
            for pool in pools
            if pool.scores and not pool.retired
        ]

    def holders(self, socket_bytes: Callable[[BufferedWriter], int]) -> list[Holder]:
        """Return the connections to direct hosts that can be closed under memory pressure."""
        return [
            holder
            for pools in self._by_host.values()
            for pool in pools
            if pool.http2
            for holder in pool.holders(socket_bytes)
        ]

    def lost_hosts(self) -> list[str]:
        """Return the tunneled hosts that have gone silent, or have not reconnected in time."""
        # A host's newest pool is last, and shows how the host connects now.
        return [
            host_id
            for host_id, pools in self._by_host.items()
            if pools[-1].tunneled and all(pool.is_lost() for pool in pools)
        ]

    def make_room(self) -> bool:
        """Return whether another connection may be opened, closing an idle one if necessary."""
        in_use = self.handler.counters.upstream_connections + self.dialing
        if in_use < self.max_connections:
            return True
        while self.with_idle:
            endpoint = next(iter(self.with_idle))
            if endpoint.close_oldest():
                return True
            del self.with_idle[endpoint]  # it no longer has an idle connection
        return False

    def set_max_connections(self, max_connections: int) -> None:
        """Set the maximum number of connections."""
        self.max_connections = max_connections
        self.assign_free_slots()

    def assign_free_slots(self) -> None:
        """Give a free connection slot to the pool that has waited longest.

        An idle connection is closed to free a slot if necessary. A pool that needs several slots
        goes to the back of the queue.
        """
        blocked_pools = self.blocked_pools
        while blocked_pools:
            pool = next(iter(blocked_pools))
            needed = pool.needs_connection()
            if needed and not self.make_room():
                return
            del blocked_pools[pool]  # it gets a slot now, or no longer needs one
            if needed:
                pool.open_connection()
                if pool.needs_connection():
                    blocked_pools[pool] = None

    def pause(self, pool: ExchangePool) -> None:
        """Briefly stop opening connections for a pool, because this machine is out of ports.

        Waiting requests can still use connections that become free.
        """
        if not pool.paused:
            pool.paused = True
            self.loop.call_later(_PAUSE_SECONDS, self._resume, pool)

    def _resume(self, pool: ExchangePool) -> None:
        """End a pause, and let the pool open connections again when it is its turn."""
        pool.paused = False
        self.blocked_pools[pool] = None
        self.assign_free_slots()

    def update_host(self, host_id: str, current: HostEntry | None, abort: bool) -> None:
        """Apply a change to a host. `current` is None if the host gets no more requests.

        Pools that no longer match the host are retired. With `abort`, their requests in progress
        are aborted too.
        """
        for pool in list(self._by_host.get(host_id, ())):
            # The cached routing table entries describe the host as it was.
            for entry in pool.entries:
                self._by_entry.pop(entry, None)
            pool.entries.clear()
            if current is not None and pool.serves(current):
                pool.weight = current.weight
                pool.revive()
                self._by_entry[current] = pool
                pool.entries.append(current)
            else:
                pool.retire(abort)

    def restrict(self, host_id: str, may_serve: Callable[[str], bool]) -> None:
        """Abort a host's requests for apps that `may_serve` does not allow."""
        for pool in list(self._by_host.get(host_id, ())):
            pool.restrict(may_serve)

    def forget_if_unused(self, pool: HostPool) -> None:
        """Remove a retired pool that is no longer in use."""
        if pool.retired and not pool.in_use:
            # Entries may have been cached since it was retired, for example if a tunnel opened.
            for entry in pool.entries:
                self._by_entry.pop(entry, None)
            host_pools = self._by_host.get(pool.host_id, [])
            if pool in host_pools:
                host_pools.remove(pool)
                pool.forgotten()
            if not host_pools:
                self._by_host.pop(pool.host_id, None)

    def recent_cutoff(self, now: float) -> float:
        """Return the time since which a host must have responded to replace an unresponsive one.

        A host is declared unresponsive `silence` seconds after its health check began. A healthy
        host that was checked at the same time responded about that long ago, so allow a margin.
        """
        return now - _RECENT_FACTOR * self.silence

    def retry_elsewhere(self, streams: list[UpstreamStream]) -> bool:
        """Retry the requests of unresponsive connections elsewhere. Return whether any remain."""
        remaining = False
        for stream in streams:
            exchange = stream.unanswered  # the request that awaits its response head, if any
            if exchange is not None:
                self.handler.run(exchange, self.handler.host_unresponsive)
                # A request that could not be retried is still waiting on its stream.
                remaining = remaining or stream.unanswered is not None
        return remaining

    def leave_stuck(self, streams: list[UpstreamStream], *, loses_data: bool) -> None:
        """Retry the reads of a stuck connection. See `ExchangeHandler.connection_stuck`."""
        for stream in streams:
            exchange = stream.unanswered
            if exchange is not None:
                self.handler.run(exchange, self.handler.connection_stuck, loses_data)

    def move_reads(self, host_id: str) -> None:
        """Retry elsewhere the reads that are waiting at a host whose app is frozen.

        The host's pools must have been retired. This repeats until the host recovers or no request
        is waiting, because the retry budget may not cover all reads at once, and another host may
        appear later.
        """
        if host_id not in self._moving:
            self._moving.add(host_id)
            self._move_reads(host_id)

    def _move_reads(self, host_id: str) -> None:
        """Retry the requests that wait in the host's retired pools, and repeat while any remain."""
        remaining = False
        for pool in list(self._by_host.get(host_id, ())):
            if pool.retired and self.retry_elsewhere(pool.streams(pool.endpoints[0])):
                remaining = True
        if remaining:
            self.loop.call_later(_MOVE_RETRY_SECONDS, self._move_reads, host_id)
        else:
            self._moving.discard(host_id)

    def spawn(self, coroutine: Coroutine[None, None, None]) -> None:
        """Run a connection attempt as a task, and keep a reference to the task."""
        task = self.loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        """Close all connections, and cancel all attempts."""
        await cancel_and_wait(*self._tasks)
        for host_id in list(self._by_host):
            self.update_host(host_id, None, abort=True)

    # ---- opening ----

    async def prove(self, host_id: str, address: str, key: PublicKey) -> Verdict:
        """Verify a host: open a connection, and check that it stays open."""
        try:
            connection = await self.dialer.dial(host_id, address, key)
        except ConnectFailed as failed:
            return failed.verdict
        adopted = False
        try:
            # A host without keep-alive closes right after the handshake, so give it time to do so.
            await asyncio.sleep(_KEEPALIVE_CHECK_SECONDS)
            if not _is_still_open(connection):
                return Verdict(Proof.NO_KEEPALIVE, NO_KEEPALIVE)
            for pool in self._by_host.get(host_id, ()):
                # Keep the verified connection, so that the next request need not open one.
                if pool.address == address and pool.key == key and pool.adopt_if_room(connection):
                    adopted = True
                    break
            return Verdict(Proof.OK)
        finally:
            if not adopted:
                connection.close()
