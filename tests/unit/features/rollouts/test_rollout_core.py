"""Tests rollout decisions without running a gateway."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.control.health.heartbeat import GatewayReport, ReportedRollout
from smartgw.features.rollouts.machine import ActionRejected, RolloutMachine, initial_progress
from smartgw.features.rollouts.records import Rollout
from smartgw.features.rollouts.reports import ReportTracker
from smartgw.features.rollouts.strategy import Strategy
from smartgw.state.kinds import decode, encode, key_of
from tests.support.cases.rollouts import ANSWERS, ROLLOUT_ACTIONS, apply_event

NAMES = ["c/a", "c/b", "c/c"]


@given(
    st.sampled_from(["immediate", "staged", "canary"]),
    st.integers(0, 2),
    st.lists(
        st.tuples(
            st.sampled_from([*ROLLOUT_ACTIONS, *ANSWERS, "ack", "ack"]), st.sampled_from(NAMES)
        )
    ),
)
def test_any_order_of_events(name: Any, max_failures: int, events: list[tuple[str, str]]) -> None:
    """Final states are final, shares change only between steps, and completion covers
    all.
    """
    strategy = Strategy(strategy=name, max_failures=max_failures)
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
    strategy, names = Strategy(strategy="staged"), [f"eu/gw-{n**7:x}" for n in range(1000)]
    progress = initial_progress("r-1", strategy, names, 1, 0)
    piece = Rollout(id="r-1", created=0, strategy=strategy, progress=progress).piece()
    assert decode(key_of(piece), encode(piece)) == piece


class LedRollout:
    """A rollout led by `a` and paused at second 0, with the new rules active on `b`."""

    def __init__(self, **settings: object) -> None:
        strategy = Strategy.model_validate({"waves": [{"gateways": ["c/b"]}], **settings})
        machine = RolloutMachine(strategy, initial_progress("r-1", strategy, NAMES, 1, 0), 1, 0)
        machine.perform("start", "me", "me")
        self.rollout = Rollout(id="r-1", created=0, strategy=strategy, progress=machine.progress)
        self.reports_heard = ReportTracker("c/a", 0, lambda _: True)
        assert self.report_at(0, "abc") == "paused"

    def report_at(self, now: float, reporters: str, *, leaving: bool = False, **fields: Any) -> str:
        """Have the given gateways report on the first step, and return the rollout state."""
        rollout, answer = self.rollout, ReportedRollout(id="r-1", step=1, **fields)
        for name in reporters:
            report = GatewayReport(
                gateway=name,
                cluster="c",
                version="1",
                revision=1,
                mode="live",
                leaving=leaving,
                problems=(),
                rollouts=(answer,),
            )
            self.reports_heard.record(report, now)
        machine = RolloutMachine(rollout.strategy, rollout.progress, 1, now)
        self.reports_heard.feed_events(machine, rollout, now)
        self.rollout = rollout.model_copy(update={"progress": machine.progress})
        return machine.progress.state.value


def test_silence_counts_only_while_other_gateways_report() -> None:
    """Silence is not counted while the leader is cut off or the state
    is unavailable.
    """
    assert [LedRollout().report_at(59, "ac"), LedRollout().report_at(60, "ac")] == [
        "paused",
        "rolling_back",
    ]
    cut_off, disconnected = LedRollout(), LedRollout()
    assert [cut_off.report_at(100, "a"), cut_off.report_at(101, "ac")] == ["paused", "paused"]
    disconnected.reports_heard.interrupt(50)
    assert [disconnected.report_at(109, "ac"), disconnected.report_at(110, "ac")] == [
        "paused",
        "rolling_back",
    ]


@pytest.mark.parametrize(("aborted", "share"), [(False, 100), (True, 0)])
def test_an_abort_ends_a_timed_pause(aborted: bool, share: int) -> None:
    """An aborted rollout is not promoted when the pause ends (Argo Rollouts 1152)."""
    leader = LedRollout(promote_after=30)
    if aborted:
        machine = RolloutMachine(leader.rollout.strategy, leader.rollout.progress, 1, 10)
        machine.perform("abort", "me", "me")
        leader.rollout = leader.rollout.model_copy(update={"progress": machine.progress})
    for now in (30, 31):
        leader.report_at(now, "abc", new=(200, 0))
    assert {*map(leader.rollout.progress.share, NAMES)} == {share}


def test_a_dead_canary_is_not_promoted() -> None:
    """A dead canary is not promoted, even if `promote_after` elapses before it times out."""
    leader = LedRollout(promote_after=10)
    assert leader.report_at(1, "abc", new=(200, 0)) == "paused"
    assert leader.report_at(10, "ac") == "paused"
    assert leader.report_at(11, "abc", new=(200, 0)) == "running"


def test_promotion_waits_for_enough_requests() -> None:
    """Requests under the old rules do not count, and the wait is explained once overdue."""
    leader = LedRollout(promote_after=10, min_requests=5)
    assert leader.reports_heard.why_not_promoted(leader.rollout, 9) == ""
    assert leader.report_at(10, "abc", old=(1000, 0)) == "paused"
    assert leader.report_at(11, "b", new=(4, 0)) == "paused"
    assert leader.reports_heard.why_not_promoted(leader.rollout, 11).startswith(
        "4 of the 5 requests"
    )
    assert leader.report_at(12, "b", new=(5, 0)) == "running"


@pytest.mark.parametrize(("next_event", "stays"), [("abc", True), ("ac", False)])
def test_handover_is_not_a_departure(next_event: str, stays: bool) -> None:
    """Only a gateway that shut down cleanly stops counting."""
    leader = LedRollout()
    leader.report_at(1, "b", leaving=True)
    assert leader.report_at(100, next_event) == "paused"
    assert ("c/b" in leader.rollout.progress.members) == stays


def test_a_killed_gateway_can_be_removed() -> None:
    """A removed gateway is ignored until it returns."""
    leader = LedRollout(ack_timeout=20)
    machine = RolloutMachine(leader.rollout.strategy, leader.rollout.progress, 1, 20)
    with pytest.raises(ActionRejected, match="not been silent"):
        leader.reports_heard.remove(machine, leader.rollout, "c/c", 19)
    leader.reports_heard.remove(machine, leader.rollout, "c/c", 20)
    leader.rollout = leader.rollout.model_copy(update={"progress": machine.progress})
    for now, reporters in ((21, "ab"), (22, "abc")):
        assert leader.report_at(now, reporters) == "paused"
        assert [*leader.rollout.progress.members] == [f"c/{name}" for name in reporters]


def test_untested_change_is_not_promoted() -> None:
    """A change is not promoted if the only canary gateway has shut down."""
    leader = LedRollout(promote_after=10)
    leader.report_at(1, "b", leaving=True, new=(200, 0))
    assert [leader.report_at(5, "ac"), leader.report_at(20, "ac")] == ["paused", "paused"]


def test_history_is_the_baseline_for_the_old_rules() -> None:
    """History is used once no gateway runs the old rules."""
    before = (240, 120)
    assert LedRollout().report_at(1, "b", new=(200, 100), before=before) == "paused"
    assert (
        LedRollout().report_at(1, "b", new=(200, 100), old=(200, 0), before=before)
        == "rolling_back"
    )
