"""An agent with many new containers spreads their checks, and shares work between them."""

import asyncio
import os
import socket
from collections.abc import Callable, Sequence
from pathlib import Path
from unittest.mock import Mock

import pytest

from smartgw_hosts.containers.agent import ContainerAgent
from smartgw_hosts.containers.model import Container, Inventory, LabelProblem
from smartgw_hosts.containers.pool import ContainerPool
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.sidecar import loopback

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


def test_apps_share_a_read_of_the_socket_tables_unless_it_lacks_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    tables = loopback._SocketTables()
    read = Mock(wraps=tables._read)
    monkeypatch.setattr(tables, "_read", read)
    monkeypatch.setattr(loopback, "_tables", tables)

    def reads_after_connecting_to(server: socket.socket) -> int:
        addresses, port = loopback.LoopbackAddresses(), server.getsockname()[1]
        addresses.max_age = 3_600
        addresses.connected(port, "127.0.0.1")
        assert addresses._owners == {port: os.getuid()}
        return read.call_count

    anywhere = "127.0.0.1", 0
    with socket.create_server(anywhere) as first, socket.create_server(anywhere) as second:
        assert reads_after_connecting_to(first) == reads_after_connecting_to(second) == 1
        with socket.create_server(anywhere) as later:
            assert reads_after_connecting_to(later) == 2
