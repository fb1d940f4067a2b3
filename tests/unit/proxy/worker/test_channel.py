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
    CallRequest,
    Channel,
    Publication,
    Signal,
)
from smartgw.proxy.worker.main import Worker
from tests.support.processes.servers import WAIT_TIMEOUT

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
                channel.send(CallRequest("apps", PART, sent))
                sent += 1
                await channel.wait_writable()
    return sent


async def test_slow_receiver_applies_backpressure() -> None:
    """A slow receiver blocks the sender, then gets everything in order."""
    local_socket, remote_socket = socket.socketpair()
    received: list[CallRequest] = []
    sent, all_received = 0, asyncio.Event()

    def on_message(message: CallRequest) -> None:
        received.append(message)
        if len(received) == sent:
            all_received.set()

    receiver = await connected(remote_socket, on_message)
    sender = await connected(local_socket, on_message)
    receiver.set_reading_paused(True)
    receiver.set_reading_paused(True)
    sent = await fill(sender)
    assert sent * 16_000 < HIGH_WATER + (4 << 20)
    assert received == []
    receiver.set_reading_paused(False)
    async with asyncio.timeout(WAIT_TIMEOUT):
        await all_received.wait()
    assert [message.number for message in received] == list(range(sent))
    for channel in (sender, receiver):
        channel.close()
    await asyncio.sleep(0)


async def test_busy_worker_gets_no_more_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pending work waits in the control process, where it is bounded."""
    free = asyncio.Event()
    done: list[int] = []

    async def handle(worker: Worker, message: CallRequest) -> None:
        await free.wait()
        done.append(message.number)

    monkeypatch.setattr(Worker, "_handle", handle)
    local_socket, remote_socket = socket.socketpair()
    worker = Worker(())
    running = asyncio.create_task(worker.run(remote_socket))
    sender = await connected(local_socket)
    sent = await fill(sender)
    assert worker._messages.qsize() * 16_000 < 1 << 20
    free.set()
    sender.send(Signal.STOP)
    async with asyncio.timeout(WAIT_TIMEOUT):
        await running
    assert done == list(range(sent))
    sender.close()
    await asyncio.sleep(0)


async def test_one_large_message_does_not_close_the_channel() -> None:
    """A large rollout does not kill the workers or their replacements."""
    local_socket, remote_socket = socket.socketpair()
    received = asyncio.Queue[str]()
    receiver = await connected(remote_socket, lambda message: received.put_nowait(message.name))
    sender = await connected(
        local_socket, lambda message: None, lambda: received.put_nowait("closed")
    )
    sender.send(Publication("trials", bytes(2 * MAX_UNSENT_BYTES)))
    sender.send(Publication("stats", None))
    async with asyncio.timeout(WAIT_TIMEOUT):
        assert [await received.get(), await received.get()] == ["trials", "stats"]
        receiver.set_reading_paused(True)
        for _ in range(2 * MAX_UNSENT_BYTES // 16_000):
            sender.send(Publication("apps", PART))
        assert await received.get() == "closed", "a side that does not read is still given up"
    receiver.close()
    await asyncio.sleep(0)
