"""The traffic history of one gateway."""

from collections import defaultdict
from collections.abc import Iterable

import pytest

from smartgw.features.traffic import recorder as recording
from smartgw.features.traffic.history import ENTERED, HANDLED, TIERS, History, SeriesKey
from smartgw.features.traffic.recorder import Recorder, TallyTable
from smartgw.features.traffic.tally import Tally
from smartgw.telemetry.model_counts import CallReport
from smartgw.telemetry.traffic_counts import MAX_KEYS, TrafficCounts

START = 1_800_000_000
"""A Unix time at which a step of every tier begins."""
SHOP = ("acme", "shop")


def finish(work: Iterable[object]) -> None:
    for _ in work:
        pass


def traffic(count: int, *, seconds: float = 0.01, app_id: str = "shop") -> TrafficCounts:
    counts = TrafficCounts()
    for _ in range(count):
        counts.count(app_id, "host-1", 200, seconds)
    return counts


def record(recorder: Recorder, counts: TrafficCounts, now: float) -> None:
    recorder.add(counts, now)


def steps(recorder: Recorder, key: SeriesKey, tier: int = 0) -> dict[int, Tally]:
    """Return a series by the seconds since `START`."""
    tallies: defaultdict[int, Tally] = defaultdict(Tally)
    for step, packed in recorder.records(key, tier):
        tallies[step * TIERS[tier].seconds - START].add(Tally.unpack(packed))
    return tallies


def requests(recorder: Recorder, key: SeriesKey, tier: int = 0) -> dict[int, int]:
    return {time: tally.requests for time, tally in steps(recorder, key, tier).items()}


def test_every_tier_has_each_request_once() -> None:
    recorder = Recorder("east/g1", lambda _: "acme")
    for offset, count in ((0, 1), (9, 2), (10, 4), (299, 8), (300, 16), (3600, 32)):
        record(recorder, traffic(count), START + offset)
    assert requests(recorder, SHOP) == {0: 3, 10: 4, 290: 8, 300: 16, 3600: 32}
    assert requests(recorder, ("acme", ""), 1) == {0: 15, 300: 16, 3600: 32}
    assert requests(recorder, ENTERED, 2) == {0: 31, 3600: 32}


def test_the_calls_to_a_deployment_are_kept_for_an_hour() -> None:
    recorder = Recorder("east/g1", lambda _: "acme")
    report = CallReport(
        "qwen", configured=True, deployment="spare", abandoned=("gpu",), time_to_first_token=0.3
    )
    worker = TrafficCounts()
    worker.count_deployments("shop", report)
    merged = TrafficCounts()
    merged.add(worker)
    for offset, expected in ((0, 1), (1800, 2), (3660, 2)):
        record(recorder, merged, START + offset)
        gpu, spare = (
            recorder.deployment_hour(SHOP, recording.deployment_name("qwen", name), START + offset)
            for name in ("gpu", "spare")
        )
        assert gpu == Tally(expected, failed=expected)
        assert (spare.requests, spare.failed) == (expected, 0)
        assert spare.latency_ms(0.5) == pytest.approx(300, rel=0.2)


def test_a_step_is_complete_after_it_has_moved_to_the_history() -> None:
    recorder = Recorder("east/g1", lambda _: "acme")
    record(recorder, traffic(3), START)
    recorder.add(traffic(0), START + 10)
    assert requests(recorder, SHOP) == requests(recorder, ENTERED) == {0: 3}


def test_the_last_minute_is_always_sixty_seconds() -> None:
    recorder = Recorder("east/g1", lambda _: "acme")
    for second in range(100):
        record(recorder, traffic(10), START + second)
        parts = recorder.full_minute(START + second + 1)
        total = Tally.sum(part.total(TallyTable.TOTAL, SHOP).scaled(share) for part, share in parts)
        assert total.requests == 10 * min(second + 1, 60)


def test_quantiles_come_from_the_merged_histogram() -> None:
    recorder = Recorder("east/g1", lambda _: "acme")
    record(recorder, traffic(90, seconds=0.01), START)
    record(recorder, traffic(10, seconds=2.0), START + 10)
    record(recorder, traffic(0), START + 20)
    total = steps(recorder, SHOP, 1)[0]
    assert total.latency_ms(0.5) == pytest.approx(10, rel=0.2)
    assert total.latency_ms(0.95) == pytest.approx(2000, rel=0.2)


