"""Tests the worker pool and its slots without real workers."""

import asyncio
import os
import socket
from typing import Any, cast

import pytest

from smartgw.control.workers.data_plane import DataPlane
from smartgw.control.workers.launcher import ProcessLauncher
from smartgw.control.workers.slot import Feed
from smartgw.proxy.worker import topics
from smartgw.proxy.worker.channel import (
    Ack,
    CallRequest,
    FrameDecoder,
    Message,
    Publication,
    Signal,
    encode,
)
from smartgw.proxy.worker.data_plane import ProcessConfig
from smartgw.proxy.worker.drain import DrainStep
from smartgw.proxy.worker.topics import KeyedTopic, Rpc, Stage, Topic
from smartgw.settings.gateway import Settings
from smartgw_hosts.tasks import JobErrors
from tests.support.processes.servers import WAIT_TIMEOUT, alive

SETTINGS = {
    "cluster": "c1",
    "base_domains": ["smart-app.test"],
    "nats": {"servers": ["nats://127.0.0.1:1"]},
    "host_networks": ["127.0.0.0/8"],
    "processes": {"workers": 2},
    "redis": {"servers": ["valkey://127.0.0.1:1"]},
}


def pool() -> DataPlane:
    return DataPlane(
        Settings.model_validate(SETTINGS), (), ProcessConfig(), ProcessLauncher(as_json=False)
    )


class FakeChannel:
    """Records sent messages and blocks until the test releases it."""

    def __init__(self) -> None:
        self.sent: list[Message] = []
        self.free = asyncio.Event()

    def send(self, message: Message) -> None:
        self.sent.append(message)

    def notify(self, event: topics.ChannelEvent[Any], value: object) -> None:
        self.send(Publication(event.name, value))

    async def wait_writable(self) -> None:
        await self.free.wait()


def attach(worker_pool: DataPlane) -> tuple[Feed, FakeChannel]:
    """Give the first slot a new feed, as when its worker starts."""
    channel = FakeChannel()
    feed = worker_pool.slots[0].feed = Feed(cast("Any", channel), worker_pool._state.retained)
    return feed, channel


async def run_loop_iterations(count: int = 5) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def test_all_workers_must_be_ready_at_once() -> None:
    """The pool waits again for a worker that started and then died."""
    worker_pool = pool()
    first, other = (slot.serving for slot in worker_pool.slots)
    waiting = asyncio.create_task(worker_pool.wait_started())
    first.set()
    await run_loop_iterations()
    first.clear()
    other.set()
    await run_loop_iterations()
    assert not waiting.done()
    first.set()
    await asyncio.wait_for(waiting, WAIT_TIMEOUT)


async def test_a_failing_job_of_a_worker_is_a_problem_of_the_gateway() -> None:
    worker_pool = pool()
    jobs = (JobErrors("Redis connection", count=3, kind="KeyError"),)
    report = worker_pool.slots[1].report._replace(failing_jobs=jobs)
    worker_pool.slots[1]._receive(*FrameDecoder().feed(encode(report)))
    facts = [each.facts for each in worker_pool.findings() if each.type.id == "job_failing"]
    assert facts == [{"job": "Redis connection", "kind": "KeyError"}]


async def test_worker_accepts_only_after_syncing_hosts() -> None:
    """A worker resumes after its last pending update."""
    worker_pool = pool()
    worker_pool.set_complete(complete=False)
    feed, channel = attach(worker_pool)
    feed_task = asyncio.create_task(feed.run(lambda: worker_pool._state.accepting))
    await run_loop_iterations()
    feed.run_drain_step(DrainStep.RETIRE)
    worker_pool._state.run_drain_step(DrainStep.RESUME)
    feed.run_drain_step(DrainStep.RESUME)
    await run_loop_iterations()
    assert channel.sent[-1] is DrainStep.RETIRE
    channel.free.set()
    await run_loop_iterations(20)
    assert channel.sent[-2:] == [Signal.ACCEPT, DrainStep.RESUME]
    feed.run_drain_step(DrainStep.RESUME)
    assert channel.sent[-2:] == [DrainStep.RESUME, DrainStep.RESUME]
    feed_task.cancel()


async def test_a_new_worker_gets_the_current_values_in_order() -> None:
    """Keys precede the apps that require them, and all parts precede their commit."""
    table = KeyedTopic[int]("table", Stage.API_KEYS)
    worker_pool = pool()
    worker_pool.set_complete(complete=False)
    worker_pool.set_complete(complete=True)
    worker_pool.register(lambda _: None, lambda: ["shop"], changed=())
    worker_pool.publish(table, {"a": 1, "b": 2})
    worker_pool.publish(table, {"a": None, "c": 3})
    worker_pool.publish(topics.ACCESS_STALE, True)
    feed, channel = attach(worker_pool)
    channel.free.set()
    await feed._send_due()
    assert channel.sent == [
        Publication(topics.ACCESS_STALE.name, True),
        Publication("table", {"b": 2, "c": 3}),
        Publication(topics.APPS.name, {"shop": None}),
        Publication(topics.APPS_COMMITTED.name, []),
        Publication(topics.COMPLETE.name, True),
        Publication(topics.APPLIED_BARRIER.name, None),
        Ack(topics.APPLIED_BARRIER.name, 2),
    ]


