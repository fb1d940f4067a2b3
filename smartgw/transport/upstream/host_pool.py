"""The pool of connections to one host.

The gateway's own API is reached through such a pool too, as a host that has a Unix socket and no
key.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from smartgw.base.errors import Reason
from smartgw.base.os import descriptors
from smartgw.routing.host_candidate import HostResult
from smartgw.routing.host_score import HostFault
from smartgw.routing.snapshot import HostEntry
from smartgw.transport.exchange import Exchange
from smartgw.transport.memory_holder import Holder
from smartgw.transport.timeouts import NEVER
from smartgw.transport.upstream.dialer import UNIX
from smartgw.transport.upstream.http1_client import (
    UpstreamConnection,
)
from smartgw.transport.upstream.pool import ExchangePool, PoolEndpoint, SharedPoolState
from smartgw_hosts.http.writer import BufferedWriter
from smartgw_hosts.protocol.challenge import Verdict

if TYPE_CHECKING:
    pass

_SUSPECT_SECONDS = 10.0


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

    def __init__(self, pools: SharedPoolState, host: HostEntry) -> None:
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
