"""How outages are recognized, stored and merged."""

import os
import random
import sqlite3
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from smartgw.control.health.heartbeat import MAX_BYTES
from smartgw.control.live_status import MAINTENANCE_MESSAGE, LiveState, Status
from smartgw.features.status.outages.api import _describe, _summarize, hostname_in
from smartgw.features.status.outages.availability import availability, unavailable_seconds
from smartgw.features.status.outages.cli import _lines
from smartgw.features.status.outages.derive import derive
from smartgw.features.status.outages.downtime import Ending, downtime, downtime_before_start
from smartgw.features.status.outages.intervals import IntervalCounter
from smartgw.features.status.outages.periods import STARTUP_SECONDS, StatusPeriods
from smartgw.features.status.outages.reader import Found, as_outages, combine
from smartgw.features.status.outages.records import (
    MAX_PER_ANSWER,
    RETENTION_SECONDS,
    GatewayHistory,
    Interval,
    Lifetime,
    Outage,
    OutageKey,
    Requests,
    Selection,
)
from smartgw.features.status.outages.store import (
    MAX_PER_SUBJECT,
    Batch,
    OutageStore,
    is_temporary,
)
from smartgw.features.tenants.former import FormerTenants
from smartgw.telemetry.app_outcomes import APP_ERROR, Outcomes, RequestGroup

LIVE = Status(state=LiveState.LIVE, message="", since=0)
DOMAIN = "shop.example.com"


def status(reason: Any, state: str = "down") -> Status:
    return Status(state=LiveState(state), reason=reason, message=reason, since=0)


def outage(start: float, end: float | None, app_id: str = "shop", **fields: Any) -> Outage:
    return Outage(app_id, "", "acme", start, end, "down", "no_hosts", "")._replace(**fields)


def errors(start: float, end: float, failed: int, **fields: Any) -> Interval:
    interval = Interval("shop", "acme", start, end, APP_ERROR, failed=failed, vital=failed)
    return interval._replace(**fields)


def calm(start: float, end: float, served: int) -> Interval:
    return Interval("shop", "acme", start, end, served=served)


def history(*records: Outage | Interval) -> GatewayHistory:
    return GatewayHistory(
        outages=[item for item in records if isinstance(item, Outage)],
        intervals=[item for item in records if isinstance(item, Interval)],
        recorded_since=0,
    )


class Story:
    """Changes a status second by second, and collects the periods that are stored."""

    def __init__(self, *interrupted: Outage, name: str = "") -> None:
        self.now = 1000.0
        self.periods = StatusPeriods(self.now, interrupted)
        self.stored: dict[OutageKey, Outage] = {}
        self.writes = 0
        self._name = name
        self._status: Status | None = None
        self._failed_at = 0.0

    def stays(self, after: Status, seconds: float, *, fails: bool = False) -> Story:
        self.periods.observe(("shop", self._name), "acme", self._status, after, self.now)
        self._status = after
        for _ in range(int(seconds)):
            self.now += 1
            if fails:
                self._failed_at = self.now
            for item in self.periods.changes(self.now, lambda _: self._failed_at):
                self.stored[item.key] = item
                self.writes += 1
        return self

    @property
    def summary(self) -> list[tuple[object, ...]]:
        return [(item.start, item.end, item.reason) for item in self.stored.values()]


def test_a_period_keeps_its_first_cause() -> None:
    story = Story().stays(LIVE, 10).stays(status("app_unreachable"), 20)
    story.stays(status("no_hosts"), 20).stays(status("requests_failing"), 20)
    assert story.summary == [(1010, 1050, "app_unreachable")]


def test_a_suspension_is_a_period_of_its_own() -> None:
    story = Story().stays(LIVE, 1).stays(status("no_hosts"), 15)
    story.stays(status("app_suspended"), 5).stays(LIVE, 5)
    assert story.summary == [(1001, 1016, "no_hosts"), (1016, 1021, "app_suspended")]


