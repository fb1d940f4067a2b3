"""Writes that wait for their app's owner, as scripts of the events in `Script.events`."""

from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.errors import Reason
from smartgw.proxy.waiting import POLL_SECONDS
from smartgw.proxy.write_fence import WriteFence
from smartgw.routing.app_config import AppConfig
from smartgw.routing.clusters.placement import DrainedApp, is_pinned_in_place
from smartgw.routing.clusters.recent_moves import MissedMoves, app_digest
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw_hosts.ownership.clusters import ClusterList
from tests.support.in_process.scripted_router import Scenario, Script, view_owned_by

LOCAL = Scenario(b"POST", hosts=1, restart_timeout=10, moves=True)
REMOTE = replace(LOCAL, owner="c2")
FORWARDED = replace(LOCAL, forwarded=True, sender_epoch=0)
UPLOAD = replace(REMOTE, uploading=True)


def drained(ended: int) -> dict[str, DrainedApp]:
    return {"shop": DrainedApp(owner_epoch=1, ended_writes=ended)}


@pytest.mark.parametrize(
    ("scenario", "events", "destinations", "result"),
    [
        # A queued write leaves its queue, and goes to whoever owns the app afterward.
        (LOCAL, "pause poll resume_at_c2 poll send 200", "h0 c2", 200),
        (LOCAL, "pause resume_at_c1 poll send 200", "h0 h0", 200),
        (REMOTE, "pause resume_at_c2 pause poll resume_at_c3 poll send 200", "c2 c3", 200),
        (UPLOAD, "pause large_body resume_at_c1 poll send body_end 200", "c2 h0", 200),
        (LOCAL, "pause wait_15s poll resume_at_c2 poll send 200", "h0 c2", 200),
        (LOCAL, "pause wait_15s wait_15s poll", "h0", Reason.APP_MOVING),
        (replace(LOCAL, method=b"GET"), "pause send 200", "h0", 200),
        # A write that waits for a restarting host follows the move too.
        (LOCAL, "refuse revoke pause poll resume_at_c2 poll send 200", "h0 c2", 200),
        (LOCAL, "refuse pause resume_at_c2 poll poll send 200", "h0 c2", 200),
        (LOCAL, "pause wait_15s resume_at_c1 poll refuse poll send 200", "h0 h0 h0", 200),
        (LOCAL, "send pause app_refused resume_at_c2 poll send 200", "h0 c2", 200),
        # A peer or a host may learn of the move first.
        (REMOTE, "send moving poll pause poll resume_at_c1 poll send 200", "c2 h0", 200),
        (REMOTE, "send pause moving resume_at_c3 poll send 200", "c2 c3", 200),
        (LOCAL, "send moving poll pause resume_at_c2 poll send 200", "h0 c2", 200),
        (REMOTE, "send moving wait_15s wait_15s poll", "c2", Reason.APP_MOVING),
        # Only a complete write that no app has received can wait.
        (REMOTE, "send pause moving_but_ran", "c2", Reason.APP_MOVING),
        (UPLOAD, "send large_body moving", "c2", Reason.APP_MOVING),
        (LOCAL, "send pause reset", "h0", Reason.UPSTREAM_RESET),
        # A forwarded write returns to its sender, unless the sender already knows the new owner.
        (FORWARDED, "pause", "h0", Reason.APP_MOVING),
        (FORWARDED, "send moving", "h0", Reason.APP_MOVING),
        (replace(FORWARDED, sender_epoch=2), "pause poll resume_at_c1 poll send 200", "h0", 200),
        (replace(FORWARDED, sender_epoch=2), "wait_15s poll", "", Reason.NOT_READY),
    ],
)
def test_script(scenario: Scenario, events: str, destinations: str, result: int | Reason) -> None:
    script = Script(scenario)
    script.play(events)
    assert [attempt.name for attempt in script.attempts] == destinations.split()
    assert script.result == result


def test_a_write_stops_delaying_the_move_once_it_waits() -> None:
    script = Script(REMOTE)
    script.play("send pause")
    assert script.targets.fence.drain() == {}
    script.play("moving")
    assert (script.targets.fence.drain(), script.result) == (drained(ended=0), None)


