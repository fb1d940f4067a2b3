"""What a gateway records of its apps' requests and states, and who gets to see it."""

import asyncio
import re
from datetime import UTC, datetime

import pytest

from smartgw.features.apps.holders import TEMPORARY
from smartgw.features.status.apps import enrolled
from smartgw.features.status.outages import periods
from smartgw.features.status.outages.reader import _OUTAGES_QUERY, _RECORDS_QUERY
from smartgw.features.status.outages.records import Selection
from tests.support.in_process.gateway import BASE_DOMAIN, in_process_gateway
from tests.support.processes.servers import WAIT_TIMEOUT, Nats

HOST_KEY = "ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"


@pytest.fixture(autouse=True)
def no_grace(monkeypatch):
    monkeypatch.setattr(periods, "STARTUP_SECONDS", 0.0)
    monkeypatch.setattr(periods, "BRIEF_SECONDS", 0.0)
    monkeypatch.setattr(enrolled, "CONNECT_SECONDS", 0.0)


async def eventually(gateway, line, condition):
    async with asyncio.timeout(WAIT_TIMEOUT):
        while not condition(body := await gateway.ok(line)):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    return body


async def respond(gateway, app, status):
    rules = {"plugins": [{"respond": {"status": status}}]}
    await gateway.ok(f"PUT apps/{app}/rules?force=true", rules)


async def start_app(gateway, app, **fields):
    await gateway.ok(f"PUT apps/{app}?force=true", fields)
    await respond(gateway, app, 200)
    await eventually(
        gateway, f"GET outages?app={app}", lambda body: body["summary"]["availability"]
    )


async def maintain(gateway, visitors):
    """Show a maintenance page to some visitors of the shop."""
    await respond(gateway, "shop", 503)
    await eventually(gateway, "GET outages?app=shop", lambda body: body["outages"])
    for _ in range(visitors):
        assert (await gateway.request("GET /", host=f"shop.{BASE_DOMAIN}")).status == 503
    return await eventually(
        gateway, "GET outages?app=shop", lambda body: body["summary"]["failed_requests"] >= visitors
    )


def listed(body):
    return [(item["tenant"], item["reason"], item["failed_requests"]) for item in body["outages"]]


async def test_a_customers_outages_outlast_them_but_are_not_their_namesakes(capsys):
    async with in_process_gateway({}) as gateway:
        await gateway.ok("PUT tenants/acme", {})
        await start_app(gateway, "shop", tenant="acme")
        body = await maintain(gateway, 3)
        assert listed(body) == [("acme", "fixed_error", 3)]
        assert body["summary"]["availability"] < 1
        assert await gateway.run("status", "outages", "shop", "--since", "yesterday") == 0
        summary = r"Availability from .*: [\d.]+%\nUnavailable for \d+ s, 3 failed requests\."
        assert re.search(summary, capsys.readouterr().out)

        await gateway.ok("DELETE apps/shop?force=true")
        await gateway.ok("DELETE tenants/acme")
        kept = await eventually(
            gateway, "GET outages?tenant=acme", lambda body: body["outages"][0]["end"]
        )
        assert listed(kept) == [("acme", "fixed_error", 3)]
        assert kept["summary"]["since"] == body["summary"]["since"]
        assert (await gateway.ok("GET outages?app=shop"))["summary"] == kept["summary"]
        deleted_at = gateway.core.state.stored("deleted_tenants.acme").time
        dated = f"acme~{datetime.fromtimestamp(deleted_at, UTC).date()}"
        assert listed(await gateway.ok(f"GET outages?tenant={dated}")) == [
            (dated, "fixed_error", 3)
        ]

        await gateway.ok("PUT tenants/acme?force=true", {})
        await start_app(gateway, "shop", tenant="acme")
        ((former, _, _),) = listed(await gateway.ok("GET outages"))
        assert re.fullmatch(r"acme~\d{4}-\d\d-\d\d", former)
        earlier = await gateway.ok(f"GET outages?tenant={former}&app=shop")
        assert listed(earlier) == [(former, "fixed_error", 3)]
        assert earlier["summary"]["failed_requests"] == 3
        token = (await gateway.ok("POST tokens", {"name": "own", "tenant": "acme"}))["token"]
        for query in ("", "app=shop", f"hostname=shop.{BASE_DOMAIN}", f"tenant={former}"):
            body = (await gateway.call(f"GET outages?{query}", token=token)).body
            assert (body["outages"], body["summary"]["failed_requests"]) == ([], 0)
        body = await gateway.ok("GET outages?app=shop")
        assert (body["outages"], body["summary"]["availability"]) == ([], 1)