@pytest.mark.parametrize("fails", [True, False])
def test_a_brief_period_is_stored_only_if_a_request_failed(fails: bool) -> None:
    story = Story().stays(LIVE, 1).stays(status("no_hosts"), 5).stays(LIVE, 1, fails=fails)
    assert story.stays(LIVE, 5).summary == [(1001, 1006, "no_hosts")] * fails


def test_hosts_that_reconnect_after_a_restart_cause_no_period() -> None:
    story = Story().stays(status("no_hosts", "pending"), 20, fails=True).stays(LIVE, 5)
    assert story.summary == []
    story = Story().stays(status("no_hosts", "pending"), STARTUP_SECONDS)
    assert story.summary == [(1000, None, "no_hosts")]


def away(gateway, start, end):
    return downtime(gateway, "gateway_crashed", start, end)


@pytest.mark.parametrize(
    ("at_a", "at_b", "expected"),
    [
        pytest.param([outage(100, 250)], [outage(101, 915)], [(100, 250)], id="recovered"),
        pytest.param([outage(100, 250)], [outage(101, None)], [(100, 250)], id="not evaluated"),
        pytest.param([outage(100, None)], [outage(101, None)], [(100, None)], id="continued"),
        pytest.param(
            [outage(100, 250)],
            [outage(101, 250), outage(905, 920)],
            [(905, 920), (100, 250)],
            id="new after the return",
        ),
        pytest.param(
            [outage(100, 915), away("a", 201, 899)],
            [outage(101, 915)],
            [(100, 915)],
            id="both were down",
        ),
        pytest.param(
            [outage(100, 600), away("a", 201, 500)],
            [outage(101, 915)],
            [(100, 600)],
            id="the other returned first",
        ),
    ],
)
def test_a_gateway_that_ran_knows_better_than_one_that_was_down(at_a, at_b, expected):
    histories = {"a": history(*at_a), "b": history(*at_b, away("b", 200, 900))}
    for name, item in histories.items():
        histories[name] = item.model_copy(update={"running": [(0, 925)]})
    found = [item.outage for item in derive(histories, 925) if item.outage.app_id]
    assert [(item.start, item.end) for item in found] == expected


@pytest.mark.parametrize("running", [[], [(920, 925)]])
def test_a_gateway_that_had_not_seen_the_app_yet_is_no_witness(running):
    late = history().model_copy(update={"running": running})
    found = derive({"a": late, "b": history(outage(100, 915), away("b", 200, 900))}, 925)
    assert [item.outage for item in found if item.outage.app_id] == [outage(100, 915)]


def test_the_only_gateway_keeps_a_period_whole_across_its_downtime():
    found = derive({"b": history(outage(100, 915), away("b", 200, 900))}, 925)
    assert [item.outage for item in found if item.outage.app_id] == [outage(100, 915)]


def test_a_period_continues_across_a_restart() -> None:
    story = Story(outage(500, 900, failed=7)).stays(status("no_hosts", "pending"), 5)
    assert list(story.stays(LIVE, 5).stored.values()) == [outage(500, 1005, failed=7)]
    story = Story(outage(500, 900)).stays(LIVE, 5).stays(status("no_hosts"), 15)
    assert story.summary == [(500, 900, "no_hosts"), (1005, None, "no_hosts")]


def test_an_interrupted_period_whose_subject_never_gets_a_status_ends_at_last() -> None:
    story = Story(outage(500, 900, "gone")).stays(LIVE, 300)
    assert story.summary == []
    assert story.stays(LIVE, 400).summary == [(500, 900, "no_hosts")]


def test_a_second_stop_does_not_extend_an_undecided_period_over_a_long_first_one() -> None:
    story = Story(outage(100, 200, "old"), outage(500, 990, "recent"))
    story.periods.stop(story.now)
    assert story.stays(LIVE, 1).summary == [(100, 200, "no_hosts")]


