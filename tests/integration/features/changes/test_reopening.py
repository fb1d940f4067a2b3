"""A repeated PUT, a forced rollback and a rollout do not reopen what has been closed."""

import pytest
import pytest_asyncio

from smartgw.features.rollouts.records import active_rollouts
from smartgw.features.rollouts.service import advance
from tests.support.in_process_gateway import BASE_DOMAIN, in_process_gateway, until

pytestmark = pytest.mark.asyncio(loop_scope="module")

OFFICE = {"ip_filter": {"allow": ["198.51.100.0/24"]}}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway():
    async with in_process_gateway({}) as running:
        yield running


def page(text, *guards):
    return {"plugins": [*guards, {"respond": {"status": 200, "body": text}}]}


async def visits(gateway, app):
    """Return what a stranger and someone in the office get."""
    await gateway.core.settle()
    host = f"{app}.{BASE_DOMAIN}"
    clients = ("192.0.2.1", "198.51.100.1")
    responses = [await gateway.request("GET /", host=host, client=client) for client in clients]
    return [each.body.decode() if each.status == 200 else each.status for each in responses]


@pytest.mark.parametrize("state", ["suspended", "retired"])
async def test_a_repeated_put_keeps_the_state_of_an_app(gateway, state):
    line = f"PUT apps/{state}"
    await gateway.ok(line, {"state": state})
    assert (await gateway.ok(line, {"limit": 5}))["state"] == state
    assert (await gateway.ok(line, {"state": "active"}))["state"] == "active"


async def test_a_repeated_put_does_not_revive_a_key(gateway):
    body = {"apps": ["shop"]}
    line = f"PUT keys/{(await gateway.ok('POST keys', body))['id']}"
    expired = await gateway.ok(line, body | {"expires": "2020-01-01T00:00:00Z"})
    assert (await gateway.ok(line, body))["expires"] == expired["expires"]
    assert (await gateway.ok(line, body | {"expires": None}))["expires"] is None


async def test_only_the_rollback_of_a_guard_removes_it(gateway):
    await gateway.ok("POST changes", {"apps": {"wiki": {}}, "rules": {"wiki": page("one")}})
    edit = await gateway.ok("POST changes", {"rules": {"wiki": page("two")}})
    guard = await gateway.ok("POST changes", {"rules": {"wiki": page("two", OFFICE)}})
    result = await gateway.ok("POST rollbacks", {"generation": edit["generation"], "force": True})
    assert "a later change restricted it" in result["warnings"][0]["message"]
    assert await visits(gateway, "wiki") == [403, "one"]
    await gateway.ok("POST rollbacks", {"generation": guard["generation"], "force": True})
    assert await visits(gateway, "wiki") == ["two", "two"]


@pytest.mark.parametrize("fields", [{}, {"limit": 100}])
async def test_a_rollout_cannot_open_an_app(gateway, fields):
    await gateway.ok("PUT apps/billing", {"callers": ["keys"]})
    change = {"apps": {"billing": {"callers": ["anyone"], **fields}}, "rollout": "canary"}
    response = await gateway.call("POST changes", change)
    assert (response.status, response.body["error"]["reason"]) == (409, "would_expose_app")
    assert await visits(gateway, "billing") == [401, 401]


@pytest.mark.parametrize(("ending", "stranger"), [("abort", "old"), ("failure", 403)])
async def test_only_an_abort_drops_the_guards_of_a_rollout(gateway, ending, stranger):
    app = f"after-{ending}"
    await gateway.ok("POST changes", {"apps": {app: {}}, "rules": {app: page("old")}})
    change = {"rules": {app: page("new", OFFICE)}, "rollout": "canary"}
    rollout_id = (await gateway.ok("POST changes", change))["rollout"]["id"]
    await gateway.ok(f"POST rollouts/{rollout_id}/start", {})
    if ending == "abort":
        await gateway.ok(f"POST rollouts/{rollout_id}/abort", {})
    else:
        await advance(
            gateway.core.store, rollout_id, lambda machine, _: machine.roll_back("errors")
        )
    await until(lambda: not list(active_rollouts(gateway.core.state)))
    assert await visits(gateway, app) == [stranger, "old"]
