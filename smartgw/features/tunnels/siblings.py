"""The other gateways of this cluster, as their reports describe them (contract 13.6)."""

import time
from collections.abc import Sequence

from smartgw.control.context import Context
from smartgw.control.health.heartbeat import GatewayReport
from smartgw.routing.tunnels import TunnelPlace


class Siblings:
    """The other gateways to which the hosts of this cluster open tunnels."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._book = context.heartbeat.book
        self._cluster = context.settings.cluster

    def reports(self) -> Sequence[GatewayReport]:
        """Return the last reports of the gateways that still need tunnels."""
        return list(self._book.dialled(self._cluster, time.monotonic()))

    @property
    def all_reporting(self) -> bool:
        """Whether all known gateways of the cluster have reported recently."""
        return len(self.reports()) == len([*self._book.gateways(self._cluster)])

    def unknown_places(self) -> Sequence[TunnelPlace]:
        """Return where hosts should search for gateways whose reports do not arrive (13.13)."""
        heartbeat = self._context.heartbeat
        # A NATS server that is cut off from the others accepts connections, but has no live state.
        live = heartbeat.connected and self._context.health.mode != "last_good"
        if heartbeat.bus is None or (live and self.all_reporting):
            return ()
        reports = (report for report, _ in self._book.last(time.monotonic()))
        siblings = (one for one in reports if one.cluster == self._cluster and not one.tenants)
        urls = {url for report in siblings for _, url in report.places}
        return [TunnelPlace(place_id="", url=url) for url in sorted({"", *urls})]
