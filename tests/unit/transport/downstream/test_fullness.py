"""Why a process is full."""

import pytest

from smartgw.transport.downstream.fullness import FullCause, Fullness, FullnessWatch
from smartgw.transport.downstream.memory_levels import MemoryPressure

LIMIT = 1_000


def fill(watch: FullnessWatch, now: float = 100.0) -> None:
    watch.record_usage(930, LIMIT, now, is_refusing=True)


@pytest.mark.parametrize(
    ("is_state_loaded", "used", "later_entries", "cause"),
    [
        (True, 800, 0, FullCause.UNKNOWN),
        (True, 400, 100, FullCause.UNKNOWN),  # filled while a few hosts were being discovered
        (True, 400, 101, FullCause.CONFIGURATION),
        (True, 801, 0, FullCause.CONFIGURATION),
        (False, 400, 0, FullCause.CONFIGURATION),
    ],
)
def test_a_restart_helps_only_a_process_that_had_room_with_its_table(
    is_state_loaded: bool, used: int, later_entries: int, cause: FullCause
) -> None:
    watch = FullnessWatch(0.0)
    watch.record_table(0, 0.0, is_state_loaded=is_state_loaded)
    watch.record_usage(used, LIMIT, 0.0, is_refusing=False)
    watch.record_table(later_entries, 1.0, is_state_loaded=True)
    fill(watch)
    assert watch.fullness(held=0, now=105.0) == Fullness(cause, 5.0, 930, LIMIT)


@pytest.mark.parametrize(
    ("arrival", "used", "cause"),
    [
        (90.0, 850, FullCause.CONFIGURATION),
        (90.0, 700, FullCause.UNKNOWN),  # they fit, so something else has filled the process
        (900.0, 850, FullCause.UNKNOWN),
    ],
)
def test_tunnels_that_return_after_a_restart_count_as_configuration(
    arrival: float, used: int, cause: FullCause
) -> None:
    watch = FullnessWatch(0.0)
    watch.record_table(2_000, 0.0, is_state_loaded=True)
    watch.record_usage(400, LIMIT, 0.0, is_refusing=False)
    watch.record_tunnels(2_000, arrival)
    watch.record_usage(used, LIMIT, arrival, is_refusing=False)
    fill(watch, now=1_000.0)
    assert watch.fullness(held=0, now=1_005.0).cause is cause


def test_the_wait_starts_again_when_a_crowd_leaves_or_the_refusal_ends() -> None:
    watch = FullnessWatch(0.0)
    watch.record_table(0, 0.0, is_state_loaded=True)
    watch.record_usage(400, LIMIT, 0.0, is_refusing=False)
    fill(watch)
    assert watch.fullness(held=250, now=160.0)[:2] == (FullCause.CONNECTIONS, 60.0)
    assert watch.fullness(held=249, now=161.0)[:2] == (FullCause.UNKNOWN, 1.0)
    watch.record_usage(700, LIMIT, 170.0, is_refusing=False)
    fill(watch, now=180.0)
    assert watch.fullness(held=0, now=182.0).seconds == 2.0


def test_a_process_that_idles_above_80_percent_serves_again_after_a_burst() -> None:
    pressure = MemoryPressure(LIMIT)
    refusing = [pressure.update(used, has_had_room=False) for used in (850, 910, 850)]
    assert refusing == [False, True, False]
