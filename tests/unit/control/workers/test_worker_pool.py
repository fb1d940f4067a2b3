"""Tests the worker pool and its slots without real processes."""

from __future__ import annotations

import asyncio
import socket
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.settings.core import Settings
from smartgw.control.workers.data_plane import WorkerPool
from smartgw.control.workers.slot import Feed
from smartgw.proxy.worker import topics
from smartgw.proxy.worker.channel import Ack, Message, Publication, Request, Signal
from smartgw.proxy.worker.data_plane import ProcessConfig
from smartgw.proxy.worker.drain import DrainStep
from smartgw.proxy.worker.topics import Call, KeyedTopic, Stage, Topic
from tests.support.servers import PATIENCE

SETTINGS = {
    "cluster": "c1",
    "base_domains": ["smart-app.test"],
    "nats": {"servers": ["nats://127.0.0.1:1"]},
    "enrollment": {"mode": "first-use"},
    "host_networks": ["127.0.0.0/8"],
    "processes": {"workers": 2},
}


def pool() -> WorkerPool:
    return WorkerPool(Settings.model_validate(SETTINGS), (), ProcessConfig())


class Channel:
    """Records sent messages and blocks until the test releases it."""

    def __init__(self) -> None:
        self.sent: list[Message] = []
        self.free = asyncio.Event()

    def send(self, message: Message) -> None:
        self.sent.append(message)

    def notify(self, event: topics.Event[Any], value: object) -> None:
        self.send(Publication(event.name, value))

    async def room(self) -> None:
        await self.free.wait()


def attach(made: WorkerPool) -> tuple[Feed, Channel]:
    """Give the first slot a new feed, as when its worker starts."""
    channel = Channel()
    feed = made.slots[0].feed = Feed(cast("Any", channel), made._state.retained)
    return feed, channel


async def turns(count: int = 5) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def test_all_must_be_there_at_one_moment() -> None:
    """11.1: the pool waits again for a worker that started and then died."""
    made = pool()
    one, other = (slot.serving for slot in made.slots)
    waiting = asyncio.create_task(made.there())
    one.set()
    await turns()
    one.clear()
    other.set()
    await turns()
    assert not waiting.done()
    one.set()
    await asyncio.wait_for(waiting, PATIENCE)


async def test_who_does_not_know_all_hosts_accepts_nobody() -> None:
    """11.1: a worker resumes after its last pending update."""
    made = pool()
    made.declare((), complete=False)
    feed, channel = attach(made)
    feeding = asyncio.create_task(feed.run(lambda: made._state.accepting))
    await turns()
    feed.order(DrainStep.RETIRE)
    made._state.order(DrainStep.RESUME)
    feed.order(DrainStep.RESUME)
    await turns()
    assert channel.sent[-1] is DrainStep.RETIRE
    channel.free.set()
    await turns(20)
    assert channel.sent[-2:] == [Signal.ACCEPT, DrainStep.RESUME]
    feed.order(DrainStep.RESUME)
    assert channel.sent[-2:] == [DrainStep.RESUME, DrainStep.RESUME]
    feeding.cancel()


async def test_a_new_worker_gets_the_current_values_in_order() -> None:
    """11.1, 16.2: keys precede the apps that require them, and all parts precede their commit."""
    table = KeyedTopic[int]("table", Stage.API_KEYS)
    made = pool()
    made.declare(("old",), complete=False)
    made.declare(("new",), complete=True)
    made.register(lambda _: None, lambda: ["shop"], changed=())
    made.publish(table, {"a": 1, "b": 2})
    made.publish(table, {"a": None, "c": 3})
    made.publish(topics.ACCESS_STALE, True)
    feed, channel = attach(made)
    channel.free.set()
    await feed._send_due()
    assert channel.sent == [
        Publication(topics.ACCESS_STALE.name, True),
        Publication("table", {"b": 2, "c": 3}),
        Publication(topics.APPS.name, {"shop": None}),
        Publication(topics.APPS_COMMITTED.name, []),
        Publication(topics.DECLARED_APPS.name, {"new": True}),
        Publication(topics.COMPLETE.name, True),
    ]


