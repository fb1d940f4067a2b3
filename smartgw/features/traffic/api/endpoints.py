"""API operations that sum up all gateways, for operators and tenants."""

from smartgw.control.api.models import TableQuery
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.responses import ApiError, require_app
from smartgw.control.context import Context
from smartgw.features.apps.api.access import AccessReader
from smartgw.features.traffic import models
from smartgw.features.traffic.api.views import View
from smartgw.features.traffic.collector import Collector
from smartgw.features.traffic.peers import Peers


class TrafficApi(Endpoints, tag="gateway"):
    """Traffic, apps, hosts and recent requests across the installation."""

    def __init__(self, context: Context, peers: Peers, collector: Collector) -> None:
        self._context = context
        self._peers = peers
        self._collector = collector
        self._access = AccessReader(context)

    @endpoint("GET", "/api/v3/traffic", models.TrafficSummary, scope=OperationScope.TENANTS)
    async def read_traffic(self, call: ApiRequest) -> Reply:
        """Get the current traffic.

        Returns the last minute's traffic in total, by cluster and by gateway, and the requests that
        were forwarded between clusters. Tenants get only their own total.
        """
        return Reply(await self._view(call).summary())

    @endpoint(
        "GET",
        "/api/v3/traffic/history",
        models.TrafficHistory,
        scope=OperationScope.TENANTS,
        for_apps=True,
    )
    async def read_traffic_history(
        self, call: ApiRequest, query: models.TrafficHistoryQuery
    ) -> Reply:
        """Get traffic over time.

        Returns the request rate, error rate and latency, summed over all gateways. A request that
        was forwarded between clusters counts once, at the gateway that the client connected to.
        The series of a `host` or `reason` cover up to an hour, and start over after a restart.
        """
        require_app(call.service.permissions, query.app or None)
        return Reply(await self._view(call, query.gateway).series(query))

    @endpoint("GET", "/api/v3/traffic/apps", models.AppTrafficList, scope=OperationScope.TENANTS)
    async def list_app_traffic(self, call: ApiRequest, query: models.AppTrafficQuery) -> Reply:
        """List apps with their traffic.

        Returns registered and announced apps, with their hosts in all clusters and their traffic
        in the last minute. `match` accepts a URL, a complete custom domain, or part of an ID,
        hostname, tenant or label.
        """
        return Reply(await self._view(call).apps(query))

    @endpoint("GET", "/api/v3/traffic/apps/{app_id}", models.AppTrafficDetail)
    async def read_app_traffic(self, call: ApiRequest) -> Reply:
        """Get an app with its traffic.

        Returns the app's hosts in all clusters, and its traffic and errors in the last minute.
        """
        return Reply(await self._view(call).app(call.path["app_id"]))

    @endpoint("GET", "/api/v3/traffic/apps/{app_id}/models", models.ModelTrafficList)
    async def read_model_traffic(self, call: ApiRequest, query: TableQuery) -> Reply:
        """List a catalog's models with their traffic.

        Returns the health of each deployment, and this catalog's calls to it in the last hour,
        summed over all gateways. A gateway's counts start over when it restarts.
        """
        return Reply(await self._view(call).catalog_models(call.path["app_id"], query))

    @endpoint(
        "GET",
        "/api/v3/hosts",
        models.HostList,
        tag="hosts",
        scope=OperationScope.TENANTS,
        for_apps=True,
    )
    async def list_hosts(self, call: ApiRequest, query: models.HostQuery) -> Reply:
        """List the hosts of all clusters.

        Returns each host in the healthiest state that any gateway reports, with its traffic in the
        last minute. `app` selects the hosts that serve an app or received its requests, and counts
        only its traffic. Tenants get the hosts that serve their apps.
        """
        require_app(call.service.permissions, query.app or None)
        return Reply(await self._view(call, query.gateway).hosts(query))

    @endpoint(
        "GET",
        "/api/v3/requests",
        ResponseSpec(200, "The requests, newest first.", models.RecentRequestList),
        scope=OperationScope.TENANTS,
    )
    async def list_requests(self, call: ApiRequest, query: models.RecentRequestQuery) -> Reply:
        """List the recent requests of all gateways.

        Returns requests of any status, which are sampled under load. Tenants get the requests for
        their own apps. Without `gateway`, each gateway contributes up to 200. If the last ten
        seconds have more matches than `limit`, apps share the list equally.
        """
        return Reply(await self._view(call, query.gateway).requests(query))

    def _view(self, call: ApiRequest, gateway: str = "") -> View:
        call.require_permission()
        if gateway and call.tenants is not None:
            message = "gateway: this parameter requires a platform token"
            raise ApiError(403, "not_allowed", message, parameter="gateway")
        if gateway not in ("", self._context.heartbeat.name):
            self._context.api.relay.find(gateway)
        return View(
            access=self._access,
            context=self._context,
            peers=self._peers,
            collector=self._collector,
            gateway=gateway,
            permissions=call.service.permissions,
        )
