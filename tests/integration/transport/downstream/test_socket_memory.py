"""Under a cgroup's limit, socket buffers count as used, and closing a connection frees them."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import uvloop

from smartgw.base.os import resources
from smartgw.transport.downstream.http1_server import Http1Downstream
from smartgw.transport.downstream.listener import Listener
from smartgw.transport.sockets import buffer_bytes
from smartgw.transport.timeouts import DeadlineChecker
from smartgw_hosts.http.heads import HeadLimits
from tests.support.gateways.gateway import whole_gateway
from tests.support.in_process.local_plane import until
from tests.support.in_process.proxy import InProcessProxy

LIMIT = 64 << 20
RESPONSE = bytes(200_000)
LARGE_READ = b"GET / HTTP/1.1\r\nX: " + b"a" * 5_000
ATTACKER, VISITOR = "192.0.2.1", "192.0.2.2"


class Container:
    """A listener whose cgroup appears to have any amount of socket buffers."""

    def __init__(self, statistics: Path, stack: contextlib.ExitStack) -> None:
        app = InProcessProxy(limits={"memory_mib": whole_gateway(LIMIT >> 20)})
        self.loop = asyncio.get_running_loop()
        checker = DeadlineChecker(self.loop, 1.0)
        checker.start()
        stack.callback(checker.stop)
        self.listener = Listener(app.settings, app.proxy, self.loop, checker, HeadLimits())
        stack.callback(self.listener.close)
        self._statistics = statistics
        self._stack = stack
        self.protocols: list[Http1Downstream] = []
        self._port = stack.enter_context(socket.create_server(("127.0.0.1", 0)))

    async def send_response(self, address: str, *, close: bool) -> socket.socket:
        """Return a client whose unread response is in the kernel's send buffer."""
        client = self._stack.enter_context(socket.socket())
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16_384)
        client.connect(self._port.getsockname())
        client.setblocking(False)
        server, _ = self._port.accept()
        server.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, len(RESPONSE))
        protocol = Http1Downstream(self.listener, b"http", address)
        await self.loop.connect_accepted_socket(lambda: protocol, server)
        self.protocols.append(protocol)
        protocol.transport.write(RESPONSE)
        if close:
            open_connections = self.listener.accepted
            protocol.transport.close()
            await until(lambda: self.listener.accepted < open_connections)
        return client

    def set_usage(self, fraction: float) -> None:
        self._statistics.write_text(f"sock {int(LIMIT * fraction)}\n")

    async def fill(self, fraction: float) -> None:
        self.set_usage(fraction)
        await self.listener.listen([], asyncio.Protocol)

    async def receives_response(self, client: socket.socket) -> bool:
        received = b""
        with contextlib.suppress(ConnectionResetError):
            while len(received) < len(RESPONSE) and (
                data := await self.loop.sock_recv(client, 65_536)
            ):
                received += data
        return received == RESPONSE


@contextlib.asynccontextmanager
async def run_container(folder: Path, patch: pytest.MonkeyPatch) -> AsyncIterator[Container]:
    statistics = folder / "memory.stat"
    statistics.write_text("sock 0\n")
    patch.setattr(resources, "memory", lambda: LIMIT)
    patch.setattr(resources, "memory_statistics", lambda _: statistics)
    patch.setattr("smartgw.base.os.memory.used", lambda _: 0)
    with contextlib.ExitStack() as stack:
        yield Container(statistics, stack)
    await asyncio.sleep(0)  # lets the aborted transports close


@pytest.mark.parametrize("close", [False, True], ids=["open", "closed"])
def test_the_largest_network_loses_its_unread_responses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, close: bool
) -> None:
    async def attack() -> None:
        async with run_container(tmp_path, monkeypatch) as container:
            visitor = await container.send_response(VISITOR, close=close)
            clients = [await container.send_response(ATTACKER, close=close) for _ in range(20)]
            await container.fill(0.85)
            await asyncio.sleep(0)  # lets the aborted transports close
            complete = [await container.receives_response(client) for client in clients]
            assert 5 <= complete.count(False) <= 15
            assert await container.receives_response(visitor)
            if close:
                assert await container.loop.sock_recv(visitor, 1) == b""

    uvloop.run(attack())


@pytest.mark.parametrize("reader", [0, -1], ids=["visitor", "attacker"])
def test_sockets_are_freed_during_a_long_event_loop_iteration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reader: int
) -> None:
    async def attack() -> None:
        async with run_container(tmp_path, monkeypatch) as container:
            visitor = await container.send_response(VISITOR, close=False)
            for _ in range(20):
                await container.send_response(ATTACKER, close=False)
            await asyncio.sleep(0)  # lets the responses reach the kernel
            sockets = [each.transport.get_extra_info("socket") for each in container.protocols]
            assert all(map(buffer_bytes, sockets))
            container.set_usage(0.85)
            # No timer runs from here on, and no aborted transport closes its socket.
            container.protocols[reader].data_received(LARGE_READ)
            assert 5 <= [buffer_bytes(each) for each in sockets].count(0) <= 15
            assert await container.receives_response(visitor)

    uvloop.run(attack())


@pytest.mark.parametrize(("connections", "is_fixed"), [(16, False), (17, True)])
def test_receive_buffers_stop_growing_if_a_network_has_too_many_for_the_container(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, connections: int, is_fixed: bool
) -> None:
    async def attack() -> None:
        async with run_container(tmp_path, monkeypatch) as container:
            for _ in range(connections):
                await container.send_response(ATTACKER, close=False)
            protocol = container.protocols[0]
            sock = protocol.transport.get_extra_info("socket")
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 100_000)  # as autotuning would
            protocol.data_received(LARGE_READ)
            size = sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)
            assert size == (128 << 10 if is_fixed else 200_000)

    uvloop.run(attack())


def test_nothing_is_lost_below_the_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def download() -> None:
        async with run_container(tmp_path, monkeypatch) as container:
            clients = [await container.send_response(VISITOR, close=True) for _ in range(20)]
            await container.fill(0.79)
            for client in clients:
                assert await container.receives_response(client)
                assert await container.loop.sock_recv(client, 1) == b""

    uvloop.run(download())
