"""A tenant with many callers does not displace the usage rows of others."""

import pytest

from smartgw.features.models import usage
from smartgw.features.models.usage import UsageBook, UsageKey
from smartgw.proxy.access_log import AccessLog
from smartgw.proxy.log_line import RequestSampler, build_log_entry, count
from smartgw.proxy.worker.channel import FrameDecoder, WorkerReport, encode
from smartgw.telemetry.traffic_counts import MAX_KEYS, OTHER, TrafficCounts
from tests.support.access_log import entry
from tests.support.in_process_proxy import InProcessProxy, bearer, key_id_of

DAY = "2027-01-31"


async def test_a_call_keeps_its_row_from_the_request_to_the_ledger() -> None:
    gateway = InProcessProxy()
    gateway.put_app("flood", "noisy")
    gateway.put_app("shop", "quiet", callers=["keys"])
    exchange = gateway.exchange("shop", bearer(gateway.put_key("anna", "shop", tenant="quiet")))
    gateway.proxy.accept(exchange)
    gateway.proxy.settle(exchange)
    total = TrafficCounts()
    for worker in range(2):
        counts = TrafficCounts(tenants={"flood": "noisy"})
        for number in range(2 * MAX_KEYS):
            counts.count_call(
                ("flood", f"{worker}-{number}", 200 + number % 100, False, ""),
                [1, 7, 0, 0, 0, 0, 0],
            )
            counts.count("flood", f"host{number}", 200, 0.1)
        if worker:
            count([build_log_entry(exchange, 0.1, "c1")], counts, RequestSampler())
        (report,) = FrameDecoder().feed(encode(WorkerReport({}, counts)))
        assert isinstance(report, WorkerReport)
        total.add(report.traffic)
    ledger = UsageBook()
    ledger.add(DAY, total.calls, total.tenants)

    rows = ledger.rows(DAY)
    (caller,) = (key.caller for key in rows if key.app_id == "shop")
    assert key_id_of("anna") in caller
    assert "shop" in {app_id for app_id, _ in total.hosts}
    assert len(total.calls) == MAX_KEYS + 2
    flood = sum(sums.units for key, sums in rows.items() if key.app_id == "flood")
    assert flood == 4 * MAX_KEYS * 7


async def test_usage_is_counted_when_a_flood_overflows_the_log() -> None:
    log = AccessLog("off", max_entries=10)
    log.start()
    local = entry()
    log.append(
        (
            *local[:16],
            None,
            *local[17:21],
            ("key", 9, 9, None, None, None, 0, 0),
            "quiet",
            *local[23:],
        )
    )
    for _ in range(100):
        log.append(entry(app_id="flood"))
    await log.stop()
    traffic = log.take_traffic()
    assert {app_id for app_id, _ in traffic.hosts} == {"flood"}
    assert traffic.calls == {("shop", "key", 200, False, ""): [1, 9, 0, 0, 0, 0, 0]}


def test_a_full_day_keeps_usage_with_its_tenant(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage, "MAX_ROWS", 10)
    ledger = UsageBook()
    for number in range(100):
        app_id = f"app{number}"
        ledger.add(DAY, {(app_id, "key", 200, False, ""): [1, 1, 0, 0, 0, 0, 0]}, {app_id: "noisy"})
    ledger.add(DAY, {("shop", "key", 200, False, ""): [1, 1, 0, 0, 0, 0, 0]}, {"shop": "quiet"})

    rows = ledger.rows(DAY)
    assert len(rows) == 22
    assert rows[UsageKey("app19", OTHER, tenant="noisy")].units == 1
    assert rows[UsageKey(OTHER, "(tenant noisy)", tenant="noisy")].units == 80
    assert rows[UsageKey("shop", "key", tenant="quiet")].units == 1


def test_a_group_keeps_its_usage_when_the_tables_are_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage, "MAX_ROWS", 10)
    counts = TrafficCounts()
    for number in range(MAX_KEYS):
        counts.count_call((f"app{number}", "issuer subject", 200, False, ""), [1, 1])
    counts.count_call(("shop", key_id_of("anna"), 200, False, ""), [1, 7])
    ledger = UsageBook()
    ledger.add(DAY, counts.calls, groups={key_id_of("anna"): "team"})
    assert [sums.units for key, sums in ledger.rows(DAY).items() if key.group] == [7]
