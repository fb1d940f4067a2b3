"""Background jobs slow down while the event loop lags."""

import asyncio
import time
from itertools import pairwise

from smartgw.base.pacing import MAX_GAP_SECONDS, MIN_GAP_SECONDS, next_gap, turn


def test_the_gap_follows_the_lag_and_recovers_gradually() -> None:
    assert next_gap(MIN_GAP_SECONDS, lag=0.005) == MIN_GAP_SECONDS
    gap = next_gap(MIN_GAP_SECONDS, lag=0.27)
    assert gap == 1.0
    assert next_gap(gap, lag=0.0) == 0.5
    for _ in range(10):
        gap = next_gap(gap, lag=0.0)
    assert gap == MIN_GAP_SECONDS


def test_jobs_still_start_under_any_load() -> None:
    assert next_gap(MAX_GAP_SECONDS, lag=3_600) == MAX_GAP_SECONDS


async def test_jobs_that_block_the_loop_leave_most_of_the_time_to_others() -> None:
    starts = []

    async def job() -> None:
        await turn()
        starts.append(time.monotonic())
        time.sleep(0.07)  # noqa: ASYNC251 - stands for work on a slow CPU

    await asyncio.gather(*(job() for _ in range(4)))
    assert min(later - earlier for earlier, later in pairwise(starts)) > 0.15


async def test_a_canceled_job_does_not_hold_up_the_others() -> None:
    first = asyncio.create_task(turn())
    await asyncio.sleep(0)
    first.cancel()
    await asyncio.wait_for(turn(), 30)
    assert first.cancelled()
