"""When the agent stops and starts containers."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from smartgw_hosts.containers import sleep
from smartgw_hosts.containers.model import Container
from smartgw_hosts.containers.sleep import EngineError, Sleeper


def box(name: str, app: str = "shop", *, asleep: bool = False, asks: bool = True) -> Container:
    return Container(name, app, ("", 0), name, engine_id=name if asks else "", asleep=asleep)


class Machine:
    """An engine whose stops end when the test lets them."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.calls: list[str] = []
        self.containers: list[Container] = []
        self.error = ""
        self.may_stop = asyncio.Event()
        self.may_stop.set()
        self.sleeper = Sleeper(self, file)

    def has(self, *containers: Container) -> list[str]:
        self.containers = list(containers)
        return [each.name for each in self.sleeper.select(containers)]

    async def start(self, engine_id: str) -> None:
        self.calls.append(f"start {engine_id}")
        self._set(engine_id, asleep=False)

    async def stop(self, engine_id: str) -> None:
        assert engine_id in self.sleeper.withdrawn.keys() & self.sleeper.stopping
        self.calls.append(f"stop {engine_id}")
        await self.may_stop.wait()
        self._set(engine_id, asleep=True)

    def _set(self, engine_id: str, *, asleep: bool) -> None:
        if self.error:
            raise EngineError(self.error)
        self.has(
            *(
                replace(each, asleep=asleep) if each.engine_id == engine_id else each
                for each in self.containers
            )
        )

    async def told(self, idle: str = "", wanted: str = "") -> list[str]:
        """Pass on a poll several times, and return the calls that follow."""
        for _ in range(3):
            self.sleeper.follow(set(idle.split()), set(wanted.split()))
        for _ in range(20):
            await asyncio.sleep(0)
        calls, self.calls = self.calls, []
        return sorted(calls)


@pytest.fixture
async def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Machine]:
    monkeypatch.setattr(sleep, "WITHDRAW_SECONDS", 0)
    machine = Machine(tmp_path / "asleep")
    yield machine
    await machine.sleeper.close()


async def test_containers_that_share_apps_sleep_and_wake_together(machine: Machine) -> None:
    machine.has(box("a"), box("b"), box("b", "admin"), box("c", "admin"), box("other", "blog"))
    assert await machine.told(idle="shop") == []
    assert await machine.told(idle="shop admin", wanted="admin") == []
    assert await machine.told(idle="shop admin") == ["stop a", "stop b", "stop c"]
    assert await machine.told(wanted="shop") == ["start a", "start b", "start c"]
    assert await machine.told(wanted="shop") == []
    assert not machine.sleeper.withdrawn


async def test_a_container_that_does_not_ask_keeps_its_app_awake(machine: Machine) -> None:
    machine.has(box("a"), box("b", asks=False), box("c", "blog", asks=False))
    assert await machine.told(idle="shop blog") == []
    assert [str(each) for each in machine.sleeper.problems()] == [
        "b: keeps app shop awake; give it the label smartgw.sleep-after too"
    ]


async def test_a_request_before_the_stop_prevents_it(machine: Machine) -> None:
    machine.has(box("a"))
    machine.sleeper.follow({"shop"}, set())
    assert "a" in machine.sleeper.withdrawn
    assert await machine.told(wanted="shop") == []
    machine.sleeper.is_busy = lambda engine_ids: "a" in engine_ids
    assert await machine.told(idle="shop") == []
    assert not machine.sleeper.withdrawn


async def test_a_request_during_the_stop_starts_the_container_after_it(machine: Machine) -> None:
    machine.has(box("a"))
    machine.may_stop.clear()
    assert await machine.told(idle="shop") == ["stop a"]
    assert await machine.told(wanted="shop") == []
    machine.may_stop.set()
    assert await machine.told() == ["start a"]


async def test_a_replaced_container_stays_stopped_also_after_a_restart(machine: Machine) -> None:
    machine.has(box("old"))
    assert await machine.told(idle="shop") == ["stop old"]
    machine.has(box("old", asleep=True), box("new"))
    assert await machine.told(idle="shop") == ["stop new"]
    await machine.sleeper.close()
    machine.sleeper = Sleeper(machine, machine.file)
    assert machine.has(*machine.containers) == ["new"]
    assert await machine.told(wanted="shop") == ["start new"]


async def test_a_request_during_a_deploy_does_not_start_the_old_version(machine: Machine) -> None:
    machine.has(box("old"))
    assert await machine.told(idle="shop") == ["stop old"]
    assert machine.has(box("old", asleep=True), replace(box("new"), starting=True)) == ["new"]
    assert await machine.told(wanted="shop") == []


async def test_a_container_that_a_reboot_has_stopped_is_started(machine: Machine) -> None:
    machine.has(box("a", asleep=True))
    assert await machine.told(wanted="shop") == ["start a"]


async def test_a_failure_is_reported_and_not_repeated_at_once(machine: Machine) -> None:
    machine.has(box("a"), box("b", "blog", asleep=True))
    machine.error = "no"
    assert await machine.told(idle="shop", wanted="blog") == ["start b", "stop a"]
    assert await machine.told(idle="shop", wanted="blog") == []
    assert not machine.sleeper.withdrawn
    problems = sorted(map(str, machine.sleeper.problems()))
    assert problems == ["a: cannot be stopped: no", "b: cannot be started: no"]
    machine.has()
    assert not list(machine.sleeper.problems())
