"""Connects the clusters feature to the gateway."""

import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.feature import Feature, Tag
from smartgw.control.handover import HandoverFailed, IncomingHandover
from smartgw.control.health.heartbeat import MAX_REACHED
from smartgw.control.health.outages import Outage
from smartgw.features.gateways.clusters.api import ClustersApi
from smartgw.features.gateways.clusters.directory import DirectoryFollower
from smartgw.features.gateways.clusters.problems import (
    CLUSTER_UNREACHABLE,
    DIRECTORY_ERROR,
    OutageFacts,
    is_drained,
    outage_finding,
)
from smartgw.proxy.worker import topics
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.settings.keys import load_cluster_identity
from smartgw.telemetry.metrics import Family
from smartgw.telemetry.problem import Finding
from smartgw.transport.upstream.peer_addresses import PeerReachability


class ClustersFeature(Feature):
    """The cluster directory, and the owner cluster of each app."""

    api_tags = (Tag("discovery", "Public information about clusters."),)
    problems = (CLUSTER_UNREACHABLE, DIRECTORY_ERROR)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        settings = context.settings
        identity = load_cluster_identity(settings)
        key = None if identity is None else identity.public_key
        saved_file = settings.state.file("clusters.last")
        self.directory = DirectoryFollower(
            settings.cluster, key, settings.peers, self._publish, saved_file
        )
        self.view = self.directory.view

    def directory_age(self) -> float | None:
        return self.directory.confirmed_ago

    def routes(self) -> Iterable[BoundOperation]:
        return ClustersApi(self.directory, self.context).routes()

    async def load(self) -> None:
        handlers = self.context.data_plane.handlers
        handlers.subscribe(topics.CLUSTERS_STALE, lambda _: self.directory.refresh())
        self._publish(self.directory.view)
        await self.directory.start(self.tasks)

    def started(self) -> None:
        context = self.context
        reach = PeerReachability(
            context.data_plane.local.links,
            self._view_to_probe,
            context.heartbeat.unreachable,
            lambda cluster: context.heartbeat.reports.is_reporting(cluster, time.monotonic()),
        )
        context.heartbeat.reporters.append(
            lambda: {"reaches": tuple(sorted(reach.reachable)[:MAX_REACHED])}
        )
        self.tasks.supervise(reach.run, name="peer probes")

    def _view_to_probe(self) -> ClusterView:
        # Healthy peers reject a cluster that is out of the directory, and would seem to be down.
        view = self.view
        return view if view.lists(view.own_id) else ClusterView(Mode.NONE, view.own_id)

    def missing(self) -> Sequence[str]:
        # A cluster without an entry may be new, and has to be ready before it is listed.
        view = self.view
        if view.own_cluster is None or view.lists(view.own_id):
            return ()
        return ("directory: this cluster is listed as gone",)

    def configure(self) -> None:
        self.directory.configure(self.context.settings.peers)

    async def stop(self) -> None:
        await self.directory.stop()

    def handover_state(self) -> Mapping[str, Any]:
        return {"directory": self.directory.view.clusters is not None}

    async def accept_handover(self, incoming: IncomingHandover) -> None:
        """Refuse to take over if the running generation has the directory but this one does not.

        Without the directory, this generation would reject connections from other clusters that the
        running generation still accepts.
        """
        if incoming.state.get("directory") is True and self.directory.view.clusters is None:
            for fault in self.directory.faults():
                raise HandoverFailed(
                    0,
                    f"the directory of clusters cannot be read ({fault.facts['why']}). The running "
                    "gateway continues to serve; fix the directory and start again",
                )

    def findings(self) -> Iterable[Finding]:
        return self.directory.faults()

    async def check(self, now: float) -> Sequence[Finding]:
        heartbeat = self.context.heartbeat
        return [
            outage_finding(self._outage_facts(cluster, outage))
            for cluster, outage in heartbeat.outages.items()
            # The probes take several seconds to forget a cluster that has been removed. If a
            # cluster is drained, `app_down` reports any app that it owns.
            if self.view.lists(cluster) and not is_drained(cluster, outage, heartbeat.reports, now)
        ]

    def _outage_facts(self, cluster: str, outage: Outage) -> OutageFacts:
        context = self.context
        extensions = context.extensions
        reported = (
            each.name.partition("/")[2] for each in context.heartbeat.reports.gateways(cluster)
        )
        return OutageFacts(
            cluster=cluster,
            outage=outage,
            reporter=f"{context.settings.gateway} in cluster {context.settings.cluster}",
            machines={*reported, *extensions.members_of(cluster)},
            apps=extensions.statuses.lost_apps(cluster),
            lost_quorum=context.lost_quorum(),
            removal=extensions.removal_command(cluster),
        )

    async def status(self) -> Mapping[str, Any]:
        return {"peers": self.directory.status()}

    def metrics(self) -> Iterable[Family]:
        return self.directory.families()

    def _publish(self, view: ClusterView) -> None:
        self.view = view
        self.context.data_plane.publish(topics.CLUSTERS, view)
