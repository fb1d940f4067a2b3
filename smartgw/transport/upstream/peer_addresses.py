"""Resolves the addresses of peer gateways and checks that they respond (contract 2.5, 17.3).

Names are resolved repeatedly. The dialer refuses the addresses.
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
    """`unreachable` has the clusters of which no gateway answers, and why, by gateway URL.

    One gateway of each cluster is asked, and all of them if that one fails.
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
            except Exception:  # an error of ours must not end the checks
                _log.exception("other clusters could not be checked")

    async def _look(self, cluster_id: str) -> None:
        link = self._links.link(cluster_id)
        if link is None:
            return
        async with self._room:
            failed = await link.examine(whole=cluster_id in self.unreachable)
            if failed:
                # Once more: a gateway that restarts is away for a moment.
                failed = await link.examine(whole=True)
        if failed and len(failed) == len(link.endpoints):
            self.unreachable[cluster_id] = failed
        else:
            self.unreachable.pop(cluster_id, None)


_AGAIN_SECONDS = 60.0
_TIMEOUT = 5.0

Endpoints = frozenset[tuple[str, int]]


class GatewayResolver:
    """Follows the addresses of gateways. Create it in its loop.

    `tell` is called with all IP addresses and ports when they change. `resolver` is also the
    dialer's.
    """

    def __init__(self, tell: Callable[[Endpoints], None], resolver: CachingResolver) -> None:
        self._tell = tell
        self._resolver = resolver
        self._listed: Endpoints = frozenset()
        self._names: dict[tuple[str, int], Endpoints] = {}
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def follow(self, view: ClusterView) -> None:
        """Apply a new list of clusters. Its IP addresses take effect at once."""
        self._listed = view.endpoints
        listed = () if view.clusters is None else view.clusters.clusters
        every = {(one.host, one.port) for cluster in listed for one in cluster.gateways}
        known = self._names
        self._names = {name: known.get(name, frozenset()) for name in every - self._listed}
        self._told()
        if self._names and self._task is None:
            self._task = asyncio.create_task(self._resolve_again(), name="whereabouts of gateways")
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
        """Report the addresses of a name. If it cannot be resolved, the previous ones stay."""
        with contextlib.suppress(OSError):
            async with asyncio.timeout(_TIMEOUT):
                found = await self._resolver.resolve(host, proven=True)
            places = frozenset((ip, port) for ip in found)
            if self._names.get((host, port), places) != places:
                self._names[host, port] = places
                self._told()