async def test_a_worker_that_lags_gets_only_the_latest_value() -> None:
    """Changes do not queue up, and only the latest one has to be acknowledged."""
    number = Topic[int]("number", Stage.FIRST, acknowledged=True)
    worker_pool = pool()
    feed, channel = attach(worker_pool)
    worker_pool.slots[0].serving.set()
    worker_pool.publish(number, 1)
    sending = asyncio.create_task(feed._send_due())
    await run_loop_iterations()
    for value in range(2, 1001):
        worker_pool.publish(number, value)
    delivered = worker_pool.delivered(number)
    worker_pool.publish(topics.ACCESS_STALE, True)
    assert channel.sent == [Publication("number", 1), Publication(topics.ACCESS_STALE.name, True)]
    channel.free.set()
    await sending
    assert channel.sent[2:] == [Ack("number", 1), Publication("number", 1000), Ack("number", 1000)]
    worker_pool.slots[0]._receive(Ack("number", 1))
    assert not delivered()
    worker_pool.slots[0]._receive(Ack("number", 1000))
    assert delivered()


async def test_a_dead_worker_has_no_tunnels() -> None:
    """A dead worker has no tunnels, even if a handshake is verified after it dies."""
    left: list[str] = []
    worker_pool = pool()
    worker_pool.handlers.subscribe(topics.WORKER_EXITED, left.append)
    worker_pool.handlers.handle(Rpc[float, None]("validate"), asyncio.sleep)
    slot = worker_pool.slots[0]
    slot.replica_id = "p1"
    slot._receive(CallRequest("validate", 0, 1))
    slot._clean_up()
    await run_loop_iterations()
    assert left == ["p1", "p1"]


async def test_internal_error_leaks_no_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Any failure during worker startup closes the process and the channel."""
    pairs: list[tuple[socket.socket, socket.socket]] = []
    pids: list[int] = []
    real, real_spawn = socket.socketpair, os.posix_spawn

    def pair() -> tuple[socket.socket, socket.socket]:
        pairs.append(real())
        return pairs[-1]

    def no_process(*_: object, **__: object) -> int:
        raise OSError(11, "no process")

    def spawn(*_: object, file_actions: object) -> int:
        pids.append(real_spawn("/bin/sleep", ["sleep", "60"], {}, file_actions=file_actions))
        return pids[-1]

    async def no_channel(*_: object, **__: object) -> None:
        raise ValueError("a fault of ours")

    monkeypatch.setattr(socket, "socketpair", pair)
    slot = pool().slots[0]
    with monkeypatch.context() as patch:
        patch.setattr(os, "posix_spawn", no_process)
        with pytest.raises(OSError, match="no process"):
            await asyncio.wait_for(slot._run_process(), WAIT_TIMEOUT)
    monkeypatch.setattr(os, "posix_spawn", spawn)
    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "create_unix_connection", no_channel)
        with pytest.raises(ValueError, match="a fault of ours"):
            await asyncio.wait_for(slot._run_process(), WAIT_TIMEOUT)
    assert list(map(alive, pids)) == [False]

    async def fail(*_: object) -> None:
        await asyncio.sleep(0)
        raise KeyError("a fault of ours")

    monkeypatch.setattr(Feed, "run", fail)
    with pytest.raises(KeyError):
        await asyncio.wait_for(slot._run_process(), WAIT_TIMEOUT)
    assert list(map(alive, pids)) == [False, False]
    await run_loop_iterations()
    assert [end.fileno() for ends in pairs for end in ends] == [-1] * 6


async def test_the_table_is_filling_until_the_workers_have_the_hosts() -> None:
    """The gateway is not ready while its hosts are still on their way to a worker."""
    worker_pool = pool()
    feed, channel = attach(worker_pool)
    worker_pool.slots[0].serving.set()
    channel.free.set()
    worker_pool.publish(topics.HOSTS, {"h1": None})
    await feed._send_due()
    assert channel.sent[-1] == Ack(topics.HOSTS.name, 1)
    assert worker_pool.filling
    feed.acknowledged[topics.HOSTS.name] = 1
    assert not worker_pool.filling


async def test_the_table_is_filling_until_the_workers_know_that_it_is_complete() -> None:
    """The gateway is not ready while a worker would still answer `not_ready`."""
    worker_pool = pool()
    feed, channel = attach(worker_pool)
    slot = worker_pool.slots[0]
    slot.serving.set()
    channel.free.set()
    worker_pool.set_complete(complete=True)
    await feed._send_due()
    assert worker_pool.filling
    slot._receive(channel.sent[-1])
    assert not worker_pool.filling

    # The barriers of later changes do not count.
    worker_pool.publish(topics.APPLIED_BARRIER, None)
    assert not worker_pool.filling
