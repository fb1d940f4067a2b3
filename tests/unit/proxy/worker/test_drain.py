"""Table-driven and property tests of the drain phases."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.proxy.worker.drain import Drain, DrainStep
from smartgw.settings.sections.processes import ProcessesConfig
from smartgw.telemetry.readiness import Phase

DEFAULTS = ProcessesConfig()


@pytest.mark.parametrize("final", [False, True])
def test_a_held_drain_keeps_serving_until_it_is_released(final: bool) -> None:
    drain = Drain(DEFAULTS)
    assert drain.begin(0.0, hold=True) == [DrainStep.RETIRE]
    assert (drain.tick(20.0, 1, keep_accepting=True), drain.is_diverted) == ([], False)
    assert (drain.tick(30.0, 1), drain.is_diverted) == ([], True)
    assert drain.phase is Phase.UNREADY
    assert DrainStep.STOP in drain.begin(31.0, final=final)


def test_the_order_of_sigterm() -> None:
    """SIGTERM fails readiness, waits 10 s, then gives requests and streams 5 s."""
    drain = Drain(DEFAULTS)
    assert drain.begin(100.0, final=True) == [DrainStep.RETIRE]
    assert drain.phase is Phase.UNREADY
    assert drain.tick(109.9, 5) == []
    assert drain.tick(110.0, 5) == [DrainStep.STOP, DrainStep.RELEASE]
    assert drain.tick(113.9, 5) == []
    assert drain.tick(114.0, 5) == [DrainStep.CLOSE_IDLE]
    assert drain.tick(114.9, 1) == []
    assert drain.tick(115.0, 1) == [DrainStep.ABORT_ALL]
    assert drain.tick(500.0, 0) == []
    assert drain.phase.value == "drained"


@pytest.mark.parametrize("replaced", [True, False], ids=["handover", "operator"])
@pytest.mark.parametrize("stopped", [True, False])
def test_a_drain_is_long_until_a_restart_waits_for_it(replaced: bool, stopped: bool) -> None:
    drain = Drain(DEFAULTS)
    drain.begin(0.0, wait=False, final=replaced, replaced=replaced)
    assert drain.tick(4.0, 1) == [DrainStep.CLOSE_IDLE]
    assert drain.tick(299.9, 1) == []
    steps = drain.begin(299.9, final=True) if stopped else drain.tick(300.0, 1)
    assert DrainStep.ABORT_ALL in steps


@pytest.mark.parametrize("substitute_stops", [False, True])
def test_only_streams_end_early_while_another_gateway_is_ready(substitute_stops: bool) -> None:
    drain = Drain(DEFAULTS)
    drain.begin(0.0, wait=False, final=True, has_substitute=True)
    steps = [drain.tick(now, 1, has_substitute=True) for now in (4.0, 5.0, 9.9, 10.0)]
    streams = [DrainStep.ABORT_STREAMS]
    assert steps == [[DrainStep.CLOSE_IDLE], streams, [], streams]
    last = drain.tick(10.1, 1) if substitute_stops else drain.tick(300.0, 1, has_substitute=True)
    assert last == [DrainStep.ABORT_ALL]


def test_stopping_a_replaced_process_ends_only_its_streams() -> None:
    drain = Drain(DEFAULTS)
    drain.begin(0.0, wait=False, final=True, replaced=True)
    assert drain.tick(4.0, 1, has_substitute=True) == [DrainStep.CLOSE_IDLE]
    assert drain.tick(19.0, 1, has_substitute=True) == []
    assert drain.begin(20.0, final=True, has_substitute=True) == [DrainStep.ABORT_STREAMS]


def test_the_wait_lasts_while_clients_are_expected() -> None:
    """A gateway that is still in DNS keeps accepting, unless the wait is skipped."""
    drain = Drain(ProcessesConfig(shutdown_delay=0))
    assert drain.begin(0.0, keep_accepting=True) == [DrainStep.RETIRE]
    assert drain.tick(20.0, 0, keep_accepting=True) == []
    assert drain.tick(21.0, 0) == [DrainStep.STOP]
    assert DrainStep.STOP in Drain(DEFAULTS).begin(0.0, wait=False, keep_accepting=True)


def test_streams_never_have_less_than_requests() -> None:
    """With `stream_drain_timeout = 0`, streams end together with requests."""
    drain = Drain(ProcessesConfig(stream_drain_timeout=0))
    drain.begin(0.0, wait=False)
    assert drain.tick(4.9, 1) == [DrainStep.CLOSE_IDLE]
    assert drain.tick(5.0, 1) == [DrainStep.ABORT_ALL]


def test_drain_ends_with_the_last_connection() -> None:
    """Drain ends with the last connection."""
    drain = Drain(ProcessesConfig(shutdown_delay=0))
    assert drain.begin(0.0) == [DrainStep.RETIRE, DrainStep.STOP]
    assert drain.tick(0.1, 0) == []
    assert drain.phase.value == "draining", "a connection may be taken and not yet counted"
    assert drain.tick(0.2, 0) == []
    assert drain.phase.value == "drained"


@pytest.mark.parametrize("at", [0.0, 5.0, 10.0, 29.0, 31.0, 311.0])
def test_a_drain_can_be_undone(at: float) -> None:
    """`drain` does not exit the process, so it can be canceled in any phase."""
    drain = Drain(DEFAULTS)
    drain.begin(0.0)
    for now in (10.0, 28.0, 30.0, 310.0):
        if now <= at:
            drain.tick(now, 1)
    assert drain.undo() == [DrainStep.RESUME]
    assert drain.phase is Phase.SERVING
    assert drain.undo() == []


def test_shutdown_cannot_be_undone() -> None:
    """A drain caused by a shutdown or handover is final."""
    drain = Drain(DEFAULTS)
    drain.begin(0.0, final=True)
    assert drain.undo() == []
    assert drain.phase is Phase.UNREADY


def test_a_drain_becomes_final() -> None:
    """SIGTERM makes an already drained gateway release its sockets and exit."""
    drain = Drain(ProcessesConfig(shutdown_delay=0))
    drain.begin(0.0)
    assert drain.begin(1.0, final=True) == [DrainStep.RELEASE]
    assert drain.begin(2.0, final=True) == []


def test_the_wait_is_cut_short() -> None:
    """Once the next generation serves, the old one stops accepting at once."""
    drain = Drain(DEFAULTS)
    drain.begin(0.0, final=True)
    assert drain.begin(1.0, wait=False, final=True) == [DrainStep.STOP, DrainStep.RELEASE]


@given(
    st.lists(
        st.tuples(
            st.sampled_from(["begin", "final", "now", "undo", "tick"]),
            st.floats(0.0, 20.0),
            st.integers(0, 2),
        ),
        max_size=30,
    )
)
def test_any_order_of_calls(calls: list[tuple[str, float, int]]) -> None:
    """No connection is closed before its timeout, and a final drain always completes."""
    drain = Drain(DEFAULTS)
    now, stopped, released = 0.0, 0.0, False
    for call, seconds, connections in calls:
        now += seconds
        before = drain.phase
        match call:
            case "begin":
                steps = drain.begin(now)
            case "final":
                steps = drain.begin(now, final=True)
            case "now":
                steps = drain.begin(now, wait=False)
            case "undo":
                steps = drain.undo()
            case _:
                steps = drain.tick(now, connections)
        stopped = now if DrainStep.STOP in steps else stopped
        released = released or DrainStep.RELEASE in steps
        if DrainStep.ABORT_ALL in steps:
            assert now >= stopped + (5.0 if drain.final else 300.0)
        if DrainStep.RESUME in steps:
            assert before is not Phase.SERVING
            assert not released
    drain.begin(now, final=True)
    for _ in range(400):
        now += 1.0
        drain.tick(now, 1)
    assert drain.phase is Phase.DRAINED