@pytest.mark.parametrize(
    ("scenario", "seconds"), [(LOCAL, 5), (REMOTE, 5), (UPLOAD, 5), (FORWARDED, 6)]
)
def test_a_write_is_ended_when_the_drain_is_over(scenario: Scenario, seconds: int) -> None:
    script = Script(scenario)
    fence = script.targets.fence
    script.play("send pause")
    script.now = seconds - 0.1
    assert (fence.drain(), script.result) == ({}, None)
    script.now = seconds
    assert (fence.drain(), script.result) == (drained(ended=1), Reason.APP_MOVING)
    assert fence.drain() == drained(ended=1)


def test_an_aborted_move_lets_a_write_finish() -> None:
    script = Script(LOCAL)
    script.play("send pause resume_at_c1 wait_15s")
    assert (script.targets.fence.drain(), script.result) == ({}, None)


@pytest.mark.parametrize(("canceled_at", "drained_at"), [(7, 12), (14, 15)])
def test_a_canceled_write_counts_briefly_and_never_lengthens_the_drain(
    canceled_at: int, drained_at: int
) -> None:
    script = Script(LOCAL)
    fence = script.targets.fence
    script.play("send")

    def cancel() -> None:
        fence.abandon(script.exchange)
        script.exchange.end()

    def pause() -> None:
        fence.pause({"shop": 1}, [script.exchange], ())

    for now, step in sorted({canceled_at: cancel, 10: pause}.items()):
        script.now = now
        step()
    script.now = drained_at - 0.1
    assert fence.drain() == {}
    script.now = drained_at
    assert fence.drain() == drained(ended=0)


@pytest.mark.parametrize(("seconds", "result"), [(19.9, None), (20, Reason.APP_MOVING)])
def test_a_write_waits_for_the_move_and_the_whole_restart_timeout(
    seconds: float, result: Reason | None
) -> None:
    script = Script(LOCAL)
    script.play("pause")
    script.now = seconds
    script.play("poll")
    assert (script.result, script.last_delay) == (result, POLL_SECONDS)


@pytest.mark.parametrize(
    ("missed", "waits"),
    [
        (MissedMoves(is_incomplete=True), True),
        (MissedMoves({app_digest("shop"): 1}), True),
        (MissedMoves({app_digest("shop"): 2}), True),
        (MissedMoves({app_digest("blog"): 2}), False),
    ],
)
def test_a_missed_move_stops_only_the_writes_in_doubt(missed: MissedMoves, waits: bool) -> None:
    script = Script(LOCAL)
    script.miss(missed)
    assert ("send" not in script.events()) == waits
    script.miss(MissedMoves())
    script.play("poll send 200" if waits else "send 200")
    assert script.result == 200


@pytest.mark.parametrize(("epoch", "result"), [(1, None), (2, Reason.APP_MOVING)])
def test_a_write_in_flight_survives_a_missed_pause_but_not_a_missed_move(
    epoch: int, result: Reason | None
) -> None:
    script = Script(LOCAL)
    script.play("send")
    script.miss(MissedMoves({app_digest("shop"): epoch}))
    assert script.result == result


HASHED_HERE = replace(LOCAL, owner=None)
HASHED_AWAY = replace(LOCAL, owner=None, hosts=0)


@pytest.mark.parametrize(
    ("scenario", "steps", "is_aborted", "is_paused"),
    [
        pytest.param(LOCAL, [("c1", 0)], False, False, id="no change"),
        pytest.param(LOCAL, [("c1", 1, "c2")], False, True, id="pause"),
        pytest.param(LOCAL, [("c1", 1, "c2"), ("c1", 2)], False, False, id="aborted move"),
        pytest.param(LOCAL, [("c1", 1, "c2"), ("c2", 2)], True, False, id="forced move"),
        pytest.param(LOCAL, [("c1", 1, "c2"), (None, 2)], True, False, id="forced unpinning"),
        pytest.param(LOCAL, [("c2", 2)], True, False, id="takeover"),
        pytest.param(LOCAL, [("c1", 2)], False, False, id="missed an aborted move"),
        pytest.param(HASHED_HERE, [("c1", 1)], False, False, id="pinned here"),
        pytest.param(HASHED_HERE, [("c2", 1)], True, False, id="pinned elsewhere"),
        pytest.param(HASHED_HERE, [("c1", 2)], True, False, id="missed a move to here"),
        pytest.param(HASHED_AWAY, [("c2", 1)], False, False, id="pinned at the peer"),
        pytest.param(HASHED_AWAY, [("c1", 1)], True, False, id="pinned away from the peer"),
    ],
)
def test_a_write_in_flight_survives_only_at_the_owner(
    scenario: Scenario, steps: list[Any], is_aborted: bool, is_paused: bool
) -> None:
    script = Script(scenario, view_owned_by("c2" if scenario is HASHED_AWAY else "c1"))
    script.play("send")
    for step in steps:
        script.place(*step)
    assert script.result == (Reason.APP_MOVING if is_aborted else None)
    assert script.targets.fence.is_paused("shop") == is_paused