def test_an_app_that_works_is_not_counted() -> None:
    counter = IntervalCounter()
    counter.add("shop", "acme", Outcomes(failed={APP_ERROR: RequestGroup(1)}), 0)
    for second in range(1, 300):
        counter.add("shop", "acme", Outcomes(RequestGroup(5)), second)
        counter.add("blog", "acme", Outcomes(RequestGroup(5)), second)
    assert Requests.of(list(counter.take().values())) == (300, 1, 0)


def test_an_idle_outage_is_written_once() -> None:
    assert Story().stays(status("app_suspended"), 600).writes == 1


@pytest.mark.parametrize(
    ("after", "is_outage"),
    [
        (status("certificate_expired"), True),
        (status("wrong_address"), True),
        (status("domain_paused"), True),
        (status("ownership_lost"), True),
        (status("domain_unmapped", "pending"), True),
        (status("certificate_expiring", "degraded"), False),
        (status("wrong_address", "pending"), False),
        (status("no_hosts"), False),
    ],
)
def test_a_hostname_has_only_outages_of_its_own(after: Status, is_outage: bool) -> None:
    assert bool(Story(name=DOMAIN).stays(LIVE, 1).stays(after, 5).summary) is is_outage


def test_a_domain_that_never_worked_has_no_outage() -> None:
    story = Story(name=DOMAIN).stays(status("ownership_pending", "pending"), 5)
    assert story.stays(status("domain_expired"), 60).summary == []


# ---- merging ----


def merged(missing: tuple[str, ...] = (), **outages: list[Outage]) -> list[tuple[object, ...]]:
    histories = {
        name: GatewayHistory(outages=items, recorded_since=0) for name, items in outages.items()
    }
    return [
        (item.start, item.end, item.state, requests.failed, *gateways)
        for item, gateways, requests, _ in derive(histories, 100, missing)
    ]


def test_an_outage_appears_once_however_many_gateways_saw_it() -> None:
    first = [outage(10, 20, failed=1), outage(21, 22), outage(50, 60, failed=4)]
    second = [outage(9, 19, failed=2), outage(51, None, failed=8)]
    assert merged(a=first, b=second) == [
        (50, None, "down", 12, "a", "b"),
        (21, 22, "down", 0, "a"),
        (9, 20, "down", 3, "a", "b"),
    ]


def test_maintenance_does_not_join_a_suspension_that_another_gateway_still_sees() -> None:
    suspension = outage(10, 21, reason="app_suspended")
    maintenance = outage(20, 30, reason="fixed_error", message=MAINTENANCE_MESSAGE)
    assert [row[:2] for row in merged(a=[suspension], b=[maintenance])] == [(20, 30), (10, 21)]


def test_apps_are_down_only_while_all_gateways_are() -> None:
    first = [downtime("a", "gateway_crashed", 10, 20)]
    assert merged(a=first, b=[]) == [(10, 20, "degraded", 0, "a")]
    second = [downtime("b", "gateway_crashed", 12, 25)]
    assert merged(a=first, b=second) == [(10, 25, "down", 0, "a", "b")]


def test_others_speak_for_a_gateway_only_while_it_cannot() -> None:
    seen = [downtime("b", "gateway_unreachable", 10)]
    assert merged(("b",), a=seen) == [(10, None, "degraded", 0, "b")]
    assert merged(a=seen, b=[]) == []


def test_a_gateway_that_was_killed_for_its_memory_says_so() -> None:
    full = downtime("a", "gateway_memory_full", 10, 22)
    assert downtime_before_start("a", Ending.CRASHED, 22, full) == full._replace(end=None)
    assert downtime_before_start("a", Ending.REPLACED, 22, None) is None


def test_an_app_that_another_gateway_serves_is_not_down() -> None:
    histories = {"a": history(errors(0, 59, 60)), "b": history(calm(10, 59, 60))}
    ((item, gateways, requests, loss),) = derive(histories, 1000)
    assert (item.state, gateways, requests, loss) == ("degraded", ["a"], (60, 60, 0), 0.5)


