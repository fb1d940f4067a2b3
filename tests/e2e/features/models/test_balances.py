"""A caller reads its remaining budgets at the app's hostname."""

import json
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.support.gateways.budget_gateway import BudgetGateway
from tests.support.gateways.gateway import Config, wait_until
from tests.support.processes.servers import Valkey

PATH = "/.well-known/smartgw/budgets"


@pytest.fixture(scope="module", params=["memory", "valkey"])
def metered(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[BudgetGateway]:
    with ExitStack() as stack:
        settings: Config = {}
        if request.param == "valkey":
            settings = {"redis": {"servers": [stack.enter_context(Valkey()).url]}}
        yield stack.enter_context(BudgetGateway(tmp_path_factory.mktemp("metered"), settings))


def test_reading_is_free_and_needs_no_scope_or_route(metered: BudgetGateway) -> None:
    gateway = metered.gateway
    assert gateway.internal("/api/v3/budget-groups/lab", "PUT", {"month": 12})[0] == 201
    fields = {"apps": ["*"], "scopes": ["GET /v1/*"], "budget": {"day": 2}, "budget_group": "lab"}
    key = json.loads(gateway.internal("/api/v3/keys", "POST", fields)[1])["key"]
    bearer = f"Authorization: Bearer {key}"
    host = metered.app(protocol="http", callers=["keys"], budget={"day": 50})
    rules = {"routes": [{"name": "api", "match": [{"path": "/v1/models"}]}]}
    status, body = gateway.internal(f"/api/v3/apps/{host.app}/rules?wait=30", "PUT", rules)
    assert status < 300, body
    for remaining in (2, 1, 0, 0):
        response = gateway.request(host.hostname, PATH, "GET", bearer)
        assert response.header("cache-control") == "private, no-store"
        day, group = json.loads(response.body)["budgets"]
        assert (day["name"], day["limit"], day["remaining"]) == ("caller-day", 2, remaining)
        assert (group["name"], group["remaining"]) == ("group-month", 10 + remaining)
        status = gateway.request(host.hostname, "/v1/models", "GET", bearer).status
        assert status == (200 if remaining else 429)
    assert gateway.request(host.hostname, PATH).status == 401

    # The operator's list comes from the recorded usage, as do the budgets of other clusters.
    def remaining_in_group() -> list[int]:
        balances = json.loads(gateway.internal("/api/v3/budgets")[1])["budgets"]
        return [balance["remaining"] for balance in balances if balance["group"] == "lab"]

    wait_until(lambda: remaining_in_group() == [10], description=lambda: str(remaining_in_group()))


def test_the_path_never_reaches_a_host(metered: BudgetGateway) -> None:
    gateway = metered.gateway
    host = metered.app()
    assert json.loads(gateway.request(host.hostname, PATH).body) == {"budgets": []}
    for response in (
        gateway.request(host.hostname, PATH, "DELETE"),
        gateway.request(host.hostname, f"{PATH}/../challenge"),
        gateway.request(metered.cluster.host().hostname, PATH),
    ):
        assert b"reserved_path" in response.body
