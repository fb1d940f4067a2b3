"""Tests canceling background tasks."""

import asyncio

import pytest

from smartgw_hosts.tasks import cancel_and_wait, wait_at_most


@pytest.mark.parametrize("iterations", range(4))
async def test_task_is_canceled_even_when_woken_simultaneously(iterations: int) -> None:
    """A host stops even if its gateway has just closed a tunnel."""
    event = asyncio.Event()

    async def run_forever() -> None:
        await wait_at_most(event, 60)
        for _ in range(10):
            await asyncio.sleep(0)

    task = asyncio.create_task(run_forever())
    await asyncio.sleep(0)
    event.set()
    for _ in range(iterations):
        await asyncio.sleep(0)
    await cancel_and_wait(task)
    assert task.cancelled()
