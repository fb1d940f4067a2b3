"""What a gateway remembers across a restart, and what it forgets with an app or a tenant."""

import asyncio
import time
from dataclasses import replace
from datetime import UTC, datetime
from unittest.mock import Mock, patch

import pytest

from smartgw.control.readiness import ReadinessTracker
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.registry.records import HostState
from smartgw.features.status.apps import enrolled, findings
from smartgw.features.status.outages import periods
from smartgw.features.traffic.feature import TrafficFeature
from tests.support.hosts.bus_messages import SimulatedHost
from tests.support.hosts.pool import PoolDriver, enrollment
from tests.support.in_process.gateway import BASE_DOMAIN, in_process_gateway
from tests.support.processes.servers import Nats

HOST_KEY = "ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"
RULES = {"plugins": [{"respond": {"status": 503}}]}
TOKEN = {"name": "customer", "tenant": "acme", "permissions": ["read", "write"]}
POLICY = {"plugins": [{"ip_filter": {"allow": ["192.0.2.0/24"]}}]}


@pytest.fixture
def nats():
    with Nats(jetstream=True) as server:
        yield server


def started(nats, folder):
    state = {"bucket": "smartgw", "replicas": 1, "dir": str(folder)}
    return in_process_gateway({}, server=nats, state=state)


async def eventually(gateway, line, condition, token=""):
    async with asyncio.timeout(20):
        while not condition(body := (await gateway.call(line, token=token)).body):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    return body


async def add_customer(gateway):
    assert await gateway.run("tenants", "create", "acme", "--force") == 0
    await gateway.ok("PUT apps/shop", {"tenant": "acme"})
    created = await gateway.ok("POST tokens", TOKEN)
    return created["token"]


async def delete_customer(gateway):
    assert await gateway.run("apps", "delete", "shop") == 0
    assert await gateway.run("tenants", "delete", "acme") == 0


async def test_a_tenant_cannot_roll_back_the_changes_of_its_namesake():
    async with in_process_gateway({}) as gateway:
        token = await add_customer(gateway)
        documents = ({"policies": {"staff": POLICY}}, {"rules": {"shop": RULES}})
        documents += ({"delete": ["policies/acme/staff"]},)
        changes = [await gateway.call("POST changes", item, token=token) for item in documents]
        assert [change.status for change in changes] == [200] * 3, changes

        async def previews(token):
            bodies = (
                {"generation": change.body["generation"], "dry_run": True, "force": True}
                for change in changes
            )
            return [
                (await gateway.call("POST rollbacks", body, token=token)).status for body in bodies
            ]

        assert await previews(token) == [200] * 3
        await delete_customer(gateway)
        token = await add_customer(gateway)
        assert await previews(token) == [404] * 3
        assert await previews("") == [200] * 3
        assert "staff" not in str((await gateway.call("GET changes", token=token)).body)
        changes = [await gateway.call("POST changes", documents[0], token=token)]
        assert await previews(token) == [200]


async def test_the_rollouts_of_a_tenant_without_a_record_end_with_it():
    async with in_process_gateway({}) as gateway:
        await gateway.ok("PUT apps/shop", {"tenant": "acme"})
        token = (await gateway.ok("POST tokens", TOKEN))["token"]
        change = {"policies": {"acme/staff": POLICY}, "rollout": {"strategy": "immediate"}}
        rollout = (await gateway.ok("POST changes", change))["rollout"]
        await gateway.ok(f"POST rollouts/{rollout['id']}/start")
        await eventually(gateway, "GET rollouts", lambda body: "complete" in str(body), token)
        await eventually(gateway, "GET policies", lambda body: body["policies"], token)
        await delete_customer(gateway)
        token = await add_customer(gateway)
        assert (await gateway.call("GET rollouts", token=token)).body["rollouts"] == []


