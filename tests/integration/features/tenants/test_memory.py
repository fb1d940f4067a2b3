"""The configuration cannot fill a gateway."""

import asyncio
import json
import threading
import time
from contextlib import AsyncExitStack

import pytest

from smartgw.features.dns.api.import_limits import ImportLimits
from smartgw.features.tenants.feature import TenantsFeature
from smartgw_dns.zones import master
from tests.support.in_process.gateway import BASE_DOMAIN, in_process_gateway
from tests.support.in_process.local_plane import until
from tests.support.in_process.workers import worker_of
from tests.support.processes.servers import Nats

pytestmark = pytest.mark.filterwarnings("ignore:Sending a large body")

GUARD = {"ip_filter": {"allow": ["10.0.0.0/8"]}}
ZONE = "$TTL 60\n@ SOA ns admin 1 60 60 60 60\n@ NS ns.example.net.\n"


def make_gateways_small(monkeypatch):
    """Leave 16 MiB for the configuration. A low limit would make the test's process shed load."""
    monkeypatch.setattr("smartgw.transport.memory_limit._IDLE_CONTROL_BYTES", 1 << 50)


def long_rules(segments):
    return {"routes": [{"name": "r", "match": [{"prefix": "/a" * segments}]}]}


def budget_of(gateway):
    features = gateway.core.features
    return next(each for each in features if isinstance(each, TenantsFeature)).memory


async def tenant_with_apps(gateway, *apps):
    body = {"name": "acme", "tenant": "acme", "permissions": ["read", "write"]}
    token = (await gateway.ok("POST tokens", body))["token"]
    for app in apps:
        await gateway.ok(f"PUT apps/{app}", {"tenant": "acme"})
    return token


async def import_zone(gateway, text):
    headers = {"Content-Type": "text/dns"}
    token = gateway.core.credentials.operator._token
    line, address = "PUT /api/v3/dns/zones/example.org/file", gateway.core.settings.listen.internal
    return await gateway._send(address, line, token, headers, (ZONE + text).encode())


def size_problems(gateway):
    problems = (shared.problem for shared in gateway.core.heartbeat.problems())
    return [each for each in problems if each.id == "config_large" and each.ended is None]


@pytest.mark.extended
async def test_a_tenant_is_charged_for_its_loaded_rules():
    async with in_process_gateway({}, limits={"memory_mib": 2_048}) as gateway:
        token = await tenant_with_apps(gateway, "a", "b", "c", "d")
        statuses = [
            await gateway.call(f"PUT apps/{app}/rules", long_rules(130_000), token=token)
            for app in "abcd"
        ]
        assert [each.status for each in statuses] == [201, 201, 201, 403]
        assert statuses[-1].body["error"]["quota"] == "memory_bytes"
        assert (await gateway.call("GET apps/d/rules")).status == 404
        assert (await gateway.call("PUT apps/d/rules", long_rules(5), token=token)).status == 201

        expressions = [{"name": f"r{n}", "match": [{"regex": f"/{n}"}]} for n in range(200)]
        change = {"rules": {f"app{n}": {"routes": expressions} for n in range(300)}}
        refused = await gateway.call("POST changes", change)
        assert refused.status == 400
        assert "split the change" in refused.body["error"]["message"]
        refused = await gateway.call("POST changes", {"delete": [0] * 300_000}, token=token)
        assert "too many values" in refused.body["error"]["message"]


