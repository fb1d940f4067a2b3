"""The usage ledger yields each caller's and group's spending in all clusters."""

from datetime import date

import pytest

from smartgw.features.usage import book as usage_book
from smartgw.features.usage import service, spending
from smartgw.features.usage.data.spending import Spender, Spent
from smartgw.features.usage.service import UsageLedger
from smartgw.features.usage.spending import MonthSums, SpendingTracker
from smartgw.proxy.limits.window import EPOCH
from smartgw.settings.gateway import Settings
from smartgw.telemetry.traffic_counts import ANONYMOUS
from smartgw.telemetry.usage_row import MeteredUsage, UsageKey
from smartgw_hosts.nats_client.client import NatsClient
from tests.support.processes.servers import Nats
from tests.support.samples.usage import book_of, documents_of, metered

FIRST = date(2027, 1, 1)
DAY = (FIRST - EPOCH).days
ANN = Spender("acme", "chat", "ann")
TEAM = Spender("acme", group="team")


def calls(units: int, *callers: str, group: str = "") -> list[MeteredUsage]:
    keys = [UsageKey("chat", caller, "m", "acme", group) for caller in callers]
    return [metered(key, calls=1, units=units) for key in keys]


def document(units: int, *callers: str, group: str = "") -> bytes:
    return documents_of(book_of(calls(units, *callers, group=group)))[0]


def test_a_document_replaces_its_earlier_version_in_any_order_of_days() -> None:
    sums = MonthSums(FIRST)
    sums.put("2027-01-02.east.0", document(5, "ann"))
    sums.put("2027-01-01.east.0", document(100, "ann", group="team"))
    sums.put("2027-01-02.west.0", document(20, "ann", ANONYMOUS))
    sums.put("2027-01-02.east.0", document(7, "ann"))
    sums.put("2026-12-31.east.0", document(1_000, "ann"))
    sums.put("2027-01-02.broken.0", b"{}")
    assert sums.take_changes() == {ANN: Spent(DAY + 1, 27, 127), TEAM: Spent(DAY, 100, 100)}
    sums.put("2027-01-02.east.0", document(7, "ann"))
    assert not sums.take_changes()


def test_a_deleted_tenants_spending_does_not_count_for_its_namesake() -> None:
    sums = MonthSums(FIRST)
    sums.put("2027-01-01.east.0", document(100, "ann", group="team"))
    sums.put(f"former.acme.{(DAY * 86_400 - 1) * 1000}", b"{}")
    assert sums.take_changes()[TEAM] == Spent(DAY, 100, 100)
    sums.put(f"former.acme.{(DAY * 86_400 + 60) * 1000}", b"{}")
    sums.put("2027-01-01.east.0", document(101, "ann", group="team"))
    assert not sums.take_changes()
    sums.put("2027-01-02.east.0", document(5, "ann", group="team"))
    assert sums.take_changes() == dict.fromkeys((ANN, TEAM), Spent(DAY + 1, 5, 5))


def test_a_row_that_was_stored_with_the_groups_id_counts_for_the_group() -> None:
    sums = MonthSums(FIRST)
    sums.put("2027-01-01.east.0", document(5, "ann", group="acme.team"))
    sums.put("2027-01-01.west.0", document(2, "ann", group="team"))
    assert sums.take_changes() == dict.fromkeys((ANN, TEAM), Spent(DAY, 7, 7))


def test_a_group_counts_the_callers_beyond_the_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage_book, "MAX_ROWS", 10)
    monkeypatch.setattr(spending, "MAX_SPENDERS", 5)
    sums = MonthSums(FIRST)
    sums.put("2027-01-01.east.0", document(1, *map(str, range(50)), group="team"))
    totals = sums.take_changes()
    assert totals.pop(TEAM).month_units == 50
    assert len(totals) == 5


async def test_totals_follow_the_ledger_into_a_new_month(monkeypatch: pytest.MonkeyPatch) -> None:
    async def spend(day: date, units: int, *callers: str) -> None:
        for module in (service, spending):
            monkeypatch.setattr(module, "today", lambda: day)
        ledger.start()
        ledger.add(calls(units, *callers, group="team"))
        await ledger.stop()

    with Nats("max_payload: 65536", jetstream=True) as nats:
        client = NatsClient([nats.url], name="one")
        settings = {
            "cluster": "c1",
            "gateway": "gw-1",
            "base_domains": ["a.example"],
            "host_networks": ["127.0.0.0/8"],
        }
        ledger = UsageLedger(Settings.model_validate(settings), client)
        tracker = SpendingTracker(ledger)
        await client.start()
        await client.wait_connected()
        await spend(FIRST, 1, "ann", *map(str, range(1_999)))
        await spend(date(2027, 1, 31), 5, "ann")
        await tracker.refresh()
        assert tracker.totals[TEAM] == Spent(DAY + 30, 5, 2_005)
        assert not tracker.changes_since("", ["beta"]).totals
        everything = tracker.changes_since("another source.9", ["acme"])
        assert len(everything.totals) == 2_001

        await spend(date(2027, 1, 31), 2, "ann")
        await tracker.refresh()
        changes = dict(tracker.changes_since(everything.cursor, ["acme"]).totals)
        assert changes == {ANN: Spent(DAY + 30, 7, 8), TEAM: Spent(DAY + 30, 7, 2_007)}

        await spend(date(2027, 2, 1), 3, "ann")
        await tracker.refresh()
        assert tracker.totals == dict.fromkeys((ANN, TEAM), Spent(DAY + 31, 3, 3))
        await client.stop()
