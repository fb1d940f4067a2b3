"""How outages are recognized, stored and merged."""

import os
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from smartgw.control.live_status import LiveState, Status
from smartgw.features.status.outages.api import hostname_in
from smartgw.features.status.outages.downtime import Ending, downtime, downtime_before_start
from smartgw.features.status.outages.merge import merge
from smartgw.features.status.outages.records import (
    RETENTION_SECONDS,
    GatewayHistory,
    Outage,
    OutageKey,
    Selection,
)
from smartgw.features.status.outages.store import MAX_PER_SUBJECT, Batch, OutageStore, is_temporary
from smartgw.features.status.outages.tracker import STARTUP_SECONDS, OutageTracker
from smartgw.telemetry.app_outcomes import ABANDONED, APP_ERROR, Outcomes, RequestGroup, path_digest

LIVE = Status(state=LiveState.LIVE, message="", since=0)
DOMAIN = "shop.example.com"


def status(reason: Any, state: str = "down") -> Status:
    return Status(state=LiveState(state), reason=reason, message=reason, since=0)


def outage(start: float, end: float | None, app_id: str = "shop", **fields: Any) -> Outage:
    return Outage(app_id, "", "acme", start, end, "down", "no_hosts", "")._replace(**fields)


class Story:
    """Drives a tracker second by second, and collects what it stores."""

    def __init__(self, *interrupted: Outage, name: str = "") -> None:
        self.now = 1000.0
        self.tracker = OutageTracker(self.now, interrupted)
        self.stored: dict[OutageKey, Outage] = {}
        self.writes = 0
        self._name = name
        self._status: Status | None = None

    def stays(
        self,
        after: Status,
        seconds: float,
        *,
        failed: int = 0,
        served: int = 0,
        path: bytes = b"/",
        reason: str = APP_ERROR,
    ) -> Story:
        paths = {path_digest(path)}
        failures = {reason: RequestGroup(failed, paths)} if failed else {}
        outcomes = Outcomes(RequestGroup(served, paths), failures)
        subject = "shop", self._name
        self.tracker.observe(subject, "acme", self._status, after, self.now, has_run=True)
        self._status = after
        for _ in range(int(seconds)):
            self.now += 1
            self.tracker.count("shop", served, failed, self.now)
            self.tracker.count_errors("shop", "acme", outcomes, self.now)
            for item in filter(None, self.tracker.changes(self.now)):
                self.stored[item.key] = item
                self.writes += 1
        return self

    @property
    def summary(self) -> list[tuple[object, ...]]:
        return [(item.start, item.end, item.reason, item.failed) for item in self.stored.values()]


def test_an_outage_keeps_its_first_cause_and_the_failures_before_it_was_noticed() -> None:
    story = Story().stays(LIVE, 10, served=9, failed=1).stays(LIVE, 3, failed=2)
    story.stays(status("app_unreachable"), 20, failed=2).stays(status("no_hosts"), 20, failed=2)
    story.stays(LIVE, 1, failed=1).stays(LIVE, 10, served=5)
    assert story.summary == [(1011, 1053, "app_unreachable", 87)]


def test_an_app_that_answers_only_errors_is_down_from_the_first_to_the_last() -> None:
    story = Story().stays(status("no_hosts"), 0)
    story.stays(LIVE, 15, failed=1).stays(status("requests_failing"), 45, failed=1)
    story.stays(status("requests_failing", "degraded"), 15, served=1).stays(LIVE, 5)
    assert story.summary == [(1001, 1060, "requests_failing", 60)]


@pytest.mark.parametrize(
    ("served", "expected"), [(0, [(1001, 1601, "requests_failing", 7)]), (1, [])]
)
def test_a_quiet_app_is_down_if_all_its_requests_fail(served: int, expected: list[object]) -> None:
    story = Story()
    for _ in range(7):
        story.stays(LIVE, 1, failed=1).stays(LIVE, 1, served=served).stays(LIVE, 98)
    assert story.summary == expected


@pytest.mark.parametrize(
    ("paths", "reason", "is_outage"),
    [
        ([b"/broken"], APP_ERROR, False),
        ([b"/", b"/cart"], ABANDONED, False),
        ([b"/"], APP_ERROR, True),
        ([b"/api"], APP_ERROR, True),
        ([b"/broken", b"/cart"], APP_ERROR, True),
        ([b"/cart"], "no_upstream", True),
    ],
)
def test_one_broken_url_is_no_outage_of_a_quiet_app(
    paths: list[bytes], reason: str, is_outage: bool
) -> None:
    story = Story().stays(LIVE, 1, served=1, path=b"/api")
    for path in paths * 7:
        story.stays(LIVE, 1, failed=1, path=path, reason=reason).stays(LIVE, 30)
    assert bool(story.summary) is is_outage


def test_a_suspension_is_an_outage_of_its_own() -> None:
    story = Story().stays(LIVE, 1).stays(status("no_hosts"), 5)
    story.stays(status("app_suspended"), 5, failed=1).stays(LIVE, 5)
    assert story.summary == [(1001, 1006, "no_hosts", 0), (1006, 1011, "app_suspended", 5)]


def test_a_blip_that_nobody_noticed_is_no_outage() -> None:
    assert Story().stays(LIVE, 1).stays(status("no_hosts"), 1).stays(LIVE, 5).summary == []


def test_hosts_that_reconnect_after_a_restart_cause_no_outage() -> None:
    story = Story().stays(status("no_hosts", "pending"), 10, failed=1).stays(LIVE, 5)
    assert story.summary == []
    story = Story().stays(status("no_hosts", "pending"), STARTUP_SECONDS)
    assert story.summary == [(1000, None, "no_hosts", 0)]


def test_an_outage_continues_across_a_restart() -> None:
    story = Story(outage(500, 900, failed=7)).stays(status("no_hosts", "pending"), 5, failed=1)
    assert story.stays(LIVE, 5).summary == [(500, 1005, "no_hosts", 12)]
    story = Story(outage(500, 900)).stays(LIVE, 5).stays(status("no_hosts"), 5)
    assert story.summary == [(1005, None, "no_hosts", 0)]


def test_an_ongoing_outage_is_read_with_the_failures_that_are_not_stored_yet() -> None:
    story = Story().stays(LIVE, 1).stays(status("no_hosts"), 3)
    story.stays(status("no_hosts"), 2, failed=4)
    (stored,) = story.stored.values()
    assert (stored.failed, story.tracker.latest(stored).failed) == (0, 8)
    assert story.tracker.latest(earlier := outage(1, 2)) == earlier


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
        (item.start, item.end, item.state, item.failed, *gateways)
        for item, gateways in merge(histories, missing)
    ]


def test_an_outage_appears_once_however_many_gateways_saw_it() -> None:
    first = [outage(10, 20, failed=1), outage(21, 22), outage(50, 60, failed=4)]
    second = [outage(9, 19, failed=2), outage(51, None, failed=8)]
    assert merged(a=first, b=second) == [
        (50, None, "down", 12, "a", "b"),
        (21, 22, "down", 0, "a"),
        (9, 20, "down", 3, "a", "b"),
    ]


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
    store.prune(200, capacity=41)
    sizes = [len(starts(store, tenants=(name,))) for name in ("quiet", "acme", "noisy")]
    assert sizes == [1, 20, 20]
    assert starts(store, app_id="blog") == [1]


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