@pytest.mark.extended
async def test_a_full_gateway_refuses_growth_but_nothing_that_closes_or_frees(monkeypatch):
    make_gateways_small(monkeypatch)
    async with in_process_gateway({}) as gateway:
        token = await tenant_with_apps(gateway, "big", "wiki", "blog")
        await gateway.ok("PUT apps/own", {})
        assert size_problems(gateway) == []
        budget = budget_of(gateway)
        await gateway.ok("PUT apps/big/rules", long_rules(90_000))
        await until(lambda: size_problems(gateway))
        assert 'The largest parts are tenant "acme"' in size_problems(gateway)[0].message
        assert "smartgw tenants suspend acme" in size_problems(gateway)[0].next
        await gateway.ok("PUT apps/own/rules", long_rules((budget.free() - 6_000) // 167))
        assert budget.free() < 3_000

        for line, body in (
            ("PUT apps/new", {}),
            ("PUT apps/wiki/rules", long_rules(5)),
            ("POST changes", {"rules": {"wiki": long_rules(5)}, "dry_run": True}),
            (
                "PUT apps/wiki/rules",
                {"routes": [{**long_rules(900)["routes"][0], "plugins": [GUARD]}]},
            ),
        ):
            refused = await gateway.call(line, body, token=token)
            assert (refused.status, refused.body["error"]["reason"]) == (409, "config_too_large")
            assert "east/g1" not in refused.body["error"]["message"]
        refused = await gateway.call("PUT apps/new", {})
        assert "gateway east/g1" in refused.body["error"]["message"]
        assert (await import_zone(gateway, "$GENERATE 1-99 h$ A 192.0.2.1\n")).status == 409

        for line, body in (
            ("PUT apps/wiki/rules", {"plugins": [GUARD]}),
            ("PUT apps/big/rules", {**long_rules(90_000), "plugins": [GUARD]}),
            ("PUT policies/staff", {"plugins": [GUARD]}),
            ("PATCH apps/blog", {"policy": "staff"}),
            ("PUT apps/big/rules", {**long_rules(89_990), "plugins": [GUARD]}),
        ):
            response = await gateway.call(line, body, token=token)
            assert response.status < 300, (line, response.body)
        await gateway.ok("POST tokens", {"name": "rescue"})

        await gateway.ok("PUT tenants/acme", {"suspended": True})
        await until(lambda: not size_problems(gateway))
        snapshot = worker_of(gateway.core.data_plane).routes.snapshot
        assert snapshot.app("big").config.rules.rows == ()
        visit = await gateway.request("GET /", host=f"wiki.{BASE_DOMAIN}")
        assert visit.status == 503
        assert "app_suspended" in json.dumps(visit.body, default=str)

        await gateway.ok("PUT apps/own/rules", long_rules(30_000))
        assert (await gateway.call("PUT tenants/acme", {"suspended": False})).status == 409
        await gateway.ok("DELETE apps/own/rules")
        await gateway.ok("DELETE apps/big/rules?force=true")
        await gateway.ok("PUT tenants/acme", {"suspended": False})
        assert (await gateway.request("GET /", host=f"wiki.{BASE_DOMAIN}")).status == 403


@pytest.mark.extended
async def test_the_smallest_gateway_decides(monkeypatch):
    with Nats(jetstream=True) as nats:
        async with AsyncExitStack() as stack:
            large = await stack.enter_async_context(in_process_gateway({}, server=nats))
            make_gateways_small(monkeypatch)
            second = in_process_gateway({}, server=nats, gateway="g2")
            small = await stack.enter_async_context(second)
            await large.ok("PUT apps/a", {})
            report = small.core.heartbeat.gateways()[0][0]
            large.core.heartbeat.reports.record(report, time.monotonic())
            refused = await large.call("PUT apps/a/rules", long_rules(130_000))
            assert "16.0 MiB that gateway east/g2" in refused.body["error"]["message"]


@pytest.mark.extended
async def test_an_import_stops_when_it_cannot_fit_or_its_client_has_left(monkeypatch):
    make_gateways_small(monkeypatch)
    async with in_process_gateway({}) as gateway:
        assert (await import_zone(gateway, "$GENERATE 1-99 h$ A 192.0.2.1\n")).status == 201
        refused = await import_zone(gateway, f"$GENERATE 1-60000 h$ TXT {'a' * 250}\n")
        assert (refused.status, refused.body["error"]["reason"]) == (409, "config_too_large")
        assert (await import_zone(gateway, "; a comment\n" * 300_000)).status == 409

        counts, has_left, has_ended = [], threading.Event(), threading.Event()
        check_progress, read = ImportLimits.check_progress, master.read

        def slow_progress(limits, records, size):
            counts.append(records)
            has_left.wait(30)
            check_progress(limits, records, size)

        def noted_read(*args):
            try:
                return read(*args)
            finally:
                has_ended.set()

        monkeypatch.setattr(ImportLimits, "check_progress", slow_progress)
        monkeypatch.setattr(master, "read", noted_read)
        call = asyncio.create_task(import_zone(gateway, "$GENERATE 1-9000 h$ A 192.0.2.1\n"))
        await until(lambda: counts)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        has_left.set()
        await until(has_ended.is_set)
        assert counts[-1] < 9_000


async def test_the_limit_of_the_worker_follows_the_configuration(monkeypatch):
    monkeypatch.setattr("smartgw.transport.memory_limit._ADJUSTMENT_STEP_BYTES", 1 << 20)
    async with in_process_gateway({}, limits={"memory_mib": 4_096}) as gateway:
        overload = worker_of(gateway.core.data_plane).listeners.server.overload
        before = overload.pressure.limit
        await gateway.ok("PUT apps/big", {})
        await gateway.ok("PUT apps/big/rules", long_rules(10_000))
        await until(lambda: overload.pressure.limit == before + (1 << 20))
        status = await gateway.ok("GET status")
        assert status["memory_limit"]["per_process"] == overload.pressure.limit
