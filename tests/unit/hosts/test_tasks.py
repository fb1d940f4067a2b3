"""Tests canceling background tasks."""

import asyncio

import pytest

from smartgw_hosts.tasks import cancel_and_wait, wait_at_most


@pytest.mark.parametrize("iterations", range(4))
async def test_a_task_ends_that_is_woken_at_the_same_time(iterations: int) -> None:
    """13.11: a host stops even if its gateway has just closed a tunnel."""
    event = asyncio.Event()

    async def keep() -> None:
        await wait_at_most(event, 60)
        for _ in range(10):
            await asyncio.sleep(0)

    task = asyncio.create_task(keep())
    await asyncio.sleep(0)
    event.set()
    for _ in range(iterations):
        await asyncio.sleep(0)
    await cancel_and_wait(task)
    assert task.cancelled()
