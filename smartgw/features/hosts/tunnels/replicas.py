"""The processes of this cluster to which hosts open tunnels."""

import time
from collections.abc import Sequence

from smartgw.control.context import Context
from smartgw.control.health.heartbeat import GatewayReport
from smartgw.features.hosts.settings import TunnelsConfig
from smartgw.routing.tunnels import (
    TunnelReplica,
)
from smartgw.telemetry.readiness import Phase


def own_replicas(gateway: Context) -> list[TunnelReplica]:
    """Return the replicas of this gateway that need tunnels, or none while it is draining."""
    if gateway.drain.phase is not Phase.SERVING:
        return []
    url = gateway.settings.section(TunnelsConfig).url or ""
    return [TunnelReplica(replica_id, url) for replica_id in gateway.data_plane.replica_ids]


class Siblings:
    """The other gateways to which the hosts of this cluster open tunnels."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._book = context.heartbeat.reports
        self._cluster = context.settings.cluster

    def reports(self) -> Sequence[GatewayReport]:
        """Return the last reports of the gateways that still need tunnels."""
        return list(self._book.tunnel_targets(self._cluster, time.monotonic()))

    @property
    def all_reporting(self) -> bool:
        """Whether all known gateways of the cluster have reported recently."""
        return len(self.reports()) == len([*self._book.gateways(self._cluster)])

    def unknown_replicas(self) -> Sequence[TunnelReplica]:
        """Return the addresses at which hosts should try gateways that are not
        reporting.
        """
        heartbeat = self._context.heartbeat
        # A NATS server that is cut off from the others accepts connections, but has no live state.
        live = heartbeat.connected and self._context.health.mode != "last_good"
        if heartbeat.nats is None or (live and self.all_reporting):
            return ()
        reports = (report for report, _ in self._book.last(time.monotonic()))
        siblings = (
            entry for entry in reports if entry.cluster == self._cluster and not entry.tenants
        )
        urls = {url for report in siblings for _, url in report.replicas}
        return [TunnelReplica(replica_id="", url=url) for url in sorted({"", *urls})]
