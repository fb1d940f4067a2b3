"""Periodic timers share their wakeups."""

import asyncio
import errno
import logging

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_hosts.ticks import repeat, until_tick


@given(st.floats(0, 1e7))
def test_timers_that_are_set_at_different_times_expire_together(now: float) -> None:
    tick = now + until_tick(2.0, now)
    assert now < tick <= now + 2.01
    assert until_tick(1.0, tick - 0.7) == pytest.approx(0.7)
    assert until_tick(0.5, tick - 0.1) == pytest.approx(0.1)


def test_a_timer_that_expires_early_is_set_for_the_next_tick() -> None:
    assert until_tick(1.0, until_tick(1.0, 0.0) - 0.002) == pytest.approx(1.002)


async def test_running_out_of_descriptors_is_logged_once_without_a_traceback(caplog):
    errors = [OSError(errno.EMFILE, "Too many open files")] * 3

    async def work():
        raise errors.pop() if errors else asyncio.CancelledError

    with pytest.raises(asyncio.CancelledError):
        await repeat(work, 0.001, logging.getLogger("test"), "the check failed")
    assert [(each.levelname, each.exc_info) for each in caplog.records] == [("ERROR", None)]