def test_an_outage_of_requests_lasts_until_they_are_served_or_stop() -> None:
    def end(now: float, *later: Interval) -> float | None:
        return derive({"a": history(errors(0, 30, 30), *later)}, now)[0].outage.end

    assert (end(40), end(90), end(50, calm(31, 50, 20))) == (None, 30, 30)


def test_gateways_of_both_formats_report_one_outage_with_all_failures() -> None:
    old = history(outage(10, 70, failed=4, reason="requests_failing"))
    new = history(errors(5, 59, 9))
    ((item, gateways, requests, _),) = derive({"a": old, "b": new}, 1000)
    assert (item.start, item.end, requests.failed, gateways) == (5, 70, 13, ["a", "b"])
    (told,) = as_outages(new, Selection(since=0, until=99), 1000)["outages"]
    assert (told.start, told.end, told.state, told.failed) == (5, 59, "down", 9)


# ---- availability ----


@pytest.mark.parametrize(
    ("records", "apps", "expected"),
    [
        ([outage(-50, 10), outage(990, None)], 1, 20),
        ([outage(100, 200), downtime("a", "gateway_crashed", 150, 250)], 1, 150),
        ([errors(100, 150, 10, served=40)], 1, 10),
        ([outage(100, 200, state="read_only"), errors(100, 150, 10, served=90)], 1, 10),
        ([outage(100, 200), outage(100, 200, reason="app_suspended")], 1, 100),
        ([outage(100, 200), downtime("a", "gateway_crashed", 300, 310)], 4, 35),
    ],
)
def test_each_lost_second_counts_once(
    records: list[Outage | Interval], apps: int, expected: float
) -> None:
    outages = derive({"a": history(*records)}, 1000)
    assert unavailable_seconds(outages, 0, 1000, apps) == pytest.approx(expected)


def test_only_the_time_without_any_gateway_is_lost() -> None:
    first = history(downtime("a", "gateway_stopped", 0, 100))
    second = history(downtime("b", "gateway_stopped", 90, 500))
    outages = derive({"a": first, "b": second}, 1000)
    assert unavailable_seconds(outages, 0, 1000, 1) == pytest.approx(10)


def test_no_outage_is_rounded_away() -> None:
    assert [availability(lost, 1e7) for lost in (0, 0.1, 1e7)] == [1, 0.999999, 0]
    assert availability(0, 0) is None


def test_a_namesake_is_shown_nothing_that_an_old_gateway_sends() -> None:
    def owners(*tenants: str) -> list[str]:
        selection = Selection(since=0, until=1000, tenants=tenants or None)
        answer = history(outage(600, 700), outage(10, 20))
        found = combine({"a": answer}, selection, FormerTenants({"acme": [500]}), 1000)
        return [item.outage.tenant for item in found.outages]

    assert owners() == ["acme", "acme~1970-01-01"]
    assert owners("acme") == ["acme"]
    assert owners("acme~1970-01-01") == ["acme~1970-01-01"]


# ---- the store ----


@pytest.fixture
def store(tmp_path: Path) -> Iterator[OutageStore]:
    store = OutageStore(tmp_path / "outages.db")
    store.open("a", 0)
    yield store
    store.close()


def put(store: OutageStore, *outages: Outage, **fields: Any) -> None:
    store.write(Batch(outages={item.key: item for item in outages}, **fields))


def starts(store: OutageStore, **fields: Any) -> list[float]:
    selection = Selection(**{"since": 0, "until": 1e12, **fields})
    return [item.start for item in store.find(selection).outages]


def test_a_crash_ends_outages_when_the_gateway_was_last_alive(
    store: OutageStore, tmp_path: Path
) -> None:
    put(store, outage(10, None))
    os.utime(tmp_path / "outages.db", (50, 50))
    previous = store.open("a", 100)
    assert (previous.ending, previous.interrupted) == (Ending.CRASHED, [outage(10, 50)])


