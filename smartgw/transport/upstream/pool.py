"""Keep-alive connections to hosts and peers, and the queues of requests that wait for them.

An exchange is one request and its response. The handler drives exchanges: `stream_ready` gives it
a connection for one, and `attempt_failed` lets it retry elsewhere or respond with an error.

A "slot" is room for one connection under a limit. There is a limit for each endpoint (address), and
a total limit for the process. A "suspect" endpoint has failed recently, and is chosen last. A
"retired" one gets no new requests.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Protocol

from smartgw.base.capacity import CapacityLimit
from smartgw.base.client_ip import client_ip_key
from smartgw.base.errors import Reason
from smartgw.base.fair_share import connection_limits
from smartgw.base.os import descriptors
from smartgw.routing.host_candidate import HostResult
from smartgw.routing.tunnels import RECONNECT_SECONDS, WORKER_RECONNECT_SECONDS
from smartgw.transport.exchange import SAFE_METHODS, ConnectionPool, Exchange, UpstreamStream
from smartgw.transport.exchange_handler import ExchangeHandler
from smartgw.transport.memory_limit import memory_limit
from smartgw.transport.timeouts import DeadlineChecker
from smartgw.transport.upstream.client_shares import (
    PLACES_PER_SECOND,
    REVIEW_SECONDS,
    ClientShares,
    Place,
    RecentCauses,
)
from smartgw.transport.upstream.dialer import ChallengeFields, ConnectFailed, Dialer
from smartgw.transport.upstream.fair_queue import FairQueue, Shares
from smartgw.transport.upstream.http1_client import (
    ConnectionOwner,
    UpstreamConnection,
)
from smartgw.transport.upstream.liveness import CHECK_BURST, CHECK_RATE, LivenessCheck
from smartgw.transport.upstream.progress import ProgressWatch, Stall
from smartgw_hosts.http.heads import HeadLimits
from smartgw_hosts.protocol.challenge import Proof, Verdict
from smartgw_hosts.tasks import cancel_and_wait
from smartgw_hosts.token_bucket import TokenBucket
from smartgw_hosts.tunnel.windows import WindowBudget

if TYPE_CHECKING:
    from smartgw.settings.gateway import Settings

_RECENT_FACTOR = 1.5
_PAUSE_SECONDS = 0.2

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


def probe_after(settings: Settings) -> float:
    """Return the seconds without a response after which a host is health-checked.

    A short response timeout lowers this value, so that time remains to try another host.
    """
    return min(settings.upstream.probe_after, settings.timeouts.response_headers / 4)


def is_still_open(connection: UpstreamConnection) -> bool:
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

    def __init__(self, pool: ExchangePool) -> None:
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

    def __init__(self, pools: SharedPoolState, host_id: str = "", cluster_id: str = "") -> None:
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
        if connection is not None and is_still_open(connection):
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


class SharedPoolState(ABC):
    """What all pools of a process share: the settings, the dialer and the total connection limit.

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
    """

    def __init__(
        self,
        settings: Settings,
        loop: asyncio.AbstractEventLoop,
        checker: DeadlineChecker,
        bounds: HeadLimits,
        on_suspect: Callable[[str], None],
        challenge: ChallengeFields | None,
    ) -> None:
        """Create the state. Set `handler` before the first request.

        Args:
            checker: enforces the timeouts of the connections.
            bounds: the size limits for response heads.
            on_suspect: is called with a host's ID when a failure makes that host suspect.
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
        self.with_idle: dict[HasIdleConnections, None] = {}
        """The endpoints whose idle connections can be closed for room. Some may have none left."""
        self._tasks: set[asyncio.Task[None]] = set()
        self.configure(settings)

    @property
    def handler(self) -> ExchangeHandler:
        """The handler of connection events."""
        return self._handler

    @handler.setter
    def handler(self, handler: ExchangeHandler) -> None:
        self._handler = self.dialer.handler = handler

    def configure(self, settings: Settings) -> None:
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

    def spawn(self, coroutine: Coroutine[None, None, None]) -> None:
        """Run a connection attempt as a task, and keep a reference to the task."""
        task = self.loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    @abstractmethod
    def forget_if_unused(self, pool: ExchangePool) -> None:
        """Remove a retired host's pool that is no longer in use."""

    async def close(self) -> None:
        """Cancel all connection attempts."""
        await cancel_and_wait(*self._tasks)