async def test_neither_the_setup_nor_the_end_of_a_temporary_app_is_an_outage():
    apps = ["unborn", "preview", "shop"]
    async with in_process_gateway({}) as gateway:
        await start_app(gateway, "preview", labels={TEMPORARY: "true"})
        await start_app(gateway, "shop")
        await gateway.ok("PUT apps/unborn", {})
        await gateway.ok("PUT enrollments/east/h1", {"key": HOST_KEY, "apps": apps})
        for app in apps:
            if app == "unborn":
                continue
            await gateway.ok(f"DELETE apps/{app}/rules?force=true")
            await eventually(
                gateway, f"GET apps/{app}", lambda body: body["status"]["state"] == "down"
            )
        for app in apps:
            assert (await gateway.request("GET /", host=f"{app}.{BASE_DOMAIN}")).status == 503
        body = await eventually(
            gateway,
            "GET outages",
            lambda body: body["outages"] and body["summary"]["failed_requests"],
        )
        assert [item["app_id"] for item in body["outages"]] == ["shop"]
        assert body["summary"]["failed_requests"] == 1
        assert (await gateway.ok("GET apps/unborn"))["status"]["state"] == "pending"
        assert (await gateway.ok("GET outages?app=unborn"))["summary"]["availability"] is None


async def test_a_gateway_that_knows_only_the_query_of_0_2_0_takes_part():
    with Nats(jetstream=True) as nats:
        async with (
            in_process_gateway({}, server=nats) as new,
            in_process_gateway({}, server=nats, gateway="g2") as old,
        ):
            del old.core.api.relay._reads[_RECORDS_QUERY.name]
            for gateway in (new, old):
                await eventually(gateway, "GET gateways", lambda body: len(body["gateways"]) == 2)
            await start_app(new, "shop")
            await eventually(old, "GET apps", lambda body: "'live': True" in str(body))
            await maintain(old, 2)
            body = await eventually(
                new, "GET outages?app=shop", lambda body: body["coverage"]["complete"]
            )
            assert listed(body) == [("default", "fixed_error", 2)]
            assert body["summary"]["failed_requests"] == 2

            values = Selection(app_id="shop", since=0, until=2**32).model_dump()
            (answer,) = (await new.core.api.relay.query_all(_OUTAGES_QUERY, {}, values)).values()
            ((*subject, _, end, state, reason, _, failed),) = answer["outages"]
            assert (subject, end) == (["shop", "", "default"], None)
            assert (state, reason, failed) == ("down", "fixed_error", 2)


async def test_maintenance_is_chosen_but_hides_no_fault_before_or_after_it(capsys):
    def labels(body):
        return [(item["label"], item["chosen"]) for item in body["outages"]]

    async with in_process_gateway({}) as gateway:
        await start_app(gateway, "shop")
        await respond(gateway, "shop", 503)
        await eventually(gateway, "GET outages?app=shop", labels)
        await gateway.ok("PUT apps/shop/rules?force=true", {"plugins": [{"respond": {}}]})
        expected = [("In maintenance", True), ("Down", False)]
        await eventually(gateway, "GET outages?app=shop", lambda body: labels(body) == expected)
        await respond(gateway, "shop", 503)
        expected.insert(0, ("Down", False))
        await eventually(gateway, "GET outages?app=shop", lambda body: labels(body) == expected)
        assert await gateway.run("status", "outages", "shop") == 0
        assert "shop in maintenance for" in capsys.readouterr().out
