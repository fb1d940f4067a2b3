"""Connects the distribution feature to the gateway."""

from collections.abc import Iterable

from aiohttp import web

from smartgw.control.api.access import AccessGuard
from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.feature import Feature
from smartgw.features.distribution.api import DistributionApi
from smartgw.features.distribution.commands import SCRIPT_PATH
from smartgw.features.hosts.tunnels.feature import TunnelsFeature
from smartgw.routing.wellknown import DOWNLOAD_PATH


class DistributionFeature(Feature):
    """The installer that invitations download."""

    def __init__(self, context: Context, tunnels: TunnelsFeature) -> None:
        super().__init__(context)
        self.api = DistributionApi(context, tunnels.service.addresses)

    def routes(self) -> Iterable[BoundOperation]:
        return self.api.routes()

    def mount(self, application: web.Application, guard: AccessGuard) -> None:
        if not guard.internal:
            application.router.add_get(SCRIPT_PATH, self.api.serve_script)
            application.router.add_get(DOWNLOAD_PATH + "{digest}", self.api.serve_file)
