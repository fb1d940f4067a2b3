"""When an app is idle or wanted, and what happens to requests that race with its sleep."""

import random
from dataclasses import replace

import pytest

from smartgw.control.visits import STORED_LAG_SECONDS, Evidence
from smartgw.features.sleep.tracker import QUIET_SECONDS, STATUS_LAG_SECONDS, Sleeper, SleepTracker
from smartgw.proxy import sleep
from tests.support.in_process.scripted_router import Scenario, Script

ASLEEP = Sleeper(sleep_after=60, timeout=30, has_host=False, is_served=False)
AWAKE = replace(ASLEEP, has_host=True, is_served=True)
DAY = 86_400


class Tracker(SleepTracker):
    """Tracks one app, `shop`."""

    def __init__(self, app: Sleeper) -> None:
        super().__init__(lambda _: self.app, lambda _: None)
        self.become(app, 0)

    def become(self, app: Sleeper | None, now: float) -> None:
        self.app = app
        self.update("shop", now)


def test_an_app_is_idle_only_after_its_idle_time_with_a_host_and_known_silence() -> None:
    tracker = Tracker(ASLEEP)
    assert not tracker.take_due(DAY)
    tracker.become(AWAKE, 100)
    assert (tracker.take_due(159), tracker.take_due(160)) == ([], ["shop"])
    tracker.note_quiet("shop", 45, 160)
    assert (tracker.take_due(174), tracker.take_due(175)) == ([], ["shop"])
    tracker.note_quiet("shop", None, 175)
    assert (tracker.idle, tracker.take_due(180)) == (set(), ["shop"])
    tracker.note_quiet("shop", 65, 180)
    assert tracker.idle == {"shop"}
    tracker.visit("shop")
    assert not tracker.idle


def test_requests_share_a_wake_until_the_app_has_stopped_again() -> None:
    tracker = Tracker(ASLEEP)
    tracker.want("shop", 10)
    tracker.become(AWAKE, 12)
    tracker.want("shop", 12.5)  # from a gateway that the host has yet to reach
    assert tracker.wanted["shop"].began == 10
    tracker.become(ASLEEP, 13)
    tracker.want("shop", 13.5)
    assert tracker.wanted["shop"].began == 13.5
    tracker.become(AWAKE, 14)
    tracker.become(ASLEEP, 15)
    tracker.end_wakes(13.5 + QUIET_SECONDS)
    assert not tracker.wanted
    assert not tracker.failed


def test_an_app_that_crashes_before_its_status_shows_a_host_is_wanted_again() -> None:
    tracker = Tracker(ASLEEP)
    tracker.want("shop", 10)
    tracker.note_host("shop", 12)
    tracker.want("shop", 12.5)  # the app may be running
    assert tracker.wanted["shop"].began == 10
    tracker.want("shop", 13 + STATUS_LAG_SECONDS)
    assert tracker.wanted["shop"].began == 13 + STATUS_LAG_SECONDS


@pytest.mark.parametrize("ending", [AWAKE, None])
def test_a_failed_wake_lasts_until_the_app_is_served_or_stops_sleeping(
    ending: Sleeper | None,
) -> None:
    tracker = Tracker(ASLEEP)
    tracker.want("shop", 10)
    tracker.become(replace(ASLEEP, has_host=True), 11)  # a standby cannot serve the writes
    tracker.end_wakes(39)
    assert not tracker.failed
    tracker.end_wakes(40)
    assert (tracker.wanted, tracker.failed) == ({}, {"shop"})
    tracker.become(ending, 50)
    assert not tracker.failed


@pytest.mark.parametrize(
    ("evidence", "quiet"),
    [
        (Evidence(visits=[500, 70], stored=DAY, watched=DAY), 70),
        (Evidence(visits=[DAY], stored=90, watched=DAY), 90),
        (Evidence(stored=200, watched=5), 5),
        (Evidence(stored=DAY, watched=5), DAY - STORED_LAG_SECONDS),
        (Evidence(visits=[70], stored=DAY, watched=DAY, delay=8), 62),
    ],
    ids=["latest visit", "stored", "restart", "restart long after", "remote report"],
)
def test_quiet_is_only_what_is_certain(evidence: Evidence, quiet: float) -> None:
    assert evidence.quiet_seconds() == quiet


@pytest.mark.parametrize(("shared", "limit"), [(0, 2), (1, 3), (2, 4), (3, 5)])
def test_waiting_is_limited_by_client_app_tenant_and_process(
    shared: int, limit: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sleep, "_LIMITS", (2, 3, 4, 5))
    queue = sleep.WakeQueue()
    exchanges = [Script(Scenario(b"GET")).exchange for _ in range(limit + 1)]
    for number, exchange in enumerate(exchanges):
        assert exchange.target is not None
        exchange.client = f"192.0.2.{shared and number}"
        exchange.target = replace(exchange.target, app_id=f"app-{shared > 1 and number}")
        exchange.tenant = f"tenant-{shared > 2 and number}"
    assert list(map(queue.enter, exchanges)) == [True] * limit + [False]
    assert queue.leave(exchanges[0])
    assert queue.enter(exchanges[-1])


def race(seed: int) -> Script:
    """Play a request against a host that stops at a random step, and starts when it is wanted."""
    choose = random.Random(seed)
    method = choose.choice((b"GET", b"POST"))
    script = Script(Scenario(method, hosts=1, tunneled=choose.random() < 0.5, sleep_after=60))
    wanted: list[str] = []
    script.targets.waiter.wakes.on_wanted = wanted.append
    is_running = True

    def set_listed(*host_ids: str) -> None:
        script.enrolled[:] = host_ids
        script.publish("c1")

    # The gateway may learn of the stop before or after the host refuses requests, or never.
    for step in range(200):
        if script.result is not None:
            break
        events, exchange = script.events(), script.exchange
        script.now += 0.01
        if step < 3 and is_running and choose.random() < 0.6:
            is_running = False
        elif not is_running and choose.random() < 0.2:
            set_listed()
        elif not is_running and wanted and choose.random() < 0.2:
            is_running = True
            set_listed("h0")
        elif "poll" in events:
            script.play("poll")
        elif exchange.upstream is None:
            is_refused = not is_running and exchange.to_peer is None and choose.random() < 0.5
            script.play("refuse" if is_refused else "send")
        elif exchange.to_peer is not None:
            script.play("no_host")
        else:
            script.play("200" if is_running else choose.choice(("unprocessed", "app_refused")))
    return script


def test_a_request_that_races_with_falling_asleep_is_served_once() -> None:
    waits = 0
    for seed in range(1_000):
        script = race(seed)
        runs = sum(attempt.may_have_run for attempt in script.attempts)
        assert (script.result, runs) == (200, 1), seed
        waits += script.counters.restart_waits
    assert waits > 500
