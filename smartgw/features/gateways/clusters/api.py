"""API endpoints that list clusters and look up an app's owner cluster."""

import math
from collections.abc import Mapping
from typing import Literal

from aiohttp import web
from pydantic import Field

from smartgw.control.api.models import Id, Model
from smartgw.control.api.operations import (
    Access,
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.responses import ApiError, parameter
from smartgw.control.context import Context
from smartgw.features.apps.queries import app_tenant
from smartgw.features.gateways.clusters.directory import DirectoryFollower
from smartgw.routing.clusters.view import Mode
from smartgw.state.placements import PLACEMENTS
from smartgw_hosts.ownership.clusters import PATH, ClusterList
from smartgw_hosts.protocol.ids import check_app_id


class ListedCluster(Model):
    """A cluster in the directory."""

    id: Id = Field(examples=["eu-1"])
    gateways: list[str] = Field(
        examples=[["https://gw-1.eu.example:8443"]],
        description="The URLs that other clusters use to reach this cluster's gateways.",
    )
    keys: list[str] = Field(
        examples=[["ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"]],
        description="The cluster's public keys: one, or two during a rotation.",
    )
    state: Literal["active", "draining", "gone"] = Field(examples=["active"])


class ClusterListing(Model):
    """The clusters, sorted by id, and their common settings."""

    directory_hash: str = Field(
        pattern="^[0-9a-f]{16}$",
        examples=["ac4a0bb3c8d2bca3"],
        description=(
            "A hash of the active and draining cluster IDs. Lists with the same hash assign the "
            "same owners."
        ),
    )
    affinity: bool = Field(description="Whether requests are forwarded to the app's owner cluster.")
    failover: bool = Field(
        description="Whether other clusters take over when the owner is unavailable."
    )
    clusters: list[ListedCluster]


class OwnerQuery(Model):
    """Query parameters for looking up an app's owner."""

    app: str = Field(min_length=1, max_length=256, description="The app ID.", examples=["shop"])


class AppOwner(Model):
    """An app's owner cluster. If the owner is unknown (null), no request is forwarded."""

    app_id: str = Field(examples=["shop"])
    owner: str | None = Field(
        examples=["eu-1"], description="A cluster ID, or `any` if every cluster accepts writes."
    )
    pinned: bool = Field(
        examples=[False], description="Whether the owner is set explicitly instead of by hashing."
    )
    moving: bool = Field(
        examples=[False], description="Whether a move to another owner has paused the app's writes."
    )
    directory_hash: str | None = Field(examples=["ac4a0bb3c8d2bca3"])
    mode: Literal["none", "fresh", "grace", "unknown"] = Field(examples=["fresh"])


class ClustersApi(Endpoints, tag="discovery"):
    """Endpoints for the cluster directory and app ownership."""

    def __init__(self, directory: DirectoryFollower, context: Context) -> None:
        self._context = context
        self._directory = directory
        self._cached_response: tuple[ClusterList, bytes] | None = None

    @endpoint(
        "GET",
        PATH,
        ClusterListing,
        ResponseSpec(404, "This gateway has no cluster directory."),
        ResponseSpec(503, "No cluster list is available, so owners are unknown."),
        access=Access.OPEN,
    )
    async def discover_clusters(self, call: ApiRequest) -> web.Response:
        """List clusters.

        Returns the active cluster list. The Age header gives its age in seconds.
        """
        directory = self._directory
        if directory.view.mode is Mode.NONE:
            message = "this gateway has no cluster directory because it runs as a single cluster"
            raise ApiError(404, "no_directory", message)
        clusters, age = directory.view.clusters, directory.confirmed_ago
        if clusters is None or age is None:
            message = "no cluster list is available, so owners are unknown; try again"
            raise ApiError(503, "directory_unknown", message, headers={"Retry-After": "5"})
        if self._cached_response is None or self._cached_response[0] is not clusters:
            self._cached_response = clusters, clusters.text() + b"\n"
        headers: Mapping[str, str] = {"Age": str(math.ceil(age))}
        return web.Response(
            body=self._cached_response[1], content_type="application/json", headers=headers
        )

    @endpoint(
        "GET",
        "/api/v3/discovery/owner",
        ResponseSpec(200, "The owner, or null if it is unknown.", AppOwner),
        scope=OperationScope.TENANTS,
        for_apps=True,
    )
    async def discover_owner(self, call: ApiRequest, query: OwnerQuery) -> Reply:
        """Get an app's owner cluster.

        The owner serves the app whenever it can, and other clusters forward the app's requests to
        it. An app that the token cannot access is reported like one that does not exist.
        """
        call.require_permission()
        app_id = parameter(check_app_id, query.app, "app")
        view, state = self._directory.view, self._context.state
        placement = state.index(PLACEMENTS).get(app_id)
        apps = call.service.permissions.apps
        if not call.can_access(app_tenant(state, app_id)) or (apps and app_id not in apps):
            placement = None
        pinned = None if placement is None else placement.owner
        return Reply(
            AppOwner(
                app_id=app_id,
                owner=view.owner(app_id, pinned),
                pinned=pinned is not None,
                moving=placement is not None and placement.moving,
                directory_hash=view.directory_hash,
                mode=view.mode.value,
            )
        )
