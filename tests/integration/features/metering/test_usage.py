"""14.22: tests for callers' daily usage, summed across all gateways."""

from __future__ import annotations

import asyncio
import json
from datetime import timedelta

import pytest

from smartgw.base.settings.core import Settings
from smartgw.base.telemetry.traffic_counts import OTHER
from smartgw.features.metering import service, usage
from smartgw.features.metering.service import UsageLedger, today
from smartgw.features.metering.usage import (
    MAX_DAYS,
    MAX_DOCUMENT_BYTES,
    UsageBook,
    UsageKey,
    UsageSums,
    read_document,
)
from smartgw_hosts.nats_client.client import NatsClient
from tests.support.servers import Nats
from tests.support.state_stores import until

CALLS = {
    ("chat", "key1", 200, False, "llama"): [2, 90, 60, 0, 30, 1, 700],
    ("chat", "key1", 429, True, "llama"): [1, 0, 0, 0, 0, 0, 0],
}
SUMS = [2, 1, 90, 60, 0, 30, 1, 700]
KEY = UsageKey("chat", "key1", "llama")


def settings(gateway: str) -> Settings:
    required = {"cluster": "c1", "base_domains": ["a.example"], "host_networks": ["127.0.0.0/8"]}
    return Settings.model_validate({**required, "gateway": gateway})


def test_a_day_is_written_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """14.22: documents fit in a NATS message, and rows beyond the limit are aggregated."""
    monkeypatch.setattr(usage, "MAX_ROWS", 3_000)
    made = UsageBook()
    for number in range(3_100):
        made.add("2027-01-31", {("chat", f"key{number}", 200, False, "m"): [1, 2, 3, 4, 5, 0, 6]})
    documents = made.documents("2027-01-31")
    assert len(documents) > 1
    assert max(map(len, documents)) < MAX_DOCUMENT_BYTES + 100
    rows = dict(row for document in documents for row in read_document(document))
    assert len(rows) == 3_001
    assert rows[UsageKey("chat", "key7", "m")] == [1, 0, 2, 3, 4, 5, 0, 6]
    assert rows[UsageKey("chat", OTHER, "m")] == [100, 0, 200, 300, 400, 500, 0, 600]


def test_documents_of_others_are_refused() -> None:
    """14.22: only documents in this version's format count as usage."""
    for wrong in ({"v": 2, "rows": []}, {"v": 1, "rows": [["chat", "key1", 1]]}, {}):
        with pytest.raises(ValueError, match=r"version|form"):
            list(read_document(json.dumps(wrong).encode()))


def test_documents_stay_compatible_with_those_without_models() -> None:
    """14.22: stored usage from before models and tenants loads, and `rows` keeps its form."""
    old = b'{"v":1,"rows":[["chat","key1",2,1,90,60,0,30]]}'
    assert [*read_document(old)] == [(UsageKey("chat", "key1"), [2, 1, 90, 60, 0, 30, 0, 0])]
    made = UsageBook()
    made.add("2027-01-31", CALLS, {"chat": "acme"})
    (new,) = made.documents("2027-01-31")
    assert json.loads(new).items() >= json.loads(old).items()
    assert [*read_document(new)] == [(KEY._replace(tenant="acme"), SUMS)]


def test_many_models_never_cost_a_caller_its_row(monkeypatch: pytest.MonkeyPatch) -> None:
    """14.22: models have their own quota, and the sums survive it."""
    monkeypatch.setattr(usage, "MAX_ROWS", 10)
    made = UsageBook()
    numbers = [1, 0, 0, 0, 0, 0, 5]
    made.add("day", {("chat", "noisy", 200, False, f"m{n}"): numbers for n in range(500)})
    made.add("day", {("chat", "quiet", 200, False, "m1"): numbers})
    made.add("day", {("own", "key", 200, False, "m1"): numbers}, {"own": "acme"})
    rows = made.rows("day")
    assert len(rows) == 23
    assert rows[UsageKey("chat", "noisy", OTHER)].cost == 480 * 5
    assert rows[UsageKey("chat", "quiet", OTHER)].calls == 1
    assert rows[UsageKey("own", "key", "m1", "acme")].calls == 1


async def test_gateways_add_up() -> None:
    """14.22: each gateway reports the total usage, and its own usage survives a restart."""
    with Nats(jetstream=True) as nats:
        buses = [NatsClient([nats.url], name=name) for name in ("one", "two")]
        one, two = (UsageLedger(settings(f"gw-{number}"), bus) for number, bus in enumerate(buses))
        for bus in buses:
            await bus.start()
            await bus.wait_connected()
        day = today()
        assert await two.read(day, day) == {day.isoformat(): {}}
        one.start()
        one.add(CALLS)
        await one.stop()
        two.add(CALLS)
        found = await two.read(day - timedelta(1), day)
        assert found[day.isoformat()] == {KEY: UsageSums(*[2 * n for n in SUMS])}
        await asyncio.gather(*(bus.stop() for bus in buses))


async def test_earlier_days_are_told_from_the_state(monkeypatch: pytest.MonkeyPatch) -> None:
    """14.22: a gateway drops a stored day from memory and can still report it."""
    with Nats(jetstream=True) as nats:
        bus, day = NatsClient([nats.url], name="one"), today()
        made = UsageLedger(settings("gw-1"), bus)
        await bus.start()
        await bus.wait_connected()
        made.add(CALLS)
        monkeypatch.setattr(service, "today", lambda: day + timedelta(1))
        monkeypatch.setattr(service, "WRITE_INTERVAL", 0.01)
        made.start()
        await until(lambda: not made._book.rows(day.isoformat()))
        found = await made.read(day, day)
        assert found[day.isoformat()] == {KEY: UsageSums(*SUMS)}
        await made.stop()
        await bus.stop()


def test_days_that_nobody_takes_are_few() -> None:
    """14.22: without shared state, the oldest day is dropped."""
    made = UsageBook()
    for number in range(MAX_DAYS + 1):
        made.add(f"2027-{1 + number // 28:02}-{1 + number % 28:02}", CALLS)
    assert not made.rows("2027-01-01")
    assert len(made.changed) == MAX_DAYS


async def test_a_gateway_alone() -> None:
    """14.22: without shared state, the report covers this gateway since it started."""
    made = UsageLedger(settings("gw-1"), None)
    made.add(CALLS)
    assert await made.read(today(), today()) == {today().isoformat(): {KEY: UsageSums(*SUMS)}}