def test_requests_from_peers_count_only_where_they_were_handled() -> None:
    worker = traffic(1)
    worker.count("shop", "host-1", 500, 3.0, from_peer=True)
    merged = TrafficCounts()
    merged.add(worker)
    recorder = Recorder("east/g1", lambda _: "acme")
    record(recorder, merged, START)
    minute = recorder.minute
    assert (
        minute.total(TallyTable.TOTAL, SHOP)
        == minute.total(TallyTable.TOTAL, ENTERED)
        == Tally(1, 0, {7: 1})
    )
    assert (
        minute.total(TallyTable.TOTAL, HANDLED)
        == minute.total(TallyTable.HOSTS, SHOP)
        == Tally(2, 1, {7: 1, 24: 1})
    )


def test_old_steps_expire_and_free_their_memory() -> None:
    recorder = Recorder("east/g1", lambda _: "acme")
    record(recorder, traffic(1), START)
    record(recorder, traffic(0), START + 2 * 3600)
    assert [bool(requests(recorder, SHOP, tier)) for tier in range(3)] == [False, True, True]
    assert not any(map(recorder.minute.series, TallyTable))
    recorder.add(traffic(0), START + 8 * 86400)
    assert recorder.history.size == 0


def test_recording_continues_after_the_clock_was_far_ahead() -> None:
    recorder = Recorder("east/g1", lambda _: "acme")
    for offset in (10**8, 10**8 + 10, 0, 10):
        record(recorder, traffic(1), START + offset)
    assert requests(recorder, SHOP) == {0: 1, 10: 1}


def test_totals_include_apps_beyond_the_row_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recording, "MAX_ROWS_PER_STEP", 10)
    counts = TrafficCounts()
    for number in range(MAX_KEYS):
        counts.count(f"app-{number}", "host-1", 200, 0.01)
    recorder = Recorder("east/g1", lambda _: "acme")
    record(recorder, counts, START)
    minute = recorder.minute
    assert (len(minute.series(TallyTable.TOTAL)), len(minute.series(TallyTable.HOSTS))) == (
        10 + 3,
        10,
    )
    assert (
        minute.total(TallyTable.TOTAL, ENTERED).requests
        == minute.total(TallyTable.TOTAL, ("acme", "")).requests
        == MAX_KEYS
    )
    other = traffic(1)
    other.tenants["shop"] = "quiet"
    record(recorder, other, START)
    assert minute.counts(TallyTable.HOSTS, ("quiet", "shop")) == {"host-1": 1}


def test_a_tenant_with_many_apps_evicts_only_its_own_quietest() -> None:
    history = History(max_bytes=50_000)
    history.add(SHOP, START, Tally(1))
    history.add(("noisy", ""), START, Tally(1))
    for number in range(100):
        history.add(("noisy", f"app-{number}"), START, Tally(10 + number))
    assert history.is_full
    history.trim(START + 10)
    assert history.size <= 50_000
    for key in (SHOP, ("noisy", ""), ("noisy", "app-99")):
        assert list(history.records(key, 0))
        assert history.complete_since(key) == 0
    evicted = ("noisy", "app-0")
    assert not list(history.records(evicted, 0))
    history.add(evicted, START + 20, Tally(1))
    assert history.complete_since(evicted) == START + 10


def test_a_successor_continues_in_the_middle_of_a_step() -> None:
    old = Recorder("east/g1", lambda _: "acme")
    counts = traffic(1)
    counts.count_error("shop", "no_upstream")
    record(old, counts, START)
    record(old, traffic(2), START + 10)
    lines = [line.encode() for line in old.dump(with_minute=True)]

    new = Recorder("east/g1", lambda _: "acme")
    finish(new.restore(lines))
    assert new.minute.counts(TallyTable.HOSTS, SHOP) == {"host-1": 3}
    assert new.minute.counts(TallyTable.ERRORS, SHOP) == {"no_upstream": 1}
    record(new, traffic(4), START + 15)
    record(new, traffic(0), START + 100)
    assert requests(new, SHOP) == {0: 1, 10: 6}
    assert requests(new, SHOP, 2) == {0: 7}

    with pytest.raises(ValueError, match="belongs to the gateway east/g1"):
        finish(Recorder("east/g2", lambda _: "acme").restore(lines))


def test_requests_for_the_gateways_own_hostnames_are_not_traffic() -> None:
    recorder = Recorder("east/gw-1", lambda _: "acme")
    counts = traffic(3)
    counts.count("", "api", 200, 0.5)
    counts.count_error("", "rate_limited")
    record(recorder, counts, START)
    minute = recorder.minute
    assert {
        minute.total(TallyTable.TOTAL, key).requests for key in minute.series(TallyTable.TOTAL)
    } == {3}
    assert minute.series(TallyTable.HOSTS) == [SHOP]
