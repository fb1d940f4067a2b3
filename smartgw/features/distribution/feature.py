"""Connects the distribution feature to the gateway."""

from collections.abc import Iterable
from functools import cached_property

from aiohttp import web

from smartgw.control.api.operations import AccessGuard, BoundOperation
from smartgw.control.feature import Feature
from smartgw.features.distribution.api import DistributionApi
from smartgw.routing.wellknown import DOWNLOAD_PATH


class DistributionFeature(Feature):
    """The installer that invitations download."""

    @cached_property
    def api(self) -> DistributionApi:
        return DistributionApi(self.context)

    def routes(self) -> Iterable[BoundOperation]:
        return self.api.routes()

    def mount(self, application: web.Application, guard: AccessGuard) -> None:
        if not guard.internal:
            application.router.add_get(DOWNLOAD_PATH + "{digest}", self.api.serve_file)
