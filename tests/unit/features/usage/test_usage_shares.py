"""A tenant with many callers does not displace the usage rows of others."""

import pytest

from smartgw.features.usage import book as usage_book
from smartgw.proxy.access_log import AccessLog
from smartgw.proxy.log_line import RequestSampler, build_log_entry, count
from smartgw.proxy.worker.channel import FrameDecoder, WorkerReport, encode
from smartgw.telemetry.traffic_counts import ANONYMOUS, MAX_KEYS, OTHER, TrafficCounts
from smartgw.telemetry.usage_row import UsageKey
from smartgw.transport.exchange import CallCost
from tests.support.in_process.proxy import InProcessProxy, bearer, key_id_of
from tests.support.samples.access_log import entry
from tests.support.samples.usage import book_of, metered, rows_of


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
            caller = f"{worker}-{number}"
            counts.count_call(("flood", caller, 200 + number % 100, False, ""), [1, 7])
            counts.count("flood", f"host{number}", 200, 0.1)
            counts.usage.append(metered(UsageKey("flood", caller, tenant="noisy"), units=7))
        if worker:
            count([build_log_entry(exchange, 0.1, "c1")], counts, RequestSampler())
            counts.usage += gateway.proxy.usage.take(gateway.proxy.targets.snapshot)
        (report,) = FrameDecoder().feed(encode(WorkerReport({}, counts)))
        assert isinstance(report, WorkerReport)
        total.add(report.traffic)

    rows = rows_of(book_of(total.usage))
    (caller,) = (key.caller for key in rows if key.app_id == "shop")
    assert key_id_of("anna") in caller
    assert "shop" in {app_id for app_id, _ in total.hosts}
    assert len(total.calls) == MAX_KEYS + 2
    flood = sum(sums.units for key, sums in rows.items() if key.app_id == "flood")
    assert flood == 4 * MAX_KEYS * 7


async def test_callers_are_counted_when_a_flood_overflows_the_log() -> None:
    log = AccessLog("off", max_entries=10)
    log.start()
    local = entry()
    log.append(
        (
            *local[:16],
            None,
            *local[17:21],
            CallCost("key", reserved=9, units=9),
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
    monkeypatch.setattr(usage_book, "MAX_ROWS", 10)
    keys = [UsageKey(f"app{number}", "key", tenant="noisy") for number in range(100)]
    keys.append(UsageKey("shop", "key", tenant="quiet"))
    rows = rows_of(book_of(metered(key, units=1) for key in keys))
    assert len(rows) == 22
    assert rows[UsageKey("app19", OTHER, tenant="noisy")].units == 1
    assert rows[UsageKey(OTHER, "(tenant noisy)", tenant="noisy")].units == 80
    assert rows[UsageKey("shop", "key", tenant="quiet")].units == 1


def test_a_group_keeps_its_usage_when_the_tables_are_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage_book, "MAX_ROWS", 10)
    keys = [UsageKey(f"app{number}", "issuer subject") for number in range(100)]
    keys.append(UsageKey("shop", key_id_of("anna"), group="team"))
    rows = rows_of(book_of(metered(key, units=7) for key in keys))
    assert [sums.units for key, sums in rows.items() if key.group] == [7]


def test_public_apps_and_hostnames_never_cost_a_caller_its_row(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(usage_book, "MAX_ROWS", 10)
    monkeypatch.setattr(usage_book, "MAX_CONFIGURED_ROWS", 50)
    keys = [UsageKey(f"app{n % 40}", ANONYMOUS, hostname=f"{n}.example") for n in range(200)]
    keys.append(UsageKey("shop", "key", hostname="shop.example"))
    rows = rows_of(book_of(metered(key, calls=1) for key in keys))
    assert len(rows) == 50 + 40 + 1
    assert rows[UsageKey("shop", "key", hostname=OTHER)].calls == 1
    assert sum(sums.calls for sums in rows.values()) == len(keys)
