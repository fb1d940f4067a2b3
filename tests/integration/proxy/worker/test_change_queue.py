"""The order in which a data plane applies the changes of several tenants."""

import asyncio
import threading
from collections import Counter
from collections.abc import AsyncIterator
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import pytest

from smartgw.base.encryption import Encryptor
from smartgw.features.apps.queries import changed_apps, routing_update
from smartgw.features.apps.records import PLATFORM, RulesHead, register
from smartgw.proxy.app_rules import with_compiled_rules
from smartgw.proxy.worker import change_queue
from smartgw.proxy.worker.channel import Ack, Channel, Message, Publication
from smartgw.proxy.worker.main import Worker
from smartgw.proxy.worker.topics import APPLIED_BARRIER, APPS, APPS_COMMITTED
from smartgw.routing.table import AppUpdate
from smartgw.state.kinds import Record
from tests.support.in_process.local_plane import (
    LocalPlane,
    app_with_rules,
    local_plane,
    static_response_rules,
    until,
)
from tests.support.processes.servers import WAIT_TIMEOUT


class Compiler:
    """Counts compilations by app. Each one that runs in a thread waits for a permit."""

    def __init__(self) -> None:
        self.started: Counter[str] = Counter()
        self.permits = threading.Semaphore(0)

    def __call__(self, update: AppUpdate, encryptor: Encryptor | None) -> AppUpdate:
        self.started[update.app_id] += 1
        if threading.current_thread() is not threading.main_thread():
            assert self.permits.acquire(timeout=WAIT_TIMEOUT)
        return with_compiled_rules(update, encryptor)

    def unblock(self) -> None:
        self.permits.release(1_000)


@pytest.fixture
async def compiler(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Compiler]:
    fake_compiler = Compiler()
    monkeypatch.setattr(change_queue, "with_compiled_rules", fake_compiler)
    yield fake_compiler
    fake_compiler.unblock()


@pytest.fixture
async def gateway(compiler: Compiler, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LocalPlane]:
    async with local_plane(monkeypatch) as fake_compiler:
        await fake_compiler.apply(
            short_rules_app("noisy", "noisy", "old"), short_rules_app("quiet", "quiet", "old")
        )
        compiler.started.clear()
        yield fake_compiler


def short_rules_app(app_id: str, tenant: str, text: str, **app: Any) -> list[Record]:
    return app_with_rules(app_id, tenant, static_response_rules(text), **app)


def long_rules_app(app_id: str, tenant: str, text: str, **app: Any) -> list[Record]:
    """Return an app whose rules are long enough to be compiled in a thread."""
    padding = {"headers": {"request": {"add": {"a": "x" * 5_000, "b": "x" * 5_000}}}}
    rules = {"plugins": [padding, *static_response_rules(text)["plugins"]]}
    return app_with_rules(app_id, tenant, rules, **app)


async def wait_for_response(gateway: LocalPlane, app_id: str, text: str) -> None:
    """Wait until an app's response contains a text."""
    async with asyncio.timeout(WAIT_TIMEOUT):
        while text not in (await gateway.get(app_id)).body:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_a_tenants_backlog_does_not_hold_up_another_tenant(gateway: LocalPlane) -> None:
    gateway.write(
        long_rules_app("noisy", "noisy", "new"), short_rules_app("quiet", "quiet", "same burst")
    )
    await wait_for_response(gateway, "quiet", "same burst")
    gateway.write(long_rules_app("noisy", "noisy", "newer"))
    gateway.write(short_rules_app("quiet", "quiet", "later"))
    await wait_for_response(gateway, "quiet", "later")
    assert await gateway.get("noisy") == (200, "old")
    assert gateway.plane.loaded


async def test_tenants_take_turns_with_long_rules(gateway: LocalPlane, compiler: Compiler) -> None:
    gateway.write(*(long_rules_app(f"noisy-{n}", "noisy", "new") for n in range(10)))
    await until(lambda: compiler.started)
    gateway.write(long_rules_app("quiet", "quiet", "new"))
    await asyncio.sleep(0.05)
    compiler.permits.release(3)
    await wait_for_response(gateway, "quiet", "new")


