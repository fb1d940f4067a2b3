"""A host races TCP connections, but shakes hands with one address at a time."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from smartgw_hosts import race
from smartgw_hosts.protocol.addresses import parse_address
from smartgw_hosts.tasks import cancel_and_wait
from smartgw_hosts.tunnel.dial import GatewayDialer
from smartgw_hosts.tunnel.pins import PinnedKeys
from tests.support.processes.servers import WAIT_TIMEOUT


class Servers:
    """Servers that stall in the handshake. `hellos` has each one's port and connection."""

    def __init__(self, stack: AsyncExitStack, folder: Path) -> None:
        self.hellos = asyncio.Queue[tuple[int, asyncio.StreamWriter]]()
        self._stack = stack
        pins = PinnedKeys(configured=(), path=folder / "pins")
        self._dialer = GatewayDialer(pins, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))

    async def start(self) -> int:
        server = await asyncio.start_server(self._stall, "127.0.0.1", 0)
        self._stack.callback(server.close)
        return int(server.sockets[0].getsockname()[1])

    async def _stall(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._stack.callback(writer.close)
        if await reader.read(1):
            self.hellos.put_nowait((writer.get_extra_info("sockname")[1], writer))

    def dial(self, *authorities: str) -> None:
        urls = [parse_address(f"https://{authority}") for authority in authorities]
        task = asyncio.create_task(self._dialer.connect(urls, 0, {}))
        self._stack.push_async_callback(cancel_and_wait, task)

    async def next_hello(self) -> tuple[int, asyncio.StreamWriter]:
        """Return the next handshake, and check that no other follows it."""
        hello = await asyncio.wait_for(self.hellos.get(), WAIT_TIMEOUT)
        await asyncio.sleep(0.2)
        assert self.hellos.empty()
        return hello


@pytest.fixture
async def servers(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> AsyncIterator[Servers]:
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setattr(race, "HEAD_START_SECONDS", 0.01)
    monkeypatch.setattr(race, "RETRY_SECONDS", 3_600)
    monkeypatch.setattr(race, "SAME_ENDPOINT_SECONDS", 3_600)
    async with AsyncExitStack() as stack:
        yield Servers(stack, tmp_path)


async def test_the_next_handshake_starts_when_the_first_fails(
    servers: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(race, "STALL_SECONDS", 3_600)
    ports = {await servers.start(), await servers.start()}
    servers.dial(*(f"127.0.0.1:{port}" for port in ports))
    first, connection = await servers.next_hello()
    connection.write(b"SSH-2.0-OpenSSH\r\n")
    second, _ = await servers.next_hello()
    assert {first, second} == ports


async def test_a_stalled_server_is_passed_and_not_asked_again_by_another_name(
    servers: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(race, "STALL_SECONDS", 0.01)
    ports = {await servers.start(), await servers.start()}
    servers.dial(*(f"{name}:{port}" for port in ports for name in ("127.0.0.1", "a.localhost")))
    first, _ = await asyncio.wait_for(servers.hellos.get(), WAIT_TIMEOUT)
    second, _ = await servers.next_hello()
    assert {first, second} == ports


async def test_a_name_that_stalls_does_not_keep_another_name_from_its_endpoint(
    servers: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A firewall may drop handshakes that lack a server name."""
    monkeypatch.setattr(race, "STALL_SECONDS", 0.01)
    monkeypatch.setattr(race, "SAME_ENDPOINT_SECONDS", 0.01)
    port = await servers.start()
    servers.dial(f"127.0.0.1:{port}", f"a.localhost:{port}")
    for _ in range(2):
        await asyncio.wait_for(servers.hellos.get(), WAIT_TIMEOUT)
