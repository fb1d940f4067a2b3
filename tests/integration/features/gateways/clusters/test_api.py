"""Tests for the public cluster discovery API, with and without a cluster list."""

from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, cast

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient
from pytest_aiohttp import AiohttpClient

from smartgw.control.api.access import AccessGuard
from smartgw.control.api.authentication import Credentials, Operator
from smartgw.control.api.dispatch import mount
from smartgw.control.api.quotas import ServiceRates
from smartgw.control.api.responses import handle_errors
from smartgw.features.gateways.clusters.api import ClusterListing as ClustersModel
from smartgw.features.gateways.clusters.api import ClustersApi
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.settings.sections.rate_limits import RateLimitsConfig
from smartgw.state.config_state import ConfigState
from smartgw_hosts.ownership.clusters import parse
from tests.support.api import issuer as issuing
from tests.support.services.directory_server import entry, list_text

Client = TestClient[web.Request, web.Application]


EMPTY_VIEW = ClusterView(Mode.NONE, "c1")


@dataclass
class Stub:
    """A stub of the cluster directory that the API reads."""

    view: ClusterView = EMPTY_VIEW
    confirmed_ago: float | None = None

    def list(self, data: bytes, mode: Mode = Mode.FRESH, age: float = 0.0) -> None:
        self.view = ClusterView(mode, "c1", parse(data))
        self.confirmed_ago = age


@pytest.fixture
def stub() -> Stub:
    return Stub()


@pytest.fixture
async def client(stub: Stub, aiohttp_client: AiohttpClient) -> Client:
    application = web.Application(middlewares=[handle_errors])
    routes = ClustersApi(cast(Any, stub), cast(Any, SimpleNamespace(state=ConfigState()))).routes()
    credentials = Credentials(issuing.auth(), Operator())
    credentials.start()
    mount(
        application,
        routes,
        AccessGuard(credentials, ServiceRates(RateLimitsConfig), internal=False),
    )
    headers = {"Authorization": f"Bearer {issuing.token()}"}
    return await aiohttp_client(application, headers=headers)


async def get_discovery(client: Client, path: str) -> tuple[int, dict[str, Any]]:
    async with client.get(f"/api/v3/discovery/{path}") as response:
        return response.status, await response.json()


async def test_the_list_is_served_in_the_format_that_gateways_and_hosts_read(
    stub: Stub, client: Client
) -> None:
    """Clusters are sorted by ID and have URLs, public keys, state, flags and the hash."""
    stub.list(list_text("c2", entry("c1", 7, state="draining"), failover=False), age=2.3)
    async with client.get("/api/v3/discovery/clusters") as response:
        data = await response.read()
        assert response.headers["Age"] == "3"
        assert response.content_type == "application/json"
    assert stub.view.clusters is not None
    assert parse(data) == stub.view.clusters
    parsed = ClustersModel.model_validate_json(data)
    assert parsed.directory_hash == stub.view.directory_hash
    assert (parsed.affinity, parsed.failover) == (True, False)
    assert [(c.id, c.state) for c in parsed.clusters] == [("c1", "draining"), ("c2", "active")]
    stub.list(list_text("c2"), Mode.GRACE)
    status, body = await get_discovery(client, "clusters")
    assert (status, [c["id"] for c in body["clusters"]]) == (200, ["c2"])


async def test_an_empty_list_is_served(stub: Stub, client: Client) -> None:
    """An empty list is valid and means that owners are unknown."""
    stub.list(list_text(), Mode.UNKNOWN)
    status, body = await get_discovery(client, "clusters")
    assert (status, body["clusters"]) == (200, [])


async def test_a_missing_list_is_not_served_as_empty(stub: Stub, client: Client) -> None:
    """A gateway without a list returns an error, so that clients try the next validator."""
    stub.view = ClusterView(Mode.UNKNOWN, "c1")
    status, body = await get_discovery(client, "clusters")
    assert (status, body["error"]["reason"]) == (503, "directory_unknown")
    stub.view = ClusterView(Mode.NONE, "c1")
    status, body = await get_discovery(client, "clusters")
    assert (status, body["error"]["reason"]) == (404, "no_directory")


async def test_the_owner_of_an_app_is_returned(stub: Stub, client: Client) -> None:
    """A service can look up the owner of any app ID."""
    stub.list(list_text("c1", "c2", "c3"))
    assert stub.view.clusters is not None
    for app in ("shop", "ünïcode-app", "a b"):
        async with client.get("/api/v3/discovery/owner", params={"app": app}) as response:
            assert await response.json() == {
                "app_id": app,
                "owner": stub.view.clusters.owner(app),
                "pinned": False,
                "moving": False,
                "directory_hash": stub.view.directory_hash,
                "mode": "fresh",
            }


async def test_an_owner_that_is_unknown_is_null(stub: Stub, client: Client) -> None:
    """Without a list the owner is unknown, which the mode explains."""
    for stub.view, mode in ((ClusterView(Mode.UNKNOWN, "c1"), "unknown"), (EMPTY_VIEW, "none")):
        status, body = await get_discovery(client, "owner?app=shop")
        assert status == 200
        assert body == {
            "app_id": "shop",
            "owner": None,
            "pinned": False,
            "moving": False,
            "directory_hash": None,
            "mode": mode,
        }


@pytest.mark.parametrize("query", ["", "?app=", f"?app={'x' * 257}", "?app=%00", "?App=a", "?app"])
async def test_an_invalid_app_id_is_rejected(client: Client, query: str) -> None:
    """An invalid parameter gets a 400 that names it."""
    status, body = await get_discovery(client, f"owner{query}")
    assert status == 400
    assert body["error"]["reason"] == "bad_parameter"
