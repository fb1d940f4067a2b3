"""Schedules the health checks of upstream URLs fairly among tenants.

Rules can name any number of URLs, so the cost of checking them is limited here. If a tenant has too
many URLs for its share, each is checked less often, and no other tenant is affected.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Iterable
from functools import partial
from typing import Final, NamedTuple

from smartgw.routing.rules.document import UrlUpstream
from smartgw.routing.rules.egress import Networks
from smartgw.routing.snapshot import entries_of
from smartgw.transport.upstream.pools import Pools
from smartgw.transport.upstream.url_pool import UrlPool, UrlPools
from smartgw_hosts.tasks import Tasks

MAX_RUNNING: Final = 128
MAX_RUNNING_PER_TENANT: Final = 16
MAX_PER_SECOND: Final = 100
MAX_PER_SECOND_PER_TENANT: Final = 25


class _Upstream(NamedTuple):
    urls: UrlUpstream
    networks: Networks | None


class _TenantChecks:
    """The health-checked upstreams of one tenant, with a reference count for each."""

    def __init__(self) -> None:
        self.upstreams: Counter[_Upstream] = Counter()
        self.url_count = 0
        self.running = 0
        self.finished = asyncio.Event()
        self.task: asyncio.Task[None] | None = None

    def add(self, upstream: _Upstream) -> None:
        self.upstreams[upstream] += 1
        if self.upstreams[upstream] == 1:
            self.url_count += len(upstream.urls.urls)

    def remove(self, upstream: _Upstream) -> None:
        self.upstreams[upstream] -= 1
        if not self.upstreams[upstream]:
            del self.upstreams[upstream]
            self.url_count -= len(upstream.urls.urls)


class UrlChecks:
    """Runs the checks of one process. Each tenant has one task that cycles through its URLs."""

    def __init__(self, pools: Pools, urls: UrlPools) -> None:
        self._pools = pools
        self._urls = urls
        self._watched: dict[str, tuple[str, tuple[_Upstream, ...]]] = {}
        self._tenants: dict[str, _TenantChecks] = {}
        self._running: set[UrlPool] = set()
        self._finished = asyncio.Event()
        # The lock is FIFO and each tenant has at most one waiter, so tenants are served
        # round-robin.
        self._start_lock = asyncio.Lock()
        self._next_start = 0.0
        self._tasks = Tasks()

    def watch(
        self, watcher: str, tenant: str, upstreams: Iterable[tuple[UrlUpstream, Networks | None]]
    ) -> None:
        """Replace the upstreams that are checked for a watcher, such as an app."""
        old_tenant, old = self._watched.pop(watcher, ("", ()))
        if new := tuple(_Upstream(urls, networks) for urls, networks in upstreams):
            self._watched[watcher] = tenant, new
            checks = self._tenants.get(tenant)
            if checks is None:
                checks = self._tenants[tenant] = _TenantChecks()
                checks.task = self._tasks.supervise(
                    partial(self._cycle, tenant, checks), name="URL checks"
                )
            for upstream in new:
                checks.add(upstream)
        if old:
            checks = self._tenants[old_tenant]
            for upstream in old:
                checks.remove(upstream)
            self._forget_if_idle(old_tenant, checks)

    def unwatch(self, watcher: str) -> None:
        """Stop the checks of a watcher."""
        self.watch(watcher, tenant="", upstreams=())

    def close(self) -> None:
        """Start no more checks. `Pools.close` cancels the running ones."""
        for watcher in list(self._watched):
            self.unwatch(watcher)

    def _forget_if_idle(self, tenant: str, checks: _TenantChecks) -> None:
        # The entry outlives its running checks, so that rewriting rules cannot reset the count.
        if not checks.upstreams and not checks.running:
            assert checks.task is not None
            checks.task.cancel()
            del self._tenants[tenant]

    def _check_interval(self, checks: _TenantChecks) -> float:
        """Return the delay between checks that spreads a tenant's URLs evenly over the interval."""
        return max(
            self._pools.url_check_interval / max(1, checks.url_count), 1 / MAX_PER_SECOND_PER_TENANT
        )

    async def _cycle(self, tenant: str, checks: _TenantChecks) -> None:
        # Start at a random offset, because a starting gateway loads all tenants at once.
        await asyncio.sleep(random.random() * self._check_interval(checks))
        while True:
            visited: set[str] = set()
            for upstream in list(checks.upstreams):
                for host in entries_of(upstream.urls, tenant, upstream.networks):
                    while checks.running >= MAX_RUNNING_PER_TENANT:
                        checks.finished.clear()
                        await checks.finished.wait()
                    async with self._start_lock:
                        await self._wait_for_capacity()
                        if upstream not in checks.upstreams:
                            break
                        if host.address not in visited:
                            visited.add(host.address)
                            self._start(tenant, checks, self._urls.pool_for(host))
                    await asyncio.sleep(self._check_interval(checks))
            if not visited:
                await asyncio.sleep(self._check_interval(checks))

    async def _wait_for_capacity(self) -> None:
        while len(self._running) >= MAX_RUNNING:
            self._finished.clear()
            await self._finished.wait()
        await asyncio.sleep(max(0.0, self._next_start - self._pools.loop.time()))

    def _start(self, tenant: str, checks: _TenantChecks, pool: UrlPool) -> None:
        if pool in self._running or not self._pools.make_room():
            return
        self._next_start = self._pools.loop.time() + 1 / MAX_PER_SECOND
        self._running.add(pool)
        checks.running += 1
        self._pools.spawn(self._check(tenant, checks, pool))

    async def _check(self, tenant: str, checks: _TenantChecks, pool: UrlPool) -> None:
        try:
            await pool.check()
        finally:
            self._running.remove(pool)
            self._finished.set()
            checks.running -= 1
            checks.finished.set()
            self._forget_if_idle(tenant, checks)
