"""Tests the filters and the CSV export of usage reports, through the API and the CLI."""

import csv
from datetime import timedelta

import pytest
import pytest_asyncio

from smartgw.features.usage import api
from smartgw.features.usage.feature import UsageFeature
from smartgw.features.usage.formats import UsageUnavailable
from smartgw.features.usage.service import UsageLedger, today
from smartgw.telemetry.traffic_counts import ANONYMOUS
from smartgw.telemetry.usage_row import UsageKey
from tests.support.api import issuer as issuing
from tests.support.in_process.gateway import in_process_gateway
from tests.support.samples.usage import metered

pytestmark = pytest.mark.asyncio(loop_scope="module")

DAYS = [(today() - timedelta(ago)).isoformat() for ago in range(11, 1, -1)]
PERIOD = f"from={DAYS[0]}&to={DAYS[-1]}"
TENANTS = [f"t{number}" for number in range(9)]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway():
    async with in_process_gateway({}) as gateway:
        (usage,) = (item for item in gateway.core.features if isinstance(item, UsageFeature))
        ledger = usage.ledger
        for calls, day in enumerate(DAYS, 1):
            for tenant in reversed(TENANTS):
                key = UsageKey(f"{tenant}-shop", ANONYMOUS, "", tenant, "", f"{tenant}.example")
                ledger._book.add(day, *metered(key, calls=calls))
        yesterday = (today() - timedelta(1)).isoformat()
        ledger._book.add(yesterday, *metered(UsageKey("without-tenant", ANONYMOUS), calls=1))
        await ledger._write()
        ledger._book.forget(today().isoformat())
        yield gateway


@pytest.mark.extended
@pytest.mark.parametrize("page_rows", [4, 9, 40, 90])
@pytest.mark.parametrize("group_by", ["day,tenant", "tenant,day", "caller,tenant,day"])
async def test_a_csv_report_has_every_row_once_and_in_order(
    gateway, monkeypatch, group_by, page_rows
):
    monkeypatch.setattr(api, "CSV_PAGE_ROWS", page_rows)
    text = (await gateway.ok(f"GET usage?{PERIOD}&group_by={group_by}&format=csv")).decode()
    rows = list(csv.DictReader(text.splitlines()))
    assert sorted((row["day"], row["tenant"], row["calls"]) for row in rows) == [
        (day, tenant, str(calls)) for calls, day in enumerate(DAYS, 1) for tenant in TENANTS
    ]
    labels = [[row[name] for name in group_by.split(",")] for row in rows]
    assert labels == sorted(labels)


async def test_a_truncated_report_has_the_first_rows_and_the_whole_total(gateway, monkeypatch):
    monkeypatch.setattr(api, "MAX_ROWS", 2)
    report = await gateway.ok(f"GET usage?{PERIOD}&group_by=tenant")
    assert [(row["tenant"], row["calls"]) for row in report["usage"]] == [("t0", 55), ("t1", 55)]
    assert (report["complete"], report["total"]["calls"]) == (False, 55 * len(TENANTS))


async def test_an_export_that_breaks_off_fails(gateway, monkeypatch, capsys):
    monkeypatch.setattr(api, "CSV_PAGE_ROWS", 20)
    monkeypatch.setattr(api, "_CHUNK_LINES", 2)
    command = ("usage", "--from", DAYS[0], "--to", DAYS[-1], "--csv")
    assert await gateway.run(*command) == 0
    assert len(capsys.readouterr().out.splitlines()) == 1 + len(DAYS) * len(TENANTS)
    read = UsageLedger.read

    async def fail_on_the_last_day(ledger, day, *args, **filters):
        if day.isoformat() == DAYS[-1]:
            raise UsageUnavailable("no connection")
        await read(ledger, day, *args, **filters)

    monkeypatch.setattr(UsageLedger, "read", fail_on_the_last_day)
    assert await gateway.run(*command) != 0
    assert capsys.readouterr().out == ""
    assert (await gateway.call(f"GET usage?{PERIOD}&group_by=tenant&format=csv")).status == 503


@pytest.mark.parametrize("query", ["app=t3-shop", "hostname=t3.example", "hostname=T3.Example."])
async def test_a_report_of_one_name(gateway, query):
    report = await gateway.ok(f"GET usage?{PERIOD}&{query}&group_by=tenant")
    assert [(row["tenant"], row["calls"]) for row in report["usage"]] == [("t3", 55)]
    rival = issuing.token(tenants=["t4"])
    assert (await gateway.call(f"GET usage?{PERIOD}&{query}", token=rival)).body["usage"] == []


async def test_usage_without_a_tenant_is_only_the_platforms(gateway):
    assert (await gateway.ok("GET usage?app=without-tenant"))["total"]["calls"] == 1
    response = await gateway.call("GET usage", token=issuing.token(tenants=[""]))
    assert response.body["usage"] == []
