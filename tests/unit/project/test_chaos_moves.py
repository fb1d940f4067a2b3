"""The chaos test moves apps away from faulty gateways, and notices writes at a former owner."""

import json
from dataclasses import replace

import pytest

from tests.chaos import checker, schedule
from tests.chaos.history import Delivery, Event, History, Request
from tests.chaos.nemesis import skipped_gateways
from tests.chaos.schedule import Step
from tests.chaos.topology import GATEWAYS, MEMBERS

EAST = ("gw-1", "gw-2")
PLANNED = Event(Step("move", "gw-1", app="shop", away_from="gw-3"), 10, 20, owner="east")
FORCED = replace(PLANNED, step=replace(PLANNED.step, kind="force-move"), skipped=["gw-3"])
FROZEN = Event(Step("freeze-gateway", "gw-3"), 5, 40)
CUT_OFF = Event(Step("partition", "gw-3", peers=EAST), 5, 40)
STOPPED = Event(Step("stop-gateway", "gw-3"), 5, 21, booted=21)
STARTING = Event(Step("start-without-nats", "gw-3", peers=EAST), 5, 40, booted=21)
EARLIER_DISK = Event(Step("recent-disk", "gw-3"), 5, 25, booted=21)


def history_of(
    events: list[Event], *deliveries: tuple[str, float], gateway: str = "gw-3"
) -> History:
    """Return a history with an acknowledged write for each pair of a host and a time."""
    history = History(events=events)
    for number, (host, time) in enumerate(deliveries):
        history.requests.append(Request(number, "write", "shop", gateway, time, time + 1, 200))
        history.deliveries.append(Delivery(number, host, time))
    return history


def is_allowed(history: History) -> bool:
    return not checker.check(history)["owners"].violations


@pytest.mark.parametrize(
    ("events", "limit"),
    [
        ([PLANNED], 19),
        ([PLANNED, FROZEN], 19),
        ([PLANNED, STOPPED, CUT_OFF], 19),
        ([PLANNED, EARLIER_DISK], 19),
        ([PLANNED, EARLIER_DISK, CUT_OFF], 45),
        ([replace(FORCED, skipped=["gw-2"]), CUT_OFF], 19),
        ([FORCED], 25),
        ([FORCED, FROZEN], 45),
        ([FORCED, CUT_OFF], 45),
        ([FORCED, replace(CUT_OFF, start=26)], 25),
        ([FORCED, replace(CUT_OFF, step=Step("partition", "gw-3", peers=("gw-1",)))], 25),
        ([FORCED, replace(FROZEN, step=Step("freeze-nats", "gw-3"))], 25),
        ([FORCED, STOPPED], 19),
        ([FORCED, STARTING], 19),
        ([FORCED, STOPPED, CUT_OFF], 45),
        ([FORCED, CUT_OFF, Event(Step("old-disk", "gw-3"), 70, 90, booted=80)], 45),
    ],
)
def test_the_last_write_that_the_old_owner_may_acknowledge(events: list[Event], limit: int) -> None:
    for time in range(60):
        assert is_allowed(history_of(events, ("sdk-1", time))) == (time <= limit), time
        assert is_allowed(history_of(events, ("sidecar-1", time)))


def test_a_move_is_over_when_the_new_owner_receives_a_write() -> None:
    assert is_allowed(history_of([PLANNED], ("sdk-1", 14), ("sidecar-1", 15)))
    assert not is_allowed(history_of([PLANNED], ("sdk-1", 14.8), ("sidecar-1", 15)))


def test_a_gateway_that_has_confirmed_forwards_no_new_write_to_the_old_owner() -> None:
    history = history_of([FORCED, FROZEN], ("sdk-1", 41), gateway="gw-1")
    assert not is_allowed(history)
    history.requests[0].start = 9
    assert is_allowed(history)


def test_a_write_that_has_waited_must_follow_the_move() -> None:
    history = history_of([FORCED, CUT_OFF], ("sdk-1", 48))
    history.requests[0].start = 39
    assert not is_allowed(history)


def test_an_app_may_return_to_its_old_owner() -> None:
    back = Event(Step("move", "gw-1", app="shop"), 50, 55, owner="west")
    assert is_allowed(history_of([PLANNED, back], ("sdk-1", 54)))
    assert not is_allowed(history_of([PLANNED, back], ("sidecar-1", 56)))
    other_app = replace(back, step=replace(back.step, app="cart"))
    assert not is_allowed(history_of([PLANNED, other_app], ("sdk-1", 56)))


@pytest.mark.parametrize(
    ("host", "gateway", "passes"),
    [("sidecar-1", "gw-3", True), ("sidecar-1", "gw-1", False), ("sdk-1", "gw-3", False)],
)
def test_the_new_owner_must_acknowledge_a_write(host: str, gateway: str, passes: bool) -> None:
    results = checker.check(history_of([PLANNED], (host, 30), gateway=gateway))
    assert all("acknowledged no" not in text for text in results["workload"].violations) == passes


@pytest.mark.parametrize(
    ("phase", "listed", "expected"),
    [
        ("moved", [], []),
        ("moved", ["east/gw-2", "west/*"], ["gw-2", "gw-3"]),
        ("unchanged", [], list(GATEWAYS)),
    ],
)
def test_skipped_gateways(phase: str, listed: list[str], expected: list[str]) -> None:
    move = {"phase": phase, "unconfirmed": [{"gateway": name} for name in listed]}
    assert skipped_gateways(f"Waiting for the gateways ...\n{json.dumps(move)}\n") == expected


def test_consecutive_seeds_begin_with_both_moves_in_every_condition() -> None:
    episodes = [schedule.generate(seed, 1)[0] for seed in range(100, 106)]
    found = {tuple(step.kind for step in episode) for episode in episodes}
    assert found > {(fault, "move", "force-move") for fault in schedule.CONDITIONS.values()}


@pytest.mark.parametrize("name", schedule.MOVE_EPISODES)
def test_a_move_leaves_the_cluster_of_the_faulty_gateway(name: str) -> None:
    for gateway in MEMBERS:
        fault, *moves = schedule.one_at_a_time(1, [f"{name}:{gateway}"])[0]
        assert fault.machine == gateway
        assert {move.away_from for move in moves} == {gateway}
        assert all(GATEWAYS[move.machine] != GATEWAYS[gateway] for move in moves)
