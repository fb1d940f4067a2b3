"""Tests worker restarts and stuck worker detection."""

from smartgw.control.workers.slot import (
    MAX_RESTART_SECONDS,
    SILENT_TICKS,
    STARTING_TICKS,
    RestartBackoff,
    Watchdog,
)


def test_a_worker_is_replaced_at_once() -> None:
    """A worker that dies after running normally is replaced immediately."""
    restarts = RestartBackoff()
    assert restarts.record_crash(60.0) == 0.0
    assert restarts.record_crash(60.0) == 0.0
    assert restarts.count == 2


def test_crash_loop_backs_off() -> None:
    """The backoff is capped and resets after a healthy run."""
    restarts = RestartBackoff()
    delays = [restarts.record_crash(0.1) for _ in range(9)]
    assert delays[:4] == [0.0, 0.25, 0.5, 1.0]
    assert delays[-1] == MAX_RESTART_SECONDS
    assert restarts.record_crash(60.0) == 0.0


def test_silence_is_measured_in_supervisor_ticks() -> None:
    """A paused supervisor does not blame its workers."""
    silence = Watchdog()
    assert [silence.tick() for _ in range(STARTING_TICKS)] == [False] * STARTING_TICKS
    assert silence.tick()
    silence.reset()
    assert [silence.tick() for _ in range(SILENT_TICKS)] == [False] * SILENT_TICKS
    assert silence.tick()
    silence.reset()
    assert not silence.tick()
    silence = Watchdog()
    assert [silence.tick() for _ in range(STARTING_TICKS)] == [False] * STARTING_TICKS
