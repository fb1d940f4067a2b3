"""An agent with many new containers checks only a few of them at a time."""

import asyncio
import socket
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from smartgw_hosts.containers.agent import ContainerAgent
from smartgw_hosts.containers.model import Container, Inventory, LabelProblem
from smartgw_hosts.containers.pool import ContainerPool
from smartgw_hosts.protocol.identity import Identity

_COUNT = 100


class _Source:
    def __init__(self, containers: Sequence[Container]) -> None:
        self._containers = tuple(containers)

    async def run(self, publish: Callable[[Inventory], None]) -> None:
        publish(Inventory(containers=self._containers))
        await asyncio.Event().wait()

    def rejected(self, problems: Sequence[LabelProblem]) -> None:
        pass


@pytest.mark.parametrize("health_path", [None, "/health"])
async def test_checks_begin_one_by_one_and_none_waits_for_another_to_end(
    health_path: str | None, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    begun: list[ContainerPool] = []

    async def stay_silent(pool: ContainerPool, _factory: object) -> None:
        begun.append(pool)
        await asyncio.Event().wait()

    monkeypatch.setattr(ContainerPool, "dial", stay_silent)
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = server.getsockname()
        containers = [
            Container(f"c{number}", "shop", address, "a container", health_path=health_path)
            for number in range(_COUNT)
        ]
        agent = ContainerAgent(
            _Source(containers),
            gateways=[f"http://127.0.0.1:{address[1]}"],
            host_id="agent",
            identity=Identity.from_seed(bytes(32)),
            pin_file=tmp_path / "pins",
        )
        starting = asyncio.create_task(agent.__aenter__())
        try:
            for _ in range(10 * _COUNT):
                before = len(begun)
                await asyncio.sleep(0)
                assert len(begun) <= before + 1
        finally:
            starting.cancel()
            await asyncio.wait([starting])
    assert len(set(begun)) == _COUNT
