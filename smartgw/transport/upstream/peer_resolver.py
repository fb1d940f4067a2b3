"""Resolves the addresses of gateways, so that none is dialled as a host (2.5).

Names are resolved repeatedly. The dialler refuses the addresses.
"""

import asyncio
import contextlib
from collections.abc import Callable

from smartgw.routing.clusters.view import ClusterView
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.tasks import end

_AGAIN_SECONDS = 60.0
_TIMEOUT = 5.0

Endpoints = frozenset[tuple[str, int]]


class GatewayResolver:
    """Follows the addresses of gateways. Create it in its loop.

    `tell` is called with all IP addresses and ports when they change. `resolver` is also the
    dialler's.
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