def test_damage_is_told_apart_from_a_disk_error(store: OutageStore, tmp_path: Path) -> None:
    path = tmp_path / "outages.db"
    path.write_bytes(path.read_bytes()[:5000])
    with pytest.raises(sqlite3.Error) as damage:
        store.open("a", 100)
    assert not is_temporary(damage.value)
    store.discard()
    assert store.open("a", 100).ending is Ending.REPLACED
    store._database.execute("PRAGMA max_page_count = 1")
    with pytest.raises(sqlite3.Error) as full:
        put(store, *(outage(n, n + 1) for n in range(400)))
    assert is_temporary(full.value)


def test_a_copy_of_the_file_is_not_another_gateways_history(store: OutageStore) -> None:
    put(store, outage(10, 20))
    store.open("b", 100)
    assert starts(store) == []


def test_a_selection_by_app_hostname_tenant_and_time(store: OutageStore) -> None:
    put(
        store,
        downtime("a", "gateway_stopped", 1, 2),
        outage(3, 4, tenant="former"),
        outage(10, 20),
        outage(30, 40, name=DOMAIN),
        outage(31, 40, name="www.example.com"),
        downtime("a", "gateway_stopped", 50, 60),
        outage(70, None, "blog"),
        apps={"shop": ("acme", 5)},
    )
    own = {"app_id": "shop", "tenants": ("acme",)}
    assert starts(store, **own) == [50, 31, 30, 10]
    assert starts(store, **own, hostnames=(DOMAIN,)) == [50, 30, 10]
    assert starts(store, **own, since=15, until=16) == [10]
    assert starts(store, app_id="shop", tenants=("former",)) == [3]
    assert starts(store, hostnames=(DOMAIN,), tenants=("former",)) == []
    assert starts(store, tenants=()) == []
    assert starts(store, since=1000) == [70]


def test_flapping_pushes_out_neither_a_long_outage_nor_another_app(store: OutageStore) -> None:
    put(store, outage(1, 2, "blog"), outage(1, 3600))
    put(store, *(outage(4000 + 10 * n, 4003 + 10 * n) for n in range(2 * MAX_PER_SUBJECT)))
    assert starts(store, until=3999) == [1, 1]
    assert starts(store, app_id="shop", limit=1) == [3990 + 20 * MAX_PER_SUBJECT]
    assert starts(store, app_id="shop", since=3999, until=8000) == []


def test_a_full_history_takes_from_the_largest_app_of_the_largest_tenant(
    store: OutageStore,
) -> None:
    put(store, *(outage(n, n + 1, f"app-{n}", tenant="noisy") for n in range(100)))
    put(store, outage(1, 2, "blog"), *(outage(n, n + 1) for n in range(30)))
    put(store, outage(1, 2, "wiki", tenant="quiet"))
    store.prune(200, max_outages=41)
    sizes = [len(starts(store, tenants=(name,))) for name in ("quiet", "acme", "noisy")]
    assert sizes == [1, 20, 20]
    assert starts(store, app_id="blog") == [1]


def put_intervals(store: OutageStore, intervals: list[Interval]) -> None:
    store.write(Batch(intervals={item.key: item for item in intervals}))


def read(store: OutageStore, **fields: Any) -> Found:
    selection = Selection(**{"since": 0, "until": 1e7, **fields})
    return combine({"a": store.find(selection)}, selection, FormerTenants({}), 1e7)


