"""Periodic timers share their wakeups."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_hosts.ticks import until_tick


@given(st.floats(0, 1e7))
def test_timers_that_are_set_at_different_times_expire_together(now: float) -> None:
    tick = now + until_tick(2.0, now)
    assert now < tick <= now + 2.01
    assert until_tick(1.0, tick - 0.7) == pytest.approx(0.7)
    assert until_tick(0.5, tick - 0.1) == pytest.approx(0.1)


def test_a_timer_that_expires_early_is_set_for_the_next_tick() -> None:
    assert until_tick(1.0, until_tick(1.0, 0.0) - 0.002) == pytest.approx(1.002)
