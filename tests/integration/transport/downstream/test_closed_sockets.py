"""The sockets of closed connections whose clients have not received everything yet."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from types import SimpleNamespace
from typing import Any

import pytest

from smartgw.settings.sections.timeouts import TimeoutsConfig
from smartgw.transport.downstream.closed_sockets import ClosedSockets
from smartgw.transport.timeouts import DeadlineChecker, Timeouts, Timing


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def unread_connection(closed: ClosedSockets, network: str, cleanup: ExitStack) -> socket.socket:
    """Close the server's side of a connection whose buffers are full, and return the client's."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = cleanup.enter_context(socket.create_connection(listener.getsockname()))
        server, _ = listener.accept()
    with server:
        server.setblocking(False)
        with suppress(BlockingIOError):
            while True:
                server.send(bytes(1 << 20))
        transport: Any = SimpleNamespace(get_extra_info=lambda _: server)
        closed.add(transport, network)
    return client


def receives_everything(client: socket.socket) -> bool:
    try:
        while client.recv(1 << 20):
            pass
    except ConnectionResetError:
        return False
    return True


@pytest.mark.parametrize("is_scarce", [False, True])
async def test_only_scarce_memory_costs_the_largest_holder_a_response(
    is_scarce: bool, cleanup: ExitStack
) -> None:
    loop = asyncio.get_running_loop()
    timing = Timing(loop, DeadlineChecker(loop, 1.0), Timeouts(TimeoutsConfig()))
    closed = ClosedSockets(timing, 2, lambda: is_scarce)
    cleanup.callback(closed.release_all)
    clients = [unread_connection(closed, name, cleanup) for name in ("visitor", "proxy", "proxy")]
    assert len(closed) == 2
    assert list(map(receives_everything, clients)) == [True, not is_scarce, True]
