"""Calls that fail for lack of a quorum give the choices instead of the error from NATS."""

from dataclasses import replace

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from smartgw.control.api.authentication import Operator
from smartgw.control.api.quorum import quorum_advice
from smartgw.control.api.responses import CALLER, handle_errors, not_stored, unavailable
from smartgw.proxy.auth.jwt import Caller, Role
from smartgw.state.interface import StateUnavailable
from smartgw.state.quorum import LostQuorum

LOST = LostQuorum(why="gw-1 is down", next="Wait, or run: smartgw gateways remove gw-1")
OPERATOR = Operator.caller
TENANT = replace(OPERATOR, permissions=replace(OPERATOR.permissions, tenants=frozenset(["acme"])))


async def message(error: Exception, caller: Caller | None = OPERATOR, method: str = "PUT") -> str:
    async def fail(request: web.Request) -> web.Response:
        if caller is not None:
            request[CALLER] = caller
        raise error

    application = web.Application(middlewares=[handle_errors, quorum_advice(lambda: LOST)])
    application.router.add_route(method, "/", fail)
    async with TestClient(TestServer(application)) as client:
        response = await client.request(method, "/")
        body = (await response.json())["error"]
    assert (response.status, body["reason"]) == (503, "state_unavailable")
    return str(body["message"])


async def test_the_operator_gets_the_cause_and_the_choices() -> None:
    expected = f"changes are blocked: gw-1 is down. This change was not stored. {LOST.next}"
    assert await message(StateUnavailable("JetStream")) == expected


async def test_an_unknown_outcome_and_the_stored_parts_are_still_reported() -> None:
    error = not_stored(StateUnavailable("JetStream", sent=True))
    text = await message(error.with_message(f"{error.message} (already changed: a.test)"))
    assert "gw-1 is down (already changed: a.test). This change may have been stored" in text
    assert text.endswith(LOST.next)


async def test_a_read_is_not_called_a_change() -> None:
    text = await message(unavailable("JetStream; try again"), method="GET")
    assert text == f"the shared state cannot be read: gw-1 is down. {LOST.next}"


@pytest.mark.parametrize("caller", [TENANT, replace(OPERATOR, role=Role.SESSION), None])
async def test_other_callers_learn_no_machine_names(caller: Caller | None) -> None:
    text = await message(StateUnavailable("JetStream"), caller)
    assert "gw-1" not in text
    assert text.endswith("contact support if this lasts.")
