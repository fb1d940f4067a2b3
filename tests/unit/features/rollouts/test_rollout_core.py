"""Tests rollout decisions without running a gateway."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.errors import Reason
from smartgw.base.telemetry.traffic_counts import TrafficCounts
from smartgw.control.health.heartbeat import GatewayReport, ReportedRollout
from smartgw.control.health.traffic_history import TrafficHistory
from smartgw.features.rollouts.data.traffic import MISROUTED
from smartgw.features.rollouts.machine import (
    ROLLOUT_ACTIONS,
    ActionRejected,
    RolloutMachine,
    initial_progress,
)
from smartgw.features.rollouts.records import Rollout
from smartgw.features.rollouts.reports import ReportTracker
from smartgw.features.rollouts.strategy import Strategy
from smartgw.state.kinds import decode, encode, key_of
from tests.support.cases.rollouts import ANSWERS, apply_event, callers, rollouts
from tests.support.paths import DATA_DIR

CASES = DATA_DIR / "bundles"
NAMES = ["c/a", "c/b", "c/c"]


def test_the_cases() -> None:
    """16.10 to 16.15, 16.20."""
    outcomes = [*rollouts(CASES), *callers(CASES)]
    assert len(outcomes) == 217
    assert [case for case, wanted, found in outcomes if wanted != found] == []


@given(
    st.sampled_from(["immediate", "staged", "canary"]),
    st.integers(0, 2),
    st.lists(
        st.tuples(
            st.sampled_from([*ROLLOUT_ACTIONS, *ANSWERS, "ack", "ack"]), st.sampled_from(NAMES)
        )
    ),
)
def test_any_order_of_events(name: Any, most: int, events: list[tuple[str, str]]) -> None:
    """16.12, 16.14: final states are final, shares change only between steps, and completion covers
    all.
    """
    strategy = Strategy(strategy=name, max_failures=most)
    before = initial_progress("r-1", strategy, NAMES, 1, 0)
    for number, (event, gateway) in enumerate([("start", ""), *events]):
        machine = RolloutMachine(strategy, before, before.generation, 10 * number)
        apply_event(machine, {"event": event, "gateway": gateway}, "author")
        after = machine.progress
        assert after == before or not before.state.is_terminal
        assert after.state.is_reverted or not before.state.is_reverted
        assert after.step > before.step or all(after.share(n) == before.share(n) for n in NAMES)
        if after.state == "complete":
            assert {(after.share(n), after.members[n].answer.value) for n in NAMES} == {
                (100, "acked")
            }
        before = after


def test_a_thousand_gateways_fit_into_the_head() -> None:
    """16.10."""
    strategy, names = Strategy(strategy="staged"), [f"eu/gw-{n**7:x}" for n in range(1000)]
    progress = initial_progress("r-1", strategy, names, 1, 0)
    piece = Rollout(id="r-1", created=0, strategy=strategy, progress=progress).piece()
    assert decode(key_of(piece), encode(piece)) == piece


class Led:
    """A rollout led by `a` and paused at second 0, with the new rules active on `b`."""

    def __init__(self, **settings: object) -> None:
        strategy = Strategy.model_validate({"waves": [{"gateways": ["c/b"]}], **settings})
        machine = RolloutMachine(strategy, initial_progress("r-1", strategy, NAMES, 1, 0), 1, 0)
        machine.perform("start", "me", "me")
        self.rollout = Rollout(id="r-1", created=0, strategy=strategy, progress=machine.progress)
        self.hearing = ReportTracker("c/a", 0)
        assert self.at(0, "abc") == "paused"

    def at(self, now: float, speakers: str, *, leaving: bool = False, **said: Any) -> str:
        """Have the given gateways report on the first step, and return the rollout state."""
        rollout, answer = self.rollout, ReportedRollout(id="r-1", step=1, **said)
        for one in speakers:
            report = GatewayReport(
                gateway=one,
                cluster="c",
                version="1",
                revision=1,
                mode="live",
                leaving=leaving,
                problems=(),
                rollouts=(answer,),
            )
            self.hearing.record(report, now)
        machine = RolloutMachine(rollout.strategy, rollout.progress, 1, now)
        self.hearing.feed_events(machine, rollout, now)
        self.rollout = rollout.model_copy(update={"progress": machine.progress})
        return machine.progress.state.value


def test_silence_counts_while_others_are_heard() -> None:
    """16.13, 16.19: silence is not counted while the leader is cut off or the state
    is unavailable.
    """
    assert [Led().at(59, "ac"), Led().at(60, "ac")] == ["paused", "rolling_back"]
    cut_off, away = Led(), Led()
    assert [cut_off.at(100, "a"), cut_off.at(101, "ac")] == ["paused", "paused"]
    away.hearing.interrupt(50)
    assert [away.at(109, "ac"), away.at(110, "ac")] == ["paused", "rolling_back"]


@pytest.mark.parametrize(("aborted", "share"), [(False, 100), (True, 0)])
def test_an_abort_ends_a_timed_pause(aborted: bool, share: int) -> None:
    """16.12, 16.14: an aborted rollout is not promoted when the pause ends (Argo Rollouts 1152)."""
    led = Led(promote_after=30)
    if aborted:
        machine = RolloutMachine(led.rollout.strategy, led.rollout.progress, 1, 10)
        machine.perform("abort", "me", "me")
        led.rollout = led.rollout.model_copy(update={"progress": machine.progress})
    for now in (30, 31):
        led.at(now, "abc", new=(200, 0))
    assert {*map(led.rollout.progress.share, NAMES)} == {share}


def test_a_dead_canary_is_not_promoted() -> None:
    """16.12: `promote_after` may be shorter than the silence timeout."""
    led = Led(promote_after=10)
    assert led.at(1, "abc", new=(200, 0)) == "paused"
    assert led.at(10, "ac") == "paused"
    assert led.at(11, "abc", new=(200, 0)) == "running"


def test_promotion_waits_for_enough_requests() -> None:
    """16.12: requests under the old rules do not count, and the wait is explained once overdue."""
    led = Led(promote_after=10, min_requests=5)
    assert led.hearing.why_not_promoted(led.rollout, 9) == ""
    assert led.at(10, "abc", old=(1000, 0)) == "paused"
    assert led.at(11, "b", new=(4, 0)) == "paused"
    assert led.hearing.why_not_promoted(led.rollout, 11).startswith("4 of the 5 requests")
    assert led.at(12, "b", new=(5, 0)) == "running"


@pytest.mark.parametrize(("then", "stays"), [("abc", True), ("ac", False)])
def test_a_handover_is_no_leaving(then: str, stays: bool) -> None:
    """16.11: only a gateway that shut down cleanly stops counting."""
    led = Led()
    led.at(1, "b", leaving=True)
    assert led.at(100, then) == "paused"
    assert ("c/b" in led.rollout.progress.members) == stays


def test_a_killed_gateway_can_be_removed() -> None:
    """16.11: a removed gateway is ignored until it returns."""
    led = Led(ack_timeout=20)
    machine = RolloutMachine(led.rollout.strategy, led.rollout.progress, 1, 20)
    with pytest.raises(ActionRejected, match="not been silent"):
        led.hearing.remove(machine, led.rollout, "c/c", 19)
    led.hearing.remove(machine, led.rollout, "c/c", 20)
    led.rollout = led.rollout.model_copy(update={"progress": machine.progress})
    for now, speakers in ((21, "ab"), (22, "abc")):
        assert led.at(now, speakers) == "paused"
        assert [*led.rollout.progress.members] == [f"c/{one}" for one in speakers]


def test_a_change_that_nobody_tries_is_not_promoted() -> None:
    """16.12: the only canary gateway has shut down."""
    led = Led(promote_after=10)
    led.at(1, "b", leaving=True, new=(200, 0))
    assert [led.at(5, "ac"), led.at(20, "ac")] == ["paused", "paused"]


def test_the_time_before_stands_for_the_old_rules() -> None:
    """16.13: history is used once no gateway runs the old rules; client errors are excluded."""
    history, step = TrafficHistory(), TrafficCounts()
    for status in (200, 500):
        step.count("shop", "host", status, 0.1)
        step.count("blog", "host", status, 0.1)
    for status, why in ((404, Reason.NO_ROUTE), (401, Reason.UNAUTHORIZED)):
        step.count("shop", "", status, 0.1, answered=False)
        step.count_error("shop", why)
    for _ in range(70):
        list(history.add(step, 0, 0))
    before = history.failure_counts({"shop"}, 60, MISROUTED)
    assert before == (240, 120)
    assert Led().at(1, "b", new=(200, 100), before=before) == "paused"
    assert Led().at(1, "b", new=(200, 100), old=(200, 0), before=before) == "rolling_back"
