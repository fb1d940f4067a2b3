"""Connection pools for the upstream URLs in rules.

Rules change often, so a pool belongs to a URL and a tenant, not to an app. Tenants never share a
pool, its health state or its circuit breaker. A pool is removed after it has been unused for a
while.
"""

import asyncio
import logging
import re
from typing import Final

from smartgw.routing.snapshot import HostEntry
from smartgw.transport.upstream.dialer import ConnectFailed
from smartgw.transport.upstream.host_pool import HostPool
from smartgw.transport.upstream.http1_client import UpstreamConnection
from smartgw.transport.upstream.pool import PoolEndpoint
from smartgw.transport.upstream.pools import Pools
from smartgw.transport.upstream.url_health import UrlHealth
from smartgw_hosts.protocol.challenge import Verdict
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger

_RETENTION_SECONDS: Final = 300.0
"""Seconds for which an unused pool is retained."""
_RECENT_SECONDS: Final = 30.0
"""How long a failure counts for an app's status, if no request or check follows it."""
_MAX_FAILING: Final = 1_000
_LOG_SECONDS: Final = 60.0
_CHECK: Final = "GET %s HTTP/1.1\r\nHost: %s\r\n%sConnection: close\r\n\r\n"
_STATUS = re.compile(rb"HTTP/1\.[01] ([1-5][0-9][0-9])[ \r]")
_STATUS_BYTES: Final = 14

_log = RateLimitedLogger(_LOG_SECONDS, logging.getLogger(__name__))


class UrlPool(HostPool):
    """The connections to one upstream URL.

    Attributes:
        health: decides whether the URL receives requests.
        networks: the networks that the URL may resolve to; see `AppConfig`.
        used: monotonic time of the last request or check.
    """

    __slots__ = ("_ca", "_path", "_pinned", "health", "networks", "tenant", "used")

    def __init__(self, pools: Pools, host: HostEntry) -> None:
        super().__init__(pools, host)
        assert host.url is not None
        assert host.urls is not None
        self._pinned = host.urls.key
        self._path = host.urls.check
        self._ca = host.urls.ca
        self.networks = host.networks
        self.tenant = host.tenant
        self.health = UrlHealth()
        self.used = 0.0

    @property
    def limit(self) -> int:
        return self.pools.limit

    def is_ejected(self) -> bool:
        return self.health.is_ejected(self.pools.loop.time())

    async def connect(self, endpoint: PoolEndpoint, prove: bool) -> UpstreamConnection:
        assert self.url is not None
        try:
            connection = await self.pools.dialer.dial_url(
                self.url, self._pinned, self.networks, self.tenant, ca=self._ca
            )
        except ConnectFailed as failed:
            self.last_error = f"{failed.verdict.reason.value}: {failed.verdict.detail}"
            raise
        self.last_error = ""
        return connection

    def mark_suspect(self, endpoint: PoolEndpoint, error: str) -> None:
        self.deprioritize()
        _log(logging.WARNING, self.host_id, f"cannot connect to {self.host_id}: {error}")

    def count_failure(self, verdict: Verdict) -> None:
        super().count_failure(verdict)
        self.count_missing_response()

    def count_missing_response(self) -> None:
        if self.health.failed(self.pools.loop.time(), self.pools.url_ejection_time):
            _log(
                logging.WARNING,
                self.address,
                f"Upstream {self.host_id} is temporarily ejected after repeated failures",
            )

    def count_response(self) -> None:
        self.health.answered()

    async def check(self) -> None:
        """Run one health check, and record the result."""
        url, passed = self.url, False
        assert url is not None
        try:
            connection = await self.connect(self._endpoint, prove=False)
        except ConnectFailed:
            pass
        else:
            via = "" if self.networks is None else self.pools.dialer.tenant_via.decode() + "\r\n"
            head = _CHECK % (self._path, self.host_header or url.authority, via)
            passed = 200 <= await _status(connection, head.encode(), self.pools.silence) < 400
        if self.health.checked(passed):
            text = (
                f"Upstream {self.host_id} is {'passing' if passed else 'failing'} its health checks"
            )
            _log(logging.INFO if passed else logging.WARNING, self.address, text)


class UrlPools:
    """The pools of all upstream URLs."""

    def __init__(self, pools: Pools) -> None:
        self._pools = pools
        self._by_address: dict[str, UrlPool] = {}
        self._next_cleanup = 0.0

    def pool_for(self, host: HostEntry) -> UrlPool:
        """Return the pool for a URL, creating it on first use."""
        now = self._pools.loop.time()
        pool = self._by_address.get(host.address)
        if pool is None:
            if now >= self._next_cleanup:
                # Clean up only periodically, because a starting gateway may create thousands of
                # pools.
                self._next_cleanup = now + _RETENTION_SECONDS
                # The health of a checked URL must last until its next check.
                retention = _RETENTION_SECONDS + 2 * self._pools.url_check_interval
                for address, other in list(self._by_address.items()):
                    if not other.in_use and now - other.used > retention:
                        del self._by_address[address]
            pool = self._by_address[host.address] = UrlPool(self._pools, host)
        pool.used = now
        return pool

    def find(self, address: str) -> UrlPool | None:
        """Return the pool for a URL, if it has been used."""
        return self._by_address.get(address)

    def scored(self) -> list[HostPool]:
        """Return the pools that have a score for any app."""
        return [pool for pool in self._by_address.values() if pool.scores]

    def failing(self) -> list[tuple[str, str]]:
        """Return the tenant and URL of the recently used pools that cannot serve requests."""
        oldest = self._pools.loop.time() - max(_RECENT_SECONDS, 2 * self._pools.url_check_interval)
        return [
            (pool.tenant, pool.host_id)
            for pool in self._by_address.values()
            if pool.used >= oldest and (pool.last_error or pool.is_ejected())
        ][:_MAX_FAILING]

    def close(self) -> None:
        """Close all connections."""
        for pool in self._by_address.values():
            pool.retire(abort=True)


class _StatusReader(asyncio.Protocol):
    """Reads the status of a response, or 0 if there is no valid one."""

    def __init__(self, status: asyncio.Future[int]) -> None:
        self._status = status
        self._buffer = b""

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        if len(self._buffer) >= _STATUS_BYTES:
            self._report()

    def connection_lost(self, exc: Exception | None) -> None:
        self._report()

    def _report(self) -> None:
        if not self._status.done():
            match = _STATUS.match(self._buffer)
            self._status.set_result(int(match[1]) if match else 0)


async def _status(connection: UpstreamConnection, head: bytes, seconds: float) -> int:
    """Send a request on a new connection. Return the status of the response, or 0 without one."""
    status: asyncio.Future[int] = connection.loop.create_future()
    transport = connection.hand_over(_StatusReader(status))
    try:
        transport.write(head)
        async with asyncio.timeout(seconds):
            return await status
    except TimeoutError:
        return 0
    finally:
        transport.abort()
        connection.transport_closed()