def test_an_app_with_constant_stray_errors_keeps_its_outages_and_counts(
    store: OutageStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("smartgw.features.status.outages.store.MAX_INTERVALS_PER_APP", 999)
    minutes = range(0, 60_000, 60)
    down = {*minutes[50:200], minutes[700]}
    intervals = [errors(at, at + 59, 100 if at in down else 1) for at in minutes]
    put_intervals(store, [item._replace(served=100 - item.failed) for item in intervals])
    expected = [(42_000, 42_059, 100), (3_000, 11_999, 15_000)]
    for _ in range(2):
        found = read(store, app_id="shop")
        listed = [(item.start, item.end, counts.failed) for item, _, counts, _ in found.outages]
        assert (listed, found.is_truncated) == (expected, False)
        assert found.requests.failed == len(minutes) + 99 * len(down)
        (part,) = read(store, app_id="shop", since=7_000, until=7_001).outages
        assert part == found.outages[1]
        store.prune(0)
    assert store._database.execute("SELECT count(*) FROM intervals").fetchone()[0] < 300
    store.prune(0, max_intervals=5)
    assert len(read(store, app_id="shop").outages) == 2


def test_a_full_answer_fits_in_a_message_and_says_what_it_covers(store: OutageStore) -> None:
    seeded = random.Random(1)
    apps = [f"customer-{seeded.getrandbits(48):x}" for _ in range(1_000)]
    times = [1.8e9 + 600 * (number + seeded.random()) for number in range(len(apps))]
    failures = (
        errors(round(at, 2), round(at + 9, 2), 50, app_id=app, tenant=app, paths=(int(at) % 999,))
        for app, at in zip(apps, times, strict=True)
    )
    put_intervals(store, list(failures))
    put(
        store,
        *(
            outage(at, at + 9, app, tenant=app, message=f'App "{app}" has no hosts.')
            for app, at in zip(apps, times, strict=True)
        ),
    )
    selection = Selection(since=0, until=2e9)
    answer = store.find(selection)
    assert len(zlib.compress(answer.model_dump_json().encode(), 1)) < MAX_BYTES
    found = combine({"a": answer}, selection, FormerTenants({}), 2e9)
    assert (found.is_truncated, found.since) == (True, times[-MAX_PER_ANSWER])
    assert [item.requests.failed for item in found.outages] == [50] * MAX_PER_ANSWER


def test_later_failures_do_not_crowd_out_an_earlier_period(
    store: OutageStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("smartgw.features.status.outages.store._MAX_READ", 10)
    put(store, outage(1, None, "off", reason="app_suspended"))
    put_intervals(store, [errors(2_000 * n, 2_000 * n + 9, 9) for n in range(30)])
    found = read(store, until=3_000)
    assert ([item.outage.start for item in found.outages], found.is_truncated) == (
        [2_000, 1, 0],
        False,
    )


def test_counts_include_only_the_apps_and_times_of_the_caller(store: OutageStore) -> None:
    put_intervals(store, [errors(1, 2, 1), errors(600, 601, 2), errors(600, 601, 4, app_id="blog")])
    own = {"tenants": ("acme",), "tenures": {"acme": (500, 1e9)}}
    selections = ({}, own, {**own, "apps": ("shop",)}, {"tenants": ("rival",)}, {"until": 100})
    assert [read(store, **fields).requests.failed for fields in selections] == [7, 6, 2, 0, 1]


def test_outages_expire_after_their_end(store: OutageStore) -> None:
    put(store, outage(1, 2), outage(3, 20), outage(4, None, "blog"))
    store.prune(RETENTION_SECONDS + 10)
    assert starts(store) == [4, 3]


@pytest.mark.parametrize("fields", [{}, {"hostnames": (DOMAIN,)}, {"tenants": ("acme",)}])
def test_other_apps_add_no_work_to_a_query(store: OutageStore, fields: dict[str, Any]) -> None:
    def steps() -> int:
        counted: list[None] = []
        store._database.set_progress_handler(lambda: counted.append(None), 1)
        assert starts(store, app_id="shop", **fields) == [1]
        store._database.set_progress_handler(None, 1)
        return len(counted)

    def add_apps(numbers: range) -> None:
        apps = {f"z{n}": ("acme", 0) for n in numbers}
        outages = (outage(1, 2, app, name=name) for app in apps for name in ("", f"{app}.test"))
        put(store, *outages, apps=apps)
        put_intervals(store, [errors(1, 2, 9, app_id=app) for app in apps])

    put(store, outage(1, 2), apps={"shop": ("acme", 0)})
    add_apps(range(10))
    few = steps()
    add_apps(range(10, 1000))
    assert steps() <= few


@pytest.mark.parametrize(
    "text",
    [DOMAIN, "Shop.Example.com.", f" https://{DOMAIN}:8443/a?b#c", f"{DOMAIN}/go?to=http://a.test"],
)
def test_a_pasted_url_names_its_hostname(text: str) -> None:
    assert hostname_in(text) == DOMAIN


@pytest.mark.parametrize(
    ("fields", "period", "expected"),
    [
        ({"app_id": "shop"}, (100, 200), 0.5),
        ({"app_id": "shop", "since": 175}, (175, 200), 0),
        ({"app_id": "shop", "since": 300}, (300, 1000), None),
        ({"app_id": "back"}, (300, 1000), 0.9),
        ({"tenants": ("acme",)}, (100, 1000), 0.8),
    ],
    ids=["deleted", "its end", "after it", "created again", "average"],
)
def test_only_the_time_in_which_apps_existed_counts(
    store: OutageStore, fields: dict[str, Any], period: tuple[int, int], expected: float | None
) -> None:
    lifetimes = {"shop": (100, 200), "back": (300, 400), "brief": (300, 350)}
    put(
        store,
        outage(150, 200),
        outage(300, 320, "back"),
        downtime("a", "gateway_stopped", 500, 600),
        apps={"back": ("acme", 900)},
        past_apps=[Lifetime(app, "acme", *span) for app, span in lifetimes.items()],
    )
    selection = Selection(**{"since": 0, "until": 2000, **fields})
    answer = GatewayHistory.model_validate_json(store.find(selection, 1000).model_dump_json())
    found = combine({"a": answer}, selection, FormerTenants({}), 1000)
    assert (found.since, found.until) == period
    assert _summarize(found, selection)["availability"] == pytest.approx(expected, abs=2e-6)


def test_the_lifetime_of_a_deleted_app_survives_a_restart_and_expires(store: OutageStore) -> None:
    put(store, past_apps=[Lifetime("shop", "acme", 1, 2)])
    assert store.open("a", 10).apps == {}
    assert read(store, app_id="shop").running == [(1, 2)]
    store.prune(RETENTION_SECONDS + 10)
    assert not store.find(Selection(since=0, until=10)).running


def test_the_summary_says_that_it_leaves_out_a_paused_domain() -> None:
    paused = outage(100, 150, name=DOMAIN, reason="domain_paused")
    (item,) = derive({"a": history(paused)}, 200)
    period = dict.fromkeys(("since", "until"), "2027-01-10T09:40:15Z")
    response: Any = {
        "outages": [_describe(item, 200, with_gateways=False)],
        "summary": {**period, "availability": 1, "unavailable_seconds": 0, "failed_requests": 0},
        "recorded_since": None,
    }
    assert "leaves out the requests for a hostname" in [*_lines(response, {})][-1]


def test_served_requests_are_shown_only_with_the_time_that_they_cover(store: OutageStore) -> None:
    put_intervals(store, [errors(100, 150, 90, served=7), calm(151, 200, 6)])
    found, selection = read(store), Selection(since=0, until=1e7)
    response: Any = {
        "outages": [_describe(item, 1e7, with_gateways=False) for item in found.outages],
        "summary": _summarize(found, selection),
        "recorded_since": None,
    }
    heading, *rest = _lines(response, {})
    assert heading.endswith("7 served (counting the seconds in which it began and ended)")
    assert rest[-1] == "Unavailable for 50 s, 90 failed requests."
