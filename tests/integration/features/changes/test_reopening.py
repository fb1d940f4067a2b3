"""A repeated PUT, a forced rollback and a rollout do not reopen what has been closed."""

import asyncio
import math
import time

import pytest
import pytest_asyncio

from smartgw.cli.main import main
from smartgw.features.hosts.records import binding_enrollment, enrollment_key
from smartgw_hosts.protocol.identity import Identity
from tests.support.in_process.gateway import BASE_DOMAIN, in_process_gateway

pytestmark = pytest.mark.asyncio(loop_scope="module")

OFFICE = {"ip_filter": {"allow": ["198.51.100.0/24"]}}
HOST_KEY = Identity.from_seed(bytes(32)).public_key.text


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


async def enroll(gateway, way, host, **fields):
    """Store an enrollment, and return whether it is valid."""
    body = {"key": HOST_KEY, "apps": ["shop"]} | fields
    if way == "put":
        await gateway.ok(f"PUT enrollments/east/{host}", body)
    else:
        await gateway.ok("POST changes", {"enrollments": {f"east/{host}": body}})
    enrollment = binding_enrollment(gateway.core.store.state, enrollment_key("east", host))
    return enrollment is not None and (enrollment.expires or math.inf) > time.time()


async def smartgw(gateway, *words):
    endpoint = ["--endpoint", gateway.core.settings.listen.internal]
    endpoint += ["--token", gateway.core.credentials.operator._token]
    assert await asyncio.to_thread(main, [*words, *endpoint]) == 0


@pytest.mark.parametrize("way", ["put", "apply"])
async def test_a_repeated_enrollment_keeps_a_host_revoked(gateway, way):
    host = f"revoked-{way}"
    assert await enroll(gateway, way, host)
    await smartgw(gateway, "hosts", "revoke", host)
    assert not await enroll(gateway, way, host)
    assert not await enroll(gateway, way, host, expires="2099-01-01T00:00:00Z")
    # The ID is free for a host with a join token.
    assert binding_enrollment(gateway.core.store.state, enrollment_key("east", host)) is None
    await smartgw(
        gateway, "hosts", "enroll", host, f"--key={HOST_KEY}", "--app=a", "--cluster=east"
    )
    assert await enroll(gateway, way, host)
    await smartgw(gateway, "hosts", "revoke", host)
    assert await enroll(gateway, way, host, key=Identity.from_seed(b"n" * 32).public_key.text)


@pytest.mark.parametrize("way", ["put", "apply"])
async def test_a_repeated_enrollment_stays_expired(gateway, way):
    host = f"expired-{way}"
    assert not await enroll(gateway, way, host, expires="2020-01-01T00:00:00Z")
    assert not await enroll(gateway, way, host)
    assert await enroll(gateway, way, host, expires=None)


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
