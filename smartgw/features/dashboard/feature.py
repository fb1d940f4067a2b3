"""Connects the dashboard feature to the gateway."""

from aiohttp import web

from smartgw.control.api.access import AccessGuard
from smartgw.control.feature import Feature
from smartgw.features.dashboard.pages import mount_internal, mount_public


class DashboardFeature(Feature):
    """The web dashboard."""

    def mount(self, application: web.Application, guard: AccessGuard) -> None:
        if guard.internal:
            mount_internal(application, guard, self.context.credentials.page)
        else:
            mount_public(application, lambda: self.context.settings.dashboard.public)