async def test_a_worker_that_lags_gets_only_the_latest_value() -> None:
    """11.1: changes do not queue up, and only the latest one has to be acknowledged."""
    number = Topic[int]("number", Stage.FIRST, acknowledged=True)
    made = pool()
    feed, channel = attach(made)
    made.slots[0].serving.set()
    made.publish(number, 1)
    sending = asyncio.create_task(feed._send_due())
    await turns()
    for value in range(2, 1001):
        made.publish(number, value)
    delivered = made.delivered(number)
    made.publish(topics.ACCESS_STALE, True)
    assert channel.sent == [Publication("number", 1), Publication(topics.ACCESS_STALE.name, True)]
    channel.free.set()
    await sending
    assert channel.sent[2:] == [Ack("number", 1), Publication("number", 1000), Ack("number", 1000)]
    made.slots[0]._receive(Ack("number", 1))
    assert not delivered()
    made.slots[0]._receive(Ack("number", 1000))
    assert delivered()


@given(st.sets(st.text(max_size=200)), st.sets(st.text(max_size=200)), st.booleans())
def test_declared_apps(before: set[str], after: set[str], complete: bool) -> None:
    """11.2: the apps that exist, and whether all are known, arrive as a change."""

    async def check() -> None:
        made = pool()
        feed, channel = attach(made)
        channel.free.set()
        for apps in (before, after):
            made.declare(apps, complete)
            await feed._send_due()
        for message in cast("list[Publication]", channel.sent):
            made.local.handlers.dispatch(message.name, message.value)
        assert made.local.routes._apps == after
        assert channel.sent[-1] == Publication(topics.COMPLETE.name, complete)

    asyncio.run(check())


async def test_a_dead_worker_has_no_tunnels() -> None:
    """13.7: this includes tunnels whose handshake was verified after the worker died."""
    left: list[str] = []
    made = pool()
    made.handlers.subscribe(topics.WORKER_EXITED, left.append)
    made.handlers.handle(Call[float, None]("judge"), asyncio.sleep)
    slot = made.slots[0]
    slot.place_id = "p1"
    slot._receive(Request("judge", 0, 1))
    slot._clean_up()
    await turns()
    assert left == ["p1", "p1"]


class Process:
    """A process that lives until it is killed."""

    pid = 4242

    def __init__(self) -> None:
        self.returncode: int | None = None
        self.ended = asyncio.Event()

    def kill(self) -> None:
        self.returncode = -9
        self.ended.set()

    async def wait(self) -> int:
        await self.ended.wait()
        assert self.returncode is not None
        return self.returncode


async def test_an_error_of_ours_leaves_no_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Any failure during worker startup closes the process and the channel."""
    made: list[Process] = []
    pairs: list[tuple[socket.socket, socket.socket]] = []
    real = socket.socketpair

    def pair() -> tuple[socket.socket, socket.socket]:
        pairs.append(real())
        return pairs[-1]

    async def no_process(*_: object, **__: object) -> Process:
        raise OSError(11, "no process")

    async def make(*_: object, **__: object) -> Process:
        made.append(Process())
        return made[-1]

    async def no_channel(*_: object, **__: object) -> None:
        raise ValueError("a fault of ours")

    monkeypatch.setattr(socket, "socketpair", pair)
    slot = pool().slots[0]
    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "create_subprocess_exec", no_process)
        with pytest.raises(OSError, match="no process"):
            await asyncio.wait_for(slot._run_process(), PATIENCE)
    monkeypatch.setattr(asyncio, "create_subprocess_exec", make)
    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "create_unix_connection", no_channel)
        with pytest.raises(ValueError, match="a fault of ours"):
            await asyncio.wait_for(slot._run_process(), PATIENCE)
    assert [one.returncode for one in made] == [-9]

    async def fails(*_: object) -> None:
        await asyncio.sleep(0)
        raise KeyError("a fault of ours")

    monkeypatch.setattr(Feed, "run", fails)
    with pytest.raises(KeyError):
        await asyncio.wait_for(slot._run_process(), PATIENCE)
    assert [one.returncode for one in made] == [-9, -9]
    await turns()
    assert [end.fileno() for ends in pairs for end in ends] == [-1] * 6
