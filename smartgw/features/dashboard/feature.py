"""Connects the dashboard feature to the gateway."""

from collections.abc import Iterable
from functools import cached_property, partial

from aiohttp import web
from aiohttp.typedefs import Handler

from smartgw.control.api.operations import AccessGuard, BoundOperation
from smartgw.control.feature import Feature
from smartgw.features.dashboard.api import LiveStreams, OverviewApi, serve_dashboard


@web.middleware
async def _redirect_browsers(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Redirect browsers from unknown paths to the dashboard (contract 17.13)."""
    try:
        return await handler(request)
    except web.HTTPNotFound:
        browser = "text/html" in request.headers.get("Accept", "")
        if not browser or request.method != "GET" or request.path.startswith("/api/"):
            raise
        return web.Response(status=302, headers={"Location": "/"})


class DashboardFeature(Feature):
    """The web dashboard and its terminal counterpart, `smartgw top`."""

    @cached_property
    def _streams(self) -> LiveStreams:
        return LiveStreams(lambda: self.context.api.routes, self.context.credentials)

    def routes(self) -> Iterable[BoundOperation]:
        return (*OverviewApi(self.context).bounds, *self._streams.bounds)

    def mount(self, application: web.Application, guard: AccessGuard) -> None:
        page = partial(serve_dashboard, guard=guard, sign_in=self.context.credentials.page)
        application.router.add_get("/", page)
        application.router.add_get("/dashboard/{name:.+}", page)
        application.router.add_post("/dashboard/{what:code|write|token}", page)
        application.middlewares.append(_redirect_browsers)
        application.on_shutdown.append(self._streams.end)