async def test_a_new_app_has_none_of_the_revoked_hosts_of_its_namesake():
    def skipped(body):
        return [host["condition"] for host in body["unrouted"]]

    async with in_process_gateway({}) as gateway:
        await gateway.ok("PUT apps/shop", {"tenant": "acme"})
        (hosts,) = (item for item in gateway.core.features if isinstance(item, HostsFeature))
        revoked = replace(
            PoolDriver(enrollment()).add_healthy_host(SimulatedHost()),
            state=HostState.UNHEALTHY,
            reason="not_enrolled",
            since=time.monotonic(),
            apps=(),
            refused_apps=(("shop", "not_enrolled"),),
        )
        with patch.object(hosts.state.pool, "record", {revoked.host_id: revoked}.get):
            hosts.known.apply_announced([revoked], [])
            await gateway.ok("PUT apps/shop", {"tenant": "acme", "limit": 9})
            assert skipped(await gateway.ok("GET explain?url=shop")) == ["revoked"]
            await gateway.ok("DELETE apps/shop")
            await gateway.ok("PUT apps/shop?force=true", {"tenant": "beta"})
            assert skipped(await gateway.ok("GET explain?url=shop")) == []


@pytest.mark.parametrize("is_running", [True, False])
async def test_namesakes_inherit_no_traffic(nats, tmp_path, is_running):
    def requests_of(gateway, *keys):
        (traffic,) = (item for item in gateway.core.features if isinstance(item, TrafficFeature))
        return [sum(packed[0] for _, packed in traffic.recorder.records(key, 0)) for key in keys]

    async def replace_customer(gateway):
        await delete_customer(gateway)
        return await add_customer(gateway)

    async def check(gateway, token):
        await eventually(gateway, "GET requests?app=shop", lambda body: not body["requests"])
        await eventually(gateway, "GET requests", lambda body: not body["requests"], token)
        keys = ("acme", "shop"), ("acme", ""), ("default", "blog")
        await eventually(gateway, "GET apps", lambda _: requests_of(gateway, *keys) == [0, 0, 1])
        assert "/secret" in str((await gateway.call("GET requests")).body)
        await gateway.request("GET /", host=f"shop.{BASE_DOMAIN}")
        await eventually(gateway, "GET apps", lambda _: requests_of(gateway, *keys) == [1, 1, 1])

    async with started(nats, tmp_path) as gateway:
        token = await add_customer(gateway)
        await gateway.ok("PUT apps/blog", {})
        await gateway.request("GET /secret", host=f"shop.{BASE_DOMAIN}")
        await gateway.request("GET /", host=f"blog.{BASE_DOMAIN}")
        await eventually(gateway, "GET requests", lambda body: body["requests"], token)
        if is_running:
            await check(gateway, await replace_customer(gateway))
            return
    async with in_process_gateway({}, server=nats, gateway="g2") as other:
        token = await replace_customer(other)
    async with started(nats, tmp_path) as gateway:
        await check(gateway, token)


async def test_a_new_tenant_is_neither_shown_nor_billed_the_usage_of_its_namesake(nats, tmp_path):
    async def billed(gateway, expected, query="", token=""):
        def matches(body):
            return {row["tenant"]: row["calls"] for row in body["usage"]} == expected

        await eventually(gateway, f"GET usage?group_by=tenant&{query}", matches, token)

    async def check(gateway):
        await billed(gateway, {"acme": 1}, token=token)
        await billed(gateway, {"acme": 1}, "tenant=acme")
        await billed(gateway, {former: 2}, f"tenant={former}")
        await billed(gateway, {}, f"tenant={former}", token)
        await billed(gateway, {"acme": 1, former: 2}, "app=shop")

    async with started(nats, tmp_path) as gateway:
        await add_customer(gateway)
        for _ in range(2):
            await gateway.request("GET /", host=f"shop.{BASE_DOMAIN}")
        await billed(gateway, {"acme": 2})
        await delete_customer(gateway)
        await billed(gateway, {"acme": 2}, "tenant=acme")  # for the last invoice
        deleted_at = gateway.core.state.stored("deleted_tenants.acme").time
        former = f"acme~{datetime.fromtimestamp(deleted_at, UTC).date()}"
        await billed(gateway, {former: 2}, f"tenant={former}")
        token = await add_customer(gateway)
        await gateway.request("GET /", host=f"shop.{BASE_DOMAIN}")
        await check(gateway)
    async with in_process_gateway({}, server=nats, gateway="g2") as other:
        await check(other)


