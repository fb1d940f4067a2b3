"""Checks whether the gateways of other clusters answer, also while there is no traffic (17.3)."""

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Final

from smartgw.routing.clusters.view import ClusterView
from smartgw.transport.upstream.peer_pool import PeerLinks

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
