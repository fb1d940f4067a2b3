"""Resolves the addresses of peer gateways, and checks that they respond (contract 2.5, 17.3).

Names are resolved periodically, so that the dialer never connects to a gateway as if it were a
host.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping
from typing import Final

from smartgw.routing.clusters.view import ClusterView
from smartgw.transport.upstream.peer_pool import PeerLinks
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.tasks import end

EVERY: Final = 2.0
AT_ONCE: Final = 16

_log = logging.getLogger(__name__)


class PeerReach:
    """Periodically checks whether each peer cluster is reachable.

    One gateway per cluster is checked, and all of them if that one fails. `unreachable` maps each
    cluster without a responding gateway to the errors, by gateway URL.
    """

    def __init__(self, links: PeerLinks, view: Callable[[], ClusterView]) -> None:
        self.unreachable: dict[str, Mapping[str, str]] = {}
        self._links = links
        self._view = view
        self._room = asyncio.Semaphore(AT_ONCE)

    async def run(self) -> None:
        """Check the clusters until this is cancelled."""
        while True:
            await asyncio.sleep(EVERY)
            peers = self._view().peers
            for gone in self.unreachable.keys() - peers.keys():
                del self.unreachable[gone]
            try:
                await asyncio.gather(*map(self._look, peers))
            except Exception:  # an internal error must not stop the checks
                _log.exception("Failed to check whether the other clusters are reachable")

    async def _look(self, cluster_id: str) -> None:
        link = self._links.link(cluster_id)
        if link is None:
            return
        async with self._room:
            failed = await link.examine(whole=cluster_id in self.unreachable)
            if failed:
                # Check again, because a restarting gateway is briefly unreachable.
                failed = await link.examine(whole=True)
        if failed and len(failed) == len(link.endpoints):
            self.unreachable[cluster_id] = failed
        else:
            self.unreachable.pop(cluster_id, None)


_AGAIN_SECONDS = 60.0
_TIMEOUT = 5.0

Endpoints = frozenset[tuple[str, int]]


class GatewayResolver:
    """Tracks the IP addresses of all gateways. Create it inside the running event loop.

    `on_change` is called with all IP addresses and ports whenever they change. `resolver` is shared
    with the dialer.
    """

    def __init__(self, tell: Callable[[Endpoints], None], resolver: CachingResolver) -> None:
        self._tell = tell
        self._resolver = resolver
        self._listed: Endpoints = frozenset()
        self._names: dict[tuple[str, int], Endpoints] = {}
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def follow(self, view: ClusterView) -> None:
        """Apply a new list of clusters. Literal IP addresses take effect immediately."""
        self._listed = view.endpoints
        listed = () if view.clusters is None else view.clusters.clusters
        every = {(one.host, one.port) for cluster in listed for one in cluster.gateways}
        known = self._names
        self._names = {name: known.get(name, frozenset()) for name in every - self._listed}
        self._told()
        if self._names and self._task is None:
            self._task = asyncio.create_task(self._resolve_again(), name="gateway address resolver")
        self._changed.set()

    async def stop(self) -> None:
        """Stop resolving."""
        await end(self._task)

    def _told(self) -> None:
        self._tell(self._listed.union(*self._names.values()))

    async def _resolve_again(self) -> None:
        while True:
            self._changed.clear()
            await asyncio.gather(*(self._resolve(*name) for name in self._names))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_AGAIN_SECONDS):
                    await self._changed.wait()

    async def _resolve(self, host: str, port: int) -> None:
        """Resolve a name and report its addresses. On failure, keep the previous addresses."""
        with contextlib.suppress(OSError):
            async with asyncio.timeout(_TIMEOUT):
                found = await self._resolver.resolve(host, proven=True)
            places = frozenset((ip, port) for ip in found)
            if self._names.get((host, port), places) != places:
                self._names[host, port] = places
                self._told()