def test_a_pause_that_replaces_another_is_confirmed_with_its_own_epoch() -> None:
    script = Script(LOCAL)
    script.place("c1", 1, "c2")
    script.place("c1", 3, "c2")
    assert script.targets.fence.drain() == {"shop": DrainedApp(owner_epoch=3, ended_writes=0)}


def test_a_queued_write_follows_a_pin() -> None:
    script = Script(LOCAL)
    script.place("c2", 1)
    script.now += 0.001
    script.play("poll send 200")
    assert [attempt.name for attempt in script.attempts] == ["h0", "c2"]


@pytest.mark.parametrize(
    ("owner", "epoch", "events", "result"),
    [
        ("c1", 1, "poll send 200", 200),
        ("c2", 1, "poll", Reason.OWNER_MISMATCH),
        ("c1", 2, "poll", Reason.OWNER_MISMATCH),
    ],
)
def test_the_owner_accepts_a_forwarded_write_whose_sender_has_missed_only_a_pin(
    owner: str, epoch: int, events: str, result: int | Reason
) -> None:
    script = Script(FORWARDED)
    script.publish(owner, epoch=epoch)
    script.targets.fence.pin({"shop": owner}, "c1", [script.exchange])
    script.now += 0.001
    script.play(events)
    assert script.result == result


def test_a_former_owner_without_a_directory_refuses_the_writes_of_an_unpinned_app() -> None:
    script = Script(LOCAL, ClusterView(Mode.UNKNOWN, "c1"))
    script.play("pause resume_at_c2")
    script.publish(None, epoch=2)
    script.play("poll")
    assert script.result == Reason.OWNER_UNLISTED


@pytest.mark.parametrize(
    ("last_known", "scenario", "is_served"),
    [
        (view_owned_by("c1").clusters, LOCAL, True),
        (view_owned_by("c2").clusters, LOCAL, False),
        (replace(view_owned_by("c2").clusters, affinity=False), LOCAL, True),
        (None, LOCAL, False),
        (None, replace(LOCAL, method=b"GET"), True),
        (None, replace(FORWARDED, sender_epoch=None), True),
    ],
)
def test_without_a_directory_a_cluster_writes_only_to_the_apps_that_it_last_owned(
    last_known: ClusterList | None, scenario: Scenario, is_served: bool
) -> None:
    view = ClusterView(Mode.UNKNOWN, "c1", last_known=last_known)
    script = Script(replace(scenario, owner=None), view)
    if is_served:
        script.play("send 200")
    assert script.result == (200 if is_served else Reason.OWNER_UNLISTED)


@pytest.mark.examples(1_000)
@given(
    scenario=st.sampled_from(
        [LOCAL, REMOTE, FORWARDED, UPLOAD, replace(LOCAL, hosts=2, tunneled=True, siblings=2)]
    ),
    choices=st.binary(min_size=30, max_size=30),
)
def test_a_write_is_sent_only_to_the_current_owner_and_runs_once(
    scenario: Scenario, choices: bytes
) -> None:
    script = Script(scenario)
    owner = scenario.owner
    played = []
    for choice in choices:
        if not (names := list(script.events())):
            break
        event = names[choice % len(names)]
        played.append(event)
        if event == "pause":
            owner = None
        elif event.startswith("resume_at_"):
            owner = event.removeprefix("resume_at_")
        elif event == "send":
            *earlier, attempt = script.attempts
            assert ("c1" if attempt.destination == "host" else attempt.name) == owner, played
            assert not any(other.may_have_run for other in earlier), played
        script.play(event)


READ = replace(LOCAL, method=b"GET")


@pytest.mark.parametrize("step", ["pause", "pin", "missed move"])
def test_a_read_in_flight_is_never_stopped(step: str) -> None:
    script = Script(READ)
    script.play("send")
    fence, exchanges = script.targets.fence, [script.exchange]
    if step == "pause":
        script.play("pause")
        assert fence.drain() == drained(ended=0)
    elif step == "pin":
        fence.pin({"shop": "c2"}, "c1", exchanges)
    else:
        fence.set_missed(MissedMoves({app_digest("shop"): 2}), exchanges)
    assert not fence.blocks(script.exchange)
    assert script.result is None


