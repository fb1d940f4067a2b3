"""Tests backpressure on the channel between the control process and a worker."""

import asyncio
import contextlib
import socket
from collections.abc import Callable
from typing import Any

import pytest

from smartgw.proxy.worker.channel import (
    HIGH_WATER,
    MAX_UNSENT_BYTES,
    Channel,
    Publication,
    Request,
    Signal,
)
from smartgw.proxy.worker.main import Worker
from tests.support.servers import PATIENCE

PART = "x" * 16_000


async def connected(
    end: socket.socket,
    receive: Callable[[Any], None] = lambda _: None,
    closed: Callable[[], None] = lambda: None,
) -> Channel:
    channel = Channel(receive, closed)
    await channel.connect(end)
    return channel


async def fill(channel: Channel) -> int:
    """Send until the channel blocks for a second or 160 MB is sent. Return the message count."""
    sent = 0
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(1):
            while sent < 10_000:
                channel.send(Request("apps", PART, sent))
                sent += 1
                await channel.wait_writable()
    return sent


async def test_a_side_that_is_behind_leaves_no_room() -> None:
    """11.1: a slow receiver blocks the sender, then gets everything in order."""
    ours, theirs = socket.socketpair()
    got: list[Request] = []
    sent, all_there = 0, asyncio.Event()

    def take(message: Request) -> None:
        got.append(message)
        if len(got) == sent:
            all_there.set()

    there = await connected(theirs, take)
    here = await connected(ours, take)
    there.set_reading_paused(True)
    there.set_reading_paused(True)
    sent = await fill(here)
    assert sent * 16_000 < HIGH_WATER + (4 << 20)
    assert got == []
    there.set_reading_paused(False)
    async with asyncio.timeout(PATIENCE):
        await all_there.wait()
    assert [message.number for message in got] == list(range(sent))
    for channel in (here, there):
        channel.close()
    await asyncio.sleep(0)


async def test_a_worker_that_is_busy_is_sent_no_more(monkeypatch: pytest.MonkeyPatch) -> None:
    """11.1: pending work waits in the control process, where it is bounded."""
    free = asyncio.Event()
    done: list[int] = []

    async def handle(worker: Worker, message: Request) -> None:
        await free.wait()
        done.append(message.number)

    monkeypatch.setattr(Worker, "_handle", handle)
    ours, theirs = socket.socketpair()
    worker = Worker(())
    running = asyncio.create_task(worker.run(theirs))
    here = await connected(ours)
    sent = await fill(here)
    assert worker._messages.qsize() * 16_000 < 1 << 20
    free.set()
    here.send(Signal.STOP)
    async with asyncio.timeout(PATIENCE):
        await running
    assert done == list(range(sent))
    here.close()
    await asyncio.sleep(0)


async def test_one_large_message_does_not_close_the_channel() -> None:
    """A large rollout would otherwise kill every worker, and each replacement as it starts."""
    ours, theirs = socket.socketpair()
    received = asyncio.Queue[str]()
    there = await connected(theirs, lambda message: received.put_nowait(message.name))
    here = await connected(ours, lambda message: None, lambda: received.put_nowait("closed"))
    here.send(Publication("trials", bytes(2 * MAX_UNSENT_BYTES)))
    here.send(Publication("stats", None))
    async with asyncio.timeout(PATIENCE):
        assert [await received.get(), await received.get()] == ["trials", "stats"]
        there.set_reading_paused(True)
        for _ in range(2 * MAX_UNSENT_BYTES // 16_000):
            here.send(Publication("apps", PART))
        assert await received.get() == "closed", "a side that does not read is still given up"
    there.close()
    await asyncio.sleep(0)
