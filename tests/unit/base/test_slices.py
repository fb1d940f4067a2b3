"""Long work lets other tasks run."""

import asyncio

from smartgw.base.slices import Backlog, sliced


async def test_other_tasks_run_between_slices():
    seen: list[object] = []
    asyncio.get_running_loop().call_soon(seen.append, "other")
    async for item in sliced(range(2), seconds=0):
        seen += [item]
    assert seen == [0, "other", 1]


async def test_each_queued_call_is_made_once():
    done, calls = asyncio.Event(), []
    backlog = Backlog(done.set, delay=0.0)
    keys = [str(number) for number in range(50_000)]
    backlog.add(calls.append, keys)
    backlog.add(calls.append, keys[:10])
    await done.wait()
    assert sorted(calls) == sorted(keys)