async def test_a_new_token_cannot_read_a_tenant_that_was_deleted_while_suspended():
    query = "GET usage?group_by=tenant&tenant=acme"
    async with in_process_gateway({}) as gateway:
        await add_customer(gateway)
        await gateway.ok("POST keys", {"tenant": "acme", "apps": ["shop"]})
        await gateway.request("GET /", host=f"shop.{BASE_DOMAIN}")
        await eventually(gateway, query, lambda body: body["usage"])
        await gateway.ok("PATCH tenants/acme", {"suspended": True})
        await delete_customer(gateway)
        assert (await gateway.ok(query))["usage"], "the last invoice needs it"
        token = (await gateway.ok("POST tokens", TOKEN))["token"]
        assert (await gateway.call(query, token=token)).body["usage"] == []


async def test_a_restarted_gateway_is_up_and_knows_the_age_of_its_problems(
    nats, tmp_path, monkeypatch
):
    monkeypatch.setattr(findings, "RESTART_SECONDS", 0.0)
    monkeypatch.setattr(periods, "STARTUP_SECONDS", 0.0)
    monkeypatch.setattr(periods, "BRIEF_SECONDS", 0.0)
    monkeypatch.setattr(enrolled, "CONNECT_SECONDS", 0.0)

    async def age(gateway):
        def problems(body):
            return [item["since"] for item in body["problems"] if item["id"] == "app_down"]

        listed = await eventually(gateway, "GET problems", problems)
        assert (
            (await gateway.ok("GET gateways"))["healthy"] is listed["summary"]["healthy"] is False
        )
        assert await gateway.run("status") == 1
        return problems(listed), listed["summary"]["restarted_at"]

    async with started(nats, tmp_path) as gateway:
        assert await gateway.run("status") == 0
        await gateway.ok("PUT apps/shop", {})
        await gateway.ok("PUT apps/shop/rules", {"plugins": [{"respond": {"status": 200}}]})
        await eventually(gateway, "GET outages", lambda body: body["summary"]["availability"])
        await gateway.ok("PUT enrollments/east/h1", {"key": HOST_KEY, "apps": ["shop"]})
        await gateway.ok("DELETE apps/shop/rules?force=true")
        since, restarted_at = await age(gateway)
        assert restarted_at is not None
        (outage,) = (await eventually(gateway, "GET outages", lambda body: body["outages"]))[
            "outages"
        ]
    # A gateway that waits for its hosts is not ready for a few seconds.
    monkeypatch.setattr(ReadinessTracker, "ready", False)
    # An app that was down gets no time to connect its hosts, unlike a new one.
    monkeypatch.setattr(enrolled, "CONNECT_SECONDS", 3_600.0)
    async with started(nats, tmp_path) as gateway:
        assert await age(gateway) == (since, None)
        assert (await gateway.ok("GET apps/shop"))["status"]["since"] <= outage["start"]
        outages = (await gateway.ok("GET outages"))["outages"]
        (downtime,) = (item for item in outages if item["scope"] == "gateway")
        assert downtime["end"] is not None

    # The problem takes a few checks to be listed again, which must not look like a recovery.
    monkeypatch.setattr(findings.AppProblems, "findings", Mock(return_value=[]))
    async with started(nats, tmp_path) as gateway:
        listed = await eventually(gateway, "GET problems", lambda body: "'down'" in str(body))
        assert (listed["summary"]["state"], listed["summary"]["healthy"]) == ("impaired", False)
        assert (await gateway.ok("GET gateways"))["healthy"] is False
