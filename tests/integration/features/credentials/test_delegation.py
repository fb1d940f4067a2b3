"""Tests the credentials that a platform's backend manages without the admin permission."""

import time
from dataclasses import replace

import pytest
import pytest_asyncio

from smartgw.control.api.models import WARNINGS_HEADER
from smartgw.features.credentials.tokens import api
from smartgw.features.credentials.tokens.records import ApiToken, token_key
from smartgw.state.interface import BY_GATEWAY
from tests.support.in_process.gateway import in_process_gateway

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway():
    async with in_process_gateway({}) as gateway:
        for app, tenant in (("shop", "acme"), ("blog", "rival")):
            await gateway.ok(f"PUT apps/{app}", {"tenant": tenant})
        yield gateway


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def backend(gateway):
    permissions = ["read", "write", "rollout", "approve", "controller"]
    return await create(gateway, "backend", permissions=permissions, ttl=3600)


async def create(gateway, name, by="", **fields):
    response = await gateway.call("POST tokens", {"name": name, **fields}, token=by)
    assert response.status == 201, response.body
    return response.body["token"]


async def test_a_backend_creates_lists_and_revokes_a_customers_token(gateway, backend):
    token = await create(gateway, "customer", backend, tenant="acme")
    await create(gateway, "ingress", tenant="acme", permissions=["read", "write", "controller"])

    assert (await gateway.call("GET whoami", token=token)).body["permissions"] == ["read", "write"]
    assert (await gateway.call("GET apps/shop", token=token)).status == 200
    assert (await gateway.call("GET apps/blog", token=token)).status == 404
    listed = await gateway.call("GET tokens?tenant=acme", token=backend)
    assert [item["name"] for item in listed.body["tokens"]] == ["customer"]

    assert (await gateway.call("DELETE tokens/ingress", token=backend)).status == 403
    assert (await gateway.call("DELETE tokens/customer", token=backend)).status == 204
    assert (await gateway.call("GET whoami", token=token)).status == 401
    assert (await gateway.call("DELETE tokens/customer", token=backend)).status == 404


@pytest.mark.parametrize(("lifetime", "expected"), [(3_600, 3_600), (365 * 86_400, 90 * 86_400)])
async def test_only_a_customers_token_outlives_an_old_backends(gateway, lifetime, expected):
    name = f"old{lifetime}"
    backend = await create(gateway, name, permissions=["read", "write", "admin"])
    now = time.time()
    record = gateway.core.state.get(token_key(name), ApiToken)
    await gateway.core.store.write(
        replace(record, created=now + 60 - lifetime, expires=now + 60), intent=BY_GATEWAY
    )

    customer = await create(
        gateway, f"{name}-customer", backend, tenant="rival", permissions=["read"]
    )
    await create(gateway, f"{name}-platform", backend, permissions=["read"])

    state = gateway.core.state
    token = state.get(token_key(f"{name}-customer"), ApiToken)
    assert token.ends - token.created == pytest.approx(expected, abs=1)
    assert state.get(token_key(f"{name}-platform"), ApiToken).ends == pytest.approx(now + 60, abs=1)
    await gateway.core.store.write(replace(record, expires=now - 1), intent=BY_GATEWAY)
    assert (await gateway.call("GET whoami", token=backend)).status == 401
    assert (await gateway.call("GET apps/blog", token=customer)).status == 200
    await gateway.ok(f"DELETE tokens/{name}-customer")


@pytest.mark.parametrize(
    "fields",
    [
        {"tenant": None},
        {"ttl": 7200},
        *({"permissions": [name]} for name in ("rollout", "approve", "controller", "admin")),
    ],
)
async def test_a_backend_gains_nothing_through_a_token(gateway, backend, fields):
    body = {"name": "more", "tenant": "acme", **fields}
    assert (await gateway.call("POST tokens", body, token=backend)).status == 403


@pytest.mark.parametrize("line", ["GET tokens", "DELETE tokens/backend", "DELETE tokens/user:ann"])
async def test_other_tokens_still_need_admin(gateway, backend, line):
    assert (await gateway.call(line, token=backend)).status == 403


async def test_customers_readers_and_dashboard_sessions_cannot_create_tokens(gateway):
    page, now = gateway.core.credentials.page, time.time()
    for token in (
        await create(gateway, "member", tenant="acme"),
        await create(gateway, "reader", permissions=["read"]),
        page.token(page.code(now, gateway.core.credentials.operator.caller), now),
    ):
        body = {"name": "more", "tenant": "acme", "permissions": ["read"]}
        assert (await gateway.call("POST tokens", body, token=token)).status == 403


async def test_each_tenant_has_its_own_limit(gateway, backend, monkeypatch):
    monkeypatch.setattr(api, "MAX_TOKENS", 1)
    await create(gateway, "first", backend, apps=["blog"])
    body = {"name": "second", "tenant": "rival"}
    assert (await gateway.call("POST tokens", body, token=backend)).status == 409
    await create(gateway, "second", backend, tenant="third")


async def test_only_the_platform_chooses_the_prefix_of_host_ids(gateway):
    token = await create(gateway, "deployer", tenant="acme")
    response = await gateway.call("POST apps/shop/join-tokens", {"prefix": "db"}, token=token)
    assert (response.status, response.body["error"]["pointer"]) == (400, "/prefix")


async def test_the_commands_work_with_a_backends_token(gateway, backend, capsys):
    async def run(*arguments):
        assert await gateway.run("tokens", *arguments, token=backend) == 0
        return capsys.readouterr().out

    await run("create", "c1-api", "--tenant", "c1")
    await run("create", "shop-api", "--app", "shop")
    for selection, name, other in (
        (("--tenant", "c1"), "c1-api", "shop-api"),
        (("--app", "shop"), "shop-api", "c1-api"),
    ):
        listed = await run("list", *selection)
        assert name in listed
        assert other not in listed
    await run("revoke", "c1-api")
    assert "c1-api" not in await run("list", "--tenant", "c1")


async def test_revoking_a_backend_ends_its_unused_tokens_and_names_the_others(gateway):
    backend = await create(gateway, "leaked")
    used, unused = [await create(gateway, name, backend, tenant="c2") for name in ("live", "spare")]
    assert (await gateway.call("GET whoami", token=used)).status == 200
    warnings = (await gateway.call("DELETE tokens/leaked")).headers[WARNINGS_HEADER]
    assert "token live, created by token:leaked, is in use and stays valid" in warnings
    assert (await gateway.call("GET whoami", token=unused)).status == 401


async def test_a_reader_sees_only_the_customers_own_tokens(gateway):
    await gateway.ok("PUT apps/till", {"tenant": "bakery"})
    own = await create(gateway, "bakery-ci", tenant="bakery")
    narrow = await create(gateway, "bakery-till", apps=["till"])
    await create(gateway, "bakery-ingress", tenant="bakery", permissions=["read", "controller"])
    await create(gateway, "two-tenants", tenant=["bakery", "rival"])
    await create(gateway, "platform-ci", tenant="default")
    support = await create(gateway, "support", permissions=["read"])

    async def names(tenant, token):
        response = await gateway.call(f"GET tenants/{tenant}/tokens", token=token)
        if response.status != 200:
            return response.status
        return {item["name"] for item in response.body["tokens"]}

    for reader in (own, support):
        assert await names("bakery", reader) == {"bakery-ci", "bakery-till"}
    assert await names("default", support) == set()
    assert (await names("bakery", narrow), await names("rival", own)) == (403, 404)
    assert "bakery-ingress" in await names("bakery", "")
    assert "platform-ci" in await names("default", "")
