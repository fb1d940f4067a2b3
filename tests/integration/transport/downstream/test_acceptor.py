"""Tests for accepting connections on sockets that several processes share."""

import asyncio
import contextlib
import resource
import socket
from collections.abc import AsyncIterator, Iterator
from typing import cast

import pytest
import uvloop

from smartgw.transport.downstream.acceptor import ACCEPT_BATCH_SIZE, Acceptor, nearly_full
from smartgw.transport.sockets import accept_queue_length
from tests.support.gateways.gateway import wait_until
from tests.support.processes.servers import WAIT_TIMEOUT


@pytest.fixture
async def listener() -> AsyncIterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as sock:
        sock.setblocking(False)
        yield sock


class Greeting(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast("asyncio.Transport", transport).write(b"hello")
        transport.close()


async def is_greeted(sock: socket.socket, seconds: float = WAIT_TIMEOUT) -> bool:
    """Connect and return whether the greeting arrives in time."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            reader, writer = await asyncio.open_connection(*sock.getsockname())
            try:
                return await reader.read() == b"hello"
            finally:
                writer.close()
    return False


@contextlib.contextmanager
def no_descriptors() -> Iterator[None]:
    """Exhaust this process's file descriptors."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


async def test_a_paused_acceptor_resumes(listener: socket.socket) -> None:
    """The pause is brief, and connections that arrived in the meantime are served."""
    paused_acceptor = Acceptor(asyncio.get_running_loop(), shared=True)
    await paused_acceptor.add([listener], Greeting)
    assert await is_greeted(listener)
    paused_acceptor.pause_briefly()
    assert paused_acceptor.open
    assert await is_greeted(listener)
    paused_acceptor.close()
    assert not paused_acceptor.open


async def test_accepting_is_retried_when_descriptors_run_out(listener: socket.socket) -> None:
    """A worker without a free file descriptor retries until it has one."""
    paused_acceptor = Acceptor(asyncio.get_running_loop(), shared=True)
    await paused_acceptor.add([listener], Greeting)
    paused_acceptor.pause_briefly()
    with no_descriptors():
        await asyncio.sleep(0.2)
    assert await is_greeted(listener)
    paused_acceptor.close()


async def test_an_acceptor_closed_while_paused_stays_closed(listener: socket.socket) -> None:
    """A stopped generation accepts no connections, even if it was about to resume."""
    paused_acceptor = Acceptor(asyncio.get_running_loop(), shared=True)
    await paused_acceptor.add([listener], Greeting)
    paused_acceptor.pause_briefly()
    paused_acceptor.close()
    paused_acceptor.pause_briefly()
    await asyncio.sleep(0.2)
    assert not await is_greeted(listener, 0.2)


def test_a_queue_is_accepted_in_batches() -> None:
    """A busy process has few event loop iterations, and must not accept only one in each."""

    async def iterations_for(count: int, sock: socket.socket) -> int:
        accepted: list[Greeting] = []

        def make() -> Greeting:
            accepted.append(Greeting())
            return accepted[-1]

        acceptor = Acceptor(asyncio.get_running_loop(), shared=False)
        await acceptor.add([sock], make)
        for _ in range(count):
            socket.create_connection(sock.getsockname()).close()
        acceptor.batch_if_queued()
        iterations = 0
        while len(accepted) < count:
            iterations += 1
            await asyncio.sleep(0)
        acceptor.close()
        assert not await is_greeted(sock, 0.2)
        return iterations

    with socket.create_server(("127.0.0.1", 0)) as sock:
        assert uvloop.run(iterations_for(10 * ACCEPT_BATCH_SIZE, sock)) <= 20


@pytest.mark.parametrize(("shared", "turns", "left"), [(True, 1, 3), (True, 0, 0), (False, 1, 0)])
def test_workers_take_turns(
    monkeypatch: pytest.MonkeyPatch, shared: bool, turns: int, left: int
) -> None:
    """A worker leaves the rest of a burst to the others, unless it is alone or under load."""
    monkeypatch.setattr(f"{Acceptor.__module__}._TURN_SECONDS", 3_600)
    monkeypatch.setattr(f"{Acceptor.__module__}._TURN_BURST", turns)

    async def accept_burst(sock: socket.socket) -> None:
        acceptor = Acceptor(asyncio.get_running_loop(), shared=shared)
        await acceptor.add([sock], Greeting)
        for _ in range(4):
            socket.create_connection(sock.getsockname()).close()
        wait_until(lambda: accept_queue_length(sock) == 4)
        for _ in range(20):
            await asyncio.sleep(0)
        acceptor.close()

    with socket.create_server(("127.0.0.1", 0)) as sock:
        uvloop.run(accept_burst(sock))
        assert accept_queue_length(sock) == left


@pytest.mark.parametrize(("held", "limit", "full"), [(34, 40, False), (35, 40, True), (1, 1, True)])
def test_nearly_full(held: int, limit: int, full: bool) -> None:
    """An eighth of the capacity is reserved for when all other workers are full."""
    assert nearly_full(held, limit) is full
