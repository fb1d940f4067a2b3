"""Resolves the addresses of peer gateways, and checks that they respond.

Names are resolved periodically, so that the dialer never connects to a gateway as if it were a
host.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping
from typing import Final

from smartgw.routing.clusters.view import ClusterView
from smartgw.transport.upstream.peer_pool import PeerPools
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.tasks import Tasks, wait_at_most
from smartgw_hosts.ticks import next_tick

PEER_CHECK_INTERVAL: Final = 2.0
IDLE_CHECK_INTERVAL: Final = 8.0
"""The interval for a reachable cluster that keeps reporting. Each check is a TLS handshake."""
MAX_CONCURRENT_CHECKS: Final = 16


class PeerReachability:
    """Periodically checks whether each peer cluster is reachable.

    One gateway per cluster is checked, and all of them if that one fails. The checks keep
    `unreachable` up to date, which maps each cluster without a responding gateway to the errors, by
    gateway URL. `reachable` has the clusters whose last check succeeded.

    Args:
        is_reporting: Returns whether the reports of a cluster are arriving on time.
    """

    def __init__(
        self,
        peer_pools: PeerPools,
        view: Callable[[], ClusterView],
        unreachable: dict[str, Mapping[str, str]],
        is_reporting: Callable[[str], bool],
    ) -> None:
        self.unreachable = unreachable
        self.reachable: set[str] = set()
        self._peer_pools = peer_pools
        self._view = view
        self._is_reporting = is_reporting
        self._semaphore = asyncio.Semaphore(MAX_CONCURRENT_CHECKS)

    async def run(self) -> None:
        """Check the clusters until this is cancelled."""
        all_checked_at = time.monotonic()
        while True:
            await next_tick(PEER_CHECK_INTERVAL)
            peers = self._view().peers
            for removed in self.unreachable.keys() - peers.keys():
                del self.unreachable[removed]
            self.reachable.intersection_update(peers)
            due = set(peers)
            now = time.monotonic()
            if now + PEER_CHECK_INTERVAL / 2 < all_checked_at + IDLE_CHECK_INTERVAL:
                due -= {name for name in self.reachable if self._is_reporting(name)}
            else:
                all_checked_at = now
            await asyncio.gather(*map(self._check, due))

    async def _check(self, cluster_id: str) -> None:
        pool = self._peer_pools.get(cluster_id)
        if pool is None:
            return
        async with self._semaphore:
            failed = await pool.check_gateways(all_gateways=cluster_id in self.unreachable)
            if failed:
                # Check again, because a restarting gateway is briefly unreachable.
                failed = await pool.check_gateways(all_gateways=True)
        if failed and len(failed) == len(pool.endpoints):
            self.unreachable[cluster_id] = failed
            self.reachable.discard(cluster_id)
        else:
            self.unreachable.pop(cluster_id, None)
            self.reachable.add(cluster_id)


_RESOLVE_INTERVAL = 60.0
_TIMEOUT = 5.0

type Endpoints = frozenset[tuple[str, int]]


class GatewayResolver:
    """Tracks the IP addresses of all gateways. Create it inside the running event loop.

    `on_change` is called with all IP addresses and ports whenever they change. `resolver` is shared
    with the dialer.
    """

    def __init__(self, on_change: Callable[[Endpoints], None], resolver: CachingResolver) -> None:
        self.tasks = Tasks()
        self._on_change = on_change
        self._resolver = resolver
        self._listed: Endpoints = frozenset()
        self._names: dict[tuple[str, int], Endpoints] = {}
        self._changed = asyncio.Event()

    def update(self, view: ClusterView) -> None:
        """Apply a new list of clusters. Literal IP addresses take effect immediately."""
        self._listed = view.endpoints
        listed = () if view.clusters is None else view.clusters.clusters
        all_addresses = {
            (gateway.host, gateway.port) for cluster in listed for gateway in cluster.gateways
        }
        known = self._names
        self._names = {name: known.get(name, frozenset()) for name in all_addresses - self._listed}
        self._notify()
        if self._names and not self.tasks.running("gateway addresses"):
            self.tasks.supervise(self._resolve_periodically, name="gateway addresses")
        self._changed.set()

    def _notify(self) -> None:
        self._on_change(self._listed.union(*self._names.values()))

    async def _resolve_periodically(self) -> None:
        while True:
            self._changed.clear()
            await asyncio.gather(*(self._resolve(*name) for name in self._names))
            await wait_at_most(self._changed, _RESOLVE_INTERVAL)

    async def _resolve(self, host: str, port: int) -> None:
        """Resolve a name and report its addresses. On failure, keep the previous addresses."""
        with contextlib.suppress(OSError):
            async with asyncio.timeout(_TIMEOUT):
                ips = await self._resolver.resolve(host, proven=True)
            addresses = frozenset((ip, port) for ip in ips)
            if self._names.get((host, port), addresses) != addresses:
                self._names[host, port] = addresses
                self._notify()
