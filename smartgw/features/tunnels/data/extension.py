"""Lets hosts dial a data plane (contract 13.2). The control plane decides whom to admit."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from smartgw.base.settings.core import Settings
from smartgw.features.tunnels.data.topics import HANDOVER_BEGAN, PLACES
from smartgw.proxy.worker.data_plane import Extension, LocalDataPlane
from smartgw.proxy.worker.topics import CLUSTERS
from smartgw.routing.clusters.view import ClusterView
from smartgw.routing.tunnels import HANDOVER_SECONDS, TunnelPlace
from smartgw.transport.exchange import Exchange

if TYPE_CHECKING:
    from smartgw.features.tunnels.data.accept import Tunnels


def install(plane: LocalDataPlane) -> None:
    """Answer the requests that open a tunnel."""
    plane.extensions.append(_LazyTunnels(plane))


class _LazyTunnels(Extension):
    """Creates `Tunnels` when the first host dials, because most gateways have no such host."""

    def __init__(self, plane: LocalDataPlane) -> None:
        self._plane = plane
        self._tunnels: Tunnels | None = None
        self._places: Sequence[TunnelPlace] = ()
        plane.proxy.open_tunnel = self._open
        plane.handlers.subscribe(PLACES, self._set_places)
        plane.handlers.subscribe(CLUSTERS, self._set_clusters)
        plane.handlers.subscribe(HANDOVER_BEGAN, self._expect_tunnels)

    def configure(self, settings: Settings) -> None:
        if self._tunnels is not None:
            self._tunnels.configure()

    async def stop(self) -> None:
        if self._tunnels is not None:
            await self._tunnels.stop()

    def _open(self, exchange: Exchange) -> None:
        if self._tunnels is None:
            from smartgw.features.tunnels.data.accept import Tunnels

            self._tunnels = Tunnels(self._plane, self._places)
        self._tunnels.open(exchange)

    def _set_places(self, places: Sequence[TunnelPlace]) -> None:
        self._places = places
        if self._tunnels is not None:
            self._tunnels.follow(places)

    def _set_clusters(self, view: ClusterView) -> None:
        if self._tunnels is not None:
            self._tunnels.follow_keys(view.own_keys)

    def _expect_tunnels(self, _: None) -> None:
        pools = self._plane.pools
        pools.tunnels_due = pools.loop.time() + HANDOVER_SECONDS