@pytest.mark.parametrize(
    ("app_id", "epoch", "closes"), [("shop", 3, True), ("shop", 2, False), ("blog", 3, False)]
)
def test_a_missed_move_closes_the_websockets_of_its_app(
    app_id: str, epoch: int, closes: bool
) -> None:
    script = Script(READ)
    script.place("c1", 2)
    script.relays.append(relay := Mock(app_id="shop"))
    script.miss(MissedMoves({app_digest(app_id): epoch}))
    assert relay.close.called == closes


def test_a_pause_closes_only_the_websockets_of_its_app() -> None:
    script = Script(READ)
    script.play("send")
    script.exchange.upgrade = b"websocket"
    shop, blog = Mock(app_id="shop"), Mock(app_id="blog")
    script.relays += [shop, blog]
    script.play("pause")
    assert script.result == Reason.APP_MOVING
    assert (shop.close.called, blog.close.called) == (True, False)


def test_a_drain_counts_every_write_that_it_ends() -> None:
    first, second = Script(LOCAL), Script(LOCAL)
    first.play("send")
    second.play("send")
    fence = WriteFence(Mock(), lambda: first.now, Mock())
    fence.pause({"shop": 1}, [first.exchange, second.exchange], ())
    first.now = 5
    assert fence.drain() == drained(ended=2)


def test_a_missed_pause_is_counted_from_the_epoch_of_the_write() -> None:
    script = Script(LOCAL)
    script.play("pause resume_at_c1 poll send")
    script.miss(MissedMoves({app_digest("shop"): 3}))
    assert script.result is None


def test_the_fence_is_active_only_while_it_can_block_a_write() -> None:
    script = Script(LOCAL)
    fence = script.targets.fence
    states = [fence.is_active]
    for missed in (MissedMoves(is_incomplete=True), MissedMoves()):
        fence.set_missed(missed, [])
        states.append(fence.is_active)
    fence.pin({"shop": "c1"}, "c1", [])
    for script.now in (3_600, 3_601):
        fence.expire()
        states.append(fence.is_active)
    assert states == [False, True, False, True, False]


@pytest.mark.parametrize(
    ("scenario", "events", "status"),
    [(LOCAL, "", 0), (LOCAL, "send", 200), (REMOTE, "send", 0), (READ, "send", 0)],
    ids=["unsent", "answered", "at a peer", "read"],
)
def test_only_a_canceled_write_that_a_local_host_may_still_run_delays_a_move(
    scenario: Scenario, events: str, status: int
) -> None:
    script = Script(scenario)
    script.play(events)
    script.exchange.status = status
    script.targets.fence.abandon(script.exchange)
    script.targets.fence.pause({"shop": 1}, [], ())
    assert script.targets.fence.drain() == drained(ended=0)


def test_a_canceled_write_still_delays_a_move_after_its_entry_is_evicted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("smartgw.proxy.write_fence._MAX_ABANDONED", 0)
    script = Script(LOCAL)
    fence = script.targets.fence
    script.play("send")
    fence.abandon(script.exchange)
    script.now = 1
    fence.pause({"shop": 1}, [], ())
    assert fence.drain() == {}
    script.now = 5
    assert fence.drain() == drained(ended=0)


def test_a_write_follows_a_host_that_knows_a_newer_directory() -> None:
    script = Script(Scenario(b"POST", hosts=1))
    script.play("send new_owner 421 send 200")
    assert [attempt.name for attempt in script.attempts] == ["h0", "c2"]


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (AppConfig(owner_epoch=2), AppConfig(owner="c1", owner_epoch=3), True),
        (AppConfig(), AppConfig(owner="c1", owner_epoch=2), False),
        (AppConfig(), AppConfig(owner_epoch=1), False),
        (AppConfig(owner="c2"), AppConfig(owner="c1", owner_epoch=1), False),
        (AppConfig(moving_to="c1"), AppConfig(owner="c1", owner_epoch=1), False),
        (AppConfig(), AppConfig(owner="c1", owner_epoch=1, moving_to="c2"), False),
    ],
)
def test_no_step_of_a_move_is_mistaken_for_a_pin(
    before: AppConfig, after: AppConfig, expected: bool
) -> None:
    assert is_pinned_in_place(before, after) is expected
