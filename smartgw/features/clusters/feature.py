"""Connects the clusters feature to the gateway."""

from collections.abc import Iterable, Mapping
from typing import Any

from smartgw.base.identity import identity_of
from smartgw.control.api.operations import Bound
from smartgw.control.context import Context
from smartgw.control.feature import Feature
from smartgw.control.workers.handover import HandoverFailed, Taking
from smartgw.features.clusters.api import ClustersApi
from smartgw.features.clusters.directory import DirectoryFollower
from smartgw.features.clusters.problems import (
    CLUSTER_UNREACHABLE,
    DIRECTORY_DOWN,
    DIRECTORY_MISMATCH,
)
from smartgw.proxy.worker import topics
from smartgw.routing.clusters.view import ClusterView


class ClustersFeature(Feature):
    """The cluster directory, and the owner cluster of each app."""

    problems = (CLUSTER_UNREACHABLE, DIRECTORY_DOWN, DIRECTORY_MISMATCH)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        settings = context.settings
        identity = identity_of(settings)
        key = None if identity is None else identity.public_key
        self.directory = DirectoryFollower(settings.cluster, key, settings.peers, self._publish)
        context.view = self.directory.view

    def routes(self) -> Iterable[Bound]:
        return ClustersApi(self.directory).bounds

    async def load(self) -> None:
        handlers = self.context.data_plane.handlers
        handlers.subscribe(topics.CLUSTERS_STALE, lambda _: self.directory.refresh())
        self._publish(self.directory.view)
        await self.directory.start()

    async def reload(self) -> None:
        self.directory.configure(self.context.settings.peers)

    async def stop(self) -> None:
        await self.directory.stop()

    def handover_state(self) -> Mapping[str, Any]:
        return {"directory": self.directory.view.clusters is not None}

    async def take_over(self, taking: Taking) -> None:
        """Refuse to take over if only the running generation has read the directory.

        Without the directory, this generation would refuse the other clusters' connections, which
        the running generation still accepts with the last directory that it read.
        """
        if taking.state.get("directory") is True and self.directory.view.clusters is None:
            for fault in self.directory.faults():
                raise HandoverFailed(
                    0,
                    f"the directory of clusters cannot be read ({fault.facts['why']}). The running "
                    "gateway continues to serve; fix the directory and start again",
                )

    def _publish(self, view: ClusterView) -> None:
        self.context.view = view
        self.context.data_plane.publish(topics.CLUSTERS, view)
