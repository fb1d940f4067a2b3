"""Tests for callers' daily usage, summed across all gateways."""

from __future__ import annotations

import asyncio
import json
from datetime import timedelta

import pytest

from smartgw.features.models import service, usage
from smartgw.features.models.service import UsageLedger, today
from smartgw.features.models.usage import (
    MAX_DAYS,
    MAX_DOCUMENT_BYTES,
    UsageBook,
    UsageKey,
    UsageSums,
    read_document,
)
from smartgw.settings.gateway import Settings
from smartgw.telemetry.traffic_counts import OTHER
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
    """Documents fit in a NATS message, and rows beyond the limit are aggregated."""
    monkeypatch.setattr(usage, "MAX_ROWS", 3_000)
    usage_book = UsageBook()
    for number in range(3_100):
        usage_book.add(
            "2027-01-31", {("chat", f"key{number}", 200, False, "m"): [1, 2, 3, 4, 5, 0, 6]}
        )
    documents = usage_book.documents("2027-01-31")
    assert len(documents) > 1
    assert max(map(len, documents)) < MAX_DOCUMENT_BYTES + 100
    rows = dict(row for document in documents for row in read_document(document))
    assert len(rows) == 3_001
    assert rows[UsageKey("chat", "key7", "m")] == [1, 0, 2, 3, 4, 5, 0, 6]
    assert rows[UsageKey("chat", OTHER, "m")] == [100, 0, 200, 300, 400, 500, 0, 600]


def test_documents_in_unknown_formats_are_rejected() -> None:
    """Only documents in this version's format count as usage."""
    for invalid_document in ({"v": 2, "rows": []}, {"v": 1, "rows": [["chat", "key1", 1]]}, {}):
        with pytest.raises(ValueError, match=r"version|form"):
            list(read_document(json.dumps(invalid_document).encode()))


def test_the_stored_form_of_a_document() -> None:
    """Each row has the app, caller, model, tenant and budget group, and then the sums."""
    usage_book = UsageBook()
    usage_book.add("2027-01-31", CALLS, {"chat": "acme"})
    (new,) = usage_book.documents("2027-01-31")
    assert json.loads(new) == {"v": 1, "rows": [["chat", "key1", KEY.model, "acme", "", *SUMS]]}
    assert [*read_document(new)] == [(KEY._replace(tenant="acme"), SUMS)]


def test_many_models_never_cost_a_caller_its_row(monkeypatch: pytest.MonkeyPatch) -> None:
    """Models have their own quota, and the sums survive it."""
    monkeypatch.setattr(usage, "MAX_ROWS", 10)
    usage_book = UsageBook()
    numbers = [1, 0, 0, 0, 0, 0, 5]
    usage_book.add("day", {("chat", "noisy", 200, False, f"m{n}"): numbers for n in range(500)})
    usage_book.add("day", {("chat", "quiet", 200, False, "m1"): numbers})
    usage_book.add("day", {("own", "key", 200, False, "m1"): numbers}, {"own": "acme"})
    rows = usage_book.rows("day")
    assert len(rows) == 23
    assert rows[UsageKey("chat", "noisy", OTHER)].cost == 480 * 5
    assert rows[UsageKey("chat", "quiet", OTHER)].calls == 1
    assert rows[UsageKey("own", "key", "m1", "acme")].calls == 1


async def test_usage_is_summed_across_gateways() -> None:
    """Each gateway reports the total usage, and its own usage survives a restart."""
    with Nats(jetstream=True) as nats:
        clients = [NatsClient([nats.url], name=name) for name in ("one", "two")]
        first_ledger, second_ledger = (
            UsageLedger(settings(f"gw-{number}"), nats_client)
            for number, nats_client in enumerate(clients)
        )
        for nats_client in clients:
            await nats_client.start()
            await nats_client.wait_connected()
        day = today()
        assert await second_ledger.read(day, day) == {day.isoformat(): {}}
        first_ledger.start()
        first_ledger.add(CALLS)
        await first_ledger.stop()
        second_ledger.add(CALLS)
        report = await second_ledger.read(day - timedelta(1), day)
        assert report[day.isoformat()] == {KEY: UsageSums(*[2 * n for n in SUMS])}
        await asyncio.gather(*(nats_client.stop() for nats_client in clients))


async def test_earlier_days_are_read_from_the_shared_state(monkeypatch: pytest.MonkeyPatch) -> None:
    """A gateway drops a stored day from memory and can still report it."""
    with Nats(jetstream=True) as nats:
        nats_client, day = NatsClient([nats.url], name="one"), today()
        usage_book = UsageLedger(settings("gw-1"), nats_client)
        await nats_client.start()
        await nats_client.wait_connected()
        usage_book.add(CALLS)
        monkeypatch.setattr(service, "today", lambda: day + timedelta(1))
        monkeypatch.setattr(service, "WRITE_INTERVAL", 0.01)
        usage_book.start()
        await until(lambda: not usage_book._book.rows(day.isoformat()))
        report = await usage_book.read(day, day)
        assert report[day.isoformat()] == {KEY: UsageSums(*SUMS)}
        await usage_book.stop()
        await nats_client.stop()


def test_the_number_of_unstored_days_is_bounded() -> None:
    """Without shared state, the oldest day is dropped."""
    usage_book = UsageBook()
    for number in range(MAX_DAYS + 1):
        usage_book.add(f"2027-{1 + number // 28:02}-{1 + number % 28:02}", CALLS)
    assert not usage_book.rows("2027-01-01")
    assert len(usage_book.changed) == MAX_DAYS


async def test_a_standalone_gateway_reports_its_own_usage() -> None:
    """Without shared state, the report covers this gateway since it started."""
    usage_book = UsageLedger(settings("gw-1"), None)
    usage_book.add(CALLS)
    assert await usage_book.read(today(), today()) == {today().isoformat(): {KEY: UsageSums(*SUMS)}}