async def test_a_generation_is_published_although_writes_keep_coming(
    gateway: LocalPlane, compiler: Compiler
) -> None:
    gateway.write(long_rules_app("noisy", "noisy", "first"))
    first = asyncio.create_task(gateway.plane.wait_applied())
    await until(lambda: compiler.started)
    for number in range(20):
        gateway.write(long_rules_app("noisy", "noisy", f"write {number}"))
    await until(lambda: gateway.plane.settled)
    assert not first.done()
    compiler.permits.release()
    await until(first.done)
    assert await gateway.get("noisy") == (200, "first")
    compiler.unblock()
    await gateway.apply()
    assert await gateway.get("noisy") == (200, "write 19")
    assert compiler.started == {"noisy": 2}


async def test_unchanged_rules_are_not_compiled_again(
    gateway: LocalPlane, compiler: Compiler
) -> None:
    compiler.permits.release()
    await gateway.apply(long_rules_app("noisy", "noisy", "new"))
    for limit in (100, 101):
        await gateway.apply([register(app_id="noisy", tenant="noisy", limit=limit)])
        vhost = gateway.plane.worker.routes.snapshot.app("noisy")
        assert vhost is not None
        assert vhost.config.limit == limit
    assert await gateway.get("noisy") == (200, "new")
    assert compiler.started == {"noisy": 1}


async def test_a_suspension_overtakes_the_apps_own_backlog(
    gateway: LocalPlane, compiler: Compiler
) -> None:
    gateway.write(long_rules_app("noisy", "noisy", "first"))
    first = asyncio.create_task(gateway.plane.wait_applied())
    await until(lambda: compiler.started)
    gateway.write(long_rules_app("noisy", "noisy", "second", state="suspended"))
    await wait_for_response(gateway, "noisy", "app_suspended")
    # The earlier change, in which the app is active, does not undo it.
    compiler.permits.release()
    await until(first.done)
    assert (await gateway.get("noisy")).status == 503
    compiler.unblock()
    await gateway.apply([register(app_id="noisy", tenant="noisy")])
    assert await gateway.get("noisy") == (200, "second")


@pytest.mark.parametrize("cause", ["one change", "a name", "the platform's plugins"])
async def test_changes_that_depend_on_each_other_wait(
    gateway: LocalPlane, compiler: Compiler, cause: str
) -> None:
    if cause == "one change":
        gateway.write(
            long_rules_app("noisy", "noisy", "new") + short_rules_app("quiet", "quiet", "new")
        )
    elif cause == "a name":
        gateway.write(long_rules_app("noisy", "noisy", "new", label="wanted"))
        await until(lambda: compiler.started)
        gateway.write(long_rules_app("noisy", "noisy", "new"))
        gateway.write(short_rules_app("quiet", "quiet", "new", label="wanted"))
    else:
        gateway.write(long_rules_app("noisy", "noisy", "new"))
        gateway.write([RulesHead(PLATFORM, b"{}")])
        gateway.write(short_rules_app("quiet", "quiet", "new"))
    await asyncio.sleep(0.1)
    assert await gateway.get("quiet") == (200, "old")
    compiler.unblock()
    await gateway.apply()
    assert await gateway.get("wanted" if cause == "a name" else "quiet") == (200, "new")
    assert await gateway.get("noisy") == (200, "new")


async def test_a_worker_keeps_handling_messages_during_a_backlog(
    gateway: LocalPlane, compiler: Compiler
) -> None:
    sent: list[Message] = []
    worker = Worker(())
    worker._plane = gateway.plane.worker
    worker._channel = cast("Channel", SimpleNamespace(send=sent.append))

    async def send(change: list[Record]) -> None:
        diff = gateway.store(change)
        for part in APPS.split(changed_apps(diff), partial(routing_update, gateway.state)):
            await worker._handle(Publication(APPS.name, part))
        await worker._handle(Publication(APPS_COMMITTED.name, ()))

    await send(long_rules_app("noisy", "noisy", "new"))
    await worker._handle(Ack(APPLIED_BARRIER.name, 1))
    await send(short_rules_app("quiet", "quiet", "new"))
    await send([register(app_id="noisy", tenant="noisy", state="suspended")])
    await wait_for_response(gateway, "quiet", "new")
    await wait_for_response(gateway, "noisy", "app_suspended")
    assert not sent
    compiler.unblock()
    await until(lambda: sent)
    assert sent == [Ack(APPLIED_BARRIER.name, 1)]
